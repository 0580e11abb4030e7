//! A network in memory: it moves frames between the nodes of one process, with faults that tests can change at any
//! time.
//!
//! Without faults, a frame is delivered at once. Each receiving node has one delivery task, which belongs to the scope
//! in which the node was attached: aborting that scope also stops the delivery.
//!
//! Invariants:
//! * the frames of a lane stay in order, whatever the delays, with the exception below;
//! * only a frame whose order does not matter (`is_order_independent`) is ever delayed behind later ones, or delivered
//!   twice. TCP never does that. It stands for a sender that repeats a request after a lost connection, while the first
//!   one is still on its way. A client's request may be delayed but is never delivered twice, because its sender relies
//!   on having sent it once;
//! * a frame is lost if its link is blocked when it is sent or when it would arrive. The sender does not notice, as in
//!   a real network. A removed node is [`SendError::NotConnected`], and [`MemoryNetwork::disconnect`] tells the sender;
//! * with the same seed and the same order of calls, every frame has the same fate.

mod pipe;

use super::{ConnectionLost, Frame, Inbox, Kind, LaneId, SendError, Transport, link::Links};
use meridian_base::{
    feature::{ClusterLevel, Level},
    key::NodeId,
};
use meridian_env as env;
use parking_lot::{Mutex, RwLock};
use pipe::Pipe;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::{
    sync::Notify,
    task::yield_now,
    time::{Instant, sleep_until},
};

/// Frames that may be on their way to one node.
pub const MEMORY_QUEUE_FRAMES: usize = 1 << 16;

/// Frames delivered before the delivery task yields to other tasks.
const DELIVER_FRAMES: usize = 256;

/// What a link does to frames. By default it delivers them at once.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Shape {
    /// Shortest delay.
    pub delay_min: Duration,
    /// Longest delay. Delays are drawn evenly from the interval; ignored if below `delay_min`.
    pub delay_max: Duration,
    /// Probability in `[0, 1]` that a frame is lost.
    pub loss: f64,
    /// Probability in `[0, 1]` that a frame whose order does not matter is delivered twice.
    pub duplicate: f64,
    /// Probability in `[0, 1]` that a frame whose order does not matter is delayed behind later ones.
    pub reorder: f64,
    /// Longest additional delay of a duplicate or of a frame that is delayed behind later ones.
    pub reorder_delay_max: Duration,
    /// Bytes that the link carries in a second; 0 for no limit. Frames queue up before it.
    pub bytes_per_s: u64,
}

impl Shape {
    /// A link with this fixed delay.
    #[must_use]
    pub fn delay(delay: Duration) -> Self {
        Self { delay_min: delay, delay_max: delay, ..Self::default() }
    }

    fn mean_delay(&self) -> Duration {
        (self.delay_min + self.delay_max.max(self.delay_min)) / 2
    }

    /// A link that loses this share of its frames.
    #[must_use]
    pub fn loss(loss: f64) -> Self {
        Self { loss, ..Self::default() }
    }
}

/// Whether a frame has the same effect whenever it arrives. That holds for answers, of which the endpoint takes the
/// first, and for requests that senders repeat or whose receivers keep no order. It does not hold for log entries to
/// append, which must stay in order with heartbeats, nor for news such as changes of the map, of which the latest
/// counts. A floor must arrive before the clock that follows it.
const fn is_order_independent(frame: &Frame) -> bool {
    match frame.kind {
        _ if frame.reply => true,
        Kind::Ping | Kind::Sleep | Kind::RaftVote | Kind::RaftPreVote | Kind::RaftSnapshot | Kind::LeadershipCheck => {
            true
        }
        Kind::ReadIndex
        | Kind::ClientRequest
        | Kind::DriverCommand
        | Kind::DriverQuery
        | Kind::SplitPoint
        | Kind::MergeState
        | Kind::Survey
        | Kind::LeasesEnded
        | Kind::Step
        | Kind::LeadershipChecks
        | Kind::ClientRequests
        | Kind::EtcdCalls
        | Kind::EtcdRelay
        | Kind::MapRelay
        | Kind::News
        | Kind::Digests
        | Kind::Verify
        | Kind::Unfinished
        | Kind::HistoryQuery => true,
        Kind::RaftAppend | Kind::RaftTransfer | Kind::MapChange | Kind::LeaderNotice => false,
        Kind::LoadReport | Kind::NodeReport | Kind::Clock | Kind::Beat | Kind::LongMapChange | Kind::Floor => false,
    }
}

/// Whether a frame may be delivered twice. A client's request may not: if it is answered "not applied", the client
/// relies on that, but a second copy could still be applied.
const fn may_be_duplicated(frame: &Frame) -> bool {
    let is_of_client =
        matches!(frame.kind, Kind::ClientRequest | Kind::ClientRequests | Kind::EtcdCalls | Kind::EtcdRelay);
    is_order_independent(frame) && (frame.reply || !is_of_client)
}

type Link = (NodeId, NodeId);

#[derive(Default)]
struct Faults {
    blocked: BTreeSet<Link>,
    paused: BTreeSet<Link>,
    /// Links that refuse frames until this time, after [`MemoryNetwork::disconnect`].
    disconnected_until: BTreeMap<Link, Instant>,
    shapes: BTreeMap<Link, Shape>,
    default_shape: Shape,
}

struct Shared {
    faults: RwLock<Faults>,
    receivers: RwLock<BTreeMap<NodeId, Arc<Receiver>>>,
    /// The function of each node to call after a lost connection.
    lost: RwLock<BTreeMap<NodeId, Arc<ConnectionLost>>>,
    /// The highest feature level of nodes that seem to run another release.
    highest_levels: RwLock<BTreeMap<NodeId, Level>>,
    /// What each node has measured.
    links: Mutex<BTreeMap<NodeId, Arc<Links>>>,
    rng: Mutex<StdRng>,
}

#[derive(Default)]
struct Receiver {
    queue: Mutex<Queue>,
    arrived: Notify,
}

/// Frames on their way, by time of arrival and then by the order in which they were sent.
type Frames = BTreeMap<(Instant, u64), (NodeId, Frame)>;

#[derive(Default)]
struct Queue {
    /// Frames that wait for a link with a rate, by sender.
    pipes: BTreeMap<NodeId, Pipe>,
    frames: Frames,
    /// Frames that have arrived at the end of a paused link.
    paused: Frames,
    sequence: u64,
    /// When the latest frame of each lane arrives. Later frames arrive no earlier.
    latest: BTreeMap<(NodeId, LaneId), Instant>,
    closed: bool,
}

/// What happens to a frame: its delay, whether later frames may overtake it, and the delay of its duplicate, if it gets
/// one.
#[derive(Default)]
struct Fate {
    delay: Duration,
    may_be_overtaken: bool,
    copy: Option<Duration>,
}

/// The network. Clones share it.
#[derive(Clone)]
pub struct MemoryNetwork(Arc<Shared>);

impl MemoryNetwork {
    /// A network without nodes. Losses and delays are drawn from `seed`.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Shared {
            faults: RwLock::default(),
            receivers: RwLock::default(),
            lost: RwLock::default(),
            highest_levels: RwLock::default(),
            links: Mutex::default(),
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
        }))
    }

    /// The transport of `node`. It refuses to send while the node is not attached.
    #[must_use]
    pub fn port(&self, node: NodeId) -> Arc<dyn Transport> {
        let links = self.0.links_of(node);
        Arc::new(NodePort { node, links, shared: Arc::clone(&self.0), feature_level: ClusterLevel::default() })
    }

    /// Lets a node tell the others that its release knows no higher feature level than this.
    pub fn set_highest_level(&self, node: NodeId, level: Level) {
        self.0.highest_levels.write().insert(node, level);
    }

    /// Makes `node` reachable. A task in the caller's scope delivers its frames to `inbox`. If the node was attached
    /// before, its undelivered frames are lost.
    pub fn attach(&self, node: NodeId, inbox: Arc<dyn Inbox>) {
        let receiver = Arc::new(Receiver::default());
        let before = self.0.receivers.write().insert(node, Arc::clone(&receiver));
        if let Some(before) = before {
            before.close();
        }
        env::spawn(deliver(node, receiver, inbox, Arc::clone(&self.0)));
    }

    /// Removes `node`: frames on their way to it are lost, later ones are refused.
    pub fn remove(&self, node: NodeId) {
        let removed = self.0.receivers.write().remove(&node);
        if let Some(receiver) = removed {
            receiver.close();
        }
        for receiver in self.0.receivers.read().values() {
            receiver.queue.lock().pipes.remove(&node);
        }
    }

    /// Tells all other nodes that their connections to `node` have ended, as it happens when its process dies. When a
    /// machine loses power, the others are not told.
    pub fn close_connections_to(&self, node: NodeId) {
        let others = self.0.receivers.read().keys().copied().filter(|other| *other != node).collect::<Vec<_>>();
        for other in others {
            self.report_lost_connection(other, node, &[]);
        }
    }

    /// Tells `from` that its connection to `to` has ended, with the calls that were never sent.
    fn report_lost_connection(&self, from: NodeId, to: NodeId, unsent: &[u64]) {
        let lost = self.0.lost.read().get(&from).cloned();
        if let Some(lost) = lost {
            lost(to, None, unsent);
        }
    }

    /// Loses every frame from `from` to `to` until [`Self::heal`].
    pub fn block(&self, from: NodeId, to: NodeId) {
        self.0.faults.write().blocked.insert((from, to));
    }

    /// Undoes [`Self::block`] for this direction.
    pub fn heal(&self, from: NodeId, to: NodeId) {
        self.0.faults.write().blocked.remove(&(from, to));
    }

    /// Holds back every frame from `from` to `to` until [`Self::resume`]. A real connection would be closed after [some
    /// seconds](super::tcp::KEEPALIVE_TIMEOUT).
    pub fn pause(&self, from: NodeId, to: NodeId) {
        self.0.faults.write().paused.insert((from, to));
    }

    /// Delivers the frames that a paused link held back, in order.
    pub fn resume(&self, from: NodeId, to: NodeId) {
        if !self.0.faults.write().paused.remove(&(from, to)) {
            return;
        }
        if let Some(receiver) = self.receiver(to) {
            receiver.requeue(|sender| sender == from);
        }
    }

    /// Breaks the connection from `from` to `to`: frames on their way are lost, the sender is told, and new frames are
    /// refused for the time `refuse_for`. The opposite direction is not affected.
    pub fn disconnect(&self, from: NodeId, to: NodeId, refuse_for: Duration) {
        self.0.faults.write().disconnected_until.insert((from, to), Instant::now() + refuse_for);
        let unsent = self.receiver(to).map(|receiver| receiver.drop_frames_of(from)).unwrap_or_default();
        self.report_lost_connection(from, to, &unsent);
    }

    fn receiver(&self, node: NodeId) -> Option<Arc<Receiver>> {
        self.0.receivers.read().get(&node).cloned()
    }

    /// Undoes every block, pause, disconnection and shape.
    pub fn heal_all(&self) {
        *self.0.faults.write() = Faults::default();
        for receiver in self.0.receivers.read().values() {
            receiver.requeue(|_| true);
        }
    }

    /// Sets the shape of the link from `from` to `to`.
    pub fn shape(&self, from: NodeId, to: NodeId, shape: Shape) {
        self.0.faults.write().shapes.insert((from, to), shape);
    }

    /// Undoes [`Self::shape`].
    pub fn unshape(&self, from: NodeId, to: NodeId) {
        self.0.faults.write().shapes.remove(&(from, to));
    }

    /// Sets the shape of every link that has none of its own.
    pub fn shape_all(&self, shape: Shape) {
        self.0.faults.write().default_shape = shape;
    }
}

impl std::fmt::Debug for MemoryNetwork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.0.receivers.read().keys()).finish()
    }
}

impl Shared {
    fn links_of(&self, node: NodeId) -> Arc<Links> {
        Arc::clone(self.links.lock().entry(node).or_default())
    }

    fn shape(&self, link: Link) -> Shape {
        let faults = self.faults.read();
        faults.shapes.get(&link).copied().unwrap_or(faults.default_shape)
    }

    fn is_blocked(&self, link: Link) -> bool {
        self.faults.read().blocked.contains(&link)
    }

    fn is_paused(&self, link: Link) -> bool {
        self.faults.read().paused.contains(&link)
    }

    fn is_disconnected(&self, link: Link) -> bool {
        self.faults.read().disconnected_until.get(&link).is_some_and(|until| Instant::now() < *until)
    }

    /// Draws what happens to the next frame of a link; `None` if it is lost.
    fn fate(&self, link: Link, is_order_independent: bool, may_be_duplicated: bool) -> Option<Fate> {
        if self.is_blocked(link) {
            return None;
        }
        let shape = self.shape(link);
        if shape == Shape::default() {
            return Some(Fate::default());
        }
        let mut rng = self.rng.lock();
        if rng.random_bool(shape.loss.clamp(0.0, 1.0)) {
            return None;
        }
        let spread = shape.delay_max.saturating_sub(shape.delay_min);
        let delay = shape.delay_min + spread.mul_f64(rng.random::<f64>());
        let mut fate = Fate { delay, ..Fate::default() };
        if is_order_independent {
            let mut delayed = |share: f64| {
                rng.random_bool(share.clamp(0.0, 1.0))
                    .then(|| delay + shape.reorder_delay_max.mul_f64(rng.random::<f64>()))
            };
            fate.copy = delayed(shape.duplicate).filter(|_| may_be_duplicated);
            if let Some(late) = delayed(shape.reorder) {
                (fate.delay, fate.may_be_overtaken) = (late, true);
            }
        }
        Some(fate)
    }
}

impl Receiver {
    fn close(&self) {
        let mut queue = self.queue.lock();
        queue.closed = true;
        queue.pipes.clear();
        queue.frames.clear();
        queue.paused.clear();
        drop(queue);
        self.arrived.notify_one();
    }

    /// Puts the frames that paused links from these senders held back into the queue again, each in its place.
    fn requeue(&self, is_resumed: impl Fn(NodeId) -> bool) {
        let mut queue = self.queue.lock();
        let (mut resumed, kept) =
            std::mem::take(&mut queue.paused).into_iter().partition(|(_, (from, _))| is_resumed(*from));
        queue.paused = kept;
        queue.frames.append(&mut resumed);
        drop(queue);
        self.arrived.notify_one();
    }

    /// Drops all frames of a sender. Returns the calls that a paused link held back: those were never sent.
    fn drop_frames_of(&self, sender: NodeId) -> Vec<u64> {
        let mut queue = self.queue.lock();
        queue.pipes.remove(&sender);
        queue.frames.retain(|_, (from, _)| *from != sender);
        let calls = queue.paused.values().filter(|(from, frame)| *from == sender && !frame.reply && frame.call != 0);
        let unsent = calls.map(|(_, frame)| frame.call).collect();
        queue.paused.retain(|_, (from, _)| *from != sender);
        unsent
    }
}

impl Queue {
    /// Adds a frame that has passed the rate of its link, and its duplicate.
    fn add(&mut self, (from, lane): (NodeId, LaneId), frame: Frame, fate: &Fate) {
        if let Some(delay) = fate.copy {
            self.insert((from, lane), frame.clone(), delay, true);
        }
        self.insert((from, lane), frame, fate.delay, fate.may_be_overtaken);
    }

    fn advance_pipes(&mut self, now: Instant) {
        let mut pipes = std::mem::take(&mut self.pipes);
        pipes.retain(|from, pipe| {
            for (lane, frame, fate) in pipe.advance(now) {
                self.add((*from, lane), frame, &fate);
            }
            pipe.next_event().is_some()
        });
        self.pipes = pipes;
    }

    /// Adds a frame. With `may_be_overtaken`, later frames may arrive before it.
    fn insert(&mut self, (from, lane): (NodeId, LaneId), frame: Frame, delay: Duration, may_be_overtaken: bool) {
        let mut at = Instant::now() + delay;
        if !may_be_overtaken {
            let latest = self.latest.entry((from, lane)).or_insert(at);
            at = at.max(*latest);
            *latest = at;
        }
        self.sequence += 1;
        self.frames.insert((at, self.sequence), (from, frame));
    }

    fn next_event(&self) -> Option<Instant> {
        let arrival = self.frames.first_key_value().map(|((at, _), _)| *at);
        self.pipes.values().filter_map(Pipe::next_event).chain(arrival).min()
    }
}

/// A node's transport.
struct NodePort {
    node: NodeId,
    links: Arc<Links>,
    shared: Arc<Shared>,
    feature_level: ClusterLevel,
}

impl Transport for NodePort {
    fn links(&self) -> &Links {
        &self.links
    }

    fn send(&self, to: NodeId, lane: LaneId, frame: Frame) -> Result<(), SendError> {
        let receiver = {
            let receivers = self.shared.receivers.read();
            if !receivers.contains_key(&self.node) {
                return Err(SendError::NotConnected);
            }
            receivers.get(&to).cloned().ok_or(SendError::NotConnected)?
        };
        let link = (self.node, to);
        if self.shared.is_disconnected(link) {
            return Err(SendError::NotConnected);
        }
        let Some(fate) = self.shared.fate(link, is_order_independent(&frame), may_be_duplicated(&frame)) else {
            return Ok(());
        };
        let mut queue = receiver.queue.lock();
        if queue.closed {
            return Err(SendError::NotConnected);
        }
        if queue.frames.len() + queue.paused.len() >= MEMORY_QUEUE_FRAMES {
            return Err(SendError::QueueFull);
        }
        let before = queue.next_event();
        let shape = self.shared.shape(link);
        let measured = self.links.to(to);
        measured.record_round_trip(shape.mean_delay() + self.shared.shape((to, self.node)).mean_delay());
        if shape.bytes_per_s > 0 || queue.pipes.contains_key(&self.node) {
            let new = || Pipe::new(measured, self.shared.links_of(to).to(self.node));
            let pipe = queue.pipes.entry(self.node).or_insert_with(new);
            pipe.bytes_per_s = shape.bytes_per_s;
            if !pipe.push(lane, frame, fate) {
                return Err(SendError::QueueFull);
            }
        } else {
            queue.add((self.node, lane), frame, &fate);
        }
        let changed = queue.next_event() != before;
        drop(queue);
        if changed {
            receiver.arrived.notify_one();
        }
        Ok(())
    }

    fn set_addresses(&self, _addresses: &[(NodeId, String)]) {} // Nodes are found by id.

    fn feature_level(&self) -> &ClusterLevel {
        &self.feature_level
    }

    fn highest_level(&self, node: NodeId) -> Option<Level> {
        let is_attached = self.shared.receivers.read().contains_key(&node);
        let of_node = || self.shared.highest_levels.read().get(&node).copied().unwrap_or(Level::LATEST);
        is_attached.then(of_node)
    }

    fn on_connection_lost(&self, lost: ConnectionLost) {
        self.shared.lost.write().insert(self.node, Arc::new(lost));
    }
}

enum Next {
    /// This frame has arrived.
    Due(NodeId, Frame),
    /// The next frame arrives at this time.
    At(Instant),
    /// No frame is on its way.
    Nothing,
    /// The node was removed or attached again.
    Closed,
}

fn next(receiver: &Receiver, node: NodeId, shared: &Shared) -> Next {
    let mut queue = receiver.queue.lock();
    if queue.closed {
        return Next::Closed;
    }
    let now = Instant::now();
    queue.advance_pipes(now);
    loop {
        let Some(first) = queue.frames.first_entry().filter(|first| first.key().0 <= now) else {
            return queue.next_event().map_or(Next::Nothing, Next::At);
        };
        let (place, (from, frame)) = first.remove_entry();
        if !shared.is_paused((from, node)) {
            return Next::Due(from, frame);
        }
        queue.paused.insert(place, (from, frame));
    }
}

async fn deliver(node: NodeId, receiver: Arc<Receiver>, inbox: Arc<dyn Inbox>, shared: Arc<Shared>) {
    let mut delivered = 0;
    loop {
        match next(&receiver, node, &shared) {
            Next::Closed => return,
            Next::Nothing => receiver.arrived.notified().await,
            Next::At(at) => tokio::select! {
                biased;
                () = receiver.arrived.notified() => {}
                () = sleep_until(at) => {}
            },
            Next::Due(from, frame) => {
                if !shared.is_blocked((from, node)) {
                    inbox.deliver(from, frame);
                }
                delivered += 1;
                if delivered % DELIVER_FRAMES == 0 {
                    yield_now().await;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
