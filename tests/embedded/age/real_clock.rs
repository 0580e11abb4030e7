//! Real processes, with their resident memory and their files. No hour passes here, so remembered answers may stay.

#[expect(dead_code, reason = "the suite `binary` uses the rest")]
#[path = "../../processes/fleet.rs"]
mod fleet;
#[expect(dead_code, reason = "the suite `binary` uses the rest")]
#[path = "../../processes/turns.rs"]
mod turns;

use super::{
    Nodes, ROWS, VALUE, assert_same_rows, churns, fill,
    measure::{Measure, Quantity, limit, series_in},
    write_rows,
};
use crate::ports::surface::http;
use fleet::{Fleet, PATIENCE, eventually};
use std::{env, fs, net::SocketAddr, path::Path, time::Duration};
use tokio::time::{Instant, sleep};

const MIB: u64 = 1 << 20;
/// Memory that a node may need beyond a fifth more, for buffers and for the free pages of its allocator.
const RESIDENT_SLACK: u64 = 32 * MIB;
/// The same for files: the dead bytes that a quiet log keeps, and twice `raft.snapshot_bytes`.
const STORED_SLACK: u64 = 8 * MIB;
const SETTINGS: [&str; 4] = ["--set", "raft.snapshot_bytes=1MiB", "--set", "raft.log_keep_bytes=1MiB"];
/// The variable with the minutes for which the cluster with all churns lives. Without it, each churn has N events.
const MINUTES: &str = "AGE_MINUTES";

struct Processes(Fleet);

#[tonic::async_trait(?Send)]
impl Nodes for Processes {
    fn addresses(&self) -> Vec<String> {
        self.0.addresses()
    }

    fn etcd_address(&self) -> SocketAddr {
        self.etcd_address_of(0).parse().unwrap()
    }

    async fn restart(&mut self) {
        assert!(self.0.terminate(self.last()).await.success());
        self.launch(self.last());
        self.0.healthy().await;
    }

    async fn replace(&mut self) {
        let last = self.last();
        let admin = self.client().await.admin();
        let nodes = admin.nodes().await.unwrap().into_iter().filter_map(|status| status.node);
        let id = nodes.filter(|node| node.address == self.0.address(last)).map(|node| node.id).max().unwrap();
        self.0.kill([last]);
        fs::remove_dir_all(self.0.data(last)).unwrap();
        let replace = || async { admin.replace_node(id, false).await.map_err(|error| error.to_string()) };
        eventually(PATIENCE, "the node counts as dead", replace).await;
        self.launch(last);
        self.0.healthy().await;
    }
}

impl Processes {
    /// Starts a cluster with its rows.
    async fn start(count: usize, partitions: u64) -> Self {
        let mut nodes = Self(Fleet::start(count, &[]).await);
        // Each node needs a port of its own for etcd's API.
        nodes.0.kill_all();
        (0..count).for_each(|index| nodes.launch(index));
        nodes.0.healthy().await;
        fill(&nodes, partitions).await;
        nodes.0.healthy().await;
        nodes
    }

    fn launch(&mut self, index: usize) {
        let join = self.addresses().join(",");
        let etcd = self.etcd_address_of(index);
        self.0.start_alone(index, &[&["--join", &join, "--etcd-listen", &etcd][..], &SETTINGS].concat());
    }

    fn etcd_address_of(&self, index: usize) -> String {
        self.0.address(self.addresses().len() + index)
    }

    fn last(&self) -> usize {
        self.addresses().len() - 1
    }

    /// A figure of a node in `/proc`, in bytes.
    fn memory(&self, index: usize, field: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.0.process(index))).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(field)).unwrap();
        line.trim_matches([':', '\t', ' ', 'k', 'B']).parse::<u64>().unwrap() << 10
    }

    /// Measures the first node, which is never restarted.
    async fn measure(&self) -> Measure {
        let mut address: SocketAddr = self.0.address(0).parse().unwrap();
        address.set_port(address.port() + 100);
        let mut measure = Measure::default();
        measure.add(Quantity::Series, series_in(&http(address, "/metrics").await.1));
        measure.add(Quantity::Resident, self.memory(0, "RssAnon"));
        for folder in ["log", "snapshots"] {
            measure.add(Quantity::Stored, bytes_in(&self.0.data(0).join(folder)));
        }
        measure
    }

    /// Waits until the first node is as small as it was. Then kills it, and compares its start with that.
    async fn assert_as_young(&mut self, young: &Measure) {
        let mut slack = Measure::default();
        slack.add(Quantity::Resident, RESIDENT_SLACK);
        slack.add(Quantity::Stored, STORED_SLACK);
        let old = eventually(3 * PATIENCE, "an old node as small as a young one", || async {
            sleep(Duration::from_secs(1)).await;
            let old = self.measure().await;
            let mut faults = old.excess_over(young, &slack);
            let rows = self.rows().await.count(..).await.unwrap();
            faults.extend((rows != ROWS).then(|| format!("there are {rows} rows")));
            if faults.is_empty() { Ok(old) } else { Err(faults.join("; ")) }
        })
        .await;
        self.0.kill([0]);
        self.launch(0);
        self.0.healthy().await;
        assert_same_rows(self).await;
        let running = old.get(Quantity::Resident);
        let peak = self.memory(0, "VmHWM").saturating_sub(self.memory(0, "RssFile"));
        println!("young: {young:?}\nold: {old:?}\npeak of the start: {peak}");
        assert!(peak <= limit(running, RESIDENT_SLACK), "the node runs in {running} bytes, and starts in {peak}");
    }
}

/// Bytes of all files below a path. The node may delete some meanwhile.
fn bytes_in(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_in(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}

/// No partition writes enough for a snapshot of its own.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for /proc")]
#[cfg_attr(all(target_os = "linux", not(feature = "slow-tests")), ignore = "slow")]
async fn overwrites_in_128_partitions_leave_nothing() {
    let mut nodes = Processes::start(1, 128).await;
    let rows = nodes.rows().await;
    write_rows(&rows, &VALUE).await;
    let young = nodes.measure().await;
    for _ in 0..25 {
        write_rows(&rows, &VALUE.repeat(20)).await;
    }
    write_rows(&rows, &VALUE).await;
    nodes.assert_as_young(&young).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for /proc")]
#[cfg_attr(all(target_os = "linux", not(feature = "slow-tests")), ignore = "slow")]
async fn a_bulk_load_that_is_deleted_leaves_nothing() {
    let mut nodes = Processes::start(1, 1).await;
    let churn = churns::ALL.iter().find(|churn| churn.name == "bulk_load_and_deletion").unwrap();
    (churn.run)(&mut nodes, 0..1).await;
    let young = nodes.measure().await;
    (churn.run)(&mut nodes, 1..500).await;
    nodes.assert_as_young(&young).await;
}

/// `.ci/soak` lets this run for hours.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux, for /proc")]
#[cfg_attr(all(target_os = "linux", not(feature = "slow-tests")), ignore = "slow")]
async fn a_cluster_lives_under_all_churns() {
    let minutes = env::var(MINUTES).map_or(0, |minutes| minutes.parse::<u64>().unwrap());
    let mut nodes = Processes::start(3, 8).await;
    for churn in churns::ALL {
        (churn.run)(&mut nodes, 0..1).await;
    }
    let young = nodes.measure().await;
    let end = Instant::now() + Duration::from_secs(60 * minutes);
    let mut rounds = 0;
    while rounds == 0 || Instant::now() < end {
        for churn in churns::ALL {
            let first = 1 + rounds * churn.events;
            (churn.run)(&mut nodes, first..first + churn.events).await;
        }
        rounds += 1;
    }
    println!("the cluster has lived for {rounds} rounds");
    nodes.assert_as_young(&young).await;
}
