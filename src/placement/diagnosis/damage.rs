//! The findings about damaged files and replicas, and the summary of all checks.

use super::{
    checks::Checks,
    facts::{Facts, NodeFacts},
    findings::{Finding, LOSES_WRITES},
    kinds::Kind,
    view::{View, nodes_of, quorum},
    words,
};
use crate::Partition;
use meridian_base::{
    key::{DRIVER, NodeId, PartitionId},
    words::{counted, verb},
};
use std::collections::BTreeSet;

/// Most findings about single nodes.
const LISTED_FINDINGS_MAX: usize = 20;
/// Damage counts as repeated if a node finds it this often within a week.
const REPEATED_FROM: u32 = 3;
/// A node should have checked all its data within a week.
const OVERDUE_MS: u64 = 7 * 24 * 3_600_000;
const REPAIR_BY_HAND: &str = "Run `meridian cluster verify --repair`";

/// The checks of all nodes together.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CheckSummary {
    /// All data was checked within this time. `None` if a node has not told of a whole check.
    pub age_ms: Option<u64>,
    /// The repairs since the starts of the nodes.
    pub repairs: u64,
    /// The latest repair of some nodes that have made one within a day.
    pub last_repairs: Vec<String>,
}

impl CheckSummary {
    /// Adds up what the nodes have told.
    #[must_use]
    pub fn of(facts: &Facts) -> Self {
        let age = |known: &NodeFacts| Some(known.runs_ms.saturating_sub(known.checks.as_ref()?.whole_at_ms?));
        let told = || facts.nodes.iter().filter_map(|(id, known)| Some((id, known.checks.as_ref()?)));
        let repaired = told().filter(|(_, checks)| !checks.last_repair.is_empty()).take(LISTED_FINDINGS_MAX);
        Self {
            age_ms: facts.nodes.values().try_fold(0, |oldest, known| Some(age(known)?.max(oldest))),
            repairs: told().map(|(_, checks)| checks.repairs).sum(),
            last_repairs: repaired.map(|(id, checks)| format!("on {id}, {}", checks.last_repair)).collect(),
        }
    }
}

pub(super) fn all(view: &View<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    for (node, known) in view.facts.nodes.iter().filter(|(id, _)| view.alive.contains(id)) {
        let Some(checks) = &known.checks else { continue };
        let of_node = [
            files(*node, checks),
            stopped(view, *node, checks),
            repeated(view, *node, checks),
            overdue(*node, known.runs_ms, checks),
        ];
        found.extend(of_node.into_iter().flatten().map(|finding| finding.on([node])));
    }
    found.sort_by_key(|finding| finding.level);
    found.truncate(LISTED_FINDINGS_MAX);
    found.extend(still_answering(view));
    found.extend(disputed(view));
    found
}

fn files(node: NodeId, checks: &Checks) -> Option<Finding> {
    let what = format!("a file of {node} is damaged: {}", checks.files.first()?);
    let details = format!("Do not restart {node} before it has written the file again from memory");
    Some(Kind::FileDamaged.finding(what, if checks.only_reports { REPAIR_BY_HAND } else { "" }, details))
}

fn stopped(view: &View<'_>, node: NodeId, checks: &Checks) -> Option<Finding> {
    if checks.stopped.is_empty() {
        return None;
    }
    let ids = Vec::from_iter(checks.stopped.iter().copied().map(PartitionId));
    let what = format!(
        "{} of {node} {} not run: {}",
        counted(ids.len(), "replica"),
        verb(ids.len(), "does", "do"),
        checks.cause
    );
    let unsound = ids.iter().filter_map(|id| view.map.partition(*id)).find(|one| !view.has_sound_majority(one));
    let found = match unsound {
        Some(partition) => {
            let name = words::partitions(&[partition.id]);
            let details = format!(
                "Nothing is deleted while {name} has no sound majority; see docs/operate/damage.md \
                 (`meridian docs damage`)"
            );
            Kind::ReplicaDamaged.finding(what, choices(view, partition), details)
        }
        None if checks.only_reports => {
            Kind::ReplicaDamaged.finding(what, REPAIR_BY_HAND, "The setting verify.repair is off there")
        }
        None => Kind::ReplicaDamaged.finding(what, "", "The cluster rebuilds such replicas by itself"),
    };
    Some(found.of(&ids))
}

/// What an operator can do for a partition without a sound majority.
fn choices(view: &View<'_>, partition: &Partition) -> String {
    let damaged = view.damaged(partition);
    let others = Vec::from_iter(nodes_of(partition).filter(|node| !damaged.contains(node)));
    if others.len() >= quorum(partition) {
        return format!("Make sure that {} work", words::all_of(&others));
    }
    if others.is_empty() && view.unreadable(partition).len() < damaged.len() {
        return "Wait for the next attempts to open them; if verify.repair is off, run `meridian cluster verify --repair`".to_owned();
    }

    let way_out = match partition.id {
        DRIVER if others.is_empty() => "restore a backup into a new cluster".to_owned(),
        id if others.is_empty() => {
            format!("begin {id} empty with `meridian partition recover {id}`, and restore a backup")
        }
        DRIVER => format!("stop all nodes but {} and run `meridian cluster recover` there", others[0]),
        id => format!("continue from {} with `meridian partition recover {id}`", words::one_of(&others)),
    };
    format!("Put back a sound copy of the file, or {way_out}; {LOSES_WRITES}")
}

/// The replicas that others have found to differ, and that their own nodes have not stopped.
fn still_answering(view: &View<'_>) -> Option<Finding> {
    let has_stopped = |id: PartitionId, node: NodeId| {
        let checks = view.facts.nodes.get(&node).and_then(|known| known.checks.as_ref());
        checks.is_some_and(|checks| checks.stopped.contains(&id.0))
    };
    let running =
        view.damaged.iter().copied().filter(|(id, node)| view.alive.contains(node) && !has_stopped(*id, *node));
    let (ids, nodes): (BTreeSet<PartitionId>, BTreeSet<NodeId>) = running.unzip();
    let ids = Vec::from_iter(ids);
    let nodes = Vec::from_iter(nodes);
    let what = format!("replicas on {} differ from the majority: {}", words::all_of(&nodes), words::partitions(&ids));
    let details = "A node stops such a replica by itself";
    (!ids.is_empty()).then(|| Kind::ReplicasDiffer.finding(what, REPAIR_BY_HAND, details).on(&nodes).of(&ids))
}

fn disputed(view: &View<'_>) -> Option<Finding> {
    let ids = Vec::from_iter(view.disputed.iter().copied());
    let first = view.map.partition(*ids.first()?)?;
    let what = format!("the replicas of {} differ, and no majority agrees", words::partitions(&ids));
    let absent = Vec::from_iter(nodes_of(first).filter(|node| !view.alive.contains(node)));
    let action = match first.id {
        _ if !absent.is_empty() => format!("Start {}", words::all_of(&absent)),
        DRIVER => format!("Stop all nodes but one, and run `meridian cluster recover` there; {LOSES_WRITES}"),
        id => format!("Choose one with `meridian partition recover {id} --from NODE`; {LOSES_WRITES}"),
    };
    let details = "Those with rows answer no calls, and nothing is deleted; see docs/operate/damage.md \
                   (`meridian docs damage`)";
    Some(Kind::ReplicasDiffer.finding(what, action, details).on(&view.live(first)).of(&ids))
}

fn repeated(view: &View<'_>, node: NodeId, checks: &Checks) -> Option<Finding> {
    let address = &view.map.node(node).filter(|_| checks.recent >= REPEATED_FROM)?.address;
    let what = format!("{node} at {address} has found damage {} times within a week", checks.recent);
    let details = format!("`meridian node decommission {node}` moves its replicas away");
    Some(Kind::RepeatedDamage.finding(what, "Test the disk and the memory of that machine", details))
}

fn overdue(node: NodeId, runs_ms: u64, checks: &Checks) -> Option<Finding> {
    let age_ms = Some(runs_ms.saturating_sub(checks.whole_at_ms.unwrap_or(0))).filter(|ms| *ms > OVERDUE_MS)?;
    let what = format!("{node} has not checked all its data for {}", words::time(age_ms));
    Some(Kind::CheckOverdue.finding(
        what,
        "Run `meridian cluster verify`, or raise verify.bytes_per_s",
        &*checks.obstacle,
    ))
}
