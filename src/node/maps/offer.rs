//! Asks one node which map it has, and gives it this node's map if that is newer.
//!
//! A node answers every change of the map, also an empty one, with its [`Versions`]. If two nodes do not reach each other, a
//! third one can ask in the place of the first ([`Kind::MapRelay`]).

use super::{
    sender::{encode_whole, probe, send},
    versions::Versions,
};
use crate::Node;
use bytes::Bytes;
use meridian_base::key::NodeId;
use meridian_env as env;
use meridian_transport::{
    Kind,
    endpoint::{Reply, Service},
};
use prost::Message;
use std::{sync::Weak, time::Duration};

/// Most time for a node to ask another one, and to answer.
const RELAY_DEADLINE: Duration = Duration::from_secs(3);

/// The body of [`Kind::MapRelay`]. The answer has the [`Versions`] of that node, or is empty if it has not answered.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
struct Relay {
    #[prost(uint64, tag = "1")]
    node: u64,
    /// The version of the map that the node should have.
    #[prost(uint64, tag = "2")]
    version: u64,
}

/// Asks a node for its versions.
pub(crate) async fn ask(node: &Node, id: NodeId) -> Option<Versions> {
    if id == node.id() {
        return Some(Versions::with_driver(node));
    }
    send(node, id, probe(&node.routing.map())).await
}

/// As [`ask`]. If the other node lacks this version and this node has it, the other node gets the whole map.
pub(super) async fn offer(node: &Node, id: NodeId, version: u64) -> Option<Versions> {
    let before = ask(node, id).await?;
    let map = node.routing.map();
    if before.used >= version || map.version() < version {
        return Some(before);
    }
    let Ok(_turn) = node.maps_passed_on.try_acquire() else { return Some(before) };
    send(node, id, encode_whole(&map).await).await
}

/// Lets the node `relay` call [`offer`].
pub(super) async fn offer_through(node: &Node, relay: NodeId, id: NodeId, version: u64) -> Option<Versions> {
    let body = Relay { node: id.0, version }.encode_to_vec().into();
    Versions::decode(node.endpoint.call(relay, Kind::MapRelay, body, RELAY_DEADLINE).await.ok()?)
}

/// Answers [`Kind::MapRelay`].
pub(crate) struct RelayService(pub(crate) Weak<Node>);

impl Service for RelayService {
    fn handle(&self, from: NodeId, body: Bytes, reply: Reply) {
        let Some(node) = self.0.upgrade() else { return };
        let Ok(asked) = Relay::decode(body) else {
            return tracing::error!(%from, "a request to forward the map cannot be decoded; it is ignored");
        };
        env::spawn(async move {
            let versions = offer(&node, NodeId(asked.node), asked.version).await;
            reply.send(versions.map(Versions::encode).unwrap_or_default());
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_to_pass_on_the_map_has_these_bytes() {
        assert_eq!(Relay { node: 3, version: 9 }.encode_to_vec(), [8, 3, 16, 9]);
        crate::recorded::is_unchanged(Kind::MapRelay, false, |body| {
            Relay::decode(body).unwrap().encode_to_vec().into()
        });
    }
}
