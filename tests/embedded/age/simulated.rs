//! Three nodes in virtual time. Their logs and snapshots are in memory, so a restarted node gets its rows from the others.
//!
//! The heap and the metrics belong to the whole process, so each run has a process of its own.

use super::{
    Nodes, assert_same_rows,
    churns::{self, Churn},
    fill,
    measure::{Measure, Quantity, limit, series_in},
};
use crate::{
    etcd::support::with_port,
    support::{Cluster, virtual_time},
};
use meridian::{
    node::{Node, config::RaftSettings},
    telemetry::render_metrics,
};
use peak_alloc::PeakAlloc;
use std::{env, net::SocketAddr, ops::Range, process::Command, thread, time::Duration};
use tokio::time::{advance, sleep};

#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

const NODES: usize = 3;
const LAST: usize = NODES - 1;
const SNAPSHOT_BYTES: u64 = 4 << 10;
/// Heap for the buffers of new connections and of transfers.
const START_SLACK: u64 = 1 << 20;
/// The variable that tells a process which churns to run: `all`, or the name of one.
const CHURNS: &str = "AGE_CHURNS";

struct Simulated(Cluster);

#[tonic::async_trait(?Send)]
impl Nodes for Simulated {
    fn addresses(&self) -> Vec<String> {
        self.0.dev.addresses()
    }

    fn etcd_address(&self) -> SocketAddr {
        self.0.dev.etcd_addresses()[0]
    }

    async fn restart(&mut self) {
        self.0.dev.stop_node(LAST).await;
        self.start_last().await;
    }

    async fn replace(&mut self) {
        // Unlike a killed process, a killed node would leave parts of its replicas in this heap. It hands nothing over.
        self.0.dev.node(LAST).unwrap().node().unwrap().stop().await;
        self.0.dev.kill(LAST);
        self.start_last().await;
    }
}

impl Simulated {
    async fn start() -> Self {
        let mut config = with_port();
        config.raft = RaftSettings {
            snapshot_bytes: SNAPSHOT_BYTES,
            log_keep_bytes: SNAPSHOT_BYTES,
            log_node_bytes: 64 * SNAPSHOT_BYTES,
            ..config.raft
        };
        Self(Cluster::start_with(NODES, NODES as u32, config).await)
    }

    async fn start_last(&mut self) {
        self.0.dev.restart(LAST).await.unwrap();
        self.0.dev.healthy().await.unwrap();
    }

    /// Lets more than two hours pass without a request. The clock jumps over most of them, because heartbeats cost CPU time.
    async fn rest(&self) {
        for (jump_minutes, run_seconds) in [(0, 20), (15, 10), (55, 10), (55, 30)] {
            advance(Duration::from_secs(60 * jump_minutes)).await;
            sleep(Duration::from_secs(run_seconds)).await;
        }
    }

    fn measure(&self) -> Measure {
        let mut measure = Measure::default();
        for index in 0..NODES {
            add_node(&mut measure, &self.0.dev.node(index).unwrap().node().unwrap());
        }
        measure.add(Quantity::Series, series_in(&render_metrics()));
        measure.add(Quantity::Heap, HEAP.current_usage() as u64);
        measure
    }

    async fn run(&mut self, churns: &[&Churn], events: impl Fn(u64) -> Range<u64>) -> Measure {
        for churn in churns {
            (churn.run)(self, events(churn.events)).await;
        }
        self.rest().await;
        if let Some(days @ 1..) = churns.iter().map(|churn| churn.idle_days).max() {
            advance(Duration::from_secs(days * 86_400)).await;
            sleep(Duration::from_secs(30)).await;
        }
        self.measure()
    }
}

fn add_node(measure: &mut Measure, node: &Node) {
    for partition in node.partitions() {
        let gauges = partition.gauges();
        measure.add(Quantity::Counted, gauges.bytes + gauges.session_bytes + gauges.history_bytes);
        measure.add(Quantity::Stored, partition.group().status().log_bytes);
    }
    measure.add(Quantity::Stored, node.driver_group().map_or(0, |driver| driver.status().log_bytes));
    let snapshots = &node.storage().snapshots;
    for (group, replica) in snapshots.list().unwrap() {
        measure.add(Quantity::Stored, snapshots.latest(group, replica).unwrap().map_or(0, |snapshot| snapshot.len));
    }
    // All nodes have the same map.
    if measure.get(Quantity::Map) == 0 {
        measure.add(Quantity::Map, node.routing().map().encode().len() as u64);
    }
}

/// What the exceptions of these churns allow for `times` N events.
fn exceptions(churns: &[&Churn], times: u64) -> Measure {
    let mut allowed = Measure::default();
    for churn in churns {
        for exception in churn.exceptions {
            allowed.add(exception.quantity, times * churn.events * exception.per_event);
        }
    }
    allowed
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn age(churns: &[&Churn], partitions: u64) {
    let _time = virtual_time();
    let mut nodes = Simulated::start().await;
    fill(&nodes, partitions).await;
    // The young cluster has seen each event once, because the first one makes keyspaces and series of metrics.
    let young = nodes.run(churns, |_| 0..1).await;
    let middle = nodes.run(churns, |n| 1..1 + n).await;
    let old = nodes.run(churns, |n| 1 + n..1 + 4 * n).await;
    println!("young: {young:?}\nmiddle: {middle:?}\nold: {old:?}");
    for (aged, times) in [(&middle, 1), (&old, 4)] {
        let faults = aged.excess_over(&young, &exceptions(churns, times));
        assert!(faults.is_empty(), "after {times} N events: {}", faults.join("; "));
    }

    let running = HEAP.current_usage() as u64;
    HEAP.reset_peak_usage();
    nodes.replace().await;
    let peak = HEAP.peak_usage() as u64;
    println!("running: {running}, peak: {peak}");
    assert_same_rows(&nodes).await;
    assert!(peak <= limit(running, START_SLACK), "the cluster runs in {running} bytes, and needs {peak} for a start");
}

/// Runs the calling test again in a new process for each of these choices of churns.
fn in_own_processes(choices: &[&str], partitions: u64) {
    if let Ok(choice) = env::var(CHURNS) {
        let churns = Vec::from_iter(churns::ALL.iter().filter(|churn| ["all", churn.name].contains(&&*choice)));
        assert!(!churns.is_empty(), "{CHURNS}={choice} names no churn");
        return age(&churns, partitions);
    }
    let test = thread::current().name().unwrap().to_owned();
    let failure = |choice: &&str| {
        let mut command = Command::new(env::current_exe().unwrap());
        let output = command.args([&test, "--exact", "--include-ignored"]).env(CHURNS, choice).output().unwrap();
        let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        (!printed.contains("test result: ok. 1 passed")).then(|| format!("with {CHURNS}={choice}:\n{printed}"))
    };
    let failures = Vec::from_iter(choices.iter().filter_map(failure));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn all_churns_leave_nothing_in_one_partition() {
    in_own_processes(&["all"], 1);
}

/// So many partitions cost half a minute of CPU time even with one churn. `AGE_CHURNS=all` runs the others, too.
#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn overwrites_leave_nothing_in_128_partitions() {
    in_own_processes(&["overwrites"], 128);
}

/// Among all churns, the writes of one could clear away what another has left.
#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn each_churn_alone_leaves_nothing() {
    in_own_processes(&Vec::from_iter(churns::ALL.iter().map(|churn| churn.name)), 1);
}
