//! Follows the memory that the process may use, which changes when a container is resized, and warns if others take it.

use super::blocking;
use meridian_env::os::{
    self,
    charges::{Charged, Charges},
    memory_limit::{is_on_tmpfs, machine_bytes, read_limit},
};
use meridian_node::{
    Budgets,
    config::{NodeConfig, Storage},
};
use meridian_placement::diagnosis::Kind;
use std::path::Path;

pub(super) struct Check {
    /// The budgets for the last limit that could be read.
    pub(super) budgets: Budgets,
}

impl Check {
    pub(super) const fn new(budgets: Budgets) -> Self {
        Self { budgets }
    }

    /// Reads the limit again. `root` is the root directory of the machine's files.
    pub(super) async fn look(&mut self, config: &NodeConfig, root: &Path) -> Option<(Kind, String)> {
        let root = root.to_owned();
        let unknown = |why: &str| (Kind::CheckFailed, format!("the memory limit cannot be read: {why}"));
        let bytes = match blocking(move || read_limit(&root)).await {
            Ok((Some(limit), None)) => limit.bytes,
            Ok((_, why)) => return Some(unknown(&why?)),
            Err(why) => return Some(unknown(&why)),
        };
        let budgets = config.budgets.for_machine(Some(bytes));
        if budgets.memory_bytes_max != self.budgets.memory_bytes_max {
            tracing::info!(bytes, for_rows = budgets.memory_bytes_max, "the memory limit has changed");
        }
        self.budgets = budgets;
        excess(config, bytes).map(|cause| (Kind::MemoryLimit, cause))
    }
}

/// Where the kernel counts the files of this node, if they lie on tmpfs.
pub(super) async fn files_in_memory(config: &NodeConfig) -> Option<Charges> {
    let data = (config.storage == Storage::Disk).then(|| config.data.clone())?;
    let found = blocking(move || {
        let mut folders = [".", "log", "snapshots"].into_iter().filter_map(|name| data.join(name).canonicalize().ok());
        folders.find(|folder| is_on_tmpfs(folder))?;
        Some(read_limit(Path::new("/")).0?.charges)
    });
    found.await.ok()?
}

/// Checks what else counts for the limit of this process. [`Check::look`] reports a limit that cannot be read.
pub(super) async fn look_at_sharing(has_files: bool) -> Option<(Kind, String)> {
    let cause = blocking(move || {
        let limit = read_limit(Path::new("/")).0?;
        sharing(limit.bytes, limit.charges.read(), os::process_status()?.anonymous_bytes, has_files)
    });
    Some((Kind::MemoryShared, cause.await.ok()??.to_owned()))
}

/// `own` is the memory of this process. `has_files`: the node keeps files on tmpfs.
const fn sharing(limit: u64, charged: Charged, own: u64, has_files: bool) -> Option<&'static str> {
    let all = charged.processes + charged.tmpfs;
    if has_files && charged.tmpfs >= limit / 4 {
        Some("its data directory is on tmpfs, whose files take over a quarter of the memory")
    } else if all >= limit / 10 * 9 && all.saturating_sub(own) >= limit / 10 {
        Some("together with other processes, it takes over 90 % of what its control group allows")
    } else if charged.sockets >= limit / 10 {
        Some("the buffers of sockets take over a tenth of what its control group allows")
    } else {
        None
    }
}

/// A warning if `memory.bytes_max` is more than a process may use on this machine.
#[must_use]
pub fn warning(config: &NodeConfig) -> Option<String> {
    excess(config, machine_bytes(Path::new("/"))?)
}

fn excess(config: &NodeConfig, machine_bytes: u64) -> Option<String> {
    let setting = config.budgets.memory_bytes_max.filter(|setting| *setting >= machine_bytes)?;
    Some(format!(
        "memory.bytes_max is {} MiB, and the whole process may use {} MiB",
        setting >> 20,
        machine_bytes >> 20
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn the_doctor_hears_of_other_users_of_the_memory_only_if_they_matter() {
        let cause =
            |processes, tmpfs, own, has_files| sharing(100, Charged { processes, tmpfs, sockets: 9 }, own, has_files);
        assert_eq!(
            [cause(95, 0, 90, false), cause(60, 0, 20, false), cause(9, 9, 9, true), cause(9, 50, 9, false)],
            [None; 4]
        );
        assert!(cause(95, 0, 30, false).unwrap().contains("other processes"));
        assert!(cause(20, 30, 20, true).unwrap().contains("tmpfs"));
        assert!(sharing(100, Charged { processes: 20, tmpfs: 0, sockets: 10 }, 20, false).unwrap().contains("sockets"));
    }

    #[tokio::test]
    async fn the_budget_follows_the_limit_and_stays_if_that_cannot_be_read() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        fs::create_dir_all(root.join("proc/self")).unwrap();
        fs::write(root.join("proc/meminfo"), "MemTotal: 99999999 kB").unwrap();
        fs::write(root.join("proc/self/cgroup"), "0::/").unwrap();
        fs::write(root.join("proc/self/mountinfo"), "2 0 0:2 / / rw - cgroup2 cgroup2 rw").unwrap();
        let limit = root.join("memory.max");
        let mut config = NodeConfig::default();
        let mut check = Check::new(Budgets::default());
        for (bytes, for_rows) in [("5000000", 4_000_000), ("9000000", 7_200_000), ("1000000", 800_000)] {
            fs::write(&limit, bytes).unwrap();
            assert_eq!(check.look(&config, root).await, None);
            assert_eq!(check.budgets.memory_bytes_max, Some(for_rows));
        }
        config.budgets.memory_bytes_max = Some(16_000_000);
        assert_eq!(check.look(&config, root).await.unwrap().0, Kind::MemoryLimit);
        fs::remove_file(&limit).unwrap();
        fs::create_dir(&limit).unwrap();
        assert_eq!(check.look(&NodeConfig::default(), root).await.unwrap().0, Kind::CheckFailed);
        assert_eq!(check.budgets.memory_bytes_max, Some(16_000_000));
    }
}
