//! The readers for which a leader keeps a history (`upkeep/read_holds.rs`). Pure.
//!
//! Invariant: a new leader, or one whose bounds have changed, assumes that a hold has users that it does not know.

use std::{collections::BTreeMap, time::Duration};
use tokio::time::Instant;

/// Enough for a read that waits for an election, and for the retry of a last page.
pub(crate) const LINGER: Duration = Duration::from_secs(5);
/// Most owners that a leader tells apart.
const OWNERS_MAX: usize = 1_024;
/// Stands for all other owners.
pub(crate) const UNKNOWN_OWNER: u64 = 0;

/// The users of both holds.
pub(crate) type ReadHolds = [HoldUsers; 2];

/// Who needs one hold.
#[derive(Debug, Default)]
pub(crate) struct HoldUsers {
    /// Until when each owner needs it.
    owners: BTreeMap<u64, Instant>,
    /// The term and the epoch of the bounds in which this list is complete.
    complete_in: Option<(u64, u64)>,
    pub(crate) is_releasing: bool,
}

/// What a leader sees of a hold.
#[derive(Clone, Copy)]
pub(crate) struct SeenHold {
    pub(crate) is_held: bool,
    /// As [`HoldUsers::complete_in`].
    pub(crate) state: (u64, u64),
    /// How long one use lasts.
    pub(crate) window: Duration,
}

impl HoldUsers {
    pub(crate) fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    /// Drops the owners whose time is over, and adds those of earlier leaders.
    pub(crate) fn update(&mut self, seen: SeenHold, now: Instant) {
        self.owners.retain(|_, until| now < *until);
        if !seen.is_held && self.owners.is_empty() {
            self.complete_in = None;
        } else if self.complete_in.replace(seen.state) != Some(seen.state) {
            self.owners.insert(UNKNOWN_OWNER, now + seen.window);
        }
    }

    pub(crate) fn add(&mut self, owner: u64, seen: SeenHold, now: Instant) {
        self.update(seen, now);
        self.complete_in = Some(seen.state);
        let owner = if self.owners.len() < OWNERS_MAX { owner } else { UNKNOWN_OWNER };
        self.owners.insert(owner, now + seen.window);
    }

    pub(crate) fn release(&mut self, owner: u64, now: Instant) {
        self.owners.entry(owner).and_modify(|until| *until = (*until).min(now + LINGER));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_secs(300);

    fn seen(is_held: bool, term: u64) -> SeenHold {
        SeenHold { is_held, state: (term, 1), window: WINDOW }
    }

    fn is_used(users: &mut HoldUsers, term: u64, at: Instant) -> bool {
        users.update(seen(true, term), at);
        !users.owners.is_empty()
    }

    #[tokio::test(start_paused = true)]
    async fn a_hold_ends_soon_after_its_last_owner_unless_another_leader_had_it() {
        let now = Instant::now();
        let mut users = HoldUsers::default();
        users.add(7, seen(false, 1), now);
        users.add(8, seen(true, 1), now);
        users.release(7, now);
        assert!(is_used(&mut users, 1, now + 2 * LINGER));
        users.release(8, now + 2 * LINGER);
        assert!(!is_used(&mut users, 1, now + 3 * LINGER));

        let mut of_successor = HoldUsers::default();
        of_successor.add(9, seen(true, 2), now);
        of_successor.release(9, now);
        assert!(is_used(&mut of_successor, 2, now + WINDOW / 2));
        assert!(!is_used(&mut of_successor, 2, now + WINDOW));
    }
}
