//! New connections: what they speak, and a switch that ends all of them at once.
//!
//! Clients and nodes use one port. The first byte of a connection tells what it speaks:
//!
//! | first byte | the connection speaks | in a cluster that requires TLS |
//! |---|---|---|
//! | `m` | plain frames of another node | refused |
//! | 0x16 | TLS; its handshake says whether frames or gRPC follow | accepted |
//! | `P`, and any other | plain HTTP/2 with gRPC | refused |
//!
//! Tests and `meridian dev --demo` kill nodes inside a process that goes on. A killed process sends nothing more on its
//! connections. So [`KillSwitch`] makes every later read and write of a connection fail, before a node that is being
//! killed can answer anything.

use super::{
    accept::Acceptor,
    authority::AuthorityFilter,
    flow::{Flow, Valve},
    newcomers::{Newcomer, Newcomers},
    rare::Rare,
    refusals, sockets,
};
use futures_util::{StreamExt as _, stream};
use meridian_base::error::{Error, ErrorKind};
use meridian_env::net;
use meridian_node::Node;
use meridian_tls::{self as tls, Protocol, Stream};
use meridian_transport::{
    coalesce::CoalescedStream,
    security::Security,
    tcp::{GREETING, refuse},
};
use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf},
    sync::watch,
    time::timeout,
};

/// How long a node waits until a client has read why it was refused.
const REFUSAL_MAX: Duration = Duration::from_secs(3);

/// Ends all connections of a node at once.
#[derive(Clone, Debug)]
pub(crate) struct KillSwitch(watch::Sender<bool>);

impl Default for KillSwitch {
    fn default() -> Self {
        Self(watch::Sender::new(false))
    }
}

impl KillSwitch {
    pub(crate) fn kill(&self) {
        self.0.send_replace(true);
    }
}

/// Accepts connections. Each of them ends when the switch is used.
pub(crate) fn incoming(
    acceptor: Acceptor,
    switch: KillSwitch,
) -> impl stream::Stream<Item = io::Result<NewConnection>> {
    let accepted = stream::unfold(acceptor, |acceptor| async move { Some((acceptor.accept().await, acceptor)) });
    accepted.map(move |(stream, guests_max)| {
        stream.set_nodelay(true)?;
        let mut killed = switch.0.subscribe();
        let killed = Rare::new(async move {
            // An error means that the switch does not exist any more, so nothing can use it.
            if killed.wait_for(|killed| *killed).await.is_err() {
                std::future::pending::<()>().await;
            }
        });
        Ok(NewConnection { stream, killed, guests_max })
    })
}

/// Who is at the other end of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Caller {
    /// Anybody, over a plain connection.
    Plain,
    /// Anybody, over an encrypted connection.
    Encrypted,
    /// A node of this cluster, or somebody who has a node certificate.
    Node,
}

/// A connection on which the client has begun to speak.
pub(crate) enum Opened {
    /// Another node sends frames.
    Frames(Stream),
    /// A client makes gRPC calls.
    Calls(Connection, Caller),
}

/// A connection before its handshake.
pub(crate) struct NewConnection {
    stream: net::Stream,
    killed: Rare<'static, ()>,
    /// If it is a guest: how many guests there may be.
    guests_max: Option<usize>,
}

/// The connection of a client. A [`KillSwitch`] can end it.
pub(crate) struct Connection {
    stream: CoalescedStream<Stream>,
    killed: Rare<'static, ()>,
    dead: bool,
    /// Limits what is read. `None`: there is no limit.
    newcomer: Option<Arc<Newcomer>>,
    valve: Valve,
    filter: Option<Box<AuthorityFilter>>,
}

impl NewConnection {
    /// Gives the connection a place among the newcomers.
    pub(crate) fn admit(&self, newcomers: &Newcomers) -> Arc<Newcomer> {
        self.guests_max.map_or_else(|| newcomers.admit(), |places| newcomers.admit_guest(places))
    }

    /// Finds out what the connection speaks, and encrypts it if the client wants that. `None`: it was refused, or the
    /// client has left.
    pub(crate) async fn open(mut self, security: &Security, newcomer: Arc<Newcomer>) -> Option<Opened> {
        let first = self.first_byte().await?;
        let from = self.peer();
        let (stream, calls) = self.unwrap_for(newcomer);
        if first != tls::FIRST_BYTE {
            let is_frames = first == GREETING[0];
            if security.requires_tls() {
                refusals::plain(from);
                refuse_plain(stream, first).await;
                return None;
            }
            let stream = Stream::Plain(stream);
            return Some(if is_frames { Opened::Frames(stream) } else { Opened::Calls(calls(stream), Caller::Plain) });
        }
        match security.accept(stream).await {
            Ok(tls::Accepted { stream, protocol: Protocol::Grpc, is_node }) => {
                let caller = if is_node { Caller::Node } else { Caller::Encrypted };
                Some(Opened::Calls(calls(stream), caller))
            }
            Ok(tls::Accepted { stream, is_node: true, .. }) => Some(Opened::Frames(stream)),
            Ok(_) => {
                refusals::handshake(from, &io::Error::other("it calls as a node, and shows no certificate"));
                None
            }
            Err(error) => {
                refusals::handshake(from, &error);
                None
            }
        }
    }

    /// As [`Self::open`], for the port of etcd's API. Also returns the certificate that the client has shown, and the
    /// host name that it has asked for.
    pub(crate) async fn open_for_etcd(
        mut self,
        security: &Security,
        newcomer: Arc<Newcomer>,
    ) -> Option<(Connection, Caller, Option<Vec<u8>>, Option<String>)> {
        let first = self.first_byte().await?;
        let from = self.peer();
        let (stream, calls) = self.unwrap_for(newcomer);
        let (stream, caller, certificate, host) = if first == tls::FIRST_BYTE {
            let Some(certificates) = security.certificates() else {
                refusals::no_certificate(from);
                return None;
            };
            let accepted = certificates.accept_etcd(stream).await;
            let tls::EtcdAccepted { stream, certificate, is_node, host } =
                accepted.inspect_err(|error| refusals::handshake(from, error)).ok()?;
            (stream, if is_node { Caller::Node } else { Caller::Encrypted }, certificate, host)
        } else if security.requires_tls() {
            refusals::plain(from);
            // HTTP/2 begins with "PRI", and a request with JSON with "POST".
            let mut two = [0; 2];
            let is_http2 = stream.peek(&mut two).await.is_ok() && two == *b"PR";
            let answer = if is_http2 {
                goaway(tls::NEEDS_TLS)
            } else {
                bad_request(&format!("This port {}.\n", tls::NEEDS_TLS))
            };
            refuse_with(stream, &answer).await;
            return None;
        } else {
            (Stream::Plain(stream), Caller::Plain, None, None)
        };
        Some((calls(stream), caller, certificate, host))
    }

    /// The socket, and a function that makes it a client's connection again after the handshake.
    fn unwrap_for(self, newcomer: Arc<Newcomer>) -> (net::Stream, impl FnOnce(Stream) -> Connection) {
        let Self { stream, killed, .. } = self;
        let valve = Valve::of(&newcomer);
        let newcomer = Some(newcomer);
        let wrap = move |stream: Stream| {
            sockets::prepare_for_client(stream.socket());
            let stream = CoalescedStream::new(stream);
            Connection { stream, killed, dead: false, newcomer, valve, filter: Some(Box::default()) }
        };
        (stream, wrap)
    }

    /// The address of the other end.
    pub(crate) fn peer(&self) -> Option<SocketAddr> {
        self.stream.peer_addr().ok()
    }

    /// The first byte that the client sends. It is not consumed. `None`: the connection ended.
    async fn first_byte(&mut self) -> Option<u8> {
        let mut byte = [0];
        let peeked = self.stream.peek(&mut byte).await;
        peeked.is_ok_and(|count| count > 0).then_some(byte[0])
    }
}

impl Connection {
    /// The memory that it holds. `node` is `None` until the process has joined a cluster.
    pub(crate) fn flow(&self, node: Option<Arc<Node>>) -> Arc<Flow> {
        self.valve.flow(node)
    }

    /// The certificate that the client has shown, in DER.
    pub(crate) fn certificate(&self) -> Option<&[u8]> {
        self.stream.get_ref().peer_certificate()
    }

    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if !self.dead && Pin::new(&mut self.killed).poll(cx).is_ready() {
            self.dead = true;
        }
        if self.dead { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(()) }
    }
}

impl Drop for Connection {
    /// After a normal close, the kernel would keep the unsent bytes of a frozen client for minutes.
    fn drop(&mut self) {
        if self.valve.is_stalled()
            && let net::Stream::Tcp(socket) = self.stream.get_ref().socket()
        {
            let _only_saves_memory = socket2::SockRef::from(socket).set_linger(Some(Duration::ZERO));
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check(cx)?;
        let this = &mut *self;
        if let Some(bytes) = this.valve.socket_bytes()
            && let net::Stream::Tcp(socket) = this.stream.get_ref().socket()
        {
            let socket = socket2::SockRef::from(socket);
            // Without the option, the buffer keeps its size.
            if let Ok(granted) = socket.set_recv_buffer_size(bytes).and_then(|()| socket.recv_buffer_size()) {
                this.valve.note_socket_bytes(granted);
            }
        }

        // Bytes count at the socket, because the filter drops some.
        let Self { stream, newcomer, valve, filter, .. } = this;
        let mut read_socket = |piece: &mut ReadBuf<'_>| {
            let is_unknown = newcomer.as_ref().is_some_and(|newcomer| newcomer.poll_may_read(cx).is_pending());
            if is_unknown || valve.poll_may_read(cx).is_pending() {
                stream.nothing_to_read(cx)?;
                return Poll::Pending;
            }

            let before = piece.filled().len();
            let read = Pin::new(&mut *stream).poll_read(cx, piece);
            let bytes = piece.filled().len() - before;
            valve.count_read(bytes);
            newcomer.iter().for_each(|newcomer| newcomer.count_read(bytes));
            newcomer.take_if(|newcomer| newcomer.is_recognized());
            read
        };

        let Some(active) = filter else { return read_socket(buf) };
        let read = active.poll_read(buf, read_socket);
        filter.take_if(|filter| filter.is_done());
        read
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check(cx)?;
        Pin::new(&mut self.stream).poll_write(cx, bytes).map_ok(|bytes| self.valve.count_written(bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(cx)?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check(cx)?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs).map_ok(|bytes| self.valve.count_written(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

/// Tells a client or a node that this cluster accepts only encrypted connections, and closes the connection. Nothing
/// that comes on it is looked at but the `first` byte.
async fn refuse_plain(stream: net::Stream, first: u8) {
    if first == GREETING[0] {
        let error = Error::new(ErrorKind::Unauthenticated, format!("this cluster {}", tls::NEEDS_TLS));
        return refuse(stream, &error).await;
    }
    // HTTP/2 begins with "PRI". A browser begins with "GET".
    let console = "The web console is on the port that the setting `http` names: use https:// there.";
    let for_browser = || bad_request(&format!("This port is for gRPC, and {}. {console}\n", tls::NEEDS_TLS));
    refuse_with(stream, &if first == b'P' { goaway(tls::NEEDS_TLS) } else { for_browser() }).await;
}

/// Sends an answer, and closes the connection.
async fn refuse_with(mut stream: net::Stream, answer: &[u8]) {
    let told = async {
        stream.write_all(answer).await?;
        stream.shutdown().await?;
        // If a socket is closed before it was read to the end, the operating system drops what was written to it.
        while stream.read(&mut [0; 1 << 10]).await? > 0 {}
        io::Result::Ok(())
    };
    let _in_vain = timeout(REFUSAL_MAX, told).await;
}

/// The answer to a browser or another program that speaks HTTP/1.
fn bad_request(reason: &str) -> Vec<u8> {
    let head = format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
        reason.len()
    );
    (head + reason).into()
}

/// An HTTP/2 frame that ends a connection, with a reason (RFC 9113, 6.8). A server normally sends its settings first. This
/// one does not, because gRPC libraries would then count the connection as good, and connect again without a pause.
fn goaway(reason: &str) -> Vec<u8> {
    /// The last stream that was looked at, and the error `INADEQUATE_SECURITY`.
    const NONE_INSECURE: [u8; 8] = [0, 0, 0, 0, 0, 0, 0, 0xc];
    let length = (NONE_INSECURE.len() + reason.len()) as u32;
    let head = [&length.to_be_bytes()[1..], &[7, 0, 0, 0, 0, 0]].concat();
    [head.as_slice(), &NONE_INSECURE, reason.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    #[tokio::test]
    async fn looking_at_the_first_byte_does_not_consume_it() {
        let listener = net::Listener::on_loopback().unwrap();
        let address = listener.local_addr().unwrap();
        let mut connections = Box::pin(incoming(Acceptor::new(listener), KillSwitch::default()));
        for speaks in ["PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "meridian"] {
            let mut client = net::Stream::connect(address).await.unwrap();
            client.write_all(speaks.as_bytes()).await.unwrap();
            let connection = connections.next().await.unwrap().unwrap();
            let mut got = vec![0; speaks.len()];
            match connection.open(&Security::default(), Newcomers::default().admit()).await {
                Some(Opened::Calls(mut connection, Caller::Plain)) => connection.read_exact(&mut got).await.unwrap(),
                Some(Opened::Frames(mut stream)) => stream.read_exact(&mut got).await.unwrap(),
                _ => panic!("{speaks} is refused"),
            };
            assert_eq!(got, speaks.as_bytes());
        }
    }

    #[tokio::test]
    async fn of_a_stranger_only_the_first_bytes_are_read() {
        let listener = net::Listener::on_loopback().unwrap();
        let mut client = net::Stream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut connections = Box::pin(incoming(Acceptor::new(listener), KillSwitch::default()));
        let sent: Vec<u8> = (0..100_000_u32).map(|n| b'P'.wrapping_add((n / 7) as u8)).collect();
        let sending = sent.clone();
        let sending = meridian_env::spawn(async move { client.write_all(&sending).await.map(|()| client) });
        let newcomer = Newcomers::default().admit();
        let connection = connections.next().await.unwrap().unwrap();
        let opened = connection.open(&Security::default(), Arc::clone(&newcomer)).await;
        let Some(Opened::Calls(mut connection, _)) = opened else { panic!("it is refused") };
        let mut got = vec![0; 32 << 10];
        connection.read_exact(&mut got).await.unwrap();
        assert!(connection.read(&mut [0]).now_or_never().is_none());
        newcomer.recognize();
        let mut rest = vec![0; sent.len() - got.len()];
        connection.read_exact(&mut rest).await.unwrap();
        assert!([got, rest].concat() == sent && sending.await.unwrap().is_ok());
    }

    #[tokio::test]
    async fn in_a_cluster_that_requires_tls_plain_clients_learn_why_they_are_refused() {
        let listener = net::Listener::on_loopback().unwrap();
        let address = listener.local_addr().unwrap();
        let mut connections = Box::pin(incoming(Acceptor::new(listener), KillSwitch::default()));
        for speaks in ["PRI * HTTP/2.0", "meridian", "GET / HTTP/1.1"] {
            let mut client = net::Stream::connect(address).await.unwrap();
            client.write_all(speaks.as_bytes()).await.unwrap();
            let connection = connections.next().await.unwrap().unwrap();
            let mut told = Vec::new();
            let security = Security::new(None, true);
            let (opened, read) = tokio::join!(connection.open(&security, Newcomers::default().admit()), async {
                client.shutdown().await.unwrap();
                client.read_to_end(&mut told).await
            });
            assert!(opened.is_none() && read.is_ok(), "{speaks}: {read:?}");
            let told = String::from_utf8_lossy(&told);
            assert!(told.contains(tls::NEEDS_TLS), "{speaks}: {told}");
            assert_eq!(told.starts_with("HTTP/1.1 400 "), speaks.starts_with("GET"), "{told}");
        }
    }
}
