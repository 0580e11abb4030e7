//! Decides which calls a guest may make: a connection on a descriptor that is kept for nodes.
//!
//! Operators can still ask what is wrong. Requests for rows are refused, because the connection may be closed at any time.

use super::{accept::NO_ROOM, newcomers::Newcomer, refusals};
use meridian_base::error::{Error, ErrorKind};
use std::{net::SocketAddr, time::Duration};

/// A client asks several nodes for the map, and stays with the first that answers. This delay lets a node with room win.
const MAP_DELAY: Duration = Duration::from_millis(500);

pub(crate) async fn admit_call(guest: &Newcomer, from: Option<SocketAddr>, path: &str) -> Result<(), Error> {
    if path.starts_with("/meridian.internal.") {
        return Ok(());
    }
    guest.limit_stay();
    if path.starts_with("/meridian.v1.Kv/") {
        refusals::descriptors(from, NO_ROOM);
        return Err(Error::new(ErrorKind::Unreachable, format!("this node has {NO_ROOM}; ask another node")));
    }
    if path.starts_with("/meridian.v1.Topology/") {
        tokio::time::sleep(MAP_DELAY).await;
    }
    Ok(())
}
