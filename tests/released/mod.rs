//! Checks that data, backups, commands and programs of released versions still work. docs/operate/compatibility.md lists the promises.
//!
//! Each folder has the files that a release wrote, and commands and programs that it accepted. `commits` names the
//! releases. `record.py` records the files again from the binary of a release, with the modules in `steps`. Unit tests
//! in `src/` check the messages whose codecs are private, and the log of the placement driver.

mod backups;
mod commands;
mod data;
mod fifth;
mod fourth;
mod hosts;
mod messages;
#[allow(dead_code, unused_qualifications, clippy::all, clippy::large_futures, reason = "they only have to compile")]
mod programs;
mod recorded;
mod seventh;
mod sixth;
mod start;
mod third;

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
