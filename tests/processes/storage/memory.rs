//! The memory limit holds for the resident bytes of real processes, and operators see what they are used for.

#![cfg(target_os = "linux")]

use super::{
    fleet::{Fleet, PATIENCE, eventually},
    host::page,
};
use meridian::client::{ErrorKind, Keyspace};
use serde_json::Value;
use std::fs;

const MIB: u64 = 1 << 20;

/// A line of the kernel's status of a node, in bytes.
fn status_bytes(fleet: &Fleet, index: usize, name: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", fleet.process(index))).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() << 10
}

/// The most bytes that a node has had in memory. Its code does not count.
fn peak_bytes(fleet: &Fleet, index: usize) -> u64 {
    status_bytes(fleet, index, "VmHWM") - status_bytes(fleet, index, "RssFile")
}

/// The last term is for requests that are not admitted yet, and for pages that a busy machine returns late.
fn peak_bytes_max(limit_mib: u64) -> u64 {
    (limit_mib * 115 / 100 + 60 + 24) * MIB
}

fn key(size: usize, number: usize) -> String {
    format!("{size:07}/{number:06}")
}

/// Puts rows, 16 at a time. Returns how many were sent before the memory was full.
async fn load(rows: &Keyspace, size: usize, count: usize) -> usize {
    let value = &bytes::Bytes::from(vec![7; size]);
    for first in (0..count).step_by(16) {
        // The library repeats only a limited number of writes after `OVERLOADED`.
        let put = |number| {
            let attempt = move || async move {
                match rows.put(key(size, number), value.clone()).deadline(PATIENCE).await {
                    Err(error) if error.kind() == ErrorKind::Overloaded => Err(error.to_string()),
                    result => Ok(result),
                }
            };
            eventually(PATIENCE, "a put that is applied, or refused for good", attempt)
        };
        let results = futures_util::future::join_all((first..first + 16).map(put)).await;
        if let Some(error) = results.into_iter().find_map(Result::err) {
            assert_eq!(error.kind(), ErrorKind::MemoryFull, "{error}");
            return first;
        }
    }
    count
}

async fn accepts_puts(rows: &Keyspace) {
    eventually(PATIENCE, "room", || async { rows.put("more", "v").await.map_err(|error| error.to_string()) }).await;
}

fn memory_of(fleet: &Fleet, index: usize) -> Value {
    let listed = String::from_utf8(fleet.ok(&["node", "list", "-o", "json"])).unwrap();
    let mut nodes = listed.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    nodes.find(|node| node["address"] == fleet.address(index)).unwrap()["memory"].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn values_that_grow_stay_within_the_limit_and_deleted_ones_return_their_memory() {
    const LIMIT_MIB: u64 = 64;
    let fleet = Fleet::start(1, &["--set", "memory.bytes_max=64MiB"]).await;
    fleet.ok(&["keyspace", "create", "rows", "--replicas", "1"]);
    let rows = fleet.client().await.keyspace("rows");
    // Every tenth row stays, and holds a page of the allocator that the next size cannot use.
    for size in [12_000, 20_000, 33_000, 50_000] {
        let count = load(&rows, size, 36 * MIB as usize / size).await;
        let delete = async |number| rows.delete(key(size, number)).deadline(PATIENCE).await.unwrap();
        futures_util::future::join_all((0..count).filter(|number| number % 10 != 0).map(delete)).await;
    }
    accepts_puts(&rows).await;
    assert!(load(&rows, 100_000, 2_000).await < 2_000, "three times the limit has fitted");
    assert!(peak_bytes(&fleet, 0) <= peak_bytes_max(LIMIT_MIB), "{} MiB", peak_bytes(&fleet, 0) / MIB);
    rows.get(key(12_000, 0)).deadline(PATIENCE).await.unwrap().unwrap();

    let full = status_bytes(&fleet, 0, "RssAnon");
    fleet.ok(&["kv", "del", "--keyspace", "rows", "--prefix", "0", "--yes", "--deadline", "60s"]);
    // Nothing is sent to the node meanwhile.
    eventually(PATIENCE, "memory that returns", || async {
        let now = status_bytes(&fleet, 0, "RssAnon");
        (now + 40 * MIB < full).then_some(()).ok_or_else(|| format!("{now} of {full} bytes"))
    })
    .await;
    accepts_puts(&rows).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_member_with_a_smaller_limit_stops_the_writes_and_starts_again_within_it() {
    const LIMIT_MIB: u64 = 40;
    let mut fleet = Fleet::start(2, &[]).await;
    // Each node leads one partition. With two replicas, no follower falls behind.
    fleet.ok(&["keyspace", "create", "rows", "--replicas", "2", "--layout", "hashed", "--partitions", "2"]);
    let rows = fleet.client().await.keyspace("rows");
    let start_small = async |fleet: &mut Fleet| {
        fleet.kill([1]);
        fleet.start_alone(1, &["--set", "memory.bytes_max=40MiB"]);
        eventually(PATIENCE, "a ready node", || async {
            let answer = page(fleet, 1, "/readyz");
            answer.ends_with("ok\n").then_some(()).ok_or(answer)
        })
        .await;
    };
    start_small(&mut fleet).await;
    let count = load(&rows, 200_000, 1_000).await;
    assert!((128..1_000).contains(&count), "{count} rows have fitted");
    assert!(peak_bytes(&fleet, 1) <= peak_bytes_max(LIMIT_MIB), "{} MiB", peak_bytes(&fleet, 1) / MIB);
    eventually(PATIENCE, "a line in the log", || async {
        let log = fleet.log_of(1);
        log.contains("the memory is full").then_some(()).ok_or(log)
    })
    .await;
    eventually(PATIENCE, "the memory by use", || async {
        let memory = memory_of(&fleet, 1);
        let is_told = memory["rows_bytes"].as_u64() > Some(20 * MIB) && memory["other_bytes"].as_u64() > Some(0);
        (is_told && memory["limit_bytes"] == LIMIT_MIB * MIB).then_some(()).ok_or_else(|| memory.to_string())
    })
    .await;
    start_small(&mut fleet).await;
    assert!(peak_bytes(&fleet, 1) <= peak_bytes_max(LIMIT_MIB), "{} MiB at the start", peak_bytes(&fleet, 1) / MIB);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_follower_never_holds_the_rows_of_a_large_partition_twice() {
    const ROW_BYTES: usize = 16_000;
    const ROWS: usize = 8_000;
    let mut fleet = Fleet::start(3, &["--split-bytes", "1GiB", "--set", "raft.log_bytes_max=4MiB"]).await;
    let rows = fleet.client().await.keyspace("default");
    load(&rows, ROW_BYTES, ROWS).await;
    fleet.healthy().await;

    fleet.kill([2]);
    for _ in 0..4 {
        load(&rows, ROW_BYTES, ROWS).await;
    }
    fleet.start_alone(2, &["--set", "memory.bytes_max=170MiB"]);
    eventually(PATIENCE, "a ready node", || async {
        let answer = page(&fleet, 2, "/readyz");
        answer.ends_with("ok\n").then_some(()).ok_or(answer)
    })
    .await;

    assert!(fleet.log_of(2).contains(meridian::telemetry::SNAPSHOT_INSTALLED));
    assert!(peak_bytes(&fleet, 2) < (2 * ROWS * ROW_BYTES) as u64, "{} MiB", peak_bytes(&fleet, 2) / MIB);
}

#[tokio::test]
async fn unclean_starts_are_named_until_a_clean_one_and_the_process_has_its_metrics() {
    let mut fleet = Fleet::start(1, &[]).await;
    let metrics_with = async |fleet: &Fleet, fault: u8| {
        let line = format!("\nmeridian_host_fault{{kind=\"unclean_starts\"}} {fault}\n");
        eventually(PATIENCE, &line, || async {
            let metrics = page(fleet, 0, "/metrics");
            if metrics.contains(&line) { Ok(metrics) } else { Err(metrics) }
        })
        .await
    };
    for _ in 0..3 {
        metrics_with(&fleet, 0).await;
        fleet.kill_all();
        fleet.start_all();
    }
    let metrics = metrics_with(&fleet, 1).await;
    for metric in meridian::telemetry::METRICS.iter().filter(|metric| metric.name.starts_with("process_")) {
        let value = metrics.lines().find_map(|line| line.strip_prefix(metric.name)?.trim().parse::<f64>().ok());
        assert!(value > Some(0.0), "{}: {metrics}", metric.name);
    }
    eventually(PATIENCE, "the doctor's finding", || async {
        let said = String::from_utf8(fleet.run(&["cluster", "doctor", "-o", "json"]).stdout).unwrap();
        said.contains("n1 has repeated unclean starts: 3 starts").then_some(()).ok_or(said)
    })
    .await;
    assert!(fleet.terminate(0).await.success());
    fleet.start_all();
    metrics_with(&fleet, 0).await;
}

#[tokio::test]
#[ignore = "needs unshare, of util-linux"]
async fn only_a_node_in_a_small_container_returns_freed_memory_sooner() {
    const DELAY: &str = "MIMALLOC_PURGE_DELAY";
    const IN_GROUP: &str =
        r#"for name in cgroup mountinfo; do mount --bind "$0/$name" /proc/$$/$name; done; exec "$@""#;
    let mut fleet = Fleet::start(1, &[]).await;
    let group = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(group.path().join(name), text).unwrap();
    write("cgroup", "0::/");
    write("mountinfo", &format!("2 1 0:2 / {} ro - cgroup2 cgroup2 rw", group.path().display()));

    for (limit_mib, chosen, delay_ms) in [(256, None, 0), (256, Some("7"), 7), (1_024, None, 1_000)] {
        write("memory.max", &(limit_mib * MIB).to_string());
        let mut container = std::process::Command::new("unshare");
        container.args(["--map-root-user", "--mount", "sh", "-ec", IN_GROUP]).arg(group.path());
        fleet.kill([0]);
        fleet.start_through(0, container.env_remove(DELAY).envs(chosen.map(|ms| (DELAY, ms))));
        fleet.healthy().await;

        let log = fleet.log_of(0);
        let latest = log.lines().rfind(|line| line.contains("returns freed memory")).unwrap();
        assert!(latest.contains(&format!("after {delay_ms} ms")), "{latest}");
    }
}
