//! What the memory of a node is used for.

/// The bytes of a node by use. Nodes send this with their condition, so never change the number or the type of a field.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct MemoryUse {
    /// Rows with their indexes, and the old rows that running snapshots need.
    #[prost(uint64, tag = "1")]
    pub rows: u64,
    /// Replaced rows, for watches and reads of the past.
    #[prost(uint64, tag = "2")]
    pub history: u64,
    /// Answers that are remembered for retries.
    #[prost(uint64, tag = "3")]
    pub sessions: u64,
    /// Log entries that are in memory.
    #[prost(uint64, tag = "4")]
    pub log: u64,
    /// The rest of the process. 0 if that cannot be measured.
    #[prost(uint64, tag = "5")]
    pub other: u64,
    /// How much of the limit is used. The node is full when this reaches the limit.
    #[prost(uint64, tag = "6")]
    pub used: u64,
    /// The setting `memory.bytes_max`. 0: no limit.
    #[prost(uint64, tag = "7")]
    pub limit: u64,
}

impl MemoryUse {
    /// What helps if the memory is full.
    pub(crate) const fn advice(&self) -> &'static str {
        let noticeable = self.used / 100;
        if self.sessions > self.rows && self.sessions > noticeable {
            "the answers kept for retries are freed about an hour after their client's last write, or when that client is closed; wait, or raise \
             memory.bytes_max"
        } else if self.rows > noticeable {
            "delete rows, add nodes or raise memory.bytes_max"
        } else {
            "add nodes or raise memory.bytes_max"
        }
    }

    /// Each use with its name in the metrics and the console.
    #[must_use]
    pub const fn by_name(&self) -> [(&'static str, u64); 5] {
        [
            ("rows", self.rows),
            ("history", self.history),
            ("sessions", self.sessions),
            ("log", self.log),
            ("other", self.other),
        ]
    }
}
