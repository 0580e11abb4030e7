//! What a member of the placement driver has told this node about all nodes.
//!
//! It serves the diagnosis and the commands of operators. No request of a client depends on it.

use super::messages::{Label, NodeNews};
use meridian_base::key::NodeId;
use parking_lot::RwLock;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// Without news for this long, the old ones do not count. That leaves time to ask two other members.
const VALID_FOR: Duration = Duration::from_secs(4);

#[derive(Default)]
pub(crate) struct Hearsay(RwLock<Told>);

#[derive(Default)]
struct Told {
    /// When this node last had all news.
    complete_at: Option<Instant>,
    /// The latest news of each node, and when they came.
    nodes: BTreeMap<NodeId, (Instant, NodeNews)>,
}

impl Told {
    fn is_valid(&self) -> bool {
        self.complete_at.is_some_and(|at| at.elapsed() < VALID_FOR)
    }
}

impl Hearsay {
    pub(crate) fn receive(&self, nodes: Vec<NodeNews>, is_complete: bool) {
        let (mut told, now) = (self.0.write(), Instant::now());
        told.nodes.extend(nodes.into_iter().map(|news| (NodeId(news.node), (now, news))));
        if is_complete {
            told.complete_at = Some(now);
        }
    }

    /// Drops the nodes that have left the map.
    pub(crate) fn forget(&self, is_forgotten: &dyn Fn(NodeId) -> bool) {
        self.0.write().nodes.retain(|node, _| !is_forgotten(*node));
    }

    /// Calls `look` with the news of a node and their age. `None` if there are no valid ones.
    pub(crate) fn of<T>(&self, node: NodeId, look: impl FnOnce(&NodeNews, Duration) -> T) -> Option<T> {
        let told = self.0.read();
        told.nodes.get(&node).filter(|_| told.is_valid()).map(|(at, news)| look(news, at.elapsed()))
    }

    /// Calls `look` with the valid news of each node.
    pub(crate) fn for_each(&self, look: impl FnMut(&NodeNews)) {
        let told = self.0.read();
        told.nodes.values().filter(|_| told.is_valid()).map(|(_, news)| news).for_each(look);
    }

    /// The latest label of a node, however old it is.
    pub(crate) fn label(&self, node: NodeId) -> Option<Label> {
        self.0.read().nodes.get(&node)?.1.label.clone()
    }
}
