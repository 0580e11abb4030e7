//! The method `Admin.SetNodeStanding`: drains, removes and resumes nodes.

use crate::{Process, topology::standing_to_pb};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{NodeId, reasons},
};
use meridian_node::{Node, map_where, node_facts, version_after_commands};
use meridian_placement::{Assessment, Blocker, Command, Map, Partition, Refusal, Reply, Standing, assess};
use meridian_proto::v1;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// How long a request waits for the placement driver.
const DRIVER_DEADLINE: Duration = Duration::from_secs(10);
/// How long a request to drain or remove a node waits for news that allow it, before it is refused.
const REFUSED_AFTER: Duration = Duration::from_secs(2);
/// Pause between two assessments during that wait.
const ASSESS_EVERY: Duration = Duration::from_millis(100);
/// Most partitions that an answer about a node names.
const BLOCKERS_MAX: usize = 1_000;

impl Process {
    /// Drains a node, asks it to leave or resumes it, or says what prevents that.
    pub(crate) async fn set_standing(
        &self,
        request: v1::SetNodeStandingRequest,
    ) -> Result<v1::SetNodeStandingReply, Error> {
        let node = Arc::clone(self.running()?.responder.node());
        let (id, asked) = (NodeId(request.node), standing_of(request.standing)?);
        // Read before the rest of the map, so the answer is at least as new as this version says.
        let map_version = node.routing().map().version();
        let (mut now, mut found) = assessed(&node, id, asked)?;
        let is_refused = !request.dry_run && now != asked && !found.refused.is_empty();
        // A node that cannot leave may be dead, and a new process may be waiting for its place.
        if is_refused && asked == Standing::Leaving && Box::pin(self.replace_by_waiting(id)).await? {
            let standing = standing_to_pb(Standing::Gone).into();
            return Ok(v1::SetNodeStandingReply { standing, changed: true, ..Default::default() });
        }
        if is_refused {
            // This node's news may be old: another node may be active again, or may have caught up.
            let allowed = async {
                while !found.refused.is_empty() {
                    sleep(ASSESS_EVERY).await;
                    (now, found) = assessed(&node, id, asked)?;
                }
                Ok::<(), Error>(())
            };
            timeout(REFUSED_AFTER, allowed).await.unwrap_or(Ok(()))?;
        }
        if request.dry_run {
            return Ok(v1::SetNodeStandingReply {
                refused: blockers(&found.refused),
                ..standing_reply(now, &found, map_version)
            });
        }
        // If the node has this standing already, the change was allowed before.
        if now != asked && !found.refused.is_empty() {
            let error = needed(id, asked, &found.refused);
            return Err(if node.liveness().is_silent(id) && !meridian_node::is_starting(&node, id) {
                super::replace::with_replace_hint(error, id)
            } else {
                error
            });
        }
        let command = Command::SetStanding { node: id, standing: asked };
        let deadline = Instant::now() + DRIVER_DEADLINE;
        match node.driver().execute(&command, deadline).await? {
            Reply::StandingSet { standing, changed } => {
                // The caller may ask next how far the change has come, and ignores answers with an older map.
                let map = map_where(&node, deadline, |map| shows_standing(map, id, standing)).await;
                let version = match shows_standing(&map, id, standing) {
                    true => map.version(),
                    false => version_after_commands(&node, deadline).await,
                };
                let (_, found) = assessed(&node, id, asked)?;
                Ok(v1::SetNodeStandingReply { changed, ..standing_reply(standing, &found, version) })
            }
            other => Err(Error::new(ErrorKind::Internal, format!("the placement driver answered {other:?}"))),
        }
    }
}

/// Whether a node has this standing, or has left the cluster since.
fn shows_standing(map: &Map, id: NodeId, standing: Standing) -> bool {
    let now = map.node(id).map_or(Standing::Gone, |node| node.standing);
    now == standing || !now.is_present()
}

fn standing_reply(standing: Standing, found: &Assessment, map_version: u64) -> v1::SetNodeStandingReply {
    v1::SetNodeStandingReply {
        standing: standing_to_pb(standing).into(),
        changed: false,
        replicas: found.replicas,
        leaders: found.leaders,
        refused: Vec::new(),
        waiting: blockers(&found.waiting),
        map_version,
    }
}

/// The standing of a node, and what prevents the standing `asked`, as this node sees it now.
pub(crate) fn assessed(node: &Node, id: NodeId, asked: Standing) -> Result<(Standing, Assessment), Error> {
    let map = node.routing().map();
    let now = map.standing_of(id).ok_or(Refusal::NodeUnknown(id))?;
    let leads = |partition| node.routing().leader(partition).is_some_and(|leader| leader.node == id);
    let mut found = assess(&map, id, asked, &node_facts(node, &map), leads);
    if asked == Standing::Draining {
        // The node may lead the partitions whose leader is not known here, so these are not reported as handed over.
        let held = map.partitions_on(id);
        let unknown = held.filter(|partition| node.routing().leader(partition.id).is_none());
        let blocker =
            |partition: &Partition| Blocker { partition: partition.id, why: "its leader is not known yet".into() };
        found.waiting.extend(unknown.map(blocker));
    }
    Ok((now, found))
}

fn standing_of(standing: i32) -> Result<Standing, Error> {
    match v1::NodeStanding::try_from(standing) {
        Ok(v1::NodeStanding::Active) => Ok(Standing::Active),
        Ok(v1::NodeStanding::Draining) => Ok(Standing::Draining),
        Ok(v1::NodeStanding::Leaving) => Ok(Standing::Leaving),
        _ => Err(Error::field("standing", "can be set to ACTIVE, DRAINING or LEAVING only")),
    }
}

fn blockers(blockers: &[Blocker]) -> Vec<v1::NodeBlocker> {
    let blocker = |blocker: &Blocker| v1::NodeBlocker { partition: blocker.partition.0, why: blocker.why.clone() };
    blockers.iter().take(BLOCKERS_MAX).map(blocker).collect()
}

/// The error for a node that cannot be drained or removed, with the partitions that need it.
fn needed(node: NodeId, asked: Standing, refused: &[Blocker]) -> Error {
    let what = if asked == Standing::Draining { "be drained" } else { "leave" };
    let reasons = reasons(refused.iter().map(|blocker| (blocker.partition, blocker.why.as_str())));
    Error::new(ErrorKind::NodeNeeded, format!("{node} cannot {what}: {}", reasons.join("; ")))
        .with("node", node)
        .outcome(Outcome::NotApplied)
}
