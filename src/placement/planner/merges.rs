//! The planner of merges: which neighbouring partitions are too small to be worth two Raft groups.
//!
//! Two neighbours are merged when they have been small and quiet (`are_quiet`) for an hour ([`MERGE_AFTER_MS_DEFAULT`]), and each of
//! them was split or merged before. Partitions that are as they were created are never merged: the user who asked for
//! 16 partitions may not have written to them yet.
//!
//! Reads alone seldom keep neighbours apart. A scan counts in each partition that it passes, so a queue would keep all the empty
//! partitions behind its head, and each scan would ask all of them.
//!
//! The planner remembers since when neighbours have been idle. This memory may be lost; the hour then starts again.
//!
//! Invariants:
//! * partitions are merged only while no other change of them is under way;
//! * together they have at most a quarter ([`SMALL_PART`]) of `split_bytes` and at most [`MERGE_BYTES_MAX`]. No partition
//!   of this size is split for its size, so the planner of splits does not undo the merge;
//! * the right one has at most [`MERGE_BYTES_MAX`] of rows and remembered answers, which is what the merge itself checks;
//! * a partition whose leader has not reported its load is not merged.

use crate::{
    limits::MERGE_BYTES_MAX,
    load::{Loads, PartitionLoad},
    map::Map,
    partition::Partition,
};
use meridian_base::key::{DRIVER, PartitionId};
use std::collections::BTreeMap;

/// Default time for which two neighbours must be small and idle.
pub const MERGE_AFTER_MS_DEFAULT: u64 = 3_600_000;
/// Two neighbours are small if their bytes together are at most `split_bytes` divided by this.
pub const SMALL_PART: u64 = 4;
/// A partition is idle up to this many writes per second.
pub const IDLE_REQUESTS: u32 = 10;
/// Neighbours with up to this many reads per second together take less than a hundredth of a core.
const QUIET_READS: u64 = 1_000;
/// The same for their bytes per second. Few requests can fill a link.
const QUIET_BYTES: u64 = 256 << 10;
/// Most merges proposed by one call. During a merge, clients of one partition wait for a moment.
pub const MERGES_PER_CALL_MAX: usize = 2;
/// The wait for a merge doubles with each failure after the first, up to this many times.
const DOUBLINGS_MAX: u32 = 4;
/// `epoch.bounds` of a partition that was never split or merged.
const AS_CREATED: u64 = 1;

/// Two neighbours that should be merged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MergeProposal {
    /// The left partition, which stays.
    pub left: PartitionId,
    /// The right partition, which the left one absorbs.
    pub right: PartitionId,
    /// The reason, as text for users.
    pub why: String,
}

/// Proposes merges.
#[derive(Clone, Debug)]
pub struct MergePlanner {
    bytes_max: u64,
    after_ms: u64,
    /// Small, idle neighbours, by the left one: the right one, and since when both have been small and idle.
    idle: BTreeMap<PartitionId, (PartitionId, u64)>,
    /// How often the merge of two partitions was proposed, while both exist.
    proposed: BTreeMap<[PartitionId; 2], u32>,
}

impl MergePlanner {
    /// A planner that merges neighbours after `after_ms`. `split_bytes` is the size at which partitions are split; `None`
    /// if it follows the cluster. That size is never so small that it matters here.
    #[must_use]
    pub fn new(split_bytes: Option<u64>, after_ms: u64) -> Self {
        let bytes_max = split_bytes.map_or(MERGE_BYTES_MAX, |bytes| MERGE_BYTES_MAX.min(bytes / SMALL_PART));
        Self { bytes_max, after_ms, idle: BTreeMap::new(), proposed: BTreeMap::new() }
    }

    /// The merges to start now. `now_ms` comes from any clock that never goes back. Each merge is proposed once. If it
    /// fails, the two partitions have to be idle for the whole time again, and for longer after further failures.
    pub fn plan(&mut self, map: &Map, loads: &Loads, now_ms: u64) -> Vec<MergeProposal> {
        let before = std::mem::take(&mut self.idle);
        self.proposed.retain(|pair, _| pair.iter().all(|id| map.partition(*id).is_some()));
        let mut proposals: Vec<MergeProposal> = Vec::new();
        let lists = map.keyspaces().keys().map(|keyspace| map.partitions_of(*keyspace));
        for partitions in lists {
            let mut last: Option<(&Partition, PartitionLoad)> = None;
            for right in partitions {
                let now = load_if_mergeable(right, loads).filter(|_| !map.is_closed(right)).map(|load| (right, load));
                let pair =
                    last.zip(now).filter(|((_, a), (_, b))| a.bytes + b.bytes <= self.bytes_max && are_quiet(*a, *b));
                last = now;
                let Some(((left, left_load), (_, right_load))) = pair else { continue };
                let known = before.get(&left.id).filter(|(with, _)| *with == right.id);
                let since_ms = known.map_or(now_ms, |(_, since_ms)| *since_ms);
                let idle_ms = now_ms - since_ms;
                // Answers end by themselves, so the time counts while there are too many of them.
                let is_due =
                    idle_ms >= self.wait_ms([left.id, right.id]) && right_load.merged_bytes() <= MERGE_BYTES_MAX;
                if !is_due || proposals.len() >= MERGES_PER_CALL_MAX {
                    self.idle.insert(left.id, (right.id, since_ms));
                    continue;
                }
                let bytes = left_load.bytes + right_load.bytes;
                let why = format!("they hold {bytes} bytes together, and had few requests for {} s", idle_ms / 1_000);
                proposals.push(MergeProposal { left: left.id, right: right.id, why });
                *self.proposed.entry([left.id, right.id]).or_default() += 1;
                // The right partition cannot be merged with its other neighbour at the same time.
                last = None;
            }
        }
        proposals
    }

    /// For how long two neighbours must be idle before their merge is proposed.
    fn wait_ms(&self, pair: [PartitionId; 2]) -> u64 {
        let failures = self.proposed.get(&pair).copied().unwrap_or(0);
        self.after_ms.saturating_mul(1 << failures.saturating_sub(1).min(DOUBLINGS_MAX))
    }
}

/// The load of a partition, if it may be merged.
fn load_if_mergeable(partition: &Partition, loads: &Loads) -> Option<PartitionLoad> {
    let was_split = partition.epoch.bounds > AS_CREATED && partition.id != DRIVER;
    loads.0.get(&partition.id).copied().filter(|_| was_split && partition.is_stable())
}

/// Whether a merge gives no partition so much work that it would be split again.
fn are_quiet(one: PartitionLoad, other: PartitionLoad) -> bool {
    let both = [one, other];
    let has_few_writes = |load: &PartitionLoad| load.writes_per_s <= IDLE_REQUESTS;

    // The reads of an empty partition find nothing, and most of them go on to its neighbour.
    if both.iter().any(|load| load.rows == 0 && load.bytes == 0 && load.writes_per_s == 0) {
        return true;
    }

    // The average of the bytes takes minutes to fade after the last request.
    let asked = both.iter().filter(|load| load.reads_per_s > 0 || load.writes_per_s > 0);
    let bytes: u64 = asked.map(|load| u64::from(load.traffic_per_s)).sum();
    let reads: u64 = both.iter().map(|load| u64::from(load.reads_per_s)).sum();
    both.iter().all(has_few_writes) && reads <= QUIET_READS && bytes <= QUIET_BYTES
}

#[cfg(test)]
#[path = "merges_tests.rs"]
mod tests;
