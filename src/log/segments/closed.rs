//! Protects a log against a sync that failed before the node stopped.
//!
//! When a sync fails, Linux marks the pages that it could not write as clean. Then the node's process ends. When the
//! node starts again, it reads the frames of the failed sync from the page cache, as if they were on the disk, and
//! would write new frames after them. But no later sync writes the pages of the failed one. The next power loss would
//! lose them, and with them everything that was acknowledged since.
//!
//! So when a log is closed properly, the file `CLOSED` gets the number of the frame that would come next ([`note`]).
//! When a log is opened, this number is compared with the next frame according to the segments. If they differ, or if
//! there is no such file, the log was not closed. Then the end of the log is written again, to new files
//! ([`write_again`]). Writing to the old files would not help, because the file system believes that their pages are on
//! the disk already.
//!
//! Old releases ignore the file. If one of them writes frames, the number in the file is too low, so the next start
//! takes the log for one that was not closed. That is safe.

use super::read::{LogOnDisk, SegmentBytes, path_of};
use meridian_base::plant::{Bug, planted};
use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::Path,
};

/// The file that says which frame would have come next when the log was closed.
const CLOSED_FILE: &str = "CLOSED";

fn statement(log: u64, next: u64) -> String {
    format!("log {log:016x} was closed before frame {next}\n")
}

/// Notes that all frames before `next` are on the disk. The note need not be durable: if it is lost, the next start
/// writes the end of the log again, which does no harm.
pub(super) fn note(dir: &Path, log: u64, next: u64) -> io::Result<()> {
    fs::write(dir.join(CLOSED_FILE), statement(log, next))
}

/// Whether the log was closed after the last frame that was found.
pub(super) fn is_closed(dir: &Path, found: &LogOnDisk) -> bool {
    let content = fs::read(dir.join(CLOSED_FILE));
    content.is_ok_and(|content| content == statement(found.id, found.next).as_bytes()) || planted(Bug::PageCacheTrusted)
}

/// Replaces the files of these segments by new ones with the same content. `spare` is the temporary name of the new
/// files.
///
/// # Errors
/// When the disk has no room for another segment, or a write fails.
pub(super) fn write_again(dir: &Path, dir_handle: &File, segments: &[SegmentBytes], spare: &Path) -> io::Result<()> {
    for segment in segments {
        let write = || -> io::Result<()> {
            let mut file = File::create_new(spare)?;
            file.write_all(&segment.bytes)?;
            file.sync_all()?;
            fs::rename(spare, path_of(dir, segment.number))
        };
        write().map_err(|error| {
            let (path, bytes) = (path_of(dir, segment.number), segment.bytes.len());
            let why = format!("{} cannot be written again ({bytes} bytes; it was not closed): {error}", path.display());
            io::Error::new(error.kind(), why)
        })?;
    }
    dir_handle.sync_all()
}
