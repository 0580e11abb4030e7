//! Lets the requests of many pipelines wait together: linearizable reads for their leadership checks, and writes for one place in
//! the queue of their partition. One task waits for all of them, and puts each answer into the outbox of its pipeline.
//!
//! Invariants:
//! * a read that meets a lock, or needs room for a large answer, goes on in a task of its own. So it delays no other client;
//! * a pipeline's later requests do not overtake its shared writes.

use super::{
    bundles::ROUTED_BUNDLE_ROWS,
    checked_reads::CheckedReads,
    job::{Job, Way, partition_of},
};
use crate::{Process, Responder};
use futures_util::future::join;
use meridian_base::key::PartitionId;
use meridian_proto::op::{self, Op};
use meridian_service::{
    collector::{ASKED_ROW_BYTES, BUNDLE_ROWS, Collector},
    executor::{Terms, short_range_rows},
    forwarding::{is_short, waits_alike},
};
use meridian_telemetry::traces::Span;
use std::sync::Arc;
use tokio::{sync::oneshot, time::Instant};

/// A larger bundle of writes has little to gain from others.
const SHARED_WRITES_MAX: usize = 16;
/// What a row counts for in the collector, so that jobs share a task up to the rows of one bundle.
const ROW_BYTES: usize = ASKED_ROW_BYTES * BUNDLE_ROWS / ROUTED_BUNDLE_ROWS;

/// The jobs of a node that wait for others to join them.
#[derive(Default)]
pub(crate) struct SharedWaits {
    reads: Arc<Collector<(), Job, ()>>,
    writes: Arc<Collector<PartitionId, (Job, Unqueued), ()>>,
}

/// Exists until the writes of a job are in the queue of their partition.
type Unqueued = oneshot::Sender<()>;
/// Ends when the pipeline may go on.
pub(super) type Queued = oneshot::Receiver<()>;

/// Answers short linearizable reads after the next leadership check of their partition.
pub(super) fn read(waits: &SharedWaits, process: &Arc<Process>, responder: &Responder, job: Job) {
    let deadline = responder.deadline_of(&job.requests, job.began);
    let rows: usize =
        job.requests.iter().map(|read| read.op.as_ref().and_then(short_range_rows).unwrap_or(1).max(1)).sum();
    let executor = || {
        let process = Arc::clone(process);
        let responder = responder.clone();
        move |jobs, deadline| CheckedReads { process, responder, deadline }.answer(jobs)
    };
    waits.reads.hand_over((), job, rows * ROW_BYTES, deadline, |_, _| true, executor);
}

/// Whether these are a few writes of single rows that name their partition, and all wait for the same.
pub(super) fn are_small_writes(requests: &[op::Request]) -> bool {
    let is_small = |op: &Op| op.is_write() && is_short(op);
    requests.len() <= SHARED_WRITES_MAX
        && requests.iter().all(|write| write.op.as_ref().is_some_and(is_small) && waits_alike(&requests[0], write))
}

/// Executes small writes together with those of other pipelines.
pub(super) fn write(waits: &SharedWaits, process: &Arc<Process>, responder: &Responder, job: Job) -> Queued {
    let partition = partition_of(&job);
    let deadline = responder.deadline_of(&job.requests, job.began);
    let bytes = job.requests.len() * ROW_BYTES;
    let (unqueued, queued) = oneshot::channel();
    let alike = |(one, _): &(Job, _), (other, _): &(Job, _)| waits_alike(&one.requests[0], &other.requests[0]);
    waits.writes.hand_over(partition, (job, unqueued), bytes, deadline, alike, || {
        let process = Arc::clone(process);
        let responder = responder.clone();
        async move |jobs: Vec<(Job, Unqueued)>, deadline| {
            let (jobs, unqueued): (Vec<_>, Vec<_>) = jobs.into_iter().unzip();
            let written = Span::untraced().run(write_together(&process, &responder, jobs, deadline));
            // The first poll queues the writes.
            join(written, async { drop(unqueued) }).await;
        }
    });
    queued
}

async fn write_together(process: &Arc<Process>, responder: &Responder, mut jobs: Vec<Job>, deadline: Instant) {
    let node = responder.node();
    let has_locks = node
        .partition(partition_of(&jobs[0]))
        .and_then(|here| here.group().try_read(|machine| machine.store().has_locks()));
    // A write that waits for a lock would delay the answers of the others.
    if has_locks != Some(false) {
        return jobs.into_iter().for_each(|job| job.start(process, &Span::untraced(), Way::default()));
    }
    let began = jobs[0].began;
    let mut requests = Vec::with_capacity(jobs.iter().map(|job| job.requests.len()).sum());
    jobs.iter_mut().for_each(|job| requests.append(&mut job.requests));
    let mut jobs = jobs.iter_mut().peekable();
    let mut out = |reply: op::Reply| {
        let job = jobs.peek_mut().expect("each reply belongs to a job");
        job.ticket.send_one(process, process.outlet(&job.sender).pass_reply(node, reply, true));
        jobs.next_if(|job| job.ticket.unanswered() == 0);
    };
    while !requests.is_empty() {
        responder.reply_together(&mut requests, began..deadline, Terms::default(), &mut out).await;
    }
}
