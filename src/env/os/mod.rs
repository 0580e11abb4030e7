//! All that differs between operating systems. `docs/operate/platforms.md` tells users what each one lacks.
//!
//! | file | for |
//! |---|---|
//! | `unix.rs` | Linux and macOS alike |
//! | `linux.rs`, `macos.rs` | the same functions for each of the two |
//! | `portable.rs` | those of macOS that work on any Unix, so that tests run them on Linux |
//! | `windows.rs` | only what the client library needs |
//!
//! Invariant: an answer is a value, `None` or `Unsupported` for "unknown", or an error. An empty list never stands for an error.

#[cfg(all(unix, any(test, feature = "node", target_os = "linux")))]
pub mod charges;
#[cfg(target_os = "linux")]
mod linux;
#[cfg(all(unix, not(target_os = "linux")))]
mod macos;
#[cfg(all(unix, any(test, feature = "node", target_os = "linux")))]
pub mod memory_limit;
#[cfg(all(unix, any(test, all(feature = "node", not(target_os = "linux")))))]
mod portable;
#[cfg(unix)]
pub mod send_queues;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(all(unix, not(target_os = "linux")))]
pub use macos::*;
#[cfg(unix)]
pub use unix::*;
#[cfg(windows)]
pub use windows::*;
