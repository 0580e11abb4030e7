//! Files that hold room on the disk, so that a node can run, start and make room when the disk is full.
//!
//! The reserve has many files, its *pieces*, because btrfs frees the blocks of a file only as a whole. It gives room in
//! one of two ways:
//!
//! * Usually it removes pieces. It does so in small steps, because another program may be filling the disk.
//! * On an *overdrawn* disk (see `space`), freed blocks would go to root. There a piece is renamed, and overwritten as the
//!   next segment, snapshot or small file. The file that this replaces becomes a piece.
//!
//! | who needs room | gets |
//! |---|---|
//! | the log; small files, such as the map | all of the reserve |
//! | a snapshot of this node's own rows, after which the log is purged | up to seven eighths; on an overdrawn disk, one piece |
//! | a snapshot from another node | nothing |
//!
//! The reserve grows again when there is room.

mod pieces;
mod space;
#[cfg(test)]
pub(crate) mod tests;

pub use pieces::RESERVE_FILE;
pub(crate) use pieces::write_zeros;

use meridian_env::storage::StorageFault;
use parking_lot::Mutex;
use pieces::{LARGE_BYTES, Piece, SMALL_BYTES};
use space::Space;
use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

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
    space: Space,
    /// Locked while pieces come or go.
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The size that the reserve should have.
    wanted: u64,
    /// Whether the node has warned that the disk is overdrawn, and that pieces hold no blocks.
    warned_overdrawn: bool,
    warned_sparse: bool,
}

/// Whether a write has failed for lack of room.
pub(crate) fn is_full(error: &io::Error) -> bool {
    StorageFault::of(error) == StorageFault::NoSpace
}

impl Reserve {
    /// The reserve in `dir`. Changes no file: [`Self::maintain`] creates those that are missing.
    #[must_use]
    pub fn open(dir: &Path) -> Self {
        let state = State { wanted: BYTES_MIN, warned_overdrawn: false, warned_sparse: false };
        Self { dir: dir.to_owned(), space: Space::of(dir), state: Mutex::new(state) }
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
    /// When the disk or the files cannot be examined.
    pub fn maintain(&self, file_bytes: u64) -> io::Result<u64> {
        let mut state = self.state.lock();
        let wanted = (2 * file_bytes).next_power_of_two().clamp(BYTES_MIN, BYTES_MAX).max(state.wanted);
        state.wanted = wanted;
        let room = self.space.look()?;
        let has_warned = std::mem::replace(&mut state.warned_overdrawn, room.is_overdrawn);
        if let Some(advice) = room.advice(BYTES_MAX).filter(|_| !has_warned) {
            tracing::warn!("the disk is full, and this node writes into its reserve; {advice}");
        }
        if room.available >= FREE_BYTES_MIN {
            self.space.remember(&room);
            self.restore(&mut state)?;
        } else if room.for_root == 0 {
            // Where blocks are kept for root, root may be about to take these.
            self.remove_pieces(FREE_BYTES_MIN - room.available, wanted - wanted / 4)?;
        }
        Ok(wanted)
    }

    /// Removes the pieces that are not planned, and creates the planned ones for which there is room.
    fn restore(&self, state: &mut State) -> io::Result<()> {
        let mut missing = pieces::plan(&self.dir, state.wanted);
        for found in pieces::list(&self.dir)? {
            match missing.iter().position(|piece| piece.path == found.path && piece.bytes == found.bytes) {
                Some(place) => drop(missing.remove(place)),
                None => fs::remove_file(&found.path)?,
            }
        }
        for piece in missing {
            if self.space.look()?.available < piece.bytes + 2 * FREE_BYTES_MIN {
                break;
            }
            let Ok(has_blocks) = piece.create() else {
                // Another program may have taken the room. The next call tries again.
                let _ = fs::remove_file(&piece.path);
                break;
            };
            if !has_blocks && !std::mem::replace(&mut state.warned_sparse, true) {
                tracing::warn!(
                    path = %piece.path.display(),
                    "the reserve holds no room on this file system, so this node may stop when the disk is full; give \
                     the data directory room that no other program can use, on ZFS with `zfs set reservation=SIZE`"
                );
            }
        }
        Ok(())
    }

    /// Replaces a small file as a whole. The new content is durable when this returns.
    ///
    /// # Errors
    /// When the file cannot be written, even with room from the reserve.
    pub fn replace_file(&self, path: &Path, bytes: &[u8]) -> io::Result<()> {
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(".tmp");
        let (temporary, len) = (PathBuf::from(temporary), bytes.len() as u64);
        let write = |file: File| {
            self.write_at(&file, bytes, 0)?;
            file.set_len(len)?;
            file.sync_all()
        };
        let write_new = || {
            write(File::create(&temporary)?)?;
            fs::rename(&temporary, path)?;
            pieces::sync_parent(path)
        };
        let written = match write_new() {
            Err(error) if is_full(&error) => self.release(len).and_then(|()| write_new()),
            written => written,
        };
        match written {
            Err(error) if is_full(&error) && self.take(len, &temporary, |_, _| true) => {
                write(File::options().write(true).open(&temporary)?)?;
                exchange(&temporary, path)?;
                self.discard(&temporary);
                Ok(())
            }
            written => written.map_err(|error| self.explain(error)),
        }
    }

    /// If `error` is caused by an overdrawn disk, adds how much must be freed.
    pub(crate) fn explain(&self, error: io::Error) -> io::Error {
        match self.space.look().ok().and_then(|room| room.advice(BYTES_MAX)) {
            Some(advice) if is_full(&error) => io::Error::new(error.kind(), format!("{error}; {advice}")),
            _ => error,
        }
    }

    /// Whether blocks that the node frees would be lost to it.
    pub(crate) fn is_overdrawn(&self) -> bool {
        self.space.look().is_ok_and(|room| room.is_overdrawn)
    }

    /// Whether fewer than `bytes` are available, and freeing blocks would help.
    pub(crate) fn is_short_of(&self, bytes: u64) -> bool {
        self.space.look().is_ok_and(|room| room.available < bytes && !room.is_overdrawn)
    }

    /// Bytes of all pieces.
    pub(crate) fn bytes(&self) -> u64 {
        let _changing = self.state.lock();
        pieces::list(&self.dir).map_or(0, |pieces| sum(&pieces))
    }

    /// Writes to a file of the data directory. Tests make this fail as on a full disk.
    #[cfg_attr(not(test), expect(clippy::unused_self))]
    pub(crate) fn write_at(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        #[cfg(test)]
        self.refuse_new_blocks(file, bytes, offset)?;
        file.write_all_at(bytes, offset)
    }

    /// Removes pieces for a write of `bytes` that has found no room, unless the disk is overdrawn.
    pub(crate) fn release(&self, bytes: u64) -> io::Result<()> {
        let _changing = self.state.lock();
        self.remove_pieces(bytes.max(LARGE_BYTES), 0).map(drop)
    }

    /// On an overdrawn disk, moves a piece of at least `bytes` to `to`. Returns whether it has.
    pub(crate) fn take_for_log(&self, bytes: u64, to: &Path) -> bool {
        self.take(bytes.max(LARGE_BYTES), to, |_, _| true)
    }

    /// Checks that a snapshot may grow to `bytes`. Only one of this node's own rows takes room from the reserve. Returns
    /// true if a piece was moved to `next`: then the snapshot must continue in that file.
    pub(crate) fn admit_snapshot(&self, is_own: bool, bytes: u64, next: &Path) -> io::Result<bool> {
        // Twice as much as is missing: file systems need room of their own.
        let missing = 2 * FREE_BYTES_MIN.saturating_sub(self.space.look()?.available);
        if missing == 0 {
            return Ok(false);
        }
        if is_own {
            let state = self.state.lock();
            let wanted = state.wanted;
            if self.remove_pieces(missing, wanted / 8)? {
                return Ok(false);
            }
            drop(state);
            let may_take = |piece: &Piece, all: &[Piece]| {
                // The log needs large pieces, and a start needs small ones.
                let is_large = piece.bytes >= LARGE_BYTES;
                let alike = sum(all.iter().filter(|other| (other.bytes >= LARGE_BYTES) == is_large));
                let kept = if is_large { wanted / 4 } else { 4 * SMALL_BYTES };
                // The part of the piece that the snapshot does not fill is lost.
                alike - piece.bytes >= kept && piece.bytes <= LARGE_BYTES.max(4 * bytes)
            };
            if self.take(bytes, next, may_take) {
                return Ok(true);
            }
        }
        Err(self.explain(io::Error::new(io::ErrorKind::StorageFull, "no space left on the disk for a snapshot")))
    }

    /// Removes a file that is no longer needed and that nobody reads. On an overdrawn disk it becomes a piece instead, if
    /// the reserve has less than its largest size. What remains after an error is removed or replaced later.
    pub(crate) fn discard(&self, path: &Path) {
        let room = self.space.look().ok().filter(|room| room.is_overdrawn);
        let is_wanted = room.zip(fs::metadata(path).ok()).is_some_and(|(room, file)| {
            let ends_overdraft = room.overdraft > LARGE_BYTES && file.len() > room.overdraft + 2 * FREE_BYTES_MIN;
            !ends_overdraft && file.len() <= BYTES_MAX && (file.len() < SMALL_BYTES || self.bytes() < BYTES_MAX)
        });
        if !(is_wanted && pieces::recycle(&self.dir, path).is_ok()) {
            let _ = fs::remove_file(path);
        }
    }

    /// On an overdrawn disk, moves the smallest piece that has `bytes` and that `may_take` allows to `to`.
    fn take(&self, bytes: u64, to: &Path, may_take: impl Fn(&Piece, &[Piece]) -> bool) -> bool {
        let _changing = self.state.lock();
        let all = if self.is_overdrawn() { pieces::list(&self.dir).unwrap_or_default() } else { Vec::new() };
        let piece = all.iter().find(|piece| piece.bytes >= bytes && may_take(piece, &all));
        piece.is_some_and(|piece| piece.move_to(to).is_ok())
    }

    /// Removes pieces until `bytes` are freed, but leaves `kept` bytes. Removes none on an overdrawn disk. Returns whether
    /// it has removed any. The caller holds the lock.
    fn remove_pieces(&self, bytes: u64, kept: u64) -> io::Result<bool> {
        let room = self.space.look()?;
        if room.is_overdrawn {
            return Ok(false);
        }
        let mut all = pieces::list(&self.dir)?;
        all.sort_by_key(|piece| piece.bytes < LARGE_BYTES);
        let (before, mut freed) = (sum(&all), 0);
        for piece in all {
            if freed < bytes + room.overdraft && before - freed - piece.bytes >= kept {
                fs::remove_file(&piece.path)?;
                freed += piece.bytes;
                if room.for_root > 0 && room.available == 0 {
                    // The overdraft may be larger than it seems. One piece is enough to find that out.
                    self.space.settle()?;
                    if self.is_overdrawn() && freed > room.overdraft {
                        return Ok(false);
                    }
                }
            }
        }
        if freed > 0 {
            self.space.settle()?;
        }
        Ok(freed > 0)
    }
}

fn sum<'a>(pieces: impl IntoIterator<Item = &'a Piece>) -> u64 {
    pieces.into_iter().map(|piece| piece.bytes).sum()
}

/// Renames `new` to `path`, durably. The file that was at `path` gets the name `new`, if the file system can do that.
pub(crate) fn exchange(new: &Path, path: &Path) -> io::Result<()> {
    use rustix::fs::{CWD, RenameFlags, renameat_with};
    renameat_with(CWD, new, CWD, path, RenameFlags::EXCHANGE).or_else(|_| fs::rename(new, path))?;
    pieces::sync_parent(path)
}
