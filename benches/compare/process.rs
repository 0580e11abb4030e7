//! Starts, watches and ends the processes of the systems.
//!
//! Invariants:
//! * signals go only to child processes that were started here and have not been waited for;
//! * servers are killed and waited for when they are dropped, however the comparison ends.

use anyhow::{Context as _, bail};
use rustix::time::{ClockId, clock_gettime};
use std::{
    fs::{self, File},
    net::{Ipv4Addr, TcpListener},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

/// Below the range from which the kernel takes ports for clients. Otherwise a port could be taken before its server
/// starts.
const PORTS: std::ops::Range<u16> = 21_000..32_000;
/// Unit of the times in /proc/PID/stat. Linux always shows programs 100 ticks per second.
const TICK_US: u64 = 10_000;
/// Words to keep of the output of `--version`. Valkey continues with details of its build.
const VERSION_WORDS_MAX: usize = 3;
/// Lines of the log that are shown when a server has ended unexpectedly.
const LOG_LINES_SHOWN: usize = 5;

/// The servers of one system.
#[derive(Default)]
pub(crate) struct Servers {
    processes: Vec<Process>,
}

struct Process {
    name: String,
    child: Child,
    log: PathBuf,
}

/// Memory of all servers of a system together, in bytes.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct Memory {
    /// Resident memory.
    pub(crate) resident: u64,
    /// The part of it that is not backed by a file, so that the kernel cannot reclaim it.
    pub(crate) anonymous: u64,
    /// Highest resident memory so far.
    pub(crate) peak: u64,
}

impl Servers {
    /// Starts another server. Its output goes to a log in `dir`.
    pub(crate) fn start(&mut self, name: String, dir: &Path, mut command: Command) -> anyhow::Result<()> {
        let log = dir.join(format!("{name}.log"));
        let out = File::create(&log).with_context(|| format!("creating {}", log.display()))?;
        command.stdin(Stdio::null()).stdout(out.try_clone()?).stderr(out);
        // So that Ctrl-C reaches only the comparison, which then ends its servers.
        command.process_group(0);
        let child = command.spawn().with_context(|| format!("starting {name}: {command:?}"))?;
        self.processes.push(Process { name, child, log });
        Ok(())
    }

    /// Fails if a server has ended.
    pub(crate) fn check(&mut self) -> anyhow::Result<()> {
        for process in &mut self.processes {
            if let Some(status) = process.child.try_wait()? {
                let log = fs::read_to_string(&process.log).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                let last = lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n");
                bail!("{} ended ({status}); the end of its log:\n{last}", process.name);
            }
        }
        Ok(())
    }

    /// CPU time of all servers, in microseconds.
    pub(crate) fn cpu_us(&self) -> u64 {
        self.running().map(|pid| cpu_us_of(pid).unwrap_or(0)).sum()
    }

    /// Bytes that all servers have written to disk.
    pub(crate) fn written(&self) -> u64 {
        let io = |pid| fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
        self.running().map(|pid| number_of(&io(pid), "write_bytes:")).sum()
    }

    /// Memory of all servers.
    pub(crate) fn memory(&self) -> Memory {
        self.running().fold(Memory::default(), |sum, pid| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            Memory {
                resident: sum.resident + 1024 * number_of(&status, "VmRSS:"),
                anonymous: sum.anonymous + 1024 * number_of(&status, "RssAnon:"),
                peak: sum.peak + 1024 * number_of(&status, "VmHWM:"),
            }
        })
    }

    /// The ids of the processes.
    pub(crate) fn running(&self) -> impl Iterator<Item = u32> {
        self.processes.iter().map(|process| process.child.id())
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ended_already = process.child.kill();
        }
        for process in &mut self.processes {
            let _ended_already = process.child.wait();
        }
    }
}

fn cpu_us_of(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name before ")" may hold anything; utime and stime are the 12th and 13th fields after it.
    let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(11);
    let mut ticks = || fields.next()?.parse::<u64>().ok();
    Some((ticks()? + ticks()?) * TICK_US)
}

/// The number after `name` in a file of /proc.
fn number_of(file: &str, name: &str) -> u64 {
    let line = file.lines().find_map(|line| line.strip_prefix(name));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

/// CPU time of this process, in microseconds.
pub(crate) fn own_cpu_us() -> u64 {
    let now = clock_gettime(ClockId::ProcessCPUTime);
    now.tv_sec as u64 * 1_000_000 + now.tv_nsec as u64 / 1_000
}

/// Steal time: CPU time that this virtual machine needed and its host gave to others, in microseconds since it started.
pub(crate) fn stolen_us() -> u64 {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    // The first line is for all cores. Its fields are: name, user, nice, system, idle, iowait, irq, softirq, steal.
    stat.split_whitespace().nth(8).and_then(|ticks| ticks.parse::<u64>().ok()).unwrap_or(0) * TICK_US
}

/// Addresses on loopback whose ports are free.
pub(crate) fn free_addresses(count: usize) -> anyhow::Result<Vec<String>> {
    static NEXT: std::sync::atomic::AtomicU16 = std::sync::atomic::AtomicU16::new(0);
    let mut found = Vec::new();
    for _ in PORTS {
        let step = NEXT.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let port = PORTS.start + (std::process::id() as u16 % 100 * 100 + step) % (PORTS.end - PORTS.start);
        if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
            found.push(format!("127.0.0.1:{port}"));
        }
        if found.len() == count {
            return Ok(found);
        }
    }
    bail!("fewer than {count} ports are free between {} and {}", PORTS.start, PORTS.end)
}

/// The version of a program, as it prints it. `None` if the program is not installed.
pub(crate) fn version_of(program: &Path) -> Option<String> {
    let output = Command::new(program).arg("--version").stdin(Stdio::null()).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let words: Vec<&str> = text.lines().next()?.split_whitespace().take(VERSION_WORDS_MAX).collect();
    Some(words.join(" "))
}
