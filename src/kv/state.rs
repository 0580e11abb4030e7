//! The replicated state of one partition: what a snapshot contains.

use super::bounds::Bounds;
use super::codec::mix;
use super::extra::{Ceiling, Extra};
use super::records::Records;
use super::session::Sessions;
use super::table::Table;
use meridian_base::plant::{Bug, planted};
use meridian_base::{invariant, key::Version};

/// Most changes that the store of etcd's API forgets for each entry. A compaction can make millions needless at once.
const FORGOTTEN_MAX: usize = if cfg!(test) { 5 } else { 10_000 };

/// Replicas that have applied the same entries have equal states.
#[derive(Debug)]
pub(super) struct State {
    pub(super) bounds: Bounds,
    pub(super) table: Table,
    pub(super) sessions: Sessions,
    /// Index of the last entry applied; 0 if none.
    pub(super) applied: u64,
    /// The last version given to a write, or one less than the highest stamp of a command if that is higher. This is
    /// the partition's time.
    pub(super) last_version: Version,
    /// State that few partitions have; `None` if all of it is empty.
    pub(super) extra: Option<Box<Extra>>,
    /// The transactions over several partitions that have not ended here.
    pub(super) records: Records,
}

impl State {
    /// See [`Store::digest`](super::Store::digest).
    pub(super) fn digest(&self) -> u64 {
        self.digest_with(self.table.digest())
    }

    /// The digest that the state would have if its rows had this one.
    pub(super) fn digest_with(&self, of_rows: u64) -> u64 {
        // Snapshots of format 1 have no epoch. Their partitions have epoch 1, so this is 0 and does not change the
        // digest that is stored in them.
        let changes = self.bounds.epoch() - 1;
        let common = mix(of_rows ^ mix(self.last_version ^ mix(self.sessions.digest() ^ changes)));
        // Stored snapshots without extra state have the digest `common`.
        let digest = self.extra.as_ref().map_or(common, |extra| mix(common ^ extra.digest()));
        digest ^ self.records.digest()
    }

    /// A copy whose table is not frozen.
    pub(super) fn copy(&self) -> Self {
        Self {
            bounds: self.bounds.clone(),
            table: self.table.copy(),
            sessions: self.sessions.clone(),
            applied: self.applied,
            last_version: self.last_version,
            extra: self.extra.clone(),
            records: self.records.clone(),
        }
    }

    pub(super) fn ceiling(&self) -> Option<Ceiling> {
        self.extra.as_ref()?.ceiling
    }

    /// Takes the ceiling of an entry, before anything in it gets a version. A ceiling of another owner ends, and the partition's
    /// time rises to it.
    pub(super) fn follow_ceiling(&mut self, new: Option<Ceiling>) {
        let Some(extra) = &mut self.extra else { return };
        let mut until = new.map_or(0, |new| new.until);
        match extra.ceiling {
            // Entries can overtake each other on their way to the log.
            Some(old) if new.is_some_and(|new| new.owner == old.owner) => until = until.max(old.until),
            Some(old) if !planted(Bug::CeilingForgotten) => self.last_version = self.last_version.max(old.until),
            _ => {}
        }

        // The neighbour takes over the state as it was sealed, and would not know of a later ceiling.
        let lasts = until > self.last_version && self.bounds.sealed().is_none();
        extra.ceiling = new.filter(|_| lasts).map(|new| Ceiling { until, ..new });
    }

    /// Changes the extra state. While there is some afterwards, the table remembers what changes.
    pub(super) fn change_extra(&mut self, change: impl FnOnce(&mut Extra)) {
        let mut extra = self.extra.take().unwrap_or_default();
        change(&mut extra);
        if extra.is_empty() {
            self.table.end_history();
            self.last_version = self.last_version.max(extra.ceiling.map_or(0, |ceiling| ceiling.until));
        } else {
            self.table.begin_history(self.last_version);
        }
        self.extra = Some(extra).filter(|extra| !extra.is_empty());
        self.trim_history(0);
    }

    /// Forgets the changes that are not needed any more. To be called after each entry.
    ///
    /// A store of etcd's API keeps the changes after `reported`, even if their own entry has compacted them. Watchers are told of
    /// them only after the entry, and would otherwise skip them without an error.
    pub(super) fn trim_history(&mut self, reported: Version) {
        if let Some(extra) = &mut self.extra
            && let Some(history) = self.table.history_mut()
        {
            extra.last_change = history.last_change();
            let held_after = extra.held_after(self.last_version);
            let horizon_max =
                held_after.filter(|_| cfg!(debug_assertions)).map(|held| held.max(history.horizon(&[], None)));
            if let Some(etcd) = &mut extra.etcd {
                let until = etcd.needless_until().min(reported).min(held_after.unwrap_or(Version::MAX));
                history.forget_some(until, FORGOTTEN_MAX);
                etcd.revisions.forget(history.horizon(&[], None));
                etcd.orders.forget_before(etcd.revisions.first());
            } else if let Some(until) = held_after {
                history.forget_until(until);
            }
            invariant!(
                horizon_max.is_none_or(|max| history.horizon(&[], None) <= max),
                "changes stay while a hold needs them"
            );
        }
    }
}
