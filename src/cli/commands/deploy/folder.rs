//! The folder of a cluster on the operator's machine.
//!
//! | file | content |
//! |---|---|
//! | `hosts.json` | the [`State`]. `deploy/cluster.sh` tells by it that the cluster is not a local one |
//! | `certs/` | the folder of `meridian cert`, with the key of the CA |
//! | `package-DIGEST` | a copy of the installed package, for hosts that are added later |
//! | `lock` | locked while a command changes the cluster |

use super::{package::Package, spec::Spec};
use crate::files::output_file::OutputFile;
use anyhow::{Context as _, ensure};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{ErrorKind, Write as _},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

const STATE: &str = "hosts.json";

/// The facts that the hosts cannot tell when they are down or have lost their disks.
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
        self.path.join(format!("package-{}", package.digest))
    }

    pub(super) fn load(&self) -> anyhow::Result<Option<State>> {
        let path = self.path.join(STATE);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let damaged =
            || format!("{} is damaged; move it away, and run `up` with all hosts and settings", path.display());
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

    pub(super) fn keep_package(&self, package: &Package, bytes: &[u8]) -> anyhow::Result<()> {
        let (path, partial) = (self.package(package), self.path.join("package.partial"));
        if path.exists() {
            return Ok(());
        }
        let written = File::create(&partial).and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()));
        written.and_then(|()| fs::rename(partial, &path)).with_context(|| format!("cannot write {}", path.display()))
    }

    /// Forgets the cluster. Certificates and packages stay.
    pub(super) fn forget(&self) -> anyhow::Result<()> {
        Ok(fs::remove_file(self.path.join(STATE))?)
    }
}
