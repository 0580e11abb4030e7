//! The size at which a partition is split if the setting `split_bytes` is `auto`.
//!
//! Few large partitions do more requests than many small ones, because the writes of a partition share log entries and
//! the reads share checks of leadership. So a partition of [`AUTO_BYTES_MIN`] or more is split only if the cluster gains
//! something:
//!
//! * **Each node can lead a partition.** There are fewer partitions than nodes, and some nodes have no replica of this one.
//!   Small partitions do not count. If all nodes have a replica, only pressure shows that more leaders would help.
//! * **Nodes can hold about the same.** The partition has more than half of what a node holds on average, and some
//!   nodes have no replica of it. Such large pieces cannot be spread evenly.
//! * **Each node can take a copy.** The partition has a tenth of the smallest node's memory limit, within [`LARGE_BYTES_MIN`] and
//!   [`LARGE_BYTES_MAX`]. So a full node of 64 GiB has about ten partitions. All nodes count, because any may have to repair it.
//!
//! While a partition is split, it answers nobody. In a hashed keyspace that pause grows with the rows. So such a keyspace is split
//! early, at [`HASHED_BYTES_MAX`], until each node has [`HASHED_PER_NODE`] of its replicas. It then needs few further splits.
//! Small nodes always split it at that size.
//!
//! Busy partitions are split for their work, whatever their size.
//!
//! Example: ten million rows, 1.4 GiB, are loaded in key order into three nodes with three replicas. Nodes of 8 GiB
//! split them once, at 1 GiB. Nodes of 32 GiB keep them in one partition.
//!
//! Invariant: a partition or a node whose size is not known counts as large. So a new leader of the placement driver, which
//! knows no sizes yet, splits nothing that its predecessor would not have split.

use crate::{liveness::Liveness, load::Loads, map::Map, partition::Partition};
use meridian_base::key::{DRIVER, Layout};

/// No partition below this size is split for its size. A replica of this size is copied in a second or two.
pub const AUTO_BYTES_MIN: u64 = 64 << 20;
/// The size at which small nodes split every partition.
pub const LARGE_BYTES_MIN: u64 = 1 << 30;
/// The same for the largest nodes. It bounds the time of a move, and of a start: one core reads a partition's snapshot.
pub const LARGE_BYTES_MAX: u64 = 6 << 30;
/// Between these sizes, a partition is split at this part of the memory limit.
const MEMORY_PART: u64 = 10;
/// The size of early splits in a hashed keyspace. With rows of 144 bytes, such a split takes about half a second, which is less
/// than a lease.
pub const HASHED_BYTES_MAX: u64 = 512 << 20;
/// The replicas of a hashed keyspace on each node at which the early splits end.
pub const HASHED_PER_NODE: usize = 8;
/// Partitions of at least this size count when partitions are compared with nodes. The halves of every split count, also
/// if they are not quite equal.
const COUNTED_BYTES_MIN: u64 = AUTO_BYTES_MIN / 4;

/// A size from which on a partition is split, and the reason for this size as the end of a sentence.
pub(super) type SizeLimit = (u64, &'static str);

/// What decides how large the partitions of a cluster may become.
pub(super) struct ClusterSize<'a> {
    map: &'a Map,
    /// Live nodes that take replicas.
    nodes: usize,
    /// Partitions that are not small.
    partitions: usize,
    /// Bytes that a node holds on average, in all of its replicas. `None` if the size of a partition is not known.
    held: Option<u64>,
    /// The size that the smallest node allows.
    large_bytes: u64,
}

/// The size from which on a partition is too large for a node with this `memory.bytes_max`.
pub(super) fn large_bytes_for(memory_limit: u64) -> u64 {
    (memory_limit / MEMORY_PART).clamp(LARGE_BYTES_MIN, LARGE_BYTES_MAX)
}

impl<'a> ClusterSize<'a> {
    pub(super) fn new(map: &'a Map, liveness: &Liveness, loads: &Loads, nodes: usize) -> Self {
        let (mut partitions, mut held) = (0, Some(0));
        for partition in map.partition_table().values().filter(|partition| partition.id != DRIVER) {
            let bytes = loads.0.get(&partition.id).map(|load| load.bytes);
            partitions += usize::from(bytes.is_none_or(|bytes| bytes >= COUNTED_BYTES_MIN));
            held = held.zip(bytes).map(|(held, bytes)| held + bytes * partition.target.len() as u64);
        }

        let takers = map.nodes().values().filter(|node| node.standing.takes_replicas());
        let smallest = takers.filter_map(|node| liveness.memory_limits.get(&node.id)).min();
        let large_bytes = smallest.map_or(LARGE_BYTES_MAX, |limit| large_bytes_for(*limit));
        Self { map, nodes, partitions, held: held.map(|held| held / nodes.max(1) as u64), large_bytes }
    }

    pub(super) fn limit(&self, partition: &Partition) -> SizeLimit {
        let could_spread = partition.target.len() < self.nodes;
        if could_spread && self.partitions < self.nodes {
            return (AUTO_BYTES_MIN, ", because there are fewer partitions than nodes");
        }
        let layout = self.map.keyspaces().get(&partition.keyspace).map_or(Layout::Ordered, |keyspace| keyspace.layout);
        let replicas = || self.map.partition_count(partition.keyspace) * partition.target.len();
        let is_early = || self.large_bytes == LARGE_BYTES_MIN || replicas() < HASHED_PER_NODE * self.nodes;
        let most = if layout == Layout::Hashed && is_early() { HASHED_BYTES_MAX } else { self.large_bytes };

        let half = self.held.filter(|_| could_spread).map(|held| held / 2);
        match half.filter(|half| *half < most) {
            Some(half) => (half.max(AUTO_BYTES_MIN), ", because that is half of what a node holds"),
            None => (most, ""),
        }
    }
}

#[cfg(test)]
#[path = "split_size_tests.rs"]
mod tests;
