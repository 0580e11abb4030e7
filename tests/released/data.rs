//! Today's code opens data directories of the releases. All rows, remembered replies and results of commands must be as
//! before.

use super::{
    commands, copy, fifth,
    fleet::{Fleet, PATIENCE, Ports, meridian, patient_client},
    fourth,
    recorded::RELEASES,
    release, sixth, third,
};
use bytes::Bytes;
use meridian::{
    client::{Client, ErrorKind},
    env::{Clock as _, SystemClock},
    faults::SimulatedFaults,
    proto::{
        internal::{DigestsRequest, internode_client::InternodeClient},
        v1::{self, batch_item_reply, reply},
    },
};
use prost::Message as _;
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
    process::{Child, Stdio},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// Number of nodes whose data was recorded.
const NODES: usize = 3;

/// The state of the recorded cluster when it was stopped.
#[derive(Deserialize)]
pub(crate) struct Summary {
    /// Wall clock of the nodes, in milliseconds since 1970.
    wall_ms: u64,
    /// Addresses of the nodes. The stored map has these addresses.
    addresses: Vec<String>,
    /// Digest of each partition, the same on all its replicas. Without those that a start changes: a new leader
    /// prolongs leases, and ends open transactions.
    digests: BTreeMap<u64, u64>,
    /// The token of a user who may only read rows whose keys begin with `h`, if the release had users.
    token: Option<String>,
    /// Only if the release had named etcd stores.
    stores: Option<fourth::Stores>,
    /// Only from the fifth release on.
    fifth: Option<fifth::Facts>,
    /// Only from the sixth release on.
    sixth: Option<sixth::Facts>,
}

/// Running nodes. They are killed when the test ends.
pub(crate) struct Nodes {
    running: Vec<Child>,
    ports: Ports,
    etcd_ports: Ports,
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for node in &mut self.running {
            let _ended_already = node.kill();
            let _ended_already = node.wait();
        }
    }
}

impl Nodes {
    /// Starts nodes on recorded data, at new addresses.
    pub(crate) fn start(dir: &Path, summary: &Summary, has_store: bool) -> Self {
        // Set the clocks back to the time of the recording, as sessions, rows, histories and dropped keyspaces expire.
        let now = SystemClock.wall_ms() as i64;
        let faults = dir.join("faults.toml");
        SimulatedFaults { wall_offset_ms: summary.wall_ms as i64 - now, ..SimulatedFaults::default() }
            .write(&faults)
            .unwrap();
        let mut nodes = Self { running: Vec::new(), ports: Ports::reserve(), etcd_ports: Ports::reserve() };
        let moved: Vec<String> =
            summary.addresses.iter().cloned().zip(nodes.addresses()).map(|(was, is)| was + "=" + &is).collect();
        for (index, address) in nodes.addresses().iter().enumerate() {
            let mut start = meridian();
            start.args([
                "start",
                "--listen",
                address,
                "--join",
                &nodes.addresses().join(","),
                "--dial",
                &moved.join(","),
            ]);
            if has_store {
                start.args(["--etcd-listen", &nodes.etcd_ports.address(index)]);
            }
            if let Some(fifth) = &summary.fifth {
                start.args(["--zone", &fifth.zones[index]]);
            }
            start.arg("--data").arg(dir.join(format!("node{}", index + 1))).env("MERIDIAN_DRILL_CONTROL", &faults);
            nodes.running.push(start.stdout(Stdio::null()).spawn().unwrap());
        }
        nodes
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        (0..NODES).map(|index| self.ports.address(index)).collect()
    }

    pub(crate) fn etcd_address(&self, index: usize) -> String {
        self.etcd_ports.address(index)
    }

    /// The digests of all replicas, as pairs of partition and digest. An error while the cluster is not healthy.
    async fn digests(&self) -> Result<BTreeSet<(u64, u64)>, String> {
        let mut held = BTreeSet::new();
        for address in self.addresses() {
            let status = Client::connect([&*address]).await.map_err(|error| error.to_string())?.admin().status().await;
            let status = status.map_err(|error| error.to_string())?;
            if !status.healthy {
                return Err(status.problems.join(", "));
            }
            // Clients get these addresses. At first, they are those of the recording.
            if !status.nodes.iter().all(|node| self.addresses().contains(&node.address)) {
                return Err("a node has not registered its new address yet".to_owned());
            }
            let node = InternodeClient::connect(format!("http://{address}")).await;
            let found = node.map_err(|error| error.to_string())?.digests(DigestsRequest {}).await;
            let found = found.map_err(|error| error.to_string())?.into_inner();
            held.extend(found.replicas.iter().map(|replica| (replica.partition, replica.digest)));
        }
        Ok(held)
    }

    /// Waits until all replicas have the same rows and sessions as in the recording.
    pub(crate) async fn are_as_before(&self, summary: &Summary) {
        let expected: BTreeSet<_> = summary.digests.iter().map(|(id, digest)| (*id, *digest)).collect();
        let deadline = Instant::now() + PATIENCE;
        loop {
            let digests = self.digests().await;
            if digests.as_ref().is_ok_and(|digests| digests.is_superset(&expected)) {
                return;
            }
            assert!(Instant::now() < deadline, "partitions and digests are {digests:?}, and were {expected:?}");
            sleep(Duration::from_millis(50)).await;
        }
    }
}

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

/// Whether the recording has the things that `third.py` adds.
fn is_third_or_later(name: &str) -> bool {
    RELEASES[2..].contains(&name)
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
        if is_third_or_later(name) {
            // A write without an answer may be in such a backup, or not.
            let mut applied = third::applied_transactions(&fleet.address(0));
            applied.retain(|name| name != "prepared");
            assert_eq!(applied, ["acknowledged", "finished"]);
        }
    }
}

async fn is_read_completely(name: &str) {
    let (dir, recorded) = (tempfile::tempdir().unwrap(), release(name));
    copy(&recorded.join("data"), dir.path());
    let text = fs::read_to_string(recorded.join("summary.json")).unwrap();
    let summary: Summary = serde_json::from_str(&text).unwrap();
    let facts: Option<third::Facts> = is_third_or_later(name).then(|| serde_json::from_str(&text).unwrap());
    let nodes = Nodes::start(dir.path(), &summary, facts.is_some());
    nodes.are_as_before(&summary).await;
    commands::answer_as_before(&recorded, &nodes.addresses().join(","));
    let client = patient_client(nodes.addresses()).deadline(PATIENCE).connect().await.unwrap();
    // The file has writes with sessions, each followed by its reply.
    let mut answers = Bytes::from(fs::read(recorded.join("answers.bin")).unwrap());
    while !answers.is_empty() {
        let request = v1::Request::decode_length_delimited(&mut answers).unwrap();
        let before = v1::Reply::decode_length_delimited(&mut answers).unwrap().result.unwrap();
        let text = format!("{request:?}");
        assert_eq!(answer(&client, request).await, without_details(before), "{text}");
    }
    if let Some(token) = &summary.token {
        let user = patient_client(nodes.addresses()).token(token).deadline(PATIENCE).connect().await.unwrap();
        let names = user.keyspace("names");
        assert!(names.get("harry").await.unwrap().is_some());
        assert_eq!(names.get("olga").await.unwrap_err().kind(), ErrorKind::PermissionDenied);
    }
    if let Some(stores) = &summary.stores {
        let status = commands::json_lines(&commands::stdout_of("cluster status -o json", &nodes.addresses().join(",")));
        assert_eq!(format!("0.{}", status[0]["feature_level"]), name, "only `cluster upgrade` raises the level");
        // The second node has purged its logs, so it answers from its snapshots.
        fourth::is_as_before(stores, &nodes.addresses().join(","), &nodes.etcd_address(1)).await;
    }
    if let Some(fifth) = &summary.fifth {
        fifth::is_as_before(fifth, &client, &nodes.addresses().join(","), &nodes.etcd_address(1)).await;
    }
    if let Some(sixth) = &summary.sixth {
        sixth::is_as_before(sixth, &client).await;
    }
    if let Some(facts) = &facts {
        third::is_as_before(facts, &client, &nodes.addresses().join(","), &nodes.etcd_address(0)).await;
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
