//! Encodes what entries, snapshots and session tables are made of: integers, length-prefixed bytes, spans. [`Reader`]
//! decodes them, and describes the bytes.

use bytes::Bytes;
use crc32fast::Hasher;
use meridian_base::key::{Span, Tokens};
use std::sync::LazyLock;

pub(super) use meridian_base::codec::{DecodeError, Reader, VARINT_BYTES_MAX};

pub(super) fn put_u64(out: &mut Vec<u8>, n: u64) {
    out.extend_from_slice(&n.to_le_bytes());
}

/// A variable integer.
#[derive(Clone, Copy)]
pub(super) struct Varint {
    bytes: [u8; VARINT_BYTES_MAX],
    last: usize,
}

impl Varint {
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes[..=self.last]
    }
}

pub(super) fn varint(mut n: u64) -> Varint {
    let (mut bytes, mut last) = ([0; VARINT_BYTES_MAX], 0);
    loop {
        bytes[last] = (n as u8) & 0x7F;
        n >>= 7;
        if n == 0 {
            return Varint { bytes, last };
        }
        bytes[last] |= 0x80;
        last += 1;
    }
}

pub(super) fn put_varint(out: &mut Vec<u8>, n: u64) {
    out.extend_from_slice(varint(n).bytes());
}

pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

pub(super) fn put_span(out: &mut Vec<u8>, span: &Span) {
    put_bytes(out, &span.start);
    match &span.end {
        None => out.extend_from_slice(&[0]),
        Some(end) => {
            out.extend_from_slice(&[1]);
            put_bytes(out, end);
        }
    }
}

pub(super) fn put_tokens(out: &mut Vec<u8>, tokens: Option<Tokens>) {
    match tokens {
        None => out.extend_from_slice(&[0]),
        Some(Tokens { first, last }) => {
            out.extend_from_slice(&[1]);
            put_u64(out, first);
            put_u64(out, last);
        }
    }
}

/// Encodes the number of elements, then each of them.
pub(super) fn put_list<T>(out: &mut Vec<u8>, all: &[T], put: impl Fn(&T, &mut Vec<u8>)) {
    put_varint(out, all.len() as u64);
    all.iter().for_each(|one| put(one, out));
}

/// Reads what [`put_list`] has written.
pub(super) fn list<'a, T>(
    reader: &mut Reader<'a>,
    mut read: impl FnMut(&mut Reader<'a>) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    (0..reader.count()?).map(|_| read(reader)).collect()
}

/// Encodes whether there is a value, then the value.
pub(super) fn put_option<T>(out: &mut Vec<u8>, value: Option<&T>, put: impl Fn(&T, &mut Vec<u8>)) {
    out.push(u8::from(value.is_some()));
    value.into_iter().for_each(|value| put(value, out));
}

/// Reads what [`put_option`] has written.
pub(super) fn option<'a, T>(
    reader: &mut Reader<'a>,
    read: impl FnOnce(&mut Reader<'a>) -> Result<T, DecodeError>,
) -> Result<Option<T>, DecodeError> {
    reader.flag()?.then(|| read(reader)).transpose()
}

/// Reads a position in a list.
pub(super) fn index(reader: &mut Reader<'_>) -> Result<u32, DecodeError> {
    u32::try_from(reader.varint()?).or_else(|_| reader.fail("a position is too large"))
}

/// Reads bytes, and copies them out of the buffer.
pub(super) fn copy(reader: &mut Reader<'_>) -> Result<Bytes, DecodeError> {
    Ok(Bytes::copy_from_slice(reader.bytes()?))
}

/// A span that keeps no received buffer in memory.
pub(super) fn copy_span(span: &Span) -> Span {
    Span { start: Bytes::copy_from_slice(&span.start), end: span.end.as_deref().map(Bytes::copy_from_slice) }
}

/// CRC-32. The hasher is cloned because a new one first detects which instructions the processor has, which takes as
/// long as the checksum of a key.
pub(super) fn crc(bytes: &[u8]) -> u32 {
    static EMPTY: LazyLock<Hasher> = LazyLock::new(Hasher::new);
    let mut hasher = EMPTY.clone();
    hasher.update(bytes);
    hasher.finalize()
}

/// Mixes the bits of `n` (the finalizer of SplitMix64). If the mixed numbers of a set are added up, different sets
/// almost surely have different sums.
pub(super) const fn mix(mut n: u64) -> u64 {
    n = n.wrapping_add(0x9E37_79B9_7F4A_7C15);
    n = (n ^ (n >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    n = (n ^ (n >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    n ^ (n >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_integers_round_trip_at_every_length() {
        for shift in 0..64 {
            for n in [(1u64 << shift) - 1, 1 << shift, u64::MAX >> shift] {
                let mut out = Vec::new();
                put_varint(&mut out, n);
                let mut reader = Reader::new(&out);
                assert_eq!(reader.varint(), Ok(n));
                assert_eq!(reader.end(), Ok(()));
            }
        }
    }

    #[test]
    fn a_variable_integer_beyond_64_bits_is_refused() {
        let mut bytes = vec![0xFF; 9];
        bytes.push(2);
        assert!(Reader::new(&bytes).varint().is_err());
        assert!(Reader::new(&[0x80; 11]).varint().is_err());
    }

    #[test]
    fn a_length_beyond_the_end_is_refused_without_allocating() {
        let mut out = Vec::new();
        put_varint(&mut out, u64::MAX);
        assert!(Reader::new(&out).bytes().is_err());
        assert!(Reader::new(&out).count().is_err());
    }
}
