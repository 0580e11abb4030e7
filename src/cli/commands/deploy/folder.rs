//! The folder of a cluster on the operator's machine.
//!
//! | file | content |
//! |---|---|
//! | `hosts.json` | the [`State`]. `deploy/cluster.sh` tells by it that the cluster is not a local one |
//! | `certs/` | the folder of `meridian cert`, with the key of the CA |
//! | `package-DIGEST` | a copy of the installed package, for hosts that are added later |
//! | `release-DIGEST/` | the same for several processors, as a [release](super::release) |
//! | `backup.key-DIGEST`, `backup.env-DIGEST` | copies of the `key_file` and the `env_file` of the backups |
//! | `certs.old-NUMBER/` | certificates that `fetch` has replaced |
//! | `lock` | locked while a command changes the cluster |

use super::{
    package::{Contents, Package, digest},
    release,
    spec::{Backup, Spec},
};
use crate::files::output_file::OutputFile;
use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{ErrorKind, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

const STATE: &str = "hosts.json";
/// Names in [`State::digests`].
pub(super) const KEY_FILE: &str = "backup.key";
pub(super) const ENV_FILE: &str = "backup.env";
pub(super) const CERTIFICATES: &str = "certs";

/// The description of a cluster. The folder has it, and so has each member.
#[derive(Clone, Default, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct State {
    pub spec: Spec,
    pub ssh_config: Option<PathBuf>,
    pub package: Option<Package>,
    /// Once this is set, no cluster is formed again.
    pub cluster_id: Option<String>,
    /// The id of the node on each host that has joined.
    pub nodes: BTreeMap<String, u64>,
    /// The node that `roll` has drained and not resumed yet.
    pub drained: Option<u64>,
    /// The hosts that an unfinished `roll` has restarted.
    pub rolled: Vec<String>,
    /// Rises with each change. 0: release 0.4 has written the description.
    #[serde(default)]
    pub generation: u64,
    /// Tells apart two descriptions that copies of a folder have given the same generation.
    #[serde(default)]
    pub fingerprint: String,
    /// The digests of the certificates, of `backup.key` and of the variables in `backup.env`.
    #[serde(default)]
    pub digests: BTreeMap<String, String>,
    /// The last settings with which all nodes have run, while `spec` has newer ones.
    pub proven: Option<Spec>,
    /// Set before a member gets new settings or another program, until it works with them.
    pub trial: Option<Trial>,
    /// The backups as they were last scheduled, also after `--backup off`.
    pub last_backup: Option<Backup>,
    /// Whether `wipe` has emptied the hosts.
    #[serde(default)]
    pub is_wiped: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Trial {
    /// Whether the cluster was healthy before. Then it must be so again before another member gets the change.
    pub was_healthy: bool,
}

impl State {
    /// Raises the generation if something has changed. Paths and logins do not count: they differ between operators.
    pub(super) fn advance(&mut self) -> anyhow::Result<()> {
        let mut shared = Self { generation: 0, fingerprint: String::new(), ssh_config: None, ..self.clone() };
        for host in &mut shared.spec.hosts {
            host.ssh = host.name().to_owned();
        }
        shared.backup_files().for_each(|(_, path)| path.clear());
        let fingerprint = digest(serde_json::to_vec(&shared)?);
        if fingerprint != self.fingerprint {
            self.generation += 1;
            self.fingerprint = fingerprint;
        }
        Ok(())
    }

    /// The paths of the files for backups on the operator's machine, each with its name in `digests`.
    pub(super) fn backup_files(&mut self) -> impl Iterator<Item = (&'static str, &mut PathBuf)> {
        let backups = self.spec.backup.iter_mut().chain(&mut self.last_backup);
        let files = backups.flat_map(|backup| [(KEY_FILE, &mut backup.key_file), (ENV_FILE, &mut backup.env_file)]);
        files.filter_map(|(name, path)| Some((name, path.as_mut()?)))
    }

    /// The backups that are scheduled, or else those that were.
    pub(super) fn latest_backup(&self) -> Option<&Backup> {
        self.spec.backup.as_ref().or(self.last_backup.as_ref())
    }
}

pub(super) struct Folder {
    pub path: PathBuf,
    _lock: Option<File>,
}

impl Folder {
    /// Opens the folder. For a command that `changes` something, creates and locks it.
    pub(super) fn open(path: &Path, changes: bool) -> anyhow::Result<Self> {
        let (path, name) = (std::path::absolute(path)?, path.display());
        ensure!(!path.join("settings").exists(), "{name} has a cluster on this machine; choose another --dir");
        if !changes {
            return Ok(Self { path, _lock: None });
        }
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&path);
        let lock = created
            .and_then(|()| File::create(path.join("lock")))
            .with_context(|| format!("cannot write to {name}"))?;
        lock.try_lock().with_context(|| format!("another command is changing the cluster of {name}"))?;
        Ok(Self { path, _lock: Some(lock) })
    }

    pub(super) fn certs(&self) -> PathBuf {
        self.path.join("certs")
    }

    pub(super) fn package(&self, package: &Package) -> PathBuf {
        if package.others.is_empty() {
            return self.path.join(format!("package-{}", package.digest));
        }
        let digests = String::from_iter(package.all().map(|one| one.digest.as_str()));
        self.path.join(format!("release-{}", digest(digests)))
    }

    pub(super) fn load(&self) -> anyhow::Result<Option<State>> {
        let path = self.path.join(STATE);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let damaged = || format!("{} is damaged; move it away, and run `fetch --hosts HOST`", path.display());
        serde_json::from_slice(&bytes).map(Some).with_context(damaged)
    }

    pub(super) fn save(&self, state: &State) -> anyhow::Result<()> {
        if self.load()?.as_ref() == Some(state) {
            return Ok(());
        }
        let (path, text) = (self.path.join(STATE), serde_json::to_string_pretty(state)?);
        let written = OutputFile::open(&path).and_then(|mut file| file.line(&text).and_then(|()| file.finish()));
        written.with_context(|| format!("cannot write {}", path.display()))
    }

    pub(super) fn keep_package(&self, package: &Package, contents: &Contents) -> anyhow::Result<()> {
        let path = self.package(package);
        if package.others.is_empty() {
            return self.keep_file(&path, &contents[&package.digest]);
        }

        fs::create_dir_all(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let mut sums = Vec::new();
        for one in package.all() {
            let name =
                format!("meridian{}", release::name_ending(one.kind, one.processor.as_deref().unwrap_or_default()));
            self.keep_file(&path.join(&name), &contents[&one.digest])?;
            writeln!(sums, "{}  {name}", one.digest)?;
        }
        self.keep_file(&path.join(release::SUMS), &sums)
    }

    fn keep_file(&self, path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
        let partial = self.path.join("package.partial");
        if path.exists() {
            return Ok(());
        }
        let written = File::create(&partial).and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()));
        written.and_then(|()| fs::rename(partial, path)).with_context(|| format!("cannot write {}", path.display()))
    }

    /// The copy of a file for backups. Each content has its own name, because older backups need the older key.
    pub(super) fn secret(&self, name: &str, digest: &str) -> PathBuf {
        let short = String::from_iter(digest.chars().filter(char::is_ascii_hexdigit).take(16));
        self.path.join(format!("{name}-{short}"))
    }

    pub(super) fn keep_secret(&self, name: &str, text: &str) -> anyhow::Result<()> {
        let path = self.secret(name, &digest(text));
        if path.exists() { Ok(()) } else { write_private(&path, text) }
    }
}

/// Writes a file that only its owner can read. It appears whole or not at all.
pub(super) fn write_private(path: &Path, text: &str) -> anyhow::Result<()> {
    let write = || {
        let partial = path.with_file_name("file.partial");
        let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&partial)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(partial, path)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}
