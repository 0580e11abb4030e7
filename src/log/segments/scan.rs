//! Finds the segments in a directory, and reads the frames of one from its start to its end.
//!
//! It holds one frame in memory, or [`WINDOW_BYTES`] if that is more, and reads each byte once.

use super::frame::{FrameHead, HEAD_BYTES, SegmentHead};
use crate::source::Source;
use meridian_env::storage::error_at;
use std::{
    fs, io,
    path::{Path, PathBuf},
};

const EXTENSION: &str = "segment";

/// Bytes that are read at a time. They fit into the cache of a core.
const WINDOW_BYTES: usize = if cfg!(test) { 300 } else { 256 << 10 };

/// Path of a segment's file.
pub(super) fn path_of(dir: &Path, segment: u64) -> PathBuf {
    dir.join(format!("{segment:016}.{EXTENSION}"))
}

/// The numbers of the segments in a directory, in order. Files with other names, such as those that macOS adds, do not count.
///
/// # Errors
/// When the directory cannot be read.
pub(super) fn segments(dir: &Path) -> io::Result<Vec<u64>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let number = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok());
        found.extend(number.filter(|number| path == path_of(dir, *number)));
    }
    found.sort_unstable();
    Ok(found)
}

/// How many of the first `segments` the log had removed, according to its last frame. A copy in two passes brings such ones back.
pub(super) fn count_left_over(dir: &Path, segments: &[u64]) -> io::Result<usize> {
    // The last segment may have no frame yet.
    for segment in segments.iter().rev().take(2) {
        let mut scan = Scan::open(dir, *segment)?;
        let Ok(head) = scan.head()? else { continue };
        let Some(oldest) = scan.oldest_needed(head)? else { continue };

        let count = segments.partition_point(|segment| *segment < oldest);
        for segment in &segments[..count] {
            if Scan::open(dir, *segment)?.head()?.is_ok_and(|other| other.id != head.id) {
                return Ok(0);
            }
        }
        return Ok(count);
    }
    Ok(0)
}

/// The error for damaged bytes of the log in `dir`.
pub(super) fn corrupt(dir: &Path, why: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("log in {}: damaged: {why}", dir.display()))
}

/// The same error, with the file in which it happened.
pub(super) fn in_file(path: &Path, error: &io::Error) -> io::Error {
    error_at(path.display(), error)
}

/// Reads one segment. The offsets of successive calls must not fall.
pub(super) struct Scan {
    pub(super) path: PathBuf,
    file: Source,
    /// Size of the file.
    pub(super) len: u64,
    /// Its first `filled` bytes are those of the file from `start` on.
    window: Vec<u8>,
    start: u64,
    filled: usize,
}

impl Scan {
    pub(super) fn open(dir: &Path, segment: u64) -> io::Result<Self> {
        Self::open_with(dir, segment, Source::cached)
    }

    pub(super) fn open_with(dir: &Path, segment: u64, open: fn(&Path) -> io::Result<Source>) -> io::Result<Self> {
        let path = path_of(dir, segment);
        let file = open(&path).map_err(|error| in_file(&path, &error))?;
        let len = file.size().map_err(|error| in_file(&path, &error))?;
        Ok(Self { path, file, len, window: Vec::new(), start: 0, filled: 0 })
    }

    /// The head of the segment, or what is wrong with it.
    pub(super) fn head(&mut self) -> io::Result<Result<SegmentHead, String>> {
        Ok(SegmentHead::decode(self.bytes(0, HEAD_BYTES)?))
    }

    /// The frame at `offset` with its head, if it is whole and is frame `number` of the log `id`.
    pub(super) fn frame(&mut self, id: u64, number: u64, offset: u64) -> io::Result<Option<(FrameHead, &[u8])>> {
        let left = self.len.saturating_sub(offset + HEAD_BYTES as u64);
        let head = FrameHead::decode(id, self.bytes(offset, HEAD_BYTES)?);
        let Some(head) = head.filter(|head| head.number == number && head.len <= left) else { return Ok(None) };
        let bytes = self.bytes(offset, HEAD_BYTES + usize::try_from(head.len).map_err(io::Error::other)?)?;
        Ok(head.payload(bytes).map(|_| (head, bytes)))
    }

    /// The oldest segment that the last frame of this one needs. `None` if it has no frame.
    fn oldest_needed(&mut self, head: SegmentHead) -> io::Result<Option<u64>> {
        let mut oldest = None;
        let mut offset = HEAD_BYTES as u64;
        for number in head.first.. {
            let Some((frame, bytes)) = self.frame(head.id, number, offset)? else { break };
            oldest = Some(frame.oldest);
            offset += bytes.len() as u64;
        }
        Ok(oldest)
    }

    /// Searches the rest of the file, from `offset` on, for a frame of the log `id` whose number is above `number`.
    pub(super) fn later_frame(&mut self, id: u64, number: u64, mut offset: u64) -> io::Result<Option<u64>> {
        let first_byte = id.to_le_bytes()[0];
        loop {
            let bytes = self.bytes(offset, WINDOW_BYTES)?;
            let Some(places) = bytes.len().checked_sub(HEAD_BYTES - 1).filter(|places| *places > 0) else {
                return Ok(None);
            };
            // Most of what follows the end of a log are zeros, and `contains` passes them quickly.
            if bytes.contains(&first_byte) {
                let starts = (0..places).filter(|place| bytes[*place] == first_byte);
                let mut heads = starts.filter_map(|place| FrameHead::decode(id, &bytes[place..]));
                if let Some(head) = heads.find(|head| head.number > number) {
                    return Ok(Some(head.number));
                }
            }
            offset += places as u64;
        }
    }

    /// `count` bytes from `offset` on, or fewer at the end of the file.
    fn bytes(&mut self, offset: u64, count: usize) -> io::Result<&[u8]> {
        let left = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX);
        let count = count.min(left);
        if offset + count as u64 > self.start + self.filled as u64 {
            self.fill(offset, count.max(WINDOW_BYTES).min(left))?;
        }
        Ok(&self.window[(offset - self.start) as usize..][..count])
    }

    /// Makes the window hold `count` bytes from `offset` on.
    fn fill(&mut self, offset: u64, count: usize) -> io::Result<()> {
        let known = self.filled.min((offset - self.start) as usize)..self.filled;
        self.window.copy_within(known.clone(), 0);
        if self.window.len() < count {
            // The old window is freed first, because both can be large.
            let kept = std::mem::take(&mut self.window)[..known.len()].to_vec();
            self.window = vec![0; count];
            self.window[..kept.len()].copy_from_slice(&kept);
        }
        self.start = offset;
        self.filled = count;
        let read = self.file.read_exact_at(&mut self.window[known.len()..count], offset + known.len() as u64);
        read.map_err(|error| error_at(format_args!("{} at offset {offset}", self.path.display()), &error))
    }
}
