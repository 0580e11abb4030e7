//! What a node tells the others about its port of etcd's API, and where a new store should be.

use super::Node;
use meridian_base::key::NodeId;
use meridian_placement::{Liveness, limits::REPLICAS_DEFAULT, planner::needless_for_etcd};
use std::collections::BTreeSet;

impl Node {
    /// Notes whether this node has the port.
    pub fn set_etcd_port(&self, has_port: bool) {
        self.conditions.update(|own| own.has_etcd_port = Some(has_port));
    }

    /// Notes that a client whose certificate or login names no user has asked for the default store.
    pub fn note_unknown_etcd_name(&self, name: &str) {
        self.conditions.update(|own| own.note_unknown_name(name));
    }

    /// Some names of such clients, at all nodes. Clients have chosen them, so they may have any characters.
    #[must_use]
    pub fn unknown_etcd_names(&self) -> BTreeSet<String> {
        self.conditions.unknown_names()
    }

    /// The nodes that a new store with this number of replicas should avoid. 0 stands for the default of the cluster.
    #[must_use]
    pub fn avoided_by_etcd(&self, replicas: u32) -> BTreeSet<NodeId> {
        let map = self.routing.map();
        // The map does not have the default, but `default` was created with it. Missing replicas would be added later.
        let default = || map.keyspace_by_name("default").map_or(REPLICAS_DEFAULT, |keyspace| keyspace.replicas);
        let (replicas, all) = (if replicas == 0 { default() } else { replicas }, map.nodes().keys().copied());
        let known = Liveness { etcd_ports: self.conditions.etcd_ports(self.id()), ..self.liveness.known(all) };
        self.unreachable_nodes().into_iter().chain(needless_for_etcd(&map, &known, replicas as usize)).collect()
    }
}
