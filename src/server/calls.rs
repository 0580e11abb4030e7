//! gRPC calls, from the connection to the service that answers them.
//!
//! hyper reads HTTP/2 requests from the connection. Calls of `Kv` go to [`KvService`], all others
//! to tonic. Other nodes connect to the same port; their connections carry frames and not HTTP/2.
//!
//! Invariants:
//! * each call passes [`Process::admit_call`](super::Process::admit_call) before its body is read;
//! * a connection has the limits in `newcomers` until its client is recognized.

use super::{
    KEEPALIVE_EVERY, Process,
    access::{Origin, needs},
    internode,
    port::{
        call_tasks::CallTasks,
        counted_body::{CountedBody, ReservingBody},
        guests,
        http2_sizes::Http2Sizes,
        kv_methods::{self, Method},
        listen::{Caller, NewConnection, Opened},
        newcomers::Expired,
        rare::Rare,
        response::ResponseBody,
    },
    process::lifecycle::Stage,
    rows::{
        inbox::Inbox,
        kv::{self, KvService},
        shared_waits::SharedWaits,
    },
};
use futures_util::{StreamExt as _, TryFutureExt as _, stream};
use hyper::{Request, Response, body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use meridian_env as env;
use meridian_node::Node;
use meridian_proto::status_of;
use meridian_proto::stream::CLUSTER_HEADER;
use meridian_telemetry::traces::Span;
use meridian_tls::Stream;
use std::{
    convert::Infallible,
    fmt::Display,
    io,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};
use tokio::time::timeout;
use tonic::{Status, body::Body, codegen::Service as _, service::Routes};

/// Most calls on a connection that its client gives up before the node has looked at them. With one more, the node closes
/// the connection, and all other calls on it fail.
///
/// Normally the node looks at a call when it arrives. After it stood still, it finds all calls of that time at once, and
/// their deadlines have passed. So this is a pause of 16 s for a client with 1,000 calls a second. Each of them takes about
/// 1 KiB until then. The default of the library, 20, is for servers that limit how many calls a client has open, which a
/// client could exceed with calls that it gives up at once. This node has no such limit.
pub(super) const GIVEN_UP_MAX: usize = 16_384;
/// How long a connection lasts after the node has told its client to leave. Some answers are streams that would never
/// end.
const LAST_ANSWERS_MAX: Duration = Duration::from_secs(1);
/// The same for a connection that is only slow. Its large calls get the time to finish.
const RENEWAL_MAX: Duration = Duration::from_secs(10);

/// What the calls of all connections share.
struct Services {
    kv: KvService,
    waits: Arc<SharedWaits>,
    routes: Routes,
}

/// Accepts connections until the node stops. Each connection is served by a task of its own, which ends with the
/// connection, even if that is later.
pub(crate) async fn serve(
    connections: impl stream::Stream<Item = io::Result<NewConnection>>,
    kv: KvService,
    routes: Routes,
) {
    let sizes = Http2Sizes::of(&kv.0.budgets);
    let mut http = http2::Builder::new(CallTasks);
    http.timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_EVERY)
        .max_frame_size(sizes.frame)
        .max_send_buf_size(sizes.unsent)
        .initial_stream_window_size(sizes.stream_window)
        .initial_connection_window_size(sizes.connection_window())
        .max_concurrent_streams(None)
        .max_pending_accept_reset_streams(GIVEN_UP_MAX)
        // Counts the pieces of messages that came after the node had refused the call, over the life of the connection.
        .max_local_error_reset_streams(GIVEN_UP_MAX)
        .auto_date_header(false);
    let lifecycle = kv.0.lifecycle.clone();
    let services = Arc::new(Services { kv, waits: Arc::default(), routes });
    let mut connections = pin!(connections.take_until(Box::pin(lifecycle.reached(Stage::Closing))));
    while let Some(connection) = connections.next().await {
        // An error means that the client has left already.
        let Ok(connection) = connection else { continue };
        env::spawn(serve_connection(connection, http.clone(), Arc::clone(&services)));
    }
}

/// Serves one connection until the client leaves. If the node stops first, until the last answer is sent.
async fn serve_connection(connection: NewConnection, http: http2::Builder<CallTasks>, services: Arc<Services>) {
    let kv = &services.kv;
    let lifecycle = kv.0.lifecycle.clone();
    let open = lifecycle.open();
    let from = connection.peer();
    let newcomer = connection.admit(&kv.0.newcomers);
    let opened = tokio::select! {
        biased;
        opened = Box::pin(connection.open(&kv.0.security, Arc::clone(&newcomer))) => opened,
        _ = newcomer.expired() => None,
        () = lifecycle.reached(Stage::Closing) => None,
    };
    let (connection, origin) = match opened {
        None => return,
        Some(Opened::Frames(stream)) => {
            drop(open);
            let is_plain = matches!(stream, Stream::Plain(_));
            if !is_plain {
                newcomer.recognize();
            }
            let taken = internode::take_frames(&kv.0, stream, &newcomer);
            return if is_plain { kv.0.security.while_plain(taken).await.unwrap_or_default() } else { taken.await };
        }
        Some(Opened::Calls(connection, caller)) => {
            let flow = connection.flow(node_of(&kv.0));
            (connection, Origin { caller, from, newcomer: Arc::clone(&newcomer), flow })
        }
    };
    if origin.caller == Caller::Node {
        newcomer.recognize();
    }
    // This port accepts no other certificates than those of nodes.
    let _in_use = connection.certificate().and_then(|shown| kv.0.client_certificates.note(shown, from, true));
    let origin = Arc::new(origin);
    let service = service_fn(|request: Request<Incoming>| {
        let client = Span::of_client(|name| request.headers().get(name)?.to_str().ok());
        let flow = Arc::clone(&origin.flow);
        let answered = client.run(answer(Arc::clone(&services), Arc::clone(&origin), request));
        answered.map_ok(|response| response.map(|body| CountedBody::new(body, flow)))
    });
    let served = http.serve_connection(TokioIo::new(connection), service);
    until_closed(&kv.0, &origin, served, http2::Connection::graceful_shutdown).await;
}

pub(super) fn node_of(process: &Process) -> Option<Arc<Node>> {
    process.running.load().as_ref().map(|running| Arc::clone(running.responder.node()))
}

/// Runs a connection until its client leaves, or has to leave. `say_goodbye` tells the client to begin no more calls.
pub(super) async fn until_closed<C: Future<Output = Result<(), E>>, E: Display>(
    process: &Process,
    Origin { caller, from, newcomer, flow }: &Origin,
    served: C,
    say_goodbye: fn(Pin<&mut C>),
) {
    let (security, is_plain, mut served) = (&process.security, *caller == Caller::Plain, pin!(served));
    let _counted = is_plain.then(|| security.count_plain_client(from.map(|from| from.ip().to_canonical())));
    let report = |ended: Result<(), E>| {
        if let Err(error) = ended {
            tracing::debug!(%error, "a connection ended");
        }
    };
    let must_leave = Rare::new(async {
        tokio::select! {
            biased;
            () = process.lifecycle.reached(Stage::Closing) => Some(Duration::MAX),
            () = security.tls_required(), if is_plain => Some(LAST_ANSWERS_MAX),
            expired = newcomer.expired() => match expired {
                Expired::Late => Some(LAST_ANSWERS_MAX),
                // Its place is needed now.
                Expired::Displaced => None,
            },
            () = flow.until_too_narrow() => Some(RENEWAL_MAX),
            fault = flow.until_stalled(|| node_of(process)) => {
                tracing::warn!(?from, "a client {fault}, and holds memory that others need; its connection is closed");
                None
            }
        }
    });
    let patience = tokio::select! {
        biased;
        ended = &mut served => return report(ended),
        patience = must_leave => patience,
    };
    let Some(patience) = patience else { return };
    say_goodbye(served.as_mut());
    if let Ok(ended) = timeout(patience, served).await {
        report(ended);
    }
}

async fn answer(
    services: Arc<Services>,
    origin: Arc<Origin>,
    request: Request<Incoming>,
) -> Result<Response<ResponseBody>, Infallible> {
    let Services { kv, waits, routes } = &*services;
    let (mut head, body) = request.into_parts();
    if kv.0.lifecycle.is(Stage::Starting) {
        Box::pin(kv.0.lifecycle.started(head.uri.path())).await;
    }
    if let Some(unknown) = needs::unknown_method(&head) {
        return Ok(unknown.into_http());
    }
    if origin.newcomer.is_guest
        && let Err(error) = Box::pin(guests::admit_call(&origin.newcomer, origin.from, head.uri.path())).await
    {
        return Ok(kv_methods::refused(head.uri.path(), error).into_http());
    }
    let cluster = head.headers.remove(CLUSTER_HEADER);
    let is_meant = cluster.as_ref().map_or(Ok(()), |id| kv.0.check_cluster(id.to_str().unwrap_or_default()));
    let sender = match is_meant.and_then(|()| kv.0.admit_call(&origin, &head)) {
        Ok(sender) => sender,
        Err(error) => return Ok(kv_methods::refused(head.uri.path(), error).into_http()),
    };
    origin.flow.set_client(sender.named_user());
    let turn = origin.newcomer.begin_call().await;
    if let Some(method) = Method::at(head.uri.path()) {
        return Ok(Box::pin(kv.call(method, sender, &head, body, &origin.flow))
            .await
            .unwrap_or_else(Status::into_http));
    }
    let uri = head.uri.clone();
    let mut answer = if uri.path() == meridian_proto::stream::PATH {
        kv.pipeline(Arc::clone(waits), sender, &head.headers, Inbox::new(&kv.0, body, Arc::clone(&origin.flow)))
    } else {
        head.extensions.insert(sender);
        let body = Body::new(ReservingBody::new(body, uri.clone(), Arc::clone(&origin.flow)));
        Box::pin(routed(routes.clone(), Request::from_parts(head, body))).await
    };
    if let Some(id) = cluster {
        answer.headers_mut().insert(CLUSTER_HEADER, id);
    }
    Ok(kv.0.lifecycle.end_when_closing(uri.path(), answer).map(|body| ResponseBody::Stream(body, turn)))
}

/// Calls tonic, limited by the caller's timeout.
async fn routed(mut routes: Routes, request: Request<Body>) -> Response<Body> {
    let patience = kv::grpc_timeout(request.headers());
    let answer = async { routes.call(request).await.unwrap_or_else(|never| match never {}) };
    let Some(patience) = patience else { return answer.await };
    timeout(patience, answer).await.unwrap_or_else(|_late| status_of(&kv::deadline_passed()).into_http())
}
