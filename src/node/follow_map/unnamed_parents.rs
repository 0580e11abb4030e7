//! Opens the stored parents of splits that no map of this node has named.
//!
//! A child runs before the map names it, and may be split again at once. Suppose that the node stops when the child is durable, and
//! the grandchild is not. After the start, the saved map names neither, so neither runs. If the child has been merged or moved
//! meanwhile, the next map names only the grandchild. But only the log of the child can create the grandchild's rows again.
//!
//! So the node opens such a parent before it follows that map. [`super::still_needed`] then keeps it until its children are durable.

use super::open_partition;
use crate::{Node, reshape::last_copies, upkeep::leftovers};
use meridian_base::key::{Layout, PartitionId, Replica, ReplicaId, Span};
use meridian_kv as kv;
use meridian_placement::Map;
use meridian_raft as raft;
use std::sync::Arc;

/// To be called before this node follows the map `new` in place of `old`.
pub(super) async fn open(node: &Arc<Node>, old: &Map, new: &Map) {
    let stored = node.replicas.not_running();
    let gone_before = leftovers::gone(old, stored.clone());
    let mut unnamed = leftovers::gone(new, stored.clone());
    unnamed.retain(|key| !gone_before.contains(key) && !last_copies::is_in_map(old, key.0, key.1));
    if unnamed.is_empty() || !needs_any_parent(node, new, &stored).await {
        return;
    }

    for (id, replica) in unnamed {
        // The log of a child begins after its seed. One that has no snapshot is created again by its own parent.
        let is_child = node.replicas.purged(id, replica).is_some();
        if !is_child || node.partition(id).is_some() || lacks_rows(node, id, replica).await {
            continue;
        }

        // The snapshot replaces these settings. The replica is gone in `new`, so that map is new enough to have named it.
        let config =
            kv::StoreConfig { layout: Layout::Ordered, span: Span::all(), limits: kv::SessionLimits::default() };
        let here = Replica { id: replica, node: node.id() };
        match open_partition(node, id, here, config, new.version()).await {
            Ok(()) => {
                tracing::info!(partition = %id, %replica, "a former partition runs until its children are durable")
            }
            Err(error) => tracing::error!(partition = %id, %replica, %error, "a former partition could not be opened"),
        }
    }
}

/// Whether the map keeps one of the stored replicas that only its parent can open.
async fn needs_any_parent(node: &Node, map: &Map, stored: &[(PartitionId, ReplicaId)]) -> bool {
    for &(id, replica) in stored {
        if last_copies::is_in_map(map, id, replica) && lacks_rows(node, id, replica).await {
            return true;
        }
    }
    false
}

/// Whether a stored child has no first snapshot. If that cannot be read, it may have none.
async fn lacks_rows(node: &Node, id: PartitionId, replica: ReplicaId) -> bool {
    let purged = node.replicas.purged(id, replica);
    raft::lacks_first_snapshot(&node.replicas.raft, id, replica, purged).await.unwrap_or(true)
}
