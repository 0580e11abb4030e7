//! Heartbeats of a pipeline: messages without answers, by which a client tells a slow node or link from a frozen one.
//!
//! A client's own pings cannot do that. On a thin link they wait behind the large request that it is sending.
//!
//! Invariant: an idle pipeline has no heartbeats and no timer.

use futures_util::FutureExt as _;
use std::{pin::pin, sync::Arc, time::Duration};
use tokio::{sync::Notify, time::timeout};

/// The time without a message after which a busy pipeline sends a heartbeat.
const HEARTBEAT_AFTER: Duration = Duration::from_millis(250);

/// Decides when a pipeline sends heartbeats. Clones belong to the same pipeline.
#[derive(Clone, Default)]
pub(crate) struct Heartbeats {
    /// Has a permit if bytes have arrived since the last message was sent.
    received: Arc<Notify>,
}

impl Heartbeats {
    /// Notes that bytes of requests have arrived.
    pub(crate) fn note_received(&self) {
        self.received.notify_one();
    }

    /// Waits for the next message of the pipeline. `None`: a heartbeat is due first, and `message` was dropped.
    pub(super) async fn unless_due<T>(
        &self,
        message: impl Future<Output = T>,
        is_executing: impl Fn() -> bool,
    ) -> Option<T> {
        let mut message = pin!(message);
        if !is_executing() {
            tokio::select! {
                biased;
                message = &mut message => return Some(self.sending(message)),
                () = self.received.notified() => {}
            }
        }
        self.sending(timeout(HEARTBEAT_AFTER, message).await.ok())
    }

    /// Any message answers the bytes that have arrived until now.
    fn sending<T>(&self, message: T) -> T {
        self.received.notified().now_or_never();
        message
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::{pending, ready};

    #[tokio::test(start_paused = true)]
    async fn only_a_pipeline_that_receives_or_executes_has_heartbeats() {
        let heartbeats = Heartbeats::default();
        let beats = async |is_executing| {
            timeout(2 * HEARTBEAT_AFTER, heartbeats.unless_due(pending::<()>(), || is_executing)).await.is_ok()
        };
        assert!(!beats(false).await);
        assert!(beats(true).await);
        heartbeats.note_received();
        assert_eq!([beats(false).await, beats(false).await], [true, false]);
        heartbeats.note_received();
        assert_eq!(heartbeats.unless_due(ready(7), || false).await, Some(7));
        assert!(!beats(false).await);
    }
}
