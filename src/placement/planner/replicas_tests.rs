//! A user changes the number of replicas of a keyspace.

use super::{
    tests::{arrive, cluster, create, liveness, perform, settle},
    *,
};
use crate::{
    Answer, Balancer, Command, CreateKeyspace, Health, LEASES_KEYSPACE, Loads, Refusal, Reply, SplitPoints, assess,
    planner::balancer::HOLD_MS, planner::etcd::tests::with_store, policies::Dropped,
};
use meridian_base::key::{KeyKind, KeyspaceId, Layout, hex};

/// Nodes in these zones, all alive, and a keyspace.
fn with_keyspace(zones: &[&str], replicas: u32, partitions: u32) -> (State, KeyspaceId, Liveness) {
    let (mut state, alive) = (cluster(zones), liveness(1..=zones.len() as u64, &[]));
    let keyspace = create(&mut state, replicas, partitions);
    arrive(&mut state);
    settle(&mut state, &alive);
    (state, keyspace, alive)
}

fn ask(state: &mut State, keyspace: KeyspaceId, replicas: u32) -> Answer {
    state.apply(Command::SetReplicas { keyspace, replicas })
}

/// The nodes of the members of each partition.
fn members(state: &State, keyspace: KeyspaceId) -> Vec<BTreeSet<u64>> {
    let nodes = |partition: &Partition| partition.members.iter().map(|replica| replica.node.0).collect();
    state.map().partitions_of(keyspace).map(nodes).collect()
}

fn first(state: &State, keyspace: KeyspaceId) -> Partition {
    state.map().partitions_of(keyspace).next().unwrap().clone()
}

/// Performs the next plan. The groups do not follow yet.
fn begin(state: &mut State, liveness: &Liveness) {
    let decisions = plan_members(state, liveness);
    perform(state, &decisions);
}

#[test]
fn every_number_is_reached_from_every_other() {
    for (from, to) in (1..=6).flat_map(|from| (1..=6).map(move |to| (from, to))) {
        let (mut state, keyspace, alive) = with_keyspace(&["a", "a", "b", "b", "c", "c"], from, 12);
        assert_eq!(ask(&mut state, keyspace, to), Ok(Reply::Reported { changed: from != to }));
        settle(&mut state, &alive);
        for nodes in members(&state, keyspace) {
            let zones: BTreeSet<u64> = nodes.iter().map(|node| (node - 1) / 2).collect();
            assert_eq!((nodes.len(), zones.len()), (to as usize, to.min(3) as usize), "{from} to {to}: {nodes:?}");
        }
    }
}

#[test]
fn leaders_stay_and_the_nodes_lose_equally_many_replicas() {
    let (mut state, keyspace, alive) = with_keyspace(&["a"; 5], 5, 40);
    let leaders = |state: &State| state.map().partitions_of(keyspace).map(|one| one.members[0]).collect::<Vec<_>>();
    let before = leaders(&state);
    ask(&mut state, keyspace, 3).unwrap();
    settle(&mut state, &alive);
    assert_eq!(leaders(&state), before);
    for node in 1..=5 {
        let held = members(&state, keyspace).iter().filter(|nodes| nodes.contains(&node)).count();
        assert!((22..=26).contains(&held), "n{node} has {held}");
    }
}

#[test]
fn dead_lagging_draining_and_full_members_go_first() {
    let (mut state, keyspace, _) = with_keyspace(&["a"; 7], 7, 1);
    let mut known = liveness(2..=7, &[1]);
    known.behind.insert(first(&state, keyspace).id, [NodeId(2)].into());
    state.apply(Command::SetStanding { node: NodeId(3), standing: Standing::Draining }).unwrap();
    known.full.insert(NodeId(4));
    for gone in 1..=4 {
        ask(&mut state, keyspace, 7 - gone as u32).unwrap();
        settle(&mut state, &known);
        assert_eq!(members(&state, keyspace), [(gone + 1..=7).collect()]);
    }
}

#[test]
fn no_member_is_removed_without_a_quorum_before_and_after() {
    let (mut state, keyspace, mut lagging) = with_keyspace(&["a"; 3], 3, 1);
    ask(&mut state, keyspace, 2).unwrap();
    lagging.behind.insert(first(&state, keyspace).id, [NodeId(2), NodeId(3)].into());
    assert_eq!(plan_members(&state, &lagging), []);
    assert_eq!(plan_members(&state, &liveness([1], &[2, 3])), []);
}

#[test]
fn another_member_stays_if_the_chosen_one_dies() {
    let (mut state, keyspace, mut known) = with_keyspace(&["a"; 3], 3, 1);
    ask(&mut state, keyspace, 1).unwrap();
    begin(&mut state, &known);
    let Partition { id, epoch, target: chosen, members: all, .. } = first(&state, keyspace);
    let cancel = Step::SetTarget { partition: id, epoch, nodes: nodes_of(&all) };
    assert!(state.apply(Command::Step(cancel)).is_err(), "it could be split while an old leader removes members");
    known.health.insert(chosen[0].node, Health::Silent { for_ms: 3_000 });
    begin(&mut state, &known);
    let now = first(&state, keyspace);
    assert!(now.target.len() == 1 && now.target != chosen && plan_members(&state, &known).is_empty(), "{now:?}");
    // The group had followed the first choice already.
    let report = Command::ReportMembers { partition: id, members_epoch: epoch.members + 1, members: chosen.clone() };
    state.apply(report).unwrap();
    assert!(first(&state, keyspace).is_stable() && first(&state, keyspace).members == chosen);
}

#[test]
fn a_member_that_is_to_stay_alone_is_not_drained() {
    let (mut state, keyspace, alive) = with_keyspace(&["a"; 3], 3, 1);
    ask(&mut state, keyspace, 1).unwrap();
    begin(&mut state, &alive);
    let Partition { target, members, .. } = first(&state, keyspace);
    let facts = crate::standing::tests::alive(&[1, 2, 3]);
    for member in members {
        let refused = assess(state.map(), member.node, Standing::Draining, &facts, |_| false).refused;
        assert_eq!(refused.len(), usize::from(target.contains(&member)), "{refused:?}");
    }
}

#[test]
fn full_nodes_get_no_further_replicas_until_they_have_room() {
    let (mut state, keyspace, mut known) = with_keyspace(&["a"; 4], 1, 8);
    let before = members(&state, keyspace);
    known.full.insert(NodeId(4));
    ask(&mut state, keyspace, 4).unwrap();
    settle(&mut state, &known);
    let expected: Vec<BTreeSet<u64>> = before.iter().map(|nodes| nodes | &BTreeSet::from([1, 2, 3])).collect();
    assert_eq!(members(&state, keyspace), expected);
    let summary = known.summary();
    known.full.clear();
    assert_ne!(known.summary(), summary, "the leader of the driver plans again");
    settle(&mut state, &known);
    assert!(members(&state, keyspace).iter().all(|nodes| nodes.len() == 4));
}

#[test]
fn lowering_cancels_replicas_that_are_still_being_added() {
    let (mut state, keyspace, alive) = with_keyspace(&["a"; 5], 3, 1);
    for replicas in [5, 3] {
        ask(&mut state, keyspace, replicas).unwrap();
        begin(&mut state, &alive);
    }
    let now = first(&state, keyspace);
    assert_eq!((&now.target, now.cancelled.len()), (&now.members, 2));
}

#[test]
fn a_split_ends_first_and_both_parts_follow() {
    let (mut state, keyspace, alive) = with_keyspace(&["a"; 3], 3, 1);
    let (partition, at) = (first(&state, keyspace).id, meridian_base::key::integer_key(7));
    let Ok(Reply::Splitting { child }) = state.apply(Command::StartSplit { partition, bounds: 1, at }) else {
        panic!()
    };
    ask(&mut state, keyspace, 1).unwrap();
    assert_eq!(plan_members(&state, &alive), []);
    state.apply(Command::ReportSplit { partition, child }).unwrap();
    settle(&mut state, &alive);
    assert_eq!(members(&state, keyspace).iter().map(BTreeSet::len).collect::<Vec<_>>(), [1, 1]);
}

#[test]
fn the_balancer_leaves_partitions_with_surplus_members_alone() {
    let (mut state, keyspace, _) = with_keyspace(&["a"; 3], 3, 12);
    state.apply(Command::RegisterNode(tests::process(4, "a"))).unwrap();
    ask(&mut state, keyspace, 2).unwrap();
    let mut balancer = Balancer::default();
    for round in 0..3 {
        for decision in balancer.plan(&state, &liveness(1..=4, &[]), &Loads::default(), round * HOLD_MS) {
            assert_ne!(state.map().partitions()[&decision.partition()].keyspace, keyspace);
        }
    }
}

#[test]
fn the_store_of_etcd_stays_on_nodes_with_the_port() {
    for with_port in 1..=3 {
        let mut state = with_store(&["a"; 3]);
        let store = state.map().etcd_store("_etcd").unwrap().keyspace;
        ask(&mut state, store, 1).unwrap();
        settle(&mut state, &Liveness { etcd_ports: [NodeId(with_port)].into(), ..liveness(1..=3, &[]) });
        assert_eq!(members(&state, store), [[with_port].into()]);
    }
}

#[test]
fn impossible_numbers_and_dropped_keyspaces_change_nothing() {
    let (mut state, keyspace, _) = with_keyspace(&["a"; 3], 5, 1);
    let version = state.map().version();
    for (replicas, said) in [(0, "1 to 9"), (10, "1 to 9"), (6, "6 replicas need 6 nodes, and the cluster has 3")] {
        let answer = ask(&mut state, keyspace, replicas);
        assert!(matches!(&answer, Err(Refusal::FieldInvalid { why, .. }) if why.contains(said)), "{answer:?}");
    }
    assert_eq!(state.map().version(), version);
    assert_eq!(ask(&mut state, keyspace, 4), Ok(Reply::Reported { changed: true }), "lowering is always possible");
    state.apply(Command::DropAndKeep(Dropped { name: "k5.1".into(), kept_until_ms: 1 })).unwrap();
    for id in [keyspace, crate::map::DRIVER_KEYSPACE, KeyspaceId(99)] {
        assert_eq!(ask(&mut state, id, 1), Ok(Reply::KeyspaceDropped { dropped: true }));
    }
    assert_eq!(state.map().keyspaces()[&keyspace].replicas, 4);
}

#[test]
fn leases_and_new_keyspaces_follow_the_keyspace_default() {
    let (mut state, other, _) = with_keyspace(&["a"; 5], 3, 1);
    let (name, split_points, avoid) = (LEASES_KEYSPACE.to_owned(), SplitPoints::Even(1), BTreeSet::new());
    let (kind, layout) = (KeyKind::Bytes, Layout::Ordered);
    state
        .apply(Command::CreateKeyspace(CreateKeyspace { name, kind, layout, replicas: 0, split_points, avoid }))
        .unwrap();
    let (mut copy, default) = (state.map().clone(), state.map().keyspace_by_name("default").unwrap().id);
    ask(&mut state, default, 5).unwrap();
    let _applied = copy.apply(state.delta_since(copy.version()).unwrap());
    let state = State::decode(&state.encode()).unwrap();
    let leases = copy.keyspace_by_name(LEASES_KEYSPACE).unwrap().replicas;
    assert_eq!((state.replicas_default(), leases, copy.keyspaces()[&other].replicas), (5, 5, 3));
}

#[test]
fn the_command_keeps_its_bytes() {
    let command = Command::SetReplicas { keyspace: KeyspaceId(2), replicas: 5 };
    assert_eq!(hex(&command.encode()), "048a010408021005");
    assert_eq!(Command::decode(&command.encode()), Ok(command));
}
