use crate::{
    Answer, Balancer, Command, CreateKeyspace, Health, LEASES_KEYSPACE, Liveness, Loads, MapDelta, Partition,
    PartitionLoad, Reply, SplitPoints, Standing, State,
    diagnosis::{self, Contact, Facts, NodeFacts, View},
    planner::{
        balancer::{COOLDOWN_MS, HOLD_MS},
        members::tests::{arrive, cluster_at, create, liveness, perform, process, settle},
        plan_members,
    },
    policies::Dropped,
    state::tests::changes_nothing,
};
use meridian_base::key::hex;
use meridian_base::{
    feature::Level,
    key::{KeyKind, KeyspaceId, Layout, NodeId, integer_key},
};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

fn names(zones: &str) -> Vec<String> {
    zones.split_terminator(',').map(str::to_owned).collect()
}

/// A cluster with a node for each letter, which names its zone.
fn cluster(zones: &str) -> (State, Liveness) {
    let zones: Vec<&str> = (0..zones.len()).map(|at| &zones[at..=at]).collect();
    let mut state = cluster_at(Level::LATEST, &zones);
    let alive = liveness(1..=zones.len() as u64, &[]);
    settle(&mut state, &alive);
    (state, alive)
}

fn set(keyspace: KeyspaceId, zones: &str) -> Command {
    Command::SetLeaderZones { keyspace, zones: names(zones) }
}

fn settings(name: &str, replicas: u32, partitions: u32) -> CreateKeyspace {
    CreateKeyspace {
        name: name.to_owned(),
        kind: KeyKind::Integer { max: 1 << 20 },
        layout: Layout::Ordered,
        replicas,
        split_points: SplitPoints::Even(partitions),
        avoid: BTreeSet::new(),
    }
}

fn create_in(state: &mut State, zones: &str, replicas: u32, partitions: u32) -> KeyspaceId {
    let create = settings("rows", replicas, partitions);
    state.apply(Command::CreateWithLeaderZones { create, zones: names(zones) }).unwrap();
    arrive(state);
    state.map().keyspace_by_name("rows").unwrap().id
}

/// For each partition the zones of its target, the preferred leader's first.
fn places(state: &State, keyspace: KeyspaceId) -> Vec<String> {
    let map = state.map();
    let zones = |one: &Partition| one.target.iter().map(|replica| map.nodes()[&replica.node].zone.as_str()).collect();
    map.partitions_of(keyspace).map(zones).collect()
}

#[track_caller]
fn assert_places(state: &State, keyspace: KeyspaceId, holds: impl Fn(&str) -> bool) {
    let places = places(state, keyspace);
    assert!(places.iter().all(|zones| holds(zones)), "{places:?}");
}

fn leaders_by_node(state: &State, keyspace: KeyspaceId) -> Vec<usize> {
    let mut counts = BTreeMap::<NodeId, usize>::new();
    state.map().partitions_of(keyspace).for_each(|one| *counts.entry(one.target[0].node).or_default() += 1);
    counts.into_values().collect()
}

fn refusal(answer: Answer) -> String {
    answer.unwrap_err().to_string()
}

/// Runs both planners together, as the driver's leader does, until neither has decided anything for a cooldown.
fn run_both(state: &mut State, alive: &Liveness) {
    let load = PartitionLoad { bytes: 1 << 26, writes_per_s: 5_000, ..PartitionLoad::default() };
    let loads = Loads(state.map().partition_table().keys().map(|id| (*id, load)).collect());
    let mut balancer = Balancer::default();
    let mut now_ms = 0;
    let mut idle_rounds = 0;
    for _ in 0..500 {
        let mut decisions = plan_members(state, alive);
        decisions.extend(balancer.plan(state, alive, &loads, now_ms));
        perform(state, &decisions);
        arrive(state);
        idle_rounds = if decisions.is_empty() { idle_rounds + 1 } else { 0 };
        if idle_rounds == 3 {
            return;
        }
        now_ms += if decisions.is_empty() { COOLDOWN_MS } else { HOLD_MS };
    }
    panic!("the planners undo each other's steps");
}

#[test]
fn a_new_keyspace_is_in_its_zones_from_the_start() {
    let (mut state, alive) = cluster("aabbccddee");
    let keyspace = create_in(&mut state, "d,b", 3, 40);
    assert_places(&state, keyspace, |zones| zones.starts_with('d') && zones.contains('b'));
    let leaders = leaders_by_node(&state, keyspace);
    assert!(leaders.len() == 2 && leaders.iter().all(|count| *count >= 18), "{leaders:?}");
    assert_eq!(plan_members(&state, &alive), []);
}

#[test]
fn replicas_and_preferred_leaders_follow_a_change_of_the_zones() {
    for replicas in [1, 2, 3] {
        let (mut state, alive) = cluster("abcde");
        let keyspace = create(&mut state, replicas, 20);
        arrive(&mut state);
        for (zones, first, second) in [("a,b", 'a', 'b'), ("e,a", 'e', 'a')] {
            state.apply(set(keyspace, zones)).unwrap();
            settle(&mut state, &alive);
            assert_places(&state, keyspace, |zones| zones.starts_with(first) && zones.len() == replicas as usize);
            assert_places(&state, keyspace, |zones| replicas == 1 || zones.contains(second));
        }
    }
}

#[test]
fn no_replica_moves_to_a_full_drained_or_dead_node() {
    let (mut state, alive) = cluster("abcd");
    let keyspace = create_in(&mut state, "a,b,c", 3, 4);
    state.apply(set(keyspace, "d")).unwrap();
    assert_eq!(plan_members(&state, &Liveness { full: [NodeId(4)].into(), ..alive.clone() }), []);
    assert_eq!(plan_members(&state, &liveness(1..=3, &[4])), []);
    assert_eq!(plan_members(&state, &liveness(2..=4, &[1])), [], "a member is dead");
    assert_eq!(plan_members(&state, &alive).len(), 4);
    state.apply(Command::SetStanding { node: NodeId(4), standing: Standing::Draining }).unwrap();
    assert_eq!(plan_members(&state, &alive), []);
}

#[test]
fn replicas_return_to_a_zone_that_was_down() {
    let (mut state, alive) = cluster("aabbcc");
    let keyspace = create_in(&mut state, "a,b", 3, 12);
    let mut without_a = alive.clone();
    without_a.health.extend([1, 2].map(|id| (NodeId(id), Health::Down)));
    settle(&mut state, &without_a);
    assert_places(&state, keyspace, |zones| zones.starts_with('b') && !zones.contains('a'));
    run_both(&mut state, &alive);
    assert_places(&state, keyspace, |zones| zones == "abc" || zones == "acb");
}

#[test]
fn a_lost_replica_is_replaced_in_its_zone_with_one_move() {
    let (mut state, mut known) = cluster("aabcde");
    let keyspace = create_in(&mut state, "a", 3, 8);
    known.health.insert(NodeId(1), Health::Down);
    let repairs = plan_members(&state, &known);
    perform(&mut state, &repairs);
    assert!(state.map().partitions_of(keyspace).all(|one| one.target[0].node == NodeId(2)));
}

#[test]
fn fewer_replicas_stay_in_the_zones() {
    let (mut state, alive) = cluster("abcde");
    let keyspace = create_in(&mut state, "c,e", 5, 8);
    state.apply(Command::SetReplicas { keyspace, replicas: 2 }).unwrap();
    let removals = plan_members(&state, &alive);
    perform(&mut state, &removals);
    assert_places(&state, keyspace, |zones| zones == "ce");
}

#[test]
fn the_balancer_spreads_leaders_within_their_zone() {
    let (mut state, alive) = cluster("aabbc");
    let keyspace = create(&mut state, 5, 20);
    arrive(&mut state);
    state.apply(set(keyspace, "a")).unwrap();
    run_both(&mut state, &alive);
    assert_places(&state, keyspace, |zones| zones.starts_with('a'));
    let leaders = leaders_by_node(&state, keyspace);
    assert!(leaders.len() == 2 && leaders.iter().all(|count| *count >= 9), "{leaders:?}");
    state.apply(set(keyspace, "")).unwrap();
    run_both(&mut state, &alive);
    assert_eq!(leaders_by_node(&state, keyspace).len(), 5, "without zones, all nodes lead again");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn planner_and_balancer_come_to_rest(others in "[a-e]{1,6}", replicas in 1..=5_u32, partitions in 1..16_u32) {
        let (mut state, alive) = cluster(&format!("ab{others}"));
        let keyspace = create(&mut state, replicas, partitions);
        create(&mut state, 3, 16);
        arrive(&mut state);
        state.apply(set(keyspace, "b,a")).unwrap();
        run_both(&mut state, &alive);
        assert_places(&state, keyspace, |zones| zones.starts_with('b') && (replicas == 1 || zones.contains('a')));
    }
}

#[test]
fn the_child_of_a_split_and_leases_are_led_in_the_zone() {
    let (mut state, alive) = cluster("abc");
    let keyspace = create_in(&mut state, "c", 3, 1);
    let partition = state.map().partitions_of(keyspace).next().unwrap().id;
    let split = state.apply(Command::StartSplit { partition, bounds: 1, at: integer_key(9) });
    let Ok(Reply::Splitting { child }) = split else { panic!("{split:?}") };
    state.apply(Command::ReportSplit { partition, child }).unwrap();
    assert_places(&state, keyspace, |zones| zones.starts_with('c'));
    state.apply(Command::CreateKeyspace(settings(LEASES_KEYSPACE, 3, 6))).unwrap();
    arrive(&mut state);
    state.apply(set(state.map().keyspace_by_name("default").unwrap().id, "b")).unwrap();
    settle(&mut state, &alive);
    assert_places(&state, state.map().keyspace_by_name(LEASES_KEYSPACE).unwrap().id, |zones| zones.starts_with('b'));
}

#[test]
fn wrong_zones_are_refused() {
    let (mut state, _) = cluster("abc");
    let keyspace = create_in(&mut state, "a", 3, 1);
    for (zones, why) in [
        ("a,x", "no node is in the zone \"x\"; the zones are: a, b, c"),
        ("a,b,a", "the zone \"a\" is named twice"),
        (",a", "the name of a zone has 1 to 64 bytes, not 0"),
        ("a,b,c,d,e,f", "leaders can have at most 5 zones, not 6"),
    ] {
        assert_eq!(refusal(changes_nothing(&mut state, set(keyspace, zones))), why);
        let create = Command::CreateWithLeaderZones { create: settings("other", 3, 1), zones: names(zones) };
        assert_eq!(refusal(changes_nothing(&mut state, create)), why);
    }
    let again = |zones| Command::CreateWithLeaderZones { create: settings("rows", 3, 1), zones: names(zones) };
    changes_nothing(&mut state, again("a")).unwrap();
    changes_nothing(&mut state, Command::CreateKeyspace(settings("rows", 3, 1))).unwrap();
    assert!(refusal(changes_nothing(&mut state, again("b"))).ends_with("leaders are in a, not in b"));
}

#[test]
fn the_zones_reach_copies_of_the_map_and_end_with_the_keyspace() {
    let (mut state, _) = cluster("abc");
    let mut copy = state.map().clone();
    let keyspace = create_in(&mut state, "a", 3, 1);
    state.apply(set(keyspace, "b,a")).unwrap();
    state.apply(Command::DropAndKeep(Dropped { name: "rows".into(), kept_until_ms: 1 })).unwrap();
    assert_eq!(changes_nothing(&mut state, set(keyspace, "c")), Ok(Reply::KeyspaceDropped { dropped: true }));
    state.apply(Command::RestoreKeyspace { keyspace, name: "rows".into() }).unwrap();
    let _applied = copy.apply(MapDelta::decode(&state.delta_since(copy.version()).unwrap().encode()).unwrap());
    assert_eq!(copy.leader_zones(keyspace).names(), ["b", "a"]);
    assert_eq!(State::decode(&state.encode()).unwrap().map(), &copy);
    assert!(hex(&copy.encode()).ends_with("420a080212060a01620a0161"), "field 8 of the policies");
    state.apply(Command::DropKeyspace { name: "rows".into() }).unwrap();
    assert!(state.map().leader_zones(keyspace).is_empty());
}

#[test]
fn the_commands_keep_their_bytes() {
    let create = Command::CreateWithLeaderZones { create: settings("k", 3, 1), zones: names("a") };
    for (command, bytes) in [
        (set(KeyspaceId(2), "a,b"), "04b201080802120161120162"),
        (create, "04ba01110a0c03016b018080400003000100120161"),
    ] {
        assert_eq!(hex(&command.encode()), bytes);
        assert_eq!(Command::decode(&command.encode()), Ok(command));
    }
}

/// What n2 knows while it leads everything, and these nodes are silent.
fn facts(state: &State, silent: &[u64]) -> Facts {
    let known = |id: &NodeId| match silent.contains(&id.0) {
        true => NodeFacts { contact: Contact::Silent { for_ms: 60_000 }, ..NodeFacts::default() },
        false => NodeFacts::default(),
    };
    let nodes = state.map().nodes().keys().map(|id| (*id, known(id))).collect();
    let leaders = state.map().partition_table().keys().map(|id| (*id, NodeId(2))).collect();
    Facts { me: NodeId(2), down_after_ms: 300_000, nodes, leaders }
}

#[test]
fn the_doctor_and_the_partition_say_why_it_is_led_elsewhere() {
    let (mut state, _) = cluster("abcd");
    let keyspace = create_in(&mut state, "a,b,c", 3, 2);
    let check = |state: &State, silent: &[u64], is_warning: bool, why: &str| {
        let facts = facts(state, silent);
        let found = diagnosis::diagnose(state.map(), &facts, &BTreeSet::new());
        let found = if is_warning { found.warnings() } else { found.changes() };
        let says_it = |line: &String| line.starts_with("2 partitions are not led in the zone") && line.contains(why);
        assert!(found.iter().any(says_it), "{why}: {found:?}");
        let partition = state.map().partitions_of(keyspace).next().unwrap();
        let lines = diagnosis::explain(&View::new(state.map(), &facts, &BTreeSet::new()), partition);
        assert!(lines.last().unwrap().ends_with(why), "{why}: {lines:?}");
    };
    check(&state, &[], false, "the replica there takes over once it is steady");
    check(&state, &[1], true, "n1 is out of contact");
    state.apply(set(keyspace, "d")).unwrap();
    check(&state, &[], false, "no replica has moved there yet");
    check(&state, &[4], true, "that zone has no replica, and n4 is out of contact");
    check(&state, &[1], true, "that zone has no replica, and the move waits for n1");
    state.apply(Command::RegisterNode(process(4, "e"))).unwrap();
    check(&state, &[], true, "no node is in that zone");
    state.apply(set(keyspace, "b")).unwrap();
    let found = diagnosis::diagnose(state.map(), &facts(&state, &[]), &BTreeSet::new());
    assert_eq!(found.findings, []);
}
