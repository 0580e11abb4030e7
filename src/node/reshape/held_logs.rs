//! Keeps the log of a parent until a quorum has its child.
//!
//! A snapshot from after a split lacks the rows of the child. A replica that gets such a snapshot in place of the split's entry
//! loses its copy of these rows. So no replica of the parent takes one before the child has a quorum: a follower that returns gets
//! the entry, makes the child, and can complete that quorum. It is not enough that the leader waits, because any replica may lead
//! next.
//!
//! Meanwhile the log only grows. The leader refuses writes when it has grown by `raft.log_bytes_max`.

use crate::Node;
use meridian_base::{
    key::{PartitionId, SEED_INDEX},
    plant::{Bug, planted},
};
use meridian_placement::Map;

/// Releases the logs that are no longer needed, and stops the writes to those that have grown too long.
pub(crate) fn review(node: &Node) {
    // A machine adds to the list while it holds its own lock. So no machine may be read under the lock of the list.
    let list = &node.replicas.new_children.held_logs;
    let mut held = std::mem::take(&mut *list.lock());
    if held.is_empty() {
        return;
    }

    let map = node.routing.map();
    held.retain(|log| {
        let applied = node.partition(*log.child).map_or(0, |child| child.group().applied().index);
        is_needed(&map, *log.child, log.map_version, applied)
    });

    // A release that purges the log early has no reason to refuse writes.
    let bytes_max = node.replicas.raft.config().log_bytes_max;
    let bytes_max = if planted(Bug::ParentLogPurgedEarly) { u64::MAX } else { bytes_max };
    for log in held.iter().filter(|log| log.parent.bytes() - log.bytes_at_split > bytes_max) {
        let parent = map.parent_of(*log.child).and_then(|parent| node.partition(parent.id));
        parent.inspect(|parent| parent.refuse_writes_for(&log.child));
    }
    list.lock().append(&mut held);
}

/// Whether the child of a split may lack a quorum. `asked_in` is the version of the map that has asked for the split, and `applied`
/// the index that this node's replica of the child has applied.
pub(super) fn is_needed(map: &Map, child: PartitionId, asked_in: u64, applied: u64) -> bool {
    // An entry after the seed is committed only by replicas that have the seed. This proof needs no placement driver.
    let has_committed = applied > SEED_INDEX;
    let is_pending = || map.version() < asked_in || map.parent_of(child).is_some();
    !has_committed && is_pending()
}
