//! How a key of etcd is stored as a row.
//!
//! The value of the row begins with the byte [`MARK`] and three variable integers: `mod_revision`, its distance to
//! `create_revision`, and `version`. etcd's value follows. A key with a lease has an [`Expiry`] with that lease and a time that
//! never comes, so that the table lists the keys of each lease. That time also holds the *ticket* of a candidate of a lock, which
//! clients do not see: it lies that many milliseconds earlier.

use crate::{
    codec::{Reader, put_varint},
    table::{Expiry, RowRef},
};
use bytes::{Bytes, BytesMut};
use meridian_etcd::pb;

/// The first byte of each value. No text in UTF-8 begins with it.
const MARK: u8 = 0xFE;
/// The end of the year 9999, in milliseconds since 1970.
const NEVER_MS: u64 = 253_402_300_799_000;
/// No revision is higher. Some clients keep revisions as floating-point numbers, which are exact up to here.
pub const ETCD_REVISION_MAX: u64 = 1 << 53;

/// What etcd knows of a key. All zeros stand for a key that does not exist.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Value<'a> {
    pub(crate) created: i64,
    pub(crate) modified: i64,
    pub(crate) version: i64,
    pub(crate) lease: i64,
    pub(crate) bytes: &'a [u8],
}

/// Whether this is the value of a row of the store, as a backup has it.
#[must_use]
pub fn is_etcd_value(value: &[u8]) -> bool {
    Value::read(value).is_some()
}

/// The `mod_revision` in such a value.
#[must_use]
pub fn etcd_revision_of(value: &[u8]) -> Option<i64> {
    Value::read(value).map(|value| value.modified)
}

/// A row of the store as clients of etcd see it, if its value is one of the store.
#[must_use]
pub fn etcd_key_value(key: &Bytes, stored: &Bytes, lease: u64) -> Option<pb::KeyValue> {
    let Value { created: create_revision, modified: mod_revision, version, bytes, .. } = Value::read(stored)?;
    let (key, value, lease) = (key.clone(), stored.slice_ref(bytes), lease.cast_signed());
    Some(pb::KeyValue { key, create_revision, mod_revision, version, value, lease })
}

/// The ticket of a row; 0 if it has none.
pub(crate) const fn ticket_of(expiry: Expiry) -> u32 {
    if expiry.lease == 0 { 0 } else { NEVER_MS.saturating_sub(expiry.at_ms) as u32 }
}

/// The expiry of a row with this lease and this ticket.
pub(crate) fn expiry_with(lease: u64, ticket: u32) -> Expiry {
    if lease == 0 { Expiry::NEVER } else { Expiry { at_ms: NEVER_MS - u64::from(ticket), lease } }
}

impl<'a> Value<'a> {
    /// Nodes let no other rows into the store. If there is one anyway, it counts as written at revision 1.
    pub(crate) fn of(row: RowRef<'a>) -> Self {
        let value =
            Self::read(row.value).unwrap_or(Self { created: 1, modified: 1, version: 1, lease: 0, bytes: row.value });
        Self { lease: row.expiry.lease.cast_signed(), ..value }
    }

    pub(crate) fn read(stored: &'a [u8]) -> Option<Self> {
        let mut reader = Reader::new(stored.strip_prefix(&[MARK])?);
        // Twice the limit, because writes go on after the revision was raised to it.
        let mut number =
            || reader.varint().ok().filter(|number| *number <= 2 * ETCD_REVISION_MAX).map(u64::cast_signed);
        let (modified, age, version) = (number()?, number()?, number()?);
        let bytes = &stored[1 + reader.at()..];
        (age < modified && version > 0).then_some(Self { created: modified - age, modified, version, lease: 0, bytes })
    }

    /// The value and the expiry of its row.
    pub(crate) fn to_row(self) -> (Vec<u8>, Expiry) {
        let mut stored = Vec::with_capacity(self.bytes.len() + 24);
        stored.push(MARK);
        for number in [self.modified, self.modified - self.created, self.version] {
            put_varint(&mut stored, number.cast_unsigned());
        }
        stored.extend_from_slice(self.bytes);
        (stored, expiry_with(self.lease.cast_unsigned(), 0))
    }
}

/// Copies keys and values for a reply, many into each allocation.
#[derive(Default, Debug)]
pub(crate) struct Copier {
    room: BytesMut,
    /// Bytes that the reply takes so far.
    pub(crate) bytes: u64,
}

impl Copier {
    /// Most bytes of an allocation that several keys share.
    const ROOM_BYTES_MAX: u64 = 256 << 10;

    pub(crate) fn copy(&mut self, key: &[u8], value: Value<'_>) -> pb::KeyValue {
        let length = key.len() + value.bytes.len();
        if self.room.capacity() < length {
            self.room = BytesMut::with_capacity(length.max(self.bytes.min(Self::ROOM_BYTES_MAX) as usize));
        }
        self.bytes += (length + size_of::<pb::KeyValue>()) as u64;
        let mut take = |bytes: &[u8]| -> Bytes {
            self.room.extend_from_slice(bytes);
            self.room.split().freeze()
        };
        let Value { created: create_revision, modified: mod_revision, version, lease, bytes } = value;
        pb::KeyValue { key: take(key), create_revision, mod_revision, version, value: take(bytes), lease }
    }
}
