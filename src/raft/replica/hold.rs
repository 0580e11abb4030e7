//! Makes requests wait for a short time, in place of refusing them.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};
use tokio::{
    sync::Notify,
    time::{Instant, timeout},
};

/// Holds requests while at least one [`Holder`] exists.
#[derive(Default)]
pub(crate) struct Hold(Arc<State>);

#[derive(Default)]
struct State {
    holders: AtomicU32,
    released: Notify,
}

/// Releases the requests when it is dropped.
pub(crate) struct Holder(Arc<State>);

impl Hold {
    pub(crate) fn begin(&self) -> Holder {
        self.0.holders.fetch_add(1, Ordering::AcqRel);
        Holder(Arc::clone(&self.0))
    }

    /// Whether requests should wait.
    pub(crate) fn is_holding(&self) -> bool {
        self.0.holders.load(Ordering::Acquire) > 0
    }

    /// Waits until requests are no longer held, or until half of the time before `deadline` has passed.
    pub(crate) async fn until_released(&self, deadline: Instant) {
        let released = self.0.released.notified();
        if self.is_holding() {
            let _still_held = timeout(deadline.saturating_duration_since(Instant::now()) / 2, released).await;
        }
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        if self.0.holders.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.released.notify_waiters();
        }
    }
}
