//! Asks a node for the digests of its replicas, and answers that question.
//!
//! A replica tells its digest at its applied index, and keeps a trail of digests from then on. The next question names the indexes
//! that the other replicas have told.

use crate::parts::Node;
use bytes::Bytes;
use meridian_base::key::{DRIVER, NodeId, PartitionId};
use meridian_env as env;
use meridian_transport::{
    Kind,
    endpoint::{Reply, Service},
};
use prost::Message;
use std::{collections::BTreeMap, sync::Weak, time::Duration};
use tokio::time::Instant;

/// How long a node has for its answer.
const PATIENCE_FOR_DIGESTS: Duration = Duration::from_secs(3);
/// A trail ends when nobody has asked for it for this long.
const TRAIL_KEPT: Duration = Duration::from_secs(5);

/// A question and its answer, by the ids of groups.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Digests {
    #[prost(btree_map = "uint64, message", tag = "1")]
    pub(super) groups: BTreeMap<u64, OfReplica>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct OfReplica {
    #[prost(uint64, tag = "1")]
    pub(super) replica: u64,
    /// In a question: the indexes of interest.
    #[prost(uint64, repeated, tag = "2")]
    pub(super) indexes: Vec<u64>,
    /// In an answer: the digests by index.
    #[prost(btree_map = "uint64, fixed64", tag = "3")]
    pub(super) digests: BTreeMap<u64, u64>,
}

/// Asks any node, also this one. The answer leaves out the replicas that do not run.
pub(super) async fn ask(node: &Node, to: NodeId, question: Digests) -> Option<Digests> {
    if to == node.id() {
        return Some(answer(node, question).await);
    }
    let answer =
        node.endpoint.call_while_moving(to, Kind::Digests, question.encode_to_vec().into(), PATIENCE_FOR_DIGESTS);
    Digests::decode(answer.await.ok()?).ok()
}

async fn answer(node: &Node, question: Digests) -> Digests {
    let mut answer = Digests::default();
    for (id, asked) in question.groups {
        if let Some(digests) = digests_here(node, PartitionId(id), &asked).await {
            answer.groups.insert(id, OfReplica { replica: asked.replica, indexes: Vec::new(), digests });
        }
    }
    answer
}

async fn digests_here(node: &Node, id: PartitionId, asked: &OfReplica) -> Option<BTreeMap<u64, u64>> {
    node.replicas.any(id).filter(|group| group.replica().id.0 == asked.replica && !group.is_stopping())?;
    if id == DRIVER {
        // It has no running digest, and it is written to so rarely that it needs no trail.
        let group = node.driver_group()?;
        let (index, state) = env::blocking(|| group.read(|machine, at| (at.index, machine.state().encode())));
        return Some([(index, crc32fast::hash(&state).into())].into());
    }
    let here = node.partition(id)?;
    here.group().until_free().await;
    node.damage.trails.lock().insert(id, Instant::now());
    Some(here.group().read(|machine, at| machine.digests(at.index, &asked.indexes)))
}

/// Ends the trails that nobody asks for.
pub(super) fn end_trails(node: &Node) {
    node.damage.trails.lock().retain(|id, asked_at| {
        let is_busy =
            || node.partition(*id).is_some_and(|here| here.group().try_read(|machine| machine.end_trail()).is_none());
        asked_at.elapsed() < TRAIL_KEPT || is_busy()
    });
}

/// Answers other nodes.
pub(super) struct DigestService(pub(super) Weak<Node>);

impl Service for DigestService {
    fn handle(&self, _from: NodeId, body: Bytes, reply: Reply) {
        let Some(node) = self.0.upgrade() else { return };
        let Ok(question) = Digests::decode(body) else { return };
        env::spawn(async move { reply.send(answer(&node, question).await.encode_to_vec().into()) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorded::is_unchanged;

    #[test]
    fn the_messages_of_the_releases_are_unchanged() {
        is_unchanged(Kind::Digests, false, |body| Digests::decode(body).unwrap().encode_to_vec().into());
        is_unchanged(Kind::Digests, true, |body| Digests::decode(body).unwrap().encode_to_vec().into());
    }
}
