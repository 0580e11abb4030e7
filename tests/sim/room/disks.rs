//! Disks of a few megabytes, and a client that fills them.

use super::{PAUSE, WITHIN, any_node, ask_any, create_keyspace, delete_all, ended, put, set_history, within};
use crate::{
    client::{DEADLINE, Level, ask, get},
    verdict::{Failure, Failures},
    world::World,
};
use bytes::Bytes;
use meridian_base::{error::ErrorKind, key::NodeId};
use meridian_env::spawn;
use meridian_node::{Measured, Node, Partition, limit_disk, node_facts};
use meridian_placement as placement;
use meridian_proto::{op::Op, v1};
use meridian_raft::Room;
use rand::{RngExt as _, rngs::StdRng};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

const KEYSPACE: &str = "hoard";
/// The setting `disk.bytes_max`. The workloads need less than half of it.
const LIMIT: u64 = 6 << 20;
const VALUE_BYTES: usize = 384 << 10;
/// Twice as many rows as fill a disk that has all of them.
const ROWS_MAX: u32 = 16;
/// The client tries no more puts than this.
const ATTEMPTS_MAX: u32 = 40;
/// Within this time after a disk has become full, writes work without it.
const SPARED_WITHIN: Duration = Duration::from_secs(15);

/// What a plan does with its small disks.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SmallDisks {
    pub(crate) holder: Holder,
    /// Other files fill the disk of a node: the node, and from and until which millisecond.
    pub(crate) filled: Vec<(u64, u64, u64)>,
}

/// What keeps the rows in the history when they are deleted.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Holder {
    Nothing,
    Setting,
    /// As a backup opens one.
    Snapshot,
}

impl SmallDisks {
    pub(super) fn draw(rng: &mut StdRng, nodes: u64, chaos_ms: u64) -> Self {
        let holder = [Holder::Nothing, Holder::Setting, Holder::Setting, Holder::Snapshot][rng.random_range(0..4)];
        let count = rng.random_range(0..=3);
        let fill = |_| {
            let from_ms = rng.random_range(0..chaos_ms);
            (rng.random_range(1..=nodes), from_ms, from_ms + rng.random_range(300..8_000))
        };
        Self { holder, filled: (0..count).map(fill).collect() }
    }
}

/// What the disks have besides the files of their nodes, and what the nodes make of it.
#[derive(Default)]
struct Disks {
    filled: Option<u64>,
    full: BTreeSet<u64>,
}

pub(super) struct Running {
    world: World,
    disks: Arc<Mutex<Disks>>,
    client: JoinHandle<()>,
}

pub(super) fn start(world: &World, plan: SmallDisks, chaos_ms: u64) -> Running {
    let disks = Arc::<Mutex<Disks>>::default();
    let client = spawn(fill_and_delete(world.clone(), plan.holder));
    spawn(measure_all(world.clone(), plan, chaos_ms, Arc::clone(&disks)));
    Running { world: world.clone(), disks, client }
}

/// Tells each node what is on its disk, as its own task does on a real one.
async fn measure_all(world: World, plan: SmallDisks, chaos_ms: u64, disks: Arc<Mutex<Disks>>) {
    let began = Instant::now();
    loop {
        let now_ms = began.elapsed().as_millis() as u64;
        for (n, life) in world.awake().into_iter().filter_map(|n| Some((n, world.life(n)?))) {
            let mut disks = disks.lock().unwrap();
            let is_planned =
                |(node, from, until): &(u64, u64, u64)| *node == n && (*from..chaos_ms.min(*until)).contains(&now_ms);
            let others = if disks.filled == Some(n) || plan.filled.iter().any(is_planned) { LIMIT } else { 0 };
            let found = Measured { kept: file_bytes(&life.node) + others, free: 1 << 40, ..Measured::default() };
            let budget = life.scope.enter(|| limit_disk(&life.node, &found, Some(LIMIT)));
            if budget.room != Room::Full {
                disks.full.remove(&n);
            } else if disks.full.insert(n) {
                world.note(format_args!("the disk of {n} is full: {budget:?}"));
                world.count("room/disk-became-full");
            }
        }
        sleep(PAUSE).await;
    }
}

fn file_bytes(node: &Node) -> u64 {
    node.partitions().iter().map(|here| here.group().status().log_bytes + here.group().stored_snapshot_bytes()).sum()
}

/// What the replicas of a node take on its disk.
fn describe(node: &Node) -> String {
    let one = |here: &Arc<Partition>| {
        let (status, snapshot) = (here.group().status(), here.group().stored_snapshot_bytes());
        let history = here.group().read(|machine, _| machine.store().history_bytes());
        let (rows, log, applied) = (status.state_bytes, status.log_bytes, status.applied.index);
        format!("{} at {applied}: rows {rows}, history {history}, snapshot {snapshot}, log {log}", here.id)
    };
    node.partitions().iter().map(one).collect::<Vec<_>>().join("; ")
}

async fn fill_and_delete(world: World, holder: Holder) {
    create_keyspace(&world, KEYSPACE).await;
    if holder == Holder::Setting {
        set_history(&world, KEYSPACE).await;
    }
    let (value, mut rows, mut was_refused) = (Bytes::from(vec![7; VALUE_BYTES]), 0, false);
    for _ in 0..ATTEMPTS_MAX {
        match ask_any(&world, put(KEYSPACE, &format!("k{rows:02}"), value.clone())).await {
            Ok(_) if rows + 1 == ROWS_MAX => break,
            Ok(_) => rows += 1,
            // Logs that shrink make room again, so it goes on.
            Err(error) => was_refused |= error.kind() == ErrorKind::DiskFull,
        }
        sleep(PAUSE).await;
    }
    if was_refused {
        world.count("small-disks/refused");
    }
    if holder == Holder::Snapshot {
        let _perhaps = ask_any(
            &world,
            Op::Snapshot(v1::SnapshotRequest { keyspaces: vec![KEYSPACE.into()], ..Default::default() }),
        )
        .await;
    }
    delete_all(&world, KEYSPACE).await;
}

impl Running {
    pub(super) async fn check(self, failures: &Failures) {
        let Self { world, disks, client } = self;
        if ended(client, "rows are deleted on full disks", failures).await.is_none() {
            return;
        }
        // A put whose answer was lost may have arrived after the deletion.
        delete_all(&world, KEYSPACE).await;
        let has_room = || async {
            let full: Vec<u64> =
                world.running().into_iter().filter(|n| disks.lock().unwrap().full.contains(n)).collect();
            if let Some(first) = full.first() {
                return Err(format!("the disks of {full:?} are full: {}", describe(&world.node(*first))));
            }
            ask_any(&world, put(KEYSPACE, "k", "1".into())).await.map(drop).map_err(|error| error.to_string())
        };
        if let Err(why) = within(WITHIN, has_room).await {
            return failures.add(Failure::new("disk-stays-full", format!("all rows are deleted, but {why}")));
        }
        let Some(full) = spare_member(&world) else { return };
        disks.lock().unwrap().filled = Some(full);
        sleep(Duration::from_secs(1)).await;
        for n in world.running() {
            if let Err(why) = within(SPARED_WITHIN, || write_and_read(&world, n, full)).await {
                failures.add(Failure::new("one-full-disk-stops-writes", format!("{full} is full; through {n}: {why}")));
                break;
            }
        }
        if let Err(why) = within(SPARED_WITHIN, || async { check_needed(&world, full) }).await {
            failures.add(Failure::new("needed-node-may-stop", why));
        }
        world.count("small-disks/spared");
        disks.lock().unwrap().filled = None;
        sleep(Duration::from_secs(1)).await;
    }
}

/// A member that the first partition can do without: it has at least three, and all of them run.
fn spare_member(world: &World) -> Option<u64> {
    let map = any_node(world).and_then(|_| world.map())?;
    let members = &map.locate(map.keyspace_by_name(KEYSPACE)?.id, b"k")?.members;
    let can_spare = members.len() >= 3 && members.iter().all(|member| world.running().contains(&member.node.0));
    can_spare.then(|| members[world.draw(members.len() as u64) as usize].node.0)
}

/// Of three members, the two whose disks have room must not be allowed to stop.
fn check_needed(world: &World, full: u64) -> Result<(), String> {
    for node in world.running().into_iter().filter(|n| *n != full).map(|n| world.node(n)) {
        let map = node.routing().map();
        let is_shared = |partition: &&placement::Partition| {
            partition.is_stable() && partition.members.len() == 3 && partition.replica_on(NodeId(full)).is_some()
        };
        let Some(partition) = map.partitions_on(node.id()).find(is_shared) else { continue };
        let found =
            placement::assess(&map, node.id(), placement::Standing::Draining, &node_facts(&node, &map), |_| false);
        if found.refused.is_empty() {
            return Err(format!("{} may stop, although {} has a full disk on {full}", node.id(), partition.id));
        }
        world.count("small-disks/stop-refused");
    }
    Ok(())
}

/// Writes a row through a node, and reads it. On the full node, even an eventual read must not stay behind.
async fn write_and_read(world: &World, n: u64, full: u64) -> Result<(), String> {
    if world.map().is_none_or(|map| map.node(NodeId(n)).is_none_or(|node| !node.standing.is_present())) {
        return Ok(());
    }
    let value = Bytes::from(format!("through {n}"));
    ask(world, n, put(KEYSPACE, "k", value.clone()), DEADLINE).await.map_err(|error| error.to_string())?;
    let level = if n == full { Level::Eventual } else { Level::Linearizable };
    let read = get(world, n, KEYSPACE, "k", &level, DEADLINE).await.map_err(|error| error.to_string())?;
    if read.row.is_some_and(|row| row.value == value) { Ok(()) } else { Err("the row is old".to_owned()) }
}
