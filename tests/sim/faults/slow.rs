//! Slow links and slow disks.
//!
//! They happen among the other faults ([`faults`]), where the checkers of histories judge safety. Progress can only be
//! demanded without other faults. So half of the plans end with a [`Spell`], in the cluster that the run has left. While
//! everything is slow:
//! * no call fails, under a load that the links can carry;
//! * leaders stay;
//! * the bytes that are sent stay near the bytes that are needed;
//! * an election ends.
//!
//! In some plans, all disks then hang for minutes, and writes must return soon after the disks do.

use crate::{
    client::{self, Level, ask},
    faults::{Fault, nemesis::split_points},
    plan::{Plan, Planned, stream},
    verdict::{Failure, Failures},
    world::World,
};
use futures_util::future::join_all;
use meridian_base::{
    error::Error,
    key::{Layout, NodeId, PartitionId},
};
use meridian_client::DEADLINE_DEFAULT;
use meridian_log::memory::{Lose, SyncTime};
use meridian_proto::{op::Op, v1};
use meridian_transport::memory::Shape;
use rand::{RngExt as _, rngs::StdRng};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, sleep};

const KEYSPACE: &str = "slow";
const WRITERS: usize = 2;
const LOAD_TIME: Duration = Duration::from_secs(10);
/// The bytes of all append requests may be this many times the bytes of the values, besides [`BACKGROUND_BYTES`].
const BYTES_TIMES_MAX: f64 = 1.3;
/// Heartbeats and other entries of one replica during the load.
const BACKGROUND_BYTES: u64 = 20 << 10;
/// Writes must work this long after a crash or a stall.
const RETURNS_WITHIN: Duration = Duration::from_secs(25);

/// How slow all links and disks are.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct Slowness {
    pub(crate) round_trip_ms: u64,
    pub(crate) bytes_per_s: u64,
    pub(crate) sync_ms: u64,
}

impl Slowness {
    fn draw(rng: &mut StdRng, round_trip_max_ms: u64) -> Self {
        Self {
            round_trip_ms: [2, 30, 170, 300, 400][rng.random_range(0..5)].min(round_trip_max_ms),
            bytes_per_s: [125_000, 1_250_000, 1_250_000, 12_500_000][rng.random_range(0..4)],
            sync_ms: [2, 2, 350, 700, 1_000][rng.random_range(0..5)],
        }
    }

    pub(crate) fn install(self, world: &World) {
        let delay = Duration::from_millis(self.round_trip_ms) / 2;
        let shape = Shape { delay_min: delay * 9 / 10, bytes_per_s: self.bytes_per_s, ..Shape::delay(delay) };
        world.network().shape_all(shape);
        let max = Duration::from_millis(self.sync_ms);
        for n in world.all() {
            world.set_pace(n, SyncTime { min: max * 9 / 10, max, slow_share: 0.0, slow_max: max });
        }
    }
}

/// In a third of the plans, everything is slow for some seconds, beside the other faults.
pub(crate) fn faults(seed: u64, chaos_ms: u64) -> Option<Planned> {
    let rng = &mut stream(seed, "slow faults");
    rng.random_bool(0.33).then(|| Planned {
        at_ms: rng.random_range(2_000..chaos_ms - 2_000),
        for_ms: rng.random_range(2_000..9_000),
        seed: 0,
        fault: Fault::AllSlow(Slowness::draw(rng, 400)),
    })
}

/// A time without other faults, in which everything is slow.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Spell {
    pub(crate) slowness: Slowness,
    pub(crate) value_bytes: u64,
    /// For how long all disks hang afterwards.
    pub(crate) stall_s: u64,
}

impl Spell {
    pub(crate) fn of(plan: &Plan) -> Option<Self> {
        let rng = &mut stream(plan.seed, "slow spell");
        // Two round trips must fit into the lease.
        let slowness = Slowness::draw(rng, plan.raft.election_ms.1 * 4 / 9);
        // A value takes up to 0.8 s on a link. Tiny disks would refuse it, and tiny logs would turn it into snapshots.
        let has_room = plan.room.disks.is_none() && plan.raft.log_bytes_max > 1 << 20;
        let value_bytes = if has_room { (slowness.bytes_per_s * 4 / 5).min(1_000_000) } else { 100 };
        let stall_s = if rng.random_bool(0.12) { rng.random_range(70..200) } else { 0 };
        rng.random_bool(if has_room { 0.9 } else { 0.3 }).then_some(Self { slowness, value_bytes, stall_s })
    }

    pub(crate) async fn run(self, world: &World, failures: &Failures) {
        world.create_keyspace(members(world)[0], KEYSPACE, Layout::Ordered, split_points(false, 1)).await;
        demand_writes(world, "before links and disks are slow", failures).await;
        let full_disks = || world.counts().remove("room/disk-became-full");
        let full_before = full_disks();
        let before = settled_terms(world).await;
        self.slowness.install(world);
        world.count("slow/spells");
        // A hand-over may begin until the nodes have seen that their disks are slow.
        sleep(Duration::from_millis(1_000 + 3 * self.slowness.sync_ms)).await;
        demand_writes(world, "on slow links and disks", failures).await;
        self.check_load(world, failures).await;

        // A merge can fill a small disk, whose node then hands its leaderships over.
        for (id, (term, target)) in terms(world).into_iter().filter(|_| full_disks() == full_before) {
            // The balancer may choose another leader.
            if before.get(&id).is_some_and(|before| before.0 != term && before.1 == target) {
                failures
                    .add(Failure::new("slow: election", format!("{id} is in term {term}, after {:?}", before[&id])));
            }
        }
        if let Some(leader) = world.leader_of(world.partition_of(KEYSPACE)) {
            world.crash(leader, Lose::All).await;
            sleep(Duration::from_secs(3)).await;
            world.restart(leader);
            demand_writes(world, "after an election on slow links and disks", failures).await;
        }
        if self.stall_s > 0 {
            self.stall(world).await;
            demand_writes(world, "after all disks have hung", failures).await;
        }
    }

    async fn check_load(self, world: &World, failures: &Failures) {
        let appended = || world.all().into_iter().map(|n| world.take_traffic(n).appended_bytes).sum::<u64>();
        appended();
        let id = world.partition_of(KEYSPACE);
        // The ids of the replicas, unless one is being moved.
        let replicas = || {
            let map = world.map()?;
            let partition = map.partition(id).filter(|partition| partition.is_stable())?;
            Some(partition.members.iter().map(|replica| replica.id).collect::<BTreeSet<_>>())
        };
        let before = replicas();
        let bounds_before = bounds(world);
        let until = Instant::now() + LOAD_TIME;
        let calls = join_all((0..WRITERS).map(|_| self.write_until(world, until))).await.concat();
        // A move needs more bytes, and may need an election.
        let Some(replicas) = before.filter(|before| Some(before) == replicas().as_ref()) else { return };
        for error in calls.iter().filter_map(|call| call.as_ref().err()) {
            failures.add(Failure::new("slow: call", error));
        }

        // A merge sends the rows and the history of a partition through the log.
        if bounds_before.is_none() || bounds(world) != bounds_before {
            return;
        }
        let needed = calls.len() as u64 * self.value_bytes * (replicas.len() as u64 - 1);
        let background = world.running().into_iter().map(|n| world.node(n).partitions().len() as u64 + 1).sum::<u64>()
            * BACKGROUND_BYTES;
        let sent = appended();
        if sent.saturating_sub(background) as f64 > BYTES_TIMES_MAX * needed as f64 {
            failures.add(Failure::new("slow: bytes", format!("{sent} bytes were sent for {needed}")));
        }
        if needed > 4 * background {
            world.count("slow/bytes-compared");
        }
    }

    /// Writes and reads through random nodes. Returns the outcome of each put with its get.
    async fn write_until(self, world: &World, until: Instant) -> Vec<Result<(), String>> {
        let nodes = members(world);
        // A value crosses two links, each behind the values of the other writers.
        let on_links = Duration::from_secs(2 * WRITERS as u64 * self.value_bytes) / self.slowness.bytes_per_s as u32;
        let mut calls = Vec::new();
        while Instant::now() < until && calls.len() < 8 {
            let n = nodes[world.draw(nodes.len() as u64) as usize];
            let written = put(world, n, self.value_bytes, DEADLINE_DEFAULT + on_links).await;
            let read =
                client::get(world, n, KEYSPACE, "absent", &Level::Linearizable, DEADLINE_DEFAULT + on_links).await;
            calls.push(read.and(written).map_err(|error| format!("through node {n}: {error}")));
        }
        calls
    }

    /// All disks hang across an election.
    async fn stall(self, world: &World) {
        let time = Duration::from_secs(self.stall_s);
        let nodes = world.running();
        if let Some(leader) = world.leader_of(world.partition_of(KEYSPACE)) {
            world.isolate(leader, crate::faults::Way::Both);
        }
        nodes.iter().for_each(|n| world.disk(*n).stall(time));
        sleep(Duration::from_secs(5)).await;
        world.heal();
        sleep(time - Duration::from_secs(5)).await;
        world.count("slow/stalls");
    }
}

/// The epochs of the bounds of all replicas. `None` during a merge.
fn bounds(world: &World) -> Option<BTreeSet<(PartitionId, u64)>> {
    let replicas = members(world).into_iter().flat_map(|n| world.node(n).partitions());
    replicas
        .map(|here| here.group().read(|machine, _| machine.store().sealed().is_none()).then(|| (here.id, here.epoch())))
        .collect()
}

/// The nodes that run and belong to the cluster.
pub(crate) fn members(world: &World) -> Vec<u64> {
    let map = world.map().expect("it runs");
    let is_present = |n: &u64| map.node(NodeId(*n)).is_some_and(|node| node.standing.is_present());
    world.running().into_iter().filter(is_present).collect()
}

/// Writes the only row of the keyspace, so that its partition is never split.
async fn put(world: &World, n: u64, bytes: u64, deadline: Duration) -> Result<(), Error> {
    let value = vec![7; bytes as usize].into();
    let put = v1::PutRequest { keyspace: KEYSPACE.into(), key: "row".into(), value, ..Default::default() };
    ask(world, n, Op::Put(put), deadline).await.map(drop)
}

/// Demands that a write works through every node.
async fn demand_writes(world: &World, when: &str, failures: &Failures) {
    let until = Instant::now() + RETURNS_WITHIN;
    let through = async |n| {
        while let Err(error) = put(world, n, 1, DEADLINE_DEFAULT).await {
            if Instant::now() >= until {
                return failures
                    .add(Failure::liveness(&format!("writes work {when}"), &format!("through node {n}: {error}")));
            }
            sleep(Duration::from_millis(200)).await;
        }
    };
    join_all(members(world).into_iter().map(through)).await;
}

/// The term of each group, and the nodes on which the map wants it, the leader first.
pub(crate) fn terms(world: &World) -> BTreeMap<PartitionId, (u64, Vec<NodeId>)> {
    let map = world.map().expect("it runs");
    let mut terms = BTreeMap::new();
    for node in members(world).into_iter().map(|n| world.node(n)) {
        let driver = node.driver_group().map(|group| (group.id(), group.leadership().term));
        for (id, term) in node.partitions().iter().map(|here| (here.id, here.group().leadership().term)).chain(driver) {
            let Some(partition) = map.partition(id) else { continue };
            let known = terms
                .entry(id)
                .or_insert_with(|| (term, partition.target.iter().map(|replica| replica.node).collect()));
            known.0 = term.max(known.0);
        }
    }
    terms
}

/// Waits until the leaders have returned to their nodes after the restart. Empty if splits and merges never rest.
async fn settled_terms(world: &World) -> BTreeMap<PartitionId, (u64, Vec<NodeId>)> {
    for _ in 0..5 {
        let before = terms(world);
        sleep(Duration::from_secs(2)).await;
        if terms(world) == before {
            world.count("slow/leaders-compared");
            let is_home = |(id, (_, target)): &(PartitionId, (u64, Vec<NodeId>))| {
                world.leader_of(*id).map(NodeId) == target.first().copied()
            };
            return before.into_iter().filter(is_home).collect();
        }
    }
    BTreeMap::new()
}
