//! Measures the files of a node on each of its file systems, and maintains their reserves.

use super::budget::Measured;
use crate::parts::Disk;
use meridian_log::{
    reserve::{RESERVE_FILE, Reserve},
    segments::SPARE_FILE,
    snapshots::UNFINISHED,
};
use std::{fs, io, path::Path, sync::Arc};

/// From statfs(2) of Linux.
const TMPFS_MAGIC: i32 = 0x0102_1994;

/// What a node has found on one file system.
#[derive(Clone, Copy, Debug)]
pub(super) struct FileSystem {
    pub(super) found: Measured,
    /// Its size in bytes; 0 if it tells none.
    pub(super) size: u64,
    pub(super) is_tmpfs: bool,
}

impl FileSystem {
    /// A tmpfs has no more space than the container has memory, whatever size it tells.
    pub(super) fn limit_to_memory(&mut self, unused_bytes: u64) {
        if self.is_tmpfs {
            let excess = self.found.free.saturating_sub(unused_bytes);
            self.found.free -= excess;
            self.size = self.size.saturating_sub(excess);
        }
    }

    pub(super) fn free_percent(&self) -> u64 {
        self.found.free.saturating_mul(100).checked_div(self.size).unwrap_or(100)
    }
}

/// Measures all file systems. That of the snapshots is the first.
pub(super) fn all(disk: &Disk) -> io::Result<Vec<FileSystem>> {
    let mut reserves = Vec::new();
    for folder in disk.folders.iter().rev() {
        if !reserves.iter().any(|known| Arc::ptr_eq(known, &folder.reserve)) {
            reserves.push(Arc::clone(&folder.reserve));
        }
    }
    reserves.iter().map(|reserve| one(disk, reserve)).collect()
}

fn one(disk: &Disk, reserve: &Arc<Reserve>) -> io::Result<FileSystem> {
    let mut found = Measured::default();
    for folder in disk.folders.iter().filter(|folder| Arc::ptr_eq(&folder.reserve, reserve)) {
        add_files(&folder.path, &mut found)?;
    }
    let room = rustix::fs::statvfs(reserve.dir())?;
    // As `df` does. The whole file system can be larger than what this user may fill.
    let used = room.f_blocks.saturating_sub(room.f_bfree);
    let [free, size] = [room.f_bavail, used + room.f_bavail].map(|blocks| blocks.saturating_mul(room.f_frsize));
    let is_simulated_full =
        disk.control.as_ref().is_some_and(|control| control.disk() == meridian_faults::Disk::NearlyFull);
    found.free = match size {
        // A file system that tells no size has no known limit.
        0 => u64::MAX / 256,
        _ if is_simulated_full => 0,
        _ => free,
    };
    found.reserve = reserve.maintain(found.kept)?;

    let is_tmpfs = rustix::fs::statfs(reserve.dir()).is_ok_and(|system| system.f_type.try_into() == Ok(TMPFS_MAGIC));
    Ok(FileSystem { found, size, is_tmpfs })
}

fn add_files(folder: &Path, found: &mut Measured) -> io::Result<()> {
    for file in fs::read_dir(folder)? {
        let file = file?;
        // A file may be removed meanwhile.
        let bytes = file.metadata().ok().filter(fs::Metadata::is_file).map_or(0, |file| file.len());
        *match file.file_name().to_string_lossy() {
            name if name.starts_with(SPARE_FILE) => &mut found.spare,
            name if name.starts_with(RESERVE_FILE) || name.ends_with(UNFINISHED) => &mut found.others,
            _ => &mut found.kept,
        } += bytes;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_tmpfs_shrinks_to_the_unused_memory() {
        let limited = [(true, 100), (true, 5_000), (false, 100)].map(|(is_tmpfs, unused_bytes)| {
            let mut system = FileSystem { found: Measured { free: 900, ..Measured::default() }, size: 1_000, is_tmpfs };
            system.limit_to_memory(unused_bytes);
            (system.found.free, system.size)
        });
        assert_eq!(limited, [(100, 200), (900, 1_000), (900, 1_000)]);
    }
}
