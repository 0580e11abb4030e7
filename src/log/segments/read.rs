//! Reads a log from its directory, and decides whether its end is torn or damaged.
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
    super::{Recovered, ReplicaKey},
    frame::{Change, FrameHead, HEAD_BYTES, Item, SegmentHead, items},
    index::{Location, SmallValue, SmallValues},
    progress::ScanProgress,
};
use bytes::Bytes;
use meridian_base::plant::{Bug, planted};
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

const EXTENSION: &str = "segment";

/// A replica as it is found on the disk.
#[derive(Default)]
pub(super) struct ReplicaOnDisk {
    pub(super) values: SmallValues,
    /// Live entries by their indexes, and where they are.
    pub(super) entries: BTreeMap<u64, (Location, Bytes)>,
}

/// A log as it is found on the disk.
#[derive(Default)]
pub(super) struct LogOnDisk {
    pub(super) id: u64,
    pub(super) replicas: BTreeMap<ReplicaKey, ReplicaOnDisk>,
    pub(super) meta: BTreeMap<String, SmallValue>,
    /// Segments, with the number of the first frame of each. The log ends in the last of them.
    pub(super) segments: BTreeMap<u64, u64>,
    /// Segments after the end of the log. No frame was written to them yet, and they are removed.
    pub(super) surplus: Vec<u64>,
    /// Offset of the next frame in the last segment.
    pub(super) end: u64,
    /// Number of the next frame.
    pub(super) next: u64,
    /// The oldest segment that is needed.
    pub(super) oldest: u64,
    /// Segments whose last frame may be only in the page cache, unless the log was closed properly. See `closed`.
    pub(super) maybe_unsynced: Vec<SegmentBytes>,
}

/// The content of a segment.
pub(super) struct SegmentBytes {
    pub(super) number: u64,
    pub(super) bytes: Vec<u8>,
}

/// What [`LogEngine::recover`](super::super::LogEngine::recover) returns.
pub(super) type AllRecovered = BTreeMap<ReplicaKey, Recovered>;

/// Path of a segment's file.
pub(super) fn path_of(dir: &Path, segment: u64) -> PathBuf {
    dir.join(format!("{segment:016}.{EXTENSION}"))
}

/// The numbers of the segments in a directory, in order.
///
/// # Errors
/// When the directory cannot be read, or a segment between two others is missing.
pub(super) fn segments(dir: &Path) -> io::Result<Vec<u64>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_none_or(|extension| extension != EXTENSION) {
            continue;
        }
        let number = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok());
        found.push(number.ok_or_else(|| corrupt(dir, format!("{} is no segment's name", path.display())))?);
    }
    found.sort_unstable();
    match found.windows(2).find(|pair| pair[0] + 1 != pair[1]) {
        Some(gap) => Err(corrupt(dir, format!("{} is missing", path_of(dir, gap[0] + 1).display()))),
        None => Ok(found),
    }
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

/// The segments that may hold frames of a failed sync. Only frames of the last sync can be affected, since the next
/// frame is written only after a sync has succeeded. They are in the last segment, or in the one before if the last has
/// no frame yet.
fn maybe_unsynced(before: Option<SegmentBytes>, mut last: SegmentBytes, end: u64) -> Vec<SegmentBytes> {
    last.bytes.truncate(usize::try_from(end).unwrap_or(usize::MAX));
    let before = before.filter(|_| last.bytes.len() <= HEAD_BYTES);
    before.into_iter().chain([last]).collect()
}

impl LogOnDisk {
    /// Applies all frames of `segments`. After an error, those before the damage are applied.
    pub(super) fn read(&mut self, dir: &Path, segments: &[u64], progress: &ScanProgress) -> io::Result<()> {
        for segment in segments {
            progress.add_due(fs::metadata(path_of(dir, *segment))?.len());
        }
        let mut before = None;
        for (i, segment) in segments.iter().enumerate() {
            let path = path_of(dir, *segment);
            let bytes = read(&path)?;
            progress.add_done(bytes.len() as u64);
            let head = SegmentHead::decode(&bytes).map_err(|why| corrupt(dir, format!("{}: {why}", path.display())))?;
            if i == 0 {
                (self.id, self.next) = (head.id, head.first);
            }
            if head != (SegmentHead { id: self.id, segment: *segment, first: self.next }) {
                let why = format!(
                    "{} does not continue the log: its first frame should be frame {}",
                    path.display(),
                    self.next
                );
                return Err(corrupt(dir, why));
            }
            self.segments.insert(*segment, head.first);
            if !self.take_segment(dir, &path, &bytes)? {
                self.check_end(dir, (&path, &bytes), &segments[i + 1..])?;
                self.maybe_unsynced = maybe_unsynced(before, SegmentBytes { number: *segment, bytes }, self.end);
                return self.check_whole(dir);
            }
            before = Some(SegmentBytes { number: *segment, bytes });
        }
        let why = match segments.last() {
            Some(last) => format!("{} is missing: the log continues in it", path_of(dir, last + 1).display()),
            None => "its segments are missing".into(),
        };
        Err(corrupt(dir, why))
    }

    /// What the log has of each replica. Leaves out replicas of which it has nothing any more.
    pub(super) fn all_recovered(&self) -> AllRecovered {
        let replicas = self.replicas.iter().map(|(key, replica)| (*key, replica.recovered()));
        replicas.filter(|(_, recovered)| *recovered != Recovered::default()).collect()
    }

    /// Applies the frames of a segment. Returns whether the log continues in the next one.
    fn take_segment(&mut self, dir: &Path, path: &Path, bytes: &[u8]) -> io::Result<bool> {
        let mut offset = HEAD_BYTES;
        loop {
            self.end = offset as u64;
            let rest = &bytes[offset..];
            let head = FrameHead::decode(self.id, rest).filter(|head| head.number == self.next);
            let Some((head, payload)) = head.and_then(|head| Some((head, head.payload(rest)?))) else {
                return Ok(false);
            };
            let location = Location { frame: self.next, offset: self.end };
            let damaged =
                |why: String| corrupt(dir, format!("{} at offset {}: {why}", path.display(), location.offset));
            let items = items(payload).ok_or_else(|| damaged("an unknown record".into()))?;
            (self.next, self.oldest) = (self.next + 1, head.oldest);
            offset += HEAD_BYTES + payload.len();
            for item in items {
                match item {
                    Item::Record(key, change) => {
                        let replica = self.replicas.entry(key).or_default();
                        if replica.values.tombstone.is_some() && change != Change::Tombstone {
                            return Err(damaged(format!(
                                "{} {} was destroyed, yet a later record changes it",
                                key.0, key.1
                            )));
                        }
                        replica.apply(change, location);
                    }
                    Item::Meta { name, value } => {
                        let value = Bytes::copy_from_slice(value);
                        self.meta.insert(name.to_owned(), SmallValue { frame: location.frame, value });
                    }
                    Item::End => return Ok(true),
                }
            }
        }
    }

    /// Called when no frame can be read at `self.end`. Fails if the log continues after that place, which means that a
    /// frame was damaged. `after` are the segments that follow.
    fn check_end(&mut self, dir: &Path, (path, bytes): (&Path, &[u8]), after: &[u64]) -> io::Result<()> {
        let end = usize::try_from(self.end).map_err(io::Error::other)?;
        let mut later = self.later_frame(&bytes[end..]).map(|frame| (frame, path.to_owned()));
        for segment in after {
            let path = path_of(dir, *segment);
            // The first segment after this one may be empty. A second one is begun only after frames were written to
            // the first, so frame `next` was on the disk.
            later = later.or(self.later_frame(&read(&path)?).map(|frame| (frame, path.clone())));
            if *segment != after[0] {
                later.get_or_insert((self.next + 1, path));
            }
        }
        self.surplus = after.to_vec();
        match later {
            Some((frame, holds)) if !planted(Bug::DamageTakenForTornTail) => Err(corrupt(
                dir,
                format!(
                    "{} at offset {end}: frame {} cannot be read, yet there is frame {frame} in {}: bytes have changed on \
                     the disk. This node cannot be trusted to remember what it acknowledged: keep its data directory, \
                     and replace the node (docs/operate/replace-a-node.md); `meridian backup create --data` reads what is left",
                    path.display(),
                    self.next,
                    holds.display(),
                ),
            )),
            _ => Ok(()),
        }
    }

    /// The number of a frame in `bytes` that comes after frame `next`, if there is one.
    fn later_frame(&self, bytes: &[u8]) -> Option<u64> {
        let mut rest = bytes;
        while let Some(skip) = rest.iter().position(|byte| *byte == self.id.to_le_bytes()[0]) {
            rest = &rest[skip..];
            if let Some(head) = FrameHead::decode(self.id, rest).filter(|head| head.number > self.next) {
                return Some(head.number);
            }
            rest = &rest[1..];
        }
        None
    }

    /// Fails if a segment or an entry is missing.
    fn check_whole(&self, dir: &Path) -> io::Result<()> {
        if let Some((first, _)) = self.segments.first_key_value().filter(|(first, _)| **first > self.oldest.max(1)) {
            return Err(corrupt(dir, format!("{} is missing", path_of(dir, first - 1).display())));
        }
        for ((group, replica), found) in &self.replicas {
            let mut before = found.values.purged.as_ref().map(|(upto, _)| *upto);
            for index in found.entries.keys() {
                if let Some(before) = before.filter(|before| before.checked_add(1) != Some(*index)) {
                    return Err(corrupt(dir, format!("{group} {replica}: entry {index} follows {before}")));
                }
                before = Some(*index);
            }
        }
        Ok(())
    }
}

impl ReplicaOnDisk {
    fn recovered(&self) -> Recovered {
        let value = |small: &Option<SmallValue>| small.as_ref().map(|small| small.value.clone());
        Recovered {
            vote: value(&self.values.vote),
            committed: value(&self.values.committed),
            purged: self.values.purged.as_ref().map(|(upto, marker)| (*upto, marker.value.clone())),
            entries: self.entries.iter().map(|(index, (_, entry))| (*index, entry.clone())).collect(),
            unloaded: Vec::new(),
            tombstone: self.values.tombstone.is_some(),
        }
    }

    fn apply(&mut self, change: Change<'_>, location: Location) {
        let small = |value: &[u8]| SmallValue { frame: location.frame, value: Bytes::copy_from_slice(value) };
        match change {
            Change::Append { first, entries } => {
                let entries = entries.into_iter().map(|entry| (location, Bytes::copy_from_slice(entry)));
                self.entries.extend((first..).zip(entries));
            }
            Change::Vote(vote) => self.values.vote = Some(small(vote)),
            Change::Truncate { from } => drop(self.entries.split_off(&from)),
            Change::Purge { upto, marker } => {
                self.entries = self.entries.split_off(&upto.saturating_add(1));
                self.values.purged = Some((upto, small(marker)));
            }
            Change::Committed(hint) => self.values.committed = Some(small(hint)),
            Change::Tombstone => {
                self.entries.clear();
                self.values = SmallValues { tombstone: Some(location.frame), ..SmallValues::default() };
            }
        }
    }
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    fs::read(path).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}

/// The error for damaged bytes of the log in `dir`.
pub(super) fn corrupt(dir: &Path, why: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("log in {}: damaged: {why}", dir.display()))
}
