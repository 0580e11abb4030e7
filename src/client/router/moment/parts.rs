//! The answers of partitions from which one answer is made, and which of them need a verify. Pure.

use super::Keys;
use crate::{progress::range::Coverage, router::time_of};
use bytes::Bytes;
use meridian_base::key::{NodeId, Span, Version};
use meridian_proto::v1;
use std::collections::BTreeSet;

/// One answer of one partition.
#[derive(Clone, Debug)]
pub(in crate::router) struct PartRead {
    pub(super) keys: PartKeys,
    partition: u64,
    /// The node that has answered.
    pub(super) node: Option<NodeId>,
    /// The time of the partition: each later change of the keys has a higher version. `None` if the answer does not say.
    pub(super) time: Option<Version>,
    /// Whether it was asked for after all earlier parts were answered, and no other part was under way with it.
    is_alone: bool,
}

/// What a part has found.
#[derive(Clone, Debug)]
pub(in crate::router) enum PartKeys {
    /// A range, with its number of rows if that is known.
    Range(Coverage, Option<u64>),
    /// Keys, each with the version of its row if there was one.
    Rows(Vec<(Bytes, Option<Version>)>),
}

impl PartRead {
    pub(in crate::router) fn new(keys: PartKeys, read: Option<&v1::ReadInfo>, is_alone: bool) -> Self {
        let partition = read.map_or(0, |read| read.partition);
        let node = read.map(|read| NodeId(read.node));
        Self { keys, partition, node, time: read.and_then(|read| time_of(read).ok()), is_alone }
    }

    /// Whether its keys are among these, which belong to the same read. A get always reads the same keys.
    pub(super) fn lies_in(&self, keys: &Keys) -> bool {
        match keys {
            Keys::Range(range) => self.span().is_some_and(|span| range.contains_span(span)),
            Keys::Rows(_) => true,
        }
    }

    fn span(&self) -> Option<&Span> {
        if let PartKeys::Range(covered, _) = &self.keys { Some(&covered.span) } else { None }
    }
}

/// The parts of a scan that have rows or keys of its current page or of later ones, in the order of their arrival.
#[derive(Debug, Default)]
pub(in crate::router) struct Parts(Vec<PartRead>);

impl Parts {
    pub(in crate::router) fn add(&mut self, part: PartRead) {
        self.0.push(part);
    }

    pub(in crate::router) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the parts of a page, and keeps those that reach into the keys `beyond` it.
    pub(in crate::router) fn take_page(&mut self, beyond: Option<&Span>) -> Vec<PartRead> {
        let mut parts = std::mem::take(&mut self.0);
        let Some(beyond) = beyond else { return parts };

        self.0.extend(parts.iter().filter(|part| part.span().is_some_and(|span| span.overlaps(beyond))).cloned());
        parts.retain(|part| part.span().is_none_or(|span| !beyond.contains_span(span)));
        parts
    }
}

/// The parts that need a verify. If the last one was read alone, its moment is that of all: the others held before it, and their
/// verify shows that they have held since.
pub(super) fn to_verify(parts: &[PartRead]) -> &[PartRead] {
    match parts.split_last() {
        Some((last, earlier)) if last.is_alone => earlier,
        _ => parts,
    }
}

/// The smallest span that has the ranges of all parts.
pub(super) fn hull_of(parts: &[PartRead]) -> Option<Span> {
    let spans = parts.iter().filter_map(PartRead::span).filter(|span| !span.is_empty()).cloned();
    spans.reduce(|one, other| {
        let end = one.end.zip(other.end).map(|(one, other)| one.max(other));
        Span::new(one.start.min(other.start), end)
    })
}

/// The number of partitions that have answered.
pub(super) fn partitions_of(parts: &[PartRead]) -> usize {
    parts.iter().map(|part| part.partition).collect::<BTreeSet<_>>().len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::Tokens;

    fn part(start: &'static str, end: &'static str, is_alone: bool) -> PartRead {
        let covered = Coverage { span: Span::new(start.into(), Some(end.into())), tokens: Tokens::ALL };
        PartRead::new(PartKeys::Range(covered, None), None, is_alone)
    }

    fn starts(parts: &[PartRead]) -> Vec<Bytes> {
        parts.iter().map(|part| part.span().unwrap().start.clone()).collect()
    }

    #[test]
    fn a_part_belongs_to_each_page_that_has_some_of_its_keys() {
        let mut parts = Parts(vec![part("a", "c", true), part("c", "f", false), part("f", "k", false)]);
        assert_eq!(starts(&parts.take_page(Some(&Span::new("d".into(), None)))), ["a", "c"]);
        assert_eq!(starts(&parts.take_page(None)), ["c", "f"]);
        assert!(parts.is_empty());
    }

    #[test]
    fn a_part_that_reaches_beyond_the_hull_of_earlier_ones_is_not_paused() {
        let hull = hull_of(&[part("c", "f", false), part("a", "d", false), part("x", "x", false)]).unwrap();
        assert_eq!(hull, Span::new("a".into(), Some("f".into())));

        let paused = Keys::Range(hull);
        assert!(part("b", "f", false).lies_in(&paused) && !part("b", "g", false).lies_in(&paused));
    }

    #[test]
    fn only_a_last_part_that_was_read_alone_needs_no_verify() {
        assert_eq!(starts(to_verify(&[part("a", "c", false), part("c", "f", true)])), ["a"]);
        assert_eq!(starts(to_verify(&[part("a", "c", true), part("c", "f", false)])), ["a", "c"]);
    }
}
