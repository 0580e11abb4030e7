//! Groups that lose their leader, their quorum, messages or disks.

use super::world::{World, definite, eventually, pair, replica, within};
use crate::{LeadershipCheck, RaftConfig, WriteError};
use meridian_base::{error::Outcome, key::NodeId};
use meridian_transport::memory::Shape;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep};

#[tokio::test(start_paused = true)]
async fn a_lost_leader_is_replaced_and_nothing_acknowledged_is_lost() {
    let mut world = World::with_group(3, RaftConfig::default()).await;
    let leader = world.leader().await;
    let index = world.write("x", 1).await;
    let began = Instant::now();
    world.crash(leader).await;
    let next = world.leader().await;
    assert_ne!(next, leader);
    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
    assert!(world.groups[&next].applied().index > index);
    assert_eq!(world.get(next, "x").as_deref(), Some("1"));
    world.write("x", 2).await;
    world.restart(leader).await;
    world.agree(world.write("x", 3).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_write_without_quorum_says_what_is_known() {
    let world = World::with_group(3, RaftConfig::default()).await;
    let leader = world.leader().await;
    let group = &world.groups[&leader];
    world.isolate(leader);
    // The lease is still fresh, so the write is proposed. Nobody can say whether it will be applied.
    let error = group.write(pair("x", "maybe"), within(300)).await.unwrap_err();
    assert_eq!((error, error.effect()), (WriteError::Timeout, Outcome::Unknown));
    // The lease is over: the write is refused before it is proposed.
    sleep(Duration::from_secs(2)).await;
    let error = group.write(pair("x", "no"), within(300)).await.unwrap_err();
    assert!(definite(error), "{error:?}");
    assert!(matches!(error, WriteError::NoQuorum | WriteError::NotLeader { .. }), "{error:?}");
    // The others elect a leader and write. When the old leader returns, its proposal is dropped, and the refused write
    // is nowhere.
    let others: Vec<u64> = world.groups.keys().copied().filter(|n| *n != leader).collect();
    let mut written = 0;
    while written == 0 {
        for n in &others {
            if let Ok((at, _)) = world.groups[n].write(pair("x", "other"), within(500)).await {
                written = at.index;
            }
        }
        sleep(Duration::from_millis(20)).await;
    }
    world.network.heal_all();
    world.agree(written).await;
    assert_eq!(world.get(leader, "x").as_deref(), Some("other"));
}

#[tokio::test(start_paused = true)]
async fn a_write_proposed_by_a_deposed_leader_is_reported_as_unknown() {
    let world = World::with_group(3, RaftConfig::default()).await;
    let leader = world.leader().await;
    world.isolate(leader);
    let group = world.groups[&leader].clone();
    let pending = world.on(leader, async move { group.write(pair("x", "maybe"), within(30_000)).await });
    let pending = meridian_env::spawn(pending);
    sleep(Duration::from_secs(4)).await;
    world.network.heal_all();
    let error = pending.await.unwrap().unwrap_err();
    assert_eq!((error, error.effect()), (WriteError::Discarded, Outcome::Unknown));
    world.agree(world.write("x", 1).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_gets_no_answers_is_replaced_although_its_messages_arrive() {
    let world = World::with_group(3, RaftConfig::default()).await;
    let leader = world.leader().await;
    for other in world.groups.keys().filter(|other| **other != leader) {
        world.network.block(NodeId(*other), NodeId(leader));
    }
    // This entry reaches the others, but their answers are lost.
    let group = world.groups[&leader].clone();
    let pending = meridian_env::spawn(world.on(leader, async move { group.write(pair("x", 1), within(30_000)).await }));
    eventually("another leads", || world.groups.iter().any(|(n, group)| *n != leader && group.is_leader())).await;
    let others: Vec<u64> = world.groups.keys().copied().filter(|n| *n != leader).collect();
    eventually("the new leader has the entry", || others.iter().any(|n| world.get(*n, "x").as_deref() == Some("1")))
        .await;
    world.network.heal_all();
    world.agree(world.write("y", 1).await).await;
    // The new leader has committed the same entry.
    assert!(pending.await.unwrap().is_ok());
}

/// A leader was stopped for a while. It now finds old answers of the others, which have elected another leader since.
#[tokio::test(start_paused = true)]
async fn old_answers_do_not_confirm_a_leader() {
    // With these times, another replica can be elected before an answer is late.
    let config = RaftConfig { heartbeat_ms: 135, election_ms: 300..310, ..RaftConfig::default() };
    for check in [LeadershipCheck::Quorum, LeadershipCheck::Lease] {
        let world = World::with_group(3, config.clone()).await;
        let leader = world.leader().await;
        let others: Vec<u64> = world.groups.keys().copied().filter(|n| *n != leader).collect();
        for other in &others {
            world.network.pause(NodeId(*other), NodeId(leader));
        }
        let group = world.groups[&leader].clone();
        let first = group.clone();
        meridian_env::spawn(world.on(leader, async move { first.write(pair("x", 1), within(30_000)).await }));
        sleep(Duration::from_millis(20)).await;
        world.isolate(leader);
        world.network.close_connections_to(NodeId(leader));
        eventually("another leads", || others.iter().any(|n| world.groups[n].is_leader())).await;
        let next = others.iter().find(|n| world.groups[n].is_leader()).unwrap();
        // At first, no quorum has confirmed the new leader.
        while world.groups[next].write(pair("y", 2), within(100)).await.is_err() {
            sleep(Duration::from_millis(1)).await;
        }
        let asked = meridian_env::spawn(world.on(leader, async move { group.read_index(check, within(200)).await }));
        sleep(Duration::from_millis(30)).await;
        for other in others {
            world.network.heal(NodeId(other), NodeId(leader));
            world.network.resume(NodeId(other), NodeId(leader));
            sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(world.get(leader, "x").as_deref(), Some("1"), "the leader has handled the old answers");
        let confirmed = asked.await.unwrap();
        assert!(confirmed.is_err(), "{check:?}: {confirmed:?} does not know of y");
    }
}

#[tokio::test(start_paused = true)]
async fn acknowledged_writes_survive_loss_delay_and_crashes() {
    let config = RaftConfig { snapshot_bytes: 20_000, log_keep_bytes: 4_000, ..RaftConfig::default() };
    let mut world = World::with_group(3, config).await;
    let rough = Shape {
        bytes_per_s: 0,
        delay_min: Duration::from_millis(1),
        delay_max: Duration::from_millis(20),
        loss: 0.03,
        duplicate: 0.1,
        reorder: 0.1,
        reorder_delay_max: Duration::from_millis(500),
    };
    world.network.shape_all(rough);
    let mut acknowledged = BTreeMap::new();
    let mut last = 0;
    for round in 0..30u64 {
        for n in 0..20 {
            let key = format!("k{n}");
            last = world.write(&key, round).await;
            acknowledged.insert(key, round.to_string());
        }
        let victim = round % 3 + 1;
        match round % 5 {
            1 => {
                world.crash(victim).await;
                world.leader().await;
                world.restart(victim).await;
            }
            3 => {
                world.network.block(NodeId(victim), NodeId(victim % 3 + 1));
                sleep(Duration::from_millis(500)).await;
                world.network.heal_all();
            }
            _ => {}
        }
    }
    world.network.shape_all(Shape::default());
    world.agree(world.write("last", 1).await.max(last)).await;
    for (key, value) in &acknowledged {
        assert_eq!(world.get(1, key).as_ref(), Some(value), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_replica_does_not_vote_before_its_lease_is_over() {
    let mut world = World::with_group(3, RaftConfig::default()).await;
    let leader = world.leader().await;
    let [voter, candidate] = [1, 2, 3].into_iter().filter(|n| *n != leader).collect::<Vec<_>>()[..] else { panic!() };
    // The candidate hears nothing from the leader, whose lease rests on the voter alone.
    world.network.block(NodeId(leader), NodeId(candidate));
    world.network.block(NodeId(candidate), NodeId(leader));
    sleep(Duration::from_millis(1750)).await;
    // The voter restarts. It has forgotten the lease, but must still keep it.
    assert!(world.groups[&leader].is_leader());
    world.crash(voter).await;
    world.restart(voter).await;
    let lease = world.config.lease();
    let restarted = Instant::now();
    while restarted.elapsed() < lease - Duration::from_millis(20) {
        assert!(!world.groups[&candidate].is_leader(), "elected {:?} after the restart", restarted.elapsed());
        assert!(!world.groups[&voter].is_leader());
        sleep(Duration::from_millis(5)).await;
    }
    // Later there is a leader, and nothing is lost.
    world.network.heal_all();
    world.agree(world.write("x", 1).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_machine_that_panics_stops_its_replica_and_tells_the_writer() {
    let world = World::with_group(1, RaftConfig::default()).await;
    let group = &world.groups[&1];
    let error = group.write(pair("panic", 1), within(5000)).await.unwrap_err();
    assert_eq!((error, error.effect()), (WriteError::Stopped { proposed: true }, Outcome::Unknown));
    eventually("stopped", || group.role() == crate::Role::Stopped).await;
    let error = group.write(pair("x", 1), within(1000)).await.unwrap_err();
    assert!(definite(error));
    group.shutdown().await;
    group.shutdown().await;
    assert_eq!(group.replica(), replica(1));
}

/// What a client sees in a minute with many faults: when each write was acknowledged, and its index.
fn rough_history(seed: u64) -> Vec<(Duration, u64)> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        let began = Instant::now();
        let config = RaftConfig { snapshot_bytes: 5_000, log_keep_bytes: 1_000, ..RaftConfig::default() };
        let mut world = World::with_group_seeded(3, seed, config).await;
        world.network.shape_all(Shape { delay_max: Duration::from_millis(30), loss: 0.05, ..Shape::default() });
        let mut history = Vec::new();
        for n in 0..100u64 {
            history.push((began.elapsed(), world.write(&format!("k{}", n % 7), n).await));
            if n % 25 == 10 {
                let victim = world.leader().await;
                world.crash(victim).await;
                world.leader().await;
                world.restart(victim).await;
            }
        }
        history
    })
}

#[test]
fn the_same_seed_gives_the_same_history() {
    let first = rough_history(1);
    assert_eq!(first, rough_history(1));
    assert_ne!(first, rough_history(2));
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_cannot_be_written_is_tried_again_and_stops_nothing() {
    let config = RaftConfig { snapshot_bytes: 20_000, log_keep_bytes: 4_000, ..RaftConfig::default() };
    let world = World::with_group(1, config).await;
    world.nodes[&1].snapshots.set_full(true);
    for n in 0..500 {
        world.write(&format!("k{}", n % 10), n).await;
        sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(world.groups[&1].status().snapshot, 0);
    world.nodes[&1].snapshots.set_full(false);
    let short = || {
        let status = world.groups[&1].status();
        status.snapshot > 0 && status.purged > 0
    };
    eventually("the log is purged, without another write", short).await;
    world.write("k", "v").await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_was_suspended_no_longer_trusts_its_lease() {
    let world = World::with_group(3, RaftConfig::default()).await;
    let leader = world.leader().await;
    let group = &world.groups[&leader];
    // Only after this time can the clock show a full lease.
    sleep(Duration::from_secs(2)).await;
    group.read_index(LeadershipCheck::Lease, within(100)).await.expect("the followers promise a lease");
    world.isolate(leader);
    group.read_index(LeadershipCheck::Lease, within(100)).await.expect("a quorum was heard just now");
    // For the others ten seconds pass, in which they elect a leader and write. The clock of this leader's timers stands
    // still.
    world.nodes[&leader].process.as_ref().unwrap().clock.suspend(Duration::from_secs(10));
    let read = group.read_index(LeadershipCheck::Lease, within(100)).await;
    assert!(read.is_err(), "{read:?}");
}
