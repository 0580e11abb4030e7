//! The status, the doctor and the metrics show the same findings, and their advice helps.

use super::{
    etcd_json,
    fleet::{Fleet, PATIENCE, Ports, eventually, meridian},
};
use crate::processes::{
    advice::command_in,
    storage::host::{page, shows},
};
use serde_json::{Value, json};
use std::{
    fs,
    path::PathBuf,
    process::{Child, Command},
};

/// Runs a command at one node. Returns its standard output and its standard error.
fn ask(fleet: &Fleet, index: usize, line: &str) -> (String, String) {
    let output = meridian().args(line.split(' ')).args(["--endpoints", &fleet.address(index)]).output().unwrap();
    (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
}

fn ask_json(fleet: &Fleet, index: usize, line: &str) -> Value {
    serde_json::from_str(&ask(fleet, index, &format!("{line} -o json")).0).unwrap_or_default()
}

/// Waits until the metrics of a node count this many findings.
async fn counts(fleet: &Fleet, index: usize, (kind, level): (&str, &str), count: usize) {
    let line = format!("meridian_findings{{kind=\"{kind}\",level=\"{level}\"}} {count}\n");
    eventually(PATIENCE, &line, || async {
        let page = page(fleet, index, "/metrics");
        page.contains(&line).then_some(()).ok_or(page)
    })
    .await;
}

/// Waits until the status of a node has a finding, and returns it.
async fn listed(fleet: &Fleet, index: usize, kind: &str) -> Value {
    eventually(PATIENCE, kind, || async {
        let status = ask_json(fleet, index, "cluster status");
        let mut findings = status["findings"].as_array().into_iter().flatten();
        findings.find(|one| one["kind"] == kind).cloned().ok_or_else(|| status.to_string())
    })
    .await
}

/// Makes the first node fail to write its owner file, by a folder. Returns that folder.
async fn block_owner_file(fleet: &Fleet) -> PathBuf {
    let in_the_way = fleet.data(0).join("owner.json.tmp");
    // The node may be writing this file at the moment.
    eventually(PATIENCE, "a folder", || async { fs::create_dir(&in_the_way).map_err(|error| error.to_string()) }).await;
    fleet.ok(&["kv", "put", "a", "1"]);
    in_the_way
}

#[tokio::test]
async fn no_output_hides_a_warning() {
    let fleet = Fleet::unformed(1, &[]).await;
    assert_eq!(listed(&fleet, 0, "not_running").await["level"], "problem");
    counts(&fleet, 0, ("not_running", "problem"), 1).await;
    fleet.ok(&["init", "--replicas", "1"]);
    fleet.healthy().await;
    counts(&fleet, 0, ("not_running", "problem"), 0).await;

    block_owner_file(&fleet).await;
    let finding = listed(&fleet, 0, "owner_unwritten").await;
    let warning = format!("warning: {}\n", finding["text"].as_str().unwrap());
    for (command, verdict) in [("cluster status", "healthy\n"), ("cluster doctor", "no problems\n")] {
        let (table, _) = ask(&fleet, 0, command);
        assert!(table.contains(verdict) && table.contains(&warning), "{table}");
        let (plain, messages) = ask(&fleet, 0, &format!("{command} -o plain"));
        assert_eq!(plain, verdict);
        assert!(messages.contains(&warning), "{messages}");
        let found = ask_json(&fleet, 0, command);
        assert!(found["findings"].as_array().unwrap().contains(&finding), "{found}");
        assert!(found["warnings"].as_array().unwrap().contains(&finding["text"]), "{found}");
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_node_tells_that_it_cannot_write_its_owner_file() {
    let fleet = Fleet::start(1, &[]).await;
    let in_the_way = block_owner_file(&fleet).await;
    let finding = listed(&fleet, 0, "owner_unwritten").await;
    assert_eq!((&finding["level"], &finding["nodes"]), (&json!("warning"), &json!([1])));
    counts(&fleet, 0, ("owner_unwritten", "warning"), 1).await;
    fs::remove_dir(&in_the_way).unwrap();
    fleet.ok(&["kv", "put", "a", "2"]);
    counts(&fleet, 0, ("owner_unwritten", "warning"), 0).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn the_command_of_each_warning_ends_it() {
    let fleet = Fleet::unformed(3, &[]).await;
    let waiting = eventually(PATIENCE, "all nodes wait", || async {
        let text = listed(&fleet, 0, "not_running").await["text"].to_string();
        if text.contains("neither") { Ok(text) } else { Err(text) }
    });
    fleet.follow(&command_in(&waiting.await, "init"));
    fleet.is_rid_of("not_running").await;

    let _on_moon = Replaced(fleet.command(3).args(["--zone", "moon"]).spawn().unwrap());
    shows("moon", || fleet.follow("meridian node list")).await;
    let no_folder = fleet.data(0).with_file_name("no folder");
    fs::write(&no_folder, "").unwrap();
    for (cause, kind, words) in [
        ("node drain n2", "drained", "node resume"),
        ("keyspace create small --replicas 1", "small_keyspace", "keyspace alter"),
        ("keyspace create far --leaders-in moon; meridian node decommission n4", "leader_zone", "keyspace alter"),
        (&format!("backup create '{}' --schedule 6h || true", no_folder.display()), "backup_late", "backup schedule"),
    ] {
        fleet.follow(&format!("meridian {cause}"));
        fleet.follow(&fleet.advice(kind, words).await);
        fleet.is_rid_of(kind).await;
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_node_that_is_out_of_contact_is_replaced_or_removed_as_advised() {
    let mut fleet = Fleet::start(3, &[]).await;
    fleet.ok(&["kv", "put", "k", "v"]);
    fleet.kill([2]);
    fs::remove_dir_all(fleet.data(2)).unwrap();
    fleet.follow(&fleet.advice("out_of_contact", "node replace").await);
    fleet.start_all();
    fleet.is_rid_of("out_of_contact").await;

    let without_replicas = Replaced(fleet.command(3).args(["--weight", "0.01"]).spawn().unwrap());
    shows("joined the cluster", || fleet.log_of(3)).await;
    drop(without_replicas);
    fleet.follow(&fleet.advice("out_of_contact", "node decommission").await);
    fleet.is_rid_of("out_of_contact").await;
    assert_eq!(fleet.ok(&["kv", "get", "k", "--raw"]), b"v");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn an_unknown_client_of_etcd_gets_a_user_as_advised() {
    let ports = Ports::reserve();
    let etcd = &ports.address(0);
    let fleet = Fleet::start(1, &["--etcd-listen", etcd]).await;
    etcd_json::call(etcd, "kv/put", &json!({ "key": "AA==" }));
    fleet.follow("meridian keyspace create _etcd.shop; meridian user add shop --etcd-store shop");
    etcd_json::post(etcd, "auth/authenticate", r#"{"name": "patroni", "password": "any"}"#).unwrap();

    fleet.follow(&fleet.advice("etcd_names_unknown", "user add").await.replace("NAME", "patroni"));
    fleet.is_rid_of("etcd_names_unknown").await;
}

/// A node that runs with its own command, in the place of one of the fleet.
struct Replaced(Child);

impl Replaced {
    fn start(fleet: &mut Fleet, index: usize, mut command: Command) -> Self {
        fleet.kill([index]);
        Self(command.spawn().unwrap())
    }
}

impl Drop for Replaced {
    fn drop(&mut self) {
        let _has_ended = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// With `RELEASED_PROGRAM`, the driver's leader runs that release.
#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn followers_count_findings_whoever_leads_the_driver_and_without_a_leader() {
    let mut fleet = Fleet::unformed(3, &[]).await;
    let older = std::env::var_os("RELEASED_PROGRAM").map(|program| {
        let mut command = Command::new(program);
        command.args(fleet.command(0).get_args());
        Replaced::start(&mut fleet, 0, command)
    });
    eventually(PATIENCE, "a cluster", || async {
        let (formed, why_not) = ask(&fleet, 0, "init");
        (!formed.is_empty()).then_some(()).ok_or(why_not)
    })
    .await;
    fleet.healthy().await;
    eventually(PATIENCE, "a group that sleeps despite the scrapes", || async {
        let page = page(&fleet, 1, "/metrics");
        let asleep = page.lines().find_map(|line| line.strip_prefix("meridian_raft_groups{state=\"asleep\"} "));
        asleep.is_some_and(|count| count != "0").then_some(()).ok_or_else(|| page.clone())
    })
    .await;

    let unused = Ports::reserve();
    let _disconnected = [(1, 2), (2, 1)].map(|(index, other)| {
        let mut command = fleet.command(index);
        command.args(["--dial", &format!("{}={}", fleet.address(other), unused.address(0))]);
        Replaced::start(&mut fleet, index, command)
    });
    eventually(PATIENCE, "the first node as the driver's leader", || async {
        let status = ask_json(&fleet, 0, "cluster status");
        (status["driver_leader"] == 1).then_some(()).ok_or_else(|| status.to_string())
    })
    .await;
    for index in [1, 2] {
        assert_eq!(listed(&fleet, index, "disconnected").await["nodes"], json!([2, 3]));
        counts(&fleet, index, ("disconnected", "problem"), 1).await;
    }

    fleet.kill([0]);
    drop(older);
    for index in [1, 2] {
        counts(&fleet, index, ("driver_no_quorum", "outage"), 1).await;
        assert_ne!(listed(&fleet, index, "no_quorum").await["partitions"], json!([]));
    }
}
