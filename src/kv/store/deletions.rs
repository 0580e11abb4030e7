//! Deletes the ranges of a transaction.
//!
//! Invariant: the history gets one change for each key and version. So a range leaves out the rows that its transaction writes.

use super::Store;
use crate::{bounds::Part, item::RowRange, table::Table};
use bytes::Bytes;
use meridian_base::{
    key::{Span, Version, successor},
    plant::{Bug, planted},
};
use std::collections::BTreeSet;

impl Store {
    /// The number of rows in a range that lies in this partition.
    pub(super) fn rows_in_range(&self, range: &RowRange) -> u64 {
        let table = &self.state.table;
        match self.part_of(range) {
            part if part.span.is_empty() => 0,
            Part { span, filter: None, .. } => table.count(&span),
            part => table.range(&part.span).filter(|row| part.contains(row.key())).count() as u64,
        }
    }

    /// Removes the rows of these ranges, except those with the `written` keys.
    pub(super) fn delete_ranges(&mut self, mut ranges: Vec<&RowRange>, written: &BTreeSet<&[u8]>, version: Version) {
        // The history lists the large deletions of one version by their keys. In this order they do not overlap.
        ranges.sort_by_key(|range| &range.span.start);

        for range in ranges.into_iter().filter(|range| !range.span.is_empty()) {
            let mut part = self.part_of(range);
            for key in written.range::<[u8], _>(range.span.bounds()) {
                part.span.end = Some(Bytes::copy_from_slice(key));
                remove_part(&mut self.state.table, &part, version);
                part.span = Span::new(successor(key), range.span.end.clone());
            }
            remove_part(&mut self.state.table, &part, version);
        }
    }

    fn part_of(&self, range: &RowRange) -> Part {
        let tokens = range.tokens.filter(|_| !planted(Bug::DeletionWithoutTokens));
        self.state.bounds.part(&range.span, tokens, false).expect("a partition deletes only ranges that it owns")
    }
}

/// Removes the rows of a part, and returns their number.
pub(super) fn remove_part(table: &mut Table, part: &Part, version: Version) -> u64 {
    match part.filter {
        _ if part.span.is_empty() => 0,
        None => table.remove_all(&part.span, version),
        Some(_) => table.remove_some(&part.span, |key| part.contains(key), version),
    }
}
