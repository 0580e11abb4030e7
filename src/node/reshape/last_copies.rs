//! Keeps the files of a replica that the map removes, while they may have the last copy of some rows.
//!
//! Usually the members of the new owner have these rows. But the members may be lost, and a recovery then needs this
//! [donor](super::donors). So the node stops such a replica, and destroys it only when:
//!
//! * a quorum of each partition that owns its rows has answered that it has the last split, merge and change of members;
//! * and no replica on this node still lacks these rows.

use super::{
    donors::{self, Donor, is_in_map},
    questions::{self, Question, SURVEY_DEADLINE},
};
use crate::{CONTACT_LOST_AFTER, Node};
use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use meridian_base::{
    key::{DRIVER, NodeId, PartitionId, Replica},
    points::{self, Point},
};
use meridian_placement::{self as placement, Map};
use meridian_raft as raft;
use std::{future::ready, io};
use tokio::time::timeout;

/// Whether a recovery may need rows that a donor has.
pub(super) async fn is_needed(node: &Node, map: &Map, donor: &Donor) -> bool {
    is_needed_by(node, donor, owners(map, donor)).await
}

/// The partitions that own the rows of a donor, unless it is their replica.
fn owners<'m>(map: &'m Map, donor: &Donor) -> Vec<&'m placement::Partition> {
    let mut owners = Vec::new();
    for span in donor.spans() {
        owners.extend(map.overlapping(donor.keyspace(), &span).filter_map(|owner| map.partition(owner.id)));
    }
    owners.retain(|owner| !donor.is_replica_of(owner));
    owners
}

async fn is_needed_by(node: &Node, donor: &Donor, owners: Vec<&placement::Partition>) -> bool {
    if owners.iter().any(|owner| is_lacking_here(node, donor, owner)) {
        return true;
    }
    join_all(owners.into_iter().map(|owner| is_confirmed(node, owner))).await.contains(&false)
}

/// Whether this node has a replica of `owner` that lacks rows of a donor from another partition.
fn is_lacking_here(node: &Node, donor: &Donor, owner: &placement::Partition) -> bool {
    if owner.id == donor.key().0 || owner.replica_on(node.id()).is_none() {
        return false;
    }
    let Some(here) = node.partition(owner.id).filter(|here| !donors::is_empty(here)) else { return true };

    let span = here.group().read(|machine, _| machine.store().span().clone());
    donor.offers(&owner.span).any(|offer| !span.contains(&offer.start))
}

/// Asks the members of a partition whether a quorum of them has its last change.
async fn is_confirmed(node: &Node, partition: &placement::Partition) -> bool {
    let quorum = partition.members.len() / 2 + 1;
    let reachable: Vec<Replica> =
        partition.members.iter().copied().filter(|member| !node.liveness.is_silent(member.node)).collect();
    if reachable.len() < quorum {
        return false;
    }

    let confirms = async |member: Replica| {
        let reply = questions::ask(node, member.node, Question::about(partition.id)).await;
        reply
            .and_then(|reply| reply.held)
            .is_some_and(|held| held.replica == member.id && held.has_last_change(partition))
    };
    let answers: FuturesUnordered<_> = reachable.into_iter().map(confirms).collect();

    // A new map waits meanwhile, so this node waits neither for the other members nor for long.
    let confirmations = answers.filter(|confirms| ready(*confirms)).take(quorum).count();
    timeout(SURVEY_DEADLINE, confirmations).await == Ok(quorum)
}

/// To be called before this node follows the map `new` in place of `old`. `removed` are its [`removed_donors`].
pub(crate) async fn keep_removed(node: &Node, removed: Vec<Donor>, old: &Map, new: &Map) -> io::Result<()> {
    let mut secured = Vec::new();
    for donor in removed {
        // The replica is about to stop, and its memory may have the last copy.
        donors::secure(node, donor.key().0).await.map_err(io::Error::other)?;
        if let Some(running) = node.replicas.any(donor.key().0) {
            // A stopped replica could not give up damaged entries, and the node could not start with them.
            running.purge_to_snapshot().await;
        }
        secured.push(donor.with_unapplied(node).await?);
    }
    if !secured.is_empty() {
        donors::keep(&node.replicas, secured)?;
    }

    let merged: Vec<PartitionId> = merged_away(node, old, new).map(|right| right.id).collect();
    for id in merged {
        points::pass(Point::MergeFollowing, id).await;
    }
    Ok(())
}

/// The replicas on this node that the map `new` removes, and that a recovery may need.
pub(crate) async fn removed_donors(node: &Node, old: &Map, new: &Map) -> Vec<Donor> {
    let is_removed = |known: &&placement::Partition| {
        let is_gone = |replica: Replica| !is_in_map(new, known.id, replica.id);
        known.id != DRIVER && known.replica_on(node.id()).is_some_and(is_gone)
    };
    let removed: Vec<Donor> =
        old.partitions_on(node.id()).filter(is_removed).filter_map(|known| Donor::running(node, known)).collect();

    let if_needed = async |applied: Donor| {
        // Its log may have a merge, and with it rows of other owners. If the log cannot be read, the replica stays.
        let Ok(donor) = applied.clone().with_unapplied(node).await else { return Some(applied) };

        // Followers often hear of a split or merge a moment after the map. They need nothing while their leader lives.
        let mut owners = owners(new, &donor);
        owners.retain(|owner| owner.id == donor.key().0 || !is_led(node, owner));
        is_needed_by(node, &donor, owners).await.then_some(donor)
    };
    join_all(removed.into_iter().map(if_needed)).await.into_iter().flatten().collect()
}

/// The partitions on this node whose keys belong to a neighbour in the map `new`.
fn merged_away<'a>(node: &Node, old: &'a Map, new: &'a Map) -> impl Iterator<Item = &'a placement::Partition> {
    let gone = old.partitions_on(node.id()).filter(|known| new.partition(known.id).is_none());
    gone.filter(|known| new.keyspaces().contains_key(&known.keyspace))
}

/// Whether the replica of a partition on this node can expect all committed entries: its leader and a quorum are in contact.
fn is_led(node: &Node, partition: &placement::Partition) -> bool {
    let leader = node.partition(partition.id).and_then(|here| here.group().leadership().leader);

    // A leader that was disconnected has not heard of its successor, and has missed the same entries.
    let in_contact = partition.members.iter().filter(|member| is_in_contact(node, member.node)).count();
    leader.is_some_and(|leader| is_in_contact(node, leader.node)) && in_contact > partition.members.len() / 2
}

pub(super) fn is_in_contact(node: &Node, other: NodeId) -> bool {
    node.liveness.contact(other).is_some_and(|silence| silence < CONTACT_LOST_AFTER)
}

/// Removes the kept replicas that are no longer needed. Returns whether some are left. `map` must be durable.
pub(crate) async fn remove_unneeded(node: &Node, map: &Map) -> io::Result<bool> {
    let replicas = &node.replicas;
    let judge = async |donor: Donor| {
        // A replica is listed before it is given up, so the map may still ask for it.
        let (id, replica) = donor.key();
        let is_running = node.partition(id).is_some_and(|here| here.group().replica().id == replica);
        (is_running || is_in_map(map, id, replica) || is_needed(node, map, &donor).await, donor)
    };

    // The answers can take a second. A new map or the child of a split goes first.
    let judged = tokio::select! {
        biased;
        judged = join_all(donors::kept(replicas)?.into_iter().map(judge)) => judged,
        () = node.follow_map.notified() => {
            node.follow_map.notify_one();
            return Ok(true);
        }
    };

    let mut left = Vec::new();
    let mut unneeded = Vec::new();
    for (stays, donor) in judged {
        if stays { left.push(donor) } else { unneeded.push(donor.key()) }
    }

    for (id, _) in &unneeded {
        points::pass(Point::ReplicaDestroying, *id).await;
    }

    // The list never names a destroyed replica. After a crash in between, the files are removed as leftovers.
    if !unneeded.is_empty() {
        donors::set_kept(replicas, &left)?;
    }
    for (id, replica) in unneeded {
        tracing::info!(partition = %id, %replica, "the rows of a kept replica are no longer needed; it is destroyed");
        raft::destroy_stored(&replicas.raft.storage, id, replica).await?;
        replicas.forget_recovered(id, replica);
        points::pass(Point::ReplicaDestroyed, id).await;
    }
    Ok(!left.is_empty())
}
