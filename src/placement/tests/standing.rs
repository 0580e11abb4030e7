use super::super::diagnosis::NodeFacts;
use super::super::state::tests::{cluster, create, created};
use super::super::{Answer, Command, Refusal, Reply, State, Step};
use super::*;

/// The facts of n1, which hears these nodes.
pub(crate) fn alive(ids: &[u64]) -> Facts {
    let nodes = ids.iter().map(|id| (NodeId(*id), NodeFacts::default())).collect();
    Facts { me: NodeId(1), down_after_ms: 60_000, nodes, leaders: [].into() }
}

fn set(state: &mut State, node: u64, standing: Standing) -> Answer {
    state.apply(Command::SetStanding { node: NodeId(node), standing })
}

fn stands(state: &State, node: u64) -> Option<Standing> {
    state.map().node(NodeId(node)).map(|node| node.standing)
}

/// Four nodes and a keyspace of three replicas, its groups formed.
fn formed() -> State {
    formed_of(cluster(4))
}

fn formed_of(mut state: State) -> State {
    created(state.apply(create("x", 3, 8)));
    let partitions: Vec<Partition> = state.map().partitions().values().filter(|p| p.id != DRIVER).cloned().collect();
    for partition in partitions {
        let report = Command::ReportMembers { partition: partition.id, members_epoch: 0, members: partition.target };
        state.apply(report).expect("first report");
    }
    state
}

#[test]
fn a_repeated_change_of_standing_changes_nothing() {
    use Standing::{Active, Draining, Gone, Leaving, Removed};
    let mut state = formed();
    assert_eq!(set(&mut state, 9, Draining), Err(Refusal::NodeUnknown(NodeId(9))));
    for (asked, changed) in [
        (Active, false),
        (Draining, true),
        (Draining, false),
        (Active, true),
        (Leaving, true),
        (Leaving, false),
        (Active, true),
        (Draining, true),
        (Leaving, true),
    ] {
        let version = state.map().version();
        assert_eq!(set(&mut state, 2, asked), Ok(Reply::StandingSet { standing: asked, changed }), "{asked}");
        assert_eq!((stands(&state, 2), state.map().version()), (Some(asked), version + u64::from(changed)));
    }
    for (node, asked) in [(2, Draining), (2, Gone), (2, Removed), (3, Removed), (3, Gone)] {
        let answer = set(&mut state, node, asked);
        assert!(matches!(answer, Err(Refusal::StandingRefused { .. })), "n{node} {asked}: {answer:?}");
    }
}

#[test]
fn a_restart_does_not_change_the_standing() {
    let mut state = formed();
    for (node, standing) in [(2, Standing::Draining), (3, Standing::Leaving)] {
        set(&mut state, node, standing).expect("possible");
        state.apply(Command::RegisterNode(super::super::state::tests::process(node, "b"))).expect("known");
        assert_eq!(stands(&state, node), Some(standing));
    }
}

#[test]
fn a_keyspace_needs_a_node_that_takes_replicas() {
    let mut state = cluster(1);
    set(&mut state, 1, Standing::Draining).expect("possible");
    assert_eq!(state.apply(create("y", 1, 1)), Err(Refusal::NoNodeForReplicas));
    set(&mut state, 1, Standing::Active).expect("possible");
    created(state.apply(create("y", 1, 1)));
}

fn holders(map: &Map, node: u64) -> Vec<PartitionId> {
    map.partitions().values().filter(|p| p.replica_on(NodeId(node)).is_some()).map(|p| p.id).collect()
}

#[test]
fn partitions_that_need_the_node_are_named() {
    let state = formed();
    let held = holders(state.map(), 2);
    let judge = |asked, live: &[u64]| assess(state.map(), NodeId(2), asked, &alive(live), |id| id == held[0]);
    let named = |blockers: &[Blocker]| blockers.iter().map(|blocker| blocker.partition).collect::<Vec<_>>();

    let calm = judge(Standing::Draining, &[1, 2, 3, 4]);
    assert_eq!((calm.replicas, calm.leaders, calm.refused), (held.len() as u64, 1, vec![]));
    assert_eq!(named(&calm.waiting), held[..1], "its leadership");
    assert_eq!(judge(Standing::Leaving, &[1, 2, 3, 4]).refused, []);

    // n3 is silent, so partitions on n2 and n3 need n2.
    let both: Vec<PartitionId> = held.iter().copied().filter(|id| holders(state.map(), 3).contains(id)).collect();
    assert!(!both.is_empty() && both.len() < held.len());
    assert_eq!(named(&judge(Standing::Draining, &[1, 2, 4]).refused), both);
    // Its partitions need three nodes, and only n1 and n4 are left.
    let few = judge(Standing::Leaving, &[1, 2, 4]);
    assert_eq!(named(&few.refused), held);
    assert!(few.refused[0].why.contains("without n2 2 nodes are left"), "{:?}", few.refused);
}

#[test]
fn the_assessment_says_what_a_leaving_node_waits_for() {
    let mut state = formed();
    set(&mut state, 2, Standing::Leaving).expect("possible");
    let held = holders(state.map(), 2);
    let why = |state: &State| {
        let assessment = assess(state.map(), NodeId(2), Standing::Leaving, &alive(&[1, 2, 3, 4]), |_| false);
        assessment.waiting.into_iter().find(|blocker| blocker.partition == held[0]).map(|blocker| blocker.why)
    };
    let not_begun = "its replica waits for its move, because the cluster limits concurrent moves";
    assert_eq!(why(&state).as_deref(), Some(not_begun));
    let partition = state.map().partition(held[0]).expect("known").clone();
    let other = (1..=4).map(NodeId).find(|node| partition.replica_on(*node).is_none()).expect("four nodes");
    let mut nodes: Vec<NodeId> = partition.members.iter().map(|m| m.node).filter(|n| *n != NodeId(2)).collect();
    nodes.push(other);
    let step = Step::SetTarget { partition: partition.id, epoch: partition.epoch, nodes };
    state.apply(Command::Step(step)).expect("the partition is stable");
    assert_eq!(why(&state), Some(format!("{other} is being brought up to date")));
}

/// Gives the `sick` ones of three nodes a trouble. Returns the nodes that may stop, and those that are not ready.
fn verdicts(sick: &[u64], is_behind: bool, trouble: fn(&mut NodeFacts)) -> (Vec<u64>, Vec<u64>) {
    let state = formed_of(cluster(3));
    let mut facts = alive(&[1, 2, 3]);
    for id in sick {
        trouble(facts.nodes.get_mut(&NodeId(*id)).unwrap());
    }
    if is_behind {
        let late = |partition| (partition, sick.iter().copied().map(NodeId).collect());
        facts.nodes.get_mut(&NodeId(1)).unwrap().behind = holders(state.map(), 3).into_iter().map(late).collect();
    }
    // The placement driver and the first keyspace of this state are only on n1.
    let replicated = holders(state.map(), 3);
    let may_stop = |id: &u64| {
        let refused = assess(state.map(), NodeId(*id), Standing::Draining, &facts, |_| false).refused;
        refused.iter().all(|blocker| !replicated.contains(&blocker.partition))
    };
    let is_unready = |id: &u64| check_follows(state.map(), &Facts { me: NodeId(*id), ..facts.clone() }).is_err();
    ((1..=3).filter(may_stop).collect(), (1..=3).filter(is_unready).collect())
}

#[test]
fn beside_a_member_that_cannot_follow_only_that_member_may_stop() {
    assert_eq!(verdicts(&[3], false, |node| node.is_disk_full = true), (vec![3], vec![3]));
    assert_eq!(verdicts(&[3], true, |_| {}), (vec![3], vec![3]));
    assert_eq!(verdicts(&[3], false, |node| node.hung_sync_ms = Some(3_000)).0, [3]);
    assert_eq!(verdicts(&[3], false, |node| node.contact = Contact::NotYet).0, [3]);
}

#[test]
fn the_only_link_between_two_members_may_not_stop() {
    assert_eq!(verdicts(&[3], false, |node| node.unheard = Some([NodeId(2)].into())).0, [2, 3]);
}

#[test]
fn a_trouble_that_a_stop_does_not_worsen_is_no_obstacle() {
    let all = (vec![1, 2, 3], vec![]);
    assert_eq!(verdicts(&[1, 2, 3], false, |node| node.is_full = true), all);
    assert_eq!(verdicts(&[2, 3], false, |node| node.is_disk_full = true), all);
    assert_eq!(verdicts(&[3], true, |node| node.slow_sync_ms = Some(300)), all, "slow is not dead");
    assert_eq!(verdicts(&[2, 3], true, |node| node.is_disk_full = true), (vec![2, 3], vec![]));
}

#[test]
fn nodes_stay_ready_if_most_of_them_are_behind_somewhere() {
    let state = formed_of(cluster(3));
    let mut facts = alive(&[1, 2, 3]);
    for (node, partition) in (1..=2).zip(holders(state.map(), 3)) {
        facts.nodes.get_mut(&NodeId(3)).unwrap().behind.insert(partition, [NodeId(node)].into());
        assert_eq!(check_follows(state.map(), &facts).is_ok(), node == 2);
    }
}

#[test]
fn a_node_may_not_stop_if_a_shrinking_partition_would_then_depend_on_a_full_disk() {
    let mut state = cluster(5);
    created(state.apply(create("x", 5, 1)));
    crate::planner::members::tests::arrive(&mut state);
    let map = state.map();
    let mut partition =
        map.partitions().values().find(|one| one.id != DRIVER && one.members.len() == 5).unwrap().clone();
    partition.target.retain(|replica| replica.node.0 <= 3);
    let obstacle = |facts: &Facts| {
        let now = View::new(map, facts, &BTreeSet::new());
        let after = View::new(map, facts, &BTreeSet::from([NodeId(2)]));
        obstacle_to_stop(&now, &after, &partition, NodeId(2))
    };

    let mut facts = alive(&[1, 2, 3, 4, 5]);
    assert_eq!(obstacle(&facts), None);

    facts.nodes.get_mut(&NodeId(3)).unwrap().is_disk_full = true;
    assert!(obstacle(&facts).unwrap().contains("being lowered to 3"));
}
