//! Measures how far this node has come with its start and its transfers, for its condition.
//!
//! After the start, a node waits for bytes of these replicas: those that are being added to a group, those that will take the
//! place of the node that it replaces, those that have not caught up since the start, and those that receive a snapshot. A replica
//! that is only slow is not among them: it must not pass for one that is on its way.

use crate::{
    Node, health,
    loading::{Loaded, ProgressMeter, successor::is_successor},
    upkeep::load_reports::query_driver,
};
use meridian_base::key::PartitionId;
use meridian_env as env;
use meridian_placement::{
    Map, Partition,
    decisions::ExplainQuery,
    diagnosis::{Progress, Stage, progress::UNREADY_LISTED_MAX},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// A shorter transfer to a new replica is not told. Most take milliseconds, and each report is news in a large cluster.
const TOLD_AFTER: Duration = Duration::from_millis(750);
/// A snapshot without new bytes is waited for this long, and longer if the leader finds the replica behind.
const SNAPSHOT_PAUSE_MAX: Duration = Duration::from_secs(5);
/// After this long without work, the count of bytes begins again at zero.
const RESET_AFTER: Duration = Duration::from_secs(30);
/// Pause between two questions to the placement driver, which knows the sizes of partitions.
const ASK_EVERY: Duration = Duration::from_secs(5);

/// A replica whose bytes are waited for.
struct Awaited {
    seen_bytes: u64,
    /// The part of them that came in snapshots, and when that last grew. Entries keep no abandoned snapshot waited for.
    snapshot_bytes: u64,
    grew_at: Instant,
}

/// What the heartbeat remembers between two looks.
#[derive(Default)]
pub(super) struct LoadingWatch {
    map_version: u64,
    /// The replicas that the map adds to groups here.
    added: Vec<PartitionId>,
    replaces_a_node: bool,
    has_unready_members: bool,
    awaited: BTreeMap<PartitionId, Awaited>,
    received_bytes: u64,
    /// The bytes of work that ended long ago.
    forgotten_bytes: u64,
    /// When the present work began, and its meter.
    work: Option<(Instant, ProgressMeter)>,
    idle_since: Option<Instant>,
    sizes: Arc<Mutex<BTreeMap<PartitionId, u64>>>,
    asked_at: Option<Instant>,
}

impl LoadingWatch {
    /// Whether replicas that are members of their groups still lack rows.
    pub(super) fn is_catching_up(&self, node: &Node) -> bool {
        self.has_unready_members || node.is_opening()
    }

    pub(super) fn look(&mut self, node: &Arc<Node>, map: &Map) {
        self.follow(node, map);
        let opening = node.loading.opening.lock();
        let is_start = !opening.is_done();
        let read_bytes = opening.done_bytes();
        let unread_bytes = opening.left_bytes();
        let unopened: BTreeSet<PartitionId> = opening.unopened().collect();
        drop(opening);
        let mut lacking = node.loading.catching_up.lock().clone();
        lacking.retain(|id, entries| !unopened.contains(id) && (*entries > 0 || node.replicas.status(*id).is_none()));
        // A damaged replica is not on its way.
        for (id, _) in node.damage.stopped.all().into_keys() {
            lacking.remove(&id);
        }
        let mut new = BTreeSet::from_iter(self.added.iter().copied());
        if self.replaces_a_node {
            new.extend(health::inherited(node));
        }
        let receiving = self.receiving(node);
        let awaited = &(&(&new | &receiving) | &lacking.keys().copied().collect()) - &unopened;
        self.count(node, &awaited);
        let is_member = |id: &PartitionId| !new.contains(id);
        let unready = unopened.iter().copied().chain(awaited.iter().copied().filter(is_member));
        let unready: Vec<u64> = unready.take(UNREADY_LISTED_MAX).map(|id| id.0).collect();
        self.has_unready_members = !unready.is_empty();
        let progress = if is_start || !awaited.is_empty() {
            let stage = if is_start { Stage::Replicas } else { Stage::CatchUp };
            let left_bytes = unread_bytes + self.left_bytes(node, &new, &lacking);
            let (progress, is_long) = self.measure(stage, read_bytes, left_bytes);
            if is_long {
                self.ask_for_sizes(node);
            }
            (is_long || !unready.is_empty()).then_some(progress)
        } else {
            self.rest(read_bytes);
            None
        };
        node.conditions.update(|own| {
            own.progress = progress.map(Into::into);
            own.unready = unready;
        });
    }

    fn follow(&mut self, node: &Node, map: &Map) {
        if std::mem::replace(&mut self.map_version, map.version()) == map.version() {
            return;
        }
        let me = node.id();
        let is_added = |partition: &&Partition| {
            partition.target.iter().any(|one| one.node == me) && partition.members.iter().all(|one| one.node != me)
        };
        self.added = map.partitions_on(me).filter(is_added).map(|partition| partition.id).collect();
        self.replaces_a_node = is_successor(map, me);
    }

    /// The running replicas that have a part of a snapshot, and wait for the rest.
    fn receiving(&self, node: &Node) -> BTreeSet<PartitionId> {
        let mut begun = node.replicas.restoring();
        begun.retain(|(id, _)| node.partition(*id).is_some());
        let behind = if begun.is_empty() { BTreeMap::new() } else { node.conditions.behind() };
        let mut receiving = BTreeSet::new();
        for (id, loaded) in begun {
            let has_paused = |known: &Awaited| {
                known.snapshot_bytes == loaded.snapshot_bytes() && known.grew_at.elapsed() >= SNAPSHOT_PAUSE_MAX
            };
            let is_behind = behind.get(&id).is_some_and(|nodes| nodes.contains(&node.id()));
            if is_behind || self.added.contains(&id) || !self.awaited.get(&id).is_some_and(has_paused) {
                receiving.insert(id);
            } else {
                loaded.forget_attempts();
            }
        }
        receiving
    }

    /// Adds the bytes that awaited replicas have taken in since the last look.
    fn count(&mut self, node: &Node, awaited: &BTreeSet<PartitionId>) {
        let loaded = |id: PartitionId| node.replicas.loaded_so_far(id);
        for id in awaited {
            let seen_bytes = loaded(*id).map_or(0, |loaded| loaded.bytes().saturating_sub(loaded.restoring_bytes()));
            self.awaited.entry(*id).or_insert_with(|| Awaited {
                seen_bytes,
                snapshot_bytes: 0,
                grew_at: Instant::now(),
            });
        }
        for (id, known) in &mut self.awaited {
            let bytes = loaded(*id).map_or(0, |loaded| loaded.bytes());
            self.received_bytes += bytes.saturating_sub(known.seen_bytes);
            known.seen_bytes = bytes;
            let snapshot_bytes = loaded(*id).map_or(0, |loaded| loaded.snapshot_bytes());
            if std::mem::replace(&mut known.snapshot_bytes, snapshot_bytes) < snapshot_bytes {
                known.grew_at = Instant::now();
            }
        }
        self.awaited.retain(|id, _| awaited.contains(id));
    }

    /// Estimates what the awaited replicas lack. `lacking` has numbers of log entries.
    fn left_bytes(&self, node: &Node, new: &BTreeSet<PartitionId>, lacking: &BTreeMap<PartitionId, u64>) -> u64 {
        let sizes = self.sizes.lock();
        let left = |id: &PartitionId| {
            let loaded = node.replicas.loaded_so_far(*id);
            let restoring_bytes = loaded.as_deref().map_or(0, Loaded::restoring_bytes);
            let size = sizes.get(id).copied().unwrap_or(0);
            if restoring_bytes > 0 {
                size.saturating_sub(restoring_bytes)
            } else if new.contains(id) {
                size.saturating_sub(node.partition(*id).map_or(0, |here| here.gauges().bytes))
            } else {
                lacking.get(id).unwrap_or(&0).saturating_mul(loaded.as_deref().map_or(0, Loaded::mean_entry_bytes))
            }
        };
        let estimated = self.awaited.keys().map(left).fold(0, u64::saturating_add);
        // Senders tell the exact sizes, but only of the transfers that they have begun.
        let incoming = node.replicas.raft.incoming();
        estimated.max(incoming.due_bytes.saturating_sub(incoming.done_bytes))
    }

    /// Returns the progress, and whether the work has lasted long enough to be told.
    fn measure(&mut self, stage: Stage, read_bytes: u64, left_bytes: u64) -> (Progress, bool) {
        self.idle_since = None;
        let done_bytes = (read_bytes + self.received_bytes).saturating_sub(self.forgotten_bytes);
        let (began, meter) = self.work.get_or_insert_with(|| (Instant::now(), ProgressMeter::new(done_bytes)));
        (meter.measure(stage, done_bytes, left_bytes), began.elapsed() >= TOLD_AFTER)
    }

    fn rest(&mut self, read_bytes: u64) {
        if self.work.take().is_some() {
            self.sizes = Arc::default();
            self.asked_at = None;
        }
        if self.idle_since.get_or_insert_with(Instant::now).elapsed() >= RESET_AFTER {
            self.forgotten_bytes = read_bytes + self.received_bytes;
        }
    }

    fn ask_for_sizes(&mut self, node: &Arc<Node>) {
        if self.awaited.is_empty() || self.asked_at.is_some_and(|at| at.elapsed() < ASK_EVERY) {
            return;
        }
        self.asked_at = Some(Instant::now());
        let loads_of = self.awaited.keys().copied().take(UNREADY_LISTED_MAX).collect();
        let node = Arc::clone(node);
        let sizes = Arc::clone(&self.sizes);
        env::spawn(async move {
            if let Some(reply) = query_driver(&node, &ExplainQuery { loads_of, decisions_of: None }).await {
                *sizes.lock() = reply.loads.into_iter().map(|(id, load)| (id, load.bytes)).collect();
            }
        });
    }
}
