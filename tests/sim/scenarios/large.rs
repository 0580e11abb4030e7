//! A large cluster of real nodes, with two partitions for each node and integer keys below 10^9.
//!
//! While clients work, the cluster grows, a node dies during a scan, a zone falls silent, the placement driver is
//! lost, a tenth more nodes join, and all nodes restart. The checkers of the workloads and the invariants judge the run.
//! `cargo test --release --test sim -- large` runs it with 1,000 nodes.

use crate::{
    client::ask,
    faults::nemesis::split_points,
    invariants,
    scenarios::background::BackgroundClients,
    trace::Traffic,
    verdict::Failures,
    world::{PATIENCE, Settings, World, simulate},
};
use futures_util::{StreamExt as _, future::join_all};
use meridian_base::key::{DRIVER, KeyKind, Layout, NodeId, integer_key};
use meridian_env::spawn;
use meridian_log::memory::Lose;
use meridian_node::{diagnose, nodes_behind};
use meridian_placement::{
    Command, CreateKeyspace, SplitPoints,
    limits::PARTITIONS_PER_CREATE_MAX,
    policies::{Owner, SetQuota},
};
use meridian_proof::workload::Workload;
use meridian_proto::{op::Op, v1};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

crate::scenarios! {
    thirty_nodes_outlast_all_faults,
    an_idle_node_pays_no_more_among_twice_as_many,
    a_frozen_node_delays_no_change_of_the_map,
}

const KEYS: u64 = 1_000_000_000;
const IDS: &str = "ids";
const ROWS_PER_PARTITION: u64 = 6;
const ZONES: u64 = 5;
const SECOND: Duration = Duration::from_secs(1);
/// All nodes know of a change within this time.
const NEWS_WITHIN: Duration = Duration::from_secs(4);
/// An idle node among many may cost this much more than one among few.
pub(crate) const GROWTH_MAX: f64 = 1.2;

fn thirty_nodes_outlast_all_faults() {
    outlast(30, |_| ());
}

fn an_idle_node_pays_no_more_among_twice_as_many() {
    let (few, many) = (idle_traffic(40), idle_traffic(80));
    assert!(many.is_within(GROWTH_MAX, few), "{few:?} {many:?}");
}

fn a_frozen_node_delays_no_change_of_the_map() {
    simulate(1, Settings::default(), async |world| {
        world.form(7).await;
        let frozen = ordinary(&world)[0];
        world.life(frozen).unwrap().scope.pause();
        for round in 0..5 {
            let began = Instant::now();
            let keyspace = world.map().unwrap().keyspace_by_name("default").unwrap().id;
            world.drive(1, Command::SetHistory { keyspace, history_ms: 1_000 + round }).await;
            while world.awake().iter().any(|n| world.node(*n).routing().map().history_ms(keyspace) != 1_000 + round) {
                sleep(Duration::from_millis(5)).await;
            }
            assert!(began.elapsed() < Duration::from_millis(200), "{:?}", began.elapsed());
        }
    });
}

fn settings() -> Settings {
    Settings { zones: ZONES, ..Settings::default() }
}

/// What the median node outside of the driver sends and saves in a second, in an idle cluster of this size.
pub(crate) fn idle_traffic(nodes: u64) -> Traffic {
    simulate(1, settings(), async |world| {
        world.form(ZONES).await;
        grow(&world, nodes).await;
        create_ids(&world).await;
        measure_idle(&world).await
    })
}

async fn measure_idle(world: &World) -> Traffic {
    const SECONDS: u64 = 10;
    // Groups fall asleep, and nodes stop to watch those that their requests have needed.
    sleep(12 * SECOND).await;
    let nodes = ordinary(world);
    for n in &nodes {
        world.take_traffic(*n);
    }
    sleep(SECOND * SECONDS as u32).await;
    let all: Vec<Traffic> = nodes.iter().map(|n| world.take_traffic(*n)).collect();
    let median = |of: fn(&Traffic) -> u64| {
        let mut values: Vec<u64> = all.iter().map(of).collect();
        values.sort_unstable();
        values[values.len() / 2] / SECONDS
    };
    Traffic {
        frames: median(|one| one.frames),
        bytes: median(|one| one.bytes),
        saved_bytes: median(|one| one.saved_bytes),
        ..Traffic::default()
    }
}

/// The running nodes outside of the placement driver.
fn ordinary(world: &World) -> Vec<u64> {
    let map = world.map().unwrap();
    world.running().into_iter().filter(|n| !map.is_in_driver(NodeId(*n))).collect()
}

/// Waits until nothing is left to do. The full check takes long, so a quick one comes first.
async fn until_healthy(world: &World) {
    let until = Instant::now() + 3 * PATIENCE;
    loop {
        let map = world.map().unwrap();
        let is_quiet = map.partition_table().values().all(|partition| partition.is_stable())
            && world.running().iter().all(|n| world.node(*n).routing().map().version() == map.version());
        let last = *world.running().last().unwrap();
        let problems = diagnose(&world.node(last), &BTreeSet::new()).problems();
        let checked =
            if is_quiet && problems.is_empty() { world.check_healthy().map(drop) } else { Err(problems.join("; ")) };
        let Err(why) = checked else { return };
        assert!(Instant::now() < until, "the cluster is not healthy: {why}");
        sleep(SECOND).await;
    }
}

async fn grow(world: &World, nodes: u64) {
    while let missing @ 1.. = nodes - world.all().len() as u64 {
        world.join_at_once(missing.min(100)).await;
    }
    until_healthy(world).await;
}

/// Creates two partitions for each node. Returns how many of them [`IDS`] has.
async fn create_ids(world: &World) -> u64 {
    let (all, mut counts) = (2 * world.all().len(), Vec::new());
    while let missing @ 1.. = all - counts.iter().sum::<usize>() {
        let name = if counts.is_empty() { IDS.to_owned() } else { format!("{IDS}-{}", counts.len()) };
        counts.push(missing.min(PARTITIONS_PER_CREATE_MAX));
        let (kind, split_points) = (KeyKind::Integer { max: KEYS }, SplitPoints::Even(counts[counts.len() - 1] as u32));
        let create =
            CreateKeyspace { name, kind, layout: Layout::Ordered, replicas: 0, split_points, avoid: [].into() };
        world.drive(1, Command::CreateKeyspace(create)).await;
    }
    sleep(SECOND).await;
    until_healthy(world).await;
    counts[0] as u64
}

async fn put(world: &World, n: u64, key: u64) {
    let put = v1::PutRequest { keyspace: IDS.into(), key: integer_key(key), value: "v".into(), ..Default::default() };
    ask(world, n, Op::Put(put), 10 * SECOND).await.unwrap_or_else(|error| panic!("{key} through n{n}: {error}"));
}

/// Checks that a streamed scan through a node returns these keys. `midway` happens after a tenth of them.
async fn scan(world: &World, n: u64, keys: &[u64], midway: impl Future<Output = ()>) {
    let request = v1::ScanRequest { keyspace: IDS.into(), page_rows: 2, ..Default::default() };
    let mut pages = std::pin::pin!(world.life(n).unwrap().responder.scan_pages(request, 10 * SECOND));
    let (mut found, mut midway) = (Vec::new(), Some(midway));
    while let Some(page) = world.on(n, pages.next()).await {
        found.extend(page.unwrap().rows.into_iter().map(|row| row.key));
        if let Some(midway) = midway.take_if(|_| found.len() >= keys.len() / 10) {
            midway.await;
        }
    }
    assert!(found.into_iter().eq(keys.iter().copied().map(integer_key)), "a scan through n{n} has other rows");
}

/// Checks that all nodes that run know exactly which ones do not.
async fn check_all_know(world: &World, silent: &[u64]) {
    sleep(NEWS_WITHIN).await;
    for (n, node) in world.awake().into_iter().map(|n| (n, world.node(n))) {
        let found: Vec<u64> =
            world.all().into_iter().filter(|other| !node.liveness().is_alive(NodeId(*other))).collect();
        assert_eq!(found, silent, "as n{n} sees it");
    }
}

/// Runs all faults in a cluster of `nodes`. Calls `report` after each step, and returns the traffic of an idle node.
pub(crate) fn outlast(nodes: u64, report: fn(&str)) -> Traffic {
    simulate(1, settings(), async |world| {
        let (world, failures) = (&world, Failures::new());
        let step = |what: &str| report(&format!("{:4} s: {what}", world.trace().now().as_secs()));
        world.form(ZONES).await;
        let watching = spawn(invariants::watch_every(2 * SECOND, world.clone(), Arc::clone(&failures)));
        let clients = BackgroundClients::start(world, Workload::Register, 4, SECOND / 20).await;
        grow(world, nodes).await;
        check_all_know(world, &[]).await;
        clients.finish().await;
        let rows = create_ids(world).await * ROWS_PER_PARTITION;
        let idle = measure_idle(world).await;
        step(&format!("{nodes} nodes have {} partitions", world.map().unwrap().partition_table().len()));

        let (keys, via) = (Vec::from_iter((0..rows).map(|row| row * (KEYS / rows))), ordinary(world));
        for (some, n) in keys.chunks(200).zip(via.iter().cycle()) {
            join_all(some.iter().map(|key| put(world, *n, *key))).await;
        }
        check_quota(world, via[0], rows).await;
        let mut clients = Vec::new();
        for workload in [Workload::Counter, Workload::Rows, Workload::Transfers] {
            world.create_keyspace(1, workload.name(), Layout::Ordered, split_points(false, 4)).await;
            until_healthy(world).await;
            clients.push(BackgroundClients::start_in(world, workload.name(), workload, 4, SECOND / 5).await);
        }
        a_node_dies_during_a_scan(world, &keys).await;
        step("a node has died during a scan");
        a_zone_falls_silent(world, &keys).await;
        step("a zone was silent");
        the_driver_is_lost(world, &keys).await;
        step("the placement driver had no quorum, and then no member");
        let (moved, fair) = nodes_join(world, nodes / 10).await;
        step(&format!("{} nodes have joined and got {moved} replicas; {fair} are fair", nodes / 10));
        for n in world.all() {
            world.crash(n, Lose::All).await;
        }
        world.all().into_iter().for_each(|n| drop(world.restart(n)));
        until_healthy(world).await;
        scan(world, via[0], &keys, async {}).await;
        step("all nodes have restarted");
        for clients in clients {
            assert!(clients.written() > 0);
            clients.finish().await;
        }
        watching.abort();
        let failures = failures.take();
        assert!(failures.is_empty(), "{failures:#?}");
        step("the checkers found nothing");
        idle
    })
}

/// A new quota reaches the disks of all nodes, and a node outside of the driver learns its use.
async fn check_quota(world: &World, n: u64, rows: u64) {
    let (quota, node) = (SetQuota { name: IDS.into(), rows_max: Some(2 * rows), ..Default::default() }, world.node(n));
    world.drive(n, Command::SetQuota(quota)).await;
    sleep(SECOND).await;
    let version = node.routing().map().version();
    assert_eq!(world.on(n, nodes_behind(&node, version, Instant::now() + 5 * SECOND)).await, []);
    assert!(world.all().iter().all(|n| world.saved_map(*n).policies().quota(Owner::Keyspace(IDS)).rows_max > 0));
    sleep(NEWS_WITHIN).await;
    assert_eq!(node.quotas().used(Owner::Keyspace(IDS)).size.rows, rows);
}

async fn a_node_dies_during_a_scan(world: &World, keys: &[u64]) {
    let map = world.map().unwrap();
    let needed = map.locate(map.keyspace_by_name(IDS).unwrap().id, &integer_key(keys[keys.len() / 10 + 20])).unwrap();
    let victim = world.leader_of(needed.id).unwrap();
    let via = ordinary(world).into_iter().find(|n| *n != victim).unwrap();
    scan(world, via, keys, world.crash(victim, Lose::All)).await;
    check_all_know(world, &[victim]).await;
    world.restart(victim);
    until_healthy(world).await;
}

async fn a_zone_falls_silent(world: &World, keys: &[u64]) {
    let zone: Vec<u64> = world.all().into_iter().filter(|n| n % ZONES == 0).collect();
    zone.iter().for_each(|n| world.life(*n).unwrap().scope.pause());
    check_all_know(world, &zone).await;
    let via = ordinary(world).into_iter().find(|n| !zone.contains(n)).unwrap();
    join_all(keys.iter().step_by(50).map(|key| put(world, via, *key))).await;
    assert_eq!(diagnose(&world.node(via), &BTreeSet::new()).figures.without_quorum(), []);
    zone.iter().for_each(|n| world.life(*n).unwrap().scope.resume());
    until_healthy(world).await;
}

async fn the_driver_is_lost(world: &World, keys: &[u64]) {
    let (map, via) = (world.map().unwrap(), ordinary(world)[0]);
    let mut members: Vec<u64> = map.partition(DRIVER).unwrap().members.iter().map(|member| member.node.0).collect();
    members.sort_unstable();
    let keeps_quorum = |key: &&u64| {
        let partition = map.locate(map.keyspace_by_name(IDS).unwrap().id, &integer_key(**key)).unwrap();
        partition.members.iter().filter(|member| members.contains(&member.node.0)).count() < 2
    };
    let keys: Vec<u64> = keys.iter().step_by(10).filter(keeps_quorum).copied().collect();
    for (lost, finding) in [
        (&members[..3], "the placement driver has no quorum"),
        (&members[3..], "knows only the nodes that share its partitions"),
    ] {
        join_all(lost.iter().map(|n| world.crash(*n, Lose::All))).await;
        join_all(keys.iter().map(|key| put(world, via, *key))).await;
        // Also long enough to stop watching the nodes that the writes have needed.
        sleep(12 * SECOND).await;
        let problems = diagnose(&world.node(via), &BTreeSet::new()).problems();
        assert!(problems.iter().any(|problem| problem.contains(finding)), "{problems:?}");
    }
    members.iter().for_each(|n| drop(world.restart(*n)));
    until_healthy(world).await;
}

/// Returns the number of replicas that have moved, and the share of the new nodes.
async fn nodes_join(world: &World, count: u64) -> (usize, usize) {
    let replicas = || {
        let map = world.map().unwrap();
        let all = map.partition_table().values().flat_map(|one| one.members.iter().map(|member| (one.id, member.node)));
        all.collect::<BTreeSet<_>>()
    };
    let (before, nodes) = (replicas(), world.all().len() as u64 + count);
    grow(world, nodes).await;
    let mut seen = BTreeSet::new();
    while std::mem::replace(&mut seen, replicas()) != seen {
        sleep(8 * SECOND).await;
        until_healthy(world).await;
    }
    let (moved, fair) = (seen.difference(&before).count(), before.len() * count as usize / nodes as usize);
    assert!((fair / 2..=fair * 3 / 2).contains(&moved), "{moved} replicas have moved, and {fair} are fair");
    (moved, fair)
}
