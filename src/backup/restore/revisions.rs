//! Raises the revision of the store of etcd's API while it is restored.
//!
//! Clients must not take a restored state for one that they have seen. If the store has counted on since the backup, its revision
//! only rises by one for each batch. Otherwise nobody knows the highest revision, and it jumps by the clock or by the operator's choice.
//!
//! Invariant: the revision is raised before the rows that need it are written. So an interruption does no harm.

use crate::{Cluster as _, Connected, cluster::mismatched};
use meridian_base::error::Error;
use meridian_kv::{ETCD_REVISION_MAX, etcd_revision_after_copy, etcd_revision_of};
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
}

impl RevisionJump {
    /// The lowest revision for rows with revisions up to `newest`, in a store that had the revision `before`.
    fn target(self, before: u64, newest: i64, now_ms: u64) -> u64 {
        match self.chosen {
            Some(jump) => newest.unsigned_abs().saturating_add(jump).min(ETCD_REVISION_MAX - 1),
            None if self.is_continued && before > 1 && before >= newest.unsigned_abs() => before,
            None => etcd_revision_after_copy(newest, self.saved_ms, now_ms),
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

    /// Returns the revision afterwards.
    async fn advance(&self, revision: u64) -> Result<u64, Error> {
        let admin = self.cluster.client.admin();
        self.cluster.insist(|| admin.advance_etcd_store(self.keyspace, revision)).await
    }
}
