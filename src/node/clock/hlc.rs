//! The node's hybrid logical clock: its time ([`super::time`]) as stamps that increase. All partitions
//! that the node leads share it. Stamps go back only when the node corrects a clock that was ahead.
//!
//! Correctness does not depend on it: `kv` raises every stamp above the last version of its partition.

use meridian_base::key::{Version, version_at};
use std::sync::atomic::{AtomicU64, Ordering};

/// Later wall times count as this one: the beginning of the year 2500. The largest version stands for a time in 2527.
/// Without this limit, a clock that is wrong by centuries could use up all versions, and no later write could get one.
const WALL_MS_MAX: u64 = 16_725_225_600_000;

/// A client can move the time of a partition this far beyond the clock of its leader.
pub(crate) const AHEAD_MS_MAX: u64 = 1_000;

/// The first stamp of a wall time.
pub(crate) fn first_stamp(wall_ms: u64) -> Version {
    version_at(wall_ms.min(WALL_MS_MAX))
}

/// Gives stamps that increase.
#[derive(Debug, Default)]
pub(crate) struct Hlc {
    last: AtomicU64,
    /// The highest version that a client has seen, of those that were ahead of the clock.
    ahead: AtomicU64,
    /// The highest of all that clients have seen.
    seen: AtomicU64,
}

impl Hlc {
    /// Notes a version that a client has seen. Stamps pass it only if its millisecond has come, because they decide when rows
    /// end.
    pub(crate) fn see(&self, version: Version, wall_ms: u64) {
        let wall_ms = wall_ms.min(WALL_MS_MAX);
        let highest = if version < version_at(wall_ms + 1) { &self.last } else { &self.ahead };
        let version = version.min(version_at(wall_ms + AHEAD_MS_MAX));
        highest.fetch_max(version, Ordering::Relaxed);
        self.seen.fetch_max(version, Ordering::Relaxed);
    }

    pub(crate) fn seen(&self) -> Version {
        self.seen.load(Ordering::Relaxed)
    }

    /// A version that a client has seen, and that the next stamp may not pass.
    pub(crate) fn seen_ahead(&self) -> Option<Version> {
        Some(self.ahead.load(Ordering::Relaxed)).filter(|ahead| *ahead > self.last.load(Ordering::Relaxed))
    }

    /// A stamp for the wall time `wall_ms`, raised above every stamp given before.
    pub(crate) fn stamp(&self, wall_ms: u64) -> Version {
        let at = first_stamp(wall_ms);
        let before = self
            .last
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(at.max(last + 1)))
            .expect("the closure always returns a value");
        at.max(before + 1)
    }

    /// Forgets stamps and versions that lie far beyond `wall_ms`. They come from a clock that has been corrected since.
    pub(crate) fn forget_future(&self, wall_ms: u64) {
        let limit = first_stamp(wall_ms + 2 * AHEAD_MS_MAX);
        for stamp in [&self.last, &self.ahead, &self.seen] {
            let _was_right = stamp.try_update(Ordering::Relaxed, Ordering::Relaxed, |at| (at > limit).then_some(0));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_client_has_seen_moves_no_stamp_into_the_future() {
        let hlc = Hlc::default();
        hlc.see(version_at(5) + 7, 5);
        assert_eq!((hlc.stamp(5), hlc.seen_ahead()), (version_at(5) + 8, None));
        hlc.see(Version::MAX, 5);
        assert_eq!((hlc.stamp(6), hlc.seen_ahead()), (version_at(6), Some(version_at(1_005))));
        assert_eq!((hlc.stamp(1_006), hlc.seen_ahead()), (version_at(1_006), None));
    }

    #[test]
    fn stamps_increase_even_when_the_wall_clock_goes_back() {
        let hlc = Hlc::default();
        let first = hlc.stamp(1_000);
        let second = hlc.stamp(1_000);
        let third = hlc.stamp(10);
        assert!(first < second && second < third);
        assert_eq!(hlc.stamp(2_000), version_at(2_000));
    }

    #[test]
    fn a_clock_with_a_wrong_time_does_not_use_up_the_versions() {
        let hlc = Hlc::default();
        assert_eq!(hlc.stamp(u64::MAX), version_at(WALL_MS_MAX));
        assert_eq!(hlc.stamp(u64::MAX), version_at(WALL_MS_MAX) + 1);
    }
}
