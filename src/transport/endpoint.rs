//! Calls over a [`Transport`], and services that handle incoming frames.
//!
//! Invariants:
//! * a frame is sent when [`Endpoint::call`] or [`Endpoint::cast`] is called, not when the future is first polled. So
//!   frames are sent in the order of the calls;
//! * a call is forgotten when it is answered, when its deadline passes, when its future is dropped, and when the
//!   connection that carried it has ended: no caller waits for a node that is known to be gone;
//! * an answer counts only if it comes from the node that was called and has the same kind. Call ids begin at a random
//!   number, so that an answer to a call that this node made before a restart matches no new call.

use super::{
    Frame, Inbox, Kind, LaneId, SendError, Transport,
    link::{Link, SHORT_FRAME_BYTES},
};
use bytes::Bytes;
use meridian_base::{feature::ClusterLevel, key::NodeId};
use meridian_env as env;
use parking_lot::{Mutex, RwLock};
use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    sync::{broadcast, oneshot},
    time::{Instant, timeout_at},
};

/// Calls of one node that may wait for an answer at the same time.
pub const CALLS_MAX: usize = 1 << 16;

/// Upper limit of every call's deadline.
pub const CALL_DEADLINE_MAX: Duration = Duration::from_secs(600);

/// A receiver of [`Endpoint::lost_connections`] that lags behind by more events than this misses the oldest.
const LOST_CONNECTIONS_MAX: usize = 64;
/// Answers up to this length are urgent. Otherwise data in one direction would hold up the acknowledgements of the other.
const URGENT_ANSWER_BYTES: usize = 1 << 10;

/// Why a call has no answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CallError {
    /// The node is not connected. The call was not sent.
    #[error("not connected")]
    NotConnected,
    /// The queue to the node is full or cannot be through by the deadline, or too many calls wait. The call was not sent.
    #[error("queue full")]
    QueueFull,
    /// No answer came before the deadline. The other node may have acted on the call.
    #[error("no answer in time")]
    Timeout,
    /// The connection ended before an answer came. The other node may have acted on the call.
    #[error("connection lost")]
    Lost,
    /// This endpoint was closed. The other node may have acted on the call.
    #[error("stopped")]
    Stopped,
}

impl CallError {
    /// Whether the other node may have acted on the call.
    #[must_use]
    pub const fn may_have_arrived(self) -> bool {
        matches!(self, Self::Timeout | Self::Lost | Self::Stopped)
    }
}

impl From<SendError> for CallError {
    fn from(error: SendError) -> Self {
        match error {
            SendError::NotConnected => Self::NotConnected,
            SendError::QueueFull => Self::QueueFull,
        }
    }
}

/// Handles the frames of one kind.
pub trait Service: Send + Sync + 'static {
    /// Handles one call or cast. Frames come in the order in which `from` sent them. Must not block; may spawn tasks.
    /// The `reply` to a cast is ignored.
    fn handle(&self, from: NodeId, body: Bytes, reply: Reply);
}

/// Sends the answer to a call. If it is dropped without an answer, the caller waits until its deadline.
pub struct Reply {
    outbound: Arc<Outbound>,
    to: NodeId,
    kind: Kind,
    call: u64,
}

impl Reply {
    /// Sends the answer. It is lost if the caller cannot be reached now; then the caller's deadline passes.
    pub fn send(self, body: Bytes) {
        if self.call == 0 {
            return;
        }
        if self.to == self.outbound.me {
            self.outbound.answer(self.to, self.kind, self.call, body);
            return;
        }
        let is_urgent = self.kind.is_urgent(body.len()) || body.len() <= URGENT_ANSWER_BYTES;
        let lane = self.outbound.lane(self.to, self.kind, is_urgent);
        let frame = Frame { kind: self.kind, call: self.call, reply: true, body };
        if let Err(error) = self.outbound.transport.send(self.to, lane, frame) {
            tracing::debug!(to = %self.to, kind = ?self.kind, %error, "answer lost");
        }
    }

    /// Whether the caller expects an answer: false for a cast.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        self.call != 0
    }
}

impl std::fmt::Debug for Reply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Reply(to {}, {:?}, call {})", self.to, self.kind, self.call)
    }
}

/// The transport and the calls that wait for answers. The endpoint shares it with its [`Reply`]s.
struct Outbound {
    me: NodeId,
    transport: Arc<dyn Transport>,
    calls: Mutex<PendingCalls>,
    lost_connections: broadcast::Sender<NodeId>,
}

struct PendingCalls {
    next: u64,
    closed: bool,
    waiting: BTreeMap<u64, PendingCall>,
}

type Answer = oneshot::Receiver<Result<Bytes, CallError>>;

struct PendingCall {
    to: NodeId,
    lane: LaneId,
    kind: Kind,
    answer: oneshot::Sender<Result<Bytes, CallError>>,
}

impl Outbound {
    /// The lane for a frame. Urgent frames share packets with the others unless they would wait behind them.
    fn lane(&self, to: NodeId, kind: Kind, is_urgent: bool) -> LaneId {
        let would_wait = is_urgent && self.transport.links().to(to).is_backed_up(kind.lane());
        if would_wait { LaneId::Control } else { kind.lane() }
    }

    /// Completes the call that this answer belongs to, if it still waits.
    fn answer(&self, from: NodeId, kind: Kind, call: u64, body: Bytes) {
        let mut calls = self.calls.lock();
        if !calls.waiting.get(&call).is_some_and(|waiting| waiting.to == from && waiting.kind == kind) {
            return; // The call has ended, or there was none.
        }
        let waiting = calls.waiting.remove(&call);
        drop(calls);
        if let Some(waiting) = waiting {
            // Fails if the call's future was dropped at this moment. Then the answer is not needed.
            let _ = waiting.answer.send(Ok(body));
        }
    }

    /// Fails the calls that were sent to a node over a connection that has ended.
    fn fail_lost(&self, to: NodeId, lane: Option<LaneId>, unsent: &[u64]) {
        let lost: BTreeMap<u64, PendingCall> = {
            let mut calls = self.calls.lock();
            let waiting = std::mem::take(&mut calls.waiting).into_iter();
            let (lost, kept) =
                waiting.partition(|(_, waiting)| waiting.to == to && lane.is_none_or(|lane| lane == waiting.lane));
            calls.waiting = kept;
            lost
        };
        let unsent: BTreeSet<u64> = unsent.iter().copied().collect();
        for (call, waiting) in lost {
            let error = if unsent.contains(&call) { CallError::NotConnected } else { CallError::Lost };
            // Fails if the call's future was dropped.
            let _ = waiting.answer.send(Err(error));
        }
    }
}

/// A call that was sent, and the future of its answer. It has no deadline. Dropping it forgets the call.
pub struct Call {
    outbound: Arc<Outbound>,
    call: u64,
    lane: LaneId,
    answer: Answer,
}

impl Future for Call {
    type Output = Result<Bytes, CallError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.answer).poll(cx).map(|answer| answer.unwrap_or(Err(CallError::Stopped)))
    }
}

impl std::fmt::Debug for Call {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Call({})", self.call)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.outbound.calls.lock().waiting.remove(&self.call);
    }
}

/// One node's access to the transport.
pub struct Endpoint {
    /// The scope of the node. Services handle frames in it, so that the tasks they spawn end with the node.
    scope: Option<Arc<env::Scope>>,
    outbound: Arc<Outbound>,
    services: RwLock<BTreeMap<Kind, Arc<dyn Service>>>,
    /// When the last frame of each node arrived.
    contacts: RwLock<BTreeMap<NodeId, Mutex<Instant>>>,
}

impl Endpoint {
    /// The endpoint of node `me`. Belongs to the caller's scope and draws its first call id from it.
    #[must_use]
    pub fn new(me: NodeId, transport: Arc<dyn Transport>) -> Arc<Self> {
        let calls = PendingCalls { next: env::random_u64(), closed: false, waiting: BTreeMap::new() };
        let (lost_connections, _) = broadcast::channel(LOST_CONNECTIONS_MAX);
        let outbound = Arc::new(Outbound { me, transport, calls: Mutex::new(calls), lost_connections });
        let weak = Arc::downgrade(&outbound);
        outbound.transport.on_connection_lost(Box::new(move |to, lane, unsent| {
            if let Some(outbound) = weak.upgrade() {
                outbound.fail_lost(to, lane, unsent);
                let _nobody_listens = outbound.lost_connections.send(to);
            }
        }));
        Arc::new(Self { scope: env::scope(), outbound, services: RwLock::default(), contacts: RwLock::default() })
    }

    /// This node.
    #[must_use]
    pub fn me(&self) -> NodeId {
        self.outbound.me
    }

    /// The transport.
    #[must_use]
    pub fn transport(&self) -> &Arc<dyn Transport> {
        &self.outbound.transport
    }

    /// Lets `service` handle the frames of `kind` from now on. Frames of a kind without a service are dropped.
    pub fn register(&self, kind: Kind, service: Arc<dyn Service>) {
        self.services.write().insert(kind, service);
    }

    /// Sends `body` to node `to` and waits for the answer until `deadline` has passed.
    ///
    /// A call to this node itself runs the service before this function returns: the caller must hold no lock that the
    /// service needs.
    ///
    /// # Errors
    /// See [`CallError`]. A late answer is dropped.
    pub fn call(
        &self,
        to: NodeId,
        kind: Kind,
        body: Bytes,
        deadline: Duration,
    ) -> impl Future<Output = Result<Bytes, CallError>> + Send + use<> {
        let until = Instant::now() + deadline.min(CALL_DEADLINE_MAX);
        let is_urgent = kind.is_urgent(body.len());
        let begun = match kind.is_client_traffic() && self.is_hopeless(to, body.len(), deadline) {
            true => Err(CallError::QueueFull),
            false => self.begin_call(to, kind, body, is_urgent),
        };
        async move { timeout_at(until, begun?).await.unwrap_or(Err(CallError::Timeout)) }
    }

    /// Whether the link is so full that a long request would arrive after its deadline.
    fn is_hopeless(&self, to: NodeId, bytes: usize, deadline: Duration) -> bool {
        if bytes <= SHORT_FRAME_BYTES {
            return false;
        }

        // A request overtakes the entries that wait for the window. Those of a slow follower can be many seconds long.
        let link = self.link(to);
        let ahead = link.under_way_before(LaneId::Normal, link.position(LaneId::Normal));
        link.figures_of(LaneId::Normal).time_for(ahead + bytes as u64) > Some(deadline)
    }

    /// As [`Self::call`], but gives up only when neither the request nor the answer has moved for `patience` and two round
    /// trips, or after [`CALL_DEADLINE_MAX`]. These times count from the first poll.
    ///
    /// # Errors
    /// See [`CallError`].
    pub fn call_while_moving(
        &self,
        to: NodeId,
        kind: Kind,
        body: Bytes,
        patience: Duration,
    ) -> impl Future<Output = Result<Bytes, CallError>> + Send + use<> {
        let link = self.link(to);
        let is_urgent = kind.is_urgent(body.len());
        let begun = self.begin_call(to, kind, body, is_urgent).map(|call| (link.position(call.lane), call));
        async move {
            let (position, mut call) = begun?;
            let mut moved_at = Instant::now();
            let latest = moved_at + CALL_DEADLINE_MAX;
            loop {
                let was_under_way = !link.has_delivered(call.lane, position);
                let until = latest.min(moved_at + patience + 2 * link.round_trip());
                if let Ok(answer) = timeout_at(until, &mut call).await {
                    return answer;
                }
                let request_moved_at = link.moved_at(call.lane).filter(|_| was_under_way);
                let moved_again = request_moved_at.max(link.answer_moved_at(call.call));
                moved_at = moved_again.filter(|at| *at > moved_at && until < latest).ok_or(CallError::Timeout)?;
            }
        }
    }

    /// Sends a call for which the caller keeps the time. An urgent one may overtake earlier frames.
    ///
    /// # Errors
    /// When the call was not sent.
    pub fn begin_call(&self, to: NodeId, kind: Kind, body: Bytes, is_urgent: bool) -> Result<Call, CallError> {
        let lane = self.outbound.lane(to, kind, is_urgent);
        let (answer, receiver) = oneshot::channel();
        let call = {
            let mut calls = self.outbound.calls.lock();
            if calls.closed {
                return Err(CallError::NotConnected);
            }
            if calls.waiting.len() >= CALLS_MAX {
                return Err(CallError::QueueFull);
            }
            calls.next = calls.next.wrapping_add(1).max(1);
            let call = calls.next;
            calls.waiting.insert(call, PendingCall { to, lane, kind, answer });
            call
        };
        let begun = Call { outbound: Arc::clone(&self.outbound), call, lane, answer: receiver };
        if to == self.me() {
            self.dispatch(to, kind, call, body);
        } else {
            self.outbound.transport.send(to, lane, Frame { kind, call, reply: false, body })?;
        }
        Ok(begun)
    }

    /// Sends `body` to node `to` without expecting an answer.
    ///
    /// # Errors
    /// When the frame was dropped at once. `Ok` does not mean that the frame will arrive.
    pub fn cast(&self, to: NodeId, kind: Kind, body: Bytes) -> Result<(), SendError> {
        if to == self.me() {
            self.dispatch(to, kind, 0, body);
            return Ok(());
        }
        let lane = self.outbound.lane(to, kind, kind.is_urgent(body.len()));
        self.outbound.transport.send(to, lane, Frame { kind, call: 0, reply: false, body })
    }

    /// What this node knows of its link to another.
    #[must_use]
    pub fn link(&self, to: NodeId) -> Arc<Link> {
        self.outbound.transport.links().to(to)
    }

    /// The frames of a known node take only its own lock.
    fn note_contact(&self, node: NodeId) {
        if let Some(at) = self.contacts.read().get(&node) {
            *at.lock() = Instant::now();
            return;
        }
        self.contacts.write().insert(node, Mutex::new(Instant::now()));
    }

    /// Time since the last frame from `node`; `None` if there was none yet.
    #[must_use]
    pub fn last_contact(&self, node: NodeId) -> Option<Duration> {
        self.contacts.read().get(&node).map(|at| at.lock().elapsed())
    }

    /// The feature level of the cluster. It can be asked for each request, as it takes no lock.
    #[must_use]
    pub fn feature_level(&self) -> &ClusterLevel {
        self.outbound.transport.feature_level()
    }

    /// Drops the time of the last frame of the nodes that have left the map.
    pub fn forget(&self, is_forgotten: &dyn Fn(NodeId) -> bool) {
        self.contacts.write().retain(|node, _| !is_forgotten(*node));
    }

    /// Time since the last frame, for every node that ever sent one.
    #[must_use]
    pub fn contacts(&self) -> BTreeMap<NodeId, Duration> {
        self.contacts.read().iter().map(|(node, at)| (*node, at.lock().elapsed())).collect()
    }

    /// Receives the id of each node to which a connection ends from now on. If that node still runs, later frames open
    /// a new connection.
    #[must_use]
    pub fn lost_connections(&self) -> broadcast::Receiver<NodeId> {
        self.outbound.lost_connections.subscribe()
    }

    /// Number of calls that wait for an answer.
    #[must_use]
    pub fn calls_waiting(&self) -> usize {
        self.outbound.calls.lock().waiting.len()
    }

    /// Drops all services and fails all calls. This breaks the reference cycles between an endpoint and its services.
    pub fn close(&self) {
        let services = std::mem::take(&mut *self.services.write());
        let waiting = {
            let mut calls = self.outbound.calls.lock();
            calls.closed = true;
            std::mem::take(&mut calls.waiting)
        };
        drop((services, waiting));
    }

    fn dispatch(&self, from: NodeId, kind: Kind, call: u64, body: Bytes) {
        let Some(service) = self.services.read().get(&kind).cloned() else {
            tracing::debug!(%from, ?kind, "frame of a kind that nothing handles");
            return;
        };
        let reply = Reply { outbound: Arc::clone(&self.outbound), to: from, kind, call };
        match &self.scope {
            Some(scope) => scope.enter(|| service.handle(from, body, reply)),
            None => service.handle(from, body, reply),
        }
    }
}

impl Inbox for Endpoint {
    fn deliver(&self, from: NodeId, frame: Frame) {
        self.note_contact(from);
        if frame.reply {
            self.outbound.answer(from, frame.kind, frame.call, frame.body);
        } else {
            self.dispatch(from, frame.kind, frame.call, frame.body);
        }
    }
}

impl std::fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Endpoint").field("me", &self.me()).finish_non_exhaustive()
    }
}

#[cfg(test)]
pub(super) mod tests;
