//! Takes a transaction from its first step to its last, on the leader of its anchor.
//!
//! An attempt that meets a lock is aborted. The next one [waits for these rows](super::contention).
//!
//! Invariants:
//! * the coordinator is a task of its own. It goes on if its client leaves;
//! * an error says "not applied" only if no attempt of this coordinator can be committed any more.

use super::{
    carrier::{Carrier, Transaction, ending_deadline},
    contention::Contention,
    messages::Voted,
    participant::{self, Urgency},
    running::{Listed, RETRY_MS},
    voting::{Ballot, Voting},
    waiting::Queueing,
};
use crate::convert;
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    invariant,
    key::{KeyspaceId, NodeId, PartitionId, Version},
};
use meridian_client::router::PARTICIPANT_FACT;
use meridian_env as env;
use meridian_kv::{self as kv, Conclusion, Plan, Vote};
use meridian_node::{Partition, lock_deadline};
use meridian_raft::LogPosition;
use meridian_telemetry as telemetry;
use std::{sync::Arc, time::Duration};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

/// The longest pause after an attempt doubles from 1 ms this often.
const PAUSE_DOUBLINGS: u32 = 6;

/// A batch or a transaction, as its client has sent it.
pub(crate) struct Request {
    pub(crate) write: kv::Write,
    pub(crate) homes: kv::Homes,
    /// Most bytes of previous rows in the answer.
    pub(crate) answer_bytes_max: u64,
    pub(crate) deadline: Instant,
}

/// A log entry of a participant. A replica that has applied it knows the transaction.
pub(crate) struct Entry {
    pub(crate) partition: PartitionId,
    pub(crate) node: NodeId,
    pub(crate) at: LogPosition,
    /// The epoch of the partition's bounds. 0: not known.
    pub(crate) bounds: u64,
}

/// What the client of a transaction is told.
pub(crate) struct Concluded {
    pub(crate) answer: kv::Answer,
    /// Whether it is the answer to an earlier attempt.
    pub(crate) replayed: bool,
    /// For each part that has answered: the positions of its items in the request, and its log entries. The anchor is the
    /// first.
    pub(crate) parts: Vec<(Vec<u32>, Vec<Entry>)>,
    /// The version of the map by which the participants were found.
    pub(crate) map_version: u64,
}

/// Coordinates one request.
pub(crate) struct Coordinator {
    carrier: Arc<Carrier>,
    anchor: Arc<Partition>,
    request: Request,
    contention: Contention,
    /// Whether the last attempt has found a contended part, so that the next one needs no pause.
    has_learnt: bool,
    client: Option<oneshot::Sender<Result<Concluded, Error>>>,
}

/// One attempt, after the votes.
struct Attempt {
    plan: Plan,
    listed: Listed,
    map_version: u64,
    ballot: Ballot,
}

impl Attempt {
    fn transaction(&self) -> Transaction<'_> {
        Transaction {
            id: self.listed.id(),
            outline: &self.plan.outline,
            map_version: self.map_version,
            urgency: Urgency::Now,
        }
    }
}

impl Coordinator {
    /// Commits a transaction whose first written key lies in `anchor`. Returns as soon as the client can be told.
    ///
    /// # Errors
    /// As for any write, with its outcome.
    pub(crate) async fn commit(
        carrier: Arc<Carrier>,
        anchor: Arc<Partition>,
        request: Request,
    ) -> Result<Concluded, Error> {
        let (client, told) = oneshot::channel();
        let contention = carrier.busy_rows.begin(&request.write, &request.homes, carrier.node.stamp());
        env::spawn(Self { carrier, anchor, request, contention, has_learnt: false, client: Some(client) }.run());
        told.await
            .map_err(|_| Error::new(ErrorKind::Stopping, "the coordinator has stopped").outcome(Outcome::Unknown))?
    }

    async fn run(mut self) {
        let until = lock_deadline(self.request.deadline, true);
        for attempts in 0_u32.. {
            let Err(error) = self.attempt(until).await else { return };
            invariant!(self.client.is_some(), "no attempt follows one that has answered the client");
            let longest_us = 1_000 << attempts.min(PAUSE_DOUBLINGS);
            let pause_us = if std::mem::take(&mut self.has_learnt) { 0 } else { env::fast_random_u64() % longest_us };
            let pause = Duration::from_micros(pause_us);

            let may_succeed = ends_soon(&error) && error.outcome == Some(Outcome::NotApplied);
            if !may_succeed || Instant::now() + pause >= until {
                if error.kind() == ErrorKind::RowLocked {
                    self.carrier.busy_rows.pause(&self.request.write, &self.contention);
                }
                return self.tell(Err(error));
            }
            if !pause.is_zero() {
                sleep(pause).await;
            }
        }
    }

    fn tell(&mut self, told: Result<Concluded, Error>) {
        if let Some(client) = self.client.take() {
            let _left = client.send(told);
        }
    }

    /// Makes one attempt. Unless it returns an error, the client has been told.
    async fn attempt(&mut self, until: Instant) -> Result<(), Error> {
        let attempt = self.prepare(until).await.map_err(|error| error.outcome(Outcome::NotApplied))?;
        let votes = attempt.ballot.votes();
        for (part, answer) in attempt.ballot.answers.iter().enumerate() {
            if let Some(Ok(voted)) = answer {
                self.has_learnt |= self.learn(&attempt.plan, part, &voted.vote);
            }
        }

        let refused = attempt.ballot.answers[0].as_ref().and_then(|answer| answer.as_ref().err());
        // A forgotten session says nothing of earlier attempts, but this one was refused.
        if let Some(error) = refused
            .filter(|error| error.outcome == Some(Outcome::NotApplied) || error.kind() == ErrorKind::SessionExpired)
        {
            self.release(&attempt).await;
            return Err(error.clone());
        }
        let previous_bytes = previous_bytes(&votes);
        match attempt.plan.conclude(&votes) {
            Conclusion::Replay(answer) => Box::pin(self.replay(&attempt, answer)).await,
            _ if previous_bytes > self.request.answer_bytes_max => {
                self.abort(&attempt, attempt.ballot.maybe_prepared().contains(&0)).await?;
                Err(convert::previous_too_large(previous_bytes, self.request.answer_bytes_max))
            }
            Conclusion::Commit(verdict, answer) => {
                invariant!(
                    votes.iter().all(|vote| matches!(vote, Some(Vote::Prepared { .. }))),
                    "a transaction commits only if all its parts are prepared"
                );
                let entries = attempt.ballot.voted().map(|voted| vec![entry_of(voted)]).collect();
                self.tell(Ok(concluded(&attempt, answer, false, entries)));
                count("committed");
                self.complete(attempt, verdict).await;
                Ok(())
            }
            Conclusion::Decline(verdict, answer) => Box::pin(self.decline(&attempt, verdict, answer)).await,
            Conclusion::Abort { needs_verdict } => {
                self.abort(&attempt, needs_verdict).await?;
                Err(self.why_aborted(&attempt).outcome(Outcome::NotApplied))
            }
        }
    }

    /// Notes a vote that refuses a part because of other transactions. Returns whether the next attempt differs because of it.
    fn learn(&mut self, plan: &Plan, part: usize, vote: &Vote) -> bool {
        if let Vote::Locked(lock) = vote {
            self.carrier.busy_rows.note_lock(plan.outline.parts[part].keyspace, &lock.key);
        }
        matches!(vote, Vote::Locked(_) | Vote::Wanted) && self.contention.note_refusal(&plan.outline, part)
    }

    /// The anchor cannot take back a commit whose answer turns out to be too large.
    fn may_commit_last(&self) -> bool {
        !self.request.write.op.items().iter().any(|item| item.return_previous)
    }

    /// Divides the transaction by the current map, and asks the participants for their votes.
    async fn prepare(&mut self, until: Instant) -> Result<Attempt, Error> {
        let node = Arc::clone(&self.carrier.node);
        // Participants raise their time to that of the coordinator's session.
        self.anchor.wait_for_clock(until).await?;
        let map = node.routing().map();
        let locate = |keyspace: KeyspaceId, position: &Bytes| {
            // A fence refuses only the parts that were planned by older maps.
            let is_dropped = map.policies().dropped.contains_key(&keyspace.0);
            let found = map.locate(keyspace, position)?;
            (!is_dropped).then(|| (found.id, found.span.clone()))
        };
        let plan = Plan::new(&self.request.write, &self.request.homes, map.version(), locate);
        let plan =
            plan.ok_or_else(|| Error::new(ErrorKind::KeyspaceUnknown, "a keyspace of the transaction was dropped"))?;
        let (listed, lowest) = self.carrier.running.begin(plan.outline.parts.len(), node.stamp())?;

        // The anchor is on this node. A look at it saves an attempt that would prepare the other parts in vain.
        let first = plan.prepare(listed.id(), 0, lowest);
        let is_doomed = !self.anchor.group().is_leader() || participant::is_outdated(&self.anchor, &first);
        let is_known = self.contention.is_contended(&plan.outline.parts[0]);
        let refusal = if is_known && !is_doomed { None } else { participant::refusal_of(&node, &self.anchor, &first) };
        if let Some(vote) = refusal.as_ref().filter(|_| !is_known) {
            self.learn(&plan, 0, vote);
        }

        let voting = Voting {
            carrier: &self.carrier,
            anchor: &self.anchor,
            plan: &plan,
            id: listed.id(),
            lowest,
            map_version: map.version(),
            queueing: Queueing { since: self.contention.since, until },
            deadline: self.request.deadline,
        };
        let ballot = if plan.is_torn() {
            Ballot::new(plan.outline.parts.len())
        } else if is_doomed && refusal.is_none() {
            Box::pin(voting.ask_doomed_anchor()).await
        } else {
            voting.collect(self.contention.order(&plan.outline.parts, self.may_commit_last())).await
        };
        Ok(Attempt { plan, listed, map_version: map.version(), ballot })
    }

    /// Logs the commit, and brings it to the participants. If that fails, the keeper goes on.
    async fn complete(&self, attempt: Attempt, verdict: kv::Verdict) {
        let mut transaction = Transaction { urgency: self.urgency(&attempt), ..attempt.transaction() };
        let told = verdict.commit;
        if !attempt.ballot.is_decisive {
            let decided = self.carrier.decide(transaction, verdict, ending_deadline(&self.anchor)).await;
            let Ok(Voted { vote: Vote::Committed(version), .. }) = decided else { return };
            invariant!(told == Some(version), "a transaction has one version: {told:?} and {version}");
        }

        transaction.urgency = self.urgency(&attempt);
        let parts = self.first_unfinished(transaction, told)..transaction.outline.parts.len();
        if self.carrier.finish(transaction, parts, told, ending_deadline(&self.anchor)).await.is_ok() {
            attempt.listed.confirmed();
        }
    }

    /// The steps after a commit are deferred unless a request or a watcher may wait for them.
    fn urgency(&self, attempt: &Attempt) -> Urgency {
        let is_awaited =
            attempt.ballot.voted().any(|voted| voted.is_awaited) || self.anchor.is_hurried(attempt.listed.id());
        if is_awaited { Urgency::Now } else { Urgency::Deferred }
    }

    /// 1 if the verdict has ended all of part 0, which is so unless the anchor was split meanwhile. Otherwise 0.
    fn first_unfinished(&self, transaction: Transaction<'_>, commit: Option<Version>) -> usize {
        let has_ended = |store: &kv::Store| store.has_ended(transaction.id, &transaction.outline.parts[0].span, commit);
        usize::from(self.anchor.group().read(|machine, _| has_ended(machine.store())))
    }

    /// Ends the records of an attempt that is aborted. If that fails, their partitions ask for the outcome.
    async fn release(&self, attempt: &Attempt) {
        let first = self.first_unfinished(attempt.transaction(), None);
        let parts = attempt.ballot.maybe_prepared().into_iter().filter(|part| *part >= first);
        let deadline = lock_deadline(self.request.deadline, true);
        let _failed = self.carrier.finish(attempt.transaction(), parts, None, deadline).await;
    }

    /// Aborts an attempt.
    ///
    /// # Errors
    /// `OUTCOME_UNKNOWN` if the anchor has not logged that, or if a successor has decided first.
    async fn abort(&self, attempt: &Attempt, needs_verdict: bool) -> Result<(), Error> {
        if needs_verdict {
            let decided =
                self.carrier.decide(attempt.transaction(), kv::Verdict::default(), self.request.deadline).await;
            if decided.map_err(undecided)?.vote != Vote::Aborted {
                return Err(undecided(Error::new(ErrorKind::LeaderUnknown, "another leader has ended it")));
            }
        }
        // An attempt that was refused without a log entry has cost next to nothing.
        if needs_verdict || attempt.ballot.voted().any(|voted| voted.at != LogPosition::default()) {
            count("aborted");
        }
        self.release(attempt).await;
        Ok(())
    }

    /// Lets the anchor remember that a check or a condition does not hold, and then tells the client.
    async fn decline(&mut self, attempt: &Attempt, verdict: kv::Verdict, answer: kv::Answer) -> Result<(), Error> {
        let voted =
            self.carrier.decide(attempt.transaction(), verdict, self.request.deadline).await.map_err(|error| {
                let is_refused = matches!(
                    error.kind(),
                    ErrorKind::SessionExpired | ErrorKind::SessionAhead | ErrorKind::SequenceReused
                );
                if is_refused { error } else { undecided(error) }
            })?;
        let entries = vec![vec![entry_of(&voted)]];
        let told = match voted.vote {
            Vote::Answered(earlier) => return self.replay(attempt, earlier).await,
            Vote::Locked(lock) => Err(Error::from(lock).outcome(Outcome::NotApplied)),
            _ => {
                count("declined");
                self.tell(Ok(concluded(attempt, answer, false, entries)));
                Ok(())
            }
        };
        self.release(attempt).await;
        told
    }

    /// Tells the client the answer to an earlier attempt. Its session needs a log entry of each participant that comes after
    /// that attempt, and ending this attempt gives one.
    async fn replay(&mut self, attempt: &Attempt, answer: kv::Answer) -> Result<(), Error> {
        let (transaction, deadline) = (attempt.transaction(), self.request.deadline);
        let finished = self.carrier.finish(transaction, 0..transaction.outline.parts.len(), None, deadline).await;
        let entries =
            finished.map_err(undecided)?.iter().map(|of_part| of_part.iter().map(entry_of).collect()).collect();
        self.tell(Ok(concluded(attempt, answer, true, entries)));
        Ok(())
    }

    /// Why the votes of an attempt did not suffice. Errors that another attempt will meet again come first.
    fn why_aborted(&self, attempt: &Attempt) -> Error {
        let again = |why: &dyn std::fmt::Display| {
            Error::new(ErrorKind::LeaderUnknown, format!("a partition of the transaction did not prepare it: {why}"))
        };
        let error_of = |answer: &Result<Voted, Error>| match answer.as_ref().map(|voted| &voted.vote) {
            Ok(Vote::Locked(lock)) => Some(Error::from(lock.clone())),
            Ok(Vote::Wanted) => {
                Some(Error::new(ErrorKind::RowLocked, "other requests wait for rows of the transaction"))
            }
            Ok(Vote::Full) => {
                let message = "a partition has as many open or waiting transactions as it can hold; slow down";
                Some(Error::new(ErrorKind::Overloaded, message).retry_after(RETRY_MS))
            }
            Ok(Vote::Over { horizon }) => {
                if *horizon >= attempt.listed.id().opened {
                    self.carrier.running.abandon_session(attempt.listed.id());
                }
                Some(again(&"it has forgotten the coordinator's session, or was too late"))
            }
            Ok(_) => None,
            Err(error) => Some(match error.kind() {
                ErrorKind::NoQuorum
                | ErrorKind::Overloaded
                | ErrorKind::RateLimited
                | ErrorKind::MemoryFull
                | ErrorKind::DiskFull
                | ErrorKind::QuotaExceeded
                | ErrorKind::BatchTooLarge => Error { hint: None, ..error.clone() },
                _ => again(&error.message),
            }),
        };
        let errors: Vec<Error> = attempt.ballot.answers.iter().flatten().filter_map(error_of).collect();
        let lasting = errors.iter().find(|error| !ends_soon(error)).or_else(|| errors.first());
        lasting.cloned().unwrap_or_else(|| again(&"it gave no vote")).with(PARTICIPANT_FACT, true)
    }
}

/// Whether the cause of an aborted attempt ends by itself: an election, or the lock of another transaction.
const fn ends_soon(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::LeaderUnknown | ErrorKind::RowLocked)
}

fn entry_of(voted: &Voted) -> Entry {
    Entry { partition: voted.partition, node: voted.node, at: voted.at, bounds: voted.bounds }
}

fn concluded(attempt: &Attempt, answer: kv::Answer, replayed: bool, entries: Vec<Vec<Entry>>) -> Concluded {
    let parts = attempt.plan.outline.parts.iter().map(|part| part.items.clone()).zip(entries).collect();
    Concluded { answer, replayed, parts, map_version: attempt.map_version }
}

/// Bytes of the previous rows in the votes.
fn previous_bytes(votes: &[Option<Vote>]) -> u64 {
    let previews = votes.iter().flatten().flat_map(|vote| match vote {
        Vote::Prepared { previews, .. } | Vote::Unmet { previews, .. } => previews.as_slice(),
        _ => &[],
    });
    previews.map(kv::Preview::previous_bytes).sum()
}

/// The error for a transaction whose outcome the coordinator has not learned. The router sends it again.
fn undecided(why: Error) -> Error {
    let message = format!("the coordinator of the transaction does not know its outcome: {}", why.message);
    Error::new(ErrorKind::OutcomeUnknown, message).outcome(Outcome::Unknown)
}

fn count(outcome: &'static str) {
    metrics::counter!(telemetry::TRANSACTIONS_TOTAL, "outcome" => outcome).increment(1);
}
