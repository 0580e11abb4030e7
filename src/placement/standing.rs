//! Whether a node can be drained or removed, and which partitions prevent it.
//!
//! [`assess`] answers two questions for a node. Before a drain or decommission: would a partition lose its quorum, or
//! have no node for its replica? Then the request is refused. Afterwards: what does the node still wait for?
//!
//! "May this node stop now?" is the question before a drain. `node drain`, the console, `deploy roll` and `deploy stop` all
//! ask it here. Kubernetes cannot ask, and counts ready pods instead, so [`check_follows`] fails the readiness of a member
//! on which the others cannot count. [`View`] alone decides which members can follow a leader.
//!
//! The answer uses only what is known now. Another node may fail a moment later.

use super::{
    diagnosis::{Availability, Contact, Facts, View},
    map::{Map, Node, Standing},
    partition::Partition,
};
use meridian_base::key::{DRIVER, NodeId, PartitionId};
use meridian_base::words::{counted, verb};
use std::collections::BTreeSet;

/// A partition that prevents something, and why.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Blocker {
    /// The partition.
    pub partition: PartitionId,
    /// The reason, as text for users.
    pub why: String,
}

/// What a node has, and what prevents it from draining or leaving.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Assessment {
    /// Number of partitions that it has a replica of.
    pub replicas: u64,
    /// Number of partitions that it leads.
    pub leaders: u64,
    /// Why it must not start to drain or leave. Empty if it may.
    pub refused: Vec<Blocker>,
    /// What it still waits for after it has started. Empty when it is done.
    pub waiting: Vec<Blocker>,
}

/// What `node` has, and what prevents the standing `asked`. `leads` says whether the node leads a partition.
#[must_use]
pub fn assess(
    map: &Map,
    node: NodeId,
    asked: Standing,
    facts: &Facts,
    leads: impl Fn(PartitionId) -> bool,
) -> Assessment {
    // The diagnosis is patient with a node of which there is no news yet. A stop must not rely on such a node.
    let is_unknown = |id: &NodeId| matches!(facts.contact(*id), Contact::NotYet | Contact::Unwatched);
    let mut absent: BTreeSet<NodeId> = map.nodes().keys().copied().filter(is_unknown).collect();
    let now = View::new(map, facts, &absent);
    // Other draining nodes will probably be stopped soon.
    absent.extend(map.nodes().values().filter(|other| other.standing == Standing::Draining).map(|other| other.id));
    absent.insert(node);
    let after = View::new(map, facts, &absent);
    let mut assessment = Assessment::default();
    for partition in map.partitions_on(node) {
        let leads = leads(partition.id);
        assessment.replicas += 1;
        assessment.leaders += u64::from(leads);
        let blocker = |why| Blocker { partition: partition.id, why };
        let obstacle = match asked {
            Standing::Draining => obstacle_to_stop(&now, &after, partition, node),
            Standing::Leaving => obstacle_to_leave(&now, partition, node),
            _ => None,
        };
        assessment.refused.extend(obstacle.map(blocker));
        assessment.waiting.extend(pending(partition, node, asked, leads).map(blocker));
    }
    assessment
}

fn has_quorum(view: &View<'_>, partition: &Partition) -> bool {
    view.availability(partition) >= Availability::Fragile
}

/// Why a partition would do less `after` the stop of `node` than it does `now`. Other troubles, such as full memory, are no
/// obstacle: the restart may be their cure.
fn obstacle_to_stop(now: &View<'_>, after: &View<'_>, partition: &Partition, node: NodeId) -> Option<String> {
    let members = partition.members.len();
    let quorum = members / 2 + 1;
    let is_member = partition.members.iter().any(|member| member.node == node);
    // The restart of a member that is behind may bring the quorum back. Any other member may have rows that exist only there.
    if !has_quorum(now, partition) && now.behind(partition).contains(&node) {
        return None;
    }
    let loses_writes = after.lacks_room(partition) && !now.lacks_room(partition);
    if is_member && (loses_writes || !has_quorum(after, partition)) {
        let others = after.live(partition);
        let reasons = Vec::from_iter(others.iter().filter_map(|other| why_not_following(after, partition, *other)));
        let lack = if others.len() < quorum {
            format!("{} {} in contact and not draining", others.len(), verb(others.len(), "is", "are"))
        } else if reasons.is_empty() {
            "the others do not reach each other".to_owned()
        } else {
            format!("too few can follow: {}", reasons.join(", "))
        };
        return Some(format!("it needs {quorum} of its {}, and without {node} {lack}", counted(members, "member")));
    }
    if !partition.is_shrinking() || !partition.target.iter().any(|member| member.node == node) {
        return None;
    }
    let lowered = Partition { members: partition.target.clone(), ..partition.clone() };
    let loses_writes = after.lacks_room(&lowered) && !now.lacks_room(&lowered);
    (loses_writes || !has_quorum(after, &lowered)).then(|| {
        format!(
            "it is being lowered to {}, and needs {node} for their quorum",
            counted(lowered.members.len(), "member")
        )
    })
}

/// Why a live member does not store new rows of a partition.
fn why_not_following(view: &View<'_>, partition: &Partition, member: NodeId) -> Option<String> {
    if view.facts.nodes.get(&member).is_some_and(|known| known.is_disk_full) {
        Some(format!("the disk of {member} is full"))
    } else if view.able(partition).contains(&member) {
        None
    } else if view.damaged(partition).contains(&member) {
        Some(format!("the replica on {member} is damaged"))
    } else if view.is_unreached(member) {
        Some(format!("no node reaches {member}"))
    } else if view.behind(partition).contains(&member) {
        Some(format!("{member} has not caught up"))
    } else {
        Some(format!("{member} cannot write to its disk"))
    }
}

/// Why a partition cannot move its replica away from `node`.
fn obstacle_to_leave(view: &View<'_>, partition: &Partition, node: NodeId) -> Option<String> {
    let members = partition.members.len();
    let quorum = members / 2 + 1;
    let live = view.live(partition).len();
    if live < quorum {
        return Some(format!(
            "it needs {quorum} of its {} to change them, and {live} {} in contact",
            counted(members, "member"),
            verb(live, "is", "are")
        ));
    }
    if partition.id == DRIVER {
        return None;
    }
    let stays = |other: &&Node| {
        let holds = partition.replica_on(other.id).is_some();
        let standing = other.standing;
        other.id != node
            && view.alive.contains(&other.id)
            && (standing.takes_replicas() || (holds && standing.keeps_replicas()))
    };
    let left = view.map.nodes().values().filter(stays).count();
    let wanted = members.min(view.map.keyspaces()[&partition.keyspace].replicas as usize);
    (left < wanted).then(|| {
        format!(
            "it has {}, and without {node} {left} {} left for it; add a node first, or lower the replicas of its \
             keyspace",
            counted(wanted, "member"),
            verb(left, "node is", "nodes are")
        )
    })
}

/// Checks that no partition goes on without the node that looks. A node that is only slow passes. If half of the nodes or
/// more would fail, all pass, because a load balancer must keep nodes for reads and deletes.
///
/// # Errors
/// Names such a partition, and the reason.
pub fn check_follows(map: &Map, facts: &Facts) -> Result<(), String> {
    let view = View::new(map, facts, &BTreeSet::new());
    let left_behind = |node: NodeId| {
        if view.slowed_by(node).is_some() {
            return None;
        }
        map.partitions_on(node).filter(|partition| view.live(partition).contains(&node)).find_map(|partition| {
            let why = why_not_following(&view, partition, node)?;
            let goes_on = has_quorum(&view, partition) && !view.lacks_room(partition);
            goes_on.then(|| format!("{} goes on without this node: {why}", partition.id))
        })
    };
    let Some(why) = left_behind(facts.me) else { return Ok(()) };
    let failing = view.alive.iter().filter(|node| left_behind(**node).is_some()).count();
    if 2 * failing < view.alive.len() { Err(why) } else { Ok(()) }
}

/// What a draining or leaving `node` still waits for in a partition.
fn pending(partition: &Partition, node: NodeId, asked: Standing, leads: bool) -> Option<String> {
    let moving = !partition.target.iter().any(|replica| replica.node == node);
    match asked {
        Standing::Draining | Standing::Leaving if leads => Some("its leadership is being handed over".to_owned()),
        Standing::Leaving if moving => {
            let added = partition.target.iter().filter(|replica| !partition.members.contains(replica));
            let added: Vec<String> = added.map(|replica| replica.node.to_string()).collect();
            Some(if added.is_empty() {
                "its replica is being removed".to_owned()
            } else {
                format!("{} is being brought up to date", added.join(", "))
            })
        }
        Standing::Leaving => {
            Some("its replica waits for its move, because the cluster limits concurrent moves".to_owned())
        }
        _ => None,
    }
}

#[cfg(test)]
#[path = "tests/standing.rs"]
pub(crate) mod tests;
