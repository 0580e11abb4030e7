//! The files of the reserve, called *pieces*.
//!
//! | name | what it is |
//! |---|---|
//! | `RESERVE-00` to `RESERVE-26` | the planned pieces, from 64 KiB to 16 MiB |
//! | `RESERVE-r` and a number | a file that the node no longer needed while the disk was overdrawn |
//! | `RESERVE` | the whole reserve of release 0.3 |
//!
//! Invariant: a piece holds only zeros, also after a crash. So no old content can be taken for data.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
};

/// The names of the files of the reserve, in the data directory, begin with this.
pub const RESERVE_FILE: &str = "RESERVE";
/// Size of the smallest planned pieces.
pub(super) const SMALL_BYTES: u64 = 64 << 10;
/// Pieces of at least this size are large. The log takes only those, so that others remain for the next start.
pub(super) const LARGE_BYTES: u64 = 1 << 20;

/// A file of the reserve.
#[derive(Debug)]
pub(super) struct Piece {
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
}

/// The pieces in `dir`, smallest first.
pub(super) fn list(dir: &Path) -> io::Result<Vec<Piece>> {
    let mut pieces = Vec::new();
    for file in fs::read_dir(dir)? {
        let file = file?;
        let name = file.file_name();
        let rest = name.to_str().and_then(|name| name.strip_prefix(RESERVE_FILE));
        if rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-')) {
            pieces.push(Piece { path: file.path(), bytes: file.metadata()?.len() });
        }
    }
    pieces.sort_unstable_by_key(|piece| piece.bytes);
    Ok(pieces)
}

/// The pieces of a reserve of `bytes`, smallest first: 16 small ones, three of 1 MiB, then two each of 2, 4, 8 and 16 MiB.
pub(super) fn plan(dir: &Path, bytes: u64) -> Vec<Piece> {
    let (mut pieces, mut sum) = (Vec::new(), 0);
    while sum < bytes {
        let bytes = if sum < LARGE_BYTES { SMALL_BYTES } else { LARGE_BYTES.max(1 << (sum.ilog2() - 1)) };
        pieces.push(Piece { path: dir.join(format!("{RESERVE_FILE}-{:02}", pieces.len())), bytes });
        sum += bytes;
    }
    pieces
}

impl Piece {
    /// Creates the file. Returns whether the file system has given it blocks for all its bytes.
    pub(super) fn create(&self) -> io::Result<bool> {
        let file = File::create(&self.path)?;
        match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, self.bytes) {
            Err(rustix::io::Errno::OPNOTSUPP) => write_zeros(&file, 0..self.bytes)?,
            allocated => allocated?,
        }
        Ok(file.metadata()?.blocks() * 512 >= self.bytes)
    }

    /// Moves the file out of the reserve. That is durable before the caller writes to it.
    pub(super) fn move_to(&self, to: &Path) -> io::Result<()> {
        fs::rename(&self.path, to)?;
        sync_parent(&self.path)
    }
}

/// Turns the file at `path` into a piece in `dir`.
pub(super) fn recycle(dir: &Path, path: &Path) -> io::Result<()> {
    // After a crash, the file must not come back under an earlier name, with zeros in it.
    sync_parent(path)?;
    let file = File::options().write(true).open(path)?;
    let found = file.metadata()?;
    // The rest of its last block is room, too.
    let bytes = found.len().next_multiple_of(found.blksize().max(1)).min(found.blocks() * 512);
    if found.nlink() > 1 || bytes < found.len().max(1) {
        return Err(io::Error::other("the file has another name, or lacks blocks"));
    }
    write_zeros(&file, 0..bytes)?;
    fs::rename(path, dir.join(format!("{RESERVE_FILE}-r{}", found.ino())))
}

/// Overwrites a part of a file with zeros, and syncs it.
pub(crate) fn write_zeros(file: &File, part: Range<u64>) -> io::Result<()> {
    const STEP_BYTES: usize = 256 << 10;
    let (zeros, end) = (vec![0; STEP_BYTES], part.end);
    for at in part.step_by(STEP_BYTES) {
        file.write_all_at(&zeros[..(end - at).min(STEP_BYTES as u64) as usize], at)?;
    }
    file.sync_all()
}

pub(super) fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |dir| File::open(dir)?.sync_all())
}
