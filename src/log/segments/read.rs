//! Reads a log from its directory, and decides whether its end is torn or damaged.
//!
//! It keeps where the entries are, and none of their bytes. So its memory does not depend on how large they are.
//!
//! Records are applied in the order of the log, and later ones replace earlier ones. This gives the right result even
//! if old segments have been removed:
//!
//! * Before a segment is removed, everything in it that is still needed is written again, by the same thread that
//!   writes all records (see `writer/compaction`).
//! * A record that removes an entry, such as a truncation, comes after the entry in the log, and segments are removed
//!   oldest first. So as long as the entry is in the log, the truncation is too.
//!
//! # Torn or damaged
//!
//! Frame `n + 1` is written only after frame `n` is on the disk. Suppose that frame `n` cannot be read.
//!
//! * If a later frame exists anywhere, or a segment that is only begun after frame `n`, then frame `n` was on the disk.
//!   It may have been acknowledged, and it has been damaged since. Opening the log fails.
//! * Otherwise the log ends before frame `n`. Most likely the node stopped while it wrote the frame, which was never
//!   acknowledged. It can also be the very last frame of the log, synced and then damaged: these two cases cannot be
//!   told apart. A log that was closed properly ends with an empty frame, which proves that all frames before it were
//!   on the disk.

use super::{
    catalog::Catalog,
    frame::{Change, HEAD_BYTES, Item, SegmentHead, items},
    index::{Location, Run, SmallValue},
    progress::ScanProgress,
    scan::{Scan, corrupt, count_left_over, in_file, path_of},
};
use crate::{ReplicaKey, is_damage};
use bytes::Bytes;
use meridian_base::plant::{Bug, planted};
use std::{collections::BTreeMap, fs, io, path::Path};

/// A log as it is found on the disk.
#[derive(Default)]
pub(super) struct LogOnDisk {
    pub(super) id: u64,
    pub(super) catalog: Catalog,
    pub(super) meta: BTreeMap<String, SmallValue>,
    /// Segments, with the offset at which the frames of each end. The log ends in the last of them.
    pub(super) segments: BTreeMap<u64, u64>,
    /// Segments after the end of the log. No frame was written to them yet, and they are removed.
    pub(super) surplus: Vec<u64>,
    /// Segments that the log had removed, and that a copy has brought back. They are removed again.
    pub(super) left_over: Vec<u64>,
    /// Offset of the next frame in the last segment.
    pub(super) end: u64,
    /// Number of the next frame.
    pub(super) next: u64,
    /// The oldest segment that is needed.
    pub(super) oldest: u64,
}

/// Reads all `segments`. Changes no file.
///
/// # Errors
/// When they cannot be read, or bytes that were synced have changed. The error names the place.
pub(super) fn load(dir: &Path, segments: &[u64], progress: &ScanProgress) -> io::Result<LogOnDisk> {
    let mut found = LogOnDisk::default();
    found.read(dir, segments, progress)?;
    progress.finish();
    Ok(found)
}

impl LogOnDisk {
    /// Applies all frames of `segments`. After an error, those before the damage are applied.
    pub(super) fn read(&mut self, dir: &Path, segments: &[u64], progress: &ScanProgress) -> io::Result<()> {
        let error = match self.read_exactly(dir, segments, progress) {
            Err(error) if is_damage(&error) => error,
            result => return result,
        };

        let Ok(count @ 1..) = count_left_over(dir, segments) else { return Err(error) };
        *self = Self { left_over: segments[..count].to_vec(), ..Self::default() };
        self.read_exactly(dir, &segments[count..], progress)
    }

    fn read_exactly(&mut self, dir: &Path, segments: &[u64], progress: &ScanProgress) -> io::Result<()> {
        if let Some(gap) = segments.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
            return Err(corrupt(dir, format!("{} is missing", path_of(dir, gap[0] + 1).display())));
        }

        for path in segments.iter().map(|segment| path_of(dir, *segment)) {
            progress.add_due(fs::metadata(&path).map_err(|error| in_file(&path, &error))?.len());
        }
        for (i, segment) in segments.iter().enumerate() {
            let mut scan = Scan::open(dir, *segment)?;
            let head = scan.head()?.map_err(|why| corrupt(dir, format!("{}: {why}", scan.path.display())))?;
            if i == 0 {
                self.id = head.id;
                self.next = head.first;
            }
            if head != (SegmentHead { id: self.id, segment: *segment, first: self.next }) {
                let why = format!(
                    "{} does not continue the log: its first frame should be frame {}",
                    scan.path.display(),
                    self.next
                );
                return Err(corrupt(dir, why));
            }
            let continues = self.take_segment(dir, *segment, &mut scan, progress)?;
            self.segments.insert(*segment, self.end);
            if !continues {
                self.check_end(dir, scan, &segments[i + 1..])?;
                return self.check_whole(dir);
            }
            progress.add_done(scan.len - self.end + HEAD_BYTES as u64);
        }
        let why = match segments.last() {
            Some(last) => format!("{} is missing: the log continues in it", path_of(dir, last + 1).display()),
            None => "its segments are missing".into(),
        };
        Err(corrupt(dir, why))
    }

    /// The segments that may hold frames of a failed sync, with their ends. Only frames of the last sync can be affected, since
    /// the next frame is written only after a sync has succeeded. They are in the last segment, or in the one before if the last
    /// has no frame yet.
    pub(super) fn maybe_unsynced(&self) -> impl Iterator<Item = (u64, u64)> {
        let count = if self.end == HEAD_BYTES as u64 { 2 } else { 1 };
        self.segments.iter().rev().take(count).rev().map(|(segment, end)| (*segment, *end))
    }

    /// Applies the frames of a segment. Returns whether the log continues in the next one.
    fn take_segment(&mut self, dir: &Path, segment: u64, scan: &mut Scan, progress: &ScanProgress) -> io::Result<bool> {
        self.end = HEAD_BYTES as u64;
        while let Some((head, frame)) = scan.frame(self.id, self.next, self.end)? {
            let at = Location { segment, offset: self.end };
            self.next += 1;
            self.oldest = head.oldest;
            self.end += frame.len() as u64;
            self.catalog.written = Location { segment, offset: self.end };
            progress.add_done(frame.len() as u64);
            let is_last = self
                .take_frame(at, &frame[HEAD_BYTES..])
                .map_err(|why| corrupt(dir, format!("{} at offset {}: {why}", scan.path.display(), at.offset)))?;
            if is_last {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Applies the payload of the frame at `at`. Returns whether it ends its segment, or what is wrong with it.
    fn take_frame(&mut self, at: Location, payload: &[u8]) -> Result<bool, String> {
        for (item, place) in items(payload).ok_or("an unknown record")? {
            match item {
                Item::Record(key, change) => {
                    let at = Location { offset: at.offset + (HEAD_BYTES + place.start) as u64, ..at };
                    self.apply(key, change, at, &payload[place])?;
                }
                Item::Meta { name, value } => {
                    let value = Bytes::copy_from_slice(value);
                    self.meta.insert(name.to_owned(), SmallValue { segment: at.segment, value });
                }
                Item::End => return Ok(true),
            }
        }
        Ok(false)
    }

    /// Applies the decoded `record`, which is at `at`.
    fn apply(&mut self, key: ReplicaKey, change: Change<'_>, at: Location, record: &[u8]) -> Result<(), String> {
        if self.catalog.tombstones.contains(key) && change != Change::Tombstone {
            return Err(format!("{} {} was destroyed, yet a later record changes it", key.0, key.1));
        }
        let replica = self.catalog.replicas.entry(key).or_default();
        let small = |value: &[u8]| SmallValue { segment: at.segment, value: Bytes::copy_from_slice(value) };
        match change {
            Change::Append { first, entries } => replica.put(&Run::of(first..first + entries.len() as u64, at, record)),
            Change::Vote(vote) => replica.values.vote = Some(small(vote)),
            Change::Truncate { from } => replica.remove(from..u64::MAX),
            Change::Purge { upto, marker } => {
                replica.remove(0..upto.saturating_add(1));
                replica.values.purged = Some((upto, small(marker)));
            }
            Change::Committed(hint) => replica.values.committed = Some(small(hint)),
            Change::Tombstone => self.catalog.destroy(key, at.segment),
        }
        Ok(())
    }

    /// Called when no frame can be read at `self.end`. Fails if the log continues after that place, which means that a
    /// frame was damaged. `after` are the segments that follow.
    fn check_end(&mut self, dir: &Path, mut scan: Scan, after: &[u64]) -> io::Result<()> {
        let mut later = scan.later_frame(self.id, self.next, self.end)?.map(|frame| (frame, scan.path.clone()));
        for segment in after {
            if later.is_some() {
                break;
            }
            let found = Scan::open(dir, *segment)?.later_frame(self.id, self.next, 0)?;
            // The first segment after this one may be empty. A second one is begun only after frames were written to
            // the first, so frame `next` was on the disk.
            let found = found.or_else(|| (*segment != after[0]).then_some(self.next + 1));
            later = found.map(|frame| (frame, path_of(dir, *segment)));
        }
        self.surplus = after.to_vec();
        match later {
            Some((frame, holds)) if !planted(Bug::DamageTakenForTornTail) => Err(corrupt(
                dir,
                format!(
                    "{} at offset {}: frame {} cannot be read, yet there is frame {frame} in {}: bytes have changed on \
                     the disk",
                    scan.path.display(),
                    self.end,
                    self.next,
                    holds.display(),
                ),
            )),
            _ => Ok(()),
        }
    }

    /// Fails if a segment or an entry is missing.
    fn check_whole(&mut self, dir: &Path) -> io::Result<()> {
        if let Some((first, _)) = self.segments.first_key_value().filter(|(first, _)| **first > self.oldest.max(1)) {
            return Err(corrupt(dir, format!("{} is missing", path_of(dir, first - 1).display())));
        }
        for ((group, replica), found) in &mut self.catalog.replicas {
            found.end_scan().map_err(|why| corrupt(dir, format!("{group} {replica}: {why}")))?;
        }
        Ok(())
    }
}
