//! Reads the changes of some keys as the events of a watch.

use super::view::EtcdView;
use crate::{
    etcd::value::{Copier, Value},
    table::Position,
};
use meridian_base::key::Span;
use meridian_etcd::pb::{self, event::EventType};

/// Which events a watch wants.
#[derive(Clone, Debug)]
pub struct EventFilter {
    /// The keys.
    pub span: Span,
    /// Whether it wants puts.
    pub puts: bool,
    /// Whether it wants deletions.
    pub deletions: bool,
    /// Whether each event has the key as it was before.
    pub with_previous: bool,
}

/// How much may be read while writes wait.
#[derive(Clone, Copy, Debug)]
pub struct EventBudget {
    /// Changes to look at.
    pub changes: usize,
    /// Bytes of events.
    pub bytes: u64,
}

impl EventBudget {
    /// Whether nothing is left.
    #[must_use]
    pub const fn is_spent(&self) -> bool {
        self.changes == 0 || self.bytes == 0
    }
}

impl EtcdView<'_> {
    /// The events from revision `from` on, which must not be below [`Self::first_watchable`]. Also returns the revision with
    /// which to go on. The events of one revision stay together, even if that exceeds the budget.
    #[must_use]
    pub fn events(self, filter: &EventFilter, from: i64, budget: &mut EventBudget) -> (Vec<pb::Event>, i64) {
        if from > self.revision() {
            return (Vec::new(), from);
        }
        let revisions = &self.etcd.revisions;
        // A watch can begin at the first known revision only if that has no changes.
        let mut revision = (from - 1).max(revisions.first());
        let mut last = revisions.version_of(revision);
        let (mut events, mut copier) = (Vec::new(), Copier::default());
        for (version, key, before) in self.history.after(&Position::after(last)) {
            if version != last {
                if budget.is_spent() {
                    return (events, revision + 1);
                }
                (revision, last) = (revision + 1, version);
            }
            budget.changes = budget.changes.saturating_sub(1);
            if !filter.span.contains(key) {
                continue;
            }
            let (kind, value) = match self.table.row_after(key, version) {
                Some(row) if filter.puts => (EventType::Put, Value::of(row)),
                None if filter.deletions => (EventType::Delete, Value { modified: revision, ..Value::default() }),
                _ => continue,
            };
            let bytes_before = copier.bytes;
            let prev_kv = before.filter(|_| filter.with_previous).map(|row| copier.copy(key, Value::of(row.row())));
            events.push(pb::Event { r#type: kind.into(), kv: Some(copier.copy(key, value)), prev_kv });
            budget.bytes = budget.bytes.saturating_sub(copier.bytes - bytes_before);
        }
        (events, self.revision() + 1)
    }
}
