//! The suites that run the `meridian` binary.
//!
//! They are one program, because cargo runs programs one after the other, and these tests mostly wait.
//! `cargo test --test binary cli:: -- --include-ignored` runs one suite.

#![allow(clippy::unwrap_used, reason = "a test stops at what it did not expect")]

mod cli;
mod console;
mod drill;
mod processes;
mod released;
