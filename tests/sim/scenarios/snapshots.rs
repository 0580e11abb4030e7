//! When replicas take snapshots, and how much of their logs they keep.

use crate::{
    client::{DEADLINE, Writer, ask, scan},
    plan::Sizing,
    world::{Settings, World, eventually, simulate},
};
use meridian_base::key::{Layout, PartitionId};
use meridian_log::{
    LogEngine as _,
    memory::{Lose, SyncTime},
};
use meridian_node::{SplitAt, split_partition};
use meridian_placement::SplitPoints;
use meridian_proto::{op::Op, v1};
use meridian_raft::RaftConfig;
use std::time::Duration;
use tokio::time::{Instant, sleep};

crate::scenarios! {
    many_small_partitions_share_one_budget,
    a_kill_while_the_budget_shortens_logs_loses_nothing,
    deleted_rows_leave_the_snapshot_without_a_further_write,
    a_short_absence_needs_no_snapshot_although_the_leader_changes,
    a_long_absence_does_not_exceed_the_budget,
    a_load_that_is_faster_than_its_snapshots_leaves_no_chain_of_children,
    a_size_from_before_a_split_causes_no_split,
}

const KIB: u64 = 1 << 10;
const SNAPSHOT_BYTES: u64 = 64 * KIB;
/// The budget of a node with few rows while it is written to, and when it is quiet.
const BUSY_BYTES: u64 = 4 * SNAPSHOT_BYTES;
const QUIET_BYTES: u64 = 2 * SNAPSHOT_BYTES;
/// A node is quiet and has shortened its logs within this time after the last write.
const SETTLED_AFTER: Duration = Duration::from_secs(40);

fn small_logs() -> Settings {
    let raft = RaftConfig {
        snapshot_bytes: SNAPSHOT_BYTES,
        log_keep_bytes: 2 * KIB,
        log_bytes_max: BUSY_BYTES,
        ..RaftConfig::default()
    };
    Settings { raft, ..Settings::default() }
}

/// What a start of this node would read.
fn stored_bytes(world: &World, n: u64) -> u64 {
    let snapshots: u64 = world.node(n).partitions().iter().map(|here| here.group().stored_snapshot_bytes()).sum();
    snapshots + log_bytes(world, n)
}

fn log_bytes(world: &World, n: u64) -> u64 {
    world.disk(n).usage().live_bytes
}

fn snapshots_received(world: &World, n: u64) -> u64 {
    world.node(n).partitions().iter().map(|here| here.group().snapshots_received()).sum()
}

/// Three nodes with the keyspace `h`, whose 16 partitions have one key each.
async fn form_with_small_partitions(world: &World) -> Writer {
    world.form(3).await;
    let points = (1..16).map(|key| format!("k{key:02}").into()).collect();
    world.create_keyspace(1, "h", Layout::Ordered, SplitPoints::At(points)).await;
    world.until_stable().await;
    Writer::open(world, "writer").await
}

/// Overwrites each key of `h` with a kilobyte.
async fn overwrite(writer: &mut Writer, round: u64) {
    for key in 0..16 {
        writer.put("h", &format!("k{key:02}"), &format!("{round:01000}")).await;
    }
}

fn many_small_partitions_share_one_budget() {
    simulate(1, small_logs(), async |world| {
        let mut writer = form_with_small_partitions(&world).await;
        // No partition reaches the minimum for a snapshot of its own.
        let mut longest = 0;
        for round in 0..55 {
            overwrite(&mut writer, round).await;
            longest = longest.max(log_bytes(&world, 1));
            if round >= 35 && log_bytes(&world, 1) > QUIET_BYTES * 3 / 2 {
                break;
            }
        }
        assert!((QUIET_BYTES..BUSY_BYTES * 3 / 2).contains(&longest), "{longest}");
        assert!(log_bytes(&world, 1) > QUIET_BYTES, "the quiet node has something to do");

        let groups = || world.all().into_iter().flat_map(|n| world.node(n).partitions());
        let is_asleep = || groups().all(|here| here.group().is_asleep());
        eventually("the groups sleep", || is_asleep().then_some(()).ok_or_else(String::new)).await;
        let snapshots_before: u64 = groups().map(|here| here.group().status().snapshot).sum();
        let until = Instant::now() + SETTLED_AFTER;
        while Instant::now() < until {
            assert!(is_asleep(), "snapshots and purges wake no group");
            sleep(Duration::from_millis(500)).await;
        }
        assert!(groups().map(|here| here.group().status().snapshot).sum::<u64>() > snapshots_before);
        for n in world.all() {
            assert!(log_bytes(&world, n) <= QUIET_BYTES, "node {n}: {}", log_bytes(&world, n));
        }
        for status in groups().map(|here| here.group().status()) {
            assert_eq!(status.purged, status.snapshot, "all members have all entries");
        }
    });
}

fn a_kill_while_the_budget_shortens_logs_loses_nothing() {
    simulate(2, small_logs(), async |world| {
        let mut writer = form_with_small_partitions(&world).await;
        let mut round = 0;
        for kill in 0..4 {
            while world.node(1).compactions().for_budget == 0 {
                round += 1;
                assert!(round < 200, "the budget is never reached");
                overwrite(&mut writer, round).await;
            }
            sleep(Duration::from_millis(3 * kill)).await;
            for n in world.all() {
                world.crash(n, Lose::Tail { seed: kill }).await;
            }
            world.all().into_iter().for_each(|n| drop(world.restart(n)));
            world.until_stable().await;
            let rows = scan(&world, 1, "h", 0).await.unwrap();
            assert!(rows.len() == 16 && rows.iter().all(|row| row.value == format!("{round:01000}")), "kill {kill}");
        }
    });
}

fn deleted_rows_leave_the_snapshot_without_a_further_write() {
    simulate(3, small_logs(), async |world| {
        world.form(3).await;
        let mut writer = Writer::open(&world, "writer").await;
        for key in 0..100 {
            let prefix = if key % 10 == 0 { "stays" } else { "goes" };
            writer.put("default", &format!("{prefix}{key}"), &"v".repeat(10_000)).await;
        }
        sleep(SETTLED_AFTER).await;
        assert!(stored_bytes(&world, 1) > 1_000_000);
        let delete = v1::DeleteRangeRequest { keyspace: "default".into(), prefix: "goes".into(), ..Default::default() };
        ask(&world, 1, Op::DeleteRange(delete), DEADLINE).await.unwrap();
        sleep(SETTLED_AFTER).await;
        for n in world.all() {
            assert!(stored_bytes(&world, n) < 150_000, "node {n}: {}", stored_bytes(&world, n));
        }
    });
}

/// Moves the leadership of a partition to this node.
async fn lead_on(world: &World, id: PartitionId, n: u64) {
    let from = world.leader_of(id).expect("it has a leader");
    if from != n {
        let group = world.node(from).partition(id).expect("it leads").group().clone();
        let to = world.node(n).partition(id).expect("it is a member").group().replica();
        world.on(from, async move { group.transfer(to.id).await }).await.expect("it may lead");
    }
    eventually("it leads", || (world.leader_of(id) == Some(n)).then_some(()).ok_or_else(String::new)).await;
}

fn a_short_absence_needs_no_snapshot_although_the_leader_changes() {
    simulate(4, small_logs(), async |world| {
        world.form(3).await;
        let id = world.partition_of("default");
        let mut writer = Writer::open(&world, "writer").await;
        writer.put("default", "key", "before").await;
        world.until_stable().await;
        lead_on(&world, id, 1).await;
        let had = world.node(3).partition(id).unwrap().group().applied().index;
        world.crash(3, Lose::All).await;
        sleep(Duration::from_secs(3)).await;
        for _ in 0..150 {
            writer.put("default", "key", &"v".repeat(1_000)).await;
        }
        sleep(SETTLED_AFTER).await;
        lead_on(&world, id, 2).await;
        let group = world.node(2).partition(id).unwrap().group().clone();
        assert!(group.status().snapshot > had + 100, "the new leader has taken snapshots meanwhile");
        world.restart(3);
        world.until_stable().await;
        assert_eq!(snapshots_received(&world, 3), 0);
        sleep(SETTLED_AFTER).await;
        for n in world.all() {
            assert!(log_bytes(&world, n) < SNAPSHOT_BYTES, "node {n} needs the entries no more");
        }
    });
}

fn a_long_absence_does_not_exceed_the_budget() {
    simulate(5, small_logs(), async |world| {
        let mut writer = form_with_small_partitions(&world).await;
        world.crash(3, Lose::All).await;
        // Each partition alone stays far below `log_bytes_max`.
        for round in 0..60 {
            overwrite(&mut writer, round).await;
        }
        sleep(SETTLED_AFTER).await;
        for n in [1, 2] {
            assert!(log_bytes(&world, n) < BUSY_BYTES + QUIET_BYTES + 48 * KIB, "node {n}: {}", log_bytes(&world, n));
        }
        world.restart(3);
        world.until_stable().await;
        assert!(snapshots_received(&world, 3) > 0);
    });
}

fn a_load_that_is_faster_than_its_snapshots_leaves_no_chain_of_children() {
    const SPLIT_BYTES: u64 = 40 * KIB;
    // Each piece of a snapshot takes up to this long, so a snapshot takes longer than the planner waits between two splits.
    let disks = SyncTime { slow_share: 0.0, slow_max: Duration::from_secs(8), ..SyncTime::default() };
    let sizing = Some(Sizing { split_bytes: SPLIT_BYTES, merge_after_ms: 3_600_000 });
    simulate(6, Settings { disks, sizing, ..small_logs() }, async |world| {
        world.form(1).await;
        let node = world.node(1);
        let first = world.partition_of("default");
        let mut writer = Writer::open(&world, "writer").await;
        for key in 0..400 {
            writer.put("default", &format!("k{key:03}"), &"v".repeat(1_000)).await;
            sleep(Duration::from_millis(200)).await;
            let partitions = node.partitions();
            let lacks_files = |id| id != first && node.partition(id).unwrap().group().stored_snapshot_bytes() == 0;
            for here in partitions.iter().filter(|here| lacks_files(here.id)) {
                let is_parent = !here.group().read(|machine, _| meridian_raft::Machine::may_freeze(machine));
                assert!(!is_parent, "{} was split before it had a snapshot", here.id);
            }
        }
        assert!(node.partitions().len() > 4, "it was split again and again");
    });
}

fn a_size_from_before_a_split_causes_no_split() {
    simulate(7, Settings::default(), async |world| {
        world.form(3).await;
        let id = world.partition_of("default");
        let mut writer = Writer::open(&world, "writer").await;
        for key in 0..10 {
            writer.put("default", &format!("k{key}"), &"v".repeat(1_000)).await;
        }
        let split = || {
            let node = world.node(2);
            let deadline = Instant::now() + Duration::from_secs(5);
            world.on(2, async move { split_partition(&node, id, SplitAt::MiddleIfLarger(8_000), deadline).await })
        };
        split().await.unwrap();
        let refused = split().await.unwrap_err();
        assert!(refused.message.contains("smaller"), "{refused}");
        assert_eq!(world.node(1).partitions().len(), 2);
    });
}
