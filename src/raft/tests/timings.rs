//! Nodes with different settings.

use super::world::{World, eventually, replica, within};
use crate::{Group, LeadershipCheck, RaftConfig};
use meridian_base::key::NodeId;
use std::time::Duration;
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

fn with_lease(ms: u64) -> RaftConfig {
    RaftConfig { election_ms: ms * 2 / 3..ms, ..RaftConfig::default() }
}

/// Three nodes, of which node 1 leads.
async fn group(leader: RaftConfig, followers: RaftConfig) -> World {
    let mut world = World::new(0, leader);
    for n in 1..=3 {
        world.start(n);
        world.open(replica(n)).await;
        world.config = followers.clone();
    }
    world.groups[&1].initialize(&[1, 2, 3].map(replica)).await.unwrap();
    assert_eq!(world.leader().await, 1);
    world
}

async fn reads_by_lease(world: &World) -> bool {
    world.groups[&1].read_index(LeadershipCheck::Lease, within(5)).await.is_ok()
}

/// Has the followers promise a lease, and then disconnects the leader.
async fn isolate_after_promises(world: &World) {
    world.groups[&1].read_index(LeadershipCheck::Lease, within(100)).await.unwrap();
    world.isolate(1);
}

async fn until_replaced(world: &World) {
    eventually("another leads", || [2, 3].iter().any(|n| world.groups[n].is_leader())).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_trusts_no_longer_lease_than_its_followers_promise() {
    let world = group(with_lease(4_500), with_lease(900)).await;
    isolate_after_promises(&world).await;
    assert!(reads_by_lease(&world).await);
    until_replaced(&world).await;
    assert!(!reads_by_lease(&world).await, "two replicas serve reads");
}

#[tokio::test(start_paused = true)]
async fn a_transfer_ends_the_lease_before_the_leader_hears_of_its_successor() {
    let world = group(with_lease(4_500), with_lease(4_500)).await;
    world.agree(world.write("x", 1).await).await;
    world.groups[&1].read_index(LeadershipCheck::Lease, within(100)).await.unwrap();
    for follower in [2, 3] {
        world.network.block(NodeId(follower), NodeId(1));
    }
    assert!(world.groups[&1].is_fresh_by_lease());
    let promised = tokio::time::Instant::now();
    world.groups[&1].transfer(replica(2).id).await.unwrap();
    until_replaced(&world).await;
    assert!(promised.elapsed() < SECOND && world.groups[&1].is_leader());
    assert!(!world.groups[&1].is_fresh_by_lease() && !reads_by_lease(&world).await, "two replicas serve reads");
}

#[tokio::test(start_paused = true)]
async fn followers_that_restart_with_a_shorter_lease_keep_their_longer_promise() {
    let mut world = group(with_lease(9_000), with_lease(9_000)).await;
    isolate_after_promises(&world).await;
    sleep(SECOND).await;
    assert!(reads_by_lease(&world).await);
    world.config = with_lease(900);
    // The first of these starts must not make the second one forget the promise.
    for _ in 0..2 {
        for n in [2, 3] {
            world.crash(n).await;
            world.start(n);
        }
        sleep(SECOND / 10).await;
    }
    for n in [2, 3] {
        world.open(replica(n)).await;
    }
    until_replaced(&world).await;
    assert!(!reads_by_lease(&world).await, "two replicas serve reads");
}

#[tokio::test(start_paused = true)]
async fn followers_on_which_sleep_is_off_replace_an_idle_leader() {
    let mut world = group(RaftConfig::default(), RaftConfig { sleep_after_ms: 0, ..RaftConfig::default() }).await;
    sleep(10 * SECOND).await;
    assert!(!world.groups.values().any(Group::is_asleep));
    world.crash(1).await;
    until_replaced(&world).await;
}
