//! Why partitions are not led in the first of the [zones of their keyspace](crate::leader_zones).
//!
//! The findings are only warnings, because such partitions work. They name no keyspace, because every user sees them.

use super::{
    findings::Finding,
    kinds::{Kind, Level},
    view::{View, nodes_of},
    words::{self, verb},
};
use crate::{
    map::{Node, Standing},
    partition::Partition,
};
use meridian_base::key::{NodeId, PartitionId};
use std::collections::BTreeMap;

/// Most findings.
const FINDINGS_MAX: usize = 10;
/// Most nodes whose state one sentence names.
const NODES_MAX: usize = 3;

/// What stands between a partition and a leader in its zone.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    /// The zone has no node.
    NoNode,
    /// The reason why the zone cannot lead, as the end of a sentence.
    Blocked(String),
    /// A replica is yet to be moved there.
    ReplicaComes,
    /// A replica there is yet to take over.
    LeaderComes,
}

impl Cause {
    fn text(&self) -> &str {
        match self {
            Self::NoNode => "no node is in that zone",
            Self::Blocked(why) => why,
            Self::ReplicaComes => "no replica has moved there yet",
            Self::LeaderComes => "the replica there takes over once it is steady",
        }
    }

    const fn passes_by_itself(&self) -> bool {
        matches!(self, Self::ReplicaComes | Self::LeaderComes)
    }
}

/// Whether the keyspace of a partition has zones, and the partition is led in the first one.
#[must_use]
pub fn is_led_in_zone(view: &View<'_>, partition: &Partition) -> bool {
    let zones = view.map.leader_zones(partition.keyspace);
    !zones.is_empty() && view.working_leader(partition).is_some_and(|leader| zones.rank(leader) == 0)
}

/// Why a partition cannot be led in its first zone. `None` if it is led there, or will be without help.
#[must_use]
pub fn obstacle_to_zone(view: &View<'_>, partition: &Partition) -> Option<String> {
    let (_, cause) = cause(view, partition).filter(|(_, cause)| !cause.passes_by_itself())?;
    Some(cause.text().to_owned())
}

/// The first zone of a partition, and why it is not led there.
fn cause<'a>(view: &View<'a>, partition: &Partition) -> Option<(&'a str, Cause)> {
    let zone = view.map.leader_zones(partition.keyspace).names().first()?;
    if is_led_in_zone(view, partition) {
        return None;
    }
    let is_there = |node: &&Node| node.zone == *zone && node.standing.is_present();
    let members: Vec<&Node> = nodes_of(partition).filter_map(|id| view.map.node(id)).filter(is_there).collect();
    if members.is_empty() {
        let nodes: Vec<&Node> = view.map.nodes().values().filter(is_there).collect();
        return Some((zone, without_replica(view, partition, &nodes)));
    }
    let blocked = all_hindered(&members, |node| why_not_leader(view, partition, node));
    Some((zone, blocked.map_or(Cause::LeaderComes, Cause::Blocked)))
}

/// The cause for a partition that has no replica on the `nodes` of its zone.
fn without_replica(view: &View<'_>, partition: &Partition, nodes: &[&Node]) -> Cause {
    if nodes.is_empty() {
        return Cause::NoNode;
    }
    let is_full = |node: &Node| view.facts.nodes.get(&node.id).is_some_and(|known| known.is_full);
    let why_not = |node: &Node| why_unusable(view, node).or_else(|| is_full(node).then_some("is full"));
    if let Some(why) = all_hindered(nodes, why_not) {
        return Cause::Blocked(format!("that zone has no replica, and {why}"));
    }
    let able = view.able(partition);
    let missing: Vec<NodeId> = nodes_of(partition).filter(|node| !able.contains(node)).collect();
    if missing.is_empty() {
        return Cause::ReplicaComes;
    }
    Cause::Blocked(format!("that zone has no replica, and the move waits for {}", words::all_of(&missing)))
}

/// What hinders these nodes, if each of them is hindered.
fn all_hindered(nodes: &[&Node], why: impl Fn(&Node) -> Option<&'static str>) -> Option<String> {
    let reasons = nodes.iter().map(|node| Some(format!("{} {}", node.id, why(node)?)));
    let mut reasons: Vec<String> = reasons.collect::<Option<_>>()?;
    if reasons.len() > NODES_MAX {
        reasons.truncate(NODES_MAX);
        reasons.push("…".to_owned());
    }
    Some(reasons.join(", "))
}

/// Why a node gets neither replicas nor leaders.
fn why_unusable(view: &View<'_>, node: &Node) -> Option<&'static str> {
    if !view.alive.contains(&node.id) {
        Some("is out of contact")
    } else if node.standing == Standing::Draining {
        Some("is drained")
    } else if node.standing == Standing::Leaving {
        Some("is leaving")
    } else {
        view.facts.nodes.get(&node.id)?.is_disk_full.then_some("has a full disk")
    }
}

/// Why a member does not take over.
fn why_not_leader(view: &View<'_>, partition: &Partition, node: &Node) -> Option<&'static str> {
    if let Some(why) = why_unusable(view, node) {
        return Some(why);
    }
    let misses = |other: NodeId| view.disconnected.contains(&(node.id.min(other), node.id.max(other)));
    if view.hung.contains(&node.id) {
        Some("has a disk that hangs or has lost files")
    } else if view.behind(partition).contains(&node.id) {
        Some("has not caught up")
    } else if nodes_of(partition).any(misses) {
        Some("does not reach all other members")
    } else {
        view.facts.nodes.get(&node.id)?.far_quorum_ms.map(|_| "is too far from a quorum")
    }
}

/// The line of `partition why` about the zones, if the keyspace has any.
pub(super) fn explain(view: &View<'_>, partition: &Partition) -> Option<String> {
    let zones = view.map.leader_zones(partition.keyspace);
    let first = zones.names().first()?;
    let leader = view.map.node(view.working_leader(partition)?)?;
    let place = if leader.zone.is_empty() { "without a zone".to_owned() } else { format!("in {}", leader.zone) };
    let asked = format!("its keyspace asks for leaders in {zones}, and {} {place} leads it", leader.id);
    Some(match cause(view, partition) {
        Some((_, cause)) => format!("{asked}; it is not led in {first}: {}", cause.text()),
        None => asked,
    })
}

/// One finding for each zone and cause. Partitions without a leader have findings of their own.
pub(super) fn all(view: &View<'_>) -> Vec<Finding> {
    let map = view.map;
    let with_zones = map.keyspaces().values().filter(|one| !one.is_internal() && !map.leader_zones(one.id).is_empty());
    let partitions = with_zones.flat_map(|keyspace| map.partitions_of(keyspace.id));
    let mut by_cause: BTreeMap<(&str, Cause), Vec<PartitionId>> = BTreeMap::new();
    for partition in partitions.filter(|partition| view.working_leader(partition).is_some()) {
        if let Some(key) = cause(view, partition) {
            by_cause.entry(key).or_default().push(partition.id);
        }
    }
    let describe = |((zone, cause), ids): ((&str, Cause), Vec<PartitionId>)| {
        let count = words::count(ids.len());
        let what = format!("{count} {} not led in the zone {zone}: {}", verb(ids.len(), "is", "are"), cause.text());
        let action = match cause {
            Cause::NoNode => format!(
                "Start a node with `--zone {zone}`, choose other zones, or run `meridian keyspace alter NAME --leaders-anywhere`"
            ),
            _ => String::new(),
        };
        let level = if cause.passes_by_itself() { Level::Change } else { Level::Warning };
        let details = format!("Writes from that zone take longer for {}", words::partitions(&ids));
        Kind::LeaderZone.finding(what, action, details).at(level).of(&ids)
    };
    by_cause.into_iter().take(FINDINGS_MAX).map(describe).collect()
}
