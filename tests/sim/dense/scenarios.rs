//! The orders of events in which a split can lose rows or stand still, written by hand.

use super::lost_majority::{advised_recovery, outages, recover};
use crate::{
    client::{DEADLINE, Level, Writer, ask, get},
    faults::points::Hooked,
    world::{Settings, World, eventually, simulate},
};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{DRIVER, Layout, NodeId, PartitionId},
    points::{Point, Wait},
};
use meridian_env::spawn;
use meridian_log::memory::Lose;
use meridian_node::{SplitAt, merge_partitions, query_driver, split_partition};
use meridian_placement::{Command, SplitPoints, Step, decisions::ExplainQuery, diagnosis::Kind};
use meridian_proto::{op::Op, v1};
use meridian_raft::RaftConfig;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep},
};

crate::scenarios! {
    one_lost_disk_in_the_middle_of_a_split_loses_no_row,
    a_split_ends_although_one_node_fails_and_another_sends_a_snapshot_from_after_it,
    the_doctor_leads_out_of_a_split_whose_rows_were_purged_too_early,
    a_split_without_a_quorum_bounds_its_log_and_is_named_to_clients_and_by_the_doctor,
    no_split_or_merge_begins_without_a_quorum,
    a_slow_move_of_a_new_child_is_no_outage,
    a_node_that_cannot_write_a_child_keeps_the_parent_until_the_others_have_the_child,
}

const LOG_BYTES_MAX: u64 = 4_096;
/// Long enough for each replica to purge its log, and for the doctor to name a split.
const A_WHILE: Duration = Duration::from_secs(30);

fn small_logs() -> Settings {
    let raft = RaftConfig {
        snapshot_bytes: 2_048,
        log_keep_bytes: 512,
        log_bytes_max: LOG_BYTES_MAX,
        ..RaftConfig::default()
    };
    Settings { raft, ..Settings::default() }
}

/// Runs a scenario with nodes that purge the log of a parent too early. Stored data of older releases can be in that state.
fn with_early_purges(scenario: fn()) {
    let planted = std::thread::spawn(move || {
        #[cfg(debug_assertions)]
        meridian_base::plant::set(Some(meridian_base::plant::Bug::ParentLogPurgedEarly));
        scenario();
    });
    planted.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
}

fn begin_split(world: &World, n: u64, id: PartitionId) {
    let node = world.node(n);
    let split =
        async move { split_partition(&node, id, SplitAt::Position("m".into()), Instant::now() + DEADLINE).await };
    world.life(n).expect("it runs").scope.enter(|| spawn(split));
}

async fn has_row(world: &World, n: u64, key: &str) -> Result<bool, Error> {
    Ok(get(world, n, "default", key, &Level::Linearizable, DEADLINE).await?.found)
}

async fn write_lower_half(world: &World) {
    let mut writer = Writer::open(world, "writer").await;
    for _ in 0..6 {
        writer.put("default", "a", &"v".repeat(4_000)).await;
    }
}

/// The nodes of a split that only its leader has applied.
struct HalfSplit {
    parent: PartitionId,
    leader: u64,
    /// It is down, and far behind.
    absent: u64,
    /// It is down. It has stored the split, but has not heard that it is committed.
    failed: u64,
}

async fn half_split(world: &World) -> HalfSplit {
    world.form(3).await;
    let parent = world.partition_of("default");
    Writer::open(world, "first").await.put("default", "z", "old").await;
    world.until_stable().await;
    // Until its next purge, a leader keeps its log for the members that have joined by a snapshot.
    sleep(A_WHILE).await;

    let leader = world.leader_of(parent).expect("led");
    let absent = 1 + leader % 3;
    let failed = 1 + absent % 3;
    world.crash(absent, Lose::All).await;
    write_lower_half(world).await;

    let (sender, mut hits) = mpsc::unbounded_channel();
    world.points().arm(0, Point::SplitDecided, 0, &sender);
    begin_split(world, leader, parent);
    let held = hits.recv().await;
    world.crash(failed, Lose::All).await;
    drop(held);

    // The leader takes a snapshot if it may.
    sleep(DEADLINE).await;
    let group = world.node(leader).partition(parent).expect("here").group().clone();
    world.on(leader, async move { group.snapshot_now(Instant::now() + DEADLINE).await }).await;
    sleep(A_WHILE).await;
    HalfSplit { parent, leader, absent, failed }
}

/// The absent node returns, and no snapshot of the child reaches it. Then the leader is lost, and the failed node returns.
async fn lose_the_leader(world: &World) -> u64 {
    let HalfSplit { parent, leader, absent, failed } = half_split(world).await;
    world.points().set_check(Some(Arc::new(move |_, point, id| {
        let is_child = point == Point::SnapshotReceived && id != parent && id != DRIVER;
        is_child.then(|| -> Wait { Box::pin(std::future::pending()) })
    })));
    world.restart(absent);
    sleep(DEADLINE).await;
    write_lower_half(world).await;
    sleep(A_WHILE).await;

    world.retire(leader).await;
    world.points().set_check(None);
    world.restart(failed);
    sleep(A_WHILE).await;
    absent
}

fn one_lost_disk_in_the_middle_of_a_split_loses_no_row() {
    simulate(1, small_logs(), async |world| {
        let _hooked = Hooked::new(&world);
        let via = lose_the_leader(&world).await;
        assert!(has_row(&world, via, "z").await.expect("read"));
    });
}

fn a_split_ends_although_one_node_fails_and_another_sends_a_snapshot_from_after_it() {
    with_early_purges(|| {
        simulate(1, small_logs(), async |world| {
            let _hooked = Hooked::new(&world);
            let HalfSplit { parent, leader, absent, .. } = half_split(&world).await;
            let log_bytes = world.node(leader).partition(parent).expect("here").group().status().log_bytes;
            assert!(log_bytes < 2 * LOG_BYTES_MAX, "the absent node needs the snapshot");

            world.restart(absent);
            sleep(Duration::from_secs(10)).await;
            for key in ["a", "z"] {
                assert!(has_row(&world, absent, key).await.expect("read"));
            }
        });
    });
}

fn the_doctor_leads_out_of_a_split_whose_rows_were_purged_too_early() {
    with_early_purges(|| {
        simulate(1, small_logs(), async |world| {
            let _hooked = Hooked::new(&world);
            let via = lose_the_leader(&world).await;
            let error = has_row(&world, via, "z").await.expect_err("no disk has the row");
            assert!(error.message.contains("is being split"), "{error}");

            let child = outages(&world).await.iter().find_map(advised_recovery).expect("advice");
            recover(&world, child).await.expect("recovered");
            let error = has_row(&world, via, "z").await.expect_err("lost rows do not look like no rows");
            assert!(error.message.contains("lacks rows"), "{error}");
            assert!(error.metadata.iter().all(|(_, fact)| fact != "EVENTUAL reads"), "{error:?}");
            assert!(has_row(&world, via, "a").await.expect("read"));
        });
    });
}

fn a_split_without_a_quorum_bounds_its_log_and_is_named_to_clients_and_by_the_doctor() {
    simulate(2, small_logs(), async |world| {
        let _hooked = Hooked::new(&world);
        world.form(3).await;
        let parent = world.partition_of("default");
        Writer::open(&world, "first").await.put("default", "z", "old").await;
        world.until_stable().await;

        // The followers go on with the parent, but do not open the child.
        let leader = world.leader_of(parent).expect("led");
        let (release, released) = watch::channel(());
        world.points().set_check(Some(Arc::new(move |n, point, _| {
            let mut released = released.clone();
            let is_held = point == Point::ChildCreated && n != leader;
            is_held.then(|| -> Wait { Box::pin(async move { drop(released.changed().await) }) })
        })));
        begin_split(&world, leader, parent);
        sleep(DEADLINE).await;

        let put = v1::PutRequest {
            keyspace: "default".into(),
            key: "a".into(),
            value: vec![0; 1_000].into(),
            ..Default::default()
        };
        let mut answers = Vec::new();
        for _ in 0..8 {
            answers.push(ask(&world, leader, Op::Put(put.clone()), DEADLINE).await.map(drop));
            sleep(Duration::from_millis(500)).await;
        }
        assert_eq!(answers.iter().filter(|answer| answer.is_ok()).count() as u64, LOG_BYTES_MAX / 1_000, "{answers:?}");
        let refusal = answers.pop().expect("eight").expect_err("the log is full");
        assert!(refusal.kind() == ErrorKind::Overloaded && refusal.message.contains("keeps its log"), "{refusal}");

        assert!(has_row(&world, leader, "a").await.expect("reads go on"));
        let error = has_row(&world, leader, "z").await.expect_err("the child has no quorum");
        assert!(error.message.contains(&format!("{parent} is being split")), "{error}");
        sleep(A_WHILE).await;
        assert!(outages(&world).await.iter().any(|finding| finding.kind == Kind::ChangeStuck));

        drop(release);
        world.until_stable().await;
        ask(&world, leader, Op::Put(put), DEADLINE).await.expect("writes go on");
        assert!(has_row(&world, leader, "z").await.expect("read"));
        sleep(DEADLINE).await;
        assert_eq!(outages(&world).await, []);
    });
}

fn no_split_or_merge_begins_without_a_quorum() {
    simulate(3, Settings::default(), async |world| {
        world.form(5).await;
        world.create_keyspace(1, "rows", Layout::Ordered, SplitPoints::At(vec!["p".into()])).await;
        world.until_stable().await;
        let id = world.partition_of("rows");
        let via = world.leader_of(DRIVER).expect("led");
        let node = world.node(via);
        let has_load = async || {
            let question = ExplainQuery { loads_of: vec![id], decisions_of: None };
            !world.on(via, query_driver(&node, &question)).await.expect("it leads").loads.is_empty()
        };
        sleep(Duration::from_secs(5)).await;
        assert!(has_load().await);

        let members = node.routing().map().partition(id).expect("made").members.clone();
        for member in members.iter().filter(|member| member.node.0 != via).take(2) {
            world.retire(member.node.0).await;
        }
        eventually("the loss is known", || node.liveness().quorum_lost(&members).then_some(()).ok_or_else(String::new))
            .await;

        let split =
            world.on(via, split_partition(&node, id, SplitAt::Position("g".into()), Instant::now() + DEADLINE)).await;
        let merge = world.on(via, merge_partitions(&node, id, None, Instant::now() + 2 * DEADLINE)).await;
        assert_eq!([split.unwrap_err().kind(), merge.unwrap_err().kind()], [ErrorKind::NoQuorum; 2]);
        assert!(node.routing().map().partition(id).expect("made").is_stable());

        sleep(2 * A_WHILE).await;
        assert!(!has_load().await, "an old report would make it look idle");
    });
}

fn a_node_that_cannot_write_a_child_keeps_the_parent_until_the_others_have_the_child() {
    simulate(4, Settings::default(), async |world| {
        world.form(5).await;
        let parent = world.partition_of("default");
        Writer::open(&world, "first").await.put("default", "z", "old").await;
        world.until_stable().await;

        // The quorum of the child is the leader, and a node that has its rows only in the parent's log.
        let in_map = |id| world.map().expect("nodes run").partition(id).expect("it stays").clone();
        let leader = world.leader_of(parent).expect("led");
        let members: Vec<u64> = in_map(parent).members.iter().map(|member| member.node.0).collect();
        let followers: Vec<u64> = members.iter().copied().filter(|n| *n != leader).collect();
        let [full, absent] = followers[..] else { panic!("{members:?}") };
        world.crash(absent, Lose::All).await;
        world.snapshots(full).set_full(true);
        let node = world.node(leader);
        let split = split_partition(&node, parent, SplitAt::Position("m".into()), Instant::now() + DEADLINE);
        let child = world.on(leader, split).await.expect("split");

        let nodes = world.all().into_iter().filter(|n| *n == leader || !members.contains(n)).map(NodeId).collect();
        let step = Step::SetTarget { partition: parent, epoch: in_map(parent).epoch, nodes };
        world.drive(leader, Command::Step(step)).await;
        sleep(3 * A_WHILE).await;
        assert_eq!(in_map(parent).replica_on(NodeId(full)), None);
        let is_reported = async || {
            let found = super::lost_majority::findings(&world).await;
            found.iter().any(|finding| finding.kind == Kind::ChildUnwritten)
        };
        assert!(is_reported().await);

        world.crash(full, Lose::All).await;
        world.restart(full);
        sleep(DEADLINE).await;
        assert!(has_row(&world, leader, "z").await.expect("the child still has its quorum"));

        // The disk stays full. With the third member back, the node can leave the child, and then needs no parent.
        let first_replica = in_map(child).replica_on(NodeId(full)).expect("a member");
        world.restart(absent);
        sleep(3 * A_WHILE).await;
        assert!(!in_map(child).members.contains(&first_replica));
        assert!(world.node(full).partition(parent).is_none());
        assert!(!is_reported().await);
        assert!(has_row(&world, leader, "z").await.expect("read"));
    });
}

fn a_slow_move_of_a_new_child_is_no_outage() {
    simulate(5, Settings::default(), async |world| {
        let _hooked = Hooked::new(&world);
        world.form(4).await;
        let parent = world.partition_of("default");
        let node = world.node(1);
        let split = split_partition(&node, parent, SplitAt::Position("m".into()), Instant::now() + DEADLINE);
        let id = world.on(1, split).await.expect("split");

        world.points().set_check(Some(Arc::new(move |_, point, passing| {
            let is_held = point == Point::SnapshotReceived && passing == id;
            is_held.then(|| -> Wait { Box::pin(std::future::pending()) })
        })));
        let child = node.routing().map().partition(id).expect("split").clone();
        let nodes: Vec<NodeId> = world.all().into_iter().map(NodeId).collect();
        let added = *nodes.iter().find(|n| child.replica_on(**n).is_none()).expect("one of four");
        world.drive(1, Command::Step(Step::SetTarget { partition: id, epoch: child.epoch, nodes })).await;

        sleep(A_WHILE).await;
        assert_eq!(world.node(added.0).partition(id).expect("opened").group().applied().index, 0);
        assert_eq!(outages(&world).await, []);
    });
}
