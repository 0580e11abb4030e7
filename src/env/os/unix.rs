//! What Linux and macOS have in common.

use rustix::{
    process::{Resource, Rlimit, getrlimit, setrlimit},
    time::{ClockId, clock_gettime},
};
use std::{
    fs::Metadata,
    os::{fd::AsRawFd as _, unix::fs::PermissionsExt as _},
    time::Duration,
};
use tokio::net::TcpStream;

/// Paths that lead to standard output.
pub const STDOUT_PATHS: [&str; 3] = ["/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"];
/// macOS calls its hard limit of open files "unlimited", and may refuse more than this `OPEN_MAX`.
const OPEN_FILES_GRANTED: u64 = 10_240;

/// The memory and the threads of this process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProcessStatus {
    /// Bytes in RAM, with the code and other mapped files.
    pub resident_bytes: u64,
    /// Bytes that no file backs, in RAM or in swap. The kernel cannot drop them, so it kills the process if they do not fit.
    pub anonymous_bytes: u64,
    /// The size of the address space.
    pub virtual_bytes: u64,
    /// Known only on Linux.
    pub threads: Option<u64>,
}

#[inline]
pub(super) fn read_clock(clock: ClockId) -> Duration {
    let time = clock_gettime(clock);
    Duration::new(time.tv_sec.max(0) as u64, time.tv_nsec.clamp(0, 999_999_999) as u32)
}

pub(crate) fn wall_time() -> Duration {
    read_clock(ClockId::Realtime)
}

pub(crate) fn cpu_time() -> Duration {
    read_clock(ClockId::ProcessCPUTime)
}

pub(crate) fn descriptor(stream: &TcpStream) -> Option<i32> {
    Some(stream.as_raw_fd())
}

/// Whether every user of the machine has a permission on a file.
#[must_use]
pub fn is_open_to_all(file: &Metadata) -> Option<bool> {
    Some(file.permissions().mode() & 0o007 != 0)
}

/// How many files this process may have open.
#[must_use]
pub fn open_files_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Allows as many open files as the system grants. Processes begin with 256 on macOS, and often with 1,024 on Linux.
pub fn raise_open_files_limit() {
    raise_limit(getrlimit(Resource::Nofile), |limit| setrlimit(Resource::Nofile, limit).is_ok());
}

fn raise_limit(Rlimit { current, maximum }: Rlimit, mut set: impl FnMut(Rlimit) -> bool) {
    let is_granted = set(Rlimit { current: maximum, maximum });
    if !is_granted && current.is_some_and(|current| current < OPEN_FILES_GRANTED) {
        set(Rlimit { current: Some(OPEN_FILES_GRANTED), maximum });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_limit_is_followed_by_a_smaller_one_and_none_falls() {
        for (before, maximum, after) in [(256, Some(90_000), 90_000), (256, None, 10_240), (20_000, None, 20_000)] {
            let mut current = Some(before);
            raise_limit(Rlimit { current, maximum }, |wanted| {
                current = wanted.current.or(current);
                wanted.current.is_some()
            });
            assert_eq!(current, Some(after));
        }
    }
}
