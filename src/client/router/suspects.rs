//! Nodes that did not answer lately. The router asks them after all others.
//!
//! When its time is over, a suspected node is asked like any other. If it is still silent, one request has waited for
//! it in vain. So each further silence doubles the time, from [`FIRST`] to [`LONGEST`].

use meridian_base::key::NodeId;
use parking_lot::RwLock;
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// How long a node is suspected after its first silence.
const FIRST: Duration = Duration::from_secs(1);
/// How long a node is suspected at most, however often it was silent.
const LONGEST: Duration = Duration::from_secs(16);

/// The suspected nodes.
#[derive(Debug, Default)]
pub(super) struct Suspects {
    nodes: RwLock<BTreeMap<NodeId, Suspicion>>,
    /// Whether `nodes` has entries. Usually it has none, and then requests need not take the lock.
    any: AtomicBool,
}

#[derive(Clone, Copy, Debug)]
struct Suspicion {
    until: Instant,
    lasts: Duration,
}

impl Suspects {
    /// Notes that the node did not answer.
    pub(super) fn add(&self, node: NodeId) {
        let now = Instant::now();
        let mut nodes = self.nodes.write();
        let suspicion = nodes.entry(node).or_insert(Suspicion { until: now, lasts: FIRST / 2 });
        // Many requests can wait for the same node at once. Their failures count as one silence.
        if suspicion.until <= now {
            suspicion.lasts = (suspicion.lasts * 2).min(LONGEST);
            suspicion.until = now + suspicion.lasts;
        }
        self.any.store(true, Ordering::Relaxed);
    }

    /// Notes that the node has answered.
    pub(super) fn remove(&self, node: NodeId) {
        // Most answers come from nodes that are not suspected. They take only the shared lock while another node is
        // down.
        if self.any() && self.nodes.read().contains_key(&node) {
            let mut nodes = self.nodes.write();
            nodes.remove(&node);
            self.any.store(!nodes.is_empty(), Ordering::Relaxed);
        }
    }

    /// Whether [`Self::contains`] can be true for any node.
    pub(super) fn any(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }

    /// Whether the time of the node is over, although it has not answered since.
    pub(super) fn is_due(&self, node: NodeId) -> bool {
        self.any() && self.nodes.read().get(&node).is_some_and(|suspicion| suspicion.until <= Instant::now())
    }

    /// Whether the node is suspected now.
    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.nodes.read().get(&node).is_some_and(|suspicion| Instant::now() < suspicion.until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    #[tokio::test(start_paused = true)]
    async fn a_node_that_stays_silent_is_asked_less_and_less_often() {
        let (suspects, node) = (Suspects::default(), NodeId(1));
        for seconds in [1, 2, 4, 8, 16, 16] {
            suspects.add(node);
            suspects.add(node);
            advance(Duration::from_secs(seconds) - Duration::from_millis(1)).await;
            assert!(suspects.contains(node), "{seconds}");
            advance(Duration::from_millis(1)).await;
            assert!(!suspects.contains(node), "{seconds}");
        }
        suspects.remove(node);
        assert!(!suspects.any());
        suspects.add(node);
        advance(FIRST).await;
        assert!(!suspects.contains(node), "after an answer the time begins with the shortest again");
    }
}
