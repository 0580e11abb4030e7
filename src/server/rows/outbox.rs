//! The way back to a pipeline for the answers of requests that have waited.
//!
//! Invariant: a request keeps its place until the pipeline has taken its answer. So the places bound the queue of answers.

use crate::{
    Process,
    access::outlet::{Outgoing, Permitted, Replies},
};
use bytes::Bytes;
use meridian_base::invariant;
use meridian_node::{Node, ResponseBudget};
use meridian_proto::op;
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    sync::{Arc, OnceLock},
    task::{Context, Waker},
};
use tokio::sync::{Semaphore, SemaphorePermit};

/// A read that has found the share used up is repeated with some of these permits, by its part of the share.
const REPEAT_PERMITS: u64 = 256;
/// Most answers in one message.
const REPLIES_MAX: usize = 512;
/// A message with this many bytes is sent without waiting for more answers, while its bytes are still in the CPU's
/// cache.
pub(super) const REPLY_BYTES_MAX: usize = 64 << 10;
/// An answer that would make a message longer than this goes into the next one. Clients would refuse the long message,
/// and lose the connection.
const COLLECTED_BYTES_MAX: usize = 4 << 20;

/// The kinds of places, which have separate limits.
#[derive(Clone, Copy)]
pub(super) enum Place {
    Executing,
    /// For a request that waits for changes or for a lock.
    Watching,
}

/// The pipeline's end.
#[derive(Default)]
pub(super) struct Outbox {
    shared: Arc<Shared>,
    /// By [`Place`].
    taken: [usize; 2],
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    share: Arc<PipelineShare>,
}

/// A pipeline's share of the memory for answers.
pub(super) struct PipelineShare {
    budget: OnceLock<Arc<ResponseBudget>>,
    repeats: Semaphore,
}

impl Default for PipelineShare {
    fn default() -> Self {
        Self { budget: OnceLock::new(), repeats: Semaphore::new(REPEAT_PERMITS as usize) }
    }
}

impl PipelineShare {
    pub(super) fn budget(&self, node: &Node) -> &Arc<ResponseBudget> {
        self.budget.get_or_init(|| node.response_budget().share())
    }

    /// Waits until an answer of this size may be fetched. Each holder gives up by its deadline, which bounds this wait.
    pub(super) async fn permit_to_repeat(&self, node: &Node, bytes: u64) -> SemaphorePermit<'_> {
        // The limit of the share is low just when reads queue up here. This is half of what a lone client gets.
        let share = (node.response_budget().used().1 / 8).max(1);
        let permits = (REPEAT_PERMITS * bytes).div_ceil(share).min(REPEAT_PERMITS);
        self.repeats.acquire_many(permits as u32).await.expect("it is never closed")
    }
}

#[derive(Default)]
struct Queue {
    ready: VecDeque<Answered>,
    pipeline: Option<Waker>,
    has_client_left: bool,
}

/// The answers to some requests, as pieces of a message.
struct Answered {
    pieces: Vec<Bytes>,
    place: Place,
    requests: usize,
}

/// The places of some requests, and the right to answer them.
pub(super) struct Ticket {
    shared: Arc<Shared>,
    place: Place,
    unanswered: usize,
}

impl Outbox {
    pub(super) const fn taken(&self, place: Place) -> usize {
        self.taken[place as usize]
    }

    pub(super) fn is_idle(&self) -> bool {
        self.taken == [0; 2]
    }

    /// Takes a place for each of some requests.
    pub(super) fn ticket(&mut self, place: Place, requests: usize) -> Ticket {
        self.taken[place as usize] += requests;
        Ticket { shared: Arc::clone(&self.shared), place, unanswered: requests }
    }

    /// The pieces of a message with the answers that are ready. `None`: the next answer wakes the task.
    pub(super) fn next_message(&mut self, cx: &Context<'_>) -> Option<Vec<Bytes>> {
        if self.is_idle() {
            return None;
        }
        let mut queue = self.shared.queue.lock();
        let Some(Answered { mut pieces, place, mut requests }) = queue.ready.pop_front() else {
            queue.pipeline = Some(cx.waker().clone());
            return None;
        };
        self.taken[place as usize] -= requests;
        let mut bytes = bytes_in(&pieces);
        while requests < REPLIES_MAX && bytes < REPLY_BYTES_MAX {
            let Some(more) = queue.ready.pop_front() else { break };
            bytes += bytes_in(&more.pieces);
            if bytes > COLLECTED_BYTES_MAX {
                queue.ready.push_front(more);
                break;
            }
            self.taken[more.place as usize] -= more.requests;
            requests += more.requests;
            pieces.extend(more.pieces);
        }
        Some(pieces)
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        let unread =
            std::mem::replace(&mut *self.shared.queue.lock(), Queue { has_client_left: true, ..Queue::default() });
        drop(unread);
    }
}

impl Ticket {
    /// Sends the answers to this many requests, unless the client has left.
    pub(super) fn send(&mut self, pieces: Outgoing<Vec<Bytes>>, requests: usize) {
        let pieces = pieces.into_inner();
        self.unanswered = self.unanswered.checked_sub(requests).expect("each request gets one answer");
        let mut queue = self.shared.queue.lock();
        if !queue.has_client_left {
            queue.ready.push_back(Answered { pieces, place: self.place, requests });
        }
        let pipeline = queue.pipeline.take();
        drop(queue);
        pipeline.into_iter().for_each(Waker::wake);
    }

    /// As [`Self::send`]. The bytes count for the pipeline's share.
    pub(super) fn send_replies(&mut self, process: &Process, replies: Replies, requests: usize) {
        let running = process.running.load();
        let pieces = replies.finish(running.as_ref().map(|running| self.budget(running.responder.node())));
        self.send(pieces, requests);
    }

    pub(super) fn send_one(&mut self, process: &Process, reply: Permitted<op::Reply>) {
        let mut replies = Replies::default();
        replies.push(reply);
        self.send_replies(process, replies, 1);
    }

    /// Whether both answer to the same pipeline.
    pub(super) fn is_beside(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }

    /// Takes over the places of this many requests from a ticket [beside](Self::is_beside) it.
    pub(super) fn take_from(&mut self, other: &mut Self, requests: usize) {
        invariant!(self.is_beside(other) && self.place as usize == other.place as usize, "answers reach their client");
        other.unanswered = other.unanswered.checked_sub(requests).expect("each request gets one answer");
        self.unanswered += requests;
    }

    /// A ticket beside this one, without places.
    pub(super) fn empty_beside(&self) -> Self {
        Self { shared: Arc::clone(&self.shared), place: self.place, unanswered: 0 }
    }

    /// The pipeline's share of the memory for answers.
    pub(super) fn budget(&self, node: &Node) -> &Arc<ResponseBudget> {
        self.shared.share.budget(node)
    }

    pub(super) fn share(&self) -> Arc<PipelineShare> {
        Arc::clone(&self.shared.share)
    }

    pub(super) const fn unanswered(&self) -> usize {
        self.unanswered
    }

    pub(super) fn has_client_left(&self) -> bool {
        self.shared.queue.lock().has_client_left
    }
}

impl Drop for Ticket {
    /// Frees the places of a task that was aborted, so that the pipeline can end.
    fn drop(&mut self) {
        if self.unanswered > 0 {
            self.send(Outgoing::default(), self.unanswered);
        }
    }
}

fn bytes_in(pieces: &[Bytes]) -> usize {
    pieces.iter().map(Bytes::len).sum()
}
