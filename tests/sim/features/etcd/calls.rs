//! Calls of etcd's API that run as tasks of a random node, and that their client may cancel.

use super::Context;
use crate::{client::DEADLINE, world::World};
use bytes::Bytes;
use futures_util::{future::BoxFuture, stream::BoxStream};
use meridian_env::spawn;
use meridian_etcd::{Candidacy, Fault, Method, candidates, pb};
use meridian_proto::frame::framed;
use meridian_service::etcd::{
    Etcd, WatchOptions,
    elections::{self, Caller, Events},
};
use prost::Message;
use rand::rngs::StdRng;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout};

/// A store, as its clients see it.
#[derive(Clone, Copy)]
pub(super) struct Store<'a> {
    pub(super) context: &'a Context,
    pub(super) name: &'static str,
}

/// A call that has not succeeded.
#[derive(Debug)]
pub(super) struct Ended {
    /// The node and its life. `None`: there was no node, or it stood still.
    node: Option<(u64, u64)>,
    /// `None`: the client has cancelled the call.
    pub(super) fault: Option<Fault>,
}

impl Ended {
    /// Whether the node of the call still runs, and so can clean up after it.
    pub(super) fn has_its_node(&self, world: &World) -> bool {
        self.node.is_some_and(|(n, life)| world.life(n).is_some() && world.lives(n) == life)
    }
}

/// A sender with all rights.
pub(crate) struct Anybody(pub(crate) Arc<Etcd>);

impl Caller for Anybody {
    fn etcd(&self) -> Arc<Etcd> {
        Arc::clone(&self.0)
    }

    fn requires_leader(&self) -> bool {
        false
    }

    fn send(&self, method: Method, message: Bytes) -> BoxFuture<'_, Result<Bytes, Fault>> {
        Box::pin(async move {
            let reply = self.0.call(method, message, Instant::now() + DEADLINE).await?;
            let prefix = framed(&pb::Empty {});
            Ok([prefix, reply].concat().into())
        })
    }

    fn open(
        self: Arc<Self>,
        requests: BoxStream<'static, Result<pb::WatchRequest, Fault>>,
    ) -> BoxFuture<'static, Result<Events, Fault>> {
        Box::pin(self.etcd().watch(requests, watch_options(), Instant::now() + DEADLINE))
    }
}

pub(super) fn watch_options() -> WatchOptions {
    WatchOptions { requires_leader: false, progress_every: Duration::from_secs(5), may_read: Box::new(|_| true) }
}

impl Store<'_> {
    /// Runs a call on the node `n`, and cancels it after the time `patience`.
    pub(super) async fn run<T, F>(
        self,
        n: Option<u64>,
        patience: Duration,
        call: impl FnOnce(Arc<Etcd>) -> F,
    ) -> Result<T, Ended>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Fault>> + Send + 'static,
    {
        let world = &self.context.world;
        let Some((n, life)) = n.and_then(|n| Some((n, world.life(n)?))) else {
            return Err(Ended { node: None, fault: None });
        };
        let node = Some((n, world.lives(n)));
        let calling = call(life.responder.etcd().store(self.name));
        let mut task = life.scope.enter(|| spawn(timeout(patience, calling)));
        drop(life);
        match timeout(patience + DEADLINE, &mut task).await {
            Ok(Ok(Ok(answered))) => answered.map_err(|fault| Ended { node, fault: Some(fault) }),
            Ok(_cancelled_or_crashed) => Err(Ended { node, fault: None }),
            Err(_paused) => {
                task.abort();
                Err(Ended { node: None, fault: None })
            }
        }
    }

    /// Sends a request to the node `n`.
    pub(super) async fn call<R: Message + Default>(
        self,
        n: Option<u64>,
        method: Method,
        request: &impl Message,
        patience: Duration,
    ) -> Result<R, Ended> {
        let message = Bytes::from(request.encode_to_vec());
        let call = |etcd: Arc<Etcd>| async move { etcd.call(method, message, Instant::now() + DEADLINE).await };
        Ok(R::decode(self.run(n, patience, call).await?).unwrap())
    }

    /// Sends a request to any node. `None`: it has failed.
    pub(super) async fn ask<R: Message + Default>(
        self,
        rng: &mut StdRng,
        method: Method,
        request: &impl Message,
    ) -> Option<R> {
        self.call(self.context.any_node(rng), method, request, 2 * DEADLINE).await.ok()
    }

    /// Returns whether the lease is gone.
    pub(super) async fn revoke(self, rng: &mut StdRng, id: i64) -> bool {
        let n = self.context.any_node(rng);
        let revoked = self.call::<pb::HeaderResponse>(n, Method::LeaseRevoke, &pb::LeaseId { id }, 2 * DEADLINE).await;
        revoked.err().is_none_or(|ended| ended.fault == Some(Fault::LEASE_NOT_FOUND))
    }

    /// Checks that the holder of a lock has the oldest key. So there is no second holder, because that one would fail this check.
    pub(super) async fn check_held(self, rng: &mut StdRng, lock: &Bytes, lease: i64) {
        let Some(found) = self.ask::<pb::RangeResponse>(rng, Method::Range, &candidates(lock)).await else { return };
        let key = Candidacy { name: lock.clone(), lease, ..Candidacy::default() }.key();
        let oldest = found.kvs.iter().min_by_key(|kv| kv.create_revision);
        if oldest.is_none_or(|kv| kv.key != key) && self.lives(rng, lease).await {
            let what = format!("the lease {lease:x} has won, and the keys are {:?}", found.kvs);
            self.context.fail("etcd-lock-lost", what);
        }
    }

    /// False also if the store does not answer.
    async fn lives(self, rng: &mut StdRng, id: i64) -> bool {
        let asked = pb::LeaseTimeToLiveRequest { id, keys: false };
        let left = self.ask::<pb::LeaseTimeToLiveResponse>(rng, Method::LeaseTimeToLive, &asked).await;
        left.is_some_and(|left| left.ttl >= 0)
    }

    /// Calls a method of `Lock` or `Election` at any node.
    pub(super) async fn elect(
        self,
        rng: &mut StdRng,
        method: Method,
        request: &impl Message,
        patience: Duration,
    ) -> Result<(), Ended> {
        let message = Bytes::from(request.encode_to_vec());
        let call = |etcd| elections::answer(Arc::new(Anybody(etcd)), method, message);
        self.run(self.context.any_node(rng), patience, call).await.map(drop)
    }
}
