//! Pipelines: a client sends many requests over one stream and gets the answers in any order.
//!
//! A message of the stream holds many requests. Those that are [`alike`](meridian_service::executor::alike), such as reads of rows in one partition, form
//! a bundle and are executed together. They share one task, one check that the leader still leads (reads) or one place
//! in the partition's queue (writes), and one message for their answers. So each further request costs little more than
//! the work on its row. A bundle that does not have to wait for anything is answered at once, without a task.
//! Requests for single rows and short ranges that have no route share a task, too; the node's collector makes their bundles.
//!
//! Invariants:
//! * each request gets one answer, with its own id and its own error;
//! * each request is executed only if its sender has the right to it at that time, and answered only if they still have
//!   it;
//! * at most [`EXECUTING_MAX`] requests of a pipeline are executed at a time. Further requests are not read from the
//!   connection, so the client's flow control stops it from sending more;
//! * requests that wait for changes or locks do not count there, or many watches would block everything else. There are at most
//!   [`WATCHES_MAX`] of them. Further ones are refused.
//!
//! When the node stops, requests that name their partition fail with `STOPPING`, and writes have the outcome "not
//! applied". So the client library sends them to other nodes. The node stops reading requests when the client has sent
//! nothing for [`QUIET`], and after [`CLOSE_MAX`] at the latest. The stream ends after the last answer.

use super::{
    bundles::{bundles, client_spans, is_watch},
    heartbeats::Heartbeats,
};
use crate::{Process, access::Sender, process::lifecycle::Stage, quotas};
use bytes::Bytes;
use futures_util::{FutureExt as _, Stream, StreamExt as _, stream::FuturesUnordered};
use meridian_base::{
    error::{Error, Reason},
    key::NodeId,
};
use meridian_proto::{
    self as proto,
    batch::{Items, Replies, Requests},
    op::{self, Answer},
};
use meridian_service::{
    collector::BUNDLE_MAX, executor::is_write, forwarding::reply_of, request_counts::is_redirection,
};
use prost::DecodeError;
use std::{pin::pin, sync::Arc, time::Duration};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot},
    time::{Instant, sleep_until},
};
use tonic::{Status, Streaming};

/// Most requests of one pipeline that are executed at a time.
pub(crate) const EXECUTING_MAX: usize = 4_096;
/// Most requests of one pipeline that wait for changes or locks.
const WATCHES_MAX: usize = 65_536;
/// Most answers in one message.
const REPLIES_MAX: usize = 512;
/// A message with this many bytes is sent without waiting for more answers, while its bytes are still in the CPU's
/// cache.
const REPLY_BYTES_MAX: usize = 64 << 10;
/// An answer that would make a message longer than this goes into the next one. Clients would refuse the long message,
/// and lose the connection.
const COLLECTED_BYTES_MAX: usize = 4 << 20;
/// When the node stops, a client that has sent nothing for this long is taken to have turned to other nodes.
const QUIET: Duration = Duration::from_millis(50);
/// When the node stops, it reads requests for this long at most.
const CLOSE_MAX: Duration = Duration::from_secs(1);

/// The answers to a bundle, as pieces of a message.
struct Answered {
    replies: Vec<Bytes>,
    /// One permit for each request. They are released when the answers are sent.
    permits: OwnedSemaphorePermit,
}

/// The places for the requests of one pipeline.
#[derive(Clone)]
struct Places {
    executing: Arc<Semaphore>,
    watches: Arc<Semaphore>,
}

impl Places {
    fn new() -> Self {
        Self { executing: Arc::new(Semaphore::new(EXECUTING_MAX)), watches: Arc::new(Semaphore::new(WATCHES_MAX)) }
    }

    fn is_any_taken(&self) -> bool {
        self.executing.available_permits() < EXECUTING_MAX || self.watches.available_permits() < WATCHES_MAX
    }
}

/// Executes the requests of a stream, and returns the stream of the answers. With `pass_to`, that node executes them.
pub(crate) fn serve(
    process: Arc<Process>,
    sender: Sender,
    pass_to: Option<NodeId>,
    heartbeats: Option<Heartbeats>,
    requests: Streaming<Requests>,
) -> impl Stream<Item = Result<Replies, Status>> + Send {
    // Only answers to watchers ever wait for room: each other message holds at least one of the `EXECUTING_MAX` permits.
    let (answers, ready) = mpsc::channel(EXECUTING_MAX);
    let scope = Arc::clone(&process.scope);
    let (end, ended) = oneshot::channel();
    let places = Places::new();
    scope.enter(|| {
        let places = places.clone();
        meridian_env::spawn(async move {
            if let Err(error) = read(process, sender, pass_to, places, requests, answers).await {
                // Fails if the client has left.
                let _ = end.send(proto::status_of(&error));
            }
        })
    });
    let outbox = Outbox { ready, next: None, heartbeats, places };
    let answered = futures_util::stream::unfold(outbox, |mut outbox| async move {
        let pieces = outbox.next_message().await?;
        Some((Ok(Replies::of_pieces(pieces)), outbox))
    });
    // The error comes after the last answer.
    answered.chain(ended.into_stream().filter_map(async |ended| ended.ok().map(Err)))
}

/// Makes the messages of a pipeline from its answers.
struct Outbox {
    ready: mpsc::Receiver<Answered>,
    next: Option<Answered>,
    heartbeats: Option<Heartbeats>,
    places: Places,
}

impl Outbox {
    /// The pieces of the next message. A heartbeat has none. `None`: all requests have been answered.
    async fn next_message(&mut self) -> Option<Vec<Bytes>> {
        let answers = collect(&mut self.ready, &mut self.next);
        let Some(heartbeats) = &self.heartbeats else { return answers.await };
        heartbeats.unless_due(answers, || self.places.is_any_taken()).await.unwrap_or(Some(Vec::new()))
    }
}

/// Waits for an answer, and takes all others that are ready with it. One that would make the message too long is left
/// in `next`. `None`: all requests have been answered.
async fn collect(ready: &mut mpsc::Receiver<Answered>, next: &mut Option<Answered>) -> Option<Vec<Bytes>> {
    let bytes_in = |pieces: &[Bytes]| pieces.iter().map(Bytes::len).sum::<usize>();
    let first = match next.take() {
        Some(first) => first,
        None => ready.recv().await?,
    };
    let Answered { replies: mut pieces, permits } = first;
    let (mut replies, mut bytes) = (permits.num_permits(), bytes_in(&pieces));
    while replies < REPLIES_MAX && bytes < REPLY_BYTES_MAX {
        let Ok(more) = ready.try_recv() else { break };
        bytes += bytes_in(&more.replies);
        if bytes > COLLECTED_BYTES_MAX {
            *next = Some(more);
            break;
        }
        replies += more.permits.num_permits();
        pieces.extend(more.replies);
    }
    Some(pieces)
}

/// Reads requests and executes them, at most [`EXECUTING_MAX`] at a time.
///
/// # Errors
/// Why the server ends the stream: a message cannot be read (then nothing in it is executed), or the node stops.
async fn read(
    process: Arc<Process>,
    sender: Sender,
    pass_to: Option<NodeId>,
    places: Places,
    mut messages: Streaming<Requests>,
    answers: mpsc::Sender<Answered>,
) -> Result<(), Error> {
    let mut closing = pin!(process.lifecycle.reached(Stage::Closing));
    let (mut ends, mut quiet_at) = (None, Instant::now());
    let bundle_max = if pass_to.is_some() { 1 } else { BUNDLE_MAX };
    loop {
        let message = tokio::select! {
            biased;
            message = messages.message() => message,
            () = &mut closing, if ends.is_none() => {
                quiet_at = Instant::now() + QUIET;
                ends = Some(Instant::now() + CLOSE_MAX);
                continue;
            }
            () = sleep_until(quiet_at), if ends.is_some() => return Err(meridian_service::stopping()),
        };
        let Ok(Some(message)) = message else { return Ok(()) };
        if let Some(ends) = ends {
            if Instant::now() >= ends {
                return Err(meridian_service::stopping());
            }
            quiet_at = Instant::now() + QUIET;
        }
        let map = process.running.load().as_ref().map(|running| {
            running.responder.node().see(message.seen());
            running.responder.node().routing().map()
        });
        let sender = Arc::new(sender.now(&process));
        let mut spans = client_spans(&message);
        for bundle in bundles(message, bundle_max, map.as_deref(), &spans).map_err(unreadable)? {
            if sender.is_anonymous() {
                process.audit.count_anonymous(bundle.len());
            }
            if is_watch(&bundle)
                && let Ok(permit) = Arc::clone(&places.watches).try_acquire_owned()
            {
                let (process, sender, answers) = (Arc::clone(&process), sender.clone(), answers.clone());
                meridian_env::spawn(answer_watch(process, sender, pass_to, bundle, permit, answers));
                continue;
            }
            let permits = Arc::clone(&places.executing).acquire_many_owned(bundle.len() as u32).await;
            let permits = permits.expect("the semaphore is never closed");
            if is_watch(&bundle) {
                let replies = replies_of([reply_of(bundle[0].id, Err(too_many_watches()))]);
                if answers.send(Answered { replies, permits }).await.is_err() {
                    return Ok(());
                }
                continue;
            }
            let (process, sender, answers) = (Arc::clone(&process), sender.clone(), answers.clone());
            let span = spans.remove(&bundle[0].id).unwrap_or_default();
            let mut work = Box::pin(span.run(answer(process, sender, pass_to, bundle, permits, answers)));
            match work.as_mut().now_or_never() {
                Some(Ok(())) => {}
                Some(Err(ClientLeft)) => return Ok(()),
                None => {
                    meridian_env::spawn(work);
                }
            }
        }
    }
}

fn too_many_watches() -> Error {
    let message = format!(
        "this client has {WATCHES_MAX} watches on this node already: watch ranges instead of single rows, or use more \
         clients"
    );
    Error::new(Reason::Overloaded, message)
}

fn unreadable(error: DecodeError) -> Error {
    Error::field("requests", format!("a message of the pipeline cannot be read: {error}"))
}

/// The client has closed its stream, so nobody reads the answers.
struct ClientLeft;

fn replies_of(replies: impl IntoIterator<Item = op::Reply>) -> Vec<Bytes> {
    let mut items = Items::default();
    replies.into_iter().for_each(|reply| items.push(reply));
    items.finish(|written| written)
}

/// Answers a request that waits for changes or for a lock. There can be many, so this holds less memory than [`answer`].
async fn answer_watch(
    process: Arc<Process>,
    sender: Arc<Sender>,
    pass_to: Option<NodeId>,
    mut requests: Vec<op::Request>,
    permits: OwnedSemaphorePermit,
    answers: mpsc::Sender<Answered>,
) {
    let mut replies = refuse_some(&process, &sender, &mut requests);
    if let Some(request) = requests.pop() {
        let (id, is_routed) = (request.id, request.route.is_some() && pass_to.is_none());
        let reply = match process.admit(request.op.as_ref(), is_routed) {
            Ok(running) => {
                let reply = match pass_to {
                    None => running.responder.reply_to_watch(Box::new(request)).await,
                    Some(node) => Box::pin(running.responder.pass_on(node, request)).await,
                };
                let checked = process.check_still(running.responder.node(), &sender, false);
                checked.map_or_else(|error| reply_of(id, Err(error)), |()| reply)
            }
            Err(error) => reply_of(id, Err(error)),
        };
        replies = replies_of([reply]);
    }
    // Fails if the client has left.
    let _ = answers.send(Answered { replies, permits }).await;
}

/// Answers the requests of a bundle: in one message, or in several if their rows are large. There is a permit for each
/// request. With `pass_to`, the bundle has one request, and that node answers it.
async fn answer(
    process: Arc<Process>,
    sender: Arc<Sender>,
    pass_to: Option<NodeId>,
    mut requests: Vec<op::Request>,
    mut permits: OwnedSemaphorePermit,
    answers: mpsc::Sender<Answered>,
) -> Result<(), ClientLeft> {
    let began = Instant::now();
    let replies = refuse_some(&process, &sender, &mut requests);
    if !replies.is_empty() {
        let permits =
            permits.split(permits.num_permits() - requests.len()).expect("there is a permit for each request");
        answers.send(Answered { replies, permits }).await.map_err(|_| ClientLeft)?;
    }
    if requests.len() > 1 && requests[0].route.is_none() {
        return Box::pin(answer_each(&process, &sender, requests, permits, &answers)).await;
    }
    while !requests.is_empty() {
        let (mut items, before) = (Items::default(), requests.len());
        let first = requests.first();
        let is_write = is_write(first.and_then(|request| request.op.as_ref()));
        // A node that stops sends clients that know the map to other nodes. A client that needs it to reach them stays.
        let is_routed = pass_to.is_none() && first.is_some_and(|request| request.route.is_some());
        let replies = match process.admit(first.and_then(|request| request.op.as_ref()), is_routed) {
            Ok(running) => {
                let node = running.responder.node();
                // One check for all of them: they are executed before the first reply comes.
                let mut checked = None;
                let mut out = |reply: op::Reply| {
                    let checked = checked.get_or_insert_with(|| process.check_still(node, &sender, is_write));
                    items.push(final_reply(&process, reply, checked));
                };
                if let Some(node) = pass_to {
                    let request = requests.pop().expect("the bundle is not empty");
                    out(Box::pin(running.responder.pass_on(node, request)).await);
                } else {
                    running.responder.reply_alike(&mut requests, began, out).await;
                }
                let counts = node.response_budget();
                items.finish(|written| counts.count(written))
            }
            Err(error) => {
                requests.drain(..).for_each(|request| items.push(reply_of(request.id, Err(error.clone()))));
                items.finish(|written| written)
            }
        };
        let permits = permits.split(before - requests.len()).expect("there is a permit for each request");
        answers.send(Answered { replies, permits }).await.map_err(|_| ClientLeft)?;
    }
    Ok(())
}

/// Answers requests without a route in one task. The collector puts them into bundles with those of other connections. Each
/// answer is sent when it is ready, with the others that are.
async fn answer_each(
    process: &Process,
    sender: &Sender,
    requests: Vec<op::Request>,
    mut permits: OwnedSemaphorePermit,
    answers: &mpsc::Sender<Answered>,
) -> Result<(), ClientLeft> {
    let reply_to = async |request: op::Request| {
        let (id, is_write) = (request.id, is_write(request.op.as_ref()));
        let running = match process.admit(request.op.as_ref(), false) {
            Ok(running) => running,
            Err(error) => return reply_of(id, Err(error)),
        };
        let reply = running.responder.reply(request).await;
        final_reply(process, reply, &process.check_still(running.responder.node(), sender, is_write))
    };
    let mut pending: FuturesUnordered<_> = requests.into_iter().map(reply_to).collect();
    while let Some(first) = pending.next().await {
        let mut items = Items::default();
        items.push(first);
        while items.bytes() < REPLY_BYTES_MAX
            && let Some(Some(reply)) = pending.next().now_or_never()
        {
            items.push(reply);
        }
        let replies = match process.running() {
            Ok(running) => items.finish(|written| running.responder.node().response_budget().count(written)),
            Err(_stopped) => items.finish(|written| written),
        };
        let permits = permits.split(permits.num_permits() - pending.len()).expect("there is a permit for each request");
        answers.send(Answered { replies, permits }).await.map_err(|_| ClientLeft)?;
    }
    Ok(())
}

/// Counts a failure. Replaces any other reply if its sender has lost a right meanwhile, as `checked` says.
#[inline]
fn final_reply(process: &Process, reply: op::Reply, checked: &Result<(), Error>) -> op::Reply {
    match (&reply.result, checked) {
        (Some(Answer::Error(error)), _) if !is_redirection(Error::from(error.clone()).reason) => {
            process.count_failure(Error::from(error.clone()).kind().as_str())
        }
        (Some(Answer::Error(_)), _) | (_, Ok(())) => {}
        (_, Err(error)) => return reply_of(reply.id, Err(error.clone())),
    }
    reply
}

/// Removes the requests that their sender may not make, or that exceed a quota. Returns the answers to them.
fn refuse_some(process: &Process, sender: &Sender, requests: &mut Vec<op::Request>) -> Vec<Bytes> {
    let running = process.running.load();
    let node = running.as_ref().map(|running| running.responder.node()).filter(|node| node.quotas().has_any());
    if sender.may_everything() && node.is_none() {
        return Vec::new();
    }
    let check = |request: &op::Request| {
        process.check_rows(sender, request.op.as_ref(), request.route.is_some())?;
        node.zip(request.op.as_ref()).map_or(Ok(()), |(node, op)| quotas::admit(node, sender, op))
    };
    let mut items = Items::default();
    let count = requests.len();
    requests.retain(|request| match check(request) {
        Ok(()) => true,
        Err(error) => {
            process.count_failure(error.kind().as_str());
            items.push(reply_of(request.id, Err(error)));
            false
        }
    });
    if requests.len() < count { items.finish(|written| written) } else { Vec::new() }
}
