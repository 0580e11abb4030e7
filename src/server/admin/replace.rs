//! Replaces a dead node that has lost its data by a new one at the same address.
//!
//! A process with an empty data directory is not admitted at the address of a known node, because the data directory
//! may only not be mounted yet. An operator first has to say that the data is lost (`meridian node replace`). The
//! placement driver then treats the node like one without a data directory: the next process that joins at its address
//! takes its place. The planner then builds the replicas of the dead node again, on the new node or on others. The old
//! data directory is refused from then on (`resume`).

use crate::{Process, topology::standing_to_pb};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{DRIVER, NodeId},
};
use meridian_node::{Node, is_starting};
use meridian_placement::{self as placement, Command, Map, Refusal, RegisterNode};
use meridian_proto::{internal::ReserveReply, v1};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// How long a request waits for the placement driver.
const DRIVER_DEADLINE: Duration = Duration::from_secs(5);
/// How long a request waits until the node counts as dead. A node that was stopped a moment ago still seems to be
/// alive.
const SILENT_WITHIN: Duration = Duration::from_secs(3);
/// Pause between two checks whether the node is alive.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How long other nodes have to answer whether they have heard from the node.
const CONTACT_DEADLINE: Duration = Duration::from_millis(800);
/// Most nodes that are asked.
const ASKED_MAX: usize = 16;
/// How long a request waits until the new process has taken the node's place. That process tries to join every two
/// seconds.
const COMES_WITHIN: Duration = Duration::from_secs(4);
/// Most partitions that one answer names.
const BLOCKERS_MAX: usize = 20;

impl Process {
    /// Lets another process take the place of a dead node, or says what prevents that.
    pub(crate) async fn replace(&self, request: v1::ReplaceNodeRequest) -> Result<v1::ReplaceNodeReply, Error> {
        let running = self.running()?;
        let node = running.responder.node();
        let (id, map) = (NodeId(request.node), node.routing().map());
        if map.has_forgotten(id) {
            return Ok(v1::ReplaceNodeReply { standing: v1::NodeStanding::Removed.into(), ..Default::default() });
        }
        let known = map.node(id).ok_or(Refusal::NodeUnknown(id))?;
        let mut reply = v1::ReplaceNodeReply {
            standing: standing_to_pb(known.standing).into(),
            address: known.address.clone(),
            replicas: map.partitions_on(id).count() as u64,
            ..Default::default()
        };
        if !known.standing.is_present() {
            reply.successor = successor(&map, known).map_or(0, |node| node.0);
            return Ok(reply);
        }
        self.ensure_dead(node, known).await?;
        let facts = meridian_node::node_facts(node, &map);
        let view = placement::diagnosis::View::new(&map, &facts, &Default::default());
        let blockers = blockers(&map, id, |partition, other| {
            node.liveness().is_alive(other) && !view.damaged(partition).contains(&other)
        });
        if request.dry_run {
            reply.refused = blockers;
            return Ok(reply);
        }
        if !blockers.is_empty() {
            return Err(needed(id, &blockers));
        }
        let process = RegisterNode {
            cluster_id: map.cluster_id().to_owned(),
            uuid: known.uuid.clone(),
            address: known.address.clone(),
            zone: known.zone.clone(),
            weight_milli: known.weight_milli,
            previous: Some(id),
            ephemeral: true,
        };
        tracing::warn!(node = %id, address = known.address, "a node is given up: the next process at its address replaces it");
        node.driver().execute(&Command::RegisterNode(process), Instant::now() + DRIVER_DEADLINE).await?;
        reply.changed = !known.ephemeral;
        Ok(reply)
    }

    /// Replaces a dead node if a process with an empty data directory waits for its place. Returns whether the process
    /// has taken it.
    pub(crate) async fn replace_by_waiting(&self, id: NodeId) -> Result<bool, Error> {
        let running = self.running()?;
        let node = running.responder.node();
        let map = node.routing().map();
        let Some(known) = map.node(id).filter(|known| known.standing.is_present()) else { return Ok(false) };
        let there = self.identify(&known.address).await;
        let is_other = |process: &ReserveReply| process.uuid != known.uuid;
        if !there.is_ok_and(|process| is_other(&process) && process.cluster_id.is_empty()) {
            return Ok(false);
        }
        self.replace(v1::ReplaceNodeRequest { node: id.0, dry_run: false }).await?;
        let taken = async {
            while node.routing().map().node(id).is_some_and(|node| node.standing.is_present()) {
                node.routing().newer_than(node.routing().map().version()).await;
            }
        };
        Ok(timeout(COMES_WITHIN, taken).await.is_ok())
    }

    /// Checks that the node `known` is dead.
    ///
    /// # Errors
    /// `NODE_NEEDED` if any node has heard from it lately, or if it is being started.
    async fn ensure_dead(&self, node: &Node, known: &placement::Node) -> Result<(), Error> {
        if node.is_large() {
            node.liveness().until_current(&[known.id]).await;
        }
        let until = Instant::now() + SILENT_WITHIN;
        while let Some(other) = self.in_contact_with(node, known.id).await {
            if Instant::now() >= until {
                let (id, address) = (known.id, &known.address);
                let message = format!(
                    "{id} is alive at {address}: {other} is in contact with it. `meridian node list` shows which id the dead \
                     node has; to replace {id}, stop its process, or run `meridian node decommission {id}` to move its \
                     replicas away first"
                );
                return Err(Error::new(ErrorKind::NodeNeeded, message).with("node", id).outcome(Outcome::NotApplied));
            }
            sleep(LOOK_EVERY).await;
        }
        // A node that was killed while it read its log still seems to do so for a moment.
        while is_starting(node, known.id) && Instant::now() < until {
            sleep(LOOK_EVERY).await;
        }
        let there = self.identify(&known.address).await;
        if is_starting(node, known.id) || there.is_ok_and(|process| process.uuid == known.uuid) {
            let message = format!("{} is being started at {} and has its data", known.id, known.address);
            return Err(Error::new(ErrorKind::NodeNeeded, message).with("node", known.id).outcome(Outcome::NotApplied));
        }
        Ok(())
    }

    /// A node that has heard from the node `id` lately: this one or another.
    async fn in_contact_with(&self, node: &Node, id: NodeId) -> Option<NodeId> {
        if node.liveness().is_alive(id) {
            return Some(node.id());
        }
        let map = node.routing().map();
        // In a large cluster, only its partners hear it.
        let asked = if node.is_large() { map.partners_of(id, 0) } else { map.nodes().keys().copied().collect() };
        let others = asked.into_iter().filter(|other| *other != node.id() && !node.liveness().is_silent(*other));
        let others = others.filter_map(|other| map.node(other));
        let links = node.endpoint().transport().links().figures();
        let round_trip = links.values().filter_map(|link| link.round_trip).max().unwrap_or_default();
        // A new connection with TLS needs three round trips for its first answer.
        let patience = CONTACT_DEADLINE + 3 * round_trip;
        let mut answers: FuturesUnordered<_> = others
            .take(ASKED_MAX)
            .map(async |other| {
                let status = timeout(patience, self.status_at(&other.address)).await.ok()?.ok()?;
                status.nodes.iter().any(|node| node.id == id.0 && node.alive).then_some(other.id)
            })
            .collect();
        let until = Instant::now() + patience;
        while let Ok(Some(answer)) = timeout_at(until, answers.next()).await {
            if answer.is_some() {
                return answer;
            }
        }
        None
    }
}

/// The node that has taken the place of a replaced one.
fn successor(map: &Map, replaced: &placement::Node) -> Option<NodeId> {
    let mut present = map.nodes().values().filter(|node| node.standing.is_present());
    present.find(|node| node.address == replaced.address).map(|node| node.id)
}

/// The partitions that could lose data if the data of the node `id` is lost: without this node, they have no quorum of
/// live members.
fn blockers(map: &Map, id: NodeId, works: impl Fn(&placement::Partition, NodeId) -> bool) -> Vec<v1::NodeBlocker> {
    let mut blockers = Vec::new();
    for partition in map.partition_table().values() {
        let members: Vec<NodeId> = partition.members.iter().map(|member| member.node).collect();
        let live = members.iter().filter(|member| **member != id && works(partition, **member)).count();
        let quorum = members.len() / 2 + 1;
        if !members.contains(&id) || live >= quorum || blockers.len() >= BLOCKERS_MAX {
            continue;
        }
        let next = match (partition.id, members.len()) {
            (DRIVER, _) => "start the other nodes again first".to_owned(),
            (_, 1) => format!("its only replica is on {id}; if that is lost, drop the keyspace with --now first"),
            (partition, _) => format!(
                "start its other nodes again first; if they are lost, `meridian partition recover {partition}` says what can be saved"
            ),
        };
        let why = format!(
            "without {id}, {live} of its {} members are in contact, and {quorum} are needed: {next}",
            members.len()
        );
        blockers.push(v1::NodeBlocker { partition: partition.id.0, why });
    }
    blockers
}

/// Adds to an error about a dead node how the node can be replaced.
pub(crate) fn with_replace_hint(error: Error, id: NodeId) -> Error {
    let message = format!(
        "{}; {id} is out of contact: if its data is lost, `meridian node replace {id}` lets a new node start at its address",
        error.message
    );
    Error { message: message.into(), ..error }
}

fn needed(id: NodeId, blockers: &[v1::NodeBlocker]) -> Error {
    let name =
        |partition| if partition == DRIVER.0 { "the placement driver".to_owned() } else { format!("p{partition}") };
    let lines: Vec<String> =
        blockers.iter().map(|blocker| format!("{}: {}", name(blocker.partition), blocker.why)).collect();
    let message = format!("{id} may have the only copy of acknowledged data: {}", lines.join("; "));
    Error::new(ErrorKind::NodeNeeded, message).with("node", id).outcome(Outcome::NotApplied)
}
