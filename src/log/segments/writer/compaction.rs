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
//! This begins when a segment is full. While room on the disk is scarce, it also begins after each purge, keeps one
//! segment fewer, and goes on when nobody writes. If the disk has no room to complete the current segment, a purge also
//! ends that segment, so that it can be removed.
//!
//! Invariants:
//! * a value or entry is copied only while it is live, so the copy is the newest one when the log is read;
//! * the frame that declares a segment unneeded holds the last copy, or comes after it.

use super::{
    super::{
        frame,
        index::{ReplicaIndex, SmallValue},
        read::{corrupt, path_of},
    },
    ReplicaKey, Writer,
    entries::{entries_of, read_frame},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    path::PathBuf,
};

/// The oldest segment of a log is copied when the log has more segments than twice its live entries would fill, plus
/// this number.
pub const SEGMENTS_KEPT: u64 = 2;

/// How many bytes are copied with each frame, at least. If the frame's own records have more bytes, as many bytes are
/// copied as they have, so that copying keeps up with writing.
const COPY_BYTES: usize = 1 << 20;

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
    file: File,
    path: PathBuf,
    /// The frames that are still to be copied, by number. For each: its offset, and the replicas whose live entries it
    /// has.
    frames: BTreeMap<u64, (u64, BTreeSet<ReplicaKey>)>,
}

impl Compaction {
    /// To be called when the log has a new segment.
    pub(super) const fn request(&mut self) {
        self.requested = true;
    }
}

impl Writer {
    /// Begins to give up all files that the log can do without, if room is scarce.
    pub(super) fn shrink_if_scarce(&mut self) {
        if self.files.is_scarce {
            self.files.give_up_spares();
            (self.compaction.requested, self.compaction.idle_below) = (true, self.files.last());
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
        let most = self.frame.len() + COPY_BYTES.max(self.frame.len());
        while self.frame.len() < most {
            let Some((number, (offset, keys))) = copying.frames.pop_first() else { break };
            self.copy_frame(&copying, number, offset, &keys)?;
        }
        match copying.frames.is_empty() {
            true => self.compaction.requested = true,
            false => self.compaction.copying = Some(copying),
        }
        Ok(())
    }

    /// Declares old segments unneeded if nothing in them is live. Begins to copy the oldest of the others if the log is
    /// too long.
    fn plan(&mut self) -> io::Result<()> {
        let needed = self.oldest_frame_needed();
        let last = self.files.last();
        while self.files.oldest < last && self.first_frame_after(self.files.oldest) <= needed {
            self.files.oldest += 1;
        }
        let oldest = self.files.oldest;
        if oldest == last {
            return Ok(());
        }
        let (limit, mut live_bytes) = (self.first_frame_after(oldest), 0);
        let mut frames: BTreeMap<u64, (u64, BTreeSet<ReplicaKey>)> = BTreeMap::new();
        for (key, replica) in &self.replicas {
            live_bytes += replica.live_bytes(u64::MAX);
            for (_, location) in replica.runs().filter(|(_, location)| location.frame < limit) {
                frames.entry(location.frame).or_insert((location.offset, BTreeSet::new())).1.insert(*key);
            }
        }
        let over = last - oldest + 1 > segments_max(live_bytes, self.segment_bytes) - u64::from(self.files.is_scarce);
        let to_copy = || self.replicas.values().map(|replica| replica.live_bytes(limit)).sum();
        if frames.is_empty() || (over && self.files.may_copy(to_copy())) {
            self.copy_small_values(limit);
            let path = path_of(&self.files.dir, oldest);
            self.compaction.copying = Some(Copying { file: File::open(&path)?, path, frames });
        }
        Ok(())
    }

    fn first_frame_after(&self, segment: u64) -> u64 {
        self.files.segments.get(&(segment + 1)).copied().unwrap_or(self.number)
    }

    fn oldest_frame_needed(&self) -> u64 {
        let of_replicas = self.replicas.values().flat_map(|replica| {
            replica.runs().map(|(_, location)| location.frame).chain(replica.values.oldest_frame())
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

    /// Writes the entries of frame `number` again that are still live.
    fn copy_frame(&mut self, from: &Copying, number: u64, offset: u64, keys: &BTreeSet<ReplicaKey>) -> io::Result<()> {
        let live = |replica: &ReplicaIndex| replica.runs().any(|(_, location)| location.frame == number);
        if !keys.iter().any(|key| self.replicas.get(key).is_some_and(live)) {
            return Ok(());
        }
        let damaged = |why| corrupt(&self.files.dir, format!("{} at offset {offset}: {why}", from.path.display()));
        let bytes = read_frame(&from.file, self.files.id, (number, offset))?;
        let entries = bytes.as_deref().and_then(|payload| entries_of(payload, keys));
        let entries = entries.ok_or_else(|| damaged("a frame can no longer be read"))?;
        let to = self.files.next_location(self.number);
        for key in keys {
            let Some(replica) = self.replicas.get_mut(key) else { continue };
            for (indexes, _) in replica.runs().filter(|(_, location)| location.frame == number) {
                let entry = |index| entries.get(&(*key, index)).map(|entry| [*entry, &[]]);
                let found: Vec<[&[u8]; 2]> = indexes.clone().filter_map(entry).collect();
                if found.len() as u64 != indexes.end - indexes.start {
                    return Err(damaged("entries are missing"));
                }
                frame::put_append(&mut self.frame, *key, indexes.start, found.into_iter());
            }
            replica.move_runs(number, to);
        }
        Ok(())
    }
}
