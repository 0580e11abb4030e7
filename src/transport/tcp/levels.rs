//! Feature levels on connections. Both ends tell each other the highest [level](meridian_base::feature) that their release
//! knows, and refuse a release that does not know the level of the cluster.

use meridian_base::{
    error::Error,
    feature::{ClusterLevel, Level},
    key::NodeId,
};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The level of the cluster, and the highest level that each node knows.
#[derive(Debug, Default)]
pub(super) struct Levels {
    pub(super) cluster: ClusterLevel,
    known_by: Mutex<BTreeMap<NodeId, Level>>,
}

impl Levels {
    /// Notes the highest level that a node knows. `number` is what the node has sent.
    ///
    /// # Errors
    /// `VERSION_MISMATCH` if the node does not know the level of the cluster.
    pub(super) fn learn(&self, node: NodeId, number: u32) -> Result<Level, Error> {
        let highest = Level::from_number(number);
        self.known_by.lock().insert(node, highest);
        self.cluster.admit(node, highest).map(|()| highest)
    }

    /// Notes that a node may run another release now, because the connection to it has ended. A release that is too old
    /// is remembered until the node's next greeting, because its connections end at once.
    pub(super) fn forget(&self, node: NodeId) {
        let mut known_by = self.known_by.lock();
        if known_by.get(&node) >= Some(&Level::OLDEST) {
            known_by.remove(&node);
        }
    }

    /// The highest level that a node knows.
    pub(super) fn known_by(&self, node: NodeId) -> Option<Level> {
        self.known_by.lock().get(&node).copied()
    }
}
