//! Makes a gRPC call with one request and one reply, at any node that can be reached.
//!
//! The messages pass as bytes. Generated gRPC clients are generic, so each crate would compile tonic's client again for
//! each method that it calls.

use super::{Limits, RemoteCaller, Repeat};
use crate::channel::{Channel, RECEIVED_BYTES_MAX};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::uri::PathAndQuery;
use meridian_base::error::{Error, ErrorKind};
use meridian_proto::as_bytes::AsBytes;
use parking_lot::Mutex;
use prost::Message;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Response, Status, client::Grpc};

/// The header of the answer to an administrative change that names the nodes that have not confirmed it. It has their ids,
/// with commas between them.
pub const NODES_BEHIND_HEADER: &str = "meridian-nodes-behind";

/// A connection is used again for this long. Then a new one takes up a new token, or a node that has come back.
const KEPT_FOR: Duration = Duration::from_secs(10);
/// Time limit for a call on a kept connection, besides four round trips. Its node may have frozen meanwhile.
const KEPT_ANSWER_MAX: Duration = Duration::from_secs(1);

/// The connection of the calls that [share one](Unary::sharing_connection), and when it was made.
#[derive(Debug, Default)]
pub(super) struct KeptChannel(Mutex<Option<(Channel, Instant)>>);

impl KeptChannel {
    fn get(&self) -> Option<Channel> {
        self.0.lock().as_ref().filter(|(_, since)| since.elapsed() < KEPT_FOR).map(|(channel, _)| channel.clone())
    }

    fn set(&self, channel: Option<Channel>) {
        *self.0.lock() = channel.map(|channel| (channel, Instant::now()));
    }
}

/// A call of a method. By default it may be repeated at another node.
#[derive(Debug)]
pub(crate) struct Unary {
    path: String,
    request: Bytes,
    repeat: Repeat,
    tells_deadline: bool,
    shares_connection: bool,
    /// The call is not sent after this time. `None`: its deadline.
    send_by: Option<Instant>,
}

impl Unary {
    /// `method` is a service and one of its methods in the package `meridian.v1`, such as `Admin/Init`.
    pub(crate) fn new(method: &str, request: &impl Message) -> Self {
        let (path, request) = (format!("/meridian.v1.{method}"), request.encode_to_vec().into());
        Self { path, request, repeat: Repeat::Always, tells_deadline: false, shares_connection: false, send_by: None }
    }

    pub(crate) fn repeat(self, repeat: Repeat) -> Self {
        Self { repeat, ..self }
    }

    /// Tells the node how long this client waits, so that the node answers in this time.
    pub(crate) fn with_timeout(self) -> Self {
        Self { tells_deadline: true, ..self }
    }

    /// Tries the connection of the last such call first, if this call may be repeated. That saves two round trips, or three
    /// with TLS.
    pub(crate) fn sharing_connection(self) -> Self {
        Self { shares_connection: self.repeat == Repeat::Always, ..self }
    }

    /// Gives up earlier than at the deadline if no node was reached by this time.
    pub(crate) fn sent_by(self, time: Instant) -> Self {
        Self { send_by: Some(time), ..self }
    }

    /// Makes the call.
    ///
    /// # Errors
    /// Those of [`RemoteCaller::call_any`]; `INTERNAL` if the reply is not of this type.
    pub(crate) async fn call<R: Message + Default>(self, remote: &RemoteCaller, deadline: Instant) -> Result<R, Error> {
        let reply = self.call_for_bytes(remote, deadline).await?;
        R::decode(reply).map_err(|error| Error::new(ErrorKind::Internal, error.to_string()))
    }

    #[inline(never)]
    fn call_for_bytes(self, remote: &RemoteCaller, deadline: Instant) -> BoxFuture<'_, Result<Bytes, Error>> {
        let limits = Limits { send_by: self.send_by.unwrap_or(deadline), deadline };
        Box::pin(async move {
            if let Some(reply) = self.send_on_kept(remote, deadline).await {
                return Ok(reply);
            }
            remote.call_any(self.repeat, limits, |channel| self.send_on_new(remote, channel, deadline)).await
        })
    }

    /// `None` after any failure: a new connection may lead to another node, or have another token.
    async fn send_on_kept(&self, remote: &RemoteCaller, deadline: Instant) -> Option<Bytes> {
        let channel = remote.kept.get().filter(|_| self.shares_connection)?;
        let until = deadline.min(Instant::now() + KEPT_ANSWER_MAX + 4 * channel.round_trip());
        let Ok(Ok(response)) = timeout_at(until, self.send(remote, channel, deadline)).await else {
            remote.kept.set(None);
            return None;
        };
        Some(response.into_inner())
    }

    async fn send_on_new(
        &self,
        remote: &RemoteCaller,
        channel: Channel,
        deadline: Instant,
    ) -> Result<Response<Bytes>, Status> {
        let to_keep = self.shares_connection.then(|| channel.clone());
        let response = self.send(remote, channel, deadline).await?;
        if to_keep.is_some() {
            remote.kept.set(to_keep);
        }
        Ok(response)
    }

    async fn send(
        &self,
        remote: &RemoteCaller,
        channel: Channel,
        deadline: Instant,
    ) -> Result<Response<Bytes>, Status> {
        let mut request = Request::new(self.request.clone());
        if self.tells_deadline {
            // With the exact time, tonic could end the call first, with an error that looks like a lost connection.
            let left = deadline.saturating_duration_since(Instant::now());
            request.set_timeout(left + left / 16);
        }
        let path = PathAndQuery::try_from(self.path.as_str()).expect("names of methods are plain words");
        let mut grpc = Grpc::new(channel).max_decoding_message_size(RECEIVED_BYTES_MAX);
        grpc.ready().await.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
        let response = grpc.unary(request, path, AsBytes).await?;
        if let Some(ids) = response.metadata().get(NODES_BEHIND_HEADER).and_then(|ids| ids.to_str().ok()) {
            let nodes = ids.split(',').map(|id| format!("n{id}")).collect::<Vec<_>>().join(", ");
            remote.warn_of_nodes_behind(&nodes);
        }
        Ok(response)
    }
}
