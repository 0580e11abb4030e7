//! How much room the file system has for this node, and whether freeing blocks would give it any.
//!
//! ext4 keeps 5 % of its blocks for root. Other users get blocks only while more than that is free. So once root has used
//! a part of them, a block that the node frees is lost to it. Such a disk is called *overdrawn* here.

use meridian_env::os::{copies_on_write, sync_file_system};
use parking_lot::Mutex;
use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

/// A disk is overdrawn if more than this must be freed before the node gets a block.
const OVERDRAFT_BYTES_MIN: u64 = 1 << 20;

/// Has the bytes that the file system keeps for root, as a decimal number, for a node that starts on a full disk.
pub(super) const FOR_ROOT_FILE: &str = "RESERVE.root";

/// What `statvfs` says, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Blocks {
    pub(crate) size: u64,
    /// Free, including the part that only root may use.
    pub(crate) free: u64,
    /// Free for other users.
    pub(crate) available: u64,
}

/// The room on the disk at one moment, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Room {
    pub(super) available: u64,
    /// What the file system keeps for root.
    pub(super) for_root: u64,
    /// The part of `for_root` that is in use.
    pub(super) overdraft: u64,
    pub(super) is_overdrawn: bool,
}

/// What earlier looks have shown.
#[derive(Debug, Default)]
struct Learned {
    /// `statvfs` shows this only while some room is available.
    for_root: Option<u64>,
    /// Files were removed since room was last available, and that gave none.
    freed_in_vain: bool,
}

/// The file system of a directory.
#[derive(Debug)]
pub(super) struct Space {
    dir: PathBuf,
    /// Overwriting a block needs a new one, so it does not help to hold blocks.
    copies_on_write: bool,
    learned: Mutex<Learned>,
    /// Replaces `statvfs`.
    #[cfg(test)]
    pub(super) injected: Mutex<Option<Blocks>>,
}

impl Space {
    pub(super) fn of(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            copies_on_write: !cfg!(test) && copies_on_write(dir),
            learned: Mutex::new(Learned { for_root: remembered(dir), freed_in_vain: false }),
            #[cfg(test)]
            injected: Mutex::default(),
        }
    }

    pub(super) fn look(&self) -> io::Result<Room> {
        let mut learned = self.learned.lock();
        let Blocks { size, free, available } = self.blocks()?;
        if available > 0 {
            *learned = Learned { for_root: Some(free.saturating_sub(available)), freed_in_vain: false };
        }
        let for_root = match learned.for_root {
            _ if self.copies_on_write => 0,
            Some(known) => known,
            None if free == 0 => 0,
            // This release has never seen room here. By default ext4 keeps 5 % for root, and a little for itself.
            None => size / 20 + (size / 50).min(16 << 20),
        };
        let overdraft = if available > 0 { 0 } else { for_root.saturating_sub(free) };
        let is_overdrawn = overdraft > OVERDRAFT_BYTES_MIN || (for_root > 0 && learned.freed_in_vain);
        Ok(Room { available, for_root, overdraft, is_overdrawn })
    }

    /// Notes for the next start how much is kept for root. If that fails, the next start estimates it.
    pub(super) fn remember(&self, room: &Room) {
        if remembered(&self.dir).unwrap_or(0).abs_diff(room.for_root) > OVERDRAFT_BYTES_MIN {
            let _ = fs::write(self.dir.join(FOR_ROOT_FILE), format!("{}\n", room.for_root));
        }
    }

    /// To be called after files were removed. Waits until their blocks are free, and notes whether that gave room.
    pub(super) fn settle(&self) -> io::Result<()> {
        let dir = File::open(&self.dir)?;
        dir.sync_all()?;
        // btrfs frees blocks only when it commits its transaction.
        if self.copies_on_write {
            sync_file_system(&dir)?;
        }
        self.learned.lock().freed_in_vain = self.blocks()?.available == 0;
        Ok(())
    }

    fn blocks(&self) -> io::Result<Blocks> {
        #[cfg(test)]
        if let Some(injected) = *self.injected.lock() {
            return Ok(injected);
        }
        let found = rustix::fs::statvfs(&self.dir)?;
        let [size, free, available] =
            [found.f_blocks, found.f_bfree, found.f_bavail].map(|blocks| blocks.saturating_mul(found.f_frsize));
        Ok(Blocks { size, free, available })
    }
}

impl Room {
    /// Says how much must be freed until `bytes` are available, if `df` does not show that.
    pub(super) fn advice(&self, bytes: u64) -> Option<String> {
        let [for_root, overdraft, to_free] =
            [self.for_root, self.overdraft, self.overdraft + bytes].map(|bytes| bytes.div_ceil(1 << 20));
        self.is_overdrawn.then(|| {
            format!(
                "the file system keeps about {for_root} MiB for root, and {overdraft} MiB of them are in use: free at \
                 least {to_free} MiB, and give the data directory a file system of its own"
            )
        })
    }
}

fn remembered(dir: &Path) -> Option<u64> {
    fs::read_to_string(dir.join(FOR_ROOT_FILE)).ok()?.strip_suffix('\n')?.parse().ok()
}
