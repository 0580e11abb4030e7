//! The small files of a running node, such as its identity and its map. It keeps their content in memory.
//!
//! Their formats have no checksums. So a scrub compares them with these copies, and the node never reads a file twice.

use bytes::Bytes;
use meridian_env::storage::error_at;
use meridian_log::{first_difference, inventory::Inventory, is_damage, reserve::Reserve};
use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

#[derive(Debug)]
struct SmallFile {
    reserve: Arc<Reserve>,
    /// Locked while the file is used. `None` if there is no file, or if a write has failed.
    content: Mutex<Option<Bytes>>,
}

/// The small files that a node has read or written.
#[derive(Debug, Default)]
pub struct SmallFiles(Mutex<BTreeMap<PathBuf, Arc<SmallFile>>>);

impl SmallFiles {
    fn file(&self, path: &Path, reserve: &Arc<Reserve>) -> Arc<SmallFile> {
        let new = || Arc::new(SmallFile { reserve: Arc::clone(reserve), content: Mutex::default() });
        Arc::clone(self.0.lock().entry(path.to_owned()).or_insert_with(new))
    }

    /// The content of a file, if it exists. `reserve` is that of its disk.
    ///
    /// # Errors
    /// When it is not in memory and cannot be read.
    pub fn read(&self, path: &Path, reserve: &Arc<Reserve>) -> io::Result<Option<Bytes>> {
        let file = self.file(path, reserve);
        let mut content = file.content.lock();
        if content.is_none() {
            *content = match fs::read(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                read => Some(read?.into()),
            };
        }
        Ok(content.clone())
    }

    /// Replaces a file. It is durable when this returns.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn replace(&self, path: &Path, reserve: &Arc<Reserve>, bytes: &[u8]) -> io::Result<()> {
        self.write_by(path, reserve, bytes, || reserve.replace_file(path, bytes))
    }

    /// Replaces a file that the node can do without. Does not wait for the disk.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn replace_unsynced(&self, path: &Path, reserve: &Arc<Reserve>, bytes: &[u8]) -> io::Result<()> {
        let temporary = path.with_extension("json.tmp");
        self.write_by(path, reserve, bytes, || fs::write(&temporary, bytes).and_then(|()| fs::rename(&temporary, path)))
    }

    fn write_by(
        &self,
        path: &Path,
        reserve: &Arc<Reserve>,
        bytes: &[u8],
        write: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let file = self.file(path, reserve);
        let mut content = file.content.lock();
        *content = None;
        write()?;
        *content = Some(Bytes::copy_from_slice(bytes));
        Ok(())
    }

    /// Removes a file, if it exists. That is durable when this returns: btrfs could otherwise store a later rename alone.
    ///
    /// # Errors
    /// When that fails.
    pub fn remove(&self, path: &Path, reserve: &Arc<Reserve>) -> io::Result<()> {
        let file = self.file(path, reserve);
        let mut content = file.content.lock();
        *content = None;
        match fs::remove_file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Ok(()) => path.parent().map_or(Ok(()), |folder| fs::File::open(folder)?.sync_all()),
            failed => failed,
        }
    }

    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        self.0.lock().keys().cloned().collect()
    }

    /// Compares one of the [`Self::paths`] on the disk with its copy. The [`Inventory`] looks after missing files.
    pub(crate) fn check(&self, path: &Path) -> io::Result<()> {
        let file = Arc::clone(&self.0.lock()[path]);
        let content = file.content.lock();
        let (offset, why) = match content.as_ref().map(|content| first_difference(path, content)) {
            Some(Ok(Some(offset))) => (offset, "it is not as it was written".to_owned()),
            Some(Err(error)) if is_damage(&error) => (0, error.to_string()),
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => {
                return Err(error_at(path.display(), &error));
            }
            _ => return Ok(()),
        };
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("{}: damaged at offset {offset}: {why}", path.display()),
        ))
    }

    /// Replaces one of the [`Self::paths`] by its copy.
    pub(crate) fn write_again(&self, path: &Path, inventory: &Inventory) -> io::Result<()> {
        // A folder that has taken the place of a lost one must not pass for it at the next start.
        inventory.check()?;
        inventory.ensure_whole()?;
        let file = Arc::clone(&self.0.lock()[path]);
        let content = file.content.lock();
        content.as_ref().map_or(Ok(()), |content| file.reserve.replace_file(path, content))
    }
}
