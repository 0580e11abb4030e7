//! Answers the short linearizable reads that a node has [collected](super::shared_waits), for all partitions together.
//!
//! Invariant: a read waits only for the voters of its own partition.

use super::{
    job::{Job, Way, partition_of},
    outbox::Ticket,
};
use crate::{Process, Responder, access::outlet::QuickAnswers};
use futures_util::future::join_all;
use meridian_base::key::PartitionId;
use meridian_kv::PREFETCH_ROWS_MAX;
use meridian_service::{JointCheck, SharedCheck};
use meridian_telemetry::traces::Span;
use std::{collections::BTreeMap, sync::Arc};
use tokio::time::Instant;

/// Answers of this size leave without waiting for those of the pipeline's next job.
const UNSENT_BYTES_MAX: usize = 16 << 10;

/// Each job with the index of its partition's check.
type IndexedJobs = Vec<(usize, Job)>;
/// Jobs that need a check of their partition alone.
type UncheckedJobs = BTreeMap<PartitionId, IndexedJobs>;

/// The answers to some jobs of one pipeline.
struct UnsentAnswers {
    ticket: Ticket,
    answers: QuickAnswers,
}

/// What the jobs of one collection share.
#[derive(Clone)]
pub(super) struct CheckedReads {
    pub(super) process: Arc<Process>,
    pub(super) responder: Responder,
    pub(super) deadline: Instant,
}

impl CheckedReads {
    pub(super) async fn answer(self, jobs: Vec<Job>) {
        let checks =
            JointCheck::begin_all(self.responder.node(), jobs.iter().map(partition_of).collect(), self.deadline);
        let share = jobs.len() / checks.len().max(1);
        let mut waiting: Vec<_> = checks.into_iter().map(|check| (check, IndexedJobs::with_capacity(share))).collect();

        let mut unchecked = UncheckedJobs::new();
        for job in jobs {
            let partition = partition_of(&job);
            match waiting.iter_mut().find_map(|(check, jobs)| Some((check.position(partition)?, jobs))) {
                Some((index, jobs)) => jobs.push((index, job)),
                None => unchecked.entry(partition).or_default().push((0, job)),
            }
        }
        self.check_each_alone(unchecked);

        let answered: Vec<_> = waiting.into_iter().map(|(check, jobs)| self.answer_after(check, jobs)).collect();
        join_all(answered).await;
    }

    async fn answer_after(&self, check: JointCheck, mut jobs: IndexedJobs) {
        let checks = check.finish().await;
        let mut unchecked = UncheckedJobs::new();
        for (_, job) in jobs.extract_if(.., |(index, _)| checks[*index].is_none()) {
            unchecked.entry(partition_of(&job)).or_default().push((0, job));
        }

        self.check_each_alone(unchecked);
        self.read_all(&checks, jobs);
    }

    fn check_each_alone(&self, unchecked: UncheckedJobs) {
        for (partition, jobs) in unchecked {
            let reads = self.clone();
            meridian_env::spawn(async move {
                let check = reads.responder.check_leadership(partition, reads.deadline).await;
                reads.read_all(&[check], jobs);
            });
        }
    }

    fn read_all(&self, checks: &[Option<SharedCheck>], jobs: IndexedJobs) {
        let mut unsent = None;
        let mut jobs = jobs.into_iter();
        while let Some((first, _)) = jobs.as_slice().first() {
            let next = jobs.as_slice().iter().take(PREFETCH_ROWS_MAX).filter(|(index, _)| index == first);
            if let Some(check) = &checks[*first] {
                check.prefetch(next.map(|(_, job)| &job.requests[0]));
            }
            for (index, job) in jobs.by_ref().take(PREFETCH_ROWS_MAX) {
                self.read(job, checks[index].as_ref(), &mut unsent);
            }
        }
        self.send(unsent);
    }

    fn read(&self, mut job: Job, check: Option<&SharedCheck>, unsent: &mut Option<UnsentAnswers>) {
        self.send(
            unsent.take_if(|open| !open.ticket.is_beside(&job.ticket) || open.answers.bytes() >= UNSENT_BYTES_MAX),
        );

        if job.ticket.budget(self.responder.node()).has_room() {
            let open = unsent.get_or_insert_with(|| UnsentAnswers {
                ticket: job.ticket.empty_beside(),
                answers: QuickAnswers::default(),
            });
            let answered = open.answers.read(&self.responder, &job.sender, &mut job.requests, job.began, check);
            open.ticket.take_from(&mut job.ticket, answered);
        }
        if !job.requests.is_empty() {
            job.start(&self.process, &Span::untraced(), Way { pass_to: None, check: check.cloned().map(Arc::new) });
        }
    }

    fn send(&self, unsent: Option<UnsentAnswers>) {
        if let Some(UnsentAnswers { mut ticket, answers }) = unsent.filter(|unsent| unsent.answers.bytes() > 0) {
            ticket.send(answers.into_piece(ticket.budget(self.responder.node())), ticket.unanswered());
        }
    }
}
