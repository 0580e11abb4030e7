//! What a partition needs so that it can be led in the [zones of its keyspace](crate::leader_zones).
//!
//! Invariants:
//! * a replica moves only to a zone without one, so the partition is never in fewer zones afterwards;
//! * the replica that moves shares its zone with another one, or is in a worse zone than its new one. So the moves end.

use crate::{
    command::Step,
    decisions::Decision,
    liveness::Liveness,
    map::{Map, Node},
    partition::Partition,
    ring::Placer,
};
use meridian_base::key::NodeId;
use std::collections::BTreeSet;

/// The next step of a partition towards its zones.
pub(super) enum Need<'a> {
    /// The replica on `from` should move to `zone`.
    Move { from: NodeId, zone: &'a str },
    /// Another member should be the first of the target.
    Order,
}

/// Finds the [`Need`] of any number of partitions.
pub(super) struct Needs<'a> {
    map: &'a Map,
    liveness: &'a Liveness,
    /// The zones with a node that can take a replica now.
    open: BTreeSet<&'a str>,
}

impl<'a> Needs<'a> {
    pub(super) fn new(map: &'a Map, liveness: &'a Liveness) -> Self {
        let takes = |node: &&Node| {
            node.standing.takes_replicas() && liveness.is_alive(node.id) && !liveness.full.contains(&node.id)
        };
        Self { map, liveness, open: map.nodes().values().filter(takes).map(|node| node.zone.as_str()).collect() }
    }

    /// `None` if the partition is where it should be, or cannot get nearer for now.
    pub(super) fn of(&self, partition: &Partition) -> Option<Need<'a>> {
        let zones = self.map.leader_zones(partition.keyspace);
        if zones.is_empty() || !partition.is_stable() {
            return None;
        }
        let first = zones.rank(partition.target.first()?.node);
        let has_better = partition.target.iter().any(|replica| zones.rank(replica.node) < first);
        if has_better { Some(Need::Order) } else { self.next_move(partition) }
    }

    /// A move to the best zone that lacks a replica. It waits until all members are alive and have caught up.
    fn next_move(&self, partition: &Partition) -> Option<Need<'a>> {
        let zones = self.map.leader_zones(partition.keyspace);
        let nodes = || partition.target.iter().map(|replica| replica.node);
        let zone_of = |node: NodeId| self.map.nodes()[&node].zone.as_str();
        let replicas_in = |zone: &str| nodes().filter(|node| zone_of(*node) == zone).count();
        let lacks_replica = |zone: &String| replicas_in(zone) == 0 && self.open.contains(zone.as_str());
        let rank = zones.names().iter().position(lacks_replica)?;
        let works = |node: NodeId| self.liveness.is_alive(node) && !self.liveness.is_behind(partition.id, node);
        // Of equal replicas this is the last in the target, so the preferred leader stays.
        let from = nodes().max_by_key(|node| (replicas_in(zone_of(*node)), zones.rank(*node)))?;
        let can_go = replicas_in(zone_of(from)) > 1 || zones.rank(from) > rank;
        (can_go && nodes().all(works)).then(|| Need::Move { from, zone: &zones.names()[rank] })
    }
}

/// The step for [`Need::Order`].
pub(super) fn reorder(map: &Map, partition: &Partition) -> Decision {
    let zones = map.leader_zones(partition.keyspace);
    let mut nodes: Vec<NodeId> = partition.target.iter().map(|replica| replica.node).collect();
    nodes.sort_by_key(|node| zones.rank(*node));
    let step = Step::SetTarget { partition: partition.id, epoch: partition.epoch, nodes };
    Decision { step, why: format!("its keyspace is to be led in {zones}") }
}

/// The target for [`Need::Move`]. The placer must avoid the nodes that are not alive or are full.
pub(super) fn replace(map: &Map, placer: &mut Placer, partition: &Partition, from: NodeId) -> Vec<NodeId> {
    let nodes = || partition.target.iter().map(|replica| replica.node);
    let kept: Vec<NodeId> = nodes().filter(|node| *node != from).collect();
    placer.vacate(nodes());
    placer.occupy(kept.iter().copied());
    let zones = map.leader_zones(partition.keyspace).names();
    placer.extend_in(partition.keyspace, partition.id, &kept, partition.target.len() as u32, zones)
}

#[cfg(test)]
#[path = "leader_zones_tests.rs"]
mod tests;
