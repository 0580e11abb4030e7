//! Causes the faults of a plan, ends each after its time, and heals everything at the end.
//!
//! Invariants:
//! * faults can overlap: a link is disconnected as long as any fault disconnects it;
//! * at most [`DAMAGED_MAX`] disks are lost, so that every group can continue;
//! * the histories of all workloads have an entry for each fault, which says whether it had an effect.

mod at_points;
mod requests;

use crate::{
    faults::{Fault, Target, Way, absences, operator::Operator, points::Hit, replica_counts},
    plan::{Plan, Planned, Work},
    scenarios::clocks,
    world::World,
};
use meridian_base::key::{DRIVER, NodeId, PartitionId, ReplicaId};
use meridian_env::{Scope, spawn};
use meridian_log::{
    NodeMeta as _,
    memory::{FailedSync, Lose, SyncTime},
    snapshots::MemorySnapshots,
};
use meridian_placement::{Command, SplitPoints};
use meridian_proof::recorder::Recorder;
use meridian_transport::memory::Shape;
use serde_json::json;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{sync::mpsc, time::Instant};

/// Most disks that may be lost. Every group has at least three members, and can lose one.
const DAMAGED_MAX: usize = 1;
/// Time between two nodes of a [`Fault::Clog`].
const CLOG_STEP: Duration = Duration::from_millis(40);
/// A broken connection comes back after this long.
const RECONNECT: Duration = Duration::from_millis(200);
/// A node that has met others tells the clock of its start for this long at most.
const CLOCK_SETTLES: Duration = Duration::from_secs(10);

/// What must be undone when a fault ends.
#[derive(Default)]
struct Active {
    /// Links that lose all messages: from which node to which.
    blocked: Vec<(u64, u64)>,
    /// Links that hold back all messages.
    clogged: Vec<(u64, u64)>,
    down: Vec<u64>,
    /// Nodes whose next sync fails, and how many times they had been started.
    failing: Vec<(u64, u64)>,
    /// Nodes that start, with their slow disks.
    starting: Vec<(u64, MemorySnapshots)>,
    paused: Vec<Arc<Scope>>,
    disks: Vec<u64>,
    full: Vec<u64>,
    rates: Vec<u64>,
    /// A node that has started with a wrong wall clock.
    wrong_clock: Option<u64>,
    /// Nodes that may be draining.
    drained: Vec<u64>,
    /// Nodes that are down for long, and the replicas that they had.
    absent: Vec<(u64, BTreeSet<ReplicaId>)>,
    links: bool,
    /// A task that is held at a point.
    _held: Option<Hit>,
    /// The affected nodes, for the histories.
    nodes: Vec<u64>,
}

/// Causes and ends faults. Clones share their state.
#[derive(Clone)]
pub(crate) struct Nemesis(Arc<Inner>);

struct Inner {
    world: World,
    plan: Arc<Plan>,
    recorders: Vec<Arc<Recorder>>,
    active: Mutex<BTreeMap<usize, Active>>,
    joining: AtomicBool,
    /// Until when a node may still tell the wrong clock with which it has started, also after that was set right.
    wrong_clock_told_until: Mutex<Option<Instant>>,
    operator: Operator,
}

impl Nemesis {
    pub(crate) fn new(world: &World, plan: &Arc<Plan>, recorders: Vec<Arc<Recorder>>) -> Self {
        let operator = Operator::new(world, replica_counts::most(plan), plan.repairs());
        let (world, plan, active, joining) =
            (world.clone(), Arc::clone(plan), Mutex::default(), AtomicBool::new(false));
        Self(Arc::new(Inner {
            world,
            plan,
            recorders,
            active,
            joining,
            wrong_clock_told_until: Mutex::default(),
            operator,
        }))
    }

    /// Causes and ends all faults at their times, counted from now.
    pub(crate) async fn run(&self) {
        let began = Instant::now();
        let mut steps: Vec<(u64, bool, usize)> = Vec::new();
        for (n, planned) in self.0.plan.faults.iter().enumerate() {
            steps.push((planned.at_ms, false, n));
            steps.push((planned.at_ms + planned.for_ms, true, n));
        }
        steps.sort_unstable();
        let end_ms = self.0.plan.chaos_ms;
        let (sender, mut hits) = mpsc::unbounded_channel();
        for (at_ms, ends, n) in steps.into_iter().filter(|(at_ms, ..)| *at_ms < end_ms) {
            self.strike_until(began + Duration::from_millis(at_ms), &mut hits).await;
            match self.0.plan.faults[n].fault {
                _ if ends => self.end(n).await,
                Fault::AtPoint { point, skips, .. } => self.0.world.points().arm(n, point.0, skips, &sender),
                _ => self.begin(n).await,
            }
        }
        self.strike_until(began + Duration::from_millis(end_ms), &mut hits).await;
        (0..self.0.plan.faults.len()).for_each(|n| self.0.world.points().disarm(n));
    }

    /// Ends all faults, and starts all nodes that are down and not lost.
    pub(crate) async fn heal(&self) {
        let active: Vec<usize> = self.0.active.lock().unwrap().keys().copied().collect();
        for n in active {
            self.end(n).await;
        }
        let world = &self.0.world;
        world.heal();
        for n in world.lost().into_iter().filter(|n| world.life(*n).is_some()) {
            world.crash(n, Lose::All).await;
        }
        // A node may have ended itself because of its disk after the fault was over.
        for n in world.all() {
            self.start(n).await;
        }
    }

    /// Whether a node is joining.
    pub(crate) fn is_joining(&self) -> bool {
        self.0.joining.load(Ordering::Relaxed)
    }

    pub(crate) fn operator(&self) -> &Operator {
        &self.0.operator
    }

    fn say(&self, n: usize, state: &str, nodes: &[u64]) {
        let fault = &self.0.plan.faults[n].fault;
        let what = serde_json::to_string(fault).expect("plain data");
        self.0.world.note(format_args!("fault {n} {state}: {what} on {nodes:?}"));
        let names: Vec<String> = nodes.iter().map(|n| NodeId(*n).to_string()).collect();
        for recorder in &self.0.recorders {
            let value = json!({"id": n, "state": state, "nodes": names, "what": what});
            recorder.nemesis(fault.kind(), value);
        }
    }

    async fn begin(&self, n: usize) {
        let planned = &self.0.plan.faults[n];
        match self.install(planned).await {
            Some(active) => {
                self.0.world.count(&format!("fault/{}", planned.fault.kind()));
                self.say(n, "installed", &active.nodes);
                self.0.active.lock().unwrap().insert(n, active);
            }
            None => {
                self.0.world.count(&format!("skipped/{}", planned.fault.kind()));
                self.say(n, "skipped", &[]);
            }
        }
    }

    async fn end(&self, n: usize) {
        self.0.world.points().disarm(n);
        let Some(active) = self.0.active.lock().unwrap().remove(&n) else { return };
        self.undo(&self.0.plan.faults[n], &active).await;
        self.say(n, "healed", &active.nodes);
    }

    /// The node that a target means now.
    fn find(&self, target: &Target) -> Option<u64> {
        let world = &self.0.world;
        match target {
            Target::Node(n) => world.all().contains(n).then_some(*n),
            Target::DriverLeader => world.leader_of(DRIVER),
            Target::Leader { work, partition } => world.leader_of(self.partition(*work, *partition)?),
        }
        .filter(|n| !world.lost().contains(n))
    }

    fn partition(&self, work: usize, partition: u32) -> Option<PartitionId> {
        let world = &self.0.world;
        let name = self.0.plan.workloads.get(work)?.keyspace();
        let map = world.map()?;
        let keyspace = map.keyspace_by_name(name)?;
        map.partitions_of(keyspace.id).nth(partition as usize).map(|partition| partition.id)
    }

    /// The same, if that node runs and is not paused.
    fn awake(&self, target: &Target) -> Option<u64> {
        self.find(target).filter(|n| self.0.world.awake().contains(n))
    }

    /// Causes a fault. `None` if it cannot have an effect now.
    async fn install(&self, planned: &Planned) -> Option<Active> {
        let world = &self.0.world;
        let hit = |n: u64| Active { nodes: vec![n], ..Active::default() };
        Some(match &planned.fault {
            Fault::Crash { target, torn } => {
                let n = self.find(target).filter(|n| world.life(*n).is_some())?;
                world.crash(n, lose(*torn, planned.seed)).await;
                Active { down: vec![n], ..hit(n) }
            }
            Fault::PowerLoss { torn } => {
                let nodes = world.running();
                for n in &nodes {
                    world.crash(*n, lose(*torn, planned.seed.wrapping_add(*n))).await;
                }
                Active { down: nodes.clone(), nodes, ..Active::default() }
            }
            Fault::SlowStart { target, read_ms } => self.start_slowly(target, *read_ms).await?,
            Fault::SwapAddresses { nodes } => self.swap_addresses(nodes).await?,
            Fault::Pause { target } => {
                let n = self.awake(target)?;
                let scope = world.life(n)?.scope;
                scope.pause();
                Active { paused: vec![scope], ..hit(n) }
            }
            Fault::Isolate { .. }
            | Fault::PartitionNetwork { .. }
            | Fault::OneWay { .. }
            | Fault::Ring { .. }
            | Fault::Bridge { .. } => self.disconnect(&planned.fault)?,
            Fault::Clog { order, .. } => self.clog(order).await,
            Fault::Disconnect { target } => hit(self.reset(target, RECONNECT)?),
            Fault::Reset { target } => hit(self.reset(target, Duration::from_millis(planned.for_ms))?),
            Fault::BadLinks(links) => {
                world.network().shape_all(links.shape());
                Active { links: true, nodes: world.all(), ..Active::default() }
            }
            Fault::SlowLinks { target, .. } | Fault::Withhold { target, .. } => {
                hit(self.find(target).inspect(|n| absences::install(world, *n, &planned.fault))?)
            }
            Fault::AllSlow(slowness) => {
                slowness.install(world);
                Active { links: true, disks: world.all(), nodes: world.all(), ..Active::default() }
            }
            Fault::WallClock { target, jump_ms } => {
                let n = self.find(target)?;
                world.clock(n).set_wall_off(*jump_ms);
                hit(n)
            }
            Fault::WrongStart { target, off_ms, alone_ms } => self.start_wrongly(target, *off_ms, *alone_ms).await?,
            Fault::ClockRate { target, ppm } => {
                let n = self.find(target)?;
                world.clock(n).set_rate(*ppm);
                Active { rates: vec![n], ..hit(n) }
            }
            Fault::Drain { .. } | Fault::Decommission { .. } | Fault::Lose { .. } | Fault::Absent { .. } => {
                self.take_away(&planned.fault).await?
            }
            Fault::Transfer { work, partition } => hit(self.transfer(*work, *partition)?),
            Fault::SplitPartition { work, partition } => hit(self.split(*work, *partition)?),
            Fault::MergePartitions { work, partition } => hit(self.merge(*work, *partition)?),
            Fault::Replicas { work, replicas } => hit(replica_counts::change(world, &self.0.plan, *work, *replicas)?),
            Fault::Snapshot { target } => hit(self.snapshot(target)?),
            Fault::AtPoint { .. } => unreachable!("it begins at its point"),
            Fault::RateQuota { work, requests_per_s } => hit(self.set_rate(*work, *requests_per_s)?),
            Fault::Join => self.join()?,
            Fault::Keyspace { name, hashed, partitions } => hit(self.create_keyspace(name, *hashed, *partitions)?),
            Fault::SlowDisk { .. }
            | Fault::WithoutPart { .. }
            | Fault::StalledDisk { .. }
            | Fault::SyncError { .. }
            | Fault::DiskFull { .. }
            | Fault::BitRot { .. } => self.disk(planned).await?,
        })
    }

    /// Breaks the connections of a node, and refuses new ones for some time.
    fn reset(&self, target: &Target, time: Duration) -> Option<u64> {
        let world = &self.0.world;
        let n = self.find(target)?;
        for other in world.all().into_iter().filter(|other| *other != n) {
            world.network().disconnect(NodeId(n), NodeId(other), time);
            world.network().disconnect(NodeId(other), NodeId(n), time);
        }
        Some(n)
    }

    async fn swap_addresses(&self, nodes: &[u64]) -> Option<Active> {
        let world = &self.0.world;
        let nodes: Vec<u64> = nodes.iter().filter_map(|n| self.find(&Target::Node(*n))).collect();
        if nodes.len() < 2 {
            return None;
        }
        let mut down = Vec::new();
        for n in nodes.iter().filter(|n| world.life(**n).is_some()) {
            world.crash(*n, Lose::All).await;
            down.push(*n);
        }
        world.addresses().rotate(&nodes);
        Some(Active { down, nodes, ..Active::default() })
    }

    async fn start_slowly(&self, target: &Target, read_ms: u64) -> Option<Active> {
        let world = &self.0.world;
        let n = self.awake(target)?;
        world.crash(n, Lose::All).await;
        world.snapshots(n).set_read_time(Duration::from_millis(read_ms));
        self.start(n).await;
        Some(Active { starting: vec![(n, world.snapshots(n))], down: vec![n], nodes: vec![n], ..Active::default() })
    }

    /// Restarts a node with a wrong wall clock, and asks it at once. Nothing is promised if several clocks are that wrong,
    /// or if a node has no map yet, because that node tells nobody its clock.
    async fn start_wrongly(&self, target: &Target, off_ms: i64, alone_ms: u64) -> Option<Active> {
        let world = &self.0.world;
        let n = self.awake(target)?;
        let is_other_wrong = self.0.active.lock().unwrap().values().any(|active| active.wrong_clock.is_some());
        let has_map = |n: &u64| world.disk(*n).get_meta("map").is_some();
        let is_other_told = self.0.wrong_clock_told_until.lock().unwrap().is_some_and(|until| Instant::now() < until);
        if is_other_wrong || is_other_told || !world.all().iter().all(has_map) {
            return None;
        }
        world.crash(n, Lose::All).await;
        world.clock(n).set_wall_off(off_ms);
        let told_until = Instant::now() + CLOCK_SETTLES + Duration::from_millis(alone_ms);
        *self.0.wrong_clock_told_until.lock().unwrap() = Some(told_until);
        let links = world.all().into_iter().filter(|other| *other != n).flat_map(|other| [(n, other), (other, n)]);
        let links: Vec<(u64, u64)> = links.collect();
        links.iter().for_each(|(from, to)| world.network().block(NodeId(*from), NodeId(*to)));
        self.start(n).await;
        let keyspaces = self.0.plan.workloads.iter().map(Work::keyspace).collect();
        spawn(clocks::ask_at_once(world.clone(), n, keyspaces));
        let this = self.clone();
        spawn(async move {
            tokio::time::sleep(Duration::from_millis(alone_ms)).await;
            this.unblock(&links);
        });
        Some(Active { wrong_clock: Some(n), down: vec![n], nodes: vec![n], ..Active::default() })
    }

    /// Causes faults that take a node out of the cluster, for a while or for good.
    async fn take_away(&self, fault: &Fault) -> Option<Active> {
        let (world, operator) = (&self.0.world, &self.0.operator);
        let hit = |n: u64| Active { nodes: vec![n], ..Active::default() };
        Some(match fault {
            Fault::Drain { target } => {
                let n = self.find(target)?;
                operator.drain(n);
                Active { drained: vec![n], ..hit(n) }
            }
            Fault::Decommission { target } => {
                let n = self.find(target).filter(|n| operator.decommission(*n))?;
                hit(n)
            }
            Fault::Lose { target } => {
                let n = self.find(target).filter(|n| operator.can_spare(*n))?;
                if world.lost().len() >= DAMAGED_MAX {
                    return None;
                }
                world.retire(n).await;
                hit(n)
            }
            Fault::Absent { target } => {
                let n = self.find(target).filter(|n| world.life(*n).is_some())?;
                let held = self.held(n);
                world.crash(n, Lose::All).await;
                Active { down: vec![n], absent: vec![(n, held)], ..hit(n) }
            }
            other => unreachable!("takes no node away: {other:?}"),
        })
    }

    /// The replicas that a node has according to the map.
    fn held(&self, n: u64) -> BTreeSet<ReplicaId> {
        let Some(map) = self.0.world.map() else { return BTreeSet::new() };
        map.partition_table().values().filter_map(|partition| partition.replica_on(NodeId(n))).map(|it| it.id).collect()
    }

    async fn undo(&self, planned: &Planned, active: &Active) {
        let world = &self.0.world;
        active.drained.iter().for_each(|n| self.0.operator.resume(*n));
        for (n, held) in &active.absent {
            if !held.is_subset(&self.held(*n)) {
                world.count("returned-late");
            }
        }
        self.unblock(&active.blocked);
        absences::undo(world, &active.nodes, &planned.fault);
        if let Fault::Clog { free, .. } = &planned.fault {
            self.unclog(free, &active.clogged).await;
        }
        active.paused.iter().for_each(|scope| scope.resume());
        active.wrong_clock.iter().for_each(|n| world.clock(*n).set_wall_off(0));
        active.rates.iter().for_each(|n| world.clock(*n).set_rate(0));
        for n in &active.disks {
            world.disk(*n).stall(Duration::ZERO);
            world.set_pace(*n, world.settings().disks);
        }
        for n in &active.full {
            world.disk(*n).set_full(false);
            world.snapshots(*n).set_full(false);
        }
        for (n, life) in &active.failing {
            // The node has synced nothing since. Crash it now, so that the sync does not fail after all faults are
            // healed.
            if world.lives(*n) == *life && world.life(*n).is_some() {
                world.crash(*n, Lose::All).await;
            }
        }
        for (n, snapshots) in &active.starting {
            snapshots.set_read_time(Duration::ZERO);
            if world.life(*n).is_some_and(|life| life.node.is_opening()) {
                world.count("killed-while-starting");
                world.crash(*n, Lose::All).await;
            }
        }
        for n in &active.down {
            self.start(*n).await;
        }
        if let Fault::Keyspace { name, .. } = &planned.fault {
            let _nobody_awake = self.drive(Command::DropKeyspace { name: name.clone() });
        }
        if let Fault::RateQuota { work, .. } = planned.fault {
            let _nobody_awake = self.set_rate(work, 0);
        }
        if active.links {
            world.network().shape_all(world.settings().links);
        }
    }

    /// Starts a node that is down and not lost.
    async fn start(&self, n: u64) {
        let world = &self.0.world;
        world.crash_finished(n).await;
        if world.life(n).is_none() && !world.lost().contains(&n) {
            // Its disk may still be full because of another fault.
            if let Err(refused) = world.try_restart(n) {
                world.note(format_args!("{n} does not start: {refused}"));
            }
        }
    }

    /// Causes faults that disconnect nodes.
    fn disconnect(&self, fault: &Fault) -> Option<Active> {
        let all = self.0.world.all();
        let others = |side: &[u64]| -> Vec<u64> { all.iter().copied().filter(|n| !side.contains(n)).collect() };
        let product = |from: &[u64], to: &[u64]| -> Vec<(u64, u64)> {
            from.iter().flat_map(|from| to.iter().map(|to| (*from, *to))).filter(|(from, to)| from != to).collect()
        };
        let both = |a: &[u64], b: &[u64]| [product(a, b), product(b, a)].concat();
        let (nodes, blocked) = match fault {
            Fault::Isolate { target, way } => {
                let n = self.find(target)?;
                let rest = others(&[n]);
                let blocked = match way {
                    Way::Both => both(&[n], &rest),
                    Way::To => product(&rest, &[n]),
                    Way::From => product(&[n], &rest),
                };
                (vec![n], blocked)
            }
            Fault::PartitionNetwork { side } => (side.clone(), both(side, &others(side))),
            Fault::OneWay { from, to } => (from.clone(), product(from, to)),
            Fault::Ring { order } => {
                let apart = |a: usize, b: usize| (a + 1) % order.len() != b && (b + 1) % order.len() != a;
                let mut blocked = product(order, order);
                let place = |n: u64| order.iter().position(|at| *at == n).expect("it is of the ring");
                blocked.retain(|(from, to)| apart(place(*from), place(*to)));
                (order.clone(), blocked)
            }
            Fault::Bridge { over, side } => {
                let side: Vec<u64> = side.iter().copied().filter(|n| n != over).collect();
                let rest: Vec<u64> = others(&side).into_iter().filter(|n| n != over).collect();
                (vec![*over], both(&side, &rest))
            }
            other => unreachable!("disconnects nothing: {other:?}"),
        };
        if blocked.is_empty() {
            return None;
        }
        for (from, to) in &blocked {
            self.0.world.network().block(NodeId(*from), NodeId(*to));
        }
        Some(Active { blocked, nodes, ..Active::default() })
    }

    /// Heals links that no other fault blocks.
    fn unblock(&self, links: &[(u64, u64)]) {
        let active = self.0.active.lock().unwrap();
        let still: BTreeSet<_> = active.values().flat_map(|active| active.blocked.iter().copied()).collect();
        for (from, to) in links.iter().filter(|link| !still.contains(link)) {
            self.0.world.network().heal(NodeId(*from), NodeId(*to));
        }
    }

    async fn clog(&self, order: &[u64]) -> Active {
        let (world, mut clogged) = (&self.0.world, Vec::new());
        for n in order {
            for other in world.all().into_iter().filter(|other| other != n) {
                world.network().pause(NodeId(other), NodeId(*n));
                clogged.push((other, *n));
            }
            tokio::time::sleep(CLOG_STEP).await;
        }
        Active { clogged, nodes: order.to_vec(), ..Active::default() }
    }

    async fn unclog(&self, free: &[u64], clogs: &[(u64, u64)]) {
        let still: BTreeSet<_> = {
            let active = self.0.active.lock().unwrap();
            active.values().flat_map(|active| active.clogged.iter().copied()).collect()
        };
        for n in free {
            for (from, to) in clogs.iter().filter(|link| link.1 == *n && !still.contains(link)) {
                self.0.world.network().resume(NodeId(*from), NodeId(*to));
            }
            tokio::time::sleep(CLOG_STEP).await;
        }
    }

    async fn disk(&self, planned: &Planned) -> Option<Active> {
        let world = &self.0.world;
        let hit = |n: u64| Active { nodes: vec![n], ..Active::default() };
        Some(match &planned.fault {
            Fault::SlowDisk { target, sync_ms } => {
                let n = self.find(target)?;
                let max = Duration::from_millis(*sync_ms);
                world.set_pace(n, SyncTime { min: max / 2, max, slow_share: 0.0, slow_max: max });
                Active { disks: vec![n], ..hit(n) }
            }
            Fault::StalledDisk { target } => {
                let n = self.find(target)?;
                world.disk(n).stall(Duration::from_millis(planned.for_ms));
                Active { disks: vec![n], ..hit(n) }
            }
            Fault::SyncError { target } => {
                let n = self.awake(target)?;
                let left = if planned.seed.is_multiple_of(2) { FailedSync::Kept } else { FailedSync::Lost };
                world.disk(n).fail_next_sync(left);
                Active { down: vec![n], failing: vec![(n, world.lives(n))], ..hit(n) }
            }
            Fault::DiskFull { target } => {
                let n = self.awake(target)?;
                world.disk(n).set_full(true);
                world.snapshots(n).set_full(true);
                Active { down: vec![n], full: vec![n], ..hit(n) }
            }
            Fault::WithoutPart { target, part, flaw } => {
                let n = self.awake(target)?;
                crate::faults::parts::start_without(world, n, *part, *flaw).await;
                Active { down: vec![n], ..hit(n) }
            }
            Fault::BitRot { target } => {
                let n = self.find(target)?;
                if world.lost().len() >= DAMAGED_MAX || !self.0.operator.can_damage(n) {
                    return None;
                }
                world.set_lost(n);
                if world.life(n).is_some() {
                    world.crash(n, Lose::All).await;
                }
                world.crash_finished(n).await;
                let snapshot =
                    if planned.seed.is_multiple_of(2) { None } else { world.snapshots(n).inject_bit_rot(planned.seed) };
                // If there is no snapshot, damage the log.
                let log = if snapshot.is_none() { world.disk(n).inject_bit_rot(planned.seed) } else { None };
                world.note(format_args!("{n} has damaged data: {log:?} {snapshot:?}"));
                world.count(if log.is_some() { "rotten/log" } else { "rotten/snapshot" });
                match world.try_restart(n) {
                    Err(refused) => {
                        world.count("refused-to-start");
                        world.note(format_args!("{n} refuses to start: {refused}"));
                    }
                    // The node starts without the replica whose snapshot is damaged.
                    Ok(_) => assert_eq!(log, None, "node {n} started with a damaged log"),
                }
                hit(n)
            }
            other => unreachable!("affects no disk: {other:?}"),
        })
    }
}

/// The first partitions of a keyspace.
pub(crate) fn split_points(hashed: bool, partitions: u32) -> SplitPoints {
    if hashed {
        SplitPoints::Even(partitions)
    } else {
        SplitPoints::At(meridian_proof::workload::split_keys(partitions))
    }
}

fn lose(torn: bool, seed: u64) -> Lose {
    if torn { Lose::Torn { seed } } else { Lose::All }
}

impl crate::plan::Links {
    pub(crate) fn shape(&self) -> Shape {
        Shape {
            delay_min: Duration::from_micros(self.delay_min_us),
            delay_max: Duration::from_micros(self.delay_max_us),
            loss: self.loss,
            duplicate: self.duplicate,
            reorder: self.reorder,
            bytes_per_s: 0,
            reorder_delay_max: Duration::from_micros(self.delay_max_us * 4),
        }
    }
}
