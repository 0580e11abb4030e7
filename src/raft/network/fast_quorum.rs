//! The fast quorum: the smallest set of voters that completes the leader's quorum.
//!
//! With 5 voters, the leader and 2 others are a quorum. The leader sends entries at once to these 2, and asks only them
//! whether it still leads. The other 2 voters get entries after some have been collected: one message, one write to
//! their log and one answer for several entries.
//!
//! The fast quorum has the voters that answer soonest ([`Ranking`]). All voters get append requests, so all are measured,
//! with their links and their disks.
//!
//! Safety does not depend on this: it decides when messages are sent, not which answers count.

use crate::{
    network::{pace::Pace, ranking::Ranking},
    types::{
        Types,
        watch::{Receiver, Ref},
    },
};
use meridian_base::key::{Replica, ReplicaId};
use openraft::RaftMetrics;
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
    time::Duration,
};

/// Chooses the fast quorum of one leader.
pub(crate) struct FastQuorum {
    me: ReplicaId,
    /// openraft's view of the group; set once openraft runs. It is borrowed before `ranking` is locked.
    metrics: OnceLock<Receiver<RaftMetrics<Types>>>,
    ranking: Mutex<Ranking>,
    pace: Arc<Pace>,
}

/// What a follower is for the quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Place {
    /// It belongs to the fast quorum.
    Fast,
    /// It votes, but the quorum does not need it.
    Spare,
    /// It is a learner, which has to catch up, or there is no fast quorum.
    Changing,
}

impl FastQuorum {
    pub(crate) fn new(me: ReplicaId, pace: Arc<Pace>) -> Self {
        Self { me, metrics: OnceLock::new(), ranking: Mutex::default(), pace }
    }

    /// Sets openraft's view of the group.
    pub(crate) fn watch(&self, metrics: Receiver<RaftMetrics<Types>>) {
        assert!(self.metrics.set(metrics).is_ok(), "a replica is built once");
    }

    /// openraft's view of the group; `None` until openraft runs.
    pub(crate) fn metrics(&self) -> Option<Ref<'_, RaftMetrics<Types>>> {
        self.metrics.get().map(Receiver::borrow)
    }

    /// Notes how long a follower took to answer. See [`Ranking::note_answer`].
    pub(crate) fn note_answer(&self, of: ReplicaId, took: Duration, margin: Duration) {
        self.rank(of, |ranking| ranking.note_answer(of, took, margin));
    }

    /// Notes for how long a follower has not answered yet.
    pub(crate) fn note_silence(&self, of: ReplicaId, silence: Duration, margin: Duration) {
        self.rank(of, |ranking| ranking.note_silence(of, silence, margin));
    }

    /// Notes that a request to a follower has failed.
    pub(crate) fn note_failure(&self, of: ReplicaId) {
        self.rank(of, |ranking| ranking.note_failure(of));
    }

    /// Calls `note`, which returns whether the order has changed.
    fn rank(&self, of: ReplicaId, note: impl FnOnce(&mut Ranking) -> bool) {
        let mut ranking = self.ranking.lock();
        let is_new = !ranking.contains(of);
        let has_changed = note(&mut ranking);
        drop(ranking);
        if is_new && let Some(metrics) = self.metrics() {
            let membership = metrics.membership_config.membership();
            self.ranking.lock().retain(|member| membership.get_node(&member.0).is_some());
        }
        if has_changed || is_new {
            self.pace.hurry();
        }
    }

    /// The voters of the group. `None` while members change, because that needs two quorums, and if this replica does not
    /// vote itself.
    pub(crate) fn all_voters<'a>(&self, metrics: &'a RaftMetrics<Types>) -> Option<&'a BTreeSet<u64>> {
        let [voters] = metrics.membership_config.membership().get_joint_config().as_slice() else { return None };
        voters.contains(&self.me.0).then_some(voters)
    }

    /// The voters of the fast quorum. `None` as for [`Self::all_voters`].
    pub(crate) fn voters(&self, metrics: &RaftMetrics<Types>) -> Option<Vec<Replica>> {
        let membership = metrics.membership_config.membership();
        let voters = self.all_voters(metrics)?;
        let ranking = self.ranking.lock();
        ranking.quorum(self.me, voters).map(|id| Some(Replica { id, node: *membership.get_node(&id.0)? })).collect()
    }

    /// The place of a follower now.
    pub(crate) fn place(&self, of: ReplicaId) -> Place {
        let Some(metrics) = self.metrics() else { return Place::Changing };
        let Some(voters) = self.all_voters(&metrics).filter(|voters| voters.contains(&of.0)) else {
            return Place::Changing;
        };
        let is_fast = self.ranking.lock().quorum(self.me, voters).any(|id| id == of);
        if is_fast { Place::Fast } else { Place::Spare }
    }
}
