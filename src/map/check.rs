//! The invariants of a map, which are checked whenever one is read.

use super::{ChunkedMap, Map};
use crate::{
    Partition,
    partition::{MergeTask, Phase},
};
use bytes::Bytes;
use meridian_base::key::{KeyspaceId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

impl Map {
    /// Checks that the map is sound:
    ///
    /// * the partitions of each keyspace cover it without gap or overlap;
    /// * the replicas of a partition are on distinct nodes, and these nodes exist;
    /// * names of keyspaces and ids of replicas are unique;
    /// * both partitions of a pending merge know of it.
    ///
    /// # Errors
    /// What is wrong, as text for users.
    pub fn check(&self) -> Result<(), String> {
        if self.by_name.len() != self.keyspaces.len() {
            return Err("two keyspaces share a name".to_owned());
        }
        let placed: usize = self.by_start.values().map(ChunkedMap::len).sum();
        if placed != self.partitions.len() {
            return Err("two partitions share a start".to_owned());
        }
        for keyspace in self.by_start.keys() {
            if !self.keyspaces.contains_key(keyspace) {
                return Err(format!("partitions of the keyspace {keyspace}, which does not exist"));
            }
        }
        for keyspace in self.keyspaces.keys() {
            self.check_tiling(*keyspace)?;
        }
        let mut used = BTreeMap::new();
        for partition in self.partitions.values() {
            self.check_replicas(partition)?;
            self.check_merge(partition)?;
            let of_child = partition.split.iter().flat_map(|split| split.members.iter().copied());
            for replica in partition.replicas().chain(of_child) {
                if used.insert(replica.id, partition.id).is_some() {
                    return Err(format!("{}: {} is used twice", partition.id, replica.id));
                }
            }
        }
        Ok(())
    }

    fn check_tiling(&self, keyspace: KeyspaceId) -> Result<(), String> {
        let mut next = Some(Bytes::new());
        for partition in self.partitions_of(keyspace) {
            if next.as_ref() != Some(&partition.span.start) {
                return Err(format!("{keyspace}: gap or overlap before {}", partition.id));
            }
            if partition.span.is_empty() {
                return Err(format!("{keyspace}: {} is empty", partition.id));
            }
            next.clone_from(&partition.span.end);
        }
        if next.is_some() {
            return Err(format!("{keyspace}: its last part is missing"));
        }
        Ok(())
    }

    fn check_replicas(&self, partition: &Partition) -> Result<(), String> {
        let (members, target, cancelled) = (&partition.members, &partition.target, &partition.cancelled);
        for (what, replicas, needed) in
            [("member", members, true), ("target", target, true), ("cancelled", cancelled, false)]
        {
            let nodes: BTreeSet<NodeId> = replicas.iter().map(|replica| replica.node).collect();
            if nodes.len() != replicas.len() || (needed && replicas.is_empty()) {
                return Err(format!("{}: its {what} replicas are not on distinct nodes: {replicas:?}", partition.id));
            }
            if let Some(node) = nodes.iter().find(|node| !self.nodes.contains_key(node)) {
                return Err(format!("{}: {what} on {node}, which does not exist", partition.id));
            }
        }
        let elsewhere = |node| partition.members.iter().chain(&partition.target).all(|replica| replica.node != node);
        if let Some(replica) = partition.cancelled.iter().find(|replica| !elsewhere(replica.node)) {
            return Err(format!("{}: {} is cancelled, but {} has another", partition.id, replica.id, replica.node));
        }
        if partition.phase == Phase::Creating && !partition.members.iter().any(|r| r.id == partition.initializer) {
            return Err(format!("{}: its initializer {} is no member", partition.id, partition.initializer));
        }
        Ok(())
    }

    /// Checks that the other partition of a pending merge is the neighbour and has the same merge.
    fn check_merge(&self, partition: &Partition) -> Result<(), String> {
        let Some(merge) = &partition.merge else { return Ok(()) };
        let fits = |other: &Partition| {
            let (left, right) = if merge.task == MergeTask::Seal { (other, partition) } else { (partition, other) };
            let mutual = other.merge.as_ref().is_some_and(|theirs| {
                theirs.with == partition.id
                    && theirs.map_version == merge.map_version
                    && (theirs.task == MergeTask::Seal) != (merge.task == MergeTask::Seal)
            });
            mutual && left.keyspace == right.keyspace && left.span.end.as_ref() == Some(&right.span.start)
        };
        if self.partition(merge.with).is_some_and(fits) {
            return Ok(());
        }
        Err(format!("{}: it is to be merged with {}, which does not fit: {merge:?}", partition.id, merge.with))
    }
}
