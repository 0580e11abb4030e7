//! Starts a node whose map has a feature level below [`Level::OLDEST`], and raises the cluster to that level.
//!
//! Such a map comes from an older release, or from a cluster in which nobody has run `meridian cluster upgrade`. All that a
//! node sends and proposes needs [`Level::OLDEST`], and a node of 0.8 could pass it on to one that cannot read it. So the
//! node is *held* until it gets a map with that level. Its own map may only be stale.
//!
//! | a held node | by |
//! |---|---|
//! | runs its replica of the placement driver, and no partition | `follow_map::hold_partitions` |
//! | sends the driver no other command than the one that raises the level | `peers::held::hold_command` |
//! | plans nothing if it leads the driver | `driver_leader::run` |
//! | refuses clients, and says why | [`check_not_held`] |
//! | ends if a node answers that does not know the level; otherwise raises it | [`raise_old_level`] |
//!
//! A quorum of the driver is enough to raise the level. Waiting for all nodes could last for ever, because a held node
//! does not let anybody decommission a dead one.
//!
//! Invariant: a held node saves no map. It follows the newer ones afterwards, as a node does after a slow start.

use crate::{
    Node,
    maps::offer,
    peers::held::{is_old, released},
};
use futures_util::{StreamExt as _, future::BoxFuture, stream};
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
    key::NodeId,
};
use meridian_placement::{self as placement, Command, Map};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Most time for one attempt to raise the level. The nodes are asked for their releases before each.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);
/// Pause between two attempts.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(100);
/// How long the node waits for a newer map that exists already.
const NEWER_MAP_MAX: Duration = Duration::from_secs(3);
/// Most nodes that are asked at the same time.
const ASKED_AT_ONCE: usize = 128;
/// When a node that is still held first logs a warning, and the time between later ones.
const WARN_AFTER: Duration = Duration::from_secs(5);
const WARN_EVERY: Duration = Duration::from_secs(60);

impl Node {
    /// Whether this node serves nothing yet, because its map has an old feature level.
    #[inline]
    #[must_use]
    pub fn is_held(&self) -> bool {
        is_old(&self.routing.look())
    }
}

/// Checks that the node may answer clients.
///
/// # Errors
/// `UNREACHABLE`, as of any node that starts. The message says what the node waits for.
#[inline]
pub fn check_not_held(node: &Node) -> Result<(), Error> {
    if node.is_held() { Err(Error::new(ErrorKind::Unreachable, why_held(node)).retry_after(500)) } else { Ok(()) }
}

#[cold]
fn why_held(node: &Node) -> String {
    let map = node.routing.map();
    let level = map.feature_level();
    let oldest = Level::OLDEST;
    let state =
        format!("this node is starting, and first raises the feature level of its cluster from {level} to {oldest}");

    let is_silent = |other: &&placement::Node| map.is_in_driver(other.id) && !node.liveness.is_alive(other.id);
    let silent: Vec<_> = others(node, &map).filter(is_silent).map(name).collect();
    if silent.is_empty() {
        return state;
    }
    format!(
        "{state}. That needs a quorum of the placement driver, and these members do not answer: {}. Start them with release \
         0.8 or later. If all other nodes are lost for good, run `meridian cluster recover`",
        silent.join(", ")
    )
}

/// Raises the cluster to [`Level::OLDEST`] if the node is held, and returns when it is held no more. It tries for as long as
/// the node runs, because only an operator can bring back a quorum.
///
/// # Errors
/// `VERSION_MISMATCH` if a node answers that does not know that level. The process must end then.
#[inline(never)]
pub fn raise_old_level(node: &Node) -> BoxFuture<'_, Result<(), Error>> {
    Box::pin(async move {
        // A founder that was interrupted gets its first map from the driver's log, which an older release may have written.
        node.map_at_least(1).await;
        if !node.is_held() {
            return Ok(());
        }

        let from = node.routing.look().feature_level();
        let to = Level::OLDEST;
        tracing::info!(%from, %to, "this node opens its partitions when the feature level of the cluster is raised");
        tokio::select! {
            biased;
            () = released(&node.routing) => {}
            refusal = try_to_raise(node) => return Err(refusal),
        }
        tracing::info!(%from, %to, "the feature level of the cluster was raised; nodes before release 0.8 are refused");
        Ok(())
    })
}

/// Makes attempts until the future is dropped, or until a node answers that is too old.
async fn try_to_raise(node: &Node) -> Error {
    let mut warn_at = Instant::now() + WARN_AFTER;
    loop {
        if let Err(refusal) = check_releases(node).await {
            return refusal;
        }

        let raise = Command::RaiseFeatureLevel(Level::OLDEST);
        match node.driver().execute(&raise, Instant::now() + ATTEMPT_MAX).await {
            Ok(_) => sleep(NEWER_MAP_MAX).await,
            Err(error) => tracing::debug!(%error, "the feature level was not raised yet"),
        }

        if Instant::now() >= warn_at {
            warn_at = Instant::now() + WARN_EVERY;
            tracing::warn!("{}", why_held(node));
        }
        sleep(ATTEMPT_PAUSE).await;
    }
}

/// Connects to all other nodes, and checks that none that answers runs a release before 0.8.
async fn check_releases(node: &Node) -> Result<(), Error> {
    // The question makes the transport connect, and the greeting tells the highest level that the other node knows.
    let map = node.routing.map();
    let ids: Vec<NodeId> = others(node, &map).map(|other| other.id).collect();
    let answers = stream::iter(ids).map(|id| offer::ask(node, id)).buffer_unordered(ASKED_AT_ONCE);
    let answers: Vec<_> = answers.collect().await;

    // A newer map may have the level already, or other nodes.
    let newest = answers.iter().flatten().map(|versions| versions.used).max().unwrap_or(0);
    let _stays_stale = timeout(NEWER_MAP_MAX, node.map_at_least(newest)).await;
    let map = node.routing.map();

    let transport = node.endpoint.transport();
    let is_too_old =
        |other: &&placement::Node| transport.highest_level(other.id).is_some_and(|its| its < Level::OLDEST);
    let too_old: Vec<_> = others(node, &map).filter(is_too_old).map(name).collect();
    if too_old.is_empty() || !is_old(&map) {
        return Ok(());
    }

    let level = map.feature_level();
    let nodes = too_old.join(", ");
    let message = format!(
        "the cluster has feature level {level}, and these nodes run a release before 0.8: {nodes}. This release cannot run \
         beside them. Either upgrade all nodes to 0.8 first, or stop all nodes and start them with this release"
    );
    Err(Error::new(ErrorKind::VersionMismatch, message).with("feature_level", level).with("nodes", nodes))
}

/// The nodes that belong to the cluster, besides this one.
fn others<'a>(node: &Node, map: &'a Map) -> impl Iterator<Item = &'a placement::Node> + use<'a> {
    let me = node.id();
    map.nodes().values().filter(move |other| other.id != me && other.standing.is_present())
}

fn name(node: &placement::Node) -> String {
    format!("{} ({})", node.id, node.address)
}
