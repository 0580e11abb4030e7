//! What a node has yet to get from the one that it has replaced at its address.
//!
//! The map does not say which replicas that node had: the planner may remove them before it adds new ones. So a successor waits
//! for the partitions that lack a member, and that it is to complete or may be asked to.

use meridian_base::key::{DRIVER, NodeId, PartitionId, Replica};
use meridian_placement::{
    Map, Partition,
    diagnosis::{Availability, Facts, View},
    planner::driver_replicas,
};
use std::collections::BTreeSet;

/// Whether a node that has left the cluster had the address of this one.
pub(crate) fn is_successor(map: &Map, node: NodeId) -> bool {
    let Some(me) = map.node(node) else { return false };
    map.nodes().values().any(|old| old.id != node && !old.standing.is_present() && old.address == me.address)
}

/// The partitions that the node that looks waits for, each with whether the planner has already given it a replica there.
/// Partitions that cannot change their members are left out.
pub(crate) fn awaited(map: &Map, facts: &Facts) -> Vec<(PartitionId, bool)> {
    let view = View::new(map, facts, &BTreeSet::new());
    let has_quorum = |partition: &Partition| view.availability(partition) >= Availability::Fragile;
    let Some(me) = map.node(facts.me).filter(|_| map.driver().is_some_and(has_quorum)) else { return Vec::new() };
    let is_present = |replica: &&Replica| map.node(replica.node).is_some_and(|node| node.standing.is_present());
    let has_me = |replicas: &[Replica]| replicas.iter().any(|replica| replica.node == me.id);
    let voters = driver_replicas(map.node_count());
    let awaited = |partition: &Partition| {
        let wanted =
            if partition.id == DRIVER { voters } else { map.keyspaces().get(&partition.keyspace)?.replicas as usize };
        let are_too_few = |replicas: &[Replica]| replicas.iter().filter(is_present).count() < wanted;
        let is_given = has_me(&partition.target);
        let may_come = is_given || are_too_few(&partition.target) && me.standing.takes_replicas();
        let lacks_me = are_too_few(&partition.members) && !has_me(&partition.members);
        (lacks_me && may_come && has_quorum(partition)).then_some((partition.id, is_given))
    };
    map.partition_table().values().filter_map(awaited).collect()
}
