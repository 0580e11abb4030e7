//! Gathers what a leader knows of its voters, from the map and from the conditions that come with pings. The voters of a
//! group are partners, so this needs no further message in a large cluster.

use super::rank::{Voter, Voters};
use crate::{
    Node,
    limits::full::Full,
    peers::condition::{Condition, UNHEARD_IN_LARGE_MAX},
};
use meridian_base::{
    key::{DRIVER, NodeId, PartitionId, Replica},
    plant::{Bug, planted},
};
use meridian_placement::{Map, Partition};
use meridian_raft::Status;

impl Voters {
    /// The voters of a group, as if this node led it. The map may lack the child of a split.
    pub(crate) fn of(node: &Node, map: &Map, id: PartitionId, status: &Status) -> Self {
        let partition = map.partition(id);
        let preferred = partition.and_then(|partition| preferred(map, partition));
        let silent: Vec<NodeId> =
            status.voters.iter().map(|voter| voter.node).filter(|id| !node.liveness.is_alive(*id)).collect();
        let voter = |replica: &Replica| {
            let mut voter = of_node(node, map, replica.node);
            if replica.node == node.id() {
                voter.unheard = Some(silent.clone());
            } else if silent.contains(&replica.node) {
                voter.unheard = None;
            }
            Voter {
                id: replica.id,
                node: replica.node,
                zone: partition.map_or(0, |partition| map.leader_zones(partition.keyspace).rank(replica.node)),
                is_preferred: preferred == Some(replica.node),
                is_being_removed: partition.is_some_and(|partition| !partition.target.contains(replica)),
                lag: status.lag.get(&replica.id).copied().unwrap_or(u64::MAX),
                ..voter
            }
        };
        let mut all: Vec<Voter> = status.voters.iter().map(voter).collect();
        if planted(Bug::SuccessorByOneFault) {
            let is_full = node.admission.is_disk_full();
            all.iter_mut().for_each(|one| if is_full { one.is_drained = false } else { one.is_full = false });
        }
        Self { leader: node.id(), all }
    }
}

/// The node that should lead a partition while all are well. The placement driver has none.
pub(super) fn preferred(map: &Map, partition: &Partition) -> Option<NodeId> {
    let zones = map.leader_zones(partition.keyspace);
    let nodes = partition.target.iter().map(|replica| replica.node);
    nodes.min_by_key(|node| zones.rank(*node)).filter(|_| partition.id != DRIVER)
}

/// Whether this node stops, is drained or leaves the cluster.
pub(crate) fn should_not_lead(node: &Node, map: &Map) -> bool {
    node.hands_over() || is_drained(map, node.id())
}

/// Whether anything but its zone or its place in a target can make another voter better than this node.
pub(super) fn has_trouble(node: &Node, map: &Map) -> bool {
    let own = of_node(node, map, node.id());
    should_not_lead(node, map) || own.is_hung || own.is_full || own.is_far || node.conditions.misses_a_link(node.id())
}

fn is_drained(map: &Map, id: NodeId) -> bool {
    map.node(id).is_none_or(|known| !known.standing.takes_replicas())
}

/// What all voters on a node have in common.
fn of_node(node: &Node, map: &Map, id: NodeId) -> Voter {
    let from_condition = |told: &Condition| {
        let is_whole = !told.may_miss_more || told.unheard.len() < UNHEARD_IN_LARGE_MAX;
        Voter {
            unheard: is_whole.then(|| told.unheard.iter().copied().map(NodeId).collect()),
            is_stopping: told.is_stopping == Some(true),
            is_hung: told.hung_since_ms.is_some(),
            is_far: told.far_quorum_ms.is_some(),
            has_slow_syncs: told.has_slow_syncs,
            ..Voter::default()
        }
    };
    let is_drained = is_drained(map, id);
    if id == node.id() {
        let own = node.conditions.told_here(from_condition);
        return Voter { is_stopping: node.hands_over(), is_full: node.admission.is_disk_full(), is_drained, ..own };
    }
    let told = node.conditions.told_by(id, from_condition).unwrap_or_default();
    Voter { is_full: node.liveness.full(id) == Some(Full::Disk), is_drained, ..told }
}
