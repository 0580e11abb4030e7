//! The part of the map that concerns one node: its replicas, its partners, and the changes that it must not forget.

use super::Map;
use crate::Partition;
use meridian_base::key::{DRIVER, NodeId, PartitionId};
use std::{collections::BTreeSet, ops::Bound, sync::Arc};

impl Map {
    /// The partitions that have a replica on a node, also a planned or cancelled one, by id.
    pub fn partitions_on(&self, node: NodeId) -> impl Iterator<Item = &Partition> {
        let on_node = self.by_node.range(&(node, PartitionId(0)), Bound::Included(&(node, PartitionId(u64::MAX))));
        on_node.map(|((_, id), ())| &self.partitions[id])
    }

    /// The nodes that `node` keeps in contact with in a large cluster: first the members of the placement driver, then the
    /// nodes that share a group with it, then as many `neighbours` with the next higher and the next lower ids. A node with a replica of the driver has all as partners.
    ///
    /// If one node is a partner of another, the reverse holds, too.
    #[must_use]
    pub fn partners_of(&self, node: NodeId, neighbours: usize) -> Vec<NodeId> {
        let is_present = |id: &NodeId| self.node(*id).is_some_and(|other| other.standing.is_present());
        let all = || self.nodes.keys().copied().filter(is_present);
        let groups = self.driver().into_iter().chain(self.partitions_on(node));
        let mut partners: Vec<NodeId> = groups.flat_map(Partition::replicas).map(|replica| replica.node).collect();
        if self.is_in_driver(node) {
            partners.extend(all());
        } else {
            partners.extend(all().filter(|id| *id > node).chain(all()).take(neighbours));
            partners.extend(all().rev().filter(|id| *id < node).chain(all().rev()).take(neighbours));
        }
        let mut seen = BTreeSet::from([node]);
        partners.retain(|id| is_present(id) && seen.insert(*id));
        partners
    }

    /// Whether a node has a replica of the placement driver, or is about to get one.
    #[must_use]
    pub fn is_in_driver(&self, node: NodeId) -> bool {
        self.driver().is_some_and(|driver| driver.replica_on(node).is_some())
    }

    /// The nodes that are new or have changed since the map was `old`.
    pub fn nodes_changed_since<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = &'a super::Node> {
        let nodes = (!Arc::ptr_eq(&self.nodes, &old.nodes)).then(|| self.nodes.values());
        nodes.into_iter().flatten().filter(|node| old.node(node.id) != Some(node))
    }

    /// Whether the map has the same keyspaces as `old`.
    #[must_use]
    pub fn has_keyspaces_of(&self, old: &Self) -> bool {
        Arc::ptr_eq(&self.keyspaces, &old.keyspaces) || self.keyspaces == old.keyspaces
    }

    /// Whether `node` could harm the cluster or fail to find it, if it started again with the map `old` instead of this
    /// one. That is not so if only the partitions of others have changed, or if others have joined or changed their standing.
    #[must_use]
    pub fn matters_to(&self, node: NodeId, old: &Self) -> bool {
        let settings = |map: &Self| (map.feature_level, map.requires_tls, map.users.version());
        let is_here = |id: &PartitionId| [self, old].iter().any(|map| map.by_node.get(&(node, *id)).is_some());
        let has_moved = |other: &super::Node| old.node(other.id).is_some_and(|before| before.address != other.address);
        settings(self) != settings(old)
            || (&self.history_ms, &self.policies) != (&old.history_ms, &old.policies)
            || !self.has_keyspaces_of(old)
            || self.nodes_changed_since(old).any(|other| other.id == node || has_moved(other))
            || self.partitions.changed_since(&old.partitions).iter().any(|id| *id == DRIVER || is_here(id))
    }
}
