//! Delays a new map while this node still needs a replica that the map removes.
//!
//! | the map removes | the node waits until |
//! |---|---|
//! | the parent of a split | each child here is durable, or is removed too |
//! | the replica from which a partition is recovered, or one that is [kept](crate::reshape::last_copies) | its files have all its rows |
//!
//! No timeout ends this wait, because a quorum may depend on these rows. A node that cannot write a child [leaves its
//! group](leave_unwritten_children) instead. The other members must commit that change, which proves that they have the child.
//! If that is impossible, the doctor names the child.

use crate::{Node, Partition, health, reshape::donors::Donor};
use meridian_env as env;
use meridian_placement::{
    Command, Map, Phase,
    diagnosis::{Kind, View},
};
use meridian_raft::Machine as _;
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Most time for an answer of the placement driver.
const DRIVER_DEADLINE: Duration = Duration::from_secs(3);

/// Whether this node can follow the map `new`. It is going to keep the files of the replicas in `kept`.
pub(super) fn can_follow(node: &Node, kept: &[Donor], new: &Map) -> bool {
    let can_stop = |removed: &Arc<Partition>| {
        let replica = removed.group().replica().id;
        let phase = new.partition(removed.id).map(|partition| partition.phase);
        if matches!(phase, Some(Phase::Recovering(from, _)) if from == replica) {
            // The recovery itself waits for the children.
            return removed.group().is_durable();
        }

        let is_kept = kept.iter().any(|donor| donor.key() == (removed.id, replica));
        (!is_kept || removed.group().is_durable()) && !has_unwritten_child(node, removed, new)
    };

    node.partitions().iter().filter(|here| !stays(here, new)).all(can_stop)
}

/// Whether a replica goes on running under this map.
fn stays(here: &Partition, map: &Map) -> bool {
    let replica = here.group().replica();
    let in_map = map.partition(here.id).and_then(|partition| partition.replica_on(replica.node));
    in_map == Some(replica) || map.version() < here.known_from || map.parent_of(here.id).is_some()
}

/// Whether a replica that stays may need the log of `parent` after a restart.
fn has_unwritten_child(node: &Node, parent: &Partition, map: &Map) -> bool {
    if parent.group().read(|machine, _| machine.may_freeze()) {
        return false;
    }

    // A claim does not name its child. But a child has a higher id than its parent.
    let is_opening = !node.replicas.new_children.is_empty();
    is_opening || unwritten_children(node, map).any(|child| child.id > parent.id)
}

fn unwritten_children(node: &Node, map: &Map) -> impl Iterator<Item = Arc<Partition>> {
    node.partitions().into_iter().filter(|here| !here.group().is_seed_durable() && stays(here, map))
}

/// Asks the placement driver to take the children that are not durable here out of their groups, where the other members work.
pub(super) fn leave_unwritten_children(node: &Arc<Node>, map: &Map) {
    let facts = health::node_facts(node, map);
    let view = View::new(map, &facts, &BTreeSet::new());

    for child in unwritten_children(node, map) {
        let removal = map.partition(child.id).and_then(|known| view.removal_of_spare(known, node.id()));
        tracing::warn!(partition = %child.id, leaves = removal.is_some(), "the first snapshot of a new partition is not written");
        let cause = format!("the first snapshot of {} is missing", child.id);
        node.set_host_fault(Kind::ChildUnwritten, Some(&cause));

        if let Some(step) = removal {
            let node = Arc::clone(node);
            env::spawn(async move {
                let _asked_again = node.driver().execute(&Command::Step(step), Instant::now() + DRIVER_DEADLINE).await;
            });
        }
    }
}

/// Takes back the finding of [`leave_unwritten_children`].
pub(super) fn end_report(node: &Node) {
    node.set_host_fault(Kind::ChildUnwritten, None);
}
