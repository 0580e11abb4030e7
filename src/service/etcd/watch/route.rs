//! Serves a stream of watches from this node's replica, or [relays](crate::etcd::relay) it from a node that has one.
//!
//! The node of the client checks the rights in both cases. When the replica goes, the stream ends with `Unavailable`. etcd's
//! clients then open another one, and resume each watch behind its last event.

use super::{
    stream::{Replies, Requests, StreamOptions},
    watches::keys_of,
};
use crate::etcd::{
    forwarding::Call,
    relay::{self, Ask, CheckedRequest, OpenWatch, Outlets},
    replica::{Replica, not_open, store_of},
    service::{Etcd, fault_after_retries},
};
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use meridian_base::key::{NodeId, PartitionId, Span};
use meridian_etcd::{
    Fault,
    pb::{self, watch_request::RequestUnion},
};
use meridian_proto::frame::{self, PREFIX_BYTES};
use prost::Message as _;
use std::{sync::Arc, time::Duration};
use tokio::{sync::mpsc, time::Instant};

/// Most requests that wait for a relayed stream at its replica.
const REQUESTS_WAITING_MAX: usize = 4;

/// How a stream of watches behaves.
pub struct WatchOptions {
    /// End with `no leader` if the replica has none, so that the client turns to another node.
    pub requires_leader: bool,
    /// Time between two messages of progress to a quiet watch that wants them.
    pub progress_every: Duration,
    /// Whether the client may read these keys.
    pub may_read: Box<dyn Fn(&Span) -> bool + Send + Sync>,
}

impl std::fmt::Debug for WatchOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WatchOptions").field("requires_leader", &self.requires_leader).finish_non_exhaustive()
    }
}

impl Etcd {
    /// Opens a stream of watches. The stream ends after its first error.
    ///
    /// # Errors
    /// When no replica answers, or the store has no leader and the options require one.
    pub async fn watch(
        self: Arc<Self>,
        requests: BoxStream<'static, Result<pb::WatchRequest, Fault>>,
        WatchOptions { requires_leader, progress_every, may_read }: WatchOptions,
        deadline: Instant,
    ) -> Result<Replies, Fault> {
        self.wait_until_whole(deadline).await?;
        self.insist(&Call::nothing(), deadline).await.map_err(fault_after_retries)??;
        let (store, etcd) = (store_of(&self.node, &self.name).ok_or_else(not_open)?, Arc::clone(&self));
        let check = move |request: pb::WatchRequest| {
            let is_denied = matches!(&request.request_union, Some(RequestUnion::CreateRequest(create)) if !may_read(&keys_of(create)));
            CheckedRequest { request, is_denied, written: etcd.written(store) }
        };
        let (requests, member) = (requests.map_ok(check).boxed(), self.node.id());
        if let Some(replica) = self.own_replica() {
            return self.watch_here(replica, requests, StreamOptions { member, requires_leader, progress_every });
        }
        // After `no leader`, the Go client gives its watches up. After other errors it resumes them.
        let etcd = Arc::clone(&self);
        let explain = move |fault| {
            let is_lost = || {
                etcd.node
                    .routing()
                    .look()
                    .partition(store)
                    .is_some_and(|store| etcd.node.liveness().quorum_lost(&store.members))
            };
            match fault == Fault::NO_LEADER && !(requires_leader && is_lost()) {
                true => Fault::unavailable("the replica that served this stream has no leader"),
                false => fault,
            }
        };
        let replies = Box::pin(self.relay(store, requests, progress_every, deadline)).await.map_err(&explain)?;
        Ok(replies.map_err(explain).boxed())
    }

    async fn relay(
        &self,
        store: PartitionId,
        requests: Requests,
        progress_every: Duration,
        deadline: Instant,
    ) -> Result<Replies, Fault> {
        let places: Result<Vec<_>, _> =
            self.relayed.iter().map(|places| Arc::clone(places).try_acquire_owned()).collect();
        let places =
            places.map_err(|_full| Fault::exhausted("too many streams of watches at a node without a replica"))?;
        let open = OpenWatch { store: self.name.to_string(), progress_ms: progress_every.as_millis() as u64 };
        let inlet = self.open_inlet(store, Ask::Watch(open), deadline).await?;
        let (node, from, id) = (Arc::clone(&self.node), inlet.from, inlet.id);
        let failed_pushes = requests.try_filter_map(move |request| {
            let node = Arc::clone(&node);
            async move { relay::ask(&node, from, id, Ask::Push(request)).await.map(|_| None) }
        });
        let pulled = stream::try_unfold((inlet, places), |(mut inlet, places)| async move {
            let reply =
                pb::WatchResponse::decode(inlet.next().await?.slice(PREFIX_BYTES..)).map_err(Fault::unavailable)?;
            Ok(Some((reply, (inlet, places))))
        });
        let until_error = |mut both: Replies| async move { Ok(both.try_next().await?.map(|reply| (reply, both))) };
        Ok(stream::try_unfold(stream::select(pulled, failed_pushes).boxed(), until_error).boxed())
    }

    /// Opens a stream for a client of another node. It always requires a leader, because that client cannot choose another replica
    /// if this one is cut off.
    pub(in crate::etcd) fn watch_for(
        self: Arc<Self>,
        member: NodeId,
        id: u64,
        progress_ms: u64,
        outlets: &Outlets,
    ) -> Result<(), Fault> {
        let replica = Replica::of(&self.node, &self.name).ok_or(Fault::STOPPED)?;
        let (sender, mut receiver) = mpsc::channel(REQUESTS_WAITING_MAX);
        let requests = stream::poll_fn(move |context| receiver.poll_recv(context)).map(Ok).boxed();
        let options =
            StreamOptions { member, requires_leader: true, progress_every: Duration::from_millis(progress_ms) };
        outlets.open(
            id,
            self.watch_here(replica, requests, options)?.map_ok(|reply| frame::framed(&reply)).boxed(),
            Some(sender),
        )
    }
}
