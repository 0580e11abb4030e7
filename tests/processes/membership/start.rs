//! How a process starts and stops.

use super::fleet::{Fleet, PATIENCE, eventually, meridian, refused};
use std::fs;

#[tokio::test]
async fn all_wrong_settings_are_reported_with_suggestions() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.toml");
    fs::write(&file, "zonne = \"a\"\n[raft]\nheartbeat_ms = \"soon\"\n").unwrap();
    let data = dir.path().join("data");
    let mut command = meridian();
    command.args(["start", "--weight", "heavy", "--listen", "here", "--config"]).arg(&file).arg("--data").arg(&data);
    let (code, stderr) = refused(command).await;
    assert_eq!(code, Some(2), "{stderr}");
    for part in ["zonne", "the nearest is `zone`", "raft.heartbeat_ms", "weight", "\"heavy\"", "listen", "\"here\""] {
        assert!(stderr.contains(part), "{part} in {stderr}");
    }
    assert!(!data.exists(), "a wrong configuration touches nothing");
}

#[test]
fn a_check_refuses_the_weights_and_zones_that_no_cluster_admits() {
    let check = |flag, value| meridian().args(["start", "--check", flag, value]).output().unwrap();
    for (flag, value, why) in [
        ("--weight", "50", "0.01 to 10"),
        ("--weight", "0.001", "0.01 to 10"),
        ("--weight", "0", "above 0"),
        ("--zone", "rack 1", "no white space"),
    ] {
        let output = check(flag, value);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(why), "{output:?}");
    }
    for (flag, value) in [("--weight", "10"), ("--weight", "0.01"), ("--zone", "rack-1")] {
        assert!(check(flag, value).status.success(), "{flag} {value}");
    }
}

#[tokio::test]
async fn an_address_in_use_is_named_once_with_its_setting() {
    let fleet = Fleet::start(1, &[]).await;
    let dir = tempfile::tempdir().unwrap();
    let mut command = meridian();
    command.args(["start", "--listen", &fleet.address(0), "--http", "127.0.0.1:0", "--data"]).arg(dir.path());
    let (code, stderr) = refused(command).await;
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains(&fleet.address(0)) && stderr.contains("(listen)"), "{stderr}");
    assert_eq!(stderr.matches("in use").count(), 1, "{stderr}");
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn sigterm_stops_cleanly_and_the_data_is_there_afterwards() {
    let mut fleet = Fleet::start(3, &[]).await;
    let rows = fleet.client().await.keyspace("default");
    rows.put("k", "v").await.unwrap();
    for index in 0..3 {
        assert_eq!(fleet.terminate(index).await.code(), Some(0), "node {index}");
    }
    fleet.start_all();
    fleet.healthy().await;
    let row = fleet.client().await.keyspace("default").get("k").await.unwrap();
    assert_eq!(row.unwrap().value, "v");

    let again = |log: &str| log.matches("connected to the node again").count();
    let logged = fleet.log_of(0).len();
    fleet.terminate(2).await;
    let before = again(&fleet.log_of(0));
    eventually(PATIENCE, "a line about the lost node", || async {
        let log = fleet.log_of(0);
        if log[logged..].contains("no connection to a node") { Ok(()) } else { Err(log) }
    })
    .await;
    fleet.start_node(2);
    eventually(PATIENCE, "a line about its return", || async {
        let log = fleet.log_of(0);
        if again(&log) > before { Ok(()) } else { Err(log) }
    })
    .await;
    for index in 0..3 {
        let log = fleet.log_of(index);
        assert!(!log.contains("ERROR"), "nothing has failed: {log}");
        let mut started = log.lines().filter(|line| line.contains("starting") && line.contains("release="));
        let last = started.next_back().unwrap_or_default();
        assert!(last.contains("node=\"n") && last.contains(fleet.data(index).to_str().unwrap()), "{last}");
    }
}

#[tokio::test]
#[cfg(debug_assertions)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn dev_start_and_bench_say_that_they_are_not_optimized() {
    const WARNING: &str = "this program is not optimized";
    let fleet = Fleet::start(1, &[]).await;
    assert!(fleet.log_of(0).contains(WARNING), "{}", fleet.log_of(0));
    let bench = ["bench", "put", "--seconds", "1", "--warmup", "0", "--keys", "10", "--clients", "1", "-o", "json"];
    let bench = meridian().args(bench).args(["--endpoints", &fleet.address(0)]).output().unwrap();
    assert!(String::from_utf8_lossy(&bench.stderr).contains(WARNING), "{bench:?}");
    let result: serde_json::Value = serde_json::from_slice(&bench.stdout).unwrap();
    assert_eq!(result["machine"]["debug_build"], true);
    let demo = meridian().args(["dev", "--demo", "--base-port", "0", "-o", "table"]).output().unwrap();
    assert!(String::from_utf8_lossy(&demo.stdout).contains(WARNING), "{demo:?}");
}
