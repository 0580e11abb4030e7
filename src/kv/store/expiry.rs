//! Removes the rows whose time to live has ended, and tells leaders when a row, a session or a change in the history is due.
//!
//! The log is the clock: a row ends with the first entry whose stamp is not below its end, and whose [`UpkeepQuota`] reaches
//! it. All replicas apply the same entries, so they remove the same rows at the same place in the log. If no write comes, the
//! leader proposes an empty entry (`node::expiry`).
//!
//! Each entry also forgets idle sessions and old changes. These need not go on time, so they become due with a delay. One
//! empty entry then removes all that have ended meanwhile.
//!
//! Rows that are tied to a lease are not removed here. Their leader removes them with an ordinary deletion, once it knows
//! that the lease has ended (`server::leases`).
//!
//! Invariants:
//! * a sealed partition removes nothing, because its rows must not change until it is unsealed;
//! * a row that a transaction locks stays. The first entry after the lock removes it. The leader proposes no further lock on
//!   it ([`Store::prolongs_expired`]).

use super::Store;
use crate::{
    lock::Keys,
    state::State,
    step::{Phase, Step},
    table::Expiry,
    upkeep_quota::UpkeepQuota,
};
use bytes::Bytes;
use meridian_base::key::{VERSION_COUNTER_BITS, Version, token};

/// A session or a change is due when it is older than its time by this part of that time: five minutes for an hour.
const DELAY_PART: u64 = 12;
/// The shortest such delay.
const DELAY_MS_MIN: u64 = 60_000;

/// When something from the time `since` is due, if it is kept for `kept_ms`.
fn due_ms(since: Version, kept_ms: u64) -> u64 {
    let delay_ms = (kept_ms / DELAY_PART).max(DELAY_MS_MIN);
    (since >> VERSION_COUNTER_BITS).saturating_add(kept_ms).saturating_add(delay_ms)
}

impl Store {
    /// Removes the sessions and rows that are due at the entry that is being applied. With a quota, the entry also leaves most
    /// of its compaction and of its history to [`Store::tidy`].
    pub(super) fn remove_due(&mut self, quota: Option<UpkeepQuota>) {
        let now = self.state.last_version;
        let has_idle_sessions = self.state.sessions.expire(now, quota.unwrap_or(UpkeepQuota::UNSTATED_SESSIONS));

        if quota.is_some() {
            self.state.table.begin_step();
        }
        let has_expired_rows = self.remove_ended(quota.unwrap_or(UpkeepQuota::UNSTATED_ROWS));
        self.state.table.begin_writes();

        self.has_expiry_backlog = has_idle_sessions || has_expired_rows;
    }

    /// Removes the rows that have expired. They get a version of their own, below those of the entry's writes. Returns whether
    /// the quota was too small for all of them.
    fn remove_ended(&mut self, mut quota: UpkeepQuota) -> bool {
        let is_due = |store: &Self| store.next_row_end_ms().is_some_and(|next_ms| next_ms <= store.entry_ms);
        if !is_due(self) {
            return false;
        }

        let State { table, records, .. } = &mut self.state;
        let keys = table.ended(self.entry_ms, &mut quota, |key| records.holder(Keys::One(key)).is_some());
        if !keys.is_empty() {
            let version = self.next_version();
            self.state.table.remove_each(&keys, version);
        }

        // A locked row stays due, but further entries would not help it.
        !quota.is_left() && is_due(self)
    }

    /// Whether the last entry has left expired rows or idle sessions, because its quota was used up.
    #[must_use]
    pub fn has_expiry_backlog(&self) -> bool {
        self.has_expiry_backlog && self.sealed().is_none()
    }

    /// When the partition needs its next entry, to remove a row, a session or a change in the history. The time is in
    /// milliseconds since 1970. `None` if nothing ends by itself.
    #[must_use]
    pub fn next_end_ms(&self) -> Option<u64> {
        let ends = [self.next_row_end_ms(), self.next_session_end_ms(), self.next_history_end_ms()];
        ends.into_iter().flatten().min().filter(|_| self.sealed().is_none())
    }

    /// No row with a time to live ends before this time, in milliseconds since 1970. `None` if there is no such row.
    #[must_use]
    pub fn next_row_end_ms(&self) -> Option<u64> {
        Some(self.state.table.next_end_ms()).filter(|at_ms| *at_ms > 0 && self.sealed().is_none())
    }

    fn next_session_end_ms(&self) -> Option<u64> {
        let sessions = &self.state.sessions;
        Some(due_ms(sessions.oldest_use()?, sessions.limits().idle_ms_max))
    }

    /// A store of etcd's API keeps a change until it is compacted. An entry forgets a limited number of them, so a large
    /// compaction needs further entries.
    fn next_history_end_ms(&self) -> Option<u64> {
        let extra = self.state.extra.as_ref()?;
        let oldest = self.state.table.history()?.oldest_version()?;
        let is_needed = extra.etcd.as_ref().is_some_and(|etcd| oldest > etcd.needless_until());
        let window_ms = extra.holds().values().map(|hold| hold.window_ms).max();
        (!is_needed).then(|| due_ms(oldest, window_ms.unwrap_or(0)))
    }

    /// Whether this step would lock a row that has expired at `now_ms`, and that stays only because it is locked.
    /// Transactions that overlap could keep such a row for ever.
    #[must_use]
    pub fn prolongs_expired(&self, step: &Step, now_ms: u64) -> bool {
        let Phase::Prepare(prepare) = &step.phase else { return false };
        if !self.has_locks() || self.next_row_end_ms().is_none_or(|next_ms| next_ms > now_ms) {
            return false;
        }
        let State { table, records, .. } = &self.state;
        let stays = |key: &[u8], Expiry { at_ms, lease }: Expiry| {
            lease == 0 && (1..=now_ms).contains(&at_ms) && records.holder(Keys::One(key)).is_some()
        };
        let mut keys = prepare.checks.rows.iter().map(|row| &row.key).chain(prepare.items.iter().map(|item| &item.key));
        let mut ranges = prepare.checks.ranges.iter().filter(|range| !range.span.is_empty());
        keys.any(|key| table.get(key).is_some_and(|row| stays(key, row.expiry)))
            || ranges.any(|range| {
                // A range with more rows fails its check, and gets no lock.
                let rows =
                    table.range(&range.span).filter(|row| range.tokens.is_none_or(|of| of.contains(token(row.key()))));
                rows.take(range.rows as usize).any(|row| stays(row.key(), row.row().expiry))
            })
    }

    /// The rows that are tied to leases, those that end first before the others.
    pub fn leased(&self) -> impl Iterator<Item = (&[u8], Expiry)> {
        self.state.table.leased()
    }

    /// The rows that are tied to one lease, in key order.
    pub fn of_lease(&self, lease: u64) -> impl Iterator<Item = (&[u8], Expiry)> {
        self.state.table.of_lease(lease)
    }

    /// When a row ends, if it exists.
    #[must_use]
    pub fn expiry_of(&self, key: &Bytes) -> Option<Expiry> {
        self.state.table.get(key).map(|row| row.expiry)
    }
}
