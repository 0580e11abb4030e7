//! A leaf: the places of up to 128 neighbouring rows, in key order.
//!
//! Reading the key of a row means waiting for memory. So a leaf keeps one *tag* for each row: the lowest byte of the CRC-32
//! of its key. Hash tables like F14 do the same. A lookup reads only rows whose tag matches, which is about one row. In a
//! B-tree that compares keys, like the standard library's, it reads about a dozen.
//!
//! A tag and a place take 4 bytes. With the room for rows that are yet to come, that is 4 to 8 bytes per row.

use super::buffers::{Buffers, Place};
use super::ends::earlier;
use super::row::{CACHE_LINE_BYTES, PREFETCH_LINES, StoredRow, prefetch, prefetch_line};
use crate::codec::crc;
use meridian_base::key::Version;

/// Most rows of a leaf.
pub(super) const LEAF_ROWS: usize = if cfg!(test) { 8 } else { 128 };
/// How many rows ahead of its position a scan prefetches.
const ROWS_AHEAD: usize = 8;

/// [`Leaf::seek`] first finds the run of this many rows in which a key lies.
const SEEK_RUN_ROWS: usize = if cfg!(test) { 3 } else { 12 };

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

    pub(super) fn tag(self) -> u8 {
        self.crc.to_le_bytes()[0]
    }
}

/// `tags[i]` belongs to the row at `places[i]`.
#[derive(Clone, Debug)]
struct Index {
    tags: [u8; LEAF_ROWS],
    places: [Place; LEAF_ROWS],
}

/// Rows in strictly ascending order of keys. They lie in the [`Buffers`] of the leaf's block.
#[derive(Clone, Debug)]
pub(super) struct Leaf {
    index: Box<Index>,
    len: usize,
    /// When a row was last removed from the part of the keys that this leaf covers; 0 if that is not known.
    pub(super) last_removal: Version,
    /// No row with a TTL expires before this; 0 if there is none.
    pub(super) next_end_ms: u64,
}

impl Default for Leaf {
    fn default() -> Self {
        let index = Box::new(Index { tags: [0; LEAF_ROWS], places: [Place::default(); LEAF_ROWS] });
        Self { index, len: 0, last_removal: 0, next_end_ms: 0 }
    }
}

impl Leaf {
    /// Bytes of memory that a leaf holds.
    pub(super) const HELD_BYTES: usize = size_of::<Self>() + size_of::<Index>();

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn tags(&self) -> &[u8] {
        &self.index.tags[..self.len]
    }

    #[inline]
    pub(super) fn places(&self) -> &[Place] {
        &self.index.places[..self.len]
    }

    pub(super) fn places_mut(&mut self) -> &mut [Place] {
        &mut self.index.places[..self.len]
    }

    /// The index of the row with this key.
    pub(super) fn find(&self, probe: Probe<'_>, buffers: &Buffers) -> Option<usize> {
        memchr::memchr_iter(probe.tag(), self.tags()).find(|at| buffers.key(self.index.places[*at]) == probe.key)
    }

    /// As [`Self::find`], for a leaf and a row that are in no cache. It loads the places beside the tags, and the value beside the key.
    pub(super) fn find_uncached(&self, probe: Probe<'_>, buffers: &Buffers) -> Option<usize> {
        self.places().iter().step_by(CACHE_LINE_BYTES / size_of::<Place>()).for_each(prefetch_line);
        let mut candidates = memchr::memchr_iter(probe.tag(), self.tags());
        candidates.clone().for_each(|at| buffers.prefetch(self.index.places[at], PREFETCH_LINES / 2));
        candidates.find(|at| buffers.key(self.index.places[*at]) == probe.key)
    }

    /// The number of rows with smaller keys.
    pub(super) fn rank(&self, key: &[u8], buffers: &Buffers) -> usize {
        self.places().partition_point(|place| buffers.key(*place) < key)
    }

    /// As [`Self::rank`], for rows that are in no cache. It loads the last key of each run in parallel, and then the keys of one
    /// run. So it waits for memory twice, and a binary search seven times.
    pub(super) fn seek(&self, key: &[u8], buffers: &Buffers) -> usize {
        // Many ranges begin at a row that exists. Its tag finds it by one load instead of twenty.
        if let Some(at) = self.find_uncached(Probe::new(key), buffers) {
            return at;
        }
        let (runs, rest) = self.places().as_chunks::<SEEK_RUN_ROWS>();
        runs.iter().for_each(|[.., last]| buffers.prefetch(*last, 1));
        let passed = runs.partition_point(|[.., last]| buffers.key(*last) < key);
        let run = runs.get(passed).map_or(rest, |[others @ .., _]| others);
        run.iter().for_each(|place| buffers.prefetch(*place, 1));
        passed * SEEK_RUN_ROWS + run.partition_point(|place| buffers.key(*place) < key)
    }

    /// The keys of the rows with a TTL, each with its end. Reads no small row that has no expiry.
    pub(super) fn expiring<'a>(&'a self, buffers: &'a Buffers) -> impl Iterator<Item = (StoredRow<'a>, u64)> {
        let rows = self.places().iter().filter(|place| place.may_expire()).map(|place| buffers.get(*place));
        rows.map(|row| (row, row.row().expiry.ttl_end_ms())).filter(|(_, at_ms)| *at_ms > 0)
    }

    /// Starts to load the tags.
    pub(super) fn prefetch_tags(&self) {
        prefetch(&self.index.tags, PREFETCH_LINES);
    }

    /// The place of the first row with this tag. Starts to load it.
    pub(super) fn prefetch_place(&self, tag: u8) -> Option<&Place> {
        let place = &self.index.places[memchr::memchr(tag, self.tags())?];
        prefetch_line(place);
        Some(place)
    }

    /// Adds a row to a leaf that is not full.
    #[inline]
    pub(super) fn insert(&mut self, at: usize, tag: u8, place: Place) {
        let Index { tags, places } = &mut *self.index;
        if at < self.len {
            tags.copy_within(at..self.len, at + 1);
            places.copy_within(at..self.len, at + 1);
        }
        tags[at] = tag;
        places[at] = place;
        self.len += 1;
    }

    pub(super) fn remove(&mut self, at: usize) {
        self.index.tags.copy_within(at + 1..self.len, at);
        self.index.places.copy_within(at + 1..self.len, at);
        self.len -= 1;
    }

    /// Moves the rows from index `at` on to a new leaf.
    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let mut right = Self::default();
        right.extend(self, at);
        self.len = at;
        right
    }

    /// Adds the rows of another leaf from index `from` on. They must fit, and come after all rows of this one.
    pub(super) fn extend(&mut self, other: &Self, from: usize) {
        let added = self.len..self.len + other.len - from;
        self.len = added.end;
        self.index.tags[added.clone()].copy_from_slice(&other.tags()[from..]);
        self.index.places[added].copy_from_slice(&other.places()[from..]);
        self.last_removal = self.last_removal.max(other.last_removal);
        self.next_end_ms = earlier(self.next_end_ms, other.next_end_ms);
    }
}

/// Some rows of a leaf. Neighbouring rows may lie anywhere in the buffers, so this starts to load each row [`ROWS_AHEAD`] rows
/// before it returns it. Otherwise a scan would wait for each row in turn.
#[derive(Clone, Debug)]
pub(super) struct LeafRows<'a> {
    places: &'a [Place],
    buffers: &'a Buffers,
    /// Cache lines to load of each row.
    lines: usize,
    has_begun: bool,
    /// This many rows at the far end are not loaded ahead.
    unwanted: usize,
}

impl<'a> LeafRows<'a> {
    #[inline]
    pub(super) fn new(places: &'a [Place], buffers: &'a Buffers, lines: usize) -> Self {
        Self { places, buffers, lines, has_begun: false, unwanted: 0 }
    }

    /// The same for a caller that stops after this many rows.
    #[inline]
    pub(super) fn wanting(self, rows: usize) -> Self {
        Self { unwanted: self.places.len().saturating_sub(rows).saturating_sub(1), ..self }
    }

    #[inline(never)]
    fn begin(&mut self, first: &[Place]) {
        self.has_begun = true;
        first.iter().for_each(|place| self.buffers.prefetch(*place, self.lines));
    }
}

impl<'a> Iterator for LeafRows<'a> {
    type Item = StoredRow<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<StoredRow<'a>> {
        let (place, rest) = self.places.split_first()?;
        self.places = rest;
        let rest = &rest[..rest.len().saturating_sub(self.unwanted)];
        if !self.has_begun {
            self.begin(&rest[..rest.len().min(ROWS_AHEAD)]);
        } else if let Some(ahead) = rest.get(ROWS_AHEAD - 1) {
            self.buffers.prefetch(*ahead, self.lines);
        }
        Some(self.buffers.get(*place))
    }
}

impl<'a> DoubleEndedIterator for LeafRows<'a> {
    #[inline(always)]
    fn next_back(&mut self) -> Option<StoredRow<'a>> {
        let (place, rest) = self.places.split_last()?;
        self.places = rest;
        let rest = rest.get(self.unwanted..).unwrap_or_default();
        if !self.has_begun {
            self.begin(&rest[rest.len().saturating_sub(ROWS_AHEAD)..]);
        } else if let Some(ahead) = rest.len().checked_sub(ROWS_AHEAD) {
            self.buffers.prefetch(rest[ahead], self.lines);
        }
        Some(self.buffers.get(*place))
    }
}
