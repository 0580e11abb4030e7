//! The one task of a node that has its replicas take snapshots and purge their logs.
//!
//! It gathers the facts, and carries out what [`snapshot_rule`] decides. It looks at the replicas in a *round* every five
//! seconds, and between rounds when some megabytes were written or a snapshot has ended. A look reads a few counters of each
//! replica. It sends no message, and wakes no group.

use crate::{
    config::RaftConfig,
    replica::snapshot_rule::{self, Budget, Cause, NodeFacts, Readiness, ReplicaFacts, Room},
    storage::growth::NodeGrowth,
};
use meridian_base::key::{NodeId, PartitionId, ReplicaId};
use meridian_env as env;
use meridian_log::LogEngine;
use parking_lot::Mutex;
use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout_at};

/// Time between two rounds.
const ROUND_EVERY: Duration = Duration::from_secs(5);

/// The task looks each time that the node has applied `snapshot_bytes` divided by this.
const LOOKS_PER_MINIMUM: u64 = 4;

/// The task pauses for a millisecond for each this many replicas, so that its looks take a small part of a core.
const REPLICAS_PER_PAUSE_MS: usize = 100;

/// A node is quiet if it has applied no more than `snapshot_bytes` divided by this in two rounds.
const QUIET_SHARE: u64 = 64;

/// A node that has returned counts as absent for this long, while its replicas catch up.
const RETURN_TIME: Duration = Duration::from_secs(15);

/// A replica as the compactor sees it. No method waits.
pub(crate) trait Compacted: Send + Sync {
    /// Called once in each round.
    fn next_round(&self);
    /// `None` once the replica stops.
    fn facts(&self) -> Option<ReplicaFacts>;
    /// Log index of the stored snapshot.
    fn snapshot_index(&self) -> u64;
    /// Takes a snapshot in the background, and then purges the log.
    fn begin_snapshot(self: Arc<Self>);
    /// Lets the running snapshot, or the next one, go on without pauses.
    fn hurry(&self);
    /// Purges the entries that the snapshot holds and no other member needs.
    fn purge(&self);
    /// Bytes of entries that the snapshot holds, and that are kept for members which may as well get the snapshot.
    fn kept_bytes(&self) -> u64;
    /// Purges these, too.
    fn purge_kept(&self);
}

/// How often the budget of a node's log has taken effect since the node started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Compactions {
    /// Snapshots that were not due by the debt of their replica alone.
    pub for_budget: u64,
    /// Purges of entries that another member lacked.
    pub purged_for_budget: u64,
}

struct Watched {
    id: ReplicaId,
    replica: Weak<dyn Compacted>,
    /// Whether its snapshot takes one of the node's slots. The first snapshots of children have slots of their own.
    has_slot: bool,
    /// Its last entry in the oldest segment, when it last held that on a node above its budget.
    oldest_upto: u64,
}

/// The running replicas at one look, in the order of their groups.
#[derive(Default)]
struct Seen {
    keys: Vec<(PartitionId, ReplicaId)>,
    replicas: Vec<Arc<dyn Compacted>>,
    facts: Vec<ReplicaFacts>,
    slots_taken: usize,
}

/// Keeps the log of one node short.
pub(crate) struct Compactor {
    config: RaftConfig,
    engine: Arc<dyn LogEngine>,
    pub(crate) growth: Arc<NodeGrowth>,
    pub(crate) room: Mutex<Room>,
    /// When each node was last reported as absent, within [`RETURN_TIME`].
    pub(crate) absent: Mutex<BTreeMap<NodeId, Instant>>,
    pub(crate) done: Mutex<Compactions>,
    watched: Mutex<BTreeMap<PartitionId, Watched>>,
}

impl Compactor {
    /// Starts the task. It ends when the result is dropped.
    pub(crate) fn start(config: &RaftConfig, engine: &Arc<dyn LogEngine>) -> Arc<Self> {
        let growth = Arc::new(NodeGrowth::new(config.snapshot_bytes / LOOKS_PER_MINIMUM));
        let compactor = Arc::new(Self {
            config: config.clone(),
            engine: Arc::clone(engine),
            growth: Arc::clone(&growth),
            room: Mutex::default(),
            absent: Mutex::default(),
            done: Mutex::default(),
            watched: Mutex::default(),
        });
        env::spawn(run(Arc::downgrade(&compactor), growth));
        compactor
    }

    /// Looks after this replica until it stops.
    pub(crate) fn add(&self, group: PartitionId, id: ReplicaId, replica: Weak<dyn Compacted>) {
        self.watched.lock().insert(group, Watched { id, replica, has_slot: false, oldest_upto: 0 });
    }

    pub(crate) fn note_absent(&self, nodes: impl IntoIterator<Item = NodeId>) {
        let mut absent = self.absent.lock();
        absent.retain(|_, at| at.elapsed() < RETURN_TIME);
        absent.extend(nodes.into_iter().map(|node| (node, Instant::now())));
    }

    /// Begins the snapshots and purges that are due. Returns the number of replicas.
    fn look(&self, is_quiet: bool, is_round: bool) -> usize {
        let node = NodeFacts { room: *self.room.lock(), is_quiet };
        let mut seen = self.gather(is_round);
        if snapshot_rule::is_over_budget(&self.config, node, &seen.facts) {
            self.mark_holders(&mut seen);
        }
        // A scarce disk is sure to have room for only one.
        let slots = if node.room == Room::Enough { self.config.snapshots_at_a_time.max(1) } else { 1 };
        let due = snapshot_rule::due(&self.config, node, &seen.facts);
        for (at, cause) in due.into_iter().take(slots.saturating_sub(seen.slots_taken)) {
            tracing::debug!(partition = %seen.keys[at].0, ?cause, debt = ?seen.facts[at].debt, "a snapshot is due");
            self.done.lock().for_budget += u64::from(cause == Cause::Budget);
            self.watched.lock().entry(seen.keys[at].0).and_modify(|watched| watched.has_slot = true);
            seen.facts[at].readiness = Readiness::Taking;
            Arc::clone(&seen.replicas[at]).begin_snapshot();
        }
        for (replica, facts) in seen.replicas.iter().zip(&seen.facts) {
            if !facts.is_taking() && (is_round || node.room != Room::Enough) {
                replica.purge();
            }
        }
        for at in snapshot_rule::hurried(&self.config, &seen.facts) {
            seen.replicas[at].hurry();
        }
        if is_round {
            self.limit_kept_entries(&seen);
        }
        seen.replicas.len()
    }

    fn gather(&self, is_round: bool) -> Seen {
        let mut seen = Seen::default();
        self.watched.lock().retain(|group, watched| {
            let Some(replica) = watched.replica.upgrade() else { return false };
            if is_round {
                replica.next_round();
            }
            let Some(mut facts) = replica.facts() else { return false };
            facts.holds_oldest = replica.snapshot_index() < watched.oldest_upto;
            watched.has_slot &= facts.is_taking();
            seen.slots_taken += usize::from(watched.has_slot);
            seen.keys.push((*group, watched.id));
            seen.replicas.push(replica);
            seen.facts.push(facts);
            true
        });
        seen
    }

    fn mark_holders(&self, seen: &mut Seen) {
        for holder in self.engine.usage().oldest {
            if let Ok(at) = seen.keys.binary_search(&(holder.group, holder.replica)) {
                self.watched.lock().entry(holder.group).and_modify(|watched| watched.oldest_upto = holder.upto);
                seen.facts[at].holds_oldest = seen.replicas[at].snapshot_index() < holder.upto;
            }
        }
    }

    fn limit_kept_entries(&self, seen: &Seen) {
        let budget = Budget::for_absent_members(&self.config, &seen.facts);
        let mut kept: Vec<_> = seen.replicas.iter().map(|replica| (replica.kept_bytes(), replica)).collect();
        let mut rest: u64 = kept.iter().map(|(bytes, _)| bytes).sum();
        kept.sort_by_key(|(bytes, _)| Reverse(*bytes));
        for (bytes, replica) in kept {
            if rest <= budget {
                break;
            }
            rest -= bytes;
            self.done.lock().purged_for_budget += 1;
            replica.purge_kept();
        }
    }
}

async fn run(compactor: Weak<Compactor>, growth: Arc<NodeGrowth>) {
    let mut next_round = Instant::now() + ROUND_EVERY;
    // The node's applied bytes at the last three rounds, the oldest first.
    let mut written = [None; 3];
    loop {
        let _either = timeout_at(next_round, growth.woken()).await;
        let Some(compactor) = compactor.upgrade() else { return };
        let is_round = Instant::now() >= next_round;
        if is_round {
            next_round = Instant::now() + ROUND_EVERY;
            written = [written[1], written[2], Some(growth.bytes())];
        }
        let little = compactor.config.snapshot_bytes / QUIET_SHARE;
        let is_quiet = written[0].is_some_and(|then| growth.bytes() - then <= little);
        let pause_ms = compactor.look(is_quiet, is_round) / REPLICAS_PER_PAUSE_MS;
        drop(compactor);
        if pause_ms > 0 {
            sleep(Duration::from_millis(pause_ms as u64)).await;
        }
    }
}
