//! Which nodes are alive, from the point of view of the node that plans.
//!
//! | a node has been | it is called | and then |
//! |---|---|---|
//! | alive for 200 ms | alive | it may get replicas |
//! | silent for 3 s | dead | another node initializes the new groups that it was to initialize |
//! | silent for `down_after_ms` | down | its replicas are replaced on other nodes |

use crate::pressure::Pressures;
use meridian_base::key::{NodeId, PartitionId};
use std::collections::{BTreeMap, BTreeSet};

/// A node may get replicas after it has been alive for this long.
pub const ALIVE_AFTER_MS: u64 = 200;
/// A node counts as dead after it has been silent for this long.
pub const DEAD_AFTER_MS: u64 = 3_000;

/// How long a node has been alive or silent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Health {
    /// The node answers, and has done so without a pause.
    Alive {
        /// For how many milliseconds.
        for_ms: u64,
    },
    /// The node does not answer.
    Silent {
        /// For how many milliseconds.
        for_ms: u64,
    },
    /// The node has been silent for so long that its replicas should be replaced.
    Down,
}

/// The health of all nodes, including the planning one. A node that is missing here is neither alive nor dead: it gets
/// no replicas and keeps those that it has.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Liveness {
    /// The health of each node.
    pub health: BTreeMap<NodeId, Health>,
    /// The nodes that are known to have the port of etcd's API.
    pub etcd_ports: BTreeSet<NodeId>,
    /// The nodes whose memory or disk is full.
    pub full: BTreeSet<NodeId>,
    /// The setting `memory.bytes_max` of each node that has told it. 0: no limit.
    pub memory_limits: BTreeMap<NodeId, u64>,
    /// For each group, the members that have lacked log entries for some time.
    pub behind: BTreeMap<PartitionId, BTreeSet<NodeId>>,
    /// Which nodes are short of a resource.
    pub pressures: Pressures,
}

/// What [`Liveness::summary`] returns.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Summary {
    /// For each node, whether it is alive, dead, down and full.
    nodes: BTreeMap<NodeId, [bool; 4]>,
    behind: BTreeMap<PartitionId, BTreeSet<NodeId>>,
}

impl FromIterator<(NodeId, Health)> for Liveness {
    fn from_iter<I: IntoIterator<Item = (NodeId, Health)>>(health: I) -> Self {
        Self { health: health.into_iter().collect(), ..Self::default() }
    }
}

impl Liveness {
    /// Whether the node has been alive for at least [`ALIVE_AFTER_MS`].
    #[must_use]
    pub fn is_alive(&self, node: NodeId) -> bool {
        matches!(self.health.get(&node), Some(Health::Alive { for_ms }) if *for_ms >= ALIVE_AFTER_MS)
    }

    /// Whether the node has been silent for at least [`DEAD_AFTER_MS`].
    #[must_use]
    pub fn is_dead(&self, node: NodeId) -> bool {
        match self.health.get(&node) {
            Some(Health::Silent { for_ms }) => *for_ms >= DEAD_AFTER_MS,
            Some(Health::Down) => true,
            Some(Health::Alive { .. }) | None => false,
        }
    }

    /// Whether the node's replicas should be replaced.
    #[must_use]
    pub fn is_down(&self, node: NodeId) -> bool {
        self.health.get(&node) == Some(&Health::Down)
    }

    /// Whether the node's replica of a partition has not caught up with its leader.
    #[must_use]
    pub fn is_behind(&self, partition: PartitionId, node: NodeId) -> bool {
        self.behind.get(&partition).is_some_and(|nodes| nodes.contains(&node))
    }

    /// All that decides whether [`super::planner::plan_members`] has work. It need not run again while this and the state
    /// are unchanged.
    #[must_use]
    pub fn summary(&self) -> Summary {
        let judge =
            |node: NodeId| [self.is_alive(node), self.is_dead(node), self.is_down(node), self.full.contains(&node)];
        Summary { nodes: self.health.keys().map(|node| (*node, judge(*node))).collect(), behind: self.behind.clone() }
    }

    /// The dead nodes, for [`super::CreateKeyspace::avoid`].
    #[must_use]
    pub fn dead(&self) -> BTreeSet<NodeId> {
        self.health.keys().copied().filter(|node| self.is_dead(*node)).collect()
    }
}
