//! Counts the bytes from which a replica builds its rows.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// What the machines of one replica have taken in, from the disk or from leaders.
#[derive(Debug, Default)]
pub(crate) struct Loaded {
    entries: AtomicU64,
    entry_bytes: AtomicU64,
    snapshots: AtomicU64,
    snapshot_bytes: AtomicU64,
    /// The most bytes that an attempt to restore a snapshot has decoded since the last one was installed.
    restoring_bytes: AtomicU64,
}

impl Loaded {
    #[inline]
    pub(crate) fn count_entry(&self, bytes: usize) {
        self.entries.fetch_add(1, Relaxed);
        self.entry_bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// Notes that an attempt has decoded this many bytes of a snapshot. Only what exceeds earlier attempts counts, so a
    /// transfer that fails again and again makes no progress.
    pub(crate) fn count_restored(&self, bytes: u64) {
        let before = self.restoring_bytes.fetch_max(bytes, Relaxed);
        self.snapshot_bytes.fetch_add(bytes.saturating_sub(before), Relaxed);
    }

    pub(crate) fn count_installed(&self) {
        self.snapshots.fetch_add(1, Relaxed);
        self.forget_attempts();
    }

    /// To be called when the replica needs no snapshot any more.
    pub(crate) fn forget_attempts(&self) {
        self.restoring_bytes.store(0, Relaxed);
    }

    /// The bytes of entries and snapshots. This only rises.
    pub(crate) fn bytes(&self) -> u64 {
        self.entry_bytes.load(Relaxed) + self.snapshot_bytes()
    }

    /// The part of these bytes that came in snapshots.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshot_bytes.load(Relaxed)
    }

    /// The decoded part of a snapshot that is not installed.
    pub(crate) fn restoring_bytes(&self) -> u64 {
        self.restoring_bytes.load(Relaxed)
    }

    /// The number of installed snapshots.
    pub(crate) fn snapshots(&self) -> u64 {
        self.snapshots.load(Relaxed)
    }

    pub(crate) fn mean_entry_bytes(&self) -> u64 {
        self.entry_bytes.load(Relaxed) / self.entries.load(Relaxed).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_attempt_counts_only_where_it_gets_further() {
        let loaded = Loaded::default();
        [10, 20, 10, 20].into_iter().for_each(|bytes| loaded.count_restored(bytes));
        assert_eq!(loaded.bytes(), 20);
        loaded.count_restored(30);
        loaded.count_installed();
        loaded.count_restored(5);
        assert_eq!((loaded.bytes(), loaded.restoring_bytes(), loaded.snapshots()), (35, 5, 1));
    }
}
