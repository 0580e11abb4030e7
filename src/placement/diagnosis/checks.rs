//! What a node tells of the checks of its data. This goes with its pings, so never change the number or the type of a field.

/// The state of one node's checks and repairs.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Checks {
    /// How long its process had run when its last whole check began, in milliseconds.
    #[prost(uint64, optional, tag = "1")]
    pub whole_at_ms: Option<u64>,
    /// Why its last check was not whole; empty if it was.
    #[prost(string, tag = "2")]
    pub obstacle: String,
    /// Its repairs since its start.
    #[prost(uint64, tag = "3")]
    pub repairs: u64,
    /// The damage that it has repaired last, for a day.
    #[prost(string, tag = "4")]
    pub last_repair: String,
    /// How often it has found damage within a week.
    #[prost(uint32, tag = "5")]
    pub recent: u32,
    /// Whether `verify.repair` is off.
    #[prost(bool, tag = "6")]
    pub only_reports: bool,
    /// Some of its damaged files, each with the offset.
    #[prost(string, repeated, tag = "7")]
    pub files: Vec<String>,
    /// The partitions whose replicas it has stopped, or cannot open.
    #[prost(uint64, repeated, tag = "8")]
    pub stopped: Vec<u64>,
    /// The cause for the first of them.
    #[prost(string, tag = "9")]
    pub cause: String,
    /// The differences between its own replicas and those of other nodes.
    #[prost(message, repeated, tag = "10")]
    pub differences: Vec<Difference>,
    /// Those of `stopped` whose files are damaged.
    #[prost(uint64, repeated, tag = "11")]
    pub unreadable: Vec<u64>,
}

/// Replicas of a partition that have different states at one log index.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Difference {
    /// The partition.
    #[prost(uint64, tag = "1")]
    pub partition: u64,
    /// The replica that differs from a majority. `None`: no majority agrees.
    #[prost(uint64, optional, tag = "2")]
    pub replica: Option<u64>,
}
