//! The versions of a watched keyspace follow real time, although nodes fail and clocks are wrong.

use super::DAY_MS;
use crate::{
    client::{DEADLINE, Writer, ask},
    faults::Way,
    gateways::router,
    world::{Settings, World, simulate},
};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{Layout, NodeId, PartitionId, Version, version_at},
    plant::{self, Bug},
};
use meridian_kv as kv;
use meridian_log::memory::Lose;
use meridian_node::hand_over_all;
use meridian_placement::SplitPoints;
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use meridian_transport::memory::Shape;
use std::time::Duration;
use tokio::time::{Instant, sleep};

crate::scenarios! {
    a_leader_that_is_disconnected_from_another_gives_later_versions,
    the_sides_of_a_divided_cluster_keep_their_order_beside_wrong_clocks,
    a_write_fails_if_its_order_cannot_be_kept,
    the_order_outlasts_a_restart_of_all_nodes,
    a_leader_that_dies_delays_the_writes_of_others_once,
    a_leader_that_stops_delays_no_write_of_others,
    a_far_node_that_does_not_write_delays_no_write,
}

const HOUR_MS: i64 = 3_600_000;
/// The first keys of the partitions.
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
/// A few round trips and a sync.
const PROMPT: Duration = Duration::from_millis(50);

/// A partition, and the node that led it at the beginning.
#[derive(Clone, Copy)]
struct Led {
    id: PartitionId,
    key: &'static str,
    node: u64,
}

/// Three settled nodes with the watched keyspace `k`. Returns a partition of each.
async fn watched(world: &World) -> (Writer, [Led; 3]) {
    world.form(3).await;
    let bounds = KEYS[1..].iter().map(|key| (*key).into()).collect();
    world.create_keyspace(1, "k", Layout::Ordered, SplitPoints::At(bounds)).await;
    world.until_stable().await;

    let request = v1::WatchRowsRequest { keyspace: "k".into(), ..Default::default() };
    router(world).await.watch(request).await.unwrap().next().await.unwrap();
    sleep(Duration::from_secs(15)).await;

    let map = world.map().unwrap();
    let partitions: Vec<_> = map.partitions_of(map.keyspace_by_name("k").unwrap().id).zip(KEYS).collect();
    let led_by = |node| {
        let (partition, key) = partitions.iter().find(|(one, _)| world.leader_of(one.id) == Some(node)).unwrap();
        Led { id: partition.id, key, node }
    };
    (Writer::open(world, "writer").await, [1, 2, 3].map(led_by))
}

/// Writes once, through the leader.
async fn put(world: &World, writer: &mut Writer, led: Led) -> Result<Version, Error> {
    let put = v1::PutRequest {
        keyspace: "k".into(),
        key: led.key.into(),
        session: Some(writer.next()),
        ..Default::default()
    };
    match ask(world, led.node, Op::Put(put), DEADLINE).await? {
        Answer::Write(reply) => Ok(reply.version),
        other => panic!("{other:?}"),
    }
}

async fn time_of_put(world: &World, writer: &mut Writer, led: Led) -> Duration {
    let began = Instant::now();
    put(world, writer, led).await.unwrap();
    began.elapsed()
}

/// Puts the versions of a partition a day ahead, as a wrong clock does.
async fn push_ahead(world: &World, led: Led) {
    let group = world.node(led.node).partition(led.id).unwrap().group().clone();
    let entry = kv::Command { stamp: version_at(world.wall_ms() + DAY_MS), writes: Vec::new() }.encode();
    world.on(led.node, async move { group.write(entry, Instant::now() + DEADLINE).await }).await.unwrap();
}

/// Runs a scenario that returns whether the order was kept: as it is, and with a bug that must break the order.
fn check_order(settings: &Settings, bug: Bug, is_in_order: impl AsyncFn(World) -> bool) {
    for planted in [None, Some(bug)] {
        plant::set(planted);
        let is_kept = simulate(1, settings.clone(), &is_in_order);
        plant::set(None);
        assert_eq!(is_kept, planted.is_none(), "with {planted:?}");
    }
}

fn a_leader_that_is_disconnected_from_another_gives_later_versions() {
    check_order(&Settings::default(), Bug::FloorNotRead, async |world| {
        let (mut writer, [first, second, _]) = watched(&world).await;
        world.network().block(NodeId(first.node), NodeId(second.node));
        world.network().block(NodeId(second.node), NodeId(first.node));
        push_ahead(&world, first).await;

        let earlier = put(&world, &mut writer, first).await.unwrap();
        earlier < put(&world, &mut writer, second).await.unwrap()
    });
}

fn the_sides_of_a_divided_cluster_keep_their_order_beside_wrong_clocks() {
    check_order(&Settings { replicas: 1, ..Settings::default() }, Bug::DividedClockSlews, async |world| {
        let (mut writer, [first, second, third]) = watched(&world).await;
        world.isolate(second.node, Way::Both);
        for (led, wall_off_ms) in [(first, HOUR_MS), (second, -HOUR_MS), (third, HOUR_MS)] {
            world.clock(led.node).set_wall_off(wall_off_ms);
        }
        sleep(Duration::from_secs(20)).await;

        let mut versions = Vec::new();
        for led in [first, second, third, second] {
            versions.push(put(&world, &mut writer, led).await.unwrap());
        }
        versions.is_sorted_by(|earlier, later| earlier < later)
    });
}

fn a_write_fails_if_its_order_cannot_be_kept() {
    simulate(1, Settings { replicas: 1, ..Settings::default() }, async |world| {
        let (mut writer, [first, second, _]) = watched(&world).await;
        world.isolate(second.node, Way::Both);
        push_ahead(&world, first).await;

        let error = put(&world, &mut writer, first).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");
        assert!(error.message.contains("is watched"), "{error}");

        world.heal();
        sleep(Duration::from_secs(2)).await;
        let earlier = put(&world, &mut writer, first).await.unwrap();
        assert!(earlier < put(&world, &mut writer, second).await.unwrap());
    });
}

fn the_order_outlasts_a_restart_of_all_nodes() {
    simulate(1, Settings::default(), async |world| {
        let (mut writer, [first, second, _]) = watched(&world).await;
        push_ahead(&world, first).await;
        let earlier = put(&world, &mut writer, first).await.unwrap();

        for n in world.all() {
            world.crash(n, Lose::All).await;
        }
        for n in world.all() {
            world.restart(n);
        }
        world.until_stable().await;
        assert!(earlier < Writer::open(&world, "later").await.put("k", second.key, "v").await.version);
    });
}

fn a_leader_that_dies_delays_the_writes_of_others_once() {
    simulate(1, Settings::default(), async |world| {
        let (mut writer, [first, second, _]) = watched(&world).await;
        put(&world, &mut writer, first).await.unwrap();
        put(&world, &mut writer, second).await.unwrap();
        world.crash(second.node, Lose::All).await;

        assert!(time_of_put(&world, &mut writer, first).await < Duration::from_millis(500) + PROMPT);
        for _ in 0..20 {
            assert!(time_of_put(&world, &mut writer, first).await < PROMPT);
            sleep(Duration::from_millis(100)).await;
        }
    });
}

fn a_leader_that_stops_delays_no_write_of_others() {
    simulate(1, Settings::default(), async |world| {
        let (mut writer, [first, second, _]) = watched(&world).await;
        put(&world, &mut writer, first).await.unwrap();
        put(&world, &mut writer, second).await.unwrap();

        let node = world.node(second.node);
        world.on(second.node, async move { hand_over_all(&node).await }).await;
        sleep(PROMPT).await;
        world.crash(second.node, Lose::All).await;
        assert!(time_of_put(&world, &mut writer, first).await < PROMPT);
    });
}

fn a_far_node_that_does_not_write_delays_no_write() {
    simulate(1, Settings::default(), async |world| {
        let (mut writer, [first, second, far]) = watched(&world).await;
        for near in [first, second] {
            world.network().shape(NodeId(near.node), NodeId(far.node), Shape::delay(Duration::from_millis(100)));
            world.network().shape(NodeId(far.node), NodeId(near.node), Shape::delay(Duration::from_millis(100)));
        }
        // The leader learns which follower is near.
        for _ in 0..10 {
            put(&world, &mut writer, first).await.unwrap();
        }

        for _ in 0..20 {
            assert!(time_of_put(&world, &mut writer, first).await < PROMPT);
        }
    });
}
