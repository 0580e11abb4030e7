//! Records when each follower last answered its leader. The lease rests on this, and so do leadership checks by
//! heartbeats.
//!
//! openraft keeps such times as well, but its clock stands still while the machine is suspended. A leader that has just
//! resumed would trust a lease that ended long ago. The times here are those of [`Clock::elapsed`], which continues.
//!
//! Invariants:
//! * a recorded time is from before the request was sent;
//! * it counts only in the term in which the request was sent.

use crate::storage::state_machine::Raft;
use meridian_base::{invariant, key::ReplicaId};
use meridian_env::Clock;
use parking_lot::Mutex;
use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// When each follower last answered one leader.
pub(crate) struct QuorumContact {
    me: ReplicaId,
    clock: Arc<dyn Clock>,
    /// For each follower: term and time of sending of the latest request that it has answered.
    answered: Mutex<BTreeMap<ReplicaId, (u64, Duration)>>,
    news: Notify,
}

impl QuorumContact {
    pub(crate) fn new(me: ReplicaId, clock: Arc<dyn Clock>) -> Self {
        Self { me, clock, answered: Mutex::default(), news: Notify::new() }
    }

    /// The clock of all times here.
    pub(crate) fn now(&self) -> Duration {
        self.clock.elapsed()
    }

    /// Records that `by` follows the leader of `term`, and has answered a request that was sent at `asked_at`.
    pub(crate) fn record(&self, by: ReplicaId, term: u64, asked_at: Duration) {
        invariant!(asked_at <= self.now(), "a request is sent before it is answered");
        let mut answered = self.answered.lock();
        let latest = answered.entry(by).or_insert((term, asked_at));
        *latest = (*latest).max((term, asked_at));
        drop(answered);
        self.news.notify_waiters();
    }

    /// Whether a quorum has answered requests that were sent at `since` or later.
    pub(crate) fn quorum_since(&self, raft: &Raft, since: Duration) -> bool {
        let metrics = raft.metrics();
        let metrics = metrics.borrow();
        let answered = self.answered.lock();
        let counts = |id: &&u64| {
            let lately = |(term, at): &(u64, Duration)| *term == metrics.current_term && *at >= since;
            **id == self.me.0 || answered.get(&ReplicaId(**id)).is_some_and(lately)
        };
        let configs = metrics.membership_config.membership().get_joint_config();
        configs.iter().all(|voters| voters.iter().filter(counts).count() > voters.len() / 2)
    }

    /// Waits until [`Self::quorum_since`] is true, for `patience` at most. Returns whether it is.
    pub(crate) async fn wait_for_quorum(&self, raft: &Raft, since: Duration, patience: Duration) -> bool {
        let until = Instant::now() + patience;
        loop {
            let mut news = pin!(self.news.notified());
            news.as_mut().enable();
            if self.quorum_since(raft, since) {
                return true;
            }
            if timeout_at(until, news).await.is_err() {
                return false;
            }
        }
    }
}
