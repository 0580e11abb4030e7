//! Measures how many entries the one thread of a node's log can write, which limits the puts of a node with many cores.
//!
//! `cargo bench --profile release --bench log`; benches/README.md has the figures. `TMPDIR` must be on a real disk.

use bytes::Bytes;
use meridian::key::{PartitionId, ReplicaId};
use meridian_log::{
    EntryBytes, LogEngine as _, OnDurable, Record,
    segments::{SegmentLog, SegmentOptions},
};
use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};
use tokio::{runtime::Builder, sync::Semaphore};

const PARTITIONS: u64 = 64;
/// Three puts of 256 bytes, as in an entry of `benches/compare` with 64 partitions.
const ENTRY: [u8; 850] = [7; 850];
/// Each replica purges its log after this many entries, so that the log reuses its segments.
const PURGE_EVERY: u64 = 500;
const WARM_UP: Duration = Duration::from_secs(2);
const MEASURED: Duration = Duration::from_secs(3);

fn main() -> io::Result<()> {
    for depth in [1, 4, 16] {
        let per_second = measure(depth)?;
        let latency_ms = 1e3 * (PARTITIONS * u64::from(depth)) as f64 / per_second;
        println!("{depth:2} in flight for each partition: {per_second:.0} entries/s, durable after {latency_ms:.2} ms");
    }
    Ok(())
}

/// The entries that become durable in a second, if each partition has `depth` appends in flight.
fn measure(depth: u32) -> io::Result<f64> {
    let folder = tempfile::tempdir()?;
    let runtime = Builder::new_multi_thread().worker_threads(1).build()?;
    let options = SegmentOptions { runtime: Some(runtime.handle().clone()), ..SegmentOptions::default() };
    let log = Arc::new(SegmentLog::open(folder.path().join("log"), options)?);

    let durable = Arc::new(AtomicU64::new(0));
    for id in 1..=PARTITIONS {
        runtime.spawn(append(Arc::clone(&log), id, depth, Arc::clone(&durable)));
    }

    thread::sleep(WARM_UP);
    let before = durable.load(Ordering::Relaxed);
    thread::sleep(MEASURED);
    Ok((durable.load(Ordering::Relaxed) - before) as f64 / MEASURED.as_secs_f64())
}

/// Appends to the log of one replica, until the runtime ends.
async fn append(log: Arc<SegmentLog>, id: u64, depth: u32, durable: Arc<AtomicU64>) {
    let submit = |record, done| log.submit(PartitionId(id), ReplicaId(id), record, done);
    let in_flight = Arc::new(Semaphore::new(depth as usize));

    for index in 1..u64::MAX {
        let permit = Arc::clone(&in_flight).acquire_owned().await;
        let durable = Arc::clone(&durable);
        let done: OnDurable = Box::new(move |written| {
            written.expect("the disk works");
            durable.fetch_add(1, Ordering::Relaxed);
            drop(permit);
        });
        let entry = EntryBytes { head: Bytes::new(), body: Bytes::from_static(&ENTRY) };
        submit(Record::Append { first: index, entries: vec![entry] }, Some(done));

        if index.is_multiple_of(PURGE_EVERY) {
            submit(Record::Purge { upto: index - u64::from(depth), marker: Bytes::new() }, None);
        }
    }
}
