//! The id of a transaction over several partitions, and the lock that it holds on a row.

use super::codec::{DecodeError, Reader, VARINT_BYTES_MAX, copy, put_bytes, put_span, put_u64, put_varint};
use super::item::{Item, RowRange, WriteId};
use bytes::Bytes;
use meridian_base::error::{Error, ErrorKind};
use meridian_base::key::{Span, Version, printable, successor};
use std::fmt;

/// Identifies one attempt at a transaction over several partitions. It is a place in the write session of its coordinator:
/// part `n` of the transaction has the sequence `sequence + n` there.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TransactionId {
    /// The random id of the session.
    pub session: u128,
    /// When the session was opened.
    pub opened: Version,
    /// The sequence of the first part.
    pub sequence: u64,
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}-{}", self.session >> 96, self.sequence)
    }
}

impl TransactionId {
    /// Most bytes of an encoded id.
    pub(super) const BYTES_MAX: usize = 16 + 8 + VARINT_BYTES_MAX;

    /// The identity of one part in the session table.
    pub(super) const fn of_part(&self, part: u32, acknowledged_below: u64) -> WriteId {
        let sequence = self.sequence.saturating_add(part as u64);
        WriteId { client: self.session, opened: self.opened, sequence, acknowledged_below, is_part: false }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.session.to_be_bytes());
        put_u64(out, self.opened);
        put_varint(out, self.sequence);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { session: u128::from_be_bytes(reader.array()?), opened: reader.u64()?, sequence: reader.varint()? })
    }
}

/// The keys that a request wants to read or write.
#[derive(Clone, Copy, Debug)]
pub enum Keys<'a> {
    /// One key.
    One(&'a [u8]),
    /// A range. In a hashed keyspace it stands for the keys of all tokens.
    Range(&'a Span),
}

impl Keys<'_> {
    /// The same keys as a span, which keeps no received buffer in memory.
    pub(super) fn to_span(self) -> Span {
        match self {
            Self::One(key) => Span { start: Bytes::copy_from_slice(key), end: Some(successor(key)) },
            Self::Range(span) => super::codec::copy_span(span),
        }
    }

    pub(super) fn overlap(self, other: &Span) -> bool {
        match self {
            Self::One(key) => other.contains(key),
            Self::Range(span) => span.overlaps(other),
        }
    }
}

/// A lock that a request has met.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Lock {
    /// The transaction that holds it.
    pub holder: TransactionId,
    /// The first locked key of those that the request wants.
    pub key: Bytes,
    /// The key or range of the request that contains it.
    pub wanted: Span,
}

impl Item {
    /// The keys that it writes.
    #[inline]
    #[must_use]
    pub fn keys(&self) -> Keys<'_> {
        self.range().map_or(Keys::One(&self.key), |range| Keys::Range(&range.span))
    }
}

impl RowRange {
    /// Whether it has one of these keys. It overlaps another range whatever its tokens are.
    pub(super) fn overlaps(&self, keys: Keys<'_>) -> bool {
        match keys {
            Keys::One(key) => self.contains(key),
            Keys::Range(span) => self.span.overlaps(span),
        }
    }
}

impl Lock {
    /// The lock on a range that overlaps the wanted keys.
    pub(super) fn on_range(holder: TransactionId, range: &Span, wanted: Keys<'_>) -> Self {
        let wanted = wanted.to_span();
        Self { holder, key: range.start.clone().max(wanted.start.clone()), wanted }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        self.holder.encode(out);
        put_bytes(out, &self.key);
        put_span(out, &self.wanted);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let holder = TransactionId::decode(reader)?;
        Ok(Self { holder, key: copy(reader)?, wanted: reader.span(Bytes::copy_from_slice)? })
    }
}

impl From<Lock> for Error {
    fn from(lock: Lock) -> Self {
        let message =
            format!("{} is locked by transaction {}, which has not ended in time", printable(&lock.key), lock.holder);
        Self::new(ErrorKind::RowLocked, message).with("transaction", lock.holder)
    }
}
