//! `meridian cluster upgrade`: raises the [feature level](meridian_base::feature) of the cluster.

use super::{Node, peers::levels::KnownLevels};
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
    key::NodeId,
};
use meridian_placement::{Command, Reply};
use tokio::time::Instant;

/// The feature level of the cluster, and whether it can be raised.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Upgrade {
    /// The level now.
    pub level: Level,
    /// The highest level that all nodes know.
    pub possible: Level,
    /// Nodes that prevent a higher level, with the highest one that each of them knows. `None`: the node is out of
    /// contact.
    pub behind: Vec<(NodeId, Option<Level>)>,
}

fn known_levels(node: &Node) -> KnownLevels {
    KnownLevels::of(&node.routing.map(), &node.endpoint, &node.liveness)
}

impl Upgrade {
    /// What [`raise_feature_level`] could do now, as this node sees it.
    #[must_use]
    pub fn look(node: &Node) -> Self {
        let (level, known) = (node.feature_level().get(), known_levels(node));
        Self { level, possible: known.possible(level), behind: known.behind(level) }
    }
}

/// Raises the feature level of the cluster to the highest one that all nodes know. Returns whether it was raised. Can
/// be repeated.
///
/// # Errors
/// `VERSION_MISMATCH` if the level cannot be raised because nodes run an older release or are out of contact; an error
/// of the placement driver.
pub async fn raise_feature_level(node: &Node, deadline: Instant) -> Result<bool, Error> {
    let (level, known) = (node.feature_level().get(), known_levels(node));
    let (possible, newest) = (known.possible(level), known.newest(level));
    if newest == level {
        return Ok(false);
    }
    if possible == level {
        known.require(newest)?;
    }
    let changed = match node.driver().execute(&Command::RaiseFeatureLevel(possible), deadline).await? {
        Reply::Reported { changed } => changed,
        other => return Err(Error::new(ErrorKind::Internal, format!("the placement driver answered {other:?}"))),
    };
    crate::map_where(node, deadline, |map| map.feature_level() >= possible).await;
    node.feature_level().raise(possible);
    tracing::info!(from = %level, to = %possible, "the feature level of the cluster was raised");
    Ok(changed)
}
