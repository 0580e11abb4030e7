//! Reads the changes of some keys as the events of a watch.

use super::view::EtcdView;
use crate::{
    etcd::value::{Copier, Value},
    table::Position,
};
use meridian_base::{invariant, key::Span};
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
        invariant!(from >= self.first_watchable(), "a watch reads only revisions that are remembered: {from}");
        let revisions = &self.etcd.revisions;
        // A watch can begin at the first known revision only if that has no changes.
        let mut revision = (from - 1).max(revisions.first());
        let mut last = revisions.version_of(revision);
        let (mut events, mut copier) = (Vec::new(), Copier::default());
        let (mut ranks, mut ranked) = ([].iter(), Vec::new());
        for (version, key, before) in self.history.after(&Position::after(last)) {
            if version != last {
                append_by_rank(&mut events, &mut ranked);
                if budget.is_spent() {
                    return (events, revision + 1);
                }
                revision += 1;
                last = version;
                invariant!(revisions.version_of(revision) == version, "each change belongs to a revision: {revision}");
                ranks = self.etcd.orders.ranks(revision).iter();
            }
            let rank = ranks.next();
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
            let event = pb::Event { r#type: kind.into(), kv: Some(copier.copy(key, value)), prev_kv };
            match rank {
                Some(rank) => ranked.push((*rank, event)),
                None => events.push(event),
            }
            budget.bytes = budget.bytes.saturating_sub(copier.bytes - bytes_before);
        }
        append_by_rank(&mut events, &mut ranked);
        (events, self.revision() + 1)
    }
}

fn append_by_rank(events: &mut Vec<pb::Event>, ranked: &mut Vec<(u32, pb::Event)>) {
    if !ranked.is_empty() {
        ranked.sort_unstable_by_key(|(rank, _)| *rank);
        events.extend(ranked.drain(..).map(|(_, event)| event));
    }
}
