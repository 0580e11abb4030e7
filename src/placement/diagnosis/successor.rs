//! What a node has yet to get from the one that it has replaced at its address.

use super::{
    facts::Facts,
    view::{Availability, View},
};
use crate::{
    map::{Map, Standing},
    partition::Partition,
};
use meridian_base::key::{NodeId, PartitionId};
use std::collections::BTreeSet;

/// The partitions in which the node that looks has yet to take the place of the one that it replaces. Each comes with
/// whether the planner has already given it a replica there. Partitions that cannot change their members are left out.
#[must_use]
pub fn inherited(map: &Map, facts: &Facts) -> Vec<(PartitionId, bool)> {
    let view = View::new(map, facts, &BTreeSet::new());
    let has_quorum = |partition: &Partition| view.availability(partition) >= Availability::Fragile;
    let Some(me) = map.node(facts.me).filter(|_| map.driver().is_some_and(has_quorum)) else {
        return Vec::new();
    };
    let awaited = |old: NodeId, partition: &Partition| {
        let is_member = |node: NodeId| partition.members.iter().any(|member| member.node == node);
        let is_target = |node: NodeId| partition.target.iter().any(|member| member.node == node);
        let may_come = is_target(me.id) || is_target(old) && me.standing.takes_replicas();
        let is_awaited = is_member(old) && !is_member(me.id) && may_come && has_quorum(partition);
        is_awaited.then(|| (partition.id, is_target(me.id)))
    };
    let of = |old: NodeId| map.partitions_on(old).filter_map(move |partition| awaited(old, partition));
    replaced_by(map, me.id).flat_map(of).collect()
}

/// The nodes that `node` has replaced at its address, and that still have replicas in the map.
pub fn replaced_by(map: &Map, node: NodeId) -> impl Iterator<Item = NodeId> {
    let address = map.node(node).map(|node| &node.address);
    let gone = map.nodes().values().filter(move |old| old.standing == Standing::Gone && Some(&old.address) == address);
    gone.map(|old| old.id).filter(move |old| *old != node && map.partitions_on(*old).next().is_some())
}
