//! Decides when learners are near enough to vote. Pure.
//!
//! A count of entries does not tell: a hundred long ones take ten seconds on a full link. A voter that is so far behind cannot
//! stand in for another, so writes would stop with the next slow follower. Therefore learners catch up in rounds, as in section
//! 4.2.1 of Ongaro's thesis on Raft. In a round, they get all that was committed at its start. They vote after a short round.

use std::time::Duration;
use tokio::time::Instant;

/// The longest round after which learners vote, besides its round trips.
const ROUND_MAX: Duration = Duration::from_secs(1);

/// Learners that lack few entries vote after this time in any case. Their link may stay full until the move has ended.
const ROUNDS_TIMEOUT: Duration = Duration::from_secs(15);

/// The rounds of the learners of one change.
pub(super) struct Promotion {
    began: Instant,
    round_began: Instant,
    /// The round ends when all learners have this entry.
    round_index: u64,
}

impl Promotion {
    pub(super) const fn begin(committed: u64, now: Instant) -> Self {
        Self { began: now, round_began: now, round_index: committed }
    }

    /// Whether the learners may vote. All of them have the entries up to `matched`.
    pub(super) fn is_due(&mut self, matched: u64, committed: u64, round_trip: Duration, now: Instant) -> bool {
        if matched >= committed || now - self.began >= ROUNDS_TIMEOUT {
            return true;
        }
        if matched < self.round_index {
            return false;
        }

        let was_short = now - self.round_began <= ROUND_MAX + 2 * round_trip;
        self.round_began = now;
        self.round_index = committed;
        was_short
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the learners may vote at each look. A look has its second, what they have, and what is committed.
    fn looks(round_trip: Duration, looks: &[(u64, u64, u64)]) -> Vec<bool> {
        let start = Instant::now();
        let mut promotion = Promotion::begin(100, start);
        let look = |(second, matched, committed): &(u64, u64, u64)| {
            promotion.is_due(*matched, *committed, round_trip, start + Duration::from_secs(*second))
        };
        looks.iter().map(look).collect()
    }

    #[test]
    fn learners_vote_after_a_short_round() {
        assert_eq!(looks(Duration::ZERO, &[(0, 100, 100)]), [true], "nobody writes");
        assert_eq!(looks(Duration::ZERO, &[(0, 90, 100), (1, 100, 110)]), [false, true]);
        assert_eq!(
            looks(Duration::ZERO, &[(3, 100, 130), (4, 125, 140), (5, 130, 150), (6, 150, 160)]),
            [false, false, false, true]
        );
    }

    #[test]
    fn neither_distance_nor_a_full_link_prevents_a_move() {
        assert_eq!(looks(Duration::from_secs(1), &[(3, 100, 130)]), [true]);
        assert_eq!(looks(Duration::ZERO, &[(14, 99, 200), (15, 99, 210)]), [false, true]);
    }
}
