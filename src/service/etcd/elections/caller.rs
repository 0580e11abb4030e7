//! The sender of a call, the requests that are sent for it, and its patience in an outage.

use crate::etcd::service::Etcd;
use bytes::Bytes;
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use meridian_etcd::{
    Fault, Method, candidates,
    pb::{
        self,
        compare::{CompareTarget, TargetUnion},
        range_request::{SortOrder, SortTarget},
        request_op::Request as Op,
        watch_request::RequestUnion,
    },
};
use meridian_proto::frame::PREFIX_BYTES;
use prost::Message;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// The pause after an error doubles from the first to the second of these.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));
/// A call gives up when the store has not answered it for this long.
const OUTAGE_MAX: Duration = Duration::from_secs(3_600);

/// The messages of a stream of watches.
pub type Events = BoxStream<'static, Result<pb::WatchResponse, Fault>>;

/// The sender of a call. It checks the rights for each request.
pub trait Caller: Send + Sync + 'static {
    /// The store.
    fn etcd(&self) -> Arc<Etcd>;
    /// Whether a stream should end when the store has no leader.
    fn requires_leader(&self) -> bool;
    /// Sends a request to the store. The reply has the prefix of gRPC.
    fn send(&self, method: Method, message: Bytes) -> BoxFuture<'_, Result<Bytes, Fault>>;
    /// Opens a stream of watches.
    fn open(
        self: Arc<Self>,
        requests: BoxStream<'static, Result<pb::WatchRequest, Fault>>,
    ) -> BoxFuture<'static, Result<Events, Fault>>;
}

impl dyn Caller {
    pub(super) async fn ask<R: Message + Default>(&self, method: Method, request: &impl Message) -> Result<R, Fault> {
        let reply = self.send(method, request.encode_to_vec().into()).await?;
        R::decode(reply.slice(PREFIX_BYTES..)).map_err(Fault::unavailable)
    }
}

/// Watches ranges for the changes after a reply.
pub(super) async fn watch(
    caller: &Arc<dyn Caller>,
    ranges: Vec<(Bytes, Bytes)>,
    after: Option<pb::ResponseHeader>,
) -> Result<Events, Fault> {
    let start_revision = after.unwrap_or_default().revision + 1;
    let request = move |(key, range_end)| {
        let create = pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        Ok(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
    };
    let replies = Arc::clone(caller).open(stream::iter(ranges).map(request).boxed()).await?;
    Ok(replies.try_filter(|reply| std::future::ready(reply.canceled || !reply.events.is_empty())).boxed())
}

/// The next events. `None`: the watch has ended, for example because its replica has moved. The caller then reads the keys again,
/// which fails if the cause lasts.
pub(super) async fn next_events(events: &mut Events) -> Option<pb::WatchResponse> {
    let reply = events.try_next().await.ok().flatten().filter(|reply| !reply.canceled);
    if reply.is_none() {
        sleep(PAUSES.0).await;
    }
    reply
}

/// The errors in a row of a call that waits.
#[derive(Default)]
pub(super) struct Outage {
    began: Option<Instant>,
    pause: Duration,
}

impl Outage {
    /// Pauses before the next attempt. Returns the error instead if it will not pass, or has lasted too long.
    pub(super) async fn endure(&mut self, fault: Fault) -> Result<(), Fault> {
        if !fault.may_pass() || self.began.get_or_insert_with(Instant::now).elapsed() > OUTAGE_MAX {
            return Err(fault);
        }
        self.pause = (self.pause * 2).clamp(PAUSES.0, PAUSES.1);
        sleep(self.pause).await;
        Ok(())
    }
}

pub(super) fn deletion(key: Bytes) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key, ..Default::default() }
}

pub(super) fn first_by_creation(name: &[u8], order: SortOrder) -> pb::RangeRequest {
    pb::RangeRequest { limit: 1, sort_target: SortTarget::Create.into(), sort_order: order.into(), ..candidates(name) }
}

/// Executes an operation if a key was created or changed at this revision.
pub(super) fn only_if(key: Bytes, revision: TargetUnion, op: Op) -> pb::TxnRequest {
    let target =
        if matches!(revision, TargetUnion::ModRevision(_)) { CompareTarget::Mod } else { CompareTarget::Create };
    let compare = vec![pb::Compare { key, target: target.into(), target_union: Some(revision), ..Default::default() }];
    pb::TxnRequest { compare, success: vec![pb::RequestOp { request: Some(op) }], failure: Vec::new() }
}
