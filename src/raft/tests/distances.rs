//! Reads in a group whose replicas are far from each other.

use super::world::{World, within};
use crate::LeadershipCheck;
use futures_util::future::join_all;
use meridian_base::key::NodeId;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Node 1 leads. `near` is 30 ms away from it, and the other follower 70 ms.
async fn three_sites(near: u64) -> World {
    let world = World::settled(3, 0).await;
    for (one, other, ms) in [(1, near, 30), (1, 5 - near, 70), (2, 3, 90)] {
        world.set_round_trip(one, other, ms);
    }
    sleep(Duration::from_secs(2)).await;
    world
}

/// The longest of many linearizable reads that overlap, in milliseconds.
async fn longest_read(world: &World, n: u64) -> u128 {
    let read = async |begin_ms: u64| {
        sleep(Duration::from_millis(begin_ms)).await;
        let began = Instant::now();
        world.groups[&n].read_index(LeadershipCheck::Quorum, within(1_000)).await.unwrap();
        began.elapsed().as_millis()
    };
    join_all((0..300).map(read)).await.into_iter().max().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_linearizable_read_takes_one_round_trip_from_every_site() {
    for near in [2, 3] {
        let world = three_sites(near).await;
        for (n, round_trip) in [(1, 30), (near, 30), (5 - near, 70)] {
            let longest = longest_read(&world, n).await;
            assert!((round_trip..=round_trip * 9 / 8 + 2).contains(&longest), "node {n}: {longest} ms");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_leader_returns_to_the_near_voter() {
    let world = three_sites(3).await;
    world.network.block(NodeId(1), NodeId(3));
    longest_read(&world, 1).await;
    assert!(longest_read(&world, 1).await < 85, "the far voter answers, and no read waits for the near one");
    world.network.heal_all();
    world.set_round_trip(1, 3, 30);
    world.set_round_trip(1, 2, 70);
    for _ in 0..15 {
        longest_read(&world, 1).await;
    }
    assert!(longest_read(&world, 1).await < 40);
}

#[tokio::test(start_paused = true)]
async fn of_five_voters_a_follower_and_the_leader_are_no_quorum() {
    let world = World::settled(5, 0).await;
    [3, 4, 5].into_iter().for_each(|n| world.isolate(n));
    assert!(world.groups[&2].read_index(LeadershipCheck::Quorum, within(500)).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_far_follower_refreshes_in_time_for_bounded_reads() {
    let world = three_sites(2).await;
    let bound = Duration::from_millis(200);
    world.groups[&3].fresh_within(bound, within(1_000)).await.unwrap();
    for _ in 0..50 {
        sleep(Duration::from_millis(20)).await;
        world.groups[&3].fresh_within(bound, Instant::now()).await.expect("it needs no wait");
    }
}
