//! Replicated state that few partitions have. Snapshots contain it in sections of their own.
//!
//! A partition without any of it has no [`Extra`]: it pays for this with one pointer, and its snapshots have none of
//! these sections.

mod ceiling;

pub use ceiling::{Ceiling, VersionBounds};

use super::codec::{DecodeError, Reader, mix, put_bytes, put_u64, put_varint};
use super::etcd::{Etcd, Orders};
use super::table::{Expiry, Exported, PackedRow, Recorded, RowRef};
use meridian_base::key::{Version, version_at};
use std::collections::BTreeMap;

/// Tells the partition to keep the rows that are overwritten or removed, for a while.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hold {
    /// For how many milliseconds of the partition's time.
    pub window_ms: u64,
}

/// State that few partitions have. [`State::extra`](super::state::State) is `None` while all of it is empty.
#[derive(Clone, Debug, Default)]
pub(super) struct Extra {
    /// Why replaced rows are kept, by the ids of the holds.
    holds: BTreeMap<u64, Hold>,
    /// While there is a hold: version of the last change of a row, or the version at which the first hold began. A
    /// replica that starts from a snapshot knows no changes up to this version.
    pub(super) last_change: Version,
    /// The changes that are remembered. Only old logs have them here, in the state of a partition that is merged into
    /// its neighbour. Otherwise snapshots have them in frames of their own.
    pub(super) history: Option<Exported>,
    /// Set in the store of etcd's API. It keeps replaced rows without a hold, until they are compacted.
    pub(super) etcd: Option<Etcd>,
    /// Lies ahead of the partition's time. It ends with the last hold.
    pub(super) ceiling: Option<Ceiling>,
}

/// The tag of the section with the holds. A newer feature gets the next free tag.
const HOLDS: u8 = 1;
/// The tag of the section with the history.
const HISTORY: u8 = 2;
/// The tag of the section with the state of etcd's API.
const ETCD: u8 = 3;
/// The tag of the section with the order of etcd's events. Only commands with `keeps_order` fill it.
const ETCD_ORDERS: u8 = 4;
/// The tag of the section with the ceiling.
const CEILING: u8 = 5;

/// The kind of a hold in its section. Others may follow.
const WINDOW: u8 = 1;

impl Extra {
    /// Whether it has no state. Otherwise the partition keeps replaced rows.
    pub(super) fn is_empty(&self) -> bool {
        self.holds.is_empty() && self.etcd.is_none()
    }

    pub(super) fn hold(&mut self, id: u64, hold: Hold) {
        self.holds.insert(id, hold);
    }

    pub(super) fn release(&mut self, id: u64) {
        self.holds.remove(&id);
    }

    pub(super) fn holds(&self) -> &BTreeMap<u64, Hold> {
        &self.holds
    }

    /// Rows that were replaced at or before this version are not held any more. `now` is the partition's time. `None`:
    /// there is no hold.
    pub(super) fn held_after(&self, now: Version) -> Option<Version> {
        let window_ms = self.holds.values().map(|hold| hold.window_ms).max()?;
        Some(now.saturating_sub(version_at(window_ms)))
    }

    /// Adds the state of a neighbouring partition that is merged into this one.
    pub(super) fn merge(&mut self, other: Self) {
        for (id, theirs) in other.holds {
            let hold = self.holds.entry(id).or_insert(theirs);
            hold.window_ms = hold.window_ms.max(theirs.window_ms);
        }
        self.last_change = self.last_change.max(other.last_change);
    }

    /// A number that almost surely differs between different states.
    pub(super) fn digest(&self) -> u64 {
        let hold = |(id, hold): (&u64, &Hold)| mix(mix(*id) ^ hold.window_ms);
        let ceiling = self.ceiling.map(|ceiling| mix(mix(ceiling.until) ^ ceiling.owner));
        self.holds.iter().map(hold).chain(ceiling).fold(self.etcd.as_ref().map_or(0, Etcd::digest), u64::wrapping_add)
    }

    /// Appends one section for each kind of state that there is: its tag, its length, its content.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        if !self.holds.is_empty() {
            let mut holds = Vec::new();
            put_u64(&mut holds, self.last_change);
            for (id, hold) in &self.holds {
                put_u64(&mut holds, *id);
                holds.extend_from_slice(&[WINDOW]);
                put_varint(&mut holds, hold.window_ms);
            }
            out.extend_from_slice(&[HOLDS]);
            put_bytes(out, &holds);
        }
        if let Some(history) = &self.history {
            out.extend_from_slice(&[HISTORY]);
            put_bytes(out, &encode_history(history));
        }
        if let Some(etcd) = &self.etcd {
            let mut section = self.last_change.to_le_bytes().to_vec();
            etcd.encode(&mut section);
            out.push(ETCD);
            put_bytes(out, &section);
            if !etcd.orders.is_empty() {
                out.push(ETCD_ORDERS);
                put_bytes(out, &etcd.orders.encode());
            }
        }
        if let Some(ceiling) = self.ceiling {
            let mut section = Vec::new();
            ceiling.encode(&mut section);
            out.push(CEILING);
            put_bytes(out, &section);
        }
    }

    /// Reads sections until the reader is at its end. An unknown section is an error: without it the state would differ
    /// from that of other replicas.
    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut extra = Self::default();
        let mut last = 0;
        while reader.left() > 0 {
            let tag = reader.u8()?;
            if tag <= last {
                return reader.fail("sections out of order");
            }
            last = tag;
            let mut section = Reader::new(reader.bytes()?);
            match tag {
                HOLDS => {
                    extra.last_change = section.u64()?;
                    while section.left() > 0 {
                        let id = section.u64()?;
                        if section.u8()? != WINDOW {
                            return section.fail("a hold of an unknown kind");
                        }
                        extra.hold(id, Hold { window_ms: section.varint()? });
                    }
                }
                HISTORY => extra.history = Some(decode_history(&mut section)?),
                ETCD => {
                    (extra.last_change, extra.etcd) = (section.u64()?, Some(Etcd::decode(&mut section)?));
                    section.end()?;
                }
                ETCD_ORDERS => match &mut extra.etcd {
                    Some(etcd) => etcd.orders = Orders::decode(&mut section)?,
                    None => return reader.fail("an order of events without a store"),
                },
                CEILING => {
                    extra.ceiling = Some(Ceiling::decode(&mut section)?);
                    section.end()?;
                }
                _ => return reader.fail("a section of an unknown kind"),
            }
        }
        Ok(extra)
    }
}

fn encode_history(history: &Exported) -> Vec<u8> {
    let mut out = Vec::new();
    put_u64(&mut out, history.horizon);
    history
        .changes
        .iter()
        .for_each(|(version, key, before)| put_change(&mut out, *version, key, before.as_ref().map(PackedRow::row)));
    out
}

fn decode_history(reader: &mut Reader<'_>) -> Result<Exported, DecodeError> {
    let mut history = Exported { horizon: reader.u64()?, changes: Vec::new() };
    while reader.left() > 0 {
        history.changes.push(read_change(reader)?);
    }
    Ok(history)
}

/// Encodes a change of a row: its version and key, and the row before it.
pub(super) fn put_change(out: &mut Vec<u8>, version: Version, key: &[u8], before: Option<RowRef<'_>>) {
    put_u64(out, version);
    put_bytes(out, key);
    out.extend_from_slice(&[u8::from(before.is_some())]);
    before.into_iter().for_each(|row| put_row(out, row));
}

/// Encodes an old row without its key.
pub(super) fn put_row(out: &mut Vec<u8>, row: RowRef<'_>) {
    put_u64(out, row.version);
    put_u64(out, row.expiry.at_ms);
    put_u64(out, row.expiry.lease);
    put_bytes(out, row.value);
}

/// Reads what [`put_change`] has written.
pub(super) fn read_change(reader: &mut Reader<'_>) -> Result<Recorded, DecodeError> {
    let (version, key) = (reader.u64()?, reader.bytes()?);
    let before = if reader.flag()? { Some(read_row(reader, key)?) } else { None };
    Ok((version, key.into(), before))
}

/// Reads what [`put_row`] has written.
pub(super) fn read_row(reader: &mut Reader<'_>, key: &[u8]) -> Result<PackedRow, DecodeError> {
    let version = reader.u64()?;
    let expiry = Expiry { at_ms: reader.u64()?, lease: reader.u64()? };
    Ok(PackedRow::new(key, RowRef { value: reader.bytes()?, version, expiry }))
}
