//! A node for the unit tests of this folder: one that runs alone, on a disk in memory that can fail.

use super::{Budgets, Node, Partition, Parts, PlannerSettings};
use bytes::Bytes;
use meridian_base::key::{NodeId, PartitionId, ReplicaId};
use meridian_env::{Clock, Scope, SystemClock};
use meridian_kv as kv;
use meridian_log::{
    LogEngine as _,
    memory::MemoryLog,
    snapshots::{MemorySnapshots, SnapshotHandle, SnapshotStore, SnapshotWriter},
};
use meridian_placement::{Map, RegisterNode};
use meridian_raft::{RaftConfig, RaftHub};
use meridian_transport::{endpoint::Endpoint, memory::MemoryNetwork};
use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, timeout_at};

pub(super) const PATIENCE: Duration = Duration::from_secs(30);

/// Snapshots that cannot be read the first few times.
pub(super) struct FailingSnapshots {
    snapshots: MemorySnapshots,
    failures_left: AtomicU32,
}

impl FailingSnapshots {
    pub(super) fn new(snapshots: MemorySnapshots, failures: u32) -> Self {
        Self { snapshots, failures_left: failures.into() }
    }
}

impl SnapshotStore for FailingSnapshots {
    fn create(&self, group: PartitionId, replica: ReplicaId) -> io::Result<Box<dyn SnapshotWriter>> {
        self.snapshots.create(group, replica)
    }

    fn latest(&self, group: PartitionId, replica: ReplicaId) -> io::Result<Option<SnapshotHandle>> {
        let left = self.failures_left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
        if left.is_ok() { Err(io::Error::other("too many open files")) } else { self.snapshots.latest(group, replica) }
    }

    fn remove(&self, group: PartitionId, replica: ReplicaId) -> io::Result<()> {
        self.snapshots.remove(group, replica)
    }

    fn list(&self) -> io::Result<Vec<(PartitionId, ReplicaId)>> {
        self.snapshots.list()
    }

    fn blocking(&self) -> bool {
        false
    }
}

/// Starts a node in the caller's scope.
pub(super) fn start(log: &Arc<MemoryLog>, snapshots: FailingSnapshots, map: Map) -> Arc<Node> {
    start_in(&MemoryNetwork::new(1), log, snapshots, map)
}

/// The same, in this network.
pub(super) fn start_in(
    network: &MemoryNetwork,
    log: &Arc<MemoryLog>,
    snapshots: FailingSnapshots,
    map: Map,
) -> Arc<Node> {
    let id = NodeId(1);
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let endpoint = Endpoint::new(id, network.port(id));
    network.attach(id, Arc::clone(&endpoint) as _);
    // A snapshot after every few entries, one at a time.
    let config = RaftConfig { snapshot_bytes: 256, snapshots_at_a_time: 1, ..RaftConfig::default() };
    let engine = Arc::clone(log) as _;
    let raft = RaftHub::new(Arc::clone(&endpoint), engine, Arc::new(snapshots), Arc::clone(&clock), config).unwrap();
    Node::start(Parts {
        clock,
        endpoint,
        raft,
        recovered: log.recover().unwrap(),
        map,
        save_map: Box::new(|_| Box::pin(async { Ok(()) })),
        scale: Default::default(),
        budgets: Budgets::default(),
        planner: PlannerSettings {
            down_after: Duration::from_secs(300),
            split_bytes: Some(u64::MAX),
            merge_after: Duration::from_secs(3_600),
        },
        disk: None,
        verify: Default::default(),
        start: crate::Start { cores: 2, scanned_bytes: 0 },
    })
}

/// The process that forms the cluster.
pub(super) fn founder() -> RegisterNode {
    RegisterNode {
        cluster_id: "c".into(),
        uuid: "00000000-0000-4000-8000-000000000001".into(),
        address: "node-1:7170".into(),
        zone: String::new(),
        weight_milli: 1_000,
        previous: Some(NodeId(1)),
        ephemeral: false,
    }
}

/// What survives when a node is killed.
#[derive(Clone)]
pub(super) struct Disk {
    pub(super) log: Arc<MemoryLog>,
    pub(super) snapshots: MemorySnapshots,
}

impl Disk {
    pub(super) fn new() -> Self {
        Self { log: Arc::new(MemoryLog::immediate()), snapshots: MemorySnapshots::default() }
    }

    /// Starts a node on this disk with this map, and kills it when `work` has ended. At first, `failures` attempts to
    /// read a snapshot fail.
    pub(super) async fn run_node<T: Send + 'static>(
        &self,
        seed: u64,
        map: Map,
        failures: u32,
        work: impl AsyncFnOnce(Arc<Node>) -> T,
    ) -> T {
        let scope = Scope::seeded(seed);
        let snapshots = FailingSnapshots::new(self.snapshots.clone(), failures);
        let done = scope.run(async { work(start(&self.log, snapshots, map)).await }).await;
        scope.abort_all();
        while scope.live_tasks() > 0 {
            tokio::task::yield_now().await;
        }
        done
    }
}

/// Writes a row to the partition that owns the key, as soon as the partition has a leader.
pub(super) async fn put(node: &Node, key: &'static str) {
    put_value(node, key, "1".into()).await;
}

/// The same with this value.
pub(super) async fn put_value(node: &Node, key: &'static str, value: Bytes) {
    let deadline = Instant::now() + PATIENCE;
    let here = loop {
        let seen = node.routing().changes();
        let owns =
            |here: &Arc<Partition>| here.group().read(|machine, _| machine.store().span().contains(key.as_bytes()));
        if let Some(here) = node.partitions().into_iter().find(|here| here.group().is_leader() && owns(here)) {
            break here;
        }
        timeout_at(deadline, node.routing().changed_since(seen)).await.expect("a leader is elected");
    };
    let action = kv::Action::Put { value };
    let item = kv::Item { key: key.into(), condition: kv::Condition::Any, action, return_previous: false };
    let write = kv::Write { session: None, op: kv::Op::Single(item) };
    here.write_all(vec![write], here.write_permit(deadline)).await.remove(0).unwrap();
}

/// The state of the placement driver in a new cluster.
pub(super) fn formed_state() -> meridian_placement::State {
    let node = RegisterNode {
        cluster_id: String::new(),
        uuid: "00000000-0000-4000-8000-000000000001".into(),
        address: "h1:7170".into(),
        zone: String::new(),
        weight_milli: 0,
        previous: None,
        ephemeral: false,
    };
    let (mut state, cluster_id, feature_level) =
        (meridian_placement::State::new(), "c1".to_owned(), meridian_base::feature::Level::LATEST);
    let form = meridian_placement::Command::Bootstrap {
        cluster_id,
        node,
        replicas_default: 0,
        feature_level,
        is_closed: false,
        requires_tls: false,
    };
    state.apply(form).unwrap();
    state
}
