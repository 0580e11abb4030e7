//! The leadership check: how a leader makes sure that it still leads before it returns a read index.
//!
//! A deposed leader may not know that another replica was elected, and would serve old data. There are four checks:
//!
//! * **Ask voters**: the leader notes the read index, and then asks the smallest set of voters that completes
//!   its quorum ([`fast_quorum`](super::super::network::fast_quorum)) whether they still follow it. This is the
//!   usual way, because it is cheap: neither the leader nor the voters have to wait for openraft's core, and all
//!   groups share [one message](super::shared_checks).
//! * **Heartbeats**: openraft sends a round of heartbeats to all. This costs each replica a message, an answer and
//!   three turns of openraft's core. It is used when a voter did not answer in time, and after a sleep.
//! * **The asking follower**: of three voters, the leader and one follower are a quorum. The follower's request for a read
//!   index has its vote, which it has looked at after the reads arrived. So the leader needs to ask no other voter.
//! * **Lease**: a quorum has promised so recently to elect no other replica that the promise still holds.
//!
//! Why asking voters is safe (§6.4 of Ongaro's Raft thesis): any later leader got votes from a quorum. That quorum
//! shares a member with the quorum that is asked here, which includes the asking leader itself. While this
//! member's durable vote is for the asking leader, it has not answered the later one. So the later leader was not
//! elected yet when the check began, and had acknowledged nothing.
//!
//! Why the read index is high enough without openraft's committed index: see [`Leader::seen_index`].
//!
//! Invariants:
//! * the read index and all votes are looked at after the read has arrived;
//! * a voter says yes only while its latest durable vote is for the leader that asks.

use crate::{
    network::{client::Network, quorum_contact::LEASE_TENTHS},
    reads::shared_checks::SharedChecks,
    storage::{log::Log, machine::AnyMachine, state_machine::Raft},
    types::{LogId, Types, Vote},
};
use meridian_base::{
    key::{NodeId, Replica, ReplicaId},
    plant::{Bug, planted},
};
use openraft::{
    LinearizerOption, RaftMetrics, ReadPolicy, ServerState,
    errors::{LinearizableReadError, RaftError},
};
use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

/// The longest time that can have passed while this node's clock advanced by `measured`. It assumes the same error of
/// the clock as the lease does.
pub(crate) fn longest_real_time(measured: Duration) -> Duration {
    measured * 10 / LEASE_TENTHS
}

/// How the leader checks that it still leads before it returns a read index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeadershipCheck {
    /// A quorum confirms it. This assumes nothing about clocks.
    Quorum,
    /// The leader trusts its lease while the lease is fresh, and asks a quorum otherwise. This assumes that the clocks
    /// of two nodes run at about the same speed, and that no hypervisor hides from a clock that it has stopped the
    /// machine.
    Lease,
}

/// Why there is no read index.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReadIndexError {
    /// This replica knows no leader, or the leader that it knows does not answer or no longer leads.
    #[error("no leader known")]
    NoLeader {
        /// The replica to ask next, if one is known.
        hint: Option<Replica>,
    },
    /// The leader could not confirm that it still leads.
    #[error("no quorum in contact")]
    NoQuorum,
    /// The deadline passed.
    #[error("not in time")]
    Timeout,
    /// The replica has stopped.
    #[error("stopped")]
    Stopped,
    /// Too many reads are waiting.
    #[error("too many wait")]
    Overloaded,
}

/// A read index, with the leader that confirmed it.
pub(crate) type ReadIndexResult = Result<LogId, ReadIndexError>;

/// The vote that elected this replica, if it leads and has applied an entry of its own.
fn established_vote(metrics: &RaftMetrics<Types>) -> Option<Vote> {
    let has_own_entry = metrics.last_applied.is_some_and(|at| at.leader_id == metrics.vote.leader_id);
    (metrics.state == ServerState::Leader && has_own_entry).then_some(metrics.vote)
}

/// Checks whether one replica still leads.
pub(crate) struct Leader {
    pub(crate) raft: Raft,
    pub(crate) network: Network,
    pub(crate) checks: Arc<SharedChecks>,
    pub(crate) me: Replica,
    pub(crate) lease: Duration,
    pub(crate) log: Log,
    pub(crate) cell: Arc<dyn AnyMachine>,
}

impl Leader {
    /// As [`Self::ask_voters`] without a message, if a follower with this vote and this leader are a quorum.
    pub(crate) fn count_follower(&self, follower: ReplicaId, follows: Vote) -> Option<LogId> {
        let metrics = self.network.fast_quorum.metrics()?;
        let vote = established_vote(&metrics)?;
        let voters = self.network.fast_quorum.all_voters(&metrics)?;
        let is_quorum = voters.contains(&follower.0) && (voters.len() <= 3 || planted(Bug::PairTakenForQuorum));
        drop(metrics);
        let at = LogId::new(vote.leader_id, self.seen_index());
        (is_quorum && follows == vote && self.log.vote() == Some(vote)).then_some(at)
    }

    /// The same by the lease, or else by heartbeats. These ask for the lease that later reads can trust.
    pub(crate) async fn check_lease(&self) -> ReadIndexResult {
        match self.trust_lease() {
            Some(at) => Ok(at),
            None => self.send_heartbeats().await,
        }
    }

    /// An index at or above every entry whose effect somebody can have seen. It counts only once this leader
    /// has applied an entry of its own, because then it has all entries of earlier leaders.
    ///
    /// The effect of an entry is seen here, where it is applied before a write is acknowledged, or on a follower, which
    /// applies it only after this leader has told it that the entry is committed.
    pub(super) fn seen_index(&self) -> u64 {
        self.cell.visible_index().max(self.network.announced_commit.load(Ordering::Acquire))
    }

    /// The voters to ask, and the vote that elected this leader. `None` until it has applied an entry of its own.
    pub(super) fn voters_to_ask(&self) -> Option<(Vote, Vec<Replica>)> {
        let metrics = self.network.fast_quorum.metrics()?;
        let vote = established_vote(&metrics)?;
        Some((vote, self.network.fast_quorum.voters(&metrics)?))
    }

    /// A read index without any wait. `None` unless the [promises](super::super::network::quorum_contact) of a quorum are still
    /// trusted, and while the members change.
    pub(crate) fn trust_lease(&self) -> Option<LogId> {
        let metrics = self.network.fast_quorum.metrics()?;
        let has_promises = self.network.contact.use_lease(&metrics);
        // The late successor of an earlier leader may get votes despite this lease, if that leader had the same term.
        // Its log is too old for that once a quorum has an entry of this leader.
        let vote = established_vote(&metrics)?;
        self.network.fast_quorum.all_voters(&metrics)?;
        drop(metrics);
        // This replica is a member of the quorum, too.
        (has_promises && self.log.vote() == Some(vote)).then(|| LogId::new(vote.leader_id, self.seen_index()))
    }

    /// Has openraft send heartbeats, and waits until a quorum has answered requests that were sent from now on.
    pub(crate) async fn send_heartbeats(&self) -> ReadIndexResult {
        let began = self.network.contact.now();
        // The heartbeat that is under way must be answered first.
        let patience = self.lease + 2 * self.network.quorum_round_trip();
        let at = self.ask_openraft(LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(patience)).await?;
        let confirmed = self.network.contact.wait_for_quorum(&self.raft, began, self.lease).await;
        if confirmed { Ok(at) } else { Err(ReadIndexError::NoQuorum) }
    }

    async fn ask_openraft(&self, option: LinearizerOption) -> ReadIndexResult {
        match self.raft.get_read_linearizer(option).await {
            Ok(linearizer) => Ok(*linearizer.read_log_id().log_id()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => {
                let leader = to.leader_id.zip(to.leader_node);
                let hint = leader.map(|(id, node): (u64, NodeId)| Replica { id: ReplicaId(id), node });
                Err(ReadIndexError::NoLeader { hint })
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(ReadIndexError::NoQuorum),
            Err(RaftError::Fatal(_)) => Err(ReadIndexError::Stopped),
        }
    }

    /// For planted bugs that leave out the check: the committed index, if this replica believes that it leads.
    pub(crate) fn unchecked(&self, check: LeadershipCheck) -> Option<LogId> {
        let skips = match check {
            LeadershipCheck::Quorum => planted(Bug::ReadIndexUnconfirmed),
            LeadershipCheck::Lease => planted(Bug::LeaseNeverExpires),
        };
        if !skips {
            return None;
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        metrics.local_committed.filter(|_| metrics.state == ServerState::Leader)
    }
}
