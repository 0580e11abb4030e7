//! Turns a growing number of bytes into [`Progress`]: the time that is left, and for how long the number has stood still.

use meridian_placement::diagnosis::{Progress, Stage};
use std::{collections::VecDeque, time::Duration};
use tokio::time::Instant;

/// The rate is that of about this much recent time.
const WINDOW: Duration = Duration::from_secs(30);
/// Least time between two kept samples, and least time from which a rate is computed.
const SAMPLE_EVERY: Duration = Duration::from_millis(400);

/// Watches one piece of work.
#[derive(Debug)]
pub struct ProgressMeter {
    /// Earlier values of the number, the oldest first. Never empty.
    samples: VecDeque<(Instant, u64)>,
    done_bytes: u64,
    grew_at: Instant,
}

impl ProgressMeter {
    /// Begins now, at this number.
    #[must_use]
    pub fn new(done_bytes: u64) -> Self {
        let now = Instant::now();
        Self { samples: [(now, done_bytes)].into(), done_bytes, grew_at: now }
    }

    /// Takes the present number, and an estimate of the bytes that are left.
    pub fn measure(&mut self, stage: Stage, done_bytes: u64, left_bytes: u64) -> Progress {
        let now = Instant::now();
        if done_bytes > self.done_bytes {
            self.done_bytes = done_bytes;
            self.grew_at = now;
        }
        if self.samples.back().is_none_or(|(at, _)| now - *at >= SAMPLE_EVERY) {
            self.samples.push_back((now, self.done_bytes));
        }
        while self.samples.get(1).is_some_and(|(at, _)| now - *at >= WINDOW) {
            self.samples.pop_front();
        }
        let (since, before) = self.samples[0];
        let grown = self.done_bytes - before;
        let has_rate = grown > 0 && now - since >= SAMPLE_EVERY;
        Progress {
            stage,
            done_bytes: self.done_bytes,
            due_bytes: self.done_bytes.saturating_add(left_bytes),
            left_ms: has_rate.then(|| ((now - since).as_millis() as f64 * left_bytes as f64 / grown as f64) as u64),
            still_ms: (now - self.grew_at).as_millis() as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::advance;

    #[tokio::test(start_paused = true)]
    async fn the_time_left_follows_the_recent_rate() {
        let mut meter = ProgressMeter::new(0);
        assert_eq!(meter.measure(Stage::Log, 0, 1_000).left_ms, None);
        let mut done = 0;
        for (rate, left_ms, still_ms) in [(100, Some(10_000), 0), (10, Some(100_000), 0), (0, None, 60_000)] {
            for _ in 0..60 {
                advance(Duration::from_secs(1)).await;
                done += rate;
                meter.measure(Stage::Log, done, 1_000);
            }
            let expected = Progress { stage: Stage::Log, done_bytes: done, due_bytes: done + 1_000, left_ms, still_ms };
            assert_eq!(meter.measure(Stage::Log, done, 1_000), expected);
        }
    }
}
