//! Files in a folder, also on file systems without hard links.
//!
//! Invariants:
//! * a file is written as `NAME#NUMBER`, and gets its name when it is on disk. Lists leave such files out;
//! * each new folder is for its owner only;
//! * new folders and files belong to the owner of the target if the system allows it. So a backup that root makes by hand
//!   does not lock out the service.

use crate::BackupError;
use bytes::Bytes;
use meridian_env::storage::{StorageFault, error_at};
use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder, File, Metadata},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, lchown},
    path::{Path, PathBuf},
};

/// Most temporary names that are tried for one file. Killed commands leave theirs behind.
const TEMPORARY_NAMES_MAX: u32 = 1_000;

/// A folder with backups.
#[derive(Clone, Debug)]
pub(super) struct Folder(PathBuf);

impl Folder {
    pub(super) fn open(place: &str, creates: bool) -> Result<Self, BackupError> {
        let root = Path::new(place);
        if !root.try_exists().map_err(|error| failed("read", root, &error))? {
            match (creates, misreading(place)) {
                (true, None) => make_folders(root, None).map_err(|error| failed("make", root, &error))?,
                (true, Some(why)) => {
                    let local = Path::new(".").join(root).display().to_string();
                    return Err(BackupError::Usage(format!("{place:?} {why}; for a local folder, write {local:?}")));
                }
                (false, why) => {
                    let why = why.map(|why| format!("; the name {why}")).unwrap_or_default();
                    return Err(BackupError::NotFound(format!("there is no folder {place}{why}")));
                }
            }
        }
        Ok(Self(root.to_owned()))
    }

    pub(super) fn warning(&self) -> Option<String> {
        let (place, local) = (self.0.to_str()?, std::path::absolute(&self.0).ok()?.display().to_string());
        misreading(place).map(|why| format!("{place:?} is the local folder {local:?}, although it {why}"))
    }

    /// Runs `work` with the path of a file, on a thread that may block.
    async fn at<T: Send + 'static>(
        &self,
        path: &str,
        work: impl FnOnce(&Path) -> Result<T, BackupError> + Send + 'static,
    ) -> Result<T, BackupError> {
        // Escapes `..`, so that no manifest can name a file outside of the target.
        let path = self.0.join(object_store::path::Path::from(path).as_ref());
        tokio::task::spawn_blocking(move || work(&path)).await.map_err(|error| BackupError::Store(error.to_string()))?
    }

    pub(super) async fn put(&self, path: &str, bytes: Bytes) -> Result<(), BackupError> {
        let root = self.0.clone();
        self.at(path, move |path| write(&root, path, &bytes, |from| fs::rename(from, path))).await
    }

    /// `false`: the file exists, and was not changed.
    pub(super) async fn put_if_absent(&self, path: &str, bytes: Bytes) -> Result<bool, BackupError> {
        let root = self.0.clone();
        self.at(path, move |path| write(&root, path, &bytes, |from| name_once(from, path, fs::hard_link(from, path))))
            .await
    }

    pub(super) async fn get(&self, path: &str) -> Result<Option<Bytes>, BackupError> {
        let name = path.to_owned();
        self.at(path, move |path| match fs::read(path) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) if is_absent(&error) => Ok(None),
            Err(error) if is_of_one_file(&error) => {
                Err(BackupError::damaged(&name, format!("it cannot be read: {error}")))
            }
            Err(error) => Err(failed("read", path, &error)),
        })
        .await
    }

    /// Also removes the folder of the file, if that is empty then.
    pub(super) async fn remove(&self, path: &str) -> Result<(), BackupError> {
        let is_at_top = !path.contains('/');
        self.at(path, move |path| {
            match fs::remove_file(path).and_then(|()| sync_folder(parent(path))) {
                Err(error) if !is_absent(&error) => return Err(failed("remove", path, &error)),
                _ if is_at_top => {}
                _ => drop(fs::remove_dir(parent(path))),
            }
            Ok(())
        })
        .await
    }

    pub(super) async fn folders(&self) -> Result<Vec<String>, BackupError> {
        let entries = self.at("", |root| entries(root, "").map_err(|error| failed("list", root, &error))).await?;
        Ok(entries.into_iter().filter(|(_, entry)| entry.is_dir()).map(|(name, _)| name).collect())
    }

    pub(super) async fn files(&self, folder: &str, after: String) -> Result<BTreeMap<String, u64>, BackupError> {
        let entries =
            self.at(folder, move |path| entries(path, &after).map_err(|error| failed("list", path, &error))).await?;
        let files = entries.into_iter().filter(|(name, entry)| entry.is_file() && !name.contains('#'));
        Ok(files.map(|(name, entry)| (format!("{folder}/{name}"), entry.len())).collect())
    }
}

/// Says what the name of a folder looks like, if its author has probably meant another place.
fn misreading(place: &str) -> Option<&'static str> {
    let first = place.split('/').next().unwrap_or_default();
    // As in `backup-2026-12-23T06:00:00`.
    let is_time = |before: &str, after: &str| {
        before.ends_with(|c: char| c.is_ascii_digit()) && after.bytes().take_while(u8::is_ascii_digit).count() == 2
    };
    match first.split_once(':') {
        _ if place.contains(['\n', '\r']) => Some("has a line end"),
        _ if first.starts_with(['~', '$']) => Some("was not expanded by a shell, and needs the full path instead"),
        Some((scheme, _)) if scheme.eq_ignore_ascii_case("s3") => {
            Some("looks like a bucket, which is written as s3://BUCKET/PATH")
        }
        Some((before, after)) if !is_time(before, after) => {
            Some("looks like a place on another machine, which must be mounted first")
        }
        _ => None,
    }
}

fn failed(verb: &str, path: &Path, error: &io::Error) -> BackupError {
    BackupError::Store(format!("cannot {verb} {}", error_at(path.display(), error)))
}

fn is_absent(error: &io::Error) -> bool {
    error.kind() == ErrorKind::NotFound
}

fn is_of_one_file(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::IsADirectory)
        || StorageFault::of_system(error) == Some(StorageFault::Damage)
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or_else(|| Path::new("."))
}

/// The entries of a folder; none if it does not exist. Leaves out names that are not UTF-8, and links that lead nowhere.
fn entries(folder: &Path, after: &str) -> io::Result<Vec<(String, Metadata)>> {
    let listed = match fs::read_dir(folder) {
        Err(error) if is_absent(&error) => return Ok(Vec::new()),
        listed => listed?,
    };
    let mut entries = Vec::new();
    for entry in listed {
        let entry = entry?;
        if entry.file_name() <= *after {
            continue;
        }
        match (entry.file_name().into_string(), fs::metadata(entry.path())) {
            (Ok(name), Ok(metadata)) => entries.push((name, metadata)),
            (Ok(_), Err(error)) if !is_absent(&error) && !entry.path().is_symlink() => return Err(error),
            _ => {}
        }
    }
    Ok(entries)
}

/// Writes a temporary file beside `path`, and calls `give_name` with it when it is on disk.
fn write<T>(
    root: &Path,
    path: &Path,
    bytes: &[u8],
    give_name: impl FnOnce(&Path) -> io::Result<T>,
) -> Result<T, BackupError> {
    let (owner, folder) = (fs::metadata(root).ok(), parent(path));
    make_folders(folder, owner.as_ref()).map_err(|error| failed("make", folder, &error))?;
    let (mut file, temporary) = temporary_file(path).map_err(|error| failed("write", path, &error))?;
    hand_over(&temporary, owner.as_ref());
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    // Some file systems in user space upload a file when it is closed, and cannot rename it before.
    drop(file);
    let named = written.and_then(|()| give_name(&temporary));
    let _gone_after_a_rename = fs::remove_file(&temporary);
    named.and_then(|named| sync_folder(folder).map(|()| named)).map_err(|error| failed("write", path, &error))
}

fn temporary_file(path: &Path) -> io::Result<(File, PathBuf)> {
    for number in 0..TEMPORARY_NAMES_MAX {
        let mut name = path.as_os_str().to_owned();
        name.push(format!("#{}{number:03}", std::process::id()));
        match File::create_new(&name) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            file => return Ok((file?, name.into())),
        }
    }
    Err(io::Error::other("too many temporary files with # in their names are left; remove them"))
}

/// Names a file unless the name is taken. `linked` is the result of link(2), which does that in one step.
///
/// File systems without hard links answer it with many different errors. So any error leads to a check and a rename.
fn name_once(from: &Path, to: &Path, linked: io::Result<()>) -> io::Result<bool> {
    match linked {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::AlreadyExists || to.try_exists()? => Ok(false),
        Err(_) => fs::rename(from, to).map(|()| true),
    }
}

/// Makes a folder and its missing parents, durably.
fn make_folders(folder: &Path, owner: Option<&Metadata>) -> io::Result<()> {
    let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
    for folder in folder.ancestors().take_while(is_missing).collect::<Vec<_>>().into_iter().rev() {
        match DirBuilder::new().mode(0o700).create(folder) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            made => made.map(|()| hand_over(folder, owner))?,
        }
        sync_folder(parent(folder))?;
    }
    Ok(())
}

fn hand_over(path: &Path, owner: Option<&Metadata>) {
    if let Some(owner) = owner {
        let _only_root_may = lchown(path, Some(owner.uid()), None);
    }
}

/// Makes the names in a folder durable. Some network file systems cannot do that, and a folder may be closed for reading.
fn sync_folder(folder: &Path) -> io::Result<()> {
    const CANNOT: [ErrorKind; 3] = [ErrorKind::InvalidInput, ErrorKind::Unsupported, ErrorKind::PermissionDenied];
    match File::open(folder).and_then(|folder| folder.sync_all()) {
        Err(error) if CANNOT.contains(&error.kind()) => Ok(()),
        synced => synced,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_hard_links_a_file_is_still_written_only_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup/manifest.json");
        let put = |text: &[u8], kind: ErrorKind| {
            write(dir.path(), &path, text, |from| name_once(from, &path, Err(kind.into()))).unwrap()
        };
        assert!(put(b"first", ErrorKind::Unsupported));
        assert!(!put(b"second", ErrorKind::PermissionDenied));
        assert_eq!(fs::read(&path).unwrap(), b"first");
        assert_eq!(entries(parent(&path), "").unwrap().len(), 1, "no temporary file is left");
    }

    #[test]
    fn only_names_of_other_places_are_suspected() {
        for place in ["s3:/b/p", "S3:b", "me@host:/srv", "10.0.0.1:/srv", "nas1:2026", "~/x", "~", "$HOME/x", "/x\r"] {
            assert!(misreading(place).is_some(), "{place}");
        }
        for place in ["./s3:/b", "/mnt/a:b", "a/~", "x~", "backup-2026-12-23T06:00:00+01:00", "06:00/shop", "."] {
            assert_eq!(misreading(place), None, "{place}");
        }
    }

    #[tokio::test]
    async fn a_folder_that_is_made_again_is_for_its_owner_only() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("target");
        let folder = Folder::open(root.to_str().unwrap(), true).unwrap();
        fs::remove_dir(&root).unwrap();
        assert_eq!(folder.folders().await.unwrap(), [""; 0]);
        folder.put("changes/a", Bytes::new()).await.unwrap();
        assert_eq!([root.join("changes"), root].map(|path| fs::metadata(path).unwrap().mode() & 0o777), [0o700; 2]);
    }

    #[tokio::test]
    async fn no_path_leads_out_of_the_target() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("outside"), "").unwrap();
        let folder = Folder::open(dir.path().join("target").to_str().unwrap(), true).unwrap();
        for path in ["../outside", dir.path().join("outside").to_str().unwrap()] {
            assert_eq!(folder.get(path).await.unwrap(), None);
        }
    }
}
