//! What commands say about a keyspace that is above its quota.

use super::{Cluster, wait_until};
use std::{
    io::{BufRead as _, BufReader},
    process::{Command, Stdio},
};

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn a_new_quota_shows_its_use_and_a_lock_says_that_it_waits_for_it() {
    let cluster = Cluster::start();
    cluster.ok("keyspace create rows --split-at b,c");
    for key in ["a", "b", "c", "d"] {
        cluster.ok(&format!("kv put {key} 1 --keyspace rows"));
    }
    let quota = cluster.json("keyspace quota rows --rows 2 --bytes 2GB --deadline 2m");
    assert_eq!([&quota["rows"], &quota["bytes"], &quota["bytes_max"]], [4, 8, 2_000_000_000]);
    // docs/operate/keyspaces.md says for how long a node still accepts writes.
    for node in cluster.endpoints.split(',') {
        let put = format!("kv put a 1 --keyspace rows --endpoints {node}");
        wait_until("the node refuses writes", || cluster.error(&put).1.contains("QUOTA_EXCEEDED"));
    }
    let mut lock = Command::new(env!("CARGO_BIN_EXE_meridian"))
        .args(["lock", "job", "--keyspace", "rows", "--wait-max", "2m", "--", "true"])
        .env("MERIDIAN_ENDPOINTS", &cluster.endpoints)
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut messages = BufReader::new(lock.stderr.take().unwrap()).lines().map(Result::unwrap);
    let is_explained = messages.any(|line| line.starts_with("waiting for the lock") && line.contains("QUOTA_EXCEEDED"));
    cluster.ok("keyspace quota rows --rows none");
    assert!(lock.wait().unwrap().success() && is_explained);
}
