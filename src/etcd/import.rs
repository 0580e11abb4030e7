//! The log entry with which `meridian etcd import` writes keys and leases as another etcd has them.

use super::pb;
use std::collections::BTreeMap;

/// Keys and leases that are written together. They have no events: all revisions before the store's new one are compacted.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Import {
    /// Nothing is written unless the store still has this [`Imported::fencing_token`]. So a delayed copy of a batch never
    /// undoes a later write. `None` only asks for the state of the store.
    #[prost(fixed64, optional, tag = "1")]
    pub fencing_token: Option<u64>,
    /// The keys in ascending order, each once. A key with the version 0 is deleted.
    #[prost(message, repeated, tag = "2")]
    pub keys: Vec<pb::KeyValue>,
    /// Replaces some leases.
    #[prost(message, optional, tag = "3")]
    pub leases: Option<LeaseRange>,
    /// The revision of the store rises to this one, and to that of each key.
    #[prost(int64, tag = "4")]
    pub revision: i64,
}

/// All leases with ids from `first` to `last`. Each lasts for its TTL from the stamp of the entry. Other leases in the range
/// go, but their keys stay: the source reports their deletion by itself.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct LeaseRange {
    /// The lowest id of the range.
    #[prost(int64, tag = "1")]
    pub first: i64,
    /// The highest id of the range.
    #[prost(int64, tag = "2")]
    pub last: i64,
    /// The TTL of each lease in seconds, by its id.
    #[prost(btree_map = "int64, uint64", tag = "3")]
    pub ttls: BTreeMap<i64, u64>,
}

/// The store after an [`Import`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Imported {
    /// Has the revision.
    #[prost(message, optional, tag = "1")]
    pub header: Option<pb::ResponseHeader>,
    /// Whether the fencing token of the entry was that of the store.
    #[prost(bool, tag = "2")]
    pub is_applied: bool,
    /// Changes with each change of a key, a lease or the revision.
    #[prost(fixed64, tag = "3")]
    pub fencing_token: u64,
    /// The number of keys.
    #[prost(uint64, tag = "4")]
    pub keys: u64,
    /// The number of leases.
    #[prost(uint64, tag = "5")]
    pub leases: u64,
}

impl Import {
    /// Whether it can add keys or leases.
    #[must_use]
    pub fn adds(&self) -> bool {
        self.keys.iter().any(|key| key.version > 0) || self.leases.as_ref().is_some_and(|range| !range.ttls.is_empty())
    }

    /// The highest revision that it names.
    #[must_use]
    pub fn newest_revision(&self) -> i64 {
        self.keys.iter().map(|key| key.mod_revision).fold(self.revision, i64::max)
    }
}
