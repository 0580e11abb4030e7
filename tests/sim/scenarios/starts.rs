//! Starts that take long, because the disk reads slowly.

use crate::{
    client::{DEADLINE, Level, Writer, get},
    faults::{Fault, Target, nemesis::split_points},
    plan::{Planned, stream},
    world::{PATIENCE, Settings, World, cores, eventually, simulate},
};
use meridian_base::key::{Layout, NodeId};
use meridian_log::memory::Lose;
use meridian_node::{REPORT_START_EVERY, diagnose, node_facts, progress_of};
use meridian_placement::{
    Standing, assess,
    diagnosis::{Kind, Progress, Stage},
};
use rand::RngExt as _;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep};

crate::scenarios! {
    a_start_uses_all_cores_and_serves_small_partitions_first,
    a_slow_start_shows_its_progress_and_is_neither_counted_nor_given_up,
    a_start_that_stands_still_is_given_up,
    a_node_that_reads_its_log_keeps_its_replicas_while_it_advances,
}

const LARGE: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const DOWN_AFTER: Duration = Duration::from_secs(5);
const SECOND: Duration = Duration::from_secs(1);

/// For the random plans: in a third of them, nodes are killed in the middle of a slow start.
pub(crate) fn faults(seed: u64, nodes: u64, chaos_ms: u64) -> Vec<Planned> {
    let rng = &mut stream(seed, "slow starts");
    let count = if rng.random_bool(0.33) { rng.random_range(1..=3) } else { 0 };
    let draw = |_| {
        let fault =
            Fault::SlowStart { target: Target::Node(rng.random_range(1..=nodes)), read_ms: rng.random_range(20..400) };
        Planned { at_ms: rng.random_range(2_000..chaos_ms), for_ms: rng.random_range(100..2_500), seed: 0, fault }
    };
    (0..count).map(draw).collect()
}

fn impatient() -> Settings {
    Settings { down_after: DOWN_AFTER, ..Settings::default() }
}

/// Forms a cluster with six keyspaces of 1 MiB, and then one of a single row. All replicas have snapshots.
async fn form_with_rows(world: &World, nodes: u64) {
    world.form(nodes).await;
    let mut writer = Writer::open(world, "writer").await;
    let value = "v".repeat(128 << 10);
    for name in LARGE {
        world.create_keyspace(1, name, Layout::Ordered, split_points(false, 1)).await;
        for key in 0..8 {
            writer.put(name, &key.to_string(), &value).await;
        }
    }
    world.create_keyspace(1, "small", Layout::Ordered, split_points(false, 1)).await;
    writer.put("small", "key", "value").await;
    world.until_stable().await;
    for n in world.all() {
        for partition in world.node(n).partitions() {
            world.on(n, async move { partition.group().snapshot_now(Instant::now() + PATIENCE).await }).await.unwrap();
        }
    }
}

async fn restart_slowly(world: &World, n: u64, read_time: Duration) {
    world.crash(n, Lose::All).await;
    world.snapshots(n).set_read_time(read_time);
    world.restart(n);
}

fn replicas_on(world: &World, n: u64) -> usize {
    world.map().unwrap().partitions_on(NodeId(n)).count()
}

/// The kinds of findings that node 1 has.
fn findings(world: &World) -> Vec<Kind> {
    diagnose(&world.node(1), &BTreeSet::new()).findings.iter().map(|finding| finding.kind).collect()
}

fn a_start_uses_all_cores_and_serves_small_partitions_first() {
    simulate(1, Settings::default(), async |world| {
        form_with_rows(&world, 3).await;
        let mut times = Vec::new();
        for n in [3, 1] {
            restart_slowly(&world, n, SECOND).await;
            let began = Instant::now();
            let mut served_after = None;
            while world.node(n).is_opening() {
                let is_open = world.node(n).partition(world.partition_of("small")).is_some();
                if is_open && served_after.is_none() {
                    assert!(
                        get(&world, n, "small", "key", &Level::Linearizable, DEADLINE).await.unwrap().row.is_some()
                    );
                    served_after = Some(began.elapsed());
                }
                sleep(SECOND / 10).await;
            }
            times.push(began.elapsed());
            assert!(served_after.unwrap() < began.elapsed() / 5, "{served_after:?} of {times:?}");
            world.until_stable().await;
        }
        assert_eq!([cores(3), cores(1)], [1, 2]);
        assert!(times[1] < times[0] * 6 / 10, "{times:?}");
    });
}

fn a_slow_start_shows_its_progress_and_is_neither_counted_nor_given_up() {
    simulate(2, impatient(), async |world| {
        form_with_rows(&world, 4).await;
        let replicas = replicas_on(&world, 3);
        restart_slowly(&world, 3, 2 * SECOND).await;
        let began = Instant::now();
        let mut told: Vec<(Duration, Progress)> = Vec::new();
        sleep(SECOND).await;
        while world.node(3).is_opening() {
            let progress = progress_of(&world.node(1), NodeId(3)).expect("others know it from the first second");
            told.push((began.elapsed(), progress));
            let found = findings(&world);
            assert!(found.contains(&Kind::Loading) && !found.contains(&Kind::Behind), "{found:?}");
            // The groups sleep, so their leaders find no member behind.
            let map = world.map().unwrap();
            let unopened =
                map.partitions_on(NodeId(3)).filter(|one| one.id.0 > 0 && world.node(3).partition(one.id).is_none());
            for partition in unopened {
                let other = partition.members.iter().find(|member| member.node != NodeId(3)).unwrap().node;
                let refused =
                    assess(&map, other, Standing::Draining, &node_facts(&world.node(1), &map), |_| false).refused;
                assert!(refused.iter().any(|blocker| blocker.partition == partition.id), "{refused:?}");
            }
            sleep(SECOND).await;
        }
        let whole = began.elapsed();
        assert!(whole > 2 * PATIENCE && replicas_on(&world, 3) == replicas, "{whole:?}");
        assert!(told.is_sorted_by_key(|(_, progress)| progress.done_bytes));
        let (at, halfway) = told[told.len() / 2];
        let left = Duration::from_millis(halfway.left_ms.unwrap());
        assert!(left.abs_diff(whole - at) < whole / 5, "{halfway} after {at:?} of {whole:?}");
        world.until_stable().await;
        sleep(SECOND).await;
        assert_eq!(progress_of(&world.node(1), NodeId(3)), None);
    });
}

fn a_start_that_stands_still_is_given_up() {
    simulate(3, impatient(), async |world| {
        form_with_rows(&world, 4).await;
        let replicas = replicas_on(&world, 3);
        restart_slowly(&world, 3, 3_600 * SECOND).await;
        sleep(55 * SECOND).await;
        assert_eq!(replicas_on(&world, 3), replicas);
        sleep(10 * SECOND).await;
        assert!(findings(&world).contains(&Kind::Stalled), "{:?}", findings(&world));
        eventually("its replicas are replaced", || is_replaced(&world, 3)).await;
    });
}

fn is_replaced(world: &World, n: u64) -> Result<(), String> {
    let map = world.map().unwrap();
    map.partitions_on(NodeId(n)).find(|one| one.id.0 > 0).map_or(Ok(()), |left| Err(format!("{left:?}")))
}

fn a_node_that_reads_its_log_keeps_its_replicas_while_it_advances() {
    simulate(4, impatient(), async |world| {
        form_with_rows(&world, 4).await;
        let replicas = replicas_on(&world, 3);
        world.crash(3, Lose::All).await;
        // The simulation has no server, which would send these reports.
        let report = async |done_bytes: u64, still: Duration| {
            let still_ms = still.as_millis() as u64;
            let progress = Progress { stage: Stage::Log, done_bytes, due_bytes: 1_000, left_ms: None, still_ms };
            world.running().into_iter().for_each(|n| world.node(n).note_start(NodeId(3), 7, progress));
            sleep(REPORT_START_EVERY).await;
        };
        for done_bytes in 0..60 {
            report(done_bytes, Duration::ZERO).await;
        }
        assert_eq!(replicas_on(&world, 3), replicas);
        let found = findings(&world);
        assert!(found.contains(&Kind::Loading) && !found.contains(&Kind::OutOfContact), "{found:?}");
        for reports in 0..60 {
            report(60, reports * REPORT_START_EVERY).await;
        }
        is_replaced(&world, 3).unwrap();
    });
}
