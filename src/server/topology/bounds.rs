//! The bounds of partitions as a user sees them. A bound is often the key of a row, and the user may not read all rows.
//!
//! A bound outside of the user's grants moves up to the next grant. Before the first grant it becomes the start of the keyspace,
//! and after the last one its end. So the partitions that stay still cover the keyspace, and each granted key is in its own.

use crate::access::Sender;
use bytes::Bytes;
use meridian_base::key::{Layout, Span};
use meridian_placement::{Keyspace, Map, Partition};

/// The keys that a user may know in one keyspace.
pub(crate) struct ShownBounds {
    /// In order, and without overlap.
    granted: Vec<Span>,
}

impl ShownBounds {
    pub(crate) fn of(sender: &Sender, keyspace: &Keyspace) -> Self {
        // The bounds of a hashed keyspace are no keys.
        let is_hashed = keyspace.layout == Layout::Hashed;
        Self { granted: if is_hashed { vec![Span::all()] } else { sender.readable_keys(&keyspace.name) } }
    }

    /// `None`: the end of the keyspace.
    pub(crate) fn bound(&self, bound: &Bytes) -> Option<Bytes> {
        let next = self.granted.partition_point(|span| span.start <= *bound);
        match next.checked_sub(1).map(|last| &self.granted[last]) {
            None => Some(Bytes::new()),
            Some(span) if span.contains(bound) => Some(bound.clone()),
            Some(_) => self.granted.get(next).map(|span| span.start.clone()),
        }
    }

    /// The end of the last grant, if that has one.
    pub(crate) fn end(&self) -> Bytes {
        self.granted.last().and_then(|span| span.end.clone()).unwrap_or_default()
    }

    /// `None`: the user has nothing to do with these keys.
    pub(crate) fn span(&self, span: &Span) -> Option<Span> {
        let start = self.bound(&span.start)?;
        let end = span.end.as_ref().and_then(|end| self.bound(end));
        end.as_ref().is_none_or(|end| start < *end).then_some(Span { start, end })
    }
}

/// The span of a partition for this user.
pub(crate) fn shown_span(sender: &Sender, map: &Map, partition: &Partition) -> Option<Span> {
    match map.keyspaces().get(&partition.keyspace).filter(|keyspace| !sender.reads_all(&keyspace.name)) {
        Some(keyspace) => ShownBounds::of(sender, keyspace).span(&partition.span),
        None => Some(partition.span.clone()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_placement::access::joined;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn shown_partitions_cover_the_keyspace_and_tell_no_other_key(
            prefixes in prop::collection::vec("[a-e]{1,2}", 1..4),
            splits in prop::collection::btree_set("[a-f]{1,3}", 0..8),
            keys in prop::collection::vec("[a-e]{1,4}", 20),
        ) {
            let shown = ShownBounds { granted: joined(prefixes.iter().map(|prefix| Span::prefix(&prefix.clone().into()))) };
            let is_granted = |key: &[u8]| shown.granted.iter().any(|span| span.contains(key));
            let splits = Vec::from_iter(splits.into_iter().map(Bytes::from));
            let starts = [Bytes::new()].into_iter().chain(splits.clone());
            let ends = splits.into_iter().map(Some).chain([None]);

            let mut next = Some(Bytes::new());
            for real in starts.zip(ends).map(|(start, end)| Span { start, end }) {
                let span = shown.span(&real);
                for key in keys.iter().map(String::as_bytes).filter(|key| is_granted(key)) {
                    prop_assert_eq!(span.as_ref().is_some_and(|span| span.contains(key)), real.contains(key));
                }
                if let Some(span) = span {
                    prop_assert!(span.start.is_empty() || is_granted(&span.start));
                    prop_assert_eq!(std::mem::replace(&mut next, span.end), Some(span.start));
                }
            }
            prop_assert_eq!(next, None);
        }
    }
}
