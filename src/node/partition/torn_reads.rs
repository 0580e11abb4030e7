//! Notices when strong reads of several partitions keep ending without one moment, so that the doctor can say so.
//!
//! Such a read succeeds, and only a flag in its answer differs. Most programs never look at that flag.

use std::time::Duration;
use tokio::time::Instant;

/// A failover makes a few reads miss their moment. It is over before this time.
const REPORTED_AFTER: Duration = Duration::from_secs(10);
/// Fewer reads than this are not reported.
const READS_MIN: u32 = 10;
/// A series ends when no read was torn for this long.
const SERIES_ENDS_AFTER: Duration = Duration::from_secs(60);

/// The current series of reads that were not one moment.
#[derive(Default)]
pub(crate) struct TornReads(Option<Series>);

struct Series {
    first: Instant,
    last: Instant,
    reads: u32,
    /// It follows the reads until the series is reported. Later changes would be news in a large cluster.
    cause: String,
}

impl Series {
    fn is_reported(&self) -> bool {
        self.reads >= READS_MIN && self.last - self.first >= REPORTED_AFTER
    }
}

impl TornReads {
    pub(crate) fn add(&mut self, cause: String, now: Instant) {
        self.end_if_quiet(now);
        let series = self.0.get_or_insert(Series { first: now, last: now, reads: 0, cause: String::new() });
        if !series.is_reported() {
            series.cause = cause;
        }
        series.last = now;
        series.reads = series.reads.saturating_add(1);
    }

    /// `None` unless the series is to be reported.
    pub(crate) fn cause(&mut self, now: Instant) -> Option<String> {
        self.end_if_quiet(now);
        self.0.as_ref().filter(|series| series.is_reported()).map(|series| series.cause.clone())
    }

    fn end_if_quiet(&mut self, now: Instant) {
        self.0.take_if(|series| now - series.last >= SERIES_ENDS_AFTER);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The cause at the second `at`, after a read in each of these seconds.
    fn cause(seconds: impl IntoIterator<Item = u64>, at: u64) -> Option<String> {
        let start = Instant::now();
        let mut torn = TornReads::default();
        for second in seconds {
            torn.add(format!("read {second}"), start + Duration::from_secs(second));
        }
        torn.cause(start + Duration::from_secs(at))
    }

    #[test]
    fn only_a_lasting_series_is_reported_until_a_minute_after_its_end() {
        assert_eq!(cause([0; 1_000], 20), None, "a failover");
        assert_eq!(cause([0, 20, 40], 41), None, "a few reads");
        assert_eq!(cause([0; 100].into_iter().chain([70]), 71), None, "two failovers");

        assert_eq!(cause(0..=30, 89).as_deref(), Some("read 10"));
        assert_eq!(cause(0..=30, 90), None);
    }
}
