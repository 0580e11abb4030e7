//! The keyspaces that this node has seen dropped, and from which version of the map on.
//!
//! The map does not say when a keyspace was dropped, and forgets one that was deleted for good. A node with an older map
//! still takes such a keyspace for the one with its name. This memory is not saved: after a start, the keyspaces that can
//! still be restored count as dropped by the first map.

use meridian_base::{
    key::{KeyspaceId, NodeId, PartitionId},
    plant::{Bug, planted},
};
use meridian_placement::Map;
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet};

/// Most keyspaces that are remembered although the map no longer has them. The lowest ids are forgotten first.
const DELETED_MAX: usize = 1_024;

/// The drops that this node has seen.
#[derive(Default)]
pub(crate) struct Drops(RwLock<State>);

#[derive(Default)]
struct State {
    keyspaces: BTreeMap<KeyspaceId, Dropped>,
    /// The partitions of these keyspaces that have or had a replica here, each with the version of its drop.
    partitions: BTreeMap<PartitionId, u64>,
}

/// The latest drop of a keyspace. It may have been restored since.
struct Dropped {
    name: String,
    /// A map of this version or a later one has the drop.
    version: u64,
    /// The nodes that had replicas of it.
    members: BTreeSet<NodeId>,
}

impl Dropped {
    /// The drop of a keyspace whose partitions are in `map`.
    fn of(map: &Map, id: KeyspaceId, name: &str, version: u64) -> Self {
        let members = map.partitions_of(id).flat_map(|partition| &partition.members).map(|member| member.node);
        Self { name: name.to_owned(), version, members: members.collect() }
    }
}

impl Drops {
    /// Notes the drops between two maps of the node `me`. `runs` tells whether a replica of a partition runs here.
    pub(crate) fn follow(&self, me: NodeId, old: &Map, map: &Map, runs: impl Fn(PartitionId) -> bool) {
        if planted(Bug::ChangeReturnsEarly) {
            return;
        }
        let mut state = self.0.write();
        if !map.has_keyspaces_of(old) {
            state.note_keyspaces(old, map);
        }
        if state.keyspaces.is_empty() {
            return;
        }
        // The old map has the partitions of a keyspace that was deleted at once.
        for partition in old.partitions_on(me).chain(map.partitions_on(me)) {
            if let Some(version) = state.keyspaces.get(&partition.keyspace).map(|dropped| dropped.version) {
                state.partitions.insert(partition.id, version);
            }
        }
        state.partitions.retain(|id, _| old.partition(*id).is_some() || map.partition(*id).is_some() || runs(*id));
    }

    /// The version of the map from which on the keyspace of a partition has lost a name, if it has.
    #[inline]
    pub(crate) fn version_of(&self, partition: PartitionId) -> Option<u64> {
        self.0.read().partitions.get(&partition).copied()
    }

    /// The version of the latest drop of a keyspace with this name, and the members of all such keyspaces.
    pub(crate) fn of_name(&self, name: &str, except: Option<KeyspaceId>) -> (u64, BTreeSet<NodeId>) {
        let state = self.0.read();
        let named = state.keyspaces.iter().filter(|(id, dropped)| dropped.name == name && Some(**id) != except);
        let version = named.clone().map(|(_, dropped)| dropped.version).max().unwrap_or(0);
        (version, named.flat_map(|(_, dropped)| &dropped.members).copied().collect())
    }
}

impl State {
    fn note_keyspaces(&mut self, old: &Map, map: &Map) {
        let version = map.version();
        for keyspace in old.keyspaces().values().filter(|keyspace| !keyspace.is_internal()) {
            if map.keyspaces().get(&keyspace.id).is_none_or(|now| now.name != keyspace.name) {
                self.keyspaces.insert(keyspace.id, Dropped::of(old, keyspace.id, &keyspace.name, version));
            }
        }
        for (id, dropped) in map.policies().dropped() {
            self.keyspaces.entry(id).or_insert_with(|| Dropped::of(map, id, &dropped.name, version));
        }
        let deleted: Vec<_> = self.keyspaces.keys().copied().filter(|id| !map.keyspaces().contains_key(id)).collect();
        for id in deleted.iter().rev().skip(DELETED_MAX) {
            self.keyspaces.remove(id);
        }
    }
}
