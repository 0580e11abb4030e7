//! Finds out which nodes have a version of the map, for changes that must hold everywhere.
//!
//! The placement driver's leader sends each new map to all nodes. It knows which ones have it, but any node can find out
//! by itself: a node answers every change of the map, also an empty one, with the version that it has saved. Perhaps the
//! leader does not reach a node that this one reaches. So a node that lacks the map for long gets it from here.

use super::sender::{encode_whole, probe, send};
use crate::Node;
use futures_util::{StreamExt as _, stream};
use meridian_base::key::NodeId;
use std::{collections::BTreeSet, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};

/// Nodes that are asked at the same time.
const ASKED_MAX: usize = 128;
/// Nodes that get the whole map at the same time.
const PASSED_ON_MAX: usize = 2;
/// Pause before the same nodes are asked again.
const ASK_EVERY: Duration = Duration::from_millis(20);
/// Time after which a node that still lacks the map gets it from this node, and gets it again.
const PASS_ON_EVERY: Duration = Duration::from_millis(500);
/// Answers that are under way at the deadline may take this much longer.
const LATE_MAX: Duration = Duration::from_secs(1);

/// Waits until every node that may be alive has saved the map of this version, at most until `deadline`. Returns the nodes
/// of the cluster that do not have it.
pub async fn nodes_behind(node: &Node, version: u64, deadline: Instant) -> Vec<NodeId> {
    let map = node.routing.map();
    let present = map.nodes().values().filter(|other| other.standing.is_present()).map(|other| other.id);
    let mut behind: BTreeSet<NodeId> = present.collect();
    let (mut pass_on_at, mut answered) = (Instant::now() + PASS_ON_EVERY, Vec::new());
    loop {
        let mut asked: Vec<NodeId> = behind.iter().copied().filter(|id| !node.liveness.is_silent(*id)).collect();
        if asked.is_empty() || Instant::now() >= deadline {
            return behind.into_iter().collect();
        }
        let passes_on = Instant::now() >= pass_on_at && !answered.is_empty();
        let (change, at_once) = if passes_on {
            asked = std::mem::take(&mut answered);
            (encode_whole(&node.routing.map()).await, PASSED_ON_MAX)
        } else {
            (probe(&map), ASKED_MAX)
        };
        let ask = async |id: NodeId| match id == node.id() {
            true => (id, Some(node.saved_map.version())),
            false => (id, send(node, id, change.clone()).await),
        };
        let mut answers = stream::iter(asked.into_iter().map(ask).collect::<Vec<_>>()).buffer_unordered(at_once);
        answered.clear();
        while let Ok(Some((id, saved))) = timeout_at(deadline + LATE_MAX, answers.next()).await {
            match saved {
                Some(saved) if saved >= version => drop(behind.remove(&id)),
                saved => answered.extend(saved.map(|_| id)),
            }
        }
        if passes_on {
            pass_on_at = Instant::now() + PASS_ON_EVERY;
        }
        if !behind.is_empty() {
            sleep(ASK_EVERY).await;
        }
    }
}
