//! Passes a call to the code for its method.

use super::{
    auth,
    calls::{Admitted, Messages, decode},
    elections, range_stream,
    streams::Subscriber,
};
use crate::process::lifecycle::Stage;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use meridian_etcd::{Fault, Method};
use meridian_proto::frame::PREFIX_BYTES;
use meridian_telemetry as telemetry;
use prost::Message;
use std::sync::Arc;
use tokio::time::{Instant, timeout};

/// Most renewals of one stream that are under way. They share log entries.
const RENEWALS_AT_ONCE: usize = 256;

/// Whether a method has any number of replies.
pub(super) const fn is_stream(method: Method) -> bool {
    matches!(method, Method::Watch | Method::LeaseKeepAlive | Method::RangeStream | Method::Observe)
}

/// Answers one message. The reply has the prefix of gRPC.
pub(super) async fn answer(call: &Admitted, message: Bytes) -> Result<Bytes, Fault> {
    let began = Instant::now();
    let reply = match call.method.names().0 {
        "Auth" => Box::pin(auth::answer(call, message)).await,
        "Lock" | "Election" => Box::pin(elections::answer(call, message)).await,
        _ => call.ask_store(call.method, message, began).await,
    };
    telemetry::observe_rpcs(
        call.method.label(),
        reply.as_ref().map_or_else(Fault::label, |_| "OK"),
        began.elapsed(),
        1,
    );
    reply.inspect_err(|fault| call.process.count_failure(fault.label()))
}

/// Answers with a stream. The replies have no prefix. The stream ends with an error when the node stops.
pub(super) async fn stream(call: Admitted, mut requests: Messages) -> Result<Messages, Fault> {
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
