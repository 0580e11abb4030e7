//! When a leader may end a lease that was not renewed.
//!
//! Nobody can renew a lease while its partition has no leader. So a new leader gives each lease the time since the last
//! entry of the log in addition, until it has been renewed for the first time. Holders have at least [`FIND_LEADER_MS`]
//! to find the new leader. A leader that stood still for long counts as a new one, and so does one that had lost its
//! quorum.
//!
//! After any pause, however short, renewals that were sent in time may still wait in a socket when a lease is
//! due. So the partition first has to work for another [`LAST_CALLS`] × [`LAST_CALL_EVERY`]. Only then the leader removes
//! the leases that nobody has renewed by then. Nobody holds a lease that is due, so only its rows stay this much longer.

use meridian_base::key::VERSION_COUNTER_BITS;
use meridian_node::{Node, Partition, write_empty_entry};
use meridian_raft::LeadershipCheck;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// A leader that looks this much later than planned stood still for long.
const STOOD_STILL_MS: u64 = 1_000;
/// How often the leader of a lease that is due must confirm that it has a quorum before it removes the lease. The time in
/// which the leader or the quorum stands still does not count, as that only delays the next of these steps.
pub(crate) const LAST_CALLS: usize = 8;
/// Pause before each of them.
const LAST_CALL_EVERY: Duration = Duration::from_millis(50);
/// How long holders of leases may need to find a new leader.
const FIND_LEADER_MS: u64 = 2_000;
/// Limit of each confirmation.
const DEADLINE: Duration = Duration::from_secs(2);

/// What a node remembers of a partition of leases.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Leadership {
    term: u64,
    /// Since when this node leads without a break; 0 if it does not.
    since_ms: u64,
    /// For how long there was perhaps no leader before.
    gap_ms: u64,
}

impl Leadership {
    /// Notes who leads the partition.
    pub(crate) fn note(&mut self, node: &Node, partition: &Arc<Partition>, now_ms: u64) {
        let (group, term) = (partition.group(), partition.group().leadership().term);
        if !group.is_leader() || !partition.may_stamp() || node.liveness().quorum_lost(&group.status().voters) {
            self.since_ms = 0;
        } else if self.since_ms == 0 || self.term != term || self.since_ms > now_ms {
            // Renewals and this entry are in the log, so there was a leader then.
            let last_ms = partition.gauges().last_version >> VERSION_COUNTER_BITS;
            *self = Self { term, since_ms: now_ms, gap_ms: now_ms.saturating_sub(last_ms) };
            write_empty_entry(partition);
        }
    }

    /// Notes that it is `now_ms` when it should be `planned_ms` at the latest. If that is much later, this node stood still.
    pub(crate) const fn note_delay(&mut self, now_ms: u64, planned_ms: u64) {
        if self.leads() && now_ms.saturating_sub(planned_ms) > STOOD_STILL_MS {
            (self.since_ms, self.gap_ms) = (now_ms, now_ms - planned_ms);
        }
    }

    pub(crate) const fn leads(&self) -> bool {
        self.since_ms > 0
    }

    /// Whether the partition has had no election since.
    pub(crate) fn is_in_term_of(&self, partition: &Partition) -> bool {
        partition.group().leadership().term == self.term
    }

    /// Until when a lease lasts that ends at `at_ms` if it is not renewed.
    pub(crate) fn end_of(&self, at_ms: u64, ttl_ms: u64) -> u64 {
        let renewed_ms = at_ms.saturating_sub(ttl_ms);
        if renewed_ms > self.since_ms {
            return at_ms;
        }
        // There was a leader when the lease was renewed, even if that entry was not applied when this leadership was noted.
        let gap_ms = self.gap_ms.min(self.since_ms - renewed_ms);
        (at_ms + gap_ms).max(self.since_ms + FIND_LEADER_MS.min(ttl_ms))
    }
}

/// Lets the partition work a little longer. Returns whether it had a quorum all the time.
pub(crate) async fn last_calls(partition: &Partition) -> bool {
    for _ in 0..LAST_CALLS {
        if !last_call(partition).await {
            return false;
        }
    }
    true
}

/// One step of [`last_calls`].
pub(crate) async fn last_call(partition: &Partition) -> bool {
    sleep(LAST_CALL_EVERY).await;
    // A leader without a quorum must not remove leases: the entry could take effect much later.
    partition.group().read_index(LeadershipCheck::Quorum, Instant::now() + DEADLINE).await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_leader_adds_the_time_since_the_last_entry_until_the_lease_is_renewed() {
        let leadership = Leadership { term: 2, since_ms: 20_000, gap_ms: 8_000 };
        assert_eq!(leadership.end_of(15_000, 5_000), 23_000);
        assert_eq!(leadership.end_of(9_000, 5_000), 22_000, "there is time to find the new leader");
        assert_eq!(leadership.end_of(9_000, 1_000), 21_000);
        assert_eq!(leadership.end_of(25_001, 5_000), 25_001, "it was renewed under this leader");
    }

    #[test]
    fn a_lease_ends_in_time_if_it_is_the_first_entry_of_its_partition() {
        let leadership = Leadership { term: 1, since_ms: 20_000, gap_ms: 20_000 };
        assert_eq!(leadership.end_of(29_990, 10_000), 30_000);
    }
}
