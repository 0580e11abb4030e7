//! Keeps a node that has missed a drop from using the dropped keyspace.
//!
//! A command does not wait for a node that nobody hears. When such a node comes back, it may still lead a partition of the
//! dropped keyspace, and take it for the keyspace with that name. So a replica that knows of the drop answers only the Raft
//! messages of nodes that have saved it. The other node then gets no quorum and no read index before it knows the drop, too.
//! It checks the name again before it answers a request.
//!
//! Invariant: once a majority of a partition's replicas knows of a drop, no node without it commits an entry there.

use super::offer::offer;
use crate::{Node, drops::Drops};
use meridian_base::key::{NodeId, PartitionId};
use meridian_env as env;
use meridian_raft::Gate;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::sleep;

/// Pause after an answer that does not confirm the drop, before the node is asked again.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(50);

/// Decides which Raft messages reach the replicas of dropped keyspaces.
pub(crate) struct Fence {
    node: Weak<Node>,
    drops: Arc<Drops>,
    peers: Arc<Mutex<BTreeMap<NodeId, Peer>>>,
}

#[derive(Default)]
struct Peer {
    /// The latest version of the map that it is known to have saved.
    saved: u64,
    is_being_asked: bool,
}

impl Fence {
    pub(crate) fn new(node: &Arc<Node>) -> Self {
        Self { node: Arc::downgrade(node), drops: Arc::clone(&node.drops), peers: Arc::default() }
    }

    /// Asks a node for its version, and offers it the map.
    fn ask(&self, id: NodeId, version: u64) {
        let Some(node) = self.node.upgrade() else { return };
        let peers = Arc::clone(&self.peers);
        env::spawn(async move {
            let saved = offer(&node, id, version).await.map_or(0, |versions| versions.saved);
            if saved < version {
                sleep(ASK_AGAIN_AFTER).await;
            }
            let mut peers = peers.lock();
            let peer = peers.entry(id).or_default();
            peer.saved = peer.saved.max(saved);
            peer.is_being_asked = false;
        });
    }
}

impl Gate for Fence {
    fn admits(&self, from: NodeId, group: PartitionId) -> bool {
        let Some(version) = self.drops.version_of(group) else { return true };
        let mut peers = self.peers.lock();
        let peer = peers.entry(from).or_default();
        if peer.saved >= version {
            return true;
        }
        let was_being_asked = std::mem::replace(&mut peer.is_being_asked, true);
        drop(peers);
        if !was_being_asked {
            self.ask(from, version);
        }
        false
    }
}
