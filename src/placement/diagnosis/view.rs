//! Which nodes and replicas can do their work, from the point of view of one node.
//!
//! A replica counts for a quorum if its node is alive, its disk answers, and it has caught up with its leader. A node is
//! alive if the node that looks hears it, or hears of it from others.
//! So all nodes judge alike, also those that do not reach each other.

use super::{
    facts::{Contact, Facts},
    kinds::Kind,
    progress::{Progress, UNREADY_LISTED_MAX},
};
use crate::{
    map::Map,
    partition::{MergeTask, Partition},
};
use meridian_base::key::{NodeId, PartitionId};
use std::collections::{BTreeMap, BTreeSet};

/// A node that is silent here for this long, but that others hear, counts as alive. Earlier, the others may not have
/// noticed its silence yet.
const ASK_OTHERS_AFTER_MS: u64 = 2_500;
/// A node that has run for less than this may not have heard from all others yet.
const CONNECTING_MS: u64 = 5_000;

/// Which requests a partition can answer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Availability {
    /// No member is alive: nothing can be read or written. The rows are there again when the nodes are back.
    Unavailable,
    /// Some members are alive, but no quorum. `EVENTUAL` reads are answered, and `BOUNDED` and `SESSION` reads if a
    /// member is fresh enough. Writes and linearizable reads are not.
    StaleReads,
    /// There is a quorum, but it is lost if another member fails.
    Fragile,
    /// There is a quorum, and another member may fail.
    Full,
}

/// The cluster as one node sees it.
pub struct View<'a> {
    /// The map.
    pub map: &'a Map,
    /// What the node knows besides.
    pub facts: &'a Facts,
    /// The nodes that are alive.
    pub alive: BTreeSet<NodeId>,
    /// The other nodes of the cluster, without those that are treated as failed.
    pub silent: BTreeSet<NodeId>,
    /// Pairs of live nodes that do not reach each other, although others reach both. The lower id is the first.
    pub disconnected: BTreeSet<(NodeId, NodeId)>,
    /// The live nodes whose disks hang, or that have lost files.
    pub(super) hung: BTreeSet<NodeId>,
    /// The full links between live nodes, each as sender and receiver.
    pub(super) full_links: Vec<(NodeId, NodeId)>,
    /// For each group, the members that have not caught up.
    behind: BTreeMap<PartitionId, BTreeSet<NodeId>>,
    /// The replicas that do not run, or that differ from a majority. They also count as behind.
    pub(super) damaged: BTreeSet<(PartitionId, NodeId)>,
    /// The partitions whose replicas differ, and of which no majority agrees.
    pub disputed: BTreeSet<PartitionId>,
}

impl<'a> View<'a> {
    /// Combines what a node knows. The nodes in `lost` are treated as failed, to see what their loss would do.
    #[must_use]
    pub fn new(map: &'a Map, facts: &'a Facts, lost: &BTreeSet<NodeId>) -> Self {
        let present = map.nodes().values().filter(|node| node.standing.is_present() && !lost.contains(&node.id));
        let (alive, silent): (BTreeSet<NodeId>, BTreeSet<NodeId>) =
            present.map(|node| node.id).partition(|id| is_alive(facts, lost, *id));
        let mut behind = BTreeMap::<PartitionId, BTreeSet<NodeId>>::new();
        for (id, nodes) in facts.nodes.values().flat_map(|known| &known.behind) {
            behind.entry(*id).or_default().extend(nodes);
        }
        let disconnected = disconnected(facts, &alive);
        let live = || facts.nodes.iter().filter(|(id, _)| alive.contains(id));
        let hung = live().filter(|(_, known)| known.hung_sync_ms.is_some() || known.has(Kind::FilesLost));
        let hung = hung.map(|(id, _)| *id).collect();
        let links = live().flat_map(|(from, known)| known.full_links.iter().map(|to| (*from, *to)));
        let full_links = links.filter(|(_, to)| alive.contains(to)).collect();
        let mut view = Self {
            map,
            facts,
            alive,
            silent,
            disconnected,
            hung,
            full_links,
            behind,
            damaged: BTreeSet::new(),
            disputed: BTreeSet::new(),
        };
        view.count_slow_quorums();
        view.count_unready();
        view.count_damaged();
        view
    }

    /// A leader needs some seconds to find a member behind, and does not look while its group sleeps. A node knows at once
    /// which of its replicas do not work yet.
    fn count_unready(&mut self) {
        for (node, known) in self.facts.nodes.iter().filter(|(_, known)| !known.unready.is_empty()) {
            let is_unready = |id: &PartitionId| known.unready.len() >= UNREADY_LISTED_MAX || known.unready.contains(id);
            for id in self.map.partitions_on(*node).map(|partition| partition.id).filter(is_unready) {
                self.behind.entry(id).or_default().insert(*node);
            }
        }
    }

    fn count_damaged(&mut self) {
        for (node, checks) in self.facts.nodes.iter().filter_map(|(id, known)| Some((*id, known.checks.as_ref()?))) {
            self.damaged.extend(checks.stopped.iter().map(|id| (PartitionId(*id), node)));
            for difference in &checks.differences {
                let Some(partition) = self.map.partition(PartitionId(difference.partition)) else { continue };
                let differing = partition.replicas().find(|replica| Some(replica.id.0) == difference.replica);
                self.damaged.extend(differing.map(|replica| (partition.id, replica.node)));
                self.disputed.extend(difference.replica.is_none().then_some(partition.id));
            }
        }
        for (id, node) in &self.damaged {
            self.behind.entry(*id).or_default().insert(*node);
        }
    }

    /// The nodes whose replicas of a partition do not run, or differ from a majority.
    #[must_use]
    pub fn damaged(&self, partition: &Partition) -> Vec<NodeId> {
        partition
            .replicas()
            .map(|replica| replica.node)
            .filter(|node| self.damaged.contains(&(partition.id, *node)))
            .collect()
    }

    /// Those of them whose files are known to be damaged.
    #[must_use]
    pub fn unreadable(&self, partition: &Partition) -> Vec<NodeId> {
        let checks_of = |node: &NodeId| self.facts.nodes.get(node).and_then(|known| known.checks.as_ref());
        let mut nodes = self.damaged(partition);
        nodes.retain(|node| checks_of(node).is_some_and(|checks| checks.unreadable.contains(&partition.id.0)));
        nodes
    }

    /// How far a node has come, while it starts or receives replicas.
    #[must_use]
    pub fn progress(&self, node: NodeId) -> Option<Progress> {
        self.facts.nodes.get(&node)?.progress
    }

    /// Whether replicas of a node do not work only because it is still loading them, and makes progress with that.
    pub(crate) fn is_loading(&self, node: NodeId) -> bool {
        let Some(known) = self.facts.nodes.get(&node).filter(|known| !known.is_disk_full) else { return false };
        !self.hung.contains(&node)
            && known
                .progress
                .is_some_and(|progress| progress.advances() && (progress.is_start() || !known.unready.is_empty()))
    }

    /// If a quorum needs members that are only slow, the writes wait for them. So they do not count as behind.
    fn count_slow_quorums(&mut self) {
        let groups: Vec<&Partition> = self.behind.keys().filter_map(|id| self.map.partition(*id)).collect();
        for group in groups {
            if self.able(group).len() < quorum(group) {
                let stuck = self.behind(group).into_iter().filter(|node| self.slowed_by(*node).is_none()).collect();
                self.behind.insert(group.id, stuck);
            }
        }
    }

    /// The known reason for which a node gets or stores entries slowly, as a sentence.
    pub(crate) fn slowed_by(&self, node: NodeId) -> Option<&'static str> {
        let known = self.facts.nodes.get(&node).filter(|known| !known.is_disk_full)?;
        if known.has(Kind::FilesLost) {
            Some("It has lost files")
        } else if known.hung_sync_ms.is_some() {
            Some("Its disk hangs")
        } else if self.full_links.iter().any(|(_, to)| *to == node) {
            Some("The link to it is full")
        } else if known.snapshots_wait {
            Some("Its snapshots wait for memory")
        } else {
            known.slow_sync_ms.map(|_| "Its disk is slow")
        }
    }

    /// Whether a node is alive, and has lost files.
    #[must_use]
    pub fn has_lost_files(&self, node: NodeId) -> bool {
        self.alive.contains(&node) && self.facts.nodes.get(&node).is_some_and(|known| known.has(Kind::FilesLost))
    }

    /// Whether too few members of a partition are alive or starting for a quorum. Only then can a recovery be needed.
    pub(super) fn has_lost_majority(&self, partition: &Partition) -> bool {
        nodes_of(partition).filter(|node| self.alive.contains(node) || self.is_loading(*node)).count()
            < quorum(partition)
    }

    /// The partition to recover first for this one. Only the left partition of a merge can end that merge.
    pub(super) fn first_to_recover(&self, partition: &Partition) -> PartitionId {
        let merge = partition.merge.as_ref().filter(|merge| merge.task == MergeTask::Seal);
        let left = merge.and_then(|merge| self.map.partition(merge.with));
        left.filter(|left| self.has_lost_majority(left)).unwrap_or(partition).id
    }

    /// The live members of a partition.
    #[must_use]
    pub fn live(&self, partition: &Partition) -> Vec<NodeId> {
        nodes_of(partition).filter(|node| self.alive.contains(node)).collect()
    }

    /// The number of members whose nodes belong to the cluster. The others are lost for good.
    #[must_use]
    pub fn remaining(&self, partition: &Partition) -> usize {
        let is_present = |node: &NodeId| self.map.node(*node).is_some_and(|node| node.standing.is_present());
        nodes_of(partition).filter(is_present).count()
    }

    /// The live members that have not caught up with their leader.
    #[must_use]
    pub fn behind(&self, partition: &Partition) -> Vec<NodeId> {
        let Some(behind) = self.behind.get(&partition.id) else { return Vec::new() };
        self.live(partition).into_iter().filter(|node| behind.contains(node)).collect()
    }

    /// The members that can vote and take over.
    #[must_use]
    pub fn able(&self, partition: &Partition) -> Vec<NodeId> {
        let behind = self.behind.get(&partition.id);
        let is_able = |node: &NodeId| !self.hung.contains(node) && behind.is_none_or(|behind| !behind.contains(node));
        self.live(partition).into_iter().filter(is_able).filter(|node| !self.is_unreached(*node)).collect()
    }

    /// How many further nodes can fail before any of these partitions stops its writes, and its `EVENTUAL` reads.
    #[must_use]
    pub fn failures_tolerated<'p>(&self, partitions: impl Iterator<Item = &'p Partition>) -> (usize, usize) {
        let tolerated = partitions.map(|one| {
            let spare = self.able(one).len().saturating_sub(quorum(one));
            (
                if self.availability(one) == Availability::Full { spare } else { 0 },
                self.live(one).len().saturating_sub(1),
            )
        });
        tolerated.reduce(|a, b| (a.0.min(b.0), a.1.min(b.1))).unwrap_or_default()
    }

    /// Which requests a partition can answer.
    #[must_use]
    pub fn availability(&self, partition: &Partition) -> Availability {
        let able = self.able(partition);
        // A leader needs a quorum that it reaches itself.
        let follow = |leader: &NodeId| able.iter().filter(|member| self.are_connected(*leader, **member)).count();
        let reached =
            if self.disconnected.is_empty() { able.len() } else { able.iter().map(follow).max().unwrap_or_default() };
        let quorum = quorum(partition);
        if reached > quorum {
            Availability::Full
        } else if reached == quorum {
            Availability::Fragile
        } else if self.live(partition).is_empty() {
            Availability::Unavailable
        } else {
            Availability::StaleReads
        }
    }

    /// Whether a partition refuses writes, because it has no quorum without the members whose disks are full.
    #[must_use]
    pub fn lacks_room(&self, partition: &Partition) -> bool {
        let is_full = |node: &NodeId| self.facts.nodes.get(node).is_some_and(|known| known.is_disk_full);
        self.live(partition).iter().any(is_full)
            && self.able(partition).iter().filter(|node| !is_full(node)).count() < quorum(partition)
    }

    /// Whether a node sends but receives nothing: it is heard here, and says that it hears none of several live nodes.
    pub(crate) fn is_unreached(&self, node: NodeId) -> bool {
        if self.alive.len() < 3 || self.are_connected(self.facts.me, node) {
            return false;
        }
        let known = self.facts.nodes.get(&node).filter(|known| known.contact == Contact::Heard);
        let Some(unheard) = known.and_then(|known| known.unheard.as_ref()) else { return false };
        self.alive.iter().all(|other| *other == node || unheard.contains(other))
    }

    fn are_connected(&self, a: NodeId, b: NodeId) -> bool {
        !self.disconnected.contains(&(a.min(b), a.max(b)))
    }

    /// Whether a partition has a leader with a quorum.
    #[must_use]
    pub fn is_led(&self, partition: &Partition) -> bool {
        // Leaders announce themselves. So a node learns nothing of one that it does not reach.
        let may_lead = |node: &NodeId| !self.are_connected(self.facts.me, *node);
        self.availability(partition) >= Availability::Fragile
            && (self.leader(partition).is_some() || self.live(partition).iter().any(may_lead))
    }

    /// The known leader of a partition, if it is alive.
    #[must_use]
    pub fn leader(&self, partition: &Partition) -> Option<NodeId> {
        self.facts.leaders.get(&partition.id).copied().filter(|leader| self.alive.contains(leader))
    }

    /// The leader to show to users: the known one, if it is alive and has a quorum.
    #[must_use]
    pub fn working_leader(&self, partition: &Partition) -> Option<NodeId> {
        self.leader(partition).filter(|_| self.is_led(partition))
    }

    /// Whether a live node without a replica of the partition may get one.
    #[must_use]
    pub fn has_spare(&self, partition: &Partition) -> bool {
        let takes = |node: &NodeId| self.map.node(*node).is_some_and(|node| node.standing.takes_replicas());
        self.alive.iter().any(|node| takes(node) && partition.replica_on(*node).is_none())
    }
}

/// The number of members that make a quorum.
pub(super) fn quorum(partition: &Partition) -> usize {
    partition.members.len() / 2 + 1
}

/// The nodes of the members of a partition.
pub(super) fn nodes_of(partition: &Partition) -> impl Iterator<Item = NodeId> {
    partition.members.iter().map(|replica| replica.node)
}

fn is_alive(facts: &Facts, lost: &BTreeSet<NodeId>, id: NodeId) -> bool {
    // Whether each other node hears it, of those that tell.
    let mut told = facts.nodes.iter().filter_map(|(other, known)| {
        let counts = *other != id && !lost.contains(other) && known.contact == Contact::Heard && known.hears_the_rest;
        known.unheard.as_ref().filter(|_| counts).map(|unheard| !unheard.contains(&id))
    });
    match facts.contact(id) {
        Contact::Heard => true,
        Contact::NotYet | Contact::Unwatched => told.next().is_none_or(|hears| hears || told.any(|hears| hears)),
        Contact::Silent { for_ms } => for_ms >= ASK_OTHERS_AFTER_MS && told.any(|hears| hears),
    }
}

fn disconnected(facts: &Facts, alive: &BTreeSet<NodeId>) -> BTreeSet<(NodeId, NodeId)> {
    let is_connecting = |id: &NodeId| facts.nodes.get(id).is_none_or(|known| known.runs_ms < CONNECTING_MS);
    let told = facts.nodes.iter().filter(|(id, known)| alive.contains(id) && known.contact == Contact::Heard);
    let told = told.flat_map(|(id, known)| known.unheard.iter().flatten().map(move |other| (*id, *other)));
    let here = alive.iter().filter(|id| matches!(facts.contact(**id), Contact::Silent { .. }));
    let pairs = told.chain(here.map(|other| (facts.me, *other)));
    let pairs = pairs.filter(|(a, b)| alive.contains(b) && !is_connecting(a) && !is_connecting(b));
    pairs.map(|(a, b)| (a.min(b), a.max(b))).collect()
}
