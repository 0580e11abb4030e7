//! Passes a call to the code for its method.

use super::{
    auth,
    calls::{Admitted, Messages, decode},
    elections, range_stream, snapshot,
    streams::Subscriber,
};
use crate::process::lifecycle::Stage;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use meridian_etcd::{Fault, Method};
use meridian_proto::frame::PREFIX_BYTES;
use meridian_service::etcd::Etcd;
use meridian_telemetry as telemetry;
use prost::Message;
use std::sync::Arc;
use tokio::time::{Instant, timeout};
use tonic::Code;

/// Most renewals of one stream that are under way. They share log entries.
const RENEWALS_AT_ONCE: usize = 256;

/// Answers one message. The reply has the prefix of gRPC.
pub(super) async fn answer(call: &Admitted, message: Bytes) -> Result<Bytes, Fault> {
    let began = Instant::now();
    let received_bytes = message.len();
    let reply = match call.method.names().0 {
        "Auth" => Box::pin(auth::answer(call, message)).await,
        "Lock" | "Election" => Box::pin(elections::answer(call, message)).await,
        _ => call.ask_store(call.method, message, began).await,
    };

    let time = began.elapsed();
    telemetry::observe_rpcs(call.method.label(), reply.as_ref().map_or_else(Fault::label, |_| "OK"), time, 1);
    // A renewal counts for its stream.
    if !call.method.has_many_replies() {
        let mut series = call.etcd.series.lock();
        series.count_call(call.method as u8, reply.as_ref().map_or_else(|fault| fault.code, |_| 0), time);
        series.received_bytes += received_bytes as u64;
        series.sent_bytes += reply.as_ref().map_or(0, Bytes::len) as u64;
    }
    reply.inspect_err(|fault| call.process.count_failure(fault.label()))
}

/// Answers with a stream. The replies have no prefix. The stream ends with an error when the node stops.
pub(super) async fn stream(call: Admitted, requests: Messages) -> Result<Messages, Fault> {
    let mut counted = CountedStream::begin(&call);
    let etcd = Arc::clone(&call.etcd);
    let requests = requests.inspect_ok(move |request| etcd.series.lock().received_bytes += request.len() as u64);

    let mut replies = open(call, requests.boxed()).await.inspect_err(|fault| counted.code = Some(fault.code))?;
    Ok(stream::poll_fn(move |context| replies.poll_next_unpin(context).map(|next| counted.note(next))).boxed())
}

/// Counts a stream for the page `/metrics` until it is dropped.
struct CountedStream {
    etcd: Arc<Etcd>,
    method: Method,
    began: Instant,
    /// The code of gRPC with which it has ended.
    code: Option<u8>,
}

impl CountedStream {
    fn begin(call: &Admitted) -> Self {
        call.etcd.series.lock().count_stream(call.method as u8, 1);
        Self { etcd: Arc::clone(&call.etcd), method: call.method, began: Instant::now(), code: None }
    }

    /// Returns its argument.
    fn note(&mut self, next: Option<Result<Bytes, Fault>>) -> Option<Result<Bytes, Fault>> {
        match &next {
            Some(Ok(reply)) => self.etcd.series.lock().sent_bytes += reply.len() as u64,
            Some(Err(fault)) => self.code = Some(fault.code),
            None => self.code = self.code.or(Some(Code::Ok as u8)),
        }
        next
    }
}

impl Drop for CountedStream {
    fn drop(&mut self) {
        let mut series = self.etcd.series.lock();
        series.count_stream(self.method as u8, -1);
        series.count_call(self.method as u8, self.code.unwrap_or(Code::Cancelled as u8), self.began.elapsed());
    }
}

async fn open(call: Admitted, mut requests: Messages) -> Result<Messages, Fault> {
    let (closing, lifecycle) = (call.process.lifecycle.reached(Stage::Closing), call.process.lifecycle.clone());
    if call.creates_default_store() {
        Box::pin(call.check_no_store_is_stranded()).await?;
    }
    let call = Arc::new(call);
    let replies = match call.method {
        Method::Watch => encoded(Box::pin(call.watch(requests.map(|message| decode(message?)).boxed())).await?),
        Method::LeaseKeepAlive => Subscriber::of(&call)?.follow(renew(call, requests)),
        method => {
            // HTTP/2 resets a stream whose request is dropped before its end.
            let read = async { Ok::<_, Fault>([requests.try_next().await?, requests.try_next().await?]) };
            let [first, _] = timeout(call.patience, read).await.map_err(|_late| Fault::TIMED_OUT)??;
            match (method, first.unwrap_or_default()) {
                (Method::Observe, request) => encoded(elections::observe(call, &decode(request)?)),
                (Method::Snapshot, _) => encoded(Box::pin(snapshot::pieces(call)).await?),
                (_, request) => encoded(range_stream::pages(call, decode(request)?)?),
            }
        }
    };
    let stopped = stream::once(async move { lifecycle.is(Stage::Closing).then_some(Err(Fault::STOPPED)) });
    Ok(replies.take_until(Box::pin(closing)).chain(stopped.filter_map(std::future::ready)).boxed())
}

fn encoded<M: Message>(replies: impl Stream<Item = Result<M, Fault>> + Send + 'static) -> Messages {
    replies.map_ok(|reply| reply.encode_to_vec().into()).boxed()
}

fn renew(call: Arc<Admitted>, requests: Messages) -> Messages {
    let renew = move |request: Bytes| {
        let call = Arc::clone(&call);
        async move { Ok(answer(&call, request).await?.slice(PREFIX_BYTES..)) }
    };
    requests.map_ok(renew).try_buffered(RENEWALS_AT_ONCE).boxed()
}
