//! When a node is [held](crate::old_level) because of the feature level in its map, and how its tasks wait for the end.

use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    feature::Level,
};
use meridian_client::routing::Routing;
use meridian_placement::{Command, Map};
use tokio::time::{Instant, timeout_at};

/// Whether a map has a level at which no node of this release serves. The empty map of a founder has no level yet.
pub(crate) fn is_old(map: &Map) -> bool {
    map.feature_level() < Level::OLDEST && map.version() > 0
}

/// Waits until the node may send this command to the placement driver.
///
/// # Errors
/// `UNREACHABLE` if the node is still held at the deadline.
pub(crate) async fn hold_command(routing: &Routing, command: &Command, deadline: Instant) -> Result<(), Error> {
    if !is_old(&routing.look()) || matches!(command, Command::RaiseFeatureLevel(_)) {
        return Ok(());
    }
    timeout_at(deadline, released(routing)).await.map_err(|_elapsed| {
        let message = format!("this node is starting, and waits for feature level {}", Level::OLDEST);
        Error::new(ErrorKind::Unreachable, message).outcome(Outcome::NotApplied)
    })
}

/// Waits for a map that holds no node.
pub(crate) async fn released(routing: &Routing) {
    let mut map = routing.map();
    while is_old(&map) {
        routing.newer_than(map.version()).await;
        map = routing.map();
    }
}
