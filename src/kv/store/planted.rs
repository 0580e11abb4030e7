//! The store's [planted bugs](meridian_base::plant). They wrap [`Store::apply`], which stays free of them.
//!
//! Without debug assertions, the compiler removes all of this.

use super::Store;
use crate::command::{Entry, Op};
use crate::item::Item;
use crate::reply::{Effect, Reply};
use meridian_base::plant::{Bug, planted};

impl Store {
    /// The same as [`Self::apply`], unless a test has planted a bug.
    #[inline]
    pub fn apply_with_planted_bug(&mut self, index: u64, entry: &Entry) -> Vec<Reply> {
        if planted(Bug::VersionsGoBack) {
            self.state.last_version = entry.command.stamp.saturating_sub(1);
        }

        let mut replies = self.apply(index, entry);
        if cfg!(debug_assertions) {
            for (write, reply) in entry.command.writes.iter().zip(&mut replies) {
                self.spoil(&write.op, reply);
            }
        }
        replies
    }

    /// Adds the planted bug's mistake to a write that was applied rightly.
    fn spoil(&mut self, op: &Op, reply: &mut Reply) {
        match op {
            Op::Single(item) if reply.replayed && planted(Bug::RetryJudgedAgain) => {
                if matches!(self.decide(item, false), Ok(None)) {
                    reply.answer = Ok(Effect::Single(self.not_applied(item)));
                }
            }
            Op::Batch(items) if !reply.replayed => {
                let is_unmet = matches!(reply.answer, Ok(Effect::Batch { applied: false, .. }));
                if is_unmet && planted(Bug::BatchHalfApplied) {
                    self.execute_first(items);
                }
            }
            _ => {}
        }
    }

    /// Executes the items before the first one that cannot be applied.
    fn execute_first(&mut self, items: &[Item]) {
        for item in items {
            let Ok(Some(edit)) = self.decide(item, false) else { return };
            let version = self.next_version();
            self.execute_edit(item, edit, version);
        }
    }
}
