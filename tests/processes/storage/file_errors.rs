//! The system fails file operations of one or two of three nodes.

use super::{
    backups::ok,
    damage::{IN_LOG, IN_SNAPSHOT, assert_whole, filled, flip_in, place_of, until_doctor_says, verify},
    fleet::{Fleet, PATIENCE, eventually, refused},
    host::run,
    rescue::replicated,
};
use meridian::client::Client;
use rustix::io::Errno;
use std::{fs, os::unix::fs::symlink, path::PathBuf, process::Command, time::Duration};
use tempfile::TempDir;
use tokio::time::Instant;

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

    fn file(&self, name: &str, index: usize) -> PathBuf {
        self.dir.path().join(format!("{name}{index}"))
    }

    fn variables(&self, index: usize) -> [(&'static str, PathBuf); 3] {
        let library = self.dir.path().join("errors.so");
        [
            ("LD_PRELOAD", library),
            ("FILE_ERROR", self.file("order", index)),
            ("FILE_ERROR_MET", self.file("met", index)),
        ]
    }

    async fn restart(&mut self, nodes: usize) {
        for index in 0..nodes {
            self.fleet.terminate(index).await;
        }
        self.start_ended();
    }

    fn start_ended(&mut self) {
        for index in 0..2 {
            if self.fleet.has_ended(index) {
                self.fleet.start_with(index, &self.variables(index));
            }
        }
    }

    fn fail_at(&self, index: usize, operation: &str, errno: Errno, part_of_path: &str) {
        let _first = fs::remove_dir(self.file("met", index));
        symlink(format!("{operation} {} {part_of_path}", errno.raw_os_error()), self.file("order", index)).unwrap();
    }

    fn fail(&self, operation: &str, errno: Errno, part_of_path: &str) {
        (0..2).for_each(|index| self.fail_at(index, operation, errno, part_of_path));
    }

    fn end_errors(&self) {
        (0..2).for_each(|index| fs::remove_file(self.file("order", index)).unwrap());
    }

    async fn is_told(&self, errno: Errno) {
        until_doctor_says(&self.fleet, &format!("(os error {})", errno.raw_os_error())).await;
    }

    fn doctor(&self) -> String {
        String::from_utf8(self.fleet.run(&["cluster", "doctor", "-o", "json"]).stdout).unwrap()
    }

    /// Ends the errors, and sees the cluster whole without a restart or a repair.
    async fn mend(&self) {
        self.end_errors();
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
async fn a_start_that_cannot_read_its_log_offers_a_replacement_only_for_damage() {
    let mut disks = FailingDisks::start().await;
    disks.fleet.terminate(0).await;
    for (operation, errno) in
        [("open", Errno::ACCESS), ("read", Errno::TIMEDOUT), ("read", Errno::PROTO), ("read", Errno::IO)]
    {
        disks.fail_at(0, operation, errno, ".segment");
        let mut start = disks.fleet.command(0);
        start.envs(disks.variables(0));
        let (code, said) = refused(start).await;
        assert!(code == Some(1) && said.contains(".segment"), "{said}");
        assert_eq!(
            (said.contains("node replace"), said.contains("chown")),
            (errno == Errno::IO, errno == Errno::ACCESS),
            "{said}"
        );
        fs::remove_file(disks.file("order", 0)).unwrap();
    }

    disks.start_ended();
    assert_whole(&disks.fleet).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_survivor_that_cannot_repair_its_files_keeps_running_and_recovers_later() {
    let mut disks = FailingDisks::start().await;
    replicated(&disks.fleet).await;
    disks.fleet.kill(1..3);
    disks.fail("open", Errno::ACCESS, ".unfinished");
    flip_in(IN_SNAPSHOT, &disks.fleet.data(0).join("snapshots")).await;

    let said = run(&disks.fleet, "cluster recover --accept-data-loss").unwrap_err();
    assert!(said.contains("Do not restart it"), "{said}");

    // Only the memory has this row now.
    disks.end_errors();
    ok(&disks.fleet, "cluster recover --accept-data-loss");
    assert_eq!(ok(&disks.fleet, "kv get a --raw"), IN_SNAPSHOT);
}

/// Each operation, the end of the names of its files, and whether its failure ends the node.
const OPERATIONS: [(&str, &str, bool); 9] = [
    ("open", ".snapshot", false),
    ("read", ".snapshot", false),
    ("read", ".segment", false),
    ("open", ".unfinished", false),
    ("write", ".unfinished", false),
    ("sync", ".unfinished", false),
    ("rename", ".unfinished", false),
    ("write", ".segment", true),
    ("sync", ".segment", true),
];

/// Fails each operation, first on one node and then on two.
async fn survive(errno: Errno) {
    let mut disks = FailingDisks::start().await;
    let client = disks.fleet.client_of(vec![disks.fleet.address(2)]).await;
    let rows = client.keyspace("default");
    let replicas = async || {
        let found = client.admin().within(PATIENCE).partitions("default").await.unwrap();
        Vec::from_iter(found.partitions[0].replicas.iter().map(|one| one.replica))
    };
    let before = replicas().await;
    let mut acknowledged = Vec::new();

    for (operation, file, ends) in OPERATIONS {
        for index in 0..2 {
            println!("{operation} {file} at node {index}");
            disks.fail_at(index, operation, errno, file);
            let began = Instant::now();
            while !(disks.file("met", index).exists() && is_suspect(&client, &disks.fleet.address(index)).await) {
                assert!(began.elapsed() < PATIENCE, "{}", disks.doctor());
                // The large row leads to a snapshot, and the check reads all files.
                let key = format!("row{}", meridian::env::random_u64());
                let puts = rows.batch().put(key.clone(), "v").put("b", "x".repeat(100_000));
                acknowledged.extend(puts.atomic().deadline(Duration::from_secs(1)).await.ok().map(|_| key));
                let _unanswered = client.admin().verify_cluster(meridian::env::random_u64(), false).await;
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            assert!(!disks.fleet.has_ended(index) || ends);
        }

        disks.end_errors();
        eventually(PATIENCE, "the end of all findings", || {
            disks.start_ended();
            let is_sound = disks.fleet.run(&["cluster", "verify"]).status.success();
            let said = disks.fleet.run(&["cluster", "doctor"]);
            async move { (is_sound && said.status.success()).then_some(()).ok_or_else(|| format!("{said:?}")) }
        })
        .await;
    }

    assert_whole(&disks.fleet).await;
    assert_eq!(replicas().await, before, "no replica was given up");
    assert!(acknowledged.len() >= OPERATIONS.len());
    for key in acknowledged {
        assert!(rows.get(key).deadline(PATIENCE).await.unwrap().is_some());
    }
    assert_eq!(disks.fleet.log_of(0).contains(meridian::telemetry::DAMAGE_FOUND), errno == Errno::IO);
}

/// Whether the doctor has a problem with the files of a node, or misses the node.
async fn is_suspect(client: &Client, address: &str) -> bool {
    let Ok(status) = client.admin().status().await else { return false };
    let id = status.nodes.iter().find(|node| node.address == address).unwrap().id;
    let kinds = ["files_unusable", "file_damaged", "disk_full", "hung_disk", "out_of_contact"];
    !status.healthy && status.findings.iter().any(|one| kinds.contains(&&*one.kind) && one.nodes.contains(&id))
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn damage_in_any_operation_is_told_and_loses_nothing() {
    survive(Errno::IO).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn lack_of_space_in_any_operation_is_told_and_loses_nothing() {
    survive(Errno::DQUOT).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_fault_of_the_setup_in_any_operation_is_told_and_loses_nothing() {
    survive(Errno::STALE).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_passing_error_in_any_operation_is_told_and_loses_nothing() {
    survive(Errno::TIMEDOUT).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn an_unknown_error_in_any_operation_is_told_and_loses_nothing() {
    survive(Errno::PROTO).await;
}
