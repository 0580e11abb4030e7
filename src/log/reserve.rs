//! A file that holds room on the disk, so that a node can run, start and make room when the disk is full.
//!
//! | who needs room | gets |
//! |---|---|
//! | the log, when a write finds no room; a node that starts | all of the reserve |
//! | a snapshot of this node's own rows, after which the log is purged | seven eighths |
//! | small files, such as the map | a quarter |
//! | a snapshot from another node | nothing |
//!
//! The reserve is given up in small steps, because another program may be filling the disk. It grows again when there is
//! room. Its content means nothing, and older releases ignore it.

use parking_lot::Mutex;
use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

/// Name of the file, in the data directory.
pub const RESERVE_FILE: &str = "RESERVE";
/// Size of the reserve of a node with few rows.
const BYTES_MIN: u64 = 8 << 20;
/// Largest size. A log that was not closed writes its last segment again when it is opened, which has up to 48 MiB.
const BYTES_MAX: u64 = 64 << 20;
/// Room that a snapshot leaves on the disk, and that small files should find.
const FREE_BYTES_MIN: u64 = 2 << 20;

/// The reserve of a data directory.
#[derive(Debug)]
pub struct Reserve {
    dir: PathBuf,
    /// The size that it should have. Locked while the file changes.
    wanted: Mutex<u64>,
}

impl Reserve {
    /// Gives up the reserve of a directory, so that the node can start. [`Self::maintain`] makes it again.
    ///
    /// # Errors
    /// When the file cannot be removed.
    pub fn open(dir: &Path) -> io::Result<Self> {
        match fs::remove_file(dir.join(RESERVE_FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(Self { dir: dir.to_owned(), wanted: Mutex::new(0) }),
        }
    }

    /// The data directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Lets the reserve grow as far as the disk allows, and returns the size that it should have. `file_bytes` is the size of
    /// the node's other files.
    ///
    /// # Errors
    /// When the disk or the file cannot be examined.
    pub fn maintain(&self, file_bytes: u64) -> io::Result<u64> {
        let mut wanted = self.wanted.lock();
        *wanted = (2 * file_bytes).next_power_of_two().clamp(BYTES_MIN, BYTES_MAX).max(*wanted);
        let (size, free) = (self.size(), self.free()?);
        let possible = (size + free.saturating_sub(2 * FREE_BYTES_MIN)).min(*wanted);
        if possible > size {
            // Somebody else may have taken the room. The next call tries again.
            let _no_room = self.grow(size, possible);
        }
        self.shrink_by(FREE_BYTES_MIN.saturating_sub(free), *wanted - *wanted / 4)?;
        Ok(*wanted)
    }

    /// Gives up some of the reserve for a write of the log that has found no room.
    pub(crate) fn release_for_log(&self, bytes: u64) -> io::Result<()> {
        let _changing = self.wanted.lock();
        self.shrink_by(bytes.max(FREE_BYTES_MIN / 2), 0)
    }

    /// Checks that a snapshot may go on. Only one of this node's own rows takes room from the reserve.
    pub(crate) fn admit_snapshot(&self, is_own: bool) -> io::Result<()> {
        let wanted = self.wanted.lock();
        // Twice as much as is missing: file systems need room of their own.
        let missing = 2 * FREE_BYTES_MIN.saturating_sub(self.free()?);
        if missing == 0 {
            return Ok(());
        }
        if !is_own || self.size() < *wanted / 8 + missing {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "no space left on the disk for a snapshot"));
        }
        self.shrink_by(missing, 0)
    }

    fn shrink_by(&self, bytes: u64, least: u64) -> io::Result<()> {
        let size = self.size();
        let smaller = size.saturating_sub(bytes).max(least);
        if smaller >= size {
            return Ok(());
        }
        // Some file systems free the blocks only with the sync.
        self.file().and_then(|file| file.set_len(smaller).and_then(|()| file.sync_all()))
    }

    fn grow(&self, from: u64, to: u64) -> io::Result<()> {
        const ZEROS_BYTES: usize = 1 << 20;
        let file = self.file()?;
        match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), from, to - from) {
            Err(rustix::io::Errno::OPNOTSUPP) => {
                let zeros = vec![0; ZEROS_BYTES];
                let piece = |at: u64| file.write_all_at(&zeros[..ZEROS_BYTES.min((to - at) as usize)], at);
                (from..to).step_by(ZEROS_BYTES).try_for_each(piece)
            }
            allocated => Ok(allocated?),
        }
    }

    fn file(&self) -> io::Result<File> {
        File::options().create(true).write(true).truncate(false).open(self.dir.join(RESERVE_FILE))
    }

    fn size(&self) -> u64 {
        fs::metadata(self.dir.join(RESERVE_FILE)).map_or(0, |file| file.len())
    }

    fn free(&self) -> io::Result<u64> {
        let room = rustix::fs::statvfs(&self.dir)?;
        Ok(room.f_bavail.saturating_mul(room.f_frsize))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt as _;

    #[test]
    fn the_reserve_grows_with_the_files_and_is_given_up_in_steps() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = Reserve::open(dir.path()).unwrap();
        assert_eq!((reserve.maintain(100).unwrap(), reserve.size()), (BYTES_MIN, BYTES_MIN));
        assert!(reserve.file().unwrap().metadata().unwrap().blocks() * 512 >= BYTES_MIN, "it is no sparse file");
        assert_eq!((reserve.maintain(1 << 40).unwrap(), reserve.size()), (BYTES_MAX, BYTES_MAX));
        reserve.release_for_log(5 << 20).unwrap();
        assert_eq!(reserve.size(), BYTES_MAX - (5 << 20));
        assert_eq!(Reserve::open(dir.path()).unwrap().size(), 0);
    }
}
