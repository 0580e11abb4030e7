//! The cluster map: all nodes, keyspaces and partitions, and which partition holds a key.
//!
//! The placement driver has the authoritative map. Nodes and clients have copies, and update them with [`MapDelta`]s.
//! The map does not say which replica leads a partition: leaders change more often than the map, and nodes tell each
//! other about them.
//!
//! Every client compiles this crate, so it has only what a map holds. The commands that change the map, and the plans behind
//! them, are in `meridian-placement`. Both crates are pure: they have no clock, no randomness, no input or output.
//!
//! | question | where |
//! |---|---|
//! | Which partition holds a key? | [`Map::locate`] |
//! | Which replicas does a partition have, and which should it have? | [`partition`] |
//! | In which zones should a keyspace be led? | [`leader_zones`] |
//! | Which quotas and dropped keyspaces are there? | [`policies`] |
//! | When was the last backup? Which keyspaces lack rows? | [`backups`] |
//! | With which revision does a store of etcd's API begin? | [`store_names`] |
//! | Who may do what? | [`access`] |
//!
//! Invariants:
//! * [`Map::check`] succeeds for every map that the driver makes. Above all, the partitions of a keyspace cover it
//!   without gap or overlap;
//! * the version only goes up, and two maps of one cluster with the same version are equal;
//! * a partition that is missing in a newer map never comes back, except in the copies of clients: they do not get the
//!   partitions of a dropped keyspace, which can be restored.

pub mod access;
pub mod backups;
mod check;
mod chunked;
pub mod codec;
mod concerns;
mod forgotten;
pub mod leader_zones;
mod names;
pub mod partition;
pub mod policies;
pub mod store_names;

use access::{Users, UsersMessage};
use backups::Part;
use bytes::Bytes;
use meridian_base::{
    feature::Level,
    key::{DRIVER, KeyKind, KeyspaceId, Layout, NodeId, PartitionId, Span},
};
use policies::Policies;
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, ops::Bound, sync::Arc};

pub use access::ETCD_KEYSPACE;
pub use chunked::ChunkedMap;
pub use codec::DecodeError;
pub use names::{ETCD_COPY_SUFFIX, etcd_keyspace, etcd_store_name, is_etcd_store, is_internal};
pub use partition::{MergeTask, Partition, PendingMerge, PendingSplit, Phase};

/// The internal keyspace whose only partition is the placement driver's group.
pub const DRIVER_KEYSPACE: KeyspaceId = KeyspaceId(0);
/// Name of [`DRIVER_KEYSPACE`].
pub const DRIVER_KEYSPACE_NAME: &str = "_driver";
/// The internal keyspace of leases. The first lease creates it.
pub const LEASES_KEYSPACE: &str = "_leases";
/// The keyspace that always exists.
pub const DEFAULT_KEYSPACE: &str = "default";
/// Most keyspaces at one time. Part of the stored format.
pub const KEYSPACES_MAX: usize = 4_096;
/// Weight of a node that is registered without one, in thousandths.
pub const WEIGHT_MILLI_DEFAULT: u32 = 1_000;

/// What a node is used for, as set by users and by the driver. Whether the node is up is not part of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Standing {
    /// The node holds and leads its share of the partitions.
    #[default]
    Active,
    /// The node kept no data on disk, or its data is lost (`meridian node replace`), and another process has its
    /// address now. It gets no replicas, and those that it had are replaced.
    Gone,
    /// The node keeps its replicas, but leads no partition and gets no new replicas. Used before a restart.
    Draining,
    /// The node's replicas are moved to other nodes. When none is left, the node becomes [`Standing::Removed`].
    Leaving,
    /// The node has left for good. It has no replicas, and its UUID and id are never used again.
    Removed,
}

impl Standing {
    /// Whether the node may get new replicas.
    #[must_use]
    pub const fn takes_replicas(self) -> bool {
        matches!(self, Self::Active)
    }

    /// Whether the node keeps the replicas that it has.
    #[must_use]
    pub const fn keeps_replicas(self) -> bool {
        matches!(self, Self::Active | Self::Draining)
    }

    /// Whether the node may have a running process that others should stay in contact with.
    #[must_use]
    pub const fn is_present(self) -> bool {
        !matches!(self, Self::Gone | Self::Removed)
    }
}

impl std::fmt::Display for Standing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Active => "active",
            Self::Gone => "gone",
            Self::Draining => "draining",
            Self::Leaving => "leaving",
            Self::Removed => "removed",
        })
    }
}

/// One server process.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Node {
    /// Id, never reused.
    pub id: NodeId,
    /// UUID of its data directory, in lower case with hyphens.
    pub uuid: String,
    /// `host:port` at which clients and other nodes reach it.
    pub address: String,
    /// Failure domain. Nodes without one share the zone "".
    pub zone: String,
    /// Share of the load, in thousandths.
    pub weight_milli: u32,
    /// The node keeps no data over a restart, or its data is lost (`meridian node replace`).
    pub ephemeral: bool,
    /// What the node is used for.
    pub standing: Standing,
}

impl Node {
    /// Share of the load; 1.0 is a full share.
    #[must_use]
    pub fn weight(&self) -> f64 {
        f64::from(self.weight_milli) / f64::from(WEIGHT_MILLI_DEFAULT)
    }
}

/// A named collection of rows.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Keyspace {
    /// Id, never reused.
    pub id: KeyspaceId,
    /// Unique name.
    pub name: String,
    /// Kind of its keys.
    pub kind: KeyKind,
    /// How keys are distributed over partitions.
    pub layout: Layout,
    /// Replication factor: how many replicas each partition should have.
    pub replicas: u32,
}

impl Keyspace {
    /// Whether the keyspace is internal and not shown to users.
    #[must_use]
    pub fn is_internal(&self) -> bool {
        is_internal(&self.name)
    }
}

/// The changes of the map between two versions, or a whole map.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct MapDelta {
    /// The cluster.
    pub cluster_id: String,
    /// The version that the changes start from. `None` means that this is a whole map, which replaces any older one.
    pub from_version: Option<u64>,
    /// The version that the changes lead to.
    pub to_version: u64,
    /// New or changed nodes.
    pub nodes: Vec<Node>,
    /// New or changed keyspaces.
    pub keyspaces: Vec<Keyspace>,
    /// New or changed partitions.
    pub partitions: Vec<Partition>,
    /// Removed keyspaces.
    pub keyspaces_removed: Vec<KeyspaceId>,
    /// Removed partitions.
    pub partitions_removed: Vec<PartitionId>,
    /// The feature level of the cluster. Format 3 does not have it, and stands for the first level.
    #[serde(skip)]
    pub feature_level: Level,
    /// All users, if any of them has changed. Format 3 has no users.
    #[serde(skip)]
    pub users: Option<Arc<Users>>,
    /// Whether the cluster accepts only encrypted connections. Format 3 does not have this either.
    #[serde(skip)]
    pub requires_tls: bool,
    /// [`Map::history_ms`] of all keyspaces that have a history, by their ids.
    #[serde(skip)]
    pub history_ms: BTreeMap<u64, u64>,
    /// All quotas and dropped keyspaces.
    #[serde(skip)]
    pub policies: Policies,
    /// Nodes that have [left the map](Map::has_forgotten).
    #[serde(skip)]
    pub nodes_removed: Vec<NodeId>,
}

/// A [`MapDelta`] in [format 4](codec). Never change the number or the type of a field.
#[derive(Clone, PartialEq, prost::Message)]
struct DeltaMessage {
    #[prost(bytes = "bytes", tag = "1")]
    format3: Bytes,
    #[prost(uint32, tag = "2")]
    feature_level: u32,
    #[prost(bool, tag = "3")]
    requires_tls: bool,
    /// All users, if any of them has changed.
    #[prost(message, optional, tag = "10")]
    users: Option<UsersMessage>,
    /// How long keyspaces remember replaced rows, by their ids. From feature level 3 on.
    #[prost(btree_map = "uint64, uint64", tag = "11")]
    history_ms: BTreeMap<u64, u64>,
    /// From feature level 3 on.
    #[prost(message, optional, tag = "12")]
    policies: Option<Policies>,
    /// From feature level 6 on.
    #[prost(uint64, repeated, tag = "13")]
    nodes_removed: Vec<u64>,
}

impl MapDelta {
    /// The delta as bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let (format3, users) = (codec::encode(self), self.users.as_ref().and_then(|users| users.to_message()));
        if codec::is_of_format_3(self.feature_level) && users.is_none() {
            return format3;
        }
        let (feature_level, requires_tls) = (self.feature_level.number(), self.requires_tls);
        codec::encode_message(&DeltaMessage {
            format3,
            feature_level,
            users,
            requires_tls,
            history_ms: self.history_ms.clone(),
            policies: self.policies.unless_empty(),
            nodes_removed: self.nodes_removed.iter().map(|id| id.0).collect(),
        })
    }

    /// Reads what [`MapDelta::encode`] wrote.
    ///
    /// # Errors
    /// When the bytes are damaged or have another format.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        const WHAT: &str = "change of the map";
        let Some(message) = codec::decode_message::<DeltaMessage>(WHAT, bytes)? else {
            return codec::decode(WHAT, bytes);
        };
        let delta = codec::decode(WHAT, &message.format3)?;
        let users = message.users.map(|users| Arc::new(Users::of_message(users)));
        let feature_level = Level::from_number(message.feature_level);
        let nodes_removed = message.nodes_removed.into_iter().map(NodeId).collect();
        let policies = message.policies.unwrap_or_default();
        let DeltaMessage { requires_tls, history_ms, .. } = message;
        Ok(Self { feature_level, users, requires_tls, history_ms, policies, nodes_removed, ..delta })
    }
}

/// What [`Map::apply`] did with a delta.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum DeltaResult {
    /// The map has the new version now.
    Applied,
    /// Nothing: the map had this version or a newer one.
    Old,
    /// Nothing: the delta starts from a newer version than the map has, so changes in between are missing.
    Gap,
    /// Nothing: the delta belongs to another cluster.
    OtherCluster,
}

/// Every node, keyspace and partition at one version. Copies share what they have in common.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Map {
    cluster_id: String,
    version: u64,
    history_ms: BTreeMap<u64, u64>,
    policies: Policies,
    feature_level: Level,
    users: Arc<Users>,
    requires_tls: bool,
    nodes: Arc<BTreeMap<NodeId, Node>>,
    keyspaces: Arc<BTreeMap<KeyspaceId, Keyspace>>,
    partitions: ChunkedMap<PartitionId, Partition>,
    /// Index: the partitions of each keyspace by the start of their span.
    by_start: ChunkedMap<KeyspaceId, ChunkedMap<Bytes, PartitionId>>,
    /// Index: the partitions with a replica on each node.
    by_node: ChunkedMap<(NodeId, PartitionId), ()>,
    /// Index: keyspaces by name.
    by_name: Arc<BTreeMap<String, KeyspaceId>>,
}

impl Map {
    /// For how many milliseconds a keyspace remembers replaced rows, also if nobody watches them.
    #[must_use]
    pub fn history_ms(&self, keyspace: KeyspaceId) -> u64 {
        self.history_ms.get(&keyspace.0).copied().unwrap_or(0)
    }

    /// [`Self::history_ms`] of all keyspaces that have a history, by their ids.
    #[must_use]
    pub const fn histories(&self) -> &BTreeMap<u64, u64> {
        &self.history_ms
    }

    /// The quotas, the dropped keyspaces and the backups. Clients are told only [`Policies::of_client`].
    #[must_use]
    pub const fn policies(&self) -> &Policies {
        &self.policies
    }

    /// Id of the cluster; empty before the cluster is formed.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// The version; 0 for the empty map.
    #[must_use]
    pub const fn version(&self) -> u64 {
        self.version
    }

    /// The feature level of the cluster.
    #[must_use]
    pub const fn feature_level(&self) -> Level {
        self.feature_level
    }

    /// The users of the cluster. Clients are not told them.
    #[must_use]
    pub const fn users(&self) -> &Arc<Users> {
        &self.users
    }

    /// The same map with these users, if they are newer. A node that comes back gets them before it gets the newest map.
    #[must_use]
    pub fn with_newer_users(mut self, users: Users) -> Self {
        if users.version() > self.users.version() {
            self.users = Arc::new(users);
        }
        self
    }

    /// Whether the cluster accepts only encrypted connections. Clients are not told this.
    #[must_use]
    pub const fn requires_tls(&self) -> bool {
        self.requires_tls
    }

    /// All nodes.
    #[must_use]
    pub fn nodes(&self) -> &BTreeMap<NodeId, Node> {
        &self.nodes
    }

    /// The number of nodes that belong to the cluster now.
    #[must_use]
    pub fn node_count(&self) -> usize {
        self.nodes.values().filter(|node| node.standing.is_present()).count()
    }

    /// All keyspaces, including the driver's.
    #[must_use]
    pub fn keyspaces(&self) -> &BTreeMap<KeyspaceId, Keyspace> {
        &self.keyspaces
    }

    /// All partitions, including the driver's. The first call on a map copies them; [`Self::partition_table`] does not.
    #[must_use]
    pub fn partitions(&self) -> &BTreeMap<PartitionId, Partition> {
        self.partitions.as_btree()
    }

    /// All partitions, including the driver's.
    #[must_use]
    pub const fn partition_table(&self) -> &ChunkedMap<PartitionId, Partition> {
        &self.partitions
    }

    /// The node with this id.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id)
    }

    /// The partition with this id.
    #[must_use]
    pub fn partition(&self, id: PartitionId) -> Option<&Partition> {
        self.partitions.get(&id)
    }

    /// The placement driver's own partition.
    #[must_use]
    pub fn driver(&self) -> Option<&Partition> {
        self.partitions.get(&DRIVER)
    }

    /// The keyspace of this name.
    #[must_use]
    pub fn keyspace_by_name(&self, name: &str) -> Option<&Keyspace> {
        self.keyspaces.get(self.by_name.get(name)?)
    }

    /// The partition of the store of etcd's API in this keyspace.
    #[must_use]
    pub fn etcd_store(&self, keyspace: &str) -> Option<&Partition> {
        self.partitions_of(self.keyspace_by_name(keyspace).filter(|_| is_etcd_store(keyspace))?.id).next()
    }

    /// All stores of etcd's API, with the names of their keyspaces.
    pub fn etcd_stores(&self) -> impl Iterator<Item = (&str, &Partition)> {
        let stores = self.keyspaces().values().filter(|keyspace| is_etcd_store(&keyspace.name));
        stores.filter_map(|keyspace| Some((keyspace.name.as_str(), self.partitions_of(keyspace.id).next()?)))
    }

    /// Whether this is a store of etcd's API, or was one until it was dropped. Its partition is never split.
    #[must_use]
    pub fn is_for_etcd(&self, id: KeyspaceId) -> bool {
        self.last_name(id).is_some_and(is_etcd_store)
    }

    /// The highest revision that was noted for the name of this store, or 0.
    #[must_use]
    pub fn noted_revision(&self, id: KeyspaceId) -> u64 {
        self.last_name(id).map_or(0, |name| self.policies.noted_revision(name))
    }

    /// The name of a keyspace, or the one that it had before it was dropped.
    fn last_name(&self, id: KeyspaceId) -> Option<&str> {
        let dropped = self.policies.dropped.get(&id.0).map(|dropped| dropped.name.as_str());
        dropped.or_else(|| self.keyspaces().get(&id).map(|found| found.name.as_str()))
    }

    /// The partition that holds `position`.
    #[must_use]
    pub fn locate(&self, keyspace: KeyspaceId, position: &[u8]) -> Option<&Partition> {
        let (_, id) = self.by_start.get(&keyspace)?.last_up_to(position)?;
        Some(&self.partitions[id]).filter(|partition| partition.span.contains(position))
    }

    /// The partitions that have positions in `span`, in order. The iterator can also run backwards.
    pub fn overlapping<'a>(
        &'a self,
        keyspace: KeyspaceId,
        span: &Span,
    ) -> impl DoubleEndedIterator<Item = &'a Partition> + use<'a> {
        let span = span.clone();
        let starts = self.by_start.get(&keyspace).filter(|_| !span.is_empty());
        starts
            .map(|starts| {
                let first = starts.last_up_to(&span.start).map_or(&span.start, |(start, _)| start);
                starts.range(first, span.end.as_ref().map_or(Bound::Unbounded, Bound::Excluded))
            })
            .into_iter()
            .flatten()
            .map(|(_, id)| &self.partitions[id])
            .filter(move |partition| partition.span.overlaps(&span))
    }

    /// The partitions of a keyspace in order.
    pub fn partitions_of(&self, keyspace: KeyspaceId) -> impl DoubleEndedIterator<Item = &Partition> {
        self.by_start.get(&keyspace).into_iter().flat_map(ChunkedMap::values).map(|id| &self.partitions[id])
    }

    /// The number of partitions of a keyspace.
    #[must_use]
    pub fn partition_count(&self, keyspace: KeyspaceId) -> usize {
        self.by_start.get(&keyspace).map_or(0, ChunkedMap::len)
    }

    /// The partition that is being split into itself and this child. `None` once the map contains the child.
    #[must_use]
    pub fn parent_of(&self, child: PartitionId) -> Option<&Partition> {
        let is_parent = |partition: &&Partition| partition.split.as_ref().is_some_and(|split| split.child == child);
        self.partition_table().values().find(is_parent)
    }

    /// Whether a partition lacks rows, and waits for their restore.
    #[inline]
    #[must_use]
    pub fn is_closed(&self, partition: &Partition) -> bool {
        !self.policies().incomplete.is_empty()
            && self.closed_parts(partition.keyspace).iter().any(|part| part.span().overlaps(&partition.span))
    }

    /// The rows of the closed partitions of a keyspace.
    #[must_use]
    pub fn closed_parts(&self, keyspace: KeyspaceId) -> &[Part] {
        let mark = self.keyspaces().get(&keyspace).and_then(|keyspace| self.policies().unusable(&keyspace.name));
        mark.map_or(&[], |mark| &mark.closed)
    }

    /// The whole map as one delta.
    #[must_use]
    pub fn full(&self) -> MapDelta {
        MapDelta {
            cluster_id: self.cluster_id.clone(),
            from_version: None,
            to_version: self.version,
            nodes: self.nodes.values().cloned().collect(),
            keyspaces: self.keyspaces.values().cloned().collect(),
            partitions: self.partitions.values().cloned().collect(),
            keyspaces_removed: Vec::new(),
            partitions_removed: Vec::new(),
            feature_level: self.feature_level,
            users: (self.users.version() != 0).then(|| Arc::clone(&self.users)),
            requires_tls: self.requires_tls,
            history_ms: self.history_ms.clone(),
            policies: self.policies.clone(),
            nodes_removed: Vec::new(),
        }
    }

    /// Updates the map. The delta may start from an older version than the map has, as it contains the current state of
    /// everything that changed since then.
    pub fn apply(&mut self, delta: MapDelta) -> DeltaResult {
        if self.version > 0 && self.cluster_id != delta.cluster_id {
            return DeltaResult::OtherCluster;
        }
        if delta.to_version <= self.version {
            return DeltaResult::Old;
        }
        match delta.from_version {
            None => *self = Self { users: Arc::clone(&self.users), ..Self::default() },
            Some(from) if from > self.version => return DeltaResult::Gap,
            Some(_) => {}
        }
        for id in &delta.partitions_removed {
            self.remove_partition(*id);
        }
        for id in &delta.keyspaces_removed {
            self.remove_keyspace(*id);
        }
        for id in delta.nodes_removed {
            self.remove_node(id);
        }
        for node in delta.nodes {
            self.put_node(node);
        }
        for keyspace in delta.keyspaces {
            self.put_keyspace(keyspace);
        }
        self.put_partitions(delta.partitions);
        if let Some(users) = delta.users.filter(|users| users.version() >= self.users.version()) {
            self.users = users;
        }
        self.cluster_id = delta.cluster_id;
        (self.feature_level, self.requires_tls) = (delta.feature_level, delta.requires_tls);
        (self.history_ms, self.policies) = (delta.history_ms, delta.policies);
        self.version = delta.to_version;
        DeltaResult::Applied
    }

    /// The whole map as bytes: those of [`Map::full`].
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.full().encode()
    }

    /// Reads what [`Map::encode`] wrote, and checks the map.
    ///
    /// # Errors
    /// When the bytes are damaged, have another format, or are not a whole and sound map.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let delta = MapDelta::decode(bytes)?;
        let wrong = |why: String| DecodeError { what: "map", why };
        if delta.from_version.is_some() {
            return Err(wrong("a change, not the whole map".to_owned()));
        }
        let mut map = Self::default();
        if delta.to_version > 0 && map.apply(delta) != DeltaResult::Applied {
            return Err(wrong("does not fit the empty map".to_owned()));
        }
        map.check().map_err(wrong)?;
        Ok(map)
    }
}

/// Changes for the driver's state. Each keeps the indexes up to date. Copies of the map change only by [`Map::apply`].
impl Map {
    /// The policies, for a change.
    pub const fn policies_mut(&mut self) -> &mut Policies {
        &mut self.policies
    }

    /// Sets [`Self::history_ms`].
    pub fn set_history_ms(&mut self, keyspace: KeyspaceId, history_ms: u64) {
        self.history_ms.insert(keyspace.0, history_ms);
        self.history_ms.retain(|_, ms| *ms > 0);
    }

    /// Sets the id of a new cluster.
    pub fn set_cluster_id(&mut self, cluster_id: String) {
        self.cluster_id = cluster_id;
    }

    /// Sets the feature level.
    pub fn set_feature_level(&mut self, feature_level: Level) {
        self.feature_level = feature_level;
    }

    /// Replaces all users and roles.
    pub fn set_users(&mut self, users: Users) {
        self.users = Arc::new(users);
    }

    /// Sets whether the cluster accepts only encrypted connections.
    pub fn set_requires_tls(&mut self, requires_tls: bool) {
        self.requires_tls = requires_tls;
    }

    /// Ends a change: the map gets the next version.
    pub fn raise_version(&mut self) {
        self.version += 1;
    }

    /// Inserts a new or changed node.
    pub fn put_node(&mut self, node: Node) {
        Arc::make_mut(&mut self.nodes).insert(node.id, node);
    }

    /// Inserts a new or changed keyspace.
    pub fn put_keyspace(&mut self, keyspace: Keyspace) {
        self.forget_name(keyspace.id);
        Arc::make_mut(&mut self.by_name).insert(keyspace.name.clone(), keyspace.id);
        Arc::make_mut(&mut self.keyspaces).insert(keyspace.id, keyspace);
    }

    /// Removes a keyspace. The caller removes its partitions.
    pub fn remove_keyspace(&mut self, id: KeyspaceId) {
        self.history_ms.remove(&id.0);
        self.forget_name(id);
        Arc::make_mut(&mut self.keyspaces).remove(&id);
    }

    /// Takes a keyspace out of the index of names, unless the same change has given its name to another one.
    fn forget_name(&mut self, id: KeyspaceId) {
        if let Some(old) = self.keyspaces.get(&id).filter(|old| self.by_name.get(&old.name) == Some(&id)) {
            Arc::make_mut(&mut self.by_name).remove(&old.name);
        }
    }

    /// Inserts new or changed partitions, all at once. After a split or merge, one partition may have the start that
    /// another one had before, so all old entries are removed first.
    pub fn put_partitions(&mut self, partitions: Vec<Partition>) {
        for partition in &partitions {
            self.remove_partition(partition.id);
        }
        for partition in partitions {
            if self.by_start.get(&partition.keyspace).is_none() {
                self.by_start.insert(partition.keyspace, ChunkedMap::default());
            }
            if let Some(starts) = self.by_start.get_mut(&partition.keyspace) {
                starts.insert(partition.span.start.clone(), partition.id);
            }
            partition.replicas().for_each(|replica| self.by_node.insert((replica.node, partition.id), ()));
            self.partitions.insert(partition.id, partition);
        }
    }

    /// Removes a partition, if the map has it.
    pub fn remove_partition(&mut self, id: PartitionId) {
        let Some(old) = self.partitions.remove(&id) else { return };
        for replica in old.replicas() {
            self.by_node.remove(&(replica.node, id));
        }
        let Some(starts) = self.by_start.get_mut(&old.keyspace) else { return };
        // In a damaged map, two partitions may have the same start. `check` reports this.
        if starts.get(&old.span.start) == Some(&id) {
            starts.remove(&old.span.start);
        }
        if starts.is_empty() {
            self.by_start.remove(&old.keyspace);
        }
    }
}

#[cfg(test)]
#[path = "tests/map.rs"]
mod tests;
