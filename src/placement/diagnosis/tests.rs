use super::*;
use crate::{
    Command, Decision, Partition, Standing, State, Step,
    command::RegisterNode,
    planner::members::tests::{arrive, cluster, create, liveness, perform, process, settle},
};
use meridian_base::key::{DRIVER, PartitionId};
use std::collections::BTreeMap;

const HOUR_MS: u64 = 3_600_000;

fn nodes(ids: impl IntoIterator<Item = u64>) -> BTreeSet<NodeId> {
    ids.into_iter().map(NodeId).collect()
}

/// Nodes with a keyspace of four partitions, each with three replicas.
fn cluster_of(count: u64) -> State {
    let mut state = cluster(&vec!["a"; count as usize]);
    create(&mut state, 3, 4);
    arrive(&mut state);
    settle(&mut state, &liveness(1..=count, &[]));
    state
}

/// What n1 knows if all is well: every node hears every other one.
fn facts(state: &State) -> Facts {
    let known = || NodeFacts { unheard: Some(BTreeSet::new()), clock_ms: Some(0), ..NodeFacts::default() };
    let partitions = state.map().partitions().values();
    Facts {
        me: NodeId(1),
        down_after_ms: 300_000,
        nodes: state.map().nodes().keys().map(|id| (*id, known())).collect(),
        leaders: partitions.map(|partition| (partition.id, partition.members[0].node)).collect(),
    }
}

/// The same after these nodes have been lost for some time.
fn without(state: &State, lost: &[u64], for_ms: u64) -> Facts {
    let mut facts = facts(state);
    for (id, known) in &mut facts.nodes {
        known.unheard = Some(nodes(lost.iter().copied()));
        if lost.contains(&id.0) {
            *known = NodeFacts { contact: Contact::Silent { for_ms }, ..NodeFacts::default() };
        }
    }
    facts
}

fn on(facts: &mut Facts, node: u64) -> &mut NodeFacts {
    facts.nodes.get_mut(&NodeId(node)).expect("a known node")
}

fn found(state: &State, facts: &Facts) -> Diagnosis {
    diagnose(state.map(), facts, &BTreeSet::new())
}

fn data(state: &State) -> impl Iterator<Item = &Partition> {
    state.map().partitions().values().filter(|partition| partition.id != DRIVER)
}

#[test]
fn a_partition_without_a_live_majority_has_no_quorum() {
    let mut state = cluster_of(5);
    create(&mut state, 1, 2);
    arrive(&mut state);
    for lost in [vec![], vec![1], vec![2, 5], vec![1, 2, 3], vec![1, 2, 3, 4, 5]] {
        let mut facts = facts(&state);
        facts.nodes.values_mut().for_each(|known| known.unheard = None);
        let found = diagnose(state.map(), &facts, &nodes(lost.iter().copied()));
        for partition in data(&state) {
            let live = partition.members.iter().filter(|replica| !lost.contains(&replica.node.0)).count();
            let expected = match (live, live * 2 > partition.members.len()) {
                (0, _) => Availability::Unavailable,
                (_, false) => Availability::StaleReads,
                (live, true) if (live - 1) * 2 > partition.members.len() => Availability::Full,
                (_, true) => Availability::Fragile,
            };
            assert!(found.figures.with(expected).contains(&partition.id), "{partition:?} without {lost:?}: {found:?}");
        }
        assert_eq!(found.figures.driver.has_quorum, lost.len() <= 2, "{lost:?}");
        assert_eq!(found.figures.count(), data(&state).count());
    }
}

#[test]
fn a_cluster_without_faults_is_healthy() {
    let state = cluster_of(3);
    let found = found(&state, &facts(&state));
    assert_eq!((found.is_healthy(), found.findings.as_slice()), (true, &[][..]));
    assert_eq!(found.headline().0, None);
    assert!(found.headline().1.starts_with("All is well: 3 nodes are in contact"), "{:?}", found.headline());
}

#[test]
fn a_lost_quorum_comes_first_and_names_the_nodes_to_start() {
    let state = cluster_of(3);
    // The survivor may have led everything, or nothing.
    for leader in [1, 2] {
        let mut facts = without(&state, &[2, 3], 10_000);
        facts.leaders.values_mut().for_each(|node| *node = NodeId(leader));
        let found = found(&state, &facts);
        let headline = "5 of 5 partitions have no quorum: no writes. Start n2 or n3.";
        assert_eq!(found.headline(), (Some(Level::Outage), headline.to_owned()));
        let problems = found.problems();
        assert!(
            problems[0].contains("EVENTUAL reads only")
                && problems[0].contains("Ordered watches of these keys wait")
                && problems[0].contains("`meridian cluster recover` continues from n1"),
            "{problems:?}"
        );
        assert!(
            problems[1].starts_with("the placement driver has no quorum") && problems[1].contains("Start n2 or n3")
        );
        assert_eq!(found.figures.leaderless.len(), 5, "a leader without followers is none");
        assert!(!problems.iter().any(|problem| problem.contains("All rows")), "{problems:?}");
    }
    let five = cluster_of(5);
    let gone = found(&five, &without(&five, &[2, 3, 4, 5], 10_000));
    let driver = gone.problems().into_iter().find(|problem| problem.contains("driver")).expect("it has no quorum");
    assert!(driver.contains("Start 2 of n2, n3, n4, n5"), "{driver}");
}

#[test]
fn full_disks_are_an_outage_if_the_quorum_needs_them() {
    let state = cluster_of(3);
    let mut facts = facts(&state);
    for (node, level, begins) in
        [(2, Level::Problem, "the disk of n2 is"), (3, Level::Outage, "the disks of n2 and n3")]
    {
        (on(&mut facts, node).is_disk_full, on(&mut facts, node).disk_left_percent) = (true, Some(0));
        let found = found(&state, &facts);
        assert_eq!((found.headline().0, found.findings.len()), (Some(level), 1));
        assert!(found.problems()[0].starts_with(begins), "{found:?}");
    }
}

#[test]
fn a_shortened_history_is_a_warning() {
    let state = cluster_of(3);
    let mut facts = facts(&state);
    on(&mut facts, 2).shortens_history = true;
    let found = found(&state, &facts);
    assert!(found.is_healthy() && found.findings[0].what.contains("n2 gave up history"), "{found:?}");
}

#[test]
fn a_replica_that_cannot_follow_is_not_healthy() {
    let state = cluster_of(3);
    let behind = data(&state).next().expect("a partition").id;
    let mut facts = facts(&state);
    on(&mut facts, 2).behind = [(behind, nodes([3]))].into();
    let now = found(&state, &facts);
    assert!(!now.is_healthy() && now.figures.without_quorum().is_empty());
    let problems = now.problems().join("\n");
    assert!(problems.contains(&format!("n3 has not caught up, and cannot take over: {behind}")), "{problems}");
    assert!(problems.contains("if n1 or n2 fails too, 1 partition will have no quorum"), "{problems}");
    let without_n1 = diagnose(state.map(), &facts, &nodes([1]));
    assert_eq!(without_n1.figures.without_quorum(), [behind]);
    assert!(without_n1.headline().1.contains("n3 must catch up first"), "{:?}", without_n1.headline());
    on(&mut facts, 3).runs_ms = 10_000;
    assert!(
        found(&state, &facts).is_starting(),
        "it has just started, and nothing is ill: {:#?}",
        found(&state, &facts)
    );

    let view_facts = facts.clone();
    let (map, nobody) = (state.map(), BTreeSet::new());
    let view = View::new(map, &view_facts, &nobody);
    let partition = map.partition(behind).expect("it exists");
    assert_eq!(state_of(&view, partition), "under-replicated");
    assert!(explain(&view, partition)[0].contains("n3 has not caught up"), "{:?}", explain(&view, partition));
}

#[test]
fn nodes_that_do_not_reach_each_other_are_named_whichever_node_is_asked() {
    let state = cluster_of(3);
    let mut here = facts(&state);
    on(&mut here, 2).contact = Contact::Silent { for_ms: 10_000 };
    // n1 hears of no partition that n2 leads.
    here.leaders.retain(|_, leader| *leader != NodeId(2));
    let mut there = facts(&state);
    there.me = NodeId(3);
    on(&mut there, 1).unheard = Some(nodes([2]));
    on(&mut there, 2).unheard = Some(nodes([1]));
    let both = [found(&state, &here), found(&state, &there)];
    for found in &both {
        let problems = found.problems();
        assert!(problems[0].contains("do not reach each other") && problems[0].contains("n1 and n2"), "{problems:?}");
        assert!(found.figures.leaderless.is_empty(), "{problems:?}");
        assert_eq!(found.alive.len(), 3, "{problems:?}");
    }
    assert_eq!(both[0].findings, both[1].findings);
    // Without n3, neither of them has a quorum.
    assert_eq!(diagnose(state.map(), &here, &nodes([3])).figures.without_quorum().len(), 5);
}

/// What a change of the facts leads to: the level of the finding, and words in its sentence.
type Case = (&'static str, fn(&mut Facts), Level, &'static [&'static str]);

const CASES: &[Case] = &[
    ("full memory", |facts| on(facts, 2).is_full = true, Level::Outage, &["memory of n2 is full", "Delete rows"]),
    ("snapshots wait", |facts| on(facts, 2).snapshots_wait = true, Level::Warning, &["snapshots for n2 wait"]),
    ("one slow disk", |facts| on(facts, 2).slow_sync_ms = Some(900), Level::Warning, &["disk of n2 is slow", "900 ms"]),
    (
        "two slow disks",
        |facts| [1, 2].into_iter().for_each(|node| on(facts, node).slow_sync_ms = Some(900)),
        Level::Problem,
        &["disks of n1 and n2 are slow", "writes to 5 partitions wait"],
    ),
    ("hung disk", |facts| on(facts, 2).hung_sync_ms = Some(3_000), Level::Problem, &["disk of n2 hangs", "for 3 s"]),
    ("full link", |facts| on(facts, 1).full_links = nodes([2]), Level::Warning, &["link is full: from n1 to n2"]),
    ("far node", |facts| on(facts, 3).far_quorum_ms = Some(600), Level::Warning, &["n3 is too far", "max_ms=1800"]),
    ("elections", |facts| on(facts, 3).unsteady = [DRIVER].into(), Level::Warning, &["elections are frequent: n3"]),
    ("disk almost full", |facts| on(facts, 3).disk_left_percent = Some(4), Level::Warning, &["disk of n3", "4 %"]),
    (
        "wrong clock",
        |facts| on(facts, 3).clock_ms = Some(-72 * HOUR_MS as i64),
        Level::Warning,
        &["clock of n3 is 3 days behind"],
    ),
    (
        "own clock is wrong",
        |facts| [2, 3].into_iter().for_each(|node| on(facts, node).clock_ms = Some(72 * HOUR_MS as i64)),
        Level::Warning,
        &["clock of n1 is 3 days behind"],
    ),
    (
        "just started",
        |facts| {
            on(facts, 1).runs_ms = 500;
            on(facts, 2).contact = Contact::NotYet;
            facts.leaders.clear();
        },
        Level::Starting,
        &["has not heard from n2 yet"],
    ),
];

#[test]
fn each_fault_is_named() {
    let state = cluster_of(3);
    for (name, change, level, words) in CASES {
        let mut facts = facts(&state);
        change(&mut facts);
        let found = found(&state, &facts);
        let has = |one: &&Finding| words.iter().all(|word| one.to_string().contains(word));
        let finding = found.findings.iter().find(has).unwrap_or_else(|| panic!("{name}: {found:#?}"));
        assert_eq!((finding.level, found.is_healthy()), (*level, *level >= Level::Warning), "{name}: {found:#?}");
        assert!(found.findings.iter().all(|one| one.level >= *level), "nothing worse is found: {found:#?}");
    }
}

#[test]
fn findings_name_their_kinds_nodes_and_partitions() {
    let state = cluster_of(3);
    let ids: Vec<PartitionId> = data(&state).map(|one| one.id).collect();
    let named = |facts: &Facts| {
        let found = found(&state, facts).findings;
        Vec::from_iter(found.into_iter().map(|one| (one.kind, BTreeSet::from_iter(one.nodes), one.partitions)))
    };
    let one_lost = [(Kind::OutOfContact, nodes([3]), vec![]), (Kind::Fragile, nodes([1, 2]), ids.clone())];
    let mut led_by_n1 = without(&state, &[3], 10_000);
    led_by_n1.leaders.values_mut().for_each(|node| *node = NodeId(1));
    assert_eq!(named(&led_by_n1), one_lost);
    let mut unled = facts(&state);
    unled.leaders.clear();
    assert_eq!(named(&unled), [(Kind::DriverNoLeader, nodes([]), vec![]), (Kind::NoLeader, nodes([]), ids)]);
}

#[test]
fn the_headline_names_warnings() {
    let state = cluster_of(3);
    let mut facts = facts(&state);
    on(&mut facts, 3).disk_left_percent = Some(4);
    let sentence =
        "The cluster is healthy, but has 1 warning. The disk of n3 is almost full: 4 % are left. Make room there.";
    assert_eq!(found(&state, &facts).headline(), (Some(Level::Warning), sentence.to_owned()));
}

#[test]
fn each_fault_of_a_host_is_named_with_its_cause() {
    let state = cluster_of(3);
    for fault in Kind::of_host() {
        let mut facts = facts(&state);
        on(&mut facts, 2).host = Some([(fault, "the cause".to_owned())].into());
        let worst = found(&state, &facts).findings.remove(0);
        assert_eq!(worst.what, format!("n2 has {}: the cause", fault.host_fault().unwrap()));
        assert_eq!(worst.level == Level::Outage, fault == Kind::ChangeStuck);
        assert_eq!((worst.kind, worst.nodes), (fault, vec![NodeId(2)]));
    }
}

#[test]
fn a_cause_on_all_nodes_comes_first_and_no_recovery_is_advised() {
    let state = cluster_of(3);
    let check = |cause: &str, level, change: fn(&mut NodeFacts)| {
        let mut facts = facts(&state);
        facts.nodes.values_mut().for_each(change);
        on(&mut facts, 1).behind = state.map().partitions().keys().map(|id| (*id, nodes([2, 3]))).collect();
        if level == Level::Outage {
            facts.leaders.clear();
        }
        let found = found(&state, &facts);
        assert!(found.findings[0].what.contains(cause) && found.findings[0].level == level, "{found:#?}");
        let view = View::new(state.map(), &facts, &BTreeSet::new());
        for line in data(&state).flat_map(|partition| explain(&view, partition)).chain(found.problems()) {
            assert!(!["recover", "Lost majority", "may be full"].iter().any(|word| line.contains(word)), "{line}");
        }
    };
    check("n1, n2 and n3 hang", Level::Outage, |known| known.hung_sync_ms = Some(9_000));
    check("have lost files", Level::Outage, |known| known.host = Some([(Kind::FilesLost, String::new())].into()));
    check("too far", Level::Outage, |known| known.far_quorum_ms = Some(600));
    check("links are full", Level::Problem, |known| known.full_links = nodes([2, 3]));
    check("are slow", Level::Problem, |known| known.slow_sync_ms = Some(1_000));
}

#[test]
fn advice_fits_the_case() {
    // A node of three is lost: no other one can take its replicas. Of four, one can.
    for (count, for_ms, expected) in [
        (3, 5_000, "unless it is being restarted"),
        (3, HOUR_MS, "No other node can take the replicas"),
        (4, 60_000, "After 5 min, the replicas there are replaced"),
        (4, HOUR_MS, "are being replaced on other nodes"),
    ] {
        let state = cluster_of(count);
        let lost = data(&state).next().expect("a partition").members[1].node.0;
        let problems = found(&state, &without(&state, &[lost], for_ms)).problems().join("\n");
        assert!(problems.contains(expected) && problems.contains("out of contact"), "{count} nodes: {problems}");
        assert!(!problems.contains("fewer than 3 replicas"), "{problems}");
    }
    // Two clocks differ, and nobody can say which one is wrong.
    let two = cluster(&["a", "a"]);
    let mut facts = facts(&two);
    on(&mut facts, 2).clock_ms = Some(HOUR_MS as i64 * 5);
    assert!(found(&two, &facts).warnings().iter().any(|one| one.contains("clocks of n1 and n2 differ by 5 h")));
}

#[test]
fn what_somebody_has_chosen_is_no_problem() {
    // Keyspaces with one replica, on a cluster where others have three.
    let mut state = cluster_of(3);
    create(&mut state, 1, 2);
    arrive(&mut state);
    state.apply(Command::SetStanding { node: NodeId(3), standing: Standing::Draining }).expect("it can be drained");
    let found = found(&state, &facts(&state));
    assert!(found.is_healthy(), "{found:#?}");
    let warnings = found.warnings().join("\n");
    assert!(warnings.contains("fewer than 3 replicas") && warnings.contains("n3 is drained"), "{warnings}");
    assert_eq!(found.figures.needed_nodes.values().sum::<usize>(), 2);
}

#[test]
fn a_planned_move_is_no_problem() {
    let mut state = cluster_of(4);
    let partition = data(&state).next().expect("a partition").clone();
    let old: Vec<NodeId> = partition.members.iter().map(|replica| replica.node).collect();
    let new = (1..=4).map(NodeId).find(|node| !old.contains(node)).expect("a fourth node");
    let step = Step::SetTarget { partition: partition.id, epoch: partition.epoch, nodes: vec![old[0], old[1], new] };
    perform(&mut state, &[Decision { step, why: String::new() }]);
    let found = found(&state, &facts(&state));
    assert!(found.is_healthy() && found.problems().is_empty(), "{found:#?}");
    assert!(found.changes()[0].contains(&partition.id.to_string()), "{found:#?}");
    assert_eq!(found.headline().0, None);
}

/// Until they are replaced, the cluster can lose fewer nodes than it should. So nobody may restart the next one yet.
#[test]
fn members_that_are_lost_for_good_are_missing() {
    let mut state = cluster_of(3);
    let lost = RegisterNode { ephemeral: true, ..process(3, "a") };
    let address = lost.address.clone();
    state.apply(Command::RegisterNode(lost)).expect("a known node");
    state.apply(Command::RegisterNode(RegisterNode { address, ..process(4, "a") })).expect("its replacement");
    let found = found(&state, &facts(&state));
    assert_eq!(found.figures.underreplicated.len(), 5);
    let driver = "the placement driver has 2 of 3 members";
    assert!(!found.is_healthy() && found.problems().iter().any(|problem| problem.starts_with(driver)), "{found:#?}");
}

#[test]
fn missing_members_and_unused_zones_are_reported() {
    let mut state = cluster(&["a", "a", "b"]);
    create(&mut state, 5, 1);
    let few = found(&state, &facts(&state));
    let id: PartitionId = *state.map().partitions().keys().next_back().expect("one");
    assert!(few.figures.underreplicated.contains(&id) && few.figures.changing.contains(&id), "{few:?}");
    assert!(few.problems().iter().any(|problem| problem.contains("Add nodes")), "{few:#?}");
    let mut one_zone = cluster(&["a", "a"]);
    create(&mut one_zone, 2, 1);
    arrive(&mut one_zone);
    one_zone.apply(Command::RegisterNode(process(3, "b"))).expect("new node");
    assert_eq!(found(&one_zone, &facts(&one_zone)).figures.in_one_zone.len(), 1);
}

#[test]
fn a_leader_that_has_died_still_counts_as_a_witness() {
    let state = cluster_of(3);
    let behind: BTreeMap<PartitionId, BTreeSet<NodeId>> = data(&state).map(|one| (one.id, nodes([3]))).collect();
    let mut facts = without(&state, &[2], 3_000);
    on(&mut facts, 2).behind = behind;
    assert_eq!(found(&state, &facts).figures.without_quorum().len(), 5, "only n1 could lead, and n3 cannot follow");
}

#[test]
fn only_members_that_can_vote_tolerate_failures() {
    let state = cluster_of(3);
    let tolerated = |facts: &Facts| View::new(state.map(), facts, &BTreeSet::new()).failures_tolerated(data(&state));
    let mut lagging = facts(&state);
    on(&mut lagging, 1).behind = BTreeMap::from([(PartitionId(2), nodes([3]))]);
    let all = [facts(&state), lagging, without(&state, &[3], 10_000), without(&state, &[2, 3], 10_000)];
    assert_eq!(all.each_ref().map(tolerated), [(1, 2), (0, 2), (0, 1), (0, 0)]);
}

#[test]
fn a_recovered_cluster_asks_for_nodes_at_once() {
    use crate::state::{KeptPartition, Survival};
    let before = cluster_of(3);
    let keep = |one: &Partition| KeptPartition {
        id: Some(one.id),
        keyspace: one.keyspace,
        span: one.span.clone(),
        bounds: 1,
        last: (1, 1),
    };
    let (partitions, highest) = (data(&before).map(keep).collect(), (DRIVER, meridian_base::key::ReplicaId(1)));
    let survival = Survival { node: NodeId(1), partitions, highest, index: 9, wall_ms: 0 };
    for (state, level) in
        [(State::of_survivor(before.map(), &survival).unwrap(), Level::Problem), (cluster_of(1), Level::Starting)]
    {
        let mut facts = facts(&state);
        on(&mut facts, 1).runs_ms = 1_000;
        let (worst, sentence) = found(&state, &facts).headline();
        assert_eq!((worst, sentence.contains("Add nodes")), (Some(level), level == Level::Problem), "{sentence}");
    }
}

#[test]
fn a_node_that_sends_but_receives_nothing_is_named_and_counts_for_no_quorum() {
    let state = cluster_of(3);
    let mut facts = facts(&state);
    on(&mut facts, 3).unheard = Some(nodes([1, 2]));
    let problems = found(&state, &facts).problems().join("\n");
    assert!(problems.starts_with("no node reaches n3 at h3:7700"), "{problems}");
    assert!(problems.contains("if n1 or n2 fails too") && !problems.contains("each other"), "{problems}");
}

fn progress(stage: Stage, still_ms: u64) -> Option<Progress> {
    Some(Progress { stage, done_bytes: 100 << 20, due_bytes: 400 << 20, left_ms: Some(90_000), still_ms })
}

#[test]
fn a_node_that_reads_its_log_is_waited_for_until_it_stands_still() {
    let state = cluster_of(3);
    let mut facts = without(&state, &[3], HOUR_MS);
    facts.leaders.values_mut().for_each(|node| *node = NodeId(1));
    on(&mut facts, 3).progress = progress(Stage::Log, 0);
    let starting = found(&state, &facts);
    let headline = "n3 is reading its log: 100 of 400 MiB, about 90 s left. Wait for it.";
    assert_eq!(starting.headline(), (Some(Level::Starting), headline.to_owned()));
    assert!(starting.findings.iter().all(|one| one.kind != Kind::OutOfContact), "{starting:?}");
    on(&mut facts, 3).progress = progress(Stage::Log, 120_000);
    let stalled = found(&state, &facts).findings.remove(0);
    assert_eq!((stalled.kind, stalled.level), (Kind::Stalled, Level::Problem));
    assert!(stalled.what.starts_with("n3 has made no progress for 2 min while reading its log"), "{stalled}");
}

#[test]
fn no_recovery_is_advised_while_the_quorum_is_starting() {
    let state = cluster_of(3);
    let mut facts = without(&state, &[2, 3], HOUR_MS);
    on(&mut facts, 3).progress = progress(Stage::Log, 0);
    let problems = found(&state, &facts).problems();
    assert!(problems[0].contains("no quorum: no writes. Wait for n3, which is starting"), "{problems:?}");
    assert!(problems.iter().all(|text| !text.contains("recover") && !text.contains("replace")), "{problems:?}");
}

#[test]
fn a_replica_that_is_not_open_counts_for_no_quorum_and_raises_no_alert() {
    let state = cluster_of(3);
    let mut facts = facts(&state);
    let unopened = data(&state).next().unwrap().id;
    on(&mut facts, 3).progress = progress(Stage::Replicas, 0);
    on(&mut facts, 3).unready = [unopened].into();
    let starting = found(&state, &facts);
    assert!(starting.is_starting() && starting.figures.behind.is_empty(), "{starting:?}");
    let refused = crate::assess(state.map(), NodeId(2), Standing::Draining, &facts, |_| false).refused;
    assert_eq!(Vec::from_iter(refused.iter().map(|blocker| blocker.partition)), [unopened]);
    on(&mut facts, 3).progress = progress(Stage::CatchUp, 60_000);
    assert_eq!(found(&state, &facts).figures.behind, [(NodeId(3), vec![unopened])].into());
}

#[test]
fn a_node_that_only_receives_new_replicas_leaves_the_cluster_healthy() {
    let state = cluster_of(4);
    let mut facts = facts(&state);
    on(&mut facts, 4).progress = progress(Stage::CatchUp, 0);
    let found = found(&state, &facts);
    assert!(found.is_healthy());
    assert_eq!(found.changes(), ["n4 is catching up: 100 of 400 MiB, about 90 s left"]);
}

#[test]
fn a_differing_replica_that_still_runs_is_known_from_the_others_and_leaves_only_a_sound_majority() {
    let state = cluster_of(3);
    let partition = data(&state).next().unwrap();
    let wrong = partition.replica_on(NodeId(3)).unwrap();
    for (lost, may_leave) in [(vec![], true), (vec![2], false)] {
        let mut facts = without(&state, &lost, 10_000);
        let differences = vec![Difference { partition: partition.id.0, replica: Some(wrong.id.0) }];
        on(&mut facts, 1).checks = Some(Checks { differences, ..Checks::default() });
        let finding = found(&state, &facts).findings.into_iter().find(|one| one.kind == Kind::ReplicasDiffer).unwrap();
        assert_eq!(finding.nodes, [NodeId(3)]);
        let view = View::new(state.map(), &facts, &BTreeSet::new());
        assert_eq!(view.removal_of(partition, wrong).is_some(), may_leave);
        assert!(view.removal_of(partition, partition.replica_on(NodeId(1)).unwrap()).is_none());
    }
}

#[test]
fn a_working_replica_leaves_only_if_all_others_work_and_are_a_quorum() {
    let may_leave = |replicas: u32, lost: &[u64]| {
        let mut state = cluster(&vec!["a"; replicas as usize]);
        create(&mut state, replicas, 1);
        arrive(&mut state);
        let facts = without(&state, lost, 10_000);
        let view = View::new(state.map(), &facts, &BTreeSet::new());
        let partition = data(&state).last().unwrap();
        assert_eq!(partition.members.len(), replicas as usize);
        assert!(view.removal_of_spare(partition, NodeId(9)).is_none());
        view.removal_of_spare(partition, NodeId(1)).is_some()
    };
    assert!(may_leave(3, &[]) && may_leave(5, &[]));
    assert!(!may_leave(3, &[2]) && !may_leave(5, &[2]));
    assert!(!may_leave(1, &[]) && !may_leave(2, &[]));
}

#[test]
fn the_age_of_the_checks_is_that_of_the_oldest_and_warns_after_a_week() {
    let state = cluster_of(3);
    let mut facts = facts(&state);
    for (node, age_hours) in [(1, 1), (2, 169), (3, 167)] {
        assert_eq!(found(&state, &facts).checks.age_ms, None);
        on(&mut facts, node).runs_ms = 1_000 * HOUR_MS;
        on(&mut facts, node).checks =
            Some(Checks { whole_at_ms: Some((1_000 - age_hours) * HOUR_MS), ..Checks::default() });
    }
    let found = found(&state, &facts);
    assert_eq!(found.checks.age_ms, Some(169 * HOUR_MS));
    let findings = Vec::from_iter(found.findings.into_iter().map(|one| (one.kind, one.nodes)));
    assert_eq!(findings, [(Kind::CheckOverdue, vec![NodeId(2)])]);
}

#[test]
fn lasting_pressure_is_named_with_its_remedy_unless_work_is_being_spread() {
    use crate::pressure::{Obstacle, Pressure, Rebalancing, Resource};
    let state = cluster_of(3);
    let mut facts = facts(&state);
    let lasting = |resource| Pressure { is_lasting: true, ..Pressure::of(resource) };
    on(&mut facts, 1).pressure = Some(lasting(Resource::Disk));
    on(&mut facts, 2).pressure = Some(Pressure::of(Resource::Disk));
    on(&mut facts, 3).pressure = Some(lasting(Resource::Core));
    let warnings = found(&state, &facts).warnings();
    assert!(
        matches!(&warnings[..], [one] if one.starts_with("n1 is short of disk bandwidth. Add nodes")),
        "{warnings:?}"
    );
    on(&mut facts, 2).rebalancing = Some(Rebalancing { spread_percent: 50, moving: 1, splitting: 2 });
    on(&mut facts, 3).pressure = Some(Pressure { obstacle: Obstacle::MovingKeys.into(), ..lasting(Resource::Cpu) });
    let found = found(&state, &facts);
    assert!(matches!(&found.warnings()[..], [one] if one.contains("--layout hashed")), "{found:?}");
    assert_eq!(
        found.rebalancing.unwrap().to_string(),
        "50 % of the data is in place; 1 partition moving, 2 to be split"
    );
}
