//! Finds out which nodes have a version of the map, for changes that must hold everywhere.
//!
//! The placement driver's leader sends each new map to all nodes. It knows which ones have it, but any node can find out
//! by itself: a node answers every change of the map, also an empty one, with the version that it has saved. Perhaps the
//! leader does not reach a node that this one reaches. So a node that lacks the map for long gets it from here.

use super::{Node, driver_leader::send_delta};
use futures_util::{StreamExt as _, stream};
use meridian_base::key::NodeId;
use meridian_placement::MapDelta;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep};

/// Nodes that are asked at the same time.
const ASKED_MAX: usize = 32;
/// Pause before the same nodes are asked again.
const ASK_EVERY: Duration = Duration::from_millis(20);
/// Time after which a node that still lacks the map gets it from this node, and gets it again.
const PASS_ON_EVERY: Duration = Duration::from_millis(500);

/// Waits until every node in contact has saved the map of this version, at most until `deadline`. Returns the nodes of
/// the cluster that do not have it.
pub async fn nodes_behind(node: &Node, version: u64, deadline: Instant) -> Vec<NodeId> {
    let map = node.routing.map();
    let present = map.nodes().values().filter(|other| other.standing.is_present()).map(|other| other.id);
    let mut behind: BTreeSet<NodeId> = present.collect();
    let mut pass_on_at = Instant::now() + PASS_ON_EVERY;
    loop {
        let in_contact = behind.iter().copied().filter(|id| *id == node.id() || node.liveness.is_alive(*id));
        let in_contact: Vec<NodeId> = in_contact.collect();
        if in_contact.is_empty() || Instant::now() >= deadline {
            return behind.into_iter().collect();
        }
        let passes_on = Instant::now() >= pass_on_at;
        if passes_on {
            pass_on_at = Instant::now() + PASS_ON_EVERY;
        }
        let asked = in_contact.into_iter().map(|id| async move { (id, saved_version(node, id, passes_on).await) });
        let answers: Vec<_> = stream::iter(asked).buffer_unordered(ASKED_MAX).collect().await;
        for (id, saved) in answers {
            if saved.is_some_and(|saved| saved >= version) {
                behind.remove(&id);
            }
        }
        if !behind.is_empty() {
            sleep(ASK_EVERY).await;
        }
    }
}

/// The version of the map that a node has saved. `None`: it gives no answer. With `passes_on`, the node also gets the map of
/// this node. It is saved a little later.
async fn saved_version(node: &Node, id: NodeId, passes_on: bool) -> Option<u64> {
    if id == node.id() {
        return Some(node.saved_map.version());
    }
    let map = node.routing.map();
    if passes_on {
        return send_delta(node, id, map.full()).await;
    }
    let cluster_id = map.cluster_id().to_owned();
    let empty = MapDelta { cluster_id, from_version: Some(0), to_version: 0, ..MapDelta::default() };
    send_delta(node, id, empty).await
}
