//! Groups on long and thin links and on disks that hang, and transfers of leadership that go wrong.

use super::world::{GROUP, Pairs, World, eventually, pair, replica, within};
use crate::{
    Goal, Group, LeadershipCheck, OpenError, RaftConfig, WriteError,
    network::messages::{self, Address},
    types::{Vote, log_id},
};
use bytes::Bytes;
use meridian_base::key::{NodeId, ReplicaId};
use meridian_log::snapshots::SnapshotStore as _;
use meridian_transport::{
    Kind, LaneId,
    endpoint::{Reply, Service},
    memory::Shape,
};
use openraft::raft::VoteRequest;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

struct Acknowledging;

impl Service for Acknowledging {
    fn handle(&self, _from: NodeId, _body: Bytes, reply: Reply) {
        reply.send(Bytes::new());
    }
}

/// A group of three, and its nodes, the leader first.
async fn three(config: RaftConfig) -> (World, [u64; 3]) {
    let world = World::with_group(3, config).await;
    let leader = world.leader().await;
    world.agree(world.write("x", 0).await).await;
    (world, [leader, leader % 3 + 1, (leader + 1) % 3 + 1])
}

#[tokio::test(start_paused = true)]
async fn a_far_quorum_keeps_its_leader_and_falls_asleep() {
    let (world, [leader, ..]) = three(RaftConfig::default()).await;
    let group = &world.groups[&leader];
    let before = group.leadership();
    world.network.shape_all(Shape::delay(SECOND / 5));
    for n in 0..30 {
        sleep(2 * SECOND).await;
        group.write(pair("x", n), within(500)).await.unwrap();
        group.read_index(LeadershipCheck::Quorum, within(500)).await.unwrap();
    }
    eventually("all sleep", || world.groups.values().all(Group::is_asleep)).await;
    sleep(10 * SECOND).await;
    group.write(pair("x", "woken"), within(1_500)).await.unwrap();
    assert_eq!(group.leadership(), before);
}

#[tokio::test(start_paused = true)]
async fn a_write_is_as_slow_as_its_link() {
    let (world, [leader, ..]) = three(RaftConfig::default()).await;
    world.network.shape_all(Shape { bytes_per_s: 50_000, ..Shape::delay(SECOND / 50) });
    world.groups[&leader].write(pair("x", "v".repeat(1_000_000)), within(21_000)).await.unwrap();
    world.groups[&leader].write(pair("x", 1), within(500)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_catches_up_leaves_its_thin_link_usable_for_other_groups() {
    const BYTES_PER_S: u64 = 150_000;
    let (world, [leader, behind, _]) = three(RaftConfig::default()).await;
    world.network.shape(NodeId(leader), NodeId(behind), Shape { bytes_per_s: BYTES_PER_S, ..Shape::default() });
    let group = &world.groups[&leader];
    group.withhold_from([NodeId(behind)].into());
    for n in 0..200 {
        world.write(&n.to_string(), "v".repeat(15_000)).await;
    }
    group.withhold_from([].into());
    sleep(4 * SECOND).await;

    // As the entry of another group, and as that group's estimate for it.
    let [endpoint, receiver] = [leader, behind].map(|n| &world.nodes[&n].process.as_ref().unwrap().hub.endpoint);
    receiver.register(Kind::ClientRequest, Arc::new(Acknowledging));
    let link = endpoint.link(NodeId(behind));
    for _ in 0..8 {
        assert!(link.figures().backlog_bytes > 0 && link.backlog_for(15_000) < BYTES_PER_S, "{link:?}");
        let began = Instant::now();
        link.room(LaneId::Normal, 15_000, 0).await;
        endpoint.call(NodeId(behind), Kind::ClientRequest, vec![0; 15_000].into(), 10 * SECOND).await.unwrap();
        assert!(began.elapsed() < 3 * SECOND / 2, "{:?}", began.elapsed());
    }

    world.groups[&behind].wait_applied(group.applied().index, within(15_000)).await.unwrap();
    world.agree(group.applied().index).await;
}

#[tokio::test(start_paused = true)]
async fn a_lost_answer_costs_a_reminder_and_not_the_entries() {
    let (mut world, [leader, follower, dead]) = three(RaftConfig::default()).await;
    world.crash(dead).await;
    world.network.shape_all(Shape { bytes_per_s: 500_000, ..Shape::default() });
    let lose_answer = async {
        sleep(SECOND * 19 / 10).await;
        world.network.block(NodeId(follower), NodeId(leader));
        sleep(SECOND * 3 / 10).await;
        world.network.heal(NodeId(follower), NodeId(leader));
    };
    let write = world.groups[&leader].write(pair("x", "v".repeat(1_000_000)), within(3_000));
    tokio::join!(biased; write, lose_answer).0.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_fills_a_long_link_and_crosses_a_thin_one() {
    // A piece for each round trip would take 8 s on the first link.
    for (bytes_per_s, seconds) in [(20 << 20, 5), (200_000, 115)] {
        let config = RaftConfig { log_keep_bytes: 0, log_bytes_max: 0, ..RaftConfig::default() };
        let (mut world, [leader, behind, _]) = three(config).await;
        world.crash(behind).await;
        for n in 0..100 {
            world.write(&(n % 80).to_string(), "v".repeat(256 << 10)).await;
        }
        let index = world.groups[&leader].snapshot_now(within(60_000)).await.unwrap();
        eventually("the log is purged", || world.groups[&leader].status().purged == index).await;
        world.network.shape_all(Shape { bytes_per_s, ..Shape::delay(SECOND / 10) });
        world.restart(behind).await;
        world.groups[&behind].wait_applied(index, within(seconds * 1_000)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_group_works_again_after_all_disks_have_hung_across_an_election() {
    let (world, [leader, ..]) = three(RaftConfig::default()).await;
    world.nodes.values().for_each(|node| node.disk.stall(300 * SECOND));
    world.isolate(leader);
    sleep(5 * SECOND).await;
    world.network.heal_all();
    sleep(295 * SECOND).await;
    world.agree(world.write("x", 1).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_hangs_hands_over_and_names_its_successor() {
    let (world, [leader, successor, _]) = three(RaftConfig::default()).await;
    world.nodes[&leader].disk.stall(60 * SECOND);
    let old = &world.groups[&leader];
    old.transfer(ReplicaId(successor)).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(old.leadership(), world.groups[&successor].leadership());
    assert!(matches!(old.write(pair("x", 1), within(10)).await, Err(WriteError::NotLeader { .. })));
    world.groups[&successor].write(pair("x", 2), within(100)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_hangs_in_a_write_hands_over() {
    let (world, [leader, successor, _]) = three(RaftConfig::default()).await;
    world.nodes[&leader].disk.stall(60 * SECOND);
    let old = &world.groups[&leader];
    let _unknown = old.write(pair("x", 1), within(100)).await;

    old.transfer(ReplicaId(successor)).await.unwrap();
    sleep(3 * SECOND).await;
    assert!(!old.is_leader());
}

#[tokio::test(start_paused = true)]
async fn a_leader_keeps_writing_until_its_successor_behind_a_full_link_can_take_over() {
    // On the first link the successor acknowledges some entries in each second. On the second, one append takes all the time.
    for bytes_per_s in [4_000_000, 200_000] {
        transfer_over_link(bytes_per_s).await;
    }
}

async fn transfer_over_link(bytes_per_s: u64) {
    let (world, [leader, successor, _]) = three(RaftConfig::default()).await;
    world.network.shape(NodeId(leader), NodeId(successor), Shape { bytes_per_s, ..Shape::default() });
    let old = &world.groups[&leader];
    for _ in 0..100 {
        old.write(pair("x", "v".repeat(bytes_per_s as usize / 20)), within(500)).await.unwrap();
    }

    // The successor needs five seconds for these entries.
    let mut refusals = 0;
    while old.transfer(ReplicaId(successor)).await.is_err() {
        refusals += 1;
        assert!(refusals < 10);
        old.write(pair("x", refusals), within(100)).await.unwrap();
    }

    assert!(refusals > 0);
    sleep(SECOND / 5).await;
    world.groups[&successor].write(pair("x", "new"), within(100)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn repeated_transfers_to_a_slow_successor_hold_the_writes_only_once() {
    let (world, [leader, successor, _]) = three(RaftConfig::default()).await;
    world.network.shape(NodeId(leader), NodeId(successor), Shape { bytes_per_s: 100_000, ..Shape::default() });
    let old = &world.groups[&leader];
    for _ in 0..90 {
        old.write(pair("x", "v".repeat(10_000)), within(500)).await.unwrap();
    }

    old.transfer(ReplicaId(successor)).await.unwrap_err();
    for attempt in 0..4 {
        let write = async {
            sleep(SECOND / 5).await;
            old.write(pair("x", attempt), within(100)).await
        };
        let (transferred, written) = tokio::join!(biased; old.transfer(ReplicaId(successor)), write);
        transferred.unwrap_err();
        written.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_replica_behind_a_full_link_votes_only_when_it_can_stand_in_for_another() {
    let (mut world, [leader, stays, _]) = three(RaftConfig::default()).await;
    world.start(4);
    world.open(replica(4)).await;
    world.network.shape(NodeId(leader), NodeId(4), Shape { bytes_per_s: 200_000, ..Shape::default() });

    // Few entries, but the new replica needs eight seconds for them. It answers all the time.
    let group = world.groups[&leader].clone();
    let target = [leader, stays, 4].map(replica);
    let moving = world.on(leader, async move { group.set_members(Goal::new(&target), within(30_000)).await });
    world.network.block(NodeId(4), NodeId(leader));
    let moving = meridian_env::spawn(moving);
    sleep(SECOND / 5).await;
    world.network.heal(NodeId(4), NodeId(leader));
    world.network.block(NodeId(leader), NodeId(4));
    for _ in 0..80 {
        world.write("x", "v".repeat(20_000)).await;
    }
    world.network.heal(NodeId(leader), NodeId(4));

    sleep(6 * SECOND).await;
    world.network.block(NodeId(leader), NodeId(stays));
    world.groups[&leader].write(pair("x", 1), within(500)).await.unwrap();
    world.network.heal(NodeId(leader), NodeId(stays));
    moving.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_transfer_ends_although_no_other_voter_can_win() {
    let (mut world, [leader, successor, behind]) = three(RaftConfig::default()).await;
    world.groups[&leader].withhold_from([NodeId(behind)].into());
    world.write("x", 1).await;
    world.crash(successor).await;
    world.groups[&leader].transfer(ReplicaId(successor)).await.unwrap();
    let term = world.groups[&leader].leadership().term;
    let began = Instant::now();
    eventually("a new term", || world.groups[&leader].leadership().term > term).await;
    world.groups[&leader].withhold_from([].into());
    assert_eq!(world.leader().await, leader);
    assert!(began.elapsed() < 5 * SECOND);
}

/// Otherwise the late candidate could commit writes while the leader serves `lease` reads.
#[tokio::test(start_paused = true)]
async fn the_late_successor_of_an_earlier_leader_does_not_end_the_lease_of_this_one() {
    let (world, [leader, voter, late]) = three(RaftConfig::default()).await;
    let term = world.groups[&leader].leadership().term;
    let endpoint = &world.nodes[&late].process.as_ref().unwrap().hub.endpoint;
    // The first has campaigned for the leader's own term, with a higher id. The second is this leader's successor.
    for (for_term, is_granted) in [(term, false), (term + 1, true)] {
        let mut request = VoteRequest::new(Vote::new(for_term, 9), Some(log_id(term, leader, 1_000)));
        request.leadership_transfer_from = Some(Vote::new_committed(for_term - 1, voter));
        let body = messages::encode_vote(Address { group: GROUP, from: ReplicaId(9), to: ReplicaId(voter) }, &request);
        let answer = endpoint.call(NodeId(voter), Kind::RaftVote, body, SECOND).await.unwrap();
        let response = messages::decode_vote_response(messages::decode_status(answer).unwrap().1).unwrap();
        assert_eq!(response.vote_granted, is_granted);
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_trusts_its_lease_only_after_it_has_committed_an_entry() {
    let (world, [leader, successor, other]) = three(RaftConfig::default()).await;
    // A node trusts no lease that would have begun before its start.
    sleep(2 * SECOND).await;
    let new = &world.groups[&successor];
    new.withhold_from([NodeId(leader), NodeId(other)].into());
    world.groups[&leader].transfer(ReplicaId(successor)).await.unwrap();
    eventually("heartbeats give it a lease", || new.status().quorum_acked.is_some()).await;
    world.isolate(successor);
    assert!(new.leader_committed(LeadershipCheck::Lease, within(100)).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_has_lost_its_snapshot_does_not_open_empty() {
    let (mut world, [_, follower, _]) = three(RaftConfig { log_keep_bytes: 0, ..RaftConfig::default() }).await;
    world.groups[&follower].snapshot_now(within(5_000)).await.unwrap();
    world.agree(world.write("x", 1).await).await;
    sleep(SECOND).await;
    world.crash(follower).await;
    world.nodes[&follower].snapshots.remove(GROUP, ReplicaId(follower)).unwrap();
    world.start(follower);
    let mut found = world.found(replica(follower));
    found.committed = None;
    let hub = Arc::clone(&world.nodes[&follower].process.as_ref().unwrap().hub);
    let opened = Group::open(&hub, GROUP, ReplicaId(follower), &found, Pairs::default()).await;
    assert!(matches!(opened, Err(OpenError::State(_))), "{opened:?}");
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_does_not_answer_gets_only_the_entries_that_fit_the_memory() {
    let (world, [leader, follower, _]) = three(RaftConfig::default()).await;
    world.nodes[&leader].process.as_ref().unwrap().hub.set_free_memory(0);
    let before = world.groups[&follower].last_log().index;
    world.network.block(NodeId(follower), NodeId(leader));
    for _ in 0..10 {
        world.write("x", "v".repeat(1_000_000)).await;
    }

    sleep(SECOND / 2).await;
    assert_eq!(world.groups[&follower].last_log().index - before, 3);
}
