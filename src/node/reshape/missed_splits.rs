//! Lets a node that has missed a split make the child from its own log.
//!
//! The map that names the child usually arrives before the parent has caught up. An empty child would fetch all its rows from
//! another node, although the parent has them. So the child is not opened while its parent advances towards the split.
//!
//! If the parent gets a snapshot from after the split, or stands still, the child is opened empty after all.
//!
//! After such a snapshot, the child is opened even before the map names it ([`was_skipped`]). If another member has failed, the
//! child needs this one for its quorum, without which the split never ends.

use super::donors;
use crate::{CONTACT_LOST_AFTER, Node, replicas::ParentProgress};
use bytes::Bytes;
use meridian_base::{
    key::{PartitionId, Replica, SEED_INDEX, Span},
    plant::{Bug, planted},
};
use meridian_placement::{Map, Partition};
use std::time::Duration;
use tokio::time::Instant;

/// How long a child waits for a parent that applies nothing. One message of entries can take seconds on a thin link.
const STANDSTILL_MAX: Duration = Duration::from_secs(5);
/// Pause between two looks at the parents.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// A parent keeps the lower keys. It is looked for among this many neighbours of its child.
const NEIGHBOURS_MAX: usize = 256;

/// When to call [`waits_for_parent`] and [`was_skipped`] again. `None` if no child waits.
pub(crate) fn due(node: &Node, map: &Map) -> Option<Instant> {
    // The child of a pending split waits, too. If its entry were dropped, its wait would begin again at each look, and never end.
    let is_wanted = |id: PartitionId| {
        let child = map.partition(id).cloned().or_else(|| map.parent_of(id)?.child());
        child.is_some_and(|child| child.replica_on(node.id()).is_some())
    };
    let mut waiting = node.replicas.awaited_parents.lock();
    waiting.retain(|id, _| is_wanted(*id) && node.partition(*id).is_none());

    let lacks_child =
        |parent: &Partition| parent.split.as_ref().is_some_and(|split| node.partition(split.child).is_none());
    let is_any_waiting = !waiting.is_empty() || map.partitions_on(node.id()).any(lacks_child);
    is_any_waiting.then(|| Instant::now() + LOOK_EVERY)
}

/// For a pending split whose child this node has not begun: whether the parent has passed it by a snapshot, or can only do so.
pub(crate) fn was_skipped(node: &Node, parent: &Partition) -> bool {
    let Some(here) = node.partition(parent.id) else { return false };
    // A parent that is itself a new child may have no snapshot anywhere, and takes none before its own child has a quorum.
    let needs_snapshot = parent.is_new_child() && donors::is_empty(&here);

    // In this order, because a parent can apply its split at any moment.
    let has_passed = here.epoch() > parent.epoch.bounds;
    (has_passed || needs_snapshot) && node.replicas.new_children.is_empty() && !planted(Bug::SkippedChildStaysClosed)
}

/// Whether a replica that does not run must not be opened yet, because a log on this node will create it.
pub(crate) fn waits_for_parent(node: &Node, map: &Map, child: &Partition, replica: Replica) -> bool {
    let is_first_member = child.epoch.members == SEED_INDEX && child.members.contains(&replica);
    if !is_first_member || node.replicas.has(child.id, replica) || planted(Bug::EmptyReplicaAnswers) {
        return false;
    }

    // In this order, because a parent can apply its split at any moment.
    let applied = applied_by_parent(node, map, child);
    let Some(applied) = applied.or_else(|| (!node.replicas.new_children.is_empty()).then_some(0)) else {
        return false;
    };

    let mut waiting = node.replicas.awaited_parents.lock();
    let now = || ParentProgress { applied, since: Instant::now() };
    let progress = waiting.entry(child.id).or_insert_with(now);
    if progress.applied != applied {
        *progress = now();
    }

    // Without another member, the child may need the vote of this one.
    let is_needed = child.members.iter().any(|member| node.liveness.is_silent(member.node));
    progress.since.elapsed() < if is_needed { CONTACT_LOST_AFTER } else { STANDSTILL_MAX }
}

/// The applied index of the replica on this node that still has the first key of the child.
fn applied_by_parent(node: &Node, map: &Map, child: &Partition) -> Option<u64> {
    let lower_keys = Span::new(Bytes::new(), Some(child.span.start.clone()));
    let neighbours = map.overlapping(child.keyspace, &lower_keys).rev().take(NEIGHBOURS_MAX);
    neighbours.filter(|in_map| in_map.id < child.id).find_map(|in_map| {
        let here = node.partition(in_map.id)?;
        let is_behind = here.epoch() < in_map.epoch.bounds;

        // A replica that is busy may be applying the split.
        let has_key = || here.group().try_read(|machine| machine.store().span().contains(&child.span.start));
        (is_behind && has_key().unwrap_or(true)).then(|| here.group().applied().index)
    })
}
