//! Lost rows never look like no rows: a store refuses calls, backups are partial, and the printed commands bring the rows back.

use super::{
    backups::{Follower, json, ok, verified},
    etcd_json::{call, post},
    fleet::{Fleet, PATIENCE, Ports, eventually, meridian},
};
use futures_util::future::select_ok;
use serde_json::{Value, json};
use std::process::Child;

const ROWS: u64 = 60;

struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ended = (self.0.kill(), self.0.wait());
    }
}

/// Writes a key, which is given in base64.
fn put(etcd: &str, key: &str, bytes: usize) {
    call(etcd, "kv/put", &json!({ "key": key, "value": "AAAA".repeat(bytes / 3) }));
}

fn all_keys() -> Value {
    json!({ "key": "AA==", "range_end": "AA==", "count_only": true })
}

fn assert_closed(fleet: &Fleet, etcd: &str) {
    let response = post(etcd, "kv/range", &all_keys().to_string()).unwrap();
    assert!(response.contains("the store lacks keys"), "{response}");
    let problems = json(fleet, "cluster doctor").1["problems"].to_string();
    assert!(problems.contains("meridian keyspace accept-loss _etcd"), "{problems}");
}

/// Runs the commands that a result names, and those that they name in turn.
fn follow_advice(fleet: &Fleet, result: &Value) {
    let commands = result["restore_commands"].as_array().unwrap();
    assert!(!commands.is_empty(), "{result}");
    for command in commands {
        let line = command.as_str().unwrap().strip_prefix("meridian ").unwrap();
        let (code, next) = json(fleet, line.split(" --endpoints").next().unwrap());
        if code != Some(0) {
            assert!(!next["restore_commands"].as_array().unwrap().contains(command), "the advice goes in a circle");
            follow_advice(fleet, &next);
        }
    }
}

fn assert_whole(fleet: &Fleet, etcd: &str, rows: &str) {
    assert_eq!(call(etcd, "kv/range", &all_keys())["count"], "2");
    assert_eq!(ok(fleet, "kv dump --keyspace hashed"), rows);
    assert!(!ok(fleet, "cluster doctor").contains("accept-loss"));
}

/// The index of the node with the only replica of the store.
async fn node_of_store(fleet: &Fleet) -> usize {
    let admin = fleet.client().await.admin();
    let id = admin.partitions("_etcd").await.unwrap().partitions[0].replicas[0].node;
    let address = admin.status().await.unwrap().nodes.into_iter().find(|node| node.id == id).unwrap().address;
    fleet.addresses().iter().position(|other| *other == address).unwrap()
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_cluster_that_has_died_in_steps_gets_all_rows_back_by_a_recovery_or_a_restore() {
    let mut fleet = Fleet::start(3, &[]).await;
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().to_str().unwrap();
    let ports = Ports::reserve();
    let etcd = &ports.address(0);
    // The third node survives. It is drained, so the balancer gives it none of the partitions that are to be lost.
    fleet.kill([2]);
    let node = Running(fleet.command(2).args(["--etcd-listen", etcd]).spawn().unwrap());
    eventually(PATIENCE, "the drain", || async {
        let output = fleet.run(&["node", "drain", &fleet.address(2)]);
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    })
    .await;
    ok(&fleet, "keyspace create _etcd --replicas 1");
    ok(&fleet, "keyspace create hashed --replicas 1 --layout hashed --partitions 7");
    call(etcd, "maintenance/status", &json!({}));
    put(etcd, "old0", 3);
    let follower = Follower::start(&fleet, target);
    verified(&fleet, target, ("_etcd", 1), 0).await;
    put(etcd, "new0", 3);
    let client = fleet.client_of(vec![fleet.address(2)]).await;
    let hashed = &client.keyspace("hashed");
    let keys = || (0..ROWS).map(|n| format!("{n:02}"));
    for key in keys() {
        hashed.put(key, "v").deadline(PATIENCE).await.unwrap();
    }
    verified(&fleet, target, ("hashed", ROWS), 0).await;
    eventually(PATIENCE, "the surviving node knows the backups", || async {
        let asked = meridian().args(["cluster", "status", "-o", "json", "--endpoints", &fleet.address(2)]).output();
        let status: Value = serde_json::from_slice(&asked.unwrap().stdout).unwrap_or_default();
        status["newest_backup"].as_str().map(drop).ok_or_else(|| status.to_string())
    })
    .await;

    let first = node_of_store(&fleet).await;
    fleet.kill([first]);
    // A row of the second node. The older moment has it, and must not bring it back.
    let read = |key: String| Box::pin(async move { hashed.get(key.clone()).deadline(PATIENCE).await.map(|_| key) });
    let (deleted, _) = select_ok(keys().map(read)).await.unwrap();
    hashed.delete(deleted.clone()).deadline(PATIENCE).await.unwrap();
    let rows: String = keys().filter(|key| *key != deleted).map(|key| key + "\tv\n").collect();
    client.keyspace("default").put("last", "write").deadline(PATIENCE).await.unwrap();
    verified(&fleet, target, ("default", 1), 8).await;
    drop(follower);
    fleet.kill([1 - first]);

    let recovered = eventually(PATIENCE, "the recovery", || async {
        let (code, result) = json(&fleet, "cluster recover --accept-data-loss");
        if code == Some(0) { Ok(result) } else { Err(format!("{code:?}")) }
    })
    .await;
    assert_closed(&fleet, etcd);
    assert_eq!(json(&fleet, &format!("backup create {target}")).0, Some(8), "an empty range is no whole one");
    assert_eq!(json(&fleet, &format!("backup restore {target} --missing --keyspace _etcd")).0, Some(1));
    assert_closed(&fleet, etcd);
    follow_advice(&fleet, &recovered);
    assert_whole(&fleet, etcd, &rows);
    drop((node, fleet));

    let etcd = &ports.address(1);
    let fleet = Fleet::start(1, &["--etcd-listen", etcd]).await;
    let (code, restored) = json(&fleet, &format!("backup restore {target}"));
    assert_eq!(code, Some(8));
    assert_closed(&fleet, etcd);
    follow_advice(&fleet, &restored);
    assert_whole(&fleet, etcd, &rows);
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_half_restored_store_refuses_calls_until_it_is_whole_or_the_loss_is_accepted() {
    let ports = Ports::reserve();
    let etcd = &ports.address(0);
    let mut fleet = Fleet::start(1, &["--etcd-listen", etcd]).await;
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().to_str().unwrap();
    put(etcd, "key0", 300_000);
    ok(&fleet, &format!("backup create {target} --keyspace _etcd"));
    let interrupt = async |fleet: &Fleet| {
        ok(fleet, "keyspace drop _etcd --now");
        // At this rate, the key takes five minutes.
        let words = ["backup", "restore", target, "--rate", "1KB/s", "--endpoints", &fleet.address(0)];
        let _killed = Running(meridian().args(words).spawn().unwrap());
        eventually(PATIENCE, "the new store", || async {
            let listed = ok(fleet, "keyspace list");
            if listed.contains("_etcd") { Ok(()) } else { Err(listed) }
        })
        .await;
    };
    interrupt(&fleet).await;
    fleet.kill_all();
    fleet.start_all();
    eventually(PATIENCE, "the restart", || async {
        let status = json(&fleet, "cluster status").1;
        if status["lacks_only_rows"] == true { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
    assert_closed(&fleet, etcd);
    let advice = ok(&fleet, "cluster doctor");
    ok(&fleet, advice.split('`').nth(1).unwrap().strip_prefix("meridian ").unwrap());
    assert_eq!(call(etcd, "kv/range", &all_keys())["count"], "1");

    interrupt(&fleet).await;
    assert_closed(&fleet, etcd);
    assert_eq!(json(&fleet, "keyspace accept-loss _etcd.typo").0, Some(3));
    assert_eq!(json(&fleet, "keyspace accept-loss _etcd").1["changed"], true);
    assert_eq!(call(etcd, "kv/range", &all_keys())["count"], Value::Null);
}
