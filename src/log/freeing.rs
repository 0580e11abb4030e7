//! Frees the blocks of large dead files in steps, on a thread of its own.
//!
//! A file system frees a removed file in one piece, and the syncs of the log wait for that. So the node keeps a dead file open while
//! it removes the name, and then truncates the file bit by bit. After a crash, the file system frees the rest by itself.
//!
//! Invariants:
//! * a file is truncated only when it has no name, so a hard link keeps its content;
//! * a file that the node may need after a power cut is truncated only when its removal is durable;
//! * a file is not truncated while a [`Reading`] of it exists.

use crate::pacing;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::Path,
    sync::{LazyLock, mpsc},
    thread,
};
use tokio::time::Instant;

/// The bytes that one step frees.
const STEP_BYTES: u64 = 2 << 20;
/// Most files that wait. A further one is freed at once.
const WAITING_MAX: usize = 32;
/// With less free space, files are freed at once. So they are if a tenth of the disk is not free.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// The device and the inode of a file.
type FileId = (u64, u64);

/// The files that are being read.
static READ: Mutex<BTreeMap<FileId, Readers>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Readers {
    count: usize,
    /// Set if the file has died meanwhile.
    dead: Option<File>,
}

fn id_of(file: &File) -> io::Result<FileId> {
    file.metadata().map(|found| (found.dev(), found.ino()))
}

/// Keeps a file from being truncated.
#[derive(Debug)]
pub(crate) struct Reading(FileId);

impl Reading {
    /// Opens a file for reading. The lock is held meanwhile, so the file cannot die between its opening and the count.
    pub(crate) fn open<F: AsRef<File>>(open: impl FnOnce() -> io::Result<F>) -> io::Result<(F, Self)> {
        let mut read = READ.lock();
        let file = open()?;
        let id = id_of(file.as_ref())?;
        read.entry(id).or_default().count += 1;
        Ok((file, Self(id)))
    }
}

impl Drop for Reading {
    fn drop(&mut self) {
        let mut read = READ.lock();
        let readers = read.get_mut(&self.0).expect("each reading is counted");
        readers.count -= 1;
        let dead = if readers.count == 0 { read.remove(&self.0).and_then(|readers| readers.dead) } else { None };
        drop(read);

        dead.into_iter().for_each(enqueue);
    }
}

/// A file that is about to lose its name. If this is only dropped, the file is freed at once, as usual.
pub(crate) struct Dying(File);

impl Dying {
    /// `None` if the file is missing or small, or if the disk needs its space at once.
    pub(crate) fn open(path: &Path) -> Option<Self> {
        let file = File::options().write(true).open(path).ok()?;
        (file.metadata().ok()?.len() > STEP_BYTES && has_free_space(&file)).then_some(Self(file))
    }

    /// Frees the file when nobody reads it any more. Call it when the removal is durable.
    pub(crate) fn free(self) {
        let Ok(id) = id_of(&self.0) else { return };
        let unread = match READ.lock().get_mut(&id) {
            Some(readers) => readers.dead.replace(self.0).and(None),
            None => Some(self.0),
        };
        unread.into_iter().for_each(enqueue);
    }
}

/// Removes a file that nobody reads, and that a start would remove too. Returns false if the caller must do that itself.
pub(crate) fn remove_in_steps(path: &Path) -> bool {
    let dying = Dying::open(path).filter(|_| fs::remove_file(path).is_ok());
    dying.map(|dying| enqueue(dying.0)).is_some()
}

fn has_free_space(file: &File) -> bool {
    // The result of a test must not depend on the disk of its machine.
    cfg!(test)
        || rustix::fs::fstatvfs(file).is_ok_and(|disk| {
            disk.f_bavail >= disk.f_blocks / 10 && disk.f_bavail.saturating_mul(disk.f_frsize) >= FREE_BYTES_MIN
        })
}

fn enqueue(file: File) {
    static WAITING: LazyLock<mpsc::SyncSender<File>> = LazyLock::new(|| {
        let (sender, files) = mpsc::sync_channel(WAITING_MAX);
        let free_all = move || files.into_iter().for_each(|file| drop(truncate_in_steps(&file)));
        // Without the thread, each sending fails.
        let _detached = thread::Builder::new().name("file-freeing".into()).spawn(free_all);
        sender
    });

    // A file that is dropped is freed at once.
    let _closed = WAITING.try_send(file);
}

/// Returns the number of steps. Closing the file frees the rest, also after an error.
fn truncate_in_steps(file: &File) -> io::Result<u64> {
    let mut steps = 0;
    loop {
        let found = file.metadata()?;
        if found.nlink() > 0 || found.len() <= STEP_BYTES || !has_free_space(file) {
            return Ok(steps);
        }

        let began = Instant::now();
        file.set_len(found.len() - STEP_BYTES)?;
        thread::sleep(pacing::pause_after(began.elapsed()));
        steps += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::Source;
    use std::time::Duration;

    fn large_file(path: &Path, steps: u64) -> File {
        let file = File::create(path).unwrap();
        file.set_len((steps + 1) * STEP_BYTES).unwrap();
        file
    }

    #[test]
    fn a_file_without_a_name_is_freed_in_steps_of_one_size() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("dead");
        for steps in [2, 16] {
            let file = large_file(&path, steps);
            assert_eq!(truncate_in_steps(&file).unwrap(), 0, "it has a name");

            fs::remove_file(&path).unwrap();
            assert_eq!(truncate_in_steps(&file).unwrap(), steps);
        }
    }

    #[test]
    fn a_dead_file_stays_whole_until_its_last_reader_is_done() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("dead");
        let file = large_file(&path, 2);
        let [first, second] = [(); 2].map(|()| Reading::open(|| Source::cached(&path)).unwrap());
        let dying = Dying(File::options().write(true).open(&path).unwrap());
        fs::remove_file(&path).unwrap();
        dying.free();

        drop(first);
        assert!(READ.lock()[&id_of(&file).unwrap()].dead.is_some());
        assert_eq!(second.0.size().unwrap(), 3 * STEP_BYTES);

        drop(second);
        let is_freed = |_| {
            thread::sleep(Duration::from_millis(10));
            file.metadata().unwrap().len() == STEP_BYTES
        };
        assert!((0..6_000).any(is_freed));
    }
}
