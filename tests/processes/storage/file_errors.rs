//! The system fails file operations of two of three nodes.

use super::{
    damage::{IN_LOG, assert_whole, filled, place_of, until_doctor_says, verify},
    fleet::{Fleet, PATIENCE, eventually},
};
use rustix::io::Errno;
use std::{fs, os::unix::fs::symlink, process::Command, time::Duration};
use tempfile::TempDir;

/// The first two nodes run with `file_errors.c`.
struct FailingDisks {
    fleet: Fleet,
    dir: TempDir,
}

impl FailingDisks {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("errors.c"), include_str!("file_errors.c")).unwrap();
        let flags = ["-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o", "errors.so", "errors.c"];
        assert!(Command::new("cc").args(flags).current_dir(&dir).status().unwrap().success());

        let mut disks = Self { fleet: filled(&[]).await, dir };
        disks.restart(2).await;
        assert_whole(&disks.fleet).await;
        disks
    }

    async fn restart(&mut self, nodes: usize) {
        let variables = [("LD_PRELOAD", "errors.so"), ("FILE_ERROR", "order")]
            .map(|(name, file)| (name, self.dir.path().join(file)));
        for index in 0..nodes {
            self.fleet.terminate(index).await;
        }
        (0..nodes).for_each(|index| self.fleet.start_with(index, &variables));
    }

    fn fail(&self, operation: &str, errno: Errno, part_of_path: &str) {
        symlink(format!("{operation} {} {part_of_path}", errno.raw_os_error()), self.dir.path().join("order")).unwrap();
    }

    async fn is_told(&self, errno: Errno) {
        until_doctor_says(&self.fleet, &format!("(os error {})", errno.raw_os_error())).await;
    }

    fn doctor(&self) -> String {
        String::from_utf8(self.fleet.run(&["cluster", "doctor", "-o", "json"]).stdout).unwrap()
    }

    /// Ends the errors, and sees the cluster whole without a restart or a repair.
    async fn mend(&self) {
        fs::remove_file(self.dir.path().join("order")).unwrap();
        eventually(PATIENCE, "the finding ends", || async {
            let said = self.doctor();
            if said.contains("files_unusable") { Err(said) } else { Ok(()) }
        })
        .await;

        assert_whole(&self.fleet).await;
        assert!((0..3).all(|index| !self.fleet.log_of(index).contains(meridian::telemetry::DAMAGE_FOUND)));
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_bad_sector_in_the_logs_of_two_nodes_is_repaired() {
    let mut disks = FailingDisks::start().await;
    let (segment, _) = place_of(IN_LOG, &disks.fleet.data(0).join("log")).await;
    disks.fail("read", Errno::NODATA, segment.file_name().unwrap().to_str().unwrap());
    assert_eq!(verify(&disks.fleet, &[]).1["repaired"], 2);

    disks.restart(2).await;
    assert_whole(&disks.fleet).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn replicas_whose_snapshots_cannot_be_read_stay_and_open_when_the_cause_is_gone() {
    let mut disks = FailingDisks::start().await;
    for (nodes, operation, errno) in [(1, "open", Errno::ACCESS), (2, "read", Errno::PROTO)] {
        disks.fail(operation, errno, "snapshots/1-");
        disks.restart(nodes).await;
        disks.is_told(errno).await;

        // A damaged replica would have been given up by now.
        tokio::time::sleep(Duration::from_secs(7)).await;
        let said = disks.doctor();
        assert!(said.contains("files_unusable") && !said.contains("partition recover"), "{said}");
        assert_eq!(said.contains("chown"), errno == Errno::ACCESS, "{said}");
        disks.mend().await;
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn running_nodes_report_the_files_that_they_cannot_read_or_write() {
    let disks = FailingDisks::start().await;
    disks.fail("read", Errno::STALE, ".snapshot");
    assert_eq!(verify(&disks.fleet, &[]).0, 8);
    disks.is_told(Errno::STALE).await;
    disks.mend().await;

    for (operation, errno) in
        [("open", Errno::ACCESS), ("write", Errno::IO), ("sync", Errno::TIMEDOUT), ("rename", Errno::PROTO)]
    {
        disks.fail(operation, errno, ".unfinished");
        for _ in 0..4 {
            disks.fleet.ok(&["kv", "put", "b", &"x".repeat(100_000)]);
        }
        disks.is_told(errno).await;
        disks.mend().await;
    }
}
