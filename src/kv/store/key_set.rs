//! Tells, before an entry is applied, whether it can change or lock some rows.
//!
//! Invariant: if no transaction locks the rows and [`Store::may_change`] says no, then the entry leaves them as they are, and
//! unlocked. The opposite does not hold: a write counts although its condition will fail.

use super::Store;
use crate::{
    checks::Checks,
    command::{Entry, Op},
    item::Item,
    lock::{Keys, Lock},
};
use bytes::Bytes;
use meridian_base::key::{Span, VERSION_COUNTER_BITS, Version};
use std::collections::BTreeSet;

/// The keys of a read in one partition. In a hashed keyspace, a range stands for the keys of all tokens.
#[derive(Clone, Debug, Default)]
pub struct KeySet {
    rows: BTreeSet<Bytes>,
    ranges: Vec<Span>,
}

impl KeySet {
    /// The keys that these checks look at.
    #[must_use]
    pub fn of(checks: &Checks) -> Self {
        let rows = checks.rows.iter().map(|row| row.key.clone()).collect();
        let ranges = checks.ranges.iter().map(|range| range.span.clone()).filter(|span| !span.is_empty()).collect();
        Self { rows, ranges }
    }

    /// Whether it has this key.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.rows.contains(key) || self.ranges.iter().any(|range| range.contains(key))
    }

    /// Whether it has a key of this span.
    #[must_use]
    pub fn overlaps(&self, span: &Span) -> bool {
        let has_row = || self.rows.range::<[u8], _>(span.bounds()).next().is_some();
        !span.is_empty() && (has_row() || self.ranges.iter().any(|range| range.overlaps(span)))
    }

    /// Whether one of these items writes one of the keys.
    #[must_use]
    pub fn is_written_by_any(&self, items: &[Item]) -> bool {
        items
            .iter()
            .any(|item| item.range().map_or_else(|| self.contains(&item.key), |range| self.overlaps(&range.span)))
    }

    /// Whether this operation writes one of the keys, or prepares a transaction that does.
    #[must_use]
    pub fn is_written_by(&self, op: &Op) -> bool {
        match op {
            // The other steps write only the rows that their `Prepare` has locked.
            Op::Single(_) | Op::Batch(_) | Op::Transaction(_) | Op::Step(_) => self.is_written_by_any(op.items()),
            Op::DeleteRange { span, .. } => self.overlaps(span),
            // The end of a lease deletes rows that the command does not name.
            Op::Etcd(_) => true,
            Op::Hold { .. } | Op::HoldRange(_) | Op::Release { .. } | Op::Close { .. } | Op::Forget(_) => false,
        }
    }
}

impl Store {
    /// The lock of a transaction that writes one of these keys.
    #[must_use]
    pub fn writer_of_set(&self, keys: &KeySet) -> Option<Lock> {
        let rows = keys.rows.iter().map(|key| Keys::One(key));
        rows.chain(keys.ranges.iter().map(Keys::Range)).find_map(|keys| self.writer(keys, Version::MAX))
    }

    /// Whether the next entry can change or lock one of these rows. Any expiry counts, whatever the key of its row is.
    #[must_use]
    pub fn may_change(&self, entry: &Entry, keys: &KeySet) -> bool {
        let entry_ms = entry.command.stamp >> VERSION_COUNTER_BITS;
        let has_expired_rows = self.next_row_end_ms().is_some_and(|end_ms| end_ms <= entry_ms);
        let may_remove_them = entry.quota.is_none_or(|quota| quota.is_left());

        has_expired_rows && may_remove_them || entry.command.writes.iter().any(|write| keys.is_written_by(&write.op))
    }
}
