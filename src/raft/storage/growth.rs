//! Counts how the logs of a node grow, and wakes the task that shortens them (`replica::compactor`).

use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;

/// Entries that one replica has applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Growth {
    pub(crate) entries: u64,
    /// The sum of their [sizes](super::log::entry_size).
    pub(crate) bytes: u64,
}

impl Growth {
    pub(crate) const fn add(&mut self, more: Self) {
        self.entries += more.entries;
        self.bytes += more.bytes;
    }

    pub(crate) const fn subtract(&mut self, less: Self) {
        self.entries = self.entries.saturating_sub(less.entries);
        self.bytes = self.bytes.saturating_sub(less.bytes);
    }
}

/// What all replicas of a node have applied.
pub(crate) struct NodeGrowth {
    bytes: AtomicU64,
    /// The task is woken each time that `bytes` passes a multiple of this.
    step_bytes: u64,
    wanted: Notify,
}

impl NodeGrowth {
    pub(crate) fn new(step_bytes: u64) -> Self {
        Self { bytes: AtomicU64::new(0), step_bytes: step_bytes.max(1), wanted: Notify::new() }
    }

    pub(crate) fn add(&self, bytes: u64) {
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        if before / self.step_bytes != (before + bytes) / self.step_bytes {
            self.wake();
        }
    }

    /// Bytes since the node has started.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Makes the task look at the replicas soon.
    pub(crate) fn wake(&self) {
        self.wanted.notify_one();
    }

    pub(crate) async fn woken(&self) {
        self.wanted.notified().await;
    }
}
