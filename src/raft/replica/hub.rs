//! What the replicas of a node share: the log, the snapshot store, the settings, and the delivery of messages.
//!
//! Invariants:
//! * A message is delivered only if its group and its replica id match those of the running replica. A later replica of
//!   the same group never answers in the place of an earlier one.
//! * A message never creates a replica.
//! * Delivery never blocks: if a replica's queue is full, the sender gets [`Status::Busy`].

use crate::{
    config::RaftConfig,
    idle::{IdleGroups, Sleeper},
    lease_lengths::LeaseLengths,
    network::{
        messages::{self, Address, Status},
        pace::NodeLoad,
        rate_limit::RateLimit,
    },
    reads::shared_checks::{Question, SharedChecks},
    replica::{
        compactor::{Compactions, Compactor},
        silence::Silences,
        snapshot_rule::Room,
    },
    storage::snapshots::SnapshotFaults,
    storage::{
        intake::{Incoming, Intake},
        log::Log,
        stored::Storage,
    },
    types::codec::RaftDecoder,
};
use bytes::Bytes;
use meridian_base::key::{NodeId, PartitionId, ReplicaId};
use meridian_env::{self as env, Clock};
use meridian_log::{LogEngine, Recovered, snapshots::SnapshotStore};
use meridian_transport::{
    Kind,
    endpoint::{Endpoint, Reply, Service},
};
use openraft::Config;
use parking_lot::RwLock;
use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, OnceLock, atomic::AtomicU64},
    time::Duration,
};
use tokio::sync::{Semaphore, mpsc};

/// A request from another replica of the group.
pub(crate) struct Request {
    /// Kind of the request.
    pub kind: Kind,
    /// The node that sends it.
    pub node: NodeId,
    /// The replicas that send and receive it.
    pub address: Address,
    /// The content, which follows the address.
    pub body: RaftDecoder,
    /// Takes the answer.
    pub reply: Reply,
}

/// The kinds of messages that wait in the queue of a replica.
const KINDS: [Kind; 6] =
    [Kind::RaftAppend, Kind::RaftVote, Kind::RaftPreVote, Kind::RaftTransfer, Kind::RaftSnapshot, Kind::ReadIndex];

/// Where the messages for a replica go.
struct Route {
    replica: ReplicaId,
    queue: mpsc::Sender<Request>,
    /// Set once the replica runs.
    voter: Option<Voter>,
}

type Routes = Arc<RwLock<BTreeMap<PartitionId, Route>>>;

/// Decides whether a message of another node reaches a replica. If not, the sender is told that there is no such replica.
pub trait Gate: Send + Sync {
    /// Whether the node `from` may take part in this group now. Must not block.
    fn admits(&self, from: NodeId, group: PartitionId) -> bool;
}

/// The gate of a node, once it has one.
#[derive(Clone, Default)]
struct SharedGate(Arc<OnceLock<Box<dyn Gate>>>);

impl SharedGate {
    fn admits(&self, from: NodeId, group: PartitionId) -> bool {
        self.0.get().is_none_or(|gate| gate.admits(from, group))
    }
}

/// What a replica needs to say whether it still follows a leader.
pub(crate) struct Voter {
    pub(crate) log: Log,
    pub(crate) sleeper: Arc<Sleeper>,
}

/// What the replicas of a node share. There is one per node.
pub struct RaftHub {
    pub(crate) endpoint: Arc<Endpoint>,
    /// The log and the snapshots.
    pub storage: Storage,
    pub(crate) compactor: Arc<Compactor>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) config: RaftConfig,
    pub(crate) leases: Arc<LeaseLengths>,
    pub(crate) openraft: Arc<Config>,
    /// Slots for the first snapshots of seeded replicas. They are not the compactor's, because the snapshot of a parent waits for
    /// the first snapshot of its child.
    pub(crate) first_snapshot_slots: Semaphore,
    pub(crate) snapshot_rate: Arc<RateLimit>,
    pub(crate) intake: Arc<Intake>,
    pub(crate) snapshot_faults: Arc<SnapshotFaults>,
    /// See [`Self::fork`].
    pub(crate) fork: Arc<OnceLock<String>>,
    pub(crate) next_number: Arc<AtomicU64>,
    pub(crate) idle: Arc<IdleGroups>,
    pub(super) silences: Arc<Silences>,
    pub(crate) checks: Arc<SharedChecks>,
    pub(crate) load: Arc<NodeLoad>,
    routes: Routes,
    gate: SharedGate,
}

impl std::fmt::Debug for RaftHub {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftHub").field("node", &self.node()).finish_non_exhaustive()
    }
}

impl Drop for RaftHub {
    /// The endpoint can exist for longer than the node. Without this, it would keep the log open, and the node could not
    /// be started again in the same process.
    fn drop(&mut self) {
        self.routes.write().clear();
    }
}

impl RaftHub {
    /// The hub of a node. From now on it receives the messages that `endpoint` gets for replicas. Its tasks belong to
    /// the scope of the caller.
    ///
    /// # Errors
    /// When the settings contradict each other, or the log cannot be read.
    pub fn new(
        endpoint: Arc<Endpoint>,
        engine: Arc<dyn LogEngine>,
        snapshots: Arc<dyn SnapshotStore>,
        clock: Arc<dyn Clock>,
        config: RaftConfig,
    ) -> Result<Arc<Self>, String> {
        let openraft = Arc::new(config.openraft()?);
        let leases = LeaseLengths::start(&engine, config.lease());
        let routes = Routes::default();
        let gate = SharedGate::default();
        for kind in KINDS {
            endpoint.register(kind, Arc::new(RequestRouter { kind, routes: Arc::clone(&routes), gate: gate.clone() }));
        }
        for kind in [Kind::LeadershipCheck, Kind::LeadershipChecks] {
            endpoint.register(kind, Arc::new(CheckAnswerer { kind, routes: Arc::clone(&routes), gate: gate.clone() }));
        }
        let idle = IdleGroups::start(&endpoint, &config, Arc::clone(&leases));
        Ok(Arc::new(Self {
            checks: SharedChecks::new(Arc::clone(&endpoint)),
            silences: Silences::start(&endpoint, config.lease()),
            load: NodeLoad::new(config.busy_from),
            endpoint,
            compactor: Compactor::start(&config, &engine),
            storage: Storage { engine, snapshots },
            clock,
            openraft,
            intake: Arc::default(),
            snapshot_faults: Arc::default(),
            fork: Arc::default(),
            snapshot_rate: Arc::new(RateLimit::new(config.snapshot_bytes_per_s)),
            first_snapshot_slots: Semaphore::new(config.snapshots_at_a_time.max(1)),
            config,
            leases,
            next_number: Arc::new(AtomicU64::new(env::random_u64() >> 1)),
            idle,
            routes,
            gate,
        }))
    }

    /// From now on, `gate` decides which messages are delivered. Only the first call has an effect.
    pub fn set_gate(&self, gate: Box<dyn Gate>) {
        self.gate.0.get_or_init(|| gate);
    }

    /// Id of this node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.endpoint.me()
    }

    /// The settings of all groups.
    #[must_use]
    pub fn config(&self) -> &RaftConfig {
        &self.config
    }

    /// Says which leases the nodes have that this one works with. Leaders here then keep followers with a shorter lease asleep,
    /// and pause for long enough that followers with a longer one can replace them.
    pub fn set_leases_of_others(&self, leases: &[Duration]) {
        self.leases.set_others(leases);
    }

    /// The groups that have a replica running here, in order, each with the id of that replica.
    #[must_use]
    pub fn groups(&self) -> Vec<(PartitionId, ReplicaId)> {
        self.routes.read().iter().map(|(group, route)| (*group, route.replica)).collect()
    }

    /// Says how much room the disk has left. Unless it is enough, each call lets all replicas check whether they can make
    /// some.
    pub fn set_room(&self, room: Room) {
        let before = std::mem::replace(&mut *self.compactor.room.lock(), room);
        if (before == Room::Enough) != (room == Room::Enough) {
            self.storage.engine.set_scarce(room != Room::Enough);
        }
        if room != Room::Enough {
            self.compactor.growth.wake();
        }
    }

    /// Says how much memory the node has left for the snapshots that it sends and receives; `u64::MAX` if it has no limit.
    /// [`Incoming::held_bytes`] count as used. Until the first call, the node receives one snapshot at a time.
    pub fn set_free_memory(&self, bytes: u64) {
        self.intake.set_free_memory(bytes.min(self.config.free_memory_max));
        self.snapshot_rate.set_free_memory(bytes);
    }

    /// The snapshots that this node receives or waits for.
    #[must_use]
    pub fn incoming(&self) -> Incoming {
        self.intake.incoming()
    }

    /// The running replicas whose stored snapshots a scrub or a transfer has found damaged, each with the file and the offset.
    #[must_use]
    pub fn damaged_snapshots(&self) -> BTreeMap<PartitionId, String> {
        self.snapshot_faults.damaged.lock().clone()
    }

    /// The replicas that have failed to write their latest snapshots, each with the error of the system.
    #[must_use]
    pub fn unwritten_snapshots(&self) -> BTreeMap<PartitionId, String> {
        self.snapshot_faults.unwritten.lock().clone()
    }

    /// Describes the first leader that lacked entries which this node has committed. Its quorum has lost acknowledged writes.
    #[must_use]
    pub fn fork(&self) -> Option<&str> {
        self.fork.get().map(String::as_str)
    }

    /// How often the budget of the log has taken effect.
    #[must_use]
    pub fn compactions(&self) -> Compactions {
        *self.compactor.done.lock()
    }

    /// Says which other nodes are out of contact, or do not run their replicas yet. The node calls this in each heartbeat.
    /// Followers keep the entries that these nodes lack, because they may become leaders.
    pub fn note_absent(&self, nodes: impl IntoIterator<Item = NodeId>) {
        self.compactor.note_absent(nodes);
    }

    /// Reads what the log holds of a replica that no longer runs, including everything that it submitted. This visits
    /// all replicas of the node and blocks until the running sync has ended, so it is for rare cases.
    ///
    /// # Errors
    /// When the log has failed.
    pub fn recover(&self, group: PartitionId, replica: ReplicaId) -> io::Result<Recovered> {
        self.storage.engine.recover_replica(group, replica)
    }

    /// Delivers the messages for a replica to `queue` from now on. Returns false if the group already has a running
    /// replica here.
    pub(crate) fn add(&self, group: PartitionId, replica: ReplicaId, queue: mpsc::Sender<Request>) -> bool {
        let mut routes = self.routes.write();
        if routes.contains_key(&group) {
            return false;
        }
        routes.insert(group, Route { replica, queue, voter: None });
        true
    }

    /// From now on `voter` answers leaders who ask whether this replica still follows them.
    pub(crate) fn add_voter(&self, group: PartitionId, replica: ReplicaId, voter: Voter) {
        if let Some(route) = self.routes.write().get_mut(&group).filter(|route| route.replica == replica) {
            route.voter = Some(voter);
        }
    }

    /// Ends the delivery of messages to a replica.
    pub(crate) fn remove(&self, group: PartitionId, replica: ReplicaId) {
        let mut routes = self.routes.write();
        if routes.get(&group).is_some_and(|route| route.replica == replica) {
            routes.remove(&group);
            self.idle.remove(group);
        }
    }
}

/// Delivers the messages of one kind.
struct RequestRouter {
    kind: Kind,
    routes: Routes,
    gate: SharedGate,
}

impl Service for RequestRouter {
    fn handle(&self, from: NodeId, body: Bytes, reply: Reply) {
        let (address, body) = match messages::decode_address(body) {
            Ok(read) => read,
            Err(damaged) => {
                tracing::warn!(%from, kind = ?self.kind, %damaged, "message refused");
                return;
            }
        };
        if !self.gate.admits(from, address.group) {
            return reply.send(Status::Unknown.body());
        }
        let queue = match self.routes.read().get(&address.group) {
            Some(route) if route.replica == address.to => route.queue.clone(),
            _ => return reply.send(Status::Unknown.body()),
        };
        let refused = match queue.try_send(Request { kind: self.kind, node: from, address, body, reply }) {
            Ok(()) => return,
            Err(mpsc::error::TrySendError::Full(request)) => (request, Status::Busy),
            Err(mpsc::error::TrySendError::Closed(request)) => (request, Status::Unknown),
        };
        refused.0.reply.send(refused.1.body());
    }
}

/// Answers leaders who ask whether a replica still follows them, and suspicious followers who ask whether it still leads.
/// Neither a task nor openraft's core is involved, because each linearizable read may cause such a question.
struct CheckAnswerer {
    kind: Kind,
    routes: Routes,
    gate: SharedGate,
}

impl Service for CheckAnswerer {
    fn handle(&self, from: NodeId, body: Bytes, reply: Reply) {
        let one = |(address, body)| Ok(vec![(address, messages::decode_check(body)?)]);
        let questions = match self.kind {
            Kind::LeadershipChecks => messages::decode_checks(body),
            _ => messages::decode_address(body).and_then(one),
        };
        let questions = match questions {
            Ok(questions) => questions,
            Err(damaged) => {
                tracing::warn!(%from, %damaged, "leadership check refused");
                return;
            }
        };
        let routes = self.routes.read();
        let status = |(address, vote): Question| {
            let route = routes.get(&address.group).filter(|route| route.replica == address.to);
            let route = route.filter(|_| self.gate.admits(from, address.group));
            match route.map(|route| &route.voter) {
                Some(Some(voter)) => {
                    voter.sleeper.wake();
                    // A leader that has restarted still has the vote that elected it.
                    let has_resigned = vote.leader_id.node_id == address.to.0 && !voter.sleeper.leads();
                    if voter.log.vote() == Some(vote) && !has_resigned { Status::Ok } else { Status::NotLeader }
                }
                Some(None) => Status::Busy,
                None => Status::Unknown,
            }
        };
        let statuses: Vec<u8> = questions.into_iter().map(|question| status(question) as u8).collect();
        drop(routes);
        reply.send(statuses.into());
    }
}
