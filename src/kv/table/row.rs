//! How one row is encoded in memory, and how rows are fetched from memory before they are needed.
//!
//! A row is its version (8 bytes), then its key and its value as two protobuf fields. Each field has a tag and a length,
//! even if it is empty. These are the bytes of a `Row` message of the API, so a page of rows is sent with one copy per row.
//! Besides key and value a row takes about 12 bytes. A row with an expiry has two more fields behind the value: its time,
//! and its lease if it has one. Each takes 9 bytes.
//!
//! Keys and values are copied into the row when they are stored. They arrive as slices of a Raft entry, which may
//! itself be a slice of a frame of several megabytes. Keeping the slice would keep the whole frame in memory. When a
//! row is read, it is copied again, into the answer. So no reader keeps a buffer of the table in memory either.

use crate::codec::{crc, mix, varint};
use bytes::Bytes;
use meridian_base::key::Version;

/// When a row ends by itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Expiry {
    /// In milliseconds since 1970, as the stamps of the log count them. 0: the row stays until it is deleted.
    pub at_ms: u64,
    /// The lease that the row is tied to; 0 if there is none. The leader asks at `at_ms` whether the lease goes on.
    pub lease: u64,
}

impl Expiry {
    /// For rows that stay until they are deleted.
    pub const NEVER: Self = Self { at_ms: 0, lease: 0 };

    /// When the TTL ends; 0 if there is none, or if a lease decides.
    pub(super) const fn ttl_end_ms(self) -> u64 {
        if self.lease == 0 { self.at_ms } else { 0 }
    }

    /// The number of fields that a row has behind its value: none, `expires`, or `expires` and `lease`.
    pub(super) const fn fields(self) -> usize {
        match self {
            Self { at_ms: 0, .. } => 0,
            Self { lease: 0, .. } => 1,
            _ => 2,
        }
    }

    /// A number that differs between different expiries; 0 for [`Self::NEVER`].
    const fn digest(self) -> u64 {
        if self.at_ms == 0 { 0 } else { mix(self.at_ms ^ mix(self.lease)) }
    }
}

/// A row without its key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Row {
    /// The value.
    pub value: Bytes,
    /// Version of the row's last write.
    pub version: Version,
    /// When it ends.
    pub expiry: Expiry,
}

/// A row without its key, borrowed from the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RowRef<'a> {
    /// The value.
    pub value: &'a [u8],
    /// Version of the row's last write.
    pub version: Version,
    /// When it ends.
    pub expiry: Expiry,
}

impl RowRef<'_> {
    /// A copy that does not change when the row does.
    #[must_use]
    pub fn to_row(&self) -> Row {
        Row { value: Bytes::copy_from_slice(self.value), version: self.version, expiry: self.expiry }
    }

    /// A number that differs between different rows; `key_crc` is the key's CRC-32.
    pub(super) fn digest(&self, key_crc: u32) -> u64 {
        let value_crc = crc(self.value);
        mix(mix((u64::from(key_crc) << 32) | u64::from(value_crc)) ^ self.version) ^ self.expiry.digest()
    }
}

/// Protobuf tags of the fields of a `Row` message, in the order in which they are stored.
const KEY_TAG: u8 = 0x0A;
const VALUE_TAG: u8 = 0x12;
const EXPIRES_TAG: u8 = 0x21;
const LEASE_TAG: u8 = 0x29;

/// Bytes of a field behind the value: its tag, and a little-endian number.
const EXPIRY_FIELD_BYTES: usize = 9;

/// Bytes of a protobuf field with this content.
fn field_len(content: &[u8]) -> usize {
    let length_bytes = if content.len() < 0x80 { 1 } else { content.len().ilog2() as usize / 7 + 1 };
    1 + length_bytes + content.len()
}

/// Bytes of the encoding of a row.
pub(super) fn encoded_len(key: &[u8], row: RowRef<'_>) -> usize {
    size_of::<Version>() + field_len(key) + field_len(row.value) + row.expiry.fields() * EXPIRY_FIELD_BYTES
}

/// Passes the encoding of a row to `write`, piece by piece.
#[inline]
pub(super) fn encode(key: &[u8], row: RowRef<'_>, mut write: impl FnMut(&[u8])) {
    write(&row.version.to_le_bytes());
    encode_field(KEY_TAG, key, &mut write);
    encode_behind_key(row, write);
}

#[inline(always)]
fn encode_behind_key(row: RowRef<'_>, mut write: impl FnMut(&[u8])) {
    encode_field(VALUE_TAG, row.value, &mut write);
    if row.expiry.at_ms > 0 {
        for (tag, number) in &[(EXPIRES_TAG, row.expiry.at_ms), (LEASE_TAG, row.expiry.lease)][..row.expiry.fields()] {
            write(&[*tag]);
            write(&number.to_le_bytes());
        }
    }
}

#[inline(always)]
fn encode_field(tag: u8, content: &[u8], write: &mut impl FnMut(&[u8])) {
    match content.len() {
        len @ ..0x80 => write(&[tag, len as u8]),
        len @ ..0x4000 => write(&[tag, len as u8 | 0x80, (len >> 7) as u8]),
        len => {
            write(&[tag]);
            write(varint(len as u64).bytes());
        }
    }
    write(content);
}

/// Replaces the row at the start of `room` by one with the same key. `room` must be long enough.
#[inline]
pub(super) fn encode_over(key: &[u8], row: RowRef<'_>, room: &mut [u8]) {
    room[..size_of::<Version>()].copy_from_slice(&row.version.to_le_bytes());
    let mut at = size_of::<Version>() + field_len(key);
    encode_behind_key(row, |piece| {
        room[at..at + piece.len()].copy_from_slice(piece);
        at += piece.len();
    });
}

/// The key of the row that `bytes` begin with.
#[inline(always)]
pub(super) fn key_of(bytes: &[u8]) -> &[u8] {
    split_field(&bytes[size_of::<Version>()..]).0
}

/// An encoded row, borrowed from the table or its history.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredRow<'a> {
    bytes: &'a [u8],
    key: &'a [u8],
    value: &'a [u8],
    /// See [`Expiry::fields`].
    expiry_fields: usize,
}

impl<'a> StoredRow<'a> {
    /// The row that `bytes` begin with. It has at most this many fields behind its value, and fewer if `bytes` end.
    #[inline(always)]
    pub(super) fn read(bytes: &'a [u8], expiry_fields_max: usize) -> Self {
        #[cfg(test)]
        ROWS_READ.set(ROWS_READ.get() + 1);
        let (key, rest) = split_field(&bytes[size_of::<Version>()..]);
        let (value, rest) = split_field(rest);
        let expiry_fields =
            if expiry_fields_max == 0 { 0 } else { expiry_fields_max.min(rest.len() / EXPIRY_FIELD_BYTES) };
        let len = bytes.len() - rest.len() + expiry_fields * EXPIRY_FIELD_BYTES;
        Self { bytes: &bytes[..len], key, value, expiry_fields }
    }

    pub(super) fn bytes(self) -> &'a [u8] {
        self.bytes
    }

    pub(super) fn expiry_fields(self) -> usize {
        self.expiry_fields
    }

    #[inline]
    pub(crate) fn key(self) -> &'a [u8] {
        self.key
    }

    #[inline]
    fn version_and_fields(self) -> (Version, &'a [u8]) {
        let (version, fields) = self.bytes.split_first_chunk().expect("each row begins with its version");
        (Version::from_le_bytes(*version), fields)
    }

    #[inline]
    pub(crate) fn row(self) -> RowRef<'a> {
        let expiry = match self.expiry_fields {
            0 => Expiry::NEVER,
            fields => read_expiry(&self.bytes[self.bytes.len() - fields * EXPIRY_FIELD_BYTES..]),
        };
        RowRef { value: self.value, version: self.version_and_fields().0, expiry }
    }

    #[inline]
    pub(crate) fn parts(self) -> (&'a [u8], RowRef<'a>) {
        (self.key, self.row())
    }

    /// The version, and the other fields as the API's `Row` message encodes them. With `keys_only` those behind the key
    /// are left out, which a reader takes for an empty value.
    #[inline]
    pub(crate) fn encoded_fields(self, keys_only: bool) -> (Version, &'a [u8]) {
        let (version, fields) = self.version_and_fields();
        let left_out = if keys_only { split_field(fields).1.len() } else { 0 };
        (version, &fields[..fields.len() - left_out])
    }

    /// Bytes of the value.
    #[inline]
    pub(crate) fn value_len(self) -> usize {
        self.value.len()
    }

    /// Bytes of key and value.
    pub(crate) fn size(self) -> u64 {
        (self.key.len() + self.value.len()) as u64
    }

    pub(super) fn to_packed(self) -> PackedRow {
        PackedRow(self.bytes.into())
    }
}

fn read_expiry(fields: &[u8]) -> Expiry {
    let number = |at| fields.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u64::from_le_bytes(*bytes));
    Expiry { at_ms: number(1), lease: number(EXPIRY_FIELD_BYTES + 1) }
}

/// An encoded row in an allocation of its own: a large row, or one that was replaced and is still needed.
#[derive(Clone, Debug)]
pub(crate) struct PackedRow(Box<[u8]>);

impl PackedRow {
    pub(crate) fn new(key: &[u8], row: RowRef<'_>) -> Self {
        let mut bytes = Vec::with_capacity(encoded_len(key, row));
        encode(key, row, |piece| bytes.extend_from_slice(piece));
        Self(bytes.into_boxed_slice())
    }

    pub(crate) fn stored(&self) -> StoredRow<'_> {
        StoredRow::read(&self.0, usize::MAX)
    }

    pub(crate) fn row(&self) -> RowRef<'_> {
        self.stored().row()
    }

    /// Bytes of key and value.
    pub(crate) fn size(&self) -> u64 {
        self.stored().size()
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub(super) fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

/// The content of the protobuf field that `bytes` begin with, and the bytes after it.
#[inline(always)]
fn split_field(bytes: &[u8]) -> (&[u8], &[u8]) {
    // Most lengths take one or two bytes.
    match bytes {
        [_, length, rest @ ..] if *length < 0x80 => rest.split_at(usize::from(*length)),
        [_, low, high, rest @ ..] if *high < 0x80 => rest.split_at(usize::from(low & 0x7F) | usize::from(*high) << 7),
        _ => split_long_field(bytes),
    }
}

#[cold]
fn split_long_field(bytes: &[u8]) -> (&[u8], &[u8]) {
    let mut length = 0;
    for (at, byte) in bytes[1..].iter().enumerate() {
        length |= usize::from(byte & 0x7F) << (7 * at);
        if byte & 0x80 == 0 {
            return bytes[at + 2..].split_at(length);
        }
    }
    unreachable!("each length was written to its end")
}

/// Bytes that the processor reads from memory at once.
pub(super) const CACHE_LINE_BYTES: usize = 64;
/// Most cache lines of one row to prefetch. The processor fetches the lines after them by itself.
pub(super) const PREFETCH_LINES: usize = 8;

/// Starts to load the first `lines` cache lines of `bytes`, without waiting for them.
#[inline(always)]
pub(super) fn prefetch(bytes: &[u8], lines: usize) {
    for line in 0..lines {
        let Some(byte) = bytes.get(line * CACHE_LINE_BYTES) else { return };
        prefetch_line(byte);
        // `safe_arch` can prefetch on x86-64 only. On other processors, reading a byte starts the load
        // too, and the processor can go on for a while before it needs the result.
        #[cfg(not(target_arch = "x86_64"))]
        std::hint::black_box(*byte);
    }
}

/// Starts to load the first cache line of `wanted`, where the processor has an instruction for it.
pub(super) fn prefetch_line<T>(wanted: &T) {
    #[cfg(target_arch = "x86_64")]
    safe_arch::prefetch_t0(wanted);
    #[cfg(not(target_arch = "x86_64"))]
    let _ = wanted;
}

#[cfg(test)]
thread_local!(static ROWS_READ: std::cell::Cell<u64> = const { std::cell::Cell::new(0) });

/// How many whole rows `work` reads.
#[cfg(test)]
pub(super) fn rows_read_by(work: impl FnOnce()) -> u64 {
    let before = ROWS_READ.get();
    work();
    ROWS_READ.get() - before
}

#[cfg(test)]
#[path = "tests/row.rs"]
mod tests;
