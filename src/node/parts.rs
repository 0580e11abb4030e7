//! [`Node`]: the parts that a node consists of, and access to them.
//!
//! Each part has a type and state of its own, and knows only the parts that it needs. Work that takes several parts
//! together is done by the other modules of this folder, whose functions and tasks receive a [`Node`].

use super::{
    clock::{
        ahead::VersionsAhead,
        time::{CLOCK_POLL, NodeTime},
    },
    driver_client::DriverClient,
    drops::Drops,
    elections::Elections,
    identity::Folder,
    limits::full::Full,
    limits::{
        admission::{Admission, Budgets},
        quotas::Quotas,
        request_budget::RequestBudget,
        response_budget::ResponseBudget,
    },
    loading::{Loading, Start},
    machines::{DriverMachine, NewChildren},
    partition::{
        Partition, PartitionContext, failing_reads::FailingReads, proposer::Proposer, traffic::ReplicaFigures,
    },
    peers::{board::Board, conditions::Conditions, liveness::Liveness, messages::Label},
    pressure::{Served, Shortages},
    replicas::Replicas,
    saved_map::{SaveMap, SavedMap},
    soft_state::{PlannerSettings, SoftState},
};
use crate::clock::floors::Floors;
use crate::{
    config::VerifySettings,
    damage::{Damage, doubts::Doubts},
    identity::small_files::SmallFiles,
};
use meridian_base::{
    error::Hint,
    feature::{ClusterLevel, Level},
    key::{NodeId, PartitionId, ReplicaId, Version},
};
use meridian_client::routing::Routing;
use meridian_env::Clock;
use meridian_faults::Control;
use meridian_log::Recovered;
use meridian_log::{
    inventory::Inventory,
    segments::{SyncTimes, SyncedEnd},
};
use meridian_placement::{Map, diagnosis::Progress, ring::SMALL_CLUSTER_MAX};
use meridian_raft::{Group, RaftHub};
use meridian_transport::endpoint::Endpoint;
use meridian_transport::starts::KnownStarts;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, Semaphore},
    time::Instant,
};

/// Most nodes that get the whole map from this one at the same time.
const MAPS_PASSED_ON_MAX: usize = 2;
/// Longest wait for the check of the clock, for a request that can do without it.
const CLOCK_CHECK_MAX: Duration = Duration::from_secs(1);

/// The sizes from which on a cluster needs other ways than a small one. Tests lower them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Scale {
    /// Up to this many nodes, each pings all others.
    pub all_ping_all_max: usize,
    /// In a larger cluster, a node's [partners](Map::partners_of) include this many nodes on each side of its id.
    pub neighbours: usize,
    /// A map with no more nodes and partitions than this is saved after every change.
    pub small_map_max: usize,
}

impl Default for Scale {
    fn default() -> Self {
        Self { all_ping_all_max: SMALL_CLUSTER_MAX, neighbours: 2, small_map_max: 128 }
    }
}

/// What a node needs to start. Tests hand in a simulated clock, network and disk.
pub struct Parts {
    /// Reads the time.
    pub clock: Arc<dyn Clock>,
    /// Sends and receives messages.
    pub endpoint: Arc<Endpoint>,
    /// The log, the snapshots and the settings of Raft.
    pub raft: Arc<RaftHub>,
    /// What the log contained at start.
    pub recovered: BTreeMap<(PartitionId, ReplicaId), Recovered>,
    /// The map that was saved last, or that the node received when it joined. Empty when a founder starts for the first
    /// time.
    pub map: Map,
    /// Saves later maps.
    pub save_map: SaveMap,
    /// How much the node accepts and stores.
    pub budgets: Budgets,
    /// Used while this node leads the placement driver.
    pub planner: PlannerSettings,
    /// When the cluster counts as large.
    pub scale: Scale,
    /// The disk that the node watches. `None`: it stores everything in memory.
    pub disk: Option<Disk>,
    /// How it opens its replicas.
    pub start: Start,
    /// How it checks its data.
    pub verify: VerifySettings,
}

/// One node.
pub struct Node {
    pub(super) clock: Arc<dyn Clock>,
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) routing: Arc<Routing>,
    pub(super) liveness: Liveness,
    pub(super) admission: Arc<Admission>,
    /// The condition of this node and of the others.
    pub(super) conditions: Arc<Conditions>,
    pub(super) quotas: Quotas,
    pub(super) replicas: Arc<Replicas>,
    pub(super) loading: Loading,
    pub(super) damage: Arc<Damage>,
    pub(super) saved_map: SavedMap,
    pub(super) drops: Arc<Drops>,
    /// Limits the whole maps that this node sends to nodes that lag.
    pub(super) maps_passed_on: Semaphore,
    /// The latest round of [`crate::confirm_map`]. It is locked during the next one.
    pub(super) map_confirmation: tokio::sync::Mutex<Option<MapConfirmation>>,
    pub(super) scale: Scale,
    pub(super) is_large: AtomicBool,
    /// The news for other nodes, while this one is in the placement driver of a large cluster.
    pub(super) board: Mutex<Option<Board>>,
    pub(super) label: Mutex<Label>,
    /// Leases that have ended since the last ping, in a large cluster.
    pub(super) ended_leases: Mutex<Vec<u64>>,
    pub(super) served: Mutex<Served>,
    pub(super) shortages: Mutex<Shortages>,
    pub(super) elections: Mutex<Elections>,
    pub(super) failing_reads: Mutex<FailingReads>,
    /// The groups whose replicas here make no progress.
    pub(super) stuck: Mutex<Vec<PartitionId>>,
    pub(super) planner: PlannerSettings,
    /// What this node has measured of its replicas.
    pub(super) figures: Mutex<BTreeMap<PartitionId, ReplicaFigures>>,
    /// Used while this node leads the placement driver.
    pub(super) soft_state: Mutex<SoftState>,
    /// Wakes [`super::follow_map`]: there is a new map, a split has created a new partition, or a replica has stopped.
    pub(super) follow_map: Arc<Notify>,
    /// Wakes [`super::reconcile`]: a group that this node leads may differ from the map.
    pub(super) reconcile: Arc<Notify>,
    /// Wakes [`super::leadership::hand_over`]: this node leads a group that it should not lead.
    pub(super) hand_overs: Arc<Notify>,
    /// Wakes [`super::upkeep::heartbeat`] before its time.
    pub(super) ping_now: Arc<Notify>,
    /// The node is about to stop, and hands over every leadership that it has or gets.
    pub(super) handing_over: AtomicBool,
    pub(super) stopping: AtomicBool,
    pub(super) time: Arc<NodeTime>,
    driver: Arc<DriverClient>,
    pub(super) disk: Option<Disk>,
    pub(super) floors: Arc<Floors>,
}

/// When a node has asked whether its map is current, and with which result.
type MapConfirmation = (std::ops::Range<Instant>, Result<(), meridian_base::error::Error>);

impl Node {
    /// Puts the parts together. Starts only the proposer: see [`Node::start`].
    pub(super) fn assemble(parts: Parts) -> Self {
        let Parts { clock, endpoint, raft, recovered, map, save_map, budgets, planner, scale, disk, .. } = parts;
        let (follow_map, reconcile) = <(Arc<Notify>, Arc<Notify>)>::default();
        let liveness = Liveness::new(Arc::clone(&endpoint));
        let quotas = Quotas::default();
        quotas.follow(&map);
        let routing = Arc::new(Routing::of(map));
        let saved_map = SavedMap::new(routing.map(), save_map, scale.small_map_max);
        let conditions = Arc::new(Conditions::new(Arc::clone(&liveness.hearsay)));
        let time = NodeTime::new(Arc::clone(&clock), VersionsAhead::load(&*raft.storage.engine));
        let doubts = Doubts::load(&*raft.storage.engine);
        let admission = Admission::new(budgets);
        let floors = Floors::start(&endpoint, &routing, &liveness, &time, &raft.storage.engine);
        let context = PartitionContext {
            floors: Arc::clone(&floors),
            time: Arc::clone(&time),
            liveness: liveness.clone(),
            admission: Arc::clone(&admission),
            proposer: Proposer::start(),
        };
        let new_children = NewChildren::new(Arc::clone(&follow_map), Arc::clone(&reconcile));
        let replicas = Arc::new(Replicas::new(raft, recovered, new_children, context));
        let driver = DriverClient::new(&endpoint, &routing, &liveness, &replicas);
        Self {
            clock,
            endpoint,
            routing,
            liveness,
            admission,
            conditions,
            quotas,
            replicas,
            loading: Loading::new(parts.start),
            damage: Arc::new(Damage { settings: parts.verify, doubts, ..Damage::default() }),
            saved_map,
            drops: Arc::default(),
            map_confirmation: None.into(),
            maps_passed_on: Semaphore::new(MAPS_PASSED_ON_MAX),
            scale,
            is_large: AtomicBool::new(false),
            board: Mutex::default(),
            label: Mutex::new(Label { highest_level: Level::LATEST.number(), ..Label::default() }),
            ended_leases: Mutex::default(),
            served: Mutex::default(),
            shortages: Mutex::default(),
            elections: Mutex::default(),
            failing_reads: Mutex::default(),
            stuck: Mutex::default(),
            planner,
            figures: Mutex::default(),
            soft_state: Mutex::new(SoftState::new(&planner)),
            follow_map,
            reconcile,
            hand_overs: Arc::default(),
            ping_now: Arc::default(),
            handing_over: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            time,
            floors,
            driver: Arc::new(driver),
            disk,
        }
    }

    /// This node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.endpoint.me()
    }

    /// The map and the leaders of the partitions, as far as this node knows.
    #[must_use]
    pub const fn routing(&self) -> &Arc<Routing> {
        &self.routing
    }

    /// Which nodes this one is in contact with.
    #[must_use]
    pub const fn liveness(&self) -> &Liveness {
        &self.liveness
    }

    /// Whether the cluster is so large that nodes ping only their partners.
    #[must_use]
    pub fn is_large(&self) -> bool {
        self.is_large.load(Ordering::Acquire)
    }

    /// Whether this node knows of most others only by news from the placement driver.
    pub(super) fn needs_news(&self) -> bool {
        self.is_large() && !self.routing.look().is_in_driver(self.id())
    }

    /// The nodes that get the pings and the notices of this one.
    pub(crate) fn listeners(&self, map: &Map) -> Vec<NodeId> {
        if self.is_large() {
            return self.liveness.listeners().into_keys().collect();
        }
        let others = map.nodes().values().filter(|other| other.id != self.id() && self.liveness.listens(other));
        others.map(|other| other.id).collect()
    }

    /// Which file this node has lost, if any. It then behaves as if its disk hung, but keeps running.
    #[must_use]
    pub fn lost_files(&self) -> Option<&str> {
        self.disk.as_ref()?.inventory.loss()
    }

    /// Takes the report of another node that reads its log. `process` differs for each of its starts.
    pub fn note_start(&self, from: NodeId, process: u64, progress: Progress) {
        self.conditions.starts.receive(from, process, progress);
    }

    /// Says which replicas have not caught up since the start, and how many entries each lacks as far as that is known.
    pub fn set_catching_up(&self, lacking: BTreeMap<PartitionId, u64>) {
        let is_done = lacking.is_empty();
        let before = std::mem::replace(&mut *self.loading.catching_up.lock(), lacking);
        if is_done && !before.is_empty() {
            self.ping_now.notify_one();
        }
    }

    /// Whether stored replicas have yet to be opened. Their rows are not counted then.
    #[must_use]
    pub fn is_opening(&self) -> bool {
        !self.loading.opening.lock().is_done()
    }

    /// How often this node has found damage since its start, counting the partitions whose replicas differ now.
    #[must_use]
    pub fn damage_found(&self) -> u64 {
        let differing = self.damage.differences.lock().len() as u64;
        differing + self.damage.incidents.lock().found()
    }

    /// What is full on this node.
    pub(super) fn full(&self) -> Option<Full> {
        if self.admission.is_disk_full() {
            Some(Full::Disk)
        } else {
            self.admission.memory.stops_others().then_some(Full::Memory)
        }
    }

    /// Sets the name and the release of this node, for the news.
    pub fn set_label(&self, name: &str, release: &str) {
        let mut label = self.label.lock();
        (label.name, label.release) = (name.to_owned(), release.to_owned());
    }

    /// What the placement driver of a large cluster has told of a node.
    #[must_use]
    pub fn label_of(&self, node: NodeId) -> Option<Label> {
        self.liveness.hearsay.label(node)
    }

    /// The log and the snapshots of its replicas.
    #[must_use]
    pub fn storage(&self) -> &meridian_raft::Storage {
        &self.replicas.raft.storage
    }

    /// Sends and receives messages.
    #[must_use]
    pub const fn endpoint(&self) -> &Arc<Endpoint> {
        &self.endpoint
    }

    /// The feature level of the cluster, as far as this node knows.
    #[must_use]
    pub fn feature_level(&self) -> &ClusterLevel {
        self.endpoint.feature_level()
    }

    /// Reads the time.
    #[must_use]
    pub const fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    /// Sends commands to the placement driver.
    #[must_use]
    pub const fn driver(&self) -> &Arc<DriverClient> {
        &self.driver
    }

    /// This node's replica of the placement driver, if it has one.
    #[must_use]
    pub fn driver_group(&self) -> Option<Group<DriverMachine>> {
        self.replicas.driver()
    }

    /// The partition with this id, if this node has a replica of it whose rows are not known to be wrong.
    #[must_use]
    pub fn partition(&self, id: PartitionId) -> Option<Arc<Partition>> {
        self.replicas.partition(id).filter(|here| !here.group().has_wrong_state())
    }

    /// Whether the replica here leaves the requests of its partition to others: it may be wrong, or the disk is full or hangs.
    #[inline]
    #[must_use]
    pub fn is_left_behind(&self, partition: &Partition) -> bool {
        self.may_be_wrong(partition)
            || partition.is_left_behind()
            || self.liveness.disk_hung_for().is_some() && self.works_elsewhere(partition)
    }

    /// Whether the replica here has differed from another one, and has not agreed with a majority since.
    #[inline]
    #[must_use]
    pub fn may_be_wrong(&self, partition: &Partition) -> bool {
        self.damage.doubts.has(|| (partition.id, partition.group().replica().id))
    }

    fn works_elsewhere(&self, partition: &Partition) -> bool {
        let voters = partition.group().status().voters;
        let works = |node: NodeId| node != self.id() && self.liveness.is_alive(node) && !self.conditions.is_hung(node);
        !partition.group().is_leader() && voters.iter().filter(|voter| works(voter.node)).count() > voters.len() / 2
    }

    /// Every partition of which this node has a replica.
    #[must_use]
    pub fn partitions(&self) -> Vec<Arc<Partition>> {
        self.replicas.partitions()
    }

    /// The last log index that a replica has acknowledged to this node. The replica's log cannot be shorter, unless its
    /// disk has lost something or it has followed a leader of a later term, which may truncate it.
    ///
    /// `term` is the latest term that the replica knows. `None` unless this node leads the group, in that term or a
    /// later one.
    #[must_use]
    pub fn acknowledged(&self, id: PartitionId, replica: ReplicaId, term: u64) -> Option<u64> {
        self.replicas.acknowledged(id, replica, term)
    }

    /// A new hybrid logical time. It may go into the log of a partition only if [`Partition::may_stamp`].
    #[must_use]
    pub fn stamp(&self) -> Version {
        self.time.stamp()
    }

    /// Notes a version that a client has seen. Its later writes get higher versions: by their stamps, or by
    /// [`Self::seen_ahead`].
    pub fn see(&self, version: Version) {
        if version > self.time.hlc.seen() {
            self.time.hlc.see(version, self.now_ms());
        }
    }

    /// The highest version that a client of this node has seen, for the leaders to which it passes writes on.
    #[must_use]
    pub fn seen(&self) -> Version {
        self.time.hlc.seen()
    }

    /// A time that must be closed before the next write of a client, because a client has seen it and the clock has not.
    #[must_use]
    pub fn seen_ahead(&self) -> Option<Version> {
        self.time.hlc.seen_ahead()
    }

    /// The time of this node in milliseconds since 1970. Unlike the wall clock, it never jumps (`node::time`).
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.time.now_ms()
    }

    /// Whether this node has heard enough other clocks since its start to rule out that only its own is wrong.
    #[must_use]
    pub fn is_clock_checked(&self) -> bool {
        self.time.is_checked()
    }

    /// Waits until [`is_clock_checked`](Self::is_clock_checked), for a second and half of the time to the deadline at
    /// most. For requests that tell the time, and must also work on a node that reaches no other.
    pub async fn wait_for_clock_check(&self, deadline: Instant) {
        let now = Instant::now();
        let until = now + CLOCK_CHECK_MAX.min(deadline.saturating_duration_since(now) / 2);
        while !self.is_clock_checked() && Instant::now() < until {
            tokio::time::sleep(CLOCK_POLL).await;
        }
    }

    /// Whether stamps of this node may decide how long rows live: see `node::time`.
    #[must_use]
    pub fn is_clock_compared(&self) -> bool {
        self.time.is_compared()
    }

    /// Waits until [`is_clock_compared`](Self::is_clock_compared), or until the deadline.
    pub async fn wait_for_clock(&self, deadline: Instant) {
        while !self.is_clock_compared() && Instant::now() < deadline {
            tokio::time::sleep(CLOCK_POLL).await;
        }
    }

    /// What this node knows about the leader of a partition, for a client that asked the wrong node.
    #[must_use]
    pub fn hint(&self, partition: PartitionId) -> Hint {
        let leader = self.routing.leader(partition);
        Hint {
            partition,
            leader: leader.map(|leader| leader.node),
            term: leader.map_or(0, |leader| leader.term),
            map_version: self.routing.map().version(),
        }
    }

    /// The replicas of this node, with the requests to them since the last call. Measured every two seconds.
    #[must_use]
    pub fn take_figures(&self) -> BTreeMap<PartitionId, ReplicaFigures> {
        std::mem::take(&mut *self.figures.lock())
    }

    /// The budgets of this node, each with its name in the metrics, the part that is used, and its limit (0: none).
    #[must_use]
    pub fn budgets(&self) -> [(&'static str, u64, u64); 6] {
        self.admission.used()
    }

    /// Limits what keyspaces and users may use.
    #[inline]
    #[must_use]
    pub const fn quotas(&self) -> &Quotas {
        &self.quotas
    }

    /// Limits the memory of requests that have not arrived completely.
    #[must_use]
    pub fn request_budget(&self) -> &Arc<RequestBudget> {
        &self.admission.requests
    }

    /// Limits the memory of answers that clients have not read yet.
    #[must_use]
    pub fn response_budget(&self) -> &Arc<ResponseBudget> {
        self.admission.response_budget()
    }

    /// Waits until the map has at least this version.
    pub async fn map_at_least(&self, version: u64) {
        if let Some(below) = version.checked_sub(1) {
            self.routing.newer_than(below).await;
        }
    }

    /// Whether the node is about to stop, and hands over its leaderships.
    #[must_use]
    pub fn hands_over(&self) -> bool {
        self.handing_over.load(Ordering::Acquire)
    }

    /// Whether the node is stopping or has stopped.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("id", &self.id()).finish_non_exhaustive()
    }
}

/// The disk of a node.
#[derive(Clone, Debug)]
pub struct Disk {
    /// How long the log waits for it.
    pub syncs: Arc<SyncTimes>,
    /// How far the log reaches on it. Pings tell that, so that other nodes recognize an old copy.
    pub log_end: SyncedEnd,
    /// Gets what other nodes tell of their logs.
    pub starts: Arc<KnownStarts>,
    /// See [`DataDir::folders`](crate::identity::DataDir::folders).
    pub folders: [Folder; 3],
    /// The files that the node needs.
    pub inventory: Arc<Inventory>,
    /// The content of those that are small.
    pub small_files: Arc<SmallFiles>,
    /// The setting `disk.bytes_max`.
    pub bytes_max: Option<u64>,
    /// Lets a drill pretend that it is full.
    pub control: Option<Arc<Control>>,
}
