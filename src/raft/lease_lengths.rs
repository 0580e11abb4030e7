//! The lengths of the leases of this node and of the others. They differ while `raft.election_max_ms` is changed.
//!
//! A follower *states* the length of its promise in its answer, and the leader counts the promise for no longer. The
//! promise outlives the process that gave it. So the node stores the length in its log, and after a restart with a shorter
//! lease it opens its replicas later by the difference. From then on, their own leases cover the rest.
//!
//! The leases of other nodes only set the pace of messages. Safety does not depend on them.
//!
//! Invariants:
//! * no length is stated that is above the stored one, or above this node's lease;
//! * the stored length goes down only when it covers what is left of all earlier promises.

use bytes::Bytes;
use meridian_base::hard_invariant;
use meridian_env as env;
use meridian_log::LogEngine;
use parking_lot::Mutex;
use std::{
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// The name of the length in the log. Its value begins with the milliseconds, in four bytes.
const STORED_NAME: &str = "lease";
/// The length that counts as stored in a log that has none. This is part of the format.
const IMPLIED: Duration = Duration::from_millis(900);
/// The longest promise that a follower states. So a restart after a mistaken setting waits for no longer.
const STATED_MAX: Duration = Duration::from_secs(10);

/// The lengths of leases. There is one per node.
pub(crate) struct LeaseLengths {
    own: Duration,
    /// From then on, a promise of an earlier process has at most `own` left.
    covered_at: Instant,
    state: Mutex<State>,
}

struct State {
    stored: Duration,
    /// Of this node and the nodes that it works with.
    shortest: Duration,
    longest: Duration,
}

impl LeaseLengths {
    /// Reads the stored length, and replaces it in the background if `own` differs.
    pub(crate) fn start(engine: &Arc<dyn LogEngine>, own: Duration) -> Arc<Self> {
        let stored = engine.get_meta(STORED_NAME).map_or(IMPLIED, |value| decode(&value));
        let covered_at = Instant::now() + stored.saturating_sub(own);
        let state = Mutex::new(State { stored, shortest: own, longest: own });
        let lengths = Arc::new(Self { own, covered_at, state });
        if stored != own.min(STATED_MAX) {
            env::spawn(Arc::clone(&lengths).store(Arc::downgrade(engine)));
        }
        lengths
    }

    async fn store(self: Arc<Self>, engine: Weak<dyn LogEngine>) {
        self.until_earlier_promises_are_covered().await;
        let Some(engine) = engine.upgrade() else { return };
        let length = self.own.min(STATED_MAX);
        let value = Bytes::copy_from_slice(&(length.as_millis() as u32).to_be_bytes());
        match env::blocking(|| engine.put_meta(STORED_NAME, value)) {
            Ok(()) => self.state.lock().stored = length,
            Err(error) => tracing::warn!(%error, "the length of the lease was not stored"),
        }
    }

    /// Waits until one lease of this process outlasts every promise that an earlier process has given.
    pub(crate) async fn until_earlier_promises_are_covered(&self) {
        if Instant::now() < self.covered_at {
            sleep_until(self.covered_at).await;
        }
    }

    /// The lease of this node.
    pub(crate) const fn own(&self) -> Duration {
        self.own
    }

    /// For how long a promise that is given now holds, even if the node restarts with other settings.
    pub(crate) fn stated(&self) -> Duration {
        let stated = self.own.min(self.state.lock().stored);
        hard_invariant!(stated <= STATED_MAX, "a stored length has a limit");
        stated
    }

    /// Sets the leases of the nodes that this one works with.
    pub(crate) fn set_others(&self, others: &[Duration]) {
        let mut state = self.state.lock();
        state.shortest = others.iter().copied().fold(self.own, Duration::min);
        state.longest = others.iter().copied().fold(self.own, Duration::max);
    }

    /// The shortest lease that a follower may have.
    pub(crate) fn shortest(&self) -> Duration {
        self.state.lock().shortest
    }

    /// The longest lease that a follower may have.
    pub(crate) fn longest(&self) -> Duration {
        self.state.lock().longest
    }
}

/// A value that cannot be read may have been any length.
fn decode(value: &[u8]) -> Duration {
    let length = value.first_chunk().map(|ms| Duration::from_millis(u32::from_be_bytes(*ms).into()));
    length.unwrap_or(STATED_MAX).min(STATED_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_log::memory::MemoryLog;
    use tokio::time::sleep;

    #[tokio::test(start_paused = true)]
    async fn the_stored_length_rises_before_it_is_stated_and_falls_after_its_promises() {
        let ms = Duration::from_millis;
        let engine: Arc<dyn LogEngine> = Arc::new(MemoryLog::simulated());
        let stored = || engine.get_meta(STORED_NAME);
        assert_eq!(LeaseLengths::start(&engine, ms(900)).stated(), ms(900));
        sleep(ms(1)).await;
        assert_eq!(stored(), None);

        let raised = LeaseLengths::start(&engine, ms(3_600_000));
        assert_eq!(raised.stated(), ms(900));
        sleep(ms(1)).await;
        assert_eq!(raised.stated(), ms(10_000));

        let lowered = LeaseLengths::start(&engine, ms(1_000));
        assert_eq!(lowered.stated(), ms(1_000));
        sleep(ms(8_990)).await;
        assert_eq!(stored().unwrap(), [0, 0, 0x27, 0x10].as_slice());
        sleep(ms(20)).await;
        assert_eq!(stored().unwrap(), [0, 0, 0x03, 0xe8].as_slice());
    }
}
