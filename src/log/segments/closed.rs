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
//! An [overdrawn](crate::reserve) disk has no room for the new files. There the old ones are read past the page cache. If
//! the disk has the same bytes, no frame was lost.
//!
//! If frames follow the number in the file, the log counts as not closed.

use super::{
    frame::HEAD_BYTES,
    read::LogOnDisk,
    scan::{Scan, path_of},
};
use crate::reserve::{Reserve, is_full};
use meridian_base::plant::{Bug, planted};
use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
};

/// The file that says which frame would have come next when the log was closed.
const CLOSED_FILE: &str = "CLOSED";

/// Room that a file system may need besides that for the copy of a segment.
const MARGIN_BYTES: u64 = 1 << 20;

/// A segment is written again in pieces of about this many bytes.
const PIECE_BYTES: usize = if cfg!(test) { 200 } else { 1 << 20 };

fn statement(log: u64, next: u64) -> String {
    format!("log {log:016x} was closed before frame {next}\n")
}

/// Notes that all frames before `next` are on the disk. The note need not be durable: if it is lost, the next start
/// writes the end of the log again, which does no harm.
pub(super) fn note(dir: &Path, log: u64, next: u64, reserve: Option<&Reserve>) -> io::Result<()> {
    let (path, statement) = (dir.join(CLOSED_FILE), statement(log, next));
    // Overwritten in place, because a full disk has no new block for it.
    let file = File::options().create(true).write(true).truncate(false).open(&path)?;
    match (file.write_all_at(statement.as_bytes(), 0), reserve) {
        (Err(error), Some(reserve)) if is_full(&error) => reserve.replace_file(&path, statement.as_bytes()),
        (written, _) => written.and_then(|()| file.set_len(statement.len() as u64)),
    }
}

/// Whether the log was closed after the last frame that was found.
pub(super) fn is_closed(dir: &Path, found: &LogOnDisk) -> bool {
    let content = fs::read(dir.join(CLOSED_FILE));
    content.is_ok_and(|content| content == statement(found.id, found.next).as_bytes()) || planted(Bug::PageCacheTrusted)
}

/// Replaces the files at the end of the log by new ones with the same frames. `spare` is the temporary name of the new
/// files.
///
/// # Errors
/// When the disk has no room for another segment, or a write fails.
pub(super) fn write_again(
    dir: &Path,
    dir_handle: &File,
    found: &LogOnDisk,
    spare: &Path,
    reserve: Option<&Reserve>,
) -> io::Result<()> {
    for (segment, bytes) in found.maybe_unsynced() {
        let path = path_of(dir, segment);
        let write = || {
            let file = File::create_new(spare)?;
            let written = read_pieces(dir, segment, bytes, |piece, offset| match reserve {
                Some(reserve) => reserve.write_at(&file, piece, offset),
                None => file.write_all_at(piece, offset),
            });
            written
                .and_then(|()| file.sync_all())
                .and_then(|()| fs::rename(spare, &path))
                .inspect_err(|_| drop(fs::remove_file(spare)))
        };
        let mut written = write();
        if let Some(reserve) = reserve {
            // First what the copy should need, then the whole reserve.
            for room in [bytes + MARGIN_BYTES, u64::MAX / 2] {
                if written.as_ref().is_err_and(is_full) {
                    written = reserve.release(room).and_then(|()| write());
                }
            }
            if written.as_ref().is_err_and(is_full)
                && reserve.is_overdrawn()
                && read_whole(dir, segment, bytes).and_then(|whole| is_on_disk(&path, &whole)).unwrap_or(false)
            {
                continue;
            }
        }
        written.map_err(|error| {
            let why = format!("{} cannot be written again ({bytes} bytes; it was not closed): {error}", path.display());
            io::Error::new(error.kind(), why)
        })?;
    }
    dir_handle.sync_all()
}

/// Passes the bytes of a segment up to `end` to `take`, in pieces with their offsets.
///
/// Verifies each frame again: since the scan, the kernel may have dropped the pages of a failed sync.
fn read_pieces(
    dir: &Path,
    segment: u64,
    end: u64,
    mut take: impl FnMut(&[u8], u64) -> io::Result<()>,
) -> io::Result<()> {
    let mut scan = Scan::open(dir, segment)?;
    let changed = || io::Error::other("it has changed since it was read; start the node again");
    let head = scan.head()?.map_err(|_why| changed())?;
    let mut piece = head.encode();
    let mut offset = HEAD_BYTES as u64;
    let mut number = head.first;
    while offset < end {
        let (_, frame) = scan.frame(head.id, number, offset)?.ok_or_else(changed)?;
        if piece.len() + frame.len() > PIECE_BYTES {
            take(&piece, offset - piece.len() as u64)?;
            piece.clear();
            take(frame, offset)?;
        } else {
            piece.extend_from_slice(frame);
        }
        offset += frame.len() as u64;
        number += 1;
    }
    take(&piece, offset - piece.len() as u64)
}

fn read_whole(dir: &Path, segment: u64, end: u64) -> io::Result<Vec<u8>> {
    let mut whole = Vec::new();
    let read = read_pieces(dir, segment, end, |piece, _| whole.write_all(piece));
    read.map(|()| whole)
}

/// Syncs the file, and returns whether it begins with `expected` on the disk itself. Never true on a system that cannot evict pages.
pub(super) fn is_on_disk(path: &Path, expected: &[u8]) -> io::Result<bool> {
    /// Direct reads need an address, an offset and a length that are multiples of the size of a block.
    const STEP_BYTES: usize = 1 << 20;
    let file = meridian_env::os::open_direct(File::options().read(true).write(true), path)?;
    file.sync_all()?;
    let mut memory = vec![0; 2 * STEP_BYTES];
    let skipped = memory.as_ptr().addr().wrapping_neg() % STEP_BYTES;
    let found = &mut memory[skipped..][..STEP_BYTES];
    for (step, expected) in expected.chunks(STEP_BYTES).enumerate() {
        let len = file.read_at(found, (step * STEP_BYTES) as u64)?;
        if !found[..len].starts_with(expected) {
            return Ok(false);
        }
    }
    // Later frames must not go into cached pages whose write has failed.
    meridian_env::os::evict(&file, None)?;
    Ok(true)
}
