use super::*;
use crate::{
    Command, Reply,
    planner::members::tests::{arrive, cluster, create},
    state::State,
};
use meridian_base::key::integer_key;

const MIB: u64 = 1 << 20;
const HOUR_MS: u64 = MERGE_AFTER_MS_DEFAULT;

/// A keyspace whose only partition was split twice, and one with three partitions that were never split.
fn world() -> (State, Vec<PartitionId>) {
    let mut state = cluster(&["a", "b", "c"]);
    let keyspace = create(&mut state, 3, 1);
    create(&mut state, 3, 3);
    arrive(&mut state);
    for at in [1 << 18, 3 << 18].map(integer_key) {
        let partition = state.map().locate(keyspace, &at).expect("a map has no gaps").clone();
        let (id, bounds) = (partition.id, partition.epoch.bounds);
        let started = state.apply(Command::StartSplit { partition: id, bounds, at }).expect("the partition is stable");
        let Reply::Splitting { child } = started else { panic!("{started:?}") };
        state.apply(Command::ReportSplit { partition: id, child }).expect("the split was started");
    }
    let ids = state.map().partitions_of(keyspace).map(|partition| partition.id).collect();
    (state, ids)
}

fn all_idle(state: &State) -> Loads {
    let load = PartitionLoad { bytes: MIB, reads_per_s: 1, ..PartitionLoad::default() };
    Loads(state.map().partitions().keys().map(|id| (*id, load)).collect())
}

fn pairs(proposals: &[MergeProposal]) -> Vec<[PartitionId; 2]> {
    proposals.iter().map(|proposal| [proposal.left, proposal.right]).collect()
}

#[test]
fn small_idle_neighbours_are_merged_after_an_hour_if_they_were_split() {
    let (state, ids) = world();
    assert_eq!(ids.len(), 3);
    let (mut merge_planner, loads) = (MergePlanner::new(Some(64 * MIB), HOUR_MS), all_idle(&state));
    assert_eq!(merge_planner.plan(state.map(), &loads, 7), []);
    assert_eq!(merge_planner.plan(state.map(), &loads, 7 + HOUR_MS - 1), []);
    let proposals = merge_planner.plan(state.map(), &loads, 7 + HOUR_MS);
    assert_eq!(pairs(&proposals), [[ids[0], ids[1]]], "the third one waits, and partitions that were never split stay");
    assert_eq!(proposals[0].why, "they hold 2097152 bytes together, and had few requests for 3600 s");
}

#[test]
fn busy_large_and_unreported_partitions_are_not_merged() {
    let (state, ids) = world();
    let hold = |loads: &dyn Fn(u64) -> Loads| {
        let mut merge_planner = MergePlanner::new(Some(64 * MIB), HOUR_MS);
        (0..=4).flat_map(|n| merge_planner.plan(state.map(), &loads(n), n * HOUR_MS / 2)).collect::<Vec<_>>()
    };
    let with = |load: Option<PartitionLoad>| {
        let mut loads = all_idle(&state);
        loads.0.remove(&ids[1]);
        loads.0.extend(load.map(|load| (ids[1], load)));
        loads
    };
    let idle = PartitionLoad { bytes: MIB, ..PartitionLoad::default() };
    assert_eq!(pairs(&hold(&|_| with(Some(idle))))[0], [ids[0], ids[1]]);
    assert_eq!(hold(&|_| with(None)), []);
    assert_eq!(hold(&|_| with(Some(PartitionLoad { writes_per_s: 11, ..idle }))), []);
    assert_eq!(hold(&|_| with(Some(PartitionLoad { reads_per_s: 30, traffic_per_s: 300_000, ..idle }))), []);
    assert_eq!(hold(&|_| with(Some(PartitionLoad { bytes: 16 * MIB, ..idle }))), [], "it would soon be split again");
    let now_and_then = |n: u64| with(Some(PartitionLoad { reads_per_s: if n % 2 == 1 { 9_000 } else { 0 }, ..idle }));
    assert_eq!(hold(&now_and_then), [], "not idle for the whole hour");
}

#[test]
fn scans_that_pass_through_do_not_keep_neighbours_apart() {
    let (state, ids) = world();
    let is_merged = |left: PartitionLoad, right: PartitionLoad| {
        let mut planner = MergePlanner::new(None, HOUR_MS);
        let loads = Loads([(ids[0], left), (ids[1], right)].into());
        planner.plan(state.map(), &loads, 0);
        !planner.plan(state.map(), &loads, HOUR_MS).is_empty()
    };

    let empty = PartitionLoad { reads_per_s: 20_000, ..PartitionLoad::default() };
    let head = PartitionLoad { bytes: MIB, rows: 900, writes_per_s: 5_000, traffic_per_s: 9_000_000, ..empty };
    let stragglers = PartitionLoad { bytes: 2_000, rows: 10, reads_per_s: 25, traffic_per_s: 85_000, ..empty };
    assert!(is_merged(empty, empty) && is_merged(empty, head) && is_merged(stragglers, stragglers));
    assert!(!is_merged(head, head) && !is_merged(stragglers, head));
}

#[test]
fn a_merge_waits_for_remembered_answers_to_end_and_no_longer() {
    let (state, ids) = world();
    let mut planner = MergePlanner::new(None, HOUR_MS);
    let mut loads = all_idle(&state);
    loads.0.values_mut().for_each(|load| load.answer_bytes = MERGE_BYTES_MAX);
    assert_eq!(planner.plan(state.map(), &loads, 0), []);
    assert_eq!(planner.plan(state.map(), &loads, HOUR_MS), []);
    assert_eq!(pairs(&planner.plan(state.map(), &all_idle(&state), HOUR_MS + 1)), [[ids[0], ids[1]]]);
}

#[test]
fn a_merge_that_keeps_failing_is_tried_less_often() {
    let (state, ids) = world();
    let mut planner = MergePlanner::new(None, 10);
    let mut loads = all_idle(&state);
    loads.0.remove(&ids[2]);
    let tried: Vec<u64> = (0..500).filter(|now_ms| !planner.plan(state.map(), &loads, *now_ms).is_empty()).collect();
    assert_eq!(tried, [10, 21, 42, 83, 164, 325, 486]);
}
