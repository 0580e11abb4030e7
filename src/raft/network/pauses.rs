//! A leader without a quorum pauses, so that the others can elect a new one.
//!
//! If the leader's messages arrive but no answers come back, its heartbeats would keep the followers from ever holding
//! an election. So once no quorum has answered for one lease, the leader alternates: it sends nothing for one period,
//! then sends as usual for one period, and so on. A pause covers heartbeats and entries.
//!
//! While messages still come from the nodes of a quorum, their replicas may only be slow, for example with the syncs of
//! an election. Then the first pause begins later.
//!
//! openraft has a setting for this, `quorum_loss_probe_interval`, but it would keep a leader that has just woken from
//! sleep from asking its quorum.

use crate::{
    lease_lengths::LeaseLengths,
    storage::vote_times::ELECTION_TIME_MAX,
    types::{
        Types, of_quorum,
        watch::{Receiver, Ref},
    },
};
use meridian_transport::endpoint::Endpoint;
use openraft::RaftMetrics;
use parking_lot::Mutex;
use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::time::Instant;

/// A period has this many of the longest leases, so that an election fits into it: the followers' leases end one lease
/// after the leader's last message, a follower campaigns up to one lease later, and then the votes are sent.
const PERIOD_LEASES: u32 = 3;

/// Decides when one leader pauses. Clones share their state.
#[derive(Clone)]
pub(crate) struct LeaderPauses {
    leases: Arc<LeaseLengths>,
    /// openraft's view of the group; set once openraft runs.
    metrics: Arc<OnceLock<Receiver<RaftMetrics<Types>>>>,
    /// When the group last woke from sleep. Before that, the followers had nothing to answer.
    woke: Arc<Mutex<Option<Instant>>>,
}

impl LeaderPauses {
    pub(crate) fn new(leases: Arc<LeaseLengths>) -> Self {
        Self { leases, metrics: Arc::default(), woke: Arc::default() }
    }

    /// Sets openraft's view of the group.
    pub(crate) fn watch(&self, metrics: Receiver<RaftMetrics<Types>>) {
        assert!(self.metrics.set(metrics).is_ok(), "a replica is built once");
    }

    /// The group has woken from sleep: the time without answers counts from now on.
    pub(crate) fn restart(&self) {
        *self.woke.lock() = Some(Instant::now());
    }

    /// Whether the leader should hold back a message now. `since` is when the connection was made: the time without
    /// answers counts from then at the earliest.
    pub(crate) fn is_due(&self, since: Instant, endpoint: &Endpoint) -> bool {
        let Some(metrics) = self.metrics.get() else { return false };
        let metrics: Ref<'_, RaftMetrics<Types>> = metrics.borrow();
        if metrics.membership_config.membership().voter_ids().nth(1).is_none() {
            return false; // The only voter is a quorum by itself.
        }
        let acked = metrics.last_quorum_acked.map(|at| openraft::Instant::elapsed(&at.into_inner()));

        let silence = (*self.woke.lock()).map_or(since, |woke| woke.max(since)).elapsed();
        let silence = acked.map_or(silence, |acked| acked.min(silence));
        let lease = self.leases.own();
        if silence < lease {
            return false;
        }
        let nodes_silence = of_quorum(&metrics, endpoint, |node| endpoint.last_contact(node)).flatten();
        let hears_nodes = nodes_silence.is_some_and(|silence| silence < lease);
        let period = PERIOD_LEASES * self.leases.longest();
        is_in_pause(silence, if hears_nodes { lease + ELECTION_TIME_MAX } else { lease }, period)
    }
}

/// Whether `silence`, the time since a quorum last answered, falls into a pause.
fn is_in_pause(silence: Duration, lease: Duration, period: Duration) -> bool {
    silence.checked_sub(lease).is_some_and(|over| (over.as_nanos() / period.as_nanos()).is_multiple_of(2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_without_a_quorum_alternates_between_pauses_and_messages() {
        let silent =
            |ms| is_in_pause(Duration::from_millis(ms), Duration::from_millis(900), Duration::from_millis(2_000));
        let turns = [0, 899, 900, 2_899, 2_900, 4_899, 4_900].map(silent);
        assert_eq!(turns, [false, false, true, true, false, false, true]);
    }
}
