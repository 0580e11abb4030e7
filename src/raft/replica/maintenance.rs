//! Opens a replica, and looks after it while it runs.
//!
//! Each replica has one task that
//!
//! * publishes who leads the group;
//! * lets the replica campaign when the leader's process has died (`campaign`);
//! * takes a snapshot when the log has grown enough, and then purges the log.
//!
//! # When a snapshot is due
//!
//! A snapshot contains all rows, so a large partition must not write one for each few megabytes of log. It waits until
//! the log has grown by as many bytes as the last snapshot has, or the rows if they have become fewer. This bounds three
//! things, whatever the size of the partition:
//!
//! * **Writes to the disk.** While rows are overwritten, each byte is written twice: to the log and to a snapshot.
//!   While rows are added, each snapshot is about twice as large as the one before. So all of them together have about
//!   twice the bytes of the rows.
//! * **Space on the disk.** The log is as large as the last snapshot or as the replica's share of `log_node_bytes`,
//!   besides what other replicas still need.
//! * **Time for a restart.** The replica reads its snapshot, and replays this log.
//!
//! With half of the size, a restart would replay half as much, and overwritten rows would be written three times.
//!
//! Once nothing is written any more, a quarter is enough ([`IDLE_PART`]). Otherwise the log would stay long until the
//! next write.
//!
//! While [room](Room) on the disk is scarce, a quarter is always enough, and a sixteenth if the disk is full. Then a
//! snapshot is also due when the rows and their history have shrunk by a sixteenth, or by a sixty-fourth if the disk is full:
//! only a new snapshot frees their room.

use crate::{
    replica::{
        hub::{RaftHub, Room, Voter},
        running::{OpenError, RunningReplica},
        seed, server,
    },
    storage::{
        machine::AnyMachine,
        snapshots::{Claim, ReplicaSnapshots, SnapshotTaker},
    },
    types::{Leadership, SnapshotMeta, Types, watch},
};
use futures_util::future::BoxFuture;
use meridian_base::key::{NodeId, PartitionId, Replica, ReplicaId};
use meridian_env as env;
use meridian_log::Recovered;
use openraft::ServerState;
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until, timeout},
};

/// Time between two looks at the log when nothing else calls for one.
const MAINTENANCE_EVERY: Duration = Duration::from_secs(5);

/// When nothing is written, a snapshot is due once the log has grown by the size of the last snapshot divided by this.
/// If clients write a little now and then, all snapshots together thus have at most four times the bytes of the log.
const IDLE_PART: u64 = 4;

/// Time limit for a snapshot. Afterwards its slot goes to another replica.
const SNAPSHOT_DEADLINE: Duration = Duration::from_secs(600);

impl RunningReplica {
    /// Opens the replica and lets it take part in its group.
    ///
    /// The future is boxed, so that openraft is compiled in this crate, and not in each crate that opens a group.
    #[inline(never)]
    pub(crate) fn open<'a>(
        hub: &'a Arc<RaftHub>,
        group: PartitionId,
        replica: ReplicaId,
        found: &'a Recovered,
        cell: Arc<dyn AnyMachine>,
        begun: Option<(SnapshotMeta, Claim)>,
    ) -> BoxFuture<'a, Result<Arc<Self>, OpenError>> {
        Box::pin(Self::open_and_join(hub, group, replica, found, cell, begun))
    }

    async fn open_and_join(
        hub: &Arc<RaftHub>,
        group: PartitionId,
        replica: ReplicaId,
        found: &Recovered,
        cell: Arc<dyn AnyMachine>,
        begun: Option<(SnapshotMeta, Claim)>,
    ) -> Result<Arc<Self>, OpenError> {
        if found.tombstone {
            return Err(OpenError::Destroyed);
        }
        if found.vote.is_some() && !seed::has_only_seed_vote(found) {
            hub.leases.until_earlier_promises_are_covered().await;
        }
        let (requests, queue) = mpsc::channel(server::QUEUE_REQUESTS);
        if !hub.add(group, replica, requests) {
            return Err(OpenError::AlreadyOpen);
        }
        let snapshots = Arc::new(ReplicaSnapshots::new(group, replica, Arc::clone(&hub.storage.snapshots)));
        let meta = begun.as_ref().map(|(meta, _)| meta.clone()).unwrap_or_default();
        // This snapshot must hold the state as it is now, before any entry is applied to it.
        let first = begun.and_then(|(meta, claim)| SnapshotTaker::first(&cell, &snapshots, meta, claim));
        let built = Self::build(hub, (group, replica), found, cell, snapshots, meta).await;
        let running = built.inspect_err(|_| hub.remove(group, replica))?;
        if let Some(first) = first {
            // No other snapshot is begun meanwhile: it would only wait for this one.
            running.snapshotting.store(true, Ordering::Release);
            let running = Arc::clone(&running);
            env::spawn(async move {
                let _slot = running.hub.first_snapshot_slots.acquire().await;
                first.store().await;
                running.snapshotting.store(false, Ordering::Release);
            });
        }
        // Requests of other replicas have waited until here; now they are answered.
        running.raft.run();
        running.end_lease_of_seed(found).await;
        hub.idle.add(group, Arc::clone(&running.reads.sleeper));
        hub.add_voter(group, replica, Voter { log: running.log.clone(), sleeper: Arc::clone(&running.reads.sleeper) });
        env::spawn(server::run(Arc::clone(&running.server), queue));
        env::spawn(Arc::clone(&running).watch_over());
        Ok(running)
    }

    async fn watch_over(self: Arc<Self>) {
        let mut server = self.raft.server_metrics();
        // These metrics also have the time of the last append, which would wake this task and one of openraft each time.
        server.report_only(|now| {
            let members = (*now.membership_config.log_id(), *now.committed_membership_config.log_id());
            (now.vote, now.state, now.current_leader, members)
        });
        let mut maintenance = Instant::now() + MAINTENANCE_EVERY;
        let mut ended = self.hub.endpoint.lost_connections();
        let mut last_bytes = 0;
        self.publish(&server);
        while !self.is_stopping() {
            tokio::select! {
                biased;
                changed = server.changed() => {
                    self.publish(&server);
                    if changed.is_err() {
                        break;
                    }
                }
                () = self.snapshots.due.notified() => self.consider_snapshot(false),
                () = self.hub.room_wanted.notified() => self.make_room().await,
                // It fails only if this task has missed some nodes. A node that stays away is reported again.
                node = ended.recv() => node.into_iter().for_each(|node| self.connection_ended(node)),
                () = sleep_until(maintenance) => {
                    maintenance = Instant::now() + MAINTENANCE_EVERY;
                    self.server.forget_stalled();
                    let bytes = self.snapshots.bytes_since.load(Ordering::Acquire);
                    self.consider_snapshot(bytes == last_bytes);
                    last_bytes = bytes;
                    if !self.snapshotting.load(Ordering::Acquire) {
                        self.purge_log().await;
                    }
                }
            }
        }
        if !self.stopping.swap(true, Ordering::AcqRel) {
            tracing::error!(group = %self.group, replica = %self.me.id, "replica has stopped by itself");
        }
        self.cell.applied_index().close();
        self.leadership.set(Leadership::default());
    }

    fn publish(&self, server: &watch::Receiver<openraft::metrics::RaftServerMetrics<Types>>) {
        let now = {
            let server = server.borrow();
            let membership = server.membership_config.membership();
            // The term is that of the durable vote, so the leader must be, too.
            let leader = server.current_leader.filter(|id| *id == server.vote.leader_id.node_id).and_then(|id| {
                // While a leader is being added or removed, it may be missing from the membership. It knows its own
                // node all the same.
                let node = membership.get_node(&id).copied().or_else(|| (id == self.me.id.0).then_some(self.me.node));
                node.map(|node: NodeId| Replica { id: ReplicaId(id), node })
            });
            let leader = leader.filter(|_| server.state != ServerState::Shutdown);
            Leadership { term: server.vote.leader_id.term, leader }
        };
        let changed = self.leadership.modify(|current| {
            // While the core was blocked, a later leader may have been published without it.
            let changed = *current != now && current.term <= now.term;
            if changed {
                *current = now;
            }
            changed
        });
        if changed {
            self.reads.sleeper.wake();
        }
    }

    /// Takes a snapshot if the log has grown enough: by `snapshot_bytes`, by the size of the last snapshot or of the
    /// state, whichever is smaller, and by the replica's share of `log_node_bytes`. When nothing is written any more
    /// (`writes_stopped`), the share does not count, and the size counts less.
    fn consider_snapshot(self: &Arc<Self>, writes_stopped: bool) {
        let since = self.snapshots.bytes_since.load(Ordering::Acquire);
        let least = self.hub.config.snapshot_bytes;
        if !writes_stopped {
            if since < self.snapshots.take_at_bytes.load(Ordering::Acquire) {
                return;
            }
            // Snapshot and state may have other sizes than when the limit was set.
            let mark = least.max(self.snapshot_size()).max(self.hub.log_share());
            self.snapshots.take_at_bytes.store(mark, Ordering::Release);
        }
        let take_at_bytes = self.snapshots.take_at_bytes.load(Ordering::Acquire);
        let mark = if writes_stopped { least.max(self.snapshot_size() / IDLE_PART) } else { take_at_bytes };
        if since >= mark {
            self.begin_snapshot();
        }
    }

    /// Takes a snapshot or purges the log, if that frees room on the disk.
    async fn make_room(self: &Arc<Self>) {
        if self.snapshotting.load(Ordering::Acquire) || self.snapshots.has_failed_lately() {
            return;
        }
        let (since, bytes) = (self.snapshots.bytes_since.load(Ordering::Acquire), self.cell.snapshot_bytes());
        let (least, part) = if self.hub.room() == Room::Full { (32 << 10, 16) } else { (1 << 20, IDLE_PART) };
        let before = self.snapshots.state_bytes.load(Ordering::Acquire);
        let has_shrunk = before.saturating_sub(bytes) >= least.max(before / (4 * part));
        if has_shrunk || since >= least.max(self.snapshots.stored_bytes().min(bytes) / part) {
            self.begin_snapshot();
        } else {
            self.purge_log().await;
        }
    }

    pub(crate) fn begin_snapshot(self: &Arc<Self>) {
        if self.snapshotting.swap(true, Ordering::AcqRel) {
            return;
        }
        let running = Arc::clone(self);
        env::spawn(async move {
            running.snapshot_and_purge().await;
            running.snapshotting.store(false, Ordering::Release);
        });
    }

    async fn snapshot_and_purge(&self) {
        // Waits before it takes a slot: another snapshot that this one waits for may need the slot.
        if timeout(SNAPSHOT_DEADLINE, self.cell.freezable()).await.is_err() {
            return;
        }
        // The disk is sure to have room for only one.
        let slots = if self.hub.room() == Room::Enough { 1 } else { self.hub.config.snapshots_at_a_time.max(1) };
        let Ok(_slots) = self.hub.snapshot_slots.acquire_many(slots as u32).await else { return };
        let deadline = Instant::now() + SNAPSHOT_DEADLINE;
        if self.take_snapshot(deadline).await.is_some() {
            self.purge_log().await;
        }
    }
}
