//! What a node has yet to load: its stored replicas at a start, and what leaders send to replicas that are new or behind.
//!
//! | step | who does it | who counts |
//! |---|---|---|
//! | scan the log | the server, before there is a node | [`Start::scanned_bytes`] |
//! | open the stored replicas | `follow_map::start` | [`Opening`] |
//! | receive snapshots and entries | Raft | `upkeep::heartbeat::loading`, which also tells other nodes the sum of all steps |

mod counter;
mod meter;
pub(crate) mod successor;

pub(crate) use counter::Loaded;
pub use meter::ProgressMeter;

use meridian_base::key::PartitionId;
use parking_lot::Mutex;
use std::{collections::BTreeMap, sync::Arc};
use tokio::time::Instant;

/// What a node needs to know of its start.
#[derive(Clone, Copy, Debug)]
pub struct Start {
    /// It opens this many replicas at once.
    pub cores: usize,
    /// The bytes of log that were scanned before.
    pub scanned_bytes: u64,
}

/// The state of all steps.
pub(crate) struct Loading {
    pub(crate) cores: usize,
    pub(crate) opening: Mutex<Opening>,
    /// The replicas that have not caught up since the start, each with the number of entries that it lacks.
    pub(crate) catching_up: Mutex<BTreeMap<PartitionId, u64>>,
    /// When this node last had a replica coming that takes the place of one of the node that it replaces. At first, its start.
    pub(crate) inherited_at: Mutex<Instant>,
}

impl Loading {
    pub(crate) fn new(start: Start) -> Self {
        Self {
            cores: start.cores.max(1),
            opening: Mutex::new(Opening { done_bytes: start.scanned_bytes, unopened: BTreeMap::new() }),
            catching_up: Mutex::default(),
            inherited_at: Mutex::new(Instant::now()),
        }
    }
}

/// The stored replicas that a start has yet to open.
pub(crate) struct Opening {
    /// The scan, and the replicas that are done.
    done_bytes: u64,
    /// The others, each with the bytes of its snapshot and its log.
    unopened: BTreeMap<PartitionId, (u64, Arc<Loaded>)>,
}

impl Opening {
    pub(crate) fn add(&mut self, id: PartitionId, bytes: u64, loaded: Arc<Loaded>) {
        self.unopened.insert(id, (bytes, loaded));
    }

    /// Counts a replica as done, also if it could not be opened: the start goes on without it.
    pub(crate) fn finish(&mut self, id: PartitionId) {
        if let Some((bytes, loaded)) = self.unopened.remove(&id) {
            self.done_bytes += bytes.max(loaded.bytes());
        }
    }

    pub(crate) fn finish_all(&mut self) {
        while let Some(id) = self.unopened.keys().next().copied() {
            self.finish(id);
        }
    }

    pub(crate) fn unopened(&self) -> impl Iterator<Item = PartitionId> {
        self.unopened.keys().copied()
    }

    pub(crate) fn is_done(&self) -> bool {
        self.unopened.is_empty()
    }

    pub(crate) fn done_bytes(&self) -> u64 {
        self.done_bytes + self.unopened.values().map(|(_, loaded)| loaded.bytes()).sum::<u64>()
    }

    pub(crate) fn left_bytes(&self) -> u64 {
        self.unopened.values().map(|(bytes, loaded)| bytes.saturating_sub(loaded.bytes())).sum()
    }
}
