//! The state of one partition, and the reasons for it.

use super::{
    findings::LOSES_WRITES,
    findings::repair,
    leader_zones,
    view::{Availability, View, nodes_of},
    words::{self, verb},
};
use crate::{
    map::Standing,
    partition::{MergeTask, Partition, Phase},
};
use meridian_base::key::{DRIVER, NodeId, printable};
use meridian_base::words::counted;

/// The state of a partition in one or two words.
#[must_use]
pub fn state_of(view: &View<'_>, partition: &Partition) -> &'static str {
    match partition.phase {
        Phase::Creating => "creating",
        Phase::Recovering(..) => "recovering",
        Phase::Active if view.availability(partition) < Availability::Fragile => "no quorum",
        Phase::Active if !view.is_led(partition) => "no leader",
        Phase::Active if !partition.is_stable() || has_surplus(view, partition) => "changing",
        Phase::Active if view.able(partition).len() < wanted(view, partition) => "under-replicated",
        Phase::Active => "active",
    }
}

fn wanted(view: &View<'_>, partition: &Partition) -> usize {
    view.map.keyspaces().get(&partition.keyspace).map_or(0, |keyspace| keyspace.replicas as usize)
}

fn has_surplus(view: &View<'_>, partition: &Partition) -> bool {
    partition.target.len() > wanted(view, partition)
}

/// Lines of text about one partition: what is wrong or changing, and what that waits for.
#[must_use]
pub fn explain(view: &View<'_>, partition: &Partition) -> Vec<String> {
    let mut found = Vec::new();
    if partition.phase == Phase::Creating {
        found.push(format!("its group has not reported yet; {} initializes it", partition.initializer));
    }
    let members: Vec<NodeId> = nodes_of(partition).collect();
    if view.map.is_closed(partition) {
        found.push("it lacks rows, and refuses calls until they are restored".to_owned());
    } else if let Phase::Recovering(from, _) = partition.phase {
        let to = words::nodes(&members);
        found.push(format!("it is being recovered without a quorum: {to} copies the state of {from}"));
    }
    found.extend(quorum(view, partition));
    found.extend(members_at_work(view, partition));
    if view.disputed.contains(&partition.id) {
        found.push("its replicas differ: see `meridian cluster doctor`".to_owned());
    }
    found.extend(super::overload::explain(view, partition));
    found.extend(change(partition));
    let (wanted, planned) = (wanted(view, partition), partition.target.len());
    if partition.id != DRIVER && planned < wanted {
        let nodes = view.alive.len();
        found.push(format!(
            "it asks for {wanted} members, and plans for {planned} with {} in contact",
            counted(nodes, "node")
        ));
    }
    if has_surplus(view, partition) {
        found.push(format!("it will keep {wanted} of its members; the others are removed when enough have caught up"));
    }
    let has_zones = !view.map.leader_zones(partition.keyspace).is_empty();
    match (view.leader(partition), partition.target.first().map(|first| first.node)) {
        (None, _) if !view.is_led(partition) => found.push("it has no leader".to_owned()),
        _ if has_zones && !leader_zones::is_led_in_zone(view, partition) => {}
        (Some(leader), Some(first)) if leader != first && partition.id != DRIVER && view.is_led(partition) => {
            found.push(format!("{leader} leads it, but {first} is preferred and takes over once it is steady"));
        }
        _ => {}
    }
    if found.is_empty() && (!has_zones || leader_zones::is_led_in_zone(view, partition)) {
        found.push(format!("all is well: its members {} are as they should be", words::nodes(&members)));
    }
    found.extend(leader_zones::explain(view, partition));
    found
}

/// Whether the partition has a quorum, and what happens to the replicas on lost nodes.
fn quorum(view: &View<'_>, partition: &Partition) -> Option<String> {
    let silent: Vec<NodeId> =
        nodes_of(partition).filter(|node| view.silent.contains(node) && view.progress(*node).is_none()).collect();
    if view.availability(partition) < Availability::Fragile {
        let driver = view.map.driver().is_some_and(|driver| view.availability(driver) >= Availability::Fragile);
        let lost = if driver && partition.id != DRIVER {
            format!(
                "`meridian partition recover {}` says what can be saved; {LOSES_WRITES}",
                view.first_to_recover(partition)
            )
        } else {
            "see \"Lost majority\" in docs/operate/operations.md (`meridian docs operations#lost-majority`)".to_owned()
        };
        let (able, all) = (view.able(partition).len(), partition.members.len());
        let action = repair(view, &[partition]);
        let action = if action.is_empty() { action } else { format!(" {action}.") };
        let why = format!(
            "it has no quorum, so nothing can be written or changed: {able} of its {} can vote",
            counted(all, "member")
        );
        if !view.has_lost_majority(partition) {
            return Some(format!("{why}.{action}"));
        }
        return Some(format!("{why}.{action} If the others never come back, {lost}"));
    }
    if silent.is_empty() {
        return None;
    }
    let (who, verb) = (words::all_of(&silent), verb(silent.len(), "is", "are"));
    Some(if view.has_spare(partition) {
        let after = words::time(view.facts.down_after_ms);
        format!("{who} {verb} out of contact; after {after}, the replica there is replaced on another node")
    } else {
        format!("{who} {verb} out of contact, and no other node can take the replica there: start {who}")
    })
}

/// Members that are in contact, but cannot do all of their work.
fn members_at_work(view: &View<'_>, partition: &Partition) -> Vec<String> {
    let mut found = Vec::new();
    let behind = view.behind(partition);
    for node in nodes_of(partition).filter(|node| view.silent.contains(node) || behind.contains(node)) {
        found.extend(view.progress(node).map(|progress| format!("{node} {progress}")));
    }
    for node in view.live(partition) {
        if view.damaged(partition).contains(&node) {
            found.push(format!("its replica on {node} is damaged: see `meridian cluster doctor`"));
        } else if behind.contains(&node) && !view.is_loading(node) {
            found.push(format!("{node} has not caught up, and cannot take over: look at the log there"));
        }
        let Some(known) = view.facts.nodes.get(&node) else { continue };
        if known.is_full {
            found.push(format!("the memory of {node} is full, so only reads and deletes are accepted"));
        }
        if view.has_lost_files(node) {
            found.push(format!("{node} has lost files, and acknowledges nothing"));
        } else if let Some(ms) = known.hung_sync_ms {
            found.push(format!("the disk of {node} hangs: a sync has not returned for {}", words::time(ms)));
        }
        if let Some(ms) = known.slow_sync_ms {
            found.push(format!("the disk of {node} is slow: a sync takes {}", words::time(ms.into())));
        }
        if view.map.node(node).is_some_and(|node| node.standing == Standing::Draining) {
            found.push(format!("{node} is drained, and does not lead it"));
        }
    }
    found
}

/// The change that is under way.
fn change(partition: &Partition) -> Option<String> {
    if let Some(split) = &partition.split {
        let (child, at) = (split.child, printable(&split.at));
        return Some(format!("it is being split at {at}: its leader moves the keys from there on to the new {child}"));
    }
    if let Some(merge) = &partition.merge {
        let with = merge.with;
        return Some(match merge.task {
            MergeTask::Absorb => format!("{with} is being merged into it; its leader does that"),
            MergeTask::Fence => format!("the merge of {with} into it is being cancelled; its leader does that"),
            MergeTask::Seal => {
                format!("it is being merged into {with}; until that is done or cancelled, requests wait")
            }
        });
    }
    let target: Vec<NodeId> = partition.target.iter().map(|replica| replica.node).collect();
    let (from, to) = (words::nodes(&nodes_of(partition).collect::<Vec<_>>()), words::nodes(&target));
    let is_moving = partition.phase == Phase::Active && !partition.is_stable();
    is_moving.then(|| format!("its members are being changed from {from} to {to}; its leader does that"))
}
