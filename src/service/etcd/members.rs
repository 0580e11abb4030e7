//! Lists the members of a store, with the addresses at which a client reaches that store.
//!
//! Invariant: no address leads the client to another store. Some clients switch to these addresses without asking anybody.

use super::{
    forwarding::{self, Call},
    replica::members_of,
};
use futures_util::future::join_all;
use meridian_base::key::NodeId;
use meridian_etcd::pb;
use meridian_node::Node;
use meridian_proto::frame::PREFIX_BYTES;
use parking_lot::Mutex;
use prost::Message as _;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Longest wait for the name and the address of another member.
const MEMBER_MAX: Duration = Duration::from_millis(500);

/// How a client has reached its store.
#[derive(Clone, Debug)]
pub enum Reach {
    /// At a port for all stores.
    Common,
    /// At a port for this store alone.
    Port,
    /// By the TLS name in this URL.
    Url(String),
}

/// The name of this node, and the URLs of its ports by the keyspaces of their stores. `None` stands for all stores.
#[derive(Default)]
pub(super) struct Own {
    pub(super) name: String,
    pub(super) urls: BTreeMap<Option<String>, String>,
}

/// The members of one store.
pub(super) struct Members {
    own: Arc<Mutex<Own>>,
    /// What the others have last said of themselves.
    known: Mutex<BTreeMap<NodeId, pb::Member>>,
}

impl Members {
    pub(super) fn new(own: Arc<Mutex<Own>>) -> Self {
        Self { own, known: Mutex::default() }
    }

    /// What this node tells others. Between nodes, the peer URL is that of its port for this store alone.
    pub(super) fn own(&self, store: &str) -> pb::Member {
        let own = self.own.lock();
        let url = |store| own.urls.get(&store).cloned().into_iter().collect();
        pb::Member {
            name: own.name.clone(),
            client_ur_ls: url(None),
            peer_ur_ls: url(Some(store.to_owned())),
            ..Default::default()
        }
    }

    /// Lists the nodes with a replica. If none of them has a port for the client, this node is listed too, as it serves the store.
    pub(super) async fn list(&self, node: &Node, store: &str, call: &Call, reach: &Reach) -> Vec<pb::Member> {
        let (ids, deadline) = (members_of(node, store), Instant::now() + MEMBER_MAX);
        let ask = |id: NodeId| async move {
            let deadline = deadline + 2 * node.endpoint().link(id).round_trip();
            let (reply, _) = forwarding::send(node, store, id, call.to_parts(), deadline).await.ok()?.ok()?;
            Some((id, pb::MemberListResponse::decode(reply.get(PREFIX_BYTES..)?).ok()?.members.pop()?))
        };
        let told = join_all(ids.iter().copied().filter(|id| *id != node.id()).map(ask)).await;
        let (mut known, map) = (self.known.lock(), node.routing().map());
        known.retain(|id, _| ids.contains(id));
        known.extend(told.into_iter().flatten().chain([(node.id(), self.own(store))]));
        let member = |id: &NodeId| {
            let told = known.get(id).cloned().unwrap_or_default();
            let client_ur_ls = match reach {
                Reach::Common => told.client_ur_ls,
                Reach::Port => told.peer_ur_ls,
                Reach::Url(url) => vec![url.clone()],
            };
            let peer_ur_ls = map.node(*id).map(|found| format!("meridian://{}", found.address)).into_iter().collect();
            let name = if told.name.is_empty() { id.to_string() } else { told.name };
            pb::Member { id: id.0, name, peer_ur_ls, client_ur_ls, is_learner: false }
        };
        let mut members: Vec<_> = ids.iter().map(member).collect();
        if !ids.contains(&node.id()) && members.iter().all(|member| member.client_ur_ls.is_empty()) {
            members.push(member(&node.id()));
        }
        members
    }
}
