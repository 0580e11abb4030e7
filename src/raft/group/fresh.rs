//! Bounded reads: how a replica knows that its state is not older than a bound.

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
        let clock = &self.0.running.hub.clock;
        let since = |at| longest_real_time(clock.elapsed().saturating_sub(at));
        let latest = *self.0.fresh.latest.lock();
        if let Some((stale, took)) =
            latest.map(|latest| (since(latest.at), latest.took)).filter(|(stale, _)| *stale <= bound)
        {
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
            return Ok(stale);
        }
        self.refresh(deadline).await.map(since)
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
