//! The rows and ranges that a part of a transaction would lock. Leaders compare them before anything is logged.

use super::{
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
    reads: BTreeSet<Bytes>,
    ranges: Vec<Span>,
}

impl Footprint {
    /// The footprint of a step.
    #[must_use]
    pub fn of(step: &Step) -> Self {
        let Phase::Prepare(prepare) = &step.phase else { return Self::default() };
        let ranges = prepare.checks.ranges.iter().map(|range| &range.span).filter(|span| !span.is_empty());
        Self {
            writes: prepare.items.iter().map(|item| item.key.clone()).collect(),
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
    }

    /// Whether it writes one of these keys.
    #[must_use]
    pub fn writes_any(&self, keys: &KeySet) -> bool {
        self.writes.iter().any(|key| keys.contains(key))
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
        Footprint { writes: keys(writes), reads: keys(reads), ranges }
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
        ];
        for (other, expected) in cases {
            let expected = expected.map(Bytes::from);
            assert_eq!([one.conflict(&other), other.conflict(&one)], [expected.as_ref(); 2], "{other:?}");
        }
    }
}
