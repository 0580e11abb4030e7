//! The findings about nodes that are alive but hindered: closed ports, hung disks, full and long links, and frequent elections.

use super::{
    findings::{Finding, PAIRS_MAX, alive_with},
    kinds::{Kind, Level},
    view::{Availability, View, nodes_of},
    words::{self, verb},
};
use crate::partition::Partition;
use meridian_base::key::{NodeId, PartitionId};
use std::collections::BTreeSet;

pub(super) fn all(view: &View<'_>) -> Vec<Finding> {
    [unreached(view), hung_disks(view), far_quorums(view), full_links(view), frequent_elections(view)]
        .into_iter()
        .flatten()
        .collect()
}

fn unreached(view: &View<'_>) -> Option<Finding> {
    let ids: Vec<NodeId> = view.alive.iter().copied().filter(|node| view.is_unreached(*node)).collect();
    let nodes = ids.iter().filter_map(|node| view.map.node(*node));
    let named: Vec<String> = nodes.take(PAIRS_MAX).map(|node| format!("{} at {}", node.id, node.address)).collect();
    let what = format!("no node reaches {}, although {}", named.join(", "), verb(named.len(), "it runs", "they run"));
    (!named.is_empty()).then(|| Kind::Unreached.finding(what, "Check `advertise` and the firewall there", "").on(&ids))
}

fn hung_disks(view: &View<'_>) -> Option<Finding> {
    let hung = Vec::from_iter(view.hung.iter().copied().filter(|node| !view.has_lost_files(*node)));
    let longest_ms = hung.iter().filter_map(|node| view.facts.nodes.get(node)?.hung_sync_ms).max()?;
    let disk = verb(hung.len(), "disk", "disks");
    let what = format!(
        "the {disk} of {} {}: a sync has not returned for {}",
        words::all_of(&hung),
        verb(hung.len(), "hangs", "hang"),
        words::time(longest_ms)
    );
    let is_stopped = |one: &Partition| {
        nodes_of(one).any(|node| view.hung.contains(&node)) && view.availability(one) < Availability::Fragile
    };
    let (level, effect) = if view.map.partition_table().values().any(is_stopped) {
        (Level::Outage, "Writes go on when the syncs return")
    } else {
        (Level::Problem, "Other nodes take over")
    };
    let details = format!("{effect}; a node exits when a sync has hung for a minute");
    Some(
        Kind::HungDisk
            .finding(what, format!("Check the {disk} and the kernel's log there"), details)
            .at(level)
            .on(&hung),
    )
}

fn far_quorums(view: &View<'_>) -> Option<Finding> {
    let far = alive_with(view, |known| known.far_quorum_ms.is_some());
    let ms = u64::from(far.iter().filter_map(|node| view.facts.nodes.get(node)?.far_quorum_ms).max()?);
    let what = format!(
        "{} {} too far from a quorum to lead: a round trip takes up to {}",
        words::all_of(&far),
        verb(far.len(), "is", "are"),
        words::time(ms)
    );
    // These have the proportions of the defaults.
    let action = format!(
        "Check the network, or set raft.heartbeat_ms={}, raft.election_min_ms={} and raft.election_max_ms={} on all nodes",
        ms / 2,
        2 * ms,
        3 * ms
    );
    let has_no_near_member = |one: &Partition| {
        let live = view.live(one);
        live.len() > 1 && live.iter().all(|node| far.contains(node))
    };
    let level =
        if view.map.partition_table().values().any(has_no_near_member) { Level::Outage } else { Level::Warning };
    Some(Kind::FarQuorum.finding(what, action, "Higher values make a failover slower").at(level).on(&far))
}

fn full_links(view: &View<'_>) -> Option<Finding> {
    let links = &view.full_links;
    let named: Vec<String> = links.iter().take(PAIRS_MAX).map(|(from, to)| format!("from {from} to {to}")).collect();
    let more = if links.len() > PAIRS_MAX { ", …" } else { "" };
    let what = format!("{} full: {}{more}", verb(links.len(), "a link is", "links are"), named.join(", "));
    let delays_member = |(from, to): &(NodeId, NodeId)| {
        view.facts.nodes.get(from).is_some_and(|known| known.behind.values().any(|nodes| nodes.contains(to)))
    };
    let level = if links.iter().any(delays_member) { Level::Problem } else { Level::Warning };
    let details = "Writes that cannot reach a quorum in time are refused as OVERLOADED";
    let nodes = links.iter().flat_map(|(from, to)| [from, to]);
    (!links.is_empty())
        .then(|| Kind::FullLink.finding(what, "Write less, or get more bandwidth", details).at(level).on(nodes))
}

fn frequent_elections(view: &View<'_>) -> Option<Finding> {
    let nodes = alive_with(view, |known| !known.unsteady.is_empty());
    let known = nodes.iter().filter_map(|node| view.facts.nodes.get(node));
    let groups = Vec::from_iter(known.flat_map(|known| &known.unsteady).copied().collect::<BTreeSet<PartitionId>>());
    let what = format!(
        "elections are frequent: {} repeatedly lost the leadership of {}",
        words::all_of(&nodes),
        words::partitions(&groups)
    );
    let action = "Check that node's log for leader transfers, its CPU and packet loss, and the round trips in `meridian node list`";
    (!nodes.is_empty()).then(|| {
        Kind::FrequentElections.finding(what, action, "Requests wait during each election").on(&nodes).of(&groups)
    })
}
