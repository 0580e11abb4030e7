//! The planner of splits: which partitions are too large or too busy.
//!
//! A partition is split for one of two reasons.
//!
//! * **Size:** its rows have at least `split_bytes` bytes. If this setting is `auto`, the size follows the cluster, see
//!   [`split_size`](super::split_size).
//! * **Work:** a node is short of a resource, and other nodes or idle cores could take the halves. See `split_work`.
//!
//! The planner only names the partition and the reason. The leader of the partition chooses the split point, as it has
//! the rows and a sample of the requested keys ([`split_point_by_work`]). It may answer that no split helps, for
//! instance because all requests are for one key. The planner then ignores the partition for [`USELESS_MS`].
//!
//! The planner remembers when partitions became busy and when they were split, only to avoid needless splits. This
//! memory may be lost at any time.
//!
//! Invariants:
//! * a partition is split only while no other change of it is under way, and not twice within [`AGAIN_MS`];
//! * no partition is split for its work unless a node is [pressed](crate::pressure).

use super::split_size::{ClusterSize, HASHED_BYTES_MAX, SizeLimit, large_bytes_for};
use super::split_work::{PartitionWork, filling_cores, too_busy};
use crate::{
    command::Step,
    liveness::Liveness,
    load::{Loads, PartitionLoad},
    map::Map,
    partition::Partition,
};
use bytes::Bytes;
use meridian_base::key::{DRIVER, NodeId, PartitionId, Span};
use std::collections::{BTreeMap, BTreeSet};

/// The balancer waits at most this long for the split of a partition.
const DUE_MS_MAX: u64 = 30_000;
/// A move to a node for which the partition is far too large waits at most this long for its split.
const OVERSIZED_MS_MAX: u64 = 600_000;
/// A partition is split for its work only after it has been too busy for this long.
pub const BUSY_MS: u64 = 5_000;
/// A partition is not split again for this long, so that its leader first reports its new size and load.
pub const AGAIN_MS: u64 = 6_000;
/// After a leader answered that no split helps, the planner ignores the partition for this long.
pub const USELESS_MS: u64 = 30_000;
/// Most splits proposed by one call.
pub const SPLITS_PER_CALL_MAX: usize = 4;
/// A call proposes no further split once the partitions to split have this many bytes together. While a large partition
/// is split, it blocks a core of each of its nodes.
pub const BYTES_PER_CALL_MAX: u64 = HASHED_BYTES_MAX;
/// Most sampled requests that are used to find a split point: the latest ones.
pub const SAMPLES_MAX: usize = 128;
/// With fewer sampled requests, no split point is chosen.
pub const SAMPLES_MIN: usize = 48;
/// Each side of a split must have at least this part of the requests, in the older and in the newer half of the
/// samples. If only one of these halves is divided like this, the requests move through the keys, and the split would
/// not help for long.
pub const SIDE_MIN: f64 = 0.2;
/// A transaction over two partitions costs about this many times as much as within one.
pub const DIVIDED_COST: usize = 4;
/// A split for work divides at most this part of the transactions.
const DIVIDED_TRANSACTIONS_MAX: f64 = 0.25;
/// It may divide more of them if they are at most this part of all requests.
const DIVIDED_REQUESTS_MAX: f64 = 0.05;

/// What a split should divide into equal halves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SplitBy {
    /// The bytes of the rows.
    Bytes,
    /// The requests.
    Work,
}

/// A partition that should be split.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SplitProposal {
    /// The partition.
    pub partition: PartitionId,
    /// What to divide into halves.
    pub by: SplitBy,
    /// For a split by size: the leader splits only if the rows still have this many bytes. The size that it has reported may be
    /// from before the last split.
    pub bytes_min: Option<u64>,
    /// The reason, as text for users.
    pub why: String,
}

/// Proposes splits.
#[derive(Clone, Debug)]
pub struct SplitPlanner {
    /// `None`: the size follows the cluster.
    split_bytes: Option<u64>,
    /// Since when each partition has been too busy or too large.
    due_since_ms: BTreeMap<PartitionId, u64>,
    /// Partitions for which the last attempt found no split point.
    indivisible: BTreeSet<PartitionId>,
    /// Until when each partition is ignored, for [`SplitBy::Bytes`] and for [`SplitBy::Work`].
    ignored_until_ms: BTreeMap<PartitionId, [u64; 2]>,
}

impl SplitPlanner {
    /// A planner that splits partitions of at least `split_bytes` bytes. With `None`, the size follows the cluster.
    #[must_use]
    pub const fn new(split_bytes: Option<u64>) -> Self {
        Self {
            split_bytes,
            due_since_ms: BTreeMap::new(),
            indivisible: BTreeSet::new(),
            ignored_until_ms: BTreeMap::new(),
        }
    }

    /// The splits to start now, the most urgent first. `now_ms` comes from any clock that never goes back.
    pub fn plan(&mut self, map: &Map, liveness: &Liveness, loads: &Loads, now_ms: u64) -> Vec<SplitProposal> {
        self.ignored_until_ms.retain(|_, until| until.iter().any(|until| *until > now_ms));
        self.due_since_ms.retain(|id, _| map.partition(*id).is_some());
        self.indivisible.retain(|id| map.partition(*id).is_some());
        let known = |id: &PartitionId| map.partition(*id).filter(|known| known.id != DRIVER);
        let all: Vec<(&Partition, &PartitionLoad)> =
            loads.0.iter().filter_map(|(id, load)| Some((known(id)?, load))).collect();
        let nodes = map.nodes().values().filter(|node| node.standing.takes_replicas() && liveness.is_alive(node.id));
        let nodes = nodes.count();
        let works = all.iter().map(|(partition, load)| PartitionWork {
            partition,
            work: load.request_work(),
            is_divisible: !self.indivisible.contains(&partition.id) && !map.is_for_etcd(partition.keyspace),
        });
        let works: Vec<_> = works.collect();
        let mut busy = filling_cores(&works, &liveness.pressures.pressed);
        busy.extend(too_busy(works, &liveness.pressures.relievable(), nodes));

        let cluster = ClusterSize::new(map, liveness, loads, nodes);
        let mut proposals: Vec<(f64, SplitProposal)> = Vec::new();
        for (partition, load) in all {
            if map.is_for_etcd(partition.keyspace) {
                continue;
            }
            let size_limit = self.split_bytes.map_or_else(|| cluster.limit(partition), |bytes| (bytes, ""));
            let proposal = self.propose(partition.id, load, size_limit, busy.get(&partition.id).copied(), now_ms);
            proposals.extend(proposal.filter(|_| partition.is_stable()));
        }
        proposals.sort_by(|(a, _), (b, _)| b.total_cmp(a));
        let mut proposals: Vec<SplitProposal> = proposals.into_iter().map(|(_, proposal)| proposal).collect();
        let (mut bytes, times) = (0, super::times_for(nodes));
        let is_next = |proposal: &&SplitProposal| {
            let before = bytes;
            bytes += loads.of(proposal.partition).bytes;
            before < BYTES_PER_CALL_MAX * times as u64
        };
        let count = proposals.iter().take(SPLITS_PER_CALL_MAX * times).take_while(is_next).count();
        proposals.truncate(count);
        for proposal in &proposals {
            self.ignored_until_ms.entry(proposal.partition).or_default()[proposal.by as usize] = now_ms + AGAIN_MS;
        }
        proposals
    }

    /// The split of one partition and its urgency, if it should be split. `pressed` is the node for which it is too busy.
    fn propose(
        &mut self,
        id: PartitionId,
        load: &PartitionLoad,
        (size_max, size_reason): SizeLimit,
        pressed: Option<NodeId>,
        now_ms: u64,
    ) -> Option<(f64, SplitProposal)> {
        let ignored_until_ms = self.ignored_until_ms.get(&id).copied().unwrap_or_default();
        let may = |by: SplitBy| now_ms >= ignored_until_ms[by as usize];
        if load.bytes >= size_max {
            self.due_since_ms.entry(id).or_insert(now_ms);
            let why = format!("it holds {} bytes, and the limit is {size_max}{size_reason}", load.bytes);
            let proposal = SplitProposal { partition: id, by: SplitBy::Bytes, bytes_min: Some(size_max), why };
            return may(SplitBy::Bytes).then_some((load.bytes as f64 / size_max as f64, proposal));
        }
        let Some(pressed) = pressed else {
            self.due_since_ms.remove(&id);
            return None;
        };
        let since_ms = *self.due_since_ms.entry(id).or_insert(now_ms);
        let work = load.request_work() as f64;
        let why = format!("it has the work of about {work:.0} requests a second, and {pressed} is overloaded");
        let proposal = SplitProposal { partition: id, by: SplitBy::Work, bytes_min: None, why };
        // The urgency is below 1, so splits for size come first.
        (now_ms - since_ms >= BUSY_MS && may(SplitBy::Work)).then_some((work / (work + 1.0), proposal))
    }

    /// The partitions that will be split soon, as of the last [`Self::plan`].
    #[must_use]
    pub fn due(&self, now_ms: u64) -> BTreeSet<PartitionId> {
        let recent = self.due_since_ms.iter().filter(|(_, since_ms)| now_ms.saturating_sub(**since_ms) < DUE_MS_MAX);
        recent.map(|(id, _)| *id).filter(|id| !self.indivisible.contains(id)).collect()
    }

    /// Whether a step would copy a partition to a node that allows less than half of its size. It should wait for the split then.
    #[must_use]
    pub fn must_split_before(&self, step: &Step, map: &Map, liveness: &Liveness, loads: &Loads, now_ms: u64) -> bool {
        let Step::SetTarget { partition: id, nodes, .. } = step else { return false };
        let Some(partition) = map.partition(*id).filter(|partition| partition.is_stable()) else { return false };

        let added = nodes.iter().filter(|node| partition.replica_on(**node).is_none());
        let smallest = added.filter_map(|node| liveness.memory_limits.get(node)).min();
        let is_oversized = smallest.is_some_and(|limit| loads.of(*id).bytes >= 2 * large_bytes_for(*limit));

        let will_split = self.split_bytes.is_none() && !map.is_for_etcd(partition.keyspace);
        let waited_ms = self.due_since_ms.get(id).map_or(0, |since_ms| now_ms.saturating_sub(*since_ms));
        is_oversized && will_split && !self.indivisible.contains(id) && waited_ms < OVERSIZED_MS_MAX
    }

    /// Notes that a partition was split. Neither half is split again before it had time to report its load.
    pub fn split_done(&mut self, partition: PartitionId, child: PartitionId, now_ms: u64) {
        for id in [partition, child] {
            self.ignored_until_ms.insert(id, [now_ms + AGAIN_MS; 2]);
            self.indivisible.remove(&id);
            self.due_since_ms.remove(&id);
        }
    }

    /// Notes that the leader of a partition found no useful split point.
    pub fn split_useless(&mut self, partition: PartitionId, by: SplitBy, now_ms: u64) {
        self.ignored_until_ms.entry(partition).or_default()[by as usize] = now_ms + USELESS_MS;
        self.indivisible.insert(partition);
    }
}

/// Why no split divides the work of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NoSplitPoint {
    /// There are fewer than [`SAMPLES_MIN`] samples.
    #[error("too few of its requests were seen")]
    Unknown,
    /// Most requests are for one key.
    #[error("most of its work is for a single key")]
    SingleKey,
    /// The requests move through the keys, or are all at one end.
    #[error("it has no split point: no split leaves a part of its work on either side for long")]
    NoPoint,
    /// Each point that divides the work also divides many transactions.
    #[error("after a split, many of its transactions would span two partitions")]
    Transactions,
}

/// Finds the position that best divides the work in `span` into halves. `samples` are the positions of sampled
/// requests, the oldest first. `transactions` has the lowest and the highest position of those with several rows.
///
/// # Errors
/// When no split would help.
pub fn split_point_by_work(span: &Span, samples: &[Bytes], transactions: &[[Bytes; 2]]) -> Result<Bytes, NoSplitPoint> {
    if samples.len() < SAMPLES_MIN {
        return Err(NoSplitPoint::Unknown);
    }
    let sorted = |part: &[Bytes]| {
        let mut part = part.to_vec();
        part.sort_unstable();
        part
    };
    let (older, newer) = samples.split_at(samples.len() / 2);
    let (all, parts) = (sorted(samples), [sorted(older), sorted(newer)]);
    // The part of the requests on the smaller side of a split at `at`. It is computed for the older and for the newer
    // samples, and the lower value counts.
    let side = |at: &Bytes| {
        let smaller = |part: &Vec<Bytes>| {
            let below = part.partition_point(|position| position < at);
            below.min(part.len() - below) as f64 / part.len() as f64
        };
        parts.iter().map(smaller).fold(f64::INFINITY, f64::min)
    };
    let inside = all.iter().filter(|at| **at > span.start && span.contains(at));
    let useful: Vec<_> = inside.map(|at| (side(at), at)).filter(|(side, _)| *side >= SIDE_MIN).collect();

    if !useful.is_empty() {
        let divided = |at: &Bytes| transactions.iter().filter(|[lowest, highest]| lowest < at && at <= highest).count();
        let divided_max =
            (transactions.len() as f64 * DIVIDED_TRANSACTIONS_MAX).max(samples.len() as f64 * DIVIDED_REQUESTS_MAX);
        let cheap = useful.into_iter().filter(|(_, at)| divided(at) as f64 <= divided_max);
        let best = cheap.max_by(|(a, _), (b, _)| a.total_cmp(b));
        return best.map(|(_, at)| at.clone()).ok_or(NoSplitPoint::Transactions);
    }

    let most = all.chunk_by(|a, b| a == b).map(<[Bytes]>::len).max().unwrap_or(0);
    Err(if most * 2 >= all.len() { NoSplitPoint::SingleKey } else { NoSplitPoint::NoPoint })
}

#[cfg(test)]
#[path = "splits_tests.rs"]
mod tests;
