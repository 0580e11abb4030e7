//! Confirms to ordered watches from memory that a partition has all its changes up to a version. [`kv::Ceiling`] makes that safe.
//!
//! A ceiling is renewed only while watches ask, so a partition that nobody asks falls asleep. The first question after a pause
//! needs a log entry, which brings the next ceiling.
//!
//! Invariant: a version is confirmed only when all entries that lack its floor have ended.

use super::Partition;
use meridian_base::{
    feature::Level,
    invariant,
    key::{Version, version_at},
    plant::{Bug, planted},
    points::{self, Point},
};
use meridian_env as env;
use meridian_kv as kv;
use meridian_raft::WriteError;
use parking_lot::Mutex;
use std::{collections::BTreeSet, ops::RangeInclusive, sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};

/// A new ceiling lies this far ahead of the clock. After a hand-over or a split, versions can be ahead by as much.
const CEILING_AHEAD_MS: RangeInclusive<u64> = 100..=400;
/// Within those bounds, it lasts for this many log rounds, so that its renewal at half time is applied before it ends.
const CEILING_LOG_ROUNDS: u64 = 4;
/// Most time to write a ceiling.
const RENEWAL_DEADLINE: Duration = Duration::from_secs(1);

/// What the leader has promised to watches.
#[derive(Default)]
pub(super) struct Confirmations(Mutex<Promised>);

#[derive(Default)]
struct Promised {
    /// The ceiling that the next entries have.
    ceiling: Option<kv::Ceiling>,
    /// The highest version that a watch has asked for.
    floor: Version,
    /// The number of entries so far.
    entries: u64,
    /// The numbers of the entries with a ceiling that have not ended. Any other entry ends the ceiling.
    open: BTreeSet<u64>,
}

impl Confirmations {
    /// The bounds for an entry with this stamp. If it gets a number, the caller must [end](Self::end_entry) it.
    pub(super) fn begin_entry(&self, stamp: Version) -> (kv::VersionBounds, Option<u64>) {
        let mut promised = self.0.lock();
        let Some(ceiling) = promised.ceiling.filter(|ceiling| ceiling.until > stamp) else {
            return Default::default();
        };

        promised.entries += 1;
        let number = promised.entries;
        promised.open.insert(number);
        let floor = Some(promised.floor).filter(|floor| *floor >= stamp);
        (kv::VersionBounds { floor, ceiling: Some(ceiling) }, Some(number))
    }

    pub(super) fn end_entry(&self, number: u64, error: Option<&WriteError>) {
        let mut promised = self.0.lock();
        let was_open = promised.open.remove(&number);
        invariant!(was_open, "an entry holds back confirmations until it ends");

        // The entry may still be committed. The next ceiling has another owner, so this entry cannot slip below it.
        if matches!(error, Some(WriteError::Discarded | WriteError::Timeout | WriteError::Stopped { proposed: true })) {
            promised.ceiling = None;
        }
    }

    /// Gives all later entries this floor. Returns the number of the last entry without it.
    fn raise_floor(&self, until: Version) -> u64 {
        let mut promised = self.0.lock();
        promised.floor = promised.floor.max(until);
        promised.entries
    }

    /// Gives the next entries a new ceiling if half of the old one is used up. Returns whether it has.
    fn renew_ceiling(&self, now_ms: u64, log_round: Duration) -> bool {
        let wanted_ms = CEILING_LOG_ROUNDS * log_round.as_millis() as u64;
        let ahead_ms = wanted_ms.clamp(*CEILING_AHEAD_MS.start(), *CEILING_AHEAD_MS.end());

        let ceiling = &mut self.0.lock().ceiling;
        if ceiling.is_some_and(|ceiling| ceiling.until > version_at(now_ms + ahead_ms / 2)) {
            return false;
        }
        let owner = ceiling.map_or_else(env::random_u64, |ceiling| ceiling.owner);
        *ceiling = Some(kv::Ceiling { owner, until: version_at(now_ms + ahead_ms) });
        true
    }

    /// The owner of the ceiling, if all entries up to this number have ended.
    fn owner_after(&self, last_entry: u64) -> Option<u64> {
        let promised = self.0.lock();
        let have_ended = promised.open.first().is_none_or(|first| *first > last_entry);
        invariant!(last_entry <= promised.entries, "entries that have not begun get the floor");
        promised.ceiling.filter(|_| have_ended || planted(Bug::ConfirmedBeforeEntries)).map(|ceiling| ceiling.owner)
    }
}

impl Partition {
    /// Whether only the open transactions can still change rows at `until` or before. If not, the caller must close that time in
    /// the log.
    pub(crate) async fn confirm_from_memory(self: &Arc<Self>, until: Version, deadline: Instant) -> bool {
        if !self.group.is_leader() || !self.context.floors.level().is_at_least(Level::ORDERED_WATCHES) {
            return false;
        }

        let confirmations = &self.queue.confirmations;
        let last_entry = confirmations.raise_floor(until);
        let is_renewed = confirmations.renew_ceiling(self.context.time.now_ms(), self.group.commit_time());
        points::pass(Point::Confirming, self.id).await;
        if confirmations.owner_after(last_entry).is_none() {
            let _late = timeout_at(deadline, self.queue.flushed()).await;
        }

        let Some(owner) = confirmations.owner_after(last_entry) else { return false };
        let logged = self.group.try_read(|machine| machine.store().ceiling()).flatten();
        let is_confirmed = logged.is_some_and(|ceiling| ceiling.owner == owner && ceiling.until >= until);
        if !is_confirmed {
            return false;
        }

        if is_renewed {
            let partition = Arc::clone(self);
            env::spawn(async move {
                // If it fails, a later question goes through the log.
                let _failed = partition.write_own(kv::Op::Close { until: 0 }, Instant::now() + RENEWAL_DEADLINE).await;
            });
        }
        points::pass(Point::Confirmed, self.id).await;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUICK: Duration = Duration::from_millis(1);

    #[test]
    fn a_ceiling_outlasts_slow_log_rounds() {
        for (log_round_ms, until_ms) in [(1, 100), (60, 240), (5_000, 400)] {
            let confirmations = Confirmations::default();
            confirmations.renew_ceiling(0, Duration::from_millis(log_round_ms));
            assert_eq!(confirmations.begin_entry(0).0.ceiling.unwrap().until, version_at(until_ms));
        }
    }

    #[test]
    fn a_version_waits_for_the_entries_without_its_floor() {
        let confirmations = Confirmations::default();
        assert_eq!(confirmations.begin_entry(version_at(1)), Default::default());
        assert!(confirmations.renew_ceiling(1, QUICK) && !confirmations.renew_ceiling(50, QUICK));

        let (early, number) = confirmations.begin_entry(version_at(2));
        let last_entry = confirmations.raise_floor(version_at(9));
        let (late, _) = confirmations.begin_entry(version_at(3));
        assert_eq!((early.floor, late.floor), (None, Some(version_at(9))));
        assert_eq!(confirmations.owner_after(last_entry), None);

        confirmations.end_entry(number.unwrap(), None);
        assert_eq!(confirmations.owner_after(last_entry), Some(early.ceiling.unwrap().owner));
    }

    #[test]
    fn an_entry_with_an_unknown_outcome_ends_the_ceiling() {
        let confirmations = Confirmations::default();
        confirmations.renew_ceiling(1, QUICK);
        let (bounds, number) = confirmations.begin_entry(version_at(2));
        confirmations.end_entry(number.unwrap(), Some(&WriteError::Discarded));

        assert!(confirmations.renew_ceiling(3, QUICK));
        assert_ne!(confirmations.owner_after(1).unwrap(), bounds.ceiling.unwrap().owner);
    }
}
