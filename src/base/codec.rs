//! The error of all decoders, and the reader for log files, log entries and snapshots of partitions.
//!
//! Integers are little-endian. Variable integers are LEB128, at most 10 bytes. A [`Reader`] never panics on damaged
//! bytes. It does not trust a length that it reads: it allocates memory only after it has checked that the buffer has
//! as many bytes.

use crate::{
    error::{Error, ErrorKind},
    key::{Span, Tokens},
};
use bytes::Bytes;
use std::io;

/// Bytes could not be decoded.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{what}: {why}")]
pub struct DecodeError {
    /// What the bytes should have been.
    pub what: &'static str,
    /// What is wrong with them.
    pub why: String,
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Self {
        Self::new(ErrorKind::Corrupt, error.to_string())
    }
}

impl From<DecodeError> for io::Error {
    fn from(damaged: DecodeError) -> Self {
        Self::new(io::ErrorKind::InvalidData, damaged)
    }
}

/// Most bytes of a variable integer.
pub const VARINT_BYTES_MAX: usize = 10;

/// Reads fields from the front of a slice. Each method returns an error if too few bytes are left.
#[derive(Debug)]
pub struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    /// A reader at the start of these bytes.
    #[inline]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0 }
    }

    /// Bytes read.
    #[inline]
    pub fn at(&self) -> usize {
        self.at
    }

    /// Bytes not yet read.
    #[inline]
    pub fn left(&self) -> usize {
        self.bytes.len() - self.at
    }

    /// The error for damage at the current position.
    #[cold]
    pub fn fail<T>(&self, why: &'static str) -> Result<T, DecodeError> {
        Err(DecodeError { what: "damaged data", why: format!("byte {}: {why}", self.at) })
    }

    /// Checks that all bytes were read.
    #[inline]
    pub fn end(&self) -> Result<(), DecodeError> {
        if self.left() == 0 { Ok(()) } else { self.fail("nothing more was expected") }
    }

    /// The next `length` bytes.
    #[inline]
    pub fn take(&mut self, length: usize) -> Result<&'a [u8], DecodeError> {
        if length > self.left() {
            return self.fail("the bytes end too early");
        }
        let taken = &self.bytes[self.at..self.at + length];
        self.at += length;
        Ok(taken)
    }

    /// The next `N` bytes.
    #[inline]
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        Ok(self.take(N)?.try_into().expect("took N bytes"))
    }

    /// One byte.
    #[inline]
    pub fn u8(&mut self) -> Result<u8, DecodeError> {
        Ok(self.array::<1>()?[0])
    }

    /// A byte that must be 0 or 1.
    #[inline]
    pub fn flag(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => self.fail("0 or 1 was expected before here"),
        }
    }

    /// An integer of four bytes.
    #[inline]
    pub fn u32(&mut self) -> Result<u32, DecodeError> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    /// An integer of eight bytes.
    #[inline]
    pub fn u64(&mut self) -> Result<u64, DecodeError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// A variable integer.
    #[inline]
    pub fn varint(&mut self) -> Result<u64, DecodeError> {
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

    /// Bytes after their length, which is a variable integer.
    #[inline]
    pub fn bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let length = self.varint()?;
        match usize::try_from(length) {
            Ok(length) => self.take(length),
            Err(_) => self.fail("a length does not fit this machine"),
        }
    }

    /// The number of elements that follow. Each takes at least one byte, so a number above that of the bytes left is an
    /// error.
    #[inline]
    pub fn count(&mut self) -> Result<usize, DecodeError> {
        let count = self.varint()?;
        match usize::try_from(count) {
            Ok(count) if count <= self.left() => Ok(count),
            _ => self.fail("more things are announced than bytes are left"),
        }
    }

    /// A span. `own` turns a slice of the buffer into `Bytes`, by sharing the buffer or by copying.
    #[inline]
    pub fn span(&mut self, own: impl Fn(&'a [u8]) -> Bytes) -> Result<Span, DecodeError> {
        let start = own(self.bytes()?);
        let end = if self.flag()? { Some(own(self.bytes()?)) } else { None };
        Ok(Span { start, end })
    }

    /// A range of tokens, after a flag that says whether there is one.
    #[inline]
    pub fn tokens(&mut self) -> Result<Option<Tokens>, DecodeError> {
        if !self.flag()? {
            return Ok(None);
        }
        let (first, last) = (self.u64()?, self.u64()?);
        if first > last { self.fail("tokens in the wrong order") } else { Ok(Some(Tokens { first, last })) }
    }
}
