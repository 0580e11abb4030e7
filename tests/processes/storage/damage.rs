//! Bits flip in the files of nodes that run, and of one that is stopped.

use super::fleet::{Fleet, PATIENCE, eventually, refused};
use crate::processes::advice::command_in;
use serde_json::Value;
use std::{
    fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

pub(super) const IN_SNAPSHOT: &str = "a value in a snapshot";
pub(super) const IN_LOG: &str = "a value in the log";

fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

fn flip(path: &Path, offset: usize) {
    let flipped = fs::read(path).unwrap()[offset] ^ 1;
    fs::File::options().write(true).open(path).unwrap().write_all_at(&[flipped], offset as u64).unwrap();
}

/// A file below `dir` that has this text, and the offset of the text.
pub(super) async fn place_of(text: &str, dir: &Path) -> (PathBuf, usize) {
    let offset = |path: &Path| fs::read(path).ok()?.windows(text.len()).position(|window| window == text.as_bytes());
    let find = || {
        files(dir)
            .into_iter()
            .filter(|path| path.extension().is_some_and(|end| end == "segment" || end == "snapshot"))
            .find_map(|path| Some((path.clone(), offset(&path)?)))
    };
    eventually(PATIENCE, text, || async { find().ok_or_else(|| "no file has it".to_owned()) }).await
}

pub(super) async fn flip_in(text: &str, dir: &Path) -> PathBuf {
    let (path, offset) = place_of(text, dir).await;
    flip(&path, offset);
    path
}

pub(super) async fn filled(settings: &[&str]) -> Fleet {
    let fleet = Fleet::start(3, &[settings, &["--set", "raft.snapshot_bytes=64KiB"]].concat()).await;
    fleet.ok(&["kv", "put", "a", IN_SNAPSHOT]);
    fleet.ok(&["kv", "put", "b", &"x".repeat(100_000)]);
    for index in 0..3 {
        place_of(IN_SNAPSHOT, &fleet.data(index).join("snapshots")).await;
    }
    fleet.ok(&["kv", "put", "c", IN_LOG]);
    assert_eq!(verify(&fleet, &[]).0, 0);
    fleet
}

/// The exit code and the output.
pub(super) fn verify(fleet: &Fleet, flags: &[&str]) -> (i32, Value) {
    let ran = fleet.run(&[&["cluster", "verify", "-o", "json"], flags].concat());
    println!("{ran:?}");
    (ran.status.code().unwrap(), serde_json::from_slice(&ran.stdout).unwrap())
}

/// Nodes tell each other of their findings with the next ping.
pub(super) async fn until_doctor_says(fleet: &Fleet, text: &str) {
    eventually(PATIENCE, text, || async {
        let ran = fleet.run(&["cluster", "doctor"]);
        let said = String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap();
        if said.contains(text) { Ok(()) } else { Err(said) }
    })
    .await;
}

pub(super) async fn assert_whole(fleet: &Fleet) {
    fleet.healthy().await;
    assert_eq!(verify(fleet, &[]).1["damaged"], 0);
    for (key, value) in [("a", IN_SNAPSHOT), ("c", IN_LOG)] {
        assert_eq!(fleet.ok(&["kv", "get", key, "-o", "plain"]).trim_ascii(), value.as_bytes());
    }
}

#[tokio::test]
async fn the_files_of_all_running_nodes_are_named_and_repaired() {
    let mut fleet = filled(&["--set", "verify.repair=false"]).await;
    let mut damaged = Vec::new();
    for data in (0..3).map(|index| fleet.data(index)) {
        damaged.push(flip_in(IN_SNAPSHOT, &data.join("snapshots")).await);
        damaged.push(flip_in(IN_LOG, &data.join("log")).await);
        for name in ["identity.json", "map.bin", "start.json"] {
            flip(&data.join(name), 20);
            damaged.push(data.join(name));
        }
    }
    let (code, report) = verify(&fleet, &[]);
    assert_eq!((code, &report["repaired"]), (9, &0.into()));
    for path in &damaged {
        assert!(report.to_string().contains(&format!("{}: damaged at offset", path.display())), "{path:?} in {report}");
    }
    repair_as_advised(&fleet, "file_damaged", &format!("{} cases", damaged.len())).await;
    fleet.kill_all();
    fleet.start_all();
    assert_whole(&fleet).await;
    fleet.is_rid_of("repeated_damage").await;
}

async fn repair_as_advised(fleet: &Fleet, kind: &str, cases: &str) {
    let ran = fleet.paste(&fleet.advice(kind, "cluster verify").await);
    let is_repaired = String::from_utf8_lossy(&ran.stderr).contains(&format!("{cases} of damage, now repaired"));
    assert!(is_repaired && ran.status.code() == Some(9), "{ran:?}");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_machine_with_repeated_damage_is_given_up_as_advised() {
    let mut fleet = Fleet::start(4, &[]).await;
    fleet.ok(&["kv", "put", "k", "v"]);
    for _ in 0..3 {
        fleet.terminate(3).await;
        fleet.start_node(3);
        fleet.healthy().await;
        flip(&fleet.data(3).join("identity.json"), 20);
        assert_eq!(verify(&fleet, &[]).1["repaired"], 1);
    }

    fleet.follow(&fleet.advice("repeated_damage", "node decommission").await);
    fleet.terminate(3).await;
    until_doctor_says(&fleet, "no problems").await;
    assert_eq!(fleet.ok(&["kv", "get", "k", "--raw"]), b"v");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_replica_that_cannot_open_blocks_a_drain_until_it_is_made_again() {
    let mut fleet = filled(&["--set", "verify.repair=false"]).await;
    fleet.terminate(1).await;
    let (code, report) = verify(&fleet, &[]);
    assert_eq!((code, &report["complete"]), (8, &false.into()));
    let path = flip_in(IN_SNAPSHOT, &fleet.data(1).join("snapshots")).await;
    let rotten = fs::read(&path).unwrap();
    fleet.start_node(1);
    until_doctor_says(&fleet, path.to_str().unwrap()).await;
    assert_eq!(verify(&fleet, &[]).0, 9);
    let drain = fleet.run(&["node", "drain", &fleet.address(2)]);
    assert!(!drain.status.success() && String::from_utf8_lossy(&drain.stderr).contains("is damaged"), "{drain:?}");

    repair_as_advised(&fleet, "replica_damaged", "1 case").await;
    assert_whole(&fleet).await;
    let kept = files(&fleet.data(1).join("snapshots/damaged"));
    assert!(kept.iter().any(|path| fs::read(path).unwrap() == rotten), "{kept:?}");
    fleet.kill([2]);
    fleet.ok(&["kv", "put", "d", "needs the new replica"]);
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_start_repairs_a_damaged_file_or_names_the_command_that_does() {
    let mut fleet = filled(&[]).await;
    // The node that has formed the cluster fetches no map.
    let index = usize::from(!fleet.log_of(0).contains("joined the cluster"));
    let data = fleet.data(index);
    for name in ["map.bin", "sums.json", "log", "identity.json", "start.json", "log/owner.json"] {
        fleet.terminate(index).await;
        if name == "log" {
            flip_in(IN_LOG, &data.join(name)).await;
        } else {
            flip(&data.join(name), 20);
        }
        if !["map.bin", "sums.json"].contains(&name) {
            let (code, stderr) = refused(fleet.command(index)).await;
            assert!(code == Some(1) && stderr.contains(name.split('/').next().unwrap()), "{name}: {stderr}");
            fleet.follow(&command_in(&stderr, "node replace"));
        }
        fleet.start_node(index);
        eventually(PATIENCE, "the node is back", || async {
            let (code, report) = verify(&fleet, &[]);
            if code == 0 && report["nodes"].as_array().unwrap().len() == 3 { Ok(()) } else { Err(report.to_string()) }
        })
        .await;
        assert_whole(&fleet).await;
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_truncated_snapshot_and_an_empty_map_are_repaired() {
    let mut fleet = filled(&[]).await;
    let index = usize::from(!fleet.log_of(0).contains("joined the cluster"));
    let (snapshot, _) = place_of(IN_SNAPSHOT, &fleet.data(index).join("snapshots")).await;
    fs::write(snapshot, "MRDN").unwrap();
    assert_eq!(verify(&fleet, &[]).1["repaired"], 1);

    fleet.terminate(index).await;
    fs::write(fleet.data(index).join("map.bin"), "").unwrap();
    fleet.start_node(index);
    fleet.healthy().await;
    assert!(fleet.log_of(index).contains("the map is fetched"));
}
