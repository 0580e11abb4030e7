//! Today's code opens the data directories of all releases, and raises their feature level by itself. All rows, remembered replies
//! and results of commands must be as before.

use super::{
    commands, copy,
    fleet::{Fleet, PATIENCE, meridian, patient_client},
    keyspaces,
    nodes::{Nodes, Summary},
    recorded::{RELEASES, since},
    release, stores,
};
use bytes::Bytes;
use meridian::{
    client::{Client, ErrorKind},
    proto::v1::{self, batch_item_reply, reply},
};
use prost::Message as _;
use std::fs;
use tempfile::TempDir;

#[tokio::test]
async fn data_of_the_first_release_is_read_completely() {
    is_read_completely("0.1").await;
}

#[tokio::test]
async fn data_of_the_second_release_is_read_completely() {
    is_read_completely("0.2").await;
}

#[tokio::test]
async fn data_of_the_third_release_is_read_completely() {
    is_read_completely("0.3").await;
}

#[tokio::test]
async fn data_of_the_fourth_release_is_read_completely() {
    is_read_completely("0.4").await;
}

#[tokio::test]
async fn data_of_the_fifth_release_is_read_completely() {
    is_read_completely("0.5").await;
}

#[tokio::test]
async fn data_of_the_sixth_release_is_read_completely() {
    is_read_completely("0.6").await;
}

#[tokio::test]
async fn data_of_the_seventh_release_is_read_completely() {
    is_read_completely("0.7").await;
}

#[tokio::test]
async fn data_of_the_eighth_release_is_read_completely() {
    is_read_completely("0.8").await;
}

#[tokio::test]
async fn data_directories_of_all_releases_become_backups() {
    for name in RELEASES {
        let (dir, recorded) = (tempfile::tempdir().unwrap(), release(name));
        copy(&recorded.join("data"), dir.path());
        let create = "backup create backup --data node1 --data node2 --data node3";
        let made = meridian().args(create.split(' ')).current_dir(dir.path()).output().unwrap();
        assert!(made.status.success(), "{name}: {}", String::from_utf8_lossy(&made.stderr));
        let fleet = Fleet::start(1, &[]).await;
        fleet.ok(&["backup", "restore", dir.path().join("backup").to_str().unwrap()]);
        commands::rows_are_as_before(&recorded, &fleet.address(0));
        if since("0.3").any(|later| later == name) {
            // A write without an answer may be in such a backup, or not.
            let mut applied = keyspaces::applied_transactions(&fleet.address(0));
            applied.retain(|name| name != "prepared");
            assert_eq!(applied, ["acknowledged", "finished"]);
        }
    }
}

/// A copy of the data directories of a release.
fn data_of(name: &str) -> (TempDir, Summary) {
    let dir = tempfile::tempdir().unwrap();
    copy(&release(name).join("data"), dir.path());
    let summary = serde_json::from_slice(&fs::read(release(name).join("summary.json")).unwrap()).unwrap();
    (dir, summary)
}

async fn is_read_completely(name: &str) {
    let (dir, summary) = data_of(name);
    let nodes = Nodes::start(dir.path(), &summary, summary.etcd.is_some());
    nodes.reach_a_present_level().await;
    answers_as_before(name, &summary, &nodes).await;
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn data_of_all_releases_survives_a_kill_after_its_level_was_raised() {
    for name in RELEASES {
        eprintln!("release {name}");
        let (dir, summary) = data_of(name);
        let mut nodes = Nodes::start(dir.path(), &summary, summary.etcd.is_some());
        nodes.reach_a_present_level().await;
        nodes.are_as_before(&summary).await;

        // The next start replays logs that have entries of both levels.
        nodes.kill();
        nodes.start_stopped();
        answers_as_before(name, &summary, &nodes).await;
    }
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn data_of_all_releases_is_read_while_a_node_is_missing() {
    // The three nodes have different kinds of files, so they take turns.
    for (name, missing) in RELEASES.into_iter().zip((0..3).cycle()) {
        eprintln!("release {name}, without node {}", missing + 1);
        let (dir, summary) = data_of(name);
        let mut nodes = Nodes::stopped(dir.path(), &summary, summary.etcd.is_some());

        for _start in 0..2 {
            nodes.kill();
            nodes.start_all_but(missing);
            nodes.reach_a_present_level().await;
            commands::replicated_rows_are_as_before(&release(name), &nodes.addresses().join(",")).await;
        }

        // The missing node still has its old map.
        nodes.start_stopped();
        nodes.reach_a_present_level().await;
        answers_as_before(name, &summary, &nodes).await;
    }
}

/// Compares all that was recorded with a running cluster, and changes the cluster.
async fn answers_as_before(name: &str, summary: &Summary, nodes: &Nodes) {
    nodes.are_as_before(summary).await;
    let endpoints = nodes.addresses().join(",");
    let client = patient_client(nodes.addresses()).deadline(PATIENCE).connect().await.unwrap();

    // The snapshot ends five minutes after the recording.
    if let Some(token) = &summary.snapshot_token {
        keyspaces::snapshot_scan_continues(token, &client).await;
    }
    commands::answer_as_before(&release(name), &endpoints);
    writes_are_answered_as_before(name, &client).await;

    if let Some(token) = &summary.token {
        let user = patient_client(nodes.addresses()).token(token).deadline(PATIENCE).connect().await.unwrap();
        let names = user.keyspace("names");
        assert!(names.get("harry").await.unwrap().is_some());
        assert_eq!(names.get("olga").await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    }

    // The second node has purged its logs, so it answers from its snapshots.
    if let Some(named) = &summary.stores {
        keyspaces::numbers_of_replicas_are_kept(&endpoints);
        stores::tenant_is_as_before(named, &endpoints, &nodes.etcd_address(1)).await;
    }
    if let Some(recorded) = &summary.reports_and_imports {
        recorded.reports.are_kept(&client, &endpoints).await;
        stores::imports_are_as_before(&recorded.imports, &endpoints, &nodes.etcd_address(1)).await;
    }

    if let Some(folders) = &summary.folders {
        folders.scan_continues(&client).await;
    }
    if let Some(dropped) = &summary.dropped {
        keyspaces::open_transactions_have_ended(&client, &endpoints).await;
        keyspaces::quotas_hold(&client).await;
        keyspaces::dropped_rows_come_back(dropped, &client, &endpoints).await;
    }
    if let Some(reads) = &summary.etcd {
        stores::default_answers_as_before(reads, &nodes.etcd_address(0));
    }
}

async fn writes_are_answered_as_before(name: &str, client: &Client) {
    // The file has writes with sessions, each followed by its reply.
    let mut answers = Bytes::from(fs::read(release(name).join("answers.bin")).unwrap());
    while !answers.is_empty() {
        let request = v1::Request::decode_length_delimited(&mut answers).unwrap();
        let before = v1::Reply::decode_length_delimited(&mut answers).unwrap().result.unwrap();
        let text = format!("{request:?}");
        assert_eq!(answer(client, request).await, without_details(before), "{text}");
    }
}

/// Sends a write again.
async fn answer(client: &Client, request: v1::Request) -> reply::Result {
    match client.execute(request.op.unwrap(), PATIENCE).await {
        Ok(result) => without_details(result),
        Err(error) => without_details(reply::Result::Error(error.as_inner().into())),
    }
}

/// A reply without the parts that depend on the node and the time.
fn without_details(mut result: reply::Result) -> reply::Result {
    match &mut result {
        reply::Result::Write(reply) => reply.info = None,
        reply::Result::Batch(reply) => {
            for item in &mut reply.items {
                match &mut item.result {
                    Some(batch_item_reply::Result::Write(reply)) => reply.info = None,
                    Some(batch_item_reply::Result::Error(error)) => keep_reason_and_outcome(error),
                    None => {}
                }
            }
            if let Some(transaction) = &mut reply.transaction {
                transaction.info = None;
                transaction.writes.iter_mut().for_each(|reply| reply.info = None);
            }
        }
        reply::Result::Error(error) => keep_reason_and_outcome(error),
        _ => {}
    }
    result
}

fn keep_reason_and_outcome(error: &mut v1::Error) {
    *error = v1::Error { reason: std::mem::take(&mut error.reason), outcome: error.outcome, ..Default::default() };
}
