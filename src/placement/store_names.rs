//! How far the revision of each name of a store has counted, so that it never falls when the name gets another keyspace.
//!
//! Clients of etcd remember revisions, and resume their watches at them. A store that began below such a revision would skip events
//! without an error. So a node notes the revision before it drops a store, and the next store of that name begins above it.
//!
//! These types are stored as protobuf messages, from feature level 5 on. Never change the number or the type of a field.

use meridian_base::key::KeyspaceId;
use std::collections::BTreeMap;

/// Most names without a keyspace that are remembered one by one. Part of the format.
const UNUSED_MAX: usize = if cfg!(test) { 2 } else { 1_024 };

/// A store counts fewer revisions than this above its floor, unless the node that drops it knows better. Part of the format.
const COUNTED_MAX: u64 = 1_000_000_000;

/// Notes the revision of a store that is about to lose its name.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct RetireStore {
    /// The name of its keyspace.
    #[prost(string, tag = "1")]
    pub name: String,
    /// No revision of the store is as high as this one.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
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
}

impl StoreNames {
    /// The lowest revision with which a keyspace may serve under this name.
    #[must_use]
    pub fn floor(&self, name: &str, keyspace: KeyspaceId) -> u64 {
        self.names.get(name).map_or(0, |floors| if floors.keyspace == keyspace.0 { floors.own } else { floors.others })
    }

    pub(crate) fn knows(&self, name: &str) -> bool {
        self.names.contains_key(name)
    }

    /// Notes that a keyspace loses its name. `is_used` says whether a name has a keyspace.
    pub(crate) fn retire(&mut self, asked: RetireStore, keyspace: KeyspaceId, is_used: impl Fn(&str) -> bool) {
        let own = self.floor(&asked.name, keyspace);
        let reached = if own == 0 { 0 } else { own + COUNTED_MAX };
        let floors = self.names.entry(asked.name).or_default();
        *floors = Floors { keyspace: keyspace.0, own, others: floors.others.max(asked.revision).max(reached) };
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

    /// Notes that a name gets a keyspace. Returns whether that changes anything.
    pub(crate) fn assign(&mut self, name: &str) -> bool {
        let may_be_forgotten = self.forgotten > 0 && !self.names.contains_key(name);
        if may_be_forgotten {
            self.names.insert(name.to_owned(), Floors { others: self.forgotten, ..Floors::default() });
        }
        may_be_forgotten
    }
}
