//! The replicas of a node that were destroyed. All engines share the rule for how long they are remembered.
//!
//! A tombstone has two jobs:
//!
//! * It cancels the earlier records of its replica. These lie in its own segment or in older ones, so this job ends when its
//!   segment is removed.
//! * It refuses a replica that is opened again. That is only a guard against defects: a node opens what its durable map gives
//!   it, it destroys a replica only when that map has none of it, and no later map has the same id again.
//!
//! For the second job, the log keeps the [`TOMBSTONES_KEPT`] tombstones with the highest ids. Ids rise, so these are the
//! youngest replicas. They also keep the recovery of a cluster from using an id of this node again. All others are forgotten.

use super::ReplicaKey;
use meridian_base::key::{PartitionId, ReplicaId};
use std::collections::BTreeMap;

/// This many tombstones stay in a log after all other records of their replicas are gone.
pub const TOMBSTONES_KEPT: usize = 256;

/// Tombstones, each with what an engine has to know of it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tombstones<T>(BTreeMap<(ReplicaId, PartitionId), T>);

impl<T> Tombstones<T> {
    pub(crate) fn insert(&mut self, (group, replica): ReplicaKey, value: T) {
        self.0.insert((replica, group), value);
    }

    pub(crate) fn contains(&self, (group, replica): ReplicaKey) -> bool {
        self.0.contains_key(&(replica, group))
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = ReplicaKey> {
        self.0.keys().map(|(replica, group)| (*group, *replica))
    }

    /// Those that must not be forgotten.
    pub(crate) fn kept(&self) -> impl Iterator<Item = (ReplicaKey, &T)> {
        self.0.iter().rev().take(TOMBSTONES_KEPT).map(|((replica, group), value)| ((*group, *replica), value))
    }

    /// Forgets those that need not be kept, if the other records of their replicas are gone.
    pub(crate) fn forget(&mut self, are_records_gone: impl Fn(&T) -> bool) {
        if let Some(highest) = self.0.keys().nth_back(TOMBSTONES_KEPT).copied() {
            self.0.retain(|key, value| *key > highest || !are_records_gone(value));
        }
    }
}
