//! Stored bytes that have changed: how errors tell of them, and what a running log knows of its own.

use meridian_base::key::{PartitionId, ReplicaId};
use meridian_env::storage::StorageFault;
use std::{collections::BTreeMap, io};

/// Whether a read has failed because of the stored bytes, and not for a passing cause such as a lack of file descriptors.
#[must_use]
pub fn is_damage(error: &io::Error) -> bool {
    StorageFault::of(error) == StorageFault::Damage
}

/// Whether the system has refused an operation for a cause that says nothing about the stored bytes.
#[must_use]
pub fn is_obstacle(error: &io::Error) -> bool {
    StorageFault::of_system(error).is_some_and(|fault| fault != StorageFault::Damage)
}

/// Damage in the log of a running node. The node could not start again with it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LogDamage {
    /// The file and the offset, for people.
    pub what: String,
    /// The replicas whose entries are hit, each with the index at which a read has failed. The damage stays until they purge
    /// these entries, or write them again.
    pub unreadable: BTreeMap<(PartitionId, ReplicaId), u64>,
}

/// How far a scrub has read the log. The default is its beginning.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogCursor {
    pub(crate) segment: u64,
    /// Offset and number of the next frame. `None` at the head of the segment.
    pub(crate) frame: Option<(u64, u64)>,
    /// Segment and offset at which the log ended when the scrub began.
    pub(crate) end: Option<(u64, u64)>,
}
