//! Counts the requests to a partition.

use bytes::Bytes;
use meridian_kv::Op;
use meridian_placement::planner::splits::SAMPLES_MAX;
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

/// The key of every 17th request is recorded. 17 is a prime number. So if the requests repeat a pattern of, say, 10
/// keys, all of these keys are recorded in turn.
const SAMPLE_EVERY: u64 = 17;
/// So are the keys of the first requests after each report. A few large requests can fill a link, and need a split point too.
const SAMPLED_FIRST: u64 = 64;

/// The requests to one partition on this node since the last report, and the keys of some of them.
#[derive(Debug, Default)]
pub struct TrafficCounters {
    reads: AtomicU64,
    writes: AtomicU64,
    bytes: AtomicU64,
    /// Number of all requests since the last report, to choose the samples.
    requests: AtomicU64,
    /// The latest sampled requests, the oldest first.
    samples: Mutex<VecDeque<SampledRequest>>,
}

/// The keys of a request. They are copies, because a slice would keep its whole frame in memory.
#[derive(Clone, Debug)]
pub(crate) struct SampledRequest {
    pub(crate) first: Bytes,
    /// The lowest and the highest row of a transaction or an atomic batch.
    pub(crate) bounds: Option<[Bytes; 2]>,
}

fn bounds_of(op: &Op) -> Option<[Bytes; 2]> {
    let checked = match op {
        Op::Transaction(transaction) => transaction.checks.rows.as_slice(),
        Op::Batch(_) => &[],
        _ => return None,
    };
    let keys = op.items().iter().filter_map(|item| item.row_key()).chain(checked.iter().map(|row| &row.key));
    Some([keys.clone().min()?, keys.max()?].map(|key| Bytes::copy_from_slice(key)))
}

/// Whether to record the key of the request that has this number since the last report.
const fn is_sampled(number: u64) -> bool {
    number < SAMPLED_FIRST || number.is_multiple_of(SAMPLE_EVERY)
}

impl TrafficCounters {
    /// Counts a request that read this many bytes. `key` is its first key.
    pub fn read(&self, key: &Bytes, bytes: u64) {
        self.read_bundle(std::iter::once(key), 1, bytes);
    }

    /// Counts a bundle of `count` gets that read this many bytes together. All cores share the counters, so this writes each once.
    pub fn read_bundle<'a>(&self, keys: impl Iterator<Item = &'a Bytes>, count: u64, bytes: u64) {
        self.reads.fetch_add(count, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let first = self.requests.fetch_add(count, Ordering::Relaxed);

        for (number, key) in (first..first + count).zip(keys) {
            if is_sampled(number) {
                self.sample(key, None);
            }
        }
    }

    /// Counts a request that writes this many bytes.
    pub(crate) fn write(&self, op: &Op, bytes: u64) {
        self.writes.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        if is_sampled(self.requests.fetch_add(1, Ordering::Relaxed)) {
            self.sample(op.first_key(), bounds_of(op));
        }
    }

    fn sample(&self, key: &Bytes, bounds: Option<[Bytes; 2]>) {
        let sample = SampledRequest { first: Bytes::copy_from_slice(key), bounds };
        let mut samples = self.samples.lock();
        if samples.len() >= SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    /// The sampled requests, the oldest first.
    pub(crate) fn samples(&self) -> Vec<SampledRequest> {
        self.samples.lock().iter().cloned().collect()
    }

    /// The requests since the last call.
    pub(crate) fn take(&self) -> Traffic {
        self.requests.store(0, Ordering::Relaxed);
        let [reads, writes, bytes] =
            [&self.reads, &self.writes, &self.bytes].map(|counter| counter.swap(0, Ordering::Relaxed));
        Traffic { reads, writes, bytes }
    }
}

/// Requests during some time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) reads: u64,
    pub(crate) writes: u64,
    pub(crate) bytes: u64,
}

impl Traffic {
    /// Reads, writes and bytes per second, if the traffic took this long.
    pub(crate) fn per_second(self, elapsed: Duration) -> [u32; 3] {
        let elapsed_ms = elapsed.as_millis().max(1) as u64;
        [self.reads, self.writes, self.bytes]
            .map(|count| u32::try_from(count.saturating_mul(1_000) / elapsed_ms).unwrap_or(u32::MAX))
    }
}

/// A partition of which this node has a replica, with the requests to the replica since somebody last took these
/// figures ([`take_figures`](crate::Node::take_figures)).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReplicaFigures {
    /// Whether the replica leads. If not, its bytes and rows are not counted.
    pub is_leader: bool,
    /// Bytes of its rows.
    pub bytes: u64,
    /// Rows.
    pub rows: u64,
    /// Reading requests.
    pub reads: u64,
    /// Writing requests.
    pub writes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_per_second_and_counting_starts_again() {
        let (counters, key) = (TrafficCounters::default(), Bytes::new());
        (0..30).for_each(|_| counters.read(&key, 100));
        (0..10).for_each(|_| counters.write(&Op::Close { until: 0 }, 50));
        assert_eq!(counters.take().per_second(Duration::from_secs(2)), [15, 5, 1_750]);
        assert_eq!(counters.take().per_second(Duration::from_secs(2)), [0, 0, 0]);
        counters.write(&Op::Close { until: 0 }, u64::MAX);
        assert_eq!(counters.take().per_second(Duration::ZERO)[2], u32::MAX);
    }

    #[test]
    fn the_keys_of_the_latest_sampled_requests_are_kept() {
        let counters = TrafficCounters::default();
        let sampled_keys = || Vec::from_iter(counters.samples().into_iter().map(|sample| sample.first));
        let many = SAMPLE_EVERY * (SAMPLES_MAX as u64 + 9);
        (0..many).for_each(|i| counters.read(&Bytes::copy_from_slice(&i.to_be_bytes()), 0));
        let expected = (9..SAMPLES_MAX as u64 + 9).map(|i| Bytes::copy_from_slice(&(i * SAMPLE_EVERY).to_be_bytes()));
        assert_eq!(sampled_keys(), expected.collect::<Vec<_>>());
        counters.take();
        let few = ["a", "b", "c"].map(Bytes::from);
        few.iter().for_each(|key| counters.read(key, 0));
        assert!(sampled_keys().ends_with(&few), "of few requests, all are sampled");
    }

    #[test]
    fn a_bundle_counts_like_its_gets() {
        let keys = Vec::from_iter((0..200_u8).map(|number| Bytes::from(vec![number])));
        let alone = TrafficCounters::default();
        keys.iter().for_each(|key| alone.read(key, 3));
        let bundled = TrafficCounters::default();
        keys.chunks(40).for_each(|bundle| bundled.read_bundle(bundle.iter(), 40, 120));

        let sampled = |counters: &TrafficCounters| Vec::from_iter(counters.samples().into_iter().map(|one| one.first));
        assert_eq!(sampled(&bundled), sampled(&alone));
        assert_eq!(bundled.take(), alone.take());
    }
}
