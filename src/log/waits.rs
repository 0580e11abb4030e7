//! Tells a disk that hangs from one that is slow, by the age of the write that is running.

use std::time::Duration;
use tokio::time::Instant;

/// A write hangs when it has taken this many times as long as usual. The start of a segment needs several syncs.
const HUNG_FACTOR: u32 = 5;
/// The least and the most time after which a write hangs.
const HUNG_AFTER: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(10));
/// A batch of this size takes its time for its bytes rather than for its sync.
const LARGE_BATCH_BYTES: usize = 1 << 20;

/// How long a log has been waiting for its disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskWait {
    /// The age of the running write with its sync; zero if none runs.
    pub running: Duration,
    /// How long the write before it took.
    pub latest: Duration,
    /// How long the latest writes took, without a single stall.
    pub usual: Duration,
    /// From this age on, the write hangs. It is higher on a disk whose latest writes were slow.
    pub hung_after: Duration,
    /// The time of all finished writes of large batches. A log that syncs small batches all the time could take more.
    pub loaded: Duration,
}

/// The times of the running write and of the latest ones.
#[derive(Default)]
pub(crate) struct Waits {
    began: Option<Instant>,
    latest: [Duration; 8],
    is_large: bool,
    loaded: Duration,
}

impl Waits {
    pub(crate) fn begin(&mut self) {
        self.began = Some(Instant::now());
    }

    /// Notes the size of the write that has begun.
    pub(crate) const fn set_bytes(&mut self, bytes: usize) {
        self.is_large = bytes >= LARGE_BATCH_BYTES;
    }

    pub(crate) fn end(&mut self) {
        if let Some(began) = self.began.take() {
            self.latest.rotate_right(1);
            self.latest[0] = began.elapsed();
            if self.is_large {
                self.loaded += self.latest[0];
            }
        }
    }

    pub(crate) fn current(&self) -> DiskWait {
        let mut sorted = self.latest;
        sorted.sort_unstable();
        // The longest may have been a single stall.
        let [.., usual, _longest] = sorted;
        DiskWait {
            running: self.began.map(|began| began.elapsed()).unwrap_or_default(),
            latest: self.latest[0],
            usual,
            loaded: self.loaded,
            hung_after: (HUNG_FACTOR * usual).clamp(HUNG_AFTER.0, HUNG_AFTER.1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_large_batches_count_as_load() {
        let mut waits = Waits::default();
        for (bytes, seconds) in [(LARGE_BATCH_BYTES, 1), (LARGE_BATCH_BYTES - 1, 2), (LARGE_BATCH_BYTES, 4)] {
            waits.begin();
            waits.set_bytes(bytes);
            tokio::time::advance(Duration::from_secs(seconds)).await;
            waits.end();
        }
        assert_eq!(waits.current().loaded.as_secs(), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_disk_gets_more_time_but_not_one_that_stalled_once() {
        let mut waits = Waits::default();
        for (took, hung_after) in [(50, 2), (1, 5), (30, 10)] {
            waits.begin();
            tokio::time::advance(Duration::from_secs(took)).await;
            assert_eq!(waits.current().running.as_secs(), took);
            waits.end();
            assert_eq!(
                waits.current(),
                DiskWait { running: Duration::ZERO, hung_after: Duration::from_secs(hung_after), ..waits.current() }
            );
        }
    }
}
