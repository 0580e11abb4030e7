//! The files without which a node cannot start again, and whether they are still there.
//!
//! A process can write to a file that was removed, and sync it, without any error. So the log, the snapshots and the data
//! directory list their files here, and the node compares the list with the disk.
//!
//! Invariants:
//! * a file leaves the list before its owner removes or replaces it, so normal work never counts as a loss;
//! * no lock is held while the disk is used;
//! * a loss lasts until the process ends, because writes may have gone to a file without a name.

use meridian_env::storage::error_at;
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

/// The files that a node needs.
#[derive(Debug, Default)]
pub struct Inventory {
    dir: PathBuf,
    files: Mutex<BTreeMap<PathBuf, Arc<Expected>>>,
    loss: OnceLock<String>,
}

#[derive(Debug)]
struct Expected {
    bytes_min: u64,
    /// Only of an open file: some network file systems renumber the others.
    inode: Option<u64>,
}

impl Inventory {
    /// An empty list for a data directory.
    #[must_use]
    pub fn of(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), ..Self::default() }
    }

    /// Lists a file that has at least this size from now on.
    pub fn add(&self, path: &Path, bytes_min: u64) {
        self.files.lock().insert(path.to_owned(), Arc::new(Expected { bytes_min, inode: None }));
    }

    /// Lists a file that is being written. No other file may take its name.
    pub(crate) fn add_open(&self, path: PathBuf, file: &File) -> io::Result<()> {
        let expected = Expected { bytes_min: 1, inode: Some(file.metadata()?.ino()) };
        self.files.lock().insert(path, Arc::new(expected));
        Ok(())
    }

    /// Takes a file off the list. Returns whether it was listed.
    pub(crate) fn remove(&self, path: &Path) -> bool {
        self.files.lock().remove(path).is_some()
    }

    /// The first loss that was found, such as "identity.json is missing".
    #[must_use]
    pub fn loss(&self) -> Option<&str> {
        self.loss.get().map(String::as_str)
    }

    /// Checks that no loss was found.
    ///
    /// # Errors
    /// Names the loss.
    pub fn ensure_whole(&self) -> io::Result<()> {
        self.loss().map_or(Ok(()), |loss| Err(io::Error::other(format!("this node has lost files: {loss}"))))
    }

    pub(crate) fn note_loss(&self, path: &Path, fault: &str) {
        let name = path.strip_prefix(&self.dir).unwrap_or(path);
        self.loss.get_or_init(|| format!("{} {fault}", name.display()));
    }

    /// Compares all files with the disk. Afterwards, [`Self::loss`] has the result.
    ///
    /// # Errors
    /// When a file cannot be examined. That is no loss, and the other files are still compared.
    pub fn check(&self) -> io::Result<()> {
        let paths: Vec<PathBuf> = self.files.lock().keys().cloned().collect();
        let mut result = Ok(());
        for path in paths {
            let checked = self.check_file(&path);
            result = result.and(checked);
        }
        result
    }

    /// As [`Self::check`], for one file if it is listed.
    pub(crate) fn check_file(&self, path: &Path) -> io::Result<()> {
        let Some(expected) = self.files.lock().get(path).cloned() else { return Ok(()) };
        let fault = match fs::metadata(path) {
            Ok(found) if found.len() < expected.bytes_min => "was truncated",
            Ok(found) if expected.inode.is_some_and(|inode| inode != found.ino()) => "was replaced",
            Ok(_) => return Ok(()),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                "is missing"
            }
            Err(error) => return Err(error_at(path.display(), &error)),
        };
        // Its owner may have changed the file meanwhile.
        if self.files.lock().get(path).is_some_and(|listed| Arc::ptr_eq(listed, &expected)) {
            self.note_loss(path, fault);
        }
        Ok(())
    }
}
