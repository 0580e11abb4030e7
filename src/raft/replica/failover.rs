//! Holds the requests that need a leader while [`super::campaign`] replaces one. They go on when the new leader is known.
//!
//! Invariant: requests are held once for each leader. Otherwise a group without a quorum would be slow to say so.

use crate::types::Leadership;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

/// What the other tasks of a replica see of its failovers.
#[derive(Default)]
pub(crate) struct Failover {
    is_running: AtomicBool,
    is_holding: AtomicBool,
    released: Notify,
    /// The leader of the last failover.
    last: Mutex<Leadership>,
}

impl Failover {
    /// Begins to replace a leader. Returns false if that is under way. Requests are held only if it `is_quick`.
    pub(super) fn begin(&self, leader: Leadership, is_quick: bool) -> bool {
        if self.is_running.swap(true, Ordering::AcqRel) {
            return false;
        }
        let is_new = std::mem::replace(&mut *self.last.lock(), leader) != leader;
        self.is_holding.store(is_new && is_quick, Ordering::Release);
        true
    }

    /// Lets the requests go on.
    pub(super) fn release(&self) {
        self.is_holding.store(false, Ordering::Release);
        self.released.notify_waiters();
    }

    /// Allows the next failover.
    pub(super) fn end(&self) {
        debug_assert!(!self.is_holding(), "the requests were released");
        self.is_running.store(false, Ordering::Release);
    }

    /// Whether requests that need a leader should wait.
    pub(crate) fn is_holding(&self) -> bool {
        self.is_holding.load(Ordering::Acquire)
    }

    /// Waits until requests are no longer held, or until half of the time before `deadline` has passed.
    pub(crate) async fn until_released(&self, deadline: Instant) {
        let released = self.released.notified();
        if self.is_holding() {
            let _still_held = timeout(deadline.saturating_duration_since(Instant::now()) / 2, released).await;
        }
    }
}
