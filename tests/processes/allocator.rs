//! A node returns memory to the system, also if the allocator would keep it for a few surviving rows.

#![cfg(target_os = "linux")]

use super::fleet::{Fleet, PATIENCE, eventually};
use futures_util::future::join_all;

const VALUE_BYTES: usize = 20_000;
const ROWS: usize = 6_400;

fn resident_bytes(fleet: &Fleet) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", fleet.process(0))).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.split_whitespace().next().unwrap().parse::<usize>().unwrap() << 10
}

/// Each of these rows has an allocation of its own, and a page of the allocator has about 25 of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn memory_returns_when_every_tenth_row_stays() {
    let fleet = Fleet::start(1, &["--set", "memory.bytes_max=1GiB"]).await;
    fleet.ok(&["keyspace", "create", "rows", "--replicas", "1"]);
    let rows = fleet.client().await.keyspace("rows");
    let empty = resident_bytes(&fleet);
    let value = bytes::Bytes::from(vec![7; VALUE_BYTES]);
    let keys = Vec::from_iter((0..ROWS).map(|number| format!("{number:06}")));
    for keys in keys.chunks(64) {
        let put = async |key: &String| rows.put(key.clone(), value.clone()).deadline(PATIENCE).await.unwrap();
        join_all(keys.iter().map(put)).await;
    }
    for keys in keys.chunks(100) {
        let delete = async |key: &String| rows.delete(key.clone()).deadline(PATIENCE).await.unwrap();
        join_all(keys.iter().filter(|key| !key.ends_with('0')).map(delete)).await;
    }
    eventually(PATIENCE, "memory that returns", || async {
        let more = resident_bytes(&fleet).saturating_sub(empty);
        (more < ROWS * VALUE_BYTES / 2)
            .then_some(())
            .ok_or_else(|| format!("{} MiB more than without rows", more >> 20))
    })
    .await;
    assert_eq!(rows.get("000010").deadline(PATIENCE).await.unwrap().unwrap().value, value);
}
