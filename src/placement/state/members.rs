//! Commands about the members of a partition.
//!
//! The planner sets the `target`. The partition's group then changes its members, and its leader reports the result,
//! which becomes `members`. The group's own log decides who its members are: the driver accepts any report, wanted or
//! not.
//!
//! # Cancelling a change
//!
//! The planner cancels a change if, for instance, the new node has failed. This sets the target back to the current
//! members. But the group's leader may not know the new map yet, and may still add the new replica. Two rules keep this
//! safe:
//!
//! * the new replica stays in the map as `cancelled`, so that its node keeps it, until the group reports its members
//!   again;
//! * a replica that has left the group never becomes a member again under the same id. If its node is needed again, it
//!   gets a new replica.
//!
//! A change that only removes members has no new replica that could stay as `cancelled`. After a cancellation, the
//! partition would look stable and could be split, while a leader with an old map still removes members. So such a change
//! is not cancelled, but gets other members to remove. The partition then stays unstable until its group reports.

use super::{ChangedIds, State};
use crate::{
    command::{Answer, Refusal, Reply},
    limits,
    partition::{Partition, Phase},
};
use meridian_base::key::{Epoch, NodeId, PartitionId, Replica, ReplicaId};
use std::collections::BTreeSet;

impl State {
    pub(super) fn report_members(
        &mut self,
        id: PartitionId,
        epoch: u64,
        members: Vec<Replica>,
        change: &mut ChangedIds,
    ) -> Answer {
        let known = self.map.partition(id).ok_or(Refusal::PartitionUnknown(id))?;
        // The first report of a recovered group has exactly the epoch that the driver chose. Reports of the old group
        // are below it.
        if epoch < known.epoch.members || (known.phase == Phase::Active && epoch == known.epoch.members) {
            return Ok(Reply::Reported { changed: false });
        }
        let nodes: BTreeSet<NodeId> = members.iter().map(|replica| replica.node).collect();
        let invalid = |why: String| Err(Refusal::ReportInvalid { partition: id, why });
        if members.is_empty() || nodes.len() != members.len() {
            return invalid(format!("two of them share a node: {members:?}"));
        }
        // Otherwise only replicas that the driver never assigned are refused: the group's log decides who its members
        // are.
        if let Some(replica) =
            members.iter().find(|r| r.id.0 >= self.next.replica || !self.map.nodes().contains_key(&r.node))
        {
            return invalid(format!("the placement driver has not assigned {} to {}", replica.id, replica.node));
        }
        let mut partition = known.clone();
        partition.epoch.members = epoch;
        partition.phase = Phase::Active;
        // This report is newer than any cancelled target. The group will no longer add a cancelled replica that is not
        // a member now.
        partition.cancelled.clear();
        let has_left = |replica: &Replica| known.members.contains(replica) && !members.contains(replica);
        if known.target.iter().any(has_left) {
            // The change was cancelled too late: a member of the target has left the group. It must not come back under
            // its old id, since a leader with an old copy of the map knows that id and could change the members again.
            // So the target becomes what the group is now, and replicas that should still be added are cancelled.
            let is_free = |replica: &&Replica| members.iter().all(|member| member.node != replica.node);
            let added = known.target.iter().filter(|replica| !known.members.contains(replica));
            partition.cancelled = added.filter(is_free).copied().collect();
            partition.target = in_order_of(&known.target, members.clone());
        }
        partition.members = in_order_of(&partition.target, members);
        self.put_partition(partition, change);
        Ok(Reply::Reported { changed: true })
    }

    pub(super) fn set_target(
        &mut self,
        id: PartitionId,
        epoch: Epoch,
        nodes: &[NodeId],
        change: &mut ChangedIds,
    ) -> Answer {
        let known = self.map.partition(id).ok_or(Refusal::PartitionUnknown(id))?;
        let outdated = |why: String| Err(Refusal::StepOutdated { partition: id, why });
        if known.epoch != epoch {
            return outdated(format!("decided at {epoch:?}, now it is {:?}", known.epoch));
        }
        let distinct: BTreeSet<&NodeId> = nodes.iter().collect();
        if distinct.len() != nodes.len() || !limits::REPLICAS.contains(&(nodes.len() as u32)) {
            return outdated(format!("not a valid set of nodes: {nodes:?}"));
        }
        if let Some(node) = nodes.iter().find(|node| !self.map.nodes().contains_key(node)) {
            return outdated(format!("{node} does not exist"));
        }
        if known.split.is_some() || known.merge.is_some() {
            return outdated("it is being split or merged".to_owned());
        }
        let mut partition = known.clone();
        if known.is_stable() {
            let on = |node: &NodeId| partition.replica_on(*node).unwrap_or_else(|| self.fresh_replica(*node));
            partition.target = nodes.iter().map(on).collect();
        } else if known.is_shrinking() && self.rules().shrinking_may_choose_others {
            partition.target = nodes.iter().filter_map(|node| known.replica_on(*node)).collect();
            if partition.target.len() < nodes.len() || !partition.is_shrinking() {
                return outdated("members are being removed, and only others can be removed instead".to_owned());
            }
        } else if known.phase == Phase::Active
            && distinct == known.members.iter().map(|replica| &replica.node).collect()
        {
            // This cancels the change. The partition gets no new replicas until its group has written its members to
            // the log again and reported them. From then on, a leader that still follows the cancelled target may not
            // change them (see `Partition::allows_member_change`).
            let has_member = |node| partition.members.iter().any(|member| member.node == node);
            partition.cancelled = partition.replicas().filter(|replica| !has_member(replica.node)).collect();
            partition.target = nodes.iter().filter_map(|node| partition.replica_on(*node)).collect();
        } else {
            return outdated("an earlier change of its members is under way, which can only be cancelled".to_owned());
        }
        partition.members = in_order_of(&partition.target, partition.members);
        if Some(&partition) != self.map.partition(id) {
            self.put_partition(partition, change);
        }
        Ok(Reply::Stepped)
    }

    pub(super) fn set_initializer(
        &mut self,
        id: PartitionId,
        from: ReplicaId,
        to: ReplicaId,
        change: &mut ChangedIds,
    ) -> Answer {
        let known = self.map.partition(id).ok_or(Refusal::PartitionUnknown(id))?;
        let outdated = |why: String| Err(Refusal::StepOutdated { partition: id, why });
        if known.phase != Phase::Creating || known.initializer != from {
            return outdated(format!("it is {:?} and its initializer {}", known.phase, known.initializer));
        }
        if !known.members.iter().any(|replica| replica.id == to) {
            return outdated(format!("{to} is no member"));
        }
        if from != to {
            self.put_partition(Partition { initializer: to, ..known.clone() }, change);
        }
        Ok(Reply::Stepped)
    }
}

/// `members` in the order of `target`. Members that are not in the target come last, by id.
fn in_order_of(target: &[Replica], mut members: Vec<Replica>) -> Vec<Replica> {
    let rank = |replica: &Replica| target.iter().position(|wanted| wanted == replica).unwrap_or(target.len());
    members.sort_by_key(|replica| (rank(replica), replica.id));
    members
}
