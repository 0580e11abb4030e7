//! The node's hybrid logical clock: its time ([`super::time`]) as stamps that never go back. All partitions
//! that the node leads share it.
//!
//! Correctness does not depend on it: `kv` raises every stamp above the last version of its partition.

use meridian_base::key::{Version, version_at};
use std::sync::atomic::{AtomicU64, Ordering};

/// Later wall times count as this one: the beginning of the year 2500. The largest version stands for a time in 2527.
/// Without this limit, a clock that is wrong by centuries could use up all versions, and no later write could get one.
const WALL_MS_MAX: u64 = 16_725_225_600_000;

/// Gives stamps that always increase.
#[derive(Debug, Default)]
pub(super) struct Hlc {
    last: AtomicU64,
}

impl Hlc {
    /// A stamp for the wall time `wall_ms`, raised above every stamp given before.
    pub(super) fn stamp(&self, wall_ms: u64) -> Version {
        let at = version_at(wall_ms.min(WALL_MS_MAX));
        let before = self
            .last
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(at.max(last + 1)))
            .expect("the closure always returns a value");
        at.max(before + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
