//! Writes and reads the rows of a page by hand, as the bytes of a [`v1::PackedRows`].
//!
//! With the generated code, each row would be a message, with two buffers that are reference-counted. A server would
//! spend most of the time of a scan on these. The bytes are ordinary protobuf, so any client can read them with its own
//! generated code.

use super::v1;
use bytes::{Bytes, BytesMut};
use prost::{
    DecodeError, Message as _,
    encoding::{DecodeContext, decode_key, decode_varint, skip_field},
};

/// Tags of the fields, with their wire types: `PackedRows.rows`; `Row.key`, `.value`, `.version`, `.expires`, `.lease`.
const ROW: u8 = 0x0A;
const KEY: u8 = 0x0A;
const VALUE: u8 = 0x12;
const VERSION: u8 = 0x18;
const EXPIRES: u8 = 0x21;
const LEASE: u8 = 0x29;
/// Tag of `ScanReply.packed_rows`.
pub(super) const PACKED_ROWS: u8 = 0x32;

/// Bytes that a row takes in addition to its key and its value, as an estimate.
pub const ROW_OVERHEAD_BYTES: usize = 24;

/// Packs rows into bytes.
#[derive(Debug)]
pub struct Packer<'a>(&'a mut BytesMut);

impl<'a> Packer<'a> {
    /// Packs into `memory`, and reserves room for `bytes` bytes there. What the memory held is discarded.
    #[must_use]
    pub fn new(memory: &'a mut BytesMut, bytes: usize) -> Self {
        memory.clear();
        memory.reserve(bytes);
        Self(memory)
    }

    /// Appends a row: its version, and the other fields of a [`v1::Row`] as bytes.
    #[inline]
    pub fn push(&mut self, (version, fields): (u64, &[u8])) {
        let version = Head::of_number(VERSION, version);
        let head = Head::new(ROW, (version.len() + fields.len()) as u64);
        for part in [head, version] {
            // Copies the whole array and cuts off the rest, because copying a constant length needs no function call.
            let end = self.0.len() + part.len();
            self.0.extend_from_slice(&part.array);
            self.0.truncate(end);
        }
        self.0.extend_from_slice(fields);
    }

    /// Returns the bytes of all rows.
    #[must_use]
    pub fn finish(self) -> Bytes {
        self.0.split().freeze()
    }
}

/// The parts of a [`v1::Row`], ready to be written.
#[derive(Debug)]
pub struct RowBody<'a> {
    key_head: Head,
    key: &'a [u8],
    value_head: Head,
    value: &'a [u8],
    /// Version, expiry and lease.
    tail: [Head; 3],
}

impl<'a> RowBody<'a> {
    pub(super) fn of(row: &'a v1::Row) -> Self {
        let v1::Row { key, value, version, expires, lease } = row;
        Self::new(key, value, *version, *expires, *lease)
    }

    /// The row with these fields.
    #[inline]
    #[must_use]
    pub fn new(key: &'a [u8], value: &'a [u8], version: u64, expires: u64, lease: u64) -> Self {
        let (key_head, value_head) = (Head::of_bytes(KEY, key), Head::of_bytes(VALUE, value));
        let version = Head::of_number(VERSION, version);
        let tail = [version, Head::of_fixed(EXPIRES, expires), Head::of_fixed(LEASE, lease)];
        Self { key_head, key, value_head, value, tail }
    }

    pub(super) const fn len(&self) -> usize {
        let [version, expires, lease] = &self.tail;
        let tail_len = version.len + expires.len + lease.len;
        self.key_head.len + self.key.len() + self.value_head.len + self.value.len() + tail_len
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        self.key_head.put(out);
        out.extend_from_slice(self.key);
        self.value_head.put(out);
        out.extend_from_slice(self.value);
        self.tail.iter().for_each(|field| field.put(out));
    }
}

/// Most bytes of a [`Head`].
pub(super) const HEAD_BYTES_MAX: usize = 11;

/// The first bytes of a field: its tag, and then its length or its number.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Head {
    array: [u8; HEAD_BYTES_MAX],
    len: usize,
}

impl Head {
    #[inline]
    pub(super) fn new(tag: u8, number: u64) -> Self {
        if number > 0x7F {
            return Self::long(tag, number);
        }
        let mut array = [0; HEAD_BYTES_MAX];
        (array[0], array[1]) = (tag, number as u8);
        Self { array, len: 2 }
    }

    /// Has no loop, because each row of a page has a version of nine bytes.
    #[inline]
    fn long(tag: u8, number: u64) -> Self {
        /// The bit of each byte that says that another follows.
        const MORE: u128 = u128::from_le_bytes([0x80; 16]);
        // Gives each 7 of the lowest 56 bits a byte, by halving the groups.
        let halves = number & 0x0FFF_FFFF | (number & 0x00FF_FFFF_F000_0000) << 4;
        let quarters = halves & 0x0000_3FFF_0000_3FFF | (halves & 0x0FFF_C000_0FFF_C000) << 2;
        let low = quarters & 0x007F_007F_007F_007F | (quarters & 0x3F80_3F80_3F80_3F80) << 1;
        let high = (number >> 56) & 0x7F | (number >> 63) << 8;
        let followed = number.ilog2() as usize / 7;
        let varint = u128::from(high) << 64 | u128::from(low) | MORE & ((1 << (8 * followed)) - 1);
        let bytes = (varint << 8 | u128::from(tag)).to_le_bytes();
        Self { array: *bytes.first_chunk().expect("a head has fewer than 16 bytes"), len: followed + 2 }
    }

    /// The head of a field with bytes. Nothing if there are none, because protobuf leaves out empty fields.
    pub(super) fn of_bytes(tag: u8, bytes: &[u8]) -> Self {
        if bytes.is_empty() { Self::default() } else { Self::new(tag, bytes.len() as u64) }
    }

    /// A whole field with a number. Nothing if it is 0.
    #[inline]
    pub(super) fn of_number(tag: u8, number: u64) -> Self {
        if number == 0 { Self::default() } else { Self::new(tag, number) }
    }

    /// A whole field with a number of 8 bytes. Nothing if it is 0.
    fn of_fixed(tag: u8, number: u64) -> Self {
        if number == 0 {
            return Self::default();
        }
        let mut array = [tag; HEAD_BYTES_MAX];
        array[1..9].copy_from_slice(&number.to_le_bytes());
        Self { array, len: 9 }
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// Appends the head. It copies the whole array and cuts off the rest, because copying a constant length needs no
    /// function call. `out` should have room for [`HEAD_BYTES_MAX`] bytes, otherwise it grows.
    pub(super) fn put(&self, out: &mut Vec<u8>) {
        let end = out.len() + self.len;
        out.extend_from_slice(&self.array);
        out.truncate(end);
    }
}

/// Packs rows into bytes.
#[must_use]
pub fn pack(rows: &[v1::Row]) -> Bytes {
    let bodies = || rows.iter().map(RowBody::of);
    let length: usize = bodies().map(|body| Head::new(ROW, body.len() as u64).len() + body.len()).sum();
    let mut packed = Vec::with_capacity(length + HEAD_BYTES_MAX);
    for body in bodies() {
        Head::new(ROW, body.len() as u64).put(&mut packed);
        body.put(&mut packed);
    }
    packed.into()
}

/// The bytes of a page for a client that has not asked for packed rows, in pieces. The packed rows come first, without
/// the tag of `packed_rows`. The client reads them as the field `rows`, because `ScanReply.rows` and `PackedRows.rows`
/// have the same number.
#[must_use]
pub fn plain_page(mut page: v1::ScanReply) -> Vec<Bytes> {
    let packed = std::mem::take(&mut page.packed_rows);
    vec![packed, page.encode_to_vec().into()]
}

/// The bytes of a page with packed rows, in pieces. The rows are not copied.
#[must_use]
pub fn packed_page(mut page: v1::ScanReply) -> Vec<Bytes> {
    let packed = std::mem::take(&mut page.packed_rows);
    let mut fields = page.encode_to_vec();
    Head::of_bytes(PACKED_ROWS, &packed).put(&mut fields);
    vec![fields.into(), packed]
}

/// Reads packed rows. Their keys and values are slices of `packed`, so nothing is copied.
///
/// # Errors
/// When these are not the bytes of a `PackedRows`.
pub fn unpack(packed: &Bytes) -> Result<Vec<v1::Row>, DecodeError> {
    let mut rows = Vec::new();
    let mut rest: &[u8] = packed;
    while let Some((tag, after)) = rest.split_first() {
        if *tag != ROW {
            let (tag, wire_type) = decode_key(&mut rest)?;
            if tag == u32::from(ROW >> 3) {
                return Err(cut_short());
            }
            skip_field(wire_type, tag, &mut rest, DecodeContext::default())?;
            continue;
        }
        rest = after;
        let row = take(&mut rest)?;
        if rows.is_empty() {
            // An estimate, because the rows of a page usually have similar lengths.
            rows.reserve(1 + rest.len() / (packed.len() - rest.len()));
        }
        let Fields { key, value, version, expires, lease } = fields_of(row)?;
        // The row is made in place here, because moving it would take as long as reading it.
        let (key, value) = (packed.slice_ref(key), packed.slice_ref(value));
        rows.push(v1::Row { key, value, version, expires, lease });
    }
    Ok(rows)
}

/// The fields of a row.
#[derive(Default)]
struct Fields<'a> {
    key: &'a [u8],
    value: &'a [u8],
    version: u64,
    expires: u64,
    lease: u64,
}

#[inline]
fn fields_of(mut rest: &[u8]) -> Result<Fields<'_>, DecodeError> {
    // An empty slice of the row, and not any other one: `Bytes::slice_ref` needs that.
    let mut fields = Fields { key: &rest[..0], value: &rest[..0], ..Fields::default() };
    while let Some((tag, after)) = rest.split_first() {
        let mut after = after;
        match *tag {
            KEY => fields.key = take(&mut after)?,
            VALUE => fields.value = take(&mut after)?,
            VERSION => fields.version = number(&mut after)?,
            EXPIRES => fields.expires = fixed(&mut after)?,
            LEASE => fields.lease = fixed(&mut after)?,
            _ => {
                after = rest;
                let (tag, wire_type) = decode_key(&mut after)?;
                if tag <= u32::from(LEASE >> 3) {
                    return Err(cut_short());
                }
                skip_field(wire_type, tag, &mut after, DecodeContext::default())?;
            }
        }
        rest = after;
    }
    Ok(fields)
}

/// Reads a number of 8 bytes.
fn fixed(rest: &mut &[u8]) -> Result<u64, DecodeError> {
    let bytes = rest.split_off(..8).and_then(|bytes| bytes.first_chunk()).ok_or_else(cut_short)?;
    Ok(u64::from_le_bytes(*bytes))
}

/// Reads a length, and as many bytes as it says.
#[inline]
fn take<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], DecodeError> {
    let length = number(rest)?;
    let taken = usize::try_from(length).ok().and_then(|length| rest.split_off(..length));
    taken.ok_or_else(cut_short)
}

/// Reads a number. Most numbers are short lengths, which are read here without a function call.
#[inline]
fn number(rest: &mut &[u8]) -> Result<u64, DecodeError> {
    match **rest {
        [only, ..] if only < 0x80 => {
            *rest = &rest[1..];
            Ok(u64::from(only))
        }
        [low, high, ..] if high < 0x80 => {
            *rest = &rest[2..];
            Ok(u64::from(low & 0x7F) | u64::from(high) << 7)
        }
        _ => decode_varint(rest),
    }
}

/// The error that prost has for a message that ends too early.
pub(super) fn cut_short() -> DecodeError {
    <v1::Row as prost::Message>::decode(&[KEY, 1][..]).expect_err("a byte is missing")
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn any_row() -> impl Strategy<Value = v1::Row> {
        let bytes = || prop::collection::vec(any::<u8>(), 0..300).prop_map(Bytes::from);
        let number = || prop_oneof![Just(0), 1..300_u64, any::<u64>()];
        (bytes(), bytes(), number(), number(), number()).prop_map(|(key, value, version, expires, lease)| v1::Row {
            key,
            value,
            version,
            expires,
            lease,
        })
    }

    fn pushed(rows: &[v1::Row]) -> Bytes {
        let mut memory = BytesMut::new();
        let mut packer = Packer::new(&mut memory, 0);
        for row in rows {
            packer.push((row.version, &v1::Row { version: 0, ..row.clone() }.encode_to_vec()));
        }
        packer.finish()
    }

    proptest! {
        #[test]
        fn packed_rows_are_those_of_the_message(rows in prop::collection::vec(any_row(), 0..20)) {
            let packed = pushed(&rows);
            prop_assert_eq!(&v1::PackedRows::decode(packed.clone()).unwrap().rows, &rows);
            prop_assert_eq!(&unpack(&pack(&rows)).unwrap(), &rows);
            prop_assert_eq!(&unpack(&packed).unwrap(), &rows);
            let page = v1::ScanReply { next_page_token: "next".into(), ..Default::default() };
            let pieces = plain_page(v1::ScanReply { packed_rows: packed, ..page.clone() });
            prop_assert_eq!(v1::ScanReply::decode(pieces.concat().as_slice()).unwrap(), v1::ScanReply { rows, ..page });
        }

        #[test]
        fn damaged_bytes_are_an_error_or_what_prost_makes_of_them(
            rows in prop::collection::vec(any_row(), 1..4),
            at in any::<prop::sample::Index>(),
            byte in any::<u8>(),
            cut in any::<bool>(),
        ) {
            let mut bytes = pack(&rows).to_vec();
            let at = at.index(bytes.len());
            if cut { bytes.truncate(at) } else { bytes[at] = byte }
            let bytes = Bytes::from(bytes);
            match (unpack(&bytes), v1::PackedRows::decode(bytes)) {
                (Ok(ours), Ok(theirs)) => prop_assert_eq!(ours, theirs.rows),
                (ours, theirs) => prop_assert!(ours.is_err() || theirs.is_err()),
            }
        }
    }

    #[test]
    fn fields_of_a_later_version_are_skipped() {
        let mut bytes = vec![ROW, 6, KEY, 1, b'a', 0x30, 0x80, 0x01];
        bytes.extend([0x12, 2, 1, 2]);
        let row = v1::Row { key: "a".into(), ..Default::default() };
        assert_eq!(unpack(&bytes.into()).unwrap(), [row]);
    }

    #[test]
    fn a_head_has_the_varint_of_prost() {
        for number in (0..64).flat_map(|bits| [1 << bits, u64::MAX >> bits, 0x9E37_79B9_7F4A_7C15 >> bits]) {
            let mut expected = vec![VERSION];
            prost::encoding::encode_varint(number, &mut expected);
            let mut written = Vec::new();
            Head::new(VERSION, number).put(&mut written);
            assert_eq!(written, expected, "{number}");
        }
    }
}
