//! Today's code restores the backups of the releases: full and incremental ones, and followed changes; plain and
//! encrypted; whole and partial. The first two releases made none.

use super::{
    commands::{NewNode, has_values_of, json_lines},
    copy, etcd_json,
    fleet::patient_client,
    recorded::since,
    release, stores,
};
use meridian::{
    client::ErrorKind,
    env::{Clock as _, SystemClock},
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{collections::BTreeMap, fs};

/// What the node had of which the backups were made.
#[derive(Deserialize)]
struct Expected {
    points: Vec<Point>,
    /// The token of a user who may only read `names`.
    token: String,
    /// The row of the keyspace `ending`, which has a time to live of ten years.
    ending: Value,
    /// The keys of etcd's store at the end.
    etcd: Value,
}

/// A moment that can be restored.
#[derive(Deserialize)]
struct Point {
    /// The arguments of `backup restore` that name it.
    restore: String,
    /// What `kv scan -o plain` has printed for each keyspace.
    rows: BTreeMap<String, String>,
}

/// What the cluster had of which `steps/backups.py` has made the targets `stores` and `partial`.
#[derive(Deserialize)]
struct Targets {
    tenant: stores::Tenant,
    partial: Partial,
}

/// A backup of the keyspace `thirds` while a partition was down.
#[derive(Deserialize)]
struct Partial {
    id: String,
    /// The ranges that `backup verify` has reported as missing.
    lost: Value,
    /// The values in the backup, by key.
    saved: Value,
    /// The same after the followed changes.
    followed: Value,
}

#[tokio::test]
async fn backups_of_the_third_release_are_restored() {
    is_restored("0.3", "plain").await;
}

#[tokio::test]
async fn encrypted_backups_of_the_third_release_are_restored() {
    is_restored("0.3", "encrypted --key key").await;
}

#[tokio::test]
async fn backups_of_the_fourth_release_are_restored() {
    is_restored("0.4", "plain").await;
}

#[tokio::test]
async fn encrypted_backups_of_the_fourth_release_are_restored() {
    is_restored("0.4", "encrypted --key key").await;
}

#[tokio::test]
async fn backups_of_the_fifth_release_are_restored() {
    is_restored("0.5", "plain").await;
}

#[tokio::test]
async fn encrypted_backups_of_the_fifth_release_are_restored() {
    is_restored("0.5", "encrypted --key key").await;
}

#[tokio::test]
async fn backups_of_the_sixth_release_are_restored() {
    is_restored("0.6", "plain").await;
}

#[tokio::test]
async fn encrypted_backups_of_the_sixth_release_are_restored() {
    is_restored("0.6", "encrypted --key key").await;
}

#[tokio::test]
async fn backups_of_the_seventh_release_are_restored() {
    is_restored("0.7", "plain").await;
}

#[tokio::test]
async fn encrypted_backups_of_the_seventh_release_are_restored() {
    is_restored("0.7", "encrypted --key key").await;
}

#[tokio::test]
async fn backups_of_the_eighth_release_are_restored() {
    is_restored("0.8", "plain").await;
}

#[tokio::test]
async fn encrypted_backups_of_the_eighth_release_are_restored() {
    is_restored("0.8", "encrypted --key key").await;
}

/// Starts a node beside a copy of the backups of a release.
fn beside_backups(name: &str) -> (NewNode, Targets) {
    let node = NewNode::start(true);
    copy(&release(name).join("backups"), node.folder());
    let expected = serde_json::from_slice(&fs::read(node.folder().join("stores.json")).unwrap()).unwrap();
    (node, expected)
}

#[tokio::test]
async fn a_named_store_is_restored_with_its_users_roles_and_quota() {
    for name in since("0.4") {
        let (node, Targets { tenant, .. }) = beside_backups(name);
        node.ok("backup restore stores --users");
        tenant.is_as_before(&node.etcd_address()).await;
        assert_eq!(stores::quota_of_the_tenant(&node.address()), 5 << 20);
    }
}

#[test]
fn a_partial_backup_is_restored_and_names_the_missing_rows() {
    since("0.4").for_each(is_restored_in_part);
}

fn is_restored_in_part(name: &str) {
    let (node, Targets { partial, .. }) = beside_backups(name);
    let is_partial = |words: &str| {
        let output = node.command(words).args(["-o", "json", "--deadline", "30s"]).output().unwrap();
        assert_eq!(output.status.code(), Some(8), "{words}: {}", String::from_utf8_lossy(&output.stderr));
        let printed = json_lines(&String::from_utf8(output.stdout).unwrap());
        has_values_of(&printed[0]["lost"], &partial.lost, words);
    };
    let values = |keyspace: &str| -> Value {
        node.ok(&format!("keyspace accept-loss {keyspace}"));
        let rows = json_lines(&node.ok(&format!("kv scan --keyspace {keyspace} -o json")));
        rows.iter().map(|row| (row["key"].as_str().unwrap(), row["value"].clone())).collect()
    };
    is_partial("backup verify partial");
    is_partial(&format!("backup restore partial --id {} --as saved-{{}}", partial.id));
    assert_eq!(values("saved-thirds"), partial.saved);
    is_partial("backup restore partial");
    assert_eq!(values("thirds"), partial.followed);
}

#[test]
fn zones_of_leaders_common_names_and_absent_keyspaces_are_restored() {
    since("0.5").for_each(restore_zoned_and_absent);
}

fn restore_zoned_and_absent(name: &str) {
    let node = NewNode::start(false);
    copy(&release(name).join("backups"), node.folder());
    node.ok("backup restore zoned --users");
    assert_eq!(json_lines(&node.ok("keyspace show led -o json"))[0]["leaders_in"], json!(["b"]));
    assert_eq!(node.ok("kv scan --keyspace led -o plain"), "a\tsaved\n");
    assert_eq!(stores::common_names("api", &node.address()), json!(["system:api"]));

    let verified = node.command("backup verify absent -o json").output().unwrap();
    assert_eq!(verified.status.code(), Some(8), "{}", String::from_utf8_lossy(&verified.stderr));
    assert_eq!(json_lines(&String::from_utf8(verified.stdout).unwrap())[0]["lost"][0]["keyspace"], "unborn");
}

async fn is_restored(name: &str, target: &str) {
    let (node, recorded) = (NewNode::start(true), release(name).join("backups"));
    copy(&recorded, node.folder());
    let expected: Expected = serde_json::from_slice(&fs::read(recorded.join("expected.json")).unwrap()).unwrap();
    node.ok(&format!("backup verify {target}"));
    let points: Vec<&Point> = expected.points.iter().filter(|point| point.restore.starts_with(target)).collect();
    assert_eq!(points.len(), 4, "a full backup, an incremental one, and two moments that were followed");
    for (number, Point { restore, rows }) in points.iter().enumerate() {
        let keyspaces = rows.keys().map(String::as_str).collect::<Vec<_>>().join(",");
        node.ok(&format!("backup restore {restore} --keyspace {keyspaces} --as at{number}-{{}}"));
        for (keyspace, rows) in rows {
            assert_eq!(node.ok(&format!("kv scan --keyspace at{number}-{keyspace} -o plain")), *rows, "{restore}");
        }
    }

    node.ok(&format!("backup restore {target} --users"));
    for (keyspace, rows) in &points[3].rows {
        assert_eq!(node.ok(&format!("kv scan --keyspace {keyspace} -o plain")), *rows, "the latest moment");
    }
    let every_key = json!({ "key": "AA==", "range_end": "AA==" });
    let store = etcd_json::call(&node.etcd_address(), "kv/range", &every_key);
    assert_eq!(store["kvs"], expected.etcd);
    let revision: u64 = store["header"]["revision"].as_str().unwrap().parse().unwrap();
    assert!(name > "0.6" || revision > 200_000_000_000_000, "{name} may have restored it to a higher one: {revision}");
    let user = patient_client([node.address()]).token(&expected.token).connect().await.unwrap();
    assert!(user.keyspace("names").get("a").await.unwrap().is_some());
    assert_eq!(user.keyspace("names").put("a", "1").await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    let ends = expected.ending["expires_unix_ms"].as_u64().unwrap();
    let client = patient_client([node.address()]).connect().await.unwrap();
    match client.keyspace("ending").get("row").with_expiry().await.unwrap() {
        Some((_, expiry)) => assert!(expiry.at_unix_ms.unwrap().abs_diff(ends) < 60_000, "{expiry:?}, not {ends}"),
        None => assert!(SystemClock.wall_ms() >= ends, "the row is lost before its end"),
    }
}
