//! The requests by which a node pauses the writes of some rows, while it reads them from several partitions.
//!
//! They are no part of the API, so that no client can hold up writers. Between nodes, they follow a verify in the same bytes.

/// One of the two rounds of a pause.
#[derive(Clone, Copy, PartialEq, Eq, prost::Oneof)]
pub enum PauseStep {
    /// Before the rows are read.
    #[prost(message, tag = "1002")]
    Begin(BeginPause),
    /// After the rows were read.
    #[prost(message, tag = "1003")]
    End(EndPause),
}

/// Asks a leader to hold back new writes, and to answer when the earlier ones have ended.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct BeginPause {
    /// A random number that names the pause.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The age of the reader, as a version by the clock of its node. Older requests go first.
    #[prost(fixed64, tag = "2")]
    pub since: u64,
    /// After this time and some commits of the leader, writes go on.
    #[prost(uint32, tag = "3")]
    pub lapse_ms: u32,
}

/// Ends a pause, and asks whether its rows are unchanged.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct EndPause {
    /// As [`BeginPause::id`].
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The partition that has answered the first round.
    #[prost(uint64, tag = "2")]
    pub partition: u64,
    /// The log index in that answer. The rows must be unchanged from there on.
    #[prost(uint64, tag = "3")]
    pub from: u64,
    /// For a snapshot: its time. The partition reaches it before the pause ends, so that later writes get higher versions.
    #[prost(fixed64, tag = "4")]
    pub close_at: u64,
}
