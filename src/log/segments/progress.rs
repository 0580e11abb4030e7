//! How far the scan of a log has come. Other threads read this while the node starts.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// Counts the bytes of a scan. Clones share the counters.
#[derive(Clone, Debug, Default)]
pub struct ScanProgress {
    done_bytes: Arc<AtomicU64>,
    due_bytes: Arc<AtomicU64>,
}

impl ScanProgress {
    /// Bytes that have been scanned. When the scan has succeeded, these are [`Self::due_bytes`].
    #[must_use]
    pub fn done_bytes(&self) -> u64 {
        self.done_bytes.load(Ordering::Relaxed)
    }

    /// Bytes of all segments, including those that are done. Zero until the scan begins.
    #[must_use]
    pub fn due_bytes(&self) -> u64 {
        self.due_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn add_due(&self, bytes: u64) {
        self.due_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn add_done(&self, bytes: u64) {
        self.done_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn finish(&self) {
        self.done_bytes.store(self.due_bytes(), Ordering::Relaxed);
    }
}
