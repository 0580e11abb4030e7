//! The nodes to which a leader sends heartbeats, but no entries and no snapshots, because their disks are full.
//!
//! Safety does not depend on this: to Raft, such a node is unreachable.

use meridian_base::key::NodeId;
use parking_lot::RwLock;
use std::{collections::BTreeSet, sync::atomic::AtomicBool};

/// Why nothing is sent to such a node.
pub(super) const WITHHELD: &str = "its disk is full";

/// The nodes from which one leader withholds its log.
#[derive(Default)]
pub(crate) struct Withheld {
    nodes: RwLock<BTreeSet<NodeId>>,
    /// Whether a task prepares to send to them again.
    pub(crate) is_resuming: AtomicBool,
}

impl Withheld {
    pub(crate) fn set(&self, nodes: BTreeSet<NodeId>) {
        *self.nodes.write() = nodes;
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.nodes.read().contains(&node)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.nodes.read().is_empty()
    }
}
