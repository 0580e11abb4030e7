//! Keeps reads without a route within their pipeline's share of the memory for answers.
//!
//! The replica that executes such a read does not know the share. So a large answer that finds it used up is dropped, and the read is
//! repeated when the client has taken earlier answers.

use super::outbox::PipelineShare;
use crate::{Process, Responder};
use meridian_base::key::NodeId;
use meridian_node::SMALL_RESPONSE_BYTES;
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use meridian_service::forwarding::reply_of;
use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering::Relaxed},
};
use tokio::time::Instant;

/// A read that waits in the router takes tens of kilobytes. So a node with less memory for answers begins only a few of a bundle.
const SMALL_BUDGET_BYTES: u64 = 32 << 20;
const READS_WITH_SMALL_BUDGET: usize = 16;

/// What the reads of one job share.
pub(super) struct UnroutedReads {
    share: Arc<PipelineShare>,
    pass_to: Option<NodeId>,
    began: Instant,
    /// The size of the last answer, if that was large. The next one is probably like it.
    large_bytes: AtomicU64,
}

impl UnroutedReads {
    pub(super) const fn new(share: Arc<PipelineShare>, pass_to: Option<NodeId>, began: Instant) -> Self {
        Self { share, pass_to, began, large_bytes: AtomicU64::new(0) }
    }

    /// Answers any request. Only plain reads wait for the share.
    pub(super) async fn reply(&self, responder: &Responder, request: op::Request) -> op::Reply {
        let is_read = is_plain_read(&request);
        if is_read && self.large_bytes.load(Relaxed) > 0 {
            return Box::pin(self.reply_in_turn(responder, request)).await;
        }

        let again = is_read.then(|| request.clone());
        let reply = reply_by(responder, self.pass_to, request).await;
        match again {
            Some(request) if self.note_size(&reply) && !self.share.budget(responder.node()).has_room() => {
                drop(reply);
                Box::pin(self.reply_in_turn(responder, request)).await
            }
            _ => reply,
        }
    }

    async fn reply_in_turn(&self, responder: &Responder, mut request: op::Request) -> op::Reply {
        let node = responder.node();
        let deadline = responder.deadline_of(std::slice::from_ref(&request), self.began);
        let _permit = self.share.permit_to_repeat(node, self.large_bytes.load(Relaxed)).await;
        if let Err(full) = self.share.budget(node).wait_for_room(deadline).await {
            return reply_of(request.id, Err(full));
        }

        // 0 would mean the default.
        request.deadline_ms = (deadline.saturating_duration_since(Instant::now()).as_millis() as u32).max(1);
        let reply = reply_by(responder, self.pass_to, request).await;
        self.note_size(&reply);
        reply
    }

    /// Returns whether the answer is large.
    fn note_size(&self, reply: &op::Reply) -> bool {
        let row_bytes = |get: &v1::GetReply| get.row.as_ref().map_or(0, |row| row.value.len());
        let bytes = match &reply.result {
            Some(Answer::Get(get)) => row_bytes(get),
            Some(Answer::BatchGet(batch)) => batch.items.iter().map(row_bytes).sum(),
            Some(Answer::Scan(page)) => {
                page.packed_rows.len() + page.rows.iter().map(|row| row.value.len()).sum::<usize>()
            }
            _ => return false,
        } as u64;

        let is_large = bytes > SMALL_RESPONSE_BYTES;
        self.large_bytes.store(if is_large { bytes } else { 0 }, Relaxed);
        is_large
    }
}

/// How many reads without a route a job begins at once.
pub(super) fn reads_at_once(process: &Process) -> usize {
    let running = process.running.load();
    let budget = running.as_ref().map(|running| running.responder.node().response_budget().used().1);
    if budget.is_some_and(|bytes| bytes < SMALL_BUDGET_BYTES) { READS_WITH_SMALL_BUDGET } else { usize::MAX }
}

async fn reply_by(responder: &Responder, pass_to: Option<NodeId>, request: op::Request) -> op::Reply {
    match pass_to {
        None => responder.reply(request).await,
        Some(node) => responder.pass_on(node, request).await,
    }
}

/// Whether a request reads rows, and has no other effect.
pub(super) fn is_plain_read(request: &op::Request) -> bool {
    matches!(&request.op, Some(op @ (Op::Get(_) | Op::BatchGet(_) | Op::Scan(_))) if !op.reserves())
}
