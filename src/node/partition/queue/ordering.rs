//! Puts the writes of a queue above the [floor](crate::clock::floors) of their keyspace.

use super::WriteQueue;
use crate::clock::floors::KeyspaceFloor;
use meridian_base::{
    key::Version,
    plant::{Bug, planted},
};
use meridian_kv as kv;
use std::sync::Arc;

/// An announcement covers this many versions beyond the first one of its entry. An entry that takes more announces again.
const ANNOUNCED_VERSIONS: Version = 4_096;

impl WriteQueue {
    /// The floor of the partition's keyspace, as soon as there is one.
    pub(in crate::partition) fn floor(&self) -> Option<&Arc<KeyspaceFloor>> {
        self.floor.get().or_else(|| {
            let floor = self.context.floors.of_partition(self.group.id())?;
            Some(self.floor.get_or_init(|| floor))
        })
    }

    /// Puts the changes of a command above the floor of their keyspace, and announces their versions if a watch may order them.
    pub(super) fn order_in_keyspace(&self, command: &kv::Command, versions: &mut kv::VersionBounds) {
        let Some(floor) = self.floor().filter(|_| command.writes.iter().any(changes_rows)) else { return };
        versions.floor = versions.floor.max(Some(floor.get()).filter(|floor| *floor >= command.stamp));

        if let Some(time) = self.watchers.ordered_time().filter(|_| !planted(Bug::FloorNotRaised)) {
            let first = time.max(command.stamp).max(versions.floor.unwrap_or(0));
            self.context.floors.announce(floor, first.saturating_add(ANNOUNCED_VERSIONS));
        }
    }

    /// The number of the last proposal so far, unless the floor of the keyspace must be read first.
    pub(super) fn last_with_floor(&self) -> Option<u64> {
        // Taken first, because the floor must be current after the proposals have arrived.
        let last = self.state.lock().proposals;
        self.floor_to_read().is_none().then_some(last)
    }

    /// The floor of the keyspace, if a watch may order the waiting writes and other nodes may have higher floors.
    pub(super) fn floor_to_read(&self) -> Option<&Arc<KeyspaceFloor>> {
        let floor = self.floor()?;
        // A hold can lie in the log before these writes, and not be applied yet.
        let may_inherit_hold = || floor.get() > 0 && self.group.applied().term < self.group.leadership().term;
        let is_ordered =
            self.watchers.ordered_time().is_some() || Arc::strong_count(&self.coming_holds) > 1 || may_inherit_hold();

        let has_changes = || self.state.lock().waiting.iter().flat_map(|proposal| &proposal.writes).any(changes_rows);
        (is_ordered && !self.context.floors.is_current(floor) && has_changes()).then_some(floor)
    }
}

fn changes_rows(write: &kv::Write) -> bool {
    !write.op.items().is_empty() || matches!(write.op, kv::Op::DeleteRange { .. })
}
