//! The data directory of a node, and the identity in it.
//!
//! | file | content |
//! |---|---|
//! | `LOCK` | locked while a process uses the directory |
//! | `identity.json` | the node's UUID, cluster and node id ([`Identity`]) |
//! | `start.json` | number and id of the node's latest start ([`Start`]) |
//! | `starts-seen.json` | the latest start of every other node, as far as this one knows |
//! | `map.bin` | the latest map |
//! | `sums.json` | checksums of the identity, the map and the starts of other nodes |
//! | `owner.json`, also in `log/` and `snapshots/` | ties these three parts together ([`owner`], [`parts`]) |
//! | `log/`, `snapshots/`, `RESERVE*` | see [`meridian_log`] |
//!
//! Invariants:
//! * two processes never use one directory at the same time: it is locked for as long as the [`DataDir`] exists;
//! * the UUID, cluster and node id of an identity never change after they were written;
//! * every start of a process has its own number and id, which are durable before the process uses the identity. So
//!   other nodes can tell a copy of the directory from the original;
//! * a file is replaced as a whole: temporary file, fsync, rename, fsync of the directory.

pub mod owner;
pub mod parts;
pub mod small_files;
mod sums;

use bytes::Bytes;
use meridian_base::key::NodeId;
use meridian_env::storage::{may_be, with_remedy};
use meridian_log::{
    aside,
    inventory::Inventory,
    reserve::{RESERVE_FILE, Reserve},
    segments::LogEnd,
};
use meridian_transport::starts::Start;
use owner::{OWNER_FILE, Owner, Owners, Part};
use parking_lot::Mutex;
use parts::BadPart;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use small_files::SmallFiles;
use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, File},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    sync::Arc,
};
use sums::{SUMS_FILE, Sums};

/// Version of `identity.json`.
const FORMAT: u32 = 1;
const IDENTITY_FILE: &str = "identity.json";
pub(crate) const LOCK_FILE: &str = "LOCK";
const MAP_FILE: &str = "map.bin";
/// The latest start of this node. The first release ignores this file and `starts-seen.json`.
const START_FILE: &str = "start.json";
/// The latest start of every other node.
const SEEN_FILE: &str = "starts-seen.json";
/// The small files without which the node cannot start again as itself.
const NEEDED_FILES: [&str; 3] = [IDENTITY_FILE, START_FILE, MAP_FILE];

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process uses it.
    #[error("the data directory {0} is in use by another process; stop it or choose another --data")]
    InUse(PathBuf),
    /// It cannot be read or written.
    #[error("the data directory {path}: {source}")]
    Io {
        /// File or directory.
        path: PathBuf,
        /// Cause.
        source: io::Error,
    },
    /// A small file is damaged.
    #[error("{path} is damaged ({cause})")]
    Damaged {
        /// File.
        path: PathBuf,
        /// Cause.
        cause: String,
    },
    /// Its parts do not belong together.
    #[error(
        "the data directory {path}: {bad}. With a part of its files, this node could lose acknowledged writes, so it has \
         changed nothing and does not start. Mount or put back that part; if it is lost, see \"A part is missing\" in \
         docs/operate/replace-a-node.md (`meridian docs replace-a-node#a-part-is-missing`)"
    )]
    Part {
        /// Directory.
        path: PathBuf,
        /// The part, and what is wrong with it.
        bad: BadPart,
    },
    /// Written by another version.
    #[error("{path} has format {found}, this binary reads format {FORMAT}; use the binary that wrote it")]
    Format {
        /// File.
        path: PathBuf,
        /// Format found.
        found: u32,
    },
}

/// The identity of a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    format: u32,
    /// Random, created at the first start.
    pub uuid: String,
    /// Its cluster, once it has joined one.
    pub cluster_id: Option<String>,
    /// Its node id in that cluster.
    pub node: Option<NodeId>,
    /// True on the node that formed the cluster.
    pub founder: bool,
}

impl Identity {
    /// A new identity, without a cluster.
    #[must_use]
    pub fn new(uuid: String) -> Self {
        Self { format: FORMAT, uuid, cluster_id: None, node: None, founder: false }
    }
}

/// A folder with files of a node.
#[derive(Clone, Debug)]
pub struct Folder {
    /// Its path.
    pub path: PathBuf,
    /// The room for the time when its disk is full. Folders on one file system share it.
    pub reserve: Arc<Reserve>,
}

impl Folder {
    fn at(path: PathBuf, others: &[&Self]) -> Self {
        let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
        // A folder that does not exist yet is created in the first of the others.
        let beside = others.iter().find(|other| device(&path).is_none_or(|own| device(&other.path) == Some(own)));
        let reserve = beside.map_or_else(|| Arc::new(Reserve::open(&path)), |other| Arc::clone(&other.reserve));
        Self { path, reserve }
    }
}

/// A locked data directory.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    folders: [Folder; 3],
    inventory: Arc<Inventory>,
    small_files: Arc<SmallFiles>,
    /// Locked while one of its files is replaced.
    sums: Mutex<Sums>,
    _lock: File,
}

impl DataDir {
    /// Locks the directory. If it does not exist, creates it with access only for its owner.
    ///
    /// # Errors
    /// [`DataDirError::InUse`] when another process uses it; IO errors with the absolute path.
    pub fn open(path: &Path) -> Result<Self, DataDirError> {
        let path = &std::path::absolute(path).map_err(io_at(path))?;
        create_private(path).map_err(io_at(path))?;
        let lock_path = path.join(LOCK_FILE);
        let lock =
            File::options().create(true).write(true).truncate(false).open(&lock_path).map_err(io_at(&lock_path))?;
        let data = Self::lock(path, lock)?;
        if let Ok(Some(start)) = data.read_json::<Start>(START_FILE)
            && let Ok(Some(bytes)) = data.read(Part::Root, SUMS_FILE)
        {
            *data.sums.lock() = Sums::decode(&bytes, start.process);
        }
        Ok(data)
    }

    /// Locks a directory that must exist. Changes nothing in it, so it may be on a disk that can only be read.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_existing(path: &Path) -> Result<Self, DataDirError> {
        // A copy may lack the lock file, and then no node runs in it.
        let lock = File::open(path.join(LOCK_FILE)).or_else(|error| match error.kind() {
            io::ErrorKind::NotFound => File::open(path),
            _ => Err(error),
        });
        Self::lock(path, lock.map_err(io_at(path))?)
    }

    fn lock(path: &Path, lock: File) -> Result<Self, DataDirError> {
        match lock.try_lock() {
            Ok(()) => {
                let top = Folder::at(path.to_owned(), &[]);
                let log = Folder::at(path.join("log"), &[&top]);
                let snapshots = Folder::at(path.join("snapshots"), &[&top, &log]);
                let inventory = Arc::new(Inventory::of(path));
                for file in NEEDED_FILES.map(|name| path.join(name)) {
                    // A file that is empty already is damaged, and not lost during this run.
                    if let Ok(found) = fs::metadata(&file) {
                        inventory.add(&file, found.len().min(1));
                    }
                }
                Ok(Self {
                    path: path.to_owned(),
                    folders: [top, log, snapshots],
                    inventory,
                    small_files: Arc::default(),
                    sums: Mutex::default(),
                    _lock: lock,
                })
            }
            Err(fs::TryLockError::WouldBlock) => Err(DataDirError::InUse(path.to_owned())),
            Err(fs::TryLockError::Error(source)) => Err(DataDirError::Io { path: path.join(LOCK_FILE), source }),
        }
    }

    /// The directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The directory itself, `log/` and `snapshots/`. Each may be on a file system of its own.
    #[must_use]
    pub const fn folders(&self) -> &[Folder; 3] {
        &self.folders
    }

    /// The files that the node needs.
    #[must_use]
    pub const fn inventory(&self) -> &Arc<Inventory> {
        &self.inventory
    }

    /// The small files that this process has read or written.
    #[must_use]
    pub const fn small_files(&self) -> &Arc<SmallFiles> {
        &self.small_files
    }

    /// The path of a file or folder in the directory.
    #[must_use]
    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    /// The stored identity, if there is one.
    ///
    /// # Errors
    /// When it cannot be read or is damaged.
    pub fn identity(&self) -> Result<Option<Identity>, DataDirError> {
        let path = self.join(IDENTITY_FILE);
        self.check_sum(IDENTITY_FILE)?;
        let Some(bytes) = self.read(Part::Root, IDENTITY_FILE)? else { return Ok(None) };
        let identity: Identity = serde_json::from_slice(&bytes)
            .map_err(|error| DataDirError::Damaged { path: path.clone(), cause: error.to_string() })?;
        if identity.format != FORMAT {
            return Err(DataDirError::Format { path, found: identity.format });
        }
        Ok(Some(identity))
    }

    /// Saves the identity. It is durable when this returns.
    ///
    /// # Errors
    /// IO errors with the path.
    pub fn save_identity(&self, identity: &Identity) -> Result<(), DataDirError> {
        let bytes = serde_json::to_vec_pretty(identity).expect("an identity is plain data");
        self.replace(IDENTITY_FILE, &bytes)
    }

    /// The map that was saved last, if there is one.
    ///
    /// # Errors
    /// When it cannot be read, or its checksum is wrong.
    pub fn map(&self) -> Result<Option<Vec<u8>>, DataDirError> {
        self.check_sum(MAP_FILE)?;
        match self.read(Part::Root, MAP_FILE)? {
            Some(bytes) if bytes.is_empty() => {
                Err(DataDirError::Damaged { path: self.join(MAP_FILE), cause: "it is empty".to_owned() })
            }
            bytes => Ok(bytes.map(Vec::from)),
        }
    }

    /// Saves the map. It is durable when this returns.
    ///
    /// # Errors
    /// IO errors with the path.
    pub fn save_map(&self, bytes: &[u8]) -> Result<(), DataDirError> {
        self.replace(MAP_FILE, bytes)
    }

    /// The next start of the node, by the process with this random id. [`Self::save_start`] records it.
    ///
    /// # Errors
    /// When the file cannot be read or is damaged.
    pub fn next_start(&self, process: u64) -> Result<Start, DataDirError> {
        self.check_sum(START_FILE)?;
        Ok(self.read_json::<Start>(START_FILE)?.unwrap_or_default().next(process))
    }

    /// Records a start. It is durable when this returns.
    ///
    /// # Errors
    /// IO errors with the path.
    pub fn save_start(&self, start: &Start) -> Result<(), DataDirError> {
        let mut sums = self.sums.lock();
        sums.process = Some(start.process);
        for name in [MAP_FILE, SEEN_FILE] {
            // A damaged file keeps its sum until it is replaced.
            if let Some(bytes) = self.read(Part::Root, name)?.filter(|bytes| !sums.is_damaged(name, bytes)) {
                sums.set(name, &bytes);
            }
        }
        drop(sums);
        self.replace(START_FILE, &serde_json::to_vec_pretty(start).expect("a start is plain data"))
    }

    /// The `owner.json` of all parts.
    ///
    /// # Errors
    /// When one cannot be read or is damaged.
    pub fn owners(&self) -> Result<Owners, DataDirError> {
        let mut owners = Owners::default();
        for part in
            Part::ALL.into_iter().filter(|part| may_be(&self.folders[*part as usize].path, fs::Metadata::is_dir))
        {
            owners.0[part as usize] = self.read_json_in(part, OWNER_FILE)?;
        }
        Ok(owners)
    }

    /// Writes the [next round](Owners::next_round) to all parts. It is durable when this returns.
    ///
    /// # Errors
    /// When a file cannot be read or written. The parts still belong together then.
    pub fn write_round(&self, uuid: &str, log: LogEnd) -> Result<(), DataDirError> {
        self.owners()?.next_round(uuid, log).iter().try_for_each(|(part, owner)| self.save_owner(*part, owner))
    }

    /// Notes in the directory itself how far the log reaches. It is durable when this returns.
    ///
    /// # Errors
    /// When the file cannot be read or written.
    pub fn note_log_end(&self, log: LogEnd) -> Result<(), DataDirError> {
        match self.read_json::<Owner>(OWNER_FILE)? {
            Some(owner) if owner.log_id == log.id && owner.log_next_frame < log.next_frame => {
                self.save_owner(Part::Root, &Owner { log_next_frame: log.next_frame, ..owner })
            }
            _ => Ok(()),
        }
    }

    fn save_owner(&self, part: Part, owner: &Owner) -> Result<(), DataDirError> {
        let folder = &self.folders[part as usize];
        let path = folder.path.join(OWNER_FILE);
        let bytes = serde_json::to_vec_pretty(owner).expect("an owner is plain data");
        self.small_files.replace(&path, &folder.reserve, &bytes).map_err(io_at(&path))
    }

    /// The starts of other nodes that [`Self::save_starts_seen`] saved.
    ///
    /// # Errors
    /// When the file cannot be read or is damaged.
    pub fn starts_seen(&self) -> Result<BTreeMap<NodeId, Start>, DataDirError> {
        if let Err(error @ DataDirError::Damaged { .. }) = self.check_sum(SEEN_FILE) {
            tracing::error!(%error, "the record of other nodes' starts cannot be read; it is built again");
            return Ok(BTreeMap::new());
        }
        Ok(self.read_json(SEEN_FILE)?.unwrap_or_default())
    }

    /// Saves the latest start of every other node. They are durable when this returns.
    ///
    /// # Errors
    /// IO errors with the path.
    pub fn save_starts_seen(&self, seen: &BTreeMap<NodeId, Start>) -> Result<(), DataDirError> {
        self.replace(SEEN_FILE, &serde_json::to_vec(seen).expect("starts are plain data"))
    }

    /// Moves the files of a stopped node [aside], so that a new node can start in the directory. The identity goes last.
    ///
    /// # Errors
    /// IO errors with the path. The call can be repeated.
    pub fn move_aside(self, now_ms: u64) -> Result<(), DataDirError> {
        let [top, log, snapshots] = &self.folders;
        for folder in [&log.path, &snapshots.path].into_iter().filter(|folder| may_be(folder, fs::Metadata::is_dir)) {
            let listed = fs::read_dir(folder).and_then(|files| files.map(|file| Ok(file?.file_name())).collect());
            let mut names: Vec<OsString> = listed.map_err(io_at(folder))?;
            names.retain(|name| !name.to_string_lossy().starts_with(RESERVE_FILE));
            move_to_case(folder, &names, now_ms).map_err(io_at(folder))?;
        }
        let names = [SUMS_FILE, MAP_FILE, OWNER_FILE, SEEN_FILE, START_FILE, IDENTITY_FILE].map(OsString::from);
        move_to_case(&top.path, &names, now_ms).map_err(io_at(&top.path))
    }

    fn read(&self, part: Part, name: &str) -> Result<Option<Bytes>, DataDirError> {
        let folder = &self.folders[part as usize];
        let path = folder.path.join(name);
        self.small_files.read(&path, &folder.reserve).map_err(io_at(&path))
    }

    fn check_sum(&self, name: &str) -> Result<(), DataDirError> {
        let sums = self.sums.lock();
        if self.read(Part::Root, name)?.is_some_and(|bytes| sums.is_damaged(name, &bytes)) {
            return Err(DataDirError::Damaged {
                path: self.join(name),
                cause: format!("{SUMS_FILE} has another checksum"),
            });
        }
        Ok(())
    }

    fn read_json_in<T: DeserializeOwned>(&self, part: Part, name: &str) -> Result<Option<T>, DataDirError> {
        let Some(bytes) = self.read(part, name)? else { return Ok(None) };
        let path = self.folders[part as usize].path.join(name);
        serde_json::from_slice(&bytes)
            .map(Some)
            .map_err(|error| DataDirError::Damaged { path, cause: error.to_string() })
    }

    fn read_json<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, DataDirError> {
        self.read_json_in(Part::Root, name)
    }

    fn replace(&self, name: &str, bytes: &[u8]) -> Result<(), DataDirError> {
        let path = self.join(name);
        let [top, ..] = &self.folders;
        let sums_path = self.join(SUMS_FILE);
        let mut sums = self.sums.lock();
        self.small_files.remove(&sums_path, &top.reserve).map_err(io_at(&sums_path))?;
        sums.forget(name);
        self.small_files.replace(&path, &top.reserve, bytes).map_err(io_at(&path))?;
        sums.set(name, bytes);
        if sums.process.is_some() {
            // This fails on a full disk. The next start then takes the files as they are.
            let _unchecked = self.small_files.replace_unsynced(&sums_path, &top.reserve, &sums.encode());
        }
        if NEEDED_FILES.contains(&name) {
            self.inventory.add(&path, 1);
        }
        Ok(())
    }
}

/// Creates a directory that only its owner can enter. Parent directories get the usual permissions. All new directories
/// are durable when this returns. If the directory exists and other users have access to it, logs a warning.
fn create_private(path: &Path) -> io::Result<()> {
    let is_missing = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
    let new: Vec<&Path> = path.ancestors().take_while(is_missing).collect();
    if let Some(parent) = path.parent() {
        meridian_log::create_folders(parent)?;
    }
    match fs::DirBuilder::new().mode(0o700).create(path) {
        // `is_dir` also accepts a link to a directory.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {
            let mode = fs::metadata(path)?.permissions().mode();
            if mode & 0o007 != 0 {
                let path = path.display();
                tracing::warn!(
                    "every user of this machine can read the data directory {path}: run `chmod o-rwx {path}`"
                );
            }
        }
        created => created.map_err(|error| meridian_log::cause_of_creation(path, error))?,
    }
    // The entry of a directory is in its parent. A parent that this user may not read cannot be synced.
    let sync = |parent: &Path| match File::open(parent) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        opened => opened?.sync_all(),
    };
    new.iter().filter_map(|path| path.parent()).try_for_each(sync)
}

fn move_to_case(folder: &Path, names: &[OsString], now_ms: u64) -> io::Result<()> {
    let case = aside::new_case(folder, now_ms, "node")?;
    for name in names.iter().filter(|name| may_be(&folder.join(name), fs::Metadata::is_file)) {
        fs::rename(folder.join(name), case.join(name))?;
    }
    File::open(folder)?.sync_all()
}

fn io_at(path: &Path) -> impl Fn(io::Error) -> DataDirError + '_ {
    |source| DataDirError::Io { path: path.to_owned(), source: with_remedy(&source) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_used_by_one_process_and_keeps_its_identity() {
        let dir = tempfile::tempdir().unwrap();
        let held = DataDir::open(dir.path()).unwrap();
        assert!(matches!(DataDir::open(dir.path()), Err(DataDirError::InUse(_))));
        assert_eq!(held.identity().unwrap(), None);
        let mut identity = Identity::new("u".to_owned());
        identity.node = Some(NodeId(3));
        held.save_identity(&identity).unwrap();
        drop(held);
        assert_eq!(DataDir::open(dir.path()).unwrap().identity().unwrap(), Some(identity));
    }

    #[test]
    fn a_new_directory_is_private_and_an_old_one_keeps_its_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let (new, old) = (dir.path().join("nodes/new"), dir.path().join("old"));
        drop(DataDir::open(&new).unwrap());
        assert_eq!(mode(&new), 0o700);
        fs::create_dir(&old).unwrap();
        fs::set_permissions(&old, fs::Permissions::from_mode(0o755)).unwrap();
        drop(DataDir::open(&old).unwrap());
        assert_eq!(mode(&old), 0o755);
    }

    #[test]
    fn errors_contain_the_absolute_path() {
        let error = DataDir::open(Path::new("Cargo.toml")).unwrap_err().to_string();
        let whole = std::env::current_dir().unwrap().join("Cargo.toml");
        assert!(error.contains(&*whole.to_string_lossy()), "{error}");
    }

    #[test]
    fn every_start_has_a_number_and_lists_the_earlier_ones() {
        let dir = tempfile::tempdir().unwrap();
        let starts = [7, 8, u64::MAX].map(|process| {
            let data = DataDir::open(dir.path()).unwrap();
            let start = data.next_start(process).unwrap();
            data.save_start(&start).unwrap();
            start
        });
        assert_eq!(starts[2], Start { count: 3, process: u64::MAX, earlier: vec![8, 7], log_next_frame: 0 });
        let seen = BTreeMap::from([(NodeId(2), starts[1].clone()), (NodeId(12), starts[2].clone())]);
        let held = DataDir::open(dir.path()).unwrap();
        assert_eq!(held.starts_seen().unwrap(), BTreeMap::new());
        held.save_starts_seen(&seen).unwrap();
        assert_eq!(held.starts_seen().unwrap(), seen);
    }

    #[test]
    fn a_changed_map_is_damage_unless_another_release_has_run_since() {
        let dir = tempfile::tempdir().unwrap();
        let start = |process| {
            let data = DataDir::open(dir.path()).unwrap();
            data.save_start(&data.next_start(process).unwrap()).unwrap();
            data
        };
        start(1).save_map(b"map 1").unwrap();
        assert_eq!(start(2).map().unwrap().unwrap(), b"map 1");
        fs::write(dir.path().join(MAP_FILE), b"map 3").unwrap();
        for process in [3, 4] {
            assert!(matches!(start(process).map(), Err(DataDirError::Damaged { .. })));
        }
        fs::write(dir.path().join(START_FILE), serde_json::to_vec(&Start::default().next(5)).unwrap()).unwrap();
        assert_eq!(start(6).map().unwrap().unwrap(), b"map 3");
    }

    #[test]
    fn a_damaged_identity_is_refused_with_its_file_name() {
        let dir = tempfile::tempdir().unwrap();
        let held = DataDir::open(dir.path()).unwrap();
        fs::write(held.join(IDENTITY_FILE), b"{\"format\":1").unwrap();
        let error = held.identity().unwrap_err().to_string();
        assert!(error.contains("identity.json is damaged"), "{error}");
    }
}
