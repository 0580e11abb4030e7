//! Decides when a damaged replica leaves its group. The planner then adds a new one, as for any partition that lacks a member.
//!
//! A damaged replica is never emptied and filled again under its id. It would vote without the entries and the vote that it had
//! acknowledged. The new replica has a new id, and votes only after it has caught up.
//!
//! Invariants:
//! * a replica leaves only while a majority of the members is sound, and its files go only after its group has committed that;
//! * a partition gets its missing member before the next damaged one leaves.

use super::view::{Availability, View, nodes_of, quorum};
use crate::{Partition, Phase, Step, planner::driver_replicas};
use meridian_base::key::{DRIVER, NodeId, Replica};

impl View<'_> {
    /// Whether the members that work are a quorum, and are not known to differ.
    #[must_use]
    pub fn has_sound_majority(&self, partition: &Partition) -> bool {
        self.availability(partition) >= Availability::Fragile && !self.disputed.contains(&partition.id)
    }

    /// Whether a partition has all members that it can get now.
    #[must_use]
    pub fn is_complete(&self, partition: &Partition) -> bool {
        let is_spare = |node: &&NodeId| {
            let is_full = self.facts.nodes.get(node).is_some_and(|known| known.is_full || known.is_disk_full);
            let takes = self.map.node(**node).is_some_and(|known| known.standing.takes_replicas());
            takes && !is_full && partition.replica_on(**node).is_none()
        };
        let possible = partition.members.len() + self.alive.iter().filter(is_spare).count();
        let wanted = match partition.id {
            DRIVER => driver_replicas(possible),
            _ => possible.min(self.map.keyspaces()[&partition.keyspace].replicas as usize),
        };
        partition.is_stable() && partition.members.len() >= wanted
    }

    /// The step that takes a damaged replica out of its partition, if that may happen now.
    #[must_use]
    pub fn removal_of(&self, partition: &Partition, damaged: Replica) -> Option<Step> {
        let is_known = self.damaged(partition).contains(&damaged.node) && partition.target.contains(&damaged);
        if !is_known || partition.phase != Phase::Active || !self.has_sound_majority(partition) {
            return None;
        }
        // For a replica that is still being added, the step cancels that change.
        if partition.members.contains(&damaged) && !self.is_complete(partition) {
            return None;
        }
        Some(removal(partition, damaged.node))
    }

    /// The step that takes the running replica on a node out of its partition, if all other members work and are a quorum without it.
    #[must_use]
    pub fn removal_of_spare(&self, partition: &Partition, node: NodeId) -> Option<Step> {
        let able_others = self.able(partition).into_iter().filter(|other| *other != node).count();
        let is_spare = able_others + 1 == partition.members.len() && able_others >= quorum(partition);
        let is_member = partition.members.iter().any(|member| member.node == node);
        (is_member && is_spare && self.is_complete(partition)).then(|| removal(partition, node))
    }
}

fn removal(partition: &Partition, node: NodeId) -> Step {
    let nodes = nodes_of(partition).filter(|other| *other != node).collect();
    Step::SetTarget { partition: partition.id, epoch: partition.epoch, nodes }
}
