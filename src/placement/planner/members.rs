//! The planner of members: which nodes should have a replica of each partition.
//!
//! [`plan_members`] repairs partitions. It does five things, the most urgent first:
//!
//! 1. It gives the placement driver's own group one, three or five voters, as many as the nodes allow.
//! 2. If the node that should initialize a new group is dead, it chooses another one.
//! 3. It cancels member changes that cannot be completed because the new node is down or leaving. If a member that was
//!    to stay in a smaller group has failed, it chooses others.
//! 4. It replaces replicas on nodes that are down or leaving, adds missing ones, and removes surplus ones.
//! 5. It moves replicas and preferred leaders to the [zones](crate::leader_zones) in which their keyspace is to be led.
//!
//! The result depends only on the state and on [`Liveness`]. Nothing is remembered, so a new leader of group 0
//! continues where the old one stopped.
//!
//! Invariants:
//! * after a step, a partition has at least as many live members above its quorum as before. The exceptions are the
//!   driver's group, when nodes leave for good and fewer nodes stay than it has voters, and a partition with more members
//!   than its keyspace asks for. Members are removed only if most of the others are alive and have caught up;
//! * a partition has at most one member change at a time. All partitions together have at most [`CHANGES_MAX`] or
//!   one for each node, and at most [`RECEIVING_MAX`] of these add a replica to the same node;
//! * a node gets replicas only after it has been alive for
//!   [`ALIVE_AFTER_MS`](crate::liveness::ALIVE_AFTER_MS).

use super::{
    leader_zones::{self, Need},
    surplus::{Chooser, could_go_on},
};
use crate::{
    command::Step,
    decisions::Decision,
    liveness::Liveness,
    map::{Node, Standing},
    partition::{Partition, Phase},
    ring::{Placer, Ring},
    state::{DRIVER_REPLICAS_MAX, State},
};
use meridian_base::key::{DRIVER, NodeId, PartitionId, Replica};
use meridian_base::words::counted;
use std::collections::{BTreeMap, BTreeSet};

/// Most member changes under way at one time, in all partitions together. A cluster with more nodes allows one for
/// each node.
pub const CHANGES_MAX: usize = 64;
/// Most of them that add a replica to the same node. Each sends a snapshot there.
pub const RECEIVING_MAX: usize = 8;
/// Most steps that one call returns, or one for each node.
pub const STEPS_MAX: usize = 64;
/// A call stops after it has placed this many partitions in vain: their new nodes receive [`RECEIVING_MAX`] replicas
/// already. Placing a partition takes time.
const DEFERRED_MAX: usize = 256;

/// The next steps, the most urgent first. Empty if no partition needs a change, or none is possible for now.
#[must_use]
pub fn plan_members(state: &State, liveness: &Liveness) -> Vec<Decision> {
    let mut decisions = Vec::new();
    decisions.extend(grow_driver(state, liveness));
    decisions.extend(replace_initializers(state, liveness));
    decisions.extend(cancel_changes(state, liveness));
    decisions.extend(remove_others(state, liveness));
    let steps_max = STEPS_MAX.max(state.map().node_count());
    decisions.truncate(steps_max);
    let mut under_way = UnderWay::of(state, liveness);
    let repairs = repair(state, liveness, &mut under_way, steps_max - decisions.len());
    decisions.extend(repairs);
    let decided = decisions.iter().map(Decision::partition).collect();
    let to_zones = follow_leader_zones(state, liveness, &mut under_way, &decided, steps_max - decisions.len());
    decisions.extend(to_zones);
    decisions
}

/// Number of voters that group 0 has in a cluster of this many nodes: an odd number, at most [`DRIVER_REPLICAS_MAX`].
#[must_use]
pub fn driver_replicas(nodes: usize) -> usize {
    let most = nodes.min(DRIVER_REPLICAS_MAX as usize);
    if most.is_multiple_of(2) { most.saturating_sub(1) } else { most }
}

/// Gives group 0 one, three or five voters, as many as the nodes allow, spread over zones. It loses voters only when
/// nodes leave for good, not when nodes are dead.
fn grow_driver(state: &State, liveness: &Liveness) -> Option<Decision> {
    let driver = state.map().driver().filter(|driver| driver.is_stable())?;
    let kept = kept(state, driver, liveness);
    let lost = driver.target.len() - kept.len();
    let voters = driver_replicas(members_possible(&eligible(state, liveness), &kept));

    // A node can leave while it is no voter, because its damaged replica is being replaced. An even number of voters is left then.
    let remaining = state.map().nodes().values().filter(|node| node.standing.keeps_replicas()).count();
    let has_surplus = lost == 0 && kept.len() > driver_replicas(remaining);
    if lost == 0 && voters <= kept.len() && !has_surplus {
        return None;
    }

    // The driver gets a placer of its own, because its few replicas do not count as load for data partitions.
    let ring = Ring::new(state.map().nodes().values(), &not_alive(state, liveness));
    let mut placer = Placer::new(ring, &BTreeMap::from([(voters as u32, 1)]));
    placer.occupy(kept.iter().copied());
    let placed = placer.extend(driver.keyspace, driver.id, &kept, voters as u32);
    // Keep the order, so that the leader stays the preferred leader. Moving it to where the ring would place it gains
    // nothing.
    let added = placed.into_iter().filter(|node| !kept.contains(node));
    let mut nodes: Vec<NodeId> = kept.iter().copied().chain(added).collect();
    let leaving = driver.target.iter().any(|replica| standing(state, replica.node) == Standing::Leaving);
    let can_vote = |node: &&Node| node.standing.takes_replicas() || kept.contains(&node.id);
    let staying = state.map().nodes().values().filter(can_vote).count();
    if has_surplus || leaving && nodes.len() < driver.target.len() && driver_replicas(staying) <= nodes.len() {
        // A user removes nodes, so the group shrinks. Dead voters are removed first.
        nodes.sort_by_key(|node| !liveness.is_alive(*node));
        nodes.truncate(driver_replicas(staying));
        let all_live = nodes.iter().all(|node| liveness.is_alive(*node));
        let why = format!("{} can vote: the placement driver has {} then", counted(staying, "node"), nodes.len());
        let step = Step::SetTarget { partition: DRIVER, epoch: driver.epoch, nodes };
        return (all_live && has_quorum(driver, liveness)).then_some(Decision { step, why });
    }
    fill_up(state, driver, &mut nodes, liveness);
    let why = format!("it had {} of {} on nodes that stay", kept.len(), counted(voters, "member"));
    differs_from_target(driver, &nodes).then(|| set_target(driver, nodes, liveness, why)).flatten()
}

/// Chooses another initializer for new partitions whose initializer is on a dead node.
fn replace_initializers<'a>(state: &'a State, liveness: &'a Liveness) -> impl Iterator<Item = Decision> + 'a {
    let creating = state.map().partition_table().values().filter(|partition| partition.phase == Phase::Creating);
    creating.filter_map(|partition| {
        let from = partition.members.iter().find(|replica| replica.id == partition.initializer)?;
        let to = partition.members.iter().find(|replica| liveness.is_alive(replica.node))?;
        liveness.is_dead(from.node).then(|| Decision {
            step: Step::SetInitializer { partition: partition.id, from: from.id, to: to.id },
            why: format!("{}, which was to initialize {}, is dead", from.node, partition.id),
        })
    })
}

/// Cancels member changes that add replicas, if they cannot be completed or are no longer wanted.
fn cancel_changes<'a>(state: &'a State, liveness: &'a Liveness) -> impl Iterator<Item = Decision> + 'a {
    let adds = |partition: &&Partition| {
        partition.phase == Phase::Active && partition.target.iter().any(|replica| !partition.members.contains(replica))
    };
    let cancelled = move |partition: &Partition| {
        let why = why_cancel(state, partition, liveness)?;
        let nodes = nodes_of(&partition.members);
        Some(Decision { step: Step::SetTarget { partition: partition.id, epoch: partition.epoch, nodes }, why })
    };
    state.map().partition_table().values().filter(adds).filter_map(cancelled)
}

fn why_cancel(state: &State, partition: &Partition, liveness: &Liveness) -> Option<String> {
    let (id, members, target) = (partition.id, partition.members.len(), partition.target.len());
    let mut added = partition.target.iter().filter(|replica| !partition.members.contains(replica));
    if let Some(lost) = added.find(|replica| !stays(state, replica.node, liveness)) {
        return Some(format!("{} was to become a member of {id} and will not", lost.node));
    }
    let wanted = wanted(state, partition);
    if target > members.max(wanted) {
        return Some(format!("{id} was to get {}, and its keyspace asks for {wanted} now", counted(target, "member")));
    }
    let left = partition.target.iter().filter(|replica| !liveness.is_down(replica.node)).count();
    (target < members && left <= target / 2)
        .then(|| format!("only {left} of the {target} members that {id} was to keep are left"))
}

/// Chooses other members to stay in partitions that are getting smaller, if too few of the chosen ones can vote. The
/// leader of such a partition removes no member meanwhile.
fn remove_others(state: &State, liveness: &Liveness) -> Vec<Decision> {
    let map = state.map();
    let is_stuck = |partition: &&Partition| {
        let fails = |node: NodeId| liveness.is_dead(node) || liveness.is_behind(partition.id, node);
        partition.target.iter().filter(|replica| !fails(replica.node)).count() <= partition.target.len() / 2
    };
    let shrinking =
        map.partition_table().values().filter(|partition| partition.id != DRIVER && partition.is_shrinking());
    let mut chooser = None;
    let choose = |partition: &Partition| {
        let chooser = chooser.get_or_insert_with(|| Chooser::new(map, liveness));
        let nodes = chooser.keep(partition, nodes_of(&partition.members), partition.target.len());
        set_target(partition, nodes, liveness, "too few of the members that were to stay can vote".to_owned())
    };
    shrinking.filter(is_stuck).filter_map(choose).collect()
}

/// A partition whose members should change.
struct Repair<'a> {
    partition: &'a Partition,
    /// The nodes that can keep their replica. They may be more than `replicas`.
    kept: Vec<NodeId>,
    /// The number of members that it can have now.
    replicas: usize,
    /// Whether it has lost no member, and only gets more. Full nodes are left out then.
    only_grows: bool,
}

/// The partitions whose members should change. Those that can lose the fewest further members come first.
fn to_repair<'a>(state: &'a State, liveness: &Liveness) -> Vec<Repair<'a>> {
    let eligible = eligible(state, liveness);
    let with_room = &eligible - &liveness.full;
    let mut found = Vec::new();
    for partition in
        state.map().partition_table().values().filter(|partition| partition.id != DRIVER && partition.is_stable())
    {
        let kept = kept(state, partition, liveness);
        let only_grows = kept.len() == partition.target.len();
        let possible = members_possible(if only_grows { &with_room } else { &eligible }, &kept);
        let replicas = possible.min(wanted(state, partition));
        if replicas != kept.len() || !only_grows {
            found.push(Repair { partition, kept, replicas, only_grows });
        }
    }
    found.sort_by_cached_key(|repair| (spare(&nodes_of(&repair.partition.members), liveness), repair.partition.id));
    found
}

/// Replaces members on nodes that are down or leaving, adds missing members as far as there are nodes for them, and
/// removes surplus members.
///
/// A partition has surplus members after a user has lowered the number of replicas. It also has one if a change was
/// cancelled after the leader had added the new members, but before it had removed itself.
fn repair(state: &State, liveness: &Liveness, under_way: &mut UnderWay, steps_max: usize) -> Vec<Decision> {
    let map = state.map();
    let steps_max = steps_max.min(CHANGES_MAX.max(map.node_count()).saturating_sub(under_way.changes));
    // These are made only if a partition needs them: with a thousand nodes, this takes long.
    let (mut placers, mut chooser) = (BTreeMap::new(), None);
    let (mut decisions, mut deferred) = (Vec::new(), 0);
    for Repair { partition, mut kept, replicas, only_grows } in to_repair(state, liveness) {
        if decisions.len() >= steps_max || deferred >= DEFERRED_MAX {
            break;
        }
        let (had, wanted) = (kept.len(), wanted(state, partition));
        let (nodes, why) = if had > wanted {
            kept = chooser.get_or_insert_with(|| Chooser::new(map, liveness)).keep(partition, kept, wanted);
            (
                kept,
                format!("it had {}, and its keyspace asks for {wanted}", counted(partition.members.len(), "replica")),
            )
        } else {
            let avoids_full = only_grows && !liveness.full.is_empty();
            let avoided = || {
                let full = liveness.full.iter().copied().filter(|_| avoids_full);
                not_alive(state, liveness).into_iter().chain(full).collect::<BTreeSet<_>>()
            };
            let placer = placers.entry(avoids_full).or_insert_with(|| state.placer(&avoided(), None));
            // The placer has counted this partition on all nodes of its target, the first one as leader. Count it on the
            // kept nodes.
            placer.vacate(partition.target.iter().map(|replica| replica.node));
            placer.occupy(kept.iter().copied());
            let zones = map.leader_zones(partition.keyspace).names();
            let mut nodes = placer.extend_in(partition.keyspace, partition.id, &kept, replicas as u32, zones);
            fill_up(state, partition, &mut nodes, liveness);
            nodes.truncate(wanted);
            (nodes, why_repaired(partition, &kept, wanted, liveness))
        };
        if !differs_from_target(partition, &nodes) {
            continue;
        }
        let Some(decision) = set_target(partition, nodes.clone(), liveness, why) else { continue };
        if under_way.admit(nodes.into_iter().filter(|node| partition.replica_on(*node).is_none())) {
            decisions.push(decision);
        } else {
            deferred += 1;
        }
    }
    decisions
}

/// Moves replicas and preferred leaders to the zones of their keyspaces. Leaves out the partitions in `decided`.
///
/// These moves use only half of [`CHANGES_MAX`], so that they never keep a repair waiting for long.
fn follow_leader_zones(
    state: &State,
    liveness: &Liveness,
    under_way: &mut UnderWay,
    decided: &BTreeSet<PartitionId>,
    steps_max: usize,
) -> Vec<Decision> {
    let map = state.map();
    let needs = leader_zones::Needs::new(map, liveness);
    let with_zones = map.keyspaces().keys().filter(|id| !map.leader_zones(**id).is_empty());
    let mut placer = None;
    let mut decisions = Vec::new();
    let mut deferred = 0;
    for partition in with_zones.flat_map(|id| map.partitions_of(*id)).filter(|one| !decided.contains(&one.id)) {
        if decisions.len() >= steps_max {
            break;
        }
        match needs.of(partition) {
            Some(Need::Order) => decisions.push(leader_zones::reorder(map, partition)),
            Some(Need::Move { from, zone }) if under_way.changes < CHANGES_MAX / 2 && deferred < DEFERRED_MAX => {
                let avoided = || &not_alive(state, liveness) | &liveness.full;
                let placer = placer.get_or_insert_with(|| state.placer(&avoided(), None));
                let nodes = leader_zones::replace(map, placer, partition, from);
                let why = format!("its keyspace is to be led in the zone {zone}, where it had no replica");
                let Some(decision) = set_target(partition, nodes.clone(), liveness, why) else { continue };
                if under_way.admit(nodes.into_iter().filter(|node| partition.replica_on(*node).is_none())) {
                    decisions.push(decision);
                } else {
                    deferred += 1;
                }
            }
            Some(Need::Move { .. }) | None => {}
        }
    }
    decisions
}

/// Member changes that are under way.
struct UnderWay {
    changes: usize,
    /// How many of them add a replica to each node.
    receiving: BTreeMap<NodeId, usize>,
}

impl UnderWay {
    fn of(state: &State, liveness: &Liveness) -> Self {
        let mut under_way = Self { changes: 0, receiving: BTreeMap::new() };
        // A change that waits for a dead node sends no data, and does not count.
        let moves = |partition: &&Partition| {
            partition.phase == Phase::Active
                && !partition.is_stable()
                && !partition.target.iter().any(|replica| liveness.is_dead(replica.node))
        };
        for partition in state.map().partition_table().values().filter(moves) {
            under_way.changes += 1;
            for replica in partition.target.iter().filter(|replica| !partition.members.contains(replica)) {
                *under_way.receiving.entry(replica.node).or_default() += 1;
            }
        }
        under_way
    }

    /// Counts one more change that adds replicas to `nodes`. Returns false, and counts nothing, if one of them receives
    /// [`RECEIVING_MAX`] replicas already.
    fn admit(&mut self, nodes: impl Iterator<Item = NodeId>) -> bool {
        let nodes: Vec<NodeId> = nodes.collect();
        if nodes.iter().any(|node| self.receiving.get(node).is_some_and(|count| *count >= RECEIVING_MAX)) {
            return false;
        }
        for node in nodes {
            *self.receiving.entry(node).or_default() += 1;
        }
        self.changes += 1;
        true
    }
}

/// Why a partition gets new members, for `meridian partition why`.
fn why_repaired(partition: &Partition, kept: &[NodeId], wanted: usize, liveness: &Liveness) -> String {
    let lost = nodes_of(&partition.target).into_iter().filter(|node| !kept.contains(node));
    let cause = |node| format!("{node} is {}", if liveness.is_down(node) { "down" } else { "leaving the cluster" });
    let causes: Vec<String> = lost.map(cause).collect();
    if causes.is_empty() {
        return format!("it had {} of {}", kept.len(), counted(wanted, "replica"));
    }
    causes.join(", and ")
}

/// The number of replicas that the keyspace of a partition asks for.
fn wanted(state: &State, partition: &Partition) -> usize {
    state.map().keyspaces()[&partition.keyspace].replicas as usize
}

fn standing(state: &State, node: NodeId) -> Standing {
    state.map().node(node).map_or(Standing::Gone, |node| node.standing)
}

/// Whether a node keeps its replicas: it is neither down nor leaving.
fn stays(state: &State, node: NodeId, liveness: &Liveness) -> bool {
    standing(state, node).keeps_replicas() && !liveness.is_down(node)
}

fn nodes_of(replicas: &[Replica]) -> Vec<NodeId> {
    replicas.iter().map(|replica| replica.node).collect()
}

/// Nodes of the partition's target that keep their replica.
fn kept(state: &State, partition: &Partition, liveness: &Liveness) -> Vec<NodeId> {
    nodes_of(&partition.target).into_iter().filter(|node| stays(state, *node, liveness)).collect()
}

/// Fills up `nodes` to the size of the current target with nodes that should be replaced, if there are too few nodes to
/// replace them. Live nodes come first. Nodes that are gone for good are not used.
fn fill_up(state: &State, partition: &Partition, nodes: &mut Vec<NodeId>, liveness: &Liveness) {
    let mut lost = nodes_of(&partition.target);
    lost.retain(|node| !nodes.contains(node) && standing(state, *node).is_present());
    lost.sort_by_key(|node| !liveness.is_alive(*node));
    lost.truncate(partition.target.len().saturating_sub(nodes.len()));
    nodes.extend(lost);
}

/// How many members a partition can have: all nodes that keep their replica, dead or not, and all nodes that may get
/// one.
fn members_possible(eligible: &BTreeSet<NodeId>, kept: &[NodeId]) -> usize {
    eligible.len() + kept.iter().filter(|node| !eligible.contains(node)).count()
}

/// Live nodes that may get replicas.
fn eligible(state: &State, liveness: &Liveness) -> BTreeSet<NodeId> {
    let nodes = state.map().nodes().values().filter(|node| node.standing.takes_replicas());
    nodes.map(|node| node.id).filter(|id| liveness.is_alive(*id)).collect()
}

fn not_alive(state: &State, liveness: &Liveness) -> BTreeSet<NodeId> {
    state.map().nodes().keys().copied().filter(|node| !liveness.is_alive(*node)).collect()
}

/// Whether `nodes` differ from the nodes of the partition's target. The order does not matter.
fn differs_from_target(partition: &Partition, nodes: &[NodeId]) -> bool {
    let set = |nodes: &[NodeId]| nodes.iter().copied().collect::<BTreeSet<_>>();
    set(nodes) != set(&nodes_of(&partition.target))
}

/// How many live members there are above the quorum; `None` without a quorum.
fn spare(nodes: &[NodeId], liveness: &Liveness) -> Option<usize> {
    let live = nodes.iter().filter(|node| liveness.is_alive(**node)).count();
    live.checked_sub(nodes.len() / 2 + 1)
}

fn has_quorum(partition: &Partition, liveness: &Liveness) -> bool {
    spare(&nodes_of(&partition.members), liveness).is_some()
}

/// The step that makes `nodes` the target. `None` if the partition has no quorum now, or would have fewer live members
/// above its quorum than before. A smaller group cannot have as many: it must have all that its size allows then, and
/// a quorum that has caught up.
pub(super) fn set_target(
    partition: &Partition,
    nodes: Vec<NodeId>,
    liveness: &Liveness,
    why: String,
) -> Option<Decision> {
    let before = spare(&nodes_of(&partition.members), liveness)?;
    let after = spare(&nodes, liveness)?;
    let shrinks = nodes.len() < partition.members.len();
    if after < before.min((nodes.len() - 1) / 2) || shrinks && !could_go_on(partition, &nodes, liveness) {
        return None;
    }
    let step = Step::SetTarget { partition: partition.id, epoch: partition.epoch, nodes };
    Some(Decision { step, why })
}

#[cfg(test)]
#[path = "members_tests.rs"]
pub(crate) mod tests;

#[cfg(test)]
#[path = "repair_tests.rs"]
mod repair_tests;

#[cfg(test)]
#[path = "replicas_tests.rs"]
mod replicas_tests;
