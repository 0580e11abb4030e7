//! What nodes tell each other for the console, as protobuf messages. Later releases may add fields.
//!
//! Never change the number or the type of a field.

use bytes::Bytes;
use meridian_service::request_counts::Counts;
use std::collections::BTreeMap;

/// What a node reports of itself every two seconds. A node with many partitions sends several of these; only the first
/// has the figures of the node.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct NodeReport {
    #[prost(message, optional, tag = "1")]
    pub(super) node: Option<NodeFigures>,
    #[prost(message, repeated, tag = "2")]
    pub(super) partitions: Vec<PartitionFigures>,
    /// Of the leader of the placement driver: what it has decided since its last report.
    #[prost(message, repeated, tag = "3")]
    pub(super) decisions: Vec<DecisionMessage>,
}

/// The state of a node, and what it has done since its last report.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct NodeFigures {
    #[prost(string, tag = "1")]
    pub(super) version: String,
    /// Milliseconds since the last report.
    #[prost(uint64, tag = "2")]
    pub(super) elapsed_ms: u64,
    /// Left out if the node stores nothing on disk.
    #[prost(message, optional, tag = "3")]
    pub(super) syncs: Option<SyncFigures>,
    #[prost(message, repeated, tag = "4")]
    pub(super) budgets: Vec<BudgetFigures>,
    /// Seconds until the certificate expires. Left out if the node has none.
    #[prost(sint64, optional, tag = "5")]
    pub(super) certificate_s: Option<i64>,
    #[prost(message, repeated, tag = "6")]
    pub(super) reads: Vec<ReadFigures>,
    /// How many writes took how long, see `read_stats`.
    #[prost(uint64, repeated, tag = "7")]
    pub(super) write_times: Vec<u64>,
    /// The requests of clients since the last report.
    #[prost(message, optional, tag = "8")]
    pub(super) requests: Option<RequestFigures>,
    /// The address of its HTTP port.
    #[prost(string, tag = "9")]
    pub(super) http: String,
    /// What its memory is used for.
    #[prost(message, optional, tag = "10")]
    pub(super) memory: Option<meridian_node::MemoryUse>,
}

/// The requests of clients.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct RequestFigures {
    /// By the id of their keyspace.
    #[prost(btree_map = "uint64, message", tag = "1")]
    pub(super) keyspaces: BTreeMap<u64, Counts>,
    /// The failed ones, by the kind of their error.
    #[prost(btree_map = "string, uint64", tag = "2")]
    pub(super) failures: BTreeMap<String, u64>,
}

/// Syncs of the log.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct SyncFigures {
    #[prost(uint64, tag = "1")]
    pub(super) count: u64,
    #[prost(uint64, tag = "2")]
    pub(super) total_us: u64,
    #[prost(uint64, tag = "3")]
    pub(super) longest_us: u64,
}

/// A budget of a node.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct BudgetFigures {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(uint64, tag = "2")]
    pub(super) used: u64,
    /// 0: no limit.
    #[prost(uint64, tag = "3")]
    pub(super) limit: u64,
}

/// Reads of one consistency level.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ReadFigures {
    /// The number of the level in `meridian.v1.Consistency`.
    #[prost(uint32, tag = "1")]
    pub(super) level: u32,
    /// How many reads a leader, a follower and a learner answered.
    #[prost(uint64, tag = "2")]
    pub(super) by_leaders: u64,
    #[prost(uint64, tag = "3")]
    pub(super) by_followers: u64,
    #[prost(uint64, tag = "4")]
    pub(super) by_learners: u64,
    /// How many reads took how long, see `read_stats`.
    #[prost(uint64, repeated, tag = "5")]
    pub(super) times: Vec<u64>,
    /// The largest staleness that an answer stated.
    #[prost(uint64, tag = "6")]
    pub(super) staleness_us: u64,
}

/// A partition of which a node has a replica, with the requests to this replica since the last report.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct PartitionFigures {
    #[prost(uint64, tag = "1")]
    pub(super) partition: u64,
    #[prost(bool, tag = "2")]
    pub(super) is_leader: bool,
    #[prost(uint64, tag = "3")]
    pub(super) bytes: u64,
    #[prost(uint64, tag = "4")]
    pub(super) rows: u64,
    #[prost(uint64, tag = "5")]
    pub(super) reads: u64,
    #[prost(uint64, tag = "6")]
    pub(super) writes: u64,
}

/// A decision of the placement driver.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct DecisionMessage {
    #[prost(uint64, tag = "1")]
    pub(super) wall_ms: u64,
    #[prost(uint64, tag = "2")]
    pub(super) partition: u64,
    #[prost(string, tag = "3")]
    pub(super) what: String,
    #[prost(string, tag = "4")]
    pub(super) why: String,
    #[prost(string, tag = "5")]
    pub(super) result: String,
    #[prost(uint32, tag = "6")]
    pub(super) times: u32,
    /// The keyspace of the partition. 0: not known.
    #[prost(uint64, tag = "7")]
    pub(super) keyspace: u64,
}

/// A change of the map.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ChangeMessage {
    #[prost(uint64, tag = "1")]
    pub(super) wall_ms: u64,
    /// `split`, `merge`, `move` or `lead`.
    #[prost(string, tag = "2")]
    pub(super) kind: String,
    #[prost(uint64, tag = "3")]
    pub(super) partition: u64,
    #[prost(uint64, tag = "4")]
    pub(super) keyspace: u64,
    /// Where the partition begins.
    #[prost(bytes = "bytes", tag = "5")]
    pub(super) start: Bytes,
    /// The change, for people.
    #[prost(string, tag = "6")]
    pub(super) what: String,
}

/// Asks a member of the placement driver for what the nodes have reported. What is older than the given times is left
/// out; the latest figures of nodes and partitions are always sent.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct HistoryQuery {
    /// Time of the last known column of each [`super::heat::TIERS`], and 0 if none is known.
    #[prost(uint64, tag = "1")]
    pub(super) short_since_ms: u64,
    #[prost(uint64, tag = "2")]
    pub(super) long_since_ms: u64,
    #[prost(uint64, tag = "3")]
    pub(super) decisions_since_ms: u64,
    #[prost(uint64, tag = "4")]
    pub(super) changes_since_ms: u64,
    /// Time of the last known point of each tier of the chart.
    #[prost(uint64, tag = "5")]
    pub(super) short_traffic_since_ms: u64,
    #[prost(uint64, tag = "6")]
    pub(super) long_traffic_since_ms: u64,
}

/// The answer to a [`HistoryQuery`].
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct HistoryReply {
    #[prost(btree_map = "uint64, message", tag = "1")]
    pub(super) nodes: BTreeMap<u64, NodeFigures>,
    #[prost(message, repeated, tag = "2")]
    pub(super) partitions: Vec<PartitionFigures>,
    #[prost(message, repeated, tag = "3")]
    pub(super) decisions: Vec<DecisionMessage>,
    #[prost(message, repeated, tag = "4")]
    pub(super) changes: Vec<ChangeMessage>,
    #[prost(message, repeated, tag = "5")]
    pub(super) bands: Vec<BandMessage>,
    #[prost(message, repeated, tag = "6")]
    pub(super) short: Vec<ColumnMessage>,
    #[prost(message, repeated, tag = "7")]
    pub(super) long: Vec<ColumnMessage>,
    #[prost(message, repeated, tag = "8")]
    pub(super) short_traffic: Vec<TrafficPoint>,
    #[prost(message, repeated, tag = "9")]
    pub(super) long_traffic: Vec<TrafficPoint>,
}

/// The requests of clients to all nodes during some time: a point of the chart.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct TrafficPoint {
    #[prost(uint64, tag = "1")]
    pub(super) began_ms: u64,
    /// For how long requests were counted. The first and the last point cover less time than the others.
    #[prost(uint64, tag = "2")]
    pub(super) covered_ms: u64,
    /// By the id of their keyspace.
    #[prost(btree_map = "uint64, message", tag = "3")]
    pub(super) keyspaces: BTreeMap<u64, Counts>,
    /// Whether a partition was without a quorum at some moment.
    #[prost(bool, tag = "4")]
    pub(super) has_outage: bool,
    /// As in [`RequestFigures`].
    #[prost(btree_map = "string, uint64", tag = "5")]
    pub(super) failures: BTreeMap<String, u64>,
    /// How many reads and writes took how long, see `read_stats`.
    #[prost(uint64, repeated, tag = "6")]
    pub(super) read_times: Vec<u64>,
    #[prost(uint64, repeated, tag = "7")]
    pub(super) write_times: Vec<u64>,
    /// The reads, by the number of their level in `meridian.v1.Consistency`.
    #[prost(btree_map = "uint32, uint64", tag = "8")]
    pub(super) levels: BTreeMap<u32, u64>,
}

/// An interval of keys in the heat map.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub(super) struct BandMessage {
    #[prost(uint64, tag = "1")]
    pub(super) keyspace: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) start: Bytes,
    /// Left out: there is no end.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub(super) end: Option<Bytes>,
    #[prost(uint64, tag = "4")]
    pub(super) partition: u64,
    #[prost(uint32, tag = "5")]
    pub(super) partitions: u32,
}

/// The traffic of some seconds.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ColumnMessage {
    #[prost(uint64, tag = "1")]
    pub(super) began_ms: u64,
    /// Three numbers for each band with requests: its place among the bands, reads, writes.
    #[prost(uint64, repeated, tag = "2")]
    pub(super) cells: Vec<u64>,
}
