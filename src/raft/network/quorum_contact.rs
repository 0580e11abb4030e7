//! Records when each follower last answered its leader. The lease rests on this, and so do leadership checks by
//! heartbeats.
//!
//! openraft keeps such times as well, but its clock stands still while the machine is suspended. A leader that has just
//! resumed would trust a lease that ended long ago. The times here are those of [`Clock::elapsed`], which continues.
//!
//! A leader asks its followers to promise a lease only while it has `lease` reads. Without that
//! promise, they replace it at once when its process dies.
//!
//! Invariants:
//! * the lease counts only the promises whose length the follower has stated, and only for a part of that length;
//! * a recorded time counts from before the request was sent;
//! * it counts only in the term in which the request was sent;
//! * no promise counts in a term whose leader has begun a transfer, because that releases the followers.

use crate::{storage::state_machine::Raft, types::Types};
use meridian_base::{hard_invariant, key::ReplicaId};
use meridian_env::Clock;
use openraft::RaftMetrics;
use parking_lot::Mutex;
use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};

/// A leader asks for a lease for this long after a `lease` read.
const LEASE_WANTED_FOR: Duration = Duration::from_secs(10);

/// Part of the lease that is trusted, in tenths. The rest allows for clocks that run at different speeds.
pub(crate) const LEASE_TENTHS: u32 = 8;

/// The part of a lease in which the leader answers alone.
fn trusted_part(lease: Duration) -> Duration {
    lease * LEASE_TENTHS / 10
}

/// For each follower: a term, and a time in it.
type Times = BTreeMap<ReplicaId, (u64, Duration)>;

#[derive(Default)]
struct Answers {
    /// When the latest request was sent that the follower has answered.
    asked_at: Times,
    /// Until when the leader trusts the follower's promise.
    trusted_until: Times,
    /// The latest term in which this replica has begun to transfer its leadership.
    transferred_in: Option<u64>,
    lease_wanted_until: Duration,
}

/// When each follower last answered one leader.
pub(crate) struct QuorumContact {
    me: ReplicaId,
    clock: Arc<dyn Clock>,
    answers: Mutex<Answers>,
    news: Notify,
}

impl QuorumContact {
    pub(crate) fn new(me: ReplicaId, clock: Arc<dyn Clock>) -> Self {
        Self { me, clock, answers: Mutex::default(), news: Notify::new() }
    }

    /// The clock of all times here.
    pub(crate) fn now(&self) -> Duration {
        self.clock.elapsed()
    }

    /// Ends the lease of this term. To be called before a follower is told of a transfer.
    pub(crate) fn begin_transfer(&self, term: u64) {
        let mut answers = self.answers.lock();
        answers.transferred_in = answers.transferred_in.max(Some(term));
    }

    /// Whether there was a `lease` read shortly before `now`.
    pub(crate) fn is_lease_wanted(&self, now: Duration) -> bool {
        now < self.answers.lock().lease_wanted_until
    }

    /// Records that `by` follows the leader of `term`, and has answered a request that was sent at `asked_at`. `lease` is the
    /// length of its promise, if it has stated one.
    pub(crate) fn record(&self, by: ReplicaId, term: u64, asked_at: Duration, lease: Option<Duration>) {
        hard_invariant!(asked_at <= self.now(), "a request is sent before it is answered");
        let raise = |times: &mut Times, time| {
            let latest = times.entry(by).or_insert((term, time));
            *latest = (*latest).max((term, time));
        };
        let mut answers = self.answers.lock();
        raise(&mut answers.asked_at, asked_at);
        if let Some(lease) = lease {
            raise(&mut answers.trusted_until, asked_at + trusted_part(lease));
        }
        drop(answers);
        self.news.notify_waiters();
    }

    /// Notes a `lease` read. Returns whether a quorum has given promises that are still trusted.
    pub(crate) fn use_lease(&self, metrics: &RaftMetrics<Types>) -> bool {
        let now = self.now();
        let mut answers = self.answers.lock();
        answers.lease_wanted_until = now + LEASE_WANTED_FOR;
        answers.transferred_in < Some(metrics.current_term)
            && self.has_quorum_since(metrics, now, &answers.trusted_until)
    }

    fn has_quorum_since(&self, metrics: &RaftMetrics<Types>, since: Duration, answered: &Times) -> bool {
        let counts = |id: &&u64| {
            let lately = |(term, at): &(u64, Duration)| *term == metrics.current_term && *at >= since;
            **id == self.me.0 || answered.get(&ReplicaId(**id)).is_some_and(lately)
        };
        let configs = metrics.membership_config.membership().get_joint_config();
        configs.iter().all(|voters| voters.iter().filter(counts).count() > voters.len() / 2)
    }

    /// Waits until a quorum has answered requests that were sent at `since` or later. Returns false after `patience`.
    pub(crate) async fn wait_for_quorum(&self, raft: &Raft, since: Duration, patience: Duration) -> bool {
        let until = Instant::now() + patience;
        loop {
            let mut news = pin!(self.news.notified());
            news.as_mut().enable();
            if self.has_quorum_since(&raft.metrics().borrow(), since, &self.answers.lock().asked_at) {
                return true;
            }
            if timeout_at(until, news).await.is_err() {
                return false;
            }
        }
    }
}
