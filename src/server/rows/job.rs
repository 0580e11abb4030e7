//! Executes a bundle of a pipeline that may have to wait.

use super::{
    outbox::{REPLY_BYTES_MAX, Ticket},
    unrouted::{UnroutedReads, is_plain_read, reads_at_once},
};
use crate::{
    Process,
    access::{Sender, outlet::Replies},
};
use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use meridian_base::key::{NodeId, PartitionId};
use meridian_node::ReceivedRequest;
use meridian_proto::op::{self, Op};
use meridian_service::{
    SharedCheck,
    executor::{Terms, is_write},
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
        let outlet = process.outlet(&self.sender);
        let reply = match process.admit(request.op.as_ref(), request.route.is_some() && pass_to.is_none()) {
            Ok(running) => {
                let reply = match pass_to {
                    None => running.responder.reply_to_watch(request).await,
                    Some(node) => running.responder.pass_on(node, *request).await,
                };
                outlet.pass_reply(running.responder.node(), reply, false)
            }
            Err(error) => outlet.refuse(id, error),
        };
        self.ticket.send_one(&process, reply);
    }

    /// Answers requests that name their partition: in one message, or in several if their rows are large.
    async fn answer_here(mut self, process: Arc<Process>, check: Option<Arc<SharedCheck>>) {
        let has_plain_pages = self.ask_for_packed();
        let is_write = is_write(self.requests[0].op.as_ref());
        let outlet = process.outlet(&self.sender);
        loop {
            let mut replies = Replies::new(has_plain_pages);
            match process.admit(self.requests[0].op.as_ref(), true) {
                Ok(running) => {
                    let responder = &running.responder;
                    let out = |reply| replies.push(outlet.pass_reply(responder.node(), reply, is_write));
                    let time = self.began..responder.deadline_of(&self.requests, self.began);
                    let terms = Terms { check: check.as_deref(), budget: Some(self.ticket.budget(responder.node())) };
                    responder.reply_together(&mut self.requests, time, terms, out).await;
                }
                Err(error) => {
                    self.requests.drain(..).for_each(|request| replies.push(outlet.refuse(request.id, error.clone())))
                }
            }

            let answered = self.ticket.unanswered() - self.requests.len();
            self.ticket.send_replies(&process, replies, answered);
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
        let outlet = process.outlet(&self.sender);
        let reply_to = async |request: op::Request| {
            let is_write = is_write(request.op.as_ref());
            // A node that stops keeps the clients that need it to reach other nodes.
            let running = match process.admit(request.op.as_ref(), false) {
                Ok(running) => running,
                Err(error) => return outlet.refuse(request.id, error),
            };

            let reply = reads.reply(&running.responder, request).await;
            outlet.pass_reply(running.responder.node(), reply, is_write)
        };

        let at_once = if self.requests.iter().all(is_plain_read) { reads_at_once(&process) } else { usize::MAX };
        let mut unbegun = self.requests.into_iter();
        let mut pending: FuturesUnordered<_> = unbegun.by_ref().take(at_once).map(&reply_to).collect();
        while let Some(first) = pending.next().await {
            let mut replies = Replies::new(has_plain_pages);
            replies.push(first);
            while replies.bytes() < REPLY_BYTES_MAX
                && let Some(Some(reply)) = pending.next().now_or_never()
            {
                replies.push(reply);
            }
            let answered = self.ticket.unanswered() - pending.len() - unbegun.len();
            pending.extend(unbegun.by_ref().take(answered).map(&reply_to));
            self.ticket.send_replies(&process, replies, answered);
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

pub(super) fn partition_of(job: &Job) -> PartitionId {
    PartitionId(job.requests[0].route.expect("only requests with a route share a wait").partition)
}
