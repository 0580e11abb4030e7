//! One call at etcd's port, whether it has come as gRPC or as JSON. All messages here are in protobuf.

use super::{
    credentials,
    rights::{self, Client},
};
use crate::{Process, access::Sender, rows::kv::grpc_timeout};
use bytes::Bytes;
use futures_util::stream::BoxStream;
use http::HeaderMap;
use meridian_etcd::{Fault, Method, Request};
use meridian_placement::ETCD_KEYSPACE;
use meridian_proto::frame::PREFIX_BYTES;
use meridian_service::{
    etcd::{Call, Etcd, Lane},
    request_counts::Counts,
};
use prost::Message;
use std::{borrow::Cow, sync::Arc, time::Duration};
use tokio::time::Instant;

/// Longest wait for a leader and for the log, as in etcd.
const PATIENCE_MAX: Duration = Duration::from_secs(7);
/// Ends a call whose sender has got another store. After `Unavailable`, clients would resume their watches there, at revisions of the
/// old store, and miss events.
const STORE_CHANGED: Fault = Fault {
    code: tonic::Code::FailedPrecondition as u8,
    message: Cow::Borrowed("meridian: this user has got another store; read its keys again"),
};

/// The messages of a stream, in either direction.
pub(super) type Messages = BoxStream<'static, Result<Bytes, Fault>>;

/// A call whose sender and store are known.
#[derive(Clone)]
pub(super) struct Admitted {
    pub(super) process: Arc<Process>,
    pub(super) client: Arc<Client>,
    pub(super) method: Method,
    /// As it was when the call began. Each request to the store looks it up again.
    pub(super) sender: Sender,
    pub(super) etcd: Arc<Etcd>,
    pub(super) patience: Duration,
    pub(super) requires_leader: bool,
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
            _ => {
                let sender = rights::sender_of(&process, &client, headers);
                rights::admit(&process, &client, method, &sender)?;
                sender
            }
        };
        let patience = grpc_timeout(headers).map_or(PATIENCE_MAX, |asked| asked.min(PATIENCE_MAX));
        let requires_leader = headers.get("hasleader").is_some_and(|value| value == "true");
        let etcd = process.running()?.responder.etcd().store(client.store_of(&sender));
        // The default store has no owner, so its users do not share.
        let named_store = Some(&*etcd.name).filter(|name| *name != ETCD_KEYSPACE);
        client.origin.flow.set_client(named_store.or_else(|| sender.named_user()));

        if let Some(name) = sender.unknown_name()
            && !rights::admits_unknown_name(&client, &etcd, name)
        {
            return Err(rights::refusal(&sender, process.refuse_unknown(&sender, name)));
        }
        if sender.is_anonymous()
            && method != Method::Authenticate
            && let Some(name) = credentials::basic_user(headers)
            && !rights::may_go_on_without_token(&client, &etcd, &name)
        {
            return Err(Fault::INVALID_TOKEN);
        }
        Ok(Self { process, client, method, sender, etcd, patience, requires_leader })
    }

    /// Most items in all lists of a request together.
    pub(super) fn items_max(&self) -> usize {
        meridian_etcd::all_ops_max(self.process.config.etcd_txn_ops_max)
    }

    /// The same call, for work that must be finished even if the client has a short timeout.
    pub(super) fn with_full_patience(&self) -> Self {
        Self { patience: PATIENCE_MAX, ..self.clone() }
    }

    pub(super) async fn wait_for_turn(&self, lane: Lane, bytes: usize, deadline: Instant) -> Result<(), Fault> {
        match self.etcd.rate() {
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
        let running = self.process.running()?;
        let call = Call::decode(method, message, self.process.config.etcd_txn_ops_max)?;
        let (etcd, deadline) = (&self.etcd, began + self.patience);
        // All other requests find out themselves. A renewal that waits for an election may still save its lease.
        if self.requires_leader && !call.request.is_linearizable() {
            Box::pin(etcd.check_leader(deadline)).await?;
        }
        let is_write = matches!(call.request, Request::Write(_));
        if !is_write && self.creates_default_store() {
            Box::pin(self.check_no_store_is_stranded()).await?;
        }
        let successor = self.successor_of(&self.sender)?;
        let sender = successor.as_ref().unwrap_or(&self.sender);
        rights::check(&self.process, etcd, sender, &call.request, deadline).await?;
        let reply = etcd.answer(&call, &self.client.reach, deadline).await;
        let reply =
            reply.inspect_err(|fault| etcd.series.lock().failed_writes += u64::from(is_write && fault.may_pass()))?;
        self.etcd.rate().into_iter().for_each(|rate| etcd.pace.count_reply(reply.len(), rate));
        if let Some(store) = running.responder.node().routing().look().keyspace_by_name(&etcd.name) {
            let writes = u64::from(is_write);
            running.responder.request_counts().add(store.id, Counts { reads: 1 - writes, writes, ..Counts::default() });
        }

        let checked = self.process.outlet(sender).check_rights(&etcd.node, is_write);
        // Clients send a write again after other errors.
        checked.map_err(|error| if is_write { Fault::TIMED_OUT } else { rights::refusal(sender, error) })?;
        Ok(reply)
    }

    /// Looks the sender up again, and admits it as at the beginning of the call. `None`: it is still as `known`.
    pub(super) fn successor_of(&self, known: &Sender) -> Result<Option<Sender>, Fault> {
        if known.is_current(&self.etcd.node) {
            return Ok(None);
        }
        let now = known.now(&self.process);
        rights::admit(&self.process, &self.client, self.method, &now)?;
        if *self.client.store_of(&now) != *self.etcd.name {
            return Err(STORE_CHANGED);
        }
        Ok(Some(now))
    }
}

/// Decodes the message of a client.
pub(super) fn decode<M: Message + Default>(message: Bytes) -> Result<M, Fault> {
    M::decode(message).map_err(Fault::invalid)
}
