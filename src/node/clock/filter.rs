//! Estimates another node's wall clock from notices that may arrive late, as the clock filter of NTP does. Pure.
//!
//! A delay can only make that clock look earlier. So a higher offset counts at once, and a lower one only if it lasts.

use std::time::Duration;

/// A lower offset counts when no higher one has come for this long. That is several pings.
const LOWER_AFTER: Duration = Duration::from_secs(1);

/// The offset of the least delayed of the recent notices, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeastDelayed {
    offset: i64,
    /// Since when all notices are lower, and the highest of them.
    lower: Option<(Duration, i64)>,
}

impl LeastDelayed {
    pub(super) const fn new(offset: i64) -> Self {
        Self { offset, lower: None }
    }

    pub(super) const fn offset(self) -> i64 {
        self.offset
    }

    /// The estimate after a notice that was read at `now`.
    pub(super) fn with(self, offset: i64, now: Duration) -> Self {
        if offset >= self.offset {
            return Self::new(offset);
        }

        // The time counts from the first lower notice, because a node that has stood still reads all old ones at once.
        let (since, highest) = self.lower.map_or((now, offset), |(since, highest)| (since, highest.max(offset)));
        match now.saturating_sub(since) >= LOWER_AFTER {
            true => Self::new(highest),
            false => Self { lower: Some((since, highest)), ..self },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The estimate after each notice. A notice is its time in milliseconds, and its offset.
    fn estimates(notices: &[(u64, i64)]) -> Vec<i64> {
        let note = |filter: &mut LeastDelayed, (ms, offset): &(u64, i64)| {
            *filter = filter.with(*offset, Duration::from_millis(*ms));
            Some(filter.offset())
        };
        notices.iter().scan(LeastDelayed::new(0), note).collect()
    }

    #[test]
    fn late_notices_do_not_count_but_a_clock_that_was_set_does() {
        assert_eq!(estimates(&[(3_000, -2_750), (3_000, -1_000), (3_250, -1), (4_000, -40)]), [0, 0, 0, -1]);
        assert_eq!(estimates(&[(0, -500), (500, -500), (1_000, -500), (1_250, 700)]), [0, 0, -500, 700]);
    }
}
