//! A node that lacks a part of its files writes nothing, names the part, and ends. With the part back, it starts.

use super::fleet::{Fleet, PATIENCE, eventually, meridian, refused};
use crate::{processes::membership::replace::copy, released::release};
use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

/// The three parts, by the names that messages use.
const PARTS: [&str; 3] = ["identity.json", "log/", "snapshots/"];
const MISSING: &str = "is missing or empty";
const FOREIGN: &str = "belongs to another node";
const OLDER: &str = "is older than the rest";

/// Everything below a folder. A folder has no content.
fn contents(dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(contents(&path));
        }
        found.insert(path.clone(), fs::read(path).ok());
    }
    found
}

/// Copies one part. The files in the directory itself count as one.
fn copy_part(part: &str, from: &Path, to: &Path) {
    if part.ends_with('/') {
        return copy(&from.join(part), &to.join(part));
    }
    for file in fs::read_dir(from).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_file()) {
        if !file.file_name().unwrap().to_string_lossy().starts_with("RESERVE") {
            fs::copy(&file, to.join(file.file_name().unwrap())).unwrap();
        }
    }
}

/// Starts a copy of `whole` that has `part` from `other`, or lacks it. The start must change nothing, and say `flaw`.
async fn assert_refused(whole: &Path, part: &str, other: Option<&Path>, flaw: &str) {
    let dir = tempfile::tempdir().unwrap();
    for each in PARTS {
        if let Some(from) = if each == part { other } else { Some(whole) } {
            copy_part(each, from, dir.path());
        }
    }
    fs::write(dir.path().join("LOCK"), "").unwrap();
    let before = contents(dir.path());
    let mut start = meridian();
    start.args(["start", "--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--data"]).arg(dir.path());
    let (code, stderr) = refused(start).await;
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains(&format!("{part} {flaw}")), "{part} {flaw} in {stderr}");
    assert!(contents(dir.path()) == before, "files were changed although {part} {flaw}");
}

/// A folder with empty parts, as mount points are before their disks are mounted.
fn mount_points() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    for part in ["log", "snapshots"] {
        fs::create_dir_all(dir.path().join(part).join("lost+found")).unwrap();
    }
    dir
}

#[tokio::test]
async fn each_part_may_be_missing_empty_foreign_or_old() {
    let mut fleet = Fleet::start(3, &[]).await;
    let old = fleet.data(0).with_extension("old");
    fleet.terminate(0).await;
    copy(&fleet.data(0), &old);
    fleet.start_node(0);
    fleet.healthy().await;
    fleet.ok(&["kv", "put", "k", "acknowledged"]);
    fleet.kill_all();
    let whole = fleet.data(0);
    for part in PARTS {
        assert_refused(&whole, part, None, MISSING).await;
        assert_refused(&whole, part, Some(mount_points().path()), MISSING).await;
        assert_refused(&whole, part, Some(&fleet.data(1)), FOREIGN).await;
        assert_refused(&whole, part, Some(&old), OLDER).await;
    }
    fleet.start_all();
    fleet.healthy().await;
    assert_eq!(fleet.ok(&["kv", "get", "k", "-o", "plain"]).trim_ascii(), b"acknowledged");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_copy_of_the_log_from_the_same_run_is_refused_after_a_crash() {
    let mut fleet = Fleet::start(1, &[]).await;
    let (whole, old) = (fleet.data(0), fleet.data(0).with_extension("old"));
    copy(&whole, &old);
    // Two notes, because the first may have been under way during the copy.
    for _ in 0..2 {
        let noted = fs::read_to_string(whole.join("owner.json")).unwrap();
        fleet.ok(&["kv", "put", "k", "acknowledged"]);
        eventually(PATIENCE, "a note of the log's length", || async {
            fleet.ok(&["kv", "put", "other", "row"]);
            let now = fs::read_to_string(whole.join("owner.json")).unwrap();
            if now == noted { Err(now) } else { Ok(()) }
        })
        .await;
    }
    fleet.kill_all();
    assert_refused(&whole, "log/", Some(&old), OLDER).await;
}

#[tokio::test]
async fn a_node_whose_log_is_not_mounted_casts_no_vote() {
    let mut fleet = Fleet::start(3, &[]).await;
    fleet.ok(&["kv", "put", "k", "old"]);
    fleet.terminate(2).await;
    fleet.ok(&["kv", "put", "k", "acknowledged", "--deadline", "60s"]);
    fleet.kill([0, 1]);
    let (log, disk) = (fleet.data(0).join("log"), fleet.data(0).with_extension("disk"));
    fs::rename(&log, &disk).unwrap();
    fs::create_dir(&log).unwrap();
    fleet.start_node(2);
    let (code, stderr) = refused(fleet.command(0)).await;
    assert!(code == Some(1) && stderr.contains("log/ is missing or empty"), "{stderr}");
    fs::remove_dir(&log).expect("it is still empty");
    fs::rename(&disk, &log).unwrap();
    fleet.start_node(0);
    let found = fleet.client().await.keyspace("default").get("k").deadline(PATIENCE).await;
    assert_eq!(found.unwrap().unwrap().value, "acknowledged");
}

#[tokio::test]
async fn directories_of_earlier_releases_are_protected_too() {
    for name in ["0.1", "0.2", "0.3", "0.4", "0.5", "0.6", "0.7", "0.8"] {
        let (whole, other) = (release(name).join("data/node1"), release(name).join("data/node2"));
        for part in PARTS {
            assert_refused(&whole, part, None, MISSING).await;
            assert_refused(&whole, part, Some(mount_points().path()), MISSING).await;
            assert_refused(&whole, part, Some(&other), FOREIGN).await;
        }
    }
}
