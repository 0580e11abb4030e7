//! Removes old segments, and copies what is still needed of them to the end of the log.
//!
//! The oldest segment can be removed when nothing in it is needed. Most entries are purged soon, but a group that is
//! rarely written to may need its old entries for years. So when the log has more than [`segments_max`] segments, the
//! live entries of the oldest one are written again, as ordinary records. They are added to the frames that are written
//! anyway, some to each. The writer does not keep entries in memory, so it reads them from the disk.
//!
//! Votes, markers and other small values are written again as soon as they are the only reason to keep the oldest
//! segment.
//!
//! This begins when a segment is full, and after each purge and tombstone. After these, it also goes on when nobody writes.
//! While room on the disk is scarce, it keeps one segment fewer. If the disk has no room to complete the current segment, a
//! purge also ends that segment, so that it can be removed.
//!
//! Writes wait for this work, so each sync does a bounded part of it: see [`Budget`] and [`SEGMENTS_FREED_MAX`]. A plan looks
//! only at the first run of each stretch of the index.
//!
//! Invariants:
//! * a value or entry is copied only while it is live, so the copy is the newest one when the log is read;
//! * the frame that declares a segment unneeded holds the last copy, or comes after it.

use super::{
    super::{
        frame,
        index::{Location, Run, SmallValue},
    },
    ReplicaKey, Writer,
    entries::SegmentFile,
};
use std::{collections::BTreeSet, io};

/// The oldest segment of a log is copied when the log has more segments than twice its live entries would fill, plus
/// this number.
pub const SEGMENTS_KEPT: u64 = 2;

/// How many bytes may be copied with each frame. If the frame's own records have more bytes, as many bytes may be
/// copied as they have, so that copying keeps up with writing.
const COPY_BYTES: usize = 1 << 20;

/// Old frames also have records that are no longer live. A sync reads at most this many times the bytes that it may copy.
const READ_PER_COPIED: usize = 4;

/// How many runs may be copied with a small frame, and with the largest. Each run can cost the read of a frame.
pub(super) const COPY_RUNS: (usize, usize) = (256, 1_024);

/// Within [`COPY_RUNS`], a run may be copied for each this many bytes of the frame's own records.
const OWN_BYTES_PER_RUN: usize = 512;

/// Copying this many entries costs as much as one more run.
const ENTRIES_PER_RUN: u64 = 8;

/// Most segments that one sync frees, unless room is scarce. Each costs a rename, a sync and perhaps the removal of a file.
pub(super) const SEGMENTS_FREED_MAX: u64 = 2;

/// A shorter segment is not ended early.
const EARLY_END_BYTES_MIN: u64 = 1 << 20;

/// Most segments of a log with this many `live_bytes`. If it has more, its oldest one is copied.
const fn segments_max(live_bytes: u64, segment_bytes: u64) -> u64 {
    SEGMENTS_KEPT + (2 * live_bytes).div_ceil(segment_bytes)
}

/// The state of the compaction.
#[derive(Default)]
pub(super) struct Compaction {
    /// Whether to check if a segment can be removed or has to be copied.
    requested: bool,
    copying: Option<Copying>,
    /// The segments before this one are compacted also if nobody writes. Copies lie in later ones, so this ends.
    idle_below: u64,
    /// Whether to check after the next frame if the current segment should end early.
    may_end_early: bool,
}

/// The segment whose live entries are being copied.
struct Copying {
    file: SegmentFile,
    /// Number of the first frame after the segment.
    limit: u64,
    /// The next run to copy of each stretch, oldest frame first: its frame, its replica and its first index. A purge or a
    /// truncation may have changed the run since.
    next: BTreeSet<(Location, ReplicaKey, u64)>,
}

impl Copying {
    /// Notes the first run of a stretch, if it lies in the segment.
    fn add(&mut self, key: ReplicaKey, run: Option<Run>) {
        if let Some(run) = run.filter(|run| run.location.frame < self.limit) {
            self.next.insert((run.location, key, run.indexes.start));
        }
    }
}

/// What the compaction may still do in this sync. An old frame is always copied as a whole.
struct Budget {
    runs: usize,
    read_bytes: usize,
    /// The size of the new frame at which copying ends.
    frame_bytes: usize,
}

impl Budget {
    /// The budget of a frame whose own records have this many bytes.
    fn beside(own_bytes: usize) -> Self {
        let copy_bytes = COPY_BYTES.max(own_bytes);
        Self {
            runs: (own_bytes / OWN_BYTES_PER_RUN).clamp(COPY_RUNS.0, COPY_RUNS.1),
            read_bytes: READ_PER_COPIED * copy_bytes,
            frame_bytes: own_bytes + copy_bytes,
        }
    }
}

impl Compaction {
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

    /// Ends the current segment after a purge, if most of it is no longer needed and the disk is almost full. Otherwise
    /// the reserve could be used up before the segment is complete.
    pub(super) fn end_segment_early(&mut self) -> io::Result<()> {
        let len = self.files.len();
        if !std::mem::take(&mut self.compaction.may_end_early) || len < EARLY_END_BYTES_MIN {
            return Ok(());
        }
        let live_bytes: u64 = self.replicas.values().map(|replica| replica.live_bytes(u64::MAX)).sum();
        if live_bytes <= len / 2 && self.files.cannot_complete(self.segment_bytes) {
            self.begin_segment()?;
            self.compaction.idle_below = self.files.last();
        }
        Ok(())
    }

    /// Whether frames should be written for the compaction alone.
    pub(super) const fn is_shrinking(&self) -> bool {
        let Compaction { requested, copying, idle_below, .. } = &self.compaction;
        (*requested || copying.is_some()) && self.files.oldest < *idle_below
    }

    /// Adds copies to the frame that is about to be written, and updates which segments are needed once it is on the
    /// disk.
    pub(super) fn compact(&mut self) -> io::Result<()> {
        if self.compaction.requested && self.compaction.copying.is_none() {
            self.compaction.requested = false;
            self.plan()?;
        }
        let Some(mut copying) = self.compaction.copying.take() else { return Ok(()) };
        let mut budget = Budget::beside(self.frame.len());
        while budget.runs > 0 && budget.read_bytes > 0 && self.frame.len() < budget.frame_bytes {
            let Some((location, ..)) = copying.next.first().copied() else { break };
            self.copy_frame(&mut copying, location, &mut budget)?;
        }
        match copying.next.is_empty() {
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
        let (oldest, last) = (self.files.oldest, self.files.last());
        if oldest == last {
            return Ok(());
        }
        let limit = self.first_frame_after(oldest);
        let mut next = BTreeSet::new();
        let mut live_bytes = 0;
        for (key, replica) in &self.replicas {
            live_bytes += replica.live_bytes(u64::MAX);
            let runs = replica.oldest_runs().filter(|run| run.location.frame < limit);
            next.extend(runs.map(|run| (run.location, *key, run.indexes.start)));
        }
        let over = last - oldest + 1 > segments_max(live_bytes, self.segment_bytes) - u64::from(self.files.is_scarce);
        let to_copy = || self.replicas.values().map(|replica| replica.live_bytes(limit)).sum();
        if next.is_empty() || (over && self.files.may_copy(to_copy())) {
            self.copy_small_values(limit);
            let file = SegmentFile::open(&self.files.dir, self.files.id, oldest)?;
            self.compaction.copying = Some(Copying { file, limit, next });
        }
        Ok(())
    }

    /// Declares old segments unneeded if nothing in them is live. Returns false if one has to wait for a later sync.
    fn free_segments(&mut self) -> bool {
        let (first, last) = (self.files.oldest, self.files.last());
        if first == last {
            return true;
        }
        let needed = self.oldest_frame_needed();
        while self.files.oldest < last && self.first_frame_after(self.files.oldest) <= needed {
            let has_freed_enough = !self.files.is_scarce && self.files.oldest - first == SEGMENTS_FREED_MAX;
            if has_freed_enough || self.reader.needs(self.files.oldest) {
                return false;
            }
            self.files.oldest += 1;
        }
        true
    }

    pub(super) fn first_frame_after(&self, segment: u64) -> u64 {
        self.files.segments.get(&(segment + 1)).copied().unwrap_or(self.number)
    }

    fn oldest_frame_needed(&self) -> u64 {
        let of_replicas = self.replicas.values().flat_map(|replica| {
            replica.oldest_runs().map(|run| run.location.frame).chain(replica.values.oldest_frame())
        });
        let of_meta = self.meta.lock().values().map(|value| value.frame).min();
        of_replicas.chain(of_meta).min().unwrap_or(self.number)
    }

    /// Writes the values again, other than entries, that are in frames before `limit`.
    fn copy_small_values(&mut self, limit: u64) {
        let (frame, number) = (&mut self.frame, self.number);
        let old = |value: &SmallValue| value.frame < limit;
        for (key, replica) in &mut self.replicas {
            if let Some(vote) = replica.values.vote.as_mut().filter(|vote| old(vote)) {
                frame::put_vote(frame, *key, &vote.value);
                vote.frame = number;
            }
            if let Some(hint) = replica.values.committed.as_mut().filter(|hint| old(hint)) {
                frame::put_committed(frame, *key, &hint.value);
                hint.frame = number;
            }
            if let Some((upto, marker)) = replica.values.purged.as_mut().filter(|(_, marker)| old(marker)) {
                frame::put_purge(frame, *key, *upto, &marker.value);
                marker.frame = number;
            }
            if let Some(tombstone) = replica.values.tombstone.as_mut().filter(|tombstone| **tombstone < limit) {
                frame::put_tombstone(frame, *key);
                *tombstone = number;
            }
        }
        for (name, value) in self.meta.lock().iter_mut().filter(|(_, value)| old(value)) {
            frame::put_meta(frame, name, &value.value);
            value.frame = number;
        }
    }

    /// Writes the entries of the old frame at `location` again that are still live.
    fn copy_frame(&mut self, from: &mut Copying, location: Location, budget: &mut Budget) -> io::Result<()> {
        let mut live = Vec::new();
        while let Some((_, key, index)) = from.next.first().copied().filter(|(at, ..)| *at == location) {
            from.next.pop_first();
            budget.runs = budget.runs.saturating_sub(1);
            match self.replicas.get(&key).and_then(|replica| replica.oldest_run_at(index)) {
                Some(run) if run.location == location => live.push((key, run)),
                other => from.add(key, other),
            }
        }
        // After a purge, two indexes can lead to the same run.
        live.dedup();
        if live.is_empty() {
            return Ok(());
        }
        let old = from.file.read(location)?;
        budget.read_bytes = budget.read_bytes.saturating_sub(old.len());
        let appends = old.appends()?;
        let to = self.files.next_location(self.number);
        for (key, run) in &live {
            let entries = appends.entries(*key, run.indexes.clone())?;
            frame::put_append(&mut self.frame, *key, run.indexes.start, entries.into_iter().map(|entry| [entry, &[]]));
            self.replicas.get_mut(key).expect("it has a run").move_run(run, to);
            let more_runs = (run.indexes.end - run.indexes.start) / ENTRIES_PER_RUN;
            budget.runs = budget.runs.saturating_sub(more_runs as usize);
        }
        for (key, run) in live {
            from.add(key, self.replicas[&key].oldest_run_at(run.indexes.end));
        }
        Ok(())
    }
}
