//! Groups that begin with a state.

use super::world::*;
use crate::{
    Goal, LogPosition, Machine as _, MembersError, RaftConfig, SEED_AT, Seed, destroy_stored, recover_machine, seed,
    types::{Vote, codec},
};
use meridian_base::key::{NodeId, Replica, ReplicaId, SEED_INDEX};
use meridian_log::{Record, Recovered};
use std::sync::Arc;

/// Seeds the replica on node `n`. The group is on nodes 1 to 3, and node 1 leads at first. Returns what to open the
/// replica with.
async fn seed_on(world: &World, n: u64) -> Recovered {
    let mut machine = Pairs::default();
    machine.apply(LogPosition::default(), pair("old", 7));
    let members = [1, 2, 3].map(replica);
    let hub = Arc::clone(&world.nodes[&n].process.as_ref().unwrap().hub);
    world
        .on(n, async move {
            let begun = Seed::new(&members, replica(1).id, SEED_AT)?;
            seed(&hub.storage, GROUP, replica(n).id, &begun, &mut machine).await
        })
        .await
        .unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_seeded_group_elects_at_once_and_a_replica_without_the_seed_joins() {
    let mut world = World::new(1, RaftConfig::default());
    for n in 1..=3 {
        world.start(n);
    }
    for n in 1..=2 {
        let found = seed_on(&world, n).await;
        assert_eq!(found, world.found(replica(n)), "it is durable");
        world.open(replica(n)).await;
        assert_eq!(world.get(n, "old").as_deref(), Some("7"));
        assert_eq!(world.groups[&n].applied().index, SEED_INDEX);
    }
    let began = tokio::time::Instant::now();
    world.groups[&1].campaign().await;
    eventually("the first of them leads", || world.groups[&1].is_leader()).await;
    assert!(began.elapsed() < RaftConfig::default().lease(), "nobody had to wait: {:?}", began.elapsed());
    // The third replica has no seed, so it gets a snapshot.
    world.open(replica(3)).await;
    let at = world.write("new", 8).await;
    world.agree(at).await;
    assert_eq!(world.get(3, "old").as_deref(), Some("7"));
}

#[tokio::test(start_paused = true)]
async fn a_seeded_replica_that_crashes_at_once_restarts_with_its_seed() {
    let mut world = World::new(2, RaftConfig::default());
    for n in 1..=3 {
        world.start(n);
        seed_on(&world, n).await;
    }
    for n in 1..=3 {
        world.crash(n).await;
    }
    for n in 1..=3 {
        world.restart(n).await;
    }
    let at = world.write("new", 8).await;
    world.agree(at).await;
    assert_eq!(world.get(2, "old").as_deref(), Some("7"));
}

#[tokio::test(start_paused = true)]
async fn a_group_without_a_quorum_is_recovered_from_all_entries_of_one_replica() {
    let mut world = World::with_group(3, RaftConfig::default()).await;
    world.write("early", 1).await;
    let leader = world.leader().await;
    world.groups[&leader].snapshot_now(within(1_000)).await.expect("something to take");
    let at = world.write("kept", 2).await;
    world.agree(at).await;
    // The leader writes once more while the others are gone. Nobody acknowledges the entry, so the leader does not know
    // whether it is committed.
    let lost: Vec<u64> = (1..=3).filter(|n| *n != leader).collect();
    for n in &lost {
        world.crash(*n).await;
    }
    let group = world.groups[&leader].clone();
    assert!(group.write(pair("tail", 3), within(100)).await.is_err());
    let (last, applied) = (group.last_log(), group.applied());
    assert!(last.index > applied.index, "{last:?} {applied:?}");
    world.on(leader, async move { group.shutdown().await }).await;

    let (old, fresh) = (replica(leader), Replica { id: ReplicaId(leader + 10), node: NodeId(leader) });
    let begins = LogPosition { index: last.index + 1_000, term: last.term + 100 };
    for attempt in 1..=2 {
        // If the recovery stops half-way, the old replica is unchanged, and the recovery can be repeated.
        let found = world.found(old);
        let hub = Arc::clone(&world.nodes[&leader].process.as_ref().unwrap().hub);
        let recovered = world.on(leader, async move {
            let (mut machine, upto) =
                recover_machine(&*hub.storage.engine, &hub.storage.snapshots, GROUP, old.id, &found, Pairs::default())
                    .await
                    .unwrap();
            if attempt == 2 {
                seed(&hub.storage, GROUP, fresh.id, &Seed::new(&[fresh], fresh.id, begins).unwrap(), &mut machine)
                    .await
                    .unwrap();
                destroy_stored(&hub.storage, GROUP, old.id).await.unwrap();
            }
            (machine.pairs, upto)
        });
        let (pairs, upto) = recovered.await;
        let get = |key: &str| pairs.get(key).cloned();
        assert_eq!((get("early"), get("kept"), get("tail")), (Some("1".into()), Some("2".into()), Some("3".into())));
        assert_eq!(upto, last);
    }
    assert!(world.found(old).tombstone, "it is never opened again");
    world.crash(leader).await;
    world.start(leader);
    world.groups.clear();
    world.open(fresh).await;
    let at = world.write("new", 4).await;
    assert!(at > begins.index && world.groups[&leader].leadership().term > begins.term);
    assert_eq!((world.get(leader, "tail").as_deref(), world.get(leader, "new").as_deref()), (Some("3"), Some("4")));
    // A replica that joins now begins with a snapshot of the recovered state.
    let joins = Replica { id: ReplicaId(lost[0] + 10), node: NodeId(lost[0]) };
    world.start(lost[0]);
    world.open(joins).await;
    let (group, target) = (world.groups[&leader].clone(), [fresh, joins]);
    let goal = move || async move {
        let goal = Goal::new(&target);
        group.set_members(goal, within(10_000)).await
    };
    world.on(leader, goal()).await.unwrap();
    let at = world.write("last", 5).await;
    world.agree(at).await;
    assert_eq!(world.get(lost[0], "tail").as_deref(), Some("3"));
}

#[tokio::test(start_paused = true)]
async fn a_group_whose_first_member_is_lost_after_the_votes_is_initialized_by_another() {
    let mut world = World::new(3, RaftConfig::default());
    let members = [1, 2, 3].map(replica);
    for n in 2..=3 {
        world.start(n);
        let hub = Arc::clone(&world.nodes[&n].process.as_ref().unwrap().hub);
        let voted = Record::Vote(codec::encode_vote(&Vote::new(2, 1)));
        world.on(n, async move { hub.storage.write_durable(GROUP, replica(n).id, voted).await }).await.unwrap();
        world.open(replica(n)).await;
    }
    // The replica stops after it has written the first entry, and is opened again.
    let second = world.groups[&2].clone();
    let refused = world.on(2, async move { second.initialize(&members).await }).await;
    assert_eq!(refused, Err(MembersError::Stopped));
    world.open(replica(2)).await;
    let at = world.write("a", 1).await;
    world.agree(at).await;
    // Initializing it again changes nothing. The first member joins if it comes back after all.
    let second = world.groups[&2].clone();
    assert_eq!(world.on(2, async move { second.initialize(&members).await }).await, Ok(()));
    world.start(1);
    world.open(replica(1)).await;
    let first = world.groups[&1].clone();
    let _refused = world.on(1, async move { first.initialize(&members).await }).await;
    if world.groups[&1].status().role == crate::Role::Stopped {
        world.open(replica(1)).await;
    }
    let at = world.write("b", 2).await;
    world.agree(at).await;
}
