//! Says which rows are locked by transactions over several partitions, and up to which time changes are final.

use super::Store;
use crate::{
    checks::Checks,
    command::Op,
    item::{Action, Item},
    lock::{Keys, Lock, TransactionId},
    records::Coordination,
    step::{Anchor, Phase, Step},
};
use bytes::Bytes;
use meridian_base::{
    key::{Span, Version},
    plant::{Bug, planted},
};

/// A prepared part of a transaction.
#[derive(Clone, Copy, Debug)]
pub struct OpenTransaction<'a> {
    /// The transaction.
    pub id: TransactionId,
    /// Where its outcome is decided.
    pub anchor: &'a Anchor,
    /// When the part was prepared.
    pub at: Version,
    /// How many rows and ranges it locks here.
    pub locks: usize,
    /// The first of them.
    pub key: Option<&'a Bytes>,
}

impl Store {
    /// Whether any row is locked.
    #[inline]
    #[must_use]
    pub fn has_locks(&self) -> bool {
        !self.state.records.is_unlocked()
    }

    /// The time up to which the changes of these keys are final: each later change gets a higher version. It is the time of
    /// the partition, unless an open transaction writes one of the keys.
    #[must_use]
    pub fn changes_until(&self, span: &Span) -> Version {
        let first = self.state.records.first_prepared(span).filter(|_| !planted(Bug::ChangesUntilTooHigh));
        first.map_or(self.state.last_version, |at| at.saturating_sub(1))
    }

    /// The lock of a transaction that writes one of these keys, and was prepared here at or before `until`.
    #[inline]
    #[must_use]
    pub fn writer(&self, keys: Keys<'_>, until: Version) -> Option<Lock> {
        if self.has_locks() { self.state.records.writer(keys, until) } else { None }
    }

    /// A lock because of which this operation would be refused now. Steps are not refused: `Prepare` votes instead.
    #[inline]
    #[must_use]
    pub fn lock_against(&self, op: &Op) -> Option<Lock> {
        if !self.has_locks() {
            return None;
        }
        match op {
            Op::Single(_) | Op::Batch(_) => op.items().iter().find_map(|item| self.lock_against_item(item)),
            Op::Transaction(transaction) => {
                let locked = transaction.items.iter().find_map(|item| self.lock_against_item(item));
                locked.or_else(|| self.writer_of_checks(&transaction.checks, Version::MAX))
            }
            Op::DeleteRange { span, .. } => self.state.records.holder(Keys::Range(span)),
            Op::Step(_)
            | Op::Forget(_)
            | Op::Hold { .. }
            | Op::HoldRange(_)
            | Op::Release { .. }
            | Op::Close { .. }
            | Op::Etcd(_) => None,
        }
    }

    /// A lock because of which this step could not prepare its part now.
    #[must_use]
    pub fn lock_against_step(&self, step: &Step) -> Option<Lock> {
        let Phase::Prepare(prepare) = &step.phase else { return None };
        let locked = prepare.items.iter().find_map(|item| self.state.records.holder(item.keys()));
        locked.or_else(|| self.writer_of_checks(&prepare.checks, Version::MAX))
    }

    pub(super) fn lock_against_item(&self, item: &Item) -> Option<Lock> {
        match item.action {
            // Value and version stay, so readers do not notice. A lock is renewed while transactions require it.
            Action::Touch { .. } => self.writer(Keys::One(&item.key), Version::MAX),
            _ => self.state.records.holder(item.keys()),
        }
    }

    /// As [`Self::writer`], for the rows and ranges of checks.
    #[must_use]
    pub fn writer_of_checks(&self, checks: &Checks, until: Version) -> Option<Lock> {
        let rows = checks.rows.iter().map(|row| Keys::One(&row.key));
        let mut all = rows.chain(checks.ranges.iter().map(|range| Keys::Range(&range.span)));
        all.find_map(|keys| self.writer(keys, until))
    }

    /// The holder of a lock, and those of the other locked rows that its request wants, each with its anchor. A transaction
    /// can come more than once.
    pub fn holders<'a>(&'a self, lock: &'a Lock) -> impl Iterator<Item = (TransactionId, &'a Anchor)> {
        let records = &self.state.records;
        let holders = std::iter::once(lock.holder).chain(records.holders(Keys::Range(&lock.wanted)));
        holders.filter_map(|id| Some((id, &records.all().range((id, 0)..=(id, u32::MAX)).next()?.1.anchor)))
    }

    /// Whether a row or range that this step has read has changed, so that it would not prepare its part now.
    #[must_use]
    pub fn is_outdated(&self, step: &Step) -> bool {
        let Phase::Prepare(prepare) = &step.phase else { return false };
        !prepare.checks.failed(&self.state.bounds, &self.state.table).is_empty()
    }

    /// The rows whose exclusive locks the last entry has ended, each with the time of its lock. `None`: no lock of any kind
    /// has ended.
    #[must_use]
    pub fn released(&self) -> Option<impl Iterator<Item = (Version, &[u8])>> {
        Some(self.released.as_ref()?.iter().map(|(at, key)| (*at, &**key)))
    }

    /// As [`Self::released`], for deleted ranges.
    #[must_use]
    pub fn released_ranges(&self) -> &[(Version, Span)] {
        &self.released_ranges
    }

    /// Whether the outcome of a transaction was applied here, and no lock of it is left at these positions.
    #[must_use]
    pub fn has_ended(&self, id: TransactionId, positions: &Span, commit: Option<Version>) -> bool {
        let records = &self.state.records;
        records.coordinations().get(&id).map(|found| found.committed) == commit.map(Some)
            && self.span().contains_span(positions)
            && records.all().range((id, 0)..=(id, u32::MAX)).next().is_none()
    }

    /// The oldest version of the map by which a new part can have been planned: see [`Phase::Fence`].
    #[must_use]
    pub const fn fence(&self) -> u64 {
        self.state.records.fence()
    }

    /// The prepared parts.
    pub fn open_transactions(&self) -> impl Iterator<Item = OpenTransaction<'_>> {
        self.state.records.all().iter().map(|((id, _), record)| {
            let written = record.writes.first().map(|(key, _)| key);
            let range = record.deleted.iter().map(|range| &range.span).chain(&record.ranges).next();
            let key = written.or_else(|| record.reads.first()).or_else(|| range.map(|range| &range.start));
            OpenTransaction { id: *id, anchor: &record.anchor, at: record.at, locks: record.locks(), key }
        })
    }

    /// The transactions that this partition is the anchor of.
    pub fn coordinations(&self) -> impl Iterator<Item = (TransactionId, &Coordination)> {
        self.state.records.coordinations().iter().map(|(id, coordination)| (*id, coordination))
    }
}
