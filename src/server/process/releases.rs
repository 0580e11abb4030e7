//! Which release each node runs, for people who upgrade a cluster. Nodes say it when they connect.

use meridian_base::key::NodeId;
use meridian_placement::limits::NODES_MAX;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The release of this node.
pub(crate) const OWN_RELEASE: &str = env!("CARGO_PKG_VERSION");
/// Longer texts are no releases.
const RELEASE_BYTES_MAX: usize = 64;

/// The releases that other nodes have told since this one started.
#[derive(Default)]
pub(crate) struct Releases(Mutex<BTreeMap<NodeId, String>>);

impl Releases {
    /// Notes the release of a node that connects.
    pub(crate) fn learn(&self, node: NodeId, release: &str) {
        let mut known = self.0.lock();
        if release.len() > RELEASE_BYTES_MAX {
            known.remove(&node);
        } else if known.len() < NODES_MAX || known.contains_key(&node) {
            known.insert(node, release.to_owned());
        }
    }

    /// Drops the releases of the nodes that have left the map.
    pub(crate) fn forget(&self, is_forgotten: &dyn Fn(NodeId) -> bool) {
        self.0.lock().retain(|node, _| !is_forgotten(*node));
    }

    /// The release of a node, or an empty text.
    pub(crate) fn of(&self, node: NodeId) -> String {
        self.0.lock().get(&node).cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_release_that_a_node_has_told_counts() {
        let releases = Releases::default();
        releases.learn(NodeId(2), "0.9.0");
        releases.learn(NodeId(3), &"9".repeat(RELEASE_BYTES_MAX + 1));
        assert_eq!([2, 3, 4].map(|id| releases.of(NodeId(id))), ["0.9.0", "", ""]);
        releases.learn(NodeId(2), "0.8.0");
        assert_eq!(releases.of(NodeId(2)), "0.8.0");
    }
}
