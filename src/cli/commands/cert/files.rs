//! The files of `meridian cert`. They are written once, and no command replaces them but `cert user`, and `cert renew` with
//! `--finish` or `--keep-ca`.
//!
//! Invariants:
//! * only the owner may read a private key;
//! * if a file cannot be written, those written before it are deleted, because they belong together.

use crate::files::output_file::OutputFile;
use anyhow::{Context as _, bail};
use meridian_tls::text;
use std::{
    fs::{self, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

/// Certificate of a node, its private key, and the certificates of the CAs that it trusts. Secrets made by cert-manager
/// use the same names.
pub(super) const OF_NODE: [&str; 3] = [CERTIFICATE, KEY, AUTHORITIES];
pub(super) const CERTIFICATE: &str = "tls.crt";
pub(super) const KEY: &str = "tls.key";
pub(super) const AUTHORITIES: &str = "ca.crt";

/// A file to write, with its content.
pub(super) type NewFile = (PathBuf, String);

/// The files of a folder for a node: its certificate with the private key, and the CAs that it trusts.
pub(super) fn of_node(folder: &Path, (certificate, key): &(String, String), authorities: &str) -> [NewFile; 3] {
    let content = [certificate.as_str(), key, authorities];
    [0, 1, 2].map(|file| (folder.join(OF_NODE[file]), content[file].to_owned()))
}

pub(super) fn read(path: &Path) -> anyhow::Result<String> {
    let text = text::read(path).and_then(|text| String::from_utf8(text).map_err(io::Error::other));
    text.with_context(|| format!("cannot read {}", path.display()))
}

/// Whether these files exist. It is an error if some do and others do not.
pub(super) fn exist(paths: &[PathBuf]) -> anyhow::Result<bool> {
    let (mut found, mut missing) = (None, None);
    for path in paths {
        let exists = path.try_exists().with_context(|| format!("cannot read {}", path.display()))?;
        *(if exists { &mut found } else { &mut missing }) = Some(path);
    }
    match (found, missing) {
        (Some(found), Some(missing)) => bail!(
            "{} exists, but {} does not, and they belong together: bring back the missing file, or give another folder; \
             nothing was changed",
            found.display(),
            missing.display()
        ),
        (found, _) => Ok(found.is_some()),
    }
}

/// Writes files that do not exist yet, and their folders.
pub(super) fn write(files: &[NewFile]) -> anyhow::Result<()> {
    for (written, (path, content)) in files.iter().enumerate() {
        if let Err(error) = write_one(path, content) {
            for (path, _) in &files[..written] {
                // The first error is the one to report.
                let _ = fs::remove_file(path);
            }
            return Err(error).with_context(|| format!("cannot write {}", path.display()));
        }
    }
    Ok(())
}

fn write_one(path: &Path, content: &str) -> io::Result<()> {
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder)?;
    }
    let is_key = path.extension().is_some_and(|extension| extension == "key");
    let mode = if is_key { 0o600 } else { 0o644 };
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    let written = file.write_all(content.as_bytes()).and_then(|()| file.sync_all());
    written.inspect_err(|_| drop(fs::remove_file(path)))
}

/// Replaces a file by a copy of another one. The mode stays.
pub(super) fn replace(path: &Path, by: &Path) -> anyhow::Result<()> {
    rewrite(path, &read(by)?)
}

/// Replaces the content of a file. The mode stays.
pub(super) fn rewrite(path: &Path, content: &str) -> anyhow::Result<()> {
    let replace = || {
        let mut file = OutputFile::open(path)?;
        file.line(content.trim_end())?;
        file.finish()
    };
    replace().with_context(|| format!("cannot write {}", path.display()))
}
