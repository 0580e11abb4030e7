//! What the seventh release has added: partitions that begin empty, revisions that are ahead of the clock, and keys from parts.
//! `seventh.py` has recorded them.
//!
//! The folder `emptied` has a third cluster. It has lost the only replica of the store `_etcd.ahead`, and that of the rows of `halves`
//! below `m`. Both partitions began empty, and wait for a restore. `emptied/backup` is of a cluster with the same rows.

use super::{
    commands::{NewNode, has_fields_of, json_lines, stdout_of},
    copy,
    data::{Nodes, Summary},
    fleet::{Fleet, PATIENCE, eventually, meridian},
    fourth::Etcd,
    recorded::RELEASES,
    release,
};
use meridian::{
    client::keys::{FromParts, key, parts},
    key::DRIVER,
    log::snapshots::{FileSnapshots, SnapshotStore as _},
    placement::State,
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{fmt::Debug, fs, str::FromStr};
use tempfile::TempDir;

/// What the cluster in `emptied` has answered.
#[derive(Deserialize)]
struct Losses {
    /// The token of a user of `_etcd.ahead`.
    token: String,
    /// The same for the users in the backup.
    token_in_backup: String,
    /// The revision of that store before its loss. Its only key has a small one.
    revision: u64,
    /// What `partition recover` has printed.
    recovered: Value,
}

/// A copy of that cluster.
fn emptied() -> (TempDir, Losses) {
    let dir = tempfile::tempdir().unwrap();
    copy(&release("0.7").join("emptied"), dir.path());
    let losses = serde_json::from_slice(&fs::read(dir.path().join("summary.json")).unwrap()).unwrap();
    (dir, losses)
}

/// Checks that a restored store has its key, and counts on above all revisions that clients have seen.
async fn assert_store_is_restored(losses: &Losses, store: Etcd<'_>) {
    assert_eq!(store.get("kv/range", &json!({ "key": "YQ==" }), "/kvs/0/value").await, "MQ==");

    let revision = store.get("kv/put", &json!({ "key": "Yg==" }), "/header/revision").await;
    assert!(revision.as_str().unwrap().parse::<u64>().unwrap() > losses.revision, "{revision}");
}

#[tokio::test]
async fn a_partition_that_began_empty_stays_closed_until_its_restore() {
    let (dir, losses) = emptied();
    let summary: Summary = serde_json::from_slice(&fs::read(dir.path().join("summary.json")).unwrap()).unwrap();
    let nodes = Nodes::start(dir.path(), &summary, true);
    let endpoints = nodes.addresses().join(",");
    let get = |key: &str| {
        let words = ["kv", "get", key, "--keyspace", "halves", "--raw", "--deadline", "30s", "--endpoints", &endpoints];
        meridian().args(words).output().unwrap()
    };

    // The recorded map has other addresses, until each node has registered its new one.
    for (key, expected) in [("z", "newer"), ("a", "has lost all rows")] {
        eventually(PATIENCE, expected, || async {
            let output = get(key);
            assert_ne!(output.status.code(), Some(3), "a lost row must not look like no row");
            let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            said.contains(expected).then_some(()).ok_or(said)
        })
        .await;
    }

    let backup = dir.path().join("backup");
    for keyspace in ["halves --to m", "_etcd.ahead"] {
        stdout_of(&format!("backup restore {} --missing --keyspace {keyspace}", backup.display()), &endpoints);
    }
    assert_eq!(stdout_of("kv scan --keyspace halves -o plain", &endpoints), "a\tsaved\nz\tnewer\n");
    assert_store_is_restored(&losses, Etcd { address: &nodes.etcd_address(0), token: &losses.token }).await;
}

#[tokio::test]
async fn a_backup_knows_the_revision_of_its_store() {
    let (dir, losses) = emptied();
    let node = NewNode::start(true);
    copy(&dir.path().join("backup"), &node.folder().join("backup"));

    node.ok("backup restore backup --users");
    assert_store_is_restored(&losses, Etcd { address: &node.etcd_address(), token: &losses.token_in_backup }).await;
}

#[test]
fn the_placement_driver_remembers_closed_rows_and_noted_revisions() {
    let (dir, losses) = emptied();
    let snapshots = FileSnapshots::for_reading(dir.path().join("node2/snapshots"));
    let (_, replica) = snapshots.list().unwrap().into_iter().find(|(group, _)| *group == DRIVER).unwrap();
    // The state is one chunk, after four bytes with its length.
    let stored = snapshots.latest(DRIVER, replica).unwrap().unwrap().read(4, 1 << 20).unwrap();
    let state = State::decode(&stored).unwrap();
    assert_eq!(state.encode(), stored, "nodes of different releases compare the checksum of these bytes");

    let map = state.map();
    let halves = map.partitions_of(map.keyspace_by_name("halves").unwrap().id);
    assert_eq!(Vec::from_iter(halves.map(|partition| map.is_closed(partition))), [true, false]);
    assert!(map.policies().noted_revision("_etcd.ahead") > losses.revision);
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_partition_that_begins_empty_is_reported_as_before() {
    let (_, losses) = emptied();
    let mut fleet = Fleet::start(3, &[]).await;
    fleet.ok(&["keyspace", "create", "lone", "--replicas", "1", "--partitions", "1"]);
    let admin = fleet.client().await.admin();
    let partition = admin.partitions("lone").await.unwrap().partitions.remove(0);
    let nodes = admin.status().await.unwrap().nodes;
    let host = nodes.iter().find(|node| node.id == partition.replicas[0].node).unwrap();
    fleet.kill(fleet.addresses().iter().position(|address| *address == host.address));

    let advice = fleet.advice("no_quorum", "partition recover").await;
    let printed = fleet.follow(&format!("{advice} --accept-data-loss -o json"));
    let printed = json_lines(printed.lines().find(|line| line.starts_with('{')).unwrap());
    has_fields_of(&printed[0], &losses.recovered, "partition recover");
}

/// Checks pairs of a value and its form in a key.
fn assert_forms<T>(vectors: &Value)
where
    T: FromParts + FromStr<Err: Debug> + PartialEq + Debug,
{
    let vectors: Vec<[String; 2]> = serde_json::from_value(vectors.clone()).unwrap();
    assert!(vectors.len() > 5, "the list is read");
    for [value, form] in vectors {
        let value: T = value.parse().unwrap();
        let stored = format!("{form}#");
        assert_eq!(key(&value).unwrap(), stored);
        assert_eq!(parts::<T>(&stored).unwrap(), value);
    }
}

/// The conformance suite checks that the other libraries make the same keys as this one.
#[test]
fn keys_from_parts_keep_their_bytes() {
    for name in &RELEASES[6..] {
        let vectors: Value = serde_json::from_slice(&fs::read(release(name).join("keys.json")).unwrap()).unwrap();
        assert_forms::<String>(&vectors["text"]);
        assert_forms::<i64>(&vectors["integer"]);
        assert_forms::<f64>(&vectors["float"]);
    }
}
