//! Which members stay in a partition that has more than its keyspace asks for.
//!
//! Members are removed one after the other. The first question that tells two of them apart decides which one goes:
//!
//! 1. Is its node out of contact? Has it not caught up? Is its node draining or leaving? Such a member is of no use for
//!    the quorum of the smaller group.
//! 2. Does its zone have more members than the other's?
//! 3. Does its zone come later among the [zones of the leaders](crate::leader_zones), or not at all?
//! 4. Is its node full?
//! 5. For the store of etcd's API: does its node lack the port?
//! 6. Is it a follower? The preferred leader stays, so that clients notice nothing.
//! 7. Does its node hold more replicas for its weight?

use crate::{liveness::Liveness, map::Map, partition::Partition};
use meridian_base::key::{DRIVER, NodeId};
use std::collections::BTreeMap;

/// Chooses the members that stay, for any number of partitions.
pub(super) struct Chooser<'a> {
    map: &'a Map,
    liveness: &'a Liveness,
    /// The number of replicas on each node, without those that were chosen to go.
    held: BTreeMap<NodeId, u64>,
}

impl<'a> Chooser<'a> {
    pub(super) fn new(map: &'a Map, liveness: &'a Liveness) -> Self {
        let mut held = BTreeMap::new();
        for partition in map.partition_table().values().filter(|partition| partition.id != DRIVER) {
            partition.target.iter().for_each(|replica| *held.entry(replica.node).or_default() += 1);
        }
        Self { map, liveness, held }
    }

    /// The `count` of `nodes` that keep their replica of the partition, in the same order.
    pub(super) fn keep(&mut self, partition: &Partition, mut nodes: Vec<NodeId>, count: usize) -> Vec<NodeId> {
        while nodes.len() > count
            && let Some(goes) = nodes.iter().copied().max_by_key(|node| self.rank(partition, &nodes, *node))
        {
            nodes.retain(|node| *node != goes);
            self.held.entry(goes).and_modify(|held| *held = held.saturating_sub(1));
        }
        nodes
    }

    /// Of `nodes`, the one with the highest rank goes first.
    fn rank(&self, partition: &Partition, nodes: &[NodeId], id: NodeId) -> impl Ord + use<> {
        let (liveness, node) = (self.liveness, &self.map.nodes()[&id]);
        let is_useless =
            [!liveness.is_alive(id), liveness.is_behind(partition.id, id), !node.standing.takes_replicas()];
        let in_zone = nodes.iter().filter(|other| self.map.nodes()[other].zone == node.zone).count();
        let lacks_port = self.map.is_for_etcd(partition.keyspace) && !liveness.etcd_ports.contains(&id);
        let follows = partition.target.first().is_none_or(|leader| leader.node != id);
        let load = self.held.get(&id).copied().unwrap_or(0) * 1_000_000 / u64::from(node.weight_milli.max(1));
        let zone_rank = self.map.leader_zones(partition.keyspace).rank(id);
        (is_useless, in_zone, zone_rank, liveness.full.contains(&id), lacks_port, follows, load)
    }
}

/// Whether most of `nodes` are alive and have caught up, so that they could go on as the only members of the partition.
pub(super) fn could_go_on(partition: &Partition, nodes: &[NodeId], liveness: &Liveness) -> bool {
    let can_vote = |node: &&NodeId| liveness.is_alive(**node) && !liveness.is_behind(partition.id, **node);
    nodes.iter().filter(can_vote).count() > nodes.len() / 2
}
