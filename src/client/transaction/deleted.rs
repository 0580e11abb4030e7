//! The ranges that a transaction deletes when it ends. Its own reads leave them out.

use super::hot_rows::Place;
use crate::{query::span_of_range, writes::deletion_of};
use meridian_proto::v1;

/// Each range comes with the name of its keyspace.
#[derive(Default)]
pub(super) struct DeletedRanges(Vec<(String, v1::KeyRange)>);

impl DeletedRanges {
    pub(super) fn add(&mut self, keyspace: String, range: v1::KeyRange) {
        self.0.push((keyspace, range));
    }

    fn of<'a>(&'a self, keyspace: &'a str) -> impl Iterator<Item = &'a v1::KeyRange> {
        self.0.iter().filter(move |(name, _)| name == keyspace).map(|(_, range)| range)
    }

    pub(super) fn has(&self, (keyspace, key): &Place) -> bool {
        self.of(keyspace).any(|range| span_of_range(range).contains(key))
    }

    /// The pieces of a range that are not deleted, in ascending order.
    pub(super) fn rest_of(&self, keyspace: &str, range: v1::KeyRange) -> Vec<v1::KeyRange> {
        let mut pieces = vec![range];
        for deleted in self.of(keyspace) {
            pieces = pieces.into_iter().flat_map(|piece| without(piece, deleted)).flatten().collect();
        }
        pieces
    }

    /// Removes all ranges, and returns the writes that delete them.
    pub(super) fn take_items(&mut self) -> Vec<v1::KeyedItem> {
        let item = |(keyspace, range)| v1::KeyedItem {
            keyspace,
            item: None,
            delete_range: Some(Box::new(deletion_of(range))),
        };
        self.0.drain(..).map(item).collect()
    }
}

/// The keys of a range below and above a deleted one. Their bounds are keys of the caller, because integers have no others.
fn without(range: v1::KeyRange, deleted: &v1::KeyRange) -> [Option<v1::KeyRange>; 2] {
    let own = span_of_range(&range);
    let gone = span_of_range(deleted);
    if !own.overlaps(&gone) {
        return [Some(range), None];
    }

    let beside =
        |bound: &Option<v1::Bound>| bound.clone().map(|bound| v1::Bound { inclusive: !bound.inclusive, ..bound });
    let below = v1::KeyRange { lower: range.lower, upper: beside(&deleted.lower) };
    let above = v1::KeyRange { lower: beside(&deleted.upper), upper: range.upper };
    [(own.start < gone.start).then_some(below), gone.end.is_some_and(|end| own.contains(&end)).then_some(above)]
}
