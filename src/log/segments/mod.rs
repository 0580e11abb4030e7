//! The log on disk: one sequence of records for all groups of a node, in files of bounded length, written by one
//! thread.
//!
//! # How a record is written
//!
//! 1. [`SegmentLog::submit`](LogEngine::submit) puts the record into the queue.
//! 2. The writer takes all records that wait, writes them as one *frame*, and syncs once. So all groups share the cost
//!    of a sync.
//! 3. The writer runs the callbacks of these records.
//!
//! A commit hint causes no write of its own. The newest one of each replica is written with the next frame, or when the
//! log is closed.
//!
//! Frames follow each other in files of about 32 MiB, the *segments*. A segment is removed when nothing in it is
//! needed. If a group that is rarely written to still needs an old segment, *compaction* copies its entries to the end
//! of the log.
//!
//! # The files
//!
//! A file imports only from those above it.
//!
//! | file | what it does |
//! |---|---|
//! | `frame` | encodes and decodes segments and frames |
//! | `index` | knows where the live entries of each replica are |
//! | `read` | reads a log from its directory, and decides whether its end is torn or damaged |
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
//!   files (see `files`), one frame, and the step by which files grow.

mod closed;
mod files;
mod frame;
#[cfg(debug_assertions)]
#[doc(hidden)]
pub mod fuzz;
mod index;
mod progress;
mod queue;
mod read;
mod sync_times;
mod synced_end;
mod unopened;
mod writer;

#[cfg(test)]
mod tests;

pub use files::SPARE_FILE;
pub use progress::ScanProgress;
pub use queue::{QUEUE_BYTES_MAX, SYNC_BYTES_MAX};
pub use writer::SEGMENTS_KEPT;

use super::{
    DiskWait, LogEngine, LogUsage, NodeMeta, OnDurable, OnRead, Record, Recovered, ReplicaKey, inventory::Inventory,
    reserve::Reserve,
};
use bytes::Bytes;
use files::Files;
use meridian_base::key::{PartitionId, ReplicaId};
use meridian_faults::Control;
use meridian_telemetry as telemetry;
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
    time::Duration,
};
use writer::{Meta, Writer};

pub use sync_times::SyncTimes;
pub use synced_end::{LogEnd, SyncedEnd};
pub use unopened::UnopenedLog;

/// A segment ends with the frame that reaches this number of bytes.
pub const SEGMENT_BYTES: u64 = 32 << 20;

/// A write that takes longer counts as failed. Otherwise a node whose disk hangs could remain leader and accept no
/// writes.
pub const WRITE_STALL_MAX: Duration = Duration::from_secs(60);

/// How to open a log.
#[derive(Clone, Debug)]
pub struct SegmentOptions {
    /// See [`SEGMENT_BYTES`].
    pub segment_bytes: u64,
    /// See [`WRITE_STALL_MAX`].
    pub write_stall_max: Duration,
    /// Runs when a write or a sync has failed or hangs. Aborts the process, except in tests.
    pub on_fatal: fn(&io::Error),
    /// Lets a drill inject faults into the disk.
    pub control: Option<Arc<Control>>,
    /// Where a write gets room if the disk is full.
    pub reserve: Option<Arc<Reserve>>,
    /// Gets the list of segments. Once it has found a loss, the log answers nothing, as if its disk hung.
    pub inventory: Option<Arc<Inventory>>,
}

impl Default for SegmentOptions {
    fn default() -> Self {
        Self {
            segment_bytes: SEGMENT_BYTES,
            write_stall_max: WRITE_STALL_MAX,
            on_fatal: |_| telemetry::abort(),
            control: None,
            reserve: None,
            inventory: None,
        }
    }
}

/// Reads the log in `dir`, and changes no file. Of a damaged log, returns what comes before the damage, and the error.
#[must_use]
pub fn read_stopped(dir: &std::path::Path) -> (BTreeMap<(PartitionId, ReplicaId), Recovered>, Option<io::Error>) {
    let mut found = LogOnDisk::default();
    let damage = read::segments(dir).and_then(|segments| found.read(dir, &segments, &ScanProgress::default())).err();
    (found.all_recovered(), damage)
}

/// The log on disk.
pub struct SegmentLog {
    queue: Arc<Queue>,
    syncs: Arc<SyncTimes>,
    end: SyncedEnd,
    meta: Meta,
    usage: Arc<Mutex<LogUsage>>,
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

    fn start(dir: PathBuf, options: SegmentOptions, mut files: Files, mut found: LogOnDisk) -> io::Result<Self> {
        let SegmentOptions { segment_bytes, write_stall_max, on_fatal, control, inventory, reserve: _ } = options;
        if let Some(inventory) = inventory {
            files.list_in(inventory)?;
        }
        let queue = Arc::new(Queue::new(found.all_recovered()));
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
        let meta: Meta = Arc::new(Mutex::new(std::mem::take(&mut found.meta)));
        let syncs = Arc::clone(&files.syncs);
        let end = files.end.clone();
        let writer =
            Writer::new((files, found), Arc::clone(&queue), Arc::clone(&meta), segment_bytes, on_fatal, control);
        let usage = Arc::clone(&writer.usage);
        writer.publish_usage();
        let thread = thread::Builder::new().name("log-writer".into()).spawn(move || writer.run())?;
        Ok(Self { queue, syncs, end, meta, usage, dir, writer: thread.thread().id(), thread: Mutex::new(Some(thread)) })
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
        // A callback that submits a record runs on the writer's thread. There it must not wait for the writer.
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

impl LogEngine for SegmentLog {
    fn submit(&self, group: PartitionId, replica: ReplicaId, record: Record, done: Option<OnDurable>) {
        self.push(Job::Record { key: (group, replica), record, done });
    }

    fn read(&self, group: PartitionId, replica: ReplicaId, indexes: Range<u64>, bytes_max: usize, done: OnRead) {
        self.push(Job::Read { key: (group, replica), indexes, bytes_max, done });
    }

    fn recover(&self) -> io::Result<BTreeMap<ReplicaKey, Recovered>> {
        self.queue.take_recovered().map_or_else(|| self.push_and_wait(Job::Recover), Ok)
    }

    fn usage(&self) -> LogUsage {
        self.usage.lock().clone()
    }

    fn disk_wait(&self) -> DiskWait {
        self.queue.disk_wait()
    }

    fn probe(&self) {
        self.queue.probe();
    }

    fn set_scarce(&self, is_scarce: bool) {
        self.push(Job::Scarce(is_scarce));
    }
}

impl NodeMeta for SegmentLog {
    fn put_meta(&self, name: &str, value: Bytes) -> io::Result<()> {
        self.push_and_wait(|sender| Job::Meta { name: name.to_owned(), value, done: send_to(sender) })
    }

    fn get_meta(&self, name: &str) -> io::Result<Option<Bytes>> {
        Ok(self.meta.lock().get(name).map(|stored| stored.value.clone()))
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
