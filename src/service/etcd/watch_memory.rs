//! Limits the memory that the watches of one store take on a node, so that idle streams cannot stop the writes of other stores.

use meridian_base::key::Span;
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};

/// What a watch takes besides its keys.
const WATCH_BYTES: u64 = 512;
/// The watches of a store may take this part of `memory.bytes_max`.
const MEMORY_PART: u64 = 4;
/// They may always take this much. A full stream of watches with usual keys fits.
const LIMIT_BYTES_MIN: u64 = 64 << 20;

/// The bytes of all watches of a store.
#[derive(Debug, Default)]
pub(super) struct WatchMemory(AtomicU64);

/// The bytes of one watch, until this is dropped.
pub(super) struct CountedWatch {
    memory: Arc<WatchMemory>,
    bytes: u64,
}

impl WatchMemory {
    /// Counts a watch of these keys. `memory_bytes_max` is 0 if the node has no limit.
    ///
    /// # Errors
    /// The reason for the client, if it does not fit.
    pub(super) fn count(self: &Arc<Self>, keys: &Span, memory_bytes_max: u64) -> Result<CountedWatch, String> {
        let limit = if memory_bytes_max == 0 { u64::MAX } else { LIMIT_BYTES_MIN.max(memory_bytes_max / MEMORY_PART) };
        let bytes = WATCH_BYTES + (keys.start.len() + keys.end.as_ref().map_or(0, |end| end.len())) as u64;

        match self.0.fetch_update(Relaxed, Relaxed, |used| Some(used + bytes).filter(|sum| *sum <= limit)) {
            Ok(_) => Ok(CountedWatch { memory: Arc::clone(self), bytes }),
            Err(_) => {
                Err(format!("meridian: the watches of a store may take {} MiB on a node; cancel some", limit >> 20))
            }
        }
    }
}

impl Drop for CountedWatch {
    fn drop(&mut self) {
        self.memory.0.fetch_sub(self.bytes, Relaxed);
    }
}
