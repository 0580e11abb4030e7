//! The way into a node for all requests that read and write rows.
//!
//! Requests arrive in six ways, and each has its method here:
//!
//! | a request arrives | through | and calls |
//! |---|---|---|
//! | as a unary gRPC call | `calls`, `kv` | [`Responder::answer_op`] |
//! | as a streamed scan | `calls`, `kv` | [`Responder::scan_pages`] |
//! | in a pipeline, alone or with others | `pipeline` | [`Responder::read_at_once`], or else [`Responder::reply_together`] |
//! | in a pipeline whose requests are for another node | `pipeline` | [`Responder::pass_on`] |
//! | from another node that passes it on | `ForwardedRequests` | [`Responder::reply`] |
//! | in a bundle that another node passes on | `ForwardedBundles` | [`Responder::reply_together`] |
//!
//! All of them do the same with a request:
//!
//! 1. `Process::admit` refuses it if this process does not run as a node, or stops. Requests from other nodes skip this
//!    step: they arrive over a connection that exists only while both nodes run.
//! 2. [`patience`] limits its deadline. If it does not name its partition, `Responder::apply_limits` limits its size.
//! 3. It is executed. If it names its partition, this node's replica answers (`Executor`), or refuses and names a
//!    better node. Otherwise the client library's [`Router`], which runs in each server too, finds the partitions and
//!    asks their leaders.
//! 4. `Received::finish` checks the answer (see `AnswerRules`) and counts it in the metrics.
//!
//! A client that cannot connect to a node has another node pass its requests on. Then the other node does steps 1 and 2, and
//! sends the request on as the router would.
//!
//! Invariant: a request that another node passed on is answered here or refused. It is never passed on again.

use super::{
    SharedCheck,
    answer_rules::AnswerRules,
    collector::BUNDLE_MAX,
    commits,
    etcd::Stores,
    executor::{Executor, Terms, alike, keyspace_unknown},
    forwarding::{self, Forwarder, reply_of},
    leases::{
        Leases,
        keeper::{self, EndedLeases},
    },
    pages::Pages,
    read_stats::ReadStats,
    reads::handover,
    request_counts::RequestCounts,
    shared_watches::{StreamWatcher, WatchTopics},
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt as _, stream};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{NodeId, PartitionId},
};
use meridian_client::{
    query,
    router::{Caller as _, Outgoing, Router},
};
use meridian_env as env;
use meridian_node::{Node, config::Limits};
use meridian_proto::{
    batch::{Items, Requests},
    op::{self, Answer, Op, Rows},
    plain, v1,
};
use meridian_telemetry::{self as telemetry, traces::Span};
use meridian_transport::{
    Kind,
    endpoint::{Reply, Service},
};
use prost::Message as _;
use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::Instant;

/// Longest time that a request can take.
const DEADLINE_MAX: Duration = Duration::from_secs(3_600);

/// How long a request may take: as long as its client asks for, or else the default of the node.
pub fn patience(asked: Option<Duration>, default: Duration) -> Duration {
    asked.unwrap_or(default).min(DEADLINE_MAX)
}

/// Answers the requests of the API on behalf of one node. Cheap to clone.
#[derive(Clone)]
pub struct Responder(Arc<Inner>);

struct Inner {
    executor: Executor,
    router: Router<Forwarder>,
    watches: Arc<WatchTopics>,
    leases: Arc<Leases>,
    etcd: Arc<Stores>,
    deadline_default: Duration,
}

impl Responder {
    /// Answers for `node`, also the requests that other nodes pass on, for as long as a clone of this exists.
    #[must_use]
    pub fn start(node: Arc<Node>, limits: Arc<Limits>, deadline_default: Duration) -> Self {
        let carrier = commits::start(Arc::clone(&node));
        let leases = Arc::new_cyclic(|leases: &Weak<Leases>| {
            let (pages, leases) = (Arc::new(Pages::new()), Weak::clone(leases) as _);
            let (reads, requests) = Default::default();
            let executor = Executor { node: Arc::clone(&node), limits, pages, reads, requests, carrier, leases };
            Leases { node, router: Router::new(Forwarder::new(executor)) }
        });
        let (router, executor) = (leases.router.clone(), leases.router.caller().executor.clone());
        let etcd = Stores::start(Arc::clone(&executor.node));
        let responder =
            Self(Arc::new(Inner { executor, router, watches: Arc::default(), leases, etcd, deadline_default }));
        let passed_on = ForwardedRequests(WeakResponder(Arc::downgrade(&responder.0)));
        let endpoint = responder.node().endpoint();
        endpoint.register(Kind::ClientRequest, Arc::new(passed_on));
        endpoint
            .register(Kind::ClientRequests, Arc::new(ForwardedBundles(WeakResponder(Arc::downgrade(&responder.0)))));
        let ended_leases = Arc::<EndedLeases>::default();
        endpoint.register(Kind::LeasesEnded, Arc::clone(&ended_leases) as _);
        env::spawn(keeper::run(Arc::downgrade(&responder.0.leases), ended_leases));
        responder
    }

    /// The node.
    #[must_use]
    pub fn node(&self) -> &Arc<Node> {
        &self.0.executor.node
    }

    /// Answers the requests of etcd's API.
    #[must_use]
    pub fn etcd(&self) -> &Arc<Stores> {
        &self.0.etcd
    }

    /// Grants, renews or revokes a lease for a user.
    ///
    /// # Errors
    /// `INVALID_FIELD`, `PERMISSION_DENIED`, and those of any write.
    #[inline(never)]
    pub fn lease<'f>(
        &'f self,
        user: &'f str,
        request: v1::LeaseRequest,
        deadline: Instant,
    ) -> BoxFuture<'f, Result<v1::LeaseReply, Error>> {
        Box::pin(async move { self.0.leases.execute(user, request, deadline).await })
    }

    /// The largest keys, values and batches that the node accepts.
    #[must_use]
    pub fn limits(&self) -> &Limits {
        &self.0.executor.limits
    }

    /// Counts the reads that this node's replicas answer.
    pub fn read_stats(&self) -> &ReadStats {
        &self.0.executor.reads
    }

    /// Counts the requests of clients.
    pub fn request_counts(&self) -> &RequestCounts {
        &self.0.executor.requests
    }

    /// The leases of the cluster.
    pub fn leases(&self) -> &Leases {
        &self.0.leases
    }

    /// Answers one request, at most until `deadline`.
    ///
    /// # Errors
    /// Of the catalogue. An error of a write says whether the write was applied.
    pub async fn answer(&self, mut request: op::Request, deadline: Instant) -> Result<Answer, Error> {
        match &mut request.op {
            // Boxed, because clients that know the map send routes, and then need no state for this.
            Some(op) if request.route.is_none() => Box::pin(self.answer_op(op, deadline)).await,
            op => {
                let (received, began) = (Received::new(op.as_ref(), true), Instant::now());
                let span = Span::of_request(received.method);
                let answer = span.run(self.0.executor.execute(request, deadline)).await;
                received.finish(began, span, answer)
            }
        }
    }

    /// Answers a request that does not name its partition. `op` is empty afterwards.
    pub async fn answer_op(&self, op: &mut Op, deadline: Instant) -> Result<Answer, Error> {
        let (received, began) = (Received::new(Some(op), false), Instant::now());
        let span = Span::of_request(received.method);
        if let Op::OpenSession(_) = op {
            let opened = Box::pin(self.0.executor.open_session(deadline)).await;
            return received.finish(began, span, Ok(Answer::OpenSession(opened)));
        }
        let answer = match refuse_internal(op).and_then(|()| self.apply_limits(op)) {
            Ok(()) => span.run(self.0.router.execute_op(op, deadline)).await,
            Err(error) => Err(error),
        };
        received.finish(began, span, answer)
    }

    /// Applies the limits of this node to a request for many rows, before any work is done for it.
    fn apply_limits(&self, op: &mut Op) -> Result<(), Error> {
        let Limits { batch_items_max, batch_bytes_max, .. } = *self.limits();
        let fits = match op.facts().rows {
            Rows::Items(items) => query::check_batch(items, batch_items_max, batch_bytes_max),
            Rows::Transaction(transaction) => query::check_transaction(transaction, batch_items_max, batch_bytes_max),
            _ => Ok(()),
        };
        if let Op::BatchGet(v1::BatchGetRequest { answer_bytes_max, .. })
        | Op::Write(v1::BatchRequest { answer_bytes_max, .. }) = op
        {
            *answer_bytes_max = query::answer_bytes_max(*answer_bytes_max);
        }
        fits.map_err(|error| Error { outcome: op.is_write().then_some(Outcome::NotApplied), ..error })
    }

    /// Answers one request of a pipeline or of another node, within the deadline that it states or else the default.
    pub async fn reply(&self, request: op::Request) -> op::Reply {
        let (id, deadline) = (request.id, Instant::now() + self.patience(&request));
        reply_of(id, self.answer(request, deadline).await)
    }

    /// Has another node answer a request, for a client that cannot connect to that node.
    #[inline(never)]
    pub fn pass_on(&self, to: NodeId, request: op::Request) -> BoxFuture<'_, op::Reply> {
        Box::pin(async move {
            // A request without a route asks a node to find the leader. This node can do that as well as another.
            if to == self.node().id() || !is_answered_here(&request) {
                return self.reply(request).await;
            }
            let id = request.id;
            let deadline = Instant::now() + self.patience(&request);
            let Some(op) = &request.op else { return reply_of(id, Err(op::unknown())) };
            let answer = if self.node().liveness().may_answer(to) {
                self.0.router.caller().send(to, Outgoing { route: request.route, op }, deadline).await
            } else {
                // The request would wait for an answer until its deadline, and nobody would know its outcome.
                let error =
                    Error::new(ErrorKind::Unreachable, format!("{} has no contact with {to}", self.node().id()));
                Err(Error { outcome: op.is_write().then_some(Outcome::NotApplied), ..error })
            };
            answer.map_or_else(|error| reply_of(id, Err(error)), |reply| op::Reply { id, ..reply })
        })
    }

    /// Answers a request that waits for changes or for a lock. Boxed, so that waiting takes little memory.
    pub async fn reply_to_watch(&self, request: Box<op::Request>) -> op::Reply {
        if request.route.is_none() || !matches!(request.op, Some(Op::Watch(_))) {
            return Box::pin(self.reply(*request)).await;
        }
        let (id, began, received) = (request.id, Instant::now(), Received::new(request.op.as_ref(), true));
        let deadline = began + self.patience(&request);
        let answer = self.0.executor.watch(request, deadline).await;
        // Has no span, because it mostly waits.
        reply_of(id, received.finish(began, Span::default(), answer))
    }

    /// Answers the first of several [short reads](crate::is_short_read) that are [`alike`] and `began` then, as far as they need not
    /// wait. Appends the answers to the bytes of a `PipelineReply`, and returns their number.
    pub fn read_at_once(
        &self,
        requests: &[op::Request],
        began: Instant,
        check: Option<&SharedCheck>,
        out: &mut Vec<u8>,
    ) -> usize {
        self.0.executor.read_at_once(requests, began..began + DEADLINE_MAX, check, out).unwrap_or(0)
    }

    /// Makes one leadership check for the linearizable reads of a partition that have arrived. `None`: this node refuses them.
    pub async fn check_leadership(&self, partition: PartitionId, deadline: Instant) -> Option<SharedCheck> {
        self.0.executor.check_leadership(partition, deadline).await
    }

    /// The latest deadline of these requests. A client that stated a shorter one stops waiting by itself.
    #[must_use]
    pub fn deadline_of(&self, requests: &[op::Request], began: Instant) -> Instant {
        began + requests.iter().map(|request| self.patience(request)).max().unwrap_or_default()
    }

    /// Answers the first of several requests that are [`alike`], or a single one that names its partition. Removes the
    /// answered requests, and gives `out` one reply for each, in order. The requests that are left have answers too
    /// large for the same message; call this again for them. `time` is from their arrival to their deadline.
    pub async fn reply_together(
        &self,
        requests: &mut Vec<op::Request>,
        time: Range<Instant>,
        terms: Terms<'_>,
        mut out: impl FnMut(op::Reply),
    ) {
        let received: Vec<(u64, Received)> =
            requests.iter().map(|request| (request.id, Received::new(request.op.as_ref(), true))).collect();
        // One for all of them, as they are executed together.
        let span = Span::of_request(received.first().map_or("Unknown", |(_, first)| first.method));
        let answers = span.run(self.0.executor.execute_on(terms, requests, time.end)).await;
        if let ([_], [alone]) = (received.as_slice(), answers.as_slice()) {
            span.end(code_of(alone));
        } else {
            span.note("meridian.requests", answers.len() as i64);
            span.end("OK");
        }
        let mut counts: BTreeMap<(&str, &str), usize> = BTreeMap::new();
        for ((id, received), answer) in received.into_iter().zip(answers) {
            let answer = received.rules.check(answer);
            *counts.entry((received.method, code_of(&answer))).or_default() += 1;
            out(reply_of(id, answer));
        }
        for ((method, code), count) in counts {
            telemetry::observe_rpcs(method, code, time.start.elapsed(), count);
        }
    }

    fn patience(&self, request: &op::Request) -> Duration {
        let asked = (request.deadline_ms != 0).then(|| Duration::from_millis(request.deadline_ms.into()));
        patience(asked, self.0.deadline_default)
    }

    /// Begins to watch rows.
    pub async fn watch(&self, request: v1::WatchRowsRequest) -> Result<StreamWatcher, Error> {
        self.0.watches.watch(&self.0.router, request).await
    }

    /// Every page of a scan, one after the other, each within `page_deadline`. Each page is checked and counted like
    /// the answer to a request for one page.
    pub fn scan_pages(
        &self,
        mut scan: v1::ScanRequest,
        page_deadline: Duration,
    ) -> impl Stream<Item = Result<v1::ScanReply, Error>> + Send + use<> {
        // Otherwise the stream is one piece of a loop in a library.
        let is_whole = scan.iterator == 0 && scan.moment == 0 && !scan.hands_over;
        scan.hands_over = scan.hands_over && handover::may_help(self.node(), &scan.keyspace);
        let handing_over = scan.hands_over.then(|| Arc::clone(self.node()));

        let router = &self.0.router;
        let pages = if is_whole {
            router.iterate(scan, page_deadline).boxed()
        } else {
            router.scan_pages(scan, page_deadline).boxed()
        };
        stream::unfold(Some((pages, Span::current(), handing_over)), |open| async move {
            let (mut pages, client, handing_over) = open?;
            let (received, began) = (Received { method: "Scan", rules: AnswerRules::of(None, false) }, Instant::now());
            let span = client.run(async { Span::of_request(received.method) }).await;
            let page = span.run(pages.next()).await?.map(Answer::Scan);
            let page = match received.finish(began, span, page) {
                Ok(Answer::Scan(page)) => Ok(page),
                Ok(_) => Err(Error::new(ErrorKind::Internal, "a page is not answered with a page")),
                Err(error) => Err(error),
            };

            let ends =
                handing_over.as_ref().zip(page.as_ref().ok()).is_some_and(|(node, page)| handover::is_due(node, page));
            Some((page, (!ends).then_some((pages, client, handing_over))))
        })
    }
}

/// Refuses a request of a client for an internal keyspace.
pub fn refuse_internal(op: &Op) -> Result<(), Error> {
    let is_internal = |keyspace: &&str| meridian_placement::is_internal(keyspace);
    let touched = op.find_touch(false, |touch| is_internal(&touch.keyspace));
    match touched.map(|touch| touch.keyspace).or_else(|| Some(op.keyspace()).filter(is_internal)) {
        None => Ok(()),
        Some(keyspace) if op.is_write() => Err(keyspace_unknown(keyspace).outcome(Outcome::NotApplied)),
        Some(keyspace) => Err(keyspace_unknown(keyspace)),
    }
}

/// What is noted of a request when it arrives, and needed when its answer leaves.
struct Received {
    method: &'static str,
    rules: AnswerRules,
}

impl Received {
    fn new(op: Option<&Op>, is_routed: bool) -> Self {
        Self { method: op.map_or("Unknown", |op| op.facts().method), rules: AnswerRules::of(op, is_routed) }
    }

    /// Checks the answer, counts it in the metrics, and ends the span of the request.
    fn finish(self, began: Instant, span: Span, answer: Result<Answer, Error>) -> Result<Answer, Error> {
        let answer = self.rules.check(answer);
        span.end(code_of(&answer));
        telemetry::observe_rpcs(self.method, code_of(&answer), began.elapsed(), 1);
        answer
    }
}

/// The label `code` of metrics and traces.
fn code_of(answer: &Result<Answer, Error>) -> &'static str {
    answer.as_ref().map_or_else(|error| meridian_proto::reason_of(error.kind()).as_str(), |_| "OK")
}

impl std::fmt::Debug for Responder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Responder").field("node", &self.node().id()).finish_non_exhaustive()
    }
}

/// A responder that may be gone. The endpoint of its node holds this, so that the two do not keep each other alive.
struct WeakResponder(Weak<Inner>);

impl WeakResponder {
    fn upgrade(&self) -> Option<Responder> {
        self.0.upgrade().map(Responder)
    }
}

/// Whether this node answers a request itself, without passing it on again.
fn is_answered_here(request: &op::Request) -> bool {
    request.route.is_some() || matches!(request.op, Some(Op::OpenSession(_)))
}

/// Answers the requests that other nodes pass on to this one.
struct ForwardedRequests(WeakResponder);

impl Service for ForwardedRequests {
    fn handle(&self, from: NodeId, body: Bytes, reply: Reply) {
        let Some(responder) = self.0.upgrade() else { return };
        let span = forwarding::span_of(&body);
        match forwarding::decode_request(responder.node(), body) {
            Ok(request) if is_answered_here(&request) => {
                env::spawn(async move {
                    let answer = span.run(responder.reply(request)).await.encode_to_vec();
                    reply.send(responder.node().response_budget().count(answer.into()));
                });
            }
            Ok(_) => tracing::error!(%from, "a forwarded request names no partition; it is ignored"),
            Err(error) => tracing::error!(%from, %error, "an unreadable request was passed on; dropped"),
        }
    }
}

/// Answers the bundles that other nodes pass on to this one. If the answers are large, only the first requests are executed.
struct ForwardedBundles(WeakResponder);

impl Service for ForwardedBundles {
    fn handle(&self, from: NodeId, body: Bytes, reply: Reply) {
        let Some(responder) = self.0.upgrade() else { return };
        let message = Requests::of_pieces(vec![body]);
        responder.node().see(message.seen());
        let requests = message.parts().take(BUNDLE_MAX).map(|part| plain::read_request(part?));
        let is_bundle = |requests: &Vec<op::Request>| {
            requests.first().is_some_and(|first| {
                let fits = |request: &op::Request| {
                    alike(first, request) && request.op.as_ref().is_some_and(forwarding::is_short)
                };
                requests.iter().all(fits)
            })
        };
        let Some(mut requests) = requests.collect::<Result<Vec<_>, _>>().ok().filter(is_bundle) else {
            return tracing::error!(%from, "forwarded requests cannot be decoded; they are ignored");
        };
        env::spawn(async move {
            let mut items = Items::default();
            let began = Instant::now();
            let time = began..responder.deadline_of(&requests, began);
            Span::untraced()
                .run(responder.reply_together(&mut requests, time, Terms::default(), |answer| items.push(answer)))
                .await;
            let mut pieces = items.finish(|written| written);
            // Only large pages are pieces of their own.
            let answers = if pieces.len() == 1 { pieces.remove(0) } else { pieces.concat().into() };
            reply.send(responder.node().response_budget().count(answers));
        });
    }
}
