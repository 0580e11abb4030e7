//! Session tokens: what a client has seen, so that its later reads with the consistency `SESSION` see at least that.
//!
//! Every answer of the API has a token. A client joins the tokens of its answers and sends the result with its next
//! read. To join two tokens, append the bytes of one to the other, in any language. [`SessionToken::join`] makes a
//! shorter token that means the same.
//!
//! Pure. A token is a sequence of records, one for each partition that was seen:
//!
//! | bytes | content |
//! |---|---|
//! | 1 | format: 1 |
//! | 8 | partition; 0, the partition of the placement driver, stands for the map of the cluster |
//! | 8 | log index that the partition had applied; for the map, its version |
//! | 8 | highest version of a row at that index; 0 for the map |
//!
//! Numbers are big-endian. A record whose partition has bit 62 set names an epoch of that partition's bounds in the place of
//! the log index. Clients need not know that to join tokens.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use meridian_base::{
    error::Error,
    key::{DRIVER, PartitionId, Version},
};
use std::collections::BTreeMap;

/// Size of a record.
pub const RECORD_BYTES: usize = 25;
/// Most records in a token.
pub const RECORDS_MAX: usize = 16_384;
const FORMAT: u8 = 1;
/// Marks the record of an epoch. No id of a partition gets this high.
const EPOCH_MARK: u64 = 1 << 62;

/// What was seen of one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Seen {
    /// The log index up to which the replica had applied the log when it answered.
    pub index: u64,
    /// The highest version of a row in that replica at that index.
    pub version: Version,
}

fn record(partition: PartitionId, seen: Seen) -> [u8; RECORD_BYTES] {
    let mut record = [FORMAT; RECORD_BYTES];
    for (at, number) in [partition.0, seen.index, seen.version].into_iter().enumerate() {
        record[1 + 8 * at..][..8].copy_from_slice(&number.to_be_bytes());
    }
    record
}

/// What a session has seen of each partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SessionToken {
    seen: BTreeMap<PartitionId, Seen>,
}

impl SessionToken {
    /// The token of one answer.
    #[must_use]
    pub fn of(partition: PartitionId, seen: Seen) -> Self {
        Self { seen: BTreeMap::from([(partition, seen)]) }
    }

    /// The bytes of [`Self::of`].
    #[must_use]
    pub fn encoded(partition: PartitionId, seen: Seen) -> Bytes {
        Bytes::copy_from_slice(&record(partition, seen))
    }

    /// The token of an answer that was routed by this version of the map.
    #[must_use]
    pub fn of_map(version: u64) -> Self {
        Self::of(DRIVER, Seen { index: version, version: 0 })
    }

    /// The version of the map that reads of this session need at least; 0 if any will do.
    #[must_use]
    pub fn map_version(&self) -> u64 {
        self.seen(DRIVER).map_or(0, |seen| seen.index)
    }

    /// What a token needs besides the version of a map, if that has an older epoch of the partition than the replica that has answered.
    #[must_use]
    #[inline]
    pub fn of_missed_changes(partition: PartitionId, in_map: u64, answered: u64) -> Option<Self> {
        // A key needs two changes to leave a partition and come back.
        let epoch = Seen { index: answered, version: 0 };
        (answered >= in_map + 2).then(|| Self::of(PartitionId(partition.0 | EPOCH_MARK), epoch))
    }

    /// The epochs of bounds that a map must have at least, to route the reads of this session.
    pub fn epochs(&self) -> impl Iterator<Item = (PartitionId, u64)> {
        let marked = self.seen.range(PartitionId(EPOCH_MARK)..);
        marked.map(|(partition, seen)| (PartitionId(partition.0 & !EPOCH_MARK), seen.index))
    }

    /// Whether any map of this version can route the reads of this session.
    #[must_use]
    #[inline]
    pub fn fits_every_map_of(&self, version: u64) -> bool {
        let has_epochs = self.seen.last_key_value().is_some_and(|(partition, _)| partition.0 >= EPOCH_MARK);
        !has_epochs && self.map_version() <= version
    }

    /// Decodes a token, or several that were appended to each other. No bytes mean that nothing was seen yet.
    ///
    /// # Errors
    /// `INVALID_FIELD` if it is damaged or too long.
    pub fn decode(mut bytes: Bytes) -> Result<Self, Error> {
        if !bytes.len().is_multiple_of(RECORD_BYTES) || bytes.len() > RECORD_BYTES * RECORDS_MAX {
            return Err(Error::field("session_token", "the session token is damaged or too long"));
        }
        let mut token = Self::default();
        while bytes.has_remaining() {
            if bytes.get_u8() != FORMAT {
                return Err(Error::field("session_token", "the session token comes from another version of Meridian"));
            }
            let partition = PartitionId(bytes.get_u64());
            token.see(partition, Seen { index: bytes.get_u64(), version: bytes.get_u64() });
        }
        Ok(token)
    }

    /// Encodes the token for a request.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(self.seen.len() * RECORD_BYTES);
        self.seen.iter().for_each(|(partition, seen)| bytes.put_slice(&record(*partition, *seen)));
        bytes.freeze()
    }

    /// Adds what another token has seen. Keeps all partitions: without one of them, a read could miss a write
    /// unnoticed.
    pub fn join(&mut self, other: &Self) {
        for (partition, seen) in &other.seen {
            self.see(*partition, *seen);
        }
    }

    /// What was seen of a partition.
    #[must_use]
    pub fn seen(&self, partition: PartitionId) -> Option<Seen> {
        self.seen.get(&partition).copied()
    }

    /// All partitions that were seen, in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = (PartitionId, Seen)> {
        self.seen.iter().map(|(partition, seen)| (*partition, *seen))
    }

    fn see(&mut self, partition: PartitionId, seen: Seen) {
        let entry = self.seen.entry(partition).or_default();
        entry.index = entry.index.max(seen.index);
        entry.version = entry.version.max(seen.version);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joining_two_tokens_is_the_same_as_appending_one_to_the_other() {
        let a = SessionToken::of(PartitionId(1), Seen { index: 5, version: 50 });
        let mut b = SessionToken::of(PartitionId(1), Seen { index: 9, version: 40 });
        b.join(&SessionToken::of(PartitionId(2), Seen { index: 1, version: 1 }));
        let appended = SessionToken::decode([a.encode(), b.encode()].concat().into()).unwrap();
        let mut joined = a;
        joined.join(&b);
        assert_eq!(joined, appended);
        assert_eq!(joined.seen(PartitionId(1)), Some(Seen { index: 9, version: 50 }));
        assert_eq!(SessionToken::decode(joined.encode()).unwrap(), joined);
    }

    #[test]
    fn a_damaged_token_is_refused() {
        let token = SessionToken::of(PartitionId(1), Seen::default()).encode();
        assert!(SessionToken::decode(token.slice(1..)).is_err());
        let mut other = token.to_vec();
        other[0] = 2;
        assert!(SessionToken::decode(other.into()).is_err());
        assert!(SessionToken::decode(vec![FORMAT; RECORD_BYTES * (RECORDS_MAX + 1)].into()).is_err());
    }

    #[test]
    fn the_bytes_are_those_of_format_1() {
        let token = SessionToken::of(PartitionId(2), Seen { index: 3, version: 4 }).encode();
        assert_eq!(
            token.as_ref(),
            [[1].as_slice(), &2u64.to_be_bytes(), &3u64.to_be_bytes(), &4u64.to_be_bytes()].concat()
        );
    }
}
