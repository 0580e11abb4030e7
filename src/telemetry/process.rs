//! What the kernel tells of this process, for the memory limit and the usual `process_*` metrics.

use crate::{
    METRICS, PROCESS_CPU_SECONDS_TOTAL, PROCESS_RESIDENT_MEMORY_BYTES, PROCESS_THREADS, PROCESS_VIRTUAL_MEMORY_BYTES,
};
use meridian_env::Clock as _;
use std::{fs::File, os::unix::fs::FileExt as _, sync::OnceLock};

/// Most bytes of `/proc/self/status` that are read. It has about 1,500, and more if the user is in many groups.
const STATUS_BYTES_MAX: usize = 16 << 10;

/// The memory and the threads of this process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Status {
    /// Bytes in RAM, with the code and other mapped files.
    pub resident_bytes: u64,
    /// Bytes that no file backs, in RAM or in swap. The kernel cannot drop them, so it kills the process if they do not fit.
    pub anonymous_bytes: u64,
    virtual_bytes: u64,
    threads: u64,
}

impl Status {
    /// Asks the kernel, which takes some microseconds. `None` on systems other than Linux.
    #[must_use]
    pub fn now() -> Option<Self> {
        // Stays open, so that it can also be read when the process has no descriptor left.
        static FILE: OnceLock<Option<File>> = OnceLock::new();
        let file = FILE.get_or_init(|| File::open("/proc/self/status").ok()).as_ref()?;
        let mut bytes = vec![0; STATUS_BYTES_MAX];
        let count = file.read_at(&mut bytes, 0).ok()?;
        Self::parse(&String::from_utf8_lossy(&bytes[..count]))
    }

    fn parse(text: &str) -> Option<Self> {
        let number = |name: &str| {
            let value = text.lines().find_map(|line| line.strip_prefix(name))?;
            value.split_whitespace().next()?.parse::<u64>().ok()
        };
        let resident_kib = number("VmRSS:")?;
        // Some sandboxes tell neither of the two.
        let anonymous_kib = number("RssAnon:").unwrap_or(resident_kib) + number("VmSwap:").unwrap_or(0);
        Some(Self {
            resident_bytes: resident_kib << 10,
            anonymous_bytes: anonymous_kib << 10,
            virtual_bytes: number("VmSize:")? << 10,
            threads: number("Threads:")?,
        })
    }
}

/// The metrics that are read for each scrape, in the text form of Prometheus. They bypass the recorder, whose counters
/// have no fractions.
#[must_use]
pub fn render() -> String {
    let mut values = vec![(PROCESS_CPU_SECONDS_TOTAL, meridian_env::clock().cpu().as_secs_f64())];
    if let Some(status) = Status::now() {
        values.push((PROCESS_RESIDENT_MEMORY_BYTES, status.resident_bytes as f64));
        values.push((PROCESS_VIRTUAL_MEMORY_BYTES, status.virtual_bytes as f64));
        values.push((PROCESS_THREADS, status.threads as f64));
    }
    let text = |(name, value): (&str, f64)| {
        let metric = METRICS.iter().find(|metric| metric.name == name)?;
        Some(format!("# HELP {name} {}\n# TYPE {name} {}\n{name} {value}\n\n", metric.help, metric.kind))
    };
    values.into_iter().filter_map(text).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swap_counts_and_mapped_files_do_not() {
        let text =
            "Name:\tmeridian\nVmSize:\t 9000 kB\nVmRSS:\t  700 kB\nRssAnon:\t 500 kB\nVmSwap:\t 30 kB\nThreads:\t9\n";
        let expected =
            Status { resident_bytes: 700 << 10, anonymous_bytes: 530 << 10, virtual_bytes: 9_000 << 10, threads: 9 };
        assert_eq!(Status::parse(text), Some(expected));
        let in_sandbox = Status::parse("VmSize: 9000 kB\nVmRSS: 700 kB\nThreads: 9\n").unwrap();
        assert_eq!(in_sandbox.anonymous_bytes, 700 << 10);
        assert_eq!(Status::parse(""), None);
    }
}
