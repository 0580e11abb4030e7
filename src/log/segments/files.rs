//! The files of a log: the segment that is being written, those before it, and spare files for the next ones.
//!
//! Overwriting a file costs less than making it longer: its size and its blocks stay the same, so a sync writes only
//! data. Therefore a segment that is no longer needed becomes a *spare file*, and a later segment is written over it.
//! Its old frames are not taken for frames of the new segment, because frames are numbered. If a file does have to
//! grow, it grows by many zeros at once, so that this happens rarely.
//!
//! A new log has no old segments. It makes spare files of zeros, but only while nobody writes to the log. Otherwise
//! this would delay writes by more than it saves. A log that is hardly written to gives its spare files back; see `writer/rest`.
//!
//! On an [overdrawn](crate::reserve) disk no file can grow. There a segment ends early when its file is full, and the next
//! one is written over a piece of the reserve.
//!
//! Invariants:
//! * the file of the current segment has room for its end frame;
//! * a segment gets its name only when its head is on the disk;
//! * a new segment is created before the one before it gets its end frame, and frames are written to it only after
//!   that;
//! * segments are removed in order, oldest first, and only after a frame on the disk says that they are not needed.

use super::{
    super::{
        freeing,
        inventory::Inventory,
        pacing,
        reserve::{Reserve, is_full, write_zeros},
    },
    closed,
    frame::{self, END_BYTES, HEAD_BYTES, SegmentHead},
    index::Location,
    progress::ScanProgress,
    read::{self, LogOnDisk},
    scan::{self, corrupt, path_of},
    sync_times::SyncTimes,
    synced_end::SyncedEnd,
};
use meridian_env as env;
use meridian_telemetry as telemetry;
use std::{
    collections::BTreeMap,
    fs::{self, File, TryLockError},
    io::{self, Seek as _},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;

/// Bytes by which a file grows. Few syncs then have to write its new size, and none of them has much to write.
const GROWTH_BYTES: usize = if cfg!(test) { 60 } else { 256 << 10 };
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
    /// All segments, with the offset at which the frames of each end. For the current one, see `offset`.
    pub(super) segments: BTreeMap<u64, u64>,
    /// The oldest segment that is needed. The next frame will say so.
    pub(super) oldest: u64,
    /// The oldest segment that is needed according to the last frame.
    oldest_written: u64,
    /// At most [`SPARES_MAX`].
    spares: Vec<PathBuf>,
    /// How many of them the log has use for.
    pub(super) spares_max: usize,
    /// The spare file that is being made, and its size so far.
    growing: Option<(PathBuf, u64)>,
    /// Set when a spare file could not be made or was given up, until a segment is freed.
    spare_failed: bool,
    /// Set for good when a spare file was left over. Otherwise each short burst of writes would cost a file of zeros.
    had_surplus: bool,
    /// While room on the disk is scarce, there are no spare files.
    pub(super) is_scarce: bool,
    reserve: Option<Arc<Reserve>>,
    inventory: Option<Arc<Inventory>>,
    /// How long the last writes took.
    pub(super) syncs: Arc<SyncTimes>,
    pub(super) end: SyncedEnd,
    #[cfg(test)]
    pub(super) trace: super::tests::crash::Trace,
}

impl Files {
    /// Opens or creates the log in `dir`. Truncates a torn end. Writes the last frames again if they may be only in the
    /// page cache.
    pub(super) fn open(dir: &Path, reserve: Option<Arc<Reserve>>) -> io::Result<(Self, LogOnDisk)> {
        refuse_older(dir)?;
        crate::create_folders(dir)?;
        Self::open_locked(dir, reserve, lock(dir)?, None)
    }

    /// As [`Self::open`], with the lock, and with the content if that was read already.
    pub(super) fn open_locked(
        dir: &Path,
        reserve: Option<Arc<Reserve>>,
        lock: File,
        found: Option<LogOnDisk>,
    ) -> io::Result<(Self, LogOnDisk)> {
        let dir_handle = File::open(dir)?;
        remove_spares(dir, reserve.as_deref())?;
        let mut segments = scan::segments(dir)?;
        let begun = lock.metadata()?.len() > 0;
        let is_new = segments.is_empty() && !begun;
        if is_new {
            let head = SegmentHead { id: env::random_u64(), segment: 1, first: 1 };
            let spare = dir.join(SPARE_FILE);
            name_segment(dir, &dir_handle, head, (&write_head(head, &spare, None)?, &spare))?;
            if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
                File::open(parent)?.sync_all()?;
            }
            segments.push(1);
        }
        let found = found.map_or_else(|| read::load(dir, &segments, &ScanProgress::default()), Ok)?;
        if !begun {
            lock.write_all_at(LOCK_CONTENT, 0)?;
            lock.sync_all()?;
        }
        for segment in found.surplus.iter().rev() {
            fs::remove_file(path_of(dir, *segment))?;
            dir_handle.sync_all()?;
        }
        if !is_new && !closed::is_closed(dir, &found) {
            closed::write_again(dir, &dir_handle, &found, &dir.join(SPARE_FILE), reserve.as_deref())?;
        }

        // Only now is the frame surely on the disk which says that they are not needed.
        for path in found.left_over.iter().map(|segment| path_of(dir, *segment)) {
            tracing::info!(path = %path.display(), "a segment that was left over from an earlier copy is removed");
            fs::remove_file(path)?;
        }

        let last = *found.segments.last_key_value().ok_or_else(|| corrupt(dir, "it has no segment"))?.0;
        let current = File::options().write(true).open(path_of(dir, last))?;
        if current.metadata()?.len() > found.end {
            tracing::info!(dir = %dir.display(), segment = last, offset = found.end, "bytes after the end of the log are removed");
        }
        let size = clear_after(&current, found.end, reserve.as_deref())?;
        let files = Self {
            dir: dir.to_owned(),
            dir_handle,
            _lock: lock,
            id: found.id,
            current,
            offset: found.end,
            size,
            segments: found.segments.clone(),
            oldest: found.oldest.max(1),
            oldest_written: found.oldest.max(1),
            spares: Vec::new(),
            spares_max: SPARES_MAX,
            growing: None,
            spare_failed: false,
            had_surplus: false,
            is_scarce: false,
            reserve,
            inventory: None,
            syncs: Arc::default(),
            end: SyncedEnd::of(&found),
            #[cfg(test)]
            trace: super::tests::crash::Trace { ops: None },
        };
        Ok((files, found))
    }

    /// Lists the segments in an inventory, now and whenever they change.
    pub(super) fn list_in(&mut self, inventory: Arc<Inventory>) -> io::Result<()> {
        for (segment, _) in self.segments.range(..self.last()) {
            let path = path_of(&self.dir, *segment);
            inventory.add(&path, fs::metadata(&path)?.len());
        }
        inventory.add_open(path_of(&self.dir, self.last()), &self.current)?;
        self.inventory = Some(inventory);
        Ok(())
    }

    /// Fails if the node has lost files. Looks only at the current segment, before each write: a write would hide a truncation.
    fn ensure_whole(&self) -> io::Result<()> {
        let Some(inventory) = &self.inventory else { return Ok(()) };
        let path = path_of(&self.dir, self.last());
        // Not `stat`: after it, Linux gives the file a new time with the next write, which costs more.
        if rustix::fs::access(&path, rustix::fs::Access::EXISTS) == Err(rustix::io::Errno::NOENT) {
            inventory.note_loss(&path, "is missing");
        } else if (&self.current).seek(io::SeekFrom::End(0))? < self.offset {
            inventory.note_loss(&path, "was truncated");
        }
        inventory.ensure_whole()
    }

    /// Looks at all files of the node, and returns whether one is lost.
    pub(super) fn are_lost(&self) -> bool {
        self.inventory.as_ref().is_some_and(|inventory| {
            let _no_loss = inventory.check();
            inventory.loss().is_some()
        })
    }

    /// Number of the segment that is being written.
    pub(super) fn last(&self) -> u64 {
        self.segments.last_key_value().map_or(0, |(segment, _)| *segment)
    }

    /// Bytes of the segment that is being written.
    pub(super) const fn len(&self) -> u64 {
        self.offset
    }

    /// Bytes of the frames in the segments from `first` on.
    pub(super) fn bytes_from(&self, first: u64) -> u64 {
        self.segments.range(first..self.last()).map(|(_, end)| end).sum::<u64>() + self.offset
    }

    /// Where the next frame will be.
    pub(super) fn next_location(&self) -> Location {
        Location { segment: self.last(), offset: self.offset }
    }

    /// Writes a frame, and waits until it is on the disk. Returns false instead if the segment cannot grow: then a spare
    /// file is ready that has room for the frame, and the caller must begin a new segment.
    pub(super) fn append(&mut self, frame: &mut [u8], number: u64) -> io::Result<bool> {
        self.ensure_whole()?;
        frame::finish(frame, self.id, number, self.oldest);
        let (began, end) = (Instant::now(), self.offset + frame.len() as u64);
        let is_written = self.with_room(frame.len() + GROWTH_BYTES, |files| {
            match files.write_at(frame, files.offset).and_then(|()| files.grow_beyond(end)) {
                Err(error) if is_full(&error) && files.take_spare(frame.len()) => Ok(false),
                written => written.map(|()| true),
            }
        })?;
        if is_written {
            self.sync(began)?;
            (self.offset, self.oldest_written) = (end, self.oldest);
            self.end.note_synced(number);
        }
        Ok(is_written)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        #[cfg(test)]
        self.trace.write(&path_of(&self.dir, self.last()), offset, bytes);
        write_at(&self.current, bytes, offset, self.reserve.as_deref())
    }

    /// Makes the file longer if it has no room for an end frame at `end`.
    fn grow_beyond(&mut self, end: u64) -> io::Result<()> {
        if end + END_BYTES > self.size {
            self.write_at(&ZEROS, end)?;
            self.size = end + GROWTH_BYTES as u64;
        }
        Ok(())
    }

    /// Writes a zero where the next frame will begin, and syncs it. A sync without a write may not reach the disk.
    pub(super) fn probe(&self) -> io::Result<()> {
        self.ensure_whole()?;
        // Some file systems need room even to overwrite a byte.
        if self.len() < self.size && !self.is_scarce {
            self.write_at(&[0], self.len())?;
        }
        self.current.sync_data()
    }

    fn sync(&self, began: Instant) -> io::Result<()> {
        self.current.sync_data()?;
        let took = began.elapsed();
        metrics::histogram!(telemetry::LOG_SYNC_SECONDS).record(took);
        self.syncs.record(took);
        Ok(())
    }

    /// On an overdrawn disk, makes a piece of the reserve the next spare file. It has room for a frame of `bytes`.
    fn take_spare(&mut self, bytes: usize) -> bool {
        let (path, bytes) = (self.dir.join(format!("{SPARE_FILE}-taken")), (HEAD_BYTES + bytes) as u64 + END_BYTES);
        let is_taken = self.reserve.as_ref().is_some_and(|reserve| reserve.take_for_log(bytes, &path));
        self.spares.extend(is_taken.then_some(path));
        is_taken
    }

    /// Whether the disk has no room to complete the current segment.
    pub(super) fn cannot_complete(&self, segment_bytes: u64) -> bool {
        self.reserve.as_ref().is_some_and(|reserve| reserve.is_short_of(segment_bytes.saturating_sub(self.offset)))
    }

    /// Whether the disk has room for this many bytes, and gives freed blocks back.
    pub(super) fn has_room_for(&self, bytes: u64) -> bool {
        self.reserve.as_ref().is_none_or(|reserve| !reserve.is_short_of(bytes) && !reserve.is_overdrawn())
    }

    /// Shortens the file of the current segment, if it was a spare file. A start reads it to its end.
    pub(super) fn trim(&mut self) -> io::Result<()> {
        let size = self.offset + GROWTH_BYTES as u64;
        if size < self.size && self.has_room_for(0) {
            self.ensure_whole()?;
            #[cfg(test)]
            self.trace.set_len(&path_of(&self.dir, self.last()), size);
            self.current.set_len(size)?;
            self.size = size;
        }
        Ok(())
    }

    /// Whether compaction may copy `bytes` in order to free the oldest segment. On an overdrawn disk, the copies must fit
    /// into the reserve, and must be worth their room.
    pub(super) fn may_copy(&self, bytes: u64) -> bool {
        self.reserve.as_ref().filter(|reserve| reserve.is_overdrawn()).is_none_or(|reserve| {
            let freed = fs::metadata(path_of(&self.dir, self.oldest)).map_or(0, |file| file.len());
            bytes <= (freed / 2).min(reserve.bytes() / 4)
        })
    }

    /// Calls `write`, which writes this many bytes and syncs nothing. If the disk is full, makes room and calls it again.
    /// Unlike a sync, a write that has failed can be repeated: the kernel has lost nothing.
    fn with_room<T>(&mut self, bytes: usize, mut write: impl FnMut(&mut Self) -> io::Result<T>) -> io::Result<T> {
        for attempt in 0..NO_ROOM_ATTEMPTS {
            match write(self) {
                Err(error) if is_full(&error) => {}
                written => return written,
            }
            if attempt > 0 {
                std::thread::sleep(NO_ROOM_PAUSE);
            }
            self.give_up_spares();
            self.reserve.as_ref().map_or(Ok(()), |reserve| reserve.release(bytes as u64))?;
        }
        write(self).map_err(|error| explain(error, self.reserve.as_deref()))
    }

    /// Removes the spare files.
    pub(super) fn give_up_spares(&mut self) {
        for path in self.spares.drain(..).chain(self.growing.take().map(|(path, _)| path)) {
            #[cfg(test)]
            self.trace.remove(&path);
            discard(&path, self.reserve.as_deref());
        }
        self.spare_failed = true;
    }

    /// Whether the log has more spare files than it has use for.
    pub(super) fn has_surplus(&self) -> bool {
        self.spares.len() + usize::from(self.growing.is_some()) > self.spares_max
    }

    /// Removes one spare file, if there are too many.
    pub(super) fn remove_surplus(&mut self) {
        if self.has_surplus()
            && let Some(path) = self.growing.take().map(|(path, _)| path).or_else(|| self.spares.pop())
        {
            self.had_surplus = true;
            self.remove_spare(&path);
        }
    }

    /// Removes a spare file whose space is not needed at once. Another thread frees its blocks.
    fn remove_spare(&self, path: &Path) {
        #[cfg(test)]
        self.trace.remove(path);
        if self.is_scarce || !freeing::remove_in_steps(path) {
            discard(path, self.reserve.as_deref());
        }
    }

    /// Ends the current segment with an end frame, which gets this `number`, and begins the next one.
    pub(super) fn begin_segment(&mut self, number: u64) -> io::Result<()> {
        let head = SegmentHead { id: self.id, segment: self.last() + 1, first: number + 1 };
        let growing = || self.growing.take().map(|(path, _)| path);
        let spare = self.spares.pop().or_else(growing).unwrap_or_else(|| self.dir.join(SPARE_FILE));
        #[cfg(test)]
        self.trace.write(&spare, 0, &head.encode());
        let next = self.with_room(HEAD_BYTES, |files| {
            let reserve = files.reserve.as_deref();
            write_head(head, &spare, reserve).or_else(|error| {
                let is_taken = is_full(&error) && reserve.is_some_and(|reserve| reserve.take_for_log(0, &spare));
                if is_taken { write_head(head, &spare, reserve) } else { Err(error) }
            })
        })?;
        name_segment(&self.dir, &self.dir_handle, head, (&next, &spare))?;
        #[cfg(test)]
        self.trace.rename(&spare, &path_of(&self.dir, head.segment));
        let mut end = Vec::new();
        frame::begin(&mut end);
        frame::put_end(&mut end);
        // `self.oldest` may rely on records of a frame that did not fit, and is not on the disk yet.
        frame::finish(&mut end, self.id, number, self.oldest_written);
        let began = Instant::now();
        self.with_room(end.len(), |files| files.write_at(&end, files.offset))?;
        self.sync(began)?;
        if let Some(inventory) = &self.inventory {
            let ended = path_of(&self.dir, self.last());
            inventory.check_file(&ended)?;
            inventory.add(&ended, self.offset + end.len() as u64);
            inventory.add_open(path_of(&self.dir, head.segment), &next)?;
        }
        self.segments.insert(self.last(), self.offset + END_BYTES);
        self.size = next.metadata()?.len();
        self.current = next;
        self.offset = HEAD_BYTES as u64;
        self.segments.insert(head.segment, self.offset);
        Ok(())
    }

    /// Whether the log should make a spare file while nobody writes. `segment_bytes` is the size of a full segment.
    pub(super) fn wants_spare(&self, segment_bytes: u64) -> bool {
        let segments = self.segments.len();
        let grows = !self.is_scarce && (segments > 1 || self.offset >= SPARES_FROM_BYTES.min(segment_bytes));
        // A log with few segments gets few spare files, because most logs never become long.
        let wanted = segments.min(SPARES_SEGMENTS_MAX.saturating_sub(segments)).min(self.spares_max);
        grows && !self.spare_failed && !self.had_surplus && self.spares.len() < wanted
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
                discard(&path, self.reserve.as_deref());
                self.spare_failed = true;
            }
        }
        pacing::pause_after(began.elapsed())
    }

    /// Notes that all frames before `next` are on the disk, and that none follows.
    pub(super) fn note_closed(&self, next: u64) -> io::Result<()> {
        closed::note(&self.dir, self.id, next, self.reserve.as_deref())
    }

    /// Turns segments that are not needed into spare files. The last frame on the disk must say that they are not
    /// needed.
    pub(super) fn recycle(&mut self) -> io::Result<()> {
        while let Some(oldest) = self.segments.first_entry().filter(|oldest| *oldest.key() < self.oldest) {
            let path = path_of(&self.dir, *oldest.key());
            // If there are enough spare files, the segment replaces one of them.
            let replaced = if self.spares.len() < SPARES_MAX { None } else { self.spares.pop() };
            let spare = self.dir.join(format!("{SPARE_FILE}-{}", oldest.key()));
            #[cfg(test)]
            self.trace.rename(&path, &spare);
            if let Some(inventory) = &self.inventory {
                inventory.remove(&path);
            }
            fs::rename(path, &spare)?;
            self.dir_handle.sync_all()?;
            self.spares.push(spare);
            oldest.remove();
            replaced.into_iter().for_each(|path| self.remove_spare(&path));
            self.spare_failed = false;
            if self.is_scarce {
                self.give_up_spares();
            }
            self.remove_surplus();
        }
        Ok(())
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        // If this fails, they are removed when the log is opened again.
        let _ = remove_spares(&self.dir, self.reserve.as_deref());
    }
}

pub(super) fn refuse_older(dir: &Path) -> io::Result<()> {
    if !dir.join(OLDER_DIR).exists() {
        return Ok(());
    }
    let why = format!(
        "{}: holds the log of an older build ({OLDER_DIR}/, written by fjall), which this one cannot read: \
         dump the rows with the older binary, or start this node with an empty data directory",
        dir.display()
    );
    Err(io::Error::new(io::ErrorKind::Unsupported, why))
}

/// Removes the bytes of a segment from `end` on, and returns the size of its file.
fn clear_after(file: &File, end: u64, reserve: Option<&Reserve>) -> io::Result<u64> {
    let size = file.metadata()?.len();
    // An overdrawn disk would not give the blocks back.
    if reserve.is_some_and(Reserve::is_overdrawn) && write_zeros(file, end..size).is_ok() {
        return Ok(size);
    }
    if size > end {
        file.set_len(end)?;
        file.sync_all()?;
    }
    // Only a log with a reserve ends a segment that cannot grow. If this finds no room, the next frame makes some.
    let has_room = reserve.is_some() && file.write_all_at(&[0; END_BYTES as usize], end).is_ok();
    Ok(if has_room { end + END_BYTES } else { end })
}

fn write_at(file: &File, bytes: &[u8], offset: u64, reserve: Option<&Reserve>) -> io::Result<()> {
    reserve.map_or_else(|| file.write_all_at(bytes, offset), |reserve| reserve.write_at(file, bytes, offset))
}

/// See [`Reserve::discard`]. If this fails, the file is removed when the log is closed or opened.
fn discard(path: &Path, reserve: Option<&Reserve>) {
    match reserve {
        Some(reserve) => reserve.discard(path),
        None => drop(fs::remove_file(path)),
    }
}

/// See [`Reserve::explain`].
pub(super) fn explain(error: io::Error, reserve: Option<&Reserve>) -> io::Error {
    match reserve {
        Some(reserve) => reserve.explain(error),
        None => error,
    }
}

/// As [`lock`], but creates no file.
pub(super) fn lock_if_exists(dir: &Path) -> io::Result<Option<File>> {
    dir.join(LOCK_FILE).try_exists()?.then(|| lock(dir)).transpose()
}

pub(super) fn lock(dir: &Path) -> io::Result<File> {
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
fn remove_spares(dir: &Path, reserve: Option<&Reserve>) -> io::Result<()> {
    for file in fs::read_dir(dir)? {
        let file = file?;
        if file.file_name().as_encoded_bytes().starts_with(SPARE_FILE.as_bytes()) {
            discard(&file.path(), reserve);
            if file.path().exists() {
                fs::remove_file(file.path())?;
            }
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
fn write_head(head: SegmentHead, spare: &Path, reserve: Option<&Reserve>) -> io::Result<File> {
    let file = File::options().create(true).write(true).truncate(false).open(spare)?;
    write_at(&file, &head.encode(), 0, reserve).map(|()| file)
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
        let (mut files, found) = Files::open(dir.path(), None).unwrap();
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
        let (mut files, found) = Files::open(dir.path(), None).unwrap();
        fill(&mut files, found.next);
        let segment_bytes = 3 * GROWTH_BYTES as u64;
        files.grow_spare(segment_bytes);
        files.begin_segment(found.next + 1).unwrap();
        assert_eq!(files.size, GROWTH_BYTES as u64);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3, "a lock and two segments");
    }

    #[test]
    fn a_log_that_has_given_back_a_spare_file_makes_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let (mut files, found) = Files::open(dir.path(), None).unwrap();
        files.begin_segment(found.next).unwrap();
        files.grow_spare(1 << 20);
        assert!(files.wants_spare(1 << 20));
        files.spares_max = 0;
        files.remove_surplus();
        files.spares_max = SPARES_MAX;
        assert!(!files.wants_spare(1 << 20));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3, "a lock and two segments");
    }

    #[test]
    fn after_a_failure_no_spare_file_is_made_until_a_segment_is_freed() {
        let dir = tempfile::tempdir().unwrap();
        let (mut files, found) = Files::open(dir.path(), None).unwrap();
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
