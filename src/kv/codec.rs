//! Encodes and decodes what entries, snapshots and session tables are made of: integers, length-prefixed bytes, spans.
//!
//! Integers are little-endian. Variable integers are LEB128, at most 10 bytes. A [`Reader`] never panics on damaged
//! bytes. It does not trust a length that it reads: it allocates memory only after it has checked that the buffer has
//! as many bytes.

use bytes::Bytes;
use crc32fast::Hasher;
use meridian_base::key::{Span, Tokens};
use std::{fmt, sync::LazyLock};

/// Bytes that cannot be decoded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DecodeError {
    /// How many bytes had been read when the error was found.
    pub at: usize,
    /// What is wrong.
    pub what: &'static str,
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "byte {}: {}", self.at, self.what)
    }
}

impl std::error::Error for DecodeError {}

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

/// Most bytes of a variable integer.
pub(super) const VARINT_BYTES_MAX: usize = 10;

/// Reads what the `put_` functions have written.
pub(super) struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0 }
    }

    /// Bytes read.
    pub(super) fn at(&self) -> usize {
        self.at
    }

    /// Bytes not yet read.
    pub(super) fn left(&self) -> usize {
        self.bytes.len() - self.at
    }

    pub(super) fn fail<T>(&self, what: &'static str) -> Result<T, DecodeError> {
        Err(DecodeError { at: self.at, what })
    }

    pub(super) fn end(&self) -> Result<(), DecodeError> {
        if self.left() == 0 { Ok(()) } else { self.fail("nothing more was expected") }
    }

    pub(super) fn take(&mut self, length: usize) -> Result<&'a [u8], DecodeError> {
        if length > self.left() {
            return self.fail("the bytes end too early");
        }
        let taken = &self.bytes[self.at..self.at + length];
        self.at += length;
        Ok(taken)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        Ok(self.take(N)?.try_into().expect("took N bytes"))
    }

    pub(super) fn u8(&mut self) -> Result<u8, DecodeError> {
        Ok(self.array::<1>()?[0])
    }

    pub(super) fn flag(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => self.fail("0 or 1 was expected before here"),
        }
    }

    pub(super) fn u64(&mut self) -> Result<u64, DecodeError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    pub(super) fn varint(&mut self) -> Result<u64, DecodeError> {
        let mut n = 0;
        for i in 0..VARINT_BYTES_MAX {
            let byte = self.u8()?;
            if i == VARINT_BYTES_MAX - 1 && byte > 1 {
                break;
            }
            n |= u64::from(byte & 0x7F) << (7 * i);
            if byte & 0x80 == 0 {
                return Ok(n);
            }
        }
        self.fail("a variable integer is longer than 64 bits")
    }

    pub(super) fn bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let length = self.varint()?;
        match usize::try_from(length) {
            Ok(length) => self.take(length),
            Err(_) => self.fail("a length does not fit this machine"),
        }
    }

    /// The number of elements that follow. Each takes at least one byte, so a number above that of the bytes left is an
    /// error.
    pub(super) fn count(&mut self) -> Result<usize, DecodeError> {
        let count = self.varint()?;
        match usize::try_from(count) {
            Ok(count) if count <= self.left() => Ok(count),
            _ => self.fail("more things are announced than bytes are left"),
        }
    }

    /// A span. `own` turns a slice of the buffer into `Bytes`, by sharing the buffer or by copying.
    pub(super) fn span(&mut self, own: impl Fn(&'a [u8]) -> Bytes) -> Result<Span, DecodeError> {
        let start = own(self.bytes()?);
        let end = if self.flag()? { Some(own(self.bytes()?)) } else { None };
        Ok(Span { start, end })
    }

    pub(super) fn tokens(&mut self) -> Result<Option<Tokens>, DecodeError> {
        if !self.flag()? {
            return Ok(None);
        }
        let (first, last) = (self.u64()?, self.u64()?);
        if first > last { self.fail("tokens in the wrong order") } else { Ok(Some(Tokens { first, last })) }
    }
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
