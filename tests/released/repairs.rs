//! The files of checks, repairs and sweeps. `steps/repairs.py` has recorded them.
//!
//! The folder `repaired` has a second cluster. Its n3 was replaced after damage and has left the map, and n4 has its
//! directory. Its n2 has found damage three times, has rebuilt a replica, and was killed three times.

use super::{
    commands::{has_fields_of, has_values_of, json_lines, stdout_of},
    copy,
    fleet::{Fleet, PATIENCE, eventually, meridian},
    nodes::{Nodes, Summary},
    recorded::since,
    release,
};
use meridian::{
    key::{DRIVER, NodeId},
    log::{
        NodeMeta as _, aside,
        segments::{SegmentLog, SegmentOptions},
        snapshots::{FileSnapshots, SnapshotStore as _},
    },
    node::identity::{DataDir, DataDirError, owner::Part},
    placement::{State, ended::QUOTA_KEPT_MS, policies::Owner},
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{fs, os::unix::fs::FileExt as _, path::Path};
use tempfile::TempDir;

const DAY_MS: u64 = 86_400_000;

/// What the repaired cluster has answered.
#[derive(Deserialize)]
struct Repairs {
    /// Wall clock of the nodes when they were stopped, in milliseconds since 1970.
    wall_ms: u64,
    /// What `cluster verify` has printed about a damaged file of n2.
    verified: Value,
    /// The finding `repeated_damage`.
    finding: Value,
}

/// A copy of the repaired cluster of each release that has one.
fn with_repairs() -> impl Iterator<Item = (TempDir, Repairs)> {
    since("0.6").map(repaired)
}

/// A copy of the repaired cluster of a release.
fn repaired(name: &str) -> (TempDir, Repairs) {
    let dir = tempfile::tempdir().unwrap();
    copy(&release(name).join("repaired"), dir.path());
    let repairs = serde_json::from_slice(&fs::read(dir.path().join("summary.json")).unwrap()).unwrap();
    (dir, repairs)
}

/// Changes the last digit in a file, in place. JSON stays well-formed, so only a checksum or a copy shows the damage.
fn change_a_digit(file: &Path) {
    let content = fs::read(file).unwrap();
    let at = content.iter().rposition(u8::is_ascii_digit).unwrap();
    fs::File::options().write(true).open(file).unwrap().write_all_at(&[content[at] ^ 1], at as u64).unwrap();
}

async fn wait_for_finding(kind: &str, endpoint: &str) -> Value {
    eventually(PATIENCE, kind, || async {
        let doctor = meridian().args(["cluster", "doctor", "-o", "json", "--endpoints", endpoint]).output().unwrap();
        let printed: Value = serde_json::from_slice(&doctor.stdout).unwrap_or_default();
        let mut findings = printed["findings"].as_array().into_iter().flatten();
        findings.find(|one| one["kind"] == kind).cloned().ok_or_else(|| printed.to_string())
    })
    .await
}

#[tokio::test]
async fn a_repaired_cluster_starts_and_remembers_its_damage_and_its_unclean_starts() {
    for (dir, repairs) in with_repairs() {
        let summary: Summary = serde_json::from_slice(&fs::read(dir.path().join("summary.json")).unwrap()).unwrap();
        let nodes = Nodes::start(dir.path(), &summary, false);
        nodes.are_as_before(&summary).await;
        let endpoint = &nodes.addresses()[1];
        let listed = json_lines(&stdout_of("node list -o json", endpoint));
        assert_eq!(Vec::from_iter(listed.iter().map(|node| &node["id"])), [1, 2, 4]);

        // `unclean.json` has two starts, and this one is the third.
        assert_eq!(wait_for_finding("unclean_starts", endpoint).await["nodes"], json!([2]));
        let finding = wait_for_finding("repeated_damage", endpoint).await;
        assert_eq!(finding["nodes"], json!([2]));
        has_fields_of(&finding, &repairs.finding, "a finding");
    }
}

#[tokio::test]
async fn damage_is_reported_as_before() {
    for (_, repairs) in with_repairs() {
        // Otherwise the node's own scrub could repair the file first.
        let fleet = Fleet::start(1, &["--set", "verify.repair=false"]).await;
        change_a_digit(&fleet.data(0).join("identity.json"));

        let verify =
            meridian().args(["cluster", "verify", "-o", "json", "--endpoints", &fleet.address(0)]).output().unwrap();
        assert_eq!(verify.status.code(), Some(9), "{}", String::from_utf8_lossy(&verify.stderr));
        let printed: Value = serde_json::from_slice(&verify.stdout).unwrap();
        has_fields_of(&printed, &repairs.verified, "cluster verify");
        let now = &printed["nodes"][0]["damage"][0];
        let before = &repairs.verified["nodes"][1]["damage"][0];
        assert_eq!(now["kind"], before["kind"]);
        has_fields_of(now, before, "a case of damage");
    }
}

#[test]
fn recorded_checksums_show_damage() {
    for (dir, _) in with_repairs() {
        for node in ["node1", "node2", "node3"].map(|name| dir.path().join(name)) {
            change_a_digit(&node.join("identity.json"));
            let identity = DataDir::open(&node).unwrap().identity();
            assert!(matches!(identity, Err(DataDirError::Damaged { .. })), "{identity:?}");
        }
    }
}

#[test]
fn each_part_of_a_data_directory_names_its_owner() {
    for (dir, _) in with_repairs() {
        for name in ["node1", "node2", "node3"] {
            let data = DataDir::open_existing(&dir.path().join(name)).unwrap();
            let identity = data.identity().unwrap().unwrap();
            let owners = data.owners().unwrap();
            for (part, file) in Part::ALL.into_iter().zip(["owner.json", "log/owner.json", "snapshots/owner.json"]) {
                let owner = owners.of(part).unwrap();
                assert_eq!(owner.uuid, identity.uuid, "{name}/{file}");
                let stored: Value = serde_json::from_slice(&fs::read(data.join(file)).unwrap()).unwrap();
                has_values_of(&json!(owner), &stored, file);
            }
        }
    }
}

#[test]
fn damaged_files_are_kept_for_a_week() {
    for (dir, repairs) in with_repairs() {
        for name in ["node2/snapshots", "node3", "node3/log", "node3/snapshots"] {
            let parent = dir.path().join(name);
            for (days, cases) in [(6, 1), (8, 0)] {
                aside::sweep(&parent, repairs.wall_ms + days * DAY_MS, true).unwrap();
                assert_eq!(fs::read_dir(parent.join("damaged")).unwrap().count(), cases, "{name} after {days} days");
            }
        }
    }
}

#[test]
fn the_log_has_the_length_of_the_lease() {
    for (dir, _) in with_repairs() {
        let log = SegmentLog::open(dir.path().join("node1/log"), SegmentOptions::default()).unwrap();
        assert_eq!(log.get_meta("lease").unwrap()[..], 1_000_u32.to_be_bytes());
    }
}

#[test]
fn the_placement_driver_remembers_its_sweeps() {
    for (dir, repairs) in with_repairs() {
        let snapshots = FileSnapshots::for_reading(dir.path().join("node2/snapshots"));
        let (_, replica) = snapshots.list().unwrap().into_iter().find(|(group, _)| *group == DRIVER).unwrap();
        // The state is one chunk, after four bytes with its length.
        let stored = snapshots.latest(DRIVER, replica).unwrap().unwrap().read(4, 1 << 20).unwrap();
        let mut state = State::decode(&stored).unwrap();
        assert_eq!(state.encode(), stored, "nodes of different releases compare the checksum of these bytes");
        assert!(state.map().has_forgotten(NodeId(3)));

        // Without the recorded time, this sweep would only note that the quota has ended.
        let rows_max = |state: &State| state.map().policies().quota(Owner::Keyspace("monthly")).rows_max;
        assert_eq!(rows_max(&state), 7);
        let sweep = state.due_sweep(repairs.wall_ms + QUOTA_KEPT_MS).unwrap();
        state.apply(sweep).unwrap();
        assert_eq!(rows_max(&state), 0);
    }
}
