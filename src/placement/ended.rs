//! Nodes and quotas that have ended, and for how long the map keeps them.
//!
//! A node has ended when it is gone or removed, and has no replica. A quota has ended when no keyspace or user has its name.
//! The driver's leader proposes a [`Sweep`] when something has ended, and again when its time is over. The time of the first
//! sweep is part of the driver's state, so a new leader does not begin to count again.
//!
//! These types are stored as protobuf messages. Never change the number or the type of a field.

use std::collections::BTreeMap;

/// For how many milliseconds a node that has ended stays in the map: an hour.
pub const NODE_KEPT_MS: u64 = 3_600_000;
/// The same for a quota: 40 days, so that it holds for a keyspace that a monthly job creates and drops.
pub const QUOTA_KEPT_MS: u64 = 40 * 86_400_000;
/// The same while the cluster has more than three quarters of the quotas that it can have: an hour.
pub const CROWDED_QUOTA_KEPT_MS: u64 = 3_600_000;

/// Notes which nodes and quotas have ended, and removes those that have been ended for long enough.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Sweep {
    /// The time, in milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub now_ms: u64,
    /// For how long a node stays.
    #[prost(uint64, tag = "2")]
    pub node_kept_ms: u64,
    /// For how long a quota stays.
    #[prost(uint64, tag = "3")]
    pub quota_kept_ms: u64,
}

/// What has ended and is still in the map, each with the time of the sweep that found it.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Ended {
    #[prost(btree_map = "uint64, uint64", tag = "1")]
    pub(super) nodes: BTreeMap<u64, u64>,
    #[prost(btree_map = "string, uint64", tag = "2")]
    pub(super) keyspace_quotas: BTreeMap<String, u64>,
    #[prost(btree_map = "string, uint64", tag = "3")]
    pub(super) user_quotas: BTreeMap<String, u64>,
}
