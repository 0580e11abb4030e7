//! What a node asks of a [`Group`] when its own disk, or that of another member, is short of room.

use super::Group;
use crate::{replica::purge::FULL_LOG_BYTES_MAX, storage::machine::Machine};
use meridian_base::key::NodeId;
use meridian_env as env;
use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// Most time for the snapshot that members get in place of a long log.
const SNAPSHOT_DEADLINE: Duration = Duration::from_secs(60);

impl<M: Machine> Group<M> {
    /// Size of the snapshot on the disk; 0 if there is none.
    #[must_use]
    pub fn stored_snapshot_bytes(&self) -> u64 {
        self.0.running.snapshots.stored_bytes()
    }

    /// How many snapshots this replica has got from a leader since it was opened.
    #[must_use]
    pub fn snapshots_received(&self) -> u64 {
        self.0.running.snapshots.received.load(Ordering::Relaxed)
    }

    /// Whether a split should wait for a snapshot: the first one of this replica or of its last child, or one that is overdue.
    /// A split aborts the running snapshot, so a fast load would otherwise store none. If so, the snapshot no longer pauses.
    #[must_use]
    pub fn hurry_before_split(&self) -> bool {
        let running = &self.0.running;
        let is_overdue = running.is_snapshotting() && running.debt().is_overdue(&running.hub.config);
        let must_wait = is_overdue || !running.snapshots.is_durable() || !running.cell.may_freeze();
        if must_wait {
            running.snapshots.hurry();
        }
        must_wait
    }

    /// Changes what this replica keeps besides the replicated state. The effect of no entry may depend on it.
    pub fn change_local(&self, change: impl FnOnce(&mut M)) {
        self.0.cell.change(change);
    }

    /// While this replica leads, it sends the members on these nodes only heartbeats, and keeps no entries for them. Replaces
    /// the nodes of the last call.
    pub fn withhold_from(&self, nodes: BTreeSet<NodeId>) {
        self.0.running.withheld.set(nodes);
    }

    /// Soon sends to all members again, although their disks are still full. If they lack much of the log, they get a
    /// snapshot instead. A node reserves room for one, and refuses one that does not fit; it cannot refuse entries.
    pub fn resume_sending(&self) {
        let running = Arc::clone(&self.0.running);
        if running.withheld.is_empty() || running.withheld.is_resuming.swap(true, Ordering::AcqRel) {
            return;
        }
        let status = self.status();
        let withheld = status.voters.iter().filter(|voter| running.withheld.contains(voter.node));
        let lag = withheld.filter_map(|voter| status.lag.get(&voter.id).copied()).max().unwrap_or(0);
        let is_far_behind = running.log.index_before_last(FULL_LOG_BYTES_MAX) > Some(status.last_log - lag);
        env::spawn(async move {
            if is_far_behind && running.take_snapshot(Instant::now() + SNAPSHOT_DEADLINE).await.is_some() {
                running.purge_log().await;
            }
            running.withheld.set(BTreeSet::new());
            running.withheld.is_resuming.store(false, Ordering::Release);
        });
    }
}
