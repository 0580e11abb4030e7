//! Checks the files in `deploy/` against the binary.

#![allow(clippy::unwrap_used, reason = "a test stops at what it did not expect")]

mod containers;
mod monitoring;
mod scripts;

use std::path::PathBuf;

/// The root of the repository.
pub(crate) fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}
