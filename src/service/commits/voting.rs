//! Collects the votes of one attempt, in the [order](super::contention) that its contention asks for.

use super::{
    carrier::{Carrier, Destination, slack},
    contention::Order,
    messages::Voted,
    participant::{self, Urgency},
    waiting::{self, Queueing},
};
use futures_util::future::join_all;
use meridian_base::{
    error::Error,
    points::{self, Point},
};
use meridian_kv::{self as kv, Conclusion, Plan, Vote};
use meridian_node::Partition;
use std::time::Duration;
use tokio::time::Instant;

/// Longest wait for the votes of one round. Rows stay locked meanwhile. It is enough for a participant to elect a leader.
const VOTES_MAX: Duration = Duration::from_secs(3);
/// An anchor that commits last waits this long for its rows, besides some commits. Their holder may be waiting for this transaction.
const LAST_WAIT_MAX: Duration = Duration::from_millis(50);

/// The answers of the parts. `None` for a part that was not asked.
pub(super) struct Ballot {
    pub(super) answers: Vec<Option<Result<Voted, Error>>>,
    /// Whether the anchor has got a step that commits. Its vote `Prepared` then means that the outcome is logged.
    pub(super) is_decisive: bool,
}

impl Ballot {
    pub(super) fn new(parts: usize) -> Self {
        Self { answers: (0..parts).map(|_| None).collect(), is_decisive: false }
    }

    pub(super) fn voted(&self) -> impl Iterator<Item = &Voted> {
        self.answers.iter().flatten().flatten()
    }

    /// The votes for [`Plan::conclude`]. A part that was not asked is surely not prepared.
    pub(super) fn votes(&self) -> Vec<Option<Vote>> {
        let vote = |answer: &Option<Result<Voted, Error>>| match answer {
            Some(answer) => answer.as_ref().ok().map(|voted| voted.vote.clone()),
            None => Some(Vote::Wanted),
        };
        self.answers.iter().map(vote).collect()
    }

    /// The parts that may have a record.
    pub(super) fn maybe_prepared(&self) -> Vec<usize> {
        let may_be = |answer: &Result<Voted, Error>| answer.as_ref().ok().is_none_or(Voted::is_prepared);
        (0..self.answers.len()).filter(|part| self.answers[*part].as_ref().is_some_and(may_be)).collect()
    }

    /// Whether further votes can change the result. The answer to a batch that fails says what each of its items has found.
    fn is_open(&self, plan: &Plan) -> bool {
        let mut answers = self.answers.iter().flatten();
        if answers.clone().all(|answer| answer.as_ref().is_ok_and(Voted::is_prepared)) {
            return true;
        }
        let is_judged = |voted: &Voted| matches!(voted.vote, Vote::Prepared { .. } | Vote::Unmet { .. });
        answers.all(|answer| answer.as_ref().is_ok_and(is_judged))
            && !matches!(plan.conclude(&self.votes()), Conclusion::Decline(..))
    }
}

/// Asks the parts of one attempt.
pub(super) struct Voting<'a> {
    pub(super) carrier: &'a Carrier,
    pub(super) anchor: &'a Partition,
    pub(super) plan: &'a Plan,
    pub(super) id: kv::TransactionId,
    /// As [`kv::Prepare::acknowledged_below`].
    pub(super) lowest: u64,
    pub(super) map_version: u64,
    pub(super) queueing: Queueing,
    /// That of the client.
    pub(super) deadline: Instant,
}

impl Voting<'_> {
    /// Asks the parts until one of them ends the attempt.
    pub(super) async fn collect(&self, order: Order) -> Ballot {
        let mut ballot = Ballot::new(self.plan.outline.parts.len());
        for part in order.queued {
            ballot.answers[part] = Some(Box::pin(self.ask(part, Some(self.queueing))).await);
            if !ballot.is_open(self.plan) {
                return ballot;
            }
        }

        let asked: Vec<_> = order.at_once.iter().map(|part| self.ask(*part, None)).collect();
        for (part, answer) in order.at_once.iter().zip(join_all(asked).await) {
            ballot.answers[*part] = Some(answer);
        }

        if order.commits_last && ballot.is_open(self.plan) {
            Box::pin(self.ask_anchor_last(&mut ballot)).await;
        }
        ballot
    }

    /// Asks the anchor first, because it will probably refuse. So a transaction that has lost a race locks nothing.
    pub(super) async fn ask_doomed_anchor(&self) -> Ballot {
        let mut ballot = Ballot::new(self.plan.outline.parts.len());
        ballot.answers[0] = Some(self.ask(0, None).await);
        if ballot.is_open(self.plan) {
            let asked: Vec<_> = (1..ballot.answers.len()).map(|part| self.ask(part, None)).collect();
            ballot.answers.splice(1.., join_all(asked).await.into_iter().map(Some));
        }
        ballot
    }

    async fn ask_anchor_last(&self, ballot: &mut Ballot) {
        points::pass(Point::OthersPrepared, self.anchor.id).await;
        let until = self.queueing.until.min(Instant::now() + LAST_WAIT_MAX + 2 * slack(self.anchor));
        let queueing = Queueing { until, ..self.queueing };

        let Some(step) = self.plan.commit(self.id, self.lowest, &ballot.votes()) else {
            ballot.answers[0] = Some(self.ask(0, Some(queueing)).await);
            return;
        };
        let voted =
            waiting::commit_when_free(&self.carrier.node, self.anchor, step, queueing, self.deadline_after(until))
                .await;
        ballot.answers[0] = Some(voted);
        ballot.is_decisive = true;
        points::pass(Point::AnchorAnswered, self.anchor.id).await;
    }

    async fn ask(&self, part: usize, queueing: Option<Queueing>) -> Result<Voted, Error> {
        let node = &self.carrier.node;
        let step = self.plan.prepare(self.id, part, self.lowest);
        let deadline = self.deadline_after(queueing.map_or_else(Instant::now, |queueing| queueing.until));

        // Part 0 is proposed only once, and only here: see `Plan::conclude`.
        match (part, queueing) {
            (0, None) => participant::propose(node, self.anchor, step, Urgency::Now, deadline).await,
            (0, Some(queueing)) => {
                Box::pin(waiting::prepare_in_turn(node, self.anchor, step, queueing, deadline)).await
            }
            _ => {
                let kv::Part { keyspace, span, .. } = &self.plan.outline.parts[part];
                let to = Destination { within: Some(span), queueing, ..Destination::of(*keyspace, self.map_version) };
                self.carrier.send(to, step, deadline).await
            }
        }
    }

    /// The deadline of a vote that may wait for locks `until` then. It leaves time to abort the attempt.
    fn deadline_after(&self, until: Instant) -> Instant {
        let from = until.max(Instant::now());
        from + (VOTES_MAX + slack(self.anchor)).min(self.deadline.saturating_duration_since(from) * 2 / 3)
    }
}
