//! macOS. `linux.rs` says what each function is for.

#[cfg(any(test, feature = "node"))]
pub(super) use super::portable::memory_without_proc;
#[cfg(any(test, feature = "node"))]
pub use super::portable::{host_name, process_status, processes};

use super::unix::read_clock;
use rustix::{io::Errno, time::ClockId};
use std::{
    ffi::CStr,
    fs::{File, OpenOptions},
    io,
    ops::Range,
    path::{Path, PathBuf},
    time::Duration,
};

/// What a node cannot do on this system, for the doctor.
pub const UNSUPPORTED: Option<&str> =
    Some("a full link is not noticed, compressed memory is not counted, and a scrub may read the cache");
/// Has an entry for each descriptor of this process.
pub const DESCRIPTORS_FOLDER: &str = "/dev/fd";
pub(crate) const DAMAGE_ERRORS: &[Errno] = &[];

/// Unlike that of Linux, this `CLOCK_MONOTONIC` runs while the machine sleeps.
pub(crate) fn time_with_sleep() -> Duration {
    read_clock(ClockId::Monotonic)
}

pub(crate) fn coarse_time() -> Duration {
    time_with_sleep()
}

/// Unknown.
#[must_use]
pub const fn processor_model() -> Option<String> {
    None
}

/// Unknown.
#[must_use]
pub const fn kernel_id() -> Option<u64> {
    None
}

/// Unknown.
#[must_use]
pub const fn idle_s() -> Option<f64> {
    None
}

/// The system does not tell.
#[must_use]
pub const fn may_ignore_hangup() -> bool {
    true
}

/// The file from which this program was started.
///
/// # Errors
/// If the system does not tell.
pub fn own_program() -> io::Result<PathBuf> {
    std::env::current_exe()
}

/// A process keeps the name of its program.
pub const fn name_process(_name: &CStr) {}

/// There are no transparent huge pages.
pub const fn avoid_huge_pages() {}

/// Orphans always become children of `launchd`.
///
/// # Errors
/// None.
pub const fn adopt_descendants(_adopts: bool) -> io::Result<()> {
    Ok(())
}

/// Opens a file whose reads do not fill the cache. Pages that are there already may still serve them.
///
/// # Errors
/// Those of opening a file.
pub fn open_direct(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    let file = options.open(path)?;
    #[cfg(target_vendor = "apple")]
    let _only_advice = rustix::fs::fcntl_nocache(&file, true);
    Ok(file)
}

/// No safe call does that.
///
/// # Errors
/// Always `Unsupported`.
pub fn limit_unsent_bytes(_socket: &impl std::os::fd::AsFd, _bytes: u32) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// No safe call does that.
///
/// # Errors
/// Always `Unsupported`.
pub fn evict(_file: &File, _bytes: Option<Range<u64>>) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// The kernel reads ahead by itself.
pub const fn prefetch(_file: &File) {}

/// APFS does.
#[must_use]
pub const fn copies_on_write(_folder: &Path) -> bool {
    true
}

/// The standard library syncs with `F_FULLFSYNC`.
///
/// # Errors
/// Those of the disk.
pub fn sync_file_system(folder: &File) -> io::Result<()> {
    folder.sync_all()
}
