//! Asserts that a command has kept the invariants of the driver's state. Only builds with debug assertions do this.

use super::State;
use crate::{DeltaResult, Partition};
use meridian_base::invariant;

/// An audit reads the whole map. So a map with twice this many partitions or nodes is audited at every second version.
/// The tests of the planners apply far more commands than a cluster.
const SIZE_PER_VERSION: usize = if cfg!(test) { 4 } else { 64 };
/// This many users, roles or quotas count as one partition.
const RECORDS_PER_SIZE: usize = 16;

impl State {
    /// A copy to compare with after the next command, if that command is to be audited.
    pub(super) fn copy_for_audit(&self) -> Option<Self> {
        if !cfg!(debug_assertions) {
            return None;
        }

        let users = self.map.users();
        let records = users.accounts().count() + users.roles().len() + self.map.policies().quotas().count();
        let size = self.map.partition_table().len().max(self.map.nodes().len()).max(records / RECORDS_PER_SIZE);
        let every = size.div_ceil(SIZE_PER_VERSION);
        let is_due = self.is_initialized() && self.map.version().is_multiple_of(every as u64);
        is_due.then(|| self.without_history())
    }

    /// Compares the state with the one before the last command.
    pub(super) fn audit(&self, before: &Self) {
        invariant!(self.map.check().is_ok(), "the map is sound: {:?}", self.map.check());
        invariant!(self.map.feature_level() >= before.map.feature_level(), "the feature level only rises");
        for partition in self.map.partition_table().values() {
            self.audit_partition(partition, before);
        }
        if let Some(delta) = self.delta_since(before.map.version()) {
            let mut copy = before.map.clone();
            let is_applied = copy.apply(delta) == DeltaResult::Applied;
            invariant!(is_applied == (self.map.version() > before.map.version()), "a change fits the map before it");
            invariant!(copy.encode() == self.map.encode(), "maps with the same version are equal");
        }
    }

    fn audit_partition(&self, partition: &Partition, before: &Self) {
        let id = partition.id;
        invariant!(id.0 < self.next.partition, "the id of a partition was assigned: {id}");
        invariant!(
            partition.replicas().all(|replica| replica.id.0 < self.next.replica),
            "ids of replicas were assigned: {id}"
        );
        let Some(old) = before.map.partition(id) else { return };
        invariant!(partition.epoch.bounds >= old.epoch.bounds, "the epoch of the bounds only rises: {id}");
        invariant!(partition.epoch.members >= old.epoch.members, "the epoch of the members only rises: {id}");
        invariant!(
            partition.span == old.span || partition.epoch.bounds > old.epoch.bounds,
            "new bounds have a new epoch: {id}"
        );
        for replica in partition.replicas().filter(|replica| replica.id.0 < before.next.replica) {
            invariant!(old.replicas().any(|known| known == replica), "a removed replica never comes back: {id}");
        }
    }
}
