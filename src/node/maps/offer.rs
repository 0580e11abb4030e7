//! Asks one node which map it has, and gives it this node's map if that is newer.
//!
//! A node answers every change of the map, also an empty one, with its [`Versions`]. If two nodes do not reach each other, a
//! third one can ask in the place of the first ([`Kind::MapRelay`]).

use super::sender::{encode_whole, probe, send};
use crate::Node;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use meridian_base::{feature::Level, key::NodeId};
use meridian_env as env;
use meridian_transport::{
    Kind,
    endpoint::{Reply, Service},
};
use prost::Message;
use std::{sync::Weak, time::Duration};

/// Most nodes that get the whole map from this one at the same time.
pub(crate) const PASSED_ON_MAX: usize = 2;
/// Most time for a node to ask another one, and to answer.
const RELAY_DEADLINE: Duration = Duration::from_secs(3);

/// The versions of the maps that a node has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Versions {
    /// The map that survives a crash.
    pub(crate) saved: u64,
    /// The map by which the node executes requests.
    pub(crate) used: u64,
    /// The map in its replica of the placement driver. 0 if the node has none, or does not tell.
    pub(crate) of_driver: u64,
}

impl Versions {
    /// The versions of this node, without that of the driver.
    pub(crate) fn of(node: &Node) -> Self {
        Self { saved: node.saved_map.version(), used: node.routing.look().version(), of_driver: 0 }
    }

    /// All versions of this node. This waits while its replica of the driver applies a command.
    pub(crate) fn with_driver(node: &Node) -> Self {
        let of_driver = node.driver_group().map(|group| group.read(|machine, _| machine.state().map().version()));
        Self { of_driver: of_driver.unwrap_or(0), ..Self::of(node) }
    }

    /// Releases before 0.6 write and read only the first number.
    pub(crate) fn encode(self) -> Bytes {
        let mut out = BytesMut::new();
        for version in [self.saved, self.used, self.of_driver] {
            out.put_u64(version);
        }
        out.freeze()
    }

    pub(super) fn decode(mut answer: Bytes) -> Option<Self> {
        let saved = answer.try_get_u64().ok()?;
        let used = answer.try_get_u64().unwrap_or(saved);
        let of_driver = answer.try_get_u64().unwrap_or(0);
        Some(Self { saved, used, of_driver })
    }
}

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
pub(super) async fn ask(node: &Node, id: NodeId) -> Option<Versions> {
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
    // The first release closes a connection with a kind of frame that it does not know.
    if !node.feature_level().is_at_least(Level::SECOND) {
        return None;
    }
    let body = Relay { node: id.0, version }.encode_to_vec().into();
    Versions::decode(node.endpoint.call(relay, Kind::MapRelay, body, RELAY_DEADLINE).await.ok()?)
}

/// Answers [`Kind::MapRelay`].
pub(crate) struct RelayService(pub(crate) Weak<Node>);

impl Service for RelayService {
    fn handle(&self, from: NodeId, body: Bytes, reply: Reply) {
        let Some(node) = self.0.upgrade() else { return };
        let Ok(asked) = Relay::decode(body) else {
            return tracing::error!(%from, "an unreadable request to pass on the map");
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
    fn an_answer_begins_with_the_saved_version_which_is_all_that_older_releases_tell() {
        let versions = Versions { saved: 5, used: 6, of_driver: 7 };
        let answer = versions.encode();
        assert_eq!(answer[..8], 5_u64.to_be_bytes());
        assert_eq!(Versions::decode(answer.clone()), Some(versions));
        assert_eq!(Versions::decode(answer.slice(..8)), Some(Versions { saved: 5, used: 5, of_driver: 0 }));
        assert_eq!(Versions::decode(Bytes::new()), None);
    }

    #[test]
    fn a_request_to_pass_on_the_map_has_these_bytes() {
        assert_eq!(Relay { node: 3, version: 9 }.encode_to_vec(), [8, 3, 16, 9]);
    }
}
