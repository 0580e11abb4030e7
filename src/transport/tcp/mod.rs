//! Frames over TCP. Each [lane](LaneId) from one node to another has a queue and a one-way connection.
//!
//! This is a protocol of its own and not gRPC, because under puts HTTP/2 would take as much of a leader's CPU time as
//! the system calls that send. A node listens on one port for both and tells them apart by the first byte.
//!
//! A connection sends all frames that wait as one batch, so that under load a frame costs much less than a system call.
//! The first frame to a node opens the connection. After a failure, frames are refused during a pause, and the next
//! frame after it opens the connection again. The pause grows with each failure in a row. A connection is
//! closed after [`IDLE_MAX`] without frames.
//!
//! Invariants:
//! * the frames of a lane are never reordered, not even when it reconnects: see [`FrameServer`];
//! * when a connection ends, all frames that wait for it are dropped. A new connection never carries old frames;
//! * each lane limits the number and the bytes of waiting frames. Clients' requests and their answers can use only half
//!   of that. So they cannot fill a lane.

mod connect;
#[cfg(debug_assertions)]
#[doc(hidden)]
pub mod fuzz;
mod lane;
mod levels;
mod serve;
#[cfg(test)]
mod tests;
mod wire;

pub use serve::{FrameServer, LANES_MAX, refuse};
pub use wire::GREETING;

use super::{
    ConnectionLost, Frame, Kind, LaneId, SendError, Transport,
    link::{Link, Links},
    security::Security,
    starts::Start,
};
use futures_util::FutureExt as _;

use lane::Lane;
use levels::Levels;
use meridian_base::{
    error::Error,
    feature::{ClusterLevel, Level},
    key::NodeId,
};
use meridian_env as env;
use meridian_proto::{internal, v1};
use meridian_tls::Stream;
use parking_lot::{Mutex, RwLock};
use prost::Message as _;
use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, OnceLock, atomic::AtomicU64},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{Notify, mpsc},
    time::{Instant, sleep, timeout},
};

/// Most frames that wait on one lane.
pub const QUEUE_FRAMES: usize = 1 << 14;

/// Most bytes that wait on one lane. A longer frame cannot be sent.
pub const QUEUE_BYTES: usize = 32 << 20;

/// Most frames in one batch.
pub const BATCH_FRAMES: usize = 4096;

/// Most bytes in one batch, unless a single frame is longer.
pub const BATCH_BYTES: usize = 1 << 20;

/// Pause between probes. A connection is closed if a probe has no answer and no byte has arrived for
/// [`KEEPALIVE_TIMEOUT`] and four round trips.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// See [`KEEPALIVE_INTERVAL`].
pub const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// A connection that has carried no frame for this long is closed, so that a node keeps only those to its partners.
pub const IDLE_MAX: Duration = Duration::from_secs(if cfg!(test) { 4 } else { 20 });

/// Most time to open a connection.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause after the first failed connection, and the longest pause. Up to half of a pause is left out at random.
pub const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// What a frame adds to the bytes of a queue or a batch, besides its body.
const FRAME_BYTES: usize = 32;
/// Fewer bytes in [`KEEPALIVE_TIMEOUT`] are no progress: the socket of a dead connection still takes the pings.
const MOVED_BYTES_MIN: u64 = 16 << 10;
/// From this round trip on, the control lane stays connected: to open it on demand would delay urgent frames.
const FAR_FROM: Duration = Duration::from_millis(10);

/// What the lanes need to know about this node.
struct LocalNode {
    cluster_id: String,
    me: NodeId,
    /// For the nodes that are reached through a proxy: their address → address of the proxy.
    dial: BTreeMap<String, String>,
    security: Arc<Security>,
    start: Start,
    connections: AtomicU64,
    lost: OnceLock<ConnectionLost>,
    /// The name that the operator gave this node.
    name: OnceLock<String>,
    /// The address at which other nodes reach this one.
    address: OnceLock<String>,
    levels: Levels,
}

/// The lanes to one node.
struct Peer([Arc<Lane>; LaneId::ALL.len()]);

impl Peer {
    fn new(to: NodeId, link: &Arc<Link>) -> Self {
        Self(LaneId::ALL.map(|id| {
            Arc::new(Lane {
                to,
                id,
                link: Arc::clone(link),
                state: Mutex::default(),
                has_work: Notify::new(),
                epoch_changed: Notify::new(),
            })
        }))
    }

    fn lane(&self, id: LaneId) -> &Arc<Lane> {
        &self.0[id as usize]
    }
}

/// Sends frames over TCP.
pub struct TcpTransport {
    links: Links,
    peers: RwLock<BTreeMap<NodeId, Arc<Peer>>>,
    /// Lanes to open, with their epochs. A task in the transport's scope opens them, because frames may be sent from
    /// any thread.
    opener: mpsc::UnboundedSender<(Arc<Lane>, u64)>,
    local: Arc<LocalNode>,
}

impl TcpTransport {
    /// The transport of node `me`. If `dial` contains an address, the transport connects to the address found there
    /// instead. Its tasks run in the caller's scope and runtime.
    #[must_use]
    pub fn new(cluster_id: impl Into<String>, me: NodeId, dial: BTreeMap<String, String>) -> Arc<Self> {
        Self::with_start(cluster_id, me, dial, Start::unnumbered(env::random_u64()), Arc::default())
    }

    /// The same, for a node that tells other nodes which [`Start`] this is, and may encrypt its connections.
    #[must_use]
    pub fn with_start(
        cluster_id: impl Into<String>,
        me: NodeId,
        dial: BTreeMap<String, String>,
        start: Start,
        security: Arc<Security>,
    ) -> Arc<Self> {
        let local = Arc::new(LocalNode {
            cluster_id: cluster_id.into(),
            me,
            dial,
            security,
            start,
            connections: AtomicU64::new(0),
            lost: OnceLock::new(),
            name: OnceLock::new(),
            address: OnceLock::new(),
            levels: Levels::default(),
        });
        let shared = Arc::clone(&local);
        // The channel needs no bound: it holds each lane at most once, because only a lane without a connection is
        // sent.
        let (opener, mut opened) = mpsc::unbounded_channel::<(Arc<Lane>, u64)>();
        env::spawn(async move {
            while let Some((lane, epoch)) = opened.recv().await {
                env::spawn(run_connection(lane, epoch, Arc::clone(&shared)));
            }
        });
        Arc::new(Self { peers: RwLock::default(), links: Links::default(), opener, local })
    }

    /// Sets the node's name, which is sent to the other nodes. Must be called before the first frame is sent.
    pub fn set_name(&self, name: &str) {
        let _already_set = self.local.name.set(name.to_owned());
    }

    /// The same for the address at which other nodes reach this one.
    pub fn set_own_address(&self, address: &str) {
        let _already_set = self.local.address.set(address.to_owned());
    }

    /// Ends the pause before the next connection to `node`, because `node` has just connected to this one.
    fn retry_now(&self, node: NodeId) {
        let peer = self.peers.read().get(&node).cloned();
        for lane in peer.iter().flat_map(|peer| &peer.0) {
            lane.end_backoff();
        }
    }

    /// Why the last connection to `node` failed, if it did: the node was unreachable, or it refused this one.
    #[must_use]
    pub fn last_error(&self, node: NodeId) -> Option<Error> {
        let peer = self.peers.read().get(&node).cloned()?;
        peer.0.iter().find_map(|lane| lane.state.lock().last_error.clone())
    }

    /// Opens a connection for a lane, if `epoch` asks for one.
    fn open(&self, lane: &Arc<Lane>, epoch: Option<u64>) -> Result<(), SendError> {
        epoch.map_or(Ok(()), |epoch| self.opener.send((Arc::clone(lane), epoch)).map_err(|_| SendError::NotConnected))
    }
}

impl Transport for TcpTransport {
    fn send(&self, to: NodeId, lane: LaneId, frame: Frame) -> Result<(), SendError> {
        let peers = self.peers.read();
        let peer = peers.get(&to).ok_or(SendError::NotConnected)?;
        let lane = peer.lane(lane);
        let is_ping = matches!(frame.kind, Kind::Ping | Kind::Beat);
        self.open(lane, lane.push(frame)?)?;
        if is_ping && lane.link.round_trip() >= FAR_FROM {
            let control = peer.lane(LaneId::Control);
            self.open(control, control.keep_open())?;
        }
        Ok(())
    }

    fn links(&self) -> &Links {
        &self.links
    }

    fn set_addresses(&self, addresses: &[(NodeId, String)]) {
        let mut peers = self.peers.write();
        for (node, address) in addresses {
            let peer = peers.entry(*node).or_insert_with(|| Arc::new(Peer::new(*node, &self.links.to(*node))));
            for lane in &peer.0 {
                lane.set_address(Some(address));
            }
        }
    }

    fn require_tls(&self) {
        self.local.security.set_requires_tls(true);
    }

    fn feature_level(&self) -> &ClusterLevel {
        &self.local.levels.cluster
    }

    fn highest_level(&self, node: NodeId) -> Option<Level> {
        if node == self.local.me { Some(Level::LATEST) } else { self.local.levels.known_by(node) }
    }

    fn on_connection_lost(&self, lost: ConnectionLost) {
        // The endpoint calls this once.
        let _already_set = self.local.lost.set(lost);
    }
}

impl Drop for TcpTransport {
    fn drop(&mut self) {
        for peer in self.peers.write().values() {
            for lane in &peer.0 {
                lane.set_address(None);
            }
        }
    }
}

impl std::fmt::Debug for TcpTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.peers.read().keys()).finish()
    }
}

/// Runs one connection from its opening to its end.
async fn run_connection(lane: Arc<Lane>, epoch: u64, local: Arc<LocalNode>) {
    let start = Instant::now();
    let outcome = tokio::select! {
        biased;
        () = lane.epoch_ended(epoch) => Ok(()),
        outcome = connect_and_send(&lane, epoch, &local) => outcome,
    };
    if lane.id == LaneId::Normal {
        local.levels.forget(lane.to);
    }
    if lane.state.lock().closed_epoch == epoch {
        // Nothing was lost, and the frames that wait belong to the next connection.
        return;
    }
    let unsent = lane.connection_ended(epoch, start.elapsed(), outcome);
    if let Some(lost) = local.lost.get() {
        lost(lane.to, Some(lane.id), &unsent);
    }
}

async fn connect_and_send(lane: &Lane, epoch: u64, local: &LocalNode) -> Result<(), Error> {
    let address = lane.state.lock().address.clone().unwrap_or_default();
    let (stream, level) = connect::connect(lane, &address, local).await?;
    let levels = &local.levels;

    let ended = match stream {
        Stream::Plain(_) if local.security.requires_tls() => return Ok(()),
        // The halves of a socket need no lock.
        Stream::Plain(env::net::Stream::Tcp(mut stream)) => {
            let sent = send_frames(lane, epoch, level, levels, stream.split());
            local.security.while_plain(sent).await.unwrap_or(Ok(Ok(())))
        }
        Stream::Plain(pipe) => {
            let sent = send_frames(lane, epoch, level, levels, tokio::io::split(pipe));
            local.security.while_plain(sent).await.unwrap_or(Ok(Ok(())))
        }
        Stream::Tls(stream) => send_frames(lane, epoch, level, levels, tokio::io::split(stream)).await,
    };
    ended.map_err(|error| connect::failed(&address, &error))?
}

/// Sends the frames of a lane until the epoch ends, the connection fails, or the other node refuses it.
async fn send_frames(
    lane: &Lane,
    epoch: u64,
    level_told: u32,
    levels: &Levels,
    (mut statuses, mut out): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
) -> io::Result<Result<(), Error>> {
    let highest = match levels.learn(lane.to, level_told) {
        Ok(highest) => highest,
        Err(refused) => return Ok(Err(refused)),
    };
    lane.state.lock().last_error = None;
    let responded = Notify::new();
    let read = async {
        loop {
            let message = wire::read_message(&mut statuses).await?;
            match wire::decode_progress(&message) {
                Some(bytes) => lane.link.count_delivered(lane.id, bytes),
                None if message.is_empty() => responded.notify_one(),
                None => return refusal(&message).map(Err),
            }
        }
    };
    let write = async {
        while let Some(pieces) = lane.take_batch(epoch).await {
            if wire::write(&mut out, &pieces).await.is_err() {
                // The reading side learns the reason.
                return std::future::pending().await;
            }
        }
    };
    let keepalive = async {
        loop {
            probe(lane, &responded).await?;
            sleep(KEEPALIVE_INTERVAL).await;
            lane.connection_lasts();
            // The level may have been raised meanwhile.
            if let Err(refused) = levels.cluster.admit(lane.to, highest) {
                return Ok(Err(refused));
            }
            if lane.close_if_idle(epoch) {
                return Ok(Ok(()));
            }
        }
    };
    tokio::select! {
        biased;
        ended = read => ended,
        () = write => Ok(Ok(())),
        silent = keepalive => silent,
    }
}

/// Sends a probe, and waits for its answer for as long as the bytes before it move. Measures the round trip.
async fn probe(lane: &Lane, responded: &Notify) -> io::Result<()> {
    let link = &lane.link;
    let sent_at = Instant::now();
    let waits_behind_data = link.is_backed_up(lane.id);
    // The answer can be late on a congested link. So the batch behind the probe counts, too: it shows that the connection lives.
    let position = link.position(lane.id) + BATCH_BYTES as u64;
    lane.probe();
    loop {
        let before = link.under_way_before(lane.id, position);
        let answered = with_timeout(KEEPALIVE_TIMEOUT + 4 * link.round_trip(), responded.notified().map(Ok)).await;
        if answered.is_ok() && !waits_behind_data {
            link.record_round_trip(sent_at.elapsed());
        }
        let has_moved = before - link.under_way_before(lane.id, position) >= MOVED_BYTES_MIN;
        if answered.is_ok() || !has_moved {
            return answered;
        }
    }
}

async fn with_timeout<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, work).await.unwrap_or_else(|_late| {
        Err(io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {} s", limit.as_secs())))
    })
}

impl From<&Start> for internal::Start {
    fn from(start: &Start) -> Self {
        let Start { count, process, earlier, log_next_frame } = start.clone();
        Self { count, process, earlier, log_next_frame }
    }
}

impl From<internal::Start> for Start {
    fn from(told: internal::Start) -> Self {
        Self { count: told.count, process: told.process, earlier: told.earlier, log_next_frame: told.log_next_frame }
    }
}

fn refusal(message: &[u8]) -> io::Result<Error> {
    Ok(v1::Error::decode(message).map_err(io::Error::other)?.into())
}
