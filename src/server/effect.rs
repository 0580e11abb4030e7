//! How every administrative change of the map ends: it is in effect on the other nodes before the answer leaves.
//!
//! The answering node learns from the placement driver which version of the map has the change, and
//! [waits for each node](meridian_node::nodes_behind) that any node hears. The answer names the nodes that have not
//! confirmed it, in the header [`NODES_BEHIND_HEADER`].
//!
//! Invariant: a name is given to a keyspace only while no living member of a dropped keyspace still uses it for that one.

use crate::{Process, access::Sender};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{KeyspaceId, NodeId},
    plant::{Bug, planted},
};
use meridian_client::NODES_BEHIND_HEADER;
use meridian_node::{Node, members_without_drop, nodes_behind, version_after_commands};
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Response, Status};

/// How long an answer waits for other nodes. The command line waits 5 s, and does not always tell the node so.
const EVERYWHERE_MAX: Duration = Duration::from_secs(4);
/// Most nodes that the header names.
const NAMED_MAX: usize = 256;

/// How long a change waits for other nodes, and which of them its answer names.
#[derive(Clone, Copy)]
pub(super) struct Ending {
    /// When the caller needs the answer.
    pub(super) deadline: Instant,
    /// Most time from the change to the answer.
    pub(super) within: Duration,
    /// A node that the change gives up. It is not named.
    pub(super) given_up: Option<NodeId>,
}

impl Ending {
    pub(super) const fn by(deadline: Instant) -> Self {
        Self { deadline, within: EVERYWHERE_MAX, given_up: None }
    }
}

impl Process {
    /// Makes a change of the map as [`Self::audited`] does, and answers when it is in effect everywhere.
    pub(super) async fn change<T>(
        &self,
        sender: &Sender,
        keyspace: &str,
        what: &str,
        ending: Ending,
        change: impl Future<Output = Result<T, Error>> + Send,
    ) -> Result<Response<T>, Status> {
        let mut response = self.audited(sender, keyspace, what, change).await?;
        if !what.is_empty()
            && let Some(behind) = Box::pin(self.end(what, ending)).await
        {
            let value = behind.parse().expect("digits and commas are a value of a header");
            response.metadata_mut().insert(NODES_BEHIND_HEADER, value);
        }
        Ok(response)
    }

    /// Waits for the other nodes. Returns the ids of those that stay behind, with commas between them.
    async fn end(&self, what: &str, ending: Ending) -> Option<String> {
        let running = self.running().ok()?;
        let deadline = ending.deadline.min(Instant::now() + ending.within);
        let behind = everywhere(running.responder.node(), deadline).await;
        let named = behind.iter().filter(|id| Some(**id) != ending.given_up).take(NAMED_MAX);
        let nodes = named.map(|id| id.0.to_string()).collect::<Vec<_>>().join(",");
        if nodes.is_empty() {
            return None;
        }
        tracing::warn!(change = what, nodes, "these nodes have not confirmed a change of the map");
        Some(nodes)
    }
}

/// Waits until the commands that this node has sent to the placement driver are in effect on each living node. Returns the
/// nodes that have not confirmed them, dead ones included.
pub(crate) async fn everywhere(node: &Node, deadline: Instant) -> Vec<NodeId> {
    if planted(Bug::ChangeReturnsEarly) {
        return Vec::new();
    }
    let deadline = deadline.min(Instant::now() + EVERYWHERE_MAX);
    let version = version_after_commands(node, deadline).await;
    nodes_behind(node, version, deadline).await
}

/// Checks that a keyspace may get this name. `restored` is its id, if it is a dropped one.
///
/// # Errors
/// `NODE_NEEDED` if a living member of a dropped keyspace with this name has not confirmed the drop.
pub(crate) async fn check_name_is_free(
    node: &Node,
    name: &str,
    restored: Option<KeyspaceId>,
    deadline: Instant,
) -> Result<(), Error> {
    // The placement driver then answers that the keyspace exists.
    if node.routing().look().keyspace_by_name(name).is_some() {
        return Ok(());
    }
    let now = Instant::now();
    let until = now + EVERYWHERE_MAX.min(deadline.saturating_duration_since(now) * 2 / 3);
    let members = members_without_drop(node, name, restored, until).await;
    if members.is_empty() {
        return Ok(());
    }
    let nodes = members.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let message = format!(
        "the name {name:?} is not free yet: the dropped keyspace has replicas on nodes that run and have not confirmed the \
         drop: {nodes}"
    );
    let next = "try again; if `meridian cluster doctor` names a broken link, repair it or stop these nodes";
    let error = Error::new(ErrorKind::NodeNeeded, message).with("keyspace", name).with("nodes", nodes);
    Err(error.with("next", next).outcome(Outcome::NotApplied))
}
