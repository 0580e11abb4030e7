//! What a node knows about the state of the cluster besides the map.

use super::{checks::Checks, kinds::Kind, progress::Progress};
use crate::pressure::{Pressure, Rebalancing};
use meridian_base::key::{NodeId, PartitionId};
use std::collections::{BTreeMap, BTreeSet};

/// For this long after its start, a node may lack news. Then missing leaders and replicas are normal.
pub const STARTING_MS: u64 = 15_000;
/// Wall clocks that differ by more than this are wrong.
const CLOCK_MAX_MS: u64 = 60_000;

/// What the node that looks knows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Facts {
    /// The node that looks.
    pub me: NodeId,
    /// The replicas of a node that has been silent for this long are replaced.
    pub down_after_ms: u64,
    /// What is known of each node, including the one that looks.
    pub nodes: BTreeMap<NodeId, NodeFacts>,
    /// The latest known leaders.
    pub leaders: BTreeMap<PartitionId, NodeId>,
}

/// Whether messages of a node arrive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Contact {
    /// They do.
    Heard,
    /// None has arrived for some time.
    Silent {
        /// For how many milliseconds.
        for_ms: u64,
    },
    /// None has arrived yet, but the node that looks has only just started.
    NotYet,
    /// The node that looks is no partner of it, and has no news from the placement driver.
    Unwatched,
}

/// What is known of one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeFacts {
    /// Whether its messages arrive.
    pub contact: Contact,
    /// How long its process has run, in milliseconds.
    pub runs_ms: u64,
    /// The nodes from which it hears nothing. `None`: it has not told, or it is the node that looks.
    pub unheard: Option<BTreeSet<NodeId>>,
    /// Whether it hears all nodes besides the `unheard`. In a large cluster, most nodes listen only to their partners.
    pub hears_the_rest: bool,
    /// Members that lack log entries for some time, in the groups that it leads. Such a member cannot take over.
    pub behind: BTreeMap<PartitionId, BTreeSet<NodeId>>,
    /// How far it has come, while it starts or receives replicas. A node that reads its log is silent, but tells this.
    pub progress: Option<Progress>,
    /// Its replicas that are not open yet, or that catch up after its start or with a snapshot.
    pub unready: BTreeSet<PartitionId>,
    /// Whether its memory is full.
    pub is_full: bool,
    /// Whether its disk is full.
    pub is_disk_full: bool,
    /// The mean time of its latest syncs, in milliseconds, if it is long enough to slow writes down.
    pub slow_sync_ms: Option<u32>,
    /// For how many milliseconds a sync has not returned, if its disk hangs.
    pub hung_sync_ms: Option<u64>,
    /// Some nodes to which it has more to send than the link carries.
    pub full_links: BTreeSet<NodeId>,
    /// The round trip to the quorum of one of its groups, in milliseconds, if that is too long for a leader's lease.
    pub far_quorum_ms: Option<u32>,
    /// Some groups whose leadership it has lately lost again and again, without handing it over.
    pub unsteady: BTreeSet<PartitionId>,
    /// The free part of its disk or of its limit for the disk, in percent, if that is little.
    pub disk_left_percent: Option<u32>,
    /// Whether it has lately shortened a history to make room on its disk.
    pub shortens_history: bool,
    /// Whether snapshots for its replicas have waited long for memory.
    pub snapshots_wait: bool,
    /// How far its wall clock is ahead of the one of the node that looks, in milliseconds.
    pub clock_ms: Option<i64>,
    /// Some partitions that it leads, each with how far its versions are ahead of the median of the wall clocks.
    pub versions_ahead_ms: BTreeMap<PartitionId, u64>,
    /// The faults of its surroundings, with their causes. `None`: it has not checked them, or has not told.
    pub host: Option<BTreeMap<Kind, String>>,
    /// Its values of the [shared settings](super::SharedSetting). Empty until it has told them.
    pub settings: Vec<u64>,
    /// The checks of its data. `None` until it has told of them.
    pub checks: Option<Checks>,
    /// What it is short of.
    pub pressure: Option<Pressure>,
    /// The progress of splits and moves, if it leads the placement driver.
    pub rebalancing: Option<Rebalancing>,
}

impl NodeFacts {
    /// Whether the node has told of this fault.
    #[must_use]
    pub fn has(&self, fault: Kind) -> bool {
        self.host.as_ref().is_some_and(|faults| faults.contains_key(&fault))
    }
}

impl Default for NodeFacts {
    fn default() -> Self {
        Self {
            contact: Contact::Heard,
            runs_ms: u64::MAX,
            unheard: None,
            hears_the_rest: true,
            behind: BTreeMap::new(),
            progress: None,
            unready: BTreeSet::new(),
            is_full: false,
            is_disk_full: false,
            slow_sync_ms: None,
            hung_sync_ms: None,
            full_links: BTreeSet::new(),
            far_quorum_ms: None,
            unsteady: BTreeSet::new(),
            disk_left_percent: None,
            shortens_history: false,
            snapshots_wait: false,
            clock_ms: None,
            versions_ahead_ms: BTreeMap::new(),
            host: None,
            settings: Vec::new(),
            checks: None,
            pressure: None,
            rebalancing: None,
        }
    }
}

impl Facts {
    /// Whether the messages of a node arrive. One that is not known counts as silent.
    #[must_use]
    pub fn contact(&self, node: NodeId) -> Contact {
        self.nodes.get(&node).map_or(Contact::Silent { for_ms: 0 }, |known| known.contact)
    }

    /// How far the cluster has come in spreading rows and work. `None` while nothing is split or moved.
    #[must_use]
    pub fn rebalancing(&self) -> Option<Rebalancing> {
        self.nodes.values().filter(|known| known.contact == Contact::Heard).find_map(|known| known.rebalancing)
    }

    /// Whether the node that looks has just started.
    #[must_use]
    pub fn is_starting(&self) -> bool {
        self.nodes.get(&self.me).is_some_and(|me| me.runs_ms < STARTING_MS)
    }

    /// How far the wall clock of each node is ahead of the median, in milliseconds. Nodes that are out of contact are
    /// left out.
    #[must_use]
    pub fn clocks(&self) -> BTreeMap<NodeId, i64> {
        let heard = self.nodes.iter().filter(|(_, known)| known.contact == Contact::Heard);
        let clocks: BTreeMap<NodeId, i64> = heard.filter_map(|(id, known)| Some((*id, known.clock_ms?))).collect();
        let mut sorted: Vec<i64> = clocks.values().copied().collect();
        sorted.sort_unstable();
        let Some(median) = sorted.get(sorted.len().saturating_sub(1) / 2).copied() else { return clocks };
        clocks.into_iter().map(|(id, clock)| (id, clock.saturating_sub(median))).collect()
    }

    /// The partitions whose versions lie far in the future, with how far in milliseconds.
    #[must_use]
    pub fn wrong_versions(&self) -> BTreeMap<PartitionId, u64> {
        let all = self.nodes.values().flat_map(|known| &known.versions_ahead_ms);
        all.filter(|(_, ahead_ms)| **ahead_ms > CLOCK_MAX_MS).map(|(id, ahead_ms)| (*id, *ahead_ms)).collect()
    }

    /// The nodes whose wall clocks are wrong, with how far they are ahead. Of two clocks that differ, nobody can say
    /// which one is wrong. So both are returned, with the same number.
    #[must_use]
    pub fn wrong_clocks(&self) -> Vec<(NodeId, i64)> {
        let clocks = self.clocks();
        let is_wrong = |ahead: &i64| ahead.unsigned_abs() > CLOCK_MAX_MS;
        if let (2, Some(most)) = (clocks.len(), clocks.values().copied().find(is_wrong)) {
            return clocks.into_keys().map(|id| (id, most)).collect();
        }
        clocks.into_iter().filter(|(_, ahead)| is_wrong(ahead)).collect()
    }
}
