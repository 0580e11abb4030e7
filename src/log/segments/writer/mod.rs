//! The thread that writes the log.
//!
//! | file | what the writer does there |
//! |---|---|
//! | this one | takes jobs from the queue and writes them as one frame |
//! | `reports` | hands the callbacks of a frame to the runtime |
//! | `rest` | decides when the log is quiet enough to give back all room that it can |
//! | `compaction` | removes old segments, and copies what is still needed of them |

mod compaction;
mod reports;
mod rest;
#[cfg(test)]
mod tests;

pub use compaction::SEGMENTS_KEPT;

use super::{
    super::{OnDurable, OnRead, Record, ReplicaKey},
    catalog::{AllRecovered, Catalog},
    files::Files,
    frame,
    index::{Location, Run, SmallValue},
    options::SegmentOptions,
    queue::{Job, Queue, SYNC_BYTES_MAX},
    read::LogOnDisk,
};
use bytes::Bytes;
use compaction::Compaction;
use meridian_base::{
    hard_invariant,
    plant::{Bug, planted},
};
use meridian_env::storage::error_at;
use meridian_faults::Control;
use parking_lot::Mutex;
use reports::{Report, Reports};
use rest::Activity;
use std::{collections::BTreeMap, io, ops::Range, sync::Arc, sync::mpsc::SyncSender, time::Duration};
use tokio::time::Instant;

/// When the log has not been written to for this long, the writer compacts it, or makes or removes spare files. A job that arrives meanwhile waits
/// until the current step is done.
const IDLE: Duration = Duration::from_millis(10);
/// The buffer of frames never shrinks below this.
const FRAME_BYTES_KEPT: usize = 1 << 20;

/// The values of the node. The writer changes them, and other threads read them.
pub(super) type Meta = Arc<Mutex<BTreeMap<String, SmallValue>>>;

pub(super) struct Writer {
    files: Files,
    queue: Arc<Queue>,
    reports: Arc<Reports>,
    /// Size at which a segment ends.
    segment_bytes: u64,
    /// Number of the next frame.
    number: u64,
    /// The next frame. Its memory is used again for the one after it.
    frame: Vec<u8>,
    pub(super) catalog: Arc<Mutex<Catalog>>,
    pub(super) meta: Meta,
    /// The newest commit hint of each replica, to be written with the next frame.
    hints: BTreeMap<ReplicaKey, Bytes>,
    compaction: Compaction,
    activity: Activity,
    tick_every: Duration,
    /// `None` while the log rests.
    next_tick: Option<Instant>,
    on_fatal: fn(&io::Error),
    control: Option<Arc<Control>>,
    failed: bool,
    /// The size of the largest frame, which fades with each smaller one.
    recent_frame_bytes: usize,
}

/// What to do for a job after the frame is written.
enum FollowUp {
    /// Report the result of a record.
    Record(ReplicaKey, io::Result<()>, Option<OnDurable>),
    /// Report that a value of the node is durable. Its caller blocks, perhaps on the only thread of the runtime.
    Meta(OnDurable),
    /// Read entries.
    Read { key: ReplicaKey, indexes: Range<u64>, bytes_max: usize, done: OnRead },
    /// End the use of the log, and fail the read.
    ReadFailed(io::Error, OnRead),
    /// Tell what the log has.
    Recover(SyncSender<io::Result<AllRecovered>>),
}

impl Writer {
    pub(super) fn new((files, found): (Files, LogOnDisk), queue: Arc<Queue>, options: SegmentOptions) -> Self {
        let mut frame = Vec::new();
        frame::begin(&mut frame);
        let writer = Self {
            files,
            queue,
            reports: Reports::new(options.runtime),
            segment_bytes: options.segment_bytes,
            number: found.next,
            frame,
            catalog: Arc::new(Mutex::new(found.catalog)),
            meta: Arc::new(Mutex::new(found.meta)),
            hints: BTreeMap::new(),
            compaction: Compaction::default(),
            activity: Activity::new(options.segment_bytes),
            tick_every: options.tick_every,
            next_tick: None,
            on_fatal: options.on_fatal,
            control: options.control,
            failed: false,
            recent_frame_bytes: 0,
        };
        writer.note_written();
        writer
    }

    /// Does the jobs of the queue until it is closed and empty.
    pub(super) fn run(mut self) {
        let mut pause = IDLE;
        loop {
            let patience = self.patience(pause);
            let Some(jobs) = self.queue.take(patience) else { return self.close() };
            pause = IDLE;
            if jobs.is_empty() {
                pause = self.do_idle_work();
            } else {
                self.write(jobs);
            }
            if self.next_tick.is_some_and(|tick| tick <= Instant::now()) {
                self.tick();
            }
        }
    }

    /// How long to wait for a job: for `pause` if there is other work, or until the next tick. `None`: without a limit.
    fn patience(&mut self, pause: Duration) -> Option<Duration> {
        if self.failed {
            self.next_tick = None;
            return None;
        }
        let now = Instant::now();
        if !self.activity.is_resting() {
            self.next_tick.get_or_insert(now + self.tick_every);
        }
        let has_work = self.files.has_surplus() || self.is_shrinking() || self.files.wants_spare(self.segment_bytes);
        let until_tick = self.next_tick.map(|tick| tick.saturating_duration_since(now));
        has_work.then_some(pause).into_iter().chain(until_tick).min()
    }

    /// Does one step of the work that waits for a time without jobs. Returns the pause before the next one.
    fn do_idle_work(&mut self) -> Duration {
        if self.files.has_surplus() {
            self.files.remove_surplus();
        } else if self.is_shrinking() {
            self.write_idle_frame();
        } else if self.files.wants_spare(self.segment_bytes) {
            return self.files.grow_spare(self.segment_bytes);
        }
        IDLE
    }

    fn tick(&mut self) {
        self.next_tick = None;
        self.activity.tick();
        self.files.spares_max = self.activity.spares_max();
        self.files.remove_surplus();
        if self.activity.is_resting() && !self.failed {
            let begun = self.begin_rest();
            let _ = self.or_fatal(begun);
        }
    }

    /// Writes a frame for the compaction alone, which goes on only with each frame.
    fn write_idle_frame(&mut self) {
        if self.commit().is_ok() {
            let cleaned = self.clean_up();
            let _ = self.or_fatal(cleaned);
        }
    }

    pub(super) fn write(&mut self, jobs: Vec<Job>) {
        let mut follow_ups = Vec::with_capacity(jobs.len());
        let mut sync = false;
        let is_probed = jobs.iter().any(|job| matches!(job, Job::Probe));
        for job in jobs {
            let (follow_up, wants_sync) = self.stage(job);
            sync |= wants_sync;
            follow_ups.extend(follow_up);
        }

        self.activity.note_written((self.frame.len() - frame::HEAD_BYTES) as u64);
        self.files.spares_max = self.activity.spares_max();
        let written = if sync { self.commit() } else { self.check_failed() };
        hard_invariant!(
            written.is_err() || self.frame.len() == frame::HEAD_BYTES,
            "no record is acknowledged before its sync"
        );
        hard_invariant!(written.is_err() || !self.failed, "nothing is acknowledged after a failed write");

        self.follow_up(follow_ups, &written);
        if sync && written.is_ok() {
            // After the callbacks, so that nobody waits for it.
            let result = self.clean_up();
            let _ = self.or_fatal(result);
        } else if is_probed && !self.failed {
            self.probe();
        }
    }

    /// Answers the jobs of a frame. `written` is the result of its write.
    fn follow_up(&mut self, follow_ups: Vec<FollowUp>, written: &io::Result<()>) {
        let written = || written.as_ref().copied().map_err(|error| io::Error::new(error.kind(), error.to_string()));
        let mut reports = Vec::with_capacity(follow_ups.len());

        for follow_up in follow_ups {
            match follow_up {
                FollowUp::Record(key, staged, done) => {
                    let result = written().and(staged);
                    // Commit hints have no callback.
                    if done.is_some() || result.is_err() {
                        reports.push(Report { key, result, done });
                    }
                }
                FollowUp::Meta(done) => done(written()),
                FollowUp::Read { key, indexes, bytes_max, done } => {
                    // The read uses the disk, and no callback should wait for that.
                    self.reports.deliver(std::mem::take(&mut reports));
                    done(self.read_one_record(key, indexes, bytes_max));
                }
                FollowUp::ReadFailed(error, done) => {
                    self.reports.deliver(std::mem::take(&mut reports));
                    done(Err(self.fatal(&error)));
                }
                FollowUp::Recover(to) => {
                    self.reports.deliver(std::mem::take(&mut reports));
                    // Fails only if the waiting thread has panicked.
                    let _ = to.send(Ok(self.recovered()));
                }
            }
        }
        self.reports.deliver(reports);
    }

    /// Reads for a caller whose entries were not in a file yet. Writes wait meanwhile, so the caller reads the rest itself.
    fn read_one_record(&mut self, key: ReplicaKey, indexes: Range<u64>, bytes_max: usize) -> io::Result<Vec<Bytes>> {
        self.check_failed().map_err(|error| self.fatal(&error))?;
        let mut read = self.catalog.lock().read(key, indexes, bytes_max);
        read.runs.truncate(1);
        match read.entries(&self.files.dir) {
            Err(error) if !self.catalog.lock().bears(key, &read.runs, &error) => Err(self.fatal(&error)),
            entries => entries,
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
    fn stage(&mut self, job: Job) -> (Option<FollowUp>, bool) {
        match job {
            Job::Record { key, record, done } => {
                let staged = self.stage_record(key, &record);
                let sync = staged.is_ok() && !matches!(record, Record::Committed(_));
                (Some(FollowUp::Record(key, staged, done)), sync)
            }
            Job::Append { key, encoded, mut run, done } => {
                run.record.at = self.staged_end();
                let staged = self.catalog.lock().append(key, &run);
                let sync = staged.is_ok();
                if sync {
                    self.frame.extend_from_slice(&encoded);
                }
                (Some(FollowUp::Record(key, staged, done)), sync)
            }
            Job::Meta { name, value, done } => {
                frame::put_meta(&mut self.frame, &name, &value);
                self.meta.lock().insert(name, SmallValue { segment: self.files.last(), value });
                (Some(FollowUp::Meta(done)), true)
            }
            Job::Read { key, indexes, bytes_max, done } => {
                (Some(FollowUp::Read { key, indexes, bytes_max, done }), false)
            }
            Job::ReadFailed { error, done } => (Some(FollowUp::ReadFailed(error, done)), false),
            Job::Recover(to) => (Some(FollowUp::Recover(to)), false),
            Job::Probe => (None, false),
            Job::Repair => (None, self.begin_repair()),
            Job::Scarce(is_scarce) => {
                self.files.is_scarce = is_scarce;
                if is_scarce {
                    self.shrink();
                }
                (None, false)
            }
        }
    }

    /// Where the next item of the frame will be in the log.
    fn staged_end(&self) -> Location {
        Location { segment: self.files.last(), offset: self.files.len() + self.frame.len() as u64 }
    }

    /// Adds a record to the frame, unless it is refused or a commit hint.
    fn stage_record(&mut self, key: ReplicaKey, record: &Record) -> io::Result<()> {
        self.catalog.lock().admit(key, record)?;
        match record {
            Record::Committed(hint) => drop(self.hints.insert(key, hint.clone())),
            Record::Append { first, entries } | Record::Rewrite { first, entries } => {
                self.put_append(key, *first, entries.iter().map(|entry| [&*entry.head, &*entry.body]));
            }
            _ => frame::put_record(&mut self.frame, key, record),
        }
        if *record == Record::Tombstone {
            self.hints.remove(&key);
        }
        if record.removes_entries() {
            self.activity.note_removal();
        }
        if matches!(record, Record::Tombstone | Record::Purge { .. }) {
            self.shrink();
        }
        Ok(())
    }

    /// Adds entries to the frame and to the index of their replica. Each entry has two pieces.
    fn put_append<'a>(&mut self, key: ReplicaKey, first: u64, entries: impl ExactSizeIterator<Item = [&'a [u8]; 2]>) {
        let indexes = first..first + entries.len() as u64;
        let start = self.frame.len();
        let at = self.staged_end();
        frame::put_append(&mut self.frame, key, first, entries);
        let run = Run::of(indexes, at, &self.frame[start..]);
        self.catalog.lock().replicas.get_mut(&key).expect("the replica has an index").put(&run);
    }

    /// Adds the newest commit hints to the frame.
    fn put_hints(&mut self) {
        let mut catalog = self.catalog.lock();
        for (key, hint) in std::mem::take(&mut self.hints) {
            frame::put_committed(&mut self.frame, key, &hint);
            if let Some(replica) = catalog.replicas.get_mut(&key) {
                replica.values.committed = Some(SmallValue { segment: self.files.last(), value: hint });
            }
        }
    }

    /// Lets other threads read all that is in the index. No record may be staged.
    fn note_written(&self) {
        let file_bytes = self.files.bytes_from(0);
        let mut catalog = self.catalog.lock();
        catalog.written = self.files.next_location();
        catalog.file_bytes = file_bytes;
        catalog.oldest = self.files.oldest;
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
            // Small values keep the number of the old segment, so they are at most copied early.
            let staged = self.files.next_location();
            self.begin_segment()?;
            let to = self.files.next_location();
            self.catalog.lock().replicas.values_mut().for_each(|replica| replica.move_newest_frame(staged, to));
            if !self.files.append(&mut self.frame, self.number)? {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "no space left in a file of the reserve"));
            }
        }
        self.number += 1;
        self.recent_frame_bytes = self.frame.len().max(self.recent_frame_bytes / 16 * 15);
        frame::begin(&mut self.frame);
        // One burst would otherwise cost its memory for ever.
        let kept = (2 * self.recent_frame_bytes).clamp(FRAME_BYTES_KEPT, SYNC_BYTES_MAX);
        if self.frame.capacity() > SYNC_BYTES_MAX.min(2 * kept) {
            self.frame.shrink_to(kept);
        }

        self.note_written();
        Ok(())
    }

    /// Removes old segments that the last frame has declared unneeded, and begins a new segment if the current one is
    /// full.
    fn clean_up(&mut self) -> io::Result<()> {
        self.recycle()?;
        if self.files.len() >= self.segment_bytes || self.compaction.must_replace(self.files.last()) {
            self.begin_segment()?;
        }
        self.end_segment_early()?;
        self.note_written();
        Ok(())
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
        let error = error_at(format_args!("log in {}", self.files.dir.display()), error);
        self.failed = true;
        self.catalog.lock().has_failed = true;
        if self.files.are_lost() {
            // The rows may now exist only in memory. An abort would lose them, and an error would stop their replicas.
            self.queue.park();
            return error;
        }
        tracing::error!(%error, "the log cannot be used: this node stops");
        (self.on_fatal)(&error);
        error
    }

    /// What the log has, with the commit hints that have not been written.
    fn recovered(&self) -> AllRecovered {
        let mut found = self.catalog.lock().all_recovered();
        for (key, hint) in &self.hints {
            found.entry(*key).or_default().committed = Some(hint.clone());
        }
        found
    }

    /// Ends the log with a last frame, which proves that all frames before it were on the disk.
    pub(super) fn close(&mut self) {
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
