//! Runs today's nodes on recorded data directories.

use super::{
    fleet::{PATIENCE, Ports, eventually, meridian},
    keyspaces, stores,
};
use meridian::{
    client::Client,
    env::{Clock as _, SystemClock},
    faults::SimulatedFaults,
    feature::Level,
    placement::Map,
    proto::internal::{DigestsRequest, internode_client::InternodeClient},
};
use serde::Deserialize;
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// The state of a recorded cluster when it was stopped. A field is missing if the release or the cluster did not have its subject.
#[derive(Deserialize)]
pub(crate) struct Summary {
    /// Wall clock of the nodes, in milliseconds since 1970.
    wall_ms: u64,
    /// Addresses of the nodes. The stored map has these addresses.
    addresses: Vec<String>,
    /// Digest of each partition, the same on all its replicas. Without those that a start changes: a new leader
    /// prolongs leases, and ends open transactions.
    digests: BTreeMap<u64, u64>,
    /// The token of a user who may only read rows whose keys begin with `h`.
    pub(crate) token: Option<String>,
    /// The rows of the keyspace `dropped`, before it was dropped. Such a cluster also has quotas and open transactions.
    pub(crate) dropped: Option<Vec<Value>>,
    pub(crate) etcd: Option<Vec<stores::EtcdRead>>,
    pub(crate) stores: Option<stores::Stores>,
    #[serde(alias = "fifth")]
    pub(crate) reports_and_imports: Option<ReportsAndImports>,
    #[serde(alias = "sixth")]
    pub(crate) folders: Option<keyspaces::Folders>,
    /// The page token of a snapshot of `paged`.
    pub(crate) snapshot_token: Option<Vec<u8>>,
}

#[derive(Deserialize)]
pub(crate) struct ReportsAndImports {
    #[serde(flatten)]
    pub(crate) reports: keyspaces::Reports,
    #[serde(flatten)]
    pub(crate) imports: stores::Imports,
}

/// The nodes of a recorded cluster, at new addresses. They are killed when the test ends.
pub(crate) struct Nodes {
    dir: PathBuf,
    /// By the index of the node. A node without a recorded directory is lost for good.
    starts: BTreeMap<usize, Command>,
    running: BTreeMap<usize, Child>,
    ports: Ports,
    etcd_ports: Ports,
}

impl Drop for Nodes {
    fn drop(&mut self) {
        self.kill();
    }
}

impl Nodes {
    /// Starts all nodes.
    pub(crate) fn start(dir: &Path, summary: &Summary, has_store: bool) -> Self {
        let mut nodes = Self::stopped(dir, summary, has_store);
        nodes.start_stopped();
        nodes
    }

    pub(crate) fn stopped(dir: &Path, summary: &Summary, has_store: bool) -> Self {
        // Set the clocks back to the time of the recording, as sessions, rows, histories and dropped keyspaces expire.
        let now = SystemClock.wall_ms() as i64;
        let faults = dir.join("faults.toml");
        SimulatedFaults { wall_offset_ms: summary.wall_ms as i64 - now, ..SimulatedFaults::default() }
            .write(&faults)
            .unwrap();

        let ports = Ports::reserve();
        let etcd_ports = Ports::reserve();
        let addresses = Vec::from_iter((0..summary.addresses.len()).map(|index| ports.address(index)));
        let moved = Vec::from_iter(summary.addresses.iter().zip(&addresses).map(|(was, is)| format!("{was}={is}")));

        let mut starts = BTreeMap::new();
        for (index, address) in addresses.iter().enumerate() {
            let data = dir.join(format!("node{}", index + 1));
            if !data.exists() {
                continue;
            }

            let mut start = meridian();
            start.args(["start", "--listen", address, "--join", &addresses.join(","), "--dial", &moved.join(",")]);
            if has_store {
                start.args(["--etcd-listen", &etcd_ports.address(index)]);
            }
            if let Some(recorded) = &summary.reports_and_imports {
                start.args(["--zone", &recorded.reports.zones[index]]);
            }
            start.arg("--data").arg(data).env("MERIDIAN_DRILL_CONTROL", &faults);
            start.stdout(Stdio::null());
            starts.insert(index, start);
        }
        Self { dir: dir.to_owned(), starts, running: BTreeMap::new(), ports, etcd_ports }
    }

    /// Starts the nodes that do not run.
    pub(crate) fn start_stopped(&mut self) {
        self.start_if(|_| true);
    }

    pub(crate) fn start_all_but(&mut self, missing: usize) {
        self.start_if(|index| index != missing);
    }

    fn start_if(&mut self, is_wanted: impl Fn(usize) -> bool) {
        for (index, start) in self.starts.iter_mut().filter(|(index, _)| is_wanted(**index)) {
            self.running.entry(*index).or_insert_with(|| start.spawn().unwrap());
        }
    }

    pub(crate) fn kill(&mut self) {
        for node in self.running.values_mut() {
            let _ended_already = node.kill();
        }
        while let Some((_, mut node)) = self.running.pop_first() {
            let _ended_already = node.wait();
        }
    }

    /// The addresses of the running nodes.
    pub(crate) fn addresses(&self) -> Vec<String> {
        self.running.keys().map(|index| self.ports.address(*index)).collect()
    }

    pub(crate) fn etcd_address(&self, index: usize) -> String {
        self.etcd_ports.address(index)
    }

    /// Waits until each running node has saved a map with a level at which it may serve.
    pub(crate) async fn reach_a_present_level(&self) {
        for index in self.running.keys() {
            let file = self.dir.join(format!("node{}/map.bin", index + 1));
            eventually(PATIENCE, "the saved map has a present level", || async {
                let level = Map::decode(&fs::read(&file).unwrap()).unwrap().feature_level();
                if level >= Level::OLDEST { Ok(()) } else { Err(format!("{} has level {level}", file.display())) }
            })
            .await;
        }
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
