//! A call of the JSON API over a WebSocket: each message is a request, and each reply is a message. The socket closes with the call.

mod fragments;

use super::{credentials, json, rights::Client};
use crate::{
    Process,
    port::{counted_body::CountedBody, flow::Flow, response::ResponseBody},
};
use bytes::{Buf as _, Bytes};
use fragments::Fragmented;
use futures_util::{
    SinkExt as _, StreamExt as _,
    stream::{self, SplitSink, SplitStream},
};
use http::{HeaderValue, Request, Response, header};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::{
    body::{Body as _, Incoming},
    upgrade::Upgraded,
};
use hyper_util::rt::TokioIo;
use meridian_etcd::Method;
use std::{convert::Infallible, future::poll_fn, io, pin::pin, sync::Arc, task::Poll, time::Duration};
use tokio::{io::AsyncWriteExt as _, sync::mpsc, time::timeout};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Error, Message,
        handshake::server::create_response_with_body,
        protocol::{
            CloseFrame, Role, WebSocketConfig,
            frame::{
                Frame,
                coding::{CloseCode, Data, OpCode},
            },
        },
    },
};
use tonic::body::Body;

/// A longer reply is sent in fragments, because the library copies each frame.
const FRAGMENT_BYTES: usize = 64 << 10;
/// The library's default is 128 KiB for each connection.
const BUFFER_BYTES: usize = 4 << 10;
/// How long the client has to confirm the close.
const CLOSE_MAX: Duration = Duration::from_secs(1);

type Socket = WebSocketStream<Fragmented<TokioIo<Upgraded>>>;

/// The response that opens a WebSocket, if the request asks for one. Web pages get none, as they get no other call.
pub(super) fn accept(request: &mut Request<Incoming>) -> Option<Response<ResponseBody>> {
    let is_asked = request.version() == http::Version::HTTP_11 && request.headers().contains_key(header::UPGRADE);
    if !is_asked || request.headers().contains_key(header::ORIGIN) {
        return None;
    }

    json::method_at(request.uri().path())?;
    let mut response = create_response_with_body(request, ResponseBody::default).ok()?;
    if credentials::add_of_websocket(request.headers_mut()) {
        response.headers_mut().insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(credentials::BEARER));
    }
    Some(response)
}

/// Runs the call of a request that was accepted.
pub(super) async fn serve(process: Arc<Process>, client: Arc<Client>, mut request: Request<()>) -> Result<(), Error> {
    let bytes_max = json::text_bytes_max(&process);
    let config = WebSocketConfig::default()
        .read_buffer_size(BUFFER_BYTES)
        .write_buffer_size(BUFFER_BYTES)
        .max_write_buffer_size(4 * FRAGMENT_BYTES)
        .max_frame_size(Some(bytes_max))
        .max_message_size(Some(bytes_max));
    let upgraded = hyper::upgrade::on(&mut request).await.map_err(io::Error::other)?;
    let stream = Fragmented::new(TokioIo::new(upgraded), bytes_max);
    let mut socket = Socket::from_raw_socket(stream, Role::Server, Some(config)).await;

    let ended = call(process, client, request, &mut socket, bytes_max).await;
    let _client_is_gone = timeout(CLOSE_MAX, close(&mut socket, ended.as_ref().err())).await;
    ended
}

/// Ends the connection as RFC 6455 asks: with a close frame that says why, and without a reset that could overtake it.
async fn close(socket: &mut Socket, fault: Option<&Error>) -> io::Result<()> {
    let why = match fault {
        Some(Error::Capacity(_)) => Some((CloseCode::Size, "the message is too large")),
        Some(Error::Utf8(_)) => Some((CloseCode::Invalid, "the text is not UTF-8")),
        Some(Error::Protocol(_)) => Some((CloseCode::Protocol, "the frame is not valid")),
        Some(_) => Some((CloseCode::Error, "the call has failed")),
        None => None,
    };
    if let Some((code, reason)) = why {
        let _is_closed_already = Socket::close(socket, Some(CloseFrame { code, reason: reason.into() })).await;
    }

    // The library answers the client's close frame, but does not flush that.
    let stream = socket.get_mut().inner();
    stream.shutdown().await?;
    tokio::io::copy(stream, &mut tokio::io::sink()).await.map(drop)
}

/// Passes messages in both directions until one side closes the socket.
async fn call(
    process: Arc<Process>,
    client: Arc<Client>,
    mut request: Request<()>,
    socket: &mut Socket,
    bytes_max: usize,
) -> Result<(), Error> {
    let (sink, source) = socket.split();
    let (requests, mut received) = mpsc::channel(1);
    let has_many = json::method_at(request.uri().path()).is_some_and(Method::has_many_requests);
    let texts = stream::poll_fn(move |context| received.poll_recv(context)).take(if has_many { usize::MAX } else { 1 });
    let body = StreamBody::new(texts.map(|text| Ok::<_, Infallible>(http_body::Frame::data(text))));
    *request.method_mut() = http::Method::POST;

    let flow = Arc::clone(&client.origin.flow);
    let answering = async {
        let response = Box::pin(json::answer(process, client, request.map(|()| Body::new(body)))).await;
        send(sink, CountedBody::new(response.into_body(), Arc::clone(&flow))).await
    };
    let mut receiving = pin!(receive(source, requests, &flow, bytes_max));
    tokio::select! {
        biased;
        answered = answering => answered?,
        ended = &mut receiving => return ended,
    }
    timeout(CLOSE_MAX, receiving).await.unwrap_or(Ok(()))
}

/// Passes the requests on until the client closes the socket. The library answers pings meanwhile.
async fn receive(
    mut source: SplitStream<&mut Socket>,
    requests: mpsc::Sender<Bytes>,
    flow: &Flow,
    bytes_max: usize,
) -> Result<(), Error> {
    let mut arriving = None;
    let mut begun_at = flow.read_bytes();
    let mut noted = 0;
    loop {
        // The library does not tell how long a message will be.
        let next = poll_fn(|context| {
            let polled = source.poll_next_unpin(context);
            let arrived = flow.read_bytes() - begun_at;
            if polled.is_pending() && arrived != std::mem::replace(&mut noted, arrived) {
                flow.follow_unknown(&mut arriving, arrived, bytes_max).map_err(io::Error::other)?;
            }
            Poll::map(polled, Option::transpose)
        });
        let Some(message) = next.await? else { return Ok(()) };

        if message.is_text() || message.is_binary() {
            let _memory = arriving.take();
            begun_at = flow.read_bytes();
            let _call_takes_no_more = requests.send(message.into_data()).await;
        } else {
            // A control frame has a head of 6 bytes, and can come between the fragments of a message.
            begun_at = (begun_at + 6 + message.len()).min(flow.read_bytes());
        }
    }
}

/// Sends each line of a body as a message. A line ends only where a frame of the body does.
async fn send(mut sink: SplitSink<&mut Socket, Message>, mut body: CountedBody) -> Result<(), Error> {
    let mut kind = Data::Text;
    while let Some(frame) = body.frame().await {
        let Ok(mut text) = frame.map_err(io::Error::other)?.into_data() else { continue };
        while text.has_remaining() {
            let length = text.remaining().min(FRAGMENT_BYTES);
            let fragment = &text.chunk()[..length];
            let line = fragment.strip_suffix(b"\n");
            let is_final = line.is_some() || length == text.remaining() && body.is_end_stream();

            let payload = Bytes::copy_from_slice(line.unwrap_or(fragment));
            sink.send(Message::Frame(Frame::message(payload, OpCode::Data(kind), is_final))).await?;
            kind = if is_final { Data::Text } else { Data::Continue };
            text.advance(length);
        }
    }

    if kind == Data::Continue {
        sink.send(Message::Frame(Frame::message(Bytes::new(), OpCode::Data(kind), true))).await?;
    }
    sink.close().await
}
