//! What a long log costs a start, and that an idle node gives it back.

use super::{Fleet, PATIENCE, eventually, size};
use futures_util::{StreamExt as _, stream};
use meridian::faults::SimulatedFaults;
use std::fs;

const MIB: u64 = 1 << 20;
const VALUE_BYTES: u64 = MIB / 2;

/// A number in a file of `/proc` about the node.
fn figure(fleet: &Fleet, file: &str, name: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{}/{file}", fleet.process(0))).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    line.trim_end_matches("kB").trim().parse().unwrap()
}

fn memory_bytes(fleet: &Fleet, name: &str) -> u64 {
    figure(fleet, "status", name) << 10
}

/// Writes this many bytes to a keyspace, over and over to the same `keys`.
async fn write(fleet: &Fleet, keyspace: &str, keys: u64, bytes: u64) {
    let rows = fleet.client().await.keyspace(keyspace);
    let put = |n| rows.put(format!("k{:04}", n % keys), vec![7; VALUE_BYTES as usize]).deadline(PATIENCE).into_future();
    let puts = stream::iter(0..bytes / VALUE_BYTES).map(put).buffer_unordered(2);
    puts.for_each(async |written| drop(written.unwrap())).await;
}

async fn restart(fleet: &mut Fleet, keyspace: &str, rows: u64) {
    fleet.kill_all();
    fleet.start_all();
    let keyspace = fleet.client().await.keyspace(keyspace);
    let count = || async { keyspace.count(..).deadline(PATIENCE).await.map_err(|error| error.to_string()) };
    assert_eq!(eventually(PATIENCE, "the restarted node", count).await, rows);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_start_needs_little_more_memory_than_the_running_node() {
    const LOG_BYTES: u64 = 192 * MIB;
    const ROWS: u64 = 8;
    let mut fleet = Fleet::start(1, &["--set", "raft.snapshot_bytes=1GiB", "--set", "raft.log_node_bytes=4GiB"]).await;
    fleet.ok(&["keyspace", "create", "spread", "--layout", "hashed", "--partitions", "4"]);
    write(&fleet, "spread", ROWS, LOG_BYTES).await;
    assert!(size(&fleet.data(0).join("log")) > LOG_BYTES, "all entries are still in the log");
    let running = memory_bytes(&fleet, "RssAnon:");
    restart(&mut fleet, "spread", ROWS).await;
    let peak = memory_bytes(&fleet, "VmHWM:") - memory_bytes(&fleet, "RssFile:");
    assert!(peak <= running * 6 / 5 + 32 * MIB, "{} MiB to start, {} MiB to run", peak / MIB, running / MIB);
    assert!(peak < LOG_BYTES * 3 / 4, "{} MiB to start", peak / MIB);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn an_idle_node_gives_back_the_log_of_a_dropped_keyspace() {
    const LEFT_BYTES_MAX: u64 = 8 * MIB;
    // Only so that the log rests sooner.
    let control = tempfile::tempdir().unwrap();
    let path = control.path().join("faults.toml");
    SimulatedFaults::default().write(&path).unwrap();
    let mut fleet = Fleet::start(1, &["--set", &format!("drill.control={}", path.display())]).await;
    fleet.ok(&["keyspace", "create", "large"]);
    write(&fleet, "default", 2, MIB).await;
    write(&fleet, "large", 1_000, 88 * MIB).await;
    fleet.ok(&["keyspace", "drop", "large", "--yes", "--now"]);
    eventually(PATIENCE, "a short log", || async {
        let bytes = size(&fleet.data(0).join("log")) + size(&fleet.data(0).join("snapshots"));
        if bytes <= LEFT_BYTES_MAX { Ok(()) } else { Err(format!("{} MiB of files", bytes / MIB)) }
    })
    .await;
    restart(&mut fleet, "default", 2).await;
    let read = figure(&fleet, "io", "rchar:");
    assert!(read <= 3 * LEFT_BYTES_MAX, "the start has read {} MiB", read / MIB);
}
