//! What the attempts at one request have shown so far, and what follows from it.
//!
//! The router asks the replicas of a partition one after the other. One pass over all of them is a *round*. Between two
//! rounds it pauses. [`Attempts`] decides whether an error ends the request, how long the pause is, when to stop, and
//! what the final error says. It sends nothing itself: that is the dispatcher's part.
//!
//! Example: a put while the leader has just crashed. Replica 1 does not answer, replicas 2 and 3 answer
//! `LEADER_UNKNOWN`. An election is going on, so the rounds continue until there is a leader or the deadline passes. If
//! replicas 2 and 3 answer `NO_QUORUM` instead, waiting is of little use, and the request fails after half a second.

use super::{
    partition_request::{Effect, PartitionReply, PartitionRequest, Patience, Timing},
    replicas::is_contact_lost,
    slow::lost::Waiting,
};
use crate::{channel::attempts::LONGER_LIMIT_FACT, consistency::Serve, routing::Leader};
use meridian_base::{
    error::{Code, Error, ErrorKind, Outcome},
    key::{NodeId, PartitionId},
    plant::{Bug, planted},
};
use meridian_env as env;
use meridian_proto::{op::Op, v1};
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tokio::time::Instant;

/// The shortest turn of an attempt: the time before another node is asked as well.
pub(super) const ATTEMPT_MIN: Duration = Duration::from_millis(500);
/// Pause after the first round.
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// Longest pause between two rounds.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// Longest pause at the beginning of an election.
const ELECTION_PAUSE_MAX: Duration = Duration::from_millis(20);
/// How long pauses stay that short. Most elections are over by then.
const QUICK_ELECTION: Duration = Duration::from_millis(500);
/// A request follows this many new leaders at once. After that it pauses before it asks a node again.
const LEADER_CHANGES_MAX: u32 = 8;
/// Longest pause that an overloaded node can ask for. The real pause is up to half as long again.
const OVERLOADED_PAUSE_MAX: Duration = Duration::from_secs(2);
/// A request fails after this much time in which no replica was fresh enough or in contact with a quorum.
pub(super) const HOPELESS_MAX: Duration = Duration::from_secs(1);
/// The same if a replica has answered `NO_QUORUM`: it has already waited for the other members itself.
const NO_QUORUM_MAX: Duration = Duration::from_millis(500);
/// A request follows this many changes of the map at once. After that it pauses before it follows the next one.
const MAP_CHANGES_MAX: u32 = 3;
/// A request that has met a lock is not sent again with less time than this. Its answer could come too late to say that
/// nothing was applied.
const LOCKED_LEFT_MIN: Duration = Duration::from_millis(400);
/// A request tries this long to reach the leader itself, before a follower forwards it. A dead leader is replaced by then.
const FORWARD_AFTER: Duration = Duration::from_secs(1);
/// A request that has found no replica for this long may have been routed by an old map.
const STUCK_AFTER: Duration = Duration::from_millis(300);

/// The fact in an error of a coordinator which says that the cause lies in a partition of the transaction, not in the node.
pub const PARTICIPANT_FACT: &str = "participant";

/// The attempts at one request.
pub(super) struct Attempts {
    /// How many there were.
    count: u32,
    began: Instant,
    /// Whether one of them has no answer yet.
    has_open: bool,
    /// Whether one of the others may have written.
    may_have_written: bool,
    /// The last error of each node, for the error at the end.
    errors: BTreeMap<NodeId, Error>,
    last: Option<Error>,
    /// The partition that these errors are about.
    partition: Option<PartitionId>,
    /// Changes of the map that were followed at once.
    map_changes: u32,
    /// The leader as it was last known, and how often that has changed.
    leader: Option<Leader>,
    leader_changes: u32,
    /// When the request first paused for an election.
    election_since: Option<Instant>,
    /// The next pause, before its random part is taken off.
    next_pause: Duration,
    /// Rounds that are over.
    rounds: u32,
    /// Since when every round was hopeless.
    hopeless_since: Option<Instant>,
    round: Round,
    /// Its permit to wait for a partition without a quorum.
    pub(super) waiting: Option<Waiting>,
    /// The answer of an [old replica](super::old_replicas). The request ends with it if this round finds no better one.
    pub(super) last_resort: Option<Box<PartitionReply>>,
}

/// One pass over the replicas.
struct Round {
    began: Instant,
    asked: BTreeSet<NodeId>,
    /// Whether no answer has given a reason to wait, such as an election.
    is_hopeless: bool,
    /// Whether asking further replicas is of no use: the leader is overloaded, and no other replica can take a write.
    is_over: bool,
    /// Whether the map may be too old for this request.
    map_may_be_old: bool,
}

impl Round {
    fn new(began: Instant) -> Self {
        Self { began, asked: BTreeSet::new(), is_hopeless: true, is_over: false, map_may_be_old: false }
    }
}

impl Attempts {
    pub(super) fn new() -> Self {
        Self {
            count: 0,
            began: Instant::now(),
            has_open: false,
            may_have_written: false,
            errors: BTreeMap::new(),
            last: None,
            partition: None,
            map_changes: 0,
            leader: None,
            leader_changes: 0,
            election_since: None,
            next_pause: PAUSE_MIN,
            rounds: 0,
            hopeless_since: None,
            round: Round::new(Instant::now()),
            waiting: None,
            last_resort: None,
        }
    }

    /// After one attempt, which began at this time.
    pub(super) fn after_first(began: Instant) -> Self {
        Self { count: 1, began, round: Round::new(began), ..Self::new() }
    }

    pub(super) fn count(&self) -> u32 {
        self.count
    }

    /// Counts another attempt.
    pub(super) fn begin(&mut self) {
        self.count += 1;
    }

    /// The end of a turn that begins now; `None` if no time is left.
    pub(super) fn end_of_turn(&self, request: &PartitionRequest<'_>) -> Option<Instant> {
        end_of_turn(request.timing(), Instant::now(), self.rounds, self.no_quorum().is_some())
    }

    /// Notes whether an attempt has no answer yet, and so may still write.
    pub(super) fn set_open(&mut self, has_open: bool) {
        self.has_open = has_open;
    }

    /// Whether only open attempts may have written, and all of them end within a pause.
    pub(super) fn may_end_unsent(&self, request: &PartitionRequest<'_>) -> bool {
        let ends_soon = Instant::now() + PAUSE_MAX >= request.deadline;
        request.effect != Effect::Read && self.has_open && !self.may_have_written && ends_soon
    }

    /// Whether this node should forward the request: it has named a leader that the request did not reach.
    pub(super) fn should_forward(&self, request: &PartitionRequest<'_>, node: NodeId) -> bool {
        let has_same_answer = match request.op {
            Op::Write(batch) => batch.atomic && !batch.part,
            Op::Transact(_) => true,
            op => op.key().is_some(),
        };
        let refusal = self.errors.get(&node).filter(|error| error.kind() == ErrorKind::NotLeader);
        let at_leader = refusal.and_then(|error| self.errors.get(&error.hint?.leader?));
        let is_unreachable =
            at_leader.is_some_and(|error| matches!(error.kind(), ErrorKind::Unreachable | ErrorKind::DeadlineExceeded));
        has_same_answer && is_unreachable && self.began.elapsed() >= FORWARD_AFTER
    }

    /// Takes note of the error of a node that has forwarded the request. It may have made several attempts itself.
    pub(super) fn note_forwarded(&mut self, error: &Error) {
        let is_unapplied = error.metadata.iter().any(|(name, _)| name == ATTEMPT_FACT);
        self.may_have_written |= error.kind() == ErrorKind::SessionExpired && !is_unapplied;
    }

    /// The nodes that need not be asked again in this round; `None` if the round is over.
    pub(super) fn asked(&self) -> Option<&BTreeSet<NodeId>> {
        (!self.round.is_over).then_some(&self.round.asked)
    }

    /// Whether the deadline passed after at least one attempt has failed.
    pub(super) fn is_late(&self, request: &PartitionRequest<'_>) -> bool {
        self.last.is_some() && Instant::now() >= request.deadline
    }

    /// Notes that the map does not have the partition.
    pub(super) fn distrust_map(&mut self) {
        self.round.map_may_be_old = true;
    }

    pub(super) fn map_may_be_old(&self) -> bool {
        self.round.map_may_be_old
    }

    /// Whether one of the attempts so far may have changed rows.
    pub(super) fn may_have_written(&self, request: &PartitionRequest<'_>) -> bool {
        request.effect != Effect::Read && (self.may_have_written || self.has_open)
    }

    /// Whether the request has looked for a replica for so long that its partition may have moved.
    pub(super) fn is_stuck(&self, now: Instant) -> bool {
        let has_found_leader = self.is_overloaded() || self.last.as_ref().is_some_and(is_same_everywhere);
        now >= self.began + STUCK_AFTER && !has_found_leader
    }

    /// If an eventual read needs a last resort, because members are lost: the nodes that run, and lack its rows.
    pub(super) fn nodes_for_last_resort(&self, request: &PartitionRequest<'_>) -> Option<Vec<NodeId>> {
        let options = request.op.options()?;
        let is_eventual = options.consistency() == v1::Consistency::Eventual && options.at == 0;
        let is_needed = is_eventual && self.last_resort.is_none() && self.errors.values().any(is_lost);

        let lacks_rows = |error: &Error| matches!(error.kind(), ErrorKind::WrongPartition | ErrorKind::TooStale);
        is_needed.then(|| self.errors.iter().filter(|(_, error)| lacks_rows(error)).map(|(node, _)| *node).collect())
    }

    /// Notes that a newer map has come: all replicas may be asked again at once.
    pub(super) fn map_changed(&mut self) {
        if self.map_changes < MAP_CHANGES_MAX {
            self.map_changes += 1;
            self.round.asked.clear();
        }
    }

    /// Notes which partition has the key now. The errors of another one would hide the real cause.
    pub(super) fn note_partition(&mut self, partition: PartitionId) {
        if self.partition.replace(partition).is_some_and(|former| former != partition) {
            self.errors.clear();
            self.last = None;
            self.round.asked.clear();
        }
    }

    /// Notes who is known to lead. A new leader may be asked at once, also if it has refused the request in this round.
    pub(super) fn note_leader(&mut self, leader: Option<Leader>) {
        if let Some(new) = leader.filter(|_| leader != self.leader && self.leader_changes < LEADER_CHANGES_MAX) {
            self.leader = leader;
            self.leader_changes += 1;
            self.round.asked.remove(&new.node);
        }
    }

    /// Takes the error of one attempt.
    ///
    /// # Errors
    /// The error that the user gets, if further attempts are of no use.
    pub(super) fn fail(&mut self, request: &PartitionRequest<'_>, node: NodeId, error: Error) -> Result<(), Error> {
        if request.effect != Effect::Read && !has_certainly_not_written(&error) {
            self.may_have_written = true;
        }
        self.end_turn(request, node, error)
    }

    /// Ends the turn of a node for this reason. Its attempt may still be open.
    ///
    /// # Errors
    /// As [`Self::fail`].
    pub(super) fn end_turn(&mut self, request: &PartitionRequest<'_>, node: NodeId, error: Error) -> Result<(), Error> {
        // The message of an error can name a key, which does not belong into a log.
        tracing::debug!(%node, error = error.kind().as_str(), attempt = self.count, "an attempt failed");
        self.errors.insert(node, error.clone());
        self.round.asked.insert(node);
        let mut is_late = Instant::now() >= request.deadline;
        match error.kind() {
            _ if is_same_everywhere(&error) => {
                self.round.is_over = true;
                self.round.is_hopeless = error.kind() == ErrorKind::NoQuorum;
                is_late |= Instant::now() + LOCKED_LEFT_MIN >= request.deadline;
            }
            ErrorKind::NoQuorum | ErrorKind::TooStale => {}
            // Another replica may remember more.
            ErrorKind::HistoryCompacted => {}
            reason if is_contact_lost(reason) => {}
            ErrorKind::NotLeader | ErrorKind::LeaderUnknown | ErrorKind::OutcomeUnknown => {
                self.round.is_hopeless = false
            }
            kind if asks_to_slow_down(kind) => {
                self.round.is_hopeless = false;
                self.round.is_over = request.effect != Effect::Read;
            }
            ErrorKind::WrongPartition => {
                self.round.is_hopeless = false;
                self.round.map_may_be_old = true;
            }
            _ => return Err(self.final_error(request, error)),
        }
        self.last = Some(error);
        if is_late { Err(self.give_up(request)) } else { Ok(()) }
    }

    /// Ends a round. Returns whether another one is of no use.
    pub(super) fn is_hopeless(&mut self, request: &PartitionRequest<'_>, now: Instant) -> bool {
        if request.patience == Patience::OneRound && self.count > 0 {
            return true;
        }
        // No replica will remember more later.
        if !self.errors.is_empty() && self.errors.values().all(|error| error.kind() == ErrorKind::HistoryCompacted) {
            return true;
        }
        // Followers that wait for a frozen leader are silent, too, until they have elected another.
        let kinds = || self.errors.values().map(|error| error.kind());
        let may_elect = kinds().all(is_contact_lost) && kinds().any(|kind| kind == ErrorKind::DeadlineExceeded);
        // The first round may have spent its time on a slow node, before all connections broke. New ones get a try.
        let may_reconnect = self.rounds == 0
            && now.saturating_duration_since(self.round.began) >= HOPELESS_MAX
            && self.may_have_written
            && kinds().all(|kind| kind == ErrorKind::Unreachable);
        // The first limit for a connection alone uses up `HOPELESS_MAX`, although the node may only be busy.
        let may_be_busy = kinds().all(is_contact_lost) && self.errors.values().any(gets_longer_to_connect);
        let has_hope = !self.round.is_hopeless || may_elect || may_reconnect || may_be_busy;
        let may_wait = request.patience == Patience::UntilDeadline && has_hope;
        self.hopeless_since = if may_wait { None } else { self.hopeless_since.or(Some(self.round.began)) };
        let longest = if self.no_quorum().is_some() { NO_QUORUM_MAX } else { HOPELESS_MAX };
        self.hopeless_since.is_some_and(|since| now.saturating_duration_since(since) >= longest)
    }

    /// Whether every replica that was asked is out of contact or lacks a quorum.
    pub(super) fn is_partition_lost(&self) -> bool {
        !self.errors.is_empty() && self.errors.values().all(|error| is_lost(error) && !is_same_everywhere(error))
    }

    /// Whether the last attempt was refused because the node is overloaded.
    pub(super) fn is_overloaded(&self) -> bool {
        self.last.as_ref().is_some_and(|error| asks_to_slow_down(error.kind()))
    }

    /// How long to wait before the next round: a random time, so that clients do not return all at once.
    pub(super) fn pause(&mut self, now: Instant) -> Duration {
        let up_to_half = |of: Duration| env::jitter(of / 2);
        let is_electing = self.errors.values().any(is_sign_of_election);
        let is_quick = is_electing && now < *self.election_since.get_or_insert(now) + QUICK_ELECTION;
        let full = self.next_pause.min(if is_quick { ELECTION_PAUSE_MAX } else { PAUSE_MAX });
        self.next_pause = 2 * full;
        match &self.last {
            Some(error) if asks_to_slow_down(error.kind()) => {
                let asked = Duration::from_millis(error.retry_after_ms.into()).clamp(PAUSE_MIN, OVERLOADED_PAUSE_MAX);
                asked + up_to_half(asked)
            }
            _ => full / 2 + up_to_half(full),
        }
    }

    pub(super) fn begin_round(&mut self) {
        self.round = Round::new(Instant::now());
        self.rounds += 1;
    }

    /// The final error of a request that no replica could serve. It has the answers of all replicas in its facts.
    pub(super) fn give_up(&self, request: &PartitionRequest<'_>) -> Error {
        self.final_error(request, self.cause())
    }

    /// As [`Self::give_up`], without the outcome of a write.
    pub(super) fn cause(&self) -> Error {
        let all_lost = self.errors.values().all(is_lost);
        let asked: Vec<String> =
            self.errors.iter().map(|(node, error)| format!("{node}: {}", error.kind().as_str())).collect();
        let asked = asked.join(", ");

        // An answer of a node tells more than a connection that failed, and that of a member more than that of a former one.
        let answers = self.errors.values().filter(|error| !is_contact_lost(error.kind()));
        let telling = answers.min_by_key(|error| error.kind() == ErrorKind::WrongPartition).or(self.last.as_ref());
        let error = match (self.last.as_ref().filter(|last| is_same_everywhere(last)).or(telling), self.no_quorum()) {
            (Some(last), _) if is_same_everywhere(last) => last.clone(),
            (None, _) if self.count > 0 => Error::new(
                ErrorKind::DeadlineExceeded,
                "the deadline passed just after a split or merge had moved the key",
            ),
            (None, _) => Error::new(ErrorKind::LeaderUnknown, "no node is known that holds this part of the keyspace"),
            (_, Some(error)) if all_lost => with_still_possible(error.clone()),
            (Some(last), _) if all_lost && last.kind() != ErrorKind::NotInitialized => {
                let is_telling = matches!(last.kind(), ErrorKind::DeadlineExceeded | ErrorKind::ClusterMismatch);
                let kind = if is_telling { last.kind() } else { ErrorKind::Unreachable };
                Error::new(kind, format!("no member of the partition answered ({asked}): {}", last.message))
            }
            (Some(last), _) if matches!(last.kind(), ErrorKind::NotLeader | ErrorKind::WrongPartition) => Error::new(
                ErrorKind::LeaderUnknown,
                format!("no replica accepted the request before its deadline ({asked}): {}", last.message),
            ),
            (Some(last), _) => last.clone(),
        };
        Error { hint: None, ..error }.with("asked", asked).with("attempts", self.count)
    }

    /// Whether the last answer of this node was `NO_QUORUM`.
    pub(super) fn lacks_quorum(&self, node: NodeId) -> bool {
        self.errors.get(&node).is_some_and(|error| error.kind() == ErrorKind::NoQuorum)
    }

    /// The answer of a member that has no contact with a quorum, if there was one.
    fn no_quorum(&self) -> Option<&Error> {
        self.errors.values().find(|error| error.kind() == ErrorKind::NoQuorum)
    }

    /// Gives an error the outcome of the write over all attempts: the last attempt alone may know less.
    pub(super) fn final_error(&self, request: &PartitionRequest<'_>, error: Error) -> Error {
        let may_have_written = self.may_have_written(request);
        match request.effect {
            Effect::Read => Error { outcome: None, ..error },
            Effect::WriteInSessionOfCaller if error.kind() == ErrorKind::SessionExpired => {
                let error = error.outcome(Outcome::Unknown);
                if may_have_written { error } else { error.with(ATTEMPT_FACT, "not applied") }
            }
            Effect::Write | Effect::WriteInSessionOfCaller if planted(Bug::UnknownToldAsNotApplied) => {
                error.outcome(Outcome::NotApplied)
            }
            Effect::Write | Effect::WriteInSessionOfCaller if may_have_written && !is_decided_by_log(error.kind()) => {
                outcome_unknown(error)
            }
            Effect::Write | Effect::WriteInSessionOfCaller => error.outcome(Outcome::NotApplied),
        }
    }
}

/// A fact of `SESSION_EXPIRED` in a session of the caller: this request has changed nothing. The outcome stays unknown,
/// because only the caller knows whether it has sent the write before.
pub(super) const ATTEMPT_FACT: &str = "this_attempt";

/// The end of a silent node's turn that begins `now`, after this many `rounds`; `None` if the request has no time left.
pub(super) fn end_of_turn(request: Timing, now: Instant, rounds: u32, no_quorum: bool) -> Option<Instant> {
    let left = request.deadline.checked_duration_since(now).filter(|left| !left.is_zero())?;
    let share = match request.serve {
        // The members that were not asked yet are lost too, or answer soon.
        _ if no_quorum => Duration::ZERO,
        _ if request.is_long => left / 2,
        // Any other member can answer as well, so a silent one gets little time. In later rounds each gets more,
        // because it may only be busy.
        Serve::NearestFirst => (left / 4).min(ATTEMPT_MIN * 4_u32.pow(rounds.min(4))),
        Serve::Leader | Serve::LeaderFirst | Serve::LeaderOrNearer => left / 4,
    };
    Some((now + share.max(ATTEMPT_MIN)).min(request.deadline))
}

/// Names what works without a quorum, unless the node knows better.
fn with_still_possible(error: Error) -> Error {
    const FACT: &str = "still_possible";
    let is_named = error.metadata.iter().any(|(name, _)| name == FACT);
    if is_named { error } else { error.with(FACT, "EVENTUAL reads") }
}

/// Whether a replica has refused a request because it waits for a leader, or names one that did not serve it.
fn is_sign_of_election(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::NotLeader | ErrorKind::LeaderUnknown) && !is_same_everywhere(error)
}

/// Whether a node has refused a request because it gets too many, of all clients or of this one.
const fn asks_to_slow_down(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Overloaded | ErrorKind::RateLimited)
}

/// Whether an attempt to connect has timed out, and the next one gets more time.
fn gets_longer_to_connect(error: &Error) -> bool {
    error.metadata.iter().any(|(name, _)| name == LONGER_LIMIT_FACT)
}

fn is_lost(error: &Error) -> bool {
    error.kind() == ErrorKind::NoQuorum || is_contact_lost(error.kind())
}

/// Whether a request has failed because of a transaction over several partitions, so that another replica cannot help.
fn is_same_everywhere(error: &Error) -> bool {
    let is_of_participant = || error.metadata.iter().any(|(name, _)| name == PARTICIPANT_FACT);
    error.kind() == ErrorKind::RowLocked
        || matches!(error.kind(), ErrorKind::NoQuorum | ErrorKind::LeaderUnknown) && is_of_participant()
}

/// The final error of a write of which an attempt may have been applied.
fn outcome_unknown(last: Error) -> Error {
    let cause = last.kind().as_str();
    let message = format!(
        "the write was sent and may have been applied, or may still be; the last attempt ended with {cause}: {}",
        last.message
    );
    Error { metadata: last.metadata, ..Error::new(ErrorKind::OutcomeUnknown, message) }
        .with("cause", cause)
        .outcome(Outcome::Unknown)
}

/// Whether an error comes from applying the write in the log. All attempts have the same sequence, so the log answers
/// each of them with this error, and none has changed anything.
const fn is_decided_by_log(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::NotFound | ErrorKind::LeaseEnded | ErrorKind::NotANumber | ErrorKind::NumberOverflow)
}

/// Whether the attempt that ended with this error has not written anything and will not.
pub(super) fn has_certainly_not_written(error: &Error) -> bool {
    match error.outcome {
        // The partition says `Unknown` because it knows nothing of earlier attempts. Those were judged by their own
        // errors.
        _ if error.kind() == ErrorKind::SessionExpired => true,
        Some(outcome) => outcome == Outcome::NotApplied,
        None => {
            matches!(error.kind(), ErrorKind::NotLeader | ErrorKind::WrongPartition | ErrorKind::NotInitialized)
                || error.kind().code() == Code::InvalidArgument
        }
    }
}
