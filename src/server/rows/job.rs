//! Executes a bundle of a pipeline that may have to wait.

use super::{
    outbox::{REPLY_BYTES_MAX, Ticket},
    unrouted::{UnroutedReads, is_plain_read, reads_at_once},
};
use crate::{Process, Responder, access::Sender};
use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use meridian_base::{
    error::Error,
    key::{NodeId, PartitionId},
};
use meridian_node::ReceivedRequest;
use meridian_proto::{
    batch::Items,
    op::{self, Answer, Op},
};
use meridian_service::{
    SharedCheck,
    executor::{Terms, is_write},
    forwarding::reply_of,
    request_counts::is_redirection,
};
use meridian_telemetry::traces::Span;
use std::sync::Arc;
use tokio::time::Instant;

/// Requests that are executed together. Their rights and quotas were checked.
pub(super) struct Job {
    pub(super) requests: Vec<op::Request>,
    pub(super) sender: Arc<Sender>,
    pub(super) began: Instant,
    pub(super) ticket: Ticket,
    /// Counts the message of large writes.
    pub(super) _memory: Option<Arc<ReceivedRequest>>,
}

/// How a job is executed.
#[derive(Default)]
pub(super) struct Way {
    /// The node that answers its only request.
    pub(super) pass_to: Option<NodeId>,
    pub(super) check: Option<Arc<SharedCheck>>,
}

impl Job {
    /// Begins the work at once, so that writes keep their order. It gets a task only if it waits.
    pub(super) fn start(self, process: &Arc<Process>, span: &Span, way: Way) {
        let process = Arc::clone(process);
        let mut work = if self.requests[0].route.is_some() && way.pass_to.is_none() {
            span.run(self.answer_here(process, way.check)).boxed()
        } else {
            span.run(self.answer_each(process, way.pass_to)).boxed()
        };
        if work.as_mut().now_or_never().is_none() {
            meridian_env::spawn(work);
        }
    }

    /// Answers a request that waits for changes or for a lock. There can be many, so this holds little memory.
    pub(super) async fn answer_watch(mut self, process: Arc<Process>, pass_to: Option<NodeId>) {
        let request = Box::new(std::mem::take(&mut self.requests).remove(0));
        let id = request.id;
        let reply = match process.admit(request.op.as_ref(), request.route.is_some() && pass_to.is_none()) {
            Ok(running) => {
                let reply = match pass_to {
                    None => running.responder.reply_to_watch(request).await,
                    Some(node) => running.responder.pass_on(node, *request).await,
                };
                let checked = process.check_still(running.responder.node(), &self.sender, false);
                checked.map_or_else(|error| reply_of(id, Err(error)), |()| reply)
            }
            Err(error) => reply_of(id, Err(error)),
        };
        let mut items = Items::default();
        items.push(reply);
        send(&process, &mut self.ticket, items, 1);
    }

    /// Answers requests that name their partition: in one message, or in several if their rows are large.
    async fn answer_here(mut self, process: Arc<Process>, check: Option<Arc<SharedCheck>>) {
        let has_plain_pages = self.ask_for_packed();
        let is_write = is_write(self.requests[0].op.as_ref());
        loop {
            let mut items = Items::new(has_plain_pages);
            match process.admit(self.requests[0].op.as_ref(), true) {
                Ok(running) => {
                    let responder = &running.responder;
                    // One check for all of them: they are executed before the first reply comes.
                    let mut checked = None;
                    let out = |reply: op::Reply| {
                        let checked = checked
                            .get_or_insert_with(|| process.check_still(responder.node(), &self.sender, is_write));
                        items.push(final_reply(&process, reply, checked));
                    };
                    let time = self.began..responder.deadline_of(&self.requests, self.began);
                    let terms = Terms { check: check.as_deref(), budget: Some(self.ticket.budget(responder.node())) };
                    responder.reply_together(&mut self.requests, time, terms, out).await;
                }
                Err(error) => {
                    self.requests.drain(..).for_each(|request| items.push(reply_of(request.id, Err(error.clone()))))
                }
            }
            let answered = self.ticket.unanswered() - self.requests.len();
            send(&process, &mut self.ticket, items, answered);
            if self.requests.is_empty() || self.ticket.has_client_left() {
                return;
            }
        }
    }

    /// Answers requests that may be for other nodes. The collector puts them into bundles with those of other connections. Each
    /// answer is sent when it is ready, with the others that are.
    async fn answer_each(mut self, process: Arc<Process>, pass_to: Option<NodeId>) {
        let has_plain_pages = self.ask_for_packed();
        let reads = UnroutedReads::new(self.ticket.share(), pass_to, self.began);
        let reply_to = async |request: op::Request| {
            let id = request.id;
            let is_write = is_write(request.op.as_ref());
            // A node that stops keeps the clients that need it to reach other nodes.
            let running = match process.admit(request.op.as_ref(), false) {
                Ok(running) => running,
                Err(error) => return reply_of(id, Err(error)),
            };

            let reply = reads.reply(&running.responder, request).await;
            final_reply(&process, reply, &process.check_still(running.responder.node(), &self.sender, is_write))
        };

        let at_once = if self.requests.iter().all(is_plain_read) { reads_at_once(&process) } else { usize::MAX };
        let mut unbegun = self.requests.into_iter();
        let mut pending: FuturesUnordered<_> = unbegun.by_ref().take(at_once).map(&reply_to).collect();
        while let Some(first) = pending.next().await {
            let mut items = Items::new(has_plain_pages);
            items.push(first);
            while items.bytes() < REPLY_BYTES_MAX
                && let Some(Some(reply)) = pending.next().now_or_never()
            {
                items.push(reply);
            }
            let answered = self.ticket.unanswered() - pending.len() - unbegun.len();
            pending.extend(unbegun.by_ref().take(answered).map(&reply_to));
            send(&process, &mut self.ticket, items, answered);
            if self.ticket.has_client_left() {
                return;
            }
        }
    }

    /// Makes the scans ask for packed rows if none of them does. Both forms of a page have the same bytes for a row, so the
    /// rows are then sent as they were packed. Returns whether it has changed a request.
    fn ask_for_packed(&mut self) -> bool {
        if self.requests.iter().any(|request| matches!(&request.op, Some(Op::Scan(scan)) if scan.packed)) {
            return false;
        }
        let mut has_changed = false;
        for request in &mut self.requests {
            if let Some(Op::Scan(scan)) = &mut request.op {
                scan.packed = true;
                has_changed = true;
            }
        }
        has_changed
    }
}

/// Sends the answers to this many requests. Their bytes count as memory in use until they have left.
pub(super) fn send(process: &Process, ticket: &mut Ticket, items: Items, requests: usize) {
    let pieces = match &*process.running.load() {
        Some(running) => items.finish(|written| ticket.budget(running.responder.node()).count(written)),
        None => items.finish(|written| written),
    };
    ticket.send(pieces, requests);
}

/// Counts a failure. Replaces any other reply if its sender has lost a right meanwhile, as `checked` says.
#[inline]
pub(super) fn final_reply(process: &Process, reply: op::Reply, checked: &Result<(), Error>) -> op::Reply {
    match (&reply.result, checked) {
        (Some(Answer::Error(error)), _) if !is_redirection(Error::from(error.clone()).reason) => {
            process.count_failure(Error::from(error.clone()).kind().as_str())
        }
        (Some(Answer::Error(_)), _) | (_, Ok(())) => {}
        (_, Err(error)) => return reply_of(reply.id, Err(error.clone())),
    }
    reply
}

/// As [`Responder::read_at_once`], and removes the answered requests. Answers none if rights have changed meanwhile.
pub(super) fn read_at_once(
    responder: &Responder,
    sender: &Sender,
    requests: &mut Vec<op::Request>,
    began: Instant,
    check: Option<&SharedCheck>,
    out: &mut Vec<u8>,
) -> usize {
    let start = out.len();
    let answered = responder.read_at_once(requests, began, check, out);
    if !sender.is_current(responder.node()) {
        out.truncate(start);
        return 0;
    }
    requests.drain(..answered);
    answered
}

pub(super) fn partition_of(job: &Job) -> PartitionId {
    PartitionId(job.requests[0].route.expect("only requests with a route share a wait").partition)
}
