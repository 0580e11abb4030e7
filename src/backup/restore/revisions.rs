//! Raises the revision of the store of etcd's API while it is restored.
//!
//! Restored rows make the store jump by a fixed number. So each restore of one backup would give out the same revisions, and a
//! client could take a new state for one that it has seen. The revision that is set here depends on the time.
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
    /// The time of the backup, in milliseconds since 1970.
    saved_ms: u64,
    /// The newest revision of the backup that the store was raised for. `None`: the store is unchanged.
    raised_for: Cell<Option<i64>>,
}

impl<'a> Revisions<'a> {
    pub(super) const fn new(cluster: &'a Connected, keyspace: &'a str, saved_ms: u64) -> Self {
        Self { cluster, keyspace, saved_ms, raised_for: Cell::new(None) }
    }

    /// Raises the revision for rows with revisions up to `newest`.
    pub(super) async fn raise(&self, newest: i64, now_ms: u64) -> Result<(), Error> {
        self.advance(etcd_revision_after_copy(newest, self.saved_ms, now_ms)).await?;
        self.raised_for.set(self.raised_for.get().max(Some(newest)));
        Ok(())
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
        self.raise(newest, now_ms).await
    }

    /// To be called after the last row. No watch can begin at the revision of restored rows, so one without changes follows.
    pub(super) async fn finish(&self, now_ms: u64) -> Result<(), Error> {
        let Some(newest) = self.raised_for.get() else { return Ok(()) };
        let revision = etcd_revision_after_copy(newest, self.saved_ms, now_ms);
        let reached = self.advance(revision).await?;
        // An earlier store of this name may have counted further.
        if reached > revision && reached + 1 < ETCD_REVISION_MAX {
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
