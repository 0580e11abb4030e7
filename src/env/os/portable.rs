//! Answers that need no `/proc`. They come from the crate `sysinfo`, which only the layers of a node ask for.
#![cfg_attr(target_os = "linux", allow(unreachable_pub, reason = "only the tests use it there"))]

use super::unix::ProcessStatus;
use parking_lot::Mutex;
use std::{collections::BTreeMap, io, sync::LazyLock};
use sysinfo::{MemoryRefreshKind, Pid, ProcessRefreshKind, ProcessesToUpdate, System};

/// On macOS, each new one takes a reference to a port of the kernel.
static SYSTEM: LazyLock<Option<Mutex<System>>> = LazyLock::new(|| System::new().ok().map(Mutex::new));

/// The RAM of the machine, in bytes.
pub(super) fn memory_without_proc() -> Option<u64> {
    let mut system = SYSTEM.as_ref()?.lock();
    system.refresh_memory_specifics(MemoryRefreshKind::nothing().with_ram());
    Some(system.total_memory()).filter(|bytes| *bytes > 0)
}

/// The name of this machine.
#[must_use]
pub fn host_name() -> Option<String> {
    System::host_name().ok()
}

/// The memory of this process. Its code counts as anonymous, and pages in swap do not count.
#[must_use]
pub fn process_status() -> Option<ProcessStatus> {
    let pid = Pid::from_u32(std::process::id());
    let wanted = ProcessRefreshKind::nothing().without_tasks().with_memory();
    let mut system = SYSTEM.as_ref()?.lock();
    system.refresh_processes_specifics(ProcessesToUpdate::Some(&[pid]), false, wanted);

    let process = system.process(pid)?;
    Some(ProcessStatus {
        resident_bytes: process.memory(),
        anonymous_bytes: process.memory(),
        virtual_bytes: process.virtual_memory(),
        threads: None,
    })
}

/// All processes that this user sees, with their parents.
///
/// # Errors
/// If they cannot be listed.
pub fn processes() -> io::Result<BTreeMap<i32, i32>> {
    let wanted = ProcessRefreshKind::nothing().without_tasks();
    let mut system = SYSTEM.as_ref().ok_or(io::ErrorKind::Unsupported)?.lock();
    if system.refresh_processes_specifics(ProcessesToUpdate::All, true, wanted) == 0 {
        return Err(io::Error::other("the system lists no processes"));
    }

    let number = |pid: Pid| pid.as_u32().cast_signed();
    Ok(system.processes().values().filter_map(|one| Some((number(one.pid()), number(one.parent()?)))).collect())
}

#[cfg(test)]
#[allow(unused_qualifications, reason = "on Linux, `crate::os` has other functions of these names")]
mod tests {
    use super::*;
    use std::process::{Command, Stdio};

    #[test]
    fn the_memory_of_the_process_follows_its_use_and_fits_into_the_machine() {
        let before = process_status().unwrap();
        let used = std::hint::black_box(vec![1_u8; 128 << 20]);
        let after = process_status().unwrap();
        drop(used);

        assert!((64 << 20..256 << 20).contains(&(after.anonymous_bytes - before.anonymous_bytes)), "{after:?}");
        assert!(after.resident_bytes < memory_without_proc().unwrap().min(after.virtual_bytes));
    }

    #[test]
    fn a_child_is_listed_until_it_has_ended() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let pid = child.id().cast_signed();
        let parents = || [processes, crate::os::processes].map(|list| list().unwrap().get(&pid).copied());
        assert_eq!(parents(), [Some(std::process::id().cast_signed()); 2]);

        child.wait().unwrap();
        assert_eq!(parents(), [None; 2]);
    }

    #[test]
    fn the_machine_has_one_name() {
        assert_eq!(host_name().unwrap(), crate::os::host_name().unwrap());
    }
}
