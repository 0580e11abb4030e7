//! Answers the steps and questions that other nodes send.

use super::{
    carrier::Carrier,
    findings,
    messages::{StepReply, StepRequest},
    participant::{self, Urgency},
    waiting::Queueing,
};
use bytes::Bytes;
use meridian_base::{
    error::Error,
    key::{NodeId, PartitionId},
};
use meridian_env as env;
use meridian_kv::Step;
use meridian_transport::endpoint::{Reply, Service};
use prost::Message as _;
use std::{sync::Weak, time::Duration};
use tokio::time::Instant;

/// The endpoint of the node holds this, so it must not keep the node alive.
pub(super) struct Steps(pub(super) Weak<Carrier>);

impl Service for Steps {
    fn handle(&self, from: NodeId, body: Bytes, reply: Reply) {
        let Some(carrier) = self.0.upgrade() else { return };
        let Ok(request) = StepRequest::decode(body) else {
            return tracing::error!(%from, "a step of a transaction cannot be decoded; it is ignored");
        };
        if let Some(id) = request.hurried {
            if let Some(partition) = carrier.node.partition(PartitionId(request.partition)) {
                partition.hurry(id.into());
            }
            return;
        }
        env::spawn(async move {
            let answer = answer(&carrier, request).await.unwrap_or_else(|error| StepReply::of(Err(error)));
            reply.send(answer.encode_to_vec().into());
        });
    }
}

async fn answer(carrier: &Carrier, request: StepRequest) -> Result<StepReply, Error> {
    let partition = PartitionId(request.partition);
    if request.step.is_empty() && request.steps.is_empty() {
        let findings = findings::of_replica(&carrier.node, partition, request.shows_keys);
        return Ok(StepReply { findings, ..Default::default() });
    }
    let deadline = Instant::now() + Duration::from_millis(request.patience_ms.into());
    let urgency = if request.is_deferred { Urgency::Deferred } else { Urgency::Now };
    if request.steps.is_empty() {
        let step = Step::decode(&request.step)?;
        let until = deadline.min(Instant::now() + Duration::from_millis(request.wait_ms.into()));
        let queueing = (request.waits_since != 0).then_some(Queueing { since: request.waits_since, until });
        return Ok(StepReply::of(Box::pin(carrier.execute(partition, step, urgency, queueing, deadline)).await));
    }
    let steps = request.steps.iter().map(Step::decode).collect::<Result<_, _>>()?;
    let replica = carrier.replica(partition)?;
    let votes = participant::propose_all(&carrier.node, &replica, steps, urgency, deadline).await;
    Ok(StepReply { replies: votes.into_iter().map(StepReply::of).collect(), ..Default::default() })
}
