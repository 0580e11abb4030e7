//! The zones in which the partitions of a keyspace are to be led: `meridian keyspace alter --leaders-in`.
//!
//! The list is an order of preference. With the zones `a,b`, each partition has a replica in both. It is led in `a`. While
//! no replica in `a` can lead, it is led in `b`, and otherwise anywhere. So the zones never cost availability.
//!
//! | who | does what |
//! |---|---|
//! | `Placer::extend_in` | gives these zones the first replicas of a new or repaired partition |
//! | `plan_members` | moves a replica to each zone that lacks one, and puts the best replica first in the target |
//! | `Balancer` | moves leaders and last replicas only within their zones |
//! | the leader of a partition | hands over to a voter with a better [`LeaderZones::rank`] that is fit to lead |
//!
//! The order of a target does not follow the health of the nodes. The leaders judge that themselves, so they also find the
//! next zone while the placement driver has no quorum.

use crate::{DEFAULT_KEYSPACE, LEASES_KEYSPACE, Map, policies::ZoneList};
use meridian_base::key::{KeyspaceId, NodeId};
use std::fmt;

/// The zones of one keyspace in one map.
#[derive(Clone, Copy)]
pub struct LeaderZones<'a> {
    map: &'a Map,
    names: &'a [String],
}

impl Map {
    /// The zones in which a keyspace is to be led. Leases follow `default`. Clients are not told the zones with the map.
    #[must_use]
    pub fn leader_zones(&self, keyspace: KeyspaceId) -> LeaderZones<'_> {
        let lists = &self.policies.leader_zones;
        let of_default = || {
            self.keyspace_by_name(LEASES_KEYSPACE).filter(|leases| leases.id == keyspace)?;
            lists.get(&self.keyspace_by_name(DEFAULT_KEYSPACE)?.id.0)
        };
        let list = if lists.is_empty() { None } else { lists.get(&keyspace.0).or_else(of_default) };
        LeaderZones { map: self, names: list.map_or(&[], |list| &list.names) }
    }

    /// Sets the zones of a keyspace. With none, its leaders may be anywhere.
    pub fn set_leader_zones(&mut self, keyspace: KeyspaceId, zones: &[String]) {
        if zones.is_empty() {
            self.policies.leader_zones.remove(&keyspace.0);
        } else {
            self.policies.leader_zones.insert(keyspace.0, ZoneList { names: zones.to_vec() });
        }
    }
}

impl<'a> LeaderZones<'a> {
    /// The zones, the best first.
    #[must_use]
    pub const fn names(self) -> &'a [String] {
        self.names
    }

    /// Whether the leaders may be anywhere.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.names.is_empty()
    }

    /// The position of a node's zone in the list: 0 is the best. All other zones share the rank behind the last one.
    #[must_use]
    pub fn rank(self, node: NodeId) -> usize {
        let has_node = |name: &String| self.map.node(node).is_some_and(|node| node.zone == *name);
        self.names.iter().position(has_node).unwrap_or(self.names.len())
    }

    /// Whether a node is in one of the zones.
    #[must_use]
    pub fn includes(self, node: NodeId) -> bool {
        self.rank(node) < self.names.len()
    }
}

impl fmt::Display for LeaderZones<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.names.join(","))
    }
}
