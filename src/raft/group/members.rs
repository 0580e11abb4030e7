//! Changes the members of a group.
//!
//! [`RunningReplica::set_members`] looks at the members, takes the next step towards the target, and repeats that until
//! the target is reached. The steps are:
//!
//! 1. finish a joint configuration that an earlier change has left;
//! 2. add the missing replicas as learners;
//! 3. wait until they have caught up, by entries and [by time](super::promotion);
//! 4. change the voters in one joint step;
//! 5. remove the replicas that are left over.
//!
//! openraft takes a step only if the members and the leader are still those from which the step was derived.
//!
//! Invariants:
//! * A replica votes only after it has caught up, so no change lowers the number of live votes.
//! * The group gets fewer voters only while most of those that stay answer. Otherwise it could not commit the change, nor
//!   anything after it.
//! * A leader that is not in the target stops before its own removal, and names the first of [`Goal::successors`] that
//!   stays and has caught up. The caller hands over, and the new leader takes the remaining steps. If no voter of the
//!   target catches up within [`SUCCESSOR_PATIENCE`], the leader is removed without a transfer.
//! * When the goal is out of date, or another leader began the change that is under way, no further step towards the
//!   target is taken. That change is only brought to an end: the joint configuration is left, and learners are removed.
//!   Then the goal decides whether a new change may begin.

use super::promotion::Promotion;
use crate::{
    replica::running::RunningReplica,
    types::{LeaderId, LogId, Membership, Types, answered_within, runtime::detached},
};
use meridian_base::key::{NodeId, Replica, ReplicaId};
use openraft::{
    ChangeMembers, Precondition, ServerState,
    errors::{ClientWriteError, RaftError},
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// A replica has caught up when it lacks at most this many entries.
pub const LAG_MAX: u64 = 128;

/// Time between two looks at the progress.
pub(super) const POLL_EVERY: Duration = Duration::from_millis(50);

/// How long a leader that is to be removed waits for a voter of the target to catch up. Without such a voter, the group
/// needs an election once the leader is gone.
const SUCCESSOR_PATIENCE: Duration = Duration::from_secs(10);

/// How long a new member waits for a snapshot to begin with. Afterwards it gets the whole log.
const SNAPSHOT_PATIENCE: Duration = Duration::from_secs(15);

/// Why the members or the leader were not changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MembersError {
    /// This replica does not lead, or has just stopped leading.
    #[error("not the leader")]
    NotLeader {
        /// The leader, as far as this replica knows.
        leader: Option<Replica>,
    },
    /// This leader is to be removed next. It must transfer its leadership first.
    #[error("{} must lead first", to.node)]
    MustHandOver {
        /// The voter that should continue the change.
        to: Replica,
    },
    /// The deadline passed. The group may have taken any number of steps.
    #[error("not in time")]
    Timeout,
    /// The replica has stopped.
    #[error("stopped")]
    Stopped,
    /// The request cannot be carried out; the text says why.
    #[error("refused: {0}")]
    Refused(String),
}

/// What the members of a group should become.
#[derive(Clone, Copy)]
pub struct Goal<'a> {
    /// The voters. The group should have no other members.
    pub target: &'a [Replica],
    /// The membership must have been written after this index; if need be, the same members are written again. Then
    /// every change that was derived from an older membership fails.
    pub after: Option<u64>,
    /// Whether the target is still wanted. `Some(index)` asks whether a change may begin from the membership that was
    /// written at this index, which has one set of voters and no learners. `None` asks whether a change that has begun
    /// may continue.
    pub allows: &'a (dyn Fn(Option<u64>) -> bool + Sync),
    /// The voters in the order in which they should succeed a leader that is removed. Those that it omits come last.
    pub successors: &'a (dyn Fn() -> Vec<Replica> + Sync),
}

impl<'a> Goal<'a> {
    /// The goal that these replicas are the voters, whatever the members are now.
    #[must_use]
    pub fn new(target: &'a [Replica]) -> Self {
        Self { target, after: None, allows: &|_| true, successors: &Vec::new }
    }

    /// Names the best successor among the `ready` replicas of the target.
    fn hand_over_to(&self, ready: &BTreeSet<u64>) -> MembersError {
        let mut in_order = (self.successors)().into_iter().chain(self.target.iter().copied());
        let to = in_order.find(|replica| ready.contains(&replica.id.0)).expect("the target has them");
        MembersError::MustHandOver { to }
    }

    /// The node of each replica of the target.
    fn nodes(&self) -> Result<BTreeMap<u64, NodeId>, MembersError> {
        let nodes: BTreeMap<u64, NodeId> = self.target.iter().map(|replica| (replica.id.0, replica.node)).collect();
        if nodes.is_empty() || nodes.len() != self.target.len() {
            return Err(MembersError::Refused("the target is empty or names a replica twice".into()));
        }
        Ok(nodes)
    }
}

type Changed = Result<LogId, RaftError<Types, ClientWriteError<Types>>>;

/// A change of members that this replica has begun as the leader.
#[derive(Debug)]
pub(crate) struct OwnChange {
    /// Position of the last membership that it wrote.
    at: LogId,
    target: Vec<Replica>,
}

/// The next step towards a target.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Done,
    /// Writes the same members again, which finishes a joint configuration.
    LeaveJoint,
    AddLearner(Replica),
    /// Waits until these learners have caught up, or enough of these voters that are to stay.
    CatchUp(BTreeSet<u64>),
    /// Waits until a voter of the target has caught up, which can then lead.
    AwaitSuccessor,
    /// One of these voters of the target must lead, before this leader is removed.
    HandOver(BTreeSet<u64>),
    SetVoters(BTreeSet<u64>),
    Remove(BTreeSet<u64>),
}

/// The state of the group from which a step is derived.
pub(super) struct View {
    pub(super) membership: Membership,
    at: Option<LogId>,
    committed: bool,
    leader: LeaderId,
    /// Index of the leader's last entry.
    pub(super) last: u64,
    /// The number of entries that each replica lacks. Replicas that have not answered lately are missing.
    pub(super) lag: BTreeMap<u64, u64>,
}

/// The next step if the goal allows none towards its target: leaves a joint configuration, and then removes learners.
fn withdraw(view: &View) -> Result<Step, MembersError> {
    let voters: BTreeSet<u64> = view.membership.voter_ids().collect();
    let learners: BTreeSet<u64> =
        view.membership.nodes().map(|(id, _)| *id).filter(|id| !voters.contains(id)).collect();
    match (view.membership.get_joint_config().len() > 1, learners.is_empty()) {
        (true, _) => Ok(Step::LeaveJoint),
        (false, false) => Ok(Step::Remove(learners)),
        (false, true) => Err(MembersError::Refused("the goal is out of date".into())),
    }
}

impl View {
    fn index(&self) -> u64 {
        self.at.map_or(0, |at| at.index)
    }

    /// Index of the last entry that a replica has. `None` if it has not answered lately.
    pub(super) fn matched(&self, replica: u64) -> Option<u64> {
        self.lag.get(&replica).map(|lag| self.last - lag)
    }

    /// Whether `replica` is no longer a member. It may still lead for a moment.
    fn lacks(&self, replica: ReplicaId) -> bool {
        self.membership.get_node(&replica.0).is_none()
    }

    /// Whether the next step towards `goal` may be taken. From settled members, the goal decides. In the middle of a
    /// change, `own` must also show that this leader began it, with the same target.
    fn allowed_by(&self, goal: &Goal<'_>, own: Option<&OwnChange>) -> bool {
        let (voters, all) = (self.membership.voter_ids().count(), self.membership.nodes().count());
        if self.membership.get_joint_config().len() == 1 && voters == all {
            return (goal.allows)(Some(self.index()));
        }
        let on_the_way = own.is_some_and(|own| Some(own.at) == self.at && own.target == goal.target);
        on_the_way && (goal.allows)(None)
    }
}

fn next_step(view: &View, me: u64, target: &BTreeMap<u64, NodeId>) -> Step {
    let configs = view.membership.get_joint_config();
    let wanted: BTreeSet<u64> = target.keys().copied().collect();
    if configs.len() > 1 {
        return Step::LeaveJoint;
    }
    let voters = configs.first().cloned().unwrap_or_default();
    let known: BTreeSet<u64> = view.membership.nodes().map(|(id, _)| *id).collect();
    if voters != wanted {
        if let Some((id, node)) = target.iter().find(|(id, _)| !known.contains(id)) {
            return Step::AddLearner(Replica { id: ReplicaId(*id), node: *node });
        }
        let behind = |id: &&u64| view.lag.get(id).is_none_or(|lag| *lag > LAG_MAX);
        let newcomers: BTreeSet<u64> = wanted.difference(&voters).filter(behind).copied().collect();
        if !newcomers.is_empty() {
            return Step::CatchUp(newcomers);
        }
        if wanted.len() < voters.len() {
            // A leader that is to go needs only answers: its successor checks the rest.
            let fails =
                |id: &&u64| **id != me && if wanted.contains(&me) { behind(id) } else { !view.lag.contains_key(id) };
            let missing: BTreeSet<u64> = wanted.iter().filter(fails).copied().collect();
            if wanted.len() - missing.len() <= wanted.len() / 2 {
                return Step::CatchUp(missing);
            }
        }
        if wanted.contains(&me) {
            return Step::SetVoters(wanted);
        }
        // While clients write, every voter lacks a few entries. The successor gets them before it takes over.
        let ready: BTreeSet<u64> = wanted.intersection(&voters).filter(|id| !behind(id)).copied().collect();
        if !ready.is_empty() {
            return Step::HandOver(ready);
        }
        // If no old voter can lead, the new ones are added first, and this leader stays until one of them can.
        let with_me: BTreeSet<u64> = wanted.iter().copied().chain([me]).collect();
        return if voters.is_superset(&wanted) { Step::AwaitSuccessor } else { Step::SetVoters(with_me) };
    }
    let left_over: BTreeSet<u64> = known.difference(&wanted).copied().collect();
    if left_over.is_empty() { Step::Done } else { Step::Remove(left_over) }
}

impl RunningReplica {
    pub(super) fn view(&self) -> Result<View, MembersError> {
        if self.is_stopping() {
            return Err(MembersError::Stopped);
        }
        let view = self.metrics(|metrics| {
            let replication = metrics.replication.as_ref().filter(|_| metrics.state == ServerState::Leader)?;
            let last = metrics.last_log_index.unwrap_or(0);
            let answered = |id: &u64| answered_within(metrics, *id, self.hub.config.lease());
            Some(View {
                membership: metrics.membership_config.membership().clone(),
                at: *metrics.membership_config.log_id(),
                committed: metrics.membership_config.log_id() == metrics.committed_membership_config.log_id(),
                leader: metrics.vote.leader_id,
                last,
                // A replica that has not answered during the last lease counts as lacking everything.
                lag: replication
                    .iter()
                    .filter(|(id, _)| **id == self.me.id.0 || answered(id))
                    .filter_map(|(id, at)| Some((*id, last.saturating_sub((*at)?.index))))
                    .collect(),
            })
        });
        view.ok_or_else(|| self.not_leader())
    }

    fn not_leader(&self) -> MembersError {
        let leader = self.leadership.borrow().leader;
        MembersError::NotLeader { leader: leader.filter(|leader| *leader != self.me) }
    }

    /// See [`Group::set_members`](super::Group::set_members).
    pub(crate) async fn set_members(
        &self,
        goal: Goal<'_>,
        deadline: Instant,
        changing: &Mutex<Option<OwnChange>>,
    ) -> Result<(), MembersError> {
        let nodes = goal.nodes()?;
        let mut awaiting_since = None;
        let mut is_prepared = false;
        let mut promotion = None;
        loop {
            self.wake_and_confirm(deadline).await;
            let view = self.view()?;
            let mut next = self.await_promotion(next_step(&view, self.me.id.0, &nodes), &view, &mut promotion);
            if next == Step::AwaitSuccessor
                && awaiting_since.get_or_insert_with(Instant::now).elapsed() >= SUCCESSOR_PATIENCE
            {
                tracing::warn!(group = %self.group, "no voter that stays has caught up: the leader is removed without a successor");
                next = Step::SetVoters(nodes.keys().copied().collect());
            }
            if matches!(next, Step::AddLearner(_)) && !std::mem::replace(&mut is_prepared, true) {
                let patience = SNAPSHOT_PATIENCE.min(deadline.saturating_duration_since(Instant::now()) / 2);
                let _either = timeout(patience, self.spare_new_member_the_log()).await;
                continue;
            }
            let step = match next {
                _ if !view.committed => None,
                Step::Done if goal.after.is_none_or(|after| view.index() > after) => return Ok(()),
                // This leader was removed from the members. It steps down by itself, and must not change the members
                // until then. The next leader continues.
                _ if view.lacks(self.me.id) => None,
                // This changes no members, so it is enough that the target is still wanted.
                step @ Step::HandOver(_) if (goal.allows)(None) => Some(step),
                _ if !view.allowed_by(&goal, changing.lock().as_ref()) => Some(withdraw(&view)?),
                Step::Done => Some(Step::LeaveJoint),
                step => Some(step),
            };
            let conditions = [
                Precondition::LastMembershipLogId { last_membership_log_id: view.at },
                Precondition::CommittedLeaderId { committed_leader_id: view.leader },
            ];
            let change = match step {
                // Waits for progress, or for the commit of the previous change.
                None | Some(Step::Done | Step::CatchUp(_) | Step::AwaitSuccessor) => {
                    if Instant::now() >= deadline {
                        return Err(MembersError::Timeout);
                    }
                    sleep(POLL_EVERY).await;
                    continue;
                }
                Some(Step::HandOver(ready)) => return Err(goal.hand_over_to(&ready)),
                Some(Step::LeaveJoint) => ChangeMembers::AddVoterIds(BTreeSet::new()),
                Some(Step::AddLearner(replica)) => ChangeMembers::AddNodes([(replica.id.0, replica.node)].into()),
                Some(Step::SetVoters(voters)) => ChangeMembers::ReplaceAllVoters(voters),
                Some(Step::Remove(replicas)) => ChangeMembers::RemoveNodes(replicas),
            };
            let raft = self.raft.clone();
            let changed =
                detached(
                    async move { raft.change_membership_if(change, false, conditions).await.map(|done| done.log_id) },
                );
            match timeout_at(deadline, changed).await {
                Err(_elapsed) => return Err(MembersError::Timeout),
                Ok(changed) => {
                    let own = changed.as_ref().ok().map(|at| OwnChange { at: *at, target: goal.target.to_vec() });
                    *changing.lock() = own;
                    self.retry_after(changed, deadline).await?;
                }
            }
        }
    }

    /// Replaces a step that makes learners vote by a wait, until they are near in time. Begins their rounds at the first call.
    fn await_promotion(&self, step: Step, view: &View, promotion: &mut Option<Promotion>) -> Step {
        let Step::SetVoters(voters) = &step else { return step };
        let present: BTreeSet<u64> = view.membership.voter_ids().collect();
        let learners = voters - &present;
        let Some(matched) = learners.iter().filter_map(|id| view.matched(*id)).min() else { return step };

        let committed = self.log.committed().map_or(0, |at| at.index);
        let now = Instant::now();
        let promotion = promotion.get_or_insert_with(|| Promotion::begin(committed, now));
        let is_due = promotion.is_due(matched, committed, self.server.network.longest_round_trip(), now);
        if is_due { step } else { Step::CatchUp(learners) }
    }

    /// Returns `Ok` if the members should be looked at again after a change, and the error to report otherwise.
    async fn retry_after(&self, changed: Changed, deadline: Instant) -> Result<(), MembersError> {
        match changed {
            Ok(_) => Ok(()),
            Err(RaftError::Fatal(_)) => Err(MembersError::Stopped),
            // No quorum has answered lately, as after an election: try again soon. If another replica leads, the next
            // look at the members says so.
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_)))
            // Another change was written meanwhile: look at the members again.
            | Err(RaftError::APIError(ClientWriteError::PreconditionFailed(_) | ClientWriteError::ChangeMembershipError(_)))
                if Instant::now() < deadline =>
            {
                sleep(POLL_EVERY).await;
                Ok(())
            }
            Err(RaftError::APIError(error)) => {
                tracing::debug!(group = %self.group, %error, "members not changed");
                Err(MembersError::Timeout)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;

    fn view(configs: &[&[u64]], learners: &[u64], lag: &[(u64, u64)]) -> View {
        let configs: Vec<BTreeSet<u64>> = configs.iter().map(|config| config.iter().copied().collect()).collect();
        let ids = configs.iter().flatten().chain(learners).copied();
        let nodes: BTreeMap<u64, NodeId> = ids.map(|id| (id, NodeId(id))).collect();
        let membership = Membership::new(configs, nodes).unwrap();
        let leader = log_id(1, 1, 0).leader_id;
        View { membership, at: None, committed: true, leader, last: 0, lag: lag.iter().copied().collect() }
    }

    fn step(view: &View, target: &[u64]) -> Step {
        next_step(view, 1, &target.iter().map(|id| (*id, NodeId(*id))).collect())
    }

    #[test]
    fn steps_lead_from_one_replica_to_three_and_to_others() {
        let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
        let three = Replica { id: ReplicaId(2), node: NodeId(2) };
        assert_eq!(step(&view(&[&[1]], &[], &[]), &[1]), Step::Done);
        assert_eq!(step(&view(&[&[1]], &[], &[]), &[1, 2]), Step::AddLearner(three));
        assert_eq!(step(&view(&[&[1]], &[2], &[]), &[1, 2]), Step::CatchUp(set(&[2])));
        assert_eq!(step(&view(&[&[1]], &[2], &[(2, LAG_MAX + 1)]), &[1, 2]), Step::CatchUp(set(&[2])));
        assert_eq!(step(&view(&[&[1]], &[2], &[(2, LAG_MAX)]), &[1, 2]), Step::SetVoters(set(&[1, 2])));
        assert_eq!(step(&view(&[&[1], &[1, 2]], &[], &[]), &[1, 2]), Step::LeaveJoint);
        assert_eq!(step(&view(&[&[1, 2]], &[9], &[]), &[1, 2]), Step::Remove(set(&[9])));
        assert_eq!(step(&view(&[&[1, 2]], &[], &[(2, 0)]), &[2]), Step::HandOver(set(&[2])), "the leader leaves last");
    }

    #[test]
    fn a_leader_is_not_removed_before_it_has_transferred_its_leadership() {
        let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
        let three: &[&[u64]] = &[&[1, 2, 3]];
        let under_writes = view(three, &[4], &[(2, 70), (3, 9), (4, 30)]);
        assert_eq!(
            step(&under_writes, &[2, 3, 4]),
            Step::HandOver(set(&[2, 3])),
            "nobody has every entry while others write"
        );
        let slow = view(three, &[], &[(2, LAG_MAX + 1), (3, LAG_MAX + 1)]);
        assert_eq!(step(&slow, &[2, 3]), Step::AwaitSuccessor);
        let out_of_contact = view(three, &[4, 5], &[(3, 0), (4, 0), (5, 0)]);
        assert_eq!(
            step(&out_of_contact, &[2, 4, 5]),
            Step::SetVoters(set(&[1, 2, 4, 5])),
            "the new ones can lead then"
        );
        assert_eq!(
            step(&view(&[&[1]], &[2], &[(2, 5)]), &[2]),
            Step::SetVoters(set(&[1, 2])),
            "the only replica moves"
        );
        assert_eq!(step(&view(&[&[1, 2]], &[], &[(2, 5)]), &[2]), Step::HandOver(set(&[2])));
        assert_eq!(step(&view(three, &[], &[(2, 0)]), &[1, 2]), Step::SetVoters(set(&[1, 2])), "this leader stays");
    }

    #[test]
    fn no_voter_is_removed_that_the_smaller_group_would_miss() {
        let five = view(&[&[1, 2, 3, 4, 5]], &[], &[(2, 0), (3, 0), (4, LAG_MAX + 1)]);
        for (target, missing) in [(&[1, 5][..], &[5][..]), (&[1, 4, 5], &[4, 5]), (&[5], &[5]), (&[2, 5], &[5])] {
            assert_eq!(step(&five, target), Step::CatchUp(missing.iter().copied().collect()), "{target:?}");
        }
        for target in [&[1][..], &[1, 2, 5], &[1, 2, 3, 5]] {
            assert_eq!(step(&five, target), Step::SetVoters(target.iter().copied().collect()));
        }
    }
}
