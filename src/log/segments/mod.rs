//! The log on disk: one sequence of records for all groups of a node, in files of bounded length, written by one
//! thread.
//!
//! # How a record is written
//!
//! 1. [`SegmentLog::submit`](LogEngine::submit) puts the record into the queue. The caller encodes a short append.
//! 2. The writer takes all records that wait, writes them as one *frame*, and syncs once. So all groups share the cost
//!    of a sync.
//! 3. One task of the runtime runs the callbacks of these records.
//!
//! A commit hint causes no write of its own. The newest one of each replica is written with the next frame, or when the
//! log is closed.
//!
//! Frames follow each other in files of about 32 MiB, the *segments*. A segment is removed when nothing in it is
//! needed. If a group that is rarely written to still needs an old segment, *compaction* copies its entries to the end
//! of the log. A log that is no longer written to compacts itself further, and gives its spare files back.
//!
//! # How it is read
//!
//! A start scans all segments once, verifies them, and keeps only where the live entries are. Replicas then read their
//! entries in pieces, on their own threads.
//!
//! # The files
//!
//! A file imports only from those above it.
//!
//! | file | what it does |
//! |---|---|
//! | `frame` | encodes and decodes segments and frames |
//! | `options` | says how to open a log |
//! | `progress` | counts the bytes of a scan |
//! | `scan` | finds the segments, and reads the frames of one |
//! | `index` | knows where the live entries of a replica are |
//! | `entries` | reads entries again |
//! | `catalog` | holds the indexes of all replicas, and plans reads |
//! | `read` | builds the catalog from a directory, and decides whether the end of the log is torn or damaged |
//! | `scrub` | verifies the segments of a running log |
//! | `stopped` | reads the log of a node that does not run, also a damaged one |
//! | `closed` | protects a log whose last sync may have failed before the node stopped |
//! | `synced_end` | tells how far the log reaches |
//! | `files` | writes frames to segments, begins and removes segments |
//! | `unopened` | reads a log without changing a file, so that the node can check it first |
//! | `queue` | holds the jobs that wait for the writer |
//! | `writer/` | the thread that writes; compaction |
//!
//! # Invariants
//!
//! * Frames are written in the order in which their records were submitted. Frame `n + 1` is begun only when frame `n`
//!   is on the disk.
//! * After a failed write or sync nothing is acknowledged: it is unknown what reached the disk. The node logs
//!   the error and aborts.
//! * If a frame that was synced can no longer be read, opening the log fails. The only exception is the very last frame
//!   of a log that was not closed properly; see `read`.
//! * Nothing is written after a frame that may be only in the page cache and not on the disk; see `closed`.
//! * The log takes at most about three times the bytes of its live records, plus [`SEGMENTS_KEPT`] segments, the spare
//!   files (see `files`), one frame, and the step by which files grow. At rest it takes one and a half times these
//!   bytes, plus an eighth of a segment.

mod catalog;
mod closed;
mod entries;
mod files;
mod frame;
#[cfg(debug_assertions)]
#[doc(hidden)]
pub mod fuzz;
mod index;
mod options;
mod progress;
mod queue;
mod read;
mod scan;
mod scrub;
mod stopped;
mod sync_times;
mod synced_end;
mod unopened;
mod writer;

#[cfg(test)]
mod tests;

pub use files::SPARE_FILE;
pub use options::{DRILL_TICK_EVERY, SEGMENT_BYTES, SegmentOptions, WRITE_STALL_MAX};
pub use progress::ScanProgress;
pub use queue::{QUEUE_BYTES_MAX, SYNC_BYTES_MAX};
pub use writer::SEGMENTS_KEPT;

use super::{
    DiskWait, EntrySource, LogCursor, LogDamage, LogEngine, LogUsage, NodeMeta, OnDurable, OnRead, Record, Recovered,
    ReplicaKey,
};
use bytes::Bytes;
use catalog::Catalog;
use files::Files;
use meridian_base::key::{PartitionId, ReplicaId};
use meridian_env as env;
use parking_lot::Mutex;
use queue::{Job, Queue};
use read::LogOnDisk;
use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    path::PathBuf,
    sync::{
        Arc,
        mpsc::{self, SyncSender},
    },
    thread::{self, JoinHandle, ThreadId},
};
use writer::{Meta, Writer};

pub use stopped::StoppedLog;
pub use sync_times::SyncTimes;
pub use synced_end::{LogEnd, SyncedEnd};
pub use unopened::UnopenedLog;

/// The log on disk.
pub struct SegmentLog {
    queue: Arc<Queue>,
    syncs: Arc<SyncTimes>,
    end: SyncedEnd,
    meta: Meta,
    catalog: Arc<Mutex<Catalog>>,
    dir: PathBuf,
    writer: ThreadId,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl SegmentLog {
    /// Opens or creates the log in `dir`. Blocks, and reads the whole log once.
    ///
    /// # Errors
    /// When the directory is in use, cannot be read, or holds damaged bytes. The error names the place.
    pub fn open(dir: impl Into<PathBuf>, options: SegmentOptions) -> io::Result<Self> {
        let dir = dir.into();
        let (files, found) = Files::open(&dir, options.reserve.clone())
            .map_err(|error| files::explain(error, options.reserve.as_deref()))?;
        Self::start(dir, options, files, found)
    }

    /// Opens the log that was read from `dir`. Blocks.
    ///
    /// # Errors
    /// When the directory is in use or cannot be written.
    pub fn open_read(dir: impl Into<PathBuf>, options: SegmentOptions, log: UnopenedLog) -> io::Result<Self> {
        let dir = dir.into();
        let opened = (log.lock.map_or_else(|| files::lock(&dir), Ok))
            .and_then(|lock| Files::open_locked(&dir, options.reserve.clone(), lock, Some(log.found)));
        let (files, found) = opened.map_err(|error| files::explain(error, options.reserve.as_deref()))?;
        Self::start(dir, options, files, found)
    }

    fn start(dir: PathBuf, options: SegmentOptions, mut files: Files, found: LogOnDisk) -> io::Result<Self> {
        let SegmentOptions { write_stall_max, on_fatal, .. } = options;
        if let Some(inventory) = &options.inventory {
            files.list_in(Arc::clone(inventory))?;
        }
        let queue = Arc::new(Queue::new());
        // A thread, because callers that wait for a full queue can block all threads of the async runtime.
        thread::Builder::new().name("log-watchdog".into()).spawn({
            let queue = Arc::clone(&queue);
            let error = io::Error::new(io::ErrorKind::TimedOut, format!("log in {}: a write hangs", dir.display()));
            move || {
                if queue.wait_for_stall(write_stall_max) {
                    tracing::error!(%error, "the log cannot be written: this node stops");
                    on_fatal(&error);
                }
            }
        })?;
        let syncs = Arc::clone(&files.syncs);
        let end = files.end.clone();
        let writer = Writer::new((files, found), Arc::clone(&queue), options);
        let meta = Arc::clone(&writer.meta);
        let catalog = Arc::clone(&writer.catalog);
        let thread = thread::Builder::new().name("log-writer".into()).spawn(move || writer.run())?;
        let writer = thread.thread().id();
        Ok(Self { queue, syncs, end, meta, catalog, dir, writer, thread: Mutex::new(Some(thread)) })
    }

    /// How long the last writes took.
    #[must_use]
    pub const fn sync_times(&self) -> &Arc<SyncTimes> {
        &self.syncs
    }

    /// How far the log reaches on the disk, now and later.
    #[must_use]
    pub const fn synced_end(&self) -> &SyncedEnd {
        &self.end
    }

    fn push(&self, job: Job) {
        if let Job::Record { key, record, .. } = &job
            && record.removes_entries()
        {
            self.catalog.lock().expect_removal(*key);
        }
        // A callback that submits a record may run on the writer's thread. There it must not wait for the writer.
        self.queue.push(job, thread::current().id() != self.writer);
    }

    /// Adds a job and waits for its result. `job` gets the sender to which the writer sends the result.
    fn push_and_wait<T>(&self, job: impl FnOnce(SyncSender<io::Result<T>>) -> Job) -> io::Result<T> {
        let (sender, receiver) = mpsc::sync_channel(1);
        self.push(job(sender));
        receiver.recv().unwrap_or_else(|_| Err(io::Error::other("the log writer has stopped")))
    }
}

/// A callback that sends the result to a thread that waits for it.
fn send_to(sender: SyncSender<io::Result<()>>) -> OnDurable {
    Box::new(move |result| {
        // Fails only if the waiting thread has panicked.
        let _ = sender.send(result);
    })
}

impl EntrySource for SegmentLog {
    fn read(&self, group: PartitionId, replica: ReplicaId, indexes: Range<u64>, bytes_max: usize, done: OnRead) {
        let key = (group, replica);
        let read = self.catalog.lock().read_at_once(key, indexes.clone(), bytes_max);
        let Some(read) = read else { return self.push(Job::Read { key, indexes, bytes_max, done }) };
        match env::blocking(|| read.entries(&self.dir)) {
            Err(error) if !self.catalog.lock().bears(key, &read.runs, &error) => {
                self.push(Job::ReadFailed { error, done })
            }
            entries => done(entries),
        }
    }
}

impl LogEngine for SegmentLog {
    fn submit(&self, group: PartitionId, replica: ReplicaId, record: Record, done: Option<OnDurable>) {
        self.push(Job::of_record((group, replica), record, done));
    }

    fn recover(&self) -> io::Result<BTreeMap<ReplicaKey, Recovered>> {
        self.push_and_wait(Job::Recover)
    }

    fn recover_replica(&self, group: PartitionId, replica: ReplicaId) -> io::Result<Recovered> {
        Ok(self.recover()?.remove(&(group, replica)).unwrap_or_default())
    }

    fn usage(&self) -> LogUsage {
        self.catalog.lock().usage()
    }

    fn disk_wait(&self) -> DiskWait {
        self.queue.disk_wait()
    }

    fn probe(&self) {
        self.queue.probe();
    }

    fn scrub(&self, cursor: &mut LogCursor) -> io::Result<Option<u64>> {
        scrub::step(&self.dir, &self.catalog, cursor)
    }

    fn damage(&self) -> Option<LogDamage> {
        self.catalog.lock().damage.as_ref().map(|(_, damage)| damage.clone())
    }

    fn repair(&self) {
        self.push(Job::Repair);
    }

    fn set_scarce(&self, is_scarce: bool) {
        self.push(Job::Scarce(is_scarce));
    }
}

impl NodeMeta for SegmentLog {
    fn put_meta(&self, name: &str, value: Bytes) -> io::Result<()> {
        self.push_and_wait(|sender| Job::Meta { name: name.to_owned(), value, done: send_to(sender) })
    }

    fn get_meta(&self, name: &str) -> Option<Bytes> {
        self.meta.lock().get(name).map(|stored| stored.value.clone())
    }
}

impl Drop for SegmentLog {
    fn drop(&mut self) {
        self.queue.close();
        let thread = self.thread.lock().take().filter(|_| thread::current().id() != self.writer);
        if let Some(Err(_panic)) = thread.map(JoinHandle::join) {
            tracing::error!(dir = %self.dir.display(), "the log writer panicked");
        }
    }
}

impl std::fmt::Debug for SegmentLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SegmentLog").field("dir", &self.dir).finish_non_exhaustive()
    }
}
