//! Works on the stores of a cluster that does not run: ends their transactions, and puts their rows together.

use super::Store;
use crate::{bounds::Bounds, lock::TransactionId, reply::Vote, step::Part};
use meridian_base::key::{KeyspaceId, Span, Version};
use std::collections::BTreeMap;

/// Ends all open transactions of these stores, as the successors of their coordinators would. The stores must not overlap.
pub fn end_transactions(stores: &mut [(KeyspaceId, &mut Store)]) {
    let vote = |id: TransactionId, number: u32, part: &Part| {
        let owner =
            stores.iter().find(|(keyspace, store)| *keyspace == part.keyspace && store.span().contains(&part.head));
        Some(owner.and_then(|(_, store)| store.vote_of(id, number)).unwrap_or(Vote::Over { horizon: 0 }))
    };
    let mut commits: BTreeMap<TransactionId, Version> = BTreeMap::new();
    for (id, found) in stores.iter().flat_map(|(_, store)| store.coordinations()) {
        let votes: Vec<_> = (0..).zip(&found.outline.parts).map(|(number, part)| vote(id, number, part)).collect();
        let commit = found.committed.or_else(|| found.outline.succeed(&votes)?.commit);
        commits.extend(commit.map(|version| (id, version)));
    }
    for (_, store) in stores {
        let open: Vec<TransactionId> = store.open_transactions().map(|part| part.id).collect();
        open.into_iter().for_each(|id| store.finish(id, commits.get(&id).copied()));
    }
}

impl Store {
    /// A copy of the rows, the sessions and the transactions.
    #[must_use]
    pub fn copy(&self) -> Self {
        self.state.copy().into()
    }

    /// Takes the rows of another partition of the same keyspace, and owns all positions from now on. For reading only.
    #[must_use]
    pub fn with_rows_of(mut self, mut other: Self) -> Self {
        if other.rows() > self.rows() {
            std::mem::swap(&mut self, &mut other);
        }
        self.state.bounds = Bounds::new(self.layout(), Span::all());
        self.state.last_version = self.state.last_version.max(other.state.last_version);
        self.state.table.extend(other.state.table);
        self
    }
}
