//! Clocks that can be wrong.

use crate::plan::NodeClock;
use meridian_env::Clock;
use std::{
    sync::{
        Mutex,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;

/// Wall time at the start of each run.
pub(crate) const WALL_BEGAN_MS: u64 = 1_700_000_000_000;

/// The clocks of a simulated machine. They follow the virtual time, with a rate that can be wrong. The wall clock can
/// also be set.
pub(crate) struct FakeClock {
    wall_off_ms: AtomicI64,
    rate: Mutex<Rate>,
}

/// At `since`, the clock showed `at`. Since then, it has advanced by 1 + `ppm`/1,000,000 seconds per second.
struct Rate {
    since: Instant,
    at: Duration,
    ppm: i64,
}

impl FakeClock {
    pub(crate) fn new(began: Instant, clock: NodeClock) -> Self {
        let rate = Rate { since: began, at: Duration::ZERO, ppm: clock.rate_ppm };
        Self { wall_off_ms: clock.wall_off_ms.into(), rate: Mutex::new(rate) }
    }

    /// Sets the difference between the wall clock and the correct time.
    pub(crate) fn set_wall_off(&self, ms: i64) {
        self.wall_off_ms.store(ms, Ordering::Relaxed);
    }

    /// Makes the clocks run faster, or slower, by this many millionths.
    pub(crate) fn set_rate(&self, ppm: i64) {
        let at = self.elapsed();
        *self.rate.lock().unwrap() = Rate { since: Instant::now(), at, ppm };
    }
}

impl Clock for FakeClock {
    fn wall_ms(&self) -> u64 {
        let right = WALL_BEGAN_MS + self.elapsed().as_millis() as u64;
        right.saturating_add_signed(self.wall_off_ms.load(Ordering::Relaxed))
    }

    fn elapsed(&self) -> Duration {
        let rate = self.rate.lock().unwrap();
        rate.at + rate.since.elapsed().mul_f64(1.0 + rate.ppm as f64 / 1e6)
    }

    fn cpu(&self) -> Duration {
        Duration::ZERO
    }
}
