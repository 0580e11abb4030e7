//! Disk usage while the same rows are overwritten again and again, and when they fill the disk.

#[cfg(target_os = "linux")]
mod long_log;

use super::fleet::{Fleet, PATIENCE, eventually};
use futures_util::{StreamExt as _, stream};
use meridian::{client::ErrorKind, proto::v1};
use std::{fs, path::Path};

const KEYS: usize = 64;
const VALUE_BYTES: usize = 64 << 10;
const OVERWRITES: usize = 16_384;
/// The rows take 4 MiB and the live part of the log a little more. Then the log has up to three segments of 32 MiB,
/// five empty ones, and the one that is being written. The rest is for snapshots.
const DISK_BYTES_MAX: u64 = 320 << 20;

fn size(path: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(path) else { return fs::metadata(path).map_or(0, |file| file.len()) };
    // A file may be deleted meanwhile.
    entries.flatten().map(|entry| size(&entry.path())).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn the_log_stays_bounded_under_endless_overwrites() {
    let mut fleet = Fleet::start(1, &["--set", "raft.snapshot_bytes=1MiB", "--set", "raft.log_node_bytes=0"]).await;
    let rows = fleet.client().await.keyspace("default");
    let mut largest = 0;
    for round in 0..OVERWRITES / KEYS {
        let puts = stream::iter(0..KEYS).map(|n| {
            let value = vec![round as u8; VALUE_BYTES];
            rows.put(format!("k{n}"), value).deadline(PATIENCE).into_future()
        });
        let written = puts.buffer_unordered(8).filter(|written| std::future::ready(written.is_ok())).count().await;
        assert_eq!(written, KEYS);
        largest = largest.max(size(&fleet.data(0)));
    }
    let written = (OVERWRITES * VALUE_BYTES) as u64;
    assert!(written >= 3 * DISK_BYTES_MAX, "otherwise the limit would test nothing");
    assert!(largest <= DISK_BYTES_MAX, "{largest} bytes on disk, {written} written");
    fleet.kill_all();
    fleet.start_all();
    let last = (OVERWRITES / KEYS - 1) as u8;
    eventually(PATIENCE, "every row after kill -9", || async {
        let found = rows.scan_prefix("k").await.map_err(|error| error.to_string())?;
        assert!(found.len() == KEYS && found.iter().all(|row| row.value == vec![last; VALUE_BYTES]));
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_full_disk_refuses_writes_until_rows_are_deleted() {
    const LIMIT: u64 = 192 << 20;
    let mut fleet = Fleet::start(1, &["--set", &format!("disk.bytes_max={LIMIT}")]).await;
    let rows = fleet.client().await.keyspace("default");
    let split = v1::SplitPartitionRequest { keyspace: "default".into(), partition: 0, at: "k00010".into() };
    fleet.client().await.admin().split_partition(split).await.unwrap();
    // Replaced and deleted rows go into the history, which must give way.
    fleet.ok(&["keyspace", "alter", "default", "--history", "1h"]);
    let put = async |n: u64| rows.put(format!("k{n:05}"), vec![7; VALUE_BYTES]).deadline(PATIENCE).await;
    for _ in 0..2 * LIMIT / VALUE_BYTES as u64 {
        eventually(PATIENCE, "logs that shrink", || async { put(0).await.map_err(|error| error.to_string()) }).await;
    }
    let mut written = 0;
    let refused = loop {
        match put(written).await {
            Ok(_) => written += 1,
            Err(error) => break error,
        }
        assert!(written * (VALUE_BYTES as u64) < LIMIT, "nothing was refused");
    };
    assert_eq!((refused.kind(), refused.maybe_applied()), (ErrorKind::DiskFull, false), "{refused}");
    // Shrinking logs make some room again.
    let more = std::cell::Cell::new(written);
    eventually(PATIENCE, "a diagnosis", || async {
        while put(more.get()).await.is_ok() {
            more.set(more.get() + 1);
        }
        let said = String::from_utf8(fleet.ok(&["cluster", "doctor", "-o", "plain"])).unwrap();
        if said.contains("the disk of n1 is full") { Ok(()) } else { Err(said) }
    })
    .await;

    fleet.kill_all();
    fleet.start_all();
    let count = || async { rows.count(..).deadline(PATIENCE).await.map_err(|error| error.to_string()) };
    assert_eq!(eventually(PATIENCE, "the restarted node", count).await, more.get());
    // This one is a transaction of both partitions.
    assert_eq!(rows.delete_range(.."k00020").deadline(PATIENCE).await.unwrap(), 20);
    for n in 20..more.get() {
        rows.delete(format!("k{n:05}")).deadline(PATIENCE).await.unwrap();
    }
    for n in 0..written / 2 {
        eventually(PATIENCE, "room after deletes", || async { put(n).await.map_err(|error| error.to_string()) }).await;
    }
    let said = String::from_utf8(fleet.ok(&["cluster", "doctor", "-o", "json"])).unwrap();
    assert!(said.contains("n1 gave up history"), "{said}");
}
