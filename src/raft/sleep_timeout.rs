//! How long a message about sleep, or the agreement to it, counts: one lease, or longer while nodes are slow.
//!
//! A node can have more groups than it has CPU time for while all of them are awake. Its messages are then seconds late. With a
//! fixed timeout, no group could fall asleep again, so the overload would never end. One late message would also wake all
//! sleeping followers at once.
//!
//! A longer timeout delays no failover after a crash or a silence of the leader's node, which `replica::campaign` notices.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The timeout is this many times the longest recent delay.
const TIMEOUT_PER_DELAY: u32 = 3;
/// It has at most this many leases.
const LEASES_MAX: u32 = 20;
/// A delay counts for this long, or for its timeout if that is longer.
const REMEMBERED_MIN: Duration = Duration::from_secs(10);

/// One for each node.
pub(crate) struct SleepTimeout {
    lease: Duration,
    /// A timeout above the lease, and until when it holds.
    raised: Mutex<Option<(Duration, Instant)>>,
}

impl SleepTimeout {
    pub(crate) const fn new(lease: Duration) -> Self {
        Self { lease, raised: Mutex::new(None) }
    }

    pub(crate) fn longest(&self) -> Duration {
        LEASES_MAX * self.lease
    }

    pub(crate) fn get(&self) -> Duration {
        self.raised.lock().map_or(self.lease, |(timeout, _)| timeout)
    }

    /// Notes how late a timer of this node was, or how long an answer of another node took. Only this call lowers the timeout.
    pub(crate) fn note_delay(&self, delay: Duration, now: Instant) {
        let wanted = (TIMEOUT_PER_DELAY * delay).min(self.longest());
        let mut raised = self.raised.lock();

        // It falls by halves, because the delays of an overloaded node vary much.
        let lowered =
            raised.filter(|(timeout, until)| now >= *until || wanted >= *timeout).map(|(timeout, _)| timeout / 2);
        if raised.is_none() || lowered.is_some() {
            let timeout = wanted.max(lowered.unwrap_or_default());
            *raised = (timeout > self.lease).then(|| (timeout, now + timeout.max(REMEMBERED_MIN)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_timeout_rises_at_once_and_falls_by_halves() {
        let timeout = SleepTimeout::new(Duration::from_secs(1));
        let began = Instant::now();
        let after = |(second, delay_ms)| {
            timeout.note_delay(Duration::from_millis(delay_ms), began + Duration::from_secs(second));
            timeout.get().as_millis()
        };

        let delays = [(0, 300), (1, 1_000), (2, 0), (11, 0), (12, 0), (21, 0), (22, 60_000)];
        assert_eq!(delays.map(after), [1_000, 3_000, 3_000, 1_500, 1_500, 1_000, 20_000]);
    }
}
