//! `RaiseFeatureLevel` of the `Admin` service, and what other answers say about the [feature level](meridian_base::feature).

use meridian_base::{error::Error, feature::Level};
use meridian_node::{Node, Upgrade, raise_feature_level};
use meridian_placement::diagnosis::{Finding, Kind};
use meridian_proto::v1;
use tokio::time::Instant;

/// Raises the feature level, unless the request is a dry run.
pub(crate) async fn raise(
    node: &Node,
    request: v1::RaiseFeatureLevelRequest,
    deadline: Instant,
) -> Result<v1::RaiseFeatureLevelReply, Error> {
    let changed = !request.dry_run && raise_feature_level(node, deadline).await?;
    let Upgrade { level, possible, behind } = Upgrade::look(node);
    let behind = behind.into_iter().map(|(id, level)| v1::NodeFeatureLevel {
        node: id.0,
        feature_level: level.map_or(0, Level::number),
        silent_ms: node.liveness().silence(id).as_millis() as u64,
    });
    Ok(v1::RaiseFeatureLevelReply {
        feature_level: level.number(),
        changed,
        possible: possible.number(),
        behind: behind.collect(),
    })
}

/// Reminds of `meridian cluster upgrade` if all nodes know a higher level than the cluster has.
pub(crate) fn reminder(node: &Node) -> Option<Finding> {
    let Upgrade { level, possible, .. } = Upgrade::look(node);
    let what = format!(
        "all nodes know feature level {possible}, and the cluster has level {level}: when no node has to go back \
         to the older release, run `meridian cluster upgrade`"
    );
    (possible > level).then(|| Kind::UpgradeUnfinished.finding(what, "", ""))
}
