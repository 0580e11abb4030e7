//! Leaders whose connections end or fall silent: because they have died, or although they live.

use super::world::{World, eventually, pair, within};
use crate::{LeadershipCheck, WriteError};
use bytes::Bytes;
use meridian_base::key::NodeId;
use meridian_transport::Kind;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// Kills node 1, and returns the time until another leader has acknowledged a write.
async fn failover_time(world: &mut World) -> Duration {
    let began = Instant::now();
    world.crash(1).await;
    world.network.close_connections_to(NodeId(1));
    world.write("after", 1).await;
    began.elapsed()
}

/// Ends the connections of node 1, and refuses new ones for some time.
fn reset_leader(world: &World, time: Duration) {
    for other in world.nodes.keys().filter(|other| **other != 1) {
        world.network.disconnect(NodeId(1), NodeId(*other), time);
        world.network.disconnect(NodeId(*other), NodeId(1), time);
    }
}

#[tokio::test(start_paused = true)]
async fn a_dead_leader_is_replaced_at_once_by_one_election() {
    for (voters, sleeps) in [(3, false), (5, false), (3, true)] {
        for seed in 0..3 {
            let mut world = World::settled(voters, seed).await;
            let term = world.groups[&1].leadership().term;
            if sleeps {
                eventually("it sleeps", || world.groups.values().all(crate::Group::is_asleep)).await;
            }
            let took = failover_time(&mut world).await;
            assert!(took < SECOND / 8, "{voters} voters, seed {seed}: {took:?}");
            sleep(3 * SECOND).await;
            assert_eq!(world.groups[&2].leadership().term, term + 1);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_restarts_at_once_does_not_end_the_quick_failover() {
    for seed in 0..3 {
        let mut world = World::settled(3, seed).await;
        let began = Instant::now();
        world.crash(1).await;
        world.network.close_connections_to(NodeId(1));
        world.restart(1).await;
        world.write("after", 1).await;
        assert!(began.elapsed() < SECOND / 4, "seed {seed}: {:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn the_follower_with_the_longer_log_wins_without_delay_over_long_links() {
    for behind in [2, 3] {
        let mut world = World::settled(3, 0).await;
        // A search for the end of the shorter log would take several round trips.
        for n in 0..200 {
            world.write("x", n).await;
        }
        for (one, other, ms) in [(1, 2, 30), (1, 3, 70), (2, 3, 90)] {
            world.set_round_trip(one, other, ms);
        }
        sleep(SECOND).await;
        world.network.block(NodeId(1), NodeId(behind));
        world.write("x", 1).await;
        let took = failover_time(&mut world).await;
        assert!(took < SECOND * 48 / 100, "five round trips: {took:?}");
        assert!(!world.groups[&behind].is_leader());
    }
}

#[tokio::test(start_paused = true)]
async fn requests_wait_for_the_new_leader() {
    let mut world = World::settled(3, 0).await;
    world.agree(world.write("x", 1).await).await;
    world.crash(1).await;
    world.network.close_connections_to(NodeId(1));
    sleep(SECOND / 1_000).await;
    let write = |n: u64| world.groups[&n].write(pair("x", 2), within(1_000));
    let read = world.groups[&2].read_index(LeadershipCheck::Quorum, within(1_000));
    let (at_loser, at_winner, read) = tokio::join!(write(2), write(3), read);
    assert_eq!(at_loser.unwrap_err(), WriteError::NotLeader { leader: Some(world.groups[&3].replica()) });
    at_winner.unwrap();
    read.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_short_reset_changes_nothing() {
    let world = World::settled(3, 0).await;
    let group = &world.groups[&1];
    let before = group.leadership();
    reset_leader(&world, SECOND / 20);
    sleep(3 * SECOND).await;
    assert_eq!(group.leadership(), before);
    // The followers still promise leases, and refuse a candidate that is alone with its suspicion.
    group.read_index(LeadershipCheck::Lease, within(100)).await.unwrap();
    world.network.disconnect(NodeId(3), NodeId(1), 20 * SECOND);
    sleep(15 * SECOND).await;
    assert_eq!(group.leadership(), before);
}

#[tokio::test(start_paused = true)]
async fn a_living_leader_is_replaced_only_after_the_lease_that_it_trusts() {
    for has_lease_reads in [false, true] {
        let world = World::settled(3, 0).await;
        let old = &world.groups[&1];
        if has_lease_reads {
            old.read_index(LeadershipCheck::Lease, within(100)).await.unwrap();
        }
        reset_leader(&world, 10 * SECOND);
        let began = Instant::now();
        let mut reads = 0;
        while ![2, 3].iter().any(|n| world.groups[n].is_leader()) {
            reads += usize::from(old.read_index(LeadershipCheck::Lease, within(5)).await.is_ok());
            sleep(SECOND / 100).await;
        }
        assert!(old.read_index(LeadershipCheck::Lease, within(5)).await.is_err(), "two replicas serve reads");
        assert_eq!(reads > 0, has_lease_reads);
        assert_eq!(began.elapsed() > SECOND / 2, has_lease_reads, "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_stops_asking_for_leases_when_their_reads_end() {
    let mut world = World::settled(3, 0).await;
    world.groups[&1].read_index(LeadershipCheck::Lease, within(100)).await.unwrap();
    for n in 0..13 {
        world.write("x", n).await;
        sleep(SECOND).await;
    }
    assert!(failover_time(&mut world).await < SECOND / 8);
}

#[tokio::test(start_paused = true)]
async fn a_silent_leader_is_replaced_after_one_lease_by_one_election() {
    for (voters, sleeps) in [(3, false), (5, false), (3, true)] {
        for seed in 0..3 {
            let mut world = World::settled(voters, seed).await;
            let term = world.groups[&1].leadership().term;
            world.groups[&1].read_index(LeadershipCheck::Lease, within(100)).await.unwrap();
            if sleeps {
                eventually("it sleeps", || world.groups.values().all(crate::Group::is_asleep)).await;
            }
            world.isolate(1);
            let began = Instant::now();
            let old = world.groups.remove(&1).unwrap();
            eventually("another leads", || world.groups.values().any(crate::Group::is_leader)).await;
            assert!(old.read_index(LeadershipCheck::Lease, within(5)).await.is_err(), "two replicas serve reads");
            world.write("after", 1).await;
            assert!(began.elapsed() < SECOND, "{voters} voters, seed {seed}: {:?}", began.elapsed());
            sleep(3 * SECOND).await;
            assert_eq!(world.groups[&2].leadership().term, term + 1);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_stays_during_a_silence_that_is_short_for_its_links_or_that_only_one_follower_hears() {
    for (round_trip_ms, deaf, silence_ms) in [(2, [2, 3].as_slice(), 700), (100, &[2, 3], 1_300), (2, &[3], 10_000)] {
        let world = World::settled(3, 0).await;
        let before = world.groups[&1].leadership();
        for follower in [2, 3] {
            world.set_round_trip(1, follower, round_trip_ms);
        }
        sleep(SECOND).await;
        deaf.iter().for_each(|n| world.network.block(NodeId(1), NodeId(*n)));
        sleep(Duration::from_millis(silence_ms)).await;
        assert_eq!(world.groups[&2].leadership(), before, "{silence_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_node_still_pings_gets_the_whole_election_timeout() {
    let mut world = World::settled(3, 0).await;
    let before = world.groups[&2].leadership();
    world.crash(1).await;
    world.start(1);
    let endpoint = &world.nodes[&1].process.as_ref().unwrap().hub.endpoint;
    for _ in 0..5 {
        for follower in [2, 3] {
            endpoint.cast(NodeId(follower), Kind::Ping, Bytes::new()).unwrap();
        }
        sleep(SECOND / 4).await;
    }
    assert_eq!(world.groups[&2].leadership(), before);
    world.write("after", 1).await;
}

#[tokio::test(start_paused = true)]
async fn followers_do_not_count_their_own_pause_as_silence() {
    let world = World::settled(3, 0).await;
    let before = world.groups[&2].leadership();
    world.isolate(1);
    sleep(SECOND / 10).await;
    tokio::time::advance(SECOND).await;
    sleep(SECOND / 5).await;
    assert_eq!(world.groups[&2].leadership(), before);
}
