//! The files of a log: the segment that is being written, those before it, and spare files for the next ones.
//!
//! Overwriting a file costs less than making it longer: its size and its blocks stay the same, so a sync writes only
//! data. Therefore a segment that is no longer needed becomes a *spare file*, and a later segment is written over it.
//! Its old frames are not taken for frames of the new segment, because frames are numbered. If a file does have to
//! grow, it grows by many zeros at once, so that this happens rarely.
//!
//! A new log has no old segments. It makes spare files of zeros, but only while nobody writes to the log. Otherwise
//! this would delay writes by more than it saves.
//!
//! Invariants:
//! * a segment gets its name only when its head is on the disk;
//! * a new segment is created before the one before it gets its end frame, and frames are written to it only after
//!   that;
//! * segments are removed in order, oldest first, and only after a frame on the disk says that they are not needed.

use super::{
    super::{pacing, reserve::Reserve},
    closed,
    frame::{self, HEAD_BYTES, SegmentHead},
    index::Location,
    read::{self, LogOnDisk, corrupt, path_of},
    sync_times::SyncTimes,
};
use meridian_env as env;
use meridian_telemetry as telemetry;
use std::{
    collections::BTreeMap,
    fs::{self, File, TryLockError},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// Bytes by which a file grows. Few syncs then have to write its new size, and none of them has much to write.
const GROWTH_BYTES: usize = if cfg!(test) { 50 } else { 256 << 10 };
static ZEROS: [u8; GROWTH_BYTES] = [0; GROWTH_BYTES];

/// Locked while the log is open. It has content once the log has its first segment.
const LOCK_FILE: &str = "LOCK";
const LOCK_CONTENT: &[u8] = b"a log was begun here\n";
/// Names of spare files, and of segments that are being created, begin with this.
pub const SPARE_FILE: &str = "spare";
/// Most spare files: 512 MiB. A partition that is written to all the time frees several segments at once when it has
/// taken a snapshot, and needs as many again until the next snapshot. By default that is up to 512 MiB
/// (`raft.log_node_bytes`).
pub(super) const SPARES_MAX: usize = 16;
/// A log makes spare files once its first segment has this many bytes: then it is likely to need more segments.
const SPARES_FROM_BYTES: u64 = 8 << 20;
/// A log makes spare files only while it has fewer segments and spare files, together, than this. With default
/// settings, the log of a node with one partition has this many segments when the partition takes its first snapshot:
/// the partition may use half of `raft.log_node_bytes`, and the placement driver's group the other half. After the
/// snapshot, old segments are overwritten.
const SPARES_SEGMENTS_MAX: usize = 9;
/// A write that finds no room is repeated this often, with a pause. Meanwhile snapshots notice it too, and are removed.
const NO_ROOM_ATTEMPTS: u32 = 150;
const NO_ROOM_PAUSE: Duration = Duration::from_millis(20);
/// Directory in which older builds, with another engine, kept their log.
const OLDER_DIR: &str = "db";

/// The open files of a log.
pub(super) struct Files {
    pub(super) dir: PathBuf,
    dir_handle: File,
    _lock: File,
    pub(super) id: u64,
    /// The segment that is being written.
    pub(super) current: File,
    /// Offset of the next frame in it.
    offset: u64,
    /// Size of its file.
    size: u64,
    /// All segments, with the number of the first frame of each.
    pub(super) segments: BTreeMap<u64, u64>,
    /// The oldest segment that is needed. The next frame will say so.
    pub(super) oldest: u64,
    /// At most [`SPARES_MAX`].
    spares: Vec<PathBuf>,
    /// The spare file that is being made, and its size so far.
    growing: Option<(PathBuf, u64)>,
    /// Set when a spare file could not be made or was given up, until a segment is freed.
    spare_failed: bool,
    /// While room on the disk is scarce, there are no spare files.
    pub(super) is_scarce: bool,
    pub(super) reserve: Option<Arc<Reserve>>,
    /// How long the last writes took.
    pub(super) syncs: Arc<SyncTimes>,
    #[cfg(test)]
    pub(super) trace: super::tests::crash::Trace,
}

impl Files {
    /// Opens or creates the log in `dir`. Truncates a torn end. Writes the last frames again if they may be only in the
    /// page cache.
    pub(super) fn open(dir: &Path) -> io::Result<(Self, LogOnDisk)> {
        if dir.join(OLDER_DIR).exists() {
            let why = format!(
                "{}: holds the log of an older build ({OLDER_DIR}/, written by fjall), which this one cannot read: \
                 dump the rows with the older binary, or start this node with an empty data directory",
                dir.display()
            );
            return Err(io::Error::new(io::ErrorKind::Unsupported, why));
        }
        fs::create_dir_all(dir)?;
        let lock = lock(dir)?;
        let dir_handle = File::open(dir)?;
        remove_spares(dir)?;
        let mut segments = read::segments(dir)?;
        let begun = lock.metadata()?.len() > 0;
        let is_new = segments.is_empty() && !begun;
        if is_new {
            let head = SegmentHead { id: env::random_u64(), segment: 1, first: 1 };
            let spare = dir.join(SPARE_FILE);
            name_segment(dir, &dir_handle, head, (&write_head(head, &spare)?, &spare))?;
            if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
                File::open(parent)?.sync_all()?;
            }
            segments.push(1);
        }
        let mut found = read::load(dir, &segments)?;
        let maybe_unsynced = std::mem::take(&mut found.maybe_unsynced);
        if !begun {
            lock.write_all_at(LOCK_CONTENT, 0)?;
            lock.sync_all()?;
        }
        for segment in found.surplus.iter().rev() {
            fs::remove_file(path_of(dir, *segment))?;
            dir_handle.sync_all()?;
        }
        if !is_new && !closed::is_closed(dir, &found) {
            closed::write_again(dir, &dir_handle, &maybe_unsynced, &dir.join(SPARE_FILE))?;
        }
        drop(maybe_unsynced);
        let last = *found.segments.last_key_value().ok_or_else(|| corrupt(dir, "it has no segment"))?.0;
        let current = File::options().write(true).open(path_of(dir, last))?;
        if current.metadata()?.len() > found.end {
            tracing::info!(dir = %dir.display(), segment = last, offset = found.end, "bytes after the end of the log are removed");
            current.set_len(found.end)?;
            current.sync_all()?;
        }
        let files = Self {
            dir: dir.to_owned(),
            dir_handle,
            _lock: lock,
            id: found.id,
            current,
            offset: found.end,
            size: found.end,
            segments: found.segments.clone(),
            oldest: found.oldest.max(1),
            spares: Vec::new(),
            growing: None,
            spare_failed: false,
            is_scarce: false,
            reserve: None,
            syncs: Arc::default(),
            #[cfg(test)]
            trace: super::tests::crash::Trace { ops: None },
        };
        Ok((files, found))
    }

    /// Number of the segment that is being written.
    pub(super) fn last(&self) -> u64 {
        self.segments.last_key_value().map_or(0, |(segment, _)| *segment)
    }

    /// Bytes of the segment that is being written.
    pub(super) const fn len(&self) -> u64 {
        self.offset
    }

    /// Where frame `number` will be. It must be the next one.
    pub(super) const fn next_location(&self, number: u64) -> Location {
        Location { frame: number, offset: self.offset }
    }

    /// Writes a frame, and waits until it is on the disk.
    pub(super) fn append(&mut self, frame: &mut [u8], number: u64) -> io::Result<()> {
        frame::finish(frame, self.id, number, self.oldest);
        #[cfg(test)]
        self.trace.write(&path_of(&self.dir, self.last()), self.offset, frame);
        let began = Instant::now();
        self.with_room(frame.len(), |files| files.current.write_all_at(frame, files.offset))?;
        let end = self.offset + frame.len() as u64;
        if end > self.size {
            #[cfg(test)]
            self.trace.write(&path_of(&self.dir, self.last()), end, &ZEROS);
            self.with_room(GROWTH_BYTES, |files| files.current.write_all_at(&ZEROS, end))?;
            self.size = end + GROWTH_BYTES as u64;
        }
        self.current.sync_data()?;
        let took = began.elapsed();
        metrics::histogram!(telemetry::LOG_SYNC_SECONDS).record(took);
        self.syncs.record(took);
        self.offset = end;
        Ok(())
    }

    /// Calls `write`, which writes this many bytes and syncs nothing. If the disk is full, makes room and calls it again.
    /// Unlike a sync, a write that has failed can be repeated: the kernel has lost nothing.
    fn with_room<T>(&mut self, bytes: usize, write: impl Fn(&Self) -> io::Result<T>) -> io::Result<T> {
        let is_full =
            |error: &io::Error| matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
        for attempt in 0..NO_ROOM_ATTEMPTS {
            match write(self) {
                Err(error) if is_full(&error) => {}
                written => return written,
            }
            if attempt > 0 {
                std::thread::sleep(NO_ROOM_PAUSE);
            }
            self.give_up_spares();
            self.reserve.as_ref().map_or(Ok(()), |reserve| reserve.release_for_log(bytes as u64))?;
        }
        write(self)
    }

    /// Removes the spare files.
    pub(super) fn give_up_spares(&mut self) {
        for path in self.spares.drain(..).chain(self.growing.take().map(|(path, _)| path)) {
            // If this fails, it is removed when the log is closed or opened.
            let _ = fs::remove_file(path);
        }
        self.spare_failed = true;
    }

    /// Ends the current segment with an end frame, which gets this `number`, and begins the next one.
    pub(super) fn begin_segment(&mut self, number: u64) -> io::Result<()> {
        let head = SegmentHead { id: self.id, segment: self.last() + 1, first: number + 1 };
        let growing = || self.growing.take().map(|(path, _)| path);
        let spare = self.spares.pop().or_else(growing).unwrap_or_else(|| self.dir.join(SPARE_FILE));
        #[cfg(test)]
        self.trace.write(&spare, 0, &head.encode());
        let next = self.with_room(HEAD_BYTES, |_| write_head(head, &spare))?;
        name_segment(&self.dir, &self.dir_handle, head, (&next, &spare))?;
        #[cfg(test)]
        self.trace.rename(&spare, &path_of(&self.dir, head.segment));
        let mut end = Vec::new();
        frame::begin(&mut end);
        frame::put_end(&mut end);
        self.append(&mut end, number)?;
        (self.size, self.current, self.offset) = (next.metadata()?.len(), next, HEAD_BYTES as u64);
        self.segments.insert(head.segment, head.first);
        Ok(())
    }

    /// Whether the log should make a spare file while nobody writes. `segment_bytes` is the size of a full segment.
    pub(super) fn wants_spare(&self, segment_bytes: u64) -> bool {
        let segments = self.segments.len();
        let grows = !self.is_scarce && (segments > 1 || self.offset >= SPARES_FROM_BYTES.min(segment_bytes));
        // A log with few segments gets few spare files, because most logs never become long.
        grows && !self.spare_failed && self.spares.len() < segments.min(SPARES_SEGMENTS_MAX.saturating_sub(segments))
    }

    /// Makes a spare file a little longer. Returns how long to wait before the next step, so that others can use the
    /// disk.
    pub(super) fn grow_spare(&mut self, segment_bytes: u64) -> Duration {
        let (path, size) = match self.growing.take() {
            Some(growing) => growing,
            None => (self.dir.join(format!("{SPARE_FILE}-{}-of-{}", self.spares.len(), self.last())), 0),
        };
        let began = Instant::now();
        match grow(&path, size) {
            Ok(size) if size < segment_bytes => self.growing = Some((path, size)),
            Ok(_) => self.spares.push(path),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "a spare file for the log could not be made");
                // Leaves the remaining space to the log itself.
                let _ = fs::remove_file(&path);
                self.spare_failed = true;
            }
        }
        pacing::pause_after(began.elapsed())
    }

    /// Notes that all frames before `next` are on the disk, and that none follows.
    pub(super) fn note_closed(&self, next: u64) -> io::Result<()> {
        closed::note(&self.dir, self.id, next)
    }

    /// Turns segments that are not needed into spare files. The last frame on the disk must say that they are not
    /// needed.
    pub(super) fn recycle(&mut self) -> io::Result<()> {
        while let Some(oldest) = self.segments.first_entry().filter(|oldest| *oldest.key() < self.oldest) {
            let path = path_of(&self.dir, *oldest.key());
            // If there are enough spare files, the segment replaces one of them.
            let replaced = if self.spares.len() < SPARES_MAX { None } else { self.spares.pop() };
            let spare = replaced.unwrap_or_else(|| self.dir.join(format!("{SPARE_FILE}-{}", oldest.key())));
            #[cfg(test)]
            self.trace.rename(&path, &spare);
            fs::rename(path, &spare)?;
            self.dir_handle.sync_all()?;
            self.spares.push(spare);
            oldest.remove();
            self.spare_failed = false;
            if self.is_scarce {
                self.give_up_spares();
            }
        }
        Ok(())
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        // If this fails, they are removed when the log is opened again.
        let _ = remove_spares(&self.dir);
    }
}

fn lock(dir: &Path) -> io::Result<File> {
    let file = File::options().create(true).read(true).write(true).truncate(false).open(dir.join(LOCK_FILE))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::Error(error)) => Err(error),
        Err(TryLockError::WouldBlock) => {
            let why = format!("log in {}: in use by another process", dir.display());
            Err(io::Error::new(io::ErrorKind::ResourceBusy, why))
        }
    }
}

/// Removes all spare files. The log may not need any when it is opened again.
fn remove_spares(dir: &Path) -> io::Result<()> {
    for file in fs::read_dir(dir)? {
        let file = file?;
        if file.file_name().as_encoded_bytes().starts_with(SPARE_FILE.as_bytes()) {
            fs::remove_file(file.path())?;
        }
    }
    Ok(())
}

/// Appends zeros to a file of `size` bytes and syncs it. Returns its new size.
fn grow(path: &Path, size: u64) -> io::Result<u64> {
    let file = File::options().create(true).write(true).truncate(false).open(path)?;
    file.write_all_at(&ZEROS, size)?;
    file.sync_all()?;
    Ok(size + GROWTH_BYTES as u64)
}

/// Writes the head of a segment to the file `spare`, which need not exist.
fn write_head(head: SegmentHead, spare: &Path) -> io::Result<File> {
    let file = File::options().create(true).write(true).truncate(false).open(spare)?;
    file.write_all_at(&head.encode(), 0).map(|()| file)
}

/// Turns a spare file with a head into an empty segment.
fn name_segment(dir: &Path, dir_handle: &File, head: SegmentHead, (file, spare): (&File, &Path)) -> io::Result<()> {
    file.sync_all()?;
    fs::rename(spare, path_of(dir, head.segment))?;
    dir_handle.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(files: &mut Files, number: u64) {
        let mut frame = Vec::new();
        frame::begin(&mut frame);
        frame::put_meta(&mut frame, "long", &[1; 100]);
        files.append(&mut frame, number).unwrap();
    }

    #[test]
    fn a_log_makes_as_many_spare_files_as_it_has_segments() {
        let dir = tempfile::tempdir().unwrap();
        let (mut files, found) = Files::open(dir.path()).unwrap();
        let segment_bytes = 2 * GROWTH_BYTES as u64 + 1;
        assert!(!files.wants_spare(segment_bytes), "hardly anything is written");
        fill(&mut files, found.next);
        for (segments, spares) in [(1, 1), (2, 2), (3, 3), (4, 4), (5, 4), (6, 3), (7, 2), (8, 1), (9, 0)] {
            let mut steps = 0;
            while files.wants_spare(segment_bytes) {
                files.grow_spare(segment_bytes);
                steps += 1;
            }
            assert_eq!((files.segments.len(), files.spares.len()), (segments, spares));
            assert!(steps <= 6, "{steps}: three for a file, and two files at most");
            files.begin_segment(found.next + segments as u64).unwrap();
            assert_eq!(files.size >= segment_bytes, spares > 0, "it goes on in a file that need not grow");
        }
        let (segments, spares) = (files.segments.len(), files.spares.len());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1 + segments + spares, "a lock and those");
        drop(files);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1 + segments, "a lock and the segments");
    }

    #[test]
    fn a_spare_file_that_is_not_complete_can_be_used() {
        let dir = tempfile::tempdir().unwrap();
        let (mut files, found) = Files::open(dir.path()).unwrap();
        fill(&mut files, found.next);
        let segment_bytes = 3 * GROWTH_BYTES as u64;
        files.grow_spare(segment_bytes);
        files.begin_segment(found.next + 1).unwrap();
        assert_eq!(files.size, GROWTH_BYTES as u64);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3, "a lock and two segments");
    }

    #[test]
    fn after_a_failure_no_spare_file_is_made_until_a_segment_is_freed() {
        let dir = tempfile::tempdir().unwrap();
        let (mut files, found) = Files::open(dir.path()).unwrap();
        files.begin_segment(found.next).unwrap();
        files.growing = Some((dir.path().join("nowhere/spare"), 0));
        files.grow_spare(1 << 20);
        assert!(!files.wants_spare(1 << 20));
        files.oldest = files.last();
        files.recycle().unwrap();
        files.begin_segment(found.next + 1).unwrap();
        assert!(files.wants_spare(1 << 20));
    }
}
