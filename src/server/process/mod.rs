//! The state of a server process, and how the node in it is started.
//!
//! All services share one [`Process`]. It exists from the start of the process. The node itself ([`Running`]) is
//! started when the process belongs to a cluster, by [`Process::run`].

pub(crate) mod audit;
pub(crate) mod catch_up;
pub(crate) mod client_certificates;
pub(crate) mod data_parts;
pub(crate) mod finished;
pub(crate) mod forgotten;
pub(crate) mod forming_state;
pub(crate) mod lifecycle;
pub(crate) mod memory;
pub(crate) mod names;
pub(crate) mod progress;
pub(crate) mod releases;
pub(crate) mod waiting;

use super::{MESSAGE_BYTES_MAX, Responder, StartError, port::newcomers::Newcomers};
use arc_swap::ArcSwapOption;
use audit::Audit;
use catch_up::CatchUp;
use data_parts::OwnerWriter;
use forming_state::FormingState;
use lifecycle::{Lifecycle, Stage};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::NodeId,
};
use meridian_env::{self as env, Clock, Scope};
use meridian_faults::{Control, ControlledClock};
use meridian_log::{
    memory::MemoryLog,
    segments::{DRILL_TICK_EVERY, SegmentLog, SegmentOptions, SyncTimes, SyncedEnd, UnopenedLog},
    snapshots::{FileSnapshots, MemorySnapshots},
};
use meridian_node::{
    self as node, Budgets, Node, Parts, PlannerSettings,
    config::{Limits, NodeConfig, Storage, bounds},
    identity::{DataDir, Identity},
};
use meridian_placement::Map;
use meridian_proto::{op::Op, v1};
use meridian_raft::{self as raft, RaftConfig, RaftHub};
use meridian_service::executor::is_write;
use meridian_transport::{
    endpoint::Endpoint,
    security::Security,
    starts::{KnownStarts, Start},
    tcp::{FrameServer, TcpTransport},
};
use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::sync::watch;
use waiting::Waiting;

/// The default of `etcd.store_requests_per_s`, for each core. A request takes up to 0.2 ms of a core, so this is a fifth of it.
const ETCD_REQUESTS_PER_CORE_S: f64 = 1_000.0;

pub(crate) fn cores() -> f64 {
    std::thread::available_parallelism().map_or(1.0, |cores| cores.get() as f64)
}

/// The clocks of a node. A drill can move them.
pub(super) fn clock(control: Option<&Arc<Control>>) -> Arc<dyn Clock> {
    match control {
        Some(control) => Arc::new(ControlledClock(Arc::clone(control))),
        None => Arc::new(env::clock()),
    }
}

/// What a process that was a node before has found in its data directory.
pub(crate) struct Resumed<'a> {
    pub(crate) identity: &'a Identity,
    pub(crate) log: Option<UnopenedLog>,
}

/// How long a log on disk waits for its syncs, and how far they have come.
pub(super) type LogProgress = (Arc<SyncTimes>, SyncedEnd);

/// Opens the log and the snapshots in a data directory. `read` is the log, if it was read already.
pub(super) fn open_storage(
    data: &DataDir,
    control: Option<Arc<Control>>,
    read: Option<UnopenedLog>,
) -> Result<(raft::Storage, LogProgress), StartError> {
    let [_, log, snapshots] = data.folders();
    // First, because it removes unfinished snapshots, whose room the log may need.
    let store = FileSnapshots::open_with_reserve(&snapshots.path, Some(Arc::clone(&snapshots.reserve)));
    let store = store
        .and_then(|store| store.listed_in(Arc::clone(data.inventory())))
        .map_err(StartError::at(&snapshots.path))?;
    let snapshots = Arc::new(store.controlled(control.clone()));
    let reserve = Some(Arc::clone(&log.reserve));
    let inventory = Some(Arc::clone(data.inventory()));
    let runtime = tokio::runtime::Handle::try_current().ok();
    let mut options = SegmentOptions { control, reserve, inventory, runtime, ..SegmentOptions::default() };
    if options.control.is_some() {
        options.tick_every = DRILL_TICK_EVERY;
    }
    let engine = match read {
        Some(read) => SegmentLog::open_read(&log.path, options, read),
        None => SegmentLog::open(&log.path, options),
    };
    let engine = engine.map_err(StartError::at(&log.path))?;
    let progress = (Arc::clone(engine.sync_times()), engine.synced_end().clone());
    Ok((raft::Storage { engine: Arc::new(engine), snapshots }, progress))
}

/// The state of one server process, shared by all services.
pub(crate) struct Process {
    pub(super) config: NodeConfig,
    pub(super) security: Arc<Security>,
    /// The address that other nodes and clients are told.
    pub(super) advertised: String,
    pub(super) limits: Arc<Limits>,
    pub(super) deadline_default: Duration,
    pub(super) budgets: Budgets,
    pub(super) scope: Arc<Scope>,
    pub(super) data: Option<DataDir>,
    pub(super) control: Option<Arc<Control>>,
    pub(super) running: ArcSwapOption<Running>,
    /// The process belongs to a cluster, even if it does not run as a node at the moment.
    pub(super) is_member: AtomicBool,
    pub(super) lifecycle: Lifecycle,
    pub(super) scan: progress::Scan,
    /// The identity that the data directory has. Locked while the process becomes part of a cluster, so that `init` and
    /// joining cannot happen at the same time.
    pub(super) identity: tokio::sync::Mutex<Identity>,
    pub(super) forming: FormingState,
    /// What this process says while it waits for its cluster.
    pub(super) waiting: Waiting,
    /// The current start of the data directory. `None`: there is no data directory.
    pub(super) start: Option<Start>,
    /// [`Start::log_next_frame`], once the log is open.
    pub(super) found_log_frames: AtomicU64,
    /// The latest start of each other node.
    pub(super) starts: Arc<KnownStarts>,
    /// Why the cluster has refused this node, or why it cannot run. `None`: neither has happened.
    pub(super) failed: watch::Sender<Option<Error>>,
    pub(crate) names: Arc<names::Names>,
    /// The releases that the nodes run.
    pub(crate) releases: Arc<releases::Releases>,
    pub(super) changes: Arc<finished::PastChanges>,
    pub(super) audit: Audit,
    pub(super) newcomers: Newcomers,
    pub(super) client_certificates: client_certificates::ClientCertificates,
    /// When the metrics of the whole cluster were set.
    pub(super) published_at: tokio::sync::Mutex<Option<tokio::time::Instant>>,
    pub(super) passwords: crate::passwords::Passwords,
    /// Set when the cluster is to continue from this node alone. Has a receiver if the process can do that.
    pub(super) recovery_asked: watch::Sender<Option<v1::RecoverClusterRequest>>,
    /// Takes the requests of the console to kill or restart a node. Only `meridian dev` sets it.
    pub(super) switches: std::sync::OnceLock<tokio::sync::mpsc::Sender<Switch>>,
    /// The result, if it did that right before this start.
    pub(super) recovery: parking_lot::Mutex<Option<Result<v1::RecoverClusterReply, Error>>>,
}

/// Asks to kill or to restart a node of a cluster for development.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Switch {
    /// The address of the node.
    pub address: String,
    /// Whether it should run.
    pub runs: bool,
}

/// What exists once the process runs as a node.
pub(crate) struct Running {
    pub(crate) cluster_id: String,
    pub(crate) responder: Responder,
    pub(crate) frames: FrameServer,
    pub(super) catch_up: Arc<CatchUp>,
    /// How long the log waits for its disk. `None`: it is in memory.
    pub(super) syncs: Option<Arc<SyncTimes>>,
    /// `None` without a data directory.
    pub(super) owners: Option<Arc<OwnerWriter>>,
}

impl Process {
    /// A process without a data directory, which does not run as a node yet. It listens at `address`.
    pub(super) fn new(
        config: NodeConfig,
        address: std::net::SocketAddr,
        identity: Identity,
        security: Arc<Security>,
        scope: Arc<Scope>,
    ) -> Self {
        Self {
            advertised: config.advertised_at(address),
            security,
            limits: Arc::new(config.limits.clone()),
            deadline_default: Duration::from_millis(config.deadline_default_ms.into()),
            budgets: Budgets::default(),
            scope,
            names: Arc::new(names::Names::open(None)),
            releases: Arc::default(),
            data: None,
            control: None,
            recovery_asked: watch::Sender::default(),
            recovery: None.into(),
            running: ArcSwapOption::empty(),
            forming: FormingState::new(&identity.uuid),
            waiting: Waiting::default(),
            // A founder may still be forming the cluster. It becomes a member when it runs (`Process::run`).
            is_member: AtomicBool::new(identity.cluster_id.is_some() && !identity.founder),
            lifecycle: Lifecycle::default(),
            scan: progress::Scan::default(),
            start: None,
            found_log_frames: AtomicU64::new(0),
            starts: Arc::default(),
            changes: Arc::default(),
            audit: Audit::default(),
            switches: std::sync::OnceLock::new(),
            newcomers: Newcomers::default(),
            client_certificates: client_certificates::ClientCertificates::default(),
            published_at: tokio::sync::Mutex::default(),
            passwords: crate::passwords::Passwords::default(),
            identity: tokio::sync::Mutex::new(identity),
            failed: watch::Sender::new(None),
            config,
        }
    }

    /// The running node, or why there is none.
    pub(crate) fn running(&self) -> Result<Arc<Running>, Error> {
        let running = self.running_or_held()?;
        node::check_not_held(running.responder.node())?;
        Ok(running)
    }

    /// The same, also while the node is [held](Node::is_held). For other nodes, and for the recovery of the cluster.
    pub(crate) fn running_or_held(&self) -> Result<Arc<Running>, Error> {
        self.running.load_full().ok_or_else(|| self.not_running())
    }

    /// The running node, if it takes a request for rows now.
    ///
    /// While the node stops, it still answers clients that know no other node. Requests that name their partition
    /// (`is_routed`) are refused: they come from the client library, which then turns to other nodes.
    pub(super) fn admit(&self, op: Option<&Op>, is_routed: bool) -> Result<Arc<Running>, Error> {
        let is_refused = is_routed && self.lifecycle.is(Stage::Closing);
        let running = if is_refused { Err(meridian_service::stopping()) } else { self.running() };
        running.map_err(|error| Error { outcome: is_write(op).then_some(Outcome::NotApplied), ..error })
    }

    /// Checks that this process belongs to the cluster that a call names.
    pub(super) fn check_cluster(&self, expected: &str) -> Result<(), Error> {
        match self.forming.belongs_to(expected) {
            Some(true) => Ok(()),
            Some(false) => Err(meridian_proto::stream::other_cluster(expected)),
            None => Err(self.not_running()),
        }
    }

    pub(super) fn not_running(&self) -> Error {
        if self.lifecycle.is(Stage::HandingOver) || self.lifecycle.is(Stage::Closing) {
            return meridian_service::stopping();
        }
        if let Some(progress) = self.progress() {
            let message = format!("this node is starting and {progress}; ask another node");
            return Error::new(ErrorKind::Unreachable, message).retry_after(500);
        }
        if self.lifecycle.is(Stage::Starting) || self.is_member.load(Ordering::Acquire) {
            let failures = self.waiting.failures().map_or_else(String::new, |failures| format!(": it {failures}"));
            let message = format!("this node is starting and has yet to reach its cluster{failures}; ask another node");
            return Error::new(ErrorKind::Unreachable, message).retry_after(500);
        }
        self.waiting.explain()
    }

    /// Largest gRPC message that is accepted. The largest allowed batch fits into it.
    pub(super) fn message_bytes_max(&self) -> usize {
        let batch = self.limits.batch_bytes_max + self.limits.batch_items_max * bounds::ITEM_BYTES as usize;
        MESSAGE_BYTES_MAX.max(batch)
    }

    pub(super) fn save_identity(&self, identity: &Identity) -> Result<(), Error> {
        let Some(data) = &self.data else { return Ok(()) };
        meridian_env::blocking(|| data.save_identity(identity))
            .map_err(|error| Error::new(ErrorKind::Internal, error.to_string()))
    }

    /// Opens the log and the snapshots, and starts the node. If the process was this node before, it first asks other
    /// nodes whether it still may be (see `resume`). Otherwise it saves `map`, unless that is empty.
    pub(super) async fn run(
        self: &Arc<Self>,
        cluster_id: String,
        id: NodeId,
        map: Map,
        mut resumed: Option<Resumed<'_>>,
    ) -> Result<Arc<Node>, StartError> {
        self.changes.follow(&map);
        if map.version() > 0 {
            self.security.set_requires_tls(map.requires_tls());
        }
        self.names.learn(id, &self.config.name);
        let clock = clock(self.control.as_ref());
        let read = resumed.as_mut().and_then(|resumed| resumed.log.take());
        let (raft::Storage { engine: log, snapshots }, progress) = meridian_env::blocking(|| self.open_storage(read))?;
        let (syncs, log_end) = progress.clone().unzip();
        self.found_log_frames.store(log_end.as_ref().map_or(0, |end| end.get().next_frame), Ordering::Release);
        let transport = self.transport(&cluster_id, id);
        let endpoint = Endpoint::new(id, transport.clone());
        let damaged = |source| StartError::Log { path: self.config.data.display().to_string(), source };
        let recovered = log.recover().map_err(damaged)?;
        let raft = RaftHub::new(Arc::clone(&endpoint), log, snapshots, Arc::clone(&clock), self.raft_config())
            .map_err(|error| damaged(io::Error::other(error)))?;
        let map = match resumed {
            Some(Resumed { identity, .. }) => {
                self.ask_to_resume(identity, map, &raft, &recovered).await.map_err(StartError::Refused)?
            }
            // Only now, because a node that has a map and no log does not start again.
            None if map.version() > 0 => self.save_map(&map).map(|()| map).map_err(damaged)?,
            None => map,
        };
        let owners = log_end.and_then(|end| self.begin_owning(&self.forming.me, end));
        let down_after = Duration::from_millis(self.config.down_after_ms);
        let split_bytes = self.config.split_bytes;
        let merge_after = Duration::from_millis(self.config.merge_after_ms);
        let parts = Parts {
            clock,
            endpoint,
            raft,
            recovered,
            map,
            save_map: self.map_saver(),
            budgets: self.budgets,
            planner: PlannerSettings { down_after, split_bytes, merge_after },
            scale: node::Scale::default(),
            verify: self.config.verify,
            start: node::Start { cores: cores() as usize, scanned_bytes: self.scan.done_bytes() },
            disk: progress.zip(self.data.as_ref()).map(|(progress, data)| self.disk(progress, data)),
        };
        let node = Node::start(parts);
        node.set_label(&self.config.name, releases::OWN_RELEASE);
        let responder = Responder::start(Arc::clone(&node), Arc::clone(&self.limits), self.deadline_default);
        responder.etcd().describe(&self.config.name, self.etcd_urls());
        responder.etcd().set_rate(self.etcd_rate());
        let running = self.start_tasks(cluster_id, responder, transport);
        self.running.store(Some(Arc::new(Running { syncs, owners, ..running })));
        env::spawn(Arc::clone(self).raise_old_level(Arc::clone(&node)));
        Ok(node)
    }

    /// Starts the tasks that follow a node which has just started.
    pub(super) fn start_tasks(
        &self,
        cluster_id: String,
        responder: Responder,
        transport: Arc<TcpTransport>,
    ) -> Running {
        let node = responder.node();
        env::spawn(Arc::clone(&self.changes).follow_maps(Arc::clone(node.routing())));
        let catch_up = CatchUp::new(node::voters_here(node));
        env::spawn(Arc::clone(&catch_up).run(Arc::clone(node)));

        let names = Arc::clone(&self.names);
        let releases = Arc::clone(&self.releases);
        let frames = FrameServer::new(cluster_id.clone(), node.id(), Arc::clone(node.endpoint()) as _, transport);
        let frames = frames.with_known_starts(Arc::clone(&self.starts)).on_hello(move |node, hello| {
            names.learn(node, &hello.name);
            releases.learn(node, &hello.release);
        });

        self.is_member.store(true, Ordering::Release);
        Running { cluster_id, responder, frames, catch_up, syncs: None, owners: None }
    }

    /// This start, as other nodes get to know it.
    pub(super) fn told_start(&self) -> Option<Start> {
        Some(Start { log_next_frame: self.found_log_frames.load(Ordering::Acquire), ..self.start.clone()? })
    }

    pub(super) fn transport(&self, cluster_id: &str, id: NodeId) -> Arc<TcpTransport> {
        let start = self.told_start().unwrap_or_else(|| Start::unnumbered(env::random_u64()));
        let dial = self.config.dial.clone();
        let security = Arc::clone(&self.security);
        let transport = TcpTransport::with_start(cluster_id.to_owned(), id, dial, start, security);
        transport.set_name(&self.config.name);
        transport.set_own_address(&self.advertised);
        transport
    }

    fn map_saver(self: &Arc<Self>) -> node::SaveMap {
        let weak = Arc::downgrade(self);
        Box::new(move |map| {
            let process = weak.upgrade().ok_or_else(|| io::Error::other("the server is gone"));
            Box::pin(async move { tokio::task::spawn_blocking(move || process?.save_map(&map)).await? })
        })
    }

    fn etcd_rate(&self) -> u64 {
        self.config.etcd_store_requests_per_s.unwrap_or_else(|| (cores() * ETCD_REQUESTS_PER_CORE_S).ceil() as u64)
    }

    /// The addresses at which clients reach etcd's API on this node, by their stores. Of two ports for one store, the first counts.
    pub(crate) fn etcd_urls(&self) -> std::collections::BTreeMap<Option<String>, String> {
        let scheme = if self.security.certificates().is_some() { "https" } else { "http" };
        let url = |index: usize, address: std::net::SocketAddr| {
            let has_same_host = address.ip().is_unspecified() || address.ip() == self.config.listen.ip();
            let base = match &self.config.etcd_advertise {
                Some(url) if index == 0 => return url.clone(),
                Some(url) => url.clone(),
                None if has_same_host => format!("{scheme}://{}", self.advertised),
                None => format!("{scheme}://{address}"),
            };
            format!("{}:{}", base.rsplit_once(':').map_or(&*base, |(host, _)| host), address.port())
        };
        let ports = self.config.etcd_listen.iter().enumerate().rev();
        ports.map(|(index, port)| (port.store.clone(), url(index, port.address))).collect()
    }

    fn raft_config(&self) -> RaftConfig {
        let timings = &self.config.raft;
        RaftConfig {
            heartbeat_ms: timings.heartbeat_ms,
            election_ms: timings.election_min_ms..timings.election_max_ms,
            sleep_after_ms: timings.sleep_after_ms,
            snapshot_bytes: timings.snapshot_bytes,
            // Without a data directory the log is in memory, and has no budget of its own.
            log_node_bytes: if self.config.storage == Storage::Disk { timings.log_node_bytes } else { 0 },
            log_keep_bytes: timings.log_keep_bytes,
            log_bytes_max: timings.log_bytes_max,
            snapshot_bytes_per_s: timings.snapshot_bytes_per_s,
            ..RaftConfig::default()
        }
    }

    /// The name of a node, or an empty text.
    pub(crate) fn name_of(&self, here: &Node, id: NodeId) -> String {
        here.label_of(id).filter(|_| id != here.id()).map_or_else(|| self.names.of(id.0), |label| label.name)
    }

    /// The release of a node, or an empty text.
    pub(crate) fn release_of(&self, here: &Node, id: NodeId) -> String {
        if id == here.id() {
            return releases::OWN_RELEASE.to_owned();
        }
        here.label_of(id).map_or_else(|| self.releases.of(id), |label| label.release)
    }

    pub(super) fn save_map(&self, map: &Map) -> io::Result<()> {
        let Some(data) = &self.data else { return Ok(()) };
        meridian_env::blocking(|| data.save_map(&map.encode())).map_err(io::Error::other)
    }

    /// Saves the latest starts of other nodes whenever they change.
    pub(super) async fn keep_starts(self: Arc<Self>) {
        loop {
            self.starts.changed().await;
            let process = Arc::clone(&self);
            let save =
                move || process.data.as_ref().map_or(Ok(()), |data| data.save_starts_seen(&process.starts.latest()));
            if let Ok(Err(error)) = tokio::task::spawn_blocking(save).await {
                tracing::warn!(%error, "the record of other nodes' starts could not be saved");
            }
        }
    }

    fn open_storage(&self, read: Option<UnopenedLog>) -> Result<(raft::Storage, Option<LogProgress>), StartError> {
        let Some(data) = &self.data else {
            let (engine, snapshots) = (Arc::new(MemoryLog::immediate()), Arc::new(MemorySnapshots::default()));
            return Ok((raft::Storage { engine, snapshots }, None));
        };
        let opened = open_storage(data, self.control.clone(), read);
        // A new node opens them only when it joins, long after its start.
        let (storage, progress) = opened.map_err(|error| error.with_writable_folders(&self.config))?;
        Ok((storage, Some(progress)))
    }

    fn disk(&self, (syncs, log_end): LogProgress, data: &DataDir) -> node::Disk {
        node::Disk {
            syncs,
            log_end,
            starts: Arc::clone(&self.starts),
            folders: data.folders().clone(),
            inventory: Arc::clone(data.inventory()),
            small_files: Arc::clone(data.small_files()),
            bytes_max: self.config.budgets.disk_bytes_max,
            control: self.control.clone(),
        }
    }
}
