//! Checks that the data of all releases, and the messages, commands and programs of the last one, still work.
//! docs/operate/compatibility.md lists the promises.
//!
//! Each folder has the files that a release wrote. That of the last release also has its interfaces. `commits` names the releases.
//! `record.py` records the files from the binary of a release, with the modules in `steps`. Unit tests in `src/` check the messages
//! whose codecs are private, and the log of the placement driver.

mod backups;
mod commands;
mod data;
mod hosts;
mod keyspaces;
mod losses;
mod messages;
mod names;
mod nodes;
#[allow(dead_code, unused_qualifications, clippy::all, clippy::large_futures, reason = "they only have to compile")]
mod programs;
mod recorded;
mod repairs;
mod start;
mod stores;

use crate::processes::{etcd_json, fleet};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// The folder with the files of a release.
pub(crate) fn release(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released").join(name)
}

/// Copies a folder with all that is in it.
pub(crate) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}
