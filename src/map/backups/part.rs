//! Some rows of a keyspace: a range of keys, or of their hashes.

use bytes::Bytes;
use meridian_base::key::{Layout, Span, position, prefix_end};

/// Most parts that are kept apart in one keyspace.
const PARTS_MAX: usize = 32;
/// Most bytes of a bound that is kept.
const BOUND_BYTES_MAX: usize = 256;

/// A range of keys or of hashes. The default has all rows.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Part {
    /// The first position.
    #[prost(bytes = "bytes", tag = "1")]
    pub start: Bytes,
    /// The position behind the last one. Empty: there is no end.
    #[prost(bytes = "bytes", tag = "2")]
    pub end: Bytes,
    /// Whether the positions are hashes.
    #[prost(bool, tag = "3")]
    pub is_of_hashes: bool,
}

impl Part {
    /// The rows at these positions. The span must not be empty.
    #[must_use]
    pub fn new(layout: Layout, span: Span) -> Self {
        let is_of_hashes = layout == Layout::Hashed;
        let is_first_hash = is_of_hashes && span.start.iter().all(|byte| *byte == 0);
        let start = if is_first_hash { Bytes::new() } else { span.start };
        let part = Self { start, end: span.end.unwrap_or_default(), is_of_hashes };
        if part.is_all() { Self::default() } else { part }
    }

    /// Whether it has all rows.
    #[must_use]
    pub fn is_all(&self) -> bool {
        self.start.is_empty() && self.end.is_empty()
    }

    /// Its positions.
    #[must_use]
    pub fn span(&self) -> Span {
        Span::new(self.start.clone(), Some(self.end.clone()).filter(|end| !end.is_empty()))
    }

    /// Whether it has the row with this key.
    #[must_use]
    pub fn contains(&self, key: &Bytes) -> bool {
        self.span().contains(&position(self.layout(), key))
    }

    const fn layout(&self) -> Layout {
        if self.is_of_hashes { Layout::Hashed } else { Layout::Ordered }
    }

    /// The layout in which both can be compared. `None`: one has keys, and the other hashes.
    fn common_layout(&self, other: &Self) -> Option<Layout> {
        if self.is_all() {
            return Some(other.layout());
        }
        (other.is_all() || self.is_of_hashes == other.is_of_hashes).then(|| self.layout())
    }

    /// Its rows that may be in `other`, too.
    #[must_use]
    pub fn within(&self, other: &Self) -> Option<Self> {
        let Some(layout) = self.common_layout(other) else { return Some(self.clone()) };
        let both = self.span().intersect(&other.span());
        (!both.is_empty()).then(|| Self::new(layout, both))
    }

    /// Its rows that may be outside `other`.
    pub(super) fn without(&self, other: &Self) -> Vec<Self> {
        let Some(layout) = self.common_layout(other) else { return vec![self.clone()] };
        let Span { start, end } = other.span();
        let outside = [Span::new(Bytes::new(), Some(start))].into_iter().chain(end.map(|end| Span::new(end, None)));
        let left = outside.map(|span| span.intersect(&self.span())).filter(|span| !span.is_empty());
        left.map(|span| Self::new(layout, span)).collect()
    }

    /// Sorts parts, and joins those that touch.
    #[must_use]
    pub fn joined(mut parts: Vec<Self>) -> Vec<Self> {
        parts.sort_by_key(|part| (part.is_of_hashes, part.start.clone()));
        let mut joined: Vec<Self> = Vec::new();
        for part in parts {
            let touches = |last: &&mut Self| {
                last.is_of_hashes == part.is_of_hashes && (last.end.is_empty() || part.start <= last.end)
            };
            match joined.last_mut().filter(touches) {
                Some(last) if !last.end.is_empty() && (part.end.is_empty() || last.end < part.end) => {
                    last.end = part.end
                }
                Some(_) => {}
                None => joined.push(part),
            }
        }
        if joined.iter().any(Self::is_all) { vec![Self::default()] } else { joined }
    }

    /// As [`Self::joined`], and small enough for the map. The result may have more rows, but never fewer.
    #[must_use]
    pub fn bounded(parts: Vec<Self>) -> Vec<Self> {
        let mut parts = Self::joined(parts.into_iter().map(Self::with_short_bounds).collect());
        if let Some([first, .., last]) = parts.get(PARTS_MAX - 1..) {
            let is_one_kind = first.is_of_hashes == last.is_of_hashes;
            let rest = if is_one_kind { Self { end: last.end.clone(), ..first.clone() } } else { Self::default() };
            parts.push(rest);
        }
        Self::joined(parts)
    }

    fn with_short_bounds(mut self) -> Self {
        self.start.truncate(BOUND_BYTES_MAX);
        if self.end.len() > BOUND_BYTES_MAX {
            self.end = prefix_end(&self.end[..BOUND_BYTES_MAX]).unwrap_or_default();
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn part() -> impl Strategy<Value = Part> {
        (0..250_u8, 1..4_u8, prop::bool::weighted(0.05), 1..300_usize).prop_map(
            |(start, width, is_of_hashes, bytes)| Part {
                start: vec![start; bytes].into(),
                end: vec![start + width; bytes].into(),
                is_of_hashes,
            },
        )
    }

    proptest! {
        #[test]
        fn no_missing_row_is_forgotten(parts in prop::collection::vec(part(), 1..90), other in part()) {
            let bounded = Part::bounded(parts.clone());
            prop_assert!(bounded.len() <= PARTS_MAX);
            for key in (0..=255).map(|byte| Bytes::from(vec![byte; 280])) {
                let has = |parts: &[Part]| parts.iter().any(|part| part.contains(&key));
                prop_assert!(has(&bounded) || !has(&parts));
                prop_assert_eq!(has(&Part::default().without(&other)), !other.contains(&key));
            }
        }
    }
}
