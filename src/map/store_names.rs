//! How far the revision of each name of a store has counted, so that it never falls when the name gets another keyspace.
//!
//! Clients of etcd remember revisions, and resume their watches at them. A store that began below such a revision would skip events
//! without an error. So a node notes the revision before it drops a store, and the next store of that name begins above it.
//! It also notes a revision that is ahead of the clock, in case all replicas of the store are lost.
//!
//! These types are stored as protobuf messages, from feature level 5 on. Never change the number or the type of a field.

use meridian_base::{feature::Level, key::KeyspaceId};
use std::collections::BTreeMap;

/// In a data directory with a lower level, restored rows and repeated drops may have added 1,000,000,000 to a revision.
pub const SMALL_REVISIONS: Level = Level::from_number(7);

/// Most names without a keyspace that are remembered one by one. Part of the format.
pub const UNUSED_MAX: usize = 1_024;

/// A store counts fewer revisions than this above its floor, unless the node that drops it knows better. Part of the format.
const COUNTED_MAX: u64 = 1_000_000_000;

/// Notes the revision of a store that is about to lose its name, or is ahead of the clock. The store itself goes on.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RetireStore {
    /// The name of its keyspace.
    #[prost(string, tag = "1")]
    pub name: String,
    /// No revision of the store is as high as this one.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// Replaces `COUNTED_MAX` for this name from now on.
    #[prost(uint64, optional, tag = "3")]
    pub counted_max: Option<u64>,
}

/// The names of the stores that were dropped.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct StoreNames {
    #[prost(btree_map = "string, message", tag = "1")]
    names: BTreeMap<String, Floors>,
    /// The highest revision of the names that were forgotten. Any new name may be one of them.
    #[prost(uint64, tag = "2")]
    forgotten: u64,
}

/// The lowest revisions for a name.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Floors {
    /// The keyspace that had the name when it was dropped last. If that drop is undone, its watches go on.
    #[prost(uint64, tag = "1")]
    keyspace: u64,
    /// For that keyspace.
    #[prost(uint64, tag = "2")]
    own: u64,
    /// For any other keyspace.
    #[prost(uint64, tag = "3")]
    others: u64,
    /// See [`RetireStore::counted_max`].
    #[prost(uint64, optional, tag = "4")]
    counted_max: Option<u64>,
}

impl StoreNames {
    /// The lowest revision with which a keyspace may serve under this name.
    #[must_use]
    pub fn floor(&self, name: &str, keyspace: KeyspaceId) -> u64 {
        self.names.get(name).map_or(0, |floors| if floors.keyspace == keyspace.0 { floors.own } else { floors.others })
    }

    pub(crate) fn noted(&self, name: &str) -> u64 {
        self.names.get(name).map_or(0, |floors| floors.others)
    }

    /// Whether a revision was noted for this name, and is not forgotten.
    pub fn knows(&self, name: &str) -> bool {
        self.names.contains_key(name)
    }

    /// Notes that a keyspace loses its name. `is_used` says whether a name has a keyspace.
    pub fn retire(&mut self, asked: RetireStore, keyspace: KeyspaceId, is_used: impl Fn(&str) -> bool) {
        let own = self.floor(&asked.name, keyspace);
        let floors = self.names.entry(asked.name).or_default();
        let counted_max = asked.counted_max.or(floors.counted_max);
        let reached = if own == 0 { 0 } else { own.saturating_add(counted_max.unwrap_or(COUNTED_MAX)) };
        let others = floors.others.max(asked.revision).max(reached);
        *floors = Floors { keyspace: keyspace.0, own, others, counted_max };

        let mut unused: Vec<(u64, String)> = self
            .names
            .iter()
            .filter(|(name, _)| !is_used(name))
            .map(|(name, one)| (one.others, name.clone()))
            .collect();
        unused.sort_unstable();
        unused.truncate(unused.len().saturating_sub(UNUSED_MAX));
        for (revision, name) in unused {
            self.forgotten = self.forgotten.max(revision);
            self.names.remove(&name);
        }
    }

    /// Notes that a keyspace has lost its revision together with its replicas, and goes on from this one.
    pub fn raise(&mut self, name: &str, keyspace: KeyspaceId, revision: u64) {
        let own = self.floor(name, keyspace).saturating_add(COUNTED_MAX).max(revision);
        let floors = self.names.entry(name.to_owned()).or_default();
        *floors = Floors { keyspace: keyspace.0, own, others: floors.others.max(own), ..*floors };
    }

    /// Notes that a name gets a keyspace. Returns whether that changes anything.
    pub fn assign(&mut self, name: &str) -> bool {
        let may_be_forgotten = self.forgotten > 0 && !self.names.contains_key(name);
        if may_be_forgotten {
            self.names.insert(name.to_owned(), Floors { others: self.forgotten, ..Floors::default() });
        }
        may_be_forgotten
    }
}
