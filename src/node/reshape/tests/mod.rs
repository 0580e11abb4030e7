//! Exhaustive models of three replicas. They visit every order of events, and call the pure rules of the product.

mod merges;
mod splits;

use meridian_base::{
    feature::Level,
    key::{KeyKind, Layout},
};
use meridian_placement::{Command, CreateKeyspace, Partition, SplitPoints, State};
use std::collections::{BTreeMap, BTreeSet};

const QUORUM: usize = 2;

/// What a breadth-first search has found.
struct Explored<S> {
    states: Vec<S>,
    /// Whether some state leads to no end.
    has_dead_end: bool,
}

fn explore<S: Clone + Ord>(
    first: S,
    mut successors: impl FnMut(&S) -> Vec<S>,
    is_end: impl Fn(&S) -> bool,
) -> Explored<S> {
    let mut positions = BTreeMap::from([(first.clone(), 0)]);
    let mut states = vec![first];
    let mut predecessors = vec![Vec::new()];
    let mut visited = 0;
    while visited < states.len() {
        for next in successors(&states[visited]) {
            let position = *positions.entry(next).or_insert_with_key(|new| {
                states.push(new.clone());
                predecessors.push(Vec::new());
                states.len() - 1
            });
            predecessors[position].push(visited);
        }
        visited += 1;
    }

    // Walks back from the ends.
    let mut can_end: Vec<bool> = states.iter().map(is_end).collect();
    let mut open: Vec<usize> = (0..states.len()).filter(|state| can_end[*state]).collect();
    while let Some(state) = open.pop() {
        open.extend(predecessors[state].iter().filter(|earlier| !std::mem::replace(&mut can_end[**earlier], true)));
    }
    Explored { states, has_dead_end: can_end.contains(&false) }
}

/// A placement driver with one keyspace, and the partitions of that keyspace in key order.
fn driver_with(split_points: SplitPoints) -> (State, Vec<Partition>) {
    let mut driver = State::new();
    let bootstrap = Command::Bootstrap {
        cluster_id: "c".to_owned(),
        node: crate::testing::founder(),
        replicas_default: 1,
        feature_level: Level::LATEST,
        is_closed: false,
        requires_tls: false,
    };
    driver.apply(bootstrap).unwrap();
    let create = CreateKeyspace {
        name: "rows".to_owned(),
        kind: KeyKind::Bytes,
        layout: Layout::Ordered,
        replicas: 1,
        split_points,
        avoid: BTreeSet::new(),
    };
    driver.apply(Command::CreateKeyspace(create)).unwrap();

    let keyspace = driver.map().keyspace_by_name("rows").unwrap().id;
    let partitions = |driver: &State| driver.map().partitions_of(keyspace).cloned().collect::<Vec<_>>();
    for new in partitions(&driver) {
        driver.apply(Command::ReportMembers { partition: new.id, members_epoch: 1, members: new.target }).unwrap();
    }
    let made = partitions(&driver);
    (driver, made)
}
