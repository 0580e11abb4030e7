//! Files of a node, and output that cannot be written.

use super::fleet::{Fleet, ended, meridian};
use rustix::process::{Pid, Signal, kill_process};
use std::{
    fs::{self, File},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Child, Stdio},
};

/// A node that this test started. It ends with the test.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ended_already = self.0.kill();
        let _ended_already = self.0.wait();
    }
}

fn full_disk() -> File {
    File::options().write(true).open("/dev/full").unwrap()
}

/// A pipe whose reader has gone.
fn unread() -> std::io::PipeWriter {
    std::io::pipe().unwrap().1
}

/// Both ends of a pipe that has no room.
fn full_pipe() -> (std::io::PipeReader, std::io::PipeWriter) {
    let (reader, writer) = std::io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&writer, true).unwrap();
    while rustix::io::write(&writer, &[0; 512]).is_ok() {}
    rustix::io::ioctl_fionbio(&writer, false).unwrap();
    (reader, writer)
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_node_whose_output_is_full_stops_cleanly() {
    let mut fleet = Fleet::start(1, &[]).await;
    assert_eq!(fleet.terminate(0).await.code(), Some(0));
    let (_reader, writer) = full_pipe();
    let mut node = Running(fleet.command(0).stdout(writer).spawn().unwrap());
    fleet.healthy().await;
    kill_process(Pid::from_child(&node.0), Signal::TERM).unwrap();
    assert_eq!(ended(&mut node.0).await.code(), Some(0));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for /dev/full")]
#[cfg_attr(all(target_os = "linux", not(feature = "slow-tests")), ignore = "slow")]
async fn a_node_works_although_its_output_cannot_be_written_and_survives_sighup() {
    let mut fleet = Fleet::start(1, &[]).await;
    fleet.ok(&["kv", "put", "a", "1"]);
    fleet.ok(&["kv", "put", "z", "1"]);
    for (stdout, stderr) in
        [(Stdio::from(full_disk()), Stdio::from(full_disk())), (Stdio::from(unread()), Stdio::from(unread()))]
    {
        assert_eq!(fleet.terminate(0).await.code(), Some(0));
        let mut node = Running(fleet.command(0).stdout(stdout).stderr(stderr).spawn().unwrap());
        fleet.healthy().await;
        // Each step of a split is logged.
        let partitions = fleet.client().await.admin().partitions("default").await.unwrap().partitions;
        let (last, at) = (partitions.last().unwrap().id, ["m", "t"][partitions.len() - 1]);
        fleet.ok(&["partition", "split", &format!("p{last}"), "--at", at]);
        assert_eq!(fleet.ok(&["kv", "get", "z", "-o", "plain"]), b"1\n");
        let pid = Pid::from_child(&node.0);
        kill_process(pid, Signal::HUP).unwrap();
        kill_process(pid, Signal::TERM).unwrap();
        assert_eq!(ended(&mut node.0).await.code(), Some(0), "stopped cleanly by SIGTERM");
        fleet.start_all();
        fleet.healthy().await;
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_command_whose_output_pipe_is_closed_ends_without_an_error() {
    let fleet = Fleet::start(1, &[]).await;
    fleet.ok(&["kv", "put", "a", "1"]);
    let scan = || {
        let mut scan = meridian();
        scan.args(["kv", "scan", "--explain", "--endpoints", &fleet.address(0)]).stdout(unread());
        scan
    };
    let told = scan().output().unwrap();
    assert_eq!((told.status.code(), String::from_utf8(told.stderr).unwrap()), (Some(0), String::new()));
    assert_eq!(scan().stderr(unread()).status().unwrap().code(), Some(0));
    // A closed standard error does not change the exit code.
    assert_eq!(scan().stdout(Stdio::null()).stderr(unread()).status().unwrap().code(), Some(0));
}

fn files_below(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(path) else { return vec![path.to_owned()] };
    let below = entries.flat_map(|entry| files_below(&entry.unwrap().path()));
    below.chain([path.to_owned()]).collect()
}

#[tokio::test]
async fn the_data_is_private_and_a_clean_stop_is_recorded() {
    let mut fleet = Fleet::start(1, &[]).await;
    fleet.ok(&["kv", "put", "a", "1"]);
    let closed = fleet.data(0).join("log/CLOSED");
    assert!(!closed.exists(), "the log is open");
    assert_eq!(fleet.terminate(0).await.code(), Some(0));
    assert!(closed.exists(), "the next start need not write the end of the log again");
    let files = files_below(&fleet.data(0));
    assert!(files.len() > 5, "{files:?}");
    for file in files {
        let mode = fs::metadata(&file).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{} has mode {mode:o}", file.display());
    }
}
