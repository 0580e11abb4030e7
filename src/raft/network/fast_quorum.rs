//! The fast quorum: the smallest set of voters that completes the leader's quorum.
//!
//! With 5 voters, the leader and 2 others are a quorum. The leader sends entries at once to these 2, and asks only them
//! whether it still leads. The other 2 voters get entries after some have been collected: one message, one write to
//! their log and one answer for several entries. When a voter of the fast quorum is late or fails, another one takes
//! its place.
//!
//! Safety does not depend on this: it decides when messages are sent, not which answers count.

use crate::types::{Types, watch::Receiver};
use meridian_base::key::{Replica, ReplicaId};
use openraft::RaftMetrics;
use std::sync::{
    OnceLock,
    atomic::{AtomicUsize, Ordering},
};

/// Chooses the fast quorum of one leader.
pub(crate) struct FastQuorum {
    me: ReplicaId,
    /// openraft's view of the group; set once openraft runs.
    metrics: OnceLock<Receiver<RaftMetrics<Types>>>,
    /// How often the set was replaced. This decides with which of the other voters it begins.
    replaced: AtomicUsize,
}

/// Identifies a choice, for [`FastQuorum::choose_another`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Choice(usize);

impl FastQuorum {
    pub(crate) fn new(me: ReplicaId) -> Self {
        Self { me, metrics: OnceLock::new(), replaced: AtomicUsize::new(0) }
    }

    /// Sets openraft's view of the group.
    pub(crate) fn watch(&self, metrics: Receiver<RaftMetrics<Types>>) {
        assert!(self.metrics.set(metrics).is_ok(), "a replica is built once");
    }

    /// The current choice.
    pub(crate) fn choice(&self) -> Choice {
        Choice(self.replaced.load(Ordering::Relaxed))
    }

    /// Replaces the set after one of its voters has failed to answer.
    pub(crate) fn choose_another(&self, choice: Choice) {
        let next = choice.0.wrapping_add(1);
        // If another caller has replaced this choice already, the new one stays.
        let _ = self.replaced.compare_exchange(choice.0, next, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// The voters of a choice. `None` while members change, because that needs two quorums, and if this replica does
    /// not vote itself.
    pub(crate) fn voters(&self, metrics: &RaftMetrics<Types>, choice: Choice) -> Option<Vec<Replica>> {
        let membership = metrics.membership_config.membership();
        let [voters] = membership.get_joint_config().as_slice() else { return None };
        if !voters.contains(&self.me.0) {
            return None;
        }
        let others = voters.iter().filter(|id| **id != self.me.0);
        let first = choice.0 % (voters.len() - 1).max(1);
        let chosen = others.cycle().skip(first).take(voters.len() / 2);
        chosen.map(|id| Some(Replica { id: ReplicaId(*id), node: *membership.get_node(id)? })).collect()
    }

    /// Whether entries are sent to this replica at once. That is so if it belongs to the fast quorum, if it is a
    /// learner, which has to catch up, and while there is no fast quorum.
    pub(crate) fn sends_at_once(&self, to: ReplicaId) -> bool {
        let Some(metrics) = self.metrics.get() else { return true };
        let metrics = metrics.borrow();
        let votes = metrics.membership_config.membership().voter_ids().any(|id| id == to.0);
        let chosen = self.voters(&metrics, self.choice()).filter(|_| votes);
        chosen.is_none_or(|chosen| chosen.iter().any(|replica| replica.id == to))
    }
}
