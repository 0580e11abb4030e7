//! The rows and ranges that a part of a transaction would lock. Leaders compare them before anything is logged.

use super::{
    item::Item,
    step::{Phase, Step},
    store::KeySet,
};
use bytes::Bytes;
use meridian_base::key::Span;
use std::collections::BTreeSet;

/// What a `Prepare` writes and reads. Other steps have nothing.
#[derive(Debug, Default)]
pub struct Footprint {
    writes: BTreeSet<Bytes>,
    deleted: Vec<Span>,
    reads: BTreeSet<Bytes>,
    ranges: Vec<Span>,
}

impl Footprint {
    /// The footprint of a step.
    #[must_use]
    pub fn of(step: &Step) -> Self {
        let Phase::Prepare(prepare) = &step.phase else { return Self::default() };
        let ranges = prepare.checks.ranges.iter().map(|range| &range.span).filter(|span| !span.is_empty());
        let deleted = prepare.items.iter().filter_map(|item| Some(&item.range()?.span)).filter(|span| !span.is_empty());
        Self {
            writes: prepare.items.iter().filter_map(Item::row_key).cloned().collect(),
            deleted: deleted.cloned().collect(),
            reads: prepare.checks.rows.iter().map(|row| row.key.clone()).collect(),
            ranges: ranges.cloned().collect(),
        }
    }

    /// A key that one of the two writes, and the other reads or writes.
    #[must_use]
    pub fn conflict<'a>(&'a self, other: &'a Self) -> Option<&'a Bytes> {
        self.writes
            .intersection(&other.writes)
            .next()
            .or_else(|| self.written_of(other))
            .or_else(|| other.written_of(self))
            .or_else(|| self.deleted_of(other))
            .or_else(|| other.deleted_of(self))
    }

    /// Whether it writes one of these keys.
    #[must_use]
    pub fn writes_any(&self, keys: &KeySet) -> bool {
        self.writes.iter().any(|key| keys.contains(key)) || self.deleted.iter().any(|span| keys.overlaps(span))
    }

    /// A key in a range that this one deletes, and that `other` reads or writes.
    fn deleted_of<'a>(&'a self, other: &'a Self) -> Option<&'a Bytes> {
        self.deleted.iter().find_map(|span| {
            let mut rows =
                [&other.writes, &other.reads].into_iter().flat_map(|keys| keys.range::<[u8], _>(span.bounds()));
            let range = || other.ranges.iter().chain(&other.deleted).find(|range| range.overlaps(span));
            rows.next().or_else(|| Some((&range()?.start).max(&span.start)))
        })
    }

    /// A key that this one writes, and `reader` reads.
    fn written_of<'a>(&'a self, reader: &'a Self) -> Option<&'a Bytes> {
        let in_range = |span: &Span| self.writes.range::<[u8], _>(span.bounds()).next();
        self.writes.intersection(&reader.reads).next().or_else(|| reader.ranges.iter().find_map(in_range))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn footprint(writes: &str, reads: &str, range: Option<(&'static str, &'static str)>) -> Footprint {
        let keys = |keys: &str| keys.bytes().map(|key| Bytes::from(vec![key])).collect();
        let ranges = range.map(|(start, end)| Span::new(start.into(), Some(end.into()))).into_iter().collect();
        Footprint { writes: keys(writes), deleted: Vec::new(), reads: keys(reads), ranges }
    }

    fn deleting(start: &'static str, end: &'static str) -> Footprint {
        Footprint { deleted: vec![Span::new(start.into(), Some(end.into()))], ..Footprint::default() }
    }

    #[test]
    fn only_a_write_makes_a_conflict() {
        let one = footprint("c", "r", Some(("f", "h")));
        let cases = [
            (footprint("ac", "", None), Some("c")),
            (footprint("a", "c", None), Some("c")),
            (footprint("r", "", None), Some("r")),
            (footprint("g", "", None), Some("g")),
            (footprint("", "", Some(("a", "d"))), Some("c")),
            (footprint("h", "gr", Some(("d", "z"))), None),
            (deleting("a", "d"), Some("c")),
            (deleting("g", "i"), Some("g")),
            (deleting("q", "s"), Some("r")),
            (deleting("h", "r"), None),
        ];
        for (other, expected) in cases {
            let expected = expected.map(Bytes::from);
            assert_eq!([one.conflict(&other), other.conflict(&one)], [expected.as_ref(); 2], "{other:?}");
        }
    }
}
