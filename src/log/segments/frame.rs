//! The encoding of segments.
//!
//! ```text
//! segment: magic 8 · format u32 · id u64 · number of the segment u64 · number of its first frame u64 · CRC-32 of the above
//!          frame*
//! frame:   id u64 · number u64 · oldest segment needed u64 · bytes of payload u64 · CRC-32 of the payload · CRC-32 of the above
//!          payload: item*
//! item:    kind u8 · group u64 · replica u64 · fields of that kind
//! ```
//!
//! Numbers are little-endian. Each log has a random id, which every frame repeats. So frames of another log are not
//! taken for frames of this one, and neither is the value of a row that contains the bytes of a frame.

use super::super::{Record, ReplicaKey};
use meridian_base::{
    codec::{DecodeError, Reader},
    key::{PartitionId, ReplicaId},
};
use std::ops::Range;

/// Bytes of the head of a segment, and of the head of a frame.
pub(super) const HEAD_BYTES: usize = 40;

/// Bytes of the frame that ends a segment: a head, and an item with kind, group and replica.
pub(super) const END_BYTES: u64 = HEAD_BYTES as u64 + 1 + 8 + 8;

/// Bytes of an append without its entries: kind, group, replica, first index and number of entries.
pub(super) const APPEND_HEAD_BYTES: u64 = 1 + 4 * 8;

/// Bytes before each entry of an append: its length.
pub(super) const ENTRY_HEAD_BYTES: u64 = 8;

const MAGIC: [u8; 8] = *b"MRDNLOG\n";
const FORMAT: u32 = 1;

const APPEND: u8 = 1;
const VOTE: u8 = 2;
const TRUNCATE: u8 = 3;
const PURGE: u8 = 4;
const COMMITTED: u8 = 5;
const TOMBSTONE: u8 = 6;
const META: u8 = 7;
const END: u8 = 8;

/// The head of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct SegmentHead {
    pub(super) id: u64,
    pub(super) segment: u64,
    /// Number of its first frame.
    pub(super) first: u64,
}

impl SegmentHead {
    pub(super) fn encode(self) -> Vec<u8> {
        let mut head = Vec::with_capacity(HEAD_BYTES);
        head.extend_from_slice(&MAGIC);
        head.extend_from_slice(&FORMAT.to_le_bytes());
        for number in [self.id, self.segment, self.first] {
            put_u64(&mut head, number);
        }
        let crc = crc32fast::hash(&head);
        head.extend_from_slice(&crc.to_le_bytes());
        head
    }

    /// # Errors
    /// A description of what is wrong.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let head = bytes.get(..HEAD_BYTES).ok_or("it is shorter than its head")?;
        let mut rest = Reader::new(&head[MAGIC.len()..]);
        let format = rest.u32().unwrap_or_default();
        if !head.starts_with(&MAGIC) {
            return Err("it does not begin as a segment of a log".into());
        }
        if format != FORMAT {
            return Err(format!("format {format} is not known, {FORMAT} is"));
        }
        let (covered, crc) = head.split_at(HEAD_BYTES - 4);
        if crc32fast::hash(covered).to_le_bytes() != crc {
            return Err("the checksum of its head is wrong".into());
        }
        let mut number = || rest.u64().unwrap_or_default();
        Ok(Self { id: number(), segment: number(), first: number() })
    }
}

/// The head of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FrameHead {
    pub(super) number: u64,
    /// Number of the oldest segment that was needed when the frame was written.
    pub(super) oldest: u64,
    /// Bytes of the payload.
    pub(super) len: u64,
    payload_crc: u32,
}

impl FrameHead {
    /// Decodes the head that `bytes` begin with. `None` if it is damaged, belongs to another log, or is no head.
    pub(super) fn decode(id: u64, bytes: &[u8]) -> Option<Self> {
        let head = bytes.get(..HEAD_BYTES).filter(|head| head.starts_with(&id.to_le_bytes()))?;
        let mut rest = Reader::new(&head[8..]);
        let (number, oldest, len) = (rest.u64().ok()?, rest.u64().ok()?, rest.u64().ok()?);
        let found = Self { number, oldest, len, payload_crc: rest.u32().ok()? };
        (rest.u32().ok()? == crc32fast::hash(&head[..HEAD_BYTES - 4])).then_some(found)
    }

    /// The payload of the frame that `bytes` begin with. `None` if it is not complete or not as it was written.
    pub(super) fn payload<'a>(&self, bytes: &'a [u8]) -> Option<&'a [u8]> {
        let end = usize::try_from(self.len).ok()?.checked_add(HEAD_BYTES)?;
        bytes.get(HEAD_BYTES..end).filter(|payload| crc32fast::hash(payload) == self.payload_crc)
    }
}

/// Empties `frame` and reserves the bytes of its head.
pub(super) fn begin(frame: &mut Vec<u8>) {
    frame.clear();
    frame.resize(HEAD_BYTES, 0);
}

/// Fills in the head of a frame whose payload is complete.
pub(super) fn finish(frame: &mut [u8], id: u64, number: u64, oldest: u64) {
    let (head, payload) = frame.split_at_mut(HEAD_BYTES);
    for (i, value) in [id, number, oldest, payload.len() as u64].into_iter().enumerate() {
        head[i * 8..][..8].copy_from_slice(&value.to_le_bytes());
    }
    head[32..36].copy_from_slice(&crc32fast::hash(payload).to_le_bytes());
    let crc = crc32fast::hash(&head[..36]);
    head[36..].copy_from_slice(&crc.to_le_bytes());
}

/// An item of a payload, as it is decoded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Item<'a> {
    /// A record of a replica.
    Record(ReplicaKey, Change<'a>),
    /// A value of the node.
    Meta { name: &'a str, value: &'a [u8] },
    /// The segment ends here. The next frame is in the next segment.
    End,
}

/// A decoded [`Record`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Change<'a> {
    Append { first: u64, entries: Vec<&'a [u8]> },
    Vote(&'a [u8]),
    Truncate { from: u64 },
    Purge { upto: u64, marker: &'a [u8] },
    Committed(&'a [u8]),
    Tombstone,
}

pub(super) fn put_record(frame: &mut Vec<u8>, key: ReplicaKey, record: &Record) {
    match record {
        Record::Append { first, entries } | Record::Rewrite { first, entries } => {
            put_append(frame, key, *first, entries.iter().map(|entry| [&*entry.head, &*entry.body]))
        }
        Record::Vote(vote) => put_vote(frame, key, vote),
        Record::Truncate { from } => {
            put_kind(frame, TRUNCATE, key);
            put_u64(frame, *from);
        }
        Record::Purge { upto, marker } => put_purge(frame, key, *upto, marker),
        Record::Committed(hint) => put_committed(frame, key, hint),
        Record::Tombstone => put_tombstone(frame, key),
    }
}

/// Adds an append. Each entry has two pieces.
pub(super) fn put_append<'a>(
    frame: &mut Vec<u8>,
    key: ReplicaKey,
    first: u64,
    entries: impl ExactSizeIterator<Item = [&'a [u8]; 2]>,
) {
    put_kind(frame, APPEND, key);
    put_u64(frame, first);
    put_u64(frame, entries.len() as u64);
    for [head, body] in entries {
        put_u64(frame, (head.len() + body.len()) as u64);
        frame.extend_from_slice(head);
        frame.extend_from_slice(body);
    }
}

pub(super) fn put_vote(frame: &mut Vec<u8>, key: ReplicaKey, vote: &[u8]) {
    put_kind(frame, VOTE, key);
    put_bytes(frame, vote);
}

pub(super) fn put_purge(frame: &mut Vec<u8>, key: ReplicaKey, upto: u64, marker: &[u8]) {
    put_kind(frame, PURGE, key);
    put_u64(frame, upto);
    put_bytes(frame, marker);
}

pub(super) fn put_committed(frame: &mut Vec<u8>, key: ReplicaKey, hint: &[u8]) {
    put_kind(frame, COMMITTED, key);
    put_bytes(frame, hint);
}

pub(super) fn put_tombstone(frame: &mut Vec<u8>, key: ReplicaKey) {
    put_kind(frame, TOMBSTONE, key);
}

pub(super) fn put_meta(frame: &mut Vec<u8>, name: &str, value: &[u8]) {
    put_kind(frame, META, ReplicaKey::default());
    put_bytes(frame, name.as_bytes());
    put_bytes(frame, value);
}

pub(super) fn put_end(frame: &mut Vec<u8>) {
    put_kind(frame, END, ReplicaKey::default());
}

fn put_kind(frame: &mut Vec<u8>, kind: u8, key: ReplicaKey) {
    frame.push(kind);
    put_u64(frame, key.0.0);
    put_u64(frame, key.1.0);
}

fn put_u64(frame: &mut Vec<u8>, number: u64) {
    frame.extend_from_slice(&number.to_le_bytes());
}

fn put_bytes(frame: &mut Vec<u8>, bytes: &[u8]) {
    put_u64(frame, bytes.len() as u64);
    frame.extend_from_slice(bytes);
}

/// The items of a payload, in order, each with its place in it. `None` if it cannot be decoded.
pub(super) fn items(payload: &[u8]) -> Option<Vec<(Item<'_>, Range<usize>)>> {
    let mut rest = Reader::new(payload);
    let mut items = Vec::new();
    while rest.left() > 0 {
        let start = rest.at();
        let item = read_item(&mut rest).ok()?;
        items.push((item, start..rest.at()));
    }
    Some(items)
}

fn read_bytes<'a>(rest: &mut Reader<'a>) -> Result<&'a [u8], DecodeError> {
    let count = usize::try_from(rest.u64()?).unwrap_or(usize::MAX);
    rest.take(count)
}

fn read_item<'a>(rest: &mut Reader<'a>) -> Result<Item<'a>, DecodeError> {
    let kind = rest.u8()?;
    let key = (PartitionId(rest.u64()?), ReplicaId(rest.u64()?));
    let change = match kind {
        APPEND => {
            let (first, count) = (rest.u64()?, rest.u64()?);
            if first.checked_add(count).is_none() {
                return rest.fail("too many entries");
            }
            Change::Append { first, entries: (0..count).map(|_| read_bytes(rest)).collect::<Result<_, _>>()? }
        }
        VOTE => Change::Vote(read_bytes(rest)?),
        TRUNCATE => Change::Truncate { from: rest.u64()? },
        PURGE => Change::Purge { upto: rest.u64()?, marker: read_bytes(rest)? },
        COMMITTED => Change::Committed(read_bytes(rest)?),
        TOMBSTONE => Change::Tombstone,
        META => {
            let name = std::str::from_utf8(read_bytes(rest)?).or_else(|_| rest.fail("a name is no text"))?;
            return Ok(Item::Meta { name, value: read_bytes(rest)? });
        }
        END => return Ok(Item::End),
        _ => return rest.fail("an unknown kind of record"),
    };
    Ok(Item::Record(key, change))
}
