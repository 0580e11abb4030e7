//! A running replica without the type of its machine: its parts, and what can be done with it.
//!
//! [`super::maintenance`] opens replicas and looks after them.
//!
//! Invariant: nothing is stored for a replica after its tombstone.

use crate::{
    idle::Sleeper,
    network::{
        client::Network, fast_quorum::FastQuorum, pace::Pace, pauses::LeaderPauses, quorum_contact::QuorumContact,
        withheld::Withheld,
    },
    reads::{
        leadership_check::{Leader, LeadershipCheck},
        read_index::ReadIndexes,
    },
    replica::{
        failover::Failover, hold::Hold, hub::RaftHub, promise::Promise, purge_rule::Guess, receiving::Receiving,
        recover, seed, server::Server,
    },
    storage::{
        log::Log,
        machine::AnyMachine,
        replay,
        snapshots::ReplicaSnapshots,
        state_machine::{Raft, StateMachine},
    },
    types::{Leadership, SnapshotMeta, Types, watch},
};
use meridian_base::key::{PartitionId, Replica, ReplicaId};
use meridian_env as env;
use meridian_log::{Recovered, is_obstacle};
use openraft::{RaftMetrics, async_runtime::watch::WatchReceiver as _, raft::TransferLeaderRequest};
use parking_lot::Mutex;
use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout, timeout_at},
};

/// How long openraft may take to learn of a snapshot that was stored.
const KNOWN_DEADLINE: Duration = Duration::from_secs(5);

/// How long openraft may take to drop the machine once its core has stopped.
const RELEASE_DEADLINE: Duration = Duration::from_secs(10);

/// Why a replica could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The replica was destroyed. Its id is never used again.
    #[error("the replica was destroyed")]
    Destroyed,
    /// A replica of the group is running on this node.
    #[error("the group has a replica running on this node")]
    AlreadyOpen,
    /// The replica's log is damaged.
    #[error("the log is damaged: {0}")]
    Log(#[source] io::Error),
    /// The log and the snapshot together do not give a state.
    #[error("the state cannot be restored: {0}")]
    State(String),
    /// The system does not let the node read a file, which may well be sound.
    #[error(transparent)]
    Unusable(io::Error),
}

impl OpenError {
    fn of_log(error: io::Error) -> Self {
        if is_obstacle(&error) { Self::Unusable(error) } else { Self::Log(error) }
    }

    fn of_snapshot(error: io::Error) -> Self {
        if is_obstacle(&error) { Self::Unusable(error) } else { Self::State(error.to_string()) }
    }
}

/// A running replica, without the type of its machine.
pub(crate) struct RunningReplica {
    pub(crate) hub: Arc<RaftHub>,
    pub(crate) group: PartitionId,
    pub(crate) me: Replica,
    pub(crate) raft: Raft,
    pub(crate) log: Log,
    pub(crate) cell: Arc<dyn AnyMachine>,
    pub(crate) snapshots: Arc<ReplicaSnapshots>,
    pub(crate) reads: Arc<ReadIndexes>,
    pub(crate) leadership: watch::Sender<Leadership>,
    pub(crate) stopping: AtomicBool,
    /// See [`Group::has_wrong_state`](crate::Group::has_wrong_state).
    pub(crate) has_wrong_state: AtomicBool,
    /// Bytes of the commands that are proposed and not applied yet.
    pub(crate) proposed_bytes: Arc<AtomicU64>,
    /// Whether a task is taking a snapshot, or waits until it can.
    pub(crate) snapshotting: AtomicBool,
    pub(crate) guess: Mutex<Guess>,
    pub(crate) server: Arc<Server>,
    pub(crate) withheld: Arc<Withheld>,
    pub(crate) failover: Failover,
    /// Holds new writes before a transfer of the leadership.
    pub(crate) held_writes: Hold,
    /// When a transfer last failed although it had held the writes.
    pub(crate) held_in_vain_at: Mutex<Option<Instant>>,
    /// Ends when openraft has dropped the machine.
    released: Mutex<Option<oneshot::Receiver<()>>>,
}

/// What the connections of a replica to the others share.
fn network(
    hub: &RaftHub,
    (group, replica): (PartitionId, ReplicaId),
    snapshots: &Arc<ReplicaSnapshots>,
    pauses: &LeaderPauses,
    log: &Log,
) -> Network {
    let pace = Arc::new(Pace::new(Arc::clone(&hub.load)));
    Network {
        endpoint: Arc::clone(&hub.endpoint),
        group,
        me: replica,
        snapshots: Arc::clone(snapshots),
        next_number: Arc::clone(&hub.next_number),
        rate_limit: Arc::clone(&hub.snapshot_rate),
        refusals: Arc::default(),
        withheld: Arc::default(),
        heartbeat: Duration::from_millis(hub.config.heartbeat_ms),
        leases: Arc::clone(&hub.leases),
        vote_times: Arc::clone(log.vote_times()),
        purge_wanted: Arc::default(),
        unreadable_from: Arc::clone(log.unreadable_from()),
        pauses: pauses.clone(),
        fast_quorum: Arc::new(FastQuorum::new(replica, Arc::clone(&pace))),
        pace,
        contact: Arc::new(QuorumContact::new(replica, Arc::clone(&hub.clock))),
        announced_commit: Arc::default(),
    }
}

impl RunningReplica {
    pub(crate) async fn build(
        hub: &Arc<RaftHub>,
        (group, replica): (PartitionId, ReplicaId),
        found: &Recovered,
        cell: Arc<dyn AnyMachine>,
        snapshots: Arc<ReplicaSnapshots>,
        begun: SnapshotMeta,
    ) -> Result<Arc<Self>, OpenError> {
        let me = Replica { id: replica, node: hub.node() };
        let log = Log::open(&hub.storage.engine, (group, replica), found, hub.config.log_keep_bytes).await;
        let mut log = log.map_err(OpenError::of_log)?;
        if let Some(snapshot) = begun.last_log_id {
            log.check_continues(snapshot).await.map_err(OpenError::of_log)?;
        }
        let (mut machine, released) = StateMachine::new(Arc::clone(&cell), Arc::clone(&snapshots), log.clone(), begun);
        replay::restore(&mut machine).await.map_err(OpenError::of_snapshot)?;
        replay::replay(&mut machine, &mut log).await.map_err(OpenError::of_log)?;
        let pauses = LeaderPauses::new(Arc::clone(&hub.leases));
        let network = network(hub, (group, replica), &snapshots, &pauses, &log);

        let built = Raft::build(replica.0, Arc::clone(&hub.openraft), network.clone(), log.clone(), machine).await;
        let raft = built.map_err(|fatal| OpenError::State(fatal.to_string()))?;
        pauses.watch(raft.metrics());
        network.fast_quorum.watch(raft.metrics());
        let sleeper = Arc::new(Sleeper::new(group, me, &raft, pauses, &hub.idle));
        let (leadership, _) = watch::channel(Leadership::default());
        let leader = Leader {
            raft: raft.clone(),
            network: network.clone(),
            checks: Arc::clone(&hub.checks),
            me,
            lease: hub.config.lease(),
            log: log.clone(),
            cell: Arc::clone(&cell),
        };
        let reads = Arc::new(ReadIndexes::new(leader, leadership.clone(), sleeper));
        let server = Arc::new(Server {
            raft: raft.clone(),
            log: log.clone(),
            cell: Arc::clone(&cell),
            reads: Arc::clone(&reads),
            pace: Arc::clone(&network.pace),
            network,
            leadership: leadership.clone(),
            promise: Promise::new(hub.config.lease()),
            fork: Arc::clone(&hub.fork),
            receiving: Receiving::new(group, &hub.intake, &cell, &snapshots),
        });
        Ok(Arc::new(Self {
            hub: Arc::clone(hub),
            group,
            me,
            raft,
            log,
            cell,
            snapshots,
            reads,
            leadership,
            stopping: AtomicBool::new(false),
            has_wrong_state: AtomicBool::new(false),
            proposed_bytes: Arc::default(),
            snapshotting: AtomicBool::new(false),
            guess: Mutex::default(),
            withheld: Arc::clone(&server.network.withheld),
            server,
            failover: Failover::default(),
            held_writes: Hold::default(),
            held_in_vain_at: Mutex::default(),
            released: Mutex::new(Some(released)),
        }))
    }

    /// openraft renews the lease of the stored vote at a start. The vote of a seed belongs to no leader, and its lease
    /// would only delay the first election. A transfer to another replica ends a lease, and has no other effect here.
    pub(crate) async fn end_lease_of_seed(&self, found: &Recovered) {
        if let Some(vote) = self.log.vote().filter(|_| seed::has_only_seed_vote(found)) {
            let _stopped = self.raft.handle_transfer_leader(TransferLeaderRequest::new(vote, u64::MAX, None)).await;
        }
    }

    pub(crate) fn quorum_round_trip(&self) -> Duration {
        self.server.network.quorum_round_trip()
    }

    /// See [`Group::take_turn`](crate::Group::take_turn).
    pub(crate) async fn take_turn(&self) {
        let _stopped = self.raft.with_raft_state(|_| ()).await;
        let _stopped = self.raft.with_state_machine(|_| Box::pin(async {})).await;
    }

    /// Asks the other voters for their votes, unless a leader is known to be alive or a lease may still hold.
    pub(crate) async fn campaign(&self) {
        // Fails if the replica has stopped; then it does not campaign.
        let _ = self.raft.trigger().elect(true).await;
    }

    /// To be called before this replica does anything as the leader. If the group slept, a quorum is asked whether this
    /// replica still leads.
    pub(crate) async fn wake_and_confirm(&self, deadline: Instant) {
        if self.reads.sleeper.touch() {
            // If this fails, the operation that follows fails as well and returns its own error.
            let _ = Box::pin(self.reads.get_as_leader(LeadershipCheck::Quorum, deadline)).await;
        }
    }

    /// Whether the replica is stopping or has stopped.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Calls `look` with openraft's view of the group. `look` must be quick: openraft's core waits for it.
    pub(crate) fn metrics<T>(&self, look: impl FnOnce(&RaftMetrics<Types>) -> T) -> T {
        look(&self.raft.metrics().borrow_watched())
    }

    /// Takes a snapshot now. Returns its index once openraft knows of it.
    pub(crate) async fn take_snapshot(&self, deadline: Instant) -> Option<u64> {
        let at_least = self.cell.applied_index().applied();
        let finished = self.snapshots.finished.notified();
        tokio::pin!(finished);
        finished.as_mut().enable();
        self.raft.trigger().snapshot().await.ok()?;
        timeout_at(deadline, finished).await.ok()?;
        if self.snapshots.stored_index() < at_least {
            return None;
        }
        let mut metrics = self.raft.metrics();
        let known = async {
            loop {
                let index = metrics.borrow().snapshot.map(|at| at.index);
                if index >= Some(at_least) {
                    return index;
                }
                metrics.changed().await.ok()?;
            }
        };
        timeout_at(deadline.min(Instant::now() + KNOWN_DEADLINE), known).await.ok()?
    }

    /// Stops taking part in the group. Returns when the replica writes nothing more, so not while a sync of its vote
    /// hangs. Idempotent.
    pub(crate) async fn shutdown(self: &Arc<Self>) {
        // The task is cancelled only when the whole node is being torn down.
        let _ = self.begin_shutdown().await;
    }

    /// As [`Self::shutdown`], without waiting.
    pub(crate) fn begin_shutdown(self: &Arc<Self>) -> tokio::task::JoinHandle<()> {
        self.stopping.store(true, Ordering::Release);
        self.hub.remove(self.group, self.me.id);
        let running = Arc::clone(self);
        // In a task of its own, so that it goes on if the caller stops waiting.
        env::spawn(async move {
            if running.raft.shutdown().await.is_err() {
                tracing::warn!(group = %running.group, "openraft's core did not end cleanly");
            }
            running.snapshots.close().await;
            let released = running.released.lock().take();
            if let Some(released) = released
                && timeout(RELEASE_DEADLINE, released).await.is_err()
            {
                tracing::warn!(group = %running.group, "openraft has not dropped the state machine in time");
            }
            running.cell.applied_index().close();
        })
    }

    /// Stops the replica, removes everything that it has stored, and makes sure that its id is never opened again.
    pub(crate) async fn destroy(self: &Arc<Self>) -> io::Result<()> {
        self.shutdown().await;
        recover::destroy_stored(&self.hub.storage, self.group, self.me.id).await?;
        self.snapshots.drop_claims();
        Ok(())
    }

    /// Whether the log is empty and no leader is known that would fill it. Then not even the entry with the first
    /// members exists here.
    pub(crate) fn is_blank(&self) -> bool {
        self.leadership.borrow().leader.is_none() && self.log.is_empty()
    }

    /// Stops the replica and writes the entry with the group's first members into its empty log. The replica has to be
    /// opened again.
    pub(crate) async fn begin_anew(self: &Arc<Self>, members: &[Replica]) -> io::Result<()> {
        self.shutdown().await;
        if self.log.is_empty() {
            seed::write_first_entry(&self.hub, self.group, self.me.id, members).await?;
        }
        Ok(())
    }
}
