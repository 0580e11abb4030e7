//! Sends steps to another node. Those that are ready for one partition at the same time share a frame, and there a task and a
//! place in the queue.
//!
//! Steps for different partitions share no frame, because a partition without a quorum would hold back the votes of the others.

use super::{
    messages::{StepReply, StepRequest, Voted, unanswered},
    participant::Urgency,
};
use crate::collector::{Bundle, Collector, Joining};
use bytes::Bytes;
use meridian_base::{
    error::Error,
    key::{NodeId, PartitionId},
};
use meridian_kv::{Phase, Step};
use meridian_node::Node;
use std::sync::Arc;
use tokio::time::Instant;

/// What the steps of a bundle have in common.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Target {
    pub(super) node: NodeId,
    pub(super) partition: PartitionId,
    pub(super) urgency: Urgency,
}

impl Target {
    fn request(self) -> StepRequest {
        StepRequest {
            partition: self.partition.0,
            is_deferred: self.urgency == Urgency::Deferred,
            ..Default::default()
        }
    }
}

/// The open bundles of encoded steps.
#[derive(Default)]
pub(super) struct Bundles(Arc<Collector<Target, Bytes, StepReply>>);

impl Bundles {
    /// Sends a step once.
    pub(super) async fn send(
        &self,
        node: &Arc<Node>,
        to: Target,
        step: &Step,
        deadline: Instant,
    ) -> Result<Voted, Error> {
        let encoded = step.encode();
        let reply = if may_share_frame(step) {
            let joining = Joining { bytes: encoded.len(), request: encoded, deadline, is_write: true };
            let sender = || {
                let node = Arc::clone(node);
                async move |bundle| send_bundle(&node, to, bundle).await
            };
            self.0.join(to, joining, |_, _| true, sender).wait().await?
        } else {
            Box::pin(StepRequest { step: encoded, ..to.request() }.send(node, to.node, deadline)).await?
        };
        reply.into_voted(to.node, to.partition)
    }
}

/// Whether the vote is short, and the step waits for nothing but the log. A TTL can wait for the clock.
fn may_share_frame(step: &Step) -> bool {
    match &step.phase {
        Phase::Prepare(prepare) => {
            prepare.items.iter().all(|item| !item.return_previous && item.action.lifetime().is_none())
        }
        Phase::Finish { .. } => true,
        Phase::Cancel { .. } | Phase::Decide(_) | Phase::Fence { .. } => false,
    }
}

async fn send_bundle(node: &Node, to: Target, bundle: Bundle<Bytes, StepReply>) {
    let Bundle { requests: steps, mut callers, deadline, .. } = bundle;
    let count = steps.len();
    let request = StepRequest { steps, ..to.request() };
    match request.send(node, to.node, deadline).await {
        Ok(reply) if reply.replies.len() == count => {
            reply.replies.into_iter().for_each(|reply| callers.answer(reply.into_result()))
        }
        Ok(_) => callers.fail(&unanswered(to.node, &"its answer does not have one vote for each step")),
        Err(error) => callers.fail(&error),
    }
}
