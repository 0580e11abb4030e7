//! The versions of a watched keyspace follow real time, although nodes fail and clocks are wrong.

use super::DAY_MS;
use crate::{
    client::{DEADLINE, Writer, ask},
    faults::Way,
    gateways::router,
    world::{Settings, World, simulate},
};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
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
    a_write_that_cannot_read_the_floors_in_time_is_not_applied,
    the_order_holds_beside_a_quorum_that_is_heard_and_answers_too_late,
    a_new_leader_finds_a_watch_that_it_has_not_applied,
    the_order_outlasts_a_restart_of_all_nodes,
    the_order_outlasts_a_restart_beside_a_partition_without_a_quorum,
    a_leader_that_dies_delays_the_writes_of_others_once,
    a_leader_that_stops_delays_no_write_of_others,
    a_far_node_that_does_not_write_delays_no_write,
}

const HOUR_MS: i64 = 3_600_000;
/// The first keys of the partitions.
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
/// A few round trips and a sync.
const PROMPT: Duration = Duration::from_millis(50);
/// After this time without a write, the clocks are settled and no node holds a lease of floors.
const SETTLED_AFTER: Duration = Duration::from_secs(15);

/// A partition, and the node that led it at the beginning.
#[derive(Clone, Copy)]
struct Led {
    id: PartitionId,
    key: &'static str,
    node: u64,
}

/// Three nodes with the keyspace `k`.
async fn form(world: &World) {
    world.form(3).await;
    let bounds = KEYS[1..].iter().map(|key| (*key).into()).collect();
    world.create_keyspace(1, "k", Layout::Ordered, SplitPoints::At(bounds)).await;
    world.until_stable().await;
}

fn led_by(world: &World, node: u64) -> Vec<Led> {
    let map = world.map().unwrap();
    let partitions = map.partitions_of(map.keyspace_by_name("k").unwrap().id).zip(KEYS);
    let led = partitions.filter(|(one, _)| world.leader_of(one.id) == Some(node));
    led.map(|(partition, key)| Led { id: partition.id, key, node }).collect()
}

/// Three settled nodes with the watched keyspace `k`. Returns a partition of each.
async fn watched(world: &World) -> (Writer, [Led; 3]) {
    form(world).await;
    let request = v1::WatchRowsRequest { keyspace: "k".into(), ..Default::default() };
    router(world).await.watch(request).await.unwrap().next().await.unwrap();
    sleep(SETTLED_AFTER).await;

    (Writer::open(world, "writer").await, [1, 2, 3].map(|node| led_by(world, node)[0]))
}

fn set_delay(world: &World, [one, other]: [u64; 2], delay_ms: u64) {
    for (from, to) in [(one, other), (other, one)] {
        world.network().shape(NodeId(from), NodeId(to), Shape::delay(Duration::from_millis(delay_ms)));
    }
}

/// Writes once, through the leader.
async fn put(world: &World, writer: &mut Writer, led: Led) -> Result<Version, Error> {
    put_within(world, writer, led, DEADLINE).await
}

async fn put_within(world: &World, writer: &mut Writer, led: Led, timeout: Duration) -> Result<Version, Error> {
    let put = v1::PutRequest {
        keyspace: "k".into(),
        key: led.key.into(),
        session: Some(writer.next()),
        ..Default::default()
    };
    match ask(world, led.node, Op::Put(put), timeout).await? {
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

fn a_write_that_cannot_read_the_floors_in_time_is_not_applied() {
    simulate(1, Settings { replicas: 1, ..Settings::default() }, async |world| {
        let (mut writer, [first, second, _]) = watched(&world).await;
        set_delay(&world, [first.node, second.node], 300);

        let error = put_within(&world, &mut writer, first, 2 * PROMPT).await.unwrap_err();
        assert_eq!(error.outcome, Some(Outcome::NotApplied), "{error}");
        sleep(DEADLINE).await;
        assert_eq!(world.node(first.node).partition(first.id).unwrap().gauges().rows, 0);
        put(&world, &mut writer, first).await.unwrap();
    });
}

fn the_order_holds_beside_a_quorum_that_is_heard_and_answers_too_late() {
    simulate(1, Settings { replicas: 1, ..Settings::default() }, async |world| {
        let (mut writer, [first, second, third]) = watched(&world).await;
        // In steps, so that no pause between two pings looks like silence.
        for delay_ms in [500, 1_000, 1_500] {
            set_delay(&world, [first.node, second.node], delay_ms);
            set_delay(&world, [third.node, second.node], delay_ms);
            sleep(Duration::from_secs(2)).await;
        }
        for (led, wall_off_ms) in [(first, HOUR_MS), (second, -HOUR_MS), (third, HOUR_MS)] {
            world.clock(led.node).set_wall_off(wall_off_ms);
        }
        sleep(Duration::from_secs(20)).await;

        let mut versions = Vec::new();
        for led in [first, second, third, second] {
            versions.push(put_within(&world, &mut writer, led, 5 * DEADLINE).await.unwrap());
        }
        assert!(versions.is_sorted_by(|earlier, later| earlier < later), "{versions:?}");
    });
}

/// Proposes the hold with which a watch begins.
fn begin_watch(world: &World, led: Led) {
    let hold = kv::Op::Hold { id: 1, hold: kv::Hold { window_ms: 300_000 } };
    let entry = kv::Command { stamp: version_at(world.wall_ms()), writes: vec![kv::Write { session: None, op: hold }] }
        .encode();
    world.node(led.node).partition(led.id).unwrap().group().propose(entry, drop);
}

fn a_new_leader_finds_a_watch_that_it_has_not_applied() {
    // Either of the two other nodes may follow the leader.
    let has_inherited = |uninformed: u64| {
        simulate(1, Settings::default(), async |world| {
            form(&world).await;
            sleep(SETTLED_AFTER).await;
            let [first, second, ..] = led_by(&world, 1)[..] else { panic!("each node leads two partitions") };
            // This wakes the group. Versions that are a day ahead end the session.
            put(&world, &mut Writer::open(&world, "first").await, second).await.unwrap();
            sleep(PROMPT).await;
            let mut writer = Writer::open(&world, "writer").await;

            // Both followers get the hold, and one learns neither its commit nor any floor.
            for follower in [2, 3] {
                world.network().pause(NodeId(follower), NodeId(1));
            }
            begin_watch(&world, second);
            sleep(2 * PROMPT).await;
            world.network().block(NodeId(1), NodeId(uninformed));
            for follower in [2, 3] {
                world.network().resume(NodeId(follower), NodeId(1));
            }

            push_ahead(&world, first).await;
            begin_watch(&world, first);
            sleep(PROMPT).await;
            let earlier = put(&world, &mut writer, first).await.unwrap();

            set_delay(&world, [2, 3], 10);
            world.crash(1, Lose::All).await;
            let crashed_at = Instant::now();
            while world.leader_of(second.id).is_none() {
                assert!(crashed_at.elapsed() < 5 * DEADLINE, "no node has followed the leader");
                sleep(Duration::from_millis(1)).await;
            }
            let node = world.leader_of(second.id).unwrap();
            assert!(earlier < put(&world, &mut writer, Led { node, ..second }).await.unwrap());
            node == uninformed
        })
    };
    assert!(has_inherited(2) | has_inherited(3), "the informed node has won both elections");
}

fn the_order_outlasts_a_restart_beside_a_partition_without_a_quorum() {
    simulate(1, Settings { replicas: 1, ..Settings::default() }, async |world| {
        let (mut writer, [first, second, third]) = watched(&world).await;
        push_ahead(&world, first).await;
        let earlier = put(&world, &mut writer, first).await.unwrap();

        for n in world.all() {
            world.crash(n, Lose::All).await;
        }
        world.restart(second.node);
        world.restart(third.node);
        sleep(Duration::from_secs(15)).await;
        let error = put(&world, &mut writer, second).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::OutcomeUnknown, "{error}");

        world.restart(first.node);
        world.until_stable().await;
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
            set_delay(&world, [near.node, far.node], 100);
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
