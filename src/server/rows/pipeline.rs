//! Pipelines: a client sends many requests over one stream and gets the answers in any order.
//!
//! A message of the stream holds many requests. Those that are [`alike`](meridian_service::executor::alike), such as reads of rows in one
//! partition, form a bundle and are executed together. So each further request costs little more than the work on its row.
//!
//! The stream of the answers reads the requests itself, and has no task of its own:
//!
//! | a bundle of | is answered by |
//! |---|---|
//! | short reads that need not wait | a plain function, which writes the next message of the stream |
//! | short linearizable reads, or a lone client's writes | one task for many pipelines ([`shared_waits`]) |
//! | anything else | a [`Job`], which gets a task if it waits |
//!
//! Invariants:
//! * each request gets one answer, with its own id and its own error;
//! * each request is executed only if its sender has the right to it at that time, and answered only if they still have
//!   it;
//! * at most [`EXECUTING_MAX`] requests of a pipeline are executed at a time. Further requests are not read from the
//!   connection, so the client's flow control stops it from sending more. The same holds while the client reads no answers;
//! * large answers to reads take only a share of the memory for answers, so a client that does not read them
//!   leaves room for others;
//! * requests that wait for changes or locks do not count there, or many watches would block everything else. There are at most
//!   [`WATCHES_MAX`] of them. Further ones are refused.
//!
//! When the node stops, requests that name their partition fail with `STOPPING`, and writes have the outcome "not
//! applied". So the client library sends them to other nodes. The [`Inbox`] then ends, and the stream ends after the last answer.

use super::{
    bundles::{Bundling, ClientSpans, client_spans, is_watch, next_slice},
    heartbeats::Heartbeats,
    inbox::{Inbox, unreadable},
    job::{Job, Way},
    outbox::{Outbox, Place, REPLY_BYTES_MAX},
    shared_waits::{self, Queued, SharedWaits},
};
use crate::{
    Process, Responder,
    access::{Sender, outlet::QuickAnswers},
    process::lifecycle::Stage,
    quotas,
};
use bytes::Bytes;
use futures_util::FutureExt as _;
use hyper::body::{Body, Frame};
use meridian_base::{
    error::{Error, ErrorKind},
    key::NodeId,
};
use meridian_client::consistency::ReadLevel;
use meridian_node::{Node, ReceivedRequest};
use meridian_proto::{
    self as proto,
    batch::{Part, Requests},
    frame::PREFIX_BYTES,
    op::{self, Op},
    stream,
};
use meridian_service::{collector::BUNDLE_MAX, is_short_read};
use meridian_telemetry::traces::Span;
use prost::DecodeError;
use std::{
    collections::VecDeque,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};
use tokio::{task::coop, time::Instant};
use tonic::Status;

/// Most requests of one pipeline that are executed at a time.
const EXECUTING_MAX: usize = 4_096;
/// Most requests of one pipeline that wait for changes or locks.
const WATCHES_MAX: usize = 65_536;

type Parts = Box<dyn Iterator<Item = Result<Part, DecodeError>> + Send>;

/// The body of the response to a pipeline.
pub(crate) struct Pipeline {
    process: Arc<Process>,
    inbox: Inbox,
    /// The bundles of the last message that have not begun.
    backlog: VecDeque<Vec<op::Request>>,
    /// The requests of that message that are not decoded yet, and its length.
    undecoded: Option<(Parts, usize)>,
    client: Client,
    heartbeats: Option<Heartbeats>,
    /// Frames that hyper has not taken yet.
    frames: VecDeque<Frame<Bytes>>,
    /// Why no more requests are read. The client learns it after the last answer.
    end: Option<Status>,
    /// Whether the last frame is worth a system call of its own.
    was_long: bool,
}

/// Who sends the requests, and where their answers go.
struct Client {
    sender: Arc<Sender>,
    /// The node that executes the requests, if it is another one.
    pass_to: Option<NodeId>,
    spans: ClientSpans,
    at_once: QuickAnswers,
    outbox: Outbox,
    waits: Arc<SharedWaits>,
    shared_writes: Option<Queued>,
    /// The memory of the message whose bundles are being begun.
    memory: Option<Arc<ReceivedRequest>>,
}

impl Body for Pipeline {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = match self.frames.pop_front() {
            Some(frame) => frame,
            None if std::mem::take(&mut self.was_long) => {
                // Lets the connection send it. hyper would first take several more.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            None => ready!(self.poll_message(cx)),
        };
        self.was_long = frame.data_ref().is_some_and(|data| data.len() >= REPLY_BYTES_MAX);
        self.inbox.has_received = false;
        self.heartbeats.iter_mut().for_each(Heartbeats::note_message);
        Poll::Ready(Some(Ok(frame)))
    }
}

impl Pipeline {
    /// Executes the requests of a stream. With `pass_to`, that node executes them.
    pub(crate) fn new(
        process: Arc<Process>,
        waits: Arc<SharedWaits>,
        sender: Sender,
        pass_to: Option<NodeId>,
        heartbeats: Option<Heartbeats>,
        inbox: Inbox,
    ) -> Self {
        let client = Client {
            sender: Arc::new(sender),
            pass_to,
            spans: ClientSpans::new(),
            at_once: QuickAnswers::default(),
            outbox: Outbox::default(),
            waits,
            shared_writes: None,
            memory: None,
        };
        Self {
            process,
            inbox,
            backlog: VecDeque::new(),
            undecoded: None,
            client,
            heartbeats,
            frames: VecDeque::new(),
            end: None,
            was_long: false,
        }
    }

    /// Returns the first frame of the next message, or the trailers. Queues the frames that follow.
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Frame<Bytes>> {
        loop {
            if self.end.is_none()
                && let Poll::Ready(ended) = self.poll_requests(cx)
            {
                self.end = Some(ended.map_or_else(|error| proto::status_of(&error), |()| Status::ok("")));
            }
            // The backlog must not keep it, because that waits for as long as the client reads no answers.
            self.client.memory = None;

            let waited = self.client.outbox.next_message(cx);
            if let Some(pieces) = waited.as_ref().filter(|pieces| !pieces.is_empty()) {
                self.frames = stream::frames_of(pieces, |copy| self.process.count_answer(copy)).into();
            }
            let at_once =
                self.client.at_once.take_message(&self.process).map(|message| Frame::data(message.into_inner()));
            if let Some(frame) = at_once.or_else(|| self.frames.pop_front()) {
                return Poll::Ready(frame);
            }
            if waited.is_none() {
                break;
            }
        }
        let is_idle = self.client.outbox.is_idle();
        match (&self.end, &mut self.heartbeats) {
            (Some(status), _) if is_idle => Poll::Ready(stream::end(status)),
            (_, Some(heartbeats)) if !is_idle || self.inbox.has_received || self.inbox.waits_for_memory() => {
                heartbeats.poll_due(cx).map(|()| Frame::data(Bytes::from_static(&[0; PREFIX_BYTES])))
            }
            _ => Poll::Pending,
        }
    }

    /// Begins requests until none is left, a message is full, or all places are taken. Ready when no more will come.
    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        while self.client.at_once.bytes() < REPLY_BYTES_MAX {
            // Lets other clients have their turn, also if this one always has more.
            let turn = ready!(coop::poll_proceed(cx));
            if let Some(bundle) = self.backlog.front() {
                ready!(self.client.poll_may_begin(bundle, cx));
                let bundle = self.backlog.pop_front().expect("it was just seen");
                let is_lone = self.backlog.is_empty() && self.client.outbox.taken(Place::Executing) == 0;
                self.process.scope.enter(|| self.client.begin(&self.process, bundle, is_lone));
            } else if let Some((mut parts, message_bytes)) = self.undecoded.take() {
                if self.fill_backlog(&mut parts, message_bytes)? {
                    self.undecoded = Some((parts, message_bytes));
                }
            } else {
                let Some(message) = ready!(self.inbox.poll_next(cx))? else { return Poll::Ready(Ok(())) };
                self.client.memory = self.inbox.take_memory().map(Arc::new);
                self.divide(message)?;
            }
            turn.made_progress();
        }
        Poll::Pending
    }

    /// Makes a message the backlog. Of a long one, the rest is decoded when the backlog is empty again.
    fn divide(&mut self, message: Bytes) -> Result<(), Error> {
        let message_bytes = message.len();
        let message = Requests::of_pieces(vec![message]);
        if let Some(running) = &*self.process.running.load() {
            running.responder.node().see(message.seen());
        }
        self.client.spans = client_spans(&message);

        let mut parts = message.parts();
        if self.fill_backlog(&mut parts, message_bytes)? {
            self.undecoded = Some((Box::new(parts), message_bytes));
        }
        Ok(())
    }

    /// Decodes the next requests of a message. Returns whether it may have more.
    fn fill_backlog(
        &mut self,
        parts: &mut impl Iterator<Item = Result<Part, DecodeError>>,
        message_bytes: usize,
    ) -> Result<bool, Error> {
        let map = self.process.running.load().as_ref().map(|running| running.responder.node().routing().look());
        let bundling = Bundling {
            message_bytes,
            bundle_max: if self.client.pass_to.is_some() { 1 } else { BUNDLE_MAX },
            batch_items_max: self.process.limits.batch_items_max,
            map: map.as_ref().map(|map| &***map),
            spans: &self.client.spans,
        };
        let slice = next_slice(parts, bundling).map_err(unreadable)?;

        for (id, error) in slice.refused {
            self.client.at_once.refuse(self.process.outlet(&self.client.sender), id, error);
        }
        self.backlog = slice.bundles.into();
        Ok(slice.is_full)
    }
}

impl Client {
    /// Waits until there are places for a bundle, and earlier writes are queued. The outbox wakes the task for new places.
    fn poll_may_begin(&mut self, bundle: &[op::Request], cx: &mut Context<'_>) -> Poll<()> {
        if let Some(queued) = &mut self.shared_writes {
            let _dropped = ready!(queued.poll_unpin(cx));
            self.shared_writes = None;
        }
        let has_places = self.outbox.taken(Place::Executing) + bundle.len() <= EXECUTING_MAX;
        if has_places || is_watch(bundle) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Checks the requests of a bundle, and answers them or begins to. `is_lone`: the client has no other requests under way.
    fn begin(&mut self, process: &Arc<Process>, mut requests: Vec<op::Request>, is_lone: bool) {
        let running = process.running.load();
        let responder = running.as_ref().map(|running| &running.responder).filter(|it| !it.node().is_held());
        self.refuse_some(process, responder.map(|responder| &**responder.node()), &mut requests);
        let Some(first) = requests.first() else { return };
        if is_watch(&requests) {
            return self.watch(process, requests);
        }
        let mut span = self.spans.remove(&first.id);
        let is_read = is_short_read(first);
        let is_small = is_read || is_lone && shared_waits::are_small_writes(&requests);
        let is_for_here = self.pass_to.is_none() && !process.lifecycle.is(Stage::Closing);
        if let Some(responder) = responder.filter(|_| is_small && is_for_here && span.is_none()) {
            span = Span::by_chance();
            if span.is_none() {
                return if is_read {
                    self.read(process, responder, requests)
                } else {
                    self.write(process, responder, requests)
                };
            }
        }
        let way = Way { pass_to: self.pass_to, check: None };
        self.job(Place::Executing, requests).start(process, &span.unwrap_or_default(), way);
    }

    fn read(&mut self, process: &Arc<Process>, responder: &Responder, mut requests: Vec<op::Request>) {
        if matches!(ReadLevel::of(requests[0].op.as_ref().and_then(Op::options)), Ok(ReadLevel::Linearizable)) {
            let job = self.job(Place::Executing, requests);
            return shared_waits::read(&self.waits, process, responder, job);
        }
        self.at_once.read(responder, &self.sender, &mut requests, Instant::now(), None);
        if !requests.is_empty() {
            self.job(Place::Executing, requests).start(process, &Span::untraced(), Way::default());
        }
    }

    fn write(&mut self, process: &Arc<Process>, responder: &Responder, requests: Vec<op::Request>) {
        let job = self.job(Place::Executing, requests);
        self.shared_writes = Some(shared_waits::write(&self.waits, process, responder, job));
    }

    fn watch(&mut self, process: &Arc<Process>, requests: Vec<op::Request>) {
        if self.outbox.taken(Place::Watching) == WATCHES_MAX {
            return self.at_once.refuse(process.outlet(&self.sender), requests[0].id, too_many_watches());
        }
        meridian_env::spawn(self.job(Place::Watching, requests).answer_watch(Arc::clone(process), self.pass_to));
    }

    fn job(&mut self, place: Place, requests: Vec<op::Request>) -> Job {
        let ticket = self.outbox.ticket(place, requests.len());
        // Reads and watches can wait for their client.
        let may_write = |op: &Op| op.is_write() || matches!(op, Op::Transact(_));
        let memory = self.memory.as_ref().filter(|_| requests.iter().flat_map(|one| &one.op).any(may_write)).cloned();
        Job { requests, sender: Arc::clone(&self.sender), began: Instant::now(), ticket, _memory: memory }
    }

    /// Answers and removes the requests that their sender may not make now, or that exceed a quota.
    fn refuse_some(&mut self, process: &Process, node: Option<&Node>, requests: &mut Vec<op::Request>) {
        if !node.is_some_and(|node| self.sender.is_up_to_date(node)) {
            self.sender = Arc::new(self.sender.now(process));
        }
        let sender = &self.sender;
        if sender.is_anonymous() {
            process.audit.count_anonymous(requests.len());
        }
        let node = node.filter(|node| node.quotas().has_any());
        if sender.may_everything() && node.is_none() {
            return;
        }
        let check = |request: &op::Request| {
            process.check_rows(sender, request.op.as_ref(), request.route.is_some())?;
            node.zip(request.op.as_ref()).map_or(Ok(()), |(node, op)| quotas::admit(node, sender, op))
        };
        requests.retain(|request| {
            let Err(error) = check(request) else { return true };
            self.at_once.refuse(process.outlet(sender), request.id, error);
            false
        });
    }
}

fn too_many_watches() -> Error {
    let message = format!(
        "this client has {WATCHES_MAX} watches on this node already: watch ranges instead of single rows, or use more \
         clients"
    );
    Error::new(ErrorKind::Overloaded, message)
}
