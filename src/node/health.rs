//! The health of the cluster, as this node sees it, and whether this node can serve.
//!
//! [`placement::diagnosis`] judges. This module gives it what the node knows.

use super::{Node, PartitionMachine, limits::full::Full, loading::successor};
use meridian_base::key::{DRIVER, NodeId, PartitionId};
use meridian_placement::{
    self as placement, Map, Standing,
    diagnosis::{Availability, Contact, Diagnosis, Facts, NodeFacts, Progress, View, progress::STALLED_MS},
};
use meridian_raft::{Group, LeadershipCheck, Machine, ReadIndexError, Role};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// A node whose disk has hung for this long does not serve.
const UNREADY_AFTER: Duration = Duration::from_secs(10);

/// What this node knows of the nodes in `map`. It has no leaders: only [`diagnose`] pays for them.
#[must_use]
pub fn node_facts(node: &Node, map: &Map) -> Facts {
    let present = map.nodes().values().filter(|other| other.standing.is_present() || other.id == node.id());
    facts_of(node, present.map(|other| other.id))
}

/// What this node knows of the nodes and the leaders in `map`.
#[must_use]
pub fn facts(node: &Node, map: &Map) -> Facts {
    let leaders = node.routing.leader_table().iter().map(|(id, leader)| (*id, leader.node)).collect();
    Facts { leaders, ..node_facts(node, map) }
}

/// What this node knows of these nodes.
pub(crate) fn facts_of(node: &Node, nodes: impl Iterator<Item = NodeId>) -> Facts {
    let clocks = node.time.wall_clocks();
    let told_clock = |id| node.liveness.hearsay.of(id, |news, _| news.clock_ms);
    let known = |id: NodeId| {
        if id == node.id() {
            let runs_ms = node.liveness.runs_for().as_millis() as u64;
            return NodeFacts {
                runs_ms,
                is_full: node.admission.is_full(),
                is_disk_full: node.admission.is_disk_full(),
                clock_ms: Some(0),
                ..node.conditions.own()
            };
        }
        let (contact, full) = (node.liveness.contact_of(id), node.liveness.full(id));
        let [is_full, is_disk_full] = [Full::Memory, Full::Disk].map(|what| full == Some(what));
        let clock_ms = clocks.get(&id).copied().or_else(|| told_clock(id)?.checked_sub(told_clock(node.id())?));
        let told = node.conditions.by_hearsay(id).filter(|_| !node.liveness.is_heard(id));
        let told = told.unwrap_or_else(|| node.conditions.of(id, contact == Contact::Heard));
        NodeFacts { contact, is_full, is_disk_full, clock_ms, ..told }
    };
    let down_after_ms = node.planner.down_after.as_millis() as u64;
    Facts { me: node.id(), down_after_ms, nodes: nodes.map(|id| (id, known(id))).collect(), leaders: BTreeMap::new() }
}

/// What is wrong with the cluster, as this node sees it, or would be wrong if the nodes in `lost` failed, too.
#[must_use]
pub fn diagnose(node: &Node, lost: &BTreeSet<NodeId>) -> Diagnosis {
    let map = node.routing.map();
    placement::diagnosis::diagnose(&map, &facts(node, &map), lost)
}

/// Checks that no replica of this node is stuck.
///
/// # Errors
/// Names one that is.
pub fn check_progress(node: &Node) -> Result<(), String> {
    node.stuck.lock().first().map_or(Ok(()), |id| Err(format!("the replica of {id} makes no progress")))
}

/// Checks that the disk of this node has not hung for ten seconds, and has lost no file.
///
/// # Errors
/// Says what is wrong.
pub fn check_disk(node: &Node) -> Result<(), String> {
    if let Some(loss) = node.lost_files() {
        return Err(format!("this node has lost files: {loss}; run `meridian cluster doctor` before you stop it"));
    }
    let Some(time) = node.liveness.disk_hung_for().filter(|time| *time >= UNREADY_AFTER) else { return Ok(()) };
    Err(format!("the disk of this node hangs: a sync has not returned for {} s", time.as_secs()))
}

/// Checks whether this node can answer requests, itself or by asking other nodes.
///
/// # Errors
/// Why it cannot.
pub fn check_serving(node: &Node) -> Result<(), String> {
    let map = node.routing.map();
    match map.standing_of(node.id()) {
        None => return Err("this node does not have the map of its cluster yet".to_owned()),
        Some(Standing::Removed | Standing::Gone) => {
            return Err("this node was removed from its cluster; its process can be stopped".to_owned());
        }
        Some(Standing::Active | Standing::Draining | Standing::Leaving) => {}
    }
    check_disk(node)?;
    let (mut heard, nobody) = (node_facts(node, &map), BTreeSet::new());
    // The diagnosis is patient with a node that has just started. But before the node has heard from a quorum, it cannot
    // reach a leader.
    heard.nodes.retain(|id, _| node.liveness.last_heard(*id).is_some());
    // A short stall of shared storage must not take all nodes out of a load balancer.
    for known in heard.nodes.values_mut() {
        known.hung_sync_ms.take_if(|ms| Duration::from_millis(*ms) < UNREADY_AFTER);
    }
    let view = View::new(&map, &heard, &nobody);
    let mut partitions = map.partition_table().values().filter(|partition| partition.id != DRIVER).peekable();
    if partitions.peek().is_none() || partitions.any(|one| view.availability(one) >= Availability::Fragile) {
        return Ok(());
    }
    let is_one_way = |id: &NodeId| {
        let is_connected = node.endpoint.transport().highest_level(*id) >= Some(node.feature_level().get());
        is_connected && node.liveness.silence(*id) >= UNREADY_AFTER
    };
    if let Some((other, own)) = map.nodes().keys().find(|id| is_one_way(id)).zip(map.node(node.id())) {
        return Err(format!(
            "{other} runs, but does not reach this node at {}. Check `advertise` and the firewall",
            own.address
        ));
    }
    Err(diagnose(node, &nobody).headline().1)
}

/// How far a node has come, while it starts or receives replicas.
#[must_use]
pub fn progress_of(node: &Node, id: NodeId) -> Option<Progress> {
    if id == node.id() {
        return node.conditions.told_here(|own| own.progress).map(Into::into);
    }
    let is_alive = node.liveness.is_alive(id);
    let hearsay = node.conditions.by_hearsay(id).filter(|_| !node.liveness.is_heard(id));
    hearsay.unwrap_or_else(|| node.conditions.of(id, is_alive)).progress
}

/// Whether another node reads its log, and makes progress with that. It is silent meanwhile, but must not be given up.
#[must_use]
pub fn is_starting(node: &Node, id: NodeId) -> bool {
    node.conditions
        .starts
        .progress(id)
        .or_else(|| progress_of(node, id))
        .is_some_and(|told| told.is_start() && told.advances())
}

/// The partitions in which this node has yet to take the place of the one that it replaces. Once it has had none of them
/// coming for a minute, it waits no more: it has them all, or the planner cannot give it the rest.
#[must_use]
pub fn inherited(node: &Node) -> Vec<PartitionId> {
    let map = node.routing.map();
    let waits = node.loading.inherited_at.lock().elapsed() < Duration::from_millis(STALLED_MS);
    if !waits || !successor::is_successor(&map, node.id()) {
        return Vec::new();
    }
    let awaited = successor::awaited(&map, &node_facts(node, &map));
    if awaited.iter().any(|(_, is_given)| *is_given) {
        *node.loading.inherited_at.lock() = Instant::now();
    }
    awaited.into_iter().map(|(id, _)| id).collect()
}

/// How far a replica of this node is behind its leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lag {
    /// The replica does not run yet: its data is being read.
    Opening,
    /// No leader answers.
    NoLeader,
    /// The leader answers.
    Known {
        /// The last log index that the leader has committed.
        committed: u64,
        /// The last log index that the replica has applied.
        applied: u64,
        /// How many snapshots the replica has installed since the node started.
        snapshots: u64,
    },
}

/// The partitions of which this node has a replica that counts for a quorum, as far as the node knows.
#[must_use]
pub fn voters_here(node: &Node) -> BTreeSet<PartitionId> {
    let map = node.routing.map();
    let is_member = |partition: &&placement::Partition| partition.members.iter().any(|m| m.node == node.id());
    let in_map = map.partitions_on(node.id()).filter(is_member).map(|partition| partition.id);
    // The log may contain splits that the map of this node does not contain yet.
    let votes = |group: &Group<PartitionMachine>| !matches!(group.role(), Role::Learner | Role::Stopped);
    let open = node.partitions().into_iter().filter(|partition| votes(partition.group())).map(|partition| partition.id);
    in_map.chain(open).collect()
}

/// Asks the leader of a partition how far this node's replica is behind it.
pub async fn lag(node: &Node, id: PartitionId, deadline: Instant) -> Lag {
    if id == DRIVER {
        let Some(group) = node.driver_group() else { return Lag::Opening };
        return lag_of(node, &group, deadline).await;
    }
    let Some(partition) = node.partition(id) else { return Lag::Opening };
    lag_of(node, partition.group(), deadline).await
}

async fn lag_of<M: Machine>(node: &Node, group: &Group<M>, deadline: Instant) -> Lag {
    match group.leader_committed(LeadershipCheck::Quorum, deadline).await {
        Ok(committed) => {
            // In this order, so that no snapshot is missed that has raised the index.
            let applied = group.applied().index;
            let snapshots = node.replicas.loaded_so_far(group.id()).map_or(0, |loaded| loaded.snapshots());
            Lag::Known { committed: committed.index, applied, snapshots }
        }
        // The node opens the replica again.
        Err(ReadIndexError::Stopped) => Lag::Opening,
        Err(_) => Lag::NoLeader,
    }
}
