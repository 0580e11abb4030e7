//! Finds the streams of a connection that hold memory and move no bytes, while its other streams may be busy.

use parking_lot::Mutex;
use std::sync::{
    Arc, Weak,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

/// The memory that one stream holds in one direction.
#[derive(Debug, Default)]
pub(super) struct StreamHold {
    bytes: AtomicUsize,
    /// The checks since it last moved.
    still_checks: AtomicUsize,
}

impl StreamHold {
    pub(super) fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Relaxed);
        self.note_progress();
    }

    pub(super) fn subtract(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Relaxed);
    }

    pub(super) fn note_progress(&self) {
        self.still_checks.store(0, Relaxed);
    }
}

/// The holds of one connection in one direction.
#[derive(Debug, Default)]
pub(super) struct StreamHolds(Mutex<Vec<Weak<StreamHold>>>);

impl StreamHolds {
    /// A hold without bytes, which counts until it is dropped.
    pub(super) fn begin(&self) -> Arc<StreamHold> {
        let mut holds = self.0.lock();
        if holds.len() == holds.capacity() {
            holds.retain(|hold| hold.strong_count() > 0);
            // So that the next sweep is as many calls away as it has steps.
            let alive = holds.len();
            holds.reserve(alive);
        }

        let hold = Arc::default();
        holds.push(Arc::downgrade(&hold));
        hold
    }

    /// The bytes of the streams that have not moved for this many checks.
    pub(super) fn still_bytes(&self, checks: usize) -> usize {
        let holds = self.0.lock();
        let still = holds.iter().filter_map(Weak::upgrade).filter(|hold| hold.still_checks.load(Relaxed) >= checks);
        still.map(|hold| hold.bytes.load(Relaxed)).sum()
    }

    pub(super) fn count_check(&self) {
        for hold in self.0.lock().iter().filter_map(Weak::upgrade) {
            hold.still_checks.fetch_add(1, Relaxed);
        }
    }
}
