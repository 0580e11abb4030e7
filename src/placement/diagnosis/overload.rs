//! The findings about nodes that stay [pressed](crate::pressure) although the planners have done what they can.

use super::{
    findings::{Finding, PAIRS_MAX},
    kinds::Kind,
    view::View,
    words::{self, verb},
};
use crate::{
    partition::Partition,
    pressure::{Obstacle, Pressure, Resource},
};
use meridian_base::key::{DRIVER, NodeId, PartitionId};
use std::collections::BTreeMap;

/// The lasting pressure of a node, with the name of the resource.
fn lasting(view: &View<'_>, node: NodeId) -> Option<(Pressure, &'static str)> {
    let pressure = view.facts.nodes.get(&node)?.pressure.filter(|pressure| pressure.is_lasting)?;
    let name = match pressure.resource() {
        // That is a guess, which is good enough for a split but not for a warning.
        Resource::Core => return None,
        Resource::Cpu => "CPU",
        Resource::Link => "network bandwidth",
        Resource::Disk => "disk bandwidth",
    };
    Some((pressure, name))
}

/// Why a partition is not split, and the remedy.
const fn advice(obstacle: Obstacle) -> Option<(&'static str, &'static str)> {
    match obstacle {
        Obstacle::None => None,
        Obstacle::SingleKey => Some((
            "gets most requests for a single key",
            "Read that key with a weaker consistency, which all replicas answer, or spread its writes over several keys",
        )),
        Obstacle::MovingKeys => {
            Some(("gets its requests in the order of the keys", "Use a keyspace with `--layout hashed` for such keys"))
        }
        Obstacle::Transactions => Some((
            "has many transactions that would span two partitions after a split, and become slower",
            "Give the rows of a transaction a common prefix in an ordered keyspace, or use larger machines",
        )),
        Obstacle::EtcdStore => {
            Some(("is a store of etcd's API, which is never split", "Use several stores, or larger machines"))
        }
    }
}

pub(super) fn all(view: &View<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut by_resource = BTreeMap::<&str, Vec<NodeId>>::new();
    for node in &view.alive {
        let Some((pressure, resource)) = lasting(view, *node) else { continue };
        if let Some((cause, remedy)) = advice(pressure.obstacle()) {
            let partition = PartitionId(pressure.partition);
            let what = format!("{node} is short of {resource}: {partition} {cause}");
            found.push(Kind::Overloaded.finding(what, remedy, "More nodes would not help").on([node]).of(&[partition]));
        } else {
            by_resource.entry(resource).or_default().push(*node);
        }
    }
    found.truncate(PAIRS_MAX);
    if view.facts.rebalancing().is_none() {
        found.extend(by_resource.iter().map(|(resource, nodes)| {
            let what = format!("{} {} short of {resource}", words::all_of(nodes), verb(nodes.len(), "is", "are"));
            let remedy = "Add nodes on further machines, or use larger machines";
            Kind::Overloaded.finding(what, remedy, "The work is spread as far as that helps").on(nodes)
        }));
    }
    found
}

/// Says so if the leader of a partition is overloaded.
pub(super) fn explain(view: &View<'_>, partition: &Partition) -> Option<String> {
    let leader = view.leader(partition).filter(|_| partition.id != DRIVER)?;
    let (_, resource) = lasting(view, leader)?;
    let next =
        if view.facts.rebalancing().is_some() { "work is being spread" } else { "see `meridian cluster doctor`" };
    Some(format!("its leader {leader} is short of {resource}: {next}"))
}
