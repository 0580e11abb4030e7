//! Encrypted connections, for clients and nodes.
//!
//! Nodes and the client library speak TLS 1.3. Nodes also accept TLS 1.2, which some proxies and older clients use: it is the
//! latest version that Envoy speaks to its upstreams by default.
//!
//! A node has a folder with three files in PEM form. cert-manager uses the same names:
//!
//! | file | content |
//! |---|---|
//! | `tls.crt` | the node certificate, followed by those between it and the CA, if there are any |
//! | `tls.key` | its private key |
//! | `ca.crt` | the certificates of the CAs that this process trusts |
//!
//! All nodes may have the same node certificate, because it says "this is a node" and not which one. It is issued for a
//! name that only node certificates have, normally [`NODE_NAME`]. Host names and addresses play no part between nodes,
//! so they can be behind proxies.
//!
//! A client needs only `ca.crt`, or a token with the hash of the CA's public key (`pin`). Commands that act as a node, such
//! as `meridian init`, need all three files.
//!
//! Invariants:
//! * both ends of every encrypted connection use the same check (`check`), and nothing turns it off;
//! * new files are used only if they are valid together. Otherwise the process goes on with those that it has;
//! * no gRPC connection is resumed, so the certificates are checked for each connection.

mod check;
mod expiry;
mod files;
mod pin;
mod read_ahead;
mod stream;
pub mod text;

pub use expiry::Expiry;
pub use pin::Pin;
pub use stream::Stream;

use arc_swap::ArcSwap;
use files::{Files, Loaded};
use meridian_env::{Clock, SystemClock, net};
use parking_lot::Mutex;
use read_ahead::ReadAhead;
use std::{
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;
use tokio_rustls::rustls::{self, pki_types::ServerName};

/// The name that every node certificate has, unless the setting `tls.name` says otherwise.
pub const NODE_NAME: &str = "node.meridian";
/// What is wrong with the other end of a connection if it knows no TLS.
pub const NO_TLS: &str = "does not speak TLS";
/// What a client is told that connects plainly to a node that accepts only encrypted connections.
pub const NEEDS_TLS: &str =
    "accepts only encrypted connections (TLS): name the folder or the file with its CA certificate";
/// How often the files are read again.
pub const LOOK_EVERY: Duration = Duration::from_secs(60);
/// The first byte of an encrypted connection. Plain HTTP/2 and plain frames begin with letters.
pub const FIRST_BYTE: u8 = 0x16;
/// What encrypted connections to the HTTP port carry.
const WEB: &[u8] = b"http/1.1";
/// Bytes that a connection encrypts before it sends them. rustls would take 64 KiB, which is less than most batches of
/// frames.
const BUFFER_BYTES: usize = 256 << 10;

/// What an encrypted connection carries. The two ends agree on it in the handshake (ALPN).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    /// Frames between nodes.
    Frames,
    /// gRPC calls.
    Grpc,
}

impl Protocol {
    const ALL: [Self; 2] = [Self::Frames, Self::Grpc];

    const fn name(self) -> &'static [u8] {
        match self {
            Self::Frames => b"meridian",
            Self::Grpc => b"h2",
        }
    }
}

/// A connection that a node has accepted.
#[derive(Debug)]
pub struct Accepted {
    /// The connection.
    pub stream: Stream,
    /// What it carries.
    pub protocol: Protocol,
    /// Whether the other end has shown a node certificate.
    pub is_node: bool,
}

/// A connection that a node has accepted at the port of etcd's API.
#[derive(Debug)]
pub struct EtcdAccepted {
    /// The connection.
    pub stream: Stream,
    /// The certificate that the client has shown, in DER. A trusted CA has issued it.
    pub certificate: Option<Vec<u8>>,
    /// Whether that is a node certificate.
    pub is_node: bool,
    /// The host name that the client has asked for, in lower case.
    pub host: Option<String>,
}

/// Where the files of a process are.
#[derive(Clone, Default, Debug)]
pub struct Paths {
    /// Folder with `tls.crt`, `tls.key` and `ca.crt`. Without it, the process shows no certificate.
    pub folder: Option<PathBuf>,
    /// File with the certificates of the CAs. It replaces `ca.crt` in the folder.
    pub ca_file: Option<PathBuf>,
}

/// Which certificates are accepted from the other end.
#[derive(Clone, Debug)]
struct Names {
    /// The name in every node certificate.
    node: ServerName<'static>,
    /// Whether a node may also show a certificate for the host name at which it was called.
    or_host: bool,
    /// Whether a wildcard may stand for `node`.
    accepts_wildcards: Arc<AtomicBool>,
}

impl Names {
    fn new(node: &str, or_host: bool) -> Result<Self, String> {
        let node = ServerName::try_from(node.to_owned()).map_err(|_| format!("{node:?} is not a host name"))?;
        Ok(Self { node, or_host, accepts_wildcards: Arc::default() })
    }
}

/// The certificates of a process: those that it shows, and the CAs that it trusts.
pub struct Certificates {
    /// `None`: there are no files, because a CA is trusted by its key.
    paths: Option<Paths>,
    /// The certificates of the CAs in PEM form, if they come from no file.
    ca: Option<Vec<u8>>,
    names: Names,
    clock: Arc<dyn Clock>,
    current: ArcSwap<Loaded>,
    looked: Mutex<Instant>,
}

impl Certificates {
    /// Reads the files of a node.
    ///
    /// # Errors
    /// What is wrong, with the file.
    pub fn of_node(folder: PathBuf, name: &str, clock: Arc<dyn Clock>) -> Result<Arc<Self>, String> {
        Self::open(Paths { folder: Some(folder), ca_file: None }, None, name, false, clock)
    }

    /// Reads the files of a client. Nodes may also show it a certificate for the host name that it calls.
    ///
    /// # Errors
    /// What is wrong, with the file.
    pub fn of_client(paths: Paths, name: &str) -> Result<Arc<Self>, String> {
        Self::open(paths, None, name, true, Arc::new(SystemClock))
    }

    /// As [`Self::of_client`], with the certificates of the CAs in PEM form instead of their file.
    ///
    /// # Errors
    /// What is wrong, with the file.
    pub fn of_client_with_ca(folder: Option<PathBuf>, ca: Vec<u8>, name: &str) -> Result<Arc<Self>, String> {
        Self::open(Paths { folder, ca_file: None }, Some(ca), name, true, Arc::new(SystemClock))
    }

    /// Trusts the CA with a certain key, for a client that has only a token. Nodes may also show it a certificate for the
    /// host name that it calls.
    ///
    /// # Errors
    /// When `name` is not a host name.
    pub fn of_pin(pin: Pin, name: &str) -> Result<Arc<Self>, String> {
        let (names, clock) = (Names::new(name, true)?, Arc::new(SystemClock) as Arc<dyn Clock>);
        let loaded = Loaded::of_pin(pin, &names, &clock)?;
        Ok(Self::new(None, None, names, clock, loaded))
    }

    fn open(
        paths: Paths,
        ca: Option<Vec<u8>>,
        name: &str,
        or_host: bool,
        clock: Arc<dyn Clock>,
    ) -> Result<Arc<Self>, String> {
        let names = Names::new(name, or_host)?;
        let loaded = Files::read(&paths, ca.as_deref())?.load(&names, &clock)?;
        Ok(Self::new(Some(paths), ca, names, clock, loaded))
    }

    fn new(
        paths: Option<Paths>,
        ca: Option<Vec<u8>>,
        names: Names,
        clock: Arc<dyn Clock>,
        loaded: Loaded,
    ) -> Arc<Self> {
        names.accepts_wildcards.store(loaded.is_wildcard, Ordering::Release);
        let (current, looked) = (ArcSwap::from_pointee(loaded), Mutex::new(Instant::now()));
        Arc::new(Self { paths, ca, names, clock, current, looked })
    }

    /// Reads the files again. If they have changed, later connections use the new ones. Returns whether they have.
    ///
    /// # Errors
    /// What is wrong with the new files. Later connections use the old ones.
    pub fn reload(&self) -> Result<bool, String> {
        *self.looked.lock() = Instant::now();
        let Some(paths) = &self.paths else { return Ok(false) };
        let files = Files::read(paths, self.ca.as_deref())?;
        if self.current.load().files.as_ref() == Some(&files) {
            return Ok(false);
        }
        let loaded = files.load(&self.names, &self.clock)?;
        self.names.accepts_wildcards.fetch_or(loaded.is_wildcard, Ordering::AcqRel);
        self.current.store(Arc::new(loaded));
        Ok(true)
    }

    /// Reads the files if nobody has for [`LOOK_EVERY`]. Clients call this before they connect, because they have no task
    /// that does it.
    fn refresh(&self) {
        if self.looked.lock().elapsed() < LOOK_EVERY {
            return;
        }
        if let Err(error) = self.reload() {
            tracing::warn!(%error, "the new TLS files cannot be used; the old ones stay in use");
        }
    }

    /// Whether the certificate of this process has the name of nodes only by a wildcard.
    #[must_use]
    pub fn is_wildcard(&self) -> bool {
        self.current.load().is_wildcard
    }

    /// Whether wildcard certificates count as nodes. They do once this process has had one itself.
    #[must_use]
    pub fn accepts_wildcards(&self) -> bool {
        self.names.accepts_wildcards.load(Ordering::Acquire)
    }

    /// Says whether wildcard certificates count as nodes on later connections. They always do while this process has one.
    pub fn accept_wildcards(&self, accepts: bool) {
        self.names.accepts_wildcards.store(accepts || self.is_wildcard(), Ordering::Release);
    }

    /// Which certificate [`Self::expires_in`] is about.
    #[must_use]
    pub fn expiry(&self) -> Option<Expiry> {
        self.current.load().expiry
    }

    /// Seconds until the certificate of this process or one of its CAs expires; negative afterwards. `None`: it has none.
    #[must_use]
    pub fn expires_in(&self) -> Option<i64> {
        let until = self.expiry()?.at;
        Some(until.as_secs().cast_signed() - (self.clock.wall_ms() / 1_000).cast_signed())
    }

    /// The CA of the nodes, for new tokens. `None`: the files have several, and do not tell which one it is.
    #[must_use]
    pub fn pin(&self) -> Option<Pin> {
        self.current.load().pin
    }

    /// Encrypts a connection to the node at `address`, `host:port`.
    ///
    /// # Errors
    /// Why there is no encrypted connection. [`speaks_no_tls`] tells whether the other end knows no TLS.
    pub async fn connect(&self, stream: net::Stream, address: &str, protocol: Protocol) -> io::Result<Stream> {
        if self.names.or_host {
            self.refresh();
        }
        let host = address.rsplit_once(':').map_or(address, |(host, _port)| host).trim_matches(['[', ']']);
        let host = ServerName::try_from(host.to_owned()).unwrap_or_else(|_| self.names.node.clone());
        let connector = self.current.load().connector.clone();
        let connecting = connector.with_alpn(vec![protocol.name().to_vec()]).connect(host, ReadAhead::new(stream));
        let mut stream = Box::pin(connecting).await.map_err(|error| self.explain(error))?;
        stream.get_mut().1.set_buffer_limit(Some(BUFFER_BYTES));
        Ok(Stream::Tls(Box::new(stream.into())))
    }

    /// Encrypts a connection to the HTTP port of a node, which must show a node certificate.
    ///
    /// # Errors
    /// Why there is no encrypted connection.
    pub async fn connect_web(&self, stream: net::Stream) -> io::Result<Stream> {
        let connector = self.current.load().connector.clone();
        let connecting =
            connector.with_alpn(vec![WEB.to_vec()]).connect(self.names.node.clone(), ReadAhead::new(stream));
        let stream = Box::pin(connecting).await.map_err(|error| self.explain(error))?;
        Ok(Stream::Tls(Box::new(stream.into())))
    }

    /// Accepts an encrypted connection.
    ///
    /// # Errors
    /// Why the connection is refused.
    pub async fn accept(&self, stream: net::Stream) -> io::Result<Accepted> {
        let acceptor = self.current.load().acceptor.clone();
        let acceptor = acceptor.ok_or_else(|| io::Error::other("this process has no certificate"))?;
        let mut stream =
            Box::pin(acceptor.accept(ReadAhead::new(stream))).await.map_err(|error| self.explain(error))?;
        let session = stream.get_mut().1;
        session.set_buffer_limit(Some(BUFFER_BYTES));
        let is_node = session.peer_certificates().is_some_and(|shown| !shown.is_empty());
        let agreed = Protocol::ALL.into_iter().find(|protocol| session.alpn_protocol() == Some(protocol.name()));
        let protocol = agreed.ok_or_else(|| io::Error::other("the client has not said what it speaks (ALPN)"))?;
        Ok(Accepted { stream: Stream::Tls(Box::new(stream.into())), protocol, is_node })
    }

    /// Accepts an encrypted connection of a browser or another HTTP client. It is asked for no certificate.
    ///
    /// # Errors
    /// Why the connection is refused.
    pub async fn accept_web(&self, stream: net::Stream) -> io::Result<Stream> {
        let acceptor = self.current.load().web_acceptor.clone();
        let acceptor = acceptor.ok_or_else(|| io::Error::other("this process has no certificate"))?;
        let stream = Box::pin(acceptor.accept(ReadAhead::new(stream))).await.map_err(|error| self.explain(error))?;
        Ok(Stream::Tls(Box::new(stream.into())))
    }

    /// Accepts an encrypted connection at the port of etcd's API, for gRPC or HTTP/1.1.
    ///
    /// # Errors
    /// Why the connection is refused.
    pub async fn accept_etcd(&self, stream: net::Stream) -> io::Result<EtcdAccepted> {
        let acceptor = self.current.load().etcd_acceptor.clone();
        let acceptor = acceptor.ok_or_else(|| io::Error::other("this process has no certificate"))?;
        let mut stream =
            Box::pin(acceptor.accept(ReadAhead::new(stream))).await.map_err(|error| self.explain(error))?;
        let session = stream.get_mut().1;
        session.set_buffer_limit(Some(BUFFER_BYTES));
        let shown = session.peer_certificates().and_then(<[_]>::first);
        let is_node = shown.is_some_and(|shown| check::check_name(shown, &self.names).is_ok());
        let certificate = shown.map(|shown| shown.to_vec());
        let host = session.server_name().map(str::to_ascii_lowercase);
        Ok(EtcdAccepted { stream: Stream::Tls(Box::new(stream.into())), certificate, is_node, host })
    }

    /// Says in plain words why a handshake has failed.
    fn explain(&self, error: io::Error) -> io::Error {
        use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
        if matches!(error.kind(), UnexpectedEof | ConnectionReset | ConnectionAborted | BrokenPipe) {
            return io::Error::other(NoTls::Closed);
        }
        match error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>()) {
            Some(rustls::Error::InvalidMessage(_)) => io::Error::other(NoTls::Other),
            Some(rustls::Error::AlertReceived(alert)) => io::Error::other(format!("refuses the connection: {alert:?}")),
            Some(cause @ rustls::Error::InvalidCertificate(_)) => {
                io::Error::other(format!("its certificate {}", check::fault(cause, &self.names.node)))
            }
            Some(cause) => io::Error::other(format!("the handshake has failed: {cause}")),
            None => error,
        }
    }
}

impl std::fmt::Debug for Certificates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Certificates").field("paths", &self.paths).finish_non_exhaustive()
    }
}

/// Why the other end seems not to speak TLS.
#[derive(Clone, Copy, Debug, thiserror::Error)]
enum NoTls {
    /// It has closed the connection during the handshake. A node without `--tls` does that, and so does a proxy whose node is
    /// not there yet.
    #[error("closed the connection: it is just starting, or {NO_TLS}")]
    Closed,
    /// It has sent something else than TLS.
    #[error("{NO_TLS}")]
    Other,
}

/// Whether a connection failed because the other end does not speak TLS.
#[must_use]
pub fn speaks_no_tls(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<NoTls>())
}

/// Whether a handshake failed because the other end closed the connection without a reason.
#[must_use]
pub fn has_left(error: &io::Error) -> bool {
    matches!(error.get_ref().and_then(|cause| cause.downcast_ref()), Some(NoTls::Closed))
}

#[cfg(test)]
mod expiry_tests;
#[cfg(test)]
mod tests;
