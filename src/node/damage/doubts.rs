//! The replicas of this node that have differed from another one, and have not agreed with a majority since.
//!
//! Such a replica answers no client. It still takes part in its group and in comparisons, because a node that returns can make a
//! majority. The list is stored, so a restart does not let a wrong replica answer.

use super::stopped::Key;
use meridian_base::key::{PartitionId, ReplicaId};
use meridian_log::LogEngine;
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    io,
    sync::atomic::{AtomicBool, Ordering},
};

/// The value in the log: the id of each partition and of its replica, eight little-endian bytes each.
const STORED_NAME: &str = "differing";

#[derive(Default)]
pub(crate) struct Doubts {
    replicas: Mutex<BTreeSet<Key>>,
    /// Spares the lock, because each request asks.
    has_any: AtomicBool,
    /// Whether the log has an older list.
    is_unsaved: AtomicBool,
}

impl Doubts {
    pub(crate) fn load(engine: &dyn LogEngine) -> Self {
        let stored = engine.get_meta(STORED_NAME).unwrap_or_default();
        let key = |[id, replica]: &[[u8; 8]; 2]| {
            (PartitionId(u64::from_le_bytes(*id)), ReplicaId(u64::from_le_bytes(*replica)))
        };
        let replicas: BTreeSet<Key> = stored.as_chunks().0.as_chunks().0.iter().map(key).collect();
        Self { has_any: (!replicas.is_empty()).into(), replicas: Mutex::new(replicas), is_unsaved: false.into() }
    }

    #[inline]
    pub(crate) fn has(&self, key: impl FnOnce() -> Key) -> bool {
        self.has_any.load(Ordering::Acquire) && self.replicas.lock().contains(&key())
    }

    /// Adds or removes replicas, in memory.
    pub(crate) fn change(&self, change: impl FnOnce(&mut BTreeSet<Key>)) {
        let mut replicas = self.replicas.lock();
        let before = replicas.clone();
        change(&mut replicas);

        self.has_any.store(!replicas.is_empty(), Ordering::Release);
        self.is_unsaved.fetch_or(*replicas != before, Ordering::Relaxed);
    }

    pub(crate) fn is_unsaved(&self) -> bool {
        self.is_unsaved.load(Ordering::Relaxed)
    }

    /// Blocks until the list is durable. No change may run at the same time.
    pub(crate) fn save(&self, engine: &dyn LogEngine) -> io::Result<()> {
        let bytes = |(id, replica): &Key| [id.0, replica.0].into_iter().flat_map(u64::to_le_bytes);
        let value = self.replicas.lock().iter().flat_map(bytes).collect();
        engine.put_meta(STORED_NAME, value)?;
        self.is_unsaved.store(false, Ordering::Relaxed);
        Ok(())
    }
}
