//! The findings about nodes that start, or that receive replicas.

use super::{
    findings::Finding,
    kinds::{Kind, Level},
    progress::Progress,
    view::View,
    words,
};
use meridian_base::key::{NodeId, PartitionId};

/// Most nodes that get a finding.
const LISTED_NODES_MAX: usize = 10;

pub(super) fn all(view: &View<'_>) -> Vec<Finding> {
    let busy = view.alive.union(&view.silent).filter_map(|node| Some((*node, view.progress(*node)?)));
    let mut found: Vec<Finding> = busy.map(|(node, progress)| one(view, node, progress)).collect();
    found.sort_by_key(|finding| finding.level);
    found.truncate(LISTED_NODES_MAX);
    found
}

fn one(view: &View<'_>, node: NodeId, progress: Progress) -> Finding {
    let held = view.map.partitions_on(node).filter(|partition| view.behind(partition).contains(&node));
    let unready: Vec<PartitionId> = held.map(|partition| partition.id).collect();
    // Otherwise it only gets replicas that do not vote yet.
    let is_missed = progress.is_start() || !unready.is_empty();
    let what = format!("{node} {progress}");
    let found = if progress.advances() {
        let details = match unready.is_empty() {
            true => String::new(),
            false => format!("Until then it cannot take over: {}", words::partitions(&unready)),
        };
        let (level, action) = if is_missed { (Level::Starting, "Wait for it") } else { (Level::Change, "") };
        Kind::Loading.finding(what, action, details).at(level)
    } else if progress.is_start() {
        let details = format!("After {} without progress it counts as failed", words::time(view.facts.down_after_ms));
        Kind::Stalled.finding(what, format!("Look at the log and the disk of {node}"), details)
    } else {
        let level = if is_missed { Level::Problem } else { Level::Warning };
        Kind::Stalled.finding(what, format!("Look at the log of {node}"), "").at(level)
    };
    found.on([&node]).of(&unready)
}
