//! What the process does while its node is [held](Node::is_held), because its map has an old feature level.

use crate::{Process, process::Running};
use meridian_base::{error::Error, feature::Level};
use meridian_node::{self as node, Node};
use meridian_placement::Map;
use std::sync::Arc;

/// From this level on, the data directory notes whether any node has a wildcard certificate.
const WILDCARDS_NOTED: Level = Level::from_number(5);

impl Process {
    /// Raises the level if the node is held. Ends the process if a node answers whose release is too old for that.
    pub(crate) async fn raise_old_level(self: Arc<Self>, node: Arc<Node>) {
        if let Err(error) = node::raise_old_level(&node).await {
            self.failed.send_replace(Some(error));
        }
    }

    /// The node, for a process whose release knows the level `highest`.
    ///
    /// A held node tells a release that is too old only that it is starting. A refusal would end that process, which may
    /// serve the cluster. It is this process that must end.
    pub(crate) fn running_for(&self, highest: Level) -> Result<Arc<Running>, Error> {
        if highest < Level::OLDEST { self.running() } else { self.running_or_held() }
    }

    /// Accepts wildcard certificates if the directory with this map cannot know that no node has one. They count until all
    /// nodes have told that they have none.
    pub(super) fn accept_unnoted_wildcards(&self, map: &Map) {
        if let Some(certificates) = self.security.certificates()
            && map.version() > 0
            && map.feature_level() < WILDCARDS_NOTED
        {
            certificates.accept_wildcards(true);
        }
    }
}
