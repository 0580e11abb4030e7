//! Linux: `/proc`, and the system calls that other systems lack.

use super::unix::{ProcessStatus, read_clock};
use rustix::{
    fs::{Advice, OFlags, fadvise},
    io::Errno,
    process::{Signal, getpid, set_child_subreaper},
    time::ClockId,
};
use std::{
    collections::BTreeMap,
    ffi::CStr,
    fs::{self, File, OpenOptions},
    io,
    ops::Range,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::OnceLock,
    time::Duration,
};

/// What a node cannot do on this system, for the doctor.
pub const UNSUPPORTED: Option<&str> = None;
/// Has an entry for each descriptor of this process.
pub const DESCRIPTORS_FOLDER: &str = "/proc/self/fd";
/// The errors that mean damage only on this system.
pub(crate) const DAMAGE_ERRORS: &[Errno] = &[Errno::NODATA, Errno::ILSEQ, Errno::UCLEAN];

/// Most bytes of `/proc/self/status` that are read. It has about 1,500, and more if the user is in many groups.
const STATUS_BYTES_MAX: usize = 16 << 10;
/// The unit of `/proc/stat`.
const TICKS_PER_S: f64 = 100.0;
/// Linux evicts only the folios that lie wholly within a range. With pages of 4 KiB, this is the largest.
const FOLIO_BYTES_MAX: u64 = 2 << 20;

pub(crate) fn time_with_sleep() -> Duration {
    read_clock(ClockId::Boottime)
}

/// A time that is cheap to read, and moves with the ticks of the kernel.
pub(crate) fn coarse_time() -> Duration {
    read_clock(ClockId::MonotonicCoarse)
}

/// Only `/proc/meminfo` is asked, because containers can have one of their own.
pub(super) const fn memory_without_proc() -> Option<u64> {
    None
}

/// Lets a socket take no more while it has this many bytes that it has not sent yet.
///
/// # Errors
/// When it is no socket of TCP.
pub fn limit_unsent_bytes(socket: &impl std::os::fd::AsFd, bytes: u32) -> io::Result<()> {
    socket2::SockRef::from(socket).set_tcp_notsent_lowat(bytes)
}

/// The name of this machine.
#[must_use]
pub fn host_name() -> Option<String> {
    Some(fs::read_to_string("/proc/sys/kernel/hostname").ok()?.trim().to_owned())
}

/// The maker's name of the processor.
#[must_use]
pub fn processor_model() -> Option<String> {
    let info = fs::read_to_string("/proc/cpuinfo").ok()?;
    let line = info.lines().find(|line| line.starts_with("model name"))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}

/// A number for the running kernel. All containers of a machine have the same.
#[must_use]
pub fn kernel_id() -> Option<u64> {
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    u64::from_str_radix(boot_id.get(..8)?, 16).ok()
}

/// For how many seconds the cores of the machine have been idle, or have waited for a disk.
#[must_use]
pub fn idle_s() -> Option<f64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    stat.split_whitespace().skip(4).take(2).map(|ticks| Some(ticks.parse::<f64>().ok()? / TICKS_PER_S)).sum()
}

/// Asks the kernel, which takes some microseconds.
#[must_use]
pub fn process_status() -> Option<ProcessStatus> {
    // Stays open, so that it can also be read when the process has no descriptor left.
    static FILE: OnceLock<Option<File>> = OnceLock::new();
    let file = FILE.get_or_init(|| File::open("/proc/self/status").ok()).as_ref()?;

    let mut bytes = vec![0; STATUS_BYTES_MAX];
    let count = file.read_at(&mut bytes, 0).ok()?;
    parse_status(&String::from_utf8_lossy(&bytes[..count]))
}

fn parse_status(text: &str) -> Option<ProcessStatus> {
    let number = |name: &str| {
        let value = text.lines().find_map(|line| line.strip_prefix(name))?;
        value.split_whitespace().next()?.parse::<u64>().ok()
    };
    let resident_kib = number("VmRSS:")?;
    // Some sandboxes tell neither of the two.
    let anonymous_kib = number("RssAnon:").unwrap_or(resident_kib) + number("VmSwap:").unwrap_or(0);

    Some(ProcessStatus {
        resident_bytes: resident_kib << 10,
        anonymous_bytes: anonymous_kib << 10,
        virtual_bytes: number("VmSize:")? << 10,
        threads: number("Threads:"),
    })
}

/// Whether this process was started with `nohup`.
#[must_use]
pub fn may_ignore_hangup() -> bool {
    fs::read("/proc/self/status").is_ok_and(|status| is_ignored(&String::from_utf8_lossy(&status), Signal::HUP))
}

fn is_ignored(status: &str, signal: Signal) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok()).unwrap_or_default();
    mask >> (signal.as_raw() - 1) & 1 == 1
}

/// A path that starts this program, also if its file was replaced meanwhile.
///
/// # Errors
/// Without `/proc`.
pub fn own_program() -> io::Result<PathBuf> {
    let path = PathBuf::from("/proc/self/exe");
    path.read_link().map_err(|error| io::Error::new(error.kind(), format!("mount /proc: {error}")))?;
    Ok(path)
}

/// Sets the name that `killall` and `top` show. To be called in the main thread.
pub fn name_process(name: &CStr) {
    let _only_for_people = rustix::thread::set_name(name);
}

/// Turns off transparent huge pages. A kernel without them refuses the call, which does no harm.
pub fn avoid_huge_pages() {
    let _refused = rustix::thread::disable_transparent_huge_pages(true);
}

/// Sets whether descendants become children of this process when their parents have ended.
///
/// # Errors
/// If the kernel refuses.
pub fn adopt_descendants(adopts: bool) -> io::Result<()> {
    Ok(set_child_subreaper(adopts.then(getpid))?)
}

/// All processes that this user sees, with their parents.
///
/// # Errors
/// If they cannot be listed.
pub fn processes() -> io::Result<BTreeMap<i32, i32>> {
    let process = |folder: io::Result<fs::DirEntry>| {
        let folder = folder.ok()?;
        let pid = folder.file_name().to_str()?.parse().ok()?;
        // Linux keeps 15 bytes of a program's name, even if that splits a letter.
        let stat = fs::read(folder.path().join("stat")).ok()?;
        Some((pid, parent_of(&String::from_utf8_lossy(&stat))?))
    };

    let found: BTreeMap<_, _> = fs::read_dir("/proc")?.filter_map(process).collect();
    if found.is_empty() { Err(io::Error::other("no process can be read in /proc")) } else { Ok(found) }
}

/// The parent in a `/proc/PID/stat`. The second field is the name of the program, which can have blanks and parentheses.
fn parent_of(stat: &str) -> Option<i32> {
    stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
}

/// Opens a file whose aligned reads pass the cache.
///
/// # Errors
/// `InvalidInput` if the file system cannot do that, and those of opening a file.
pub fn open_direct(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    options.custom_flags(OFlags::DIRECT.bits().cast_signed()).open(path)
}

/// Drops at least these bytes of a file from the cache, or all for `None`. Dirty pages stay.
///
/// # Errors
/// If the kernel refuses.
pub fn evict(file: &File, bytes: Option<Range<u64>>) -> io::Result<()> {
    let bytes = bytes.unwrap_or(0..0);
    let start = bytes.start - bytes.start % FOLIO_BYTES_MAX;
    let end = bytes.end.next_multiple_of(FOLIO_BYTES_MAX);
    Ok(fadvise(file, start, (end - start).try_into().ok(), Advice::DontNeed)?)
}

/// Asks the kernel to read a whole file in the background.
pub fn prefetch(file: &File) {
    let _only_advice = fadvise(file, 0, None, Advice::WillNeed);
}

/// Whether the file system of a folder takes new blocks to overwrite old ones.
#[must_use]
pub fn copies_on_write(folder: &Path) -> bool {
    /// The numbers by which `statfs` names btrfs, ZFS, bcachefs and F2FS.
    const KINDS: [u32; 4] = [0x9123_683e, 0x2fc1_2fc1, 0xca45_1a4e, 0xf2f5_2010];
    rustix::fs::statfs(folder).is_ok_and(|found| KINDS.contains(&(found.f_type as u32)))
}

/// Commits the transaction of the file system that has this folder.
///
/// # Errors
/// Those of the disk.
pub fn sync_file_system(folder: &File) -> io::Result<()> {
    Ok(rustix::fs::syncfs(folder)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swap_counts_and_mapped_files_do_not() {
        let text =
            "Name:\tmeridian\nVmSize:\t 9000 kB\nVmRSS:\t  700 kB\nRssAnon:\t 500 kB\nVmSwap:\t 30 kB\nThreads:\t9\n";
        let expected = ProcessStatus {
            resident_bytes: 700 << 10,
            anonymous_bytes: 530 << 10,
            virtual_bytes: 9_000 << 10,
            threads: Some(9),
        };
        assert_eq!(parse_status(text), Some(expected));
        let in_sandbox = parse_status("VmSize: 9000 kB\nVmRSS: 700 kB\nThreads: 9\n").unwrap();
        assert_eq!(in_sandbox.anonymous_bytes, 700 << 10);
        assert_eq!(parse_status(""), None);
    }

    #[test]
    fn the_status_of_a_process_tells_what_it_ignores() {
        let status =
            "Name:\tmeridian\nSigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\nSigCgt:\t0000000000000002\n";
        assert!(is_ignored(status, Signal::HUP) && is_ignored(status, Signal::PIPE));
        assert!(!is_ignored(status, Signal::INT) && !is_ignored("", Signal::HUP));
    }

    #[test]
    fn the_name_of_a_program_does_not_hide_its_parent() {
        assert_eq!(parent_of("42 (a) S 7 (b) S 17 42 17 0 -1"), Some(17));
        assert_eq!(parent_of("42 (sh"), None);
    }
}
