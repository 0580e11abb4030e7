//! Heartbeats of a pipeline: messages without answers, by which a client tells a slow node or link from a frozen one.
//!
//! A client's own pings cannot do that. On a thin link they wait behind the large request that it is sending.
//!
//! Invariants:
//! * an idle pipeline has no heartbeats, and sets no timer;
//! * the timer is set again only after it has fired, and not for each request.

use crate::port::rare::Rare;
use futures_util::FutureExt as _;
use std::{
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// The time without a message after which a busy pipeline sends a heartbeat.
const HEARTBEAT_AFTER: Duration = Duration::from_millis(250);

/// Decides when a pipeline sends heartbeats.
#[derive(Default)]
pub(crate) struct Heartbeats {
    /// `None` if the pipeline has not waited since its last message.
    due_at: Option<Instant>,
    /// Fires at `due_at` or before.
    timer: Option<Rare<'static, ()>>,
}

impl Heartbeats {
    /// Notes that a message is sent.
    pub(super) const fn note_message(&mut self) {
        self.due_at = None;
    }

    /// Waits until a heartbeat is due. Only a pipeline that receives or executes requests calls this.
    pub(super) fn poll_due(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let due_at = *self.due_at.get_or_insert_with(|| Instant::now() + HEARTBEAT_AFTER);
        loop {
            ready!(self.timer.get_or_insert_with(|| Rare::new(sleep_until(due_at))).poll_unpin(cx));
            self.timer = None;
            if Instant::now() >= due_at {
                return Poll::Ready(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;
    use tokio::time::timeout;

    #[tokio::test(start_paused = true)]
    async fn a_heartbeat_is_due_after_a_whole_period_without_a_message() {
        let mut heartbeats = Heartbeats::default();
        for _ in 0..5 {
            assert!(timeout(HEARTBEAT_AFTER * 4 / 5, poll_fn(|cx| heartbeats.poll_due(cx))).await.is_err());
            heartbeats.note_message();
        }
        let began = Instant::now();
        poll_fn(|cx| heartbeats.poll_due(cx)).await;
        assert_eq!(began.elapsed(), HEARTBEAT_AFTER);
    }
}
