//! How nodes find each other after their addresses have changed, and which nodes cannot be reached.
//!
//! Only a quorum of the placement driver can change an address in the map, and that quorum may need the node that has
//! moved. So nodes also learn addresses from each other: from a request to join, and from the greeting of each connection.

use crate::Node;
use meridian_base::key::{DRIVER, NodeId};
use meridian_placement::RegisterNode;
use std::collections::BTreeSet;

/// Nodes outside of the placement driver that a node asks in one attempt to find its cluster.
const OTHERS_ASKED: usize = 3;

impl Node {
    /// Drops what this node has heard from the nodes that have left the map.
    pub fn forget_nodes(&self, is_forgotten: &dyn Fn(NodeId) -> bool) {
        self.endpoint.forget(is_forgotten);
        self.conditions.forget(is_forgotten);
        self.liveness.hearsay.forget(is_forgotten);
        self.board.lock().iter_mut().for_each(|board| board.forget(is_forgotten));
    }

    /// Where this node looks for other nodes, whichever they are: at its own address in the map, which another one may
    /// have now, at those of the placement driver, and at a few others by chance.
    #[must_use]
    pub fn addresses_to_search(&self) -> BTreeSet<String> {
        let map = self.routing.map();
        let present = map.nodes().values().filter(|node| node.standing.is_present());
        let (first, mut others): (Vec<_>, Vec<_>) =
            present.partition(|node| node.id == self.id() || map.is_in_driver(node.id));
        others.sort_by_cached_key(|_| meridian_env::fast_random_u64());
        others.truncate(OTHERS_ASKED);
        first.into_iter().chain(others).map(|node| node.address.clone()).collect()
    }

    /// Whether the map has this node as a member at another address than `address`.
    #[must_use]
    pub fn has_moved_to(&self, address: &str) -> bool {
        self.routing.map().node(self.id()).is_some_and(|known| known.standing.is_present() && known.address != address)
    }

    /// If a process is a node of this cluster, sends to its address from now on.
    pub(crate) fn learn_address(&self, process: &RegisterNode) {
        let map = self.routing.map();
        let known = process.previous.and_then(|id| map.node(id));
        if let Some(known) = known.filter(|known| known.uuid == process.uuid && process.cluster_id == map.cluster_id())
        {
            self.endpoint.transport().set_addresses(&[(known.id, process.address.clone())]);
        }
    }

    /// The nodes that a new keyspace must avoid: they are silent, or they send but receive nothing.
    #[must_use]
    pub fn unreachable_nodes(&self) -> BTreeSet<NodeId> {
        let liveness = &self.liveness;
        let planner = self.routing.leader(DRIVER).map(|leader| leader.node);
        // In a large cluster, this node pings only its partners. The placement driver pings all.
        let misses_planner = |id: NodeId| {
            let unheard = self.conditions.by_hearsay(id).and_then(|told| told.unheard).unwrap_or_default();
            id != self.id() && !liveness.is_heard(id) && planner.is_some_and(|planner| unheard.contains(&planner))
        };
        let is_unreachable =
            |id: &NodeId| liveness.is_silent(*id) || liveness.unreached_for(*id).is_some() || misses_planner(*id);
        self.routing.map().nodes().keys().copied().filter(is_unreachable).collect()
    }

    /// Notes which of the nodes that this one pings are heard here, but say that they do not hear it.
    pub(crate) fn note_unreached(&self, pinged: &BTreeSet<NodeId>) {
        let misses_me =
            |id: NodeId| self.conditions.told_by(id, |told| told.unheard.contains(&self.id().0)) == Some(true);
        self.liveness.set_unreached(pinged.iter().copied().filter(|id| misses_me(*id) && self.liveness.is_heard(*id)));
    }
}
