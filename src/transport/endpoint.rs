//! Calls with deadlines over a [`Transport`], and services that handle incoming frames.
//!
//! Invariants:
//! * a frame is sent when [`Endpoint::call`] or [`Endpoint::cast`] is called, not when the future is first polled. So
//!   frames are sent in the order of the calls;
//! * a call is forgotten when it is answered, when its deadline passes, when its future is dropped, and when the
//!   connection that carried it has ended: no caller waits for a node that is known to be gone;
//! * an answer counts only if it comes from the node that was called and has the same kind. Call ids begin at a random
//!   number, so that an answer to a call that this node made before a restart matches no new call.

use super::{Frame, Inbox, Kind, SendError, Transport};
use bytes::Bytes;
use meridian_base::{feature::ClusterLevel, key::NodeId};
use meridian_env as env;
use parking_lot::{Mutex, RwLock};
use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    sync::Arc,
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

/// Why a call has no answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CallError {
    /// The node is not connected. The call was not sent.
    #[error("not connected")]
    NotConnected,
    /// The queue to the node is full, or too many calls wait for answers. The call was not sent.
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
        let frame = Frame { kind: self.kind, call: self.call, reply: true, body };
        if let Err(error) = self.outbound.transport.send(self.to, frame) {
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
    kind: Kind,
    answer: oneshot::Sender<Result<Bytes, CallError>>,
}

impl Outbound {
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
    fn fail_lost(&self, to: NodeId, carried: fn(Kind) -> bool, unsent: &[u64]) {
        let lost: BTreeMap<u64, PendingCall> = {
            let mut calls = self.calls.lock();
            let waiting = std::mem::take(&mut calls.waiting).into_iter();
            let (lost, kept) = waiting.partition(|(_, waiting)| waiting.to == to && carried(waiting.kind));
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

/// Forgets a call when dropped: it is answered, its deadline has passed, or its future was dropped.
struct CallGuard {
    outbound: Arc<Outbound>,
    call: u64,
}

impl Drop for CallGuard {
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
    contacts: Mutex<BTreeMap<NodeId, Instant>>,
}

impl Endpoint {
    /// The endpoint of node `me`. Belongs to the caller's scope and draws its first call id from it.
    #[must_use]
    pub fn new(me: NodeId, transport: Arc<dyn Transport>) -> Arc<Self> {
        let calls = PendingCalls { next: env::random_u64(), closed: false, waiting: BTreeMap::new() };
        let (lost_connections, _) = broadcast::channel(LOST_CONNECTIONS_MAX);
        let outbound = Arc::new(Outbound { me, transport, calls: Mutex::new(calls), lost_connections });
        let weak = Arc::downgrade(&outbound);
        outbound.transport.on_connection_lost(Box::new(move |to, carried, unsent| {
            if let Some(outbound) = weak.upgrade() {
                outbound.fail_lost(to, carried, unsent);
                let _nobody_listens = outbound.lost_connections.send(to);
            }
        }));
        Arc::new(Self { scope: env::scope(), outbound, services: RwLock::default(), contacts: Mutex::default() })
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
        let begun = self.begin_call(to, kind, body);
        async move {
            let (_forget_when_done, answer) = begun?;
            match timeout_at(until, answer).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(_closed)) => Err(CallError::Stopped),
                Err(_elapsed) => Err(CallError::Timeout),
            }
        }
    }

    fn begin_call(&self, to: NodeId, kind: Kind, body: Bytes) -> Result<(CallGuard, Answer), CallError> {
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
            calls.waiting.insert(call, PendingCall { to, kind, answer });
            call
        };
        let guard = CallGuard { outbound: Arc::clone(&self.outbound), call };
        if to == self.me() {
            self.dispatch(to, kind, call, body);
        } else {
            self.outbound.transport.send(to, Frame { kind, call, reply: false, body })?;
        }
        Ok((guard, receiver))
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
        self.outbound.transport.send(to, Frame { kind, call: 0, reply: false, body })
    }

    /// Time since the last frame from `node`; `None` if there was none yet.
    #[must_use]
    pub fn last_contact(&self, node: NodeId) -> Option<Duration> {
        self.contacts.lock().get(&node).map(Instant::elapsed)
    }

    /// The feature level of the cluster. It can be asked for each request, as it takes no lock.
    #[must_use]
    pub fn feature_level(&self) -> &ClusterLevel {
        self.outbound.transport.feature_level()
    }

    /// Time since the last frame, for every node that ever sent one.
    #[must_use]
    pub fn contacts(&self) -> BTreeMap<NodeId, Duration> {
        self.contacts.lock().iter().map(|(node, at)| (*node, at.elapsed())).collect()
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
        self.contacts.lock().insert(from, Instant::now());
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
pub(super) mod tests {
    use super::{super::memory::MemoryNetwork, *};

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const SOON: Duration = Duration::from_secs(1);

    /// A service that spawns a task which never ends.
    struct SpawnTask;
    impl Service for SpawnTask {
        fn handle(&self, _from: NodeId, _body: Bytes, _reply: Reply) {
            env::spawn(std::future::pending::<()>());
        }
    }

    #[tokio::test]
    async fn tasks_that_a_service_spawns_belong_to_the_scope_of_the_endpoint() {
        let scope = env::Scope::seeded(1);
        let network = MemoryNetwork::new(1);
        let endpoint = scope.enter(|| Endpoint::new(A, network.port(A)));
        endpoint.register(Kind::ClientRequest, Arc::new(SpawnTask));
        assert_eq!(scope.live_tasks(), 0);
        endpoint.deliver(B, Frame { kind: Kind::ClientRequest, reply: false, call: 0, body: Bytes::new() });
        assert_eq!(scope.live_tasks(), 1);
    }

    /// Answers with the same body, or never if the body is empty.
    struct Echo;
    impl Service for Echo {
        fn handle(&self, _from: NodeId, body: Bytes, reply: Reply) {
            if !body.is_empty() {
                reply.send(body);
            }
        }
    }

    /// Records the bodies that arrive, and answers with the same.
    #[derive(Default)]
    pub(crate) struct Recorder(pub(crate) Mutex<Vec<Bytes>>);
    impl Service for Recorder {
        fn handle(&self, _from: NodeId, body: Bytes, reply: Reply) {
            self.0.lock().push(body.clone());
            reply.send(body);
        }
    }

    fn pair() -> (MemoryNetwork, Arc<Endpoint>, Arc<Endpoint>) {
        let network = MemoryNetwork::new(1);
        let [a, b] = [A, B].map(|node| {
            let endpoint = Endpoint::new(node, network.port(node));
            network.attach(node, endpoint.clone());
            endpoint.register(Kind::ClientRequest, Arc::new(Echo));
            endpoint
        });
        (network, a, b)
    }

    fn number(n: u64) -> Bytes {
        Bytes::copy_from_slice(&n.to_be_bytes())
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_can_call_another_and_itself() {
        let (_network, a, _b) = pair();
        for to in [A, B] {
            assert_eq!(a.call(to, Kind::ClientRequest, "x".into(), SOON).await, Ok("x".into()));
        }
        assert_eq!(a.calls_waiting(), 0);
        assert!(a.last_contact(B).is_some() && a.contacts().len() == 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_is_forgotten_when_it_times_out_or_is_dropped() {
        let (_network, a, _b) = pair();
        let start = Instant::now();
        assert_eq!(a.call(B, Kind::ClientRequest, Bytes::new(), SOON).await, Err(CallError::Timeout));
        assert!(start.elapsed() >= SOON && start.elapsed() < 2 * SOON);
        assert_eq!(a.calls_waiting(), 0);
        let dropped = a.call(B, Kind::ClientRequest, Bytes::new(), SOON);
        assert_eq!(a.calls_waiting(), 1);
        drop(dropped);
        assert_eq!(a.calls_waiting(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_to_an_unreachable_node_fails_at_once() {
        let (network, a, _b) = pair();
        network.remove(B);
        assert_eq!(a.call(B, Kind::ClientRequest, "x".into(), SOON).await, Err(CallError::NotConnected));
        assert_eq!(a.calls_waiting(), 0);
        assert_eq!(a.cast(B, Kind::ClientRequest, "x".into()), Err(SendError::NotConnected));
    }

    #[tokio::test]
    async fn calls_arrive_in_the_order_in_which_they_were_made() {
        let (_network, a, b) = pair();
        let recorder = Arc::new(Recorder::default());
        b.register(Kind::RaftAppend, recorder.clone());
        let mut calls: Vec<_> = (0..2_000).map(|n| a.call(B, Kind::RaftAppend, number(n), SOON)).collect();
        calls.reverse();
        for (call, n) in calls.into_iter().zip((0..2_000).rev()) {
            assert_eq!(call.await, Ok(number(n)));
        }
        assert_eq!(*recorder.0.lock(), (0..2_000).map(number).collect::<Vec<_>>());
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_from_another_node_or_for_another_kind_is_ignored() {
        let (_network, a, _b) = pair();
        let call = a.call(B, Kind::ClientRequest, Bytes::new(), SOON);
        let id = *a.outbound.calls.lock().waiting.keys().next().unwrap();
        let answer = |kind| Frame { kind, call: id, reply: true, body: "forged".into() };
        a.deliver(NodeId(3), answer(Kind::ClientRequest));
        a.deliver(B, answer(Kind::DriverCommand));
        assert_eq!(a.calls_waiting(), 1);
        a.deliver(B, answer(Kind::ClientRequest));
        assert_eq!(call.await, Ok("forged".into()));
    }

    #[tokio::test(start_paused = true)]
    async fn the_number_of_waiting_calls_is_bounded() {
        let (_network, a, _b) = pair();
        let calls: Vec<_> = (0..CALLS_MAX).map(|_| a.call(A, Kind::ClientRequest, Bytes::new(), SOON)).collect();
        assert_eq!(a.call(A, Kind::ClientRequest, "x".into(), SOON).await, Err(CallError::QueueFull));
        drop(calls);
        assert_eq!(a.call(A, Kind::ClientRequest, "x".into(), SOON).await, Ok("x".into()));
    }

    #[tokio::test(start_paused = true)]
    async fn closing_an_endpoint_ends_calls_and_drops_services() {
        let (_network, a, _b) = pair();
        let recorder = Arc::new(Recorder::default());
        a.register(Kind::DriverCommand, recorder.clone());
        let call = a.call(B, Kind::ClientRequest, Bytes::new(), SOON);
        a.close();
        assert_eq!(call.await, Err(CallError::Stopped));
        assert_eq!(Arc::strong_count(&recorder), 1);
    }

    #[test]
    fn call_ids_begin_at_a_random_number() {
        let first = |seed| {
            let network = MemoryNetwork::new(1);
            env::Scope::seeded(seed).enter(|| Endpoint::new(A, network.port(A)).outbound.calls.lock().next)
        };
        assert_ne!(first(1), first(2));
        assert_eq!(first(1), first(1));
    }
}
