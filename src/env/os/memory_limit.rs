//! Finds out how much memory this process may use.
//!
//! The limit is the memory of the machine, or less if the process belongs to a control group (cgroup) with a limit, as
//! in a container. Linux has two versions of control groups, and a process can belong to a group of each.
//! `/proc/self/cgroup` names the groups, and `/proc/self/mountinfo` says where their files are. The limits of parent
//! groups count as well. In version 1, `memory.stat` tells them even if the parents are not mounted.

use super::charges::{Charges, figure};
use std::{
    fs, io,
    path::{Component, Path, PathBuf},
};

/// Files with the limits of a group, by version. Above `memory.high` the kernel slows the processes of a group down so
/// much that a node is of no use. So this limit counts like `memory.max`, above which the kernel kills them.
const LIMITS_V1: &[&str] = &["memory.limit_in_bytes"];
const LIMITS_V2: &[&str] = &["memory.max", "memory.high"];

const MEMINFO: &str = "/proc/meminfo";

/// The memory that the process may use, in bytes. `None`: not known. `root` is the root directory of the machine's
/// files.
pub fn machine_bytes(root: &Path) -> Option<u64> {
    read_limit(root).0.map(|limit| limit.bytes)
}

/// The lowest limit of a process.
pub struct MemoryLimit {
    /// The limit.
    pub bytes: u64,
    /// What counts for it.
    pub charges: Charges,
}

/// As [`machine_bytes`]. Also says why there is no limit, or names a file that cannot be read: the real limit may then be lower.
pub fn read_limit(root: &Path) -> (Option<MemoryLimit>, Option<String>) {
    let in_root = |path: &Path| root.join(path.strip_prefix("/").unwrap_or(path));
    let mut failure = None;
    let mut read = |path: &Path| match fs::read(in_root(path)) {
        Ok(bytes) => Some(String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            failure = Some(format!("{}: {error}", path.display()));
            None
        }
    };
    let mut read_proc = |path: &str| read(Path::new(path)).unwrap_or_default();
    let of_system = || super::memory_without_proc().filter(|_| root == Path::new("/"));
    let total = figure(&read_proc(MEMINFO), "MemTotal").or_else(of_system);
    let files = limit_files(&read_proc("/proc/self/cgroup"), &read_proc("/proc/self/mountinfo"));

    let of_machine = total.map(|bytes| MemoryLimit { bytes, charges: Charges::OfMachine(in_root(Path::new(MEMINFO))) });
    let mut limits = Vec::from_iter(of_machine);
    // The highest group with a limit comes first, because it has all that counts for it.
    for file in files.iter().rev() {
        let stat = file.with_file_name("memory.stat");
        let own = read(file).and_then(|text| text.trim().parse::<u64>().ok());
        let of_parents =
            file.ends_with(LIMITS_V1[0]).then(|| figure(&read(&stat)?, "hierarchical_memory_limit")).flatten();

        // A group without a limit has "max" (version 2) or a huge number (version 1). A limit of 0 does not limit anything
        // either: it is written for a moment to make the kernel reclaim memory.
        let bytes = own.into_iter().chain(of_parents).filter(|limit| *limit > 0).min();
        limits.extend(bytes.map(|bytes| MemoryLimit { bytes, charges: Charges::OfGroup(in_root(&stat)) }));
    }

    if limits.is_empty() {
        failure.get_or_insert_with(|| format!("{MEMINFO} is missing"));
    }
    (limits.into_iter().min_by_key(|limit| limit.bytes), failure)
}

/// Whether a path without links is known to lie on tmpfs.
pub fn is_on_tmpfs(path: &Path) -> bool {
    fs::read("/proc/self/mountinfo").is_ok_and(|mountinfo| has_tmpfs_at(path, &String::from_utf8_lossy(&mountinfo)))
}

fn has_tmpfs_at(path: &Path, mountinfo: &str) -> bool {
    let mounts = mountinfo.lines().filter_map(|line| {
        let (place, kind) = line.split_once(" - ")?;
        Some((unescaped(place.split(' ').nth(4)?), kind))
    });

    // Of two mounts at one point, the later one counts.
    let nearest = mounts.filter(|(point, _)| path.starts_with(point)).max_by_key(|(point, _)| point.as_os_str().len());
    nearest.is_some_and(|(_, kind)| kind.starts_with("tmpfs "))
}

/// The files with the limits for a process, from the text of its `/proc/self/cgroup` and `/proc/self/mountinfo`: first
/// those of its own group, then those of each parent that is mounted.
fn limit_files(cgroup: &str, mountinfo: &str) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for mount in mountinfo.lines().filter_map(Mount::parse) {
        let Some(group) = own_group(cgroup, mount.names) else { continue };
        // In a container, `cgroup` can have the path that the group has on the host, although only the group itself is
        // mounted.
        let below = group.strip_prefix(&mount.root).unwrap_or_else(|_| Path::new(""));
        let below: PathBuf = below.components().filter(|part| matches!(part, Component::Normal(_))).collect();
        for parent in below.ancestors() {
            files.extend(mount.names.iter().map(|name| mount.point.join(parent).join(name)));
        }
    }
    files
}

/// The path of the process's group, in the version whose limits have these names. Lines are `ID:CONTROLLERS:PATH`. In
/// version 2 the list of controllers is empty.
fn own_group(cgroup: &str, names: &[&str]) -> Option<PathBuf> {
    cgroup.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let ours = if names == LIMITS_V1 { has(controllers, "memory") } else { controllers.is_empty() };
        ours.then(|| PathBuf::from(path))
    })
}

fn has(list: &str, name: &str) -> bool {
    list.split(',').any(|item| item == name)
}

/// A place where control groups with memory limits are mounted.
struct Mount {
    /// The group whose files are at `point`.
    root: PathBuf,
    point: PathBuf,
    names: &'static [&'static str],
}

impl Mount {
    /// Reads a line of `/proc/self/mountinfo`: `ID PARENT DEVICE ROOT POINT OPTIONS [FIELD…] - TYPE SOURCE OPTIONS`.
    fn parse(line: &str) -> Option<Self> {
        let (place, kind) = line.split_once(" - ")?;
        let mut kind = kind.split(' ');
        let names = match (kind.next()?, kind.nth(1)?) {
            ("cgroup2", _) => LIMITS_V2,
            ("cgroup", options) if has(options, "memory") => LIMITS_V1,
            _ => return None,
        };
        let mut place = place.split(' ').skip(3).map(unescaped);
        Some(Self { root: place.next()?, point: place.next()?, names })
    }
}

/// Decodes a path. The kernel writes spaces, tabs, line ends and backslashes as a backslash and three octal digits.
fn unescaped(path: &str) -> PathBuf {
    let escapes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
    escapes.iter().fold(path.to_owned(), |path, (escape, text)| path.replace(escape, text)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(cgroup: &str, mountinfo: &str) -> Vec<String> {
        limit_files(cgroup, mountinfo).iter().map(|file| file.display().to_string()).collect()
    }

    #[test]
    fn a_service_of_systemd_is_limited_by_its_own_group_and_by_its_slice() {
        let mounts = "24 31 0:22 / /proc rw,nosuid,nodev,noexec,relatime shared:13 - proc proc rw\n\
             35 25 0:30 / /sys/fs/cgroup rw,nosuid,nodev,noexec,relatime shared:9 - cgroup2 cgroup2 rw,nsdelegate\n";
        let expected = [
            "/sys/fs/cgroup/system.slice/meridian.service/memory.max",
            "/sys/fs/cgroup/system.slice/meridian.service/memory.high",
            "/sys/fs/cgroup/system.slice/memory.max",
            "/sys/fs/cgroup/system.slice/memory.high",
            "/sys/fs/cgroup/memory.max",
            "/sys/fs/cgroup/memory.high",
        ];
        assert_eq!(files("0::/system.slice/meridian.service\n", mounts), expected);
    }

    #[test]
    fn version_1_has_a_mount_for_memory_and_may_stand_beside_version_2() {
        let cgroup = "9:name=systemd:/\n4:memory:/jobs/a83e\n3:cpuset:/\n1:cpu,cpuacct:/jobs\n0::/\n";
        let mounts = "33 32 0:30 / /sys/fs/cgroup/cpu rw,relatime - cgroup cgroup rw,cpu,cpuacct\n\
             36 32 0:33 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory\n\
             42 32 0:39 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw\n";
        let expected = [
            "/sys/fs/cgroup/memory/jobs/a83e/memory.limit_in_bytes",
            "/sys/fs/cgroup/memory/jobs/memory.limit_in_bytes",
            "/sys/fs/cgroup/memory/memory.limit_in_bytes",
            "/sys/fs/cgroup/unified/memory.max",
            "/sys/fs/cgroup/unified/memory.high",
        ];
        assert_eq!(files(cgroup, mounts), expected);
    }

    #[test]
    fn a_container_that_sees_the_paths_of_its_host_finds_its_limit_at_the_mount_point() {
        let mount = |root: &str| {
            format!("701 698 0:33 {root} /sys/fs/cgroup/memory ro,nosuid master:15 - cgroup cgroup rw,memory\n")
        };
        let own = "/sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(files("8:memory:/docker/4f1c\n", &mount("/docker/4f1c")), [own]);
        // A process that was put into the container from elsewhere.
        assert_eq!(files("8:memory:/user.slice\n", &mount("/docker/4f1c")), [own]);
        let below = files("8:memory:/kubepods/pod7/4f1c/inner\n", &mount("/kubepods/pod7/4f1c"));
        assert_eq!(below, ["/sys/fs/cgroup/memory/inner/memory.limit_in_bytes", own]);
        // From outside of its namespace, a group's path begins with "..".
        let mounts = "35 25 0:30 /../.. /sys/fs/cgroup rw - cgroup2 cgroup rw\n";
        assert_eq!(files("0::/../../x\n", mounts)[0], "/sys/fs/cgroup/x/memory.max");
    }

    #[test]
    fn lines_about_other_mounts_are_skipped() {
        let mounts =
            "\n1 2\n31 1 8:1 / / rw - ext4 /dev/sda1 rw\n5 1 0:5 / /my\\040groups rw - cgroup2 none rw\n9 1 - cgroup2";
        assert_eq!(files("what\n0::/\n", mounts), ["/my groups/memory.max", "/my groups/memory.high"]);
        assert!(files("", mounts).is_empty());
    }

    #[test]
    fn the_lowest_limit_of_the_machine_and_the_control_groups_counts() {
        let root = tempfile::TempDir::new().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        assert_eq!(machine_bytes(root.path()), None);
        write("proc/meminfo", "MemTotal:        2048 kB\nMemFree:         1 kB\n");
        assert_eq!(machine_bytes(root.path()), Some(2048 * 1024));
        write("proc/self/cgroup", "4:memory:/jobs/one\n0::/system.slice/meridian.service\n");
        write(
            "proc/self/mountinfo",
            "1 0 0:1 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n2 0 0:2 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n",
        );
        write("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n");
        write("sys/fs/cgroup/system.slice/meridian.service/memory.max", "max\n");
        write("sys/fs/cgroup/system.slice/memory.high", "0\n");
        assert_eq!(machine_bytes(root.path()), Some(2048 * 1024));
        write("sys/fs/cgroup/system.slice/memory.max", "1000000\n");
        assert_eq!(machine_bytes(root.path()), Some(1_000_000));
        write("sys/fs/cgroup/system.slice/meridian.service/memory.high", "900000\n");
        assert_eq!(machine_bytes(root.path()), Some(900_000));
        write("sys/fs/cgroup/memory/jobs/memory.limit_in_bytes", "800000\n");
        assert_eq!(machine_bytes(root.path()), Some(800_000));
        write(
            "sys/fs/cgroup/memory/memory.stat",
            "cache 0\nhierarchical_memory_limit 700000\nhierarchical_memsw_limit 9\n",
        );
        assert_eq!(machine_bytes(root.path()), Some(700_000));
    }

    #[test]
    fn the_nearest_mount_says_whether_a_folder_is_in_memory() {
        let mounts = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 0:5 / /my\\040data rw - tmpfs none rw\n\
             3 2 8:2 / /my\\040data/log rw - xfs /dev/sdb rw\n";
        let found =
            ["/my data/snapshots", "/my data/log", "/my database"].map(|path| has_tmpfs_at(Path::new(path), mounts));
        assert_eq!(found, [true, false, false]);
    }
}
