//! Holds the requests that need a leader while [`super::campaign`] replaces one. They go on when the new leader is known.
//!
//! Invariant: requests are held once for each leader. Otherwise a group without a quorum would be slow to say so.

use super::hold::{Hold, Holder};
use crate::types::Leadership;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::Instant;

/// What the other tasks of a replica see of its failovers.
#[derive(Default)]
pub(crate) struct Failover {
    is_running: AtomicBool,
    hold: Hold,
    /// Exists while requests are held.
    holder: Mutex<Option<Holder>>,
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
        *self.holder.lock() = (is_new && is_quick).then(|| self.hold.begin());
        true
    }

    /// Lets the requests go on.
    pub(super) fn release(&self) {
        *self.holder.lock() = None;
    }

    /// Allows the next failover.
    pub(super) fn end(&self) {
        debug_assert!(!self.is_holding(), "the requests were released");
        self.is_running.store(false, Ordering::Release);
    }

    /// Whether requests that need a leader should wait.
    pub(crate) fn is_holding(&self) -> bool {
        self.hold.is_holding()
    }

    /// Waits until requests are no longer held, or until half of the time before `deadline` has passed.
    pub(crate) async fn until_released(&self, deadline: Instant) {
        self.hold.until_released(deadline).await;
    }
}
