//! Requests that one node passes on to another.
//!
//! A client that does not know the map sends its requests to any node. That node runs the client library's [`Router`]
//! to find the partitions, and asks their leaders or nearest replicas. [`Forwarder`] carries these requests: as frames between nodes, and
//! not as gRPC calls. On the other node, `responder` answers them.
//!
//! Single rows, short scans, counts and verifies go through the [`collector`], whether they are for this node or for another. It lies below the
//! router, so each request keeps its own session, attempts and errors.
//!
//! [`Router`]: meridian_client::Router

use super::{
    collector::{self, Bundle, Collector, Joining},
    convert::ROUTED_BYTES_MAX,
    executor::{self, Executor, alike, is_short_verify, short_range_rows},
    reads::shorter::{shorten_page, small_batch_for},
};
use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{NodeId, PartitionId, Version, version_at},
    plant::{Bug, planted},
};
use meridian_client::{
    router::{Awaited, Caller, Outgoing, Question, Reach, newest_version, reminder::with_timer},
    routing::Routing,
};
use meridian_node::{Node, SMALL_RESPONSE_BYTES};
use meridian_proto::{
    batch,
    op::{self, Answer, Op},
    plain, v1,
};
use meridian_telemetry::traces::{self, Span};
use meridian_transport::{Kind, endpoint::CallError};
use prost::Message as _;
use std::{fmt::Display, pin::pin, sync::Arc, time::Duration};
use tokio::time::Instant;

type RowBundle = Bundle<op::Request, op::Reply>;

/// The trace to which a request belongs, with the headers of W3C Trace Context. It follows the request in the same
/// bytes. As [`op::Request`] has no fields with these numbers, nodes that know nothing of traces skip it.
#[derive(Clone, PartialEq, prost::Message)]
struct TraceHeaders {
    #[prost(string, tag = "1000")]
    traceparent: String,
    #[prost(string, tag = "1001")]
    tracestate: String,
}

/// What follows a verify or a write in the same way.
#[derive(Clone, PartialEq, prost::Message)]
struct Trailer {
    #[prost(oneof = "op::PauseStep", tags = "1002, 1003")]
    step: Option<op::PauseStep>,
    /// As `PipelineRequest.seen`.
    #[prost(fixed64, tag = "1004")]
    seen: u64,
}

/// Decodes a single request that another node has passed on.
pub(super) fn decode_request(node: &Node, body: Bytes) -> Result<op::Request, prost::DecodeError> {
    let mut request = op::Request::decode(body.clone())?;
    match &mut request.op {
        Some(Op::Verify(verify)) => verify.pause = Trailer::decode(body)?.step.map(Box::new),
        Some(op) if op.is_write() => node.see(Trailer::decode(body)?.seen),
        _ => {}
    }
    Ok(request)
}

/// The span of the node that has passed this request on.
pub(super) fn span_of(request: &Bytes) -> Span {
    if !traces::is_installed() {
        return Span::default();
    }
    let TraceHeaders { traceparent, tracestate } = TraceHeaders::decode(request.clone()).unwrap_or_default();
    Span::of_node(&traceparent, &tracestate)
}

/// Carries requests of the router: to this node's replicas directly, to other nodes in frames.
#[derive(Clone)]
pub struct Forwarder {
    pub(crate) executor: Executor,
    /// By node and partition.
    collector: Arc<Collector<(NodeId, u64), op::Request, op::Reply>>,
}

/// Most memory for the pages that one streamed scan reads ahead.
const READ_AHEAD_BYTES_MAX: usize = 8 << 20;
/// The transport has copied shorter frames already, and longer ones take half of their buffer.
const COPIED_FRAME_BYTES: std::ops::Range<usize> = 16 << 10..128 << 10;

impl Caller for Forwarder {
    async fn call(&self, to: NodeId, question: Question<'_>, deadline: Instant) -> Result<v1::Reply, Error> {
        question.send_by(self, to, deadline).await
    }

    async fn send(&self, to: NodeId, request: Outgoing<'_>, deadline: Instant) -> Result<op::Reply, Error> {
        if let Some(partition) = request.pinged() {
            return self.answer_ping(to, partition);
        }
        match request.route.filter(|_| self.may_collect(request.op)) {
            Some(route) => self.collect(to, route, request.op, deadline).wait().await,
            // Boxed here once. Otherwise each future that waits for this would hold its state, and move it for every call.
            None => with_timer(Box::pin(self.send_alone(to, request.to_request(deadline), deadline))).boxed().await,
        }
    }

    fn send_bundle(&self, to: NodeId, route: v1::Route, writes: &[Op], deadline: Instant) -> Option<Vec<Awaited<'_>>> {
        let may_collect = writes.iter().all(|write| self.may_collect(write));
        may_collect
            .then(|| writes.iter().map(|write| self.collect(to, route, write, deadline).wait().boxed()).collect())
    }

    fn routing(&self) -> &Routing {
        self.executor.node.routing()
    }

    fn has_lost(&self, partition: PartitionId) -> bool {
        let map = self.routing().map();
        map.partition(partition).is_some_and(|partition| self.executor.node.liveness().quorum_lost(&partition.members))
    }

    /// Only waits, because each node is sent new maps without asking for them.
    async fn refresh(&self, than: u64) {
        self.routing().newer_than(than).await;
    }

    fn confirm_map(&self, deadline: Instant) -> BoxFuture<'_, Result<(), Error>> {
        meridian_node::confirm_map(&self.executor.node, deadline)
    }

    fn reminds(&self) -> bool {
        true
    }

    fn repeats_overloaded(&self) -> bool {
        false
    }

    fn prefer(&self) -> Option<NodeId> {
        Some(self.executor.node.id())
    }

    fn round_trip_to(&self, other: NodeId) -> Option<Duration> {
        let node = &self.executor.node;
        if other == node.id() { Some(Duration::ZERO) } else { node.liveness().round_trip(other) }
    }

    fn reach(&self) -> Reach {
        let spare = self.executor.node.response_budget().read_ahead_bytes();
        Reach { bytes_max: READ_AHEAD_BYTES_MAX.min(spare as usize), ..Reach::default() }
    }

    fn page_bytes_max(&self) -> usize {
        self.executor.node.response_budget().page_bytes_max() as usize
    }

    fn count_moment(&self, how: &'static str) {
        metrics::counter!(meridian_telemetry::READ_MOMENTS_TOTAL, "outcome" => how).increment(1);
    }

    fn note_failed_read(&self) {
        self.count_moment("failed");
        self.executor.node.note_failed_read();
    }

    fn pause_stamp(&self) -> Option<Version> {
        Some(version_at(self.executor.node.now_ms()))
    }

    fn hold(&self, bytes: Bytes) -> Bytes {
        self.executor.node.response_budget().count(bytes)
    }
}

impl Forwarder {
    pub(crate) fn new(executor: Executor) -> Self {
        Self { executor, collector: Arc::default() }
    }

    /// Answers in the place of another node. Nodes ping each other and announce their leaders anyway.
    fn answer_ping(&self, to: NodeId, partition: PartitionId) -> Result<op::Reply, Error> {
        let node = &self.executor.node;
        if to != node.id() && !node.liveness().may_answer(to) {
            return Err(Error::new(ErrorKind::Unreachable, format!("{} has no contact with {to}", node.id())));
        }
        Ok(reply_of(0, Err(executor::pong(node, partition))))
    }

    /// Whether a request can share a bundle with others. The spans of a traced one need its own task.
    fn may_collect(&self, op: &Op) -> bool {
        // Without room, a small answer would wait behind a large one.
        let has_room = self.executor.node.response_budget().has_room();
        let has_own_token = op.options().is_some_and(|options| !options.session_token.is_empty());
        has_room && is_short(op) && !has_own_token && !Span::is_traced()
    }

    fn collect(&self, to: NodeId, route: v1::Route, op: &Op, deadline: Instant) -> collector::Answer<op::Reply> {
        let request = op::Request { id: 0, deadline_ms: 0, route: Some(route), op: Some(op.clone()) };
        let is_here = to == self.executor.node.id();
        let sent_bytes = if is_here { 0 } else { request.encoded_len() };
        let bytes = sent_bytes + short_range_rows(op).unwrap_or(0) * collector::ASKED_ROW_BYTES;
        let joining = Joining { request, bytes, deadline, is_write: op.is_write() };
        self.collector.join((to, route.partition), joining, waits_alike, || {
            let executor = self.executor.clone();
            async move |bundle| {
                if is_here { execute(&executor, bundle).await } else { pass_on(&executor.node, to, bundle).await }
            }
        })
    }

    async fn send_alone(&self, to: NodeId, mut request: op::Request, deadline: Instant) -> Result<op::Reply, Error> {
        let node = &self.executor.node;
        if to == node.id() {
            let reply = reply_of(0, self.executor.execute(request, deadline).await);
            note_versions(node, [&reply]);
            return Ok(reply);
        }

        let answers = node.response_budget();
        let is_write = executor::is_write(request.op.as_ref());
        let mut expected_bytes = shorten_page(&mut request, answers.page_bytes_max());
        if !answers.has_room() {
            match Box::pin(self.read_if_small(to, &request, deadline)).await? {
                SmallRead::Answered(reply) => return Ok(*reply),
                SmallRead::Unanswered => {}
                SmallRead::TooLarge(bytes) => {
                    answers.wait_for_room(deadline).await?;
                    expected_bytes = bytes;
                }
            }
        }

        // Otherwise many reads would count on the same free memory.
        let mut reserved = answers.hold();
        reserved.set(expected_bytes);
        let mut body = self.forward(to, &request, deadline).await?;
        if body.len() as u64 <= 2 * expected_bytes {
            return decode_reply(to, count_frame(node, body), is_write).inspect(|reply| note_versions(node, [reply]));
        }
        drop(reserved);

        // A watch reserves nothing, because it mostly waits.
        if let Some(Op::Watch(watch)) = &mut request.op
            && body.len() as u64 > 2 * answers.page_bytes_max()
            && !(1..=SMALL_RESPONSE_BYTES).contains(&watch.page_bytes.into())
        {
            drop(body);
            watch.page_bytes = SMALL_RESPONSE_BYTES as u32;
            body = Box::pin(self.forward(to, &request, deadline)).await?;
        }
        decode_reply(to, count_answer(node, body, is_write)?, is_write).inspect(|reply| note_versions(node, [reply]))
    }

    /// Sends a request to another node. Returns the encoded reply.
    async fn forward(&self, to: NodeId, request: &op::Request, deadline: Instant) -> Result<Bytes, Error> {
        let patience = deadline.saturating_duration_since(Instant::now());
        let mut body = request.encode_to_vec();
        if let Some((traceparent, tracestate)) = Span::headers() {
            body.extend(TraceHeaders { traceparent, tracestate }.encode_to_vec());
        }
        if let Some(Op::Verify(op::Verify { pause: Some(step), .. })) = &request.op {
            body.extend(Trailer { step: Some(**step), seen: 0 }.encode_to_vec());
        } else if executor::is_write(request.op.as_ref()) {
            body.extend(Trailer { step: None, seen: self.executor.node.seen() }.encode_to_vec());
        }
        let body = Bytes::from(body);
        let answer = self.executor.node.endpoint().call(to, Kind::ClientRequest, body, patience).await;
        answer.map_err(|error| unanswered(to, error, executor::is_write(request.op.as_ref())))
    }

    /// Asks for the rows of a get or a batch read, but for no more than a small answer. Small answers do not wait for room.
    async fn read_if_small(&self, to: NodeId, request: &op::Request, deadline: Instant) -> Result<SmallRead, Error> {
        let Some(batch) = request.op.as_ref().and_then(small_batch_for) else { return Ok(SmallRead::Unanswered) };
        let body = self.forward(to, &op::Request { op: Some(Op::BatchGet(batch)), ..*request }, deadline).await?;
        if body.len() as u64 > 2 * SMALL_RESPONSE_BYTES {
            return Ok(SmallRead::TooLarge(body.len() as u64));
        }

        let reply = decode_reply(to, self.hold(body), false)?;
        let missing: u64 = match &reply.result {
            Some(Answer::BatchGet(rows)) => rows.unanswered.iter().map(|row| row.bytes).sum(),
            _ => 0,
        };
        Ok(match request.op {
            // Only the answer to a get tells whether its row is reserved.
            Some(Op::Get(_)) if missing < 2 * SMALL_RESPONSE_BYTES => SmallRead::Unanswered,
            _ if missing > 0 => SmallRead::TooLarge(missing.min(ROUTED_BYTES_MAX)),
            _ => SmallRead::Answered(Box::new(reply)),
        })
    }
}

enum SmallRead {
    Answered(Box<op::Reply>),
    /// The answer would have about this many bytes.
    TooLarge(u64),
    /// The request itself has to be sent, and need not wait.
    Unanswered,
}

/// Whether an operation is for one row or a few, and waits for nothing that others of its kind do not wait for.
#[must_use]
pub fn is_short(op: &Op) -> bool {
    op.key().is_some() && !op.reserves() && op.leases().next().is_none()
        || short_range_rows(op).is_some()
        || is_short_verify(op)
}

/// Whether two requests can share a bundle. A write with a time to live can have to wait for the clock of the node.
#[must_use]
pub fn waits_alike(one: &op::Request, other: &op::Request) -> bool {
    let has_ttl = |request: &op::Request| match &request.op {
        Some(Op::Put(put)) => put.ttl_ms > 0 || put.touch,
        Some(Op::Increment(increment)) => increment.ttl_ms > 0,
        _ => false,
    };
    alike(one, other) && has_ttl(one) == has_ttl(other)
}

/// Executes a bundle on this node.
async fn execute(executor: &Executor, Bundle { mut requests, mut callers, deadline, .. }: RowBundle) {
    loop {
        let answers = callers.remind_during(pin!(executor.execute_alike(&mut requests, deadline))).await;
        note_answers(&executor.node, answers.iter().flatten());
        for answer in answers {
            callers.answer(Ok(reply_of(0, answer)));
        }
        if requests.is_empty() {
            return;
        }
        // The answers are large. Their callers count them as memory in use before the next ones are made.
        tokio::task::yield_now().await;
    }
}

/// Has another node execute a bundle. If the answers are large, it executes only the first requests of each frame.
async fn pass_on(node: &Node, to: NodeId, Bundle { mut requests, mut callers, deadline, .. }: RowBundle) {
    if planted(Bug::CollectedWriteLosesSession) {
        requests
            .iter_mut()
            .filter_map(|request| request.op.as_mut()?.session_mut())
            .for_each(|session| *session = None);
    }
    while !requests.is_empty() {
        let replies = callers.remind_during(pin!(call_with_all(node, to, &requests, deadline))).await;
        match replies {
            Ok(replies) => {
                requests.drain(..replies.len());
                note_versions(node, &replies);
                replies.into_iter().for_each(|reply| callers.answer(Ok(reply)));
            }
            Err(error) => return callers.fail(&error),
        }
    }
}

/// Sends one frame. Returns the replies to its first requests, at least one.
async fn call_with_all(
    node: &Node,
    to: NodeId,
    requests: &[op::Request],
    deadline: Instant,
) -> Result<Vec<op::Reply>, Error> {
    let (patience, mut body) = (deadline.saturating_duration_since(Instant::now()), Vec::new());
    let deadline_ms = u32::try_from(patience.as_millis()).unwrap_or(u32::MAX).max(1);
    for request in requests {
        batch::put_request(
            &mut body,
            0,
            deadline_ms,
            &batch::request_body(request.route.as_ref(), request.op.as_ref()),
        );
    }
    let is_write = executor::is_write(requests[0].op.as_ref());
    if is_write {
        batch::put_seen(&mut body, node.seen());
    }
    let answer = node.endpoint().call(to, Kind::ClientRequests, body.into(), patience).await;
    let body = count_answer(node, answer.map_err(|error| unanswered(to, error, is_write))?, is_write)?;
    let replies = batch::Replies::of_pieces(vec![body]).parts().map(|part| plain::read_reply(part?));
    match replies.collect::<Result<Vec<op::Reply>, _>>() {
        Ok(replies) if (1..=requests.len()).contains(&replies.len()) => Ok(replies),
        Ok(replies) => Err(unreadable(to, format!("it has {} replies", replies.len()), is_write)),
        Err(error) => Err(unreadable(to, error, is_write)),
    }
}

/// Notes the versions of writes that this node has passed on, so that the next ones get higher versions at any leader. A client of
/// plain gRPC cannot say what it has seen.
fn note_answers<'a>(node: &Node, answers: impl Iterator<Item = &'a Answer>) {
    let is_of_write = |answer: &&Answer| {
        matches!(answer, Answer::Write(_) | Answer::Batch(_) | Answer::Transact(_) | Answer::DeleteRange(_))
    };
    if let Some(newest) = answers.filter(is_of_write).map(newest_version).max() {
        node.see(newest);
    }
}

fn note_versions<'a>(node: &Node, replies: impl IntoIterator<Item = &'a op::Reply>) {
    note_answers(node, replies.into_iter().filter_map(|reply| reply.result.as_ref()));
}

/// Counts the answer of another node as memory in use. Refuses a large one to a read if there is no room.
fn count_answer(node: &Node, body: Bytes, is_write: bool) -> Result<Bytes, Error> {
    let answers = node.response_budget();
    // Other large answers can have arrived since the room was checked.
    if !is_write && body.len() as u64 > 2 * SMALL_RESPONSE_BYTES && !answers.has_room() {
        return Err(answers.overloaded());
    }
    Ok(count_frame(node, body))
}

/// A frame of a middle size shares a much larger read buffer, which a slow client would keep with it.
fn count_frame(node: &Node, body: Bytes) -> Bytes {
    let own = if COPIED_FRAME_BYTES.contains(&body.len()) { Bytes::copy_from_slice(&body) } else { body };
    node.response_budget().count(own)
}

fn unreadable(from: NodeId, why: impl Display, is_write: bool) -> Error {
    let error = Error::new(ErrorKind::Unreachable, format!("node {from} sent an unreadable answer: {why}"));
    Error { outcome: is_write.then_some(Outcome::Unknown), ..error }
}

fn decode_reply(from: NodeId, body: Bytes, is_write: bool) -> Result<op::Reply, Error> {
    op::Reply::decode(body).map_err(|error| unreadable(from, error, is_write))
}

/// The answer as a reply to the request of this id.
pub fn reply_of(id: u64, answer: Result<Answer, Error>) -> op::Reply {
    op::Reply { id, result: Some(answer.unwrap_or_else(|error| Answer::Error(v1::Error::from(&error)))) }
}

fn unanswered(to: NodeId, error: CallError, is_write: bool) -> Error {
    let outcome = match (is_write, error.may_have_arrived()) {
        (false, _) => None,
        (true, true) => Some(Outcome::Unknown),
        (true, false) => Some(Outcome::NotApplied),
    };
    let mut answer = Error::new(ErrorKind::Unreachable, format!("node {to}: {error}")).with("node", to.0);
    answer.outcome = outcome;
    answer
}
