//! The queue between the callers of the log and the thread that writes it.

use super::{
    super::{DiskWait, OnDurable, OnRead, Record, ReplicaKey, waits::Waits},
    catalog::AllRecovered,
    frame::{self, APPEND_HEAD_BYTES, ENTRY_HEAD_BYTES},
    index::{Location, Run},
};
use bytes::Bytes;
use parking_lot::{Condvar, Mutex};
use std::{collections::VecDeque, io, ops::Range, sync::mpsc::SyncSender, time::Duration};

/// Most bytes of records that wait for the disk. If there are more, the disk is much too slow, and callers have to
/// wait.
pub const QUEUE_BYTES_MAX: usize = 128 << 20;

/// Most bytes of records in one frame, unless a single record is longer.
pub const SYNC_BYTES_MAX: usize = 16 << 20;

/// Bytes that a job counts besides its payload.
const JOB_BYTES: usize = 64;

/// The caller encodes an append of up to this many bytes. Copying a longer one twice would cost more than it saves the writer.
const ENCODED_BYTES_MAX: usize = if cfg!(test) { 100 } else { 8 << 10 };

/// How often the writer is checked within the longest time for a batch.
const STALL_CHECKS: u32 = 30;

/// A task for the writer.
pub(super) enum Job {
    /// Writes a record of a replica.
    Record { key: ReplicaKey, record: Record, done: Option<OnDurable> },
    /// Writes an append that the caller has encoded. The run has no location yet.
    Append { key: ReplicaKey, encoded: Vec<u8>, run: Run, done: Option<OnDurable> },
    /// Writes a value of the node.
    Meta { name: String, value: Bytes, done: OnDurable },
    /// Reads entries of a replica after the jobs before this one, which may add or remove them.
    Read { key: ReplicaKey, indexes: Range<u64>, bytes_max: usize, done: OnRead },
    /// Reports that another thread could not read entries.
    ReadFailed { error: io::Error, done: OnRead },
    /// Tells what the log has, including all jobs before this one.
    Recover(SyncSender<io::Result<AllRecovered>>),
    /// Says whether room on the disk is scarce.
    Scarce(bool),
    /// Begins to replace the damaged segments.
    Repair,
    /// Finds out whether the disk answers.
    Probe,
}

impl Job {
    /// The job for a record. One thread writes for all partitions, so the caller does as much of the work as it can.
    pub(super) fn of_record(key: ReplicaKey, record: Record, done: Option<OnDurable>) -> Self {
        let Record::Append { first, entries } = &record else { return Self::Record { key, record, done } };
        let entry_bytes: usize = entries.iter().map(|entry| ENTRY_HEAD_BYTES as usize + entry.count()).sum();
        let bytes = APPEND_HEAD_BYTES as usize + entry_bytes;

        // The writer refuses an append whose indexes overflow.
        let end = first.checked_add(entries.len() as u64);
        let Some(end) = end.filter(|_| bytes <= ENCODED_BYTES_MAX) else { return Self::Record { key, record, done } };

        let mut encoded = Vec::with_capacity(bytes);
        frame::put_record(&mut encoded, key, &record);
        let run = Run::of(*first..end, Location::default(), &encoded);
        Self::Append { key, encoded, run, done }
    }

    /// Whether it is a commit hint, which can wait until something else has to be written.
    const fn is_hint(&self) -> bool {
        matches!(self, Self::Record { record: Record::Committed(_), done: None, .. })
    }

    /// Bytes that count for the limits of queue and batch.
    fn bytes(&self) -> usize {
        let payload = match self {
            Self::Record { record, .. } => match record {
                Record::Append { entries, .. } | Record::Rewrite { entries, .. } => {
                    entries.iter().map(|entry| entry.count() + JOB_BYTES).sum()
                }
                Record::Vote(bytes) | Record::Committed(bytes) | Record::Purge { marker: bytes, .. } => bytes.len(),
                Record::Truncate { .. } | Record::Tombstone => 0,
            },
            Self::Append { encoded, .. } => encoded.len(),
            Self::Meta { value, .. } => value.len(),
            Self::Read { .. }
            | Self::ReadFailed { .. }
            | Self::Recover(_)
            | Self::Scarce(_)
            | Self::Repair
            | Self::Probe => 0,
        };
        payload + JOB_BYTES
    }
}

/// Jobs that wait for the writer.
pub(super) struct Queue {
    state: Mutex<State>,
    /// Notified when there is a job to do, or the queue is closed.
    filled: Condvar,
    /// Notified when the writer has taken jobs, or the queue is closed.
    emptied: Condvar,
    /// Notified when the writer has done its last job.
    ended: Condvar,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    bytes: usize,
    closed: bool,
    has_ended: bool,
    /// The writer takes no more jobs, because the node has lost files.
    is_parked: bool,
    /// How long the writer works on its batches.
    waits: Waits,
}

impl Queue {
    pub(super) fn new() -> Self {
        let state = Mutex::new(State::default());
        Self { state, filled: Condvar::new(), emptied: Condvar::new(), ended: Condvar::new() }
    }

    /// Adds a job. If the queue is full and `may_wait`, waits until the writer has taken jobs.
    pub(super) fn push(&self, job: Job, may_wait: bool) {
        let mut state = self.state.lock();
        while may_wait && state.bytes >= QUEUE_BYTES_MAX && !state.closed {
            if state.is_parked {
                // There will never be room. Dropping the job fails its caller.
                return;
            }
            self.emptied.wait(&mut state);
        }
        state.bytes += job.bytes();
        // A hint is written together with the next other record.
        let wakes = !job.is_hint() || state.bytes >= SYNC_BYTES_MAX;
        state.jobs.push_back(job);
        drop(state);
        if wakes {
            self.filled.notify_one();
        }
    }

    /// Adds a probe, unless the writer is busy.
    pub(super) fn probe(&self) {
        let mut state = self.state.lock();
        if state.waits.current().running.is_zero() {
            state.bytes += Job::Probe.bytes();
            state.jobs.push_back(Job::Probe);
            self.filled.notify_one();
        }
    }

    pub(super) fn disk_wait(&self) -> DiskWait {
        self.state.lock().waits.current()
    }

    /// Blocks until the writer has been busy with one batch for `stall_max`, and returns true. Returns false when the
    /// writer has done its last job, or is parked.
    pub(super) fn wait_for_stall(&self, stall_max: Duration) -> bool {
        let pause = stall_max / STALL_CHECKS;
        let mut stalled = Duration::ZERO;
        let mut state = self.state.lock();
        while !state.has_ended && stalled < stall_max {
            self.ended.wait_for(&mut state, pause);
            // Time in which the whole process was paused does not count.
            stalled = state.waits.current().running.min(stalled + pause);
        }
        !state.has_ended && !state.is_parked
    }

    /// For the writer: blocks until the queue is closed. This does not count as a stall.
    pub(super) fn park(&self) {
        let mut state = self.state.lock();
        state.is_parked = true;
        self.emptied.notify_all();
        self.filled.wait_while(&mut state, |state| !state.closed);
    }

    /// Lets the writer end once it has done the jobs that wait.
    pub(super) fn close(&self) {
        self.state.lock().closed = true;
        self.filled.notify_all();
        self.emptied.notify_all();
    }

    /// For the writer: takes the jobs that wait, up to the size of a batch. If there are none, waits for one, but at
    /// most for `patience`. Returns an empty list if none came in this time, and `None` once the queue is closed and
    /// empty.
    pub(super) fn take(&self, patience: Option<Duration>) -> Option<Vec<Job>> {
        let mut state = self.state.lock();
        state.waits.end();
        while state.jobs.is_empty() {
            if state.closed {
                state.has_ended = true;
                self.ended.notify_all();
                return None;
            }
            let Some(patience) = patience else {
                self.filled.wait(&mut state);
                continue;
            };
            if self.filled.wait_for(&mut state, patience).timed_out() {
                break;
            }
        }
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while let Some(job) = state.jobs.front() {
            if !taken.is_empty() && bytes + job.bytes() > SYNC_BYTES_MAX {
                break;
            }
            bytes += job.bytes();
            taken.extend(state.jobs.pop_front());
        }
        state.bytes -= bytes;
        state.waits.begin();
        state.waits.set_bytes(bytes);
        drop(state);
        self.emptied.notify_all();
        Some(taken)
    }
}
