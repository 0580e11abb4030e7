//! What a follower has promised its leader, and when it may help to replace that leader early.
//!
//! openraft's follower refuses all votes for one lease after each message of its leader. Only `lease` reads need that.
//! So an append request says whether the leader wants this *promise*. A follower without a running promise may vote at
//! once if it *suspects* its leader: the connection has ended or fallen silent, and the leader has not answered since
//! ([`super::campaign`]).
//!
//! A suspicion can be wrong, because a proxy or a firewall closes connections, too. Safety rests on the promise alone.
//! openraft's own lease is never shortened, so a wrong suspicion leaves no trace.
//!
//! Invariants:
//! * a promise is noted before the append request is answered, and lasts for one lease;
//! * an [`EarlyVote`] and a promise exclude each other;
//! * a replica that has just started keeps the promise that it may have given before. If that was longer than its lease is
//!   now, it [starts later](crate::lease_lengths).

use crate::types::Vote;
use meridian_base::plant::{Bug, planted};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The promise and the suspicion of one replica.
pub(crate) struct Promise {
    lease: Duration,
    state: Mutex<State>,
}

struct State {
    promised_until: Instant,
    /// The vote of the leader that is suspected.
    suspected: Option<Vote>,
    early_votes: usize,
    /// Until then, the campaign of another replica goes first.
    yields_until: Instant,
}

impl State {
    /// The suspected leader, unless it has a promise.
    fn replaceable(&self) -> Option<Vote> {
        self.suspected.filter(|_| Instant::now() > self.promised_until || planted(Bug::PromiseIgnored))
    }
}

/// The right to vote against a leader before openraft's lease is over. No promise is given while it exists.
pub(crate) struct EarlyVote<'a> {
    promise: &'a Promise,
    /// The vote of that leader.
    pub(crate) against: Vote,
}

impl Drop for EarlyVote<'_> {
    fn drop(&mut self) {
        self.promise.state.lock().early_votes -= 1;
    }
}

impl Promise {
    pub(crate) fn new(lease: Duration) -> Self {
        let now = Instant::now();
        let state = State { promised_until: now + lease, suspected: None, early_votes: 0, yields_until: now };
        Self { lease, state: Mutex::new(state) }
    }

    /// Promises to vote for no other leader during one lease. Returns false if such a vote is under way.
    pub(crate) fn give(&self) -> bool {
        let mut state = self.state.lock();
        let is_free = state.early_votes == 0;
        if is_free {
            state.promised_until = Instant::now() + self.lease;
        }
        is_free
    }

    /// The end of the promise, if one is running.
    pub(crate) fn runs_until(&self) -> Option<Instant> {
        let until = self.state.lock().promised_until;
        (Instant::now() <= until && !planted(Bug::PromiseIgnored)).then_some(until)
    }

    /// Begins to suspect the leader with this vote, or ends the suspicion.
    pub(crate) fn suspect(&self, leader: Option<Vote>) {
        self.state.lock().suspected = leader;
    }

    /// The vote of the suspected leader, unless it has a promise.
    pub(crate) fn replaceable(&self) -> Option<Vote> {
        self.state.lock().replaceable()
    }

    /// Lets the campaign of another replica go first for this long.
    pub(crate) fn yield_for(&self, time: Duration) {
        self.state.lock().yields_until = Instant::now() + time;
    }

    /// Whether the campaign of another replica goes first.
    pub(crate) fn yields(&self) -> bool {
        Instant::now() < self.state.lock().yields_until
    }

    /// `None` unless the leader is [replaceable](Self::replaceable). The caller keeps the result until openraft has the vote.
    pub(crate) fn vote_early(&self) -> Option<EarlyVote<'_>> {
        let mut state = self.state.lock();
        let against = state.replaceable()?;
        state.early_votes += 1;
        Some(EarlyVote { promise: self, against })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn a_promise_and_an_early_vote_exclude_each_other() {
        let lease = Duration::from_millis(900);
        let promise = Promise::new(lease);
        promise.suspect(Some(Vote::new_committed(1, 1)));
        assert!(promise.vote_early().is_none(), "it may have promised before its start");
        sleep(2 * lease).await;
        let early = promise.vote_early().expect("nothing is promised");
        assert!(!promise.give());
        drop(early);
        assert!(promise.give());
        sleep(lease).await;
        assert!(promise.vote_early().is_none());
        sleep(lease).await;
        promise.suspect(None);
        assert!(promise.vote_early().is_none(), "the leader has answered");
    }
}
