//! Reads what the kernel counts for a limit of memory, and cannot reclaim without swap.
//!
//! The names are those of the kernel's `Documentation/admin-guide/cgroup-v2.rst`, `cgroup-v1/memory.rst` and `filesystems/proc.rst`.

use std::{fs, path::PathBuf};

/// The file with these figures.
#[derive(Clone, Debug)]
pub enum Charges {
    /// `/proc/meminfo`.
    OfMachine(PathBuf),
    /// The `memory.stat` of a control group.
    OfGroup(PathBuf),
}

/// In bytes. A figure that cannot be read is 0.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Charged {
    /// The anonymous memory of all processes in a group. 0 for a machine.
    pub processes: u64,
    /// Files on tmpfs, and other shared memory.
    pub tmpfs: u64,
    /// The buffers of sockets. Only version 2 of control groups tells them.
    pub sockets: u64,
}

impl Charges {
    /// Reads the file.
    pub fn read(&self) -> Charged {
        let (Self::OfMachine(file) | Self::OfGroup(file)) = self;
        Charged::parse(&fs::read_to_string(file).unwrap_or_default())
    }
}

impl Charged {
    fn parse(text: &str) -> Self {
        // In version 1, only the totals include the groups below.
        let first = |names: &[&str]| names.iter().find_map(|name| figure(text, name)).unwrap_or(0);
        Self {
            processes: first(&["total_rss", "anon"]),
            tmpfs: first(&["total_shmem", "shmem", "Shmem"]),
            sockets: first(&["sock"]),
        }
    }
}

/// The bytes in a line `NAME BYTES` or `NAME: NUMBER kB`.
pub(super) fn figure(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix([' ', ':']))?.trim();
    match value.strip_suffix("kB") {
        Some(kib) => kib.trim().parse::<u64>().ok()?.checked_mul(1024),
        None => value.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_file_is_read() {
        for (text, processes, tmpfs) in [
            ("anon_thp 1\nanon 5\nfile 9\nshmem 7\n", 5, 7),
            ("rss 1\nshmem 2\ntotal_rss_huge 3\ntotal_rss 5\ntotal_shmem 7\n", 5, 7),
            ("AnonPages:  9 kB\nShmemHugePages: 1 kB\nShmem:      2 kB\n", 0, 2_048),
            ("", 0, 0),
        ] {
            assert_eq!(Charged::parse(text), Charged { processes, tmpfs, sockets: 0 }, "{text}");
        }
        assert_eq!(Charged::parse("sock_throttled 1\nsock 8\n").sockets, 8);
    }
}
