//! Remembers the reads whose rows have just changed under them. Another verify would probably fail too, and it delays writers.

use parking_lot::Mutex;
use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// After this time a read tries a verify again, which needs no log entry.
const REMEMBERED_FOR: Duration = Duration::from_secs(1);
/// Most reads that are remembered.
const READS_MAX: usize = 256;

/// The reads by their fingerprints.
#[derive(Default)]
pub(in crate::router) struct Contended {
    /// Most reads look only at this.
    has_any: AtomicBool,
    reads: Mutex<BTreeMap<u64, Read>>,
}

struct Read {
    until: Instant,
    /// The number of partitions that it has needed.
    partitions: usize,
}

impl Contended {
    pub(super) fn remember(&self, fingerprint: u64, partitions: usize) {
        let mut reads = self.reads.lock();
        if reads.len() < READS_MAX {
            reads.insert(fingerprint, Read { until: Instant::now() + REMEMBERED_FOR, partitions });
            self.has_any.store(true, Ordering::Relaxed);
        }
    }

    /// The number of partitions of a read, if it is remembered.
    pub(super) fn recall(&self, fingerprint: impl FnOnce() -> u64) -> Option<usize> {
        if !self.has_any.load(Ordering::Relaxed) {
            return None;
        }

        let fingerprint = fingerprint();
        let now = Instant::now();
        let mut reads = self.reads.lock();
        reads.retain(|_, read| now < read.until);
        self.has_any.store(!reads.is_empty(), Ordering::Relaxed);
        reads.get(&fingerprint).map(|read| read.partitions)
    }

    pub(super) fn forget(&self, fingerprint: u64) {
        self.reads.lock().remove(&fingerprint);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_few_reads_are_remembered_for_a_second() {
        let contended = Contended::default();
        (0..1_000).for_each(|read| contended.remember(read, 2));
        assert_eq!([7, 999].map(|read| contended.recall(|| read)), [Some(2), None]);

        tokio::time::sleep(REMEMBERED_FOR).await;
        assert_eq!(contended.recall(|| 7), None);
        assert_eq!(contended.recall(|| unreachable!("nothing is remembered")), None);
    }
}
