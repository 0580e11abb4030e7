//! Backups while nodes are lost: a partition without a quorum, and a recovery that undoes writes.

use super::fleet::{Fleet, PATIENCE, eventually, meridian};
use serde_json::Value;
use std::{fs, process::Child};

pub(super) fn ok(fleet: &Fleet, line: &str) -> String {
    String::from_utf8(fleet.ok(&line.split(' ').collect::<Vec<_>>())).unwrap()
}

/// Runs a command that prints JSON. Returns its exit code, too.
pub(super) fn json(fleet: &Fleet, line: &str) -> (Option<i32>, Value) {
    let output = fleet.run(&format!("{line} -o json").split(' ').collect::<Vec<_>>());
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap_or_default())
}

/// A running `backup follow`.
pub(super) struct Follower(Child);

impl Follower {
    pub(super) fn start(fleet: &Fleet, arguments: &str) -> Self {
        let line = format!("backup follow {arguments} --every 100ms --endpoints {}", fleet.addresses().join(","));
        Self(meridian().args(line.split(' ')).stdout(std::process::Stdio::null()).spawn().unwrap())
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ended = (self.0.kill(), self.0.wait());
    }
}

/// Waits until the latest moment of a target has so many rows of a keyspace, and `verify` ends with this code.
pub(super) async fn verified(fleet: &Fleet, target: &str, (keyspace, rows): (&str, u64), code: i32) {
    eventually(PATIENCE, "the rows are in the target", || async {
        let found = json(fleet, &format!("backup verify {target}"));
        if found.0 == Some(code) && found.1["rows"][keyspace] == rows { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_partition_without_a_quorum_is_named_and_stops_no_other() {
    let (mut fleet, dir) = (Fleet::start(3, &[]).await, tempfile::tempdir().unwrap());
    let dir = dir.path().to_str().unwrap();
    ok(&fleet, "keyspace create cache --replicas 1");
    ok(&fleet, "kv put kept 1 --keyspace cache");
    let create = format!("backup create {dir}/made --patience 3s --metrics-file {dir}/m.prom --keep 1ms");
    let whole = json(&fleet, &format!("backup create {dir}/made --metrics-file {dir}/m.prom")).1;
    let metric = fs::read_to_string(format!("{dir}/m.prom")).unwrap();
    let _follower = Follower::start(&fleet, &format!("{dir}/followed --patience 3s"));
    verified(&fleet, &format!("{dir}/followed"), ("cache", 1), 0).await;

    let admin = fleet.client().await.admin();
    let partition = admin.partitions("cache").await.unwrap().partitions.remove(0);
    let mut nodes = admin.nodes().await.unwrap().into_iter().filter_map(|status| status.node);
    let address = nodes.find(|node| node.id == partition.replicas[0].node).unwrap().address;
    fleet.kill(fleet.addresses().iter().position(|other| *other == address));
    let client = fleet.client().await;
    client.keyspace("default").put("order", "paid").deadline(PATIENCE).await.unwrap();
    verified(&fleet, &format!("{dir}/followed"), ("default", 1), 8).await;
    let (code, partial) = json(&fleet, &format!("{create} --full"));
    let missing = serde_json::json!({ "keyspace": "cache", "partition": partition.id, "keys": "all keys" });
    assert!(code == Some(8) && partial["missing"].as_array().unwrap().contains(&missing), "{partial}");
    assert_eq!(fs::read_to_string(format!("{dir}/m.prom")).unwrap(), metric, "the metric gets old");
    ok(&fleet, &format!("backup verify {dir}/made --id {}", whole["id"].as_str().unwrap()));
    let manifest = fs::read(format!("{dir}/made/{}/manifest.json", partial["id"].as_str().unwrap())).unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&manifest).unwrap()["format"], 2, "release 0.3 refuses it");

    fleet.start_all();
    fleet.healthy().await;
    assert_eq!(json(&fleet, &format!("backup create {dir}/made")).1["kind"], "incremental");
    for target in ["made", "followed"] {
        verified(&fleet, &format!("{dir}/{target}"), ("cache", 1), 0).await;
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn backups_after_a_recovery_have_the_rows_of_the_cluster() {
    let (mut fleet, dir) = (Fleet::start(3, &[]).await, tempfile::tempdir().unwrap());
    let dir = dir.path().to_str().unwrap();
    ok(&fleet, "kv transact --put changed=old --put deleted=old");
    super::rescue::replicated(&fleet).await;
    let _follower = Follower::start(&fleet, &format!("{dir}/followed"));
    fleet.kill([0]);
    let rows = fleet.client().await.keyspace("default");
    rows.put("changed", "new").deadline(PATIENCE).await.unwrap();
    rows.delete("deleted").deadline(PATIENCE).await.unwrap();
    ok(&fleet, &format!("backup create {dir}/made"));
    verified(&fleet, &format!("{dir}/followed"), ("default", 1), 0).await;
    fleet.kill([1, 2]);
    fleet.start_node(0);
    eventually(PATIENCE, "the recovery", || async {
        let output = fleet.run(&["cluster", "recover", "--accept-data-loss"]);
        let is_done = String::from_utf8_lossy(&output.stdout).contains("the cluster runs again");
        if is_done { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
    assert_eq!(json(&fleet, &format!("backup create {dir}/made")).1["kind"], "full");
    for target in ["followed", "made"] {
        verified(&fleet, &format!("{dir}/{target}"), ("default", 2), 0).await;
        ok(&fleet, &format!("backup restore {dir}/{target} --keyspace default --as {target}"));
        assert_eq!(ok(&fleet, &format!("kv scan --keyspace {target} -o plain")), "changed\told\ndeleted\told\n");
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn follow_ends_when_another_cluster_has_the_addresses() {
    let (mut fleet, dir) = (Fleet::start(1, &[]).await, tempfile::tempdir().unwrap());
    let target = dir.path().to_str().unwrap();
    ok(&fleet, "kv put a 1");
    let mut follower = Follower::start(&fleet, &format!("{target} --patience 1s"));
    verified(&fleet, target, ("default", 1), 0).await;
    fleet.kill_all();
    fs::remove_dir_all(fleet.data(0)).unwrap();
    fleet.start_all();
    eventually(PATIENCE, "a new cluster", || async {
        let output = fleet.run(&["init", "--replicas", "1"]);
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
    assert_eq!(super::fleet::ended(&mut follower.0).await.code(), Some(2));
    verified(&fleet, target, ("default", 1), 0).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn follow_waits_for_a_cluster_that_is_away_at_its_start() {
    let mut fleet = Fleet::start(1, &[]).await;
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().to_str().unwrap();
    ok(&fleet, "kv put a 1");
    fleet.kill_all();
    let _follower = Follower::start(&fleet, target);
    let impatient = fleet.run(&["backup", "follow", target, "--every", "1s", "--behind-max", "3s"]);
    assert_eq!(impatient.status.code(), Some(5));
    fleet.start_all();
    verified(&fleet, target, ("default", 1), 0).await;
}
