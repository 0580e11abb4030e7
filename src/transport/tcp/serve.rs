//! The receiving end of connections that carry frames.

use super::{
    super::{
        Frame, Inbox, LaneId, PROTOCOL_VERSION,
        link::REPORT_BYTES,
        starts::{ActiveConnection, Conflict, KnownStarts, Start},
    },
    KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, TcpTransport,
    wire::{self, GREETING, Incoming},
};
use crate::Transport as _;
use bytes::BytesMut;
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
    key::NodeId,
};
use meridian_proto::{internal, v1};
use parking_lot::Mutex;
use prost::Message as _;
use std::{collections::BTreeMap, io, sync::Arc, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    sync::watch,
    time::{Instant, timeout},
};

/// A connection on which nothing arrives for this long is closed: its sender would have sent several probes.
const SILENCE_MAX: Duration = Duration::from_secs(3 * (KEEPALIVE_INTERVAL.as_secs() + KEEPALIVE_TIMEOUT.as_secs()));

/// Most lanes, of all nodes together, for which the current connection is remembered.
pub const LANES_MAX: usize = 1 << 16;

/// Lanes from one node to another.
const LANES: u32 = LaneId::ALL.len() as u32;
/// While a long frame arrives, its sender hears of that at least this often.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// The bytes of a connection that its sender has not heard of.
struct Unreported {
    bytes: u64,
    since: Instant,
}

impl Unreported {
    /// The message that tells the sender, if one is due.
    fn take_report(&mut self, is_within_frame: bool) -> Option<Vec<u8>> {
        let is_due = self.bytes >= REPORT_BYTES || (is_within_frame && self.since.elapsed() >= REPORT_EVERY);
        is_due.then(|| {
            self.since = Instant::now();
            wire::encode_progress(std::mem::take(&mut self.bytes))
        })
    }
}

/// Identifies a connection: the sender's process, and the connection's number in that process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct ConnectionId {
    process: u64,
    number: u64,
}

/// The current connection of a lane. It is locked while frames are delivered, so that frames of two connections never
/// mix.
type CurrentConnection = Arc<Mutex<ConnectionId>>;

/// Called with what nodes say of themselves.
type HelloHandler = Box<dyn Fn(NodeId, &internal::Hello) + Send + Sync>;

/// A connection whose greeting was accepted.
struct Accepted {
    from: NodeId,
    id: ConnectionId,
    current: CurrentConnection,
    active: ActiveConnection,
    /// The highest feature level that the sender knows.
    highest: Level,
}

/// Receives connections that carry frames, and delivers the frames to one inbox.
///
/// Each lane has one current connection: the one that was opened last. When a node reconnects, frames may still arrive
/// on the old connection. They are dropped, because they would arrive after newer ones. While a process runs as a node,
/// a second process that claims to be the same node is refused, see [`KnownStarts`].
pub struct FrameServer {
    cluster_id: String,
    me: NodeId,
    inbox: Arc<dyn Inbox>,
    /// Sends the answers.
    outgoing: Arc<TcpTransport>,
    lanes: Mutex<BTreeMap<(NodeId, u32), CurrentConnection>>,
    starts: Arc<KnownStarts>,
    stopped: watch::Sender<bool>,
    on_hello: Option<HelloHandler>,
}

impl FrameServer {
    /// The server of node `me`, which sends its answers over `outgoing`.
    #[must_use]
    pub fn new(cluster_id: impl Into<String>, me: NodeId, inbox: Arc<dyn Inbox>, outgoing: Arc<TcpTransport>) -> Self {
        let (stopped, starts) = (watch::Sender::new(false), Arc::default());
        let (cluster_id, lanes) = (cluster_id.into(), Mutex::default());
        Self { cluster_id, me, inbox, outgoing, lanes, starts, stopped, on_hello: None }
    }

    /// Continues with the starts of other nodes that were saved earlier.
    #[must_use]
    pub fn with_known_starts(self, starts: Arc<KnownStarts>) -> Self {
        Self { starts, ..self }
    }

    /// Calls `on_hello` with what each node that connects says of itself, such as its name.
    #[must_use]
    pub fn on_hello(self, on_hello: impl Fn(NodeId, &internal::Hello) + Send + Sync + 'static) -> Self {
        Self { on_hello: Some(Box::new(on_hello)), ..self }
    }

    /// Closes all connections, and refuses later ones.
    pub fn stop(&self) {
        self.stopped.send_replace(true);
    }

    /// Looks for a node, among these, that has refused this one because of another process with the same identity.
    /// Returns the conflict, and the error that the node sent.
    #[must_use]
    pub fn conflict(&self, nodes: impl IntoIterator<Item = NodeId>) -> Option<(Conflict, Error)> {
        let mut refusals = nodes.into_iter().filter_map(|node| self.outgoing.last_error(node));
        refusals.find_map(|error| Some((Conflict::of(&error)?, error)))
    }

    /// Drops the lanes from and to the nodes that have left the map, and their starts, unless they are still connected.
    pub fn forget(&self, is_forgotten: &dyn Fn(NodeId) -> bool) {
        self.starts.forget(is_forgotten);
        let mut lanes = self.lanes.lock();
        lanes.retain(|(node, _), current| Arc::strong_count(current) > 1 || !is_forgotten(*node));
        let is_unused = |node| is_forgotten(node) && lanes.range((node, 0)..(node, LANES)).next().is_none();
        self.outgoing.peers.write().retain(|node, _| !is_unused(*node));
        self.outgoing.links.forget(&is_unused);
    }

    /// The lanes on which a node has connected.
    #[must_use]
    pub fn lanes(&self) -> Vec<(NodeId, u32)> {
        self.lanes.lock().keys().copied().collect()
    }

    /// Receives the frames of one connection until it ends. Calls `on_accepted` when the greeting was accepted. If this node
    /// refuses the connection, it sends the reason: the sender belongs to another cluster, looks for another node, or
    /// runs a release that is too old.
    pub async fn serve(&self, mut stream: impl AsyncRead + AsyncWrite + Unpin, on_accepted: impl FnOnce()) {
        let mut stopped = self.stopped.subscribe();
        let ended = tokio::select! {
            biased;
            _ = stopped.wait_for(|stopped| *stopped) => Ok(()),
            ended = self.receive_frames(&mut stream, on_accepted) => ended,
        };
        if let Err(error) = ended {
            refuse(stream, &error).await;
        }
    }

    async fn receive_frames(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        on_accepted: impl FnOnce(),
    ) -> Result<(), Error> {
        let hello = with_timeout(read_hello(stream)).await?;
        let accepted = self.accept(&hello).await?;
        on_accepted();
        let reply = internal::HelloReply { feature_level: Level::LATEST.number() };
        with_timeout(wire::write_message(stream, &reply.encode_to_vec())).await?;
        let (mut buffer, mut frames, mut capacity) = (BytesMut::new(), Vec::new(), wire::FIRST_READ_BYTES);
        let mut unreported = Unreported { bytes: 0, since: Instant::now() };
        let link = self.outgoing.links.to(accepted.from);
        loop {
            let mut probed = false;
            while let Some(next) = wire::decode_next(&mut buffer)? {
                match next {
                    Incoming::Frame(frame) => frames.push(frame),
                    Incoming::Probe => probed = true,
                    Incoming::Unknown(kind) => tracing::debug!(from = %accepted.from, kind, "frame of an unknown kind"),
                }
            }
            if !self.deliver(&accepted, &mut frames) {
                return Ok(());
            }
            if probed {
                // A map that was on its way may have brought an older address back.
                self.learn_address(&hello);
                // The level may have been raised meanwhile.
                self.outgoing.local.levels.cluster.admit(accepted.from, accepted.highest)?;
                with_timeout(wire::write_message(stream, &[])).await?;
            }
            if !buffer.is_empty() {
                link.note_part();
            }
            if let Some(call) = wire::begun_answer(&buffer) {
                link.note_arriving(call);
            }
            if let Some(report) = unreported.take_report(!buffer.is_empty()) {
                with_timeout(wire::write_message(stream, &report)).await?;
            }
            match with_timeout(wire::read_more(stream, &mut buffer, &mut capacity)).await? {
                0 => return Ok(()),
                read => unreported.bytes += read as u64,
            }
        }
    }

    /// Sends to the address that a node has told. It is newer than that in any map.
    fn learn_address(&self, hello: &internal::Hello) {
        if !hello.address.is_empty() {
            self.outgoing.set_addresses(&[(NodeId(hello.from), hello.address.clone())]);
        }
    }

    /// Delivers frames. False if a later connection has replaced this one.
    fn deliver(&self, connection: &Accepted, frames: &mut Vec<Frame>) -> bool {
        let current = connection.current.lock();
        if *current != connection.id || !connection.active.record_frame() {
            return false;
        }
        frames.drain(..).for_each(|frame| self.inbox.deliver(connection.from, frame));
        true
    }

    /// Checks a greeting and makes its connection the current one of its lane.
    async fn accept(&self, hello: &internal::Hello) -> Result<Accepted, Error> {
        let from = NodeId(hello.from);
        if hello.protocol_version != PROTOCOL_VERSION {
            let theirs = hello.protocol_version;
            let message =
                format!("node {from} speaks version {theirs} between nodes, {} speaks {PROTOCOL_VERSION}", self.me);
            return Err(Error::new(ErrorKind::VersionMismatch, message));
        }
        if hello.cluster_id != self.cluster_id {
            let (theirs, ours) = (&hello.cluster_id, &self.cluster_id);
            let message =
                format!("node {from} belongs to cluster \"{theirs}\", this is node {} of \"{ours}\"", self.me);
            return Err(Error::new(ErrorKind::ClusterMismatch, message));
        }
        if hello.to != self.me.0 {
            let message = format!("node {from} looks for node {} here, this is node {}", NodeId(hello.to), self.me);
            return Err(Error::new(ErrorKind::IdentityMismatch, message));
        }
        if from == self.me || from.0 == 0 {
            return Err(Error::new(
                ErrorKind::IdentityMismatch,
                format!("the caller says that it is node {from}; only other nodes can connect to node {}", self.me),
            ));
        }
        if hello.lane >= LANES {
            return Err(Error::field("hello.lane", format!("there is no lane {}", hello.lane)));
        }
        let current = {
            let mut lanes = self.lanes.lock();
            if lanes.len() >= LANES_MAX && !lanes.contains_key(&(from, hello.lane)) {
                return Err(Error::new(ErrorKind::Overloaded, format!("more than {LANES_MAX} lanes")));
            }
            Arc::clone(lanes.entry((from, hello.lane)).or_default())
        };
        let highest = self.outgoing.local.levels.learn(from, hello.feature_level)?;
        let start = hello.start.clone().map_or_else(|| Start::unnumbered(hello.life), Start::from);
        let active = self.starts.connect(from, &start).await.map_err(|conflict| conflict.explain(from, self.me))?;
        let id = ConnectionId { process: hello.life, number: hello.stream };
        let mut last = current.lock();
        if last.process == id.process && id.number <= last.number {
            return Err(Error::new(ErrorKind::Unreachable, "a later connection of this lane is open already"));
        }
        *last = id;
        drop(last);
        self.learn_address(hello);
        self.outgoing.retry_now(from);
        if let Some(on_hello) = &self.on_hello {
            on_hello(from, hello);
        }
        Ok(Accepted { from, id, current, active, highest })
    }
}

impl std::fmt::Debug for FrameServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FrameServer").field("me", &self.me).finish_non_exhaustive()
    }
}

/// Sends the reason why a connection is refused, and closes it.
pub async fn refuse(mut stream: impl AsyncRead + AsyncWrite + Unpin, error: &Error) {
    let told = async {
        wire::write_message(&mut stream, &v1::Error::from(error).encode_to_vec()).await?;
        stream.shutdown().await?;
        // If a socket is closed before it was read to the end, the operating system drops what was written to it.
        while stream.read(&mut [0; 1 << 10]).await? > 0 {}
        io::Result::Ok(())
    };
    let _in_vain = timeout(KEEPALIVE_TIMEOUT, told).await;
}

async fn read_hello(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<internal::Hello> {
    let mut greeting = [0; GREETING.len()];
    stream.read_exact(&mut greeting).await?;
    if greeting != GREETING {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "this is no connection of a node"));
    }
    internal::Hello::decode(wire::read_message(stream).await?.as_slice()).map_err(io::Error::other)
}

/// Fails if `work` takes longer than [`SILENCE_MAX`].
async fn with_timeout<T>(work: impl Future<Output = io::Result<T>>) -> Result<T, Error> {
    let failed = |why: &dyn std::fmt::Display| Error::new(ErrorKind::Unreachable, why.to_string());
    match timeout(SILENCE_MAX, work).await {
        Ok(done) => done.map_err(|error| failed(&error)),
        Err(_) => Err(failed(&format_args!("nothing has come for {} s", SILENCE_MAX.as_secs()))),
    }
}
