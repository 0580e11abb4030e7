//! The beginning and the end of a drill with nodes of two releases.

use super::{Error, api, cluster::Cluster, settings::Settings};
use std::time::Duration;

/// How long a node of the old release may run before it ends because the others refuse it.
const REFUSED_WITHIN: Duration = Duration::from_secs(15);

/// Begins a rolling upgrade of a cluster whose nodes all run the other release. The first node with the tested release
/// raises a feature level that is too low for it. So this comes before the workloads, whose library refuses such a level.
///
/// # Errors
/// When the system refuses to start or to kill a process, or the cluster does not become healthy again.
pub(super) async fn begin(cluster: &mut Cluster, settings: &Settings, recovery_max: Duration) -> Result<(), Error> {
    for index in (0..settings.nodes).filter(|index| !settings.begins_beside(*index)) {
        let node = &mut cluster.nodes[index];
        node.kill()?;
        node.command.runs_beside = false;
        node.start()?;

        let name = node.name.clone();
        let not_ready = |why| Error::NotReady(format!("after {name} was restarted with the tested release: {why}"));
        cluster.wait_healthy(recovery_max).await.map_err(not_ready)?;
    }
    Ok(())
}

/// Raises the feature level. All nodes must run the release that is tested. Then starts one of them with the other
/// release, and with its own again when it was refused. Returns what went wrong.
///
/// If the other release knows the latest feature level, too, there is nothing to do. Nor is a node refused that has the
/// tested program as its other one.
///
/// # Errors
/// When the system refuses to start or to kill a process.
pub(super) async fn finish(cluster: &mut Cluster, recovery_max: Duration) -> Result<Option<String>, Error> {
    match api::raise_feature_level(&cluster.access, &cluster.addresses()[0]).await {
        Ok(reply) if reply.changed => {}
        Ok(_) => return Ok(None),
        Err(why) => return Ok(Some(format!("the upgrade cannot be finished: {why}"))),
    }
    let last = cluster.nodes.last_mut();
    let Some(node) = last.filter(|node| node.command.beside.as_ref() != Some(&node.command.program)) else {
        return Ok(None);
    };
    let name = node.name.clone();
    node.kill()?;
    node.command.runs_beside = true;
    node.start()?;
    let ended = node.wait_exit(REFUSED_WITHIN).await;
    node.kill()?;
    node.command.runs_beside = false;
    node.start()?;
    if ended.is_none_or(|status| status.success()) {
        return Ok(Some(format!("{name} ran with the old release after the upgrade was finished")));
    }
    let recovered = cluster.wait_healthy(recovery_max).await;
    Ok(recovered.err().map(|why| format!("after {name} was refused with the old release: {why}")))
}
