//! What a [`Partition`] accepts while its log, or the memory or the disk of a member, is full.

use super::{Partition, PartitionContext};
use crate::{limits::admission::WritePermit, limits::full::Full};
use meridian_base::{
    key::{NodeId, PartitionId},
    plant::{Bug, planted},
};
use meridian_raft::Status;
use std::sync::{Arc, atomic::Ordering};
use tokio::time::Instant;

impl Partition {
    /// A permit for writes that must be answered by `deadline`. Each write must be [admitted](WritePermit::admit) to
    /// it.
    #[must_use]
    pub fn write_permit(&self, deadline: Instant) -> WritePermit {
        let PartitionContext { liveness, admission, .. } = &self.context;
        self.admission.follow_members(|| {
            let Status { voters, learners, .. } = self.group.status();
            let nodes = voters.into_iter().chain(learners).map(|member| member.node);
            nodes.filter(|node| *node != self.group.replica().node).collect()
        });
        if !liveness.is_any_full() && !admission.is_disk_full() {
            return self.admission.permit(deadline, None);
        }
        let status = self.group.status();
        let are_spared =
            (status.joint || self.has_quorum_with_room(&status)) && !self.needs_full_members.load(Ordering::Relaxed);
        let full_learner = || liveness.full_among(&status.learners, false);
        let full = liveness.full_among(&status.voters, !are_spared).or_else(full_learner);
        self.admission.permit(deadline, full).ignoring_disk(are_spared)
    }

    /// Refuses all writes until `child` is dropped, because the log cannot be purged before: see [`crate::reshape::held_logs`].
    pub(crate) fn refuse_writes_for(&self, child: &Arc<PartitionId>) {
        self.admission.refuse_writes_for(child);
    }

    /// Whether the partition goes on without this replica, because the disk here is full. It then answers no requests.
    #[must_use]
    pub fn is_left_behind(&self) -> bool {
        self.context.admission.is_disk_full()
            && !self.group.is_leader()
            && self.has_quorum_with_room(&self.group.status())
    }

    /// Whether the live voters with room on their disks are a quorum.
    fn has_quorum_with_room(&self, status: &Status) -> bool {
        let PartitionContext { liveness, admission, .. } = &self.context;
        let has_room = |node: NodeId| match node == self.group.replica().node {
            true => !admission.is_disk_full(),
            false => liveness.is_alive(node) && liveness.full(node) != Some(Full::Disk),
        };
        status.voters.iter().filter(|voter| has_room(voter.node)).count() > status.voters.len() / 2
            && !planted(Bug::OneFullDiskStopsWrites)
    }
}
