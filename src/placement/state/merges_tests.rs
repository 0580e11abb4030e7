use crate::{
    Command, CreateKeyspace, MergeTask, Refusal, Reply, SplitPoints, State, Step,
    planner::members::tests::arrive,
    state::tests::{changes_nothing, cluster},
};
use bytes::Bytes;
use meridian_base::key::{DRIVER, KeyKind, Layout, PartitionId, Span};
use std::collections::BTreeSet;

/// A state with a keyspace of three partitions on three nodes.
fn three() -> (State, [PartitionId; 3]) {
    let mut state = cluster(3);
    let create = CreateKeyspace {
        name: "x".to_owned(),
        kind: KeyKind::Bytes,
        layout: Layout::Ordered,
        replicas: 3,
        split_points: SplitPoints::At(vec![Bytes::from_static(b"g"), Bytes::from_static(b"n")]),
        avoid: BTreeSet::new(),
    };
    state.apply(Command::CreateKeyspace(create)).expect("new");
    let keyspace = state.map().keyspace_by_name("x").expect("made").id;
    let ids: Vec<PartitionId> = state.map().partitions_of(keyspace).map(|partition| partition.id).collect();
    arrive(&mut state);
    (state, ids.try_into().expect("three"))
}

fn merge(pair: [PartitionId; 2]) -> Command {
    Command::StartMerge { pair, bounds: [1, 1] }
}

fn tasks(state: &State, ids: [PartitionId; 3]) -> [Option<MergeTask>; 3] {
    ids.map(|id| state.map().partition(id).expect("there").merge.as_ref().map(|merge| merge.task))
}

const CHANGED: Result<Reply, Refusal> = Ok(Reply::Reported { changed: true });
const UNCHANGED: Result<Reply, Refusal> = Ok(Reply::Reported { changed: false });

#[test]
fn two_neighbours_are_merged() {
    let (mut state, ids @ [left, right, last]) = three();
    let pair = [left, right];
    let since = state.map().version() + 1;
    assert_eq!(state.apply(merge(pair)), Ok(Reply::Merging { map_version: since }));
    assert_eq!(state.map().check(), Ok(()));
    assert_eq!(tasks(&state, ids), [Some(MergeTask::Absorb), Some(MergeTask::Seal), None]);
    assert!(pair.iter().all(|id| !state.map().partition(*id).expect("there").is_stable()));
    assert_eq!(
        changes_nothing(&mut state, merge(pair)),
        Ok(Reply::Merging { map_version: since }),
        "a repeated command changes nothing"
    );
    let overlapping = Command::StartMerge { pair: [right, last], bounds: [1, 1] };
    assert!(matches!(changes_nothing(&mut state, overlapping), Err(Refusal::StepOutdated { .. })));
    let early = Command::ReportMergeCancelled { pair, bounds: 2 };
    assert_eq!(changes_nothing(&mut state, early), UNCHANGED, "the merge was not cancelled");
    assert_eq!(State::decode(&state.encode()).expect("sound").encode(), state.encode());

    let before = state.map().partition(left).expect("there").clone();
    for bounds in [1, 3] {
        assert_eq!(
            changes_nothing(&mut state, Command::ReportMerge { pair, bounds }),
            UNCHANGED,
            "a report of another merge"
        );
    }
    let done = Command::ReportMerge { pair, bounds: 2 };
    assert_eq!(state.apply(done.clone()), CHANGED);
    let whole = state.map().partition(left).expect("there");
    assert_eq!(whole.span, Span::new(Bytes::new(), Some(Bytes::from_static(b"n"))));
    assert_eq!((whole.epoch.bounds, &whole.members, &whole.initial_span), (2, &before.members, &before.initial_span));
    assert!(whole.is_stable() && state.map().partition(right).is_none());
    assert_eq!(state.map().check(), Ok(()));
    assert_eq!(changes_nothing(&mut state, done), UNCHANGED, "a repeated report");
    let delta = state.delta_since(since).expect("known");
    assert_eq!((delta.partitions.len(), delta.partitions_removed), (1, vec![right]));
    let next = Command::StartMerge { pair: [left, last], bounds: [2, 1] };
    assert!(matches!(state.apply(next), Ok(Reply::Merging { .. })));
}

#[test]
fn a_cancelled_merge_ends_as_the_log_decides() {
    for absorbed in [false, true] {
        let (mut state, ids @ [left, right, _]) = three();
        let pair = [left, right];
        assert_eq!(changes_nothing(&mut state, Command::CancelMerge { pair }), UNCHANGED, "nothing to cancel");
        state.apply(merge(pair)).expect("neighbours");
        assert_eq!(state.apply(Command::CancelMerge { pair }), CHANGED);
        assert_eq!(state.map().check(), Ok(()));
        assert_eq!(tasks(&state, ids), [Some(MergeTask::Fence), Some(MergeTask::Seal), None]);
        assert_eq!(changes_nothing(&mut state, Command::CancelMerge { pair }), UNCHANGED);
        assert!(matches!(changes_nothing(&mut state, merge(pair)), Err(Refusal::StepOutdated { .. })));
        if absorbed {
            assert_eq!(
                state.apply(Command::ReportMerge { pair, bounds: 2 }),
                CHANGED,
                "it was decided before the fence"
            );
            assert!(state.map().partition(right).is_none());
        } else {
            assert_eq!(state.apply(Command::ReportMergeCancelled { pair, bounds: 2 }), CHANGED);
            assert_eq!(tasks(&state, ids), [None; 3]);
            assert!(pair.iter().all(|id| state.map().partition(*id).expect("there").is_stable()));
            // Late reports of this merge do not end the next one.
            let again = Command::StartMerge { pair, bounds: [2, 1] };
            assert!(matches!(state.apply(again), Ok(Reply::Merging { .. })));
            for late in [Command::ReportMerge { pair, bounds: 2 }, Command::ReportMergeCancelled { pair, bounds: 2 }] {
                assert_eq!(changes_nothing(&mut state, late), UNCHANGED);
            }
        }
        assert_eq!(state.map().check(), Ok(()));
    }
}

#[test]
fn impossible_merges_are_refused() {
    let (mut state, [left, right, last]) = three();
    let default = state.map().keyspace_by_name("default").expect("it always exists").id;
    let elsewhere = state.map().partitions_of(default).next().expect("one").id;
    for pair in [[left, last], [right, left], [left, left], [DRIVER, left], [last, DRIVER], [last, elsewhere]] {
        let refused = changes_nothing(&mut state, merge(pair));
        assert!(matches!(refused, Err(Refusal::MergeImpossible { .. })), "{pair:?}: {refused:?}");
    }
    let unknown = [left, PartitionId(99)];
    assert_eq!(changes_nothing(&mut state, merge(unknown)), Err(Refusal::PartitionUnknown(PartitionId(99))));
    for bounds in [[2, 1], [1, 2]] {
        let late = Command::StartMerge { pair: [left, right], bounds };
        assert!(matches!(changes_nothing(&mut state, late), Err(Refusal::StepOutdated { .. })));
    }
    state
        .apply(Command::StartSplit { partition: right, bounds: 1, at: Bytes::from_static(b"k") })
        .expect("the partition is stable");
    let refused = changes_nothing(&mut state, merge([left, right]));
    assert!(matches!(refused, Err(Refusal::StepOutdated { partition, .. }) if partition == right));
}

#[test]
fn members_and_bounds_do_not_change_during_a_merge() {
    let (mut state, [left, right, _]) = three();
    state.apply(merge([left, right])).expect("neighbours");
    for (partition, at) in [(left, &b"c"[..]), (right, b"k")] {
        let known = state.map().partition(partition).expect("there");
        let nodes = known.members.iter().take(2).map(|replica| replica.node).collect();
        let step = Command::Step(Step::SetTarget { partition, epoch: known.epoch, nodes });
        assert!(matches!(changes_nothing(&mut state, step), Err(Refusal::StepOutdated { .. })));
        let split = Command::StartSplit { partition, bounds: 1, at: Bytes::copy_from_slice(at) };
        assert!(matches!(changes_nothing(&mut state, split), Err(Refusal::StepOutdated { .. })));
    }
}

#[test]
fn a_keyspace_can_be_dropped_during_a_merge() {
    let (mut state, [left, right, _]) = three();
    state.apply(merge([left, right])).expect("neighbours");
    state.apply(Command::DropKeyspace { name: "x".to_owned() }).expect("dropped");
    let done = Command::ReportMerge { pair: [left, right], bounds: 2 };
    assert_eq!(changes_nothing(&mut state, done), Err(Refusal::PartitionUnknown(left)));
}

#[test]
fn a_map_in_which_only_one_neighbour_knows_of_a_merge_is_invalid() {
    let (mut state, [left, right, _]) = three();
    let unaware = state.map().partition(right).unwrap().clone();
    state.apply(merge([left, right])).unwrap();

    let mut map = state.map().clone();
    map.put_partitions(vec![unaware]);
    assert!(format!("{:?}", map.check().unwrap_err()).contains("does not fit"));
}
