//! The rows of a partition in key order: a tree whose leaves hold rows, with a [`Directory`] that finds the leaf of a
//! key.
//!
//! Each row is an allocation of its own ([`PackedRow`]), so reading its key means waiting for memory. A search avoids
//! that:
//!
//! 1. The directory finds the leaf. It has one key for about a hundred rows, so it stays in the processor's caches.
//! 2. The leaf keeps one *tag* for each row beside the rows: the lowest byte of the CRC-32 of its key. Hash tables like
//!    F14 do the same. Only rows whose tag matches are read.
//!
//! So a lookup reads about one row. In a B-tree that compares keys, like the standard library's, it reads about a
//! dozen.
//!
//! Memory: a tag (1 byte) and a pointer with a length (16 bytes) for each row, and room for rows that are yet to come:
//! 17 to 19 bytes per row, besides the row itself.
//!
//! Invariants:
//! * a leaf's rows are in strictly ascending order, at or above its lower bound in the directory and below that of the
//!   next leaf;
//! * `tags[i]` belongs to `rows[i]`;
//! * while there are rows, the lower bound of the first leaf is the empty key, and no other leaf is without rows.

use super::directory::{Directory, Slot};
use super::ends::earlier;
use super::row::{Expiry, PREFETCH_LINES, PackedRow, prefetch, prefetch_line};
use crate::codec::crc;
use meridian_base::{invariant, key::Version};
use std::ops::Bound::{self, Excluded, Included, Unbounded};

/// Most rows of a leaf.
const LEAF_ROWS: usize = if cfg!(test) { 8 } else { 128 };
/// When a leaf is full, it gets room for this many more rows. A small number wastes little memory.
const GROWTH_ROWS: usize = LEAF_ROWS / 8;
/// A leaf that has lost most of its rows is merged into the one before it, if both together have no more rows than
/// this.
const MERGED_ROWS_MAX: usize = LEAF_ROWS / 2;
/// After this many rows, each inserted right behind the one before it, the next ones are expected to follow them.
const RUN_ROWS: usize = LEAF_ROWS / 4;

/// Most rows that are prefetched together.
pub const PREFETCH_ROWS_MAX: usize = 16;

/// A key to look for, with its checksum.
#[derive(Clone, Copy, Debug)]
pub(super) struct Probe<'a> {
    pub(super) key: &'a [u8],
    /// CRC-32 of the key.
    pub(super) crc: u32,
}

impl<'a> Probe<'a> {
    pub(super) fn new(key: &'a [u8]) -> Self {
        Self { key, crc: crc(key) }
    }

    fn tag(self) -> u8 {
        self.crc.to_le_bytes()[0]
    }
}

/// Rows in key order.
#[derive(Clone, Debug, Default)]
pub(super) struct Tree {
    leaves: Directory<Leaf>,
    len: usize,
    run: Run,
}

/// The latest rows that were each inserted right behind the one before. This only decides where a full leaf is split.
#[derive(Clone, Copy, Debug, Default)]
struct Run {
    rows: usize,
    /// The leaf, and the index in it, at which the next row of the run would be inserted.
    next: Option<(Slot, usize)>,
}

impl Run {
    fn add(&mut self, slot: Slot, at: usize) {
        self.rows = if self.next == Some((slot, at)) { self.rows + 1 } else { 1 };
        self.next = Some((slot, at + 1));
    }
}

#[derive(Clone, Debug, Default)]
struct Leaf {
    tags: Vec<u8>,
    rows: Vec<PackedRow>,
    /// When a row was last removed from the part of the keys that this leaf covers; 0 if that is not known.
    last_removal: Version,
    /// No row with a time to live ends before this; 0 if there is none.
    next_end_ms: u64,
}

impl Leaf {
    fn find(&self, probe: Probe<'_>) -> Option<usize> {
        memchr::memchr_iter(probe.tag(), &self.tags).find(|at| self.rows[*at].key() == probe.key)
    }

    fn insert(&mut self, at: usize, tag: u8, row: PackedRow) {
        if self.rows.len() == self.rows.capacity() {
            self.rows.reserve_exact(GROWTH_ROWS);
            self.tags.reserve_exact(GROWTH_ROWS);
        }
        self.tags.insert(at, tag);
        self.rows.insert(at, row);
    }

    fn split_off(&mut self, at: usize) -> Self {
        let (tags, rows) = (self.tags.split_off(at), self.rows.split_off(at));
        Self { tags, rows, ..*self }
    }

    /// The rows within the bounds. `lower` is the leaf's lower bound: comparing with it first often saves a search.
    fn range(&self, lower: &[u8], start: Bound<&[u8]>, end: Bound<&[u8]>) -> &[PackedRow] {
        let whole_start = match start {
            Unbounded => true,
            Included(start) => start <= lower,
            Excluded(start) => start < lower,
        };
        let from = if whole_start {
            0
        } else {
            self.rows.partition_point(|row| match start {
                Included(start) => row.key() < start,
                Excluded(start) => row.key() <= start,
                Unbounded => false,
            })
        };
        let inside = |row: &PackedRow| match end {
            Included(end) => row.key() <= end,
            Excluded(end) => row.key() < end,
            Unbounded => true,
        };
        let rows = &self.rows[from..];
        if rows.last().is_none_or(inside) { rows } else { &rows[..rows.partition_point(inside)] }
    }
}

/// When the time to live of a row ends; 0 if it has none.
fn end_ms(expiry: Expiry) -> u64 {
    if expiry.lease == 0 { expiry.at_ms } else { 0 }
}

/// Builds a tree of full leaves from rows that are added in strictly ascending order of keys.
#[derive(Default)]
struct Builder {
    tree: Tree,
    leaf: Leaf,
}

impl Builder {
    fn add(&mut self, tag: u8, row: PackedRow) {
        self.leaf.next_end_ms = earlier(self.leaf.next_end_ms, end_ms(row.row().expiry));
        self.leaf.tags.push(tag);
        self.leaf.rows.push(row);
        if self.leaf.rows.len() == LEAF_ROWS {
            self.tree.push(std::mem::take(&mut self.leaf));
        }
    }

    fn finish(mut self) -> Tree {
        self.leaf.tags.shrink_to_fit();
        self.leaf.rows.shrink_to_fit();
        self.tree.push(self.leaf);
        self.tree
    }
}

impl Tree {
    /// Builds a tree of rows that are in strictly ascending order of keys.
    pub(super) fn from_ascending(rows: Vec<PackedRow>) -> Self {
        let mut builder = Builder::default();
        for row in rows {
            builder.add(Probe::new(row.key()).tag(), row);
        }
        builder.finish()
    }

    /// Asserts that the rows are in order, and that a search finds each of them.
    pub(super) fn audit(&self) {
        let keys = || self.range((Unbounded, Unbounded)).map(PackedRow::key);
        invariant!(keys().count() == self.len(), "the rows are counted");
        invariant!(keys().is_sorted_by(|one, next| one < next), "keys are in strictly ascending order");
        invariant!(keys().all(|key| self.get(Probe::new(key)).is_some()), "directory and tags lead to each row");
    }

    /// Appends a leaf whose rows come after all others. Ignores an empty leaf.
    fn push(&mut self, leaf: Leaf) {
        let Some(first) = leaf.rows.first() else { return };
        let last = self.leaves.last();
        let first: Box<[u8]> = if last.is_none() { Box::default() } else { first.key().into() };
        self.len += leaf.rows.len();
        self.leaves.insert_after(last, first, leaf);
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn get(&self, probe: Probe<'_>) -> Option<&PackedRow> {
        let leaf = self.leaves.leaf(self.leaves.floor(probe.key)?);
        Some(&leaf.rows[leaf.find(probe)?])
    }

    /// Starts to load the rows of the first [`PREFETCH_ROWS_MAX`] of these keys. The loads run in parallel; without
    /// this each lookup would wait for the one before it.
    pub(super) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let mut keys = keys.take(PREFETCH_ROWS_MAX);
        // With a single key there is nothing to load in parallel.
        let (Some(first), Some(second)) = (keys.next(), keys.next()) else { return };
        // To find a row, three loads follow each other: leaf, tags, row. Each of the loops below starts one of these
        // loads for all keys.
        let mut leaves: Vec<(Probe<'_>, &Leaf)> = Vec::with_capacity(PREFETCH_ROWS_MAX);
        for key in [first, second].into_iter().chain(keys) {
            if let Some(slot) = self.leaves.floor(key) {
                let leaf = self.leaves.leaf(slot);
                prefetch_line(leaf);
                leaves.push((Probe::new(key), leaf));
            }
        }
        leaves.iter().for_each(|(_, leaf)| prefetch(&leaf.tags, PREFETCH_LINES));
        let mut rows: Vec<&PackedRow> = Vec::with_capacity(PREFETCH_ROWS_MAX);
        for (probe, leaf) in leaves {
            if let Some(at) = memchr::memchr(probe.tag(), &leaf.tags) {
                prefetch_line(&leaf.rows[at]);
                rows.push(&leaf.rows[at]);
            }
        }
        rows.iter().for_each(|row| row.prefetch(PREFETCH_LINES));
    }

    pub(super) fn get_mut(&mut self, probe: Probe<'_>) -> Option<&mut PackedRow> {
        let slot = self.leaves.floor(probe.key)?;
        let leaf = self.leaves.leaf_mut(slot);
        let at = leaf.find(probe)?;
        Some(&mut leaf.rows[at])
    }

    /// Adds a row. `probe` is its key, which no other row has.
    pub(super) fn insert(&mut self, probe: Probe<'_>, row: PackedRow) {
        self.len += 1;
        let Some(slot) = self.leaves.floor(probe.key) else {
            let leaf = Leaf { tags: vec![probe.tag()], rows: vec![row], ..Leaf::default() };
            self.leaves.insert_after(None, Box::default(), leaf);
            return;
        };
        let leaf = self.leaves.leaf_mut(slot);
        let at = leaf.rows.partition_point(|other| other.key() < probe.key);
        self.run.add(slot, at);
        if leaf.rows.len() < LEAF_ROWS {
            leaf.insert(at, probe.tag(), row);
            return;
        }
        let keep = self.rows_to_keep(slot, at);
        let leaf = self.leaves.leaf_mut(slot);
        let mut right = leaf.split_off(keep);
        if at <= keep && keep < LEAF_ROWS {
            leaf.insert(at, probe.tag(), row);
        } else {
            right.insert(at - keep, probe.tag(), row);
        }
        leaf.rows.shrink_to(keep + GROWTH_ROWS);
        let first = right.rows[0].key().into();
        self.leaves.insert_after(Some(slot), first, right);
    }

    /// How many rows a full leaf keeps when a row is to be inserted at index `at`. The others move to a new leaf.
    ///
    /// Rows in random order need room everywhere, so the leaf is split in the middle. A load in ascending or descending
    /// order adds no more rows to the leaves behind it. If these were split in the middle, they would stay half empty.
    fn rows_to_keep(&self, slot: Slot, at: usize) -> usize {
        if at == 0 || at == LEAF_ROWS || self.run.rows >= RUN_ROWS {
            at
        } else if self.leaves.last() == Some(slot) {
            // Several clients may be adding rows in ascending order. Some of these rows arrive late and need room.
            LEAF_ROWS - GROWTH_ROWS
        } else {
            LEAF_ROWS / 2
        }
    }

    /// Removes a row, at this version.
    pub(super) fn remove(&mut self, probe: Probe<'_>, version: Version) -> Option<PackedRow> {
        let slot = self.leaves.floor(probe.key)?;
        let leaf = self.leaves.leaf_mut(slot);
        let at = leaf.find(probe)?;
        leaf.tags.remove(at);
        let row = leaf.rows.remove(at);
        leaf.last_removal = leaf.last_removal.max(version);
        self.len -= 1;
        if leaf.rows.len() <= MERGED_ROWS_MAX / 2 {
            self.merge_into_previous(slot);
        }
        Some(row)
    }

    /// Moves the rows of a leaf to the one before it, if there is one and both together are small.
    fn merge_into_previous(&mut self, slot: Slot) {
        let count = self.leaves.leaf(slot).rows.len();
        let fits = |before: &Slot| count == 0 || self.leaves.leaf(*before).rows.len() + count <= MERGED_ROWS_MAX;
        let Some(before) = self.leaves.before(slot).filter(fits) else { return };
        let leaf = self.leaves.remove(slot);
        let before = self.leaves.leaf_mut(before);
        before.tags.extend(leaf.tags);
        before.rows.extend(leaf.rows);
        before.last_removal = before.last_removal.max(leaf.last_removal);
        before.next_end_ms = earlier(before.next_end_ms, leaf.next_end_ms);
    }

    /// The latest removal of a row within these bounds, or near them: leaves are looked at as a whole.
    pub(super) fn last_removal(&self, (start, end): (Bound<&[u8]>, Bound<&[u8]>)) -> Version {
        self.leaves_within(start, end).map(|(_, leaf)| leaf.last_removal).max().unwrap_or(0)
    }

    /// Notes when the row of `probe` ends.
    pub(super) fn note_end(&mut self, probe: Probe<'_>, expiry: Expiry) {
        if let Some(slot) = self.leaves.floor(probe.key) {
            let leaf = self.leaves.leaf_mut(slot);
            leaf.next_end_ms = earlier(leaf.next_end_ms, end_ms(expiry));
        }
    }

    /// The first rows, in key order, whose time to live has ended at `now_ms`, and when the next one ends. Reads only
    /// leaves in which a row may be due. Rows that are locked stay due. The caller must remove the others.
    pub(super) fn ended(
        &mut self,
        now_ms: u64,
        rows_max: usize,
        is_locked: impl Fn(&[u8]) -> bool,
    ) -> (Vec<Box<[u8]>>, u64) {
        let (mut keys, mut next) = (Vec::new(), 0);
        for leaf in self.leaves.leaves_mut() {
            if (1..=now_ms).contains(&leaf.next_end_ms) && keys.len() < rows_max {
                let mut next_in_leaf = 0;
                for row in &leaf.rows {
                    match end_ms(row.row().expiry) {
                        at_ms @ 1.. if at_ms <= now_ms && keys.len() < rows_max && !is_locked(row.key()) => {
                            keys.push(row.key().into())
                        }
                        at_ms => next_in_leaf = earlier(next_in_leaf, at_ms),
                    }
                }
                leaf.next_end_ms = next_in_leaf;
            }
            next = earlier(next, leaf.next_end_ms);
        }
        (keys, next)
    }

    /// The rows within two bounds. The start must not lie above the end.
    pub(super) fn range<'a>(
        &'a self,
        (start, end): (Bound<&'a [u8]>, Bound<&'a [u8]>),
    ) -> impl DoubleEndedIterator<Item = &'a PackedRow> + Clone {
        self.leaves_within(start, end).flat_map(move |(lower, leaf)| leaf.range(lower, start, end))
    }

    /// Number of rows within two bounds. The start must not lie above the end.
    pub(super) fn count(&self, (start, end): (Bound<&[u8]>, Bound<&[u8]>)) -> usize {
        let mut leaves = self.leaves_within(start, end);
        let ends = [leaves.next(), leaves.next_back()].into_iter().flatten();
        let at_ends: usize = ends.map(|(lower, leaf)| leaf.range(lower, start, end).len()).sum();
        at_ends + leaves.map(|(_, leaf)| leaf.rows.len()).sum::<usize>()
    }

    /// The leaves that cover the keys within two bounds, each with its lower bound.
    fn leaves_within<'a>(
        &'a self,
        start: Bound<&'a [u8]>,
        end: Bound<&'a [u8]>,
    ) -> impl DoubleEndedIterator<Item = (&'a [u8], &'a Leaf)> + Clone {
        let leaf_of = |bound: Bound<&[u8]>| match bound {
            Included(key) | Excluded(key) => self.leaves.floor(key),
            Unbounded => None,
        };
        let ends = leaf_of(start).or_else(|| self.leaves.first()).zip(leaf_of(end).or_else(|| self.leaves.last()));
        ends.into_iter().flat_map(|(from, to)| self.leaves.range(from, to))
    }

    /// Removes the rows from key `at` on and returns them. All leaves but the first move as they are.
    pub(super) fn split_off(&mut self, at: &[u8]) -> Self {
        let mut right = Self::default();
        let Some(slot) = self.leaves.floor(at) else { return right };
        let after = self.leaves.split_off_after(slot);
        let leaf = self.leaves.leaf_mut(slot);
        right.push(leaf.split_off(leaf.rows.partition_point(|row| row.key() < at)));
        if leaf.rows.is_empty() {
            self.leaves.remove(slot);
        }
        after.for_each(|leaf| right.push(leaf));
        self.len -= right.len;
        right
    }

    /// Removes the rows whose keys `moves` accepts, and returns them. Looks at each key once, one leaf after the other:
    /// with millions of rows, most keys have to be loaded from memory.
    pub(super) fn extract(&mut self, moves: impl Fn(&[u8]) -> bool) -> Self {
        let (mut stay, mut moved) = (Builder::default(), Builder::default());
        for leaf in std::mem::take(self).leaves.into_leaves() {
            leaf.rows.iter().for_each(|row| row.prefetch(1));
            for (tag, row) in leaf.tags.into_iter().zip(leaf.rows) {
                if moves(row.key()) { &mut moved } else { &mut stay }.add(tag, row);
            }
        }
        *self = stay.finish();
        moved.finish()
    }

    /// The first row of each leaf, with the number of rows in the leaf.
    pub(super) fn sample(&self) -> impl Iterator<Item = (&PackedRow, usize)> {
        let ends = self.leaves.first().zip(self.leaves.last());
        let leaves = ends.into_iter().flat_map(|(from, to)| self.leaves.range(from, to));
        leaves.filter_map(|(_, leaf)| Some((leaf.rows.first()?, leaf.rows.len())))
    }

    pub(super) fn into_rows(self) -> impl Iterator<Item = PackedRow> {
        self.leaves.into_leaves().flat_map(|leaf| leaf.rows)
    }
}

#[cfg(test)]
#[path = "tests/tree.rs"]
mod tests;
