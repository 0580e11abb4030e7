//! The simulated world: machines with disks and clocks, the nodes that run on them, and the network.
//!
//! A machine outlives its node. When a node crashes, its tasks end, and the disk loses the data that was not synced.
//! The next start of the node reads what is left on the disk. The time between a start and a crash is called a *life*.

use crate::{
    faults::{
        Way,
        absences::Withheld,
        addresses::{self, Addresses, Book, Learning},
        clock::{FakeClock, WALL_BEGAN_MS},
        parts::Files,
        points::Points,
        timings::{self, Timing},
    },
    gateways::Pipelines,
    plan::{NodeClock, Sizing, stream, usual_down_after_ms},
    trace::{Tap, Trace, Traffic},
};
use meridian_base::{
    feature::Level,
    key::{DRIVER, KeyKind, KeyspaceId, Layout, NodeId, PartitionId, Span},
};
use meridian_env::{Clock, Scope, VirtualTime, spawn};
use meridian_log::{
    LogEngine as _, NodeMeta as _,
    memory::{Lose, MemoryLog, SyncTime},
    snapshots::MemorySnapshots,
};
use meridian_node::{
    Budgets, Node, Parts, PlannerSettings, SaveMap, Scale,
    config::VerifySettings,
    config::{Limits, NodeConfig},
};
use meridian_placement::{Command, CreateKeyspace, Map, RegisterNode, Reply, SplitPoints};
use meridian_raft::{RaftConfig, RaftHub};
use meridian_service::responder::Responder;
use meridian_transport::{
    endpoint::Endpoint,
    memory::{MemoryNetwork, Shape},
};
use rand::{RngExt as _, rngs::StdRng};
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    future::Future,
    io,
    sync::{Arc, Mutex, Once},
    time::Duration,
};
use tokio::{
    task::AbortHandle,
    time::{Instant, sleep},
};

/// Everything that must happen has to happen within this virtual time.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// Each map of the first nodes is noted.
const FOLLOWED_NODES: u64 = 5;
/// Deadline of a request to join.
const JOIN_DEADLINE: Duration = Duration::from_secs(5);
const CLUSTER: &str = "sim";

/// Settings of a world.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) raft: RaftConfig,
    /// See [`timings::config`].
    pub(crate) timings: Vec<Timing>,
    pub(crate) replicas: u32,
    pub(crate) links: Shape,
    pub(crate) disks: SyncTime,
    /// The clocks of node 1, 2, and so on.
    pub(crate) clocks: Vec<NodeClock>,
    /// After this silence, the replicas of a node are replaced.
    pub(crate) down_after: Duration,
    /// When the cluster splits and merges partitions by itself, if it does.
    pub(crate) sizing: Option<Sizing>,
    pub(crate) scale: Scale,
    pub(crate) verify: VerifySettings,
    /// Node n is in the zone n % `zones`. 0: nodes have no zones.
    pub(crate) zones: u64,
    /// Whether each node runs the real server, through which clients reach it.
    pub(crate) servers: bool,
    pub(crate) budgets: Budgets,
    pub(crate) feature_level: Level,
    pub(crate) keep_trace: bool,
}

impl Default for Settings {
    fn default() -> Self {
        let links =
            Shape { delay_min: Duration::from_micros(100), delay_max: Duration::from_millis(2), ..Shape::default() };
        Self {
            raft: RaftConfig::default(),
            timings: Vec::new(),
            replicas: 3,
            links,
            disks: SyncTime::default(),
            clocks: Vec::new(),
            down_after: Duration::from_millis(usual_down_after_ms()),
            sizing: None,
            scale: Scale::default(),
            verify: VerifySettings::default(),
            zones: 0,
            servers: false,
            budgets: Budgets::default(),
            feature_level: Level::LATEST,
            keep_trace: false,
        }
    }
}

impl Settings {
    fn planner(&self) -> PlannerSettings {
        let merge_after_ms =
            self.sizing.map_or_else(|| NodeConfig::default().merge_after_ms, |sizing| sizing.merge_after_ms);
        PlannerSettings {
            down_after: self.down_after,
            split_bytes: self.sizing.map(|sizing| sizing.split_bytes),
            merge_after: Duration::from_millis(merge_after_ms),
        }
    }
}

/// A machine, and the node that runs on it.
struct Machine {
    files: Files,
    /// A copy of the files from before the latest start.
    files_before_start: Option<Files>,
    clock: Arc<FakeClock>,
    /// How long syncs take.
    pace: SyncTime,
    /// How many times the node was started.
    lives: u64,
    /// The running node, if it runs.
    life: Option<Life>,
    /// Whether the node's tasks are being ended.
    crashing: bool,
    traffic: Arc<Mutex<Traffic>>,
    /// The map on its disk.
    saved_map: Arc<Mutex<Arc<Map>>>,
    /// Whether the node never comes back.
    lost: bool,
}

impl Machine {
    fn new(n: u64, settings: &Settings, clock: FakeClock) -> Self {
        Self {
            files: Files::new(n, MemorySnapshots::simulated(settings.disks.slow_max)),
            files_before_start: None,
            clock: Arc::new(clock),
            pace: settings.disks,
            lives: 0,
            life: None,
            crashing: false,
            traffic: Arc::default(),
            saved_map: Arc::default(),
            lost: false,
        }
    }

    fn check_files(&mut self, n: u64, map: &Map) -> io::Result<()> {
        let before = self.files.copy();
        self.files.begin_start(n, map)?;
        self.files_before_start = Some(before);
        Ok(())
    }

    fn map_saver(&self) -> SaveMap {
        let (disk, traffic, saved_map) =
            (Arc::clone(&self.files.log), Arc::clone(&self.traffic), Arc::clone(&self.saved_map));
        Box::new(move |map| {
            let bytes = map.encode();
            traffic.lock().unwrap().saved_bytes += bytes.len() as u64;
            let saved = disk.put_meta("map", bytes).map(|()| *saved_map.lock().unwrap() = map);
            Box::pin(std::future::ready(saved))
        })
    }
}

/// A running node.
#[derive(Clone)]
pub(crate) struct Life {
    pub(crate) scope: Arc<Scope>,
    pub(crate) node: Arc<Node>,
    pub(crate) responder: Responder,
    /// The task that syncs the disk.
    syncing: AbortHandle,
}

/// The simulated world. Clones share their state.
#[derive(Clone)]
pub(crate) struct World(Arc<Inner>);

struct Inner {
    network: MemoryNetwork,
    addresses: Arc<Addresses>,
    withheld: Arc<Withheld>,
    pipelines: Pipelines,
    points: Points,
    trace: Arc<Trace>,
    machines: Mutex<BTreeMap<u64, Machine>>,
    /// How often things have happened, by name.
    counts: Mutex<BTreeMap<String, u64>>,
    /// All spans that a partition has had in any map, also of partitions that no longer exist.
    owned: Mutex<BTreeMap<(KeyspaceId, PartitionId), Vec<Span>>>,
    rng: Mutex<StdRng>,
    seed: u64,
    settings: Settings,
}

thread_local! {
    /// The messages of panics on this thread. A thread runs one world at a time.
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    /// Whether panics on this thread are expected. They are noted, and not printed.
    static EXPECTED: Cell<bool> = const { Cell::new(false) };
}

/// Says whether the next panics on this thread are expected, because a bug is planted.
#[cfg(debug_assertions)]
pub(crate) fn expect_panics(expected: bool) {
    EXPECTED.set(expected);
}

/// Runs `run` in a new world. Any panic fails the test, also in a task, where the runtime would catch it.
pub(crate) fn simulate<T>(seed: u64, settings: Settings, run: impl AsyncFnOnce(World) -> T) -> T {
    let (outcome, panics) = simulate_noting_panics(seed, settings, run);
    assert!(panics.is_empty(), "seed {seed}: something panicked and the runtime caught it: {panics:?}");
    outcome
}

/// The same, but returns the messages of panics.
pub(crate) fn simulate_noting_panics<T>(
    seed: u64,
    settings: Settings,
    run: impl AsyncFnOnce(World) -> T,
) -> (T, Vec<String>) {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            let payload = info.payload();
            let text = payload.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no message");
            let at = info.location().map_or_else(String::new, |at| format!("\nat {at}"));
            PANICS.with_borrow_mut(|panics| panics.push(format!("{text}{at}")));
            if !EXPECTED.get() {
                before(info);
            }
        }));
        if let Ok(filter) = std::env::var("SIM_LOG") {
            let filter = tracing_subscriber::EnvFilter::new(filter);
            tracing_subscriber::fmt().with_env_filter(filter).without_time().with_test_writer().init();
        }
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    PANICS.take();
    let outcome = runtime.block_on(async {
        let _ports = settings.servers.then(VirtualTime::begin);
        let network = MemoryNetwork::new(seed);
        network.shape_all(settings.links);
        let world = World(Arc::new(Inner {
            network,
            trace: Trace::new(settings.keep_trace),
            machines: Mutex::default(),
            addresses: Arc::default(),
            withheld: Arc::default(),
            pipelines: Pipelines::default(),
            points: Points::default(),
            counts: Mutex::default(),
            owned: Mutex::default(),
            rng: Mutex::new(stream(seed, "world")),
            seed,
            settings,
        }));
        Scope::seeded(seed).run(run(world)).await
    });
    drop(runtime);
    (outcome, PANICS.take())
}

/// Crashes a node when its disk fails, as a real process ends itself.
async fn end_with_the_disk(world: World, n: u64, life: u64) {
    let why = world.disk(n).failed().await;
    if world.lives(n) == life && world.life(n).is_some() {
        world.note(format_args!("{} ends: {why}", NodeId(n)));
        world.count("ended-by-disk");
        world.crash(n, Lose::All).await;
    }
}

/// Notes the spans in each map of a node. A partition may be split off, answer calls, and be merged again within milliseconds.
async fn note_all_maps(world: World, node: Arc<Node>) {
    loop {
        let map = node.routing().map();
        world.note_owned(&map);
        node.routing().newer_than(map.version()).await;
    }
}

/// Waits in virtual time until `ready` succeeds.
pub(crate) async fn eventually(what: &str, mut ready: impl FnMut() -> Result<(), String>) {
    let deadline = Instant::now() + PATIENCE;
    while let Err(why) = ready() {
        assert!(Instant::now() < deadline, "did not happen in time: {what}: {why}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// The cores of a machine: 2, 3, 1, 2, and so on.
pub(crate) const fn cores(n: u64) -> usize {
    1 + n as usize % 3
}

fn sync(disk: &Arc<MemoryLog>, pace: SyncTime) -> AbortHandle {
    let disk = Arc::clone(disk);
    spawn(async move { disk.run(pace).await }).abort_handle()
}

impl World {
    /// Forms a cluster of the nodes 1 to `n`, and waits until nothing is left to do.
    pub(crate) async fn form(&self, n: u64) {
        self.found().await;
        for node in 2..=n {
            assert_eq!(self.join().await, node);
        }
        self.until_stable().await;
    }

    pub(crate) fn trace(&self) -> &Trace {
        &self.0.trace
    }

    pub(crate) fn note(&self, event: impl std::fmt::Display) {
        self.0.trace.note(event);
    }

    /// The correct wall time.
    pub(crate) fn wall_ms(&self) -> u64 {
        WALL_BEGAN_MS + self.0.trace.now().as_millis() as u64
    }

    /// A random number below `end`.
    pub(crate) fn draw(&self, end: u64) -> u64 {
        self.0.rng.lock().unwrap().random_range(0..end)
    }

    pub(crate) fn network(&self) -> &MemoryNetwork {
        &self.0.network
    }

    pub(crate) fn addresses(&self) -> &Addresses {
        &self.0.addresses
    }

    pub(crate) fn withheld(&self) -> &Withheld {
        &self.0.withheld
    }

    pub(crate) fn points(&self) -> &Points {
        &self.0.points
    }

    pub(crate) fn pipelines(&self) -> &Pipelines {
        &self.0.pipelines
    }

    pub(crate) fn process(&self, n: u64, previous: Option<NodeId>) -> RegisterNode {
        RegisterNode {
            cluster_id: CLUSTER.to_owned(),
            uuid: format!("00000000-0000-4000-8000-{n:012}"),
            address: self.addresses().of(n),
            zone: n.checked_rem(self.0.settings.zones).map(|zone| format!("z{zone}")).unwrap_or_default(),
            weight_milli: 1_000,
            previous,
            ephemeral: false,
        }
    }

    /// Starts node 1 and lets it form the cluster.
    pub(crate) async fn found(&self) {
        let founder = NodeId(1);
        let node = self.live(1, Map::default()).unwrap().node;
        let process = self.process(1, Some(founder));
        let deadline = Instant::now() + PATIENCE;
        let replicas = self.0.settings.replicas;
        let level = self.0.settings.feature_level;
        let founded =
            self.on(1, async move { node.found(CLUSTER.to_owned(), process, replicas, level, false, deadline).await });
        founded.await.unwrap();
    }

    /// Lets one more node join through any running node. Returns its number.
    pub(crate) async fn join(&self) -> u64 {
        let n = self.all().len() as u64 + 1;
        let deadline = Instant::now() + PATIENCE;
        let (id, map) = loop {
            let awake = self.awake();
            if let Some(via) = awake.get(self.draw(awake.len().max(1) as u64) as usize) {
                let (life, process) = (self.life(*via).unwrap(), self.process(n, None));
                let node = Arc::clone(&life.node);
                let admitted = life
                    .scope
                    .enter(|| spawn(async move { node.admit(process, Instant::now() + JOIN_DEADLINE).await }));
                match admitted.await {
                    Ok(Ok(admitted)) => break admitted,
                    Ok(Err(error)) => assert!(error.is_retryable() && Instant::now() < deadline, "{error:?}"),
                    Err(ended) => assert!(ended.is_cancelled(), "{ended}"),
                }
            }
            sleep(Duration::from_millis(100)).await;
        };
        assert_eq!(id, NodeId(n));
        assert!(map.node(id).is_some(), "the map has the new node");
        self.live(n, Map::clone(&map)).unwrap();
        n
    }

    /// Registers this many more nodes, and then starts them together.
    pub(crate) async fn join_at_once(&self, count: u64) {
        let (first, via) = (self.all().len() as u64 + 1, self.leader_of(DRIVER).unwrap());
        for n in first..first + count {
            self.drive(via, Command::RegisterNode(self.process(n, None))).await;
        }
        let map = self.node(via).driver_group().unwrap().read(|machine, _| machine.state().map().clone());
        (first..first + count).for_each(|n| drop(self.live(n, map.clone()).unwrap()));
    }

    /// The traffic of a node since the last call.
    pub(crate) fn take_traffic(&self, n: u64) -> Traffic {
        std::mem::take(&mut self.0.machines.lock().unwrap()[&n].traffic.lock().unwrap())
    }

    /// The map on the disk of a node.
    pub(crate) fn saved_map(&self, n: u64) -> Arc<Map> {
        Arc::clone(&self.0.machines.lock().unwrap()[&n].saved_map.lock().unwrap())
    }

    /// Starts a node with this map. Fails if the log on its disk is damaged.
    fn live(&self, n: u64, map: Map) -> io::Result<Life> {
        let id = NodeId(n);
        let settings = &self.0.settings;
        let mut machines = self.0.machines.lock().unwrap();
        let clock = settings.clocks.get(n as usize - 1).copied().unwrap_or_default();
        let new = || Machine::new(n, settings, FakeClock::new(Instant::now() - self.0.trace.now(), clock));
        let machine = machines.entry(n).or_insert_with(new);
        assert!(machine.life.is_none() && !machine.crashing, "node {n} runs already");
        machine.check_files(n, &map)?;
        let recovered = machine.files.log.recover()?;
        if let Err(full) = machine.files.log.put_meta("map", map.encode()) {
            // A real process would have ended itself now.
            machine.files.log.crash(Lose::All);
            return Err(full);
        }
        *machine.saved_map.lock().unwrap() = Arc::new(map.clone());
        machine.lives += 1;
        let scope = Scope::seeded(self.0.seed.wrapping_mul(1_000_000).wrapping_add(n * 1_000 + machine.lives));
        let life = scope.enter(|| {
            let port = self.0.network.port(id);
            let book = Arc::new(Book { believed: Addresses::default(), real: Arc::clone(&self.0.addresses) });
            let tap = Tap {
                from: id,
                book: Arc::clone(&book),
                port,
                withheld: Arc::clone(&self.0.withheld),
                trace: Arc::clone(&self.0.trace),
                traffic: Arc::clone(&machine.traffic),
            };
            let endpoint = Endpoint::new(id, Arc::new(tap));
            let syncing = sync(&machine.files.log, machine.pace);
            let snapshots = Arc::new(machine.files.snapshots.clone());
            let clock: Arc<dyn Clock> = Arc::clone(&machine.clock) as _;
            let engine = Arc::clone(&machine.files.log) as _;
            let config = timings::config(settings, n, machine.lives - 1);
            let raft = RaftHub::new(Arc::clone(&endpoint), engine, snapshots, Arc::clone(&clock), config).unwrap();
            let node = Node::start(Parts {
                clock,
                endpoint: Arc::clone(&endpoint),
                raft,
                recovered,
                map,
                save_map: machine.map_saver(),
                start: meridian_node::Start { cores: cores(n), scanned_bytes: 0 },
                scale: settings.scale,
                budgets: settings.budgets,
                planner: settings.planner(),
                disk: None,
                verify: settings.verify,
            });
            let responder = Responder::start(Arc::clone(&node), Arc::new(Limits::default()), Duration::from_secs(5));
            self.0.network.attach(id, Arc::new(Learning(endpoint, book)));
            // The maps of a large cluster take long to read, and the invariants sample them.
            if n <= FOLLOWED_NODES {
                spawn(note_all_maps(self.clone(), Arc::clone(&node)));
            }
            Life { scope: Arc::clone(&scope), node, responder, syncing }
        });
        if settings.servers {
            let address = self.addresses().of(n).parse().unwrap();
            meridian_server::simulated::serve(&scope, life.responder.clone(), CLUSTER, address).unwrap();
        }
        machine.life = Some(life.clone());
        addresses::announce(self, &life);
        spawn(end_with_the_disk(self.clone(), n, machine.lives));
        self.note(format_args!("{id} begins life {}", machine.lives));
        Ok(life)
    }

    /// Crashes a node. `lose` says what becomes of the data that was not synced.
    pub(crate) async fn crash(&self, n: u64, lose: Lose) {
        let (life, disk) = {
            let mut machines = self.0.machines.lock().unwrap();
            let machine = machines.get_mut(&n).unwrap();
            machine.crashing = true;
            (machine.life.take().unwrap_or_else(|| panic!("node {n} does not run")), Arc::clone(&machine.files.log))
        };
        self.note(format_args!("{} crashes: {lose:?}", NodeId(n)));
        if matches!(lose, Lose::All) {
            // When a process dies, the others see closed connections. After a loss of power they see nothing.
            self.0.network.close_connections_to(NodeId(n));
        }
        self.0.network.remove(NodeId(n));
        life.scope.abort_all();
        while life.scope.live_tasks() > 0 {
            tokio::task::yield_now().await;
            life.scope.abort_all();
        }
        life.node.endpoint().close();
        disk.crash(lose);
        // A start with a damaged log is a fault of its own, `Fault::BitRot`, after which the node is lost.
        disk.remove_bit_rot();
        self.0.machines.lock().unwrap().get_mut(&n).unwrap().crashing = false;
    }

    /// Waits until no crash of this node is under way.
    pub(crate) async fn crash_finished(&self, n: u64) {
        while self.0.machines.lock().unwrap()[&n].crashing {
            tokio::task::yield_now().await;
        }
    }

    /// Starts a crashed node again, with the data on its disk.
    pub(crate) fn restart(&self, n: u64) -> Life {
        self.try_restart(n).unwrap()
    }

    /// The same, for a disk that may be damaged.
    pub(crate) fn try_restart(&self, n: u64) -> io::Result<Life> {
        let kept = self.disk(n).get_meta("map").expect("it is kept before anything else");
        self.live(n, Map::decode(&kept).map_err(io::Error::other)?)
    }

    /// Makes the disk of a node faster or slower.
    pub(crate) fn set_pace(&self, n: u64, pace: SyncTime) {
        let mut machines = self.0.machines.lock().unwrap();
        let machine = machines.get_mut(&n).unwrap();
        machine.pace = pace;
        if let Some(life) = &mut machine.life {
            life.syncing.abort();
            life.syncing = life.scope.enter(|| sync(&machine.files.log, pace));
        }
    }

    /// Nodes that never come back.
    pub(crate) fn lost(&self) -> Vec<u64> {
        let machines = self.0.machines.lock().unwrap();
        machines.iter().filter(|(_, machine)| machine.lost).map(|(n, _)| *n).collect()
    }

    pub(crate) fn set_lost(&self, n: u64) {
        self.0.machines.lock().unwrap().get_mut(&n).unwrap().lost = true;
    }

    /// Stops a node for good.
    pub(crate) async fn retire(&self, n: u64) {
        self.set_lost(n);
        if self.life(n).is_some() {
            self.crash(n, Lose::All).await;
        }
        self.crash_finished(n).await;
    }

    /// The newest map of all running nodes. `None` if no node runs.
    pub(crate) fn map(&self) -> Option<Arc<Map>> {
        let maps = self.running().into_iter().map(|n| self.node(n).routing().map());
        maps.max_by_key(|map| map.version())
    }

    /// How many times a node was started.
    pub(crate) fn lives(&self, n: u64) -> u64 {
        self.0.machines.lock().unwrap()[&n].lives
    }

    /// Counts something that has happened.
    pub(crate) fn count(&self, what: &str) {
        *self.0.counts.lock().unwrap().entry(what.to_owned()).or_default() += 1;
    }

    /// Remembers the spans that partitions have in a map.
    pub(crate) fn note_owned(&self, map: &Map) {
        let mut owned = self.0.owned.lock().unwrap();
        for partition in map.partition_table().values() {
            let spans = owned.entry((partition.keyspace, partition.id)).or_default();
            if !spans.contains(&partition.span) {
                spans.push(partition.span.clone());
            }
        }
    }

    /// Whether a partition has had this position in any map.
    pub(crate) fn has_owned(&self, keyspace: KeyspaceId, partition: PartitionId, position: &[u8]) -> bool {
        let owned = self.0.owned.lock().unwrap();
        owned.get(&(keyspace, partition)).is_some_and(|spans| spans.iter().any(|span| span.contains(position)))
    }

    /// How often things have happened, by name.
    pub(crate) fn counts(&self) -> BTreeMap<String, u64> {
        self.0.counts.lock().unwrap().clone()
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.0.settings
    }

    pub(crate) fn files(&self, n: u64) -> Files {
        self.0.machines.lock().unwrap()[&n].files.clone()
    }

    pub(crate) fn files_before_start(&self, n: u64) -> Option<Files> {
        self.0.machines.lock().unwrap()[&n].files_before_start.clone()
    }

    /// Gives other files to a node that does not run.
    pub(crate) fn set_files(&self, n: u64, files: Files) {
        self.0.machines.lock().unwrap().get_mut(&n).unwrap().files = files;
    }

    pub(crate) fn disk(&self, n: u64) -> Arc<MemoryLog> {
        Arc::clone(&self.0.machines.lock().unwrap()[&n].files.log)
    }

    pub(crate) fn snapshots(&self, n: u64) -> MemorySnapshots {
        self.0.machines.lock().unwrap()[&n].files.snapshots.clone()
    }

    pub(crate) fn clock(&self, n: u64) -> Arc<FakeClock> {
        Arc::clone(&self.0.machines.lock().unwrap()[&n].clock)
    }

    /// `None` unless the node runs. A node that joins is in the map before it has a machine.
    pub(crate) fn life(&self, n: u64) -> Option<Life> {
        self.0.machines.lock().unwrap().get(&n)?.life.clone()
    }

    pub(crate) fn node(&self, n: u64) -> Arc<Node> {
        self.life(n).unwrap_or_else(|| panic!("node {n} does not run")).node
    }

    /// Runs `future` as part of a running node.
    pub(crate) fn on<F: Future>(&self, n: u64, future: F) -> impl Future<Output = F::Output> + use<F> {
        self.life(n).unwrap_or_else(|| panic!("node {n} does not run")).scope.run(future)
    }

    /// Every node that was ever started.
    pub(crate) fn all(&self) -> Vec<u64> {
        self.0.machines.lock().unwrap().keys().copied().collect()
    }

    /// Nodes that run.
    pub(crate) fn running(&self) -> Vec<u64> {
        let machines = self.0.machines.lock().unwrap();
        machines.iter().filter(|(_, machine)| machine.life.is_some()).map(|(n, _)| *n).collect()
    }

    /// Nodes that run and are not paused.
    pub(crate) fn awake(&self) -> Vec<u64> {
        let asleep = |n: &u64| self.life(*n).is_none_or(|life| life.scope.is_paused());
        self.all().into_iter().filter(|n| !asleep(n)).collect()
    }

    /// Disconnects a node from all others.
    pub(crate) fn isolate(&self, n: u64, way: Way) {
        self.note(format_args!("{} is disconnected: {way:?}", NodeId(n)));
        for other in self.all().into_iter().filter(|other| *other != n) {
            if way != Way::From {
                self.0.network.block(NodeId(other), NodeId(n));
            }
            if way != Way::To {
                self.0.network.block(NodeId(n), NodeId(other));
            }
        }
    }

    /// Heals all links. They lose no more messages, so that a run ends in a fixed time. Their delays stay.
    pub(crate) fn heal(&self) {
        self.note("healed");
        self.0.network.heal_all();
        self.0.network.shape_all(Shape { loss: 0.0, ..self.0.settings.links });
    }

    /// Sends a command to the placement driver through a node, and waits for the reply.
    pub(crate) async fn drive(&self, n: u64, command: Command) -> Reply {
        let node = self.node(n);
        self.on(n, async move { node.driver().execute(&command, Instant::now() + PATIENCE).await }).await.unwrap()
    }

    pub(crate) async fn create_keyspace(&self, n: u64, name: &str, layout: Layout, split_points: SplitPoints) {
        let (name, avoid) = (name.to_owned(), BTreeSet::new());
        let create = CreateKeyspace { name, kind: KeyKind::Bytes, layout, replicas: 0, split_points, avoid };
        let reply = self.drive(n, Command::CreateKeyspace(create)).await;
        assert!(matches!(reply, Reply::KeyspaceCreated { created: true, .. }), "{reply:?}");
    }

    /// The running node that believes to lead a partition.
    pub(crate) fn leader_of(&self, id: PartitionId) -> Option<u64> {
        let leads = |n: &u64| match self.life(*n) {
            Some(life) if id == DRIVER => life.node.driver_group().is_some_and(|group| group.is_leader()),
            Some(life) => life.node.partition(id).is_some_and(|partition| partition.group().is_leader()),
            None => false,
        };
        self.running().into_iter().find(leads)
    }

    /// The only partition of a keyspace.
    pub(crate) fn partition_of(&self, keyspace: &str) -> PartitionId {
        let map = self.node(self.running()[0]).routing().map();
        let keyspace = map.keyspace_by_name(keyspace).unwrap_or_else(|| panic!("no keyspace {keyspace}"));
        map.partitions_of(keyspace.id).next().unwrap().id
    }
}
