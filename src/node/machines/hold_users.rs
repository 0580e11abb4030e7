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
/// Stands for the owners that have released the hold lately. Routers choose higher numbers.
const FORMER_OWNER: u64 = 1;

/// The users of both holds.
pub(crate) type ReadHolds = [HoldUsers; 2];

/// Who needs one hold.
#[derive(Debug, Default)]
pub(crate) struct HoldUsers {
    /// Until when each owner needs it.
    owners: BTreeMap<u64, Instant>,
    /// The term and the epoch of the bounds in which this list is complete.
    complete_in: Option<(u64, u64)>,
    /// Until when a user may lack the hold of its range.
    long_window_until: Option<Instant>,
    /// Whether a task is about to change or release the hold.
    pub(crate) is_changing: bool,
}

/// What a leader sees of a hold.
#[derive(Clone, Copy)]
pub(crate) struct SeenHold {
    /// `None`: the partition does not have the hold.
    pub(crate) window: Option<Duration>,
    /// As [`HoldUsers::complete_in`].
    pub(crate) state: (u64, u64),
    /// How long one use lasts.
    pub(crate) one_use: Duration,
}

impl HoldUsers {
    pub(crate) fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    pub(crate) fn needs_long_window(&self, now: Instant) -> bool {
        self.owners.contains_key(&UNKNOWN_OWNER) || self.long_window_until.is_some_and(|until| now < until)
    }

    /// Drops the owners whose time is over, and adds those of earlier leaders.
    pub(crate) fn update(&mut self, seen: SeenHold, now: Instant) {
        self.owners.retain(|_, until| now < *until);
        if seen.window.is_none() && self.owners.is_empty() {
            self.complete_in = None;
        } else if self.complete_in.replace(seen.state) != Some(seen.state) {
            self.owners.insert(UNKNOWN_OWNER, now + seen.one_use);
        }
    }

    pub(crate) fn add(&mut self, owner: u64, holds_range: bool, seen: SeenHold, now: Instant) {
        self.update(seen, now);
        self.complete_in = Some(seen.state);
        if !holds_range {
            self.long_window_until = Some(now + seen.one_use);
        }

        let fits = self.owners.len() < OWNERS_MAX || self.owners.contains_key(&owner);
        self.owners.insert(if fits { owner } else { UNKNOWN_OWNER }, now + seen.one_use);
    }

    pub(crate) fn release(&mut self, owner: u64, now: Instant) {
        if owner > FORMER_OWNER && self.owners.remove(&owner).is_some() {
            self.owners.insert(FORMER_OWNER, now + LINGER);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_secs(300);

    fn seen(is_held: bool, term: u64) -> SeenHold {
        SeenHold { window: is_held.then_some(WINDOW), state: (term, 1), one_use: WINDOW }
    }

    fn is_used(users: &mut HoldUsers, term: u64, at: Instant) -> bool {
        users.update(seen(true, term), at);
        !users.owners.is_empty()
    }

    #[tokio::test(start_paused = true)]
    async fn a_hold_ends_soon_after_its_last_owner_unless_another_leader_had_it() {
        let now = Instant::now();
        let mut users = HoldUsers::default();
        users.add(7, true, seen(false, 1), now);
        users.add(8, true, seen(true, 1), now);
        assert!(!users.needs_long_window(now));
        users.release(7, now);
        assert!(is_used(&mut users, 1, now + 2 * LINGER));
        users.release(8, now + 2 * LINGER);
        assert!(!is_used(&mut users, 1, now + 3 * LINGER));

        let mut of_successor = HoldUsers::default();
        of_successor.add(9, true, seen(true, 2), now);
        assert!(of_successor.needs_long_window(now));
        of_successor.release(9, now);
        assert!(is_used(&mut of_successor, 2, now + WINDOW / 2));
        assert!(!is_used(&mut of_successor, 2, now + WINDOW));
    }
}
