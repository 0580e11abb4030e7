//! One run of the drill, from an empty folder to the report:
//!
//! 1. Start the cluster, create a keyspace for each workload, and write initial values.
//! 2. Install and heal faults while the clients of all workloads work.
//! 3. Heal everything. The cluster must become healthy by itself, and the replicas of each partition must become equal.
//!    Every key is read.
//! 4. Kill all nodes at once, and start them again, all with the release that is tested. Compare the replicas and read
//!    every key again.
//! 5. If nodes of another release took part, finish the upgrade: that release must be refused from then on. Read every
//!    key again.
//! 6. Run the checkers on the histories, and write the report.

use super::{
    Error,
    access::Access,
    checks::{self, RunFacts},
    cluster::Cluster,
    export,
    keyspaces::{self, Keyspaces},
    namespaces::Namespaces,
    nemesis::Nemesis,
    network::Network,
    operator::Operator,
    process::Node,
    schedule::Schedule,
    settings::{Area, Settings},
    strangers::Strangers,
    upgrade,
};
use futures_util::future::LocalBoxFuture;
use meridian_client::Client;
use meridian_env::{Clock as _, SystemClock};
use meridian_proof::{
    check,
    gateway::{Gateway, Library, SingleNode},
    history::{self, Event, Kind, Phase, Process, RunInfo},
    recorder::Recorder,
    report::{CheckedWorkload, Outcome, Report, Requirement},
    workload::{self, Summary, Workload},
};
use meridian_proto::v1::{self, CreateKeyspaceRequest, Right};
use meridian_telemetry as telemetry;
use serde_json::json;
use std::{collections::BTreeMap, ops::RangeInclusive, sync::Arc, time::Duration};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

/// Time without faults at the beginning and at the end.
const CALM: Duration = Duration::from_secs(2);
/// How long the cluster may take to recover when all faults are healed.
pub const RECOVERY_MAX: Duration = Duration::from_secs(45);
/// How long the final reads may take.
const FINAL_MAX: Duration = Duration::from_secs(60);
/// How long it may take to connect, and to write initial values.
const PREPARE_MAX: Duration = Duration::from_secs(30);
/// The share of single writes that are sent as parts of transactions over several partitions.
const ACROSS: f64 = 0.15;
/// Number of partitions of each keyspace, except for the bank.
const PARTITIONS: u32 = 3;
/// Number of gateways that use the client library. There is also one gateway to each node. Clients whose request goes
/// to a disconnected node wait until their deadline, so without enough other gateways, soon all clients would wait.
const LIBRARY_GATEWAYS: usize = 3;
/// Time limit of an operation. A node needs a little less to notice that it has no quorum.
const DEADLINE: Duration = Duration::from_millis(2_500);
/// Rows per page of a scan. Pages are so small that the cluster often changes between two pages.
const PAGE_ROWS: RangeInclusive<u32> = 1..=10;
/// How often to update the number of operations in [`Progress`].
const COUNT_EVERY: Duration = Duration::from_millis(200);

/// The progress of a run, to be shown to people.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Progress {
    /// What the drill does now.
    pub phase: String,
    /// Number of operations so far, of all workloads.
    pub ops: u64,
    /// Number of installed faults so far.
    pub faults: u64,
    /// The active faults.
    pub fault: String,
}

/// One workload of a run, with its history.
struct Track {
    settings: workload::Settings,
    recorder: Arc<Recorder>,
    gateways: Vec<Arc<dyn Gateway>>,
}

/// A run in progress.
struct Run<'a> {
    settings: &'a Settings,
    began: Instant,
    started_wall_ms: u64,
    tracks: Vec<Track>,
    progress: &'a watch::Sender<Progress>,
    /// Why the cluster has not recovered from the faults. These are violations.
    not_recovered: Vec<String>,
}

/// Runs a drill and writes its files.
///
/// # Errors
/// When the drill itself fails. Violations are not errors; they are in the report.
#[inline(never)]
pub fn run<'a>(
    settings: &'a Settings,
    progress: &'a watch::Sender<Progress>,
) -> LocalBoxFuture<'a, Result<Report, Error>> {
    // Boxed, so that the drill is compiled in this crate, and not in that of its caller.
    Box::pin(run_phases(settings, progress))
}

async fn run_phases(settings: &Settings, progress: &watch::Sender<Progress>) -> Result<Report, Error> {
    settings.validate()?;
    export::prepare(&settings.out)?;
    let show = |phase: &str| progress.send_modify(|progress| progress.phase = phase.to_owned());
    show("starting the cluster");
    let mut cluster = start_or_connect(settings).await?;
    let mut run = Run {
        settings,
        began: Instant::now(),
        started_wall_ms: SystemClock.wall_ms(),
        tracks: Vec::new(),
        progress,
        not_recovered: Vec::new(),
    };
    for workload in &settings.workloads {
        let track = run.prepare(&cluster, *workload).await?;
        run.tracks.push(track);
    }
    let recorders = run.tracks.iter().map(|track| Arc::clone(&track.recorder)).collect();
    let operator = connect(&cluster, &cluster.access).await?;
    let mut strangers = run.strangers(&cluster, &operator).await?;
    let mut nemesis = Nemesis::new(recorders, run.operator(operator), settings);
    let mut keyspaces = Keyspaces::new(cluster.access.clone(), cluster.addresses().to_vec(), settings.replicas);
    Box::pin(run.main(&mut cluster, &mut nemesis, &mut strangers, &mut keyspaces)).await?;
    run.check_recovery(&mut cluster).await?;
    nemesis.check_no_false_alarm(&cluster);
    show("checking the histories");
    let report = run.report(&mut cluster, &nemesis, &strangers, &keyspaces)?;
    for node in &mut cluster.nodes {
        node.kill()?;
    }
    if report.outcome() == Outcome::Pass {
        let certificates = export::certificates(&settings.out);
        let data = cluster.nodes.iter().map(|node| node.data.as_path());
        export::remove_data(data.chain(settings.tls.then_some(certificates.as_path())))?;
        run.drop_keyspaces(&cluster).await?;
    }
    Ok(report)
}

/// Starts the cluster, or connects to the one in the settings.
async fn start_or_connect(settings: &Settings) -> Result<Cluster, Error> {
    if !settings.endpoints.is_empty() {
        return Cluster::connect(&settings.endpoints, Access::with(settings.client.clone())?).await;
    }
    // The ports do not depend on the seed, so that two drills with the same seed can run at the same time.
    let place = u64::from(std::process::id());
    let network = match settings.netns {
        true => Network::Namespaces(Namespaces::create(settings.nodes, place)?),
        false => Network::proxies(settings.nodes, place).await?,
    };
    let access = match settings.tls {
        true => Access::encrypted(&settings.binary, &export::certificates(&settings.out))?,
        false => Access::plain(),
    };

    let mut cluster = Cluster::start(settings, &export::nodes(&settings.out), network, access).await?;
    if settings.feature_level.is_some() {
        upgrade::begin(&mut cluster, settings, RECOVERY_MAX).await?;
    }
    Ok(cluster)
}

/// The ways on which the clients of a workload reach the cluster. If it has users, the workload becomes one.
async fn gateways(
    cluster: &Cluster,
    operator: &Client,
    workload: Workload,
    keyspace: &str,
) -> Result<Vec<Arc<dyn Gateway>>, Error> {
    let access = match cluster.access.has_users() {
        true => cluster.access.add_user(operator, workload.name(), (Right::Write, keyspace)).await?,
        false => cluster.access.clone(),
    };
    let client = connect(cluster, &access).await?;
    let library = || Arc::new(Library(client.clone())) as Arc<dyn Gateway>;
    let mut gateways: Vec<Arc<dyn Gateway>> = std::iter::repeat_with(library).take(LIBRARY_GATEWAYS).collect();
    for (name, address) in cluster.names().into_iter().zip(cluster.addresses()) {
        let gateway = SingleNode::new(name, access.connector(), address);
        gateways.push(Arc::new(gateway.map_err(|error| Error::NotReady(format!("a gateway to {error}")))?));
    }
    Ok(gateways)
}

/// The verdict of the workload `keyspaces`, and whether it has done enough for one.
fn results_of(workload: &Keyspaces) -> (check::CheckResult, Requirement) {
    let Keyspaces { judged, violations, .. } = workload;
    let name = format!("{}: created and used", keyspaces::NAME);
    let requirement = Requirement { name, want: "at least 2".to_owned(), got: judged.to_string(), ok: *judged >= 2 };
    (checks::check_result(keyspaces::NAME, violations, ("keyspaces", *judged)), requirement)
}

/// Connects the client library to the cluster.
async fn connect(cluster: &Cluster, access: &Access) -> Result<Client, Error> {
    let client = access.client(cluster.addresses()).connect_deadline(PREPARE_MAX).connect().await;
    client.map_err(|error| Error::NotReady(format!("connecting to the cluster: {error}")))
}

impl Run<'_> {
    fn show(&self, phase: &str) {
        self.progress.send_modify(|progress| progress.phase = phase.to_owned());
    }

    /// Creates the keyspace of a workload and its gateways, and writes its initial values.
    async fn prepare(&self, cluster: &Cluster, workload: Workload) -> Result<Track, Error> {
        let settings = self.settings;
        self.show(&format!("preparing {workload}"));
        // The name contains the seed, so that another drill can use the same cluster.
        let keyspace = format!("drill-{workload}-{:08x}", settings.seed & 0xffff_ffff);
        let failed = |what: &str| {
            let what = format!("{what} {keyspace}");
            move |why: String| Error::NotReady(format!("{what}: {why}"))
        };
        let until = Instant::now() + PREPARE_MAX;
        let operator = connect(cluster, &cluster.access).await?;
        let request = CreateKeyspaceRequest {
            name: keyspace.clone(),
            keys: v1::KeyKind::Bytes as i32,
            layout: v1::Layout::Ordered as i32,
            replicas: if cluster.nodes.is_empty() { 0 } else { settings.replicas },
            split_at: if workload.needs_one_partition() { Vec::new() } else { workload::split_keys(PARTITIONS) },
            ..CreateKeyspaceRequest::default()
        };
        let created = operator.admin().create_keyspace(request).await;
        created.map_err(|error| failed("creating")(error.to_string()))?;
        let gateways = gateways(cluster, &operator, workload, &keyspace).await?;
        let mut workload_settings = workload::Settings::new(workload, keyspace.clone(), settings.seed);
        workload_settings.clients = settings.clients;
        workload_settings.deadline = DEADLINE;
        workload_settings.page_rows = PAGE_ROWS;
        workload_settings.across = ACROSS;
        workload_settings.positions = true;
        workload_settings.has_old_nodes = settings.beside.as_ref().is_some_and(|other| *other != settings.binary);
        workload_settings.backups = export::folder(settings, workload).join("backups").to_str().map(str::to_owned);
        let levels = settings.levels.iter().filter(|level| workload != Workload::Register || level.mode.is_strong());
        let levels: Vec<_> = levels.copied().collect();
        if !levels.is_empty() && matches!(workload, Workload::Register | Workload::Levels | Workload::Rows) {
            workload_settings.levels = levels;
        }
        let recorder = Recorder::new(self.began, Some(Box::new(export::history(settings, workload)?)));
        let loaded = workload::load(&workload_settings, &gateways, &recorder, until).await;
        loaded.map_err(|error| failed("loading")(error.to_string()))?;
        Ok(Track { settings: workload_settings, recorder, gateways })
    }

    /// Creates the operator that requests changes from the cluster. It does not split keyspaces whose
    /// workload needs all rows in one partition.
    fn operator(&self, client: Client) -> Operator {
        let tracks = self.tracks.iter().filter(|track| !track.settings.workload.needs_one_partition());
        Operator::new(client, tracks.map(|track| track.settings.keyspace.clone()).collect())
    }

    /// Creates the clients that the cluster must refuse. A cluster without users refuses nobody.
    async fn strangers(&self, cluster: &Cluster, operator: &Client) -> Result<Strangers, Error> {
        match self.tracks.first().filter(|_| cluster.access.has_users()) {
            None => Ok(Strangers::default()),
            Some(track) => {
                let (addresses, keyspace) = (cluster.addresses().to_vec(), track.settings.keyspace.clone());
                Strangers::new(&cluster.access, operator, addresses, keyspace).await
            }
        }
    }

    /// Drops the keyspaces of the drill from a cluster that it has not started.
    async fn drop_keyspaces(&self, cluster: &Cluster) -> Result<(), Error> {
        if !cluster.nodes.is_empty() {
            return Ok(());
        }
        let failed =
            |error: meridian_client::Error| Error::NotReady(format!("dropping the drill's keyspaces: {error}"));
        let admin = connect(cluster, &cluster.access).await?.admin();
        for track in &self.tracks {
            // Its transactions have written no other keyspace, so nothing is lost.
            let name = track.settings.keyspace.clone();
            admin.drop_keyspace(&name).await.map_err(failed)?;
            let purge = v1::PurgeKeyspaceRequest { name, accept_data_loss: true };
            admin.purge_keyspace_with(purge).await.map_err(failed)?;
        }
        Ok(())
    }

    /// Runs the workloads while the nemesis installs faults. Then heals everything.
    async fn main(
        &mut self,
        cluster: &mut Cluster,
        nemesis: &mut Nemesis,
        strangers: &mut Strangers,
        keyspaces: &mut Keyspaces,
    ) -> Result<(), Error> {
        self.show("running");
        let start = |track: &Track| {
            workload::start(track.settings.clone(), track.gateways.clone(), Arc::clone(&track.recorder))
        };
        let running: Vec<workload::Running> = self.tracks.iter().map(start).collect();
        let faults = async {
            sleep(CALM).await;
            let began = Instant::now();
            let mut schedule = Schedule::new(&self.settings.faults, self.settings.seed);
            loop {
                let left = self.settings.duration.saturating_sub(began.elapsed());
                let round = match left.is_zero() {
                    false => schedule.next(left),
                    true => schedule.next_late(|fault| nemesis.is_missing(fault)),
                };
                if round.is_empty() {
                    sleep(left).await;
                    return Ok(());
                }
                if left.is_zero() {
                    self.show("running until each fault has come");
                }
                let show = |active: &[&str]| self.progress.send_modify(|progress| progress.fault = active.join(" + "));
                nemesis.round(cluster, &round, show).await?;
                let installed = nemesis.installed.values().sum();
                self.progress.send_modify(|progress| progress.faults = installed);
                cluster.find_crashes();
            }
        };
        let result = tokio::select! {
            result = faults => result,
            never = self.count_operations() => never,
            never = strangers.run() => never,
            never = keyspaces.run(|| self.is_under_faults()), if self.settings.recreates_keyspaces => never,
        };
        self.set_phase(Phase::Heal);
        self.show("healing");
        cluster.heal(Area::ALL)?;
        let recovered = cluster.wait_healthy(RECOVERY_MAX).await;
        self.not_recovered.extend(recovered.err().map(|why| format!("after the last fault: {why}")));
        sleep(CALM).await;
        for workload in running {
            workload.stop().await;
        }
        result
    }

    /// Whether a fault is installed now, or the drill has none to wait for.
    fn is_under_faults(&self) -> bool {
        self.settings.faults.is_empty() || !self.progress.borrow().fault.is_empty()
    }

    /// Updates the number of operations in the progress. Never returns.
    async fn count_operations<T>(&self) -> T {
        loop {
            let of = |track: &Track| track.recorder.with_events(|events| events.len() as u64 / 2);
            let ops = self.tracks.iter().map(of).sum();
            self.progress.send_modify(|progress| progress.ops = ops);
            sleep(COUNT_EVERY).await;
        }
    }

    fn set_phase(&self, phase: Phase) {
        for track in &self.tracks {
            track.recorder.set_phase(phase);
        }
    }

    /// Compares all replicas and reads every key: once now, and once after a restart of all nodes.
    async fn check_recovery(&mut self, cluster: &mut Cluster) -> Result<(), Error> {
        self.compare_and_read(cluster, "after the faults").await;
        // After a violation, a restart could only hide its cause.
        if cluster.nodes.is_empty() || !self.not_recovered.is_empty() {
            return Ok(());
        }
        self.show("restarting all nodes");
        let names = cluster.names();
        let value = |state: &str| json!({ "id": "final", "state": state, "nodes": names, "what": "kill -9 of all" });
        self.record("restart-all", &value("installed"));
        cluster.nodes.iter().try_for_each(Node::send_kill)?;
        for node in &mut cluster.nodes {
            node.kill()?;
            node.command.runs_beside = false;
        }
        cluster.heal(Area::ALL)?;
        self.record("restart-all", &value("healed"));
        let recovered = cluster.wait_healthy(RECOVERY_MAX).await;
        self.not_recovered.extend(recovered.err().map(|why| format!("after a restart of all nodes: {why}")));
        self.compare_and_read(cluster, "after a restart of all nodes").await;
        if self.settings.beside.is_some() && self.not_recovered.is_empty() {
            self.show("finishing the upgrade");
            self.not_recovered.extend(upgrade::finish(cluster, RECOVERY_MAX).await?);
            self.compare_and_read(cluster, "after the upgrade").await;
        }
        Ok(())
    }

    /// Compares all replicas and reads every key. `when` is for the descriptions of violations.
    async fn compare_and_read(&mut self, cluster: &Cluster, when: &str) {
        self.set_phase(Phase::Final);
        self.show("comparing replicas");
        let digests = cluster.wait_equal_logs(RECOVERY_MAX).await;
        for partition in digests.partitions {
            self.record(check::replicas::F, &partition);
        }
        self.not_recovered.extend(digests.problem.map(|why| format!("{when}: {why}")));
        self.show("reading every key");
        let until = Instant::now() + FINAL_MAX;
        let reads = self.tracks.iter().map(|track| {
            let (settings, gateways) = (track.settings.clone(), track.gateways.clone());
            workload::final_reads(settings, gateways, Arc::clone(&track.recorder), until)
        });
        let done = futures_util::future::join_all(reads).await;
        let failed = done.into_iter().filter_map(Result::err);
        self.not_recovered.extend(failed.map(|error| format!("{when}: {error}")));
    }

    /// Writes an event of the nemesis to all histories.
    fn record(&self, f: &str, value: &serde_json::Value) {
        for track in &self.tracks {
            track.recorder.nemesis(f, value.clone());
        }
    }

    fn info(&self, cluster: &Cluster, workload: &str) -> RunInfo {
        let settings = self.settings;
        let faults: Vec<&str> = settings.faults.iter().map(|fault| fault.name()).collect();
        RunInfo {
            schema: history::SCHEMA.to_owned(),
            tool: "drill".to_owned(),
            version: meridian_base::version::of_build().to_owned(),
            seed: settings.seed,
            plan_hash: settings.plan_hash(),
            started_wall_ms: self.started_wall_ms,
            duration_ns: u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX),
            clock: "CLOCK_MONOTONIC of the machine that drills".to_owned(),
            nodes: cluster.names(),
            workload: workload.to_owned(),
            promises: BTreeMap::from([("scan".to_owned(), "one moment for each page at strong levels".to_owned())]),
            empty_at_start: true,
            config: json!({
                "faults": faults,
                "seconds": settings.duration.as_secs(),
                "nodes": cluster.addresses(),
                "replicas": settings.replicas,
                "clients": settings.clients,
                "beside": settings.beside,
                "tls": settings.tls,
                "network": match (&settings.endpoints[..], settings.netns) {
                    ([], true) => "namespaces",
                    ([], false) => "proxies",
                    _ => "as it is",
                },
            }),
        }
    }

    /// Runs the checkers, and writes the report.
    fn report(
        &self,
        cluster: &mut Cluster,
        nemesis: &Nemesis,
        strangers: &Strangers,
        keyspaces: &Keyspaces,
    ) -> Result<Report, Error> {
        let mut workloads = Vec::new();
        let mut summaries = Vec::new();
        let mut histories = Vec::new();
        for track in &self.tracks {
            let workload = track.settings.workload;
            track.recorder.finish().map_err(Error::io(format!("the history of {workload}")))?;
            let info = self.info(cluster, workload.name());
            export::run_info(self.settings, workload, &info)?;
            let events = track.recorder.events();
            summaries.push((workload, Summary::of(&events)));
            let results = check::check_history(workload.name(), &events);
            histories.push((workload.name().to_owned(), events.clone()));
            workloads.push(CheckedWorkload { run: info, events, results });
        }
        cluster.find_crashes();
        let crashes = cluster.crashes().iter().map(|crash| format!("{} ended by itself: {}", crash.node, crash.how));
        let processes: Vec<String> = crashes.chain(nemesis.violations.iter().cloned()).collect();
        let nodes = cluster.nodes.len() as u64;
        let mut cluster_results = vec![
            checks::check_result("recovery", &self.not_recovered, ("recoveries", if nodes == 0 { 1 } else { 2 })),
            checks::availability(&histories),
        ];
        if nodes > 0 {
            cluster_results.push(checks::check_result("processes", &processes, ("processes", nodes)));
        }
        if cluster.access.has_users() {
            let refused = strangers.refused.values().sum();
            cluster_results.push(checks::check_result("access", &strangers.violations, ("refused requests", refused)));
        }
        let recreated = self.settings.recreates_keyspaces.then(|| results_of(keyspaces));
        let (result, requirement) = recreated.unzip();
        cluster_results.extend(result);
        let faults = |event: &&Event| event.process == Process::Nemesis && event.kind == Kind::Info;
        let events = histories.first().map(|(_, events)| events.iter().filter(faults).cloned().collect());
        let info = self.info(cluster, "cluster");
        workloads.push(CheckedWorkload { run: info, events: events.unwrap_or_default(), results: cluster_results });
        let mut requirements = checks::requirements(&RunFacts {
            requested: &self.settings.faults,
            installed: &nemesis.installed,
            skipped: &nemesis.skipped,
            failed: &nemesis.failed,
            leader_changes: checks::leader_changes(histories.iter().flat_map(|(_, events)| events)),
            snapshots: cluster.nodes.iter().map(|node| node.count_log_lines(telemetry::SNAPSHOT_INSTALLED)).sum(),
            refused: &strangers.refused,
            summaries: &summaries,
        });
        requirements.extend(requirement);
        let names: Vec<&str> = self.settings.workloads.iter().map(|workload| workload.name()).collect();
        let run = self.info(cluster, &names.join(", "));
        let report = Report { run, reproduce: self.settings.command(), workloads, requirements };
        export::report(&self.settings.out, &report)?;
        Ok(report)
    }
}
