//! The writes of one partition from their arrival to their answers: those that wait, and the entries in flight.
//!
//! The node's [proposer](super::proposer) calls [`WriteQueue::serve`] and [`WriteQueue::sweep`]. The task that applies an entry answers
//! its callers itself.

mod ordering;

use super::{
    PartitionContext, Proposal, ProposalResult,
    confirming::Confirmations,
    deferral::Deferrals,
    explain_write_error, fits,
    flight::{Flight, Links},
    lock_of,
    lock_queues::LockQueues,
    proposer::{COLLECTED_WRITES, Queue, SWEEP_EVERY},
    reservations::Reservations,
    stopping,
};
use crate::{
    clock::floors::KeyspaceFloor,
    limits::admission::{PartitionAdmission, QUEUE_MAX},
    machines::{PartitionMachine, lock_waits::LockWaits, range_holds::RangeHolds, watchers::Watchers},
};
use bytes::Bytes;
use futures_util::future::join;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    invariant,
    key::Version,
};
use meridian_env as env;
use meridian_kv as kv;
use meridian_raft::{Group, LogPosition, WriteError};
use meridian_telemetry as telemetry;
use meridian_transport::link::SHORT_FRAME_BYTES;
use parking_lot::Mutex;
use std::{
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

/// While this many partitions of a node have entries in flight, a small entry waits for the one before it.
const BUSY_PARTITIONS: usize = 8;

pub(super) struct WriteQueue {
    group: Group<PartitionMachine>,
    context: PartitionContext,
    reservations: Arc<Reservations>,
    lock_queues: Arc<LockQueues>,
    lock_waits: Arc<LockWaits>,
    range_holds: Arc<RangeHolds>,
    admission: PartitionAdmission,
    watchers: Arc<Watchers>,
    floor: OnceLock<Arc<KeyspaceFloor>>,
    /// Each hold for watchers that is being written has a clone of this.
    pub(super) coming_holds: Arc<()>,
    pub(super) confirmations: Confirmations,
    /// See [`super::Partition::set_expiring`].
    pub(super) is_expiring: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    waiting: Vec<Proposal>,
    waiting_writes: usize,
    /// The number of proposals so far.
    proposals: u64,
    in_flight: Vec<Entry>,
    /// The number of entries so far.
    entries: u64,
    /// Whether the proposer, or a task that wakes the group, is going to serve the queue.
    is_ready: bool,
    is_swept: bool,
    links: Links,
    /// Age of the newest entry in flight at the last sweep.
    flight_age: Duration,
    deferrals: Deferrals,
}

/// An entry that was handed to Raft.
struct Entry {
    number: u64,
    term: u64,
    proposed_at: Instant,
    /// Each with the number of its writes, which are in the entry now.
    proposals: Vec<(usize, Proposal)>,
    /// What Raft has answered, if its callers have not got that yet.
    error: Option<WriteError>,
}

impl Entry {
    fn writes(&self) -> usize {
        self.proposals.iter().map(|(count, _)| count).sum()
    }

    fn fail(self, error: &Error) {
        self.proposals.into_iter().for_each(|(_, mut proposal)| proposal.answer(Err(error.clone())));
    }
}

impl Proposal {
    /// Answers the caller, unless it has an answer already. It may have given up.
    fn answer(&mut self, result: ProposalResult) {
        let _given_up = self.answer.take().map(|answer| answer.send(result));
    }
}

impl WriteQueue {
    pub(super) fn new(
        group: Group<PartitionMachine>,
        context: PartitionContext,
        reservations: Arc<Reservations>,
        lock_queues: Arc<LockQueues>,
        lock_waits: Arc<LockWaits>,
        range_holds: Arc<RangeHolds>,
        admission: PartitionAdmission,
    ) -> Arc<Self> {
        Arc::new(Self {
            watchers: group.read(|machine, _| Arc::clone(machine.watchers())),
            floor: OnceLock::new(),
            coming_holds: Arc::default(),
            confirmations: Confirmations::default(),
            group,
            context,
            reservations,
            lock_queues,
            lock_waits,
            range_holds,
            admission,
            is_expiring: AtomicBool::new(false),
            state: Mutex::default(),
        })
    }

    /// Adds writes. They are answered by their deadline.
    ///
    /// # Errors
    /// `OVERLOADED` if too many wait.
    pub(super) fn push(self: &Arc<Self>, mut proposal: Proposal) -> Result<(), Error> {
        let (mut state, soon) = (self.state.lock(), Instant::now() + SWEEP_EVERY);
        if state.waiting_writes + proposal.writes.len() > QUEUE_MAX {
            metrics::counter!(telemetry::ADMISSION_REJECTED_TOTAL, "budget" => "partition_queue").increment(1);
            let message = format!("{QUEUE_MAX} writes wait for partition {} already; slow down", self.group.id());
            return Err(Error::new(ErrorKind::Overloaded, message).outcome(Outcome::NotApplied));
        }
        if !state.is_swept || proposal.deadline < soon {
            if !self.context.proposer.sweep_by(proposal.deadline.min(soon), (!state.is_swept).then(|| self.weak())) {
                return Err(stopping(self.group.id()).outcome(Outcome::NotApplied));
            }
            state.is_swept = true;
        }
        proposal.deferred_until.take_if(|_| state.deferrals.has_hurried(&proposal.writes));
        state.waiting_writes += proposal.writes.len();
        state.proposals += 1;
        proposal.number = state.proposals;
        state.waiting.push(proposal);
        self.offer(&mut state);
        Ok(())
    }

    /// Waits until the writes that are here now have ended, except deferred ones. Entries are applied in order, so the last
    /// proposal stands for all.
    pub(super) async fn flushed(&self) {
        let (flush, flushed) = oneshot::channel();
        {
            let State { waiting, in_flight, .. } = &mut *self.state.lock();
            let in_flight = in_flight.iter_mut().flat_map(|entry| &mut entry.proposals).map(|(_, proposal)| proposal);
            let Some(last) = in_flight.chain(waiting).rfind(|proposal| proposal.deferred_until.is_none()) else {
                return;
            };
            last.flushes.push(flush);
        }
        let _dropped = flushed.await;
    }

    pub(super) fn deferrals<T>(&self, read: impl FnOnce(&Deferrals) -> T) -> T {
        read(&self.state.lock().deferrals)
    }

    /// Ends the deferrals that last until `now` at most.
    pub(super) fn end_deferrals(self: &Arc<Self>, now: Instant) {
        let mut state = self.state.lock();
        for proposal in &mut state.waiting {
            proposal.deferred_until.take_if(|until| *until <= now);
        }
        self.offer(&mut state);
    }

    /// Ends the deferral of the steps of a transaction, also of later ones. Returns whether that is news.
    pub(super) fn hurry(self: &Arc<Self>, id: kv::TransactionId) -> bool {
        let state = &mut *self.state.lock();
        let is_news = state.deferrals.hurry(id);
        for proposal in &mut state.waiting {
            proposal.deferred_until.take_if(|_| state.deferrals.has_hurried(&proposal.writes));
        }
        self.offer(state);
        is_news
    }

    /// Tells the proposer if there is something to do.
    fn offer(self: &Arc<Self>, state: &mut State) {
        if !state.is_ready
            && (self.is_worth_an_entry(state) || state.in_flight.iter().any(|entry| entry.error.is_some()))
        {
            state.is_ready = true;
            self.context.proposer.add_ready(self.weak());
        }
    }

    fn is_worth_an_entry(&self, state: &State) -> bool {
        if state.waiting_writes < COLLECTED_WRITES && state.waiting.iter().all(|one| one.deferred_until.is_some()) {
            return false;
        }
        let flight = Flight {
            entries: state.in_flight.len(),
            writes: state.in_flight.iter().map(Entry::writes).sum(),
            bytes: self.group.proposed_bytes(),
            age: state.flight_age,
        };
        state.links.is_worth_an_entry(state.waiting_writes, flight, self.context.proposer.is_busy(BUSY_PARTITIONS))
    }

    /// Looks at the links to the quorum, and refuses the waiting writes that they cannot carry before their deadlines.
    fn refuse_hopeless(&self) {
        let links = Links { round_trip: self.group.quorum_round_trip(), capacity: self.group.quorum_capacity() };
        self.reservations.set_round_trip(links.round_trip);
        let now = Instant::now();
        let mut state = self.state.lock();
        state.links = links;
        let mut bytes_before = 0;
        state.waiting.retain_mut(|proposal| {
            let needed = links.time_for(bytes_before + proposal.bytes).filter(|time| now + *time > proposal.deadline);
            match needed {
                Some(time) => proposal.answer(Err(self.links_full(time))),
                None => bytes_before += proposal.bytes,
            }
            needed.is_none()
        });
        state.waiting_writes = state.waiting.iter().map(|proposal| proposal.writes.len()).sum();
        drop(state);
        // A write can wait for the running sync before its own.
        let on_links = links.sending_time(bytes_before + self.group.proposed_bytes() as usize);
        self.admission.set_travel_time(2 * self.group.commit_time() + on_links);
    }

    fn links_full(&self, needed: Duration) -> Error {
        metrics::counter!(telemetry::ADMISSION_REJECTED_TOTAL, "budget" => "link").increment(1);
        let message = format!(
            "the links between the replicas of partition {} are full, and would need {:.1} s for this write; slow down, \
             or allow a longer deadline",
            self.group.id(),
            needed.as_secs_f64()
        );
        Error::new(ErrorKind::Overloaded, message).outcome(Outcome::NotApplied)
    }

    /// Takes entries out of those in flight.
    fn take_entries(self: &Arc<Self>, state: &mut State, takes: impl FnMut(&mut Entry) -> bool) -> Vec<Entry> {
        let taken: Vec<Entry> = state.in_flight.extract_if(.., takes).collect();
        if !taken.is_empty() && state.in_flight.is_empty() {
            let busy = self.context.proposer.busy_queues.fetch_sub(1, Ordering::Relaxed);
            invariant!(busy > 0, "a queue with entries in flight counts as busy");
        }
        self.offer(state);
        taken
    }

    /// Takes the first of the waiting writes, and then as many as may be in flight, up to the proposal with the number `last`.
    fn take_waiting(self: &Arc<Self>, last: u64) -> Vec<Proposal> {
        let mut state = self.state.lock();
        invariant!(
            state.waiting_writes == state.waiting.iter().map(|proposal| proposal.writes.len()).sum::<usize>(),
            "the waiting writes are counted"
        );
        let mut room = state.links.bytes_max().saturating_sub(self.group.proposed_bytes());
        let fills = |proposal: &Proposal| {
            room = room.saturating_sub(proposal.bytes as u64);
            room == 0
        };
        let allowed = state.waiting.partition_point(|proposal| proposal.number <= last);
        let count = state.waiting[..allowed].iter().position(fills).map_or(allowed, |filling| filling + 1);
        let rest = state.waiting.split_off(count);
        state.waiting_writes = rest.iter().map(|proposal| proposal.writes.len()).sum();
        state.is_ready = false;
        let taken = std::mem::replace(&mut state.waiting, rest);

        // The later proposals have found the queue ready, and have told nobody.
        if state.proposals > last {
            self.offer(&mut state);
        }
        taken
    }

    fn answer_failed(self: &Arc<Self>) {
        let failed = self.take_entries(&mut self.state.lock(), |entry| entry.error.is_some());
        for (error, entry) in failed.into_iter().filter_map(|entry| Some((entry.error?, entry))) {
            let error =
                explain_write_error(self.group.id(), &error, entry.term, &self.group.status(), &self.context.liveness);
            entry.fail(&error);
        }
    }

    /// Waits until the clock is checked, the floor is read, a failover has ended and the group is awake. Returns the number of the
    /// last proposal that may get its versions then.
    async fn prepare(&self, deadline: Instant) -> Result<u64, Error> {
        self.context.wait_for_clock(&self.group, deadline).await?;
        self.unless_quorum_is_lost(self.apply_inherited(deadline), Outcome::NotApplied).await?;

        let mut last = 0;
        if let Some(floor) = self.floor_to_read() {
            last = self.state.lock().proposals;
            let read = join(self.context.floors.read(floor, self.group.id(), deadline), self.group.wake(deadline));
            self.unless_quorum_is_lost(read, Outcome::NotApplied).await?.0?;
        }

        // A transfer may have begun during that read.
        self.unless_quorum_is_lost(self.group.wake(deadline), Outcome::NotApplied).await?;
        Ok(self.last_with_floor().unwrap_or(last))
    }

    /// Stops waiting for a future when the group has lost its quorum.
    pub(super) async fn unless_quorum_is_lost<T>(
        &self,
        future: impl Future<Output = T>,
        outcome: Outcome,
    ) -> Result<T, Error> {
        let mut future = std::pin::pin!(future);
        loop {
            match timeout(SWEEP_EVERY, &mut future).await {
                Ok(result) => return Ok(result),
                Err(_elapsed) => self.check_quorum(outcome)?,
            }
        }
    }

    fn check_quorum(&self, outcome: Outcome) -> Result<(), Error> {
        let (members, liveness) = (self.group.status().voters, &self.context.liveness);
        if liveness.quorum_lost(&members) {
            Err(liveness.no_leader(self.group.id(), &members, Some(outcome)))
        } else {
            Ok(())
        }
    }

    /// Proposes the waiting writes, up to the proposal with the number `last`.
    fn propose_waiting(self: &Arc<Self>, last: u64) {
        invariant!(
            self.context.time.is_checked() || self.context.time.is_compared(),
            "a clock is compared with others before it stamps an entry"
        );
        let mut waiting = self.take_waiting(last);
        let now = Instant::now();
        waiting.extract_if(.., |proposal| proposal.deadline <= now).for_each(expire);
        let term = self.group.leadership().term;
        for proposals in group_into_entries(waiting) {
            let mut writes = Vec::with_capacity(proposals.iter().map(|proposal| proposal.writes.len()).sum());
            let take_writes = |mut proposal: Proposal| {
                let count = proposal.writes.len();
                writes.extend(std::mem::take(&mut proposal.writes));
                (count, proposal)
            };
            let proposals = proposals.into_iter().map(take_writes).collect();
            telemetry::observe(telemetry::WRITE_BATCH_ITEMS, writes.len() as f64);
            let number = {
                let mut state = self.state.lock();
                if state.in_flight.is_empty() {
                    self.context.proposer.busy_queues.fetch_add(1, Ordering::Relaxed);
                }
                state.entries += 1;
                let number = state.entries;
                state.in_flight.push(Entry { number, term, proposed_at: now, proposals, error: None });
                state.flight_age = Duration::ZERO;
                // Another thread may have swept the queue while it looked empty.
                if !std::mem::replace(&mut state.is_swept, true) {
                    self.context.proposer.sweep_by(now, Some(self.weak()));
                }
                number
            };

            self.propose(number, writes);
        }
    }

    /// Proposes the entry with this number.
    fn propose(self: &Arc<Self>, number: u64, mut writes: Vec<kv::Write>) {
        let stamp = self.stamp_for(&writes);
        let of_callers = writes.len();
        if self.range_holds.has_unwritten() {
            self.range_holds.append_to(&mut writes);
        }

        let (mut versions, unconfirmed) = self.confirmations.begin_entry(stamp);
        let command = kv::Command { stamp, writes };
        self.order_in_keyspace(&command, &mut versions);

        let queue = Arc::downgrade(self);
        self.group.propose(self.encode(&command, versions), move |mut result| {
            let Some(queue) = queue.upgrade() else { return };
            if let Some(number) = unconfirmed {
                queue.confirmations.end_entry(number, result.as_ref().err());
            }
            let (writes, holds) = command.writes.split_at(of_callers);
            match &mut result {
                Ok((_, replies)) => replies.truncate(of_callers),
                Err(_) => queue.range_holds.take_back(holds),
            }
            queue.end(number, writes, result);
        });
    }

    /// An entry that only closes a time must not pass it. Otherwise quiet partitions would overtake each other at each snapshot.
    fn stamp_for(&self, writes: &[kv::Write]) -> Version {
        let until = |write: &kv::Write| if let kv::Op::Close { until } = write.op { Some(until) } else { None };
        let closed = writes.iter().try_fold(0, |latest: Version, write| Some(latest.max(until(write)?)));
        self.context.time.stamp().min(closed.unwrap_or(Version::MAX))
    }

    /// Encodes a command with the quota of expired rows that it may remove.
    fn encode(&self, command: &kv::Command, versions: kv::VersionBounds) -> Bytes {
        // An expiry would end each pause. Empty entries remove the rows instead, and take turns with the readers.
        if !self.lock_waits.pauses().is_empty() {
            return command.encode_with(None, versions);
        }
        let is_expiring = self.is_expiring.load(Ordering::Relaxed);
        command.encode_with(Some(if is_expiring { kv::UpkeepQuota::NONE } else { kv::UpkeepQuota::STEP }), versions)
    }

    /// Takes what Raft says of an entry.
    fn end(
        self: &Arc<Self>,
        number: u64,
        writes: &[kv::Write],
        result: Result<(LogPosition, Vec<kv::Reply>), WriteError>,
    ) {
        let mut state = self.state.lock();
        let (at, replies) = match result {
            Ok(applied) => applied,
            Err(error) => {
                // Explaining it looks at the group, which Raft may have locked now.
                state
                    .in_flight
                    .iter_mut()
                    .filter(|entry| entry.number == number)
                    .for_each(|entry| entry.error = Some(error));
                return self.offer(&mut state);
            }
        };
        let entry = self.take_entries(&mut state, |entry| entry.number == number).pop();
        let took = entry.as_ref().map_or(Duration::MAX, |entry| entry.proposed_at.elapsed());
        state.deferrals.note_entry(took);
        drop(state);
        self.reservations.end_written(writes, &replies);
        self.lock_queues.note_written(writes, &replies);
        let Some(entry) = entry else { return };
        telemetry::observe(telemetry::RAFT_PROPOSE_TO_APPLY_SECONDS, took.as_secs_f64());
        assert_eq!(replies.len(), entry.writes(), "kv replies to every write of a command");
        let (mut replies, mut first) = (replies.into_iter(), 0);
        for (count, mut proposal) in entry.proposals {
            let replies: Vec<kv::Reply> = replies.by_ref().take(count).collect();
            let locked = writes[first..].iter().zip(&replies).filter(|(_, reply)| lock_of(reply).is_some());
            let locked = locked.map(|(write, _)| write.clone()).collect();
            proposal.answer(Ok((at, replies, locked)));
            first += count;
        }
    }

    fn weak(self: &Arc<Self>) -> Weak<dyn Queue> {
        Arc::<Self>::downgrade(self)
    }
}

impl Queue for WriteQueue {
    fn has_collected(&self) -> bool {
        self.state.lock().waiting_writes >= COLLECTED_WRITES
    }

    fn serve(self: Arc<Self>) {
        self.answer_failed();
        let has_long = self.state.lock().waiting.iter().any(|proposal| proposal.bytes > SHORT_FRAME_BYTES);
        if has_long {
            self.refuse_hopeless();
        }
        let mut state = self.state.lock();
        if !self.is_worth_an_entry(&state) {
            state.is_ready = false;
            return self.offer(&mut state);
        }
        let deadline = state.waiting.iter().map(|proposal| proposal.deadline).max().unwrap_or_else(Instant::now);
        drop(state);
        if self.context.may_stamp(&self.group)
            && !self.group.needs_waking()
            && let Some(last) = self.last_with_floor()
        {
            return self.propose_waiting(last);
        }
        env::spawn(async move {
            match self.prepare(deadline).await {
                Ok(last) => self.propose_waiting(last),
                Err(error) => self.take_waiting(u64::MAX).iter_mut().for_each(|one| one.answer(Err(error.clone()))),
            }
            self.offer(&mut self.state.lock());
        });
    }

    fn sweep(self: Arc<Self>, now: Instant) -> Option<Instant> {
        self.answer_failed();
        let is_slow = |entry: &Entry| now >= entry.proposed_at + SWEEP_EVERY;
        let has_slow = self.state.lock().in_flight.iter().any(is_slow);
        if let Some(Err(error)) = has_slow.then(|| self.check_quorum(Outcome::Unknown)) {
            let slow = self.take_entries(&mut self.state.lock(), |entry| is_slow(entry));
            slow.into_iter().for_each(|entry| entry.fail(&error));
        }
        self.refuse_hopeless();
        let mut state = self.state.lock();
        state.flight_age = state.in_flight.last().map(|newest| now - newest.proposed_at).unwrap_or_default();
        state.waiting.extract_if(.., |proposal| proposal.deadline <= now).for_each(expire);
        state.waiting_writes = state.waiting.iter().map(|proposal| proposal.writes.len()).sum();
        self.take_entries(&mut state, |entry| {
            for (_, late) in entry.proposals.iter_mut().filter(|(_, one)| one.deadline <= now && one.answer.is_some()) {
                let id = self.group.id();
                let message = format!(
                    "partition {id} gave no answer before the deadline; retry with the same session and sequence"
                );
                late.answer(Err(Error::new(ErrorKind::OutcomeUnknown, message).outcome(Outcome::Unknown)));
            }
            entry.proposals.iter().all(|(_, proposal)| proposal.answer.is_none())
        });
        let in_flight = state.in_flight.iter().flat_map(|entry| &entry.proposals).map(|(_, proposal)| proposal);
        let next = in_flight.chain(&state.waiting).filter(|one| one.answer.is_some()).map(|one| one.deadline).min();
        state.is_swept = next.is_some();
        next
    }

    fn abandon(&self) {
        drop(std::mem::take(&mut *self.state.lock()));
    }
}

fn expire(mut proposal: Proposal) {
    invariant!(!proposal.writes.is_empty(), "only writes that Raft has not got expire as not applied");
    let message = "the deadline passed while the write waited; it was not proposed";
    proposal.answer(Err(Error::new(ErrorKind::DeadlineExceeded, message).outcome(Outcome::NotApplied)));
}

/// Groups waiting proposals into entries.
fn group_into_entries(waiting: Vec<Proposal>) -> Vec<Vec<Proposal>> {
    let mut entries: Vec<Vec<Proposal>> = Vec::with_capacity(1);
    let (mut count, mut bytes) = (0, 0);
    for proposal in waiting {
        let more = proposal.writes.len();
        match entries.last_mut().filter(|_| fits(count, bytes, more, proposal.bytes)) {
            Some(entry) => {
                (count, bytes) = (count + more, bytes + proposal.bytes);
                entry.push(proposal);
            }
            None => {
                (count, bytes) = (more, proposal.bytes);
                entries.push(vec![proposal]);
            }
        }
    }
    entries
}
