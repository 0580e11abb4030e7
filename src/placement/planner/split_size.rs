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
//! * **Each core can lead a partition.** The partition has [`AUTO_BYTES_MAX`]. A group uses little more than one core.
//!   Machines usually have 4 GiB of memory per core, and of three replicas one leads, so this is about the part of the
//!   rows that one core leads. The limit also bounds what a node needs for a second copy while it replaces a replica,
//!   and what is lost when copying a replica fails.
//!
//! While a partition is split, it answers nobody. In an ordered keyspace, each replica reads half of the rows
//! meanwhile. In a hashed one it also computes the position of every key, so the limit is [`HASHED_BYTES_MAX`].
//!
//! Busy partitions are split for their work, whatever their size.
//!
//! Example: ten million rows, 1.4 GiB, are loaded in key order into three nodes with three replicas. That gives two
//! partitions, by one split at 1 GiB.
//!
//! Invariant: a partition whose size is not known counts as large. So a new leader of the placement driver, which knows
//! no sizes yet, splits nothing that its predecessor would not have split.

use crate::{load::Loads, map::Map, partition::Partition};
use meridian_base::key::{DRIVER, Layout};

/// No partition below this size is split for its size. A replica of this size is copied in a second or two.
pub const AUTO_BYTES_MIN: u64 = 64 << 20;
/// Every partition of this size is split.
pub const AUTO_BYTES_MAX: u64 = 1 << 30;
/// The same in a hashed keyspace. With rows of 144 bytes, a split of this size takes about half a second, which is less
/// than a lease.
pub const HASHED_BYTES_MAX: u64 = 512 << 20;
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
}

impl<'a> ClusterSize<'a> {
    pub(super) fn new(map: &'a Map, loads: &Loads, nodes: usize) -> Self {
        let (mut partitions, mut held) = (0, Some(0));
        for partition in map.partition_table().values().filter(|partition| partition.id != DRIVER) {
            let bytes = loads.0.get(&partition.id).map(|load| load.bytes);
            partitions += usize::from(bytes.is_none_or(|bytes| bytes >= COUNTED_BYTES_MIN));
            held = held.zip(bytes).map(|(held, bytes)| held + bytes * partition.target.len() as u64);
        }
        Self { map, nodes, partitions, held: held.map(|held| held / nodes.max(1) as u64) }
    }

    pub(super) fn limit(&self, partition: &Partition) -> SizeLimit {
        let could_spread = partition.target.len() < self.nodes;
        if could_spread && self.partitions < self.nodes {
            return (AUTO_BYTES_MIN, ", because there are fewer partitions than nodes");
        }
        let layout = self.map.keyspaces().get(&partition.keyspace).map_or(Layout::Ordered, |keyspace| keyspace.layout);
        let most = if layout == Layout::Hashed { HASHED_BYTES_MAX } else { AUTO_BYTES_MAX };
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
