//! How a replica knows without a message that its state is fresh enough: by its lease, or by the time of its last read index.

use crate::{
    Group, Machine,
    reads::leadership_check::{LeadershipCheck, ReadIndexError, longest_real_time},
};
use meridian_base::plant::{Bug, planted};
use parking_lot::Mutex;
use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// When this replica last had every acknowledged write.
#[derive(Default)]
pub(super) struct Freshness {
    latest: Mutex<Option<Refresh>>,
    refreshing: AtomicBool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Refresh {
    /// A time on the node's clock. This replica has applied every write acknowledged before it.
    at: Duration,
    took: Duration,
}

impl<M: Machine> Group<M> {
    /// Whether [`Self::read_index`] by the lease would succeed without a wait. The caller may then read instead of calling it.
    #[must_use]
    pub fn is_fresh_by_lease(&self) -> bool {
        !self.is_stopping() && self.0.running.reads.by_lease().is_some_and(|index| self.has_applied(index))
    }

    /// Whether this replica has applied `index`.
    #[must_use]
    pub fn has_applied(&self, index: u64) -> bool {
        self.0.cell.applied_index.applied() >= index
    }

    /// Whether this replica has reached the state in which it became a member of its group.
    #[must_use]
    pub fn has_first_state(&self) -> bool {
        self.0.cell.applied_index.has_joined.load(Ordering::Acquire) && self.has_applied(1)
    }

    /// Waits until this replica has every write that was acknowledged more than `bound` before this call. Returns an
    /// upper limit of its staleness: it has every write that was acknowledged longer ago than that. The result is right
    /// even if this node's clock is slow by a fifth.
    ///
    /// Uses the time of the last read index if that is recent enough. When it is older than half of `bound`, a new one
    /// is fetched in the background. That begins earlier if the last one took long.
    ///
    /// # Errors
    /// See [`ReadIndexError`].
    pub async fn fresh_within(&self, bound: Duration, deadline: Instant) -> Result<Duration, ReadIndexError> {
        match self.staleness_within(bound) {
            Some(stale) => Ok(stale),
            None => self.refresh(deadline).await.map(|at| self.longest_time_since(at)),
        }
    }

    /// As [`Self::fresh_within`]. `None`: it would have to wait.
    #[must_use]
    pub fn staleness_within(&self, bound: Duration) -> Option<Duration> {
        let Refresh { at, took } = (*self.0.fresh.latest.lock())?;
        let stale = Some(self.longest_time_since(at)).filter(|stale| *stale <= bound)?;
        let needed = (bound / 2).max(2 * longest_real_time(took));
        if stale + needed > bound && !self.0.fresh.refreshing.swap(true, Ordering::AcqRel) {
            let group = self.clone();
            meridian_env::spawn(async move {
                // If it fails, the next read fetches a read index itself.
                let lease = group.0.running.hub.config.lease();
                let _ = group.refresh(Instant::now() + lease + 4 * group.quorum_round_trip()).await;
                group.0.fresh.refreshing.store(false, Ordering::Release);
            });
        }
        Some(stale)
    }

    fn longest_time_since(&self, at: Duration) -> Duration {
        longest_real_time(self.0.running.hub.clock.elapsed().saturating_sub(at))
    }

    /// Notes the time and then waits for a read index: afterwards this replica has every write acknowledged before that
    /// time.
    async fn refresh(&self, deadline: Instant) -> Result<Duration, ReadIndexError> {
        let mut at = self.0.running.hub.clock.elapsed();
        if !planted(Bug::FreshWithoutProof) {
            self.read_index(LeadershipCheck::Quorum, deadline).await?;
        }
        if planted(Bug::FreshNotedLate) {
            at = self.0.running.hub.clock.elapsed();
        }
        let took = self.0.running.hub.clock.elapsed().saturating_sub(at);
        let mut latest = self.0.fresh.latest.lock();
        *latest = (*latest).max(Some(Refresh { at, took }));
        Ok(at)
    }
}
