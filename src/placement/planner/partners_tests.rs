//! Placement, repairs and moves in large clusters: nodes keep few partners, and little is moved.

use super::{
    balancer::{Balancer, HOLD_MS},
    members::{
        plan_members,
        tests::{arrive, cluster_at, create, liveness, perform, process},
    },
};
use crate::{Command, Health, Liveness, Loads, PartitionLoad, State, ring::partnerships::PARTNERS_MAX};
use meridian_base::{
    feature::Level,
    key::{DRIVER, NodeId},
};
use std::collections::BTreeSet;

const ZONES: [&str; 3] = ["a", "b", "c"];
/// A level whose entries have placed replicas without regard to partners.
const WITHOUT_PARTNERS: Level = Level::from_number(3);

fn cluster(level: Level, nodes: usize, zones: usize, partitions: u32) -> State {
    let mut state = cluster_at(level, &ZONES[..zones].iter().copied().cycle().take(nodes).collect::<Vec<_>>());
    // Each keyspace needs another number of partitions for its name.
    for count in
        (1..=1_000).rev().take(partitions as usize / 1_000).chain([partitions % 1_000]).filter(|count| *count > 0)
    {
        create(&mut state, 3, count);
    }
    arrive(&mut state);
    state
}

/// The numbers of partners of all nodes.
fn partners(state: &State) -> Vec<usize> {
    let of = |node: &NodeId| {
        let partitions = state.map().partitions_on(*node).filter(|partition| partition.id != DRIVER);
        let others = partitions.flat_map(|partition| &partition.target).map(|replica| replica.node);
        others.filter(|other| other != node).collect::<BTreeSet<_>>().len()
    };
    state.map().nodes().keys().map(of).collect()
}

/// Runs the balancer with partitions of equal size until it rests. Returns the number of replicas that it has moved.
fn balance(state: &mut State, liveness: &Liveness) -> usize {
    let load = PartitionLoad { bytes: 64 << 20, ..PartitionLoad::default() };
    let loads = Loads(state.map().partitions().keys().map(|id| (*id, load)).collect());
    let (mut balancer, mut moved, mut idle) = (Balancer::default(), 0, 0);
    for round in 1..1_000 {
        let decisions = balancer.plan(state, liveness, &loads, round * HOLD_MS);
        moved += decisions.iter().filter(|decision| !decision.why.contains("as a leader")).count();
        perform(state, &decisions);
        arrive(state);
        idle = if decisions.is_empty() { idle + 1 } else { 0 };
        if idle == 3 {
            return moved;
        }
    }
    panic!("the balancer never rests");
}

#[test]
fn two_dead_nodes_of_a_thousand_rarely_share_a_partition() {
    for zones in [1, 3] {
        let state = cluster(Level::LATEST, 1_000, zones, 20_000);
        let partners = partners(&state);
        let share = partners.iter().sum::<usize>() as f64 / (1_000.0 * 999.0);
        assert!(
            share < 0.03 && partners.iter().all(|count| *count <= PARTNERS_MAX),
            "{share}, {:?}",
            partners.iter().max()
        );
        let mut replicas = state.map().nodes().keys().map(|node| state.map().partitions_on(*node).count());
        assert!(replicas.all(|count| (48..=73).contains(&count)), "each node has about 60 replicas");
    }
}

#[test]
fn a_node_that_joins_fifty_others_is_all_that_moves_replicas() {
    let moved_by_the_ring = balance(&mut cluster(WITHOUT_PARTNERS, 50, 1, 100), &liveness(1..=50, &[]));
    assert!(moved_by_the_ring > 10, "the first node with room leaves others far below their share");

    let mut state = cluster(Level::LATEST, 50, 1, 100);
    assert_eq!(balance(&mut state, &liveness(1..=50, &[])), 0);
    state.apply(Command::RegisterNode(process(51, "a"))).unwrap();
    let moved = balance(&mut state, &liveness(1..=51, &[]));
    assert!((4..=6).contains(&moved), "{moved} moved, and 6 are fair");
}

#[test]
fn joins_and_repairs_keep_the_partners_few() {
    let mut state = cluster(Level::LATEST, 90, 3, 3_000);
    state.apply(Command::RegisterNode(process(91, "a"))).unwrap();
    let mut all = liveness(1..=91, &[]);
    let moved = balance(&mut state, &all);
    assert!((80..=110).contains(&moved), "{moved} moved, and 97 are fair");

    all.health.insert(NodeId(40), Health::Down);
    for _ in 0..100 {
        let decisions = plan_members(&state, &all);
        perform(&mut state, &decisions);
        arrive(&mut state);
    }
    assert_eq!(state.map().partitions_on(NodeId(40)).count(), 0);
    assert!(partners(&state).iter().all(|count| *count <= PARTNERS_MAX + 2), "{:?}", partners(&state));
}

#[test]
fn an_upgrade_moves_nothing() {
    let (mut state, all) = (cluster(WITHOUT_PARTNERS, 60, 3, 2_000), liveness(1..=60, &[]));
    // The first partition was created when there was only one node.
    for _ in 0..10 {
        let decisions = plan_members(&state, &all);
        perform(&mut state, &decisions);
        arrive(&mut state);
    }
    balance(&mut state, &all);
    assert!(partners(&state).iter().any(|count| *count > PARTNERS_MAX));
    state.apply(Command::RaiseFeatureLevel(Level::LATEST)).unwrap();
    assert_eq!(balance(&mut state, &all), 0);
    assert_eq!(plan_members(&state, &all), []);
}

#[test]
fn partners_are_mutual_and_only_changes_nearby_matter() {
    let mut state = cluster(Level::LATEST, 40, 1, 20);
    let old = state.map().clone();
    for node in old.nodes().keys() {
        assert!(old.partners_of(*node, 2).iter().all(|partner| old.partners_of(*partner, 2).contains(node)), "{node}");
    }
    assert_eq!(old.partners_of(NodeId(1), 2).len(), 39, "it is in the driver");
    assert!(old.partners_of(NodeId(20), 2).len() <= 9);

    let mut health = liveness(1..=40, &[]);
    health.health.insert(NodeId(20), Health::Down);
    let mut repairs = plan_members(&state, &health);
    repairs.retain(|decision| decision.partition() != DRIVER);
    perform(&mut state, &repairs[..1]);
    state.apply(Command::RegisterNode(process(41, "a"))).unwrap();
    let new = state.map();
    let touched = new.partition(repairs[0].partition()).unwrap().replicas().map(|replica| replica.node);
    let touched: BTreeSet<NodeId> = touched.chain([NodeId(41)]).collect();
    assert_eq!(
        new.nodes().keys().copied().filter(|node| new.matters_to(*node, &old)).collect::<BTreeSet<_>>(),
        touched
    );
}
