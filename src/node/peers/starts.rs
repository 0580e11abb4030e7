//! What nodes have reported while they read their logs. They send no pings yet, so they count as silent.

use meridian_base::key::NodeId;
use meridian_placement::diagnosis::Progress;
use parking_lot::Mutex;
use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// Pause between two reports of a node.
pub const REPORT_START_EVERY: Duration = Duration::from_millis(500);
/// A node whose last report is older than this has ended.
const VALID_FOR: Duration = Duration::from_millis(2_500);
/// The progress of this many starts in a row counts. A node that ends in each start must be given up some time.
const STARTS_MAX: u32 = 3;

struct Reported {
    at: Instant,
    progress: Progress,
    process: u64,
    /// Its starts since its last ping.
    starts: u32,
    /// For how long it had made no progress that counts, at the time `at`.
    still: Duration,
}

impl Reported {
    fn still_for(&self) -> Duration {
        self.still.saturating_add(self.at.elapsed())
    }
}

/// The latest report of each node that has sent no ping since.
#[derive(Default)]
pub(crate) struct Starts(Mutex<BTreeMap<NodeId, Reported>>);

impl Starts {
    /// Takes a report. `process` differs for each start of the node.
    pub(crate) fn receive(&self, from: NodeId, process: u64, progress: Progress) {
        let mut all = self.0.lock();
        let before = all.get(&from);
        let starts = before.map_or(1, |before| before.starts.saturating_add(u32::from(before.process != process)));
        let repeats = before.filter(|_| starts > STARTS_MAX);
        let still = repeats.map_or_else(|| Duration::from_millis(progress.still_ms), Reported::still_for);
        all.insert(from, Reported { at: Instant::now(), progress, process, starts, still });
    }

    pub(crate) fn forget(&self, node: NodeId) {
        self.0.lock().remove(&node);
    }

    /// How far a node has come, if it reads its log now.
    pub(crate) fn progress(&self, node: NodeId) -> Option<Progress> {
        let all = self.0.lock();
        let reported = all.get(&node).filter(|reported| reported.at.elapsed() < VALID_FOR)?;
        Some(Progress { still_ms: reported.still.as_millis() as u64, ..reported.progress })
    }

    /// The time since a node has last made progress, also if it has ended since.
    pub(crate) fn still_for(&self, node: NodeId) -> Option<Duration> {
        self.0.lock().get(&node).map(Reported::still_for)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_placement::diagnosis::Stage;
    use tokio::time::advance;

    #[tokio::test(start_paused = true)]
    async fn a_node_that_ends_in_each_start_makes_no_progress() {
        let starts = Starts::default();
        let progress = Progress { stage: Stage::Log, done_bytes: 1, due_bytes: 2, left_ms: None, still_ms: 0 };
        for (process, still_s) in [(1, 0), (1, 0), (2, 0), (3, 0), (4, 40), (5, 80)] {
            starts.receive(NodeId(2), process, progress);
            assert_eq!(starts.progress(NodeId(2)), Some(Progress { still_ms: still_s * 1_000, ..progress }));
            advance(Duration::from_secs(40)).await;
            assert_eq!(starts.progress(NodeId(2)), None, "it has ended");
            assert_eq!(starts.still_for(NodeId(2)), Some(Duration::from_secs(still_s + 40)));
        }
    }
}
