//! Snapshots, restarts, and the length of the log.

use super::world::{GROUP, Pairs, World, eventually, pair, replica, within};
use crate::{
    Goal, Group, LogPosition, MembersError, OpenError, RaftConfig, Role,
    storage::machine::{AnyMachine as _, EntryToApply, MachineCell, SnapshotStep},
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Takes snapshots often and keeps few entries.
fn frugal() -> RaftConfig {
    RaftConfig { snapshot_bytes: 20_000, log_keep_bytes: 2_000, log_bytes_max: 100_000, ..RaftConfig::default() }
}

#[tokio::test(start_paused = true)]
async fn the_log_stays_short_under_constant_overwrites() {
    let world = World::with_group(3, frugal()).await;
    let mut longest = 0;
    for n in 0..3000 {
        world.write(&format!("k{}", n % 10), n).await;
        longest = world.groups.values().map(|group| group.status().log_bytes).max().unwrap().max(longest);
    }
    assert!(longest < 60_000, "{longest}");
    for group in world.groups.values() {
        let status = group.status();
        assert!(status.snapshot > 0 && status.purged > 2000, "{status:?}");
        assert!(status.purged <= status.snapshot);
    }
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_that_its_machine_aborts_is_taken_later() {
    let cell = MachineCell::new(Pairs::default(), LogPosition::default());
    let generation = cell.freeze().unwrap();
    assert!(matches!(cell.freeze_next(generation, 1), SnapshotStep::Chunk { .. }));
    let at = LogPosition { index: 1, term: 1 };
    cell.apply(vec![EntryToApply { at, command: Some("thaw=now".into()), responder: None }]);
    assert!(
        matches!(cell.freeze_next(generation, 1), SnapshotStep::Aborted),
        "the chunks taken so far are not a whole snapshot"
    );

    let world = World::with_group(3, frugal()).await;
    for n in 0..3000 {
        world.write(if n % 3 == 0 { "thaw" } else { "k" }, n).await;
    }
    eventually("every log was purged", || {
        world.groups.values().all(|group| group.status().snapshot > 0 && group.status().log_bytes < 25_000)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_log_may_have_half_of_the_nodes_while_it_is_written_to() {
    let world = World::with_group(3, RaftConfig { log_node_bytes: 400_000, ..frugal() }).await;
    let mut longest = 0;
    for n in 0..600 {
        world.write(&format!("k{}", n % 30), "x".repeat(1_000)).await;
        longest = world.groups.values().map(|group| group.status().log_bytes).max().unwrap().max(longest);
    }
    assert!((200_000..240_000).contains(&longest), "{longest}");
    eventually("every idle log was purged", || world.groups.values().all(|group| group.status().log_bytes < 20_000))
        .await;
}

#[tokio::test(start_paused = true)]
async fn the_log_of_an_idle_group_is_purged_although_it_is_smaller_than_the_state() {
    let world = World::with_group(3, frugal()).await;
    let mut last = 0;
    for n in 0..200 {
        last = world.write(&format!("key{n}"), "x".repeat(4_000)).await;
        // By themselves, the replicas take their snapshots at different times.
        if n == 100 {
            world.agree(last).await;
            for group in world.groups.values() {
                group.snapshot_now(within(5_000)).await.unwrap();
            }
        }
    }
    let shortest = world.groups.values().map(|group| group.status().log_bytes).min();
    assert!(shortest > Some(300_000), "new rows add as much to the state as to the log: {shortest:?}");
    eventually("every log was purged", || {
        world.groups.values().all(|group| group.status().snapshot == last && group.status().log_bytes < 10_000)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn while_rows_are_added_the_log_stays_shorter_than_the_state() {
    let world = World::with_group(3, frugal()).await;
    let (mut longest, rows) = (0, 1_000);
    for n in 0..rows {
        world.write(&format!("key{n}"), "x".repeat(1_000)).await;
        longest = world.groups.values().map(|group| group.status().log_bytes).max().unwrap().max(longest);
    }
    assert!((100_000..rows * 700).contains(&longest), "each snapshot is about twice as large: {longest}");
}

#[tokio::test(start_paused = true)]
async fn a_replica_gets_entries_if_they_are_smaller_than_a_snapshot() {
    let mut world = World::with_group(3, frugal()).await;
    for n in 0..400 {
        world.write(&format!("key{n}"), "x".repeat(1_000)).await;
    }
    let leader = world.leader().await;
    let behind = *world.groups.keys().find(|n| **n != leader).unwrap();
    for n in [leader, behind] {
        world.groups[&n].snapshot_now(within(5_000)).await.unwrap();
    }
    world.crash(behind).await;
    for n in 0..200 {
        world.write(&format!("key{n}"), "y".repeat(1_000)).await;
    }
    world.groups[&leader].snapshot_now(within(5_000)).await.unwrap();
    let status = world.groups[&leader].status();
    assert!(status.log_bytes > world.config.log_bytes_max, "{status:?}");
    world.restart(behind).await;
    world.agree(world.write("x", 1).await).await;
    assert_eq!(world.groups[&behind].snapshots_received(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_break_of_the_connection_delays_a_snapshot_and_does_not_restart_it() {
    // Sending the snapshot takes ten seconds.
    let config = RaftConfig { snapshot_bytes_per_s: Some(300_000), ..frugal() };
    let mut world = World::with_group(1, config).await;
    for n in 0..300 {
        world.write(&format!("key{n}"), "x".repeat(10_000)).await;
    }
    world.groups[&1].snapshot_now(within(5_000)).await.unwrap();
    world.start(2);
    world.open(replica(2)).await;
    let (group, began) = (world.groups[&1].clone(), Instant::now());
    let adding = world.on(1, async move { group.set_members(Goal::new(&[1, 2].map(replica)), within(100_000)).await });
    let adding = meridian_env::spawn(adding);
    sleep(Duration::from_secs(7)).await;
    world.isolate(2);
    world.network.close_connections_to(meridian_base::key::NodeId(2));
    sleep(Duration::from_secs(10)).await;
    world.network.heal_all();
    adding.await.unwrap().unwrap();
    let took = began.elapsed();
    assert!(took > Duration::from_secs(17) && took < Duration::from_secs(24), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_is_far_behind_gets_a_snapshot() {
    let mut world = World::with_group(3, frugal()).await;
    let leader = world.leader().await;
    let behind = *world.groups.keys().find(|n| **n != leader).unwrap();
    world.crash(behind).await;
    for n in 0..2000 {
        world.write(&format!("k{}", n % 10), n).await;
    }
    eventually("the log was purged past the replica that is behind", || {
        let leader = world.groups.values().find(|group| group.is_leader());
        leader.is_some_and(|leader| leader.status().purged > 500)
    })
    .await;
    world.restart(behind).await;
    world.agree(world.write("x", 1).await).await;
    let status = world.groups[&behind].status();
    assert!(status.snapshot > 500, "it was sent a snapshot: {status:?}");
}

#[tokio::test(start_paused = true)]
async fn a_replica_whose_disk_is_full_is_sent_few_snapshots_and_catches_up_when_it_has_room() {
    let mut world = World::with_group(3, frugal()).await;
    let leader = world.leader().await;
    let behind = *world.groups.keys().find(|n| **n != leader).unwrap();
    world.crash(behind).await;
    for n in 0..2000 {
        world.write(&format!("k{}", n % 10), n).await;
    }
    let purged = || world.groups.values().any(|group| group.is_leader() && group.status().purged > 500);
    eventually("the log was purged past the replica that is behind", purged).await;
    let disk = world.nodes[&behind].snapshots.clone();
    disk.set_full(true);
    world.restart(behind).await;
    sleep(Duration::from_secs(120)).await;
    assert!((2..12).contains(&disk.refused()), "{} in two minutes", disk.refused());
    disk.set_full(false);
    let began = Instant::now();
    world.agree(world.write("x", 1).await).await;
    assert!(began.elapsed() < Duration::from_secs(35), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_blank_replica_joins_by_snapshot_even_when_frames_are_lost() {
    let mut world = World::with_group(1, frugal()).await;
    for n in 0..2000 {
        world.write(&format!("key{n}"), n).await;
    }
    world.groups[&1].snapshot_now(within(5000)).await.unwrap();
    assert!(world.groups[&1].status().purged > 1000);
    world.network.shape_all(meridian_transport::memory::Shape::loss(0.05));
    for n in [2, 3] {
        world.start(n);
        world.open(replica(n)).await;
    }
    world.groups[&1].set_members(Goal::new(&[1, 2, 3].map(replica)), within(60_000)).await.unwrap();
    world.network.shape_all(Default::default());
    world.agree(world.write("x", 1).await).await;
    assert_eq!(world.get(3, "key1999").as_deref(), Some("1999"));
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_does_not_answer_never_becomes_a_voter() {
    let mut world = World::with_group(1, frugal()).await;
    world.start(2);
    let asked = world.groups[&1].set_members(Goal::new(&[1, 2].map(replica)), within(5_000)).await;
    assert_eq!(asked, Err(MembersError::Timeout));
    assert_eq!(world.groups[&1].status().voters, [replica(1)]);
    world.write("x", 1).await;
    // A replica that has caught up and has then crashed does not count either.
    world.open(replica(2)).await;
    eventually("caught up", || world.groups[&2].applied() == world.groups[&1].applied()).await;
    world.crash(2).await;
    sleep(world.config.lease()).await;
    let asked = world.groups[&1].set_members(Goal::new(&[1, 2].map(replica)), within(5_000)).await;
    assert_eq!(asked, Err(MembersError::Timeout));
    world.write("x", 2).await;
    world.restart(2).await;
    world.groups[&1].set_members(Goal::new(&[1, 2].map(replica)), within(5_000)).await.unwrap();
    world.agree(world.write("x", 3).await).await;
}

#[tokio::test(start_paused = true)]
async fn a_lost_piece_of_a_snapshot_costs_seconds_only() {
    let mut longest = Duration::ZERO;
    // The disconnection comes at many different times. It hits pieces of the snapshot in some runs, and answers in
    // others.
    for after_ms in (0..400).step_by(10) {
        let mut world = World::with_group(1, frugal()).await;
        for n in 0..300 {
            world.write(&format!("key{n}"), n).await;
        }
        world.groups[&1].snapshot_now(within(5000)).await.unwrap();
        assert!(world.groups[&1].status().purged > 0);
        world.start(2);
        world.open(replica(2)).await;
        world.network.shape_all(meridian_transport::memory::Shape::delay(Duration::from_millis(15)));
        let (group, began) = (world.groups[&1].clone(), Instant::now());
        let adding =
            world.on(1, async move { group.set_members(Goal::new(&[1, 2].map(replica)), within(100_000)).await });
        let adding = meridian_env::spawn(adding);
        sleep(Duration::from_millis(after_ms)).await;
        world.isolate(2);
        sleep(Duration::from_millis(40)).await;
        world.network.heal_all();
        adding.await.unwrap().unwrap();
        longest = longest.max(began.elapsed());
    }
    assert!(longest > Duration::from_secs(2), "a piece was lost: {longest:?}");
    assert!(longest < Duration::from_secs(5), "{longest:?}");
}

#[tokio::test(start_paused = true)]
async fn everything_synced_survives_a_restart_of_all() {
    let mut world = World::with_group(3, frugal()).await;
    for n in 0..500 {
        world.write(&format!("k{}", n % 10), n).await;
    }
    let before = world.groups[&1].status();
    assert!(before.snapshot > 0);
    for n in 1..=3 {
        world.crash(n).await;
    }
    for n in 1..=3 {
        world.restart(n).await;
    }
    world.leader().await;
    world.agree(before.applied.index).await;
    assert_eq!(world.get(2, "k9").as_deref(), Some("499"));
    assert!(world.groups[&1].status().term > before.term, "a restarted leader is elected again");
}

#[tokio::test(start_paused = true)]
async fn a_restarted_replica_campaigns_only_after_the_lease_it_promised() {
    let mut world = World::with_group(3, RaftConfig::default()).await;
    let leader = world.leader().await;
    let follower = leader % 3 + 1;
    world.agree(world.write("x", 1).await).await;
    world.crash(leader).await;
    world.crash(follower).await;
    sleep(Duration::from_secs(3)).await;
    let began = Instant::now();
    world.restart(follower).await;
    world.groups[&follower].campaign().await;
    world.leader().await;
    assert!(began.elapsed() >= RaftConfig::default().lease(), "it led after {:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_group_of_one_restarts_alone() {
    let mut world = World::with_group(1, RaftConfig::default()).await;
    let index = world.write("x", 1).await;
    world.crash(1).await;
    world.restart(1).await;
    world.leader().await;
    assert!(world.groups[&1].applied().index > index);
    assert_eq!(world.get(1, "x").as_deref(), Some("1"));
    // A shutdown is a restart like any other, and may be repeated.
    let group = world.groups[&1].clone();
    group.shutdown().await;
    group.shutdown().await;
    assert_eq!(group.role(), Role::Stopped);
    assert!(group.read_index(crate::LeadershipCheck::Quorum, within(100)).await.is_err());
    world.open(replica(1)).await;
    world.write("x", 2).await;
}

#[tokio::test(start_paused = true)]
async fn damaged_logs_are_refused() {
    use crate::types::{Entry, Payload, codec, log_id};
    use meridian_log::{EntryBytes, Record};
    let mut world = World::with_group(1, RaftConfig::default()).await;
    world.write("x", 1).await;
    let hub = std::sync::Arc::clone(&world.nodes[&1].process.as_ref().unwrap().hub);
    let found = world.found(replica(1));
    let open = |found: meridian_log::Recovered| {
        let hub = std::sync::Arc::clone(&hub);
        async move { Group::open(&hub, GROUP, replica(1).id, &found, Pairs::default()).await.unwrap_err() }
    };
    assert!(matches!(open(found.clone()).await, OpenError::AlreadyOpen));
    world.groups.remove(&1).unwrap().shutdown().await;
    let last = found.entries.end - 1;
    let hole = meridian_log::Recovered { entries: found.entries.start..last + 2, ..found.clone() };
    assert!(matches!(open(hole).await, OpenError::Log(_)));
    let blank = |term, index| codec::encode_entry(&Entry { log_id: log_id(term, 1, index), payload: Payload::Blank });
    let damaged = EntryBytes { head: "?".into(), body: "".into() };
    for (wrong, why) in [(damaged, format!("index {last}")), (blank(0, last), "cannot follow".to_owned())] {
        // The wrong entry is read with the end of the log, or else when the committed entries are replayed.
        for committed in [None, Some(codec::encode_log_id(&log_id(9, 1, last + 1)))] {
            let entries = vec![wrong.clone(), blank(9, last + 1)];
            for record in [Record::Truncate { from: last }, Record::Append { first: last, entries }] {
                hub.storage.write_durable(GROUP, replica(1).id, record).await.unwrap();
            }
            let error = open(meridian_log::Recovered { committed, ..world.found(replica(1)) }).await;
            assert!(matches!(error, OpenError::Log(_)) && error.to_string().contains(&why), "{error}");
        }
    }
    // A log that was purged needs the snapshot up to which it was purged.
    let mut purged = found;
    let marker = codec::encode_log_id(&log_id(1, 1, last));
    purged.entries = 0..0;
    purged.purged = Some((last, marker));
    assert!(matches!(open(purged).await, OpenError::State(_)));
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_holds_one_state_although_writes_continue() {
    let mut world = World::with_group(1, RaftConfig::default()).await;
    for n in 0..500 {
        world.write(&format!("key{n}"), 0).await;
    }
    let group = world.groups[&1].clone();
    let taking = world.on(1, async move { group.snapshot_now(within(5000)).await });
    let taking = meridian_env::spawn(taking);
    for n in 0..500 {
        world.groups[&1].write(pair(&format!("key{n}"), 1), within(1000)).await.unwrap();
    }
    assert!(taking.await.unwrap().is_some());
    sleep(Duration::from_millis(100)).await;
    world.crash(1).await;
    world.restart(1).await;
    world.leader().await;
    assert_eq!(world.groups[&1].read(|m, _| m.pairs.values().filter(|v| *v == "1").count()), 501);
}
