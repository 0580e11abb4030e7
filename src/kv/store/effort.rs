//! Estimates how many rows an entry will visit, besides those that it contains. The node applies a long entry on a thread of its own.
//!
//! An estimate depends on the history of the replica, so it must not decide what an entry does. Rows that expire, and changes that
//! an entry with a quota or the store of etcd's API forgets, are left out: each entry removes a bounded number of them.

use super::Store;
use crate::{
    checks::Checks,
    command::{Entry, Op},
    step::Phase,
    table::History,
};
use meridian_base::key::Span;

impl Store {
    /// The rows, and the changes that are remembered. The difference says how many of them an entry has removed.
    #[must_use]
    pub fn rows_and_changes(&self) -> u64 {
        self.rows() + self.state.table.history().map_or(0, History::len)
    }

    /// The rows and changes that an entry will visit. It may stop counting above `most`. `history_bytes_max` is the limit to which
    /// the history is shrunk afterwards.
    #[must_use]
    pub fn rows_to_visit(&self, entry: &Entry, history_bytes_max: u64, most: u64) -> u64 {
        let mut rows = self.changes_to_forget(entry, history_bytes_max, most);
        for write in &entry.command.writes {
            if rows > most {
                break;
            }
            rows += write.op.deleted_ranges().map(|range| self.rows_in(&range.span)).sum::<u64>();
            rows += match &write.op {
                Op::DeleteRange { span, .. } => self.rows_in(span),
                Op::Transaction(transaction) => self.rows_to_check(&transaction.checks),
                Op::Step(step) => match &step.phase {
                    Phase::Prepare(prepare) => self.rows_to_check(&prepare.checks),
                    _ => self.state.records.deleted_by(step.id).map(|range| self.rows_in(&range.span)).sum(),
                },
                Op::Hold { .. } | Op::Release { .. } if entry.quota.is_some() => 0,
                // A change of the holds can make the whole history needless.
                Op::Hold { .. } | Op::Release { .. } => self.rows_and_changes() - self.rows(),
                // The first write of a restored store reads all its rows.
                Op::Etcd(command) => self.etcd().map_or_else(
                    || self.rows(),
                    |view| command.action.as_ref().map_or(0, |action| view.keys_to_visit(action, most)),
                ),
                Op::Single(_) | Op::Batch(_) | Op::Forget(_) | Op::HoldRange(_) | Op::Close { .. } => 0,
            };
        }
        rows
    }

    fn rows_in(&self, span: &Span) -> u64 {
        if span.is_empty() { 0 } else { self.state.table.count(span) }
    }

    fn rows_to_check(&self, checks: &Checks) -> u64 {
        checks.ranges.iter().map(|range| self.rows_in(&range.span)).sum()
    }

    fn changes_to_forget(&self, entry: &Entry, bytes_max: u64, most: u64) -> u64 {
        let Some((extra, history)) = self.state.extra.as_ref().zip(self.state.table.history()) else { return 0 };
        let is_bounded = extra.etcd.is_some() || entry.quota.is_some();
        let until = extra.held_after(entry.command.stamp.max(self.state.last_version)).filter(|_| !is_bounded);
        history.count_needless(until.unwrap_or(0), bytes_max, most)
    }
}
