//! The planners together, on a model of a cluster that grows under load.
//!
//! Clients send as much as the busiest node can take. Reports are noisy, splits miss the middle, a move takes three
//! seconds, and a leader hands over only after ten.

use super::{
    Balancer, MergePlanner, SplitBy, SplitPlanner,
    members::tests::{arrive, cluster_at, create, liveness, perform, process, settle},
    split_work::BUSY_PER_NODE_MAX,
};
use crate::{
    Command, Liveness, Loads, Partition, PartitionLoad, Reply, State,
    pressure::{Pressure, Resource},
};
use meridian_base::{
    feature::Level,
    key::{DRIVER, KeyspaceId, NodeId, PartitionId, integer_key, integer_of_key},
};
use std::collections::BTreeMap;

const KEYS: u64 = 1 << 20;
const MIB: u64 = 1 << 20;
/// Requests per second that a node can take.
const CAPACITY: f64 = 500.0;
const MOVE_S: u64 = 3;
const STEADY_S: u64 = 10;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Requests {
    None,
    Reads,
    /// Half of the reads are for the first eighth of the keys.
    SkewedReads,
    ReadsOfOneKey,
    /// Each member has the same work.
    Writes,
}

struct World {
    state: State,
    keyspace: KeyspaceId,
    bytes: u64,
    requests: Requests,
    resource: Resource,
    loads: Loads,
    splits: SplitPlanner,
    balancer: Balancer,
    now_s: u64,
    dice: u64,
    /// The leader of each partition, and since when it leads.
    leaders: BTreeMap<PartitionId, (NodeId, u64)>,
    moving_since_s: BTreeMap<PartitionId, u64>,
    copied_bytes: u64,
    /// Splits, moves and changes of preferred leaders.
    steps: usize,
}

fn keys_of(partition: &Partition) -> (u64, u64) {
    let end = partition.span.end.as_ref().and_then(|end| integer_of_key(end));
    (integer_of_key(&partition.span.start).unwrap_or(0), end.unwrap_or(KEYS))
}

impl World {
    /// Three nodes that have had these requests for three minutes.
    fn new(partitions: u32, bytes: u64, requests: Requests, resource: Resource) -> Self {
        let mut state = cluster_at(Level::LATEST, &["a"; 3]);
        let keyspace = create(&mut state, 3, partitions);
        arrive(&mut state);
        settle(&mut state, &liveness(1..=3, &[]));
        let mut world = Self {
            state,
            keyspace,
            bytes,
            requests,
            resource,
            loads: Loads::default(),
            splits: SplitPlanner::new(None),
            balancer: Balancer::default(),
            now_s: 0,
            dice: 1,
            leaders: BTreeMap::new(),
            moving_since_s: BTreeMap::new(),
            copied_bytes: 0,
            steps: 0,
        };
        world.run(180);
        world
    }

    fn nodes(&self) -> u64 {
        self.state.map().nodes().len() as u64
    }

    fn grow(&mut self, nodes: u64) {
        for id in self.nodes() + 1..=nodes {
            self.state.apply(Command::RegisterNode(process(id, "a"))).unwrap();
        }
    }

    fn partitions(&self) -> impl Iterator<Item = &Partition> {
        self.state.map().partitions_of(self.keyspace)
    }

    /// A factor between 0.85 and 1.15.
    fn noise(&mut self) -> f64 {
        self.dice = self.dice.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        0.85 + ((self.dice >> 33) % 301) as f64 / 1_000.0
    }

    /// The part of the requests that are for lower keys.
    fn below(&self, key: u64) -> f64 {
        let part = key as f64 / KEYS as f64;
        match self.requests {
            Requests::None => 0.0,
            Requests::Reads | Requests::Writes => part,
            Requests::SkewedReads => part.cbrt(),
            Requests::ReadsOfOneKey => part.ceil(),
        }
    }

    fn part(&self, partition: &Partition) -> f64 {
        let (start, end) = keys_of(partition);
        self.below(end) - self.below(start)
    }

    fn bytes_of(&self, partition: &Partition) -> u64 {
        let (start, end) = keys_of(partition);
        if partition.keyspace == self.keyspace { self.bytes * (end - start) / KEYS } else { 0 }
    }

    fn bytes_on(&self, node: u64) -> u64 {
        self.state.map().partitions_on(NodeId(node)).map(|partition| self.bytes_of(partition)).sum()
    }

    /// The part of the requests for which each node works.
    fn parts(&self) -> BTreeMap<NodeId, f64> {
        let mut parts = BTreeMap::new();
        for partition in self.partitions() {
            let works = |node: &NodeId| self.requests == Requests::Writes || self.leaders[&partition.id].0 == *node;
            for node in partition.members.iter().map(|member| member.node).filter(works) {
                *parts.entry(node).or_default() += self.part(partition);
            }
        }
        parts
    }

    /// Requests per second of the whole cluster.
    fn rate(&self) -> f64 {
        CAPACITY / self.parts().into_values().fold(1e-9, f64::max)
    }

    fn liveness(&self) -> Liveness {
        let mut all = liveness(1..=self.nodes(), &[]);
        let rate = self.rate();
        let pressed = self.parts().into_iter().filter(|(_, part)| part * rate > 0.9 * CAPACITY);
        all.pressures.pressed = pressed.map(|(node, _)| (node, Pressure::of(self.resource))).collect();
        all.pressures.machines = all.health.keys().map(|node| (*node, node.0)).collect();
        all
    }

    fn all_partitions(&self) -> Vec<Partition> {
        self.state.map().partition_table().values().filter(|one| one.id != DRIVER).cloned().collect()
    }

    fn report(&mut self) {
        let rate = self.rate();
        for partition in self.all_partitions() {
            let mut load = PartitionLoad { bytes: self.bytes_of(&partition), ..PartitionLoad::default() };
            if partition.keyspace == self.keyspace {
                let counter =
                    if self.requests == Requests::Writes { &mut load.writes_per_s } else { &mut load.reads_per_s };
                *counter = (rate * self.part(&partition) * self.noise()) as u32;
            }
            self.loads.update(&Loads([(partition.id, load)].into()), 2_000);
        }
    }

    /// Ends the moves and makes the hand-overs that are due.
    fn follow_map(&mut self) {
        for partition in self.all_partitions() {
            let id = partition.id;
            let preferred = (partition.target[0].node, self.now_s);
            let (leader, since_s) = *self.leaders.entry(id).or_insert(preferred);
            if partition.is_stable() {
                if leader != preferred.0 && self.now_s >= since_s + STEADY_S {
                    self.leaders.insert(id, preferred);
                }
            } else if self.now_s >= *self.moving_since_s.entry(id).or_insert(self.now_s - 1) + MOVE_S {
                self.moving_since_s.remove(&id);
                self.copied_bytes += self.bytes_of(&partition);
                if partition.target.iter().all(|replica| replica.node != leader) {
                    let stays = partition.target.iter().find(|replica| partition.members.contains(replica)).unwrap();
                    self.leaders.insert(id, (stays.node, self.now_s));
                }
                let members_epoch = partition.epoch.members + 1;
                self.state
                    .apply(Command::ReportMembers { partition: id, members_epoch, members: partition.target })
                    .unwrap();
            }
        }
    }

    fn split(&mut self, id: PartitionId, by: SplitBy) {
        let partition = self.state.map().partition(id).unwrap().clone();
        let (start, end) = keys_of(&partition);
        let middle = self.below(start) + self.part(&partition) / 2.0 * self.noise();
        let at = match (by, self.requests) {
            (SplitBy::Bytes, _) => start.midpoint(end),
            (_, Requests::ReadsOfOneKey) => start,
            (_, Requests::SkewedReads) => (middle.powi(3) * KEYS as f64) as u64,
            _ => (middle * KEYS as f64) as u64,
        };
        if at <= start {
            return self.splits.split_useless(id, by, self.now_s * 1_000);
        }
        let start = Command::StartSplit { partition: id, bounds: partition.epoch.bounds, at: integer_key(at) };
        let Ok(Reply::Splitting { child }) = self.state.apply(start) else { panic!("{partition:?}") };
        self.state.apply(Command::ReportSplit { partition: id, child }).unwrap();
        self.leaders.insert(child, (self.leaders[&id].0, self.now_s));
        self.loads.split(id, child);
        self.splits.split_done(id, child, self.now_s * 1_000);
        self.steps += 1;
    }

    /// Returns the number of steps in this time.
    fn run(&mut self, seconds: u64) -> usize {
        let before = self.steps;
        for _ in 0..seconds {
            self.now_s += 1;
            self.follow_map();
            if self.now_s % 2 == 1 {
                self.report();
            }
            let now_ms = self.now_s * 1_000;
            let liveness = self.liveness();
            let mut splits = self.splits.plan(self.state.map(), &liveness, &self.loads, now_ms);
            self.balancer.wait_for_splits(self.splits.due(now_ms));
            let decisions = self.balancer.plan(&self.state, &liveness, &self.loads, now_ms);
            perform(&mut self.state, &decisions);
            self.steps += decisions.len();
            splits.retain(|split| decisions.iter().all(|decision| decision.partition() != split.partition));
            splits.iter().for_each(|split| self.split(split.partition, split.by));
        }
        self.steps - before
    }

    /// The bytes that were copied, as a multiple of those that the new nodes hold.
    fn copies(&self) -> f64 {
        self.copied_bytes as f64 / (4..=self.nodes()).map(|node| self.bytes_on(node)).sum::<u64>() as f64
    }
}

/// Grows a cluster under load. After `seconds`, its rate must be this part of what its nodes can take.
fn check_growth(requests: Requests, resource: Resource, nodes: u64, seconds: u64, part_min: f64) {
    let case = format!("{requests:?}, {resource:?}, {nodes} nodes");
    let mut world = World::new(1, 16 * MIB, requests, resource);
    world.grow(nodes);
    world.run(seconds);
    let workers = if requests == Requests::Writes { 3.0 } else { 1.0 };
    let part = world.rate() * workers / (CAPACITY * nodes as f64);
    assert!(part >= part_min, "{case}: {part} of the possible rate");
    world.run(200);
    let partitions = world.partitions().count();
    if world.run(400) > 0 {
        // Noise can carry work that is just even enough over the limit.
        assert!(world.partitions().count() > partitions, "{case}: only a further split ends the rest");
        world.run(200);
        assert_eq!(world.run(400), 0, "{case}");
    }
    assert!(world.copies() <= 1.2, "{case}: rows were copied {} times", world.copies());
    assert!(world.partitions().count() <= BUSY_PER_NODE_MAX * nodes as usize, "{case}");
}

#[test]
fn added_nodes_take_their_share_of_the_work_soon() {
    for requests in [Requests::Reads, Requests::SkewedReads, Requests::Writes] {
        for (nodes, seconds) in [(4, 60), (6, 60), (12, 120)] {
            check_growth(requests, Resource::Link, nodes, seconds, 0.88);
            check_growth(requests, Resource::Cpu, nodes, seconds, 0.7);
        }
    }
}

#[test]
fn three_busy_nodes_become_a_hundred() {
    check_growth(Requests::Reads, Resource::Link, 100, 450, 0.8);
}

#[test]
fn large_partitions_are_split_first_so_that_rows_move_once() {
    for (nodes, seconds) in [(4, 30), (6, 30), (12, 60), (100, 300)] {
        let mut world = World::new(1, 8_000 * MIB, Requests::None, Resource::Link);
        world.grow(nodes);
        world.run(seconds);
        let share = (3 * world.bytes / nodes) as f64;
        let ratios = Vec::from_iter((1..=nodes).map(|node| world.bytes_on(node) as f64 / share));
        assert!(ratios.iter().all(|ratio| (0.7..=1.2).contains(ratio)), "{ratios:?}");
        assert!(world.copies() <= 1.2, "{nodes} nodes: rows were copied {} times", world.copies());
        world.run(320);
        assert_eq!(world.run(320), 0, "{nodes} nodes");
    }
}

#[test]
fn nine_empty_partitions_are_even_on_nine_nodes_within_a_minute() {
    let mut world = World::new(8, 0, Requests::None, Resource::Link);
    world.grow(9);
    let mut percents = Vec::new();
    for _ in 0..60 {
        world.run(1);
        percents.extend(world.balancer.progress().map(|progress| progress.spread_percent));
    }
    let held = |node| world.state.map().partitions_on(NodeId(node)).filter(|one| one.id != DRIVER).count();
    assert_eq!(Vec::from_iter((1..=9).map(held)), [3; 9]);
    assert!(percents.is_sorted() && percents[0] == 33 && percents.last() > Some(&75), "{percents:?}");
    assert_eq!(world.balancer.progress(), None);
}

#[test]
fn one_busy_key_splits_nothing_and_comes_to_rest() {
    let mut world = World::new(4, MIB, Requests::ReadsOfOneKey, Resource::Link);
    world.grow(6);
    world.run(400);
    assert_eq!(world.partitions().count(), 4);
    assert_eq!(world.run(1_000), 0);
}

#[test]
fn partitions_are_merged_only_after_the_load() {
    let mut world = World::new(1, 4 * MIB, Requests::Reads, Resource::Link);
    assert!((6..=3 * BUSY_PER_NODE_MAX).contains(&world.partitions().count()));
    let mut merges = MergePlanner::new(None, 60_000);
    for (requests, is_merged) in [(Requests::Reads, false), (Requests::None, true)] {
        world.requests = requests;
        let proposes = |_| {
            world.run(10);
            // The links of the model are full at 8 Mbit/s.
            let mut loads = world.loads.clone();
            loads.0.values_mut().for_each(|load| load.traffic_per_s = load.reads_per_s * (1_000_000 / CAPACITY as u32));
            !merges.plan(world.state.map(), &loads, world.now_s * 1_000).is_empty()
        };
        assert_eq!((0..30).any(proposes), is_merged);
    }
}
