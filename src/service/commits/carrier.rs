//! Brings a step to the leader of the partition that owns its position, and repeats it until that leader has answered.
//!
//! All steps are safe to repeat. Partitions may be split, merged or moved between two attempts.

use super::{
    bundles::{Bundles, Target},
    contention::BusyRows,
    messages::{StepRequest, Voted, unanswered},
    participant::{self, Urgency},
    running::Running,
    waiting::{self, Queueing},
};
use futures_util::future::join_all;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{KeyspaceId, PartitionId, Span, Version},
};
use meridian_kv::{self as kv, Phase, Step, TransactionId, Vote};
use meridian_node::{Node, Partition};
use std::{pin::pin, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout};

/// How often a step without an answer checks whether its node is alive and still leads.
const NODE_CHECK_EVERY: Duration = Duration::from_millis(250);
/// The pause after an attempt doubles from the first of these to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(40));
/// How long a node tries to bring an outcome to the anchor or to the participants. Then the keeper begins again.
const ENDING_MAX: Duration = Duration::from_secs(3);

/// The time that a step gets in addition for long links and slow disks, judged by a replica on this node.
pub(super) fn slack(here: &Partition) -> Duration {
    4 * here.group().commit_time()
}

/// The deadline of a step that ends a transaction.
pub(super) fn ending_deadline(here: &Partition) -> Instant {
    Instant::now() + ENDING_MAX + slack(here)
}

/// Sends steps on behalf of one node.
pub(crate) struct Carrier {
    pub(super) node: Arc<Node>,
    pub(super) running: Arc<Running>,
    pub(super) bundles: Bundles,
    pub(super) busy_rows: BusyRows,
}

/// The keyspace of a step.
#[derive(Clone, Copy, Debug)]
pub(super) struct Destination<'a> {
    pub(super) keyspace: KeyspaceId,
    /// As [`kv::Anchor::map_version`].
    pub(super) map_version: u64,
    /// Positions that must all lie in the partition.
    pub(super) within: Option<&'a Span>,
    pub(super) urgency: Urgency,
    /// For a `Prepare` that waits for locked rows.
    pub(super) queueing: Option<Queueing>,
}

impl Destination<'_> {
    pub(super) const fn of(keyspace: KeyspaceId, map_version: u64) -> Self {
        Self { keyspace, map_version, within: None, urgency: Urgency::Now, queueing: None }
    }
}

impl Carrier {
    /// Sends a step until it is answered. A keyspace that was dropped answers [`Vote::Over`].
    ///
    /// # Errors
    /// The last error, when the deadline passes or waiting is of no use. The step may have been applied.
    pub(super) async fn send(&self, to: Destination<'_>, step: Step, deadline: Instant) -> Result<Voted, Error> {
        let (mut failed, mut pause) = (None, PAUSES.0);
        for attempt in 0_usize.. {
            let map = self.node.routing().map();
            let error = match map.locate(to.keyspace, &step.position) {
                None if map.version() >= to.map_version && !map.keyspaces().contains_key(&to.keyspace) => {
                    return Ok(Voted::at_once(Vote::Over { horizon: 0 }, PartitionId(0), &self.node));
                }
                None => Error::new(ErrorKind::LeaderUnknown, "the map of this node does not have the keyspace yet"),
                Some(partition) if to.within.is_some_and(|span| !partition.span.contains_span(span)) => {
                    return Err(Error::new(ErrorKind::WrongPartition, format!("partition {} was split", partition.id)));
                }
                Some(partition) if self.node.liveness().quorum_lost(&partition.members) => {
                    return Err(self.node.liveness().no_leader(partition.id, &partition.members, None));
                }
                Some(partition) => {
                    let leader = self.node.routing().leader(partition.id).map(|leader| leader.node);
                    let member = || partition.members[attempt / 2 % partition.members.len()].node;
                    let node = leader.filter(|leader| failed != Some(*leader)).unwrap_or_else(member);
                    failed = Some(node);
                    let target = Target { node, partition: partition.id, urgency: to.urgency };
                    match self.ask_while_leading(target, &step, to.queueing, deadline).await {
                        Ok(voted) => return Ok(voted),
                        Err(error) => error,
                    }
                }
            };
            if let Some(hint) = &error.hint {
                self.node.routing().learn(hint);
            }
            if !is_passing(error.kind()) || Instant::now() + pause >= deadline {
                return Err(error);
            }
            sleep(pause).await;
            pause = (pause * 2).min(PAUSES.1);
        }
        unreachable!("the deadline ends the attempts")
    }

    /// Asks one node, and waits for as long as it is alive, leads and has a quorum.
    async fn ask_while_leading(
        &self,
        to: Target,
        step: &Step,
        queueing: Option<Queueing>,
        deadline: Instant,
    ) -> Result<Voted, Error> {
        let Target { node, partition: id, .. } = to;
        let routing = self.node.routing();
        let liveness = self.node.liveness();
        let leader_before = routing.leader(id);
        let mut asked = pin!(self.ask(to, step, queueing, deadline));
        loop {
            if let Ok(answer) = timeout(NODE_CHECK_EVERY, &mut asked).await {
                return answer;
            }
            if routing.leader(id).is_some_and(|leader| leader.node != node && Some(leader) != leader_before) {
                return Err(unanswered(node, &"another node leads"));
            }
            let is_silent = node != self.node.id() && !liveness.may_answer(node);
            if is_silent || routing.look().partition(id).is_some_and(|found| liveness.quorum_lost(&found.members)) {
                return Err(unanswered(node, &"no contact"));
            }
        }
    }

    async fn ask(
        &self,
        to: Target,
        step: &Step,
        queueing: Option<Queueing>,
        deadline: Instant,
    ) -> Result<Voted, Error> {
        if to.node == self.node.id() {
            return Box::pin(self.execute(to.partition, step.clone(), to.urgency, queueing, deadline)).await;
        }
        if !self.node.liveness().may_answer(to.node) {
            return Err(unanswered(to.node, &"no contact"));
        }
        let Some(Queueing { since, until }) = queueing else {
            return self.bundles.send(&self.node, to, step, deadline).await;
        };

        // It would hold back the other votes of a bundle.
        let wait_ms = until.saturating_duration_since(Instant::now()).as_millis() as u32;
        let request = StepRequest {
            partition: to.partition.0,
            step: step.encode(),
            waits_since: since,
            wait_ms,
            ..Default::default()
        };
        Box::pin(request.send(&self.node, to.node, deadline)).await?.into_voted(to.node, to.partition)
    }

    /// The replica of a partition on this node.
    pub(super) fn replica(&self, id: PartitionId) -> Result<Arc<Partition>, Error> {
        self.node.partition(id).ok_or_else(|| {
            let message = format!("{} has no replica of partition {id}", self.node.id());
            Error::new(ErrorKind::WrongPartition, message).hint(self.node.hint(id)).outcome(Outcome::NotApplied)
        })
    }

    /// Executes a step that this node or another one has sent to a replica here.
    pub(super) async fn execute(
        &self,
        id: PartitionId,
        step: Step,
        urgency: Urgency,
        queueing: Option<Queueing>,
        deadline: Instant,
    ) -> Result<Voted, Error> {
        let partition = self.replica(id)?;
        // A participant asks for the outcome. The question would abort a transaction that is about to be prepared.
        if step.phase == (Phase::Cancel { part: 0 }) && partition.group().is_leader() && self.running.has(step.id) {
            return Ok(Voted::at_once(Vote::Wanted, id, &self.node));
        }
        match queueing {
            Some(queueing) => {
                Box::pin(waiting::prepare_in_turn(&self.node, &partition, step, queueing, deadline)).await
            }
            None => participant::propose(&self.node, &partition, step, urgency, deadline).await,
        }
    }

    /// Logs a verdict at the anchor, and returns its answer.
    pub(super) async fn decide(
        &self,
        transaction: Transaction<'_>,
        verdict: kv::Verdict,
        deadline: Instant,
    ) -> Result<Voted, Error> {
        let Transaction { id, outline, .. } = transaction;
        let step = Step { id, position: outline.parts[0].head.clone(), phase: Phase::Decide(verdict) };
        self.send(transaction.destination(&outline.parts[0]), step, deadline).await
    }

    /// Ends the records of these parts. Returns for each the answers of all partitions that have its rows now.
    pub(super) async fn finish(
        &self,
        transaction: Transaction<'_>,
        parts: impl Iterator<Item = usize>,
        commit: Option<Version>,
        deadline: Instant,
    ) -> Result<Vec<Vec<Voted>>, Error> {
        let finish = async |part: &kv::Part| {
            let to = transaction.destination(part);
            let mut answers = Vec::with_capacity(1);
            let mut next = Some(part.span.start.clone());
            while let Some(position) = next.take().filter(|position| part.span.contains(position)) {
                let voted = self
                    .send(to, Step { id: transaction.id, position, phase: Phase::Finish { commit } }, deadline)
                    .await?;
                if let Vote::Finished { end } = &voted.vote {
                    next.clone_from(end);
                }
                answers.push(voted);
            }
            Ok(answers)
        };
        let all: Vec<_> = parts.map(|part| finish(&transaction.outline.parts[part])).collect();
        join_all(all).await.into_iter().collect()
    }
}

/// A transaction whose outcome is being carried out.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transaction<'a> {
    pub(super) id: TransactionId,
    pub(super) outline: &'a kv::Outline,
    /// As [`kv::Anchor::map_version`].
    pub(super) map_version: u64,
    pub(super) urgency: Urgency,
}

impl Transaction<'_> {
    const fn destination(&self, part: &kv::Part) -> Destination<'static> {
        Destination { urgency: self.urgency, ..Destination::of(part.keyspace, self.map_version) }
    }
}

/// Whether another attempt, perhaps at another node, can succeed soon.
const fn is_passing(kind: ErrorKind) -> bool {
    use ErrorKind::{
        DeadlineExceeded, LeaderUnknown, NotLeader, OutcomeUnknown, RowLocked, Stopping, Unreachable, WrongPartition,
    };
    matches!(
        kind,
        NotLeader
            | LeaderUnknown
            | RowLocked
            | WrongPartition
            | Unreachable
            | Stopping
            | OutcomeUnknown
            | DeadlineExceeded
    )
}
