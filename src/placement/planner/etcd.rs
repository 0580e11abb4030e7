//! Which nodes should get the first replicas of the default store of etcd's API.
//!
//! A node without a replica passes calls on, which costs a round trip. So the store begins on nodes with the port, unless that would
//! leave it with fewer replicas or in fewer zones. Later it is repaired and moved like any other partition.

use crate::{
    liveness::Liveness,
    map::{Map, Node},
};
use meridian_base::key::NodeId;
use std::collections::BTreeSet;

/// The nodes without the port that a new store with this number of replicas does not need.
/// Empty if no node with the port can take a replica.
#[must_use]
pub fn needless_for_etcd(map: &Map, liveness: &Liveness, replicas: usize) -> BTreeSet<NodeId> {
    let lacks_port = |node: &Node| !liveness.etcd_ports.contains(&node.id);
    let can_take = |node: &&Node| node.standing.takes_replicas() && liveness.is_alive(node.id);
    let mut others: Vec<&Node> = map.nodes().values().filter(can_take).collect();
    if others.iter().all(|node| lacks_port(node)) {
        return BTreeSet::new();
    }
    let mut chosen: Vec<&Node> = Vec::new();
    while chosen.len() < replicas {
        let rank = |node: &Node| (chosen.iter().filter(|other| other.zone == node.zone).count(), lacks_port(node));
        let Some(best) = (0..others.len()).min_by_key(|at| rank(others[*at])) else { break };
        chosen.push(others.remove(best));
    }
    others.into_iter().filter(|node| lacks_port(node)).map(|node| node.id).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::{
        Balancer, Command, CreateKeyspace, ETCD_KEYSPACE, Loads, PartitionLoad, SplitPoints, State,
        planner::{
            balancer::HOLD_MS,
            members::tests::{arrive, cluster, cluster_at, liveness, perform, settle},
        },
    };
    use meridian_base::{
        feature::Level,
        key::{KeyKind, Layout},
    };

    /// Nodes in these zones, and a store on n1 to n3.
    pub(crate) fn with_store(zones: &[&str]) -> State {
        add_store(cluster(zones))
    }

    fn add_store(mut state: State) -> State {
        let count = state.map().node_count() as u64;
        let create = CreateKeyspace {
            name: ETCD_KEYSPACE.to_owned(),
            kind: KeyKind::Bytes,
            layout: Layout::Ordered,
            replicas: 3,
            split_points: SplitPoints::Even(1),
            avoid: (4..=count).map(NodeId).collect(),
        };
        state.apply(Command::CreateKeyspace(create)).unwrap();
        arrive(&mut state);
        settle(&mut state, &liveness(1..=count, &[]));
        state
    }

    fn members(state: &State) -> BTreeSet<u64> {
        state.map().etcd_store(ETCD_KEYSPACE).unwrap().members.iter().map(|replica| replica.node.0).collect()
    }

    /// At level 3, the store had to stay on its first nodes.
    #[test]
    fn the_balancer_moves_a_store_that_an_old_cluster_has_made() {
        let mut state = add_store(cluster_at(Level::from_number(3), &["a", "a", "a", "b", "b", "c"]));
        state.apply(Command::RaiseFeatureLevel(Level::LATEST)).unwrap();
        assert_eq!(members(&state), [1, 2, 3].into());

        let load = PartitionLoad { bytes: 1 << 30, ..PartitionLoad::default() };
        let loads = Loads(state.map().partition_table().keys().map(|id| (*id, load)).collect());
        let mut balancer = Balancer::default();
        for round in 0..10 {
            let decisions = balancer.plan(&state, &liveness(1..=6, &[]), &loads, round * HOLD_MS);
            perform(&mut state, &decisions);
            arrive(&mut state);
        }
        assert_ne!(members(&state), [1, 2, 3].into(), "it is spread over the zones");
    }

    #[test]
    fn a_new_store_avoids_nodes_without_the_port_unless_it_needs_them_for_replicas_or_zones() {
        let needless = |zones: [&str; 5], ports: &[u64]| {
            let known = Liveness { etcd_ports: ports.iter().copied().map(NodeId).collect(), ..liveness(1..=5, &[]) };
            Vec::from_iter(needless_for_etcd(cluster(&zones).map(), &known, 3).into_iter().map(|node| node.0))
        };
        assert_eq!(needless(["a"; 5], &[2, 4, 5]), [1, 3]);
        assert_eq!(needless(["a"; 5], &[4, 5]), [2, 3], "n1 has the third replica");
        assert_eq!(needless(["a", "b", "a", "c", "a"], &[1, 2, 3]), [5], "n4 has the third zone");
        assert_eq!(needless(["a"; 5], &[]), [0; 0]);
    }
}
