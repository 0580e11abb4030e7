//! Counts the pages that each node still owes, so that the next one goes to a node that keeps up.
//!
//! The rates of a client's connections can differ tenfold. If the replicas took turns, the slowest would set the pace.

use meridian_base::key::NodeId;
use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

/// The queues of the nodes that were asked for pages.
#[derive(Default)]
pub(super) struct Queues(Mutex<BTreeMap<NodeId, Queue>>);

#[derive(Default)]
struct Queue {
    pages: usize,
    /// Whether its last request ended without a page. A node that is down has an empty queue, too.
    has_failed: bool,
}

/// Counts a page until it is dropped.
pub(super) struct Owed<'a> {
    queues: &'a Queues,
    node: NodeId,
    has_arrived: bool,
}

impl Queues {
    fn nodes(&self) -> MutexGuard<'_, BTreeMap<NodeId, Queue>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add(&self, node: NodeId) -> Owed<'_> {
        self.nodes().entry(node).or_default().pages += 1;
        Owed { queues: self, node, has_arrived: false }
    }

    /// The node with the shortest queue. `None` if all are equal: then the replicas take turns, which also tries further ones.
    pub(super) fn shortest(&self) -> Option<NodeId> {
        let nodes = self.nodes();
        let working = || nodes.iter().filter(|(_, queue)| !queue.has_failed);
        let (node, shortest) = working().min_by_key(|(_, queue)| queue.pages)?;
        working().any(|(_, queue)| queue.pages > shortest.pages).then_some(*node)
    }
}

impl Owed<'_> {
    pub(super) fn arrive(mut self) {
        self.has_arrived = true;
    }
}

impl Drop for Owed<'_> {
    fn drop(&mut self) {
        if let Some(queue) = self.queues.nodes().get_mut(&self.node) {
            queue.pages -= 1;
            queue.has_failed = !self.has_arrived;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_preferred_after_its_page_has_arrived_but_not_after_a_failure() {
        let queues = Queues::default();
        let [failed, fast, _slow] = [1, 2, 3].map(|node| queues.add(NodeId(node)));
        drop(failed);
        assert_eq!(queues.shortest(), None);
        fast.arrive();
        assert_eq!(queues.shortest(), Some(NodeId(2)));
    }
}
