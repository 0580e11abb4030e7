//! Which nodes should get the replicas of the store of etcd's API.
//!
//! Below feature level 4, only a node with a replica and the port serves watches. So new replicas go to nodes with the port,
//! unless that would leave the store with fewer replicas or in fewer zones. The balancer does not move them then, because clients
//! have fixed addresses.

use crate::{
    liveness::Liveness,
    map::{Map, Node},
};
use meridian_base::key::NodeId;
use std::collections::BTreeSet;

/// The nodes without the port that the store does not need, if it is on the nodes `kept` and should have `replicas`.
/// Empty if no node with the port can take a replica.
#[must_use]
pub fn needless_for_etcd(map: &Map, liveness: &Liveness, kept: &[NodeId], replicas: usize) -> BTreeSet<NodeId> {
    let lacks_port = |node: &Node| !liveness.etcd_ports.contains(&node.id);
    let can_take = |node: &&Node| node.standing.takes_replicas() && liveness.is_alive(node.id);
    let mut others: Vec<&Node> =
        map.nodes().values().filter(can_take).filter(|node| !kept.contains(&node.id)).collect();
    if others.iter().all(|node| lacks_port(node)) {
        return BTreeSet::new();
    }
    let mut chosen: Vec<&Node> = kept.iter().filter_map(|id| map.node(*id)).collect();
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
        Balancer, Command, CreateKeyspace, ETCD_KEYSPACE, Health, Loads, PartitionLoad, SplitPoints, Standing, State,
        planner::{
            balancer::HOLD_MS,
            members::tests::{arrive, cluster_at, liveness, perform, settle},
        },
    };
    use meridian_base::{
        feature::Level,
        key::{KeyKind, Layout},
    };

    /// Nodes in these zones, and a store on n1 to n3.
    pub(crate) fn with_store(zones: &[&str]) -> State {
        let (mut state, count) = (cluster_at(Level::THIRD, zones), zones.len() as u64);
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

    fn with_ports(count: u64, ports: &[u64]) -> Liveness {
        Liveness { etcd_ports: ports.iter().copied().map(NodeId).collect(), ..liveness(1..=count, &[]) }
    }

    #[test]
    fn the_balancer_moves_the_store_only_when_every_node_serves_it() {
        // Any other partition would be spread over the zones.
        let mut state = with_store(&["a", "a", "a", "b", "b", "c"]);
        let store = state.map().etcd_store(ETCD_KEYSPACE).unwrap().clone();
        let load = PartitionLoad { bytes: 1 << 30, ..PartitionLoad::default() };
        let loads = Loads(state.map().partition_table().keys().map(|id| (*id, load)).collect());
        let mut balancer = Balancer::default();
        for round in 0..20 {
            if round == 10 {
                assert_eq!(state.map().etcd_store(ETCD_KEYSPACE), Some(&store));
                state.apply(Command::RaiseFeatureLevel(Level::FOURTH)).unwrap();
            }
            let decisions = balancer.plan(&state, &liveness(1..=6, &[]), &loads, round * HOLD_MS);
            perform(&mut state, &decisions);
            arrive(&mut state);
        }
        assert_ne!(members(&state), [1, 2, 3].into());
    }

    #[test]
    fn a_lost_or_leaving_replica_is_replaced_on_a_node_with_the_port() {
        for (with_port, leaves) in (4..=8).flat_map(|node| [(node, false), (node, true)]) {
            let (mut state, mut known) = (with_store(&["a"; 8]), with_ports(8, &[1, 2, 3, with_port]));
            if leaves {
                state.apply(Command::SetStanding { node: NodeId(3), standing: Standing::Leaving }).unwrap();
            } else {
                known.health.insert(NodeId(3), Health::Down);
            }
            settle(&mut state, &known);
            assert_eq!(members(&state), [1, 2, with_port].into());
        }
    }

    #[test]
    fn replicas_and_zones_count_for_more_than_the_port() {
        for (zones, ports) in [(["a", "b", "c", "a", "c"], [1, 2, 3, 4].as_slice()), (["a"; 5], &[1, 2, 3])] {
            let (mut state, mut known) = (with_store(&zones), with_ports(5, ports));
            known.health.insert(NodeId(3), Health::Down);
            settle(&mut state, &known);
            let now = members(&state);
            assert!(now == [1, 2, 5].into() || zones == ["a"; 5] && now == [1, 2, 4].into(), "{now:?}");
        }
    }
}
