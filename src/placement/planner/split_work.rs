//! Which partitions are split for their work.
//!
//! Only a partition with a replica on a [pressed](crate::pressure) node is split, and only while another node has the
//! resource to spare. How finely depends on the resource:
//!
//! * **CPU:** each further partition costs CPU time, because fewer requests share a log entry. So the busiest partitions are
//!   split only while even the best placement of leaders would be uneven.
//! * **Link or disk:** small partitions cost little of these. So while the work is uneven, all partitions are split until
//!   each node can lead about three. The balancer then gets close to equal shares.
//!
//! A node's own idle cores are relief, too, because one partition cannot use them: see [`filling_cores`].
//!
//! Invariant: no split for other nodes gives the cluster more than [`BUSY_PER_NODE_MAX`] busy partitions for each node. This bounds
//! the harm where splits do not end the pressure, as on a link that all nodes share.

use super::merges::IDLE_REQUESTS;
use crate::{
    partition::Partition,
    pressure::{Pressure, Resource},
};
use meridian_base::key::{NodeId, PartitionId};
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap},
};

/// Work is uneven if a node has more than this multiple of its share.
const SPREAD_MAX: f64 = 1.2;
/// Only partitions above this part of a node's share are split.
const SHARE_MAX: f64 = 0.4;
/// A partition is busy above this part of a node's share.
const BUSY_SHARE: f64 = 0.1;
/// Most busy partitions for each node.
pub(super) const BUSY_PER_NODE_MAX: usize = 4;
/// The work of a node is split for at most this many nodes at a time. If that ends the pressure, a large cluster is spared
/// hundreds of partitions.
const HELPERS_MAX: f64 = 4.0;
/// The halves of a partition with less work would be merged again, whatever their requests are.
const SPLIT_WORK_MIN: f64 = 2.0 * IDLE_REQUESTS as f64;

/// A split for a node's own cores leaves each busy replica this many workers.
const WORKERS_PER_REPLICA: u32 = 2;

/// A partition and its work, in requests per second.
pub(super) struct PartitionWork<'a> {
    pub(super) partition: &'a Partition,
    pub(super) work: u64,
    /// False if the last attempt found no split point, or there can be none.
    pub(super) is_divisible: bool,
}

/// The partitions to split, each with the pressed node that this relieves. Indivisible ones are among them, because their
/// requests may have changed.
pub(super) fn too_busy(
    mut all: Vec<PartitionWork<'_>>,
    relievable: &BTreeMap<NodeId, Resource>,
    nodes: usize,
) -> BTreeMap<PartitionId, NodeId> {
    let mut chosen = BTreeMap::new();
    if relievable.is_empty() {
        return chosen;
    }
    all.sort_by_key(|one| Reverse(one.work));
    let (share, overfull) = spread(all.iter().map(|one| one.work), nodes);
    let busiest = work_of_busiest_node(&all) as f64;
    let indivisible = all.iter().find(|one| !one.is_divisible).map_or(0, |one| one.work);
    let reachable = share.max(busiest / HELPERS_MAX).max(indivisible as f64);
    let work_max = (reachable * SHARE_MAX).max(SPLIT_WORK_MIN);
    let busy = all.iter().filter(|one| one.work as f64 > share * BUSY_SHARE).count();
    let room = (BUSY_PER_NODE_MAX * nodes).saturating_sub(busy);
    let mut splits = 0;
    for one in all.iter().take_while(|one| one.work as f64 > work_max) {
        let pressed = one.partition.target.iter().find_map(|replica| relievable.get_key_value(&replica.node));
        let Some((node, resource)) = pressed else { continue };
        let is_useful = match resource {
            Resource::Core | Resource::Cpu => splits < overfull,
            Resource::Link | Resource::Disk => busiest > share * SPREAD_MAX,
        };
        if is_useful && splits < room {
            splits += usize::from(one.is_divisible);
            chosen.insert(one.partition.id, *node);
        }
    }
    chosen
}

/// The partitions to split because they fill a core while other cores of their leader are idle, each with that leader.
pub(super) fn filling_cores(
    all: &[PartitionWork<'_>],
    pressed: &BTreeMap<NodeId, Pressure>,
) -> BTreeMap<PartitionId, NodeId> {
    let has_idle_cores = |pressure: &Pressure| pressure.resource() == Resource::Core && !pressure.is_machine_wide;
    let mut chosen = BTreeMap::new();
    if !pressed.values().any(has_idle_cores) {
        return chosen;
    }

    let mut all = Vec::from_iter(all);
    all.sort_by_key(|one| Reverse(one.work));
    let mut nodes = BTreeMap::<NodeId, BusyReplicas>::new();
    for one in &all {
        for replica in &one.partition.target {
            let busy = nodes.entry(replica.node).or_insert(BusyReplicas { work_max: one.work, count: 0 });
            busy.count += u32::from(one.work as f64 > busy.work_max as f64 * BUSY_SHARE);
        }
    }

    for one in all.iter().take_while(|one| one.work as f64 > SPLIT_WORK_MIN) {
        let members = || one.partition.target.iter().map(|replica| replica.node);
        let Some(leader) = members().next().filter(|leader| pressed.contains_key(leader)) else { continue };

        // A further partition costs each member CPU time.
        let takes_another = |node: NodeId| {
            let workers_needed = (nodes[&node].count + 1) * WORKERS_PER_REPLICA;
            pressed.get(&node).is_none_or(|pressure| has_idle_cores(pressure) && workers_needed <= pressure.workers)
        };
        if 2 * one.work > nodes[&leader].work_max && members().all(takes_another) {
            for node in members().filter(|_| one.is_divisible) {
                nodes.entry(node).and_modify(|busy| busy.count += 1);
            }
            chosen.insert(one.partition.id, leader);
        }
    }
    chosen
}

/// The replicas of one node that have much work, compared with its busiest.
struct BusyReplicas {
    work_max: u64,
    count: u32,
}

/// The most work that one node has as a preferred leader.
fn work_of_busiest_node(all: &[PartitionWork<'_>]) -> u64 {
    let mut led = BTreeMap::<_, u64>::new();
    for one in all {
        *led.entry(one.partition.target.first().map(|first| first.node)).or_default() += one.work;
    }
    led.into_values().max().unwrap_or(0)
}

/// A node's share of all work, and how many nodes would have more than [`SPREAD_MAX`] times this share.
///
/// This assumes that leaders are placed by a simple, good rule: take them from the busiest to the idlest, and give each
/// to the node with the least work so far (R. L. Graham, "Bounds on multiprocessing timing anomalies", 1969).
pub(super) fn spread(works: impl Iterator<Item = u64>, nodes: usize) -> (f64, usize) {
    let mut works: Vec<u64> = works.collect();
    works.sort_unstable_by_key(|work| Reverse(*work));
    let share = works.iter().sum::<u64>() as f64 / nodes.max(1) as f64;
    let mut held: BinaryHeap<Reverse<u64>> = std::iter::repeat_n(Reverse(0), nodes).collect();
    for work in works {
        if let Some(mut least) = held.peek_mut() {
            least.0 += work;
        }
    }
    let overfull = held.iter().filter(|held| held.0 as f64 > share * SPREAD_MAX).count();
    (share, if nodes < 2 { 0 } else { overfull })
}
