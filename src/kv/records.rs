//! What a partition stores of the transactions over several partitions that have not ended: their locks and new values.
//!
//! A row that a transaction writes is locked exclusively, and so is a range that it deletes. Rows and ranges that it only reads
//! are shared with other readers. In a hashed keyspace, a shared range covers all tokens of the partition. A deleted one has its own
//! tokens, because a merge can bring rows that were written after the commit.
//!
//! Invariants:
//! * `written`, `read`, `ranges` and `deleting` have exactly the locks of `records`;
//! * a key has at most one exclusive lock, and then no lock of another transaction;
//! * all locked keys lie in the partition.

use super::bounds::Bounds;
use super::codec::{DecodeError, Reader, copy, index, list, mix, option};
use super::codec::{put_bytes, put_list, put_option, put_span, put_u64, put_varint};
use super::item::RowRange;
use super::lock::{Keys, Lock, TransactionId};
use super::reply::Preview;
use super::step::{Anchor, Outline};
use super::table::Expiry;
use bytes::Bytes;
use meridian_base::plant::{Bug, planted};
use meridian_base::{
    invariant,
    key::{Layout, Span, Version},
};
use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};
use std::ops::Bound::Included;

/// Most prepared parts in a partition. A merge can bring more together. The three limits are part of the format.
const RECORDS_MAX: usize = 1_024;
/// No part is prepared while records and outlines have this many bytes.
const RECORD_BYTES_MAX: usize = 64 << 20;
/// Bytes that each lock and each preview count besides their keys and values.
const LOCK_BYTES: usize = 64;

/// A transaction, and the number of one of its parts.
pub(super) type PartId = (TransactionId, u32);

/// A prepared part, or what a split has left of it here.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Record {
    pub(super) anchor: Anchor,
    /// [`Part::head`](super::Part::head).
    pub(super) head: Bytes,
    /// When it was prepared. The transaction commits at this time or later.
    pub(super) at: Version,
    /// One for each item of the whole part, if this partition owns the head.
    pub(super) previews: Vec<Preview>,
    pub(super) reads: Vec<Bytes>,
    pub(super) ranges: Vec<Span>,
    pub(super) writes: Vec<(Bytes, NewRow)>,
    /// None of them is empty.
    pub(super) deleted: Vec<RowRange>,
}

/// What becomes of a row if the transaction commits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum NewRow {
    Put(Bytes, Expiry),
    Delete,
    /// Only its end changes.
    Touch(Expiry),
}

/// What the anchor stores of a transaction, from its `Prepare` until it is aborted or forgotten.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Coordination {
    /// [`Anchor::map_version`].
    pub map_version: u64,
    /// Its parts.
    pub outline: Outline,
    /// Its version, once the log says that it is committed.
    pub committed: Option<Version>,
}

/// The transactions that have not ended in a partition.
#[derive(Clone, Debug, Default)]
pub(super) struct Records {
    records: BTreeMap<PartId, Record>,
    coordinations: BTreeMap<TransactionId, Coordination>,
    /// Exclusive locks, with the time of their records.
    written: BTreeMap<Bytes, (TransactionId, Version)>,
    /// Shared locks on rows.
    read: BTreeMap<Bytes, BTreeSet<TransactionId>>,
    /// The records with shared locks on ranges.
    ranges: BTreeSet<PartId>,
    /// The records that delete ranges.
    deleting: BTreeSet<PartId>,
    bytes: usize,
    /// The highest [fence](super::Phase::Fence) so far, or 0.
    fence: u64,
}

/// The entries of a map that have these keys.
fn of_keys<'a, V>(
    map: &'a BTreeMap<Bytes, V>,
    keys: Keys<'_>,
) -> impl Iterator<Item = (&'a Bytes, &'a V)> + use<'a, V> {
    let bounds = match keys {
        Keys::One(key) => Some((Included(key), Included(key))),
        Keys::Range(span) => (!span.is_empty()).then(|| span.bounds()),
    };
    bounds.map(|bounds| map.range::<[u8], _>(bounds)).into_iter().flatten()
}

impl Records {
    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty() && self.coordinations.is_empty()
    }

    /// Asserts the invariants at the top of this file. `now` is the time of the partition.
    pub(super) fn audit(&self, bounds: &Bounds, now: Version) {
        let mut exact = Self::default();
        exact.merge(self.clone());
        invariant!(
            self.written == exact.written
                && self.read == exact.read
                && self.ranges == exact.ranges
                && self.deleting == exact.deleting,
            "the locks are those of the prepared transactions"
        );
        invariant!(self.bytes == exact.bytes, "the counted bytes are those of the records");
        invariant!(self.written.keys().chain(self.read.keys()).all(|key| bounds.holds(key)), "locked keys are owned");
        for ((id, _), record) in &self.records {
            invariant!(record.at <= now, "no record is newer than its partition");
            for (key, _) in &record.writes {
                let mut holders = self.read.get(key).into_iter().flatten().chain([&self.written[key].0]);
                invariant!(holders.all(|holder| holder == id), "an exclusive lock excludes other transactions");
                let mut deleters = self.deleters(Keys::One(key));
                invariant!(deleters.all(|(holder, ..)| holder == *id), "a deleted range excludes other writers");
            }
        }
    }

    /// Whether no row is locked.
    #[inline]
    pub(super) fn is_unlocked(&self) -> bool {
        self.records.is_empty()
    }

    /// Whether only a snapshot of feature level 9 can have these.
    pub(super) fn needs_level_9(&self) -> bool {
        self.fence > 0 || !self.deleting.is_empty()
    }

    pub(super) const fn fence(&self) -> u64 {
        self.fence
    }

    pub(super) fn raise_fence(&mut self, map_version: u64) {
        self.fence = self.fence.max(map_version);
    }

    pub(super) fn is_full(&self) -> bool {
        self.records.len() >= RECORDS_MAX || self.bytes >= RECORD_BYTES_MAX
    }

    pub(super) const fn all(&self) -> &BTreeMap<PartId, Record> {
        &self.records
    }

    pub(super) const fn coordinations(&self) -> &BTreeMap<TransactionId, Coordination> {
        &self.coordinations
    }

    /// An exclusive lock on one of these keys, of a part that was prepared at or before `until`.
    pub(super) fn writer(&self, keys: Keys<'_>, until: Version) -> Option<Lock> {
        if let Some((key, (holder, _))) = of_keys(&self.written, keys).find(|(_, (_, at))| *at <= until) {
            return Some(Lock { holder: *holder, key: key.clone(), wanted: keys.to_span() });
        }
        let (holder, _, range) = self.deleters(keys).find(|(_, at, _)| *at <= until)?;
        Some(Lock::on_range(holder, &range.span, keys))
    }

    /// The deleted ranges that have one of these keys, each with its transaction and the time of its record.
    fn deleters<'a>(&'a self, keys: Keys<'a>) -> impl Iterator<Item = (TransactionId, Version, &'a RowRange)> {
        self.deleting.iter().filter(|_| !planted(Bug::DeletedRangeUnlocked)).flat_map(move |part| {
            let record = &self.records[part];
            record.deleted.iter().filter(move |range| range.overlaps(keys)).map(|range| (part.0, record.at, range))
        })
    }

    /// The ranges that a transaction deletes here.
    pub(super) fn deleted_by(&self, id: TransactionId) -> impl Iterator<Item = &RowRange> {
        self.deleting.range((id, 0)..=(id, u32::MAX)).flat_map(|part| &self.records[part].deleted)
    }

    /// When the first of the parts that write these keys was prepared.
    pub(super) fn first_prepared(&self, span: &Span) -> Option<Version> {
        let of_rows = of_keys(&self.written, Keys::Range(span)).map(|(_, (_, at))| *at);
        of_rows.chain(self.deleters(Keys::Range(span)).map(|(_, at, _)| at)).min()
    }

    /// Any lock on one of these keys.
    pub(super) fn holder(&self, keys: Keys<'_>) -> Option<Lock> {
        self.writer(keys, Version::MAX).or_else(|| self.reader(keys).filter(|_| !planted(Bug::SharedLockIgnored)))
    }

    /// The transaction of each lock on one of these keys. Locks on ranges are left out.
    pub(super) fn holders<'a>(&'a self, keys: Keys<'a>) -> impl Iterator<Item = TransactionId> {
        let writers = of_keys(&self.written, keys).map(|(_, (holder, _))| *holder);
        writers.chain(of_keys(&self.read, keys).flat_map(|(_, holders)| holders.iter().copied()))
    }

    fn reader(&self, keys: Keys<'_>) -> Option<Lock> {
        if let Some((key, holders)) = of_keys(&self.read, keys).next() {
            return Some(Lock { holder: *holders.first()?, key: key.clone(), wanted: keys.to_span() });
        }
        self.ranges.iter().find_map(|part| {
            let range = self.records[part].ranges.iter().find(|range| keys.overlap(range))?;
            Some(Lock::on_range(part.0, range, keys))
        })
    }

    /// Adds a record. If a split had divided it, the two pieces become one again.
    pub(super) fn insert(&mut self, part: PartId, record: Record) {
        self.bytes += record.bytes();
        self.written.extend(record.writes.iter().map(|(key, _)| (key.clone(), (part.0, record.at))));
        for key in &record.reads {
            self.read.entry(key.clone()).or_default().insert(part.0);
        }
        if !record.ranges.is_empty() {
            self.ranges.insert(part);
        }
        if !record.deleted.is_empty() {
            self.deleting.insert(part);
        }
        match self.records.entry(part) {
            Entry::Vacant(slot) => drop(slot.insert(record)),
            Entry::Occupied(mut slot) => {
                let whole = slot.get_mut();
                self.bytes -= whole.bytes() + record.bytes();
                whole.previews.extend(record.previews);
                whole.reads.extend(record.reads);
                whole.writes.extend(record.writes);
                whole.deleted.extend(record.deleted);
                // In a hashed keyspace both pieces have the same ranges.
                let new: Vec<Span> = record.ranges.into_iter().filter(|range| !whole.ranges.contains(range)).collect();
                whole.ranges.extend(new);
                self.bytes += whole.bytes();
            }
        }
    }

    /// Removes all records of a transaction, and returns them.
    pub(super) fn remove(&mut self, id: TransactionId) -> Vec<Record> {
        let parts: Vec<PartId> = self.records.range((id, 0)..=(id, u32::MAX)).map(|(part, _)| *part).collect();
        let mut removed = Vec::with_capacity(parts.len());
        for part in parts {
            let record = self.records.remove(&part).expect("it was found above");
            self.bytes -= record.bytes();
            self.ranges.remove(&part);
            self.deleting.remove(&part);
            record.writes.iter().for_each(|(key, _)| _ = self.written.remove(key));
            for key in &record.reads {
                if self.read.get_mut(key).is_some_and(|holders| holders.remove(&id) && holders.is_empty()) {
                    self.read.remove(key);
                }
            }
            removed.push(record);
        }
        removed
    }

    pub(super) fn coordinate(&mut self, id: TransactionId, coordination: Coordination) {
        self.forget(&id);
        self.bytes += coordination.outline.bytes();
        self.coordinations.insert(id, coordination);
    }

    /// Notes the version of a transaction that this partition is the anchor of.
    pub(super) fn commit(&mut self, id: &TransactionId, version: Version) {
        self.coordinations.get_mut(id).into_iter().for_each(|found| found.committed = Some(version));
    }

    pub(super) fn forget(&mut self, id: &TransactionId) {
        self.bytes -= self.coordinations.remove(id).map_or(0, |forgotten| forgotten.outline.bytes());
    }

    /// What belongs to a partition with these bounds.
    pub(super) fn within(&self, bounds: &Bounds) -> Self {
        let mut own = Self { fence: self.fence, ..Self::default() };
        let span = bounds.span();
        let own_range = |range: &Span| match bounds.layout() {
            Layout::Ordered => Some(range.intersect(span)).filter(|range| !range.is_empty()),
            Layout::Hashed => Some(range.clone()),
        };
        for (part, record) in &self.records {
            let has_head = span.contains(&record.head);
            let piece = Record {
                anchor: record.anchor.clone(),
                head: record.head.clone(),
                at: record.at,
                previews: if has_head { record.previews.clone() } else { Vec::new() },
                reads: record.reads.iter().filter(|key| bounds.holds(key)).cloned().collect(),
                ranges: record.ranges.iter().filter_map(own_range).collect(),
                writes: record.writes.iter().filter(|(key, _)| bounds.holds(key)).cloned().collect(),
                deleted: record.deleted.iter().filter_map(|range| bounds.own_part(range)).collect(),
            };
            if has_head || piece.locks() > 0 {
                own.insert(*part, piece);
            }
        }
        for (id, coordination) in self.coordinations.iter().filter(|(_, of)| span.contains(&of.outline.parts[0].head)) {
            own.coordinate(*id, coordination.clone());
        }
        own
    }

    /// Adds the records of a neighbouring partition that is merged into this one.
    pub(super) fn merge(&mut self, other: Self) {
        self.raise_fence(other.fence);
        other.records.into_iter().for_each(|(part, record)| self.insert(part, record));
        other.coordinations.into_iter().for_each(|(id, coordination)| self.coordinate(id, coordination));
    }

    /// A number that almost surely differs between different states. 0 without transactions and without a fence.
    pub(super) fn digest(&self) -> u64 {
        let of = |id: &TransactionId, n: u64| mix(mix(id.session as u64 ^ mix(id.sequence)) ^ n);
        let records = self.records.iter().map(|((id, _), record)| of(id, mix(record.at) ^ record.bytes() as u64));
        let coordinations = self.coordinations.iter().map(|(id, found)| of(id, found.committed.unwrap_or(0)));
        records.chain(coordinations).fold(self.fence, u64::wrapping_add)
    }

    /// Encodes each record, each coordination and the fence, each for one frame of a snapshot.
    pub(super) fn encode(&self) -> Vec<Vec<u8>> {
        let begin = |kind: u8, id: &TransactionId| {
            let mut out = vec![kind];
            id.encode(&mut out);
            out
        };
        let records = self.records.iter().map(|((id, part), record)| {
            let mut out = begin(if record.deleted.is_empty() { RECORD } else { DELETING_RECORD }, id);
            put_varint(&mut out, (*part).into());
            record.encode(&mut out);
            if !record.deleted.is_empty() {
                put_list(&mut out, &record.deleted, RowRange::encode);
            }
            out
        });
        let coordinations = self.coordinations.iter().map(|(id, coordination)| {
            let mut out = begin(COORDINATION, id);
            put_varint(&mut out, coordination.map_version);
            coordination.outline.encode(&mut out);
            put_option(&mut out, coordination.committed.as_ref(), |version, out| put_u64(out, *version));
            out
        });
        let fence = (self.fence > 0).then(|| {
            let mut out = vec![FENCE];
            put_varint(&mut out, self.fence);
            out
        });
        records.chain(coordinations).chain(fence).collect()
    }

    /// Adds the content of one frame of a snapshot.
    pub(super) fn restore(&mut self, reader: &mut Reader<'_>) -> Result<(), DecodeError> {
        match reader.u8()? {
            kind @ (RECORD | DELETING_RECORD) => {
                let part = (TransactionId::decode(reader)?, index(reader)?);
                let mut record = Record::decode(reader)?;
                if kind == DELETING_RECORD {
                    record.deleted = list(reader, RowRange::decode)?;
                }
                self.insert(part, record);
            }
            COORDINATION => {
                let id = TransactionId::decode(reader)?;
                let (map_version, outline) = (reader.varint()?, Outline::decode(reader)?);
                self.coordinate(id, Coordination { map_version, outline, committed: option(reader, Reader::u64)? });
            }
            FENCE => self.raise_fence(reader.varint()?),
            _ => return reader.fail("a record of an unknown kind"),
        }
        Ok(())
    }
}

const RECORD: u8 = 1;
const COORDINATION: u8 = 2;
const FENCE: u8 = 3;
/// A record, followed by the ranges that it deletes.
const DELETING_RECORD: u8 = 4;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const TOUCH: u8 = 3;

impl Record {
    /// Number of rows and ranges that it locks.
    pub(super) const fn locks(&self) -> usize {
        self.reads.len() + self.ranges.len() + self.writes.len() + self.deleted.len()
    }

    fn bytes(&self) -> usize {
        let value = |row: &NewRow| if let NewRow::Put(value, _) = row { value.len() } else { 0 };
        let range = |span: &Span| span.start.len() + span.end.as_ref().map_or(0, Bytes::len);
        LOCK_BYTES * (self.locks() + self.previews.len())
            + self.previews.iter().map(Preview::previous_bytes).sum::<u64>() as usize
            + self.reads.iter().map(Bytes::len).sum::<usize>()
            + self.ranges.iter().map(range).sum::<usize>()
            + self.writes.iter().map(|(key, row)| key.len() + value(row)).sum::<usize>()
            + self.deleted.iter().map(RowRange::bytes).sum::<usize>()
    }

    fn encode(&self, out: &mut Vec<u8>) {
        self.anchor.encode(out);
        put_bytes(out, &self.head);
        put_u64(out, self.at);
        put_list(out, &self.previews, Preview::encode);
        put_list(out, &self.reads, |key, out| put_bytes(out, key));
        put_list(out, &self.ranges, |span, out| put_span(out, span));
        put_list(out, &self.writes, |(key, row), out| {
            put_bytes(out, key);
            let (kind, value, expiry) = match row {
                NewRow::Put(value, expiry) => (PUT, &**value, *expiry),
                NewRow::Delete => (DELETE, &[][..], Expiry::NEVER),
                NewRow::Touch(expiry) => (TOUCH, &[][..], *expiry),
            };
            out.push(kind);
            put_bytes(out, value);
            put_varint(out, expiry.at_ms);
            put_varint(out, expiry.lease);
        });
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let write = |reader: &mut Reader<'_>| {
            let (key, kind, value) = (copy(reader)?, reader.u8()?, copy(reader)?);
            let expiry = Expiry { at_ms: reader.varint()?, lease: reader.varint()? };
            match kind {
                PUT => Ok((key, NewRow::Put(value, expiry))),
                DELETE => Ok((key, NewRow::Delete)),
                TOUCH => Ok((key, NewRow::Touch(expiry))),
                _ => reader.fail("an unknown change of a row"),
            }
        };
        Ok(Self {
            anchor: Anchor::decode(reader)?,
            head: copy(reader)?,
            at: reader.u64()?,
            previews: list(reader, Preview::decode)?,
            reads: list(reader, copy)?,
            ranges: list(reader, |reader| reader.span(Bytes::copy_from_slice))?,
            writes: list(reader, write)?,
            deleted: Vec::new(),
        })
    }
}
