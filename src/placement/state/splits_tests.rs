use crate::{
    Command, CreateKeyspace, Refusal, Reply, SplitPoints, State, Step,
    planner::members::tests::arrive,
    state::tests::{changes_nothing, cluster},
};
use bytes::Bytes;
use meridian_base::key::{DRIVER, KeyKind, Layout, PartitionId, SEED_INDEX};
use std::collections::BTreeSet;

/// A state with a keyspace of one partition on three nodes.
fn whole() -> (State, PartitionId) {
    let mut state = cluster(3);
    let create = CreateKeyspace {
        name: "x".to_owned(),
        kind: KeyKind::Bytes,
        layout: Layout::Ordered,
        replicas: 3,
        split_points: SplitPoints::Even(1),
        avoid: BTreeSet::new(),
    };
    state.apply(Command::CreateKeyspace(create)).expect("new");
    let keyspace = state.map().keyspace_by_name("x").expect("made").id;
    let id = state.map().partitions_of(keyspace).next().expect("one").id;
    arrive(&mut state);
    (state, id)
}

fn start_split(partition: PartitionId, at: &'static [u8]) -> Command {
    Command::StartSplit { partition, bounds: 1, at: Bytes::from_static(at) }
}

fn split(state: &mut State, id: PartitionId, at: &'static [u8]) -> PartitionId {
    match state.apply(start_split(id, at)) {
        Ok(Reply::Splitting { child }) => child,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_split_is_started_and_then_reported() {
    let (mut state, id) = whole();
    let before = state.map().partition(id).expect("there").clone();
    let child = split(&mut state, id, b"m");
    assert_eq!(state.map().check(), Ok(()));
    assert!(state.map().partition(child).is_none(), "clients are not sent there yet");
    assert!(!state.map().partition(id).expect("there").is_stable());
    let again = changes_nothing(&mut state, start_split(id, b"m"));
    assert_eq!(again, Ok(Reply::Splitting { child }), "a repeated command changes nothing");
    assert!(matches!(changes_nothing(&mut state, start_split(id, b"n")), Err(Refusal::StepOutdated { .. })));
    let decoded = State::decode(&state.encode()).expect("sound");
    assert_eq!(decoded.encode(), state.encode());

    let done = Command::ReportSplit { partition: id, child };
    assert_eq!(state.apply(done.clone()), Ok(Reply::Splitting { child }));
    let (left, right) = (state.map().partition(id).expect("there"), state.map().partition(child).expect("reported"));
    assert_eq!((left.span.end.as_deref(), &*right.span.start, &right.span.end), (Some(&b"m"[..]), &b"m"[..], &None));
    assert_eq!((left.epoch.bounds, right.epoch.bounds, right.epoch.members), (2, 2, SEED_INDEX));
    assert_eq!((&left.members, &left.initial_span), (&before.members, &before.initial_span));
    let nodes = |p: &crate::Partition| p.members.iter().map(|replica| replica.node).collect::<Vec<_>>();
    assert_eq!(nodes(left), nodes(right));
    assert!(left.is_stable() && right.is_stable());
    assert_eq!(state.map().check(), Ok(()));
    assert_eq!(changes_nothing(&mut state, done), Ok(Reply::Splitting { child }));
}

#[test]
fn impossible_splits_are_refused() {
    let (mut state, id) = whole();
    for (partition, at) in [(DRIVER, &b"m"[..]), (id, b"")] {
        let command = Command::StartSplit { partition, bounds: 1, at: Bytes::copy_from_slice(at) };
        assert!(matches!(changes_nothing(&mut state, command), Err(Refusal::SplitImpossible { .. })));
    }
    let late = Command::StartSplit { partition: id, bounds: 2, at: Bytes::from_static(b"m") };
    assert!(matches!(changes_nothing(&mut state, late), Err(Refusal::StepOutdated { .. })));
    let unknown = Command::ReportSplit { partition: id, child: PartitionId(99) };
    assert!(matches!(changes_nothing(&mut state, unknown), Err(Refusal::StepOutdated { .. })));
}

#[test]
fn members_do_not_change_during_a_split() {
    let (mut state, id) = whole();
    split(&mut state, id, b"m");
    let partition = state.map().partition(id).expect("there");
    let nodes = partition.members.iter().take(2).map(|replica| replica.node).collect();
    let step = Command::Step(Step::SetTarget { partition: id, epoch: partition.epoch, nodes });
    assert!(matches!(changes_nothing(&mut state, step), Err(Refusal::StepOutdated { .. })));
}

#[test]
fn a_keyspace_can_be_dropped_during_a_split() {
    let (mut state, id) = whole();
    let child = split(&mut state, id, b"m");
    state.apply(Command::DropKeyspace { name: "x".to_owned() }).expect("dropped");
    let done = Command::ReportSplit { partition: id, child };
    assert_eq!(changes_nothing(&mut state, done), Err(Refusal::PartitionUnknown(id)));
}
