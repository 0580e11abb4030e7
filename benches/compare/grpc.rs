//! Plain gRPC calls over `h2`, for all systems that have gRPC.
//!
//! tonic and hyper pass each request through three tasks and a dozen layers. On a machine that clients and servers
//! share, that was a third of the cost of a call. Here a call is an HTTP/2 stream with one message each way and nothing
//! else, so that the benchmark measures the systems and not their client.
//!
//! If a connection has ended, the next call opens a new one. No call is repeated.

use anyhow::{Context as _, bail};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::{
    RecvStream,
    client::{Builder, SendRequest},
};
use meridian::{
    env,
    tls::{Certificates, Protocol, Stream},
    transport::coalesce::CoalescedStream,
};
use prost::Message;
use std::sync::Arc;
use tokio::sync::Mutex;
use tonic::codegen::http::{
    HeaderMap, HeaderValue, Method, Request, Version,
    header::{CONTENT_TYPE, TE, USER_AGENT},
    uri::{Authority, PathAndQuery, Scheme, Uri},
};

/// Flow control windows of a stream and of a connection in bytes: the defaults of hyper's client.
const WINDOW_BYTES: (u32, u32) = (2 << 20, 5 << 20);
/// Bytes before each message: a flag and its length.
const HEAD_BYTES: usize = 5;

/// A connection to one node. Its clones share it.
#[derive(Clone)]
pub(crate) struct Channel {
    authority: Authority,
    /// Encrypts the connection.
    pub(crate) tls: Option<Arc<Certificates>>,
    shared: Arc<Mutex<Option<SendRequest<Bytes>>>>,
    own: Option<SendRequest<Bytes>>,
}

impl Channel {
    /// A channel to `host:port`. The first call connects.
    pub(crate) fn new(address: &str) -> anyhow::Result<Self> {
        Ok(Self { authority: address.parse()?, tls: None, shared: Arc::default(), own: None })
    }

    /// Sends a request and returns the answer, which must be one message.
    pub(crate) async fn call<R: Message + Default>(
        &mut self,
        path: &'static str,
        request: &impl Message,
    ) -> anyhow::Result<R> {
        let mut answer = self.open(path, request).await?;
        let message = answer.next().await?.context("an answer without a message")?;
        match answer.next::<R>().await? {
            None => Ok(message),
            Some(_) => bail!("an answer of more than one message"),
        }
    }

    /// Sends a request whose answer may have any number of messages.
    pub(crate) async fn open(&mut self, path: &'static str, message: &impl Message) -> anyhow::Result<Answer> {
        let ready = self.ready().await?;
        let sender = self.own.insert(ready);
        let mut request = Request::new(());
        *request.method_mut() = Method::POST;
        *request.version_mut() = Version::HTTP_2;
        let uri = Uri::builder().scheme(Scheme::HTTP).authority(self.authority.clone());
        *request.uri_mut() = uri.path_and_query(PathAndQuery::from_static(path)).build()?;
        let headers = request.headers_mut();
        headers.insert(TE, HeaderValue::from_static("trailers"));
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(USER_AGENT, HeaderValue::from_static("grpc-rust-compare"));
        let length = message.encoded_len();
        let mut body = BytesMut::with_capacity(HEAD_BYTES + length);
        body.put_u8(0);
        body.put_u32(length as u32);
        message.encode(&mut body)?;
        let (response, mut stream) = sender.send_request(request, false)?;
        stream.send_data(body.freeze(), true)?;
        let response = response.await?;
        // An error without a message comes in the headers.
        check(response.headers())?;
        Ok(Answer { body: response.into_body(), read: BytesMut::new() })
    }

    /// The connection, once it accepts another request.
    async fn ready(&mut self) -> anyhow::Result<SendRequest<Bytes>> {
        if let Some(own) = self.own.take()
            && let Ok(ready) = own.ready().await
        {
            return Ok(ready);
        }
        Box::pin(self.connect()).await
    }

    /// The shared connection, which is opened if there is none. Boxed by the caller: it is rare, and its state would
    /// make the future of every call larger.
    async fn connect(&self) -> anyhow::Result<SendRequest<Bytes>> {
        let mut shared = self.shared.lock().await;
        if let Some(open) = shared.clone()
            && let Ok(ready) = open.ready().await
        {
            return Ok(ready);
        }
        let stream = env::net::Stream::connect(self.authority.as_str()).await?;
        stream.set_nodelay(true)?;
        let stream = match &self.tls {
            Some(certificates) => certificates.connect(stream, self.authority.as_str(), Protocol::Grpc).await?,
            None => Stream::Plain(stream),
        };
        let mut builder = Builder::new();
        builder.initial_window_size(WINDOW_BYTES.0).initial_connection_window_size(WINDOW_BYTES.1).enable_push(false);
        let (sender, connection) = builder.handshake(CoalescedStream::new(stream)).await?;
        env::spawn(async move {
            // Calls that wait for answers get the error too.
            let _ended = connection.await;
        });
        *shared = Some(sender.clone());
        Ok(sender.ready().await?)
    }
}

/// The answer to one call.
pub(crate) struct Answer {
    body: RecvStream,
    read: BytesMut,
}

impl Answer {
    /// The next message; `None` after the last one. Fails if the call ended with an error.
    pub(crate) async fn next<R: Message + Default>(&mut self) -> anyhow::Result<Option<R>> {
        loop {
            if let Some(message) = take_message(&mut self.read) {
                return Ok(Some(R::decode(message)?));
            }
            let Some(more) = self.body.data().await else { break };
            let more = more?;
            self.body.flow_control().release_capacity(more.len())?;
            self.read.extend_from_slice(&more);
        }
        if let Some(trailers) = self.body.trailers().await? {
            check(&trailers)?;
        }
        Ok(None)
    }
}

/// Removes the first message from the received bytes, if it is complete.
fn take_message(read: &mut BytesMut) -> Option<Bytes> {
    let end = HEAD_BYTES + read.get(1..HEAD_BYTES)?.get_u32() as usize;
    if read.len() < end {
        read.reserve(end - read.len());
        return None;
    }
    Some(read.split_to(end).freeze().slice(HEAD_BYTES..))
}

/// Fails if headers or trailers name an error.
fn check(headers: &HeaderMap) -> anyhow::Result<()> {
    match headers.get("grpc-status") {
        Some(status) if status != "0" => {
            bail!("gRPC status {status:?}: {:?}", headers.get("grpc-message"))
        }
        _ => Ok(()),
    }
}
