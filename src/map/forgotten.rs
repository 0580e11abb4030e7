//! The nodes that have left the map, an hour after they were replaced or removed.
//!
//! Ids are assigned in order, and each one enters the map. So one number is enough to recognize all nodes that have left it.

use super::{Map, Standing};
use meridian_base::key::NodeId;
use std::sync::Arc;

impl Map {
    /// Whether this node was replaced or removed, and has left the map since.
    #[must_use]
    pub fn has_forgotten(&self, id: NodeId) -> bool {
        (1..=self.policies.highest_forgotten_node).contains(&id.0) && !self.nodes.contains_key(&id)
    }

    /// The standing of a node. One that has left the map is [`Standing::Removed`]. `None`: the node is newer than this map.
    #[must_use]
    pub fn standing_of(&self, id: NodeId) -> Option<Standing> {
        self.node(id).map(|node| node.standing).or_else(|| self.has_forgotten(id).then_some(Standing::Removed))
    }

    /// Whether the map `old` has a node that this one has forgotten.
    #[must_use]
    pub fn has_forgotten_since(&self, old: &Self) -> bool {
        !Arc::ptr_eq(&self.nodes, &old.nodes) && old.nodes.keys().any(|id| self.has_forgotten(*id))
    }

    /// Lets a node leave the map. The caller raises `highest_forgotten_node` to its id.
    pub fn remove_node(&mut self, id: NodeId) {
        Arc::make_mut(&mut self.nodes).remove(&id);
    }
}
