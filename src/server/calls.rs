//! gRPC calls, from the connection to the service that answers them.
//!
//! hyper reads HTTP/2 requests from the connection, and tonic decodes them and calls the service. Other nodes connect
//! to the same port; their connections carry frames and not HTTP/2.
//!
//! Frequent calls skip tonic. Its part of a unary call (a router, layers, streams of one message in buffers of 8 KiB,
//! four boxes) takes as much time as the read of a row. So if a call reads or writes rows by key and its message has
//! arrived in one piece, it is decoded, answered and encoded here. Scans are answered here too, with the rows as the
//! bytes that were packed for them. All other calls go to tonic, together with the part of the body that was read here.
//!
//! Invariants:
//! * an answer is the same whether tonic or this module made it;
//! * each call passes [`Process::admit_call`](super::Process::admit_call) before its body is read;
//! * a connection has the limits in `newcomers` until its client is recognized.

use super::{
    KEEPALIVE_EVERY,
    access::Origin,
    internode,
    kv::{self, Direct, KvService},
    lifecycle::Stage,
    listen::{Caller, Connection, Opened},
    needs,
    newcomers::Expired,
};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::{StreamExt as _, stream};
use hyper::{
    HeaderMap, Request, Response,
    body::{Body as _, Frame, Incoming},
    header::{CONTENT_TYPE, HeaderName, HeaderValue},
    server::conn::http2,
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use meridian_env as env;
use meridian_proto::{HTTP2_FRAME_BYTES, v1};
use meridian_telemetry::traces::Span;
use meridian_tls::Stream;
use prost::Message;
use std::{
    convert::Infallible,
    io,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{net::TcpStream, sync::OwnedSemaphorePermit, time::timeout};
use tonic::{Status, body::Body, codegen::Service as _, service::Routes};
use v1::reply::Result as Answer;

/// Bytes that a client can send before they are read: on one stream, and on a whole connection.
const WINDOW_BYTES: (u32, u32) = (1 << 20, 8 << 20);
/// Most calls on a connection that its client gives up before the node has looked at them. With one more, the node closes
/// the connection, and all other calls on it fail.
///
/// Normally the node looks at a call when it arrives. After it stood still, it finds all calls of that time at once, and
/// their deadlines have passed. So this is a pause of 16 s for a client with 1,000 calls a second. Each of them takes about
/// 1 KiB until then. The default of the library, 20, is for servers that limit how many calls a client has open, which a
/// client could exceed with calls that it gives up at once. This node has no such limit.
const GIVEN_UP_MAX: usize = 16_384;
/// How long a connection lasts after the node has told its client to leave. Some answers are streams that would never
/// end.
const LAST_ANSWERS_MAX: Duration = Duration::from_secs(1);
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
/// Length of the head of each gRPC message: one byte that says whether the message is compressed, and four with its
/// length.
const HEAD_BYTES: usize = 5;

/// Accepts connections until the node stops. Each connection is served by a task of its own, which ends with the
/// connection, even if that is later.
pub(crate) async fn serve(
    connections: impl stream::Stream<Item = io::Result<Connection<TcpStream>>>,
    kv: KvService,
    routes: Routes,
) {
    let mut http = http2::Builder::new(TokioExecutor::new());
    http.timer(TokioTimer::new())
        .keep_alive_interval(KEEPALIVE_EVERY)
        .max_frame_size(HTTP2_FRAME_BYTES)
        .initial_stream_window_size(WINDOW_BYTES.0)
        .initial_connection_window_size(WINDOW_BYTES.1)
        .max_concurrent_streams(None)
        .max_pending_accept_reset_streams(GIVEN_UP_MAX)
        // Counts the pieces of messages that came after the node had refused the call, over the life of the connection.
        .max_local_error_reset_streams(GIVEN_UP_MAX)
        .auto_date_header(false);
    let lifecycle = kv.0.lifecycle.clone();
    let mut connections = pin!(connections.take_until(Box::pin(lifecycle.reached(Stage::Closing))));
    while let Some(connection) = connections.next().await {
        // An error means that the client has left already.
        let Ok(connection) = connection else { continue };
        env::spawn(serve_connection(connection, http.clone(), kv.clone(), routes.clone()));
    }
}

/// Serves one connection until the client leaves. If the node stops first, until the last answer is sent.
async fn serve_connection(
    connection: Connection<TcpStream>,
    http: http2::Builder<TokioExecutor>,
    kv: KvService,
    routes: Routes,
) {
    let lifecycle = kv.0.lifecycle.clone();
    let open = lifecycle.open();
    let mut closing = pin!(lifecycle.reached(Stage::Closing));
    let (from, newcomer) = (connection.peer(), kv.0.newcomers.admit());
    let opened = tokio::select! {
        biased;
        opened = Box::pin(connection.open(&kv.0.security, Arc::clone(&newcomer))) => opened,
        _ = newcomer.expired() => None,
        () = &mut closing => None,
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
            (connection, Origin { caller, from, newcomer: Arc::clone(&newcomer) })
        }
    };
    if origin.caller == Caller::Node {
        newcomer.recognize();
    }
    let security = Arc::clone(&kv.0.security);
    let is_plain = origin.caller == Caller::Plain;
    let _counted = is_plain.then(|| security.count_plain_client(from.map(|from| from.ip().to_canonical())));
    let origin = Arc::new(origin);
    let service = service_fn(move |request: Request<Incoming>| {
        let client = Span::of_client(|name| request.headers().get(name)?.to_str().ok());
        client.run(answer(kv.clone(), routes.clone(), Arc::clone(&origin), request))
    });
    let mut served = pin!(http.serve_connection(TokioIo::new(connection), service));
    let report = |ended: hyper::Result<()>| {
        if let Err(error) = ended {
            tracing::debug!(%error, "a connection ended");
        }
    };
    let patience = tokio::select! {
        biased;
        ended = &mut served => return report(ended),
        () = closing => Duration::MAX,
        () = security.tls_required(), if is_plain => LAST_ANSWERS_MAX,
        expired = newcomer.expired() => match expired {
            Expired::Late => LAST_ANSWERS_MAX,
            // Its place is needed now.
            Expired::Displaced => return,
        },
    };
    served.as_mut().graceful_shutdown();
    if let Ok(ended) = timeout(patience, served).await {
        report(ended);
    }
}

async fn answer(
    kv: KvService,
    routes: Routes,
    origin: Arc<Origin>,
    request: Request<Incoming>,
) -> Result<Response<Reply>, Infallible> {
    let (mut head, mut body) = request.into_parts();
    if kv.0.lifecycle.is(Stage::Starting) {
        Box::pin(kv.0.lifecycle.started(head.uri.path())).await;
    }
    if let Some(unknown) = needs::unknown_method(&head) {
        return Ok(unknown.into_http());
    }
    let sender = match kv.0.admit_call(&origin, &head) {
        Ok(sender) => sender,
        Err(error) => return Ok(kv::refused(head.uri.path(), error).into_http()),
    };
    let mut read = None;
    if let Some(method) = kv::direct_method(head.uri.path())
        && !head.headers.contains_key("grpc-encoding")
    {
        read = next_data(&mut body).await;
        if let Some(Ok(asked)) = read.as_ref().and_then(whole_message).map(method) {
            while next_data(&mut body).await.is_some() {}
            let deadline = kv.deadline(&head.headers);
            let mut op = match asked {
                Direct::One(op) => op,
                Direct::Pages { scan, all } => {
                    let pages = Box::pin(kv.pages(sender, deadline, scan, all)).await;
                    return Ok(pages.map(|pages| Reply::Routed(pages, None)));
                }
            };
            let answer = Box::pin(kv.answer(&sender, deadline, &mut op)).await;
            return Ok(answer.map_or_else(Status::into_http, |answer| encoded(&kv, &answer)));
        }
    }
    let turn = origin.newcomer.begin_call().await;
    head.extensions.insert(sender);
    let uri = head.uri.clone();
    let request = Request::from_parts(head, Body::new(PartlyRead { read, rest: body }));
    let answer = Box::pin(routed(routes, request)).await;
    Ok(kv.0.lifecycle.end_when_closing(uri.path(), answer).map(|body| Reply::Routed(body, turn)))
}

/// Calls tonic, limited by the caller's timeout.
async fn routed(mut routes: Routes, request: Request<Body>) -> Response<Body> {
    let (patience, path) = (kv::grpc_timeout(request.headers()), request.uri().path().to_owned());
    let answer = async { routes.call(request).await.unwrap_or_else(|never| match never {}) };
    let answer = match patience {
        None => answer.await,
        Some(patience) => match timeout(patience, answer).await {
            Ok(answer) => answer,
            Err(_late) => kv::deadline_passed(&path).into_http(),
        },
    };
    let refused = Status::from_header_map(answer.headers()).and_then(|status| kv::unreadable(&path, &status));
    refused.map_or(answer, Status::into_http)
}

/// The next piece of a body. `None`: the body has ended, or the caller has left.
async fn next_data(body: &mut Incoming) -> Option<Bytes> {
    loop {
        if body.is_end_stream() {
            return None;
        }
        let frame = std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await?.ok()?;
        if let Ok(data) = frame.into_data() {
            return Some(data);
        }
    }
}

/// The message in a piece of a body, if the piece holds exactly one message that is not compressed.
fn whole_message(piece: &Bytes) -> Option<Bytes> {
    let mut head = piece.get(..HEAD_BYTES)?;
    let (compressed, length) = (head.get_u8(), head.get_u32() as usize);
    (compressed == 0 && piece.len() == HEAD_BYTES + length).then(|| piece.slice(HEAD_BYTES..))
}

/// The response with the message of one answer.
fn encoded(kv: &KvService, answer: &Answer) -> Response<Reply> {
    let message = match answer {
        Answer::Get(reply) => message(reply),
        Answer::Write(reply) => message(reply),
        Answer::BatchGet(reply) => message(reply),
        Answer::Batch(reply) => message(reply),
        _ => return kv::unexpected().into_http(),
    };
    let mut response = Response::new(Reply::Message(kv.count_bytes(message)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

fn message(reply: &impl Message) -> Bytes {
    let length = reply.encoded_len();
    let mut message = BytesMut::with_capacity(HEAD_BYTES + length);
    message.put_u8(0);
    message.put_u32(length as u32);
    reply.encode(&mut message).expect("there is room for it");
    message.freeze()
}

/// The body of a response.
#[derive(Default)]
enum Reply {
    /// One message. The trailers follow.
    Message(Bytes),
    /// The trailers, with the status OK.
    Trailers,
    #[default]
    End,
    /// A body that tonic or a scan has made. The call of a stranger is counted until the body has ended.
    Routed(Body, #[expect(dead_code, reason = "the call is counted while it exists")] Option<OwnedSemaphorePermit>),
}

impl hyper::body::Body for Reply {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let (frame, then) = match &mut *self {
            Self::Message(message) => (Frame::data(std::mem::take(message)), Self::Trailers),
            Self::Trailers => {
                let mut trailers = HeaderMap::with_capacity(1);
                trailers.insert(GRPC_STATUS, HeaderValue::from_static("0"));
                (Frame::trailers(trailers), Self::End)
            }
            Self::End => return Poll::Ready(None),
            Self::Routed(body, _) => return Pin::new(body).poll_frame(cx),
        };
        *self = then;
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Message(_) | Self::Trailers => false,
            Self::End => true,
            Self::Routed(body, _) => body.is_end_stream(),
        }
    }
}

/// The body of a request whose first piece has been read already.
struct PartlyRead {
    read: Option<Bytes>,
    rest: Incoming,
}

impl hyper::body::Body for PartlyRead {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        match self.read.take() {
            Some(read) => Poll::Ready(Some(Ok(Frame::data(read)))),
            None => Pin::new(&mut self.rest).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.read.is_none() && self.rest.is_end_stream()
    }
}
