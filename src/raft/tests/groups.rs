//! A healthy group: writes, reads, staleness, members, leadership.

use super::world::{GROUP, World, definite, eventually, pair, replica, within};
use crate::{
    Goal, LeadershipCheck, MembersError, RaftConfig, ReadIndexError, Role, WriteError,
    network::messages::{self, Address, Status},
    reads::shared_checks::VOTER_DEADLINE,
    types::Vote,
};
use meridian_base::key::{NodeId, Replica, ReplicaId};
use meridian_transport::{Kind, memory::Shape};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

#[tokio::test(start_paused = true)]
async fn a_write_is_answered_by_the_machine_and_reaches_every_replica() {
    let world = World::with_group(3, RaftConfig::default()).await;
    let leader = world.leader().await;
    let group = &world.groups[&leader];
    let (first, before) = group.write(pair("a", 1), within(1000)).await.unwrap();
    assert_eq!(before, None);
    let (second, before) = group.write(pair("a", 2), within(1000)).await.unwrap();
    assert_eq!(before.as_deref(), Some("1"));
    assert!(second.index > first.index && second.term == first.term);
    assert_eq!(group.read(|m, at| (m.pairs["a"].clone(), at)), ("2".to_owned(), second));
    world.agree(second.index).await;

    let follower = world.groups.values().find(|group| !group.is_leader()).unwrap();
    let refused = follower.write(pair("a", 3), within(1000)).await.unwrap_err();
    assert_eq!(refused, WriteError::NotLeader { leader: Some(replica(leader)) });
    assert!(definite(refused));
    let status = group.status();
    assert_eq!((status.role, status.leader), (Role::Leader, Some(replica(leader))));
    assert_eq!(status.voters, [1, 2, 3].map(replica));
    assert!(status.members_committed && !status.joint && status.learners.is_empty());
    assert_eq!(status.lag.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn many_writes_at_once_are_all_applied_once_and_in_one_order() {
    let world = World::with_group(3, RaftConfig::default()).await;
    let group = &world.groups[&world.leader().await];
    let before = group.read(|m, _| m.applied);
    let writes = (0..2000).map(|n| group.write(pair(&format!("k{}", n % 50), n), within(5000)));
    let mut indexes: Vec<u64> =
        futures_util::future::join_all(writes).await.into_iter().map(|written| written.unwrap().0.index).collect();
    indexes.sort_unstable();
    indexes.dedup();
    assert_eq!(indexes.len(), 2000, "every write has its own place");
    world.agree(*indexes.last().unwrap()).await;
    assert_eq!(group.read(|m, _| m.applied), before + 2000);
}

#[tokio::test(start_paused = true)]
async fn after_a_read_index_any_replica_has_every_acknowledged_write() {
    let world = World::with_group(3, RaftConfig::default()).await;
    for round in 0..20 {
        world.write("x", round).await;
        for (n, group) in &world.groups {
            for check in [LeadershipCheck::Quorum, LeadershipCheck::Lease] {
                let point = group.read_index(check, within(1000)).await.unwrap();
                assert!(group.applied().index >= point.index);
                assert_eq!(world.get(*n, "x").as_deref(), Some(round.to_string().as_str()), "node {n}, {check:?}");
                assert_eq!(point.role == Role::Leader, group.is_leader());
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_index_includes_every_entry_that_any_replica_has_applied() {
    let world = World::with_group(3, RaftConfig::default()).await;
    world.network.shape_all(Shape { delay_max: Duration::from_millis(3), ..Shape::default() });
    let leader = world.groups[&world.leader().await].clone();
    let writer = leader.clone();
    let writes = meridian_env::spawn(async move {
        for n in 0..500 {
            writer.write(pair("x", n), within(1000)).await.unwrap();
        }
    });
    let mut reads = 0;
    while !writes.is_finished() {
        let seen = world.groups.values().map(|group| group.applied().index).max().unwrap();
        let point = leader.read_index(LeadershipCheck::Quorum, within(1000)).await.unwrap();
        assert!(point.index >= seen, "{} < {seen}", point.index);
        reads += 1;
    }
    writes.await.unwrap();
    assert!(reads > 100, "{reads}");
}

#[tokio::test(start_paused = true)]
async fn a_read_index_waits_for_entries_that_the_replica_lacks() {
    let world = World::with_group(3, RaftConfig::default()).await;
    world.network.shape_all(Shape { delay_max: Duration::from_millis(20), loss: 0.15, ..Shape::default() });
    let mut passed = 0;
    for round in 0..60u64 {
        world.write("x", round).await;
        for (n, group) in world.groups.iter().filter(|(_, group)| !group.is_leader()) {
            if group.read_index(LeadershipCheck::Quorum, within(500)).await.is_ok() {
                passed += 1;
                assert_eq!(world.get(*n, "x"), Some(round.to_string()), "node {n}");
            }
        }
    }
    // With 16 different seeds, 44 to 73 reads succeed: the network loses every seventh message.
    assert!(passed > 30, "{passed}");
}

#[tokio::test(start_paused = true)]
async fn a_read_index_without_leader_or_quorum_fails_in_time() {
    let mut world = World::with_group(3, RaftConfig::default()).await;
    let leader = world.leader().await;
    let follower = *world.groups.keys().find(|n| **n != leader).unwrap();
    world.isolate(leader);
    world.isolate(follower);
    let began = Instant::now();
    let error = world.groups[&leader].read_index(LeadershipCheck::Quorum, within(5000)).await.unwrap_err();
    assert!(matches!(error, ReadIndexError::NoQuorum | ReadIndexError::NoLeader { .. }), "{error:?}");
    assert!(began.elapsed() < Duration::from_secs(3));
    let error = world.groups[&follower].read_index(LeadershipCheck::Quorum, within(300)).await.unwrap_err();
    assert_eq!(error, ReadIndexError::Timeout);
    world.crash(leader).await;
    let error = world.groups[&follower].read_index(LeadershipCheck::Quorum, within(5000)).await.unwrap_err();
    assert!(matches!(error, ReadIndexError::NoLeader { .. } | ReadIndexError::Timeout), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn a_voter_confirms_only_the_leader_that_it_follows() {
    let world = World::with_group(3, RaftConfig::default()).await;
    let leader = world.leader().await;
    let follower = *world.groups.keys().find(|n| **n != leader).unwrap();
    let term = world.groups[&leader].leadership().term;
    let address = Address { group: GROUP, from: replica(leader).id, to: replica(follower).id };
    let confirms = async |vote| {
        let endpoint = &world.nodes[&leader].process.as_ref().unwrap().hub.endpoint;
        let call = endpoint.call(
            NodeId(follower),
            Kind::LeadershipCheck,
            messages::encode_check(address, &vote),
            Duration::from_secs(1),
        );
        messages::decode_status(call.await.unwrap()).unwrap().0
    };
    eventually("the follower has heard of its leader", || {
        world.groups[&follower].leadership().leader == Some(replica(leader))
    })
    .await;
    assert_eq!(confirms(Vote::new_committed(term, leader)).await, Status::Ok);
    assert_eq!(confirms(Vote::new_committed(term - 1, leader)).await, Status::NotLeader);
    assert_eq!(confirms(Vote::new_committed(term, follower)).await, Status::NotLeader);
    assert_eq!(confirms(Vote::new_committed(term + 1, leader)).await, Status::NotLeader, "not heard of yet");
    world.groups[&leader].transfer(replica(follower).id).await.unwrap();
    eventually("the follower leads", || world.groups[&follower].is_leader()).await;
    assert_eq!(confirms(Vote::new_committed(term, leader)).await, Status::NotLeader, "it leads itself");
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_does_not_answer_delays_only_one_read() {
    let world = World::with_group(3, RaftConfig::default()).await;
    let leader = world.leader().await;
    world.write("x", 1).await;
    let followers: Vec<u64> = world.groups.keys().copied().filter(|n| *n != leader).collect();
    // Each follower is silent three times, so the leader's choice of a voter is wrong at least once.
    for silent in followers.iter().copied().cycle().take(6) {
        world.isolate(silent);
        for round in 0..3 {
            let began = Instant::now();
            world.groups[&leader].read_index(LeadershipCheck::Quorum, within(500)).await.unwrap();
            assert!(round == 0 || began.elapsed() < VOTER_DEADLINE, "round {round}: {:?}", began.elapsed());
        }
        world.network.heal_all();
    }
}

#[tokio::test(start_paused = true)]
async fn a_busy_node_holds_back_commits_only_from_followers_that_nobody_reads() {
    let world = World::with_group(3, RaftConfig { busy_from: (1, 1), ..RaftConfig::default() }).await;
    let leader = world.leader().await;
    let followers: Vec<u64> = world.groups.keys().copied().filter(|n| *n != leader).collect();
    // Whether each follower has applied a write after the usual times.
    let are_prompt = async |late_reader: Option<u64>| {
        world.write("x", 0).await;
        let index = world.write("x", 1).await;
        late_reader.iter().for_each(|n| world.groups[n].announce_reader());
        tokio::time::sleep(Duration::from_millis(25)).await;
        let applied: Vec<bool> = followers.iter().map(|n| world.groups[n].applied().index == index).collect();
        world.agree(index).await;
        applied
    };
    assert_eq!(are_prompt(None).await, [false, false]);
    assert_eq!(are_prompt(Some(followers[0])).await, [true, false]);
    world.groups[&followers[1]].read_index(LeadershipCheck::Quorum, within(20)).await.unwrap();
    assert_eq!(are_prompt(None).await, [true, true]);
}

#[tokio::test(start_paused = true)]
async fn voters_outside_the_fast_quorum_get_entries_in_batches() {
    let world = World::with_group(3, RaftConfig::default()).await;
    let leader = world.leader().await;
    let followers: Vec<u64> = world.groups.keys().copied().filter(|n| *n != leader).collect();
    let mut needed = Vec::new();
    for round in 0..2 {
        let mut steps = BTreeMap::<u64, BTreeSet<u64>>::new();
        let last = {
            let mut last = 0;
            for n in 0..100 {
                last = world.write("x", n).await;
                for follower in &followers {
                    let applied = world.groups[follower].read(|_, at| at.index);
                    steps.entry(*follower).or_default().insert(applied);
                }
            }
            last
        };
        let most = followers.iter().copied().max_by_key(|follower| steps[follower].len()).unwrap();
        let least = followers.iter().copied().find(|follower| *follower != most).unwrap();
        assert!(steps[&most].len() > 2 * steps[&least].len(), "round {round}: {steps:?}");
        needed.push(most);
        let began = Instant::now();
        eventually("everyone has everything", || {
            followers.iter().all(|follower| world.groups[follower].read(|_, at| at.index) == last)
        })
        .await;
        assert!(began.elapsed() < Duration::from_millis(30), "{:?}", began.elapsed());
        // The fast quorum no longer includes the silent follower. The other one gets the next entry at once or a little
        // later.
        world.isolate(most);
        for n in 0..20 {
            let began = Instant::now();
            world.write("x", n).await;
            assert!(began.elapsed() < Duration::from_millis(20), "{n}: {:?}", began.elapsed());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        world.network.heal_all();
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert_ne!(needed[0], needed[1], "the follower that was silent is not in the next fast quorum");
}

#[tokio::test(start_paused = true)]
async fn freshness_is_never_overstated() {
    let world = World::with_group(3, RaftConfig::default()).await;
    let leader = world.leader().await;
    let follower = *world.groups.keys().find(|n| **n != leader).unwrap();
    let group = &world.groups[&follower];
    let second = Duration::from_secs(1);
    world.write("x", 1).await;
    let stale = group.fresh_within(second, within(1000)).await.unwrap();
    assert!(stale < Duration::from_millis(200), "{stale:?}");
    assert_eq!(world.get(follower, "x").as_deref(), Some("1"));

    // While the follower is disconnected, the staleness that it reports grows. It never lacks a write that is older
    // than that.
    world.isolate(follower);
    let disconnected = Instant::now();
    world.write("x", 2).await;
    let missed = Instant::now();
    tokio::time::sleep(second / 4).await;
    let stale = group.fresh_within(second, within(200)).await.unwrap();
    assert!(stale >= disconnected.elapsed(), "{stale:?}");
    assert_eq!(world.get(follower, "x").as_deref(), Some("1"));
    tokio::time::sleep(second).await;
    assert!(missed.elapsed() > second);
    assert!(group.fresh_within(second, within(200)).await.is_err(), "it misses a write older than a second");
    assert!(group.fresh_within(20 * second, within(200)).await.unwrap() >= disconnected.elapsed());

    world.network.heal_all();
    eventually("fresh again", || world.get(follower, "x").as_deref() == Some("2")).await;
    assert!(group.fresh_within(Duration::ZERO, within(5000)).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn leadership_is_watched_and_transferred() {
    let world = World::with_group(3, RaftConfig::default()).await;
    let leader = world.leader().await;
    let to = *world.groups.keys().find(|n| **n != leader).unwrap();
    world.write("x", 1).await;
    world.agree(0).await;
    let mut watched = world.groups[&leader].watch_leadership();
    let before = *watched.borrow();
    assert_eq!(before.leader, Some(replica(leader)));
    let began = Instant::now();
    world.groups[&leader].transfer(ReplicaId(to)).await.unwrap();
    while watched.borrow().leader != Some(replica(to)) {
        watched.changed().await.unwrap();
    }
    assert!(watched.borrow().term > before.term);
    assert!(began.elapsed() < Duration::from_millis(500), "without waiting for an election: {:?}", began.elapsed());
    assert_eq!(world.leader().await, to);
    assert!(matches!(world.groups[&leader].transfer(ReplicaId(to)).await, Err(MembersError::NotLeader { .. })));
    assert!(matches!(world.groups[&to].transfer(ReplicaId(99)).await, Err(MembersError::Refused(_))));
}

#[tokio::test(start_paused = true)]
async fn members_change_from_one_to_three_to_others() {
    let mut world = World::with_group(1, RaftConfig::default()).await;
    world.write("x", 1).await;
    for n in 2..=5 {
        world.start(n);
        world.open(replica(n)).await;
    }
    let three = [1, 2, 3].map(replica);
    world.groups[&1].set_members(Goal::new(&three), within(10_000)).await.unwrap();
    let status = world.groups[&1].status();
    assert_eq!((status.voters.as_slice(), status.joint, status.learners.len()), (three.as_slice(), false, 0));
    assert_eq!(world.get(3, "x").as_deref(), Some("1"));
    // The same request again changes nothing.
    world.groups[&1].set_members(Goal::new(&three), within(10_000)).await.unwrap();
    assert_eq!(world.groups[&1].status().members_at, status.members_at);

    // All members but one are replaced, and the leader may be among them. It transfers its leadership, and the new
    // leader finishes the change.
    let others = [3, 4, 5].map(replica);
    let mut asked = 0;
    loop {
        asked += 1;
        assert!(asked < 100, "never done");
        let leader = world.leader().await;
        match world.groups[&leader].set_members(Goal::new(&others), within(10_000)).await {
            Ok(()) => break,
            Err(MembersError::MustHandOver { to }) => world.groups[&leader].transfer(to.id).await.unwrap(),
            Err(MembersError::NotLeader { .. }) => {}
            Err(error) => panic!("{error}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for n in [1, 2] {
        world.groups.remove(&n).unwrap().destroy().await.unwrap();
    }
    let leader = world.leader().await;
    assert_eq!(world.groups[&leader].status().voters, others);
    world.agree(world.write("x", 2).await).await;

    let refused = world.groups[&leader].set_members(Goal::new(&[]), within(1000)).await.unwrap_err();
    assert!(matches!(refused, MembersError::Refused(_)));
}

/// The longest time without an acknowledged write, while clients write constantly and `change` runs.
async fn longest_pause(world: &World, change: impl Future<Output = ()>) -> Duration {
    let last = std::cell::Cell::new((Instant::now(), Duration::ZERO));
    let client = async || loop {
        for group in world.groups.values().filter(|group| group.is_leader()) {
            if group.write(pair("x", 1), within(100)).await.is_ok() {
                let (at, longest) = last.get();
                last.set((Instant::now(), longest.max(at.elapsed())));
            }
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    };
    let clients = futures_util::future::join_all((0..8).map(|_| client()));
    tokio::select! {
        () = change => {}
        _ = clients => {}
    }
    let (at, longest) = last.get();
    longest.max(at.elapsed())
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_is_to_be_removed_transfers_first_also_under_constant_writes() {
    for (before, stay) in [(3, 1), (3, 0), (1, 0)] {
        let mut world = World::with_group(before, RaftConfig::default()).await;
        for n in before + 1..=2 * before {
            world.start(n);
            world.open(replica(n)).await;
        }
        let first = world.leader().await;
        // The group keeps its size. Of the old members, `stay` remain, and the leader is not one of them.
        let others = (1..=before).filter(|n| *n != first).take(stay);
        let target: Vec<Replica> = others.chain(before + 1..=2 * before).take(before as usize).map(replica).collect();
        let change = async {
            let deadline = within(20_000);
            loop {
                assert!(Instant::now() < deadline, "never done");
                for group in world.groups.values().filter(|group| group.is_leader()) {
                    match group.set_members(Goal::new(&target), within(10_000)).await {
                        Ok(()) => return,
                        Err(MembersError::MustHandOver { to }) => group.transfer(to.id).await.unwrap(),
                        Err(_) => {}
                    }
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let pause = longest_pause(&world, change).await;
        let election = Duration::from_millis(world.config.election_ms.start);
        assert!(pause < election, "{stay} of {before} stay: nobody wrote for {pause:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_destroyed_replica_is_never_opened_again_and_a_new_one_has_another_id() {
    let mut world = World::with_group(3, RaftConfig::default()).await;
    let leader = world.leader().await;
    let gone = *world.groups.keys().find(|n| **n != leader).unwrap();
    world.groups.remove(&gone).unwrap().destroy().await.unwrap();
    let hub = std::sync::Arc::clone(&world.nodes[&gone].process.as_ref().unwrap().hub);
    let found = world.found(replica(gone));
    assert!(found.tombstone && found.entries.is_empty());
    let opened = super::world::Pairs::default();
    let refused = crate::Group::open(&hub, GROUP, ReplicaId(gone), &found, opened).await.unwrap_err();
    assert!(matches!(refused, crate::OpenError::Destroyed));

    // A new replica of the group on the same node. It does not get the messages for the old one, and joins under its
    // own id.
    let anew = Replica { id: ReplicaId(10), node: NodeId(gone) };
    world.open(anew).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(world.groups[&gone].applied().index, 0, "messages for the old replica were not taken");
    let leader = world.leader().await;
    let target: Vec<Replica> = (1..=3).filter(|n| *n != gone).map(replica).chain([anew]).collect();
    world.groups[&leader].set_members(Goal::new(&target), within(10_000)).await.unwrap();
    world.agree(world.write("x", 1).await).await;
}
