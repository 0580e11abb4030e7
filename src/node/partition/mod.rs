//! A partition on this node: its replica, and the queue of writes to it.
//!
//! Writes that wait at the same time are put into one log entry, because an entry costs much more than a write in it:
//!
//! ```text
//! write_all ─▶ queue ─▶ proposer: up to 1,024 writes per entry, 4 entries in flight ─▶ Group::propose ─▶ one reply per write
//! ```
//!
//! Writes that arrive together stay together in one `Proposal`, which has one answer. So they are queued once, and
//! their caller is woken once.
//!
//! This module only stamps and batches writes and reports their outcome. [`meridian_kv`] decides what each one does, when
//! the log entry is applied.
//!
//! Invariants:
//! * no entry has the stamp of a clock that was not checked (`time`);
//! * a write that was handed to Raft is answered "not applied" only if Raft says so;
//! * writes wait while [`ENTRIES_IN_FLIGHT_MAX`] entries of their partition are in flight, and at most 16,384 wait.

mod confirming;
mod deferral;
pub(crate) mod failing_reads;
mod flight;
mod gauges;
pub(crate) mod lock_queues;
mod own_writes;
mod pausing;
pub(crate) mod proposer;
mod queue;
pub(crate) mod read_rule;
pub(crate) mod reservations;
mod room;
pub(crate) mod traffic;

use super::{
    clock::{
        floors::Floors,
        time::{CLOCK_POLL, NodeTime},
    },
    limits::admission::{Admission, PartitionAdmission, WritePermit},
    machines::{
        PartitionMachine,
        lock_waits::{LockWaits, lock_deadline},
        watchers::{HoldUse, Watchers},
    },
    peers::liveness::Liveness,
};
use bytes::Bytes;
pub use gauges::Gauges;
use lock_queues::LockQueues;
use meridian_base::{
    error::{Error, ErrorKind, Hint, Outcome},
    key::{PartitionId, Version},
    points::{self, Point},
};
use meridian_kv as kv;
use meridian_raft::{Group, LogPosition, Status, WriteError};
use meridian_telemetry as telemetry;
use parking_lot::Mutex;
use proposer::Proposer;
use queue::WriteQueue;
use reservations::Reservations;
use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};
use tokio::{sync::oneshot, time::Instant};
use traffic::TrafficCounters;

/// Writes wait while this many entries of their partition are in flight to a near quorum. They may then need several
/// entries at once.
pub const ENTRIES_IN_FLIGHT_MAX: usize = 4;
/// Most writes in one entry.
pub const ENTRY_WRITES_MAX: usize = 1024;
/// Most bytes of keys and values in one entry. A single larger write has an entry of its own.
pub const ENTRY_BYTES_MAX: usize = 1 << 20;

/// A replica whose stored entries are not committed this long after it was opened counts as one without a quorum.
const FIRST_LEADER_WITHIN: std::time::Duration = std::time::Duration::from_secs(10);

/// A write whose log entry was applied. `kv` may still have refused it.
#[derive(Debug)]
pub struct CommittedWrite {
    /// Position of its log entry.
    pub at: LogPosition,
    /// The highest version among the writes of the same request.
    pub newest: Version,
    /// The reply of `kv`.
    pub reply: kv::Reply,
}

/// The result of a proposal: one reply per write, and the writes that have met a lock.
type ProposalResult = Result<(LogPosition, Vec<kv::Reply>, Vec<kv::Write>), Error>;

/// The coming result of a proposal, unless the queue has refused it.
type Enqueued = Result<oneshot::Receiver<ProposalResult>, Error>;

/// One result for each write.
type Results = Vec<Result<CommittedWrite, Error>>;

/// The lock that a write has met.
fn lock_of(reply: &kv::Reply) -> Option<&kv::Lock> {
    if let Err(kv::Refusal::Locked(lock)) = &reply.answer { Some(lock) } else { None }
}

/// Writes that go into one entry, perhaps together with other proposals.
struct Proposal {
    /// Counts the proposals of a queue from 1. The queue sets it.
    number: u64,
    writes: Vec<kv::Write>,
    bytes: usize,
    deadline: Instant,
    /// The end of its [deferral], while that lasts.
    deferred_until: Option<Instant>,
    /// `None` once the caller has its answer.
    answer: Option<oneshot::Sender<ProposalResult>>,
    /// Nothing is sent. Pauses wake when the proposal is dropped.
    flushes: Vec<oneshot::Sender<()>>,
    /// Counts the writes for as long as they are here.
    _permit: Arc<WritePermit>,
}

/// A partition on this node.
pub struct Partition {
    /// Its id.
    pub id: PartitionId,
    /// Maps older than this version may not contain the partition, because a split creates it here before the map
    /// contains it.
    pub(super) known_from: u64,
    group: Group<PartitionMachine>,
    opened_at: Instant,
    /// The end of its log at that time.
    opened_with: LogPosition,
    queue: Arc<WriteQueue>,
    admission: PartitionAdmission,
    context: PartitionContext,
    counters: TrafficCounters,
    last_gauges: Mutex<Gauges>,
    /// The replica has reached at least this epoch of its bounds.
    known_epoch: AtomicU64,
    /// A machine that is restored from a snapshot keeps these two.
    watchers: Arc<Watchers>,
    lock_waits: Arc<LockWaits>,
    /// The queues for hot rows, while this replica leads.
    pub reservations: Arc<Reservations>,
    /// The queues for locks, while this replica leads.
    pub lock_queues: Arc<LockQueues>,
    pub(super) hold_use: HoldUse,
    /// Until then, a merge counts as one that an operator has asked for.
    pub(super) operator_merges_until: Mutex<Option<Instant>>,
    /// Whether this leader has no quorum without the members whose disks are full: see `disk::full_members`.
    pub(super) needs_full_members: AtomicBool,
    /// The child of the last split for which this replica has sorted its rows.
    pub(super) sorted_for: Mutex<Option<PartitionId>>,
}

/// What a partition needs from its node.
#[derive(Clone)]
pub(super) struct PartitionContext {
    pub(super) time: Arc<NodeTime>,
    pub(super) liveness: Liveness,
    pub(super) admission: Arc<Admission>,
    pub(super) proposer: Arc<Proposer>,
    pub(super) floors: Arc<Floors>,
}

impl PartitionContext {
    /// A group with one voter may have no other node to hear. It relies on its own clock after some seconds.
    fn may_stamp(&self, group: &Group<PartitionMachine>) -> bool {
        self.time.is_checked() || self.time.is_compared() && group.status().voters.len() == 1
    }

    async fn wait_for_clock(&self, group: &Group<PartitionMachine>, deadline: Instant) -> Result<(), Error> {
        while !self.may_stamp(group) {
            let status = group.status();
            if !group.is_leader() || self.liveness.quorum_lost(&status.voters) || Instant::now() >= deadline {
                let leader = status.leader.filter(|leader| *leader != group.replica());
                return Err(explain_write_error(
                    group.id(),
                    &WriteError::NotLeader { leader },
                    status.term,
                    &status,
                    &self.liveness,
                ));
            }
            tokio::time::sleep(CLOCK_POLL).await;
        }
        Ok(())
    }
}

impl Partition {
    /// Starts to serve a replica that is open. Maps older than `known_from` may not contain the partition.
    pub(super) fn start(
        id: PartitionId,
        known_from: u64,
        group: Group<PartitionMachine>,
        context: PartitionContext,
    ) -> Arc<Self> {
        let gauges = group.read(|machine, _| Gauges::of(machine.store()));
        let watchers = group.read(|machine, _| Arc::clone(machine.watchers()));
        let known_epoch = group.read(|machine, _| machine.store().epoch()).into();
        let lock_waits = group.read(|machine, _| Arc::clone(machine.lock_waits()));
        context.time.begin_after(gauges.last_version);
        let admission = context.admission.for_partition(id);
        let reservations = Arc::<Reservations>::default();
        let lock_queues = Arc::<LockQueues>::default();
        let hold_use = HoldUse::default();
        let queue = WriteQueue::new(
            group.clone(),
            context.clone(),
            Arc::clone(&reservations),
            Arc::clone(&lock_queues),
            Arc::clone(&lock_waits),
            Arc::clone(&hold_use.ranges),
            admission.clone(),
        );
        let counters = TrafficCounters::default();
        let (operator_merges_until, needs_full_members) = Default::default();
        Arc::new(Self {
            id,
            known_from,
            opened_at: Instant::now(),
            opened_with: group.last_log(),
            group,
            queue,
            admission,
            context,
            counters,
            last_gauges: Mutex::new(gauges),
            known_epoch,
            watchers,
            lock_waits,
            reservations,
            lock_queues,
            hold_use,
            operator_merges_until,
            needs_full_members,
            sorted_for: Mutex::default(),
        })
    }

    /// Whether the time of this node may go into the log of the partition, or decide that something in it expires.
    #[must_use]
    pub fn may_stamp(&self) -> bool {
        self.context.may_stamp(&self.group)
    }

    /// The version above which the writes of its keyspace lie on this node; 0 if nobody has announced one.
    pub(crate) fn keyspace_floor(&self) -> Version {
        self.queue.floor().map_or(0, |floor| floor.get())
    }

    /// Its time, if a watch may order its changes with those of another partition.
    pub(crate) fn ordered_time(&self) -> Option<Version> {
        self.watchers.ordered_time()
    }

    /// Whether entries with which the replica was opened wait for a leader that commits or removes them.
    pub(crate) fn is_applying_stored_entries(&self) -> bool {
        let applied = self.group.applied();
        let is_behind = applied.index < self.opened_with.index && applied.term <= self.opened_with.term;
        is_behind && self.opened_at.elapsed() < FIRST_LEADER_WITHIN
    }

    /// Says whether empty entries work off a backlog of expired rows. Entries with writes then remove only their own share.
    pub(super) fn set_expiring(&self, is_expiring: bool) {
        self.queue.is_expiring.store(is_expiring, Ordering::Relaxed);
    }

    /// Waits until [`Self::may_stamp`].
    ///
    /// # Errors
    /// As a write that was not proposed because this replica does not lead.
    pub async fn wait_for_clock(&self, deadline: Instant) -> Result<(), Error> {
        self.context.wait_for_clock(&self.group, deadline).await
    }

    /// Its replica.
    #[must_use]
    pub const fn group(&self) -> &Group<PartitionMachine> {
        &self.group
    }

    /// Counts the requests to the partition.
    #[must_use]
    pub const fn counters(&self) -> &TrafficCounters {
        &self.counters
    }

    /// The figures of the replica. While it applies a long entry, they are those of the last call.
    #[must_use]
    pub fn gauges(&self) -> Gauges {
        let fresh = self.group.try_read(|machine| Gauges::of(machine.store()));
        let mut last = self.last_gauges.lock();
        *last = fresh.unwrap_or(*last);
        *last
    }

    /// The requests that wait for changes of its rows.
    #[must_use]
    pub fn watchers(&self) -> Arc<Watchers> {
        Arc::clone(&self.watchers)
    }

    /// The requests that wait for locks on its rows.
    #[must_use]
    pub fn lock_waits(&self) -> Arc<LockWaits> {
        Arc::clone(&self.lock_waits)
    }

    /// Bytes of the previous rows that a write would return if it were applied now.
    #[inline]
    #[must_use]
    pub fn previous_bytes(&self, op: &kv::Op) -> u64 {
        let items = op.items();
        if !items.iter().any(|item| item.return_previous) {
            return 0;
        }
        let returned = items.iter().filter(|item| item.return_previous);
        self.group.read(|machine, _| returned.map(|item| machine.store().row_bytes(&item.key)).sum())
    }

    /// The row for which most transactions wait at this replica, and their number.
    #[must_use]
    pub fn busiest_row(&self) -> Option<(Bytes, usize)> {
        let rows = [self.lock_waits().queue().busiest(), self.reservations.busiest()];
        rows.into_iter().flatten().max_by_key(|(_, waiters)| *waiters)
    }

    /// Writes everything in as few entries as possible, and waits until they are applied. Returns one result per write,
    /// in order. The writes are independent: one may succeed while another fails. A write whose row is locked waits for a
    /// while, and is proposed again.
    ///
    /// An error contains the outcome: "not applied" if the write was refused before it was proposed, else "unknown".
    pub async fn write_all(&self, writes: Vec<kv::Write>, permit: WritePermit) -> Vec<Result<CommittedWrite, Error>> {
        self.write_all_with(writes, permit, &|_| {}).await
    }

    /// As [`Self::write_all`], and calls `on_lock` with each lock for which a write waits.
    pub async fn write_all_with(
        &self,
        writes: Vec<kv::Write>,
        permit: WritePermit,
        on_lock: &(dyn Fn(&kv::Lock) + Sync),
    ) -> Vec<Result<CommittedWrite, Error>> {
        let permit = Arc::new(permit);
        let member = match self.lock_waits.pauses().is_empty() {
            true => None,
            false => Box::pin(self.wait_for_readers(&writes, permit.deadline())).await,
        };
        let written = self.write_once(writes, &permit, None);
        drop(member);

        let (mut results, locked) = written.await;
        if !locked.is_empty() {
            Box::pin(self.write_when_free(locked, &mut results, &permit, on_lock)).await;
        }
        results
    }

    /// Proposes each write that has met a lock again when its rows are free, and replaces its result.
    async fn write_when_free(
        &self,
        mut locked: Vec<(usize, kv::Write)>,
        results: &mut Results,
        permit: &Arc<WritePermit>,
        on_lock: &(dyn Fn(&kv::Lock) + Sync),
    ) {
        let mut waiter = self.lock_waits().waiter("write", lock_deadline(permit.deadline(), results.len() == 1));
        let is_free = |write: &kv::Write| {
            let lock = self.group.read(|machine, _| machine.store().lock_against(&write.op));
            lock.inspect(on_lock).is_none()
        };
        let mut wanted = 0;
        while !locked.is_empty() {
            for (at, _) in &locked[wanted..] {
                let lock = results[*at].as_ref().ok().and_then(|written| lock_of(&written.reply));
                lock.into_iter().for_each(|lock| waiter.want(&lock.wanted, true));
            }
            if !waiter.wait(|| locked.iter().any(|(_, write)| is_free(write))).await {
                return;
            }
            let (places, writes): (Vec<usize>, _) = locked.extract_if(.., |(_, write)| is_free(write)).unzip();
            let (written, again) = self.write_once(writes, permit, None).await;
            places.iter().zip(written).for_each(|(at, result)| results[*at] = result);
            wanted = locked.len();
            locked.extend(again.into_iter().map(|(at, write)| (places[at], write)));
        }
    }

    /// Puts writes into the queue at once. The future also returns those that have met a lock, with their positions.
    fn write_once(
        &self,
        writes: Vec<kv::Write>,
        permit: &Arc<WritePermit>,
        deferred_until: Option<Instant>,
    ) -> impl Future<Output = (Results, Vec<(usize, kv::Write)>)> {
        let mut parts = Vec::with_capacity(1);
        for (writes, bytes) in divide_into_entries(writes) {
            parts.push((writes.len(), self.enqueue(writes, bytes, deferred_until, permit)));
        }
        self.results_of(parts, permit.deadline())
    }

    /// Waits for the proposals of [`Self::write_once`], each of which comes with the number of its writes.
    async fn results_of(&self, parts: Vec<(usize, Enqueued)>, deadline: Instant) -> (Results, Vec<(usize, kv::Write)>) {
        let mut results = Vec::with_capacity(parts.iter().map(|(count, _)| count).sum());
        let mut locked = Vec::new();
        for (count, enqueued) in parts {
            let result = match enqueued {
                Ok(answer) => answer.await.unwrap_or_else(|_dropped| Err(stopping(self.id).outcome(Outcome::Unknown))),
                Err(error) => Err(error),
            };
            let result = match (result, self.watchers.ordered_time()) {
                (Ok(applied), Some(time)) => {
                    Box::pin(self.pass_versions(&applied.1, time, deadline)).await.map(|()| applied)
                }
                (result, _) => result,
            };

            match result {
                Ok((at, replies, writes)) => {
                    if !writes.is_empty() {
                        let places = (results.len()..).zip(&replies).filter(|(_, reply)| lock_of(reply).is_some());
                        locked.extend(places.map(|(place, _)| place).zip(writes));
                    }
                    let newest = replies.iter().map(kv::Reply::version).max().unwrap_or_default();
                    results.extend(replies.into_iter().map(|reply| Ok(CommittedWrite { at, newest, reply })));
                }
                Err(error) => results.extend(std::iter::repeat_n(error, count).map(Err)),
            }
        }
        (results, locked)
    }

    /// Waits until later writes to other partitions get higher versions than these. The partition has reached `time`.
    async fn pass_versions(&self, replies: &[kv::Reply], time: Version, deadline: Instant) -> Result<(), Error> {
        let version_of = |reply: &kv::Reply| match &reply.answer {
            // Its reply has no version.
            Ok(kv::Effect::DeleteRange(_)) => time,
            Ok(kv::Effect::Step(vote)) => match **vote {
                kv::Vote::Prepared { at: version, .. } | kv::Vote::Committed(version) => version,
                _ => 0,
            },
            _ => reply.version(),
        };

        let version = replies.iter().map(version_of).max().filter(|version| *version > 0);
        let Some((floor, version)) = self.queue.floor().zip(version) else { return Ok(()) };
        points::pass(Point::FloorAwaited, self.id).await;

        let passed = self.context.floors.pass(floor, self.id, version, deadline);
        self.queue.unless_quorum_is_lost(passed, Outcome::Unknown).await?
    }

    fn enqueue(
        &self,
        writes: Vec<kv::Write>,
        bytes: usize,
        deferred_until: Option<Instant>,
        permit: &Arc<WritePermit>,
    ) -> Enqueued {
        for write in &writes {
            self.counters.write(&write.op, write.bytes_max() as u64);
        }
        let (answer, receiver) = oneshot::channel();
        self.queue.push(Proposal {
            number: 0,
            writes,
            bytes,
            deadline: permit.deadline(),
            deferred_until,
            answer: Some(answer),
            flushes: Vec::new(),
            _permit: Arc::clone(permit),
        })?;
        Ok(receiver)
    }
}

fn stopping(id: PartitionId) -> Error {
    Error::new(ErrorKind::Stopping, format!("the replica of partition {id} on this node is stopping; ask another node"))
}

/// Turns an error of Raft into one for clients: whether the write was applied, and which node to ask.
fn explain_write_error(
    id: PartitionId,
    error: &WriteError,
    proposed_in: u64,
    status: &Status,
    liveness: &Liveness,
) -> Error {
    let members = &status.voters;
    let unknown = |message: String| Error::new(ErrorKind::OutcomeUnknown, message).outcome(Outcome::Unknown);
    match error {
        // A replica that has lost its quorum still names its last leader. So the quorum is checked first.
        WriteError::NotLeader { leader: Some(leader) } if !liveness.quorum_lost(members) => {
            // The status may be of a later election. With its term, the hint would overrule the news of the right leader.
            let term = if status.leader == Some(*leader) { status.term } else { proposed_in };
            let hint = Hint { partition: id, leader: Some(leader.node), term, map_version: 0 };
            Error::new(ErrorKind::NotLeader, format!("partition {id} is led by node {}", leader.node))
                .outcome(Outcome::NotApplied)
                .hint(hint)
        }
        WriteError::NotLeader { .. } | WriteError::NoQuorum => {
            liveness.no_leader(id, members, Some(Outcome::NotApplied))
        }
        WriteError::Overloaded => {
            metrics::counter!(telemetry::ADMISSION_REJECTED_TOTAL, "budget" => "proposed_bytes").increment(1);
            Error::new(ErrorKind::Overloaded, format!("too many bytes are proposed to partition {id}; slow down"))
                .outcome(Outcome::NotApplied)
        }
        WriteError::Stopped { proposed: false } => {
            Error::new(ErrorKind::Stopping, format!("the replica of partition {id} is stopping; ask another node"))
                .outcome(Outcome::NotApplied)
        }
        WriteError::Discarded => unknown(format!("partition {id} changed its leader while the write was under way")),
        WriteError::Stopped { proposed: true } => {
            unknown(format!("the replica of partition {id} stopped while the write was under way"))
        }
        WriteError::Timeout if liveness.quorum_lost(members) => liveness.no_leader(id, members, Some(Outcome::Unknown)),
        WriteError::Timeout => unknown(format!("partition {id} gave no answer before the deadline")),
    }
}

/// Divides writes into parts that each fit into an entry. Returns each part with its bytes.
fn divide_into_entries(writes: Vec<kv::Write>) -> Vec<(Vec<kv::Write>, usize)> {
    let mut parts: Vec<(Vec<kv::Write>, usize)> = Vec::with_capacity(1);
    let total = writes.len();
    for write in writes {
        let size = write.bytes_max();
        match parts.last_mut().filter(|(part, bytes)| fits(part.len(), *bytes, 1, size)) {
            Some((part, bytes)) => {
                part.push(write);
                *bytes += size;
            }
            None => {
                let mut part = Vec::with_capacity(total.min(ENTRY_WRITES_MAX));
                part.push(write);
                parts.push((part, size));
            }
        }
    }
    parts
}

/// Whether an entry with `count` writes has room for more.
const fn fits(count: usize, bytes: usize, more: usize, more_bytes: usize) -> bool {
    count + more <= ENTRY_WRITES_MAX && bytes + more_bytes <= ENTRY_BYTES_MAX
}
