//! Makes gRPC connections to nodes, and finds out whether a node answers on them.
//!
//! A frozen process accepts connections like any other, because the kernel does that for it. So a connection counts
//! only once the node has answered a request on it.

pub(crate) mod attempts;
pub(crate) mod cluster_id;
mod watchdog;

pub use attempts::ConnectLimit;

use super::user_token::{self, Token, TokenSource};
use futures_util::future::BoxFuture;
use http::{HeaderName, HeaderValue, header::AUTHORIZATION};
use hyper_util::rt::TokioIo;
use meridian_base::{
    error::{Error, ErrorKind},
    key::NodeId,
};
use meridian_env::{names::Resolver, net};
use meridian_proto::{
    error_of,
    stream::{CLUSTER_HEADER, NODE_HEADER, PASS_TO_HEADER, other_cluster},
};
use meridian_tls::{self as tls, Certificates, Protocol, Stream};
use std::{
    collections::BTreeSet,
    io,
    pin::pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::{Instant, timeout},
};
use tonic::metadata::MetadataMap;
use tonic::{
    body::Body,
    codegen::Service,
    transport::{self, Endpoint},
};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use watchdog::{Keepalive, Watchdog};

/// How long a node may take to say that it refuses plain connections, and how much it may say.
const REFUSAL_MAX: Duration = Duration::from_secs(1);
const REFUSAL_BYTES_MAX: u64 = 1 << 10;
/// Longest text that is taken for the id of a cluster. Nodes make ids of 36 bytes.
const CLUSTER_ID_BYTES_MAX: usize = 128;

/// A connection for gRPC calls. All clients of the API in this crate use this type.
#[derive(Clone, Debug)]
pub struct Channel {
    inner: transport::Channel,
    /// What is added to each call: the token, the id of the cluster, and the node of [`Target::passing_to`].
    headers: Arc<[(HeaderName, HeaderValue)]>,
    round_trip: Duration,
}

impl Channel {
    /// The cluster that the calls name. `None`: the client did not know it when it connected.
    pub(crate) fn cluster_id(&self) -> Option<&str> {
        self.headers.iter().find(|(name, _)| name == CLUSTER_HEADER)?.1.to_str().ok()
    }

    /// The round trip when the connection was made.
    pub(crate) const fn round_trip(&self) -> Duration {
        self.round_trip
    }
}

impl Service<http::Request<Body>> for Channel {
    type Response = http::Response<Body>;
    type Error = transport::Error;
    type Future = <transport::Channel as Service<http::Request<Body>>>::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Service::poll_ready(&mut self.inner, cx)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        for (name, value) in self.headers.iter() {
            request.headers_mut().insert(name.clone(), value.clone());
        }
        Service::call(&mut self.inner, request)
    }
}

const KEEPALIVE: Keepalive = Keepalive { every: Duration::from_secs(5), max: Duration::from_secs(3) };
/// For connections that [`Connector::connect_within`] makes. Calls on them can take long, and only these pings show that
/// their node is frozen.
const CALL_KEEPALIVE: Keepalive = Keepalive { every: Duration::from_secs(1), max: Duration::from_secs(2) };
/// Longest wait for the answer to a ping while other bytes move. The [`Watchdog`] ends a silent connection.
const PONG_MAX: Duration = Duration::from_secs(120);
/// Largest HTTP/2 frame that a node may send. The largest page of a scan fits into one frame, and is then read without
/// a copy.
const FRAME_BYTES_MAX: u32 = 2 << 20;
/// HTTP/2 flow control: bytes that a node may send before the client has read them.
const WINDOW_BYTES: u32 = 8 << 20;
/// Largest message that is accepted from a node.
pub const RECEIVED_BYTES_MAX: usize = 16 << 20;

/// Says that a port accepted a connection and closed it at the first request.
const NO_GRPC: &str =
    "does not speak gRPC; if this is the HTTP port of a node, take its gRPC port, which is normally 100 lower";
/// The same for a client with certificates. A node that refuses them sends an alert, but that can be lost with the connection.
const CLOSED_AFTER_HANDSHAKE: &str =
    "closed the connection after the TLS handshake: it refuses the certificate of this client, or is no gRPC port";
/// Is followed by the alert of the node.
const REFUSES_CERTIFICATE: &str = "refuses the certificate of this client";
/// A TLS alert has no room for this reason, so the client adds it.
const WILDCARD_ADVICE: &str = "this certificate matches the name of the nodes only by a wildcard: issue one with the exact name, \
     or set tls.accept_wildcards on the nodes";

/// Connects to nodes: plainly, or with TLS if there are certificates or the token names a CA.
#[derive(Clone, Debug, Default)]
pub struct Connector {
    certificates: Option<Arc<Certificates>>,
    token: Option<TokenSource>,
    /// The name in the certificates of the nodes, for tokens that name a CA.
    tls_name: String,
    /// The id of the cluster, once it is known. Clones share it.
    cluster_id: Arc<OnceLock<HeaderValue>>,
    resolver: Resolver,
    /// See [`Self::reconnecting`].
    reconnects: bool,
}

/// What one connection uses.
pub(crate) struct Credentials {
    certificates: Option<Arc<Certificates>>,
    token: Option<HeaderValue>,
}

/// A node, and how to connect to it.
#[derive(Clone, Debug)]
pub struct Target {
    endpoint: Endpoint,
    address: String,
    connector: Connector,
    /// The node that is to answer, and the header that names it.
    pass_to: Option<(&'static str, NodeId)>,
    keepalive: Keepalive,
}

impl Connector {
    /// A connector that adds the token to all calls.
    pub fn new(certificates: Option<Arc<Certificates>>, token: Option<TokenSource>, tls_name: String) -> Self {
        Self { certificates, token, tls_name, ..Self::default() }
    }

    /// Lets channels replace a lost connection by themselves. Their calls still name the cluster, but a later
    /// connection does not wait for the node to confirm it.
    #[must_use]
    pub fn reconnecting(self) -> Self {
        Self { reconnects: true, ..self }
    }

    /// From now on, connects only to the cluster with this id.
    ///
    /// # Errors
    /// `CLUSTER_MISMATCH` if the connector is bound to another one; `INVALID_FIELD` if the text is no id.
    pub(crate) fn bind_to_cluster(&self, id: &str) -> Result<(), Error> {
        let is_id = (1..=CLUSTER_ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_graphic());
        let malformed = || Error::field("cluster_id", "give the id as `meridian cluster status -o json` shows it");
        let header = HeaderValue::from_str(id).ok().filter(|_| is_id).ok_or_else(malformed)?;
        let bound = self.cluster_id.get_or_init(|| header);
        if bound == id { Ok(()) } else { Err(other_cluster(bound.to_str().unwrap_or_default())) }
    }

    /// The id that [`Self::bind_to_cluster`] has set.
    pub(crate) fn cluster_id(&self) -> Option<&str> {
        self.cluster_id.get()?.to_str().ok()
    }

    /// Reads what a new connection uses. A token in a file may have changed since the last one.
    ///
    /// # Errors
    /// `INVALID_FIELD` if the token or the name of the nodes cannot be used.
    pub(crate) fn credentials(&self) -> Result<Credentials, Error> {
        let token = self.token.as_ref().map(TokenSource::read).transpose()?;
        let certificates = match (&self.certificates, token.as_ref().and_then(|token| token.pin)) {
            (None, Some(pin)) => Certificates::of_pin(pin, &self.tls_name).map(Some),
            (certificates, _) => Ok(certificates.clone()),
        };
        let certificates = certificates.map_err(|error| Error::field("tls", error))?;
        Ok(Credentials { certificates, token: token.map(|Token { header, .. }| header) })
    }

    /// Where the token comes from, if there is one.
    pub(crate) fn token(&self) -> Option<&TokenSource> {
        self.token.as_ref()
    }

    /// Whether new connections are plain. If the token cannot be read now, the attempt to connect reports that.
    fn is_plain(&self) -> bool {
        let names_no_ca = |token: &TokenSource| token.read().is_ok_and(|token| token.pin.is_none());
        self.certificates.is_none() && self.token.as_ref().is_none_or(names_no_ca)
    }

    /// The CA of the nodes, for new tokens.
    ///
    /// # Errors
    /// `INVALID_FIELD` if the token of this connector cannot be read.
    pub fn pin(&self) -> Result<Option<tls::Pin>, Error> {
        match (&self.certificates, &self.token) {
            (Some(certificates), _) => Ok(certificates.pin()),
            (None, Some(token)) => Ok(token.read()?.pin),
            (None, None) => Ok(None),
        }
    }

    /// The node at `address`, `host:port`.
    ///
    /// # Errors
    /// `INVALID_FIELD` if the address is malformed, or if a token would be sent there on a plain connection.
    pub fn target(&self, address: &str) -> Result<Target, Error> {
        let endpoint = endpoint(address)?;
        if self.token.is_some() && self.is_plain() {
            user_token::check_plain(address)?;
        }
        Ok(Target {
            endpoint,
            address: address.to_owned(),
            connector: self.clone(),
            pass_to: None,
            keepalive: KEEPALIVE,
        })
    }

    /// Connects to a node and waits until it has answered on the connection.
    ///
    /// # Errors
    /// `UNREACHABLE` if the node refuses, `DEADLINE_EXCEEDED` if it does not answer. Both name the address and the
    /// cause.
    pub async fn connect(&self, address: &str) -> Result<Channel, Error> {
        self.connect_within(address, ConnectLimit::FIRST).await
    }

    /// The same, with another limit than the first one. Boxed: an `async fn` is compiled in each crate that awaits it.
    #[inline(never)]
    pub(super) fn connect_within<'a>(
        &'a self,
        address: &'a str,
        limit: ConnectLimit,
    ) -> BoxFuture<'a, Result<Channel, Error>> {
        Box::pin(self.open_and_check(address, limit))
    }

    async fn open_and_check(&self, address: &str, limit: ConnectLimit) -> Result<Channel, Error> {
        let target = self.target(address)?;
        let endpoint = target.endpoint.http2_keep_alive_interval(CALL_KEEPALIVE.every);
        let target = Target { endpoint, keepalive: CALL_KEEPALIVE, ..target };
        let answering = async {
            let channel = target.open(limit).await?;
            let asked = Instant::now();
            cluster_id::prove(&channel, limit).await?;
            // A lost packet or a busy machine delays single measurements.
            Ok::<_, Error>(Channel { round_trip: channel.round_trip.min(asked.elapsed()), ..channel })
        };
        let error = match answering.await {
            Err(error)
                if error.message == NO_GRPC && self.is_plain() && refuses_plain(&self.resolver, address).await =>
            {
                Error::new(ErrorKind::Unreachable, tls::NEEDS_TLS)
            }
            Err(error) if error.message == NO_GRPC && self.certificates.is_some() => {
                Error::new(ErrorKind::Unreachable, CLOSED_AFTER_HANDSHAKE)
            }
            Err(error) => error,
            answering => return answering,
        };
        let is_refused = error.message == CLOSED_AFTER_HANDSHAKE || error.message.contains(REFUSES_CERTIFICATE);
        let mut message = format!("{address}: {}", error.message);
        if is_refused && self.certificates.as_ref().is_some_and(|own| own.is_wildcard()) {
            message = format!("{message}; {WILDCARD_ADVICE}");
        }
        Err(Error { message: message.into(), ..error })
    }
}

impl Target {
    /// Lets the node at this address pass the requests of pipelines on to another node.
    pub(super) fn passing_to(self, node: NodeId) -> Self {
        Self { pass_to: Some((PASS_TO_HEADER, node)), ..self }
    }

    /// Says which node has this address in the map. If another node answers there, it passes the requests on.
    pub(super) fn meant_for(self, node: NodeId) -> Self {
        Self { pass_to: Some((NODE_HEADER, node)), ..self }
    }

    /// `host:port`.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Opens a connection, without waiting for an answer on it.
    ///
    /// A name can have several addresses, for example those of all nodes. Then this waits for an answer, and takes the
    /// first address that gives one.
    #[inline(never)]
    pub fn open(&self, limit: ConnectLimit) -> BoxFuture<'_, Result<Channel, Error>> {
        Box::pin(self.resolve_and_open(limit))
    }

    async fn resolve_and_open(&self, limit: ConnectLimit) -> Result<Channel, Error> {
        let credentials = self.connector.credentials()?;
        if credentials.token.is_some() && credentials.certificates.is_none() {
            user_token::check_plain(&self.address)?;
        }
        let resolver = &self.connector.resolver;
        let found = resolver.addresses(&self.address, limit.step()).await.map_err(|error| {
            let is_late = error.kind() == io::ErrorKind::TimedOut;
            Error::new(if is_late { ErrorKind::DeadlineExceeded } else { ErrorKind::Unreachable }, error.to_string())
        })?;
        let opened = self.open_any(found.iter().map(ToString::to_string).collect(), &credentials, limit).await;
        opened.map_err(|error| Error { message: resolver.explain(&self.address, &error.message).into(), ..error })
    }

    /// Opens a connection to one of these addresses of the node.
    async fn open_any(
        &self,
        mut addresses: Vec<String>,
        credentials: &Credentials,
        limit: ConnectLimit,
    ) -> Result<Channel, Error> {
        if addresses.len() == 1 {
            return self.open_at(addresses.remove(0), credentials, limit).await;
        }
        let open = |address| async move {
            let channel = self.open_at(address, credentials, limit).await?;
            cluster_id::prove(&channel, limit).await.map(|()| channel)
        };
        attempts::race(addresses, ConnectLimit::LONGEST, open).first().await.map_err(|errors| {
            let causes = BTreeSet::from_iter(errors.iter().map(|error| error.message.as_ref()));
            let message = Vec::from_iter(causes).join("; ").into();
            // A slow address deserves another attempt, and an answer says more than a closed port.
            let weight =
                |error: &Error| (error.kind() == ErrorKind::DeadlineExceeded, error.kind() != ErrorKind::Unreachable);
            Error { message, ..errors.into_iter().max_by_key(weight).expect("a name has an address") }
        })
    }

    /// Opens a connection to one address of the node.
    async fn open_at(&self, at: String, credentials: &Credentials, limit: ConnectLimit) -> Result<Channel, Error> {
        let measured = Arc::new(OnceLock::new());
        let cluster = self.connector.cluster_id.get().map(|id| (HeaderName::from_static(CLUSTER_HEADER), id.clone()));
        let dialer = Dialer {
            at,
            may_reconnect: cluster.is_none() || self.connector.reconnects,
            name: self.address.clone(),
            certificates: credentials.certificates.clone(),
            keepalive: self.keepalive,
            round_trip: Arc::clone(&measured),
        };
        let round_trip = || measured.get().copied().unwrap_or_default();
        let opened = self.endpoint.connect_with_connector(tower::service_fn(move |_uri| dialer.clone().connect()));
        let mut opened = pin!(async { opened.await.map_err(|error| refused(&error)) });
        let inner = match limit.run(&mut opened).await {
            // A far node has accepted the connection, and the TLS handshake goes on.
            Err(late) if late.kind() == ErrorKind::DeadlineExceeded => {
                timeout(4 * round_trip(), opened).await.unwrap_or(Err(late))?
            }
            opened => opened?,
        };
        let token = credentials.token.clone().map(|token| (AUTHORIZATION, token));
        let pass_to = self.pass_to.map(|(name, node)| (HeaderName::from_static(name), node.0.into()));
        Ok(Channel {
            inner,
            headers: token.into_iter().chain(cluster).chain(pass_to).collect(),
            round_trip: round_trip(),
        })
    }
}

/// Opens connections to one address of the node called `name`, for tonic.
#[derive(Clone)]
struct Dialer {
    at: String,
    /// Whether tonic may replace a lost connection by itself. The new one would not prove its cluster.
    may_reconnect: bool,
    name: String,
    certificates: Option<Arc<Certificates>>,
    keepalive: Keepalive,
    /// Gets the time of the first TCP handshake.
    round_trip: Arc<OnceLock<Duration>>,
}

impl Dialer {
    async fn connect(self) -> io::Result<TokioIo<Watchdog<Stream>>> {
        if !self.may_reconnect && self.round_trip.get().is_some() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        let began = Instant::now();
        let stream = net::Stream::connect(self.at).await?;
        let round_trip = *self.round_trip.get_or_init(|| began.elapsed());
        stream.set_nodelay(true)?;
        let stream = match self.certificates {
            None => Stream::Plain(stream),
            Some(certificates) => certificates.connect(stream, &self.name, Protocol::Grpc).await?,
        };
        let keepalive = Keepalive { max: self.keepalive.max + 4 * round_trip, ..self.keepalive };
        Ok(TokioIo::new(Watchdog::new(stream, keepalive)))
    }
}

/// The settings for connections to a node at `address`, `host:port`.
///
/// # Errors
/// `INVALID_FIELD` if the address is malformed.
pub(crate) fn endpoint(address: &str) -> Result<Endpoint, Error> {
    let malformed =
        || Error::field("address", format!("\"{address}\" is not an address; give host:port, such as n1:7170"));
    let has_port = address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
    if !has_port {
        return Err(malformed());
    }
    // "http://n1:7170" would be taken for the host "http".
    if address.contains('/') {
        return Err(malformed());
    }
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|_| malformed())?;
    Ok(endpoint
        .connect_timeout(ConnectLimit::LONGEST.step())
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEPALIVE.every)
        .keep_alive_timeout(PONG_MAX)
        .keep_alive_while_idle(true)
        .max_frame_size(FRAME_BYTES_MAX)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES))
}

/// Asks the node at the other end for its health. Any answer will do, even that the node has no such service.
/// Returns the headers of the answer, or the error that the node has sent.
///
/// # Errors
/// Why there was no answer.
pub(crate) async fn check(channel: &Channel, limit: ConnectLimit) -> Result<Result<MetadataMap, Error>, Error> {
    let answer = async {
        match HealthClient::new(channel.clone()).check(HealthCheckRequest::default()).await {
            // tonic makes a status with a source when the connection fails. A status from a node has none.
            Err(status) if std::error::Error::source(&status).is_some() => {
                tracing::debug!(%status, "a connection ended with its first request");
                Err(Error::new(ErrorKind::Unreachable, lost(&status)))
            }
            // The other end speaks HTTP but not gRPC. tonic made this status from its "not found".
            Err(status) if status.message().starts_with("grpc-status header missing") => {
                Err(Error::new(ErrorKind::Unreachable, NO_GRPC))
            }
            Err(status) => Ok(Err(error_of(&status))),
            Ok(answer) => Ok(Ok(answer.into_parts().0)),
        }
    };
    limit.over(channel.round_trip).run(answer).await
}

/// Whether a node refused the connection of a call because it is not encrypted.
pub fn needs_tls(status: &tonic::Status) -> bool {
    innermost(status).to_string().contains(tls::NEEDS_TLS)
}

/// Whether the node at `address` refuses plain connections. It says so as soon as a client begins to speak. If that is
/// before the client has sent its first request, the error of the request does not say why it failed.
pub async fn refuses_plain(resolver: &Resolver, address: &str) -> bool {
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    const GOAWAY: u8 = 7;
    let told = async {
        let addresses = resolver.addresses(address, REFUSAL_MAX).await?;
        let mut stream = net::Stream::connect(&*addresses).await?;
        stream.write_all(PREFACE).await?;
        // The head of a frame, with its type. Other nodes begin with their settings.
        let mut head = [0; 9];
        stream.read_exact(&mut head).await?;
        let mut reason = Vec::new();
        if head[3] == GOAWAY {
            stream.take(REFUSAL_BYTES_MAX).read_to_end(&mut reason).await?;
        }
        io::Result::Ok(String::from_utf8_lossy(&reason).contains(tls::NEEDS_TLS))
    };
    timeout(REFUSAL_MAX, told).await.is_ok_and(|told| told.unwrap_or(false))
}

/// Why a connection ended with its first request.
fn lost(status: &tonic::Status) -> String {
    if needs_tls(status) {
        return tls::NEEDS_TLS.to_owned();
    }
    let cause = innermost(status).to_string();
    // With TLS 1.3, the client learns only now that the node has refused its certificate.
    match cause.split_once("received fatal alert: ") {
        Some((_, alert)) => format!("{REFUSES_CERTIFICATE}: {alert}"),
        None => NO_GRPC.to_owned(),
    }
}

fn innermost<'a>(error: &'a (dyn std::error::Error + 'static)) -> &'a (dyn std::error::Error + 'static) {
    std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error)
}

/// Why there is no connection. The innermost cause names what happened, such as "connection refused".
pub fn refused(error: &(dyn std::error::Error + 'static)) -> Error {
    let text = innermost(error).to_string();
    // "Connection refused (os error 111)": the number says nothing new.
    let text = text.split(" (os error").next().unwrap_or_default();
    let (first, rest) = text.split_at(text.chars().next().map_or(0, char::len_utf8));
    Error::new(ErrorKind::Unreachable, first.to_lowercase() + rest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_env as env;
    use tokio::net::TcpListener;

    /// A server without any service. That is an answer, too.
    async fn answering(listener: TcpListener) {
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let routes = tonic::service::Routes::default();
        transport::Server::builder().add_routes(routes).serve_with_incoming(incoming).await.unwrap();
    }

    #[tokio::test]
    async fn a_silent_address_of_a_name_does_not_hide_the_others() {
        let [silent, refuses, answers] = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0"));
        let (silent, refuses, answers) = (silent.await.unwrap(), refuses.await.unwrap(), answers.await.unwrap());
        let address = |listener: &TcpListener| listener.local_addr().unwrap().to_string();
        let (silent_at, refuses_at, answers_at) = (address(&silent), address(&refuses), address(&answers));
        drop(refuses);
        env::spawn(answering(answers));
        let connector = Connector::default();
        let (target, credentials) = (connector.target("cluster:7170").unwrap(), connector.credentials().unwrap());
        let open = |addresses| target.open_any(addresses, &credentials, ConnectLimit::FIRST);
        open(vec![silent_at, refuses_at.clone(), answers_at]).await.unwrap();
        let error = open(vec![refuses_at.clone(), refuses_at]).await.unwrap_err();
        assert_eq!((error.kind(), error.message.as_ref()), (ErrorKind::Unreachable, "connection refused"));
    }
}
