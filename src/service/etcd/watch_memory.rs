//! Limits the memory that the watches of one store take on a node, so that idle streams cannot stop the writes of other stores.

use meridian_base::key::Span;
use meridian_node::MemoryUse;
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
/// A watch with more bytes has long keys. In a small container, the limit above would let a few of these take all free memory.
const USUAL_WATCH_BYTES_MAX: u64 = 4 << 10;
/// With such a watch, the watches may take only this part of the memory that would be free without them.
const FREE_PART: u64 = 4;
/// They may always take this much.
const LONG_LIMIT_BYTES_MIN: u64 = 4 << 20;

/// The bytes of all watches of a store.
#[derive(Debug, Default)]
pub(super) struct WatchMemory(AtomicU64);

/// The bytes of one watch, until this is dropped.
pub(super) struct CountedWatch {
    memory: Arc<WatchMemory>,
    bytes: u64,
}

impl WatchMemory {
    /// Counts a watch of these keys.
    ///
    /// # Errors
    /// The reason for the client, if it does not fit.
    pub(super) fn count(self: &Arc<Self>, keys: &Span, memory: &MemoryUse) -> Result<CountedWatch, String> {
        let bytes = WATCH_BYTES + (keys.start.len() + keys.end.as_ref().map_or(0, |end| end.len())) as u64;
        let limit = self.limit_for(bytes, memory);

        match self.0.try_update(Relaxed, Relaxed, |used| Some(used + bytes).filter(|sum| *sum <= limit)) {
            Ok(_) => Ok(CountedWatch { memory: Arc::clone(self), bytes }),
            Err(_) => {
                Err(format!("meridian: the watches of a store may take {} MiB on a node; cancel some", limit >> 20))
            }
        }
    }

    /// The most bytes of all watches, together with a new one of this size.
    fn limit_for(&self, bytes: u64, memory: &MemoryUse) -> u64 {
        if memory.limit == 0 {
            return u64::MAX;
        }

        let usual = LIMIT_BYTES_MIN.max(memory.limit / MEMORY_PART);
        if bytes <= USUAL_WATCH_BYTES_MAX {
            return usual;
        }

        let free = memory.limit.saturating_sub(memory.used) + self.0.load(Relaxed);
        (free / FREE_PART).clamp(LONG_LIMIT_BYTES_MIN, usual)
    }
}

impl Drop for CountedWatch {
    fn drop(&mut self) {
        self.memory.0.fetch_sub(self.bytes, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_keys_get_a_part_of_the_free_memory_and_usual_ones_still_fit_on_a_full_node() {
        let fitting = |key_bytes: usize, free_mib: u64| {
            let watches = Arc::<WatchMemory>::default();
            let memory = MemoryUse { limit: 200 << 20, used: (200 - free_mib) << 20, ..MemoryUse::default() };
            let keys = Span { start: vec![0; key_bytes - WATCH_BYTES as usize].into(), end: None };
            let counted: Vec<_> = (0..100_000).map_while(|_| watches.count(&keys, &memory).ok()).collect();
            counted.len()
        };

        // The figure of the free memory stays old during a burst, so the watches get a third of it.
        assert_eq!([0, 45, 200].map(|free_mib| fitting(1 << 20, free_mib)), [4, 14, 64]);
        assert_eq!(fitting(1 << 10, 0), 65_536);
    }
}
