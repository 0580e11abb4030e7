use super::*;
use crate::{
    Command, DeltaResult, Map, Phase, Reply, State,
    backups::{MarkKeyspace, Marking, Part, RestoreEnd},
    diagnosis,
    planner::members::tests::{arrive, cluster, create, liveness, settle},
    state::tests::changes_nothing,
};
use meridian_base::key::Epoch;
use std::collections::BTreeSet;

/// Five nodes and a keyspace with one partition of three replicas. Returns the partition, too.
fn whole() -> (State, Partition) {
    let mut state = cluster(&["a"; 5]);
    let keyspace = create(&mut state, 3, 1);
    arrive(&mut state);
    settle(&mut state, &liveness(1..=5, &[]));
    let partition = state.map().partitions_of(keyspace).next().expect("one").clone();
    (state, partition)
}

fn held(replica: Replica, last_term: u64, last_index: u64) -> SurveyReply {
    let applied = last_index.saturating_sub(1);
    let held =
        SurveyedReplica { replica: replica.id, last_term, last_index, applied, term: 9, bounds: 1, confirmed: false };
    SurveyReply { held: Some(held), silence_ms: BTreeMap::new() }
}

fn asked(partition: &Partition, survivor: Replica) -> RecoverPartition {
    let (last_term, last_index) = (4, 17);
    let (epoch, survivor) = (partition.epoch, survivor.id);
    RecoverPartition { partition: partition.id, epoch, survivor, last_term, last_index, term: 9, wall_ms: 5_000 }
}

fn why(refused: Result<Survivor, Refusal>) -> String {
    match refused {
        Err(Refusal::RecoverImpossible { why, .. }) => why,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_survivor_has_the_longest_log_or_is_on_the_chosen_node() {
    let (_, mut partition) = whole();
    // Five members of which two are left: no quorum.
    let extra = [(101, 4), (102, 5)].map(|(id, node)| Replica { id: ReplicaId(id), node: NodeId(node + 10) });
    partition.members.extend(extra);
    let [one, two, ..] = partition.members[..] else { panic!("{partition:?}") };
    let replies = |one_holds: (u64, u64), two_holds: (u64, u64)| {
        let holds = |replica: Replica, (term, index)| (replica.node, held(replica, term, index));
        BTreeMap::from([holds(one, one_holds), holds(two, two_holds)])
    };
    let chosen = |replies, from| choose_survivor(&partition, &replies, from, &[]).expect("two are left").survivor;
    assert_eq!(chosen(replies((4, 17), (4, 18)), None), two);
    assert_eq!(chosen(replies((5, 3), (4, 18)), None), one, "the later term counts more than the longer log");
    assert_eq!(chosen(replies((5, 3), (4, 18)), Some(two.node)), two);
    let elsewhere = why(choose_survivor(&partition, &replies((1, 1), (1, 1)), Some(NodeId(99)), &[]));
    assert!(elsewhere.contains("n99") && elsewhere.contains(&one.node.to_string()), "{elsewhere}");
    let mut late = replies((1, 1), (1, 1));
    late.get_mut(&one.node).and_then(|reply| reply.held.as_mut()).expect("held").term = 40;
    assert_eq!(choose_survivor(&partition, &late, None, &[]).expect("left").term, 40, "the latest of all terms");
}

#[test]
fn a_partition_that_may_have_a_quorum_or_has_no_replica_left_is_not_recovered() {
    let (_, partition) = whole();
    let [one, two, three] = partition.members[..] else { panic!("{partition:?}") };
    let alone = BTreeMap::from([(one.node, held(one, 1, 1))]);
    assert!(choose_survivor(&partition, &alone, None, &[]).is_ok());
    let two_answer = BTreeMap::from([(one.node, held(one, 1, 1)), (two.node, SurveyReply::default())]);
    assert!(
        why(choose_survivor(&partition, &two_answer, None, &[])).contains("2 of its 3 members"),
        "it may only be starting"
    );
    for (silence, has_quorum) in [(Some(SILENT_AFTER_MS - 1), true), (Some(SILENT_AFTER_MS), false), (None, false)] {
        // Another node hears from n3, though the survivor's node does not.
        let hears = SurveyReply { held: None, silence_ms: BTreeMap::from([(three.node, silence)]) };
        let mut replies = alone.clone();
        replies.insert(NodeId(77), hears);
        assert_eq!(choose_survivor(&partition, &replies, None, &[]).is_err(), has_quorum, "{silence:?}");
    }
    let mut leads = alone.clone();
    leads.get_mut(&one.node).and_then(|reply| reply.held.as_mut()).expect("held").confirmed = true;
    assert!(choose_survivor(&partition, &leads, None, &[]).is_err(), "a quorum has just confirmed it");
    assert!(why(choose_survivor(&partition, &BTreeMap::new(), None, &[])).contains("with its data directory"));
    let other = Replica { id: ReplicaId(99), ..one };
    let incarnation = BTreeMap::from([(one.node, held(other, 1, 1))]);
    assert!(choose_survivor(&partition, &incarnation, None, &[]).is_err(), "an older replica of the partition");
}

#[test]
fn neither_the_driver_nor_a_partition_whose_split_is_still_pending_is_recovered() {
    let (mut state, partition) = whole();
    let one = partition.members[0];
    let alone = BTreeMap::from([(one.node, held(one, 1, 1))]);
    let driver = state.map().driver().expect("there").clone();
    let recover = Command::RecoverPartition(asked(&driver, driver.members[0]));
    assert!(matches!(changes_nothing(&mut state, recover), Err(Refusal::RecoverImpossible { .. })));
    assert!(why(choose_survivor(&driver, &alone, None, &[])).contains("placement driver"));
    let at = Bytes::from_static(&[0, 0, 0, 0, 0, 0, 0, 9]);
    let split = Command::StartSplit { partition: partition.id, bounds: partition.epoch.bounds, at };
    state.apply(split).expect("the partition is stable");
    let splitting = state.map().partition(partition.id).expect("there").clone();
    assert!(why(choose_survivor(&splitting, &alone, None, &[])).contains("being split"));
    let recover = Command::RecoverPartition(asked(&splitting, one));
    assert!(matches!(changes_nothing(&mut state, recover), Err(Refusal::RecoverImpossible { .. })));
}

#[test]
fn a_recovered_partition_ignores_the_replicas_that_were_given_up() {
    let (mut state, before) = whole();
    let (id, survivor) = (before.id, before.members[1]);
    let recover = asked(&before, survivor);
    let Ok(Reply::Recovering { replica }) = state.apply(Command::RecoverPartition(recover.clone())) else {
        panic!("refused")
    };
    assert_eq!(state.map().check(), Ok(()));
    let fresh = Replica { id: replica, node: survivor.node };
    let now = state.map().partition(id).expect("there").clone();
    assert_eq!(now.replicas().collect::<Vec<_>>(), [fresh]);
    assert!(before.replicas().all(|old| old.id != fresh.id));
    assert_eq!(now.phase, Phase::Recovering(survivor.id, 9 + TERM_GAP));
    assert_eq!(now.epoch, Epoch { members: 17 + INDEX_GAP, ..before.epoch });
    assert!(!now.is_stable(), "it gets no further members before the new group has reported");
    let again = changes_nothing(&mut state, Command::RecoverPartition(recover.clone()));
    assert_eq!(again, Ok(Reply::Recovering { replica }), "an attempt without an answer is repeated");
    let stale = RecoverPartition { wall_ms: 6_000, ..recover };
    assert!(matches!(changes_nothing(&mut state, Command::RecoverPartition(stale)), Err(Refusal::StepOutdated { .. })));

    // The lost members of the old group come back, elect a leader, and it reports them.
    let old = Command::ReportMembers { partition: id, members_epoch: 900, members: before.members.clone() };
    assert_eq!(changes_nothing(&mut state, old.clone()), Ok(Reply::Reported { changed: false }));
    let begun = Command::ReportMembers { partition: id, members_epoch: now.epoch.members, members: vec![fresh] };
    assert_eq!(state.apply(begun.clone()), Ok(Reply::Reported { changed: true }));
    assert_eq!(changes_nothing(&mut state, begun), Ok(Reply::Reported { changed: false }));
    assert_eq!(changes_nothing(&mut state, old), Ok(Reply::Reported { changed: false }));
    settle(&mut state, &liveness(1..=5, &[]));
    let healed = state.map().partition(id).expect("there");
    assert_eq!((healed.phase, healed.members.len()), (Phase::Active, 3));
    assert!(healed.replicas().all(|replica| before.members.iter().all(|old| old.id != replica.id)));
}

#[test]
fn recoveries_are_stored_with_the_state() {
    let (mut state, before) = whole();
    let (id, survivor) = (before.id, before.members[0]);
    let whole = state.encode();
    assert_eq!(
        State::decode(&whole).expect("sound").encode(),
        whole,
        "without recoveries, the encoding has no list of them"
    );
    assert_eq!(state.recoveries_of(id), []);
    state.apply(Command::RecoverPartition(asked(&before, survivor))).expect("no quorum");
    let kept = State::decode(&state.encode()).expect("sound");
    assert_eq!(kept.encode(), state.encode());
    let [entry] = &kept.recoveries_of(id)[..] else { panic!("one") };
    assert_eq!((entry.wall_ms, entry.partition, entry.times), (5_000, id, 1));
    assert!(entry.what.contains(&format!("from {} on {} alone", survivor.id, survivor.node)), "{entry:?}");
    for lost in &before.members[1..] {
        assert!(entry.why.contains(&format!("{} on {}", lost.id, lost.node)), "{entry:?}");
    }
    assert!(entry.result.contains("up to 17 of term 4"), "{entry:?}");
    assert_eq!(kept.recoveries_of(DRIVER), []);
    let mut map = Map::default();
    assert_eq!(map.apply(state.map().full()), DeltaResult::Applied);
    let (nodes, leaders, nobody) = (BTreeMap::new(), BTreeMap::new(), BTreeSet::new());
    let facts = diagnosis::Facts { me: survivor.node, down_after_ms: 0, nodes, leaders };
    let view = diagnosis::View::new(&map, &facts, &nobody);
    let now = map.partition(id).expect("there");
    assert_eq!(diagnosis::state_of(&view, now), "recovering");
}

#[test]
fn survey_replies_can_be_read_again() {
    let (_, partition) = whole();
    let mut reply = held(partition.members[0], 3, 300);
    reply.silence_ms = BTreeMap::from([(NodeId(2), Some(300)), (NodeId(3), None)]);
    assert_eq!(SurveyReply::decode(&reply.encode()), Ok(reply.clone()));
    let replies = BTreeMap::from([(NodeId(1), reply)]);
    let silences = [1, 2, 3, 4].map(|node| silence_ms(&replies, NodeId(node)));
    assert_eq!(silences, [Some(0), Some(300), None, None]);
}

#[test]
fn all_is_lost_only_if_each_replica_is_silent_or_unreadable() {
    let (_, partition) = whole();
    let [one, two, _] = partition.members[..] else { panic!("{partition:?}") };
    let hears_two = SurveyReply { held: None, silence_ms: [(two.node, Some(5))].into() };
    for (reply, unreadable, is_lost) in [
        (SurveyReply::default(), vec![one.node], true),
        (SurveyReply::default(), vec![], false),
        (held(one, 1, 1), vec![one.node], false),
        (hears_two, vec![one.node], false),
    ] {
        assert_eq!(is_all_lost(&partition, &[(one.node, reply.clone())].into(), &unreadable), is_lost, "{reply:?}");
    }
}

#[test]
fn a_partition_that_begins_empty_stays_closed_until_an_earlier_backup_has_filled_it() {
    let (mut state, before) = whole();
    let node = before.members[0].node;
    let command = Command::BeginEmpty(BeginEmpty::new(state.map(), &before, node, 5_000));
    assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
    let answer = state.apply(command.clone());
    assert_eq!(changes_nothing(&mut state, command), answer, "an attempt without an answer is repeated");

    let mut state = State::decode(&state.encode()).unwrap();
    let name = state.map().keyspaces()[&before.keyspace].name.clone();
    let closed = |state: &State| {
        let all = state.map().partition_table().values();
        Vec::from_iter(all.filter(|one| state.map().is_closed(one)).map(|one| one.id))
    };
    for (saved_ms, lost) in [(6_000, vec![]), (4_000, vec![Part::default()]), (4_000, vec![])] {
        assert_eq!(closed(&state), [before.id]);
        let marking = Some(Marking::Restored(RestoreEnd { part: Part::default(), lost, saved_ms }));
        state.apply(Command::MarkKeyspace(MarkKeyspace { name: name.clone(), marking })).unwrap();
    }
    assert_eq!(closed(&state), []);
}

#[test]
fn a_partition_that_continues_from_an_old_copy_is_incomplete_but_open() {
    let (mut state, before) = whole();
    let asked = BeginEmpty::new(state.map(), &before, before.members[0].node, 5_000);
    let command = Command::BeginEmpty(BeginEmpty { has_old_copy: true, ..asked });

    assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
    let answer = state.apply(command.clone());
    assert_eq!(changes_nothing(&mut state, command), answer, "an attempt without an answer is repeated");

    let state = State::decode(&state.encode()).unwrap();
    let after = state.map().partition(before.id).unwrap();
    assert!(matches!(after.phase, Phase::Recovering(from, _) if from != after.members[0].id), "{after:?}");
    assert!(!state.map().is_closed(after));
    assert!(state.map().policies().incomplete.contains_key(&state.map().keyspaces()[&before.keyspace].name));
    assert!(state.recoveries_of(before.id)[0].what.contains("from an old copy"));
}

#[test]
fn the_upper_half_of_a_lost_partition_continues_from_an_old_copy_by_itself() {
    let (mut state, before) = whole();
    let at = Bytes::from_static(&[0, 0, 0, 0, 0, 0, 0, 9]);
    let asked = BeginEmpty::new(state.map(), &before, before.members[0].node, 5_000);
    let split_at = |at: &Bytes| {
        Command::BeginEmpty(BeginEmpty { has_old_copy: true, split_at: Some(at.clone()), ..asked.clone() })
    };
    assert!(changes_nothing(&mut state, split_at(&before.span.start)).is_err());

    let command = split_at(&at);
    assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
    let answer = state.apply(command.clone());
    assert_eq!(changes_nothing(&mut state, command), answer, "an attempt without an answer is repeated");

    let state = State::decode(&state.encode()).unwrap();
    let lower = state.map().partition(before.id).unwrap();
    let upper = state.map().locate(before.keyspace, &at).unwrap();
    assert_eq!(state.map().check(), Ok(()));
    assert_eq!((&lower.members, lower.phase, &lower.span.end), (&before.members, before.phase, &Some(at)));
    assert!(matches!(upper.phase, Phase::Recovering(..)) && upper.initial_span == upper.span, "{upper:?}");
    assert!(state.recoveries_of(lower.id).is_empty());
    assert!(state.recoveries_of(upper.id)[0].what.contains("from an old copy"));
}

/// Ends the pending change of a partition as a recovery does, and checks that the driver then accepts the recovery.
fn recover_in_change(mut state: State, id: PartitionId, is_absorbed: bool) -> State {
    let Settled { partition, commands } = Settled::of(state.map(), id, is_absorbed).expect("known");
    for command in commands {
        state.apply(command).expect("accepted");
    }
    assert_eq!(state.map().partition(id), Some(&partition));
    assert_eq!(state.map().check(), Ok(()));
    state.apply(Command::RecoverPartition(asked(&partition, partition.members[0]))).expect("no change is pending");
    state
}

/// A cluster whose partition is being split, with the ids of both halves.
fn splitting() -> (State, [PartitionId; 2]) {
    let (mut state, partition) = whole();
    let at = Bytes::from_static(&[0, 0, 0, 0, 0, 0, 0, 9]);
    let split = Command::StartSplit { partition: partition.id, bounds: partition.epoch.bounds, at };
    let Ok(Reply::Splitting { child }) = state.apply(split) else { panic!("refused") };
    (state, [partition.id, child])
}

#[test]
fn a_recovery_ends_a_split_or_merge_at_each_step() {
    let (mut state, pair @ [left, right]) = splitting();
    for id in pair {
        recover_in_change(state.clone(), id, false);
    }

    state.apply(Command::ReportSplit { partition: left, child: right }).expect("pending");
    let bounds = pair.map(|id| state.map().partition(id).expect("there").epoch.bounds);
    for step in [Command::StartMerge { pair, bounds }, Command::CancelMerge { pair }] {
        state.apply(step).expect("accepted");
        assert!(recover_in_change(state.clone(), left, true).map().partition(right).is_none());
        recover_in_change(recover_in_change(state.clone(), left, false), right, false);

        let sealed = Settled::of(state.map(), right, false).expect("known").partition;
        let refusal = why(choose_survivor(&sealed, &BTreeMap::new(), None, &[]));
        assert!(refusal.contains(&format!("`meridian partition recover {left}` first")), "{refusal}");
    }
}

#[test]
fn empty_replicas_of_a_child_make_no_quorum_and_the_rows_of_an_ancestor_are_preferred() {
    let (state, [_, id]) = splitting();
    let child = Settled::of(state.map(), id, false).expect("known").partition;
    let [one, two, three] = child.members[..] else { panic!("{child:?}") };
    let of_ancestor = |replica, index| {
        let reply = held(replica, 0, 0);
        SurveyReply { held: reply.held.map(|empty| empty.with_rows_of_ancestor(index)), ..reply }
    };
    let chosen = |replies: &BTreeMap<_, _>| {
        choose_survivor(&child, replies, None, &stranded(&child, true, replies)).map(|chosen| chosen.survivor)
    };

    let mut replies = BTreeMap::from([(one.node, held(one, 0, 0)), (two.node, held(two, 0, 0))]);
    assert!(is_all_lost(&child, &replies, &[]));
    replies.insert(two.node, of_ancestor(two, 5));
    assert!(!is_all_lost(&child, &replies, &[]));
    assert_eq!(chosen(&replies), Ok(two));
    replies.insert(three.node, of_ancestor(three, 6));
    assert_eq!(chosen(&replies), Ok(three));

    for has_rows in [held(one, 0, 1), SurveyReply::default()] {
        replies.insert(one.node, has_rows);
        assert!(chosen(&replies).is_err(), "the empty ones can elect it");
    }
}

#[test]
fn a_leader_that_lacks_a_change_of_the_map_is_recovered() {
    let (_, mut partition) = whole();
    let leader = partition.members[0];
    let leads = |applied| {
        let reply = held(leader, 1, 9);
        let held = reply.held.map(|held| SurveyedReplica { confirmed: true, applied, ..held });
        BTreeMap::from([(leader.node, SurveyReply { held, ..reply })])
    };
    assert_eq!(stranded(&partition, true, &leads(9)), []);

    partition.epoch.bounds += 1;
    assert_eq!(stranded(&partition, true, &leads(9)).len(), 3);
    assert_eq!(stranded(&partition, true, &leads(8)), [], "it may be about to apply the change");
    assert_eq!(stranded(&partition, false, &leads(9)), [], "it may be about to propose the change");
}
