//! Reads entries from the segments again.
//!
//! A frame has the records of many groups. So a read takes only the records that it needs, and verifies them by the checksums
//! in the index. Otherwise a start would read each frame once for each of its groups.

use super::{
    super::ReplicaKey,
    frame::{self, Change, Item},
    index::Run,
    scan::{corrupt, path_of},
};
use bytes::Bytes;
use meridian_env::storage::error_at;
use std::{
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

/// Records with at most this many bytes between them are read together. The head of a frame and a commit hint fit into it.
const GAP_BYTES_MAX: u64 = 128;

/// Where the entries of a read are.
#[derive(Debug)]
pub(super) struct Read {
    pub(super) key: ReplicaKey,
    pub(super) bytes_max: usize,
    pub(super) runs: Vec<Run>,
}

impl Read {
    /// Reads the entries from the log in `dir`. Blocks.
    pub(super) fn entries(&self, dir: &Path) -> io::Result<Vec<Bytes>> {
        let mut entries = Vec::new();
        for runs in self.runs.chunk_by(|one, next| one.record.at.segment == next.record.at.segment) {
            entries.extend(SegmentFile::open(dir, runs[0].record.at.segment)?.entries(self.key, runs)?);
        }
        let mut bytes = 0;
        let fitting = entries.iter().take_while(|entry| {
            bytes += entry.len();
            bytes <= self.bytes_max
        });
        entries.truncate(fitting.count().max(1));
        Ok(entries)
    }
}

/// A segment that is open for reading.
pub(super) struct SegmentFile {
    file: File,
    dir: PathBuf,
    pub(super) segment: u64,
}

impl SegmentFile {
    pub(super) fn open(dir: &Path, segment: u64) -> io::Result<Self> {
        let path = path_of(dir, segment);
        let file = File::open(&path).map_err(|error| error_at(path.display(), &error))?;
        Ok(Self { file, dir: dir.to_owned(), segment })
    }

    /// Asks the kernel to read the whole file in the background, because many small reads will follow.
    pub(super) fn prefetch(&self) {
        meridian_env::os::prefetch(&self.file);
    }

    /// The entries of runs that lie in this segment.
    pub(super) fn entries(&self, key: ReplicaKey, runs: &[Run]) -> io::Result<Vec<Bytes>> {
        let is_near = |one: &Run, next: &Run| {
            next.record.at.offset.checked_sub(one.record.end()).is_some_and(|gap| gap <= GAP_BYTES_MAX)
        };
        let mut entries = Vec::new();
        for near in runs.chunk_by(is_near) {
            let start = near[0].record.at.offset;
            let mut bytes = vec![0; (near[near.len() - 1].record.end() - start) as usize];
            let place = || format!("{} at offset {start}", path_of(&self.dir, self.segment).display());
            self.file.read_exact_at(&mut bytes, start).map_err(|error| error_at(place(), &error))?;
            let bytes = Bytes::from(bytes);
            // An entry shares the buffer only if it fills most of it, because it may be kept for long.
            let own = |entry: &[u8]| match entry.len() > bytes.len() / 8 * 7 {
                true => bytes.slice_ref(entry),
                false => Bytes::copy_from_slice(entry),
            };
            for run in near {
                let record = &bytes[(run.record.at.offset - start) as usize..][..run.record.len as usize];
                entries.extend(entries_of(key, run, record).ok_or_else(|| self.unreadable(run))?.into_iter().map(own));
            }
        }
        Ok(entries)
    }

    fn unreadable(&self, run: &Run) -> io::Error {
        let path = path_of(&self.dir, self.segment);
        let why = format!("{} at offset {}: a record can no longer be read", path.display(), run.record.at.offset);
        corrupt(&self.dir, why)
    }
}

/// The entries of a run. `None` unless `record` is as it was written.
fn entries_of<'a>(key: ReplicaKey, run: &Run, record: &'a [u8]) -> Option<Vec<&'a [u8]>> {
    if crc32fast::hash(record) != run.record.crc {
        return None;
    }
    let (Item::Record(owner, Change::Append { first, mut entries }), _) = frame::items(record)?.pop()? else {
        return None;
    };
    if owner != key || run.indexes.start < first || run.indexes.end > first + entries.len() as u64 {
        return None;
    }
    entries.truncate((run.indexes.end - first) as usize);
    entries.drain(..(run.indexes.start - first) as usize);
    Some(entries)
}
