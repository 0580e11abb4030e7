//! Partitions that have lost all their replicas. `steps/losses.py` has recorded them.
//!
//! The folder `emptied` has a third cluster. It has lost the only replica of the store `_etcd.ahead`, and that of the rows of `halves`
//! below `m`. Both partitions began empty, and wait for a restore. `emptied/backup` is of a cluster with the same rows.
//!
//! The folder `old-copies` has a fourth cluster, without one of its nodes. Its keyspace `resumed` has continued from an old copy. Of the
//! keyspace `kept`, only the old copy of n1 is left. In `old-halves`, a recovery has split a partition for the old copies of two nodes.

use super::{
    commands::{NewNode, eventually_succeeds, has_fields_of, json_lines, stdout_of},
    copy,
    fleet::{Fleet, PATIENCE, eventually, meridian, patient_client},
    nodes::{Nodes, Summary},
    recorded::{LAST, since},
    release,
    stores::Etcd,
};
use meridian::{
    key::DRIVER,
    log::snapshots::{FileSnapshots, SnapshotStore as _},
    placement::State,
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::fs;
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

/// What the cluster in `old-copies` has answered.
#[derive(Deserialize)]
struct OldCopies {
    /// The partition of `kept`.
    partition: u64,
    /// What `partition recover` has printed for `resumed`.
    recovered: Value,
}

/// A copy of the cluster in `emptied`.
fn emptied(name: &str) -> (TempDir, Losses) {
    let dir = tempfile::tempdir().unwrap();
    copy(&release(name).join("emptied"), dir.path());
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
    for name in since("0.7") {
        stays_closed_until_its_restore(name).await;
    }
}

async fn stays_closed_until_its_restore(name: &str) {
    let (dir, losses) = emptied(name);
    let summary: Summary = serde_json::from_slice(&fs::read(dir.path().join("summary.json")).unwrap()).unwrap();
    let nodes = Nodes::start(dir.path(), &summary, true);
    let endpoints = nodes.addresses().join(",");
    let get = |key: &str| {
        let words = ["kv", "get", key, "--keyspace", "halves", "--raw", "--deadline", "30s", "--endpoints", &endpoints];
        meridian().args(words).output().unwrap()
    };

    // The recorded map has other addresses, until each node has registered its new one.
    for (key, expected) in [("z", "newer"), ("a", "lacks rows")] {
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
    for (dir, losses) in since("0.7").map(emptied) {
        let node = NewNode::start(true);
        copy(&dir.path().join("backup"), &node.folder().join("backup"));

        node.ok("backup restore backup --users");
        assert_store_is_restored(&losses, Etcd { address: &node.etcd_address(), token: &losses.token_in_backup }).await;
    }
}

#[test]
fn the_placement_driver_remembers_closed_rows_and_noted_revisions() {
    for (dir, losses) in since("0.7").map(emptied) {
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
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_partition_that_begins_empty_is_reported_as_before() {
    let (_, losses) = emptied(LAST);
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

#[tokio::test]
async fn old_copies_are_kept_and_recovered() {
    for name in since("0.8") {
        let dir = tempfile::tempdir().unwrap();
        copy(&release(name).join("old-copies"), dir.path());
        let text = fs::read_to_string(dir.path().join("summary.json")).unwrap();
        let copies: OldCopies = serde_json::from_str(&text).unwrap();
        let nodes = Nodes::start(dir.path(), &serde_json::from_str(&text).unwrap(), false);
        let endpoints = nodes.addresses().join(",");

        let recover = format!("partition recover p{} --accept-data-loss -o json", copies.partition);
        let printed = json_lines(&eventually_succeeds(&recover, &endpoints).await);
        has_fields_of(&printed[0], &copies.recovered, "partition recover");

        // Both old copies lack the row `late`.
        for keyspace in ["resumed", "kept"] {
            let rows = eventually_succeeds(&format!("kv scan --keyspace {keyspace} -o plain"), &endpoints).await;
            assert_eq!(rows, format!("early\tin-{keyspace}\n"));
        }
        let client = patient_client(nodes.addresses()).connect().await.unwrap();
        let incomplete = client.admin().within(PATIENCE).incomplete_keyspaces().await.unwrap();
        let mut marked = Vec::from_iter(incomplete.iter().map(|one| &*one.name));
        marked.sort_unstable();
        assert_eq!(marked, ["kept", "resumed"]);
    }
}

#[tokio::test]
async fn a_partition_that_a_recovery_has_split_keeps_both_halves() {
    for name in since("0.8") {
        let dir = tempfile::tempdir().unwrap();
        copy(&release(name).join("old-halves"), dir.path());
        let summary: Summary = serde_json::from_slice(&fs::read(dir.path().join("summary.json")).unwrap()).unwrap();
        let nodes = Nodes::start(dir.path(), &summary, false);
        let endpoints = nodes.addresses().join(",");

        let rows = eventually_succeeds("kv scan --keyspace halves -o plain", &endpoints).await;
        assert_eq!(rows, "a\tin-halves\nz\tin-halves\n");
        assert_eq!(json_lines(&stdout_of("partition list --keyspace halves -o json", &endpoints)).len(), 2);
    }
}
