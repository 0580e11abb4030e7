//! The old rows that long scans still need, after the history has forgotten them.
//!
//! A scan reads a range as it was at one time. The history has all changes of its partition, so one busy row can push out what the
//! scan needs. A [`RangeHold`] names the time and the keys. When the history forgets the first change of such a key after that
//! time, the row before it moves here. So a hold takes at most the bytes of its range, however long the scan lasts.
//!
//! Holds come through the log. But like the history, they are no part of the replicated state: a replica ignores a hold if it has
//! forgotten its time already, and *narrows* one if memory runs out. Narrowing begins where the scan began, so rewriting the rows
//! that it has read does not end it.
//!
//! Invariant: a row that a hold covers, and that existed at its time, is current, or in the history, or here.

use super::{
    Garbage,
    changes::{Key, entry_bytes},
    cleared::ClearedRange,
    row::{PackedRow, StoredRow},
};
use crate::codec::{DecodeError, Reader, copy, copy_span, put_bytes, put_span, put_u64};
use bytes::Bytes;
use meridian_base::{
    invariant,
    key::{Layout, Span, Version, token},
};
use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
};

/// Most holds of a replica. It ignores further ones.
const HOLDS_MAX: usize = 4_096;

/// Tells a partition to keep some rows as they were at a time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeHold {
    /// Identifies the scan.
    pub owner: u64,
    /// The time of the rows.
    pub at: Version,
    /// Their keys.
    pub keys: Span,
    /// Whether the scan begins at the highest key.
    pub reverse: bool,
    /// The hold ends at this time of the partition. The next one with the same owner and time moves that end.
    pub until: Version,
}

impl RangeHold {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_u64(out, self.owner);
        put_u64(out, self.at);
        put_span(out, &self.keys);
        out.push(u8::from(self.reverse));
        put_u64(out, self.until);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            owner: reader.u64()?,
            at: reader.u64()?,
            keys: reader.span(Bytes::copy_from_slice)?,
            reverse: reader.flag()?,
            until: reader.u64()?,
        })
    }
}

/// Identifies a hold on a replica. After a merge, an owner has one for each of the former partitions.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct HoldId {
    at: Version,
    owner: u64,
    first_position: Bytes,
}

impl HoldId {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_u64(out, self.at);
        put_u64(out, self.owner);
        put_bytes(out, &self.first_position);
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { at: reader.u64()?, owner: reader.u64()?, first_position: copy(reader)? })
    }
}

/// One hold, with the rows that the history has passed to it.
#[derive(Clone, Debug)]
struct HeldRange {
    /// Its keys are those that are left after narrowing.
    hold: RangeHold,
    /// The positions whose changes this replica has seen since the time of the hold.
    positions: Span,
    rows: BTreeMap<Key, PackedRow>,
    bytes: u64,
}

impl HeldRange {
    const fn new(hold: RangeHold, positions: Span) -> Self {
        Self { hold, positions, rows: BTreeMap::new(), bytes: 0 }
    }

    fn id(&self) -> HoldId {
        HoldId { at: self.hold.at, owner: self.hold.owner, first_position: self.positions.start.clone() }
    }

    fn insert(&mut self, key: Key, row: PackedRow) {
        // A snapshot can have a row both here and in the history.
        if !self.rows.contains_key(&key) {
            self.bytes += entry_bytes(&key, Some(&row));
            self.rows.insert(key, row);
        }
    }

    /// Drops rows in the order of the scan, until at most `bytes_max` are left.
    fn narrow(&mut self, bytes_max: u64) {
        let RangeHold { keys, reverse, .. } = &mut self.hold;
        let mut last = None;
        while self.bytes > bytes_max
            && let Some((key, row)) = if *reverse { self.rows.pop_last() } else { self.rows.pop_first() }
        {
            self.bytes -= entry_bytes(&key, Some(&row));
            last = Some(key);
        }
        if let Some(last) = last {
            *keys = keys.after_key(&last, *reverse);
        }
    }

    fn needs(&self, cleared: &ClearedRange) -> bool {
        self.hold.at < cleared.version && self.hold.keys.overlaps(&cleared.keys)
    }

    /// Takes the rows of a deletion until it has `bytes_max`, and is narrowed to those that fit.
    fn keep_cleared(&mut self, cleared: &ClearedRange, bytes_max: u64) {
        let RangeHold { at, reverse, .. } = self.hold;
        // The scan needs its last rows for the longest time.
        for row in cleared.rows(&self.hold.keys, !reverse).filter(|row| row.row().version <= at) {
            if self.bytes >= bytes_max {
                self.hold.keys = self.hold.keys.after_key(row.key(), reverse);
                self.rows.retain(|key, _| self.hold.keys.contains(key));
                self.bytes = bytes_of(&self.rows);
                return;
            }
            self.insert(row.key().into(), row.to_packed());
        }
    }

    /// Removes the positions from `at` on, and returns them as a hold of their own.
    fn split_off(&mut self, at: &[u8], layout: Layout) -> Self {
        let later = Span::new(Bytes::copy_from_slice(at), None);
        let mut right = Self::new(self.hold.clone(), self.positions.intersect(&later));
        self.positions = self.positions.intersect(&Span::new(Bytes::new(), Some(later.start)));

        right.rows = match layout {
            Layout::Ordered => self.rows.split_off(at),
            Layout::Hashed => self.rows.extract_if(.., |key, _| token(key).to_be_bytes()[..] >= *at).collect(),
        };
        right.bytes = bytes_of(&right.rows);
        self.bytes -= right.bytes;
        right
    }
}

fn bytes_of(rows: &BTreeMap<Key, PackedRow>) -> u64 {
    rows.iter().map(|(key, row)| entry_bytes(key, Some(row))).sum()
}

/// The holds of one replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeldRanges {
    holds: BTreeMap<HoldId, HeldRange>,
    /// The sum over all holds.
    bytes: u64,
    /// No hold ends before this time.
    first_end: Version,
}

impl HeldRanges {
    pub(crate) fn is_empty(&self) -> bool {
        self.holds.is_empty()
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn rows(&self) -> u64 {
        // This is asked for each entry, and most holds never get a row.
        if self.bytes == 0 { 0 } else { self.holds.values().map(|held| held.rows.len() as u64).sum() }
    }

    fn add(&mut self, held: HeldRange) {
        self.bytes += held.bytes;
        self.first_end = self.first_end.min(held.hold.until);
        if let Some(replaced) = self.holds.insert(held.id(), held) {
            self.bytes -= replaced.bytes;
        }
    }

    /// Renews a hold. With the `positions` of the partition, the history has all changes since its time, so it can also begin.
    pub(crate) fn set(&mut self, hold: &RangeHold, positions: Option<&Span>) {
        let first = HoldId { at: hold.at, owner: hold.owner, first_position: Bytes::new() };
        let known = self.holds.range_mut(first..).take_while(|(id, _)| (id.at, id.owner) == (hold.at, hold.owner));
        known.for_each(|(_, held)| held.hold.until = hold.until);
        self.first_end = self.first_end.min(hold.until);

        if let Some(positions) = positions.filter(|_| self.holds.len() < HOLDS_MAX) {
            // Copied, because a slice would keep the whole log entry in memory.
            self.add(HeldRange::new(RangeHold { keys: copy_span(&hold.keys), ..*hold }, positions.clone()));
        }
    }

    /// Ends the holds whose time is over.
    pub(super) fn expire(&mut self, now: Version, garbage: &mut Garbage) {
        if now < self.first_end {
            return;
        }
        for (_, ended) in self.holds.extract_if(.., |_, held| held.hold.until <= now) {
            self.bytes -= ended.bytes;
            garbage.keep_if_large(ended.rows, ended.bytes);
        }
        self.first_end = self.holds.values().map(|held| held.hold.until).min().unwrap_or(Version::MAX);
    }

    /// Takes the row before a change that the history forgets, for each hold that needs it.
    pub(super) fn keep(&mut self, key: &Key, changed_at: Version, before: &PackedRow) {
        // The history forgets its oldest changes, so most scans are younger, and this ends at the first hold.
        for held in self.holds.values_mut().take_while(|held| held.hold.at < changed_at) {
            if held.hold.keys.contains(key) && before.row().version <= held.hold.at {
                self.bytes -= held.bytes;
                held.insert(Key::clone(key), before.clone());
                self.bytes += held.bytes;
            }
        }
    }

    /// Whether a hold may need rows of this deletion.
    pub(super) fn needs(&self, cleared: &ClearedRange) -> bool {
        self.holds.values().any(|held| held.needs(cleared))
    }

    /// As [`Self::keep`], for the rows of a deletion. Holds are narrowed instead of growing beyond `bytes_max` together.
    pub(super) fn keep_cleared(&mut self, cleared: &ClearedRange, bytes_max: u64) {
        for held in self.holds.values_mut().filter(|held| held.needs(cleared)) {
            self.bytes -= held.bytes;
            held.keep_cleared(cleared, bytes_max.saturating_sub(self.bytes));
            self.bytes += held.bytes;
        }
    }

    /// Narrows the largest holds until all have at most this many bytes.
    pub(super) fn shrink_to(&mut self, bytes_max: u64) {
        while self.bytes > bytes_max
            && let Some(largest) = self.holds.values_mut().max_by_key(|held| held.bytes)
        {
            self.bytes -= largest.bytes;
            largest.narrow(bytes_max.saturating_sub(self.bytes));
            self.bytes += largest.bytes;
        }
    }

    /// The rows of the time `at` in a part of the partition, if holds cover all of it. `tokens` are positions in a hashed layout.
    pub(crate) fn covering(&self, at: Version, keys: &Span, tokens: Option<&Span>) -> Option<HeldRows<'_>> {
        let first = HoldId { at, owner: 0, first_position: Bytes::new() };
        let of_time = self.holds.range(first..).take_while(|(id, _)| id.at == at).map(|(_, held)| held);
        let covered_by = |held: &HeldRange| match tokens {
            Some(_) => held.hold.keys.contains_span(keys).then(|| held.positions.clone()),
            None => Some(held.positions.intersect(&held.hold.keys)),
        };
        let mut candidates: Vec<_> = of_time.filter_map(|held| Some((covered_by(held)?, held))).collect();
        candidates.sort_by(|(one, _), (other, _)| one.start.cmp(&other.start));

        // After a merge, several holds may have to follow each other.
        let mut rest = tokens.unwrap_or(keys).clone();
        let mut chosen = Vec::new();
        for (covered, held) in candidates {
            if !rest.is_empty() && covered.contains(&rest.start) {
                rest = rest.after(&rest.intersect(&covered), false);
                chosen.push(&held.rows);
            }
        }
        rest.is_empty().then_some(HeldRows(chosen))
    }

    /// Removes what lies at positions from `at` on, and returns it.
    pub(super) fn split_off(&mut self, at: &[u8], layout: Layout) -> Self {
        let mut right = Self::default();
        for mut held in std::mem::take(self).holds.into_values() {
            let moved = held.split_off(at, layout);
            for (side, held) in [(&mut *self, held), (&mut right, moved)] {
                if !held.positions.is_empty() {
                    side.add(held);
                }
            }
        }
        right
    }

    /// Adds the holds of a neighbouring partition.
    pub(super) fn absorb(&mut self, other: Self) {
        other.holds.into_values().for_each(|held| self.add(held));
    }

    /// The rows behind a key of a hold, in order, and then those of the later holds. `None`: from the beginning.
    pub(crate) fn rows_after<'a>(
        &'a self,
        after: Option<&'a (HoldId, Bytes)>,
    ) -> impl Iterator<Item = (&'a HoldId, &'a [u8], &'a PackedRow)> {
        let holds = self.holds.iter().filter(move |(id, _)| after.is_none_or(|(first, _)| *id >= first));
        holds.flat_map(move |(id, held)| {
            let start = after.filter(|(first, _)| first == id).map_or(Unbounded, |(_, key)| Excluded(&**key));
            held.rows.range::<[u8], _>((start, Unbounded)).map(move |(key, row)| (id, &**key, row))
        })
    }

    /// Appends the holds without their rows.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for held in self.holds.values() {
            held.hold.encode(out);
            put_span(out, &held.positions);
        }
    }

    /// Reads what [`Self::encode`] has written, for a partition with these positions. A merge during the snapshot may have added
    /// holds of other positions.
    pub(crate) fn decode(reader: &mut Reader<'_>, positions: &Span) -> Result<Self, DecodeError> {
        let mut all = Self::default();
        while reader.left() > 0 {
            let hold = RangeHold::decode(reader)?;
            let held = HeldRange::new(hold, reader.span(Bytes::copy_from_slice)?.intersect(positions));
            if !held.positions.is_empty() {
                all.add(held);
            }
        }
        Ok(all)
    }

    /// Adds a row from a snapshot, unless its hold has ended or was narrowed while the snapshot was taken.
    pub(crate) fn restore_row(&mut self, id: &HoldId, key: &[u8], row: PackedRow) {
        if let Some(held) = self.holds.get_mut(id).filter(|held| held.hold.keys.contains(key)) {
            self.bytes -= held.bytes;
            held.insert(key.into(), row);
            self.bytes += held.bytes;
        }
    }

    /// Asserts the sums of bytes, and that each row belongs to its hold.
    pub(super) fn audit(&self) {
        for HeldRange { hold, rows, bytes, .. } in self.holds.values() {
            invariant!(*bytes == bytes_of(rows), "the counted bytes are those of the held rows");
            let belongs = |(key, row): (&Key, &PackedRow)| hold.keys.contains(key) && row.row().version <= hold.at;
            invariant!(rows.iter().all(belongs), "a hold has only rows of its keys and its time");
        }
        invariant!(self.bytes == self.holds.values().map(|held| held.bytes).sum::<u64>(), "the bytes of holds add up");
    }
}

/// The rows of one time that the history has forgotten. They can be more than were asked for.
pub(crate) struct HeldRows<'a>(Vec<&'a BTreeMap<Key, PackedRow>>);

impl<'a> HeldRows<'a> {
    pub(crate) fn get(&self, key: &[u8]) -> Option<StoredRow<'a>> {
        self.0.iter().find_map(|rows| rows.get(key)).map(PackedRow::stored)
    }

    /// The rows of a span, in order.
    pub(crate) fn range(&self, span: &Span, reverse: bool) -> impl Iterator<Item = StoredRow<'a>> + use<'a> {
        let in_span = |rows: &&'a BTreeMap<Key, PackedRow>| {
            let mut rows = rows.range::<[u8], _>(span.bounds());
            std::iter::from_fn(move || if reverse { rows.next_back() } else { rows.next() }).peekable()
        };
        let mut all: Vec<_> = self.0.iter().map(in_span).collect();

        std::iter::from_fn(move || {
            let heads = all.iter_mut().filter_map(|rows| rows.peek().copied());
            let (key, row) =
                if reverse { heads.max_by_key(|(key, _)| *key) } else { heads.min_by_key(|(key, _)| *key) }?;
            for rows in &mut all {
                rows.next_if(|(other, _)| *other == key);
            }
            Some(row.stored())
        })
    }
}
