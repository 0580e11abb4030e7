use super::*;
use crate::{
    Command, CreateKeyspace, Reply, SplitPoints,
    command::Step,
    load::PartitionLoad,
    planner::{
        MergePlanner, SplitPlanner,
        members::tests::{arrive, cluster, create, liveness, process},
    },
    state::State,
};
use meridian_base::key::{KeyKind, KeyspaceId, NodeId, PartitionId, integer_key, integer_of_key};
use std::collections::BTreeSet;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// Ten million rows of 16 + 128 bytes.
const TEN_MILLION_ROWS: u64 = 1_373 * MIB;
const MERGE_AFTER_MS: u64 = 10_000;

/// How the rows of a keyspace grow.
#[derive(Clone, Copy)]
enum Growth {
    /// Rows are added everywhere.
    Even,
    /// Each new row comes after all others.
    InOrder,
}

/// The memory limit of a node that splits at [`LARGE_BYTES_MIN`].
const SMALL_MEMORY: u64 = 8 * GIB;

/// The nodes from 1 on are alive, and have told this limit.
fn small_nodes(count: u64) -> Liveness {
    let memory_limits = (1..=count).map(|id| (NodeId(id), SMALL_MEMORY)).collect();
    Liveness { memory_limits, ..liveness(1..=count, &[]) }
}

/// A cluster with one keyspace, whose planners run once a second.
struct World {
    state: State,
    keyspace: KeyspaceId,
    nodes: u64,
    loads: Loads,
    splits: SplitPlanner,
    merges: MergePlanner,
    now_ms: u64,
    /// The memory limits of the nodes from 1 on.
    memory: Vec<u64>,
}

impl World {
    fn new(nodes: u64, replicas: u32) -> Self {
        let mut state = cluster(&vec!["a"; nodes as usize]);
        let keyspace = create(&mut state, replicas, 1);
        arrive(&mut state);
        let loads = Loads(state.map().partitions().keys().map(|id| (*id, PartitionLoad::default())).collect());
        let (splits, merges) = (SplitPlanner::new(None), MergePlanner::new(None, MERGE_AFTER_MS));
        Self { state, keyspace, nodes, loads, splits, merges, now_ms: 0, memory: vec![SMALL_MEMORY; nodes as usize] }
    }

    /// Three nodes that have all rows.
    fn with_memory(limit: u64) -> Self {
        Self { memory: vec![limit; 3], ..Self::new(3, 3) }
    }

    fn liveness(&self) -> Liveness {
        let memory_limits = (1..).map(NodeId).zip(self.memory.iter().copied()).collect();
        Liveness { memory_limits, ..liveness(1..=self.nodes, &[]) }
    }

    fn ids(&self) -> Vec<PartitionId> {
        self.state.map().partitions_of(self.keyspace).map(|partition| partition.id).collect()
    }

    /// Bytes of the partitions, in key order.
    fn sizes(&self) -> Vec<u64> {
        self.ids().iter().map(|id| self.loads.of(*id).bytes).collect()
    }

    /// Lets a second pass. Returns how many partitions were split in it.
    fn pass(&mut self) -> usize {
        self.now_ms += 1_000;
        let alive = self.liveness();
        let proposals = self.splits.plan(self.state.map(), &alive, &self.loads, self.now_ms);
        for proposal in &proposals {
            let partition = self.state.map().partition(proposal.partition).expect("it is in the map").clone();
            let (id, bounds) = (partition.id, partition.epoch.bounds);
            let start = integer_of_key(&partition.span.start).unwrap_or(0);
            let end = partition.span.end.as_ref().and_then(|end| integer_of_key(end)).unwrap_or(1 << 20);
            let at = integer_key(start + 1_024.min((end - start) / 2));
            let started = self.state.apply(Command::StartSplit { partition: id, bounds, at });
            let Ok(Reply::Splitting { child }) = started else { panic!("{started:?}") };
            self.state.apply(Command::ReportSplit { partition: id, child }).expect("the split was started");
            self.loads.split(id, child);
            self.splits.split_done(id, child, self.now_ms);
        }
        proposals.len()
    }

    /// Adds rows until the keyspace has this many bytes.
    fn grow(&mut self, to: u64, growth: Growth) {
        let mut total: u64 = self.sizes().iter().sum();
        while total < to {
            let (ids, step) = (self.ids(), (8 * MIB).min(to - total));
            match growth {
                Growth::Even => {
                    for id in &ids {
                        let load = self.loads.0.get_mut(id).expect("it has reported");
                        load.bytes += (step * load.bytes).checked_div(total).unwrap_or(step);
                    }
                }
                Growth::InOrder => {
                    let last = ids.last().expect("a keyspace has partitions");
                    self.loads.0.get_mut(last).expect("it has reported").bytes += step;
                }
            }
            total += step;
            self.pass();
            assert_eq!(self.merges.plan(self.state.map(), &self.loads, self.now_ms), [], "what was split stays split");
        }
        self.settle();
    }

    /// Waits until no partition has been split for a while. Returns how many were split.
    fn settle(&mut self) -> usize {
        let (mut splits, mut quiet) = (0, 0);
        while quiet < 20 {
            let more = self.pass();
            (splits, quiet) = (splits + more, if more == 0 { quiet + 1 } else { 0 });
            assert!(splits < 1_000, "the planner does not come to an end");
        }
        splits
    }
}

#[test]
fn a_cluster_has_one_or_two_partitions_per_node_unless_all_nodes_have_all_rows() {
    let cases = [
        (1, 1, Growth::Even, 1..=2),
        (3, 3, Growth::Even, 2..=2),
        (3, 3, Growth::InOrder, 2..=2),
        (10, 3, Growth::Even, 10..=20),
        (10, 3, Growth::InOrder, 10..=30),
    ];
    for (nodes, replicas, growth, expected) in cases {
        let mut world = World::new(nodes, replicas);
        world.grow(AUTO_BYTES_MIN - MIB, growth);
        assert_eq!(world.sizes().len(), 1, "a small keyspace is not split");
        world.grow(TEN_MILLION_ROWS, growth);
        let sizes = world.sizes();
        assert!(expected.contains(&sizes.len()), "{nodes} nodes, {replicas} replicas: {sizes:?}");
        assert!(sizes.iter().all(|bytes| *bytes < LARGE_BYTES_MIN), "{sizes:?}");
    }
}

#[test]
fn no_partition_has_more_than_half_of_what_a_node_holds_if_nodes_hold_different_ones() {
    for (nodes, replicas) in [(3, 1), (5, 3), (10, 1), (10, 3)] {
        let mut world = World::new(nodes, replicas);
        world.grow(TEN_MILLION_ROWS, Growth::InOrder);
        let (sizes, held) = (world.sizes(), TEN_MILLION_ROWS * u64::from(replicas) / nodes);
        let largest = *sizes.iter().max().expect("there are partitions");
        assert!(largest <= AUTO_BYTES_MIN.max(held / 2 + MIB), "{nodes} nodes, {replicas} replicas: {sizes:?}");
    }
}

#[test]
fn nodes_that_join_get_partitions_to_lead_and_nodes_that_leave_change_nothing() {
    let mut world = World::new(3, 3);
    world.grow(TEN_MILLION_ROWS, Growth::Even);
    let few = world.sizes().len();
    for id in 4..=10 {
        world.state.apply(Command::RegisterNode(process(id, "a"))).expect("a new node");
    }
    world.nodes = 10;
    world.settle();
    let many = world.sizes().len();
    assert!(few <= 6 && (10..=20).contains(&many), "{few}, then {many}");
    for nodes in [5, 10, 3, 10] {
        world.nodes = nodes;
        assert_eq!(world.settle(), 0, "{nodes} nodes");
    }
}

#[test]
fn partitions_that_shrink_and_are_merged_are_not_split_again() {
    let mut world = World::new(3, 3);
    world.grow(TEN_MILLION_ROWS, Growth::Even);
    for share in [2, 10, 100] {
        world.loads.0.values_mut().for_each(|load| load.bytes /= share);
        assert_eq!(world.settle(), 0);
    }
    let mut merged = Vec::new();
    for after_ms in [0, MERGE_AFTER_MS] {
        merged = world.merges.plan(world.state.map(), &world.loads, world.now_ms + after_ms);
    }
    assert!(!merged.is_empty(), "{:?}", world.sizes());
    for merge in merged {
        let bytes = world.loads.of(merge.left).bytes + world.loads.of(merge.right).bytes;
        assert!(bytes * 8 <= AUTO_BYTES_MIN, "{bytes} bytes");
    }
}

#[test]
fn a_new_leader_that_does_not_know_all_sizes_splits_nothing() {
    for (nodes, replicas) in [(3, 3), (10, 3)] {
        let mut world = World::new(nodes, replicas);
        world.grow(TEN_MILLION_ROWS, Growth::Even);
        let all = std::mem::take(&mut world.loads);
        world.splits = SplitPlanner::new(None);
        for (id, load) in all.0 {
            world.loads.0.insert(id, load);
            assert_eq!(world.pass(), 0, "{:?}", world.loads);
        }
    }
}

#[test]
fn large_partitions_are_split_one_after_the_other() {
    for (layout, size) in [(Layout::Ordered, LARGE_BYTES_MIN), (Layout::Hashed, HASHED_BYTES_MAX)] {
        let mut state = cluster(&["a"; 3]);
        let create = CreateKeyspace {
            name: "large".to_owned(),
            kind: KeyKind::Bytes,
            layout,
            replicas: 3,
            split_points: if layout == Layout::Hashed {
                SplitPoints::Even(4)
            } else {
                SplitPoints::At(["a", "b", "c"].map(Into::into).to_vec())
            },
            avoid: BTreeSet::new(),
        };
        state.apply(Command::CreateKeyspace(create)).expect("a new keyspace");
        arrive(&mut state);
        let split = |bytes: u64| {
            let load = PartitionLoad { bytes, ..PartitionLoad::default() };
            let loads = Loads(state.map().partitions().keys().map(|id| (*id, load)).collect());
            SplitPlanner::new(None).plan(state.map(), &small_nodes(3), &loads, 0).len()
        };
        assert_eq!((split(size - 1), split(size)), (0, 1), "{layout:?}");
    }
}

#[test]
fn the_reason_names_the_size_and_where_it_comes_from() {
    let mut world = World::new(4, 3);
    let id = world.ids()[0];
    let mut why = |nodes: u64, bytes: u64| {
        world.loads.0.insert(id, PartitionLoad { bytes, ..PartitionLoad::default() });
        let planned = SplitPlanner::new(None).plan(world.state.map(), &small_nodes(nodes), &world.loads, 0);
        planned.first().map(|proposal| proposal.why.clone())
    };
    let expected = "it holds 70000000 bytes, and the limit is 67108864, because there are fewer partitions than nodes";
    assert_eq!(why(4, 70_000_000).as_deref(), Some(expected));
    assert_eq!(why(3, 70_000_000), None, "each node has a replica already");
    assert_eq!(
        why(1, 1 << 30).as_deref(),
        Some("it holds 1073741824 bytes, and the limit is 1073741824"),
        "the size for small nodes"
    );
}

#[test]
fn the_size_follows_the_memory_of_the_nodes() {
    // A full node of 64 GiB has about 36 GiB of keys and values.
    let cases = [
        (51, 36, Growth::Even, 8),
        (51, 36, Growth::InOrder, 14),
        (6, 3, Growth::Even, 4),
        (0, 3, Growth::Even, 4),
        (800, 7, Growth::Even, 2),
    ];
    for (limit_gib, rows_gib, growth, expected) in cases {
        let mut world = World::with_memory(limit_gib * GIB);
        world.grow(rows_gib * GIB, growth);
        assert_eq!(world.sizes().len(), expected, "{limit_gib} GiB: {:?}", world.sizes());

        world.memory.clear();
        assert_eq!(world.settle(), 0, "a new leader has heard of no node yet");
    }
}

#[test]
fn a_partition_is_split_before_it_moves_to_a_small_node() {
    let mut world = World::with_memory(51 * GIB);
    world.grow(36 * GIB, Growth::Even);
    world.state.apply(Command::RegisterNode(process(4, "a"))).unwrap();
    world.nodes = 4;
    let waits = |world: &World, nodes: [u64; 3], later_ms: u64| {
        let map = world.state.map();
        let partition = world.ids()[0];
        let epoch = map.partition(partition).unwrap().epoch;
        let step = Step::SetTarget { partition, epoch, nodes: nodes.map(NodeId).to_vec() };
        world.splits.must_split_before(&step, map, &world.liveness(), &world.loads, world.now_ms + later_ms)
    };

    world.memory.push(51 * GIB);
    assert!(!waits(&world, [1, 2, 4], 0));
    world.memory[3] = 12 * GIB;
    assert!(waits(&world, [1, 2, 4], 0) && !waits(&world, [3, 2, 1], 0));
    world.splits.plan(world.state.map(), &world.liveness(), &world.loads, world.now_ms);
    assert!(!waits(&world, [1, 2, 4], 600_000), "a split that fails keeps no repair waiting for ever");

    assert_eq!(world.settle(), 24);
    assert!(!waits(&world, [1, 2, 4], 0));
}

#[test]
fn a_hashed_keyspace_is_split_early_until_each_large_node_has_eight_partitions() {
    for (limit_gib, partitions, expected) in [(50, 7, HASHED_BYTES_MAX), (50, 8, 5 * GIB), (8, 8, HASHED_BYTES_MAX)] {
        let mut world = World::with_memory(limit_gib * GIB);
        let create = CreateKeyspace {
            name: "hashed".to_owned(),
            kind: KeyKind::Bytes,
            layout: Layout::Hashed,
            replicas: 3,
            split_points: SplitPoints::Even(partitions),
            avoid: BTreeSet::new(),
        };
        world.state.apply(Command::CreateKeyspace(create)).unwrap();

        let map = world.state.map();
        let first = map.partitions_of(map.keyspace_by_name("hashed").unwrap().id).next().unwrap();
        assert_eq!(ClusterSize::new(map, &world.liveness(), &world.loads, 3).limit(first).0, expected);
    }
}
