//! How long a replica takes to save its vote. openraft's core does nothing else meanwhile.
//!
//! An election needs four such syncs in a row: the candidate and the voters save the vote, and then both save that it
//! has won. On slow disks or long links that takes longer than the election timeout, and each election would be
//! interrupted by the next. So a replica that has just voted neither asks for pre-votes nor grants them, for a time that
//! depends on its own sync and on the round trip. With fast disks and links, that time is a few milliseconds.

use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The longest time that an election is left undisturbed, for example after a disk has hung.
pub(crate) const ELECTION_TIME_MAX: Duration = Duration::from_secs(5);
/// A core that has saved a vote for this long counts as blocked.
const BLOCKED_FROM: Duration = Duration::from_millis(100);

/// When the latest save of a vote began, and when it ended.
#[derive(Default)]
pub(crate) struct VoteTimes(Mutex<Option<(Instant, Option<Instant>)>>);

impl VoteTimes {
    pub(super) fn begin(&self) {
        *self.0.lock() = Some((Instant::now(), None));
    }

    pub(super) fn end(&self) {
        if let Some((_, ended)) = &mut *self.0.lock() {
            *ended = Some(Instant::now());
        }
    }

    /// Whether openraft's core waits for a slow disk. What it has last said of the leader is out of date then.
    pub(crate) fn is_core_blocked(&self) -> bool {
        matches!(*self.0.lock(), Some((began, None)) if began.elapsed() >= BLOCKED_FROM)
    }

    /// Whether the election in which this replica has last voted may still be going on.
    pub(crate) fn is_election_young(&self, round_trip: Duration) -> bool {
        let Some((began, Some(ended))) = *self.0.lock() else { return false };
        ended.elapsed() < ELECTION_TIME_MAX.min(3 * (ended - began) + 2 * round_trip)
    }
}
