//! Pressure: a node is *pressed* while it is short of CPU, link or disk.
//!
//! Rates of requests say how work is divided, but not whether it is much: 40 gets a second can fill a link. So each node
//! measures its own resources, and the planners spread work only as finely as pressure demands.
//!
//! These messages go with the pings, so never change the number or the type of a field.

use meridian_base::{key::NodeId, words::counted};
use std::collections::BTreeMap;

/// What a node is short of.
#[derive(Clone, Copy, PartialEq, Eq, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum Resource {
    /// Each busy partition uses a core, and may not be able to use the idle ones. Unknown resources count as this one.
    Core = 0,
    /// Its workers hardly pause.
    Cpu = 1,
    /// Bytes wait for its network link.
    Link = 2,
    /// Its log hardly pauses between large batches.
    Disk = 3,
}

/// Why no split divides the work of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum Obstacle {
    /// None is known.
    None = 0,
    /// Most requests are for one key.
    SingleKey = 1,
    /// The requests move through the keys.
    MovingKeys = 2,
    /// A store of etcd's API is always one partition.
    EtcdStore = 3,
    /// Many transactions would span both halves.
    Transactions = 4,
}

/// What a pressed node tells the others.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Pressure {
    /// What it is short of.
    #[prost(enumeration = "Resource", tag = "1")]
    pub resource: i32,
    /// Whether the other nodes on its machine lack the resource, too.
    #[prost(bool, tag = "2")]
    pub is_machine_wide: bool,
    /// Whether it has been pressed for a minute.
    #[prost(bool, tag = "3")]
    pub is_lasting: bool,
    /// Why the partition with most of its work cannot be split.
    #[prost(enumeration = "Obstacle", tag = "4")]
    pub obstacle: i32,
    /// That partition, if there is an obstacle.
    #[prost(uint64, tag = "5")]
    pub partition: u64,
    /// With [`Resource::Core`]: its worker threads.
    #[prost(uint32, tag = "6")]
    pub workers: u32,
}

impl Pressure {
    /// A shortage of one node alone.
    #[must_use]
    pub fn of(resource: Resource) -> Self {
        Self { resource: resource.into(), ..Self::default() }
    }
}

/// The pressure of all nodes that can take work.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Pressures {
    /// A number for the machine of each node. 0 is an unknown machine, which differs from all others.
    pub machines: BTreeMap<NodeId, u64>,
    /// The pressed ones among these nodes.
    pub pressed: BTreeMap<NodeId, Pressure>,
}

impl Pressures {
    /// The nodes that do not share the scarce resource with a pressed node.
    fn independent_of(&self, node: NodeId) -> impl Iterator<Item = NodeId> {
        let is_machine_wide = self.pressed.get(&node).is_some_and(|pressure| pressure.is_machine_wide);
        let shared = self.machines.get(&node).filter(|machine| is_machine_wide && **machine != 0);
        self.machines.iter().filter(move |(id, machine)| **id != node && Some(*machine) != shared).map(|(id, _)| *id)
    }

    /// Whether it matters to a pressed node where the work is done.
    #[must_use]
    pub fn is_placement_relevant(&self) -> bool {
        self.pressed.keys().any(|node| self.independent_of(*node).next().is_some())
    }

    /// The pressed nodes for which another node has the resource to spare.
    #[must_use]
    pub fn relievable(&self) -> BTreeMap<NodeId, Resource> {
        let has_helper = |node| self.independent_of(node).any(|other| !self.pressed.contains_key(&other));
        let helped = self.pressed.iter().filter(|(node, _)| has_helper(**node));
        helped.map(|(node, pressure)| (*node, pressure.resource())).collect()
    }
}

/// How far the cluster has come in spreading rows and work. The placement driver's leader tells it.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Rebalancing {
    /// How much of their share of the bytes the nodes hold.
    #[prost(uint32, tag = "1")]
    pub spread_percent: u32,
    /// Partitions with a replica that moves to another node.
    #[prost(uint64, tag = "2")]
    pub moving: u64,
    /// Partitions that are due for a split.
    #[prost(uint64, tag = "3")]
    pub splitting: u64,
}

impl std::fmt::Display for Rebalancing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let moving = counted(self.moving, "partition");
        write!(f, "{} % of the data is in place; {moving} moving, {} to be split", self.spread_percent, self.splitting)
    }
}
