//! Reads entries from the disk again.
//!
//! The writer only looks up where the entries are. Another thread reads them, so that no sync waits for a replica that
//! catches up.
//!
//! Invariant: a segment is not recycled while a read needs it.

use super::{
    super::{
        frame::{self, Change, FrameHead, HEAD_BYTES, Item},
        index::{Location, Run},
        queue::{Job, Queue},
        read::{corrupt, path_of},
    },
    OnRead, ReplicaKey, Writer,
};
use bytes::Bytes;
use std::{
    collections::BTreeMap,
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        mpsc::{self, SyncSender},
    },
    thread,
};

/// Most frames of one read. The caller asks again for the rest.
pub(super) const READ_FRAMES_MAX: usize = 1_024;
/// Most reads that wait for the reading thread. If there are more, the writer waits.
const READS_WAITING_MAX: usize = 1_024;
/// This many bytes are read together with the head of a frame, so that a small frame takes one system call.
const FIRST_READ_BYTES: u64 = 512;

/// Where the entries of a read are.
struct Read {
    dir: PathBuf,
    id: u64,
    key: ReplicaKey,
    indexes: Range<u64>,
    bytes_max: usize,
    /// The runs that have the entries, each with its segment.
    runs: Vec<(u64, Run)>,
}

/// The writer's side of the thread that reads.
#[derive(Default)]
pub(super) struct Reader {
    /// `None` until the first read. The thread ends when this is dropped.
    to_thread: Option<SyncSender<(Arc<Read>, OnRead)>>,
    /// The reads that may not have ended.
    under_way: Vec<Weak<Read>>,
}

impl Reader {
    /// Whether a read that has not ended needs this segment.
    pub(super) fn needs(&self, segment: u64) -> bool {
        let mut reads = self.under_way.iter().filter_map(Weak::upgrade);
        reads.any(|read| read.runs.iter().any(|(needed, _)| *needed == segment))
    }

    fn start(&mut self, queue: &Arc<Queue>, read: Read, done: OnRead) {
        if self.to_thread.is_none() {
            match spawn(Arc::clone(queue)) {
                Ok(sender) => self.to_thread = Some(sender),
                Err(error) => return queue.push(Job::ReadFailed { error, done }, false),
            }
        }
        let read = Arc::new(read);
        self.under_way.retain(|read| read.strong_count() > 0);
        self.under_way.push(Arc::downgrade(&read));
        // Fails only if the thread has panicked. Dropping `done` then fails the caller.
        let _ = self.to_thread.as_ref().map(|sender| sender.send((read, done)));
    }
}

/// Starts the thread that reads. It hands failed reads to the writer, which ends the use of the log.
fn spawn(queue: Arc<Queue>) -> io::Result<SyncSender<(Arc<Read>, OnRead)>> {
    let (sender, reads) = mpsc::sync_channel::<(Arc<Read>, OnRead)>(READS_WAITING_MAX);
    thread::Builder::new().name("log-reader".into()).spawn(move || {
        for (read, done) in reads {
            let entries = read.entries();
            drop(read);
            match entries {
                Ok(entries) => done(Ok(entries)),
                Err(error) => queue.push(Job::ReadFailed { error, done }, false),
            }
        }
    })?;
    Ok(sender)
}

impl Writer {
    /// See [`LogEngine::read`](crate::LogEngine::read). All staged records must be on the disk.
    pub(super) fn start_read(&mut self, key: ReplicaKey, indexes: Range<u64>, bytes_max: usize, done: OnRead) {
        let read = self.locate(key, indexes, bytes_max);
        self.reader.start(&self.queue, read, done);
    }

    fn locate(&self, key: ReplicaKey, indexes: Range<u64>, bytes_max: usize) -> Read {
        let replica = self.replicas.get(&key).filter(|replica| replica.extent.live.contains(&indexes.start));
        let all = replica.into_iter().flat_map(|replica| replica.runs_from(indexes.start));
        let mut runs = Vec::new();
        // The segment of the last run, and its frames.
        let mut segment = (0, 0..0);
        for run in all.take_while(|run| run.indexes.start < indexes.end).take(READ_FRAMES_MAX) {
            if !segment.1.contains(&run.location.frame) {
                segment = self.segment_of(run.location.frame);
            }
            runs.push((segment.0, run));
        }
        Read { dir: self.files.dir.clone(), id: self.files.id, key, indexes, bytes_max, runs }
    }

    /// The segment that has this frame, and the numbers of its frames.
    fn segment_of(&self, frame: u64) -> (u64, Range<u64>) {
        let found = self.files.segments.iter().rev().find(|(_, first)| **first <= frame);
        found.map_or((0, 0..0), |(segment, first)| (*segment, *first..self.first_frame_after(*segment)))
    }
}

impl Read {
    fn entries(&self) -> io::Result<Vec<Bytes>> {
        let mut read = Vec::new();
        let mut bytes = 0;
        for runs in self.runs.chunk_by(|one, next| one.0 == next.0) {
            let file = SegmentFile::open(&self.dir, self.id, runs[0].0)?;
            for (_, run) in runs {
                let frame = file.read(run.location)?;
                let wanted = run.indexes.start.max(self.indexes.start)..run.indexes.end.min(self.indexes.end);
                for entry in frame.appends()?.entries(self.key, wanted)? {
                    bytes += entry.len();
                    if !read.is_empty() && bytes > self.bytes_max {
                        return Ok(read);
                    }
                    read.push(Bytes::copy_from_slice(entry));
                }
            }
        }
        Ok(read)
    }
}

/// A segment that is open for reading the frames that it has now.
pub(super) struct SegmentFile {
    file: File,
    len: u64,
    dir: PathBuf,
    /// Id of the log.
    id: u64,
    segment: u64,
}

impl SegmentFile {
    pub(super) fn open(dir: &Path, id: u64, segment: u64) -> io::Result<Self> {
        let file = File::open(path_of(dir, segment))?;
        Ok(Self { len: file.metadata()?.len(), file, dir: dir.to_owned(), id, segment })
    }

    /// Reads a frame, and verifies its checksums.
    pub(super) fn read(&self, location: Location) -> io::Result<Frame<'_>> {
        let rest = self.len.saturating_sub(location.offset);
        let mut frame = Frame { file: self, location, bytes: vec![0; rest.min(FIRST_READ_BYTES) as usize] };
        self.file.read_exact_at(&mut frame.bytes, location.offset)?;
        let head = FrameHead::decode(self.id, &frame.bytes);
        let head = head.filter(|head| head.number == location.frame && head.len <= rest - HEAD_BYTES as u64);
        let head = head.ok_or_else(|| frame.unreadable())?;
        let known = frame.bytes.len();
        frame.bytes.resize(HEAD_BYTES + usize::try_from(head.len).map_err(io::Error::other)?, 0);
        if let Some(missing) = frame.bytes.get_mut(known..) {
            self.file.read_exact_at(missing, location.offset + known as u64)?;
        }
        head.payload(&frame.bytes).ok_or_else(|| frame.unreadable())?;
        Ok(frame)
    }
}

/// A frame that was read again.
pub(super) struct Frame<'a> {
    file: &'a SegmentFile,
    location: Location,
    /// Head and payload.
    bytes: Vec<u8>,
}

impl Frame<'_> {
    pub(super) const fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn appends(&self) -> io::Result<Appends<'_>> {
        let mut appends = Appends { frame: self, by_replica: BTreeMap::new() };
        for item in frame::items(&self.bytes[HEAD_BYTES..]).ok_or_else(|| self.unreadable())? {
            if let Item::Record(key, Change::Append { first, entries }) = item {
                appends.by_replica.entry(key).or_default().push((first, entries));
            }
        }
        Ok(appends)
    }

    fn unreadable(&self) -> io::Error {
        self.damaged("a frame can no longer be read")
    }

    fn damaged(&self, why: &str) -> io::Error {
        let path = path_of(&self.file.dir, self.file.segment);
        corrupt(&self.file.dir, format!("{} at offset {}: {why}", path.display(), self.location.offset))
    }
}

/// The index of an append's first entry, and its entries.
type Append<'a> = (u64, Vec<&'a [u8]>);

/// The appends in a frame.
pub(super) struct Appends<'a> {
    frame: &'a Frame<'a>,
    /// In the order of the frame.
    by_replica: BTreeMap<ReplicaKey, Vec<Append<'a>>>,
}

impl<'a> Appends<'a> {
    /// These entries of a replica. Fails if the frame lacks one of them.
    pub(super) fn entries(&self, key: ReplicaKey, indexes: Range<u64>) -> io::Result<Vec<&'a [u8]>> {
        let mut found = vec![None; indexes.end.saturating_sub(indexes.start) as usize];
        // An entry that was truncated and appended again within the frame comes twice. The later one replaces the first.
        for (first, entries) in self.by_replica.get(&key).into_iter().flatten() {
            for index in indexes.start.max(*first)..indexes.end.min(first + entries.len() as u64) {
                found[(index - indexes.start) as usize] = Some(entries[(index - first) as usize]);
            }
        }
        found.into_iter().collect::<Option<_>>().ok_or_else(|| self.frame.damaged("entries are missing"))
    }
}
