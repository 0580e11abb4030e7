//! One run of a plan:
//!
//! 1. The cluster is formed, and clients start their workloads.
//! 2. The faults of the plan happen.
//! 3. All faults are healed. The cluster must recover by itself while clients still work.
//! 4. The clients stop. All replicas must be equal, and everything is read once more.
//! 5. All nodes lose power and restart, and step 4 is repeated.
//! 6. In some plans, leaders must come to rest under [faults that last](crate::faults::lasting).
//! 7. In some plans, the cluster must then work with [slow](crate::faults::slow) links and disks.
//! 8. In others, clients must get answers without their [first node](crate::faults::first_node).
//!
//! A [dense plan](crate::dense) has no steps 6 to 8, but may end with a lost majority.
//!
//! Then checkers examine the answers that all clients got.

use crate::{
    backups,
    dense::copies::Copies,
    ended,
    faults::{
        Fault,
        nemesis::{Nemesis, split_points},
        points::Hooked,
        replica_counts,
    },
    features,
    gateways::gateways,
    invariants,
    plan::{Plan, Raft, Work},
    room,
    verdict::{Failure, Failures, judged},
    world::{Settings, World, simulate_noting_panics},
};
use bytes::Bytes;
use futures_util::future::{OptionFuture, join_all};
use meridian_base::key::{Layout, NodeId, PartitionId, position};
use meridian_env::spawn;
use meridian_log::memory::{Lose, SyncTime};
use meridian_node::{Scale, config::VerifySettings};
use meridian_placement::{Map, Standing};
use meridian_proof::{
    check::{CheckResult, replicas},
    gateway::Gateway,
    history::{Event, Kind, Phase, Process},
    recorder::Recorder,
    workload::{self, Summary},
};
use meridian_proto::{op::Op, v1};
use meridian_raft::RaftConfig;
use std::{collections::BTreeMap, future::Future, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// After the faults are healed, each step of the recovery must be done within this time.
const RESTS_WITHIN: Duration = Duration::from_secs(40);
/// After the faults are healed, every partition must accept writes and reads through every node within this time.
const WORKS_WITHIN: Duration = Duration::from_secs(10);
/// Time for the final reads.
const READS_WITHIN: Duration = Duration::from_secs(30);
/// Deadline of one test request.
const PROBE_DEADLINE: Duration = Duration::from_secs(1);

/// The answers that the clients of one workload got, and what the checkers say about them.
pub(crate) struct WorkloadResult {
    pub(crate) work: Work,
    pub(crate) events: Vec<Event>,
    pub(crate) verdicts: Vec<CheckResult>,
}

/// The result of a run.
pub(crate) struct Outcome {
    pub(crate) failures: Vec<Failure>,
    pub(crate) results: Vec<WorkloadResult>,
    /// How often things have happened, by name.
    pub(crate) counts: BTreeMap<String, u64>,
    pub(crate) nodes: Vec<String>,
    pub(crate) simulated: Duration,
    /// One line per event, if requested.
    pub(crate) trace: Vec<String>,
}

/// Runs a plan. The result depends only on the plan.
pub(crate) fn run(plan: &Plan, keep_trace: bool) -> Outcome {
    let failures = Failures::new();
    let (mut outcome, panics) = simulate_noting_panics(plan.seed, settings(plan, keep_trace), {
        let (plan, failures) = (Arc::new(plan.clone()), Arc::clone(&failures));
        async move |world| {
            let _hooked = plan.dense.map(|_| Hooked::new(&world));
            let course = Course::new(world, plan, failures);
            // In a task of its own, so that there is a result even if it panics.
            let _panicked = spawn({
                let course = course.clone();
                async move { course.run().await }
            })
            .await;
            course.outcome()
        }
    });
    panics.iter().for_each(|message| failures.add(Failure::panic(message)));
    outcome.failures = failures.take();
    outcome
}

/// The rate of snapshots in plans with tight transfers. They then take long enough to meet each other, and faults.
const TIGHT_BYTES_PER_S: u64 = 128 << 10;
/// The same in plans whose partitions have megabytes. Several copies of them must pass within [`RESTS_WITHIN`].
const TIGHT_LARGE_BYTES_PER_S: u64 = 1 << 20;

const fn tight_bytes_per_s(plan: &Plan) -> u64 {
    if plan.room.past || plan.room.disks.is_some() { TIGHT_LARGE_BYTES_PER_S } else { TIGHT_BYTES_PER_S }
}

fn settings(plan: &Plan, keep_trace: bool) -> Settings {
    let us = Duration::from_micros;
    let Raft { heartbeat_ms, election_ms: (least, most), .. } = plan.raft;
    let Raft { snapshot_bytes, log_keep_bytes, log_bytes_max, sleep_after_ms, .. } = plan.raft;
    let election_ms = least..most;
    Settings {
        raft: RaftConfig {
            heartbeat_ms,
            election_ms,
            sleep_after_ms,
            snapshot_bytes,
            log_keep_bytes,
            log_bytes_max,
            snapshot_bytes_per_s: plan.raft.has_tight_transfers.then_some(tight_bytes_per_s(plan)),
            free_memory_max: if plan.raft.has_tight_transfers { 0 } else { u64::MAX },
            busy_from: if plan.raft.is_soon_busy { (1, 1) } else { RaftConfig::default().busy_from },
            ..RaftConfig::default()
        },
        timings: plan.timings.clone(),
        replicas: plan.replicas,
        links: plan.links.shape(),
        disks: SyncTime {
            min: us(plan.disks.min_us),
            max: us(plan.disks.max_us),
            slow_share: plan.disks.slow_share,
            slow_max: us(plan.disks.slow_max_us),
        },
        clocks: plan.clocks.clone(),
        down_after: Duration::from_millis(plan.down_after_ms),
        sizing: plan.sizing,
        scale: if plan.counts_as_large {
            Scale { all_ping_all_max: 0, neighbours: 0, small_map_max: 0 }
        } else {
            Scale::default()
        },
        verify: VerifySettings { every_ms: features::damage::VERIFY_EVERY_MS, ..VerifySettings::default() },
        zones: features::leader_zones::zone_count(plan),
        servers: plan.servers,
        budgets: room::budgets(plan),
        keep_trace,
        feature_level: meridian_base::feature::Level::LATEST,
    }
}

/// A run. Clones share their state.
#[derive(Clone)]
struct Course {
    world: World,
    plan: Arc<Plan>,
    failures: Arc<Failures>,
    recorders: Arc<[Arc<Recorder>]>,
}

impl Course {
    fn new(world: World, plan: Arc<Plan>, failures: Arc<Failures>) -> Self {
        let recorders = plan.workloads.iter().map(|_| Recorder::new(Instant::now(), None)).collect();
        Self { world, plan, failures, recorders }
    }

    async fn run(&self) {
        let (world, plan) = (&self.world, &self.plan);
        world.form(plan.nodes).await;
        if plan.counts_as_large {
            world.count("counts-as-large");
        }
        for work in &plan.workloads {
            let layout = if work.hashed { Layout::Hashed } else { Layout::Ordered };
            world.create_keyspace(1, work.keyspace(), layout, split_points(work.hashed, work.partitions)).await;
        }
        let watching = spawn(invariants::watch(world.clone(), Arc::clone(&self.failures)));
        let mut features = features::Running::start(world, plan, &self.failures).await;
        let mut running = Vec::new();
        for (work, recorder) in plan.workloads.iter().zip(self.recorders.iter()) {
            let gateways = gateways(world, &world.all(), work.routers).await;
            let until = Instant::now() + READS_WITHIN;
            if let Err(error) = workload::load(&work.settings(), &gateways, recorder, until).await {
                self.failures.add(Failure::liveness("the workload is loaded", &error.to_string()));
                return;
            }
            running.push(workload::start(work.settings(), gateways, Arc::clone(recorder)));
        }
        let room = room::start(world, plan);
        let backups = OptionFuture::from(plan.backups.map(|asked| backups::start(world, asked, &self.failures))).await;
        let copies = plan.dense.map(|_| Copies::watch(world, &self.failures));
        let nemesis = Nemesis::new(world, plan, self.recorders.to_vec());
        nemesis.run().await;
        features.end_faults().await;
        self.set_phase(Phase::Heal);
        nemesis.heal().await;
        let tidying = spawn(nemesis.operator().clone().tidy_up());
        let healed = self.demand_soundness(&nemesis).await;
        tidying.abort();
        for running in running {
            running.stop().await;
        }
        // First, so that the other checks find room on the disks.
        OptionFuture::from(healed.then(|| room.check(&self.failures))).await;
        features.stop(healed).await;
        OptionFuture::from(backups.map(|backups| backups.finish(healed))).await;
        if healed {
            self.demand("no row stays reserved", RESTS_WITHIN, || self.check_unreserved()).await;
            self.demand("all memory of requests and answers is back", RESTS_WITHIN, || {
                room::check_buffers_returned(world)
            })
            .await;
            self.demand_equality("after the heal").await;
            self.power_loss().await;
            self.demand_equality("after a restart of everything").await;
            features.check_at_rest().await;
            self.run_endings(copies.as_deref()).await;
        }
        watching.abort();
    }

    /// The steps after the checks of the workloads.
    async fn run_endings(&self, copies: Option<&Copies>) {
        let Self { world, plan, .. } = self;
        if let Some((dense, copies)) = plan.dense.zip(copies) {
            OptionFuture::from(dense.ending.map(|ending| ending.run(world, copies, &self.failures))).await;
            return;
        }

        OptionFuture::from(plan.lasting.map(|lasting| lasting.run(world, &self.failures))).await;
        OptionFuture::from(plan.spell.map(|spell| spell.run(world, &self.failures))).await;
        ended::forget_nodes(world, &self.failures).await;
        OptionFuture::from(plan.first_node.map(|lost| lost.run(world, WORKS_WITHIN, &self.failures))).await;
    }

    fn set_phase(&self, phase: Phase) {
        self.recorders.iter().for_each(|recorder| recorder.set_phase(phase));
    }

    /// Checks that the cluster recovers after all faults are healed. Clients still work meanwhile.
    async fn demand_soundness(&self, nemesis: &Nemesis) -> bool {
        let joined = || if nemesis.is_joining() { Err("it has not joined".to_owned()) } else { Ok(()) };
        let shape = || self.world.check_healthy().map(drop);
        let operator = nemesis.operator();
        let done = self.demand("a node that joins has joined", RESTS_WITHIN, joined).await
            && self.probe_all().await
            && self.demand("lost replicas are replaced", RESTS_WITHIN, || operator.check_rebuilt()).await
            && self.demand("leaving nodes have left", RESTS_WITHIN, || operator.check_left()).await;
        if done {
            operator.retire().await;
        }
        let counts = replica_counts::settled(&self.world, &self.plan);
        done && self.demand("the cluster is whole", RESTS_WITHIN, shape).await
            && self.demand("no node that runs counts as dead", RESTS_WITHIN, || self.check_contacts()).await
            && self
                .demand("the map has the new addresses", RESTS_WITHIN, || crate::faults::addresses::check(&self.world))
                .await
            && self.demand("keyspaces have the replicas that were asked for", RESTS_WITHIN, counts).await
    }

    /// Checks that all replicas are equal after the clients have stopped, and reads everything once more.
    async fn demand_equality(&self, when: &str) {
        let rest = || self.world.check_stable();
        if !self.demand(&format!("replicas are equal {when}"), RESTS_WITHIN, rest).await {
            return;
        }
        self.set_phase(Phase::Final);
        for (work, recorder) in self.plan.workloads.iter().zip(self.recorders.iter()) {
            for digests in self.world.digests(work.keyspace()) {
                recorder.nemesis(replicas::F, digests);
            }
            let gateways: Vec<Arc<dyn Gateway>> = gateways(&self.world, &self.world.running(), 1).await;
            let until = Instant::now() + READS_WITHIN;
            let read = workload::final_reads(work.settings(), gateways, Arc::clone(recorder), until).await;
            if let Err(error) = read {
                self.failures.add(Failure::liveness(&format!("everything is read {when}"), &error.to_string()));
            }
        }
    }

    fn check_contacts(&self) -> Result<(), String> {
        let mut nodes: Vec<_> = self.world.running().into_iter().map(|n| self.world.node(n)).collect();
        nodes.retain(|node| node.routing().map().node(node.id()).is_some_and(|known| known.standing.is_present()));
        let mut pairs = nodes.iter().flat_map(|node| nodes.iter().map(move |other| (node, other.id())));
        let wrong = pairs.find(|(node, other)| node.liveness().is_silent(*other));
        wrong.map_or(Ok(()), |(node, other)| Err(format!("{} misses {other}", node.id())))
    }

    fn check_unreserved(&self) -> Result<(), String> {
        let partitions = self.world.running().into_iter().flat_map(|n| self.world.node(n).partitions());
        let reserved: Vec<_> = partitions.filter(|here| here.reservations.is_any()).map(|here| here.id).collect();
        if reserved.is_empty() { Ok(()) } else { Err(format!("partitions {reserved:?} have reserved rows")) }
    }

    /// All nodes lose power at once, and with it all unsynced data. Then they start again.
    async fn power_loss(&self) {
        for n in self.world.running() {
            self.world.crash(n, Lose::All).await;
        }
        for n in self.world.all().into_iter().filter(|n| !self.world.lost().contains(n)) {
            self.world.restart(n);
        }
    }

    /// Waits until a check succeeds. If this takes too long, adds a failure with the last reason.
    async fn demand(&self, what: &str, within: Duration, mut holds: impl FnMut() -> Result<(), String>) -> bool {
        let until = Instant::now() + within;
        loop {
            match holds() {
                Ok(()) => return true,
                Err(why) if Instant::now() >= until => {
                    self.failures.add(Failure::liveness(what, &why));
                    return false;
                }
                Err(_) => sleep(Duration::from_millis(20)).await,
            }
        }
    }

    /// Checks that every partition accepts a write and a read through every node. All partitions are checked at the
    /// same time.
    async fn probe_all(&self) -> bool {
        let until = Instant::now() + WORKS_WITHIN;
        let works =
            |work: &Work| self.probe_keys(work).into_iter().map(|key| (work.keyspace(), key)).collect::<Vec<_>>();
        let keys = self.plan.workloads.iter().flat_map(works);
        join_all(keys.map(|(keyspace, key)| self.probe(keyspace, key.into(), until)))
            .await
            .into_iter()
            .all(|works| works)
    }

    async fn probe(&self, keyspace: &str, key: Bytes, until: Instant) -> bool {
        let world = &self.world;
        let delete = v1::DeleteRequest { keyspace: keyspace.into(), key: key.clone(), ..Default::default() };
        let read = v1::GetRequest { keyspace: keyspace.into(), key, ..Default::default() };
        for n in world.running() {
            let what = "every partition takes a write through every node";
            let delete = || ask(world, n, Op::Delete(delete.clone()));
            if !self.insist(what, until, delete).await {
                return false;
            }
            let what = "every partition is read through every node";
            if !self.insist(what, until, || ask(world, n, Op::Get(read.clone()))).await {
                return false;
            }
        }
        true
    }

    async fn insist<F>(&self, what: &str, until: Instant, attempt: impl Fn() -> F) -> bool
    where
        F: Future<Output = Result<(), String>>,
    {
        loop {
            match attempt().await {
                Ok(()) => return true,
                Err(why) if Instant::now() >= until => {
                    self.failures.add(Failure::liveness(what, &why));
                    return false;
                }
                Err(_) => sleep(Duration::from_millis(20)).await,
            }
        }
    }

    /// A key in each partition that no workload uses. Deleting it changes nothing.
    fn probe_keys(&self, work: &Work) -> Vec<String> {
        let Some(map) = self.world.map() else { return Vec::new() };
        let Some(space) = map.keyspace_by_name(work.keyspace()) else { return Vec::new() };
        let mut found: BTreeMap<PartitionId, String> = BTreeMap::new();
        for n in 0..=255_u8 {
            let key = format!("{n:02x}!probe");
            let at = map.locate(space.id, &position(space.layout, &key.clone().into())).expect("it tiles");
            found.entry(at.id).or_insert(key);
        }
        found.into_values().collect()
    }

    fn outcome(&self) -> Outcome {
        let map = self.world.map();
        let mut counts = self.world.counts();
        let mut results = Vec::new();
        for (work, recorder) in self.plan.workloads.iter().zip(self.recorders.iter()) {
            let events = recorder.events();
            let (verdicts, mut failures) = judged(work.workload, &events);
            // Power losses can last so long that no lease is renewed in time. The checker then has nothing to judge.
            if self
                .plan
                .faults
                .iter()
                .any(|planned| matches!(planned.fault, Fault::PowerLoss { .. } | Fault::SwapAddresses { .. }))
            {
                failures.retain(|failure| failure.kind != "undecided: leases");
            }
            // A keyspace that was changed to one replica has no other to compare it with.
            if map
                .as_ref()
                .and_then(|map| map.keyspace_by_name(work.keyspace()))
                .is_some_and(|space| space.replicas == 1)
            {
                failures.retain(|failure| failure.kind != "undecided: replicas");
            }
            failures.into_iter().for_each(|failure| self.failures.add(failure));
            if let Some(map) = &map {
                check_owners(&self.world, map, work, &events, &self.failures);
            }
            let sum = Summary::of(&events);
            for (name, count) in &sum.ops {
                *counts.entry(format!("op/{name}")).or_default() += count;
            }
            *counts.entry("follower-reads".to_owned()).or_default() += sum.follower_reads;
            *counts.entry("repeated".to_owned()).or_default() += sum.repeated;
            *counts.entry("ended".to_owned()).or_default() += sum.ended;
            *counts.entry("unknown".to_owned()).or_default() += sum.unknown;
            *counts.entry(format!("workload/{}", work.workload)).or_default() += 1;
            results.push(WorkloadResult { work: work.clone(), events, verdicts });
        }
        Outcome {
            failures: Vec::new(),
            results,
            counts,
            nodes: self.world.all().into_iter().map(|n| NodeId(n).to_string()).collect(),
            simulated: self.world.trace().now(),
            trace: self.world.trace().take(),
        }
    }
}

async fn ask(world: &World, n: u64, op: Op) -> Result<(), String> {
    // A removed node need not answer.
    let left = |map: Arc<Map>| map.node(NodeId(n)).is_none_or(|node| node.standing == Standing::Removed);
    if world.map().is_some_and(left) {
        return Ok(());
    }
    match crate::client::ask(world, n, op, PROBE_DEADLINE).await {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == meridian_base::error::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(format!("through node {n}: {error}")),
    }
}

/// Checks that each answer about a key came from a partition that owned the key, at least before a split or merge.
fn check_owners(world: &World, map: &Map, work: &Work, events: &[Event], failures: &Failures) {
    let Some(space) = map.keyspace_by_name(work.keyspace()) else { return };
    for event in events.iter().filter(|event| event.kind == Kind::Ok && event.process != Process::Nemesis) {
        let part = event.srv.as_ref().and_then(|srv| srv.part);
        let (Some(key), Some(part)) = (&event.key, part) else { continue };
        let position = position(space.layout, &key.clone().into());
        if !world.has_owned(space.id, PartitionId(part), &position) {
            let what = format!("{part} answered for {key}, which it never owned: event {}", event.index);
            failures.add(Failure::new("not-the-owner", what));
        }
    }
}
