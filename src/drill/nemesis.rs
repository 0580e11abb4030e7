//! The nemesis: installs faults, heals them, and records both in the histories of all workloads.
//!
//! Most faults are installed at once. Splits, merges, drains and replacements are requests to the cluster: they count
//! as installed when the cluster's map shows the change.
//!
//! Invariants:
//! * faults at the same time disable only as many nodes as every partition can do without, unless a fault hits all
//!   nodes;
//! * every fault of a round is healed before the next round. In between, the cluster has time to recover;
//! * a fault that is not possible is recorded as skipped, with the reason.

use super::{
    Error,
    cluster::Cluster,
    faults::{Effect, install, lose},
    operator::{Change, Operator},
    schedule::PlannedFault,
    settings::{Fault, Settings},
};
use meridian_base::words::counted;
use meridian_env as env;
use meridian_proof::recorder::Recorder;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use serde_json::{Value as Json, json};
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep_until, timeout};

/// Longest wait for a healthy cluster after a round. Then the next round begins anyway.
const SETTLE_MAX: Duration = Duration::from_secs(15);
/// Longest wait until the map shows a requested change. The client library gives up earlier.
const CHANGE_MAX: Duration = Duration::from_secs(12);
/// Longest wait until a destroyed node is removed from the cluster. Before that, other nodes get its replicas.
const REMOVED_MAX: Duration = Duration::from_secs(30);
/// How often to check requested changes.
const POLL_EVERY: Duration = Duration::from_millis(50);
/// Maximum duration of a fault that hits all nodes.
const OUTAGE_MAX: Duration = Duration::from_millis(1_500);

/// A fault that is installed or requested.
struct ActiveFault {
    fault: Fault,
    /// How long it lasts from the moment at which it is installed.
    duration: Duration,
    /// When it ends. For a requested change: when the nemesis stops waiting for it.
    until: Instant,
    effect: Effect,
    /// The value of its events in histories.
    event: Json,
    /// The requested change, until the map shows it.
    change: Option<Change>,
    /// For splits and merges, which are requested one after the other: the source of random choices, and when to stop.
    repeat: Option<(StdRng, Instant)>,
    /// The id of the node that was destroyed.
    destroyed: Option<u64>,
}

/// Installs and heals the faults of a run.
#[derive(Debug)]
pub struct Nemesis {
    recorders: Vec<Arc<Recorder>>,
    operator: Operator,
    /// The number of nodes that every partition can do without.
    spare: usize,
    replicas: usize,
    next_id: u64,
    /// New processes that are about to join in place of destroyed nodes.
    joining: Vec<Change>,
    damage: super::faults::damage::Reports,
    /// How often each fault was installed.
    pub installed: BTreeMap<Fault, u64>,
    /// Faults that are not possible with these settings, and why.
    pub skipped: BTreeMap<Fault, String>,
    /// Faults that the cluster refused or did not carry out in time, each with its latest reason.
    pub failed: BTreeMap<Fault, String>,
    /// Violations: what nodes must do under a fault, and have not done.
    pub violations: Vec<String>,
}

impl Nemesis {
    /// Creates a nemesis that writes its events to all these histories.
    #[must_use]
    pub fn new(recorders: Vec<Arc<Recorder>>, operator: Operator, settings: &Settings) -> Self {
        Self {
            recorders,
            operator,
            spare: settings.spare_replicas(),
            replicas: settings.replicas as usize,
            next_id: 1,
            joining: Vec::new(),
            damage: Default::default(),
            installed: BTreeMap::new(),
            skipped: BTreeMap::new(),
            failed: BTreeMap::new(),
            violations: Vec::new(),
        }
    }

    /// Whether a fault was never installed, although it is possible with these settings.
    #[must_use]
    pub fn is_missing(&self, fault: Fault) -> bool {
        !self.installed.contains_key(&fault) && !self.skipped.contains_key(&fault)
    }

    /// Installs and heals the faults of a round, each at its time. Then waits for the cluster to recover. `show` is
    /// called with the descriptions of the active faults whenever they change.
    ///
    /// # Errors
    /// When the drill itself fails.
    pub async fn round(
        &mut self,
        cluster: &mut Cluster,
        round: &[PlannedFault],
        show: impl Fn(&[&str]),
    ) -> Result<(), Error> {
        let began = Instant::now();
        let mut planned = round.iter().peekable();
        let mut active: Vec<ActiveFault> = Vec::new();
        loop {
            let due = planned.peek().map(|planned| began + planned.after);
            let Some(next) = due.into_iter().chain(active.iter().map(|active| active.until)).min() else { break };
            let now = Instant::now();
            if now < next && active.iter().any(|active| active.change.is_some()) {
                sleep_until(next.min(now + POLL_EVERY)).await;
                self.poll_changes(cluster, &mut active).await;
                continue;
            }
            sleep_until(next).await;
            if due == Some(next) {
                let planned = planned.next().expect("it is due");
                let begun = self.begin(cluster, planned, &active).await?;
                active.extend(begun);
            } else {
                for over in active.extract_if(.., |active| active.until <= next) {
                    self.end(cluster, over).await?;
                }
            }
            show(&active.iter().map(|active| active.effect.what.as_str()).collect::<Vec<_>>());
        }
        self.settle(cluster, round).await;
        Ok(())
    }

    /// Checks that no node has reported damage since the last flipped bits were repaired.
    pub fn check_no_false_alarm(&mut self, cluster: &Cluster) {
        self.violations.extend(self.damage.check_none(cluster));
    }

    /// Waits until the cluster is healthy, and until new processes have joined.
    async fn settle(&mut self, cluster: &Cluster, round: &[PlannedFault]) {
        if round.iter().any(|planned| planned.fault == Fault::Drain)
            && let Err(why) = self.operator.resume_all(SETTLE_MAX).await
        {
            tracing::warn!(%why, "a node still drains");
        }
        if let Err(why) = cluster.wait_healthy(SETTLE_MAX).await {
            tracing::warn!(%why, "the next round begins although the cluster is not healthy");
        }
        for mut joining in std::mem::take(&mut self.joining) {
            let joined = timeout(CHANGE_MAX, &mut joining).await;
            joining.abort();
            match joined {
                Ok(Ok(Ok(_))) => *self.installed.entry(Fault::Replace).or_default() += 1,
                _ => drop(self.failed.insert(Fault::Replace, "the map does not show the new process".to_owned())),
            }
        }
    }

    /// Checks which requested changes are finished.
    async fn poll_changes(&mut self, cluster: &Cluster, active: &mut Vec<ActiveFault>) {
        let finished = |active: &mut ActiveFault| active.change.as_ref().is_some_and(Change::is_finished);
        for mut fault in active.extract_if(.., finished).collect::<Vec<_>>() {
            let Some(change) = fault.change.take() else { continue };
            match change.await.unwrap_or_else(|ended| Err(ended.to_string())) {
                Ok(what) => {
                    // A replacement was recorded when the node was destroyed. It is counted when the new process has
                    // joined.
                    if fault.destroyed.is_none() {
                        fault.effect.what = what;
                        let event = event(cluster, &fault.event["id"], &fault.effect);
                        fault.event = with_state(&event, "installed");
                        self.record(fault.fault, fault.event.clone());
                        *self.installed.entry(fault.fault).or_default() += 1;
                    }
                    fault.until = Instant::now() + fault.duration;
                    if let Some((rng, until)) = &mut fault.repeat {
                        fault.change =
                            (Instant::now() < *until).then(|| self.request_reshape(fault.fault, rng.random()));
                        let wait = if fault.change.is_some() { CHANGE_MAX } else { Duration::ZERO };
                        fault.until = Instant::now() + wait;
                    }
                    active.push(fault);
                }
                // Earlier splits or merges of this fault have succeeded, so the fault counts as installed and must
                // still end.
                Err(why) if fault.event["state"] == "installed" => {
                    self.failed.insert(fault.fault, why);
                    fault.until = Instant::now();
                    active.push(fault);
                }
                Err(why) => self.fail(fault.fault, &fault.event["id"], why),
            }
        }
    }

    /// Installs or requests a fault while others may be `active`. Returns none if it is not possible.
    async fn begin(
        &mut self,
        cluster: &mut Cluster,
        planned: &PlannedFault,
        active: &[ActiveFault],
    ) -> Result<Option<ActiveFault>, Error> {
        let id = self.next_id;
        self.next_id += 1;
        let mut rng = StdRng::seed_from_u64(planned.seed);
        let victims = self.choose_victims(cluster.addresses().len(), active, &mut rng);
        if planned.fault.is_admin_request() {
            return Ok(Some(self.request(cluster, planned, id, victims[0])));
        }
        if planned.fault == Fault::Replace {
            return self.replace(cluster, planned, id, victims[0]).await;
        }
        if planned.fault == Fault::FlipBit {
            // A node that is still starting would refuse its damaged log.
            if let Err(why) = cluster.wait_healthy(SETTLE_MAX).await {
                self.fail(planned.fault, &id.into(), why);
                return Ok(None);
            }
            self.check_no_false_alarm(cluster);
        }
        let effect = match install(cluster, planned.fault, victims, &mut rng).await? {
            Ok(effect) => effect,
            Err(why) => {
                self.skip(planned.fault, id, why);
                return Ok(None);
            }
        };
        *self.installed.entry(planned.fault).or_default() += 1;
        let event = event(cluster, &id.into(), &effect);
        self.record(planned.fault, with_state(&event, "installed"));
        let duration = if effect.outage { planned.duration.min(OUTAGE_MAX) } else { planned.duration };
        let until = Instant::now() + duration;
        let (fault, change, repeat, destroyed) = (planned.fault, None, None, None);
        Ok(Some(ActiveFault { fault, duration, until, effect, event, change, repeat, destroyed }))
    }

    /// Requests a split, a merge or a drain, and does not wait for it.
    fn request(&self, cluster: &Cluster, planned: &PlannedFault, id: u64, victim: usize) -> ActiveFault {
        let now = Instant::now();
        let mut rng = StdRng::seed_from_u64(planned.seed);
        let (change, nodes, what, repeat) = match planned.fault {
            Fault::Drain => {
                let address = cluster.addresses()[victim].clone();
                let what = format!("asking {address} to drain");
                (self.operator.drain(address), vec![victim], what, None)
            }
            fault => {
                let change = self.request_reshape(fault, rng.random());
                let what = if fault == Fault::Merge { "merging partitions" } else { "splitting partitions" };
                (change, Vec::new(), what.to_owned(), Some((rng, now + planned.duration)))
            }
        };
        ActiveFault {
            fault: planned.fault,
            duration: planned.duration,
            until: now + CHANGE_MAX,
            effect: Effect { nodes, what, outage: false },
            event: json!({ "id": id }),
            change: Some(change),
            repeat,
            destroyed: None,
        }
    }

    /// Requests a split or a merge. `random` chooses the partition.
    fn request_reshape(&self, fault: Fault, random: u64) -> Change {
        if fault == Fault::Merge { self.operator.merge(random) } else { self.operator.split(random) }
    }

    /// Destroys a node with its disk, and has it removed from the cluster. This is possible only while the cluster is
    /// healthy: every partition then has all its replicas. Enough nodes must be left for as many replicas.
    async fn replace(
        &mut self,
        cluster: &mut Cluster,
        planned: &PlannedFault,
        id: u64,
        victim: usize,
    ) -> Result<Option<ActiveFault>, Error> {
        if cluster.nodes.len() <= self.replicas {
            let why = format!(
                "{} for {} can spare none",
                counted(cluster.nodes.len(), "node"),
                counted(self.replicas, "replica")
            );
            self.skip(planned.fault, id, why);
            return Ok(None);
        }
        let healthy = cluster.wait_healthy(Duration::ZERO).await.map(drop);
        let node = self.operator.id_at(&cluster.addresses()[victim]).await;
        let node = match healthy.and(node) {
            Ok(node) => node,
            Err(why) => {
                self.fail(planned.fault, &id.into(), why);
                return Ok(None);
            }
        };
        let effect = lose(cluster, victim)?;
        let event = event(cluster, &id.into(), &effect);
        self.record(planned.fault, with_state(&event, "installed"));
        let (fault, until, change) = (planned.fault, Instant::now() + REMOVED_MAX, Some(self.operator.remove(node)));
        // The new process starts as soon as the old node is removed.
        let duration = Duration::ZERO;
        Ok(Some(ActiveFault { fault, duration, until, effect, event, change, repeat: None, destroyed: Some(node) }))
    }

    /// Ends a fault: heals it, or gives up a change that the map does not show yet.
    async fn end(&mut self, cluster: &mut Cluster, over: ActiveFault) -> Result<(), Error> {
        if let Some(change) = over.change {
            change.abort();
            if over.destroyed.is_some() {
                // No new process is started: the cluster would refuse it.
                let what = &over.effect.what;
                self.violations.push(format!("{what}; it was not removed from the cluster within {REMOVED_MAX:?}"));
            }
            self.fail(over.fault, &over.event["id"], format!("the map did not show it within {CHANGE_MAX:?}"));
            return Ok(());
        }
        if over.fault == Fault::DiskFull {
            self.check_full_disks(cluster, &over.effect).await;
        }
        if over.fault == Fault::DiskNearlyFull {
            self.check_nearly_full_disk(cluster, over.effect.nodes[0]).await;
        }
        if over.fault == Fault::FlipBit {
            self.violations.extend(self.damage.check_repaired(cluster, &over.effect.nodes).await);
        }
        cluster.heal(over.fault.areas())?;
        if let Some(destroyed) = over.destroyed {
            let address = cluster.addresses()[over.effect.nodes[0]].clone();
            self.joining.push(self.operator.wait_replaced(address, destroyed));
        }
        if over.fault == Fault::Drain {
            let operator = self.operator.clone();
            env::spawn(async move { operator.resume_all(SETTLE_MAX).await });
        }
        self.record(over.fault, with_state(&over.event, "healed"));
        Ok(())
    }

    /// Chooses at most as many nodes as every partition can do without. Nodes that are disabled already come first, so
    /// that the faults together do not disable more.
    fn choose_victims(&self, count: usize, active: &[ActiveFault], rng: &mut StdRng) -> Vec<usize> {
        let disabling = active.iter().filter(|active| active.fault.disables_nodes() && !active.effect.outage);
        let disabled: Vec<usize> = disabling.flat_map(|active| active.effect.nodes.iter().copied()).collect();
        let mut victims: Vec<usize> = (0..count).collect();
        victims.shuffle(rng);
        victims.sort_by_key(|index| !disabled.contains(index));
        victims.truncate(rng.random_range(1..=self.spare.max(1)));
        victims
    }

    /// Notes that a fault is not possible with these settings.
    fn skip(&mut self, fault: Fault, id: u64, why: String) {
        self.record(fault, json!({ "id": id, "state": "skipped", "nodes": [], "what": why }));
        self.skipped.insert(fault, why);
    }

    /// Notes that the cluster refused a fault, or did not carry it out in time.
    fn fail(&mut self, fault: Fault, id: &Json, why: String) {
        self.record(fault, json!({ "id": id, "state": "skipped", "nodes": [], "what": why }));
        self.failed.insert(fault, why);
    }

    /// Writes an event to all histories.
    fn record(&self, fault: Fault, value: Json) {
        for recorder in &self.recorders {
            recorder.nemesis(fault.name(), value.clone());
        }
    }

    /// Checks that a node says that its disk is full. The cluster notices by itself if the node has ended.
    async fn check_nearly_full_disk(&mut self, cluster: &Cluster, index: usize) {
        let (node, until) = (&cluster.nodes[index], Instant::now() + SETTLE_MAX);
        let last_word = || {
            node.last_lines(2_000)
                .lines()
                .rfind(|line| line.contains("the disk is full") || line.contains("the disk has room"))
                .map(str::to_owned)
        };
        while !last_word().is_some_and(|line| line.contains("full")) {
            if Instant::now() >= until {
                return self.violations.push(format!("{} does not say that its disk is nearly full", node.name));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Checks that nodes with a full disk have ended, and that their logs say why.
    async fn check_full_disks(&mut self, cluster: &mut Cluster, effect: &Effect) {
        for index in &effect.nodes {
            let node = &mut cluster.nodes[*index];
            if node.wait_exit(SETTLE_MAX).await.is_none() {
                self.violations.push(format!("{} goes on although its disk is full", node.name));
            } else if !node.last_lines(20).contains("no space left") {
                self.violations.push(format!("{} does not say that its disk is full", node.name));
            }
        }
    }
}

/// The value of a fault's events in histories, without its state.
fn event(cluster: &Cluster, id: &Json, effect: &Effect) -> Json {
    let names = cluster.names();
    let names: Vec<&str> = effect.nodes.iter().map(|index| names[*index].as_str()).collect();
    json!({ "id": id, "nodes": names, "what": effect.what, "outage": effect.outage })
}

fn with_state(event: &Json, state: &str) -> Json {
    let mut event = event.clone();
    event["state"] = state.into();
    event
}
