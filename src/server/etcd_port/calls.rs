//! One call at etcd's port, whether it has come as gRPC or as JSON. All messages here are in protobuf.

use super::rights::{self, Client};
use crate::{Process, access::Sender, process::cores, rows::kv::grpc_timeout};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use http::HeaderMap;
use meridian_etcd::{Fault, Method, Request, pb};
use meridian_placement::ETCD_KEYSPACE;
use meridian_proto::frame::PREFIX_BYTES;
use meridian_service::{
    etcd::{Call, Etcd, Lane, WatchOptions},
    request_counts::Counts,
};
use prost::Message;
use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};
use tokio::time::Instant;

/// Longest wait for a leader and for the log, as in etcd.
const PATIENCE_MAX: Duration = Duration::from_secs(7);
/// The default of `etcd.store_requests_per_s`, for each core. A request takes up to 0.2 ms of a core, so this is a fifth of it.
const REQUESTS_PER_CORE_S: f64 = 1_000.0;
/// Longest wait of a message of a stream for its turn.
const STREAM_WAIT_MAX: Duration = Duration::from_secs(60);

/// The messages of a stream, in either direction.
pub(super) type Messages = BoxStream<'static, Result<Bytes, Fault>>;

/// A call whose sender and store are known.
#[derive(Clone)]
pub(super) struct Admitted {
    pub(super) process: Arc<Process>,
    pub(super) client: Arc<Client>,
    pub(super) method: Method,
    pub(super) sender: Sender,
    pub(super) etcd: Arc<Etcd>,
    pub(super) patience: Duration,
    requires_leader: bool,
}

impl Admitted {
    /// Checks what can be checked before the body of a call is read.
    pub(super) fn new(
        process: Arc<Process>,
        client: Arc<Client>,
        method: Method,
        headers: &HeaderMap,
    ) -> Result<Self, Fault> {
        let sender = match method {
            Method::Authenticate => Sender::default(),
            _ => rights::admit(&process, &client, headers)?,
        };
        let patience = grpc_timeout(headers).map_or(PATIENCE_MAX, |asked| asked.min(PATIENCE_MAX));
        let requires_leader = ["hasleader", "grpc-metadata-hasleader"]
            .iter()
            .any(|name| headers.get(*name).is_some_and(|value| value == "true"));
        let etcd = process.running()?.responder.etcd().store(client.store_of(&sender));
        Ok(Self { process, client, method, sender, etcd, patience, requires_leader })
    }

    /// The same call, for work that must be finished even if the client has a short timeout.
    pub(super) fn with_full_patience(&self) -> Self {
        Self { patience: PATIENCE_MAX, ..self.clone() }
    }

    /// The requests per second that this node takes for the store. `None`: there is no limit.
    fn rate(&self) -> Option<u64> {
        static DEFAULT: LazyLock<u64> = LazyLock::new(|| (cores() * REQUESTS_PER_CORE_S).ceil() as u64);
        let has_neighbours =
            *self.etcd.name != *ETCD_KEYSPACE && self.process.running().ok()?.responder.etcd().are_several();
        has_neighbours
            .then(|| self.process.config.etcd_store_requests_per_s.unwrap_or(*DEFAULT))
            .filter(|rate| *rate > 0)
    }

    pub(super) async fn wait_for_turn(&self, lane: Lane, bytes: usize, deadline: Instant) -> Result<(), Fault> {
        match self.rate() {
            Some(rate) => self.etcd.pace.wait(lane, bytes, rate, deadline).await,
            None => Ok(()),
        }
    }

    /// Sends a request to the store on behalf of the sender.
    pub(super) async fn ask<R: Message + Default>(&self, method: Method, request: &impl Message) -> Result<R, Fault> {
        let reply = Box::pin(self.ask_store(method, request.encode_to_vec().into(), Instant::now())).await?;
        R::decode(reply.slice(PREFIX_BYTES..)).map_err(Fault::unavailable)
    }

    /// The same with encoded messages. The reply has the prefix of gRPC.
    pub(super) async fn ask_store(&self, method: Method, message: Bytes, began: Instant) -> Result<Bytes, Fault> {
        let lane = if method == Method::LeaseKeepAlive { Lane::Renewals } else { Lane::Requests };
        // A write that got its turn just before the deadline would end with an unknown outcome.
        self.wait_for_turn(lane, message.len(), began + self.patience / 2).await?;
        let (running, call) = (self.process.running()?, Call::decode(method, message)?);
        let (etcd, deadline) = (&self.etcd, began + self.patience);
        // All other requests find out themselves. A renewal that waits for an election may still save its lease.
        if self.requires_leader && !call.request.is_linearizable() {
            Box::pin(etcd.check_leader(deadline)).await?;
        }
        rights::check(&self.process, etcd, &self.sender, &call.request, deadline).await?;
        let reply = etcd.answer(&call, &self.client.reach, deadline).await?;
        self.rate().into_iter().for_each(|rate| etcd.pace.count_reply(reply.len(), rate));
        if let Some(store) = running.responder.node().routing().look().keyspace_by_name(&etcd.name) {
            let writes = u64::from(matches!(call.request, Request::Write(_)));
            running.responder.request_counts().add(store.id, Counts { reads: 1 - writes, writes, ..Counts::default() });
        }
        self.check_still(matches!(call.request, Request::Write(_))).map(|()| reply)
    }

    /// Checks that the sender has lost no right since the call began.
    fn check_still(&self, is_write: bool) -> Result<(), Fault> {
        // Clients send a write again after other errors.
        let checked = self
            .process
            .running()
            .and_then(|running| self.process.check_still(running.responder.node(), &self.sender, is_write));
        checked.map_err(|error| if is_write { Fault::TIMED_OUT } else { rights::refusal(&self.sender, error) })
    }

    /// Opens a stream of watches on behalf of the sender.
    pub(super) async fn watch(
        self: Arc<Self>,
        requests: BoxStream<'static, Result<pb::WatchRequest, Fault>>,
    ) -> Result<BoxStream<'static, Result<pb::WatchResponse, Fault>>, Fault> {
        let (reader, deadline) = (Arc::clone(&self), Instant::now() + self.patience);
        let options = WatchOptions {
            requires_leader: self.requires_leader,
            progress_every: Duration::from_millis(self.process.config.etcd_progress_ms),
            may_read: Box::new(move |span| rights::may_read(&reader.process, &reader.etcd, &reader.sender, span)),
        };
        self.wait_for_turn(Lane::Requests, 0, deadline).await?;
        let replies = Arc::clone(&self.etcd).watch(self.paced(Lane::Requests, requests), options, deadline).await?;
        Ok(self.paced(Lane::Events, replies).map(move |reply| self.check_still(false).and(reply)).boxed())
    }

    fn paced<M: Message + 'static>(
        self: &Arc<Self>,
        lane: Lane,
        messages: BoxStream<'static, Result<M, Fault>>,
    ) -> BoxStream<'static, Result<M, Fault>> {
        if *self.etcd.name == *ETCD_KEYSPACE {
            return messages;
        }
        let call = Arc::clone(self);
        let wait = move |message: M| {
            let (call, deadline) = (Arc::clone(&call), Instant::now() + STREAM_WAIT_MAX);
            async move { call.wait_for_turn(lane, message.encoded_len(), deadline).await.map(|()| message) }
        };
        messages.and_then(wait).boxed()
    }
}

/// Decodes the message of a client.
pub(super) fn decode<M: Message + Default>(message: Bytes) -> Result<M, Fault> {
    M::decode(message).map_err(Fault::invalid)
}
