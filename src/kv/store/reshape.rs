//! Applies changes of what a partition owns: splits, merges, seals and fences.
//!
//! Invariants:
//! * the epoch goes up by one with every split, merge and fence;
//! * together the two sides of a split own what the partition owned before, and no position belongs to both;
//! * a sealed partition owns nothing: it refuses all reads and writes, and its rows do not change until it is unsealed;
//! * a seal can be renewed or ended only by an entry from a newer map than the one that asked for it;
//! * a split divides the locks and the new values of open transactions by key, and a merge joins them;
//! * after a split both sides remember every answer given before it; after a merge a write counts as new only if
//!   neither side can have applied it.

use super::Store;
use crate::bounds::Bounds;
use crate::etcd::REVISION_JUMP;
use crate::reshape::{Change, Reshape, Split};
use crate::session::Sessions;
use crate::snapshot::Restore;
use crate::state::State;
use crate::table::History;
use bytes::Bytes;
use meridian_base::key::{Layout, SEED_INDEX, Span, position_of_token, token};
use meridian_base::plant::{Bug, planted};

/// A store with more rows looks at a sample of them to find its middle.
const SPLIT_ROWS_READ_MAX: u64 = if cfg!(test) { 500 } else { 65_536 };

/// The partition that a split has made.
#[derive(Debug)]
pub struct Child {
    /// The split.
    pub split: Split,
    /// The state with which each of its replicas begins.
    pub store: Store,
}

impl Store {
    /// Applies a change of what the partition owns, at `index` of the log and in `term`. Returns the child if it was a
    /// split.
    ///
    /// A change that was decided at another epoch or proposed in another term is ignored. Callers see from
    /// [`Store::epoch`] and [`Store::sealed`] whether the change took place.
    ///
    /// A split drops a snapshot that is being taken. To keep it, half of all rows would have to be saved in the undo
    /// log. The partition could not answer any request for about a second.
    ///
    /// # Panics
    /// If `index` is not higher than that of every entry applied before.
    pub fn reshape(&mut self, index: u64, term: u64, reshape: &Reshape) -> Option<Child> {
        self.advance(index);
        if reshape.epoch != self.epoch() || reshape.term != term {
            return None;
        }
        self.state.follow_ceiling(None);
        let sealed = self.sealed();
        let bounds = &mut self.state.bounds;
        match &reshape.change {
            Change::Split(split) if sealed.is_none() => return self.split(split),
            Change::Seal { map_version } if sealed.is_none_or(|by| by < *map_version) => {
                bounds.set_sealed(Some(*map_version));
            }
            Change::Unseal { map_version } if sealed.is_some_and(|by| by < *map_version) => bounds.set_sealed(None),
            Change::Absorb { state } if sealed.is_none() => self.absorb(state),
            Change::Fence if sealed.is_none() => bounds.change_span(bounds.span().clone()),
            _ => {}
        }
        None
    }

    /// Prepares the split of a hashed partition at position `at`, so that it need not read most rows. Copies one block of up to
    /// 2 MiB, from key `from` on. Returns the key to go on from; `None` at the end. No row changes.
    pub fn sort_for_split(&mut self, at: &[u8], from: &[u8]) -> Option<Bytes> {
        if self.layout() == Layout::Ordered {
            return None;
        }
        self.state.table.sort_for_split(at, from).map(Bytes::copy_from_slice)
    }

    /// Prepares the history for a split at position `at`, so that the split need not visit the changes. Takes one step, and
    /// returns whether more are needed.
    pub fn sort_history_for_split(&mut self, at: &[u8]) -> bool {
        let layout = self.layout();
        self.state.table.history_mut().is_some_and(|history| history.sort_for_split(at, layout))
    }

    fn split(&mut self, split: &Split) -> Option<Child> {
        let whole = self.span().clone();
        if split.at <= whole.start || !whole.contains(&split.at) {
            return None;
        }
        let left = Span::new(whole.start, Some(split.at.clone()));
        let right = Span { start: split.at.clone(), end: whole.end };
        let layout = self.layout();
        self.thaw();
        let State { bounds, table, sessions, last_version, extra, records, .. } = &mut self.state;
        let table = table.split_off(&split.at, layout);
        bounds.change_span(left);
        let all = std::mem::take(records);
        *records = all.within(bounds);
        let sessions =
            if planted(Bug::ChildWithoutSessions) { Sessions::new(*sessions.limits(), 0) } else { sessions.clone() };
        let bounds = Bounds::at(layout, right, bounds.epoch(), None);
        let (last_version, extra) = (*last_version, extra.clone());
        let records = if planted(Bug::SplitCopiesRecords) { all } else { all.within(&bounds) };
        let state = State { bounds, table, sessions, applied: SEED_INDEX, last_version, extra, records };
        let store = Store::from(state);
        self.audit();
        store.audit();
        Some(Child { split: split.clone(), store })
    }

    fn absorb(&mut self, snapshot: &Bytes) {
        let mut restore = Restore::new();
        let right = restore.feed(snapshot).and_then(|()| restore.into_state());
        // The leader restored this snapshot without an error before it proposed the entry.
        self.join(right.expect("the leader checks the state before it proposes to absorb it"));
    }

    /// For a recovery: takes in the rows of the right neighbour, as a merge does. Does nothing if `right` is no such neighbour.
    pub fn append(&mut self, right: Self) {
        self.join(right.state);
    }

    /// For a recovery: the part of this state that lies in `span`. Its log begins again, as that of a child does.
    #[must_use]
    pub fn into_part(mut self, span: &Span) -> Self {
        self.state.applied = 0;
        self.reset_bounds(SEED_INDEX, self.span().intersect(span), self.epoch());
        self
    }

    fn join(&mut self, mut right: State) {
        let bounds = &mut self.state.bounds;
        if bounds.span().end.as_ref() != Some(&right.bounds.span().start) || right.bounds.layout() != bounds.layout() {
            return;
        }
        let span = Span { start: bounds.span().start.clone(), end: right.bounds.span().end.clone() };
        bounds.change_span(span);
        right.follow_ceiling(None);
        let right_history = right.table.take_history();
        self.state.table.extend(right.table);
        self.state.sessions.merge(right.sessions);
        self.state.records.merge(right.records);
        if right.extra.is_some() || self.state.extra.is_some() {
            self.state.change_extra(|left| left.merge(right.extra.map(|extra| *extra).unwrap_or_default()));
            if let Some(history) = self.state.table.history_mut() {
                // Without a hold, the right partition has not remembered its changes.
                let right_history = right_history.unwrap_or_else(|| History::new(right.last_version));
                history.absorb(&right.bounds.span().start, right_history);
            }
        }
        self.state.last_version = self.state.last_version.max(right.last_version);
        self.state.trim_history(0);
        self.audit();
    }

    /// Sets the span and the epoch, and drops the rows outside of the span, which belong to other partitions. This is
    /// for a partition that is recovered from one replica: the replica may not have applied the latest splits and
    /// merges. Its log begins again at `index`.
    pub fn reset_bounds(&mut self, index: u64, span: Span, epoch: u64) {
        self.advance(index);
        self.thaw();
        let layout = self.layout();
        let table = &mut self.state.table;
        *table = table.split_off(&span.start, layout);
        if let Some(end) = &span.end {
            table.split_off(end, layout);
        }
        self.state.bounds = Bounds::at(layout, span, epoch, None);
        self.state.records = self.state.records.within(&self.state.bounds);
        if self.etcd().is_some() {
            // With a version of its own, the new revision has no changes, and watches can begin there.
            self.next_version();
            self.advance_etcd(|now| now + REVISION_JUMP);
        }
        self.audit();
    }

    /// Where a split leaves about half of the bytes on either side: the position of the first row that has at least half of
    /// all bytes before it. If the last row is larger than all others together, it is the position of that row. `None` if
    /// there are no two rows to split between, and in the store of etcd's API.
    ///
    /// Writes wait meanwhile, so with more than 65,536 rows only a sample of them is read.
    #[must_use]
    pub fn split_point(&self) -> Option<Bytes> {
        if self.etcd().is_some() {
            return None;
        }
        let (table, all) = (&self.state.table, Span::all());
        let rows: Vec<(&[u8], u64)> = if table.len() > SPLIT_ROWS_READ_MAX {
            table.sample(self.layout())
        } else {
            table.range(&all).map(|row| (row.key(), row.size())).collect()
        };
        let half = rows.iter().map(|(_, bytes)| bytes).sum::<u64>() / 2;
        match self.layout() {
            Layout::Ordered => self.middle(rows.into_iter(), half).map(Bytes::copy_from_slice),
            Layout::Hashed => {
                let mut tokens: Vec<(u64, u64)> = rows.into_iter().map(|(key, bytes)| (token(key), bytes)).collect();
                tokens.sort_unstable();
                self.middle(tokens.into_iter().map(|(token, bytes)| (position_of_token(token), bytes)), half)
            }
        }
    }

    /// See [`Store::split_point`]. `rows` has the position and the bytes of each row, in order.
    fn middle<P: AsRef<[u8]>>(&self, rows: impl Iterator<Item = (P, u64)>, half: u64) -> Option<P> {
        let start = self.span().start.as_ref();
        let (mut before, mut last) = (0, None);
        for (at, bytes) in rows {
            if before > 0 && at.as_ref() > start {
                last = Some(at);
                if before >= half {
                    break;
                }
            }
            before += bytes;
        }
        last
    }
}

#[cfg(test)]
#[path = "tests/reshape.rs"]
mod tests;
