//! Encodes log entries, votes, log positions and memberships, for the disk and for messages between nodes.
//!
//! The encoding is written by hand, because openraft's own serialization is not meant for storage. Integers are
//! big-endian. A decoded command shares the bytes from which it was decoded.
//!
//! Invariants:
//! * every value that is stored on its own begins with [`FORMAT`], and decoding reports any other first byte as an
//!   unknown format;
//! * decoding never panics and never reads past the end, whatever the bytes are.

use crate::types::{Cmd, Entry, LogId, Membership, Payload, SnapshotMeta, StoredMembership, Vote, log_id};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use meridian_base::key::NodeId;
use meridian_log::EntryBytes;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) use meridian_base::codec::DecodeError;

/// First byte of everything that this module writes to the disk.
pub(crate) const FORMAT: u8 = 1;

/// A membership with more members than this is damaged.
const MEMBERS_MAX: usize = 1 << 10;

const BLANK: u8 = 0;
const NORMAL: u8 = 1;
const MEMBERSHIP: u8 = 2;

/// Reads Raft's types from the front of some bytes, with integers in network byte order.
/// Every method returns an error if too few bytes are left.
#[derive(Debug)]
pub(crate) struct RaftDecoder {
    bytes: Bytes,
    what: &'static str,
}

impl RaftDecoder {
    /// A reader of `bytes`. `what` names them in errors.
    #[must_use]
    pub(crate) fn new(what: &'static str, bytes: Bytes) -> Self {
        Self { bytes, what }
    }

    /// A reader of `bytes` that begin with [`FORMAT`].
    pub(crate) fn versioned(what: &'static str, bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Self::new(what, bytes);
        if reader.u8()? == FORMAT { Ok(reader) } else { Err(reader.damaged("of an unknown format version")) }
    }

    /// The error for a value that is damaged; `why` says how.
    #[must_use]
    pub(crate) fn damaged(&self, why: &'static str) -> DecodeError {
        DecodeError { what: self.what, why: format!("damaged: {why}") }
    }

    fn need(&self, len: usize) -> Result<(), DecodeError> {
        if self.bytes.len() < len { Err(self.damaged("too short")) } else { Ok(()) }
    }

    pub(crate) fn u8(&mut self) -> Result<u8, DecodeError> {
        self.need(1)?;
        Ok(self.bytes.get_u8())
    }

    pub(crate) fn u16(&mut self) -> Result<u16, DecodeError> {
        self.need(2)?;
        Ok(self.bytes.get_u16())
    }

    pub(crate) fn u32(&mut self) -> Result<u32, DecodeError> {
        self.need(4)?;
        Ok(self.bytes.get_u32())
    }

    pub(crate) fn u64(&mut self) -> Result<u64, DecodeError> {
        self.need(8)?;
        Ok(self.bytes.get_u64())
    }

    /// A byte that must be 0 or 1.
    pub(crate) fn bool(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(self.damaged("neither true nor false")),
        }
    }

    /// Bytes after their length, which takes four bytes. They share the memory of the input.
    pub(crate) fn chunk(&mut self) -> Result<Bytes, DecodeError> {
        let len = self.u32()? as usize;
        self.need(len)?;
        Ok(self.bytes.split_to(len))
    }

    /// All remaining bytes.
    pub(crate) fn rest(&mut self) -> Bytes {
        std::mem::take(&mut self.bytes)
    }

    /// Whether all bytes have been read.
    pub(crate) fn is_at_end(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Returns an error if bytes are left.
    pub(crate) fn end(&self) -> Result<(), DecodeError> {
        if self.bytes.is_empty() { Ok(()) } else { Err(self.damaged("too long")) }
    }

    pub(crate) fn log_id(&mut self) -> Result<LogId, DecodeError> {
        Ok(log_id(self.u64()?, self.u64()?, self.u64()?))
    }

    pub(crate) fn log_id_opt(&mut self) -> Result<Option<LogId>, DecodeError> {
        if self.bool()? { self.log_id().map(Some) } else { Ok(None) }
    }

    pub(crate) fn vote(&mut self) -> Result<Vote, DecodeError> {
        let (term, replica) = (self.u64()?, self.u64()?);
        Ok(if self.bool()? { Vote::new_committed(term, replica) } else { Vote::new(term, replica) })
    }

    pub(crate) fn membership(&mut self) -> Result<Membership, DecodeError> {
        let mut configs = Vec::new();
        for _ in 0..self.u8()? {
            let count = self.count()?;
            configs.push((0..count).map(|_| self.u64()).collect::<Result<BTreeSet<_>, _>>()?);
        }
        let count = self.count()?;
        let nodes: BTreeMap<u64, NodeId> =
            (0..count).map(|_| Ok((self.u64()?, NodeId(self.u64()?)))).collect::<Result<_, DecodeError>>()?;
        if configs.is_empty() && nodes.is_empty() {
            return Ok(Membership::default());
        }
        Membership::new(configs, nodes).map_err(|_| self.damaged("a membership without voters or without their nodes"))
    }

    fn count(&mut self) -> Result<usize, DecodeError> {
        let count = usize::from(self.u16()?);
        if count > MEMBERS_MAX { Err(self.damaged("too many members")) } else { Ok(count) }
    }

    /// An entry, without the format byte.
    pub(crate) fn entry(&mut self) -> Result<Entry, DecodeError> {
        let log_id = self.log_id()?;
        let payload = match self.u8()? {
            BLANK => Payload::Blank,
            NORMAL => Payload::Normal(Cmd(self.chunk()?)),
            MEMBERSHIP => Payload::Membership(self.membership()?),
            _ => return Err(self.damaged("of an unknown kind")),
        };
        Ok(Entry { log_id, payload })
    }
}

pub(crate) fn put_log_id(out: &mut BytesMut, log_id: &LogId) {
    out.put_u64(log_id.leader_id.term);
    out.put_u64(log_id.leader_id.node_id);
    out.put_u64(log_id.index);
}

pub(crate) fn put_log_id_opt(out: &mut BytesMut, log_id: Option<&LogId>) {
    out.put_u8(u8::from(log_id.is_some()));
    if let Some(log_id) = log_id {
        put_log_id(out, log_id);
    }
}

pub(crate) fn put_vote(out: &mut BytesMut, vote: &Vote) {
    out.put_u64(vote.leader_id.term);
    out.put_u64(vote.leader_id.node_id);
    out.put_u8(u8::from(vote.committed));
}

/// Appends the length and then the bytes.
pub(crate) fn put_chunk(out: &mut BytesMut, chunk: &[u8]) {
    put_length(out, chunk);
    out.put_slice(chunk);
}

fn put_length(out: &mut BytesMut, chunk: &[u8]) {
    out.put_u32(u32::try_from(chunk.len()).expect("commands and chunks are far below 4 GiB"));
}

pub(crate) fn put_membership(out: &mut BytesMut, membership: &Membership) {
    let configs = membership.get_joint_config();
    out.put_u8(u8::try_from(configs.len()).expect("a membership has at most two configurations"));
    for config in configs {
        out.put_u16(u16::try_from(config.len()).expect("members are few"));
        config.iter().for_each(|id| out.put_u64(*id));
    }
    out.put_u16(u16::try_from(membership.nodes().count()).expect("members are few"));
    for (id, node) in membership.nodes() {
        out.put_u64(*id);
        out.put_u64(node.0);
    }
}

/// Appends an entry, without the format byte.
pub(crate) fn put_entry(out: &mut BytesMut, entry: &Entry) {
    let command = put_entry_head(out, entry);
    out.put_slice(&command);
}

/// Appends an entry without its command, and returns the command. The command is the last part of an entry. It is empty
/// for entries without one.
fn put_entry_head(out: &mut BytesMut, entry: &Entry) -> Bytes {
    put_log_id(out, &entry.log_id);
    match &entry.payload {
        Payload::Blank => out.put_u8(BLANK),
        Payload::Normal(command) => {
            out.put_u8(NORMAL);
            put_length(out, &command.0);
            return command.0.clone();
        }
        Payload::Membership(membership) => {
            out.put_u8(MEMBERSHIP);
            put_membership(out, membership);
        }
    }
    Bytes::new()
}

/// Size of an encoded entry without its content, including the format byte.
const ENTRY_HEAD_BYTES: usize = 30;

/// Approximate size of an encoded entry.
#[must_use]
pub(crate) fn entry_len(entry: &Entry) -> usize {
    ENTRY_HEAD_BYTES
        + match &entry.payload {
            Payload::Blank => 0,
            Payload::Normal(command) => command.0.len(),
            Payload::Membership(membership) => 64 + 32 * membership.nodes().count(),
        }
}

fn encode(len: usize, put: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut out = BytesMut::with_capacity(len);
    out.put_u8(FORMAT);
    put(&mut out);
    out.freeze()
}

fn decode<T>(
    what: &'static str,
    bytes: &Bytes,
    read: impl FnOnce(&mut RaftDecoder) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let mut reader = RaftDecoder::versioned(what, bytes.clone())?;
    let value = read(&mut reader)?;
    reader.end()?;
    Ok(value)
}

/// Encodes an entry for the log. The command is not copied.
#[must_use]
pub(crate) fn encode_entry(entry: &Entry) -> EntryBytes {
    let mut body = Bytes::new();
    let head = encode(ENTRY_HEAD_BYTES, |out| body = put_entry_head(out, entry));
    EntryBytes { head, body }
}

pub(crate) fn decode_entry(bytes: &Bytes) -> Result<Entry, DecodeError> {
    decode("log entry", bytes, RaftDecoder::entry)
}

#[must_use]
pub(crate) fn encode_vote(vote: &Vote) -> Bytes {
    encode(18, |out| put_vote(out, vote))
}

pub(crate) fn decode_vote(bytes: &Bytes) -> Result<Vote, DecodeError> {
    decode("vote", bytes, RaftDecoder::vote)
}

#[must_use]
pub(crate) fn encode_log_id(log_id: &LogId) -> Bytes {
    encode(25, |out| put_log_id(out, log_id))
}

pub(crate) fn decode_log_id(bytes: &Bytes) -> Result<LogId, DecodeError> {
    decode("log position", bytes, RaftDecoder::log_id)
}

/// Encodes the description of a snapshot.
#[must_use]
pub(crate) fn encode_meta(meta: &SnapshotMeta) -> Bytes {
    encode(128, |out| {
        put_log_id_opt(out, meta.last_log_id.as_ref());
        put_log_id_opt(out, meta.last_membership.log_id().as_ref());
        put_membership(out, meta.last_membership.membership());
    })
}

pub(crate) fn decode_meta(bytes: &Bytes) -> Result<SnapshotMeta, DecodeError> {
    decode("snapshot description", bytes, |reader| {
        let last_log_id = reader.log_id_opt()?;
        let membership_log_id = reader.log_id_opt()?;
        let last_membership = StoredMembership::new(membership_log_id, reader.membership()?);
        Ok(SnapshotMeta { last_log_id, last_membership })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn joint() -> Membership {
        let nodes: BTreeMap<u64, NodeId> = [(1, NodeId(10)), (2, NodeId(20)), (3, NodeId(30))].into();
        Membership::new(vec![[1, 2].into(), [2, 3].into()], nodes).unwrap()
    }

    fn entries() -> Vec<Entry> {
        [Payload::Blank, Payload::Normal(Cmd(Bytes::from_static(b"put"))), Payload::Membership(joint())]
            .into_iter()
            .map(|payload| Entry { log_id: log_id(2, 3, 4), payload })
            .collect()
    }

    #[test]
    fn stored_bytes_are_golden() {
        let position = "000000000000000200000000000000030000000000000004";
        let members = "02\
                       000200000000000000010000000000000002\
                       000200000000000000020000000000000003\
                       0003\
                       0000000000000001000000000000000a\
                       00000000000000020000000000000014\
                       0000000000000003000000000000001e";
        let stored: Vec<String> = entries().iter().map(|entry| hex(&encode_entry(entry).joined())).collect();
        assert_eq!(
            stored,
            [format!("01{position}00"), format!("01{position}0100000003707574"), format!("01{position}02{members}")]
        );
        assert_eq!(hex(&encode_vote(&Vote::new_committed(7, 9))), "010000000000000007000000000000000901");
        assert_eq!(hex(&encode_log_id(&log_id(2, 3, 4))), format!("01{position}"));
        let meta =
            SnapshotMeta { last_log_id: Some(log_id(2, 3, 4)), last_membership: StoredMembership::new(None, joint()) };
        assert_eq!(hex(&encode_meta(&meta)), format!("0101{position}00{members}"));
        assert_eq!(decode_meta(&encode_meta(&meta)).unwrap(), meta);
        assert_eq!(decode_meta(&encode_meta(&SnapshotMeta::default())).unwrap(), SnapshotMeta::default());
    }

    #[test]
    fn what_is_stored_comes_back_and_shares_its_bytes() {
        for entry in entries() {
            let bytes = encode_entry(&entry).joined();
            let back = decode_entry(&bytes).unwrap();
            assert_eq!(back, entry);
            if let Payload::Normal(Cmd(command)) = back.payload {
                assert!(bytes.as_ptr_range().contains(&command.as_ptr()), "no copy");
            }
        }
        for vote in [Vote::new(1, 2), Vote::new_committed(3, 4)] {
            assert_eq!(decode_vote(&encode_vote(&vote)).unwrap(), vote);
        }
    }

    #[test]
    fn damage_at_any_place_is_an_error() {
        for entry in entries() {
            let whole = encode_entry(&entry).joined();
            for len in 0..whole.len() {
                assert!(decode_entry(&whole.slice(..len)).is_err(), "truncated to {len}");
            }
            let mut longer = whole.to_vec();
            longer.push(0);
            assert!(decode_entry(&longer.into()).is_err());
            let mut other = whole.to_vec();
            other[0] = 9;
            assert_eq!(decode_entry(&other.into()).unwrap_err().why, "damaged: of an unknown format version");
        }
    }
}
