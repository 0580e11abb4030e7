//! How far a log reaches. A node keeps this outside of the log, to recognize an old copy of it.

use super::read::LogOnDisk;
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

/// Which log a directory has, and how far it reaches.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogEnd {
    /// The random id that the log got when it was created.
    pub id: u64,
    /// Number of the next frame. It only rises.
    pub next_frame: u64,
}

/// The end of an open log. All frames before it are on the disk. Clones share it.
#[derive(Clone, Debug)]
pub struct SyncedEnd {
    id: u64,
    next_frame: Arc<AtomicU64>,
}

impl SyncedEnd {
    pub(super) fn of(found: &LogOnDisk) -> Self {
        Self { id: found.id, next_frame: Arc::new(found.next.into()) }
    }

    pub(super) fn note_synced(&self, frame: u64) {
        self.next_frame.store(frame + 1, Ordering::Release);
    }

    /// The end at this moment.
    #[must_use]
    pub fn get(&self) -> LogEnd {
        LogEnd { id: self.id, next_frame: self.next_frame.load(Ordering::Acquire) }
    }
}
