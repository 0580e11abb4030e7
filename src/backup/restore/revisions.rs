//! Raises the revision of the store of etcd's API while it is restored.
//!
//! Clients must not take a restored state for one that they have seen. If the store has counted on since the backup, its revision
//! only rises by one for each batch. Otherwise nobody knows the highest revision, and it jumps by the clock or by the operator's choice.
//!
//! Invariant: the revision is raised before the rows that need it are written. So an interruption does no harm.

use crate::{Cluster as _, Connected, Key, Manifest, Series, Target, cluster::mismatched};
use meridian_base::error::Error;
use meridian_kv::{
    ETCD_REVISION_MAX, ETCD_REVISION_OF_OLD_COPY, ETCD_REVISION_ROUNDED, etcd_revision_after_copy, etcd_revision_of,
};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use std::cell::Cell;

/// The revisions of one restore.
pub(super) struct Revisions<'a> {
    cluster: &'a Connected,
    keyspace: &'a str,
    jump: RevisionJump,
    /// The revision of the store before the restore, once it was asked for.
    before: Cell<Option<u64>>,
    /// The newest revision of the backup that the store was raised for. `None`: the store is unchanged.
    raised_for: Cell<Option<i64>>,
}

/// What decides how far the revision rises.
#[derive(Clone, Copy)]
pub(super) struct RevisionJump {
    /// The time of the backup, in milliseconds since 1970.
    pub(super) saved_ms: u64,
    /// As `RestoreOptions::revision_jump`.
    pub(super) chosen: Option<u64>,
    /// Whether the store is in use, or replaces the one of the backup in its cluster.
    pub(super) is_continued: bool,
    /// See [`reached_revision`].
    pub(super) reached: Option<u64>,
}

/// The newest backup in a target. A restore of another one goes on if it cannot be read.
pub(super) async fn newest_backup(target: &Target, key: Option<&Key>) -> Option<Manifest> {
    let series = Series::read(target).await.ok()?;
    let newest = series.complete.iter().max_by_key(|backup| backup.time_ms)?;
    series.manifest(target, &newest.id, key).await.ok()
}

/// The highest revision that these backups know of a keyspace. `None`: it is a store, and only releases up to 0.6 have saved it.
pub(super) fn reached_revision(name: &str, restored: &Manifest, newest: Option<&Manifest>) -> Option<u64> {
    let known = newest.into_iter().chain([restored]).filter_map(|backup| backup.content.etcd_revisions.get(name));
    known.copied().max().or_else(|| (!meridian_placement::is_etcd_store(name)).then_some(0))
}

impl RevisionJump {
    /// The lowest revision for rows with revisions up to `newest`, in a store that had the revision `before`.
    fn target(self, before: u64, newest: i64, now_ms: u64) -> u64 {
        match self.chosen {
            Some(jump) => newest.unsigned_abs().saturating_add(jump).min(ETCD_REVISION_MAX - 1),
            None if self.is_continued && before > 1 && before >= newest.unsigned_abs() => before,
            None => {
                let reached = self.reached.unwrap_or(ETCD_REVISION_OF_OLD_COPY).cast_signed();
                etcd_revision_after_copy(newest.max(reached), self.saved_ms, now_ms)
            }
        }
    }
}

impl<'a> Revisions<'a> {
    pub(super) const fn new(cluster: &'a Connected, keyspace: &'a str, jump: RevisionJump) -> Self {
        Self { cluster, keyspace, jump, before: Cell::new(None), raised_for: Cell::new(None) }
    }

    /// Raises the revision for rows with revisions up to `newest`. Returns the revision afterwards.
    pub(super) async fn raise(&self, newest: i64, now_ms: u64) -> Result<u64, Error> {
        let before = match self.before.get() {
            Some(before) => before,
            None => {
                let now = self.advance(0).await?;
                // Another batch may have been faster.
                self.before.get().unwrap_or(now)
            }
        };
        self.before.set(Some(before));

        let reached = self.advance(self.jump.target(before, newest, now_ms)).await?;
        self.raised_for.set(self.raised_for.get().max(Some(newest)));
        Ok(reached)
    }

    /// To be called before these rows are written. A store that lacks none of them keeps its history and its watches.
    pub(super) async fn prepare(&self, rows: &[v1::Row], now_ms: u64) -> Result<(), Error> {
        let restored = || rows.iter().filter(|row| row.lease == 0);
        let newest = restored().filter_map(|row| etcd_revision_of(&row.value)).max();
        let Some(newest) = newest.filter(|_| newest > self.raised_for.get()) else { return Ok(()) };
        if self.raised_for.get().is_none() {
            let (keyspace, keys) = (self.keyspace.to_owned(), restored().map(|row| row.key.clone()).collect());
            let read = v1::BatchGetRequest { keyspace, keys, partial: true, ..Default::default() };
            let Answer::BatchGet(reply) = self.cluster.execute(Op::BatchGet(read)).await? else {
                return Err(mismatched());
            };
            if reply.items.iter().all(|item| item.found) {
                return Ok(());
            }
        }
        self.raise(newest, now_ms).await.map(drop)
    }

    /// To be called after the last row. No watch can begin at the revision of restored rows, so one without changes follows.
    pub(super) async fn finish(&self, now_ms: u64) -> Result<(), Error> {
        let Some(newest) = self.raised_for.get() else { return Ok(()) };
        let reached = self.raise(newest, now_ms).await?;
        if reached + 1 < ETCD_REVISION_MAX {
            self.advance(reached + 1).await?;
        }
        Ok(())
    }

    /// Says so if the revision has become large although those of the keys are not.
    pub(super) fn warning(&self, now_ms: u64) -> Option<String> {
        let (before, newest) = self.before.get().zip(self.raised_for.get())?;
        let was_small = before.max(newest.unsigned_abs()) < ETCD_REVISION_ROUNDED;
        let is_large = self.jump.target(before, newest, now_ms) >= ETCD_REVISION_ROUNDED;

        (was_small && is_large && self.jump.chosen.is_none()).then(|| {
            format!(
                "the revision of {} has 15 or more digits now, to pass all that it may have had. Clients in Lua, such as APISIX, \
                 round it. For them, restore with --revision-jump, into a new cluster or under a new name",
                self.keyspace
            )
        })
    }

    /// Returns the revision afterwards.
    async fn advance(&self, revision: u64) -> Result<u64, Error> {
        let admin = self.cluster.client.admin();
        self.cluster.insist(|| admin.advance_etcd_store(self.keyspace, revision)).await
    }
}
