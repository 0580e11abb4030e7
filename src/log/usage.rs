//! What the log of a node takes, and which replicas keep it from becoming shorter.

use meridian_base::key::{PartitionId, ReplicaId};

/// The size of a node's log. See [`LogEngine::usage`](crate::LogEngine::usage).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LogUsage {
    /// Bytes that a start would scan. Spare files do not count.
    pub file_bytes: u64,
    /// About how many of these bytes belong to live entries.
    pub live_bytes: u64,
    /// The replicas with live entries in the oldest segment that has any, in the order of their ids.
    pub oldest: Vec<Holder>,
}

/// A replica that has live entries in the oldest segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Holder {
    /// Its group.
    pub group: PartitionId,
    /// Its id.
    pub replica: ReplicaId,
    /// After a purge up to this index, it has no entry in that segment.
    pub upto: u64,
    /// Bytes of its live entries in all segments.
    pub live_bytes: u64,
}
