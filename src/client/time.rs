//! A moment in the history of a cluster, and one on the clocks of this machine.

use meridian_base::key::{VERSION_COUNTER_BITS, Version, version_at};
use meridian_env::{self as env, Clock as _};
use std::time::Duration;
use tokio::time::Instant;

/// A moment at which rows can be read. Times are versions: a read at a time sees the writes with versions up to it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Time(Version);

impl Time {
    /// The moment of the write with this version, or a time that [`Self::version`] has returned.
    #[must_use]
    pub fn from_version(version: u64) -> Self {
        // In a request, 0 would ask for the present.
        Self(version.max(1))
    }

    /// This many milliseconds after the beginning of 1970, by the clocks of the nodes.
    #[must_use]
    pub fn from_unix_ms(ms: u64) -> Self {
        Self::from_version(version_at(ms.min(Version::MAX >> VERSION_COUNTER_BITS)))
    }

    /// This long ago, by the clock of this machine.
    #[must_use]
    pub fn ago(time: Duration) -> Self {
        Self::from_unix_ms(env::clock().wall_ms().saturating_sub(time.as_millis().try_into().unwrap_or(u64::MAX)))
    }

    /// The time as a number that can be stored.
    #[must_use]
    pub const fn version(self) -> u64 {
        self.0
    }

    /// The time in milliseconds since 1970.
    #[must_use]
    pub const fn unix_ms(self) -> u64 {
        self.0 >> VERSION_COUNTER_BITS
    }
}

/// An instant whose age includes the time for which the machine was suspended.
#[derive(Clone, Copy, Debug)]
pub struct BootInstant {
    /// Timers use this clock. On Linux it stands still while the machine is suspended.
    pub(crate) instant: Instant,
    /// See [`env::Clock::elapsed`].
    elapsed: Duration,
}

impl BootInstant {
    /// Reads both clocks.
    pub fn now() -> Self {
        Self { instant: Instant::now(), elapsed: env::clock().elapsed() }
    }

    /// The time that has passed since then.
    pub fn age(&self) -> Duration {
        self.instant.elapsed().max(env::clock().elapsed().saturating_sub(self.elapsed))
    }
}
