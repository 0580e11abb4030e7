//! Messages between nodes.
//!
//! A [`Transport`] moves [`Frame`]s from node to node. [`endpoint::Endpoint`] builds calls with deadlines on top of it,
//! and passes each incoming frame to the [`endpoint::Service`] that is registered for its [`Kind`]:
//!
//! ```text
//! node 1                                             node 2
//! Endpoint::call(n2, Kind::DriverCommand, body)
//!   └─ Transport::send(frame) ────── TCP ──────────▶ Endpoint::deliver ─▶ Service::handle(from, body, reply)
//! Ok(answer) ◀── Endpoint::deliver ◀────── TCP ───── Transport::send ◀──── Reply::send(answer)
//! ```
//!
//! | module | job |
//! |---|---|
//! | [`endpoint`] | calls, deadlines, and services for incoming frames |
//! | [`link`] | round trip, rate and backlog of the link to each node; the window for long frames |
//! | [`tcp`] | the transport of real servers |
//! | [`memory`] | the transport of tests and of the simulation: a seeded network with faults |
//! | [`security`] | decides which connections are encrypted |
//! | [`starts`] | finds out when two processes run as the same node |
//! | [`coalesce`] | puts small writes to a client's connection together |
//!
//! Invariants:
//! * the frames of one [lane](LaneId) arrive in the order in which they were sent, or not at all. The frames of a kind
//!   stay on one lane, unless they are [urgent](Kind::is_urgent) or short answers;
//! * sending never blocks. A full queue or a lost connection drops frames, so every caller limits its wait.

pub mod coalesce;
pub mod endpoint;
pub mod link;
pub mod memory;
pub mod security;
pub mod starts;
pub mod tcp;

use bytes::Bytes;
use meridian_base::{
    feature::{ClusterLevel, Level},
    key::NodeId,
};

/// Version of the frames and of every body in them. A node refuses connections from nodes with another version.
pub const PROTOCOL_VERSION: u32 = 2;

/// What the body of a frame is. The number 24 is taken: 0.8 still reads it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
#[repr(u8)]
pub enum Kind {
    /// "I am alive". The body says whether the sender's memory is full.
    Ping = 1,
    /// Raft: log entries to append. Without entries, it is a heartbeat or tells what is committed.
    RaftAppend = 2,
    /// Raft: a request for a vote.
    RaftVote = 3,
    /// Raft: a request for a pre-vote, which asks whether a campaign could succeed.
    RaftPreVote = 4,
    /// Raft: a request to take over the leadership.
    RaftTransfer = 5,
    /// Raft: a piece of a snapshot.
    RaftSnapshot = 6,
    /// Raft: a request for a read index that a quorum has confirmed.
    ReadIndex = 7,
    /// A client's request that a node forwards (`meridian.v1.Request`, answered by `meridian.v1.Reply`).
    ClientRequest = 8,
    /// A command for the placement driver.
    DriverCommand = 9,
    /// A change of the map, from the placement driver's leader to a node.
    MapChange = 10,
    /// The partitions that the sender leads.
    LeaderNotice = 11,
    /// Size and traffic of the partitions that the sender leads, for the placement driver's leader.
    LoadReport = 12,
    /// A question about loads and past decisions, for the placement driver's leader.
    DriverQuery = 13,
    /// Asks a partition's leader at which key to split it.
    SplitPoint = 14,
    /// Asks a partition's leader for its size. For a merge, the leader also seals the partition and answers with its
    /// state.
    MergeState = 15,
    /// Raft: the idle groups that the sender leads, so that the followers' replicas can sleep.
    Sleep = 16,
    /// Asks what a node knows of a partition that may have lost its quorum.
    Survey = 17,
    /// Raft: asks a replica whether it still follows the sender.
    LeadershipCheck = 18,
    /// What the clocks of the sender show.
    Clock = 19,
    /// Leases that have ended: their rows can be removed.
    LeasesEnded = 20,
    /// What a node measures, for the web console: sent to the members of the placement driver.
    NodeReport = 21,
    /// Asks a member of the placement driver for what the nodes have reported.
    HistoryQuery = 22,
    /// A step of a transaction over several partitions, for the leader of one of them.
    Step = 23,
    /// Raft: the questions of [`Kind::LeadershipCheck`] for many groups.
    LeadershipChecks = 25,
    /// Requests of clients for single rows of one partition (`meridian.v1.PipelineRequest`, answered by
    /// `meridian.v1.PipelineReply`).
    ClientRequests = 26,
    /// Requests of etcd's API that a node forwards, with the name of their store.
    EtcdCalls = 27,
    /// [`Kind::Ping`] and [`Kind::Clock`] in one, in a large cluster.
    Beat = 28,
    /// Asks a member of the placement driver what has changed in a large cluster.
    News = 29,
    /// A [`Kind::MapChange`] that is long, such as a whole map.
    LongMapChange = 30,
    /// Watches, long replies and figures of the stores of etcd's API, for a node without a replica.
    EtcdRelay = 31,
    /// Asks a node to bring the map of a third one up to date.
    MapRelay = 32,
    /// Asks for the digests of replicas.
    Digests = 33,
    /// Asks a node to check all its data now, and how far it has come.
    Verify = 34,
    /// Asks the leader of a dropped partition to refuse new transactions, and whether the others have ended.
    Unfinished = 35,
    /// Announces the version of a write to a watched keyspace, or answers that.
    Floor = 36,
}

impl Kind {
    /// Every kind.
    pub const ALL: [Self; 35] = [
        Self::Ping,
        Self::RaftAppend,
        Self::RaftVote,
        Self::RaftPreVote,
        Self::RaftTransfer,
        Self::RaftSnapshot,
        Self::ReadIndex,
        Self::ClientRequest,
        Self::DriverCommand,
        Self::MapChange,
        Self::LeaderNotice,
        Self::LoadReport,
        Self::DriverQuery,
        Self::SplitPoint,
        Self::MergeState,
        Self::Sleep,
        Self::Survey,
        Self::LeadershipCheck,
        Self::Clock,
        Self::LeasesEnded,
        Self::NodeReport,
        Self::HistoryQuery,
        Self::Step,
        Self::LeadershipChecks,
        Self::ClientRequests,
        Self::EtcdCalls,
        Self::Beat,
        Self::News,
        Self::LongMapChange,
        Self::EtcdRelay,
        Self::MapRelay,
        Self::Digests,
        Self::Verify,
        Self::Unfinished,
        Self::Floor,
    ];

    /// The usual lane of this kind.
    #[must_use]
    pub const fn lane(self) -> LaneId {
        match self {
            Self::RaftSnapshot | Self::MergeState | Self::LongMapChange => LaneId::Bulk,
            _ => LaneId::Normal,
        }
    }

    /// Whether a frame of this kind, with a body of this length, takes another lane when its own is backed up. Elections, reads,
    /// recoveries or the keys of a split wait for such frames, or a node counts as down without them.
    #[must_use]
    pub const fn is_urgent(self, bytes: usize) -> bool {
        // The change for a split has some hundred bytes. A whole map would delay the heartbeats.
        const URGENT_CHANGE_BYTES_MAX: usize = 16 << 10;
        if matches!(self, Self::MapChange | Self::DriverCommand) {
            return bytes <= URGENT_CHANGE_BYTES_MAX;
        }

        matches!(
            self,
            Self::Ping
                | Self::Beat
                | Self::Clock
                | Self::News
                | Self::Sleep
                | Self::RaftVote
                | Self::RaftPreVote
                | Self::RaftTransfer
                | Self::ReadIndex
                | Self::LeadershipCheck
                | Self::LeadershipChecks
                | Self::Survey
                | Self::Floor
        )
    }

    /// Whether frames of this kind carry requests of clients. These may fill only half of each queue; the other half is
    /// left to the messages that nodes need themselves.
    #[must_use]
    pub const fn is_client_traffic(self) -> bool {
        matches!(self, Self::ClientRequest | Self::ClientRequests | Self::Step | Self::EtcdCalls | Self::EtcdRelay)
    }

    /// The kind with this number on the wire.
    #[must_use]
    pub fn from_wire(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| *kind as u8 == number)
    }
}

/// One of the ordered streams from a node to another. Over TCP, each has a connection of its own.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LaneId {
    /// Most frames.
    Normal = 0,
    /// Frames that may be very long, such as the pieces of a snapshot.
    Bulk = 1,
    /// Urgent frames, while their usual lane is backed up.
    Control = 2,
}

impl LaneId {
    /// Every lane.
    pub const ALL: [Self; 3] = [Self::Normal, Self::Bulk, Self::Control];
}

/// One message between nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame {
    /// What the body is.
    pub kind: Kind,
    /// Number of the call, unique per calling node; an answer repeats it. 0 for a frame that expects no answer.
    pub call: u64,
    /// Whether this is an answer.
    pub reply: bool,
    /// Body.
    pub body: Bytes,
}

/// Why a frame was not queued.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SendError {
    /// The node's address is unknown, or there is no connection to it at the moment.
    #[error("not connected")]
    NotConnected,
    /// The queue to the node is full.
    #[error("queue full")]
    QueueFull,
}

/// Called after a connection has ended. The arguments are the node at its other end, its lane (`None`: all
/// lanes), and the ids of the calls that were still queued, so that they were never sent.
pub type ConnectionLost = Box<dyn Fn(NodeId, Option<LaneId>, &[u64]) + Send + Sync>;

/// Moves frames to other nodes.
pub trait Transport: Send + Sync + 'static {
    /// Queues a frame. Never blocks.
    ///
    /// # Errors
    /// When the frame was dropped at once. `Ok` does not mean that the frame will arrive.
    fn send(&self, to: NodeId, lane: LaneId, frame: Frame) -> Result<(), SendError>;

    /// What the transport has measured.
    fn links(&self) -> &link::Links;

    /// Sets the addresses of these nodes. Other nodes keep theirs.
    fn set_addresses(&self, addresses: &[(NodeId, String)]);

    /// Notes that the cluster accepts only encrypted connections. A transport without connections ignores that.
    fn require_tls(&self) {}

    /// The feature level of the cluster, as this node knows it.
    fn feature_level(&self) -> &ClusterLevel;

    /// The highest feature level that the release on a node knows. `None`: there is no connection to the node, and it
    /// was not refused for a level below [`Level::OLDEST`].
    fn highest_level(&self, node: NodeId) -> Option<Level>;

    /// Sets the function to call when a connection has ended: frames that were sent over it may not have arrived. The
    /// endpoint calls this once. A transport that does not notice lost connections ignores the function.
    fn on_connection_lost(&self, _lost: ConnectionLost) {}
}

/// Receives the frames that arrive, in order per sender.
pub trait Inbox: Send + Sync + 'static {
    /// Takes one frame. Must not block.
    fn deliver(&self, from: NodeId, frame: Frame);
}
