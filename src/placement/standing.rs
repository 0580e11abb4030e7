//! Whether a node can be drained or removed, and which partitions prevent it.
//!
//! [`assess`] answers two questions for a node. Before a drain or decommission: would a partition lose its quorum, or
//! have no node for its replica? Then the request is refused. Afterwards: what does the node still wait for?
//!
//! The answer uses only what is known now. Another node may fail a moment later.

use super::{
    liveness::Liveness,
    map::{Map, Node, Standing},
    partition::Partition,
};
use meridian_base::key::{DRIVER, NodeId, PartitionId};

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

/// Partitions that have a replica on this node.
pub(super) fn held_by(map: &Map, node: NodeId) -> impl Iterator<Item = &Partition> {
    map.partitions_on(node)
}

/// What `node` has, and what prevents the standing `asked`. `leads` says whether the node leads a partition.
#[must_use]
pub fn assess(
    map: &Map,
    node: NodeId,
    asked: Standing,
    liveness: &Liveness,
    leads: impl Fn(PartitionId) -> bool,
) -> Assessment {
    let mut assessment = Assessment::default();
    for partition in held_by(map, node) {
        let leads = leads(partition.id);
        assessment.replicas += 1;
        assessment.leaders += u64::from(leads);
        let blocker = |why| Blocker { partition: partition.id, why };
        assessment.refused.extend(obstacle(map, partition, node, asked, liveness).map(blocker));
        assessment.waiting.extend(pending(partition, node, asked, leads).map(blocker));
    }
    assessment
}

/// Why a partition cannot do without `node`.
fn obstacle(map: &Map, partition: &Partition, node: NodeId, asked: Standing, liveness: &Liveness) -> Option<String> {
    let members = partition.members.len();
    let quorum = members / 2 + 1;
    let standing = |node| map.node(node).map_or(Standing::Gone, |node: &Node| node.standing);
    let live = || partition.members.iter().map(|member| member.node).filter(|node| liveness.is_alive(*node));
    // Other draining nodes do not count: they will probably be stopped soon.
    let can_stand_in = |other| other != node && liveness.is_alive(other) && standing(other) != Standing::Draining;
    let others = live().filter(|other| can_stand_in(*other)).count();
    let is_member = partition.members.iter().any(|member| member.node == node);
    match asked {
        Standing::Draining if is_member && others < quorum => Some(format!(
            "it needs {quorum} of its {members} members, and without {node} {others} are in contact and not draining"
        )),
        Standing::Draining if partition.is_shrinking() => {
            let staying = || partition.target.iter().map(|member| member.node);
            let others = staying().filter(|other| can_stand_in(*other)).count();
            let (members, quorum) = (staying().count(), staying().count() / 2 + 1);
            (staying().any(|other| other == node) && others < quorum)
                .then(|| format!("it is being lowered to {members} members, and needs {node} for their quorum"))
        }
        Standing::Leaving if live().count() < quorum => Some(format!(
            "it needs {quorum} of its {members} members to change them, and {} are in contact",
            live().count()
        )),
        Standing::Leaving if partition.id != DRIVER => {
            let stays = |other: &&Node| {
                let holds = partition.replica_on(other.id).is_some();
                let standing = other.standing;
                other.id != node
                    && liveness.is_alive(other.id)
                    && (standing.takes_replicas() || (holds && standing.keeps_replicas()))
            };
            let left = map.nodes().values().filter(stays).count();
            let wanted = members.min(map.keyspaces()[&partition.keyspace].replicas as usize);
            (left < wanted).then(|| {
                format!("it has {wanted} members, and without {node} {left} nodes are left for them; add a node first, or lower the replicas of its keyspace")
            })
        }
        _ => None,
    }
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
            Some("its replica is still to be moved, because the cluster moves only some at the same time".to_owned())
        }
        _ => None,
    }
}

#[cfg(test)]
#[path = "tests/standing.rs"]
mod tests;
