//! Puts the writes of a queue above the [floor](crate::clock::floors) of their keyspace.

use super::WriteQueue;
use crate::clock::floors::KeyspaceFloor;
use meridian_base::{
    key::Version,
    plant::{Bug, planted},
};
use meridian_kv as kv;
use std::sync::Arc;
use tokio::time::Instant;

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
        (!self.may_inherit_hold() && self.floor_to_read().is_none()).then_some(last)
    }

    /// Whether the waiting writes would follow entries of an earlier leader that are not applied yet, and that may begin a watch.
    fn may_inherit_hold(&self) -> bool {
        let applied = self.group.applied();
        let term = self.group.leadership().term;
        if applied.term >= term || !self.group.is_leader() || self.group.is_stopping() {
            return false;
        }

        // A leader begins its term with an empty entry.
        let last = self.group.last_log();
        let has_inherited = last.index > applied.index + u64::from(last.term >= term);
        has_inherited && self.floor().is_some() && self.watchers.ordered_time().is_none() && self.has_waiting_changes()
    }

    /// Waits until this leader knows whether a watch orders the waiting writes, or until the deadline.
    pub(super) async fn apply_inherited(&self, deadline: Instant) {
        loop {
            let next = self.group.applied().index + 1;
            if !self.may_inherit_hold() || self.group.wait_applied(next, deadline).await.is_err() {
                return;
            }
        }
    }

    /// The floor of the keyspace, if a watch may order the waiting writes and other nodes may have higher floors.
    pub(super) fn floor_to_read(&self) -> Option<&Arc<KeyspaceFloor>> {
        let floor = self.floor()?;
        let is_ordered = self.watchers.ordered_time().is_some() || Arc::strong_count(&self.coming_holds) > 1;
        (is_ordered && !self.context.floors.is_current(floor) && self.has_waiting_changes()).then_some(floor)
    }

    fn has_waiting_changes(&self) -> bool {
        self.state.lock().waiting.iter().flat_map(|proposal| &proposal.writes).any(changes_rows)
    }
}

fn changes_rows(write: &kv::Write) -> bool {
    !write.op.items().is_empty() || matches!(write.op, kv::Op::DeleteRange { .. })
}
