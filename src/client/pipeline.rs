//! A connection to one node over `Kv.Pipeline`: one stream carries all requests.
//!
//! Requests that wait at the same time go out as one message, and answers may come back in any order. Each request has
//! an id that its answer repeats.
//!
//! A task collects the requests of many callers. While there is only one caller, it hands its request to the stream itself.
//!
//! The connection is made when the first request needs it. When it is lost, all requests under way fail at once. For
//! 100 ms after that, new requests fail without a try, so that the caller turns to another node.
//!
//! Invariants:
//! * each request ends once: with the answer of the node, at its deadline, or with the loss of the connection;
//! * an error says `NotApplied` only if the request was never written to the stream;
//! * a request is written to the stream only before its deadline, and while its caller waits;
//! * the requests under way, the queued messages and their bytes are bounded;
//! * a request does not wait longer than half of its time for a free slot, and the node learns how much time is left:
//!   it does not work for callers who have given up.

mod bundle;
mod pending;

use super::{
    channel::{ConnectLimit, Connector, RECEIVED_BYTES_MAX, Target, attempts::LONGER_LIMIT_FACT, cluster_id},
    query,
    router::reminder::{self, REMIND_AFTER},
};
use futures_util::{Stream, StreamExt as _};
use meridian_base::error::{Error, ErrorKind, Outcome};
use meridian_env as env;
use meridian_proto::{
    self as proto,
    batch::{self, Part, Replies, Requests},
    op, plain, stream, v1,
};
use parking_lot::Mutex;
use pending::{Answer, Pending, PendingRequests};
use prost::DecodeError;
use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Notify, Semaphore, SemaphorePermit, mpsc},
    task::AbortHandle,
    time::{Instant, sleep_until, timeout},
};
use tokio_stream::wrappers::ReceiverStream;

/// Most requests to one node that may be under way. Further ones wait for a free slot.
pub const IN_FLIGHT_MAX: usize = 16_384;
/// Most requests in one message.
const MESSAGE_REQUESTS_MAX: usize = 4_096;
/// A message takes no further request once it has this size. So one large request can exceed it.
const MESSAGE_BYTES: usize = 1 << 20;
/// Batches of requests that wait for the stream to take them.
const BATCHES_QUEUED_MAX: usize = 2;
/// Stands in the queue for the wish to connect. No request has this id.
const NO_REQUEST: u64 = 0;
/// For this time after a connection was lost or refused, requests fail without a try.
const DOWN_FOR: Duration = Duration::from_millis(100);
/// After this many lone answers, a request does not wait for those of other callers.
const LONE_ANSWERS_MIN: u8 = 2;

/// A connection to one node. Dropping it ends the connection, or the attempt to make one.
#[derive(Debug)]
pub struct Pipeline {
    address: String,
    shared: Arc<Shared>,
    queue: mpsc::Sender<Queued>,
    task: AbortHandle,
}

impl Drop for Pipeline {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A request that was not sent yet.
#[derive(Debug)]
struct Queued {
    id: u64,
    /// The size of its body.
    bytes: usize,
}

/// What the callers share with the task that runs the connection.
#[derive(Debug)]
struct Shared {
    slots: Semaphore,
    state: Mutex<State>,
    /// Wakes [`Shared::expire`], which sleeps until a deadline, because there is a nearer one.
    nearer_deadline: Notify,
    is_connected: AtomicBool,
    /// For `PipelineRequest.seen`.
    seen: AtomicU64,
    /// Tells that an attempt to connect has ended.
    attempted: Notify,
    /// Counts the messages of this and other pipelines of a client.
    messages: Arc<AtomicU64>,
}

#[derive(Debug, Default)]
struct State {
    pending: PendingRequests,
    /// No pending request has a nearer deadline.
    nearest: Option<Instant>,
    /// Until when requests fail without a try, and why.
    down: Option<(Instant, Error)>,
    /// How long the last TCP handshake took.
    handshake_time: Option<Duration>,
    /// Takes batches while there is a connection.
    stream: Option<mpsc::Sender<Vec<Queued>>>,
    /// How many messages in a row have answered the only pending request.
    lone_answers: u8,
}

impl State {
    /// Why a request fails now without a try, if it does.
    fn refusal(&mut self) -> Option<Error> {
        if self.down.as_ref().is_some_and(|(until, _)| Instant::now() >= *until) {
            self.down = None;
        }
        self.down.as_ref().map(|(_, why)| why.clone())
    }
}

impl Pipeline {
    /// Prepares a connection to `address`, `host:port`. Must be called inside a Tokio runtime.
    ///
    /// # Errors
    /// `INVALID_FIELD` if the address is malformed.
    pub fn new(address: &str) -> Result<Self, Error> {
        Self::with(&Connector::default(), address)
    }

    /// The same, with a connector that may encrypt the connection.
    pub fn with(connector: &Connector, address: &str) -> Result<Self, Error> {
        connector.target(address).map(Self::to)
    }

    /// The same, for a node whose address was checked.
    pub(super) fn to(target: Target) -> Self {
        Self::counting(target, Arc::default())
    }

    /// The same. Each message adds one to `messages`.
    pub(super) fn counting(target: Target, messages: Arc<AtomicU64>) -> Self {
        let shared = Arc::new(Shared { messages, ..Shared::new(IN_FLIGHT_MAX) });
        let address = target.address().to_owned();
        let (queue, queued) = mpsc::channel(IN_FLIGHT_MAX);
        let task = env::spawn(Arc::clone(&shared).run(queued, target)).abort_handle();
        Self { address, shared, queue, task }
    }

    /// The address of the node.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Whether there is a connection now.
    pub(super) fn is_connected(&self) -> bool {
        self.shared.is_connected.load(Ordering::Relaxed)
    }

    /// Begins to connect, unless there is a connection.
    pub(super) fn connect(&self) {
        // Fails if the queue is full of requests, which need a connection too.
        let _ = self.queue.try_send(Queued { id: NO_REQUEST, bytes: 0 });
    }

    /// As [`Self::connect`], unless the last attempt has just failed or another one is due. So every request may call it.
    pub(super) fn prepare(&self) {
        let is_idle = !self.is_connected() && self.queue.capacity() == self.queue.max_capacity();
        if is_idle && self.shared.state.lock().refusal().is_none() {
            self.connect();
        }
    }

    /// How long the last TCP handshake took.
    pub(super) fn handshake_time(&self) -> Option<Duration> {
        self.shared.state.lock().handshake_time
    }

    /// Connects, and returns whether there is a connection within this time.
    pub(super) async fn connects_within(&self, time: Duration) -> bool {
        let attempted = self.shared.attempted.notified();
        if self.is_connected() {
            return true;
        }
        if self.shared.state.lock().refusal().is_some() {
            return false;
        }
        self.connect();
        timeout(time, attempted).await.is_ok() && self.is_connected()
    }

    /// Sends a request and waits for the answer, at most until `deadline`. `body` is the encoded request, as
    /// [`Question::to_body`](super::Question::to_body) makes it.
    ///
    /// # Errors
    /// `UNREACHABLE`, `DEADLINE_EXCEEDED` or `OVERLOADED`. The outcome is `NotApplied` if the request was never sent,
    /// otherwise `Unknown`. An error of the node comes inside the reply.
    pub async fn call(&self, body: Vec<u8>, deadline: Instant) -> Result<v1::Reply, Error> {
        self.send(body, deadline).await.map(Into::into)
    }

    /// Tells the node with the next requests that the client has seen this version.
    #[inline]
    pub(super) fn see(&self, version: u64) {
        raise(&self.shared.seen, version);
    }

    /// As [`Self::call`], for any operation.
    pub async fn send(&self, body: Vec<u8>, deadline: Instant) -> Result<op::Reply, Error> {
        self.read_reply(self.exchange(body, deadline).await?)
    }

    /// The same, without reading the reply.
    pub(super) async fn exchange(&self, body: Vec<u8>, deadline: Instant) -> Result<Part, Error> {
        let _slot = self.slot(deadline).await?;
        let bytes = body.len();
        let Begun { id, answer, is_queued } = self.shared.begin(body, deadline)?;
        let mut pending = RemoveOnDrop { shared: &self.shared, id: Some(id) };
        if !is_queued && let Err(error) = self.queue.try_send(Queued { id, bytes }) {
            return Err(match error {
                mpsc::error::TrySendError::Full(_) => self.overloaded(),
                mpsc::error::TrySendError::Closed(_) => {
                    unreachable(&self.address, "the connection's task has ended").outcome(Outcome::NotApplied)
                }
            });
        }
        let Some(answer) = answer.await else {
            return Err(unreachable(&self.address, "the connection was dropped").outcome(Outcome::Unknown));
        };
        // The sender of the answer has already removed the request.
        pending.id = None;
        answer
    }

    pub(super) fn read_reply(&self, reply: Part) -> Result<op::Reply, Error> {
        plain::read_reply(reply).map_err(|error| {
            unreachable(&self.address, &format!("an unreadable answer: {error}")).outcome(Outcome::Unknown)
        })
    }

    /// Takes one of the [`IN_FLIGHT_MAX`] slots.
    async fn slot(&self, deadline: Instant) -> Result<SemaphorePermit<'_>, Error> {
        match self.shared.slots.try_acquire() {
            Ok(slot) => Ok(slot),
            Err(_none) => Box::pin(reminder::with_timer(self.next_slot(deadline))).await,
        }
    }

    async fn next_slot(&self, deadline: Instant) -> Result<SemaphorePermit<'_>, Error> {
        let half = deadline.saturating_duration_since(Instant::now()) / 2;
        let slot = timeout(half, self.shared.slots.acquire()).await.map_err(|_elapsed| self.overloaded())?;
        Ok(slot.expect("the semaphore is never closed"))
    }

    fn overloaded(&self) -> Error {
        Error::new(
            ErrorKind::Overloaded,
            format!("{IN_FLIGHT_MAX} requests to {} are in flight, the limit", self.address),
        )
        .outcome(Outcome::NotApplied)
    }
}

/// A request that is pending.
struct Begun {
    id: u64,
    answer: reminder::Receiver<Answer>,
    /// Whether the stream has it already.
    is_queued: bool,
}

/// Removes a pending request when its caller stops waiting.
struct RemoveOnDrop<'a> {
    shared: &'a Shared,
    /// `None` once it was answered.
    id: Option<u64>,
}

impl Drop for RemoveOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            self.shared.state.lock().pending.remove(id);
        }
    }
}

/// Drops all pending requests when the task of the connection ends, so that their callers do not wait for ever.
struct ReleaseCallers<'a>(&'a Shared);

impl Drop for ReleaseCallers<'_> {
    fn drop(&mut self) {
        let stream = self.0.state.lock().stream.take();
        drop(stream);
        let pending = std::mem::take(&mut self.0.state.lock().pending.requests);
        // After the lock was released, because callers that wake take it.
        drop(pending);
    }
}

/// Raises a number that many threads read, and writes to it only if it grows.
#[inline]
pub(super) fn raise(highest: &AtomicU64, number: u64) {
    if number > highest.load(Ordering::Relaxed) {
        highest.fetch_max(number, Ordering::Relaxed);
    }
}

impl Shared {
    fn new(in_flight_max: usize) -> Self {
        Self {
            slots: Semaphore::new(in_flight_max),
            state: Mutex::default(),
            nearer_deadline: Notify::new(),
            is_connected: AtomicBool::new(false),
            seen: AtomicU64::new(0),
            attempted: Notify::new(),
            messages: Arc::default(),
        }
    }

    /// Adds a pending request.
    fn begin(&self, body: Vec<u8>, deadline: Instant) -> Result<Begun, Error> {
        let mut state = self.state.lock();
        if let Some(why) = state.refusal() {
            return Err(why.outcome(Outcome::NotApplied));
        }
        let bytes = body.len();
        let is_lone = state.lone_answers >= LONE_ANSWERS_MIN && state.pending.requests.is_empty();
        let (id, answer) = self.add(&mut state, body, deadline);
        let stream = state.stream.as_ref().filter(|_| is_lone).cloned();
        drop(state);
        let is_queued = stream.is_some_and(|stream| stream.try_send(vec![Queued { id, bytes }]).is_ok());
        Ok(Begun { id, answer, is_queued })
    }

    /// The same under the lock, when the request is not refused.
    fn add(&self, state: &mut State, body: Vec<u8>, deadline: Instant) -> (u64, reminder::Receiver<Answer>) {
        let (answer, answered) = reminder::channel();
        let id = state.pending.add(body, deadline, answer);
        if state.nearest.is_none_or(|nearest| deadline < nearest) {
            state.nearest = Some(deadline);
            self.nearer_deadline.notify_one();
        }
        (id, answered)
    }

    async fn run(self: Arc<Self>, queue: mpsc::Receiver<Queued>, target: Target) {
        let _release = ReleaseCallers(&self);
        tokio::select! {
            biased;
            () = self.serve(queue, &target) => {}
            never = self.expire(&target) => match never {},
        }
    }

    /// Fails requests at their deadlines. One timer serves all requests. Most are answered long before their deadlines,
    /// and a timer for each would cost more than everything else that this module does for a request. The same timer
    /// sends the [reminders](reminder).
    async fn expire(&self, target: &Target) -> Infallible {
        let mut remind_at = Instant::now();
        loop {
            let nearest = self.state.lock().nearest;
            let Some(nearest) = nearest else {
                self.nearer_deadline.notified().await;
                continue;
            };
            tokio::select! {
                biased;
                () = sleep_until(nearest.min(remind_at)) => {}
                () = self.nearer_deadline.notified() => continue,
            }
            if Instant::now() >= remind_at {
                self.state.lock().pending.remind();
                remind_at = Instant::now() + REMIND_AFTER;
            }
            for request in self.take_late() {
                let message = format!("{} did not answer in time", target.address());
                request.fail(Error::new(ErrorKind::DeadlineExceeded, message));
            }
        }
    }

    /// Takes out the requests whose deadlines have passed.
    fn take_late(&self) -> Vec<Pending> {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let requests = &mut state.pending.requests;
        let late = requests.iter().filter(|(_, request)| request.deadline <= now).map(|(index, _)| index);
        let late: Vec<usize> = late.collect();
        let late = late.into_iter().map(|index| requests.remove(index)).collect();
        state.nearest = requests.iter().map(|(_, request)| request.deadline).min();
        late
    }

    /// Connects whenever there are requests to send.
    async fn serve(self: &Arc<Self>, mut queue: mpsc::Receiver<Queued>, target: &Target) {
        let mut batch = Vec::new();
        let mut limit = ConnectLimit::FIRST;
        while queue.recv_many(&mut batch, MESSAGE_REQUESTS_MAX).await > 0 {
            let why = match self.connected(&mut queue, &mut batch, target, limit).await {
                Ok(()) => unreachable(target.address(), "the connection was closed"),
                Err(error) if is_denied(&error) => error,
                Err(error) => {
                    let used = limit;
                    limit = used.after(error.kind());
                    let why = unreachable(target.address(), &error.to_string());
                    if limit.step() > used.step() { why.with(LONGER_LIMIT_FACT, limit.step().as_millis()) } else { why }
                }
            };
            tracing::debug!(address = target.address(), %why, "connection over");
            batch.clear();
            self.is_connected.store(false, Ordering::Relaxed);
            self.fail_all(&why);
            self.attempted.notify_waiters();
        }
    }

    /// Makes one connection and uses it until it is lost. `batch` holds the first requests.
    async fn connected(
        self: &Arc<Self>,
        queue: &mut mpsc::Receiver<Queued>,
        batch: &mut Vec<Queued>,
        target: &Target,
        limit: ConnectLimit,
    ) -> Result<(), Error> {
        let channel = target.open(limit).await?;
        self.state.lock().handshake_time = Some(channel.round_trip());
        let limit = limit.over(channel.round_trip());
        let (out, outgoing) = mpsc::channel(BATCHES_QUEUED_MAX);
        let opened = stream::open(channel.clone(), Arc::clone(self).messages(outgoing), RECEIVED_BYTES_MAX);
        let opened = limit.run(async { opened.await.map_err(|status| proto::error_of(&status)) });
        // Both share a round trip. The stream carries no request before the proof.
        let (proof, opened) = tokio::join!(cluster_id::prove(&channel, limit), opened);
        let mut answers = opened?;
        proof?;
        self.state.lock().stream = Some(out.clone());
        self.is_connected.store(true, Ordering::Relaxed);
        self.attempted.notify_waiters();
        let read = async {
            while let Some(reply) = answers.next().await.map_err(|status| proto::error_of(&status))? {
                self.answer(reply).map_err(|error| Error::new(ErrorKind::Unreachable, error.to_string()))?;
            }
            Ok(())
        };
        let write = async {
            loop {
                if out.send(batch.split_off(0)).await.is_err() {
                    // The stream is lost. `read` ends with the reason.
                    return std::future::pending().await;
                }
                if queue.recv_many(batch, MESSAGE_REQUESTS_MAX).await == 0 {
                    return;
                }
                // A message of answers wakes many callers, and many of them send the next request at once. They run
                // first, so that their requests go out as one message.
                tokio::task::yield_now().await;
                while batch.len() < MESSAGE_REQUESTS_MAX
                    && let Ok(request) = queue.try_recv()
                {
                    batch.push(request);
                }
            }
        };
        tokio::select! {
            biased;
            ended = read => ended,
            () = write => Ok(()),
        }
    }

    /// Makes each message only when the stream takes it. Until then, its requests can still end unsent.
    fn messages(self: Arc<Self>, batches: mpsc::Receiver<Vec<Queued>>) -> impl Stream<Item = Requests> {
        ReceiverStream::new(batches).flat_map(move |mut batch| {
            let shared = Arc::clone(&self);
            futures_util::stream::iter(std::iter::from_fn(move || Some(shared.next_message(&mut batch)?.1)))
        })
    }

    /// Takes requests out of `batch`, up to one message, and marks them as sent. Leaves out those whose callers have
    /// given up, and those whose deadlines have passed: [`Self::expire`] may wake later, and fails them. Returns the number
    /// of requests in the message, too.
    fn next_message(&self, batch: &mut Vec<Queued>) -> Option<(usize, Requests)> {
        if batch.is_empty() {
            return None;
        }
        let mut bytes = 0;
        let take = batch.iter().take_while(|request| {
            let with_this = bytes + request.bytes + batch::REQUEST_HEAD_BYTES_MAX;
            // A node refuses larger messages. A single request was checked before.
            let fits = bytes == 0 || bytes < MESSAGE_BYTES && with_this <= query::MESSAGE_BYTES_MAX;
            bytes = if fits { with_this } else { bytes };
            fits
        });
        let take = take.count();
        let (mut message, mut count) = (Vec::with_capacity(batch::SEEN_BYTES + bytes), 0);
        batch::put_seen(&mut message, self.seen.load(Ordering::Relaxed));
        let (mut state, now) = (self.state.lock(), Instant::now());
        for Queued { id, .. } in batch.drain(..take) {
            let Some(request) = state.pending.find(id).filter(|request| now < request.deadline) else { continue };
            let body = request.unsent.take().expect("a request is queued once");
            let left_ms = request.deadline.saturating_duration_since(now).as_millis();
            batch::put_request(&mut message, id, u32::try_from(left_ms).unwrap_or(u32::MAX).max(1), &body);
            count += 1;
        }
        drop(state);
        self.messages.fetch_add(1, Ordering::Relaxed);
        if count == 0 { self.next_message(batch) } else { Some((count, Requests::of_pieces(vec![message.into()]))) }
    }

    /// Hands each answer to its caller, who decodes it.
    fn answer(&self, message: Replies) -> Result<(), DecodeError> {
        let mut answered = Vec::new();
        let mut state = self.state.lock();
        for reply in message.parts() {
            let reply = reply?;
            answered.extend(state.pending.remove(batch::reply_id(&reply)?).map(|request| (request, reply)));
        }
        let is_lone = answered.len() == 1 && state.pending.requests.is_empty();
        state.lone_answers = if is_lone { state.lone_answers.saturating_add(1) } else { 0 };
        drop(state);
        for (request, reply) in answered {
            request.answer.send(Ok(reply));
        }
        Ok(())
    }

    fn fail_all(&self, why: &Error) {
        let pending = {
            let mut state = self.state.lock();
            state.down = Some((Instant::now() + DOWN_FOR, why.clone()));
            state.stream = None;
            std::mem::take(&mut state.pending.requests)
        };
        pending.into_iter().for_each(|(_, request)| request.fail(why.clone()));
    }
}

/// Whether the cluster refuses the user of this client.
pub(super) fn is_denied(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unauthenticated | ErrorKind::PermissionDenied)
}

fn unreachable(address: &str, why: &str) -> Error {
    Error::new(ErrorKind::Unreachable, format!("{address}: {why}"))
}

#[cfg(test)]
mod tests;
