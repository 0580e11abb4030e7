//! Sends requests to nodes: over a connection to the node itself, or through another node.
//!
//! Firewalls, `docker -p`, `kubectl port-forward` and `ssh -L` let a client reach one node, but not the others, or not at
//! the addresses that the map has. The node that sends the map can be reached. It is the *relay*: it passes requests on to
//! the nodes to which this client cannot connect.
//!
//! | a request for a node to which there is | goes |
//! |---|---|
//! | a connection | over this connection |
//! | no connection, and none within half a second | through the relay |
//! | no connection, but the relay has reached it lately | through the relay, at once. The client tries to connect in the background |
//! | no connection, and the relay could not reach it either | over a connection, for which it waits. The relay is asked again after a second |
//!
//! A connection keeps the token with which it was made. If a node refuses that token and the source has another one, all
//! connections are replaced, and the request is sent again.
//!
//! Invariant: a write takes another way only if it certainly did not reach the node on the first one.

use crate::{
    channel::{Connector, Target},
    pipeline::{Pipeline, raise},
    query,
    router::{Awaited, Outgoing, newest_version, reminder::with_timer},
    routing::Routing,
};
use http::HeaderValue;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::NodeId,
};
use meridian_proto::{
    batch::{REQUEST_HEAD_BYTES_MAX, request_body},
    op::{self, Answer, Op},
    v1,
};
use parking_lot::{Mutex, RwLock};
use std::{
    collections::BTreeMap,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, timeout_at};

/// How long a request waits for a connection before it goes through the relay, besides three round trips.
const CONNECT_MAX: Duration = Duration::from_millis(500);
/// How often the client tries to connect to a node that it reaches through the relay.
const CONNECT_EVERY: Duration = Duration::from_secs(2);
/// After the relay could not reach a node, it is not asked for that node for this time.
const REST: Duration = Duration::from_secs(1);

/// What a connection is used for. Requests that wait for changes have their own, so that others never wait for them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Use {
    Requests,
    Watches,
    /// Pings must not wait behind the requests that they ask about.
    Pings,
}

/// The connections of one client to nodes.
#[derive(Debug)]
pub(crate) struct NodeCalls {
    connector: Connector,
    pipelines: RwLock<BTreeMap<(NodeId, Use), Arc<Pipeline>>>,
    relay: Mutex<Relay>,
    /// The highest version in any answer.
    seen: AtomicU64,
    /// How many messages were sent.
    pub(super) messages: Arc<AtomicU64>,
    /// The token of the source when the connections were last replaced, or at the start.
    token: Mutex<Option<HeaderValue>>,
    /// How often the connections were replaced because of a new token.
    token_changes: AtomicU64,
    /// The round trip to the node that sends the map.
    pub(super) round_trip: Mutex<Duration>,
}

/// The node that sends the map, and the requests that it passes on.
#[derive(Debug, Default)]
struct Relay {
    node: Option<RelayNode>,
    detours: BTreeMap<(NodeId, Use), Arc<Detour>>,
}

/// What is known of the node that sends the map.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RelayNode {
    pub(crate) address: String,
    /// The largest message that it accepts.
    pub(crate) message_bytes_max: usize,
}

/// The way through the relay to one node.
#[derive(Debug)]
struct Detour {
    target: Target,
    /// Made when the first request takes this way.
    pipeline: OnceLock<Pipeline>,
    state: Mutex<DetourState>,
}

#[derive(Clone, Copy, Debug)]
enum DetourState {
    /// It was not tried yet.
    New,
    /// It has led to the node. At this time, the client tries again to connect to the node itself.
    Works { connect_at: Instant },
    /// It did not lead to the node, and is not used until this time.
    Rests { until: Instant },
}

impl NodeCalls {
    pub(crate) fn new(connector: Connector) -> Self {
        let token = connector.token().and_then(|source| source.read().ok());
        Self {
            connector,
            messages: Arc::default(),
            token: Mutex::new(token.map(|token| token.header)),
            token_changes: AtomicU64::new(0),
            pipelines: RwLock::default(),
            relay: Mutex::default(),
            seen: AtomicU64::new(0),
            round_trip: Mutex::default(),
        }
    }

    /// Notes which node sends the map now.
    pub(crate) fn set_relay(&self, node: RelayNode) {
        let mut relay = self.relay.lock();
        if relay.node.as_ref() != Some(&node) {
            *relay = Relay { node: Some(node), detours: BTreeMap::new() };
        }
    }

    /// Sends a request to a node and waits for the answer, as [`Caller::call`](crate::Caller::call) describes.
    pub(crate) async fn call(
        &self,
        routing: &Routing,
        to: NodeId,
        request: Outgoing<'_>,
        deadline: Instant,
    ) -> Result<op::Reply, Error> {
        let token_changes = self.token_changes();
        let reply = self.call_once(routing, to, request, deadline).await;
        match refusal_of_token(&reply) {
            None => reply,
            Some(refusal) => {
                Box::pin(with_timer(async move {
                    self.renew_token(token_changes, &refusal, deadline).await?;
                    if refusal.outcome == Some(Outcome::Unknown) {
                        // The router must learn that this attempt may have written. It sends the write again.
                        let message = "the token was replaced while the write was under way";
                        return Err(Error::new(ErrorKind::OutcomeUnknown, message).outcome(Outcome::Unknown));
                    }
                    self.call_once(routing, to, request, deadline).await
                }))
                .await
            }
        }
    }

    /// Sends writes together, as [`Caller::send_bundle`](crate::Caller::send_bundle) describes. Only an existing connection to
    /// the node itself takes them.
    pub(crate) fn call_bundle(
        &self,
        routing: &Routing,
        to: NodeId,
        route: v1::Route,
        writes: &[Op],
        deadline: Instant,
    ) -> Option<Vec<Awaited<'_>>> {
        let token_changes = self.token_changes();
        let pipeline = self.connected(routing, to)?;
        let bodies = writes.iter().map(|op| self.body_of(Outgoing { route: Some(route), op }).ok());
        let sent = pipeline.send_bundle(bodies.collect::<Option<_>>()?, deadline)?;
        let awaited = sent.into_iter().map(|request| -> Awaited<'_> {
            Box::pin(async move {
                let reply = request.reply().await;
                self.see(&reply);
                let Some(refusal) = refusal_of_token(&reply) else { return reply };
                Box::pin(self.renew_token(token_changes, &refusal, deadline)).await?;
                // The router sends the write again, on a new connection.
                let replaced =
                    Error::new(ErrorKind::Unreachable, "the token was replaced while the write was under way");
                Err(Error { outcome: refusal.outcome, ..replaced })
            })
        });
        Some(awaited.collect())
    }

    /// Begins to connect to a node.
    pub(crate) fn prepare(&self, routing: &Routing, to: NodeId) {
        if let Ok(pipeline) = self.pipeline(routing, to, Use::Requests) {
            pipeline.prepare();
        }
    }

    /// How long the TCP handshake with a node took, if there has been one.
    pub(crate) fn handshake_time(&self, routing: &Routing, to: NodeId) -> Option<Duration> {
        let map = routing.look();
        let address = &map.node(to)?.address;
        let sends_map = self.relay.lock().node.as_ref().is_some_and(|relay| relay.address == *address);
        if sends_map {
            return Some(*self.round_trip.lock());
        }
        self.pipelines.read().get(&(to, Use::Requests))?.handshake_time()
    }

    /// For [`Self::renew_token`]. Must be read before the request is sent.
    pub(crate) fn token_changes(&self) -> u64 {
        self.token_changes.load(Ordering::Acquire)
    }

    /// Reads the token again after a node has refused a request, which was sent after this many `token_changes`. If it has
    /// changed, later requests use new connections. Requests under way keep the old ones until they have their answers.
    ///
    /// # Errors
    /// The refusal, if there is no other token to try.
    pub(crate) async fn renew_token(
        &self,
        token_changes: u64,
        refusal: &Error,
        deadline: Instant,
    ) -> Result<(), Error> {
        let Some(source) = self.connector.token() else { return Err(refusal.clone()) };
        if self.token_changes() != token_changes {
            return Ok(());
        }
        let explained = |why: &str| Error { message: format!("{}; {why}", refusal.message).into(), ..refusal.clone() };
        let read = timeout_at(deadline, source.read_again()).await.map_err(|_late| {
            let late = Error::new(ErrorKind::DeadlineExceeded, "the token callback did not answer before the deadline");
            Error { outcome: refusal.outcome, ..late }
        })?;
        let new = read.map_err(|error| explained(&error.message))?.header;
        let mut token = self.token.lock();
        if token.as_ref() != Some(&new) {
            *token = Some(new);
            self.pipelines.write().clear();
            self.relay.lock().detours.clear();
            self.token_changes.fetch_add(1, Ordering::AcqRel);
        }
        if self.token_changes() == token_changes { Err(refusal.clone()) } else { Ok(()) }
    }

    async fn call_once(
        &self,
        routing: &Routing,
        to: NodeId,
        request: Outgoing<'_>,
        deadline: Instant,
    ) -> Result<op::Reply, Error> {
        let used = match request.op {
            Op::Watch(_) => Use::Watches,
            _ if request.pinged().is_some() => Use::Pings,
            _ => Use::Requests,
        };
        let pipeline = self.pipeline(routing, to, used).map_err(|error| error.outcome(Outcome::NotApplied))?;
        if !pipeline.is_connected()
            && let Some(detour) = self.detour(to, used, pipeline.address())
            && let Some(answer) =
                Box::pin(with_timer(self.call_unconnected(&pipeline, &detour, request, deadline))).await
        {
            return answer;
        }
        pipeline.see(self.seen.load(Ordering::Relaxed));
        let reply = pipeline.send(self.body_of(request)?, deadline).await;
        self.see(&reply);
        reply
    }

    /// The connection to a node for one more request, if there is one now.
    pub(crate) fn connected(&self, routing: &Routing, to: NodeId) -> Option<Arc<Pipeline>> {
        let pipeline = self.pipeline(routing, to, Use::Requests).ok().filter(|pipeline| pipeline.is_connected())?;
        pipeline.see(self.seen.load(Ordering::Relaxed));
        Some(pipeline)
    }

    /// Notes the versions in a reply.
    pub(crate) fn see(&self, reply: &Result<op::Reply, Error>) {
        if let Ok(op::Reply { result: Some(answer), .. }) = reply {
            raise(&self.seen, newest_version(answer));
        }
    }

    /// The same for the answer to a get.
    pub(crate) fn see_got(&self, reply: &v1::GetReply) {
        raise(
            &self.seen,
            reply.row.as_ref().map_or_else(|| newest_version(&Answer::Get(reply.clone())), |row| row.version),
        );
    }

    /// Sends a request through the relay, unless there soon is a connection. `None`: it was not sent, or did not reach the
    /// node.
    async fn call_unconnected(
        &self,
        direct: &Pipeline,
        detour: &Detour,
        request: Outgoing<'_>,
        deadline: Instant,
    ) -> Option<Result<op::Reply, Error>> {
        let longest = CONNECT_MAX + 3 * *self.round_trip.lock();
        let soon = longest.min(deadline.saturating_duration_since(Instant::now()) / 2);
        if !detour.is_known_to_work(direct) && direct.connects_within(soon).await {
            return None;
        }
        // A relay passes on only what the other node answers itself. The router sends the route again in its next round.
        if request.route.is_none() && !matches!(request.op, Op::OpenSession(_)) {
            let message = format!("no connection to {}, which was to forward the request", direct.address());
            return Some(Err(Error::new(ErrorKind::Unreachable, message).outcome(Outcome::NotApplied)));
        }
        detour.call(self.body_of(request), deadline).await
    }

    /// Encodes a request.
    ///
    /// # Errors
    /// If it is larger than the largest message of a node. The node would end the connection, and with it all other
    /// requests.
    fn body_of(&self, request: Outgoing<'_>) -> Result<Vec<u8>, Error> {
        let body = request_body(request.route.as_ref(), Some(request.op));
        let bytes = body.len() + 2 * REQUEST_HEAD_BYTES_MAX;
        if bytes <= query::MESSAGE_BYTES_MAX {
            return Ok(body);
        }
        let limit = self.relay.lock().node.as_ref().map_or(query::MESSAGE_BYTES_MAX, |node| node.message_bytes_max);
        if bytes <= limit { Ok(body) } else { Err(query::too_large(request.op, limit).outcome(Outcome::NotApplied)) }
    }

    /// The pipeline to a node. Makes one if there is none, or if the node has moved to another address.
    fn pipeline(&self, routing: &Routing, to: NodeId, used: Use) -> Result<Arc<Pipeline>, Error> {
        let map = routing.look();
        let Some(node) = map.node(to) else {
            return Err(Error::new(ErrorKind::Unreachable, format!("the address of {to} is not known")));
        };
        if let Some(pipeline) = self.pipelines.read().get(&(to, used)).filter(|p| p.address() == node.address) {
            return Ok(Arc::clone(pipeline));
        }
        let mut pipelines = self.pipelines.write();
        pipelines.retain(|(id, _), pipeline| map.node(*id).is_some_and(|node| node.address == pipeline.address()));
        if let Some(pipeline) = pipelines.get(&(to, used)) {
            return Ok(Arc::clone(pipeline));
        }
        let pipeline = Arc::new(Pipeline::counting(
            self.connector.target(&node.address)?.meant_for(to),
            Arc::clone(&self.messages),
        ));
        pipelines.insert((to, used), Arc::clone(&pipeline));
        Ok(pipeline)
    }

    /// The way through the relay to the node at `address`. `None`: there is none, or it was of no use lately.
    fn detour(&self, to: NodeId, used: Use, address: &str) -> Option<Arc<Detour>> {
        let mut relay = self.relay.lock();
        let Relay { node, detours } = &mut *relay;
        let node = node.as_ref().filter(|node| node.address != address)?;
        let detour = match detours.get(&(to, used)) {
            Some(detour) => Arc::clone(detour),
            None => {
                let detour = Arc::new(Detour::new(&self.connector, node, to)?);
                detours.insert((to, used), Arc::clone(&detour));
                detour
            }
        };
        let rests = matches!(*detour.state.lock(), DetourState::Rests { until } if Instant::now() < until);
        (!rests).then_some(detour)
    }
}

impl Detour {
    fn new(connector: &Connector, relay: &RelayNode, to: NodeId) -> Option<Self> {
        // The client is connected to this address, so it is no malformed one.
        let target = connector.target(&relay.address).ok()?.passing_to(to);
        Some(Self { target, pipeline: OnceLock::new(), state: Mutex::new(DetourState::New) })
    }

    /// Whether requests have lately reached the node this way. Then lets the client connect to the node itself from time to
    /// time.
    fn is_known_to_work(&self, direct: &Pipeline) -> bool {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let DetourState::Works { connect_at } = &mut *state else { return false };
        if *connect_at <= now {
            *connect_at = now + CONNECT_EVERY;
            direct.connect();
        }
        true
    }

    /// Sends a request this way. `None`: it did not reach the node.
    async fn call(&self, body: Result<Vec<u8>, Error>, deadline: Instant) -> Option<Result<op::Reply, Error>> {
        let body = match body {
            Ok(body) => body,
            Err(error) => return Some(Err(error)),
        };
        let answer = self.pipeline.get_or_init(|| Pipeline::to(self.target.clone())).send(body, deadline).await;
        let error = match &answer {
            Ok(op::Reply { result: Some(Answer::Error(error)), .. }) => Some(Error::from(error.clone())),
            Ok(_) => None,
            Err(error) => Some(error.clone()),
        };
        let (mut state, now) = (self.state.lock(), Instant::now());
        match error {
            // The relay is gone, or has no contact with the node either.
            Some(error) if error.kind() == ErrorKind::Unreachable && error.outcome != Some(Outcome::Unknown) => {
                *state = DetourState::Rests { until: now + REST };
                return None;
            }
            _ if answer.is_ok() && !matches!(*state, DetourState::Works { .. }) => {
                *state = DetourState::Works { connect_at: now + CONNECT_EVERY };
            }
            _ => {}
        }
        drop(state);
        Some(answer)
    }
}

/// The error of a request, if a node has refused its token.
pub(super) fn refusal_of_token(reply: &Result<op::Reply, Error>) -> Option<Error> {
    let error = match reply {
        Ok(op::Reply { result: Some(Answer::Error(error)), .. }) => Error::from(error.clone()),
        Ok(_) => return None,
        Err(error) => error.clone(),
    };
    (error.kind() == ErrorKind::Unauthenticated).then_some(error)
}
