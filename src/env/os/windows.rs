//! What the client library needs of Windows. No node runs there.

use std::{
    fs::Metadata,
    sync::LazyLock,
    time::{Duration, Instant, UNIX_EPOCH},
};
use tokio::net::TcpStream;

pub(crate) fn wall_time() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// `Instant` reads `QueryPerformanceCounter`. Microsoft's "Acquiring high-resolution time stamps" says that it counts standby and
/// hibernation.
pub(crate) fn time_with_sleep() -> Duration {
    static FIRST_READING: LazyLock<Instant> = LazyLock::new(Instant::now);
    FIRST_READING.elapsed()
}

pub(crate) fn coarse_time() -> Duration {
    time_with_sleep()
}

/// Only nodes ask for it.
pub(crate) const fn cpu_time() -> Duration {
    Duration::ZERO
}

/// Sockets have handles, whose numbers say nothing about a limit.
pub(crate) const fn descriptor(_stream: &TcpStream) -> Option<i32> {
    None
}

/// Always `None`, because access control lists are not read.
#[must_use]
pub const fn is_open_to_all(_file: &Metadata) -> Option<bool> {
    None
}
