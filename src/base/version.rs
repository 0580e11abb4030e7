//! The version of this program.
//!
//! The binary knows the commit that it was built from, and sets it here at its start. If a layer had the commit as a
//! constant, each new commit would compile that layer and all above it again.

use std::sync::OnceLock;

static BUILD: OnceLock<&'static str> = OnceLock::new();

/// Sets the result of [`of_build`]. Only the first call counts.
pub fn set_build(version: &'static str) {
    BUILD.get_or_init(|| version);
}

/// The release, followed by the commit if it is known: `0.3.0+47c940a1b2c3`.
#[must_use]
pub fn of_build() -> &'static str {
    BUILD.get().copied().unwrap_or(env!("CARGO_PKG_VERSION"))
}
