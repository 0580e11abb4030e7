//! The large range deletions in a history. Each keeps the blocks that were cut out of the table, so it copies no row.
//!
//! A [`ClearedRange`] stands for one change of each of its rows. If it does not fit into the history, only its keys and its version
//! stay, as a *gap*. Readers of other keys then lose nothing.
//!
//! Invariant: the ranges ascend by version, and those of one version by their keys, which do not overlap.

use super::{
    changes::ENTRY_BYTES,
    leaf::Probe,
    row::StoredRow,
    tree::{ALL, Tree},
};
use bytes::Bytes;
use meridian_base::{
    invariant,
    key::{Layout, Span, Version, successor, token},
};
use std::sync::Arc;

/// Most ranges, and most gaps. A read of an old row looks at each of them.
const RANGES_MAX: usize = if cfg!(test) { 3 } else { 32 };

/// The rows that one deletion has removed.
#[derive(Clone, Debug)]
pub(super) struct ClearedRange {
    pub(super) version: Version,
    /// From the first row to the last one.
    pub(super) keys: Span,
    /// After a hashed split, only the rows at these positions belong to this partition.
    positions: Span,
    /// A running snapshot, and the other half of a split, may share it.
    rows: Arc<Tree>,
}

impl ClearedRange {
    /// `None` if there is no row.
    pub(super) fn new(version: Version, rows: Arc<Tree>) -> Option<Self> {
        let first = Bytes::copy_from_slice(rows.range(ALL, false).next()?.key());
        let end = successor(rows.range(ALL, false).next_back()?.key());
        Some(Self { version, keys: Span::new(first, Some(end)), positions: Span::all(), rows })
    }

    /// What it counts against the history's limit. A replica that starts from a snapshot has its rows as single changes.
    pub(super) fn bytes(&self) -> u64 {
        let sums = self.rows.sums();
        (sums.rows * ENTRY_BYTES + sums.bytes).max(self.rows.held_bytes() as u64)
    }

    fn is_here(&self, key: &[u8]) -> bool {
        self.positions == Span::all() || self.positions.contains(&token(key).to_be_bytes())
    }

    /// Its rows in a span, in order.
    pub(super) fn rows<'a>(&'a self, span: &Span, reverse: bool) -> impl Iterator<Item = StoredRow<'a>> + use<'a> {
        let span = span.intersect(&self.keys);
        let mut rows = (!span.is_empty()).then(|| self.rows.range((&span.start, span.end.as_deref()), false));
        let next = move || if reverse { rows.as_mut()?.next_back() } else { rows.as_mut()?.next() };
        std::iter::from_fn(next).filter(|row| self.is_here(row.key()))
    }

    fn get(&self, key: &[u8]) -> Option<StoredRow<'_>> {
        (self.keys.contains(key) && self.is_here(key)).then(|| self.rows.get(Probe::new(key)))?
    }

    /// The part of it at these positions.
    fn within(&self, positions: &Span, layout: Layout) -> Option<Self> {
        let mut part = self.clone();
        let narrowed = if layout == Layout::Ordered { &mut part.keys } else { &mut part.positions };
        *narrowed = narrowed.intersect(positions);
        (!narrowed.is_empty()).then_some(part)
    }
}

/// Changes of these keys up to this version are forgotten.
#[derive(Clone, Debug)]
pub(super) struct HistoryGap {
    pub(super) version: Version,
    pub(super) keys: Span,
}

#[derive(Debug, Default)]
pub(super) struct ClearedRanges {
    ranges: Vec<ClearedRange>,
    pub(super) gaps: Vec<HistoryGap>,
    /// Blocks that the history no longer needs. They wait until the table passes them on as garbage.
    pub(super) needless: Vec<Arc<Tree>>,
}

impl ClearedRanges {
    /// The oldest first.
    pub(super) fn all(&self) -> &[ClearedRange] {
        &self.ranges
    }

    pub(super) fn after(&self, version: Version) -> &[ClearedRange] {
        &self.ranges[self.ranges.partition_point(|range| range.version <= version)..]
    }

    pub(super) fn bytes(&self) -> u64 {
        self.ranges.iter().map(ClearedRange::bytes).sum()
    }

    /// The number of their rows. After a split, it includes those of the other half.
    pub(super) fn rows(&self) -> u64 {
        self.ranges.iter().map(|range| range.rows.sums().rows).sum()
    }

    /// Adds a range. If there are too many, it takes the smallest one out.
    pub(super) fn push(&mut self, range: ClearedRange) -> Option<ClearedRange> {
        let is_beside = |other: &ClearedRange| other.version != range.version || !other.keys.overlaps(&range.keys);
        invariant!(self.ranges.iter().all(is_beside), "a key has one change at each version");
        // A transaction over several partitions can commit below the last version.
        let is_before = |other: &ClearedRange| (other.version, &other.keys.start) < (range.version, &range.keys.start);
        self.ranges.insert(self.ranges.partition_point(is_before), range);

        let smallest = self.ranges.iter().map(ClearedRange::bytes).min()?;
        let is_full = self.ranges.len() > RANGES_MAX;
        self.take_first(|range| is_full && range.bytes() == smallest)
    }

    /// Takes the oldest of the ranges that match out.
    pub(super) fn take_first(&mut self, matches: impl Fn(&ClearedRange) -> bool) -> Option<ClearedRange> {
        let range = self.ranges.remove(self.ranges.iter().position(matches)?);
        self.needless.push(Arc::clone(&range.rows));
        Some(range)
    }

    /// Adds a gap. If there are too many, it takes the oldest one out.
    pub(super) fn add_gap(&mut self, gap: HistoryGap) -> Option<HistoryGap> {
        self.gaps.insert(self.gaps.partition_point(|other| other.version <= gap.version), gap);
        (self.gaps.len() > RANGES_MAX).then(|| self.gaps.remove(0))
    }

    /// The row that the first deletion after one version and before another has removed.
    pub(super) fn row_between(&self, key: &[u8], after: Version, before: Version) -> Option<StoredRow<'_>> {
        self.after(after).iter().take_while(|range| range.version < before).find_map(|range| range.get(key))
    }

    /// Removes what lies at positions from `at` on, and returns it.
    pub(super) fn split_off(&mut self, at: &[u8], layout: Layout) -> Self {
        let at = Bytes::copy_from_slice(at);
        let [left, right] = [Span::new(Bytes::new(), Some(at.clone())), Span::new(at, None)].map(|positions| {
            let narrowed = |gap: &HistoryGap| {
                let keys = if layout == Layout::Ordered { gap.keys.intersect(&positions) } else { gap.keys.clone() };
                (!keys.is_empty()).then_some(HistoryGap { version: gap.version, keys })
            };
            let ranges = self.ranges.iter().filter_map(|range| range.within(&positions, layout)).collect();
            Self { ranges, gaps: self.gaps.iter().filter_map(narrowed).collect(), needless: Vec::new() }
        });

        self.ranges = left.ranges;
        self.gaps = left.gaps;
        right
    }
}
