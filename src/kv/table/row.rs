//! How one row is stored in memory, and how rows are fetched from memory before they are needed.
//!
//! A row is one allocation: its version (8 bytes), then its key and its value as two protobuf fields. Each field has a
//! tag and a length, even if it is empty. These are the bytes of a `Row` message of the API, so a page of rows is sent
//! with one copy per row. Besides key and value a row takes about 12 bytes. A row that ends by itself has two more
//! fields behind the value: when it ends, and its lease if it has one. Each takes 9 bytes.
//!
//! Keys and values are copied into the row when they are stored. They arrive as slices of a Raft entry, which may
//! itself be a slice of a frame of several megabytes. Keeping the slice would keep the whole frame in memory. When a
//! row is read, it is copied again, into the answer. Reference counting would avoid no copy there, and would cost 32
//! bytes per row and one more cache miss per read.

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

/// The fields behind the value: none, `expires`, or `expires` and `lease`. Both are little-endian and have a fixed size.
struct Tail {
    bytes: [u8; 18],
    len: usize,
}

impl Tail {
    fn of(expiry: Expiry) -> Self {
        let mut tail = Self { bytes: [0; 18], len: 0 };
        if expiry.at_ms > 0 {
            tail.bytes[0] = EXPIRES_TAG;
            tail.bytes[1..9].copy_from_slice(&expiry.at_ms.to_le_bytes());
            tail.len = 9;
            if expiry.lease > 0 {
                tail.bytes[9] = LEASE_TAG;
                tail.bytes[10..].copy_from_slice(&expiry.lease.to_le_bytes());
                tail.len = 18;
            }
        }
        tail
    }

    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    #[cold]
    fn read(tail: &[u8]) -> Expiry {
        let number = |at| tail.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u64::from_le_bytes(*bytes));
        Expiry { at_ms: number(1), lease: number(10) }
    }
}

/// A row with its key, in one allocation.
#[derive(Clone, Debug)]
pub(crate) struct PackedRow(Box<[u8]>);

impl PackedRow {
    pub(crate) fn new(key: &[u8], value: &[u8], version: Version, expiry: Expiry) -> Self {
        let (key_length, value_length) = (varint(key.len() as u64), varint(value.len() as u64));
        let (version, tail) = (version.to_le_bytes(), Tail::of(expiry));
        let (key_head, value_head) = ([KEY_TAG], [VALUE_TAG]);
        let parts: [&[u8]; 8] =
            [&version, &key_head, key_length.bytes(), key, &value_head, value_length.bytes(), value, tail.bytes()];
        Self(parts.concat().into_boxed_slice())
    }

    fn version_and_fields(&self) -> (Version, &[u8]) {
        let (version, fields) = self.0.split_first_chunk().expect("each row begins with its version");
        (Version::from_le_bytes(*version), fields)
    }

    pub(crate) fn key(&self) -> &[u8] {
        split_field(self.version_and_fields().1).0
    }

    pub(crate) fn row(&self) -> RowRef<'_> {
        self.parts().1
    }

    pub(crate) fn parts(&self) -> (&[u8], RowRef<'_>) {
        let (version, fields) = self.version_and_fields();
        let (key, rest) = split_field(fields);
        let (value, tail) = split_field(rest);
        let expiry = if tail.is_empty() { Expiry::NEVER } else { Tail::read(tail) };
        (key, RowRef { value, version, expiry })
    }

    /// The version, and the other fields as the API's `Row` message encodes them. With `keys_only` those behind the key
    /// are left out, which a reader takes for an empty value.
    pub(crate) fn encoded_fields(&self, keys_only: bool) -> (Version, &[u8]) {
        let (version, fields) = self.version_and_fields();
        let left_out = if keys_only { split_field(fields).1.len() } else { 0 };
        (version, &fields[..fields.len() - left_out])
    }

    /// Replaces everything except for the key. If the lengths stay, this happens in place: that allocates nothing, and
    /// rows that were stored in key order stay next to each other in memory.
    pub(super) fn set(&mut self, value: &[u8], version: Version, expiry: Expiry) {
        let (key, rest) = split_field(self.version_and_fields().1);
        let (old_value, old_tail) = split_field(rest);
        let tail = Tail::of(expiry);
        if (old_value.len(), old_tail.len()) == (value.len(), tail.len) {
            let tail_at = self.0.len() - tail.len;
            self.0[tail_at..].copy_from_slice(tail.bytes());
            self.0[tail_at - value.len()..tail_at].copy_from_slice(value);
            self.0[..size_of::<Version>()].copy_from_slice(&version.to_le_bytes());
        } else {
            *self = Self::new(key, value, version, expiry);
        }
    }

    /// Bytes of key and value.
    pub(crate) fn size(&self) -> u64 {
        let (key, row) = self.parts();
        (key.len() + row.value.len()) as u64
    }

    /// Prefetches the first `lines` cache lines of the row.
    pub(super) fn prefetch(&self, lines: usize) {
        prefetch(&self.0, lines);
    }
}

/// The content of the protobuf field that `bytes` begin with, and the bytes after it.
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
const CACHE_LINE_BYTES: usize = 64;
/// How many rows ahead of its position a scan prefetches.
const ROWS_AHEAD: usize = 8;
/// Most cache lines of one row to prefetch. The processor fetches the lines after them by itself.
pub(crate) const PREFETCH_LINES: usize = 8;

/// Starts to load the first `lines` cache lines of `bytes`, without waiting for them.
pub(super) fn prefetch(bytes: &[u8], lines: usize) {
    for line in bytes.chunks(CACHE_LINE_BYTES).take(lines) {
        prefetch_line(&line[0]);
        // `safe_arch` can prefetch on x86-64 only. On other processors, reading a byte starts the load
        // too, and the processor can go on for a while before it needs the result.
        #[cfg(not(target_arch = "x86_64"))]
        std::hint::black_box(line[0]);
    }
}

/// Starts to load the first cache line of `wanted`, where the processor has an instruction for it.
pub(super) fn prefetch_line<T>(wanted: &T) {
    #[cfg(target_arch = "x86_64")]
    safe_arch::prefetch_t0(wanted);
    #[cfg(not(target_arch = "x86_64"))]
    let _ = wanted;
}

/// Returns the same rows, and starts to load each of them [`ROWS_AHEAD`] rows before it is returned. Neighbouring rows
/// may lie anywhere in memory, so without this a scan would wait for each row in turn.
pub(crate) fn prefetch_ahead<'a>(
    rows: impl Iterator<Item = &'a PackedRow> + Clone,
    lines: usize,
) -> impl Iterator<Item = &'a PackedRow> {
    let mut next = rows.clone();
    next.by_ref().take(ROWS_AHEAD).for_each(|row| row.prefetch(lines));
    rows.inspect(move |_| {
        if let Some(row) = next.next() {
            row.prefetch(lines);
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The allocator rounds sizes up: one byte more would take 32 bytes more.
    #[test]
    fn a_row_of_16_and_100_bytes_takes_128() {
        assert_eq!(PackedRow::new(&[7; 16], &[7; 100], Version::MAX, Expiry::NEVER).0.len(), 128);
    }
}
