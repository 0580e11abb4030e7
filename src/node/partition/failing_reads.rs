//! Notices when strong reads of busy rows keep failing at this node, so that the doctor can say so.

use std::time::Duration;
use tokio::time::Instant;

/// A failover makes a few such reads fail. It is over before this time.
const REPORTED_AFTER: Duration = Duration::from_secs(10);
/// Fewer reads than this are not reported.
const FAILED_READS_MIN: u32 = 5;
/// A series ends when no read has failed for this long.
const SERIES_ENDS_AFTER: Duration = Duration::from_secs(60);

/// The current series of failed reads.
#[derive(Default)]
pub(crate) struct FailingReads(Option<Series>);

struct Series {
    first: Instant,
    last: Instant,
    reads: u32,
}

impl FailingReads {
    pub(crate) fn add(&mut self, now: Instant) {
        self.end_if_quiet(now);
        let series = self.0.get_or_insert(Series { first: now, last: now, reads: 0 });
        series.last = now;
        series.reads = series.reads.saturating_add(1);
    }

    pub(crate) fn are_reported(&mut self, now: Instant) -> bool {
        self.end_if_quiet(now);
        let has_lasted =
            |series: &Series| series.reads >= FAILED_READS_MIN && series.last - series.first >= REPORTED_AFTER;
        self.0.as_ref().is_some_and(has_lasted)
    }

    fn end_if_quiet(&mut self, now: Instant) {
        self.0.take_if(|series| now - series.last >= SERIES_ENDS_AFTER);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict at the second `at`, after a failed read in each of these seconds.
    fn are_reported(seconds: impl IntoIterator<Item = u64>, at: u64) -> bool {
        let start = Instant::now();
        let mut failing = FailingReads::default();
        seconds.into_iter().for_each(|second| failing.add(start + Duration::from_secs(second)));
        failing.are_reported(start + Duration::from_secs(at))
    }

    #[test]
    fn only_a_lasting_series_is_reported_until_a_minute_after_its_end() {
        assert!(!are_reported([0; 1_000], 20), "a failover");
        assert!(!are_reported([0, 20, 40], 41), "a few reads");
        assert!(!are_reported([0; 100].into_iter().chain([70]), 71), "two failovers");

        assert!(are_reported(0..=30, 89));
        assert!(!are_reported(0..=30, 90));
    }
}
