//! The thread that writes the log.
//!
//! | file | what the writer does there |
//! |---|---|
//! | this one | takes jobs from the queue and writes them as one frame |
//! | `entries` | looks up entries, which another thread reads |
//! | `compaction` | removes old segments, and copies what is still needed of them |

mod compaction;
mod entries;
#[cfg(test)]
mod tests;

pub use compaction::SEGMENTS_KEPT;

use super::{
    super::{Holder, LogUsage, OnDurable, OnRead, Record, ReplicaKey, report},
    files::Files,
    frame,
    index::{ReplicaIndex, SmallValue},
    queue::{Job, Queue, SYNC_BYTES_MAX},
    read::{self, AllRecovered, LogOnDisk},
};
use bytes::Bytes;
use compaction::Compaction;
use entries::Reader;
use meridian_base::{
    hard_invariant,
    plant::{Bug, planted},
};
use meridian_faults::Control;
use parking_lot::Mutex;
use std::{collections::BTreeMap, io, ops::Range, sync::Arc, sync::mpsc::SyncSender, time::Duration};

/// When the log has not been written to for this long, the writer makes spare files. A job that arrives meanwhile waits
/// until the current step is done.
const IDLE: Duration = Duration::from_millis(10);

/// The values of the node. The writer changes them, and other threads read them.
pub(super) type Meta = Arc<Mutex<BTreeMap<String, SmallValue>>>;

pub(super) struct Writer {
    files: Files,
    queue: Arc<Queue>,
    /// Size at which a segment ends.
    segment_bytes: u64,
    /// Number of the next frame.
    number: u64,
    /// The next frame. Its memory is used again for the one after it.
    frame: Vec<u8>,
    replicas: BTreeMap<ReplicaKey, ReplicaIndex>,
    meta: Meta,
    /// The newest commit hint of each replica, to be written with the next frame.
    hints: BTreeMap<ReplicaKey, Bytes>,
    compaction: Compaction,
    reader: Reader,
    pub(super) usage: Arc<Mutex<LogUsage>>,
    on_fatal: fn(&io::Error),
    control: Option<Arc<Control>>,
    failed: bool,
}

/// What to do for a job after the frame is written.
enum FollowUp {
    /// Report the result of a record.
    Record(ReplicaKey, io::Result<()>, Option<OnDurable>),
    /// Read entries.
    Read { key: ReplicaKey, indexes: Range<u64>, bytes_max: usize, done: OnRead },
    /// End the use of the log, and fail the read.
    ReadFailed(io::Error, OnRead),
    /// Read the whole log.
    Recover(SyncSender<io::Result<AllRecovered>>),
}

impl Writer {
    pub(super) fn new(
        (files, found): (Files, LogOnDisk),
        queue: Arc<Queue>,
        meta: Meta,
        segment_bytes: u64,
        on_fatal: fn(&io::Error),
        control: Option<Arc<Control>>,
    ) -> Self {
        let replicas = found.replicas.into_iter();
        let replicas = replicas.map(|(key, found)| (key, ReplicaIndex::new(found.values, &found.entries))).collect();
        let mut frame = Vec::new();
        frame::begin(&mut frame);
        Self {
            files,
            queue,
            segment_bytes,
            number: found.next,
            frame,
            replicas,
            meta,
            hints: BTreeMap::new(),
            compaction: Compaction::default(),
            reader: Reader::default(),
            usage: Arc::default(),
            on_fatal,
            control,
            failed: false,
        }
    }

    /// Does the jobs of the queue until it is closed and empty.
    pub(super) fn run(mut self) {
        let mut patience = IDLE;
        loop {
            let shrinks = self.is_shrinking();
            let has_time = !self.failed && (shrinks || self.files.wants_spare(self.segment_bytes));
            match self.queue.take(has_time.then_some(patience)) {
                None => return self.close(),
                Some(jobs) if jobs.is_empty() && shrinks => {
                    self.write_idle_frame();
                    patience = IDLE;
                }
                Some(jobs) if jobs.is_empty() => patience = self.files.grow_spare(self.segment_bytes),
                Some(jobs) => {
                    self.write(jobs);
                    patience = IDLE;
                }
            }
        }
    }

    /// Writes a frame for the compaction alone, which goes on only with each frame.
    fn write_idle_frame(&mut self) {
        if self.commit().is_ok() {
            let cleaned = self.clean_up();
            let _ = self.or_fatal(cleaned);
        }
    }

    fn write(&mut self, jobs: Vec<Job>) {
        let mut follow_ups = Vec::with_capacity(jobs.len());
        let mut sync = false;
        let is_probed = jobs.iter().any(|job| matches!(job, Job::Probe));
        for job in jobs {
            let (follow_up, wants_sync) = self.stage(job);
            sync |= wants_sync;
            follow_ups.push(follow_up);
        }
        let written = if sync { self.commit() } else { self.check_failed() };
        hard_invariant!(
            written.is_err() || self.frame.len() == frame::HEAD_BYTES,
            "no record is acknowledged before its sync"
        );
        hard_invariant!(written.is_err() || !self.failed, "nothing is acknowledged after a failed write");
        for follow_up in follow_ups {
            match follow_up {
                FollowUp::Record(key, staged, done) => {
                    let result = match &written {
                        Ok(()) => staged,
                        Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
                    };
                    report(key, result, done);
                }
                FollowUp::Read { key, indexes, bytes_max, done } => match self.check_failed() {
                    Ok(()) => self.start_read(key, indexes, bytes_max, done),
                    Err(error) => done(Err(self.fatal(&error))),
                },
                FollowUp::ReadFailed(error, done) => done(Err(self.fatal(&error))),
                FollowUp::Recover(to) => {
                    // Fails only if the waiting thread has panicked.
                    let _ = to.send(self.read_back());
                }
            }
        }
        if sync && written.is_ok() {
            // After the callbacks, so that nobody waits for it.
            let result = self.clean_up();
            let _ = self.or_fatal(result);
        } else if is_probed && !self.failed {
            self.probe();
        }
    }

    fn probe(&mut self) {
        if let Some(control) = &self.control {
            // A probe needs no room.
            let _full = control.before_sync();
        }
        let probed = self.files.probe();
        let _ = self.or_fatal(probed);
    }

    /// Adds a job to the frame. Returns what to do afterwards, and whether the frame must be synced for it.
    fn stage(&mut self, job: Job) -> (FollowUp, bool) {
        match job {
            Job::Record { key, record, done } => {
                let replica = self.replicas.entry(key).or_default();
                if let Err(refused) = replica.extent.admit(&record) {
                    return (FollowUp::Record(key, Err(refused), done), false);
                }
                replica.apply(&record, self.files.next_location(self.number));
                let hint = match &record {
                    Record::Committed(hint) => Some(hint.clone()),
                    _ => None,
                };
                let sync = hint.is_none();
                match hint {
                    Some(hint) => drop(self.hints.insert(key, hint)),
                    None => frame::put_record(&mut self.frame, key, &record),
                }
                if record == Record::Tombstone {
                    self.hints.remove(&key);
                }
                if matches!(record, Record::Tombstone | Record::Purge { .. }) {
                    self.shrink();
                }
                (FollowUp::Record(key, Ok(()), done), sync)
            }
            Job::Meta { name, value, done } => {
                frame::put_meta(&mut self.frame, &name, &value);
                self.meta.lock().insert(name, SmallValue { frame: self.number, value });
                (FollowUp::Record(ReplicaKey::default(), Ok(()), Some(done)), true)
            }
            Job::Read { key, indexes, bytes_max, done } => (FollowUp::Read { key, indexes, bytes_max, done }, false),
            Job::ReadFailed { error, done } => (FollowUp::ReadFailed(error, done), false),
            Job::Recover(to) => (FollowUp::Recover(to), false),
            Job::Probe => (FollowUp::Record(ReplicaKey::default(), Ok(()), None), false),
            Job::Scarce(is_scarce) => {
                self.files.is_scarce = is_scarce;
                if is_scarce {
                    self.shrink();
                }
                (FollowUp::Record(ReplicaKey::default(), Ok(()), None), false)
            }
        }
    }

    /// Adds the newest commit hints to the frame.
    fn put_hints(&mut self) {
        for (key, hint) in std::mem::take(&mut self.hints) {
            frame::put_committed(&mut self.frame, key, &hint);
            if let Some(replica) = self.replicas.get_mut(&key) {
                replica.values.committed = Some(SmallValue { frame: self.number, value: hint });
            }
        }
    }

    /// An error if an earlier write has failed.
    fn check_failed(&self) -> io::Result<()> {
        if self.failed { Err(io::Error::other("an earlier write of the log has failed")) } else { Ok(()) }
    }

    /// Writes the frame and syncs it.
    fn commit(&mut self) -> io::Result<()> {
        self.check_failed()?;
        let ready = self.control.as_ref().map_or(Ok(()), |control| control.before_sync());
        let written = ready.and_then(|()| {
            self.put_hints();
            self.compact()?;
            self.append()
        });
        self.or_fatal(written)
    }

    fn append(&mut self) -> io::Result<()> {
        if !self.files.append(&mut self.frame, self.number)? {
            // The end frame takes this frame's number. Small values keep that number, so they are at most copied early.
            let staged = self.number;
            self.begin_segment()?;
            let location = self.files.next_location(self.number);
            self.replicas.values_mut().for_each(|replica| replica.move_newest_frame(staged, location));
            if !self.files.append(&mut self.frame, self.number)? {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "no space left in a file of the reserve"));
            }
        }
        self.number += 1;
        self.frame.shrink_to(SYNC_BYTES_MAX);
        frame::begin(&mut self.frame);
        Ok(())
    }

    /// Removes old segments that the last frame has declared unneeded, and begins a new segment if the current one is
    /// full.
    fn clean_up(&mut self) -> io::Result<()> {
        self.files.recycle()?;
        if self.files.len() >= self.segment_bytes {
            self.begin_segment()?;
        }
        self.publish_usage();
        self.end_segment_early()
    }

    pub(super) fn publish_usage(&self) {
        let runs = self.replicas.values().flat_map(ReplicaIndex::oldest_runs);
        let start = runs.map(|run| run.location.frame).min().unwrap_or(0);
        let limit = self.files.segments.values().copied().find(|first| *first > start).unwrap_or(u64::MAX);
        let file_bytes = (self.files.segments.len() as u64 - 1) * self.segment_bytes + self.files.len();
        let mut usage = LogUsage { file_bytes, ..LogUsage::default() };
        for (&(group, replica), index) in &self.replicas {
            let live_bytes = index.live_bytes(u64::MAX);
            usage.live_bytes += live_bytes;
            usage.oldest.extend(index.last_before(limit).map(|upto| Holder { group, replica, upto, live_bytes }));
        }
        *self.usage.lock() = usage;
    }

    fn begin_segment(&mut self) -> io::Result<()> {
        self.files.begin_segment(self.number)?;
        self.number += 1;
        self.compaction.request();
        Ok(())
    }

    fn or_fatal(&mut self, result: io::Result<()>) -> io::Result<()> {
        match result {
            Err(_) if planted(Bug::FsyncErrorIgnored) => {
                frame::begin(&mut self.frame);
                Ok(())
            }
            Err(error) => Err(self.fatal(&error)),
            written => written,
        }
    }

    /// Ends the use of the log: nothing is written, read or acknowledged any more.
    fn fatal(&mut self, error: &io::Error) -> io::Error {
        let error = io::Error::new(error.kind(), format!("log in {}: {error}", self.files.dir.display()));
        self.failed = true;
        if self.files.are_lost() {
            // The rows may now exist only in memory. An abort would lose them, and an error would stop their replicas.
            self.queue.park();
            return error;
        }
        tracing::error!(%error, "the log cannot be used: this node stops");
        (self.on_fatal)(&error);
        error
    }

    /// Reads the whole log, and adds the commit hints that have not been written.
    fn read_back(&self) -> io::Result<AllRecovered> {
        let segments: Vec<u64> = self.files.segments.keys().copied().collect();
        let mut found = read::load(&self.files.dir, &segments, &Default::default())?.all_recovered();
        for (key, hint) in &self.hints {
            found.entry(*key).or_default().committed = Some(hint.clone());
        }
        Ok(found)
    }

    /// Ends the log with a last frame, which proves that all frames before it were on the disk.
    fn close(&mut self) {
        if self.failed {
            return;
        }
        self.put_hints();
        if let Err(error) = self.append().and_then(|()| self.files.note_closed(self.number)) {
            // Nothing in the frame has been acknowledged.
            tracing::warn!(%error, "the log could not be closed properly");
        }
    }
}
