//! The time and the progress of an operation that asks many partitions.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// The time that a count, a range delete or a snapshot may take, and how far it has come.
#[derive(Debug)]
pub struct Steps {
    /// The deadline of the whole, or the time for each partition.
    limit: Result<Instant, Duration>,
    done: AtomicU64,
    expected: AtomicU64,
}

impl Steps {
    pub(in crate::router) const fn until(deadline: Instant) -> Self {
        Self { limit: Ok(deadline), done: AtomicU64::new(0), expected: AtomicU64::new(0) }
    }

    /// Gives each partition this much time, however many there are.
    #[must_use]
    pub const fn each_within(time: Duration) -> Self {
        Self { limit: Err(time), done: AtomicU64::new(0), expected: AtomicU64::new(0) }
    }

    /// The number of answers so far, and about how many there will be.
    #[must_use]
    pub fn progress(&self) -> (u64, u64) {
        (self.done.load(Ordering::Relaxed), self.expected.load(Ordering::Relaxed))
    }

    /// The deadline of a step that begins now.
    pub(in crate::router) fn deadline(&self) -> Instant {
        self.limit.unwrap_or_else(|time| Instant::now() + time)
    }

    /// The same for a step that may hang, and is tried in another way then.
    pub(in crate::router) fn deadline_of_first_try(&self) -> Instant {
        self.limit.map_or_else(|time| Instant::now() + time, halfway_to)
    }

    pub(in crate::router) fn expect(&self, answers: u64) {
        self.expected.fetch_add(answers, Ordering::Relaxed);
    }

    pub(in crate::router) fn count_answer(&self) {
        self.done.fetch_add(1, Ordering::Relaxed);
    }
}

/// The end of an effort that leaves half of the time for another one.
pub(in crate::router) fn halfway_to(deadline: Instant) -> Instant {
    deadline - deadline.saturating_duration_since(Instant::now()) / 2
}
