//! What the clients and checkers of all features share.

use crate::{
    client::{DEADLINE, scan},
    faults::{Fault, nemesis::split_points},
    gateways::gateways,
    plan::{Plan, stream},
    verdict::{Failure, Failures},
    world::World,
};
use bytes::Bytes;
use meridian_base::{error::Error, key::Layout};
use meridian_env::spawn;
use meridian_node::{Node, SplitAt, merge_partitions, split_partition};
use meridian_placement::{Partition, SplitBy};
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use rand::{RngExt as _, rngs::StdRng, seq::IndexedRandom as _};
use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout};

/// After the faults are healed, each demand must be met within this time.
const WITHIN: Duration = Duration::from_secs(40);
/// Pause between two looks at something that is awaited.
pub(super) const POLL: Duration = Duration::from_millis(100);

/// The rows of a keyspace, by key.
pub(super) type Table = BTreeMap<Bytes, v1::Row>;

pub(super) struct Context {
    pub(super) world: World,
    pub(super) plan: Plan,
    /// Whether no clock of the plan is set to a wrong time, or runs much too fast or too slowly.
    pub(super) has_right_clocks: bool,
    failures: Arc<Failures>,
    have_faults_ended: AtomicBool,
    is_stopped: AtomicBool,
}

/// A key for a number. The keys of neighbouring numbers are far apart, so that they lie in all partitions.
pub(super) fn key_of(kind: &str, number: u64) -> Bytes {
    format!("{:02x}/{kind}{number}", number * 101 % 256).into()
}

pub(super) async fn pause(rng: &mut StdRng, ms: Range<u64>) {
    sleep(Duration::from_millis(rng.random_range(ms))).await;
}

impl Context {
    pub(super) fn new(world: &World, plan: &Plan, failures: &Arc<Failures>) -> Self {
        let changes_clock = |fault: &Fault| {
            matches!(fault, Fault::WallClock { .. } | Fault::WrongStart { .. } | Fault::ClockRate { .. })
        };
        Self {
            world: world.clone(),
            plan: plan.clone(),
            has_right_clocks: plan.clocks.iter().all(|clock| clock.wall_off_ms == 0)
                && !plan.faults.iter().any(|planned| changes_clock(&planned.fault)),
            failures: Arc::clone(failures),
            have_faults_ended: false.into(),
            is_stopped: false.into(),
        }
    }

    pub(super) fn stream(&self, name: &str) -> StdRng {
        stream(self.plan.seed, &format!("client of {name}"))
    }

    pub(super) fn end_faults(&self) {
        self.have_faults_ended.store(true, Relaxed);
    }

    pub(super) fn has_faults(&self) -> bool {
        !self.have_faults_ended.load(Relaxed)
    }

    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
    }

    pub(super) fn goes_on(&self) -> bool {
        !self.is_stopped.load(Relaxed)
    }

    pub(super) fn fail(&self, kind: &str, what: impl Into<String>) {
        self.failures.add(Failure::new(kind, what));
    }

    /// False while all nodes are down. A new client gets no map then.
    pub(super) fn has_running_node(&self) -> bool {
        !self.world.running().is_empty()
    }

    /// Waits until the faults end, and for this time at most.
    pub(super) async fn during_faults(&self, ms: u64) {
        let until = Instant::now() + Duration::from_millis(ms);
        while self.has_faults() && Instant::now() < until {
            sleep(POLL).await;
        }
    }

    /// Repeats an attempt until it succeeds. If this takes too long, adds a failure with the last reason.
    pub(super) async fn demand<T, F>(&self, what: &str, attempt: impl Fn() -> F) -> Option<T>
    where
        F: Future<Output = Result<T, String>>,
    {
        self.demand_within(WITHIN, what, attempt).await
    }

    /// The same with another limit.
    pub(super) async fn demand_within<T, F>(&self, within: Duration, what: &str, attempt: impl Fn() -> F) -> Option<T>
    where
        F: Future<Output = Result<T, String>>,
    {
        let until = Instant::now() + within;
        loop {
            match attempt().await {
                Ok(result) => return Some(result),
                Err(why) if Instant::now() >= until => {
                    self.failures.add(Failure::liveness(what, &why));
                    return None;
                }
                Err(_) => sleep(POLL).await,
            }
        }
    }

    pub(super) async fn create_keyspace(&self, name: &str) {
        let is_hashed = self.stream(name).random_bool(0.3);
        let layout = if is_hashed { Layout::Hashed } else { Layout::Ordered };
        self.world.create_keyspace(1, name, layout, split_points(is_hashed, 2)).await;
    }

    pub(super) fn partitions(&self, keyspace: &str) -> Vec<Partition> {
        let Some(map) = self.world.map() else { return Vec::new() };
        map.keyspace_by_name(keyspace).iter().flat_map(|found| map.partitions_of(found.id)).cloned().collect()
    }

    /// A random node that runs and is not paused.
    pub(super) fn any_node(&self, rng: &mut StdRng) -> Option<u64> {
        self.world.awake().choose(rng).copied()
    }

    /// Sends a request to a node, as a client does.
    pub(super) async fn send(&self, n: u64, op: Op) -> Result<Answer, Error> {
        let request = op::Request { id: 0, deadline_ms: 0, route: None, op: Some(op) };
        gateways(&self.world, &[n], 0).await[0].execute(request, Instant::now() + DEADLINE).await
    }

    /// Runs something as a task of a node. `None` if the node is down, crashes, or takes longer than a request may.
    pub(super) async fn on<F>(&self, n: u64, work: impl FnOnce(Arc<Node>, Instant) -> F) -> Option<F::Output>
    where
        F: Future<Output: Send + 'static> + Send + 'static,
    {
        let life = self.world.life(n)?;
        let task = life.scope.enter(|| spawn(work(Arc::clone(&life.node), Instant::now() + DEADLINE)));
        timeout(DEADLINE + POLL, task).await.ok()?.ok()
    }

    /// Reads a keyspace. Only for a cluster without faults.
    pub(super) async fn rows(&self, keyspace: &str) -> Result<Table, String> {
        let n = *self.world.running().first().ok_or("no node runs")?;
        let rows = scan(&self.world, n, keyspace, 1_000).await.map_err(|error| error.to_string())?;
        Ok(rows.into_iter().map(|row| (row.key.clone(), row)).collect())
    }

    /// Asks for splits and merges now and then, until the faults end. They may fail.
    pub(super) async fn reshape(self: Arc<Self>, keyspace: &'static str) {
        let rng = &mut self.stream(&format!("reshaping {keyspace}"));
        loop {
            self.during_faults(rng.random_range(1_000..6_000)).await;
            if !self.has_faults() {
                return;
            }
            let partitions = self.partitions(keyspace);
            let (Some(n), Some(last)) = (self.any_node(rng), partitions.len().checked_sub(1)) else { continue };
            let splits = last == 0 || (last == 1 && rng.random_bool(0.5));
            // The last partition has no next one to merge with.
            let (id, world) = (partitions[rng.random_range(0..last + usize::from(splits))].id, self.world.clone());
            let reshape = |node: Arc<Node>, deadline| async move {
                if splits && split_partition(&node, id, SplitAt::Middle(SplitBy::Bytes), deadline).await.is_ok() {
                    world.count("features/split");
                } else if !splits && merge_partitions(&node, id, None, deadline).await.is_ok() {
                    world.count("features/merged");
                }
            };
            self.on(n, reshape).await;
        }
    }
}
