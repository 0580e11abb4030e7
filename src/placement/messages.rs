//! Format 4 of the placement driver: protobuf messages.
//!
//! Format 3 finds fields by their position, so nothing can be added to it. In format 4, field 1 has the value in
//! format 3, and everything newer has a field of its own. A later release can add fields.
//!
//! Encoders use format 4 only if the value does not fit into format 3. A new field or command needs a new
//! [feature level](meridian_base::feature).
//!
//! Never change the number or the type of a field.

use super::{
    access::{SetRole, SetUser, UsersMessage},
    backups::{MarkKeyspace, ReportBackup},
    ended::{Ended, Sweep},
    policies::{Dropped, Policies, SetQuota},
    store_names::RetireStore,
};
use bytes::Bytes;
use std::collections::BTreeMap;

/// The state of the placement driver.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct StateMessage {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) format3: Bytes,
    #[prost(uint32, tag = "2")]
    pub(super) feature_level: u32,
    #[prost(bool, tag = "3")]
    pub(super) requires_tls: bool,
    #[prost(message, optional, tag = "10")]
    pub(super) users: Option<UsersMessage>,
    /// How long keyspaces remember replaced rows, by their ids. From feature level 3 on.
    #[prost(btree_map = "uint64, uint64", tag = "11")]
    pub(super) history_ms: BTreeMap<u64, u64>,
    /// From feature level 3 on.
    #[prost(message, optional, tag = "12")]
    pub(super) policies: Option<Policies>,
    /// From feature level 6 on.
    #[prost(message, optional, tag = "13")]
    pub(super) ended: Option<Ended>,
}

/// A report of loads, or an answer with loads.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct LoadsMessage {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) format3: Bytes,
    /// By the id of the partition.
    #[prost(btree_map = "uint64, uint64", tag = "2")]
    pub(super) answer_bytes: BTreeMap<u64, u64>,
}

/// A command.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct CommandMessage {
    /// Empty if format 3 does not have this command.
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) format3: Bytes,
    /// Of `Bootstrap`: the feature level of the new cluster.
    #[prost(uint32, tag = "2")]
    pub(super) feature_level: u32,
    /// Of `Bootstrap`: whether every request needs a token.
    #[prost(bool, tag = "11")]
    pub(super) is_closed: bool,
    #[prost(oneof = "NewCommand", tags = "3, 4, 10, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, 23, 24, 25")]
    pub(super) new: Option<NewCommand>,
    /// Of `Bootstrap`: whether the new cluster accepts only encrypted connections.
    #[prost(bool, tag = "5")]
    pub(super) requires_tls: bool,
}

/// The commands that format 3 does not have.
#[derive(Clone, PartialEq, prost::Oneof)]
pub(super) enum NewCommand {
    #[prost(message, tag = "3")]
    RaiseFeatureLevel(RaiseFeatureLevel),
    #[prost(message, tag = "4")]
    RequireTls(RequireTls),
    #[prost(message, tag = "10")]
    SetUser(SetUser),
    #[prost(message, tag = "12")]
    SetHistory(SetHistory),
    #[prost(message, tag = "13")]
    SetQuota(SetQuota),
    #[prost(message, tag = "14")]
    DropAndKeep(Dropped),
    #[prost(message, tag = "15")]
    RestoreKeyspace(RestoreKeyspace),
    #[prost(uint64, tag = "16")]
    PurgeKeyspace(u64),
    #[prost(message, tag = "17")]
    SetReplicas(SetReplicas),
    #[prost(message, tag = "18")]
    SetRole(SetRole),
    #[prost(message, tag = "19")]
    ReportBackup(ReportBackup),
    #[prost(message, tag = "20")]
    MarkKeyspace(MarkKeyspace),
    #[prost(message, tag = "21")]
    RetireStore(RetireStore),
    #[prost(message, tag = "22")]
    SetLeaderZones(SetLeaderZones),
    #[prost(message, tag = "23")]
    CreateWithLeaderZones(CreateWithLeaderZones),
    #[prost(message, tag = "24")]
    Sweep(Sweep),
    #[prost(message, tag = "25")]
    BeginEmpty(BeginEmpty),
}

/// Begins a partition without rows, and marks it as closed.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct BeginEmpty {
    #[prost(uint64, tag = "1")]
    pub(crate) partition: u64,
    /// The epoch of the partition when this was decided.
    #[prost(uint64, tag = "2")]
    pub(crate) bounds: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) members: u64,
    /// The node of the new replica.
    #[prost(uint64, tag = "4")]
    pub(crate) node: u64,
    /// A position that the lost logs cannot have reached.
    #[prost(uint64, tag = "5")]
    pub(crate) last_index: u64,
    #[prost(uint64, tag = "6")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "7")]
    pub(crate) wall_ms: u64,
    /// For a store of etcd's API: a revision that it cannot have reached.
    #[prost(uint64, optional, tag = "8")]
    pub revision: Option<u64>,
    /// From feature level 8 on: the node has an old copy of the rows. The partition begins with these instead, and stays open.
    #[prost(bool, tag = "9")]
    pub has_old_copy: bool,
    /// From feature level 8 on: the partition is split here, and only the upper half begins. The lower one still needs a recovery.
    #[prost(bytes = "bytes", optional, tag = "10")]
    pub split_at: Option<Bytes>,
}

/// Lets the cluster accept only encrypted connections.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct RequireTls {}

/// Raises the feature level.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct RaiseFeatureLevel {
    #[prost(uint32, tag = "1")]
    pub(super) to: u32,
}

/// Sets how long a keyspace remembers replaced rows.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct SetHistory {
    #[prost(uint64, tag = "1")]
    pub(super) keyspace: u64,
    #[prost(uint64, tag = "2")]
    pub(super) history_ms: u64,
}

/// Brings back a dropped keyspace.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct RestoreKeyspace {
    #[prost(uint64, tag = "1")]
    pub(super) keyspace: u64,
    #[prost(string, tag = "2")]
    pub(super) name: String,
}

/// Sets the zones in which a keyspace is led.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct SetLeaderZones {
    #[prost(uint64, tag = "1")]
    pub(super) keyspace: u64,
    #[prost(string, repeated, tag = "2")]
    pub(super) zones: Vec<String>,
}

/// Creates a keyspace that is led in certain zones.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct CreateWithLeaderZones {
    /// The other settings, in format 3.
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) create: Bytes,
    #[prost(string, repeated, tag = "2")]
    pub(super) zones: Vec<String>,
}

/// Sets the number of replicas of a keyspace.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct SetReplicas {
    #[prost(uint64, tag = "1")]
    pub(super) keyspace: u64,
    #[prost(uint32, tag = "2")]
    pub(super) replicas: u32,
}
