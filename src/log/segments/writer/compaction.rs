//! Removes old segments, and copies what is still needed of them to the end of the log.
//!
//! The oldest segment can be removed when nothing in it is needed. Most entries are purged soon, but a group that is
//! rarely written to may need its old entries for years. So when the log is too long, the live entries of the oldest segment
//! are written again, as ordinary records. They are added to the frames that are written anyway, some to each. The writer does
//! not keep entries in memory, so it reads them from the disk.
//!
//! Votes, markers and other small values are written again as soon as they are the only reason to keep the oldest
//! segment.
//!
//! This begins when a segment is full, and after each purge and tombstone. After these, it also goes on when nobody writes.
//!
//! | the log | is too long with more than | the current segment ends early |
//! |---|---|---|
//! | is busy | [`segments_max`] | never |
//! | has little room on its disk | one segment fewer | after a purge, if the disk has no room to complete it |
//! | [rests](super::rest) | [`resting_bytes_max`] | if much of it is dead |
//!
//! So copying all live entries once frees at least as many bytes, or half as many at rest.
//!
//! A damaged segment is repaired in the same way: it is copied and removed, after all older ones. Each record is verified before
//! it is copied. A damaged one holds its segment until its replica has purged it, or has written it again.
//!
//! Writes wait for this work, so each sync does a bounded part of it: see [`Budget`] and [`SEGMENTS_FREED_MAX`]. A plan looks
//! only at the first run of each stretch of the index.
//!
//! Invariants:
//! * a value or entry is copied only while it is live, so the copy is the newest one when the log is read;
//! * the frame that declares a segment unneeded holds the last copy, or comes after it.

use super::{
    super::{
        entries::SegmentFile,
        frame::{self, HEAD_BYTES},
        index::{Run, SmallValue},
    },
    ReplicaKey, Writer,
};
use std::io;

/// The oldest segment of a log is copied when the log has more segments than twice its live entries would fill, plus
/// this number.
pub const SEGMENTS_KEPT: u64 = 2;

/// How many bytes may be copied with each frame. If the frame's own records have more bytes, as many bytes may be
/// copied as they have, so that copying keeps up with writing.
const COPY_BYTES: usize = 1 << 20;

/// Old records also have entries that are no longer live. A sync reads at most this many times the bytes that it may copy.
const READ_PER_COPIED: usize = 4;

/// How many runs may be copied with a small frame, and with the largest or with one that nobody waits for. Each run can cost a
/// read.
pub(super) const COPY_RUNS: (usize, usize) = (256, 1_024);

/// Within [`COPY_RUNS`], a run may be copied for each this many bytes of the frame's own records.
const OWN_BYTES_PER_RUN: usize = 512;

/// Copying this many entries costs as much as one more run.
const ENTRIES_PER_RUN: u64 = 8;

/// Successive runs are joined into records of up to this many bytes. A read of one entry reads its whole record.
const JOINED_BYTES_MAX: u64 = 128 << 10;

/// Most segments that one sync frees, unless room is scarce. Each costs a rename, a sync and perhaps the removal of a file.
pub(super) const SEGMENTS_FREED_MAX: u64 = 2;

/// While room is scarce, a shorter segment is not ended early.
const EARLY_END_BYTES_MIN: u64 = 1 << 20;

/// Whatever is live, a resting log may keep this part of a segment of dead bytes: 4 MiB.
const SLACK_PART: u64 = 8;

/// Most segments of a log with this many `live_bytes`. If it has more, its oldest one is copied.
const fn segments_max(live_bytes: u64, segment_bytes: u64) -> u64 {
    SEGMENTS_KEPT + (2 * live_bytes).div_ceil(segment_bytes)
}

/// Most bytes of a resting log with this many `live_bytes`.
pub(super) const fn resting_bytes_max(live_bytes: u64, segment_bytes: u64) -> u64 {
    live_bytes + live_bytes / 2 + segment_bytes / SLACK_PART
}

/// The state of the compaction.
#[derive(Default)]
pub(super) struct Compaction {
    /// Whether to check if a segment can be removed or has to be copied.
    requested: bool,
    copying: Option<Copying>,
    /// The segments before this one are compacted also if nobody writes. Copies lie in later ones, so this ends.
    idle_below: u64,
    /// The segments before this one must go, because the last of them is damaged.
    repair_below: u64,
    /// Whether to check after the next frame if the current segment should end early.
    may_end_early: bool,
}

/// The segment whose live entries are being copied.
struct Copying {
    file: SegmentFile,
    /// The replicas that may still have entries in it.
    replicas: Vec<ReplicaKey>,
}

/// What the compaction may still do in this sync. The live entries of an old record are always copied together.
struct Budget {
    runs: usize,
    read_bytes: usize,
    copy_bytes: usize,
}

impl Budget {
    /// The budget of a frame that has this many bytes without copies.
    fn beside(own_bytes: usize) -> Self {
        let copy_bytes = COPY_BYTES.max(own_bytes);
        let runs = if own_bytes == HEAD_BYTES { COPY_RUNS.1 } else { own_bytes / OWN_BYTES_PER_RUN };
        Self { runs: runs.clamp(COPY_RUNS.0, COPY_RUNS.1), read_bytes: READ_PER_COPIED * copy_bytes, copy_bytes }
    }

    const fn is_left(&self) -> bool {
        self.runs > 0 && self.read_bytes > 0 && self.copy_bytes > 0
    }

    /// Takes the first of `runs` that make one record, and pays for them.
    fn take(&mut self, runs: impl Iterator<Item = Run>) -> Vec<Run> {
        let mut taken = Vec::new();
        let mut bytes = 0;
        for run in runs {
            bytes += run.bytes;
            if !taken.is_empty() && (bytes > JOINED_BYTES_MAX || !self.is_left()) {
                break;
            }
            self.runs = self.runs.saturating_sub((run.count() / ENTRIES_PER_RUN) as usize);
            self.runs = self.runs.saturating_sub(1);
            self.read_bytes = self.read_bytes.saturating_sub(run.record.len as usize);
            self.copy_bytes = self.copy_bytes.saturating_sub(run.bytes as usize);
            taken.push(run);
        }
        taken
    }
}

impl Compaction {
    pub(super) const fn must_replace(&self, segment: u64) -> bool {
        segment < self.repair_below
    }

    /// To be called when the log has a new segment.
    pub(super) const fn request(&mut self) {
        self.requested = true;
    }
}

impl Writer {
    /// Begins to give up the segments that the log can do without, and the spare files if room is scarce.
    pub(super) fn shrink(&mut self) {
        self.compaction.requested = true;
        self.compaction.idle_below = self.files.last();
        if self.files.is_scarce {
            self.files.give_up_spares();
            self.compaction.may_end_early = true;
        }
    }

    /// Begins to replace the damaged segments. Returns whether there are any.
    pub(super) fn begin_repair(&mut self) -> bool {
        let Some((segment, _)) = self.catalog.lock().damage else { return false };
        self.compaction.repair_below = segment + 1;
        self.compaction.request();
        true
    }

    /// Recycles the segments that are not needed. The file of a damaged one is not used again, because its blocks may be bad.
    pub(super) fn recycle(&mut self) -> io::Result<()> {
        self.files.recycle()?;
        let gone = self.catalog.lock().damage.take_if(|(segment, _)| *segment < self.files.oldest);
        if gone.is_some() {
            self.files.give_up_spares();
        }
        Ok(())
    }

    /// Begins to bring the files down to what a resting log may have. To be called between two frames.
    pub(super) fn begin_rest(&mut self) -> io::Result<()> {
        self.recycle()?;
        self.files.trim()?;
        if self.is_too_long_at_rest() {
            let last = self.files.last();
            let live_bytes = {
                let catalog = self.catalog.lock();
                catalog.live_bytes(u64::MAX) - catalog.live_bytes(last)
            };
            // Before anything is copied into it, which would then be copied again.
            if self.files.len() > resting_bytes_max(live_bytes, self.segment_bytes) {
                self.begin_segment()?;
                self.files.trim()?;
            }
            self.shrink();
        }
        self.note_written();
        Ok(())
    }

    /// Copies take room before they free it, so this is never true on a disk that has little.
    fn is_too_long_at_rest(&self) -> bool {
        self.activity.is_resting()
            && self.files.bytes_from(self.files.oldest)
                > resting_bytes_max(self.live_bytes(u64::MAX), self.segment_bytes)
            && self.files.has_room_for(2 * self.segment_bytes)
    }

    fn live_bytes(&self, limit: u64) -> u64 {
        self.catalog.lock().live_bytes(limit)
    }

    /// Ends the current segment after a purge, if most of it is no longer needed and the disk is almost full. Otherwise
    /// the reserve could be used up before the segment is complete.
    pub(super) fn end_segment_early(&mut self) -> io::Result<()> {
        let len = self.files.len();
        if !std::mem::take(&mut self.compaction.may_end_early) || len < EARLY_END_BYTES_MIN {
            return Ok(());
        }
        if self.live_bytes(u64::MAX) <= len / 2 && self.files.cannot_complete(self.segment_bytes) {
            self.begin_segment()?;
            self.compaction.idle_below = self.files.last();
        }
        Ok(())
    }

    /// Whether frames should be written for the compaction alone.
    pub(super) const fn is_shrinking(&self) -> bool {
        let Compaction { requested, copying, idle_below, .. } = &self.compaction;
        (*requested || copying.is_some())
            && (self.files.oldest < *idle_below || self.compaction.must_replace(self.files.oldest))
    }

    /// Adds copies to the frame that is about to be written, and updates which segments are needed once it is on the
    /// disk.
    pub(super) fn compact(&mut self) -> io::Result<()> {
        let mut budget = Budget::beside(self.frame.len());
        if self.compaction.requested && self.compaction.copying.is_none() {
            self.compaction.requested = false;
            self.plan()?;
        }
        let Some(mut copying) = self.compaction.copying.take() else { return Ok(()) };
        while let Some(key) = copying.replicas.last().copied().filter(|_| budget.is_left()) {
            if !self.copy_runs(&copying.file, key, &mut budget)? {
                copying.replicas.pop();
            }
        }
        match copying.replicas.is_empty() {
            true => self.compaction.requested = true,
            false => self.compaction.copying = Some(copying),
        }
        Ok(())
    }

    /// Declares old segments unneeded if nothing in them is live. Begins to copy the oldest of the others if the log is
    /// too long.
    fn plan(&mut self) -> io::Result<()> {
        if !self.free_segments() {
            self.compaction.requested = true;
            return Ok(());
        }
        let oldest = self.files.oldest;
        if oldest == self.files.last() {
            return Ok(());
        }
        let limit = oldest + 1;
        let replicas: Vec<_> = self.catalog.lock().holders(limit).map(|one| (one.group, one.replica)).collect();
        if replicas.iter().any(|key| self.catalog.lock().is_unreadable(*key)) {
            return Ok(());
        }
        let is_due = self.compaction.must_replace(oldest) || self.is_too_long();
        if replicas.is_empty() || (is_due && self.files.may_copy(self.live_bytes(limit))) {
            self.copy_small_values(limit);
            let file = SegmentFile::open(&self.files.dir, oldest)?;
            if !replicas.is_empty() {
                file.prefetch();
            }
            self.compaction.copying = Some(Copying { file, replicas });
        }
        Ok(())
    }

    fn is_too_long(&self) -> bool {
        let segments = self.files.last() - self.files.oldest + 1;
        segments > segments_max(self.live_bytes(u64::MAX), self.segment_bytes) - u64::from(self.files.is_scarce)
            || (self.files.oldest < self.compaction.idle_below && self.is_too_long_at_rest())
    }

    /// Declares old segments unneeded if nothing in them is live. Returns false if one has to wait for a later sync.
    fn free_segments(&mut self) -> bool {
        let first = self.files.oldest;
        let last = self.files.last();
        if first == last {
            return true;
        }
        let of_meta = self.meta.lock().values().map(|value| value.segment).min();
        let mut catalog = self.catalog.lock();
        let needed = catalog.oldest_segment_needed().into_iter().chain(of_meta).fold(last, u64::min);
        let limit = if self.files.is_scarce { last } else { first + SEGMENTS_FREED_MAX };
        let oldest = needed.min(limit).min(catalog.oldest_segment_read().unwrap_or(last));
        if oldest > first {
            self.files.oldest = oldest;
            catalog.tombstones.forget(|segment| *segment < oldest);
        }
        oldest >= needed
    }

    /// Writes the values again, other than entries, that are in segments before `limit`.
    fn copy_small_values(&mut self, limit: u64) {
        let frame = &mut self.frame;
        let current = self.files.last();
        let old = |value: &SmallValue| value.segment < limit;
        let mut catalog = self.catalog.lock();
        for (key, replica) in &mut catalog.replicas {
            if let Some(vote) = replica.values.vote.as_mut().filter(|vote| old(vote)) {
                frame::put_vote(frame, *key, &vote.value);
                vote.segment = current;
            }
            if let Some(hint) = replica.values.committed.as_mut().filter(|hint| old(hint)) {
                frame::put_committed(frame, *key, &hint.value);
                hint.segment = current;
            }
            if let Some((upto, marker)) = replica.values.purged.as_mut().filter(|(_, marker)| old(marker)) {
                frame::put_purge(frame, *key, *upto, &marker.value);
                marker.segment = current;
            }
        }
        let kept = catalog.tombstones.kept().filter(|(_, segment)| **segment < limit);
        for key in kept.map(|(key, _)| key).collect::<Vec<_>>() {
            frame::put_tombstone(frame, key);
            catalog.tombstones.insert(key, current);
        }
        for (name, value) in self.meta.lock().iter_mut().filter(|(_, value)| old(value)) {
            frame::put_meta(frame, name, &value.value);
            value.segment = current;
        }
    }

    /// Writes some successive runs of a replica again, as one record. Returns false if no more can be copied from the segment.
    fn copy_runs(&mut self, from: &SegmentFile, key: ReplicaKey, budget: &mut Budget) -> io::Result<bool> {
        let runs = match self.catalog.lock().replicas.get(&key) {
            Some(replica) => budget.take(replica.successive_runs_in(from.segment)),
            None => Vec::new(),
        };
        let Some(first) = runs.first().map(|run| run.indexes.start) else { return Ok(false) };
        let entries = match from.entries(key, &runs) {
            Err(error) if self.catalog.lock().bears(key, &runs, &error) => return Ok(false),
            entries => entries?,
        };
        self.put_append(key, first, entries.iter().map(|entry| [&**entry, &[]]));
        Ok(true)
    }
}
