//! Encodes and decodes the messages between the replicas of a group.
//!
//! A request begins with the format byte and an [`Address`], an answer with a [`Status`]. The rest depends on the kind
//! of the message, which the transport carries. Nodes with different formats already refuse each other when they
//! connect; the format byte is a second check.

use crate::types::{
    Entry, LogId, SnapshotMeta, Types, Vote,
    codec::{self, DecodeError, RaftDecoder},
};
use bytes::{BufMut as _, Bytes, BytesMut};
use meridian_base::key::{PartitionId, ReplicaId};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest, VoteResponse};
use std::time::Duration;

/// The replicas that send and receive a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Address {
    /// The group of both replicas.
    pub group: PartitionId,
    /// The sender.
    pub from: ReplicaId,
    /// The receiver. Another replica of the group on the same node does not answer in its place.
    pub to: ReplicaId,
}

/// How a request was received.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum Status {
    /// The answer follows.
    Ok = 0,
    /// No such replica runs on this node.
    Unknown = 1,
    /// Too many requests are waiting, or a snapshot must wait for memory.
    Busy = 2,
    /// The replica could not carry out the request. It may have stopped.
    Failed = 3,
    /// An earlier request of the same session or snapshot transfer was lost, and the order matters.
    Gap = 4,
    /// The receiver cannot confirm that it leads, or no longer follows the sender.
    NotLeader = 5,
}

impl Status {
    fn of(byte: u8) -> Option<Self> {
        [Self::Ok, Self::Unknown, Self::Busy, Self::Failed, Self::Gap, Self::NotLeader].get(usize::from(byte)).copied()
    }

    /// An answer that consists of this status alone.
    #[must_use]
    pub(crate) fn body(self) -> Bytes {
        Bytes::copy_from_slice(&[self as u8])
    }
}

const ADDRESS_BYTES: usize = 25;

fn begin_request(address: Address, len: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(ADDRESS_BYTES + len);
    out.put_u8(codec::FORMAT);
    put_address(&mut out, address);
    out
}

fn put_address(out: &mut BytesMut, address: Address) {
    out.put_u64(address.group.0);
    out.put_u64(address.from.0);
    out.put_u64(address.to.0);
}

fn read_address(reader: &mut RaftDecoder) -> Result<Address, DecodeError> {
    Ok(Address { group: PartitionId(reader.u64()?), from: ReplicaId(reader.u64()?), to: ReplicaId(reader.u64()?) })
}

/// Decodes the address of a request. The reader is left at the content.
///
/// # Errors
/// When it is damaged.
pub(crate) fn decode_address(body: Bytes) -> Result<(Address, RaftDecoder), DecodeError> {
    let mut reader = RaftDecoder::versioned("message of a replica", body)?;
    Ok((read_address(&mut reader)?, reader))
}

/// Decodes the status of an answer. The reader is left at the content.
///
/// # Errors
/// When it is damaged.
pub(crate) fn decode_status(body: Bytes) -> Result<(Status, RaftDecoder), DecodeError> {
    let mut reader = RaftDecoder::new("answer of a replica", body);
    let status = Status::of(reader.u8()?).ok_or_else(|| reader.damaged("of an unknown status"))?;
    Ok((status, reader))
}

fn answer(put: impl FnOnce(&mut BytesMut)) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(Status::Ok as u8);
    put(&mut out);
    out.freeze()
}

/// Number of an append request. The receiver takes the requests of one session in order and without gaps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Sequence {
    /// Id of the session, unique per sender. 0 for a request that stands alone.
    pub session: u64,
    /// Number of the request in its session, from 0.
    pub number: u64,
}

/// Whether the answer to an append request promises the leader a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lease {
    /// The follower votes for no other replica during one lease. Only a node of 0.8 asks for this, while its saved
    /// map has an old feature level.
    Wanted,
    /// The same, and the answer states the length. The request ends with the byte [`LEASE_WITH_LENGTH`].
    WantedWithLength,
    /// The request ends with the byte [`LEASE_WAIVED`].
    Waived,
}

const LEASE_WAIVED: u8 = 1;
const LEASE_WITH_LENGTH: u8 = 2;

#[must_use]
pub(crate) fn encode_append(
    address: Address,
    sequence: Sequence,
    request: &AppendEntriesRequest<Types>,
    lease: Lease,
) -> Bytes {
    let len: usize = request.entries.iter().map(codec::entry_len).sum();
    let mut out = begin_request(address, 128 + len);
    out.put_u64(sequence.session);
    out.put_u64(sequence.number);
    codec::put_vote(&mut out, &request.vote);
    codec::put_log_id_opt(&mut out, request.prev_log_id.as_ref());
    codec::put_log_id_opt(&mut out, request.leader_commit.as_ref());
    out.put_u32(u32::try_from(request.entries.len()).expect("entries of a request are few"));
    for entry in &request.entries {
        codec::put_entry(&mut out, entry);
    }
    match lease {
        Lease::Wanted => {}
        Lease::WantedWithLength => out.put_u8(LEASE_WITH_LENGTH),
        Lease::Waived => out.put_u8(LEASE_WAIVED),
    }
    out.freeze()
}

/// Decodes the number of an append request. The request follows.
///
/// # Errors
/// When it is damaged.
pub(crate) fn decode_sequence(reader: &mut RaftDecoder) -> Result<Sequence, DecodeError> {
    Ok(Sequence { session: reader.u64()?, number: reader.u64()? })
}

pub(crate) fn decode_append(mut reader: RaftDecoder) -> Result<(AppendEntriesRequest<Types>, Lease), DecodeError> {
    let vote = reader.vote()?;
    let prev_log_id = reader.log_id_opt()?;
    let leader_commit = reader.log_id_opt()?;
    let count = reader.u32()?;
    let entries: Vec<Entry> = (0..count).map(|_| reader.entry()).collect::<Result<_, _>>()?;
    let lease = match *reader.rest() {
        [] => Lease::Wanted,
        [LEASE_WITH_LENGTH] => Lease::WantedWithLength,
        [LEASE_WAIVED] => Lease::Waived,
        _ => return Err(reader.damaged("too long")),
    };
    Ok((AppendEntriesRequest { vote, prev_log_id, entries, leader_commit }, lease))
}

/// The answer to an append request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct AppendResponse {
    pub outcome: Appended,
    /// The length of the follower's promise, if the request has [asked for it](Lease::WantedWithLength).
    pub promise: Option<Duration>,
}

/// What has become of an append request. No release has sent outcome 1.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Appended {
    Success,
    /// The log lacks the entry before those of the request.
    Conflict {
        /// Some positions of the follower's log, which end with its last one. Without them, the leader needs a round trip
        /// for each step of a binary search.
        hint: Vec<LogId>,
    },
    HigherVote(Vote),
}

#[must_use]
pub(crate) fn encode_append_response(response: &AppendResponse) -> Bytes {
    answer(|out| {
        put_appended(out, &response.outcome);
        if let Some(promise) = response.promise {
            out.put_u32(u32::try_from(promise.as_millis()).expect("a stated promise has a limit"));
        }
    })
}

fn put_appended(out: &mut BytesMut, outcome: &Appended) {
    match outcome {
        Appended::Success => out.put_u8(0),
        Appended::Conflict { hint } if hint.is_empty() => out.put_u8(2),
        Appended::Conflict { hint } => {
            out.put_u8(4);
            out.put_u8(u8::try_from(hint.len()).expect("a hint has few positions"));
            for position in hint {
                codec::put_log_id(out, position);
            }
        }
        Appended::HigherVote(vote) => {
            out.put_u8(3);
            codec::put_vote(out, vote);
        }
    }
}

pub(crate) fn decode_append_response(mut reader: RaftDecoder) -> Result<AppendResponse, DecodeError> {
    let outcome = match reader.u8()? {
        0 => Appended::Success,
        2 => Appended::Conflict { hint: Vec::new() },
        3 => Appended::HigherVote(reader.vote()?),
        4 => {
            let count = reader.u8()?;
            Appended::Conflict { hint: (0..count).map(|_| reader.log_id()).collect::<Result<_, _>>()? }
        }
        _ => return Err(reader.damaged("of an unknown outcome")),
    };
    let promise = if reader.is_at_end() { None } else { Some(Duration::from_millis(reader.u32()?.into())) };
    reader.end()?;
    Ok(AppendResponse { outcome, promise })
}

/// Encodes a request for a vote. The kind of the message says whether it is for a pre-vote.
#[must_use]
pub(crate) fn encode_vote(address: Address, request: &VoteRequest<Types>) -> Bytes {
    let mut out = begin_request(address, 64);
    codec::put_vote(&mut out, &request.vote);
    codec::put_log_id_opt(&mut out, request.last_log_id.as_ref());
    out.put_u8(u8::from(request.leadership_transfer_from.is_some()));
    out.freeze()
}

/// Of the leader that has allowed a transfer, the message tells only the term: the one before the candidate's.
pub(crate) fn decode_vote(mut reader: RaftDecoder) -> Result<VoteRequest<Types>, DecodeError> {
    let mut request = VoteRequest::<Types>::new(reader.vote()?, reader.log_id_opt()?);
    let term_before = request.vote.leader_id.term.saturating_sub(1);
    request.leadership_transfer_from = reader.bool()?.then(|| Vote::new_committed(term_before, 0));
    reader.end()?;
    Ok(request)
}

#[must_use]
pub(crate) fn encode_vote_response(response: &VoteResponse<Types>) -> Bytes {
    answer(|out| {
        codec::put_vote(out, &response.vote);
        codec::put_log_id_opt(out, response.last_log_id.as_ref());
        out.put_u8(u8::from(response.vote_granted));
    })
}

pub(crate) fn decode_vote_response(mut reader: RaftDecoder) -> Result<VoteResponse<Types>, DecodeError> {
    let (vote, last_log_id, granted) = (reader.vote()?, reader.log_id_opt()?, reader.bool()?);
    reader.end()?;
    Ok(VoteResponse::new(vote, last_log_id, granted))
}

/// Encodes a leader's request to take over the leadership.
#[must_use]
pub(crate) fn encode_transfer(address: Address, request: &TransferLeaderRequest<Types>) -> Bytes {
    let mut out = begin_request(address, 64);
    codec::put_vote(&mut out, request.from_leader());
    out.put_u64(*request.to_node_id());
    codec::put_log_id_opt(&mut out, request.last_log_id());
    out.freeze()
}

pub(crate) fn decode_transfer(mut reader: RaftDecoder) -> Result<TransferLeaderRequest<Types>, DecodeError> {
    let request = TransferLeaderRequest::new(reader.vote()?, reader.u64()?, reader.log_id_opt()?);
    reader.end()?;
    Ok(request)
}

/// One piece of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SnapshotPiece {
    /// Id of the transfer, unique per sender.
    pub transfer: u64,
    /// Where the piece begins in the snapshot.
    pub offset: u64,
    /// Whether it is the last one.
    pub last: bool,
    /// The size of the whole snapshot. Only an empty first piece says it, and it may leave it out.
    pub snapshot_bytes: Option<u64>,
    /// Vote of the leader that sends the snapshot.
    pub vote: Vote,
    /// Describes the snapshot.
    pub meta: SnapshotMeta,
    pub content: Bytes,
}

impl SnapshotPiece {
    /// Where the next piece begins.
    pub(crate) fn end(&self) -> u64 {
        self.offset + self.content.len() as u64
    }
}

const PIECE_MORE: u8 = 0;
const PIECE_LAST: u8 = 1;
/// The size of the snapshot stands in place of the content.
const PIECE_SIZE: u8 = 2;

#[must_use]
pub(crate) fn encode_piece(address: Address, piece: &SnapshotPiece) -> Bytes {
    let mut out = begin_request(address, 256 + piece.content.len());
    out.put_u64(piece.transfer);
    out.put_u64(piece.offset);
    out.put_u8(match piece.snapshot_bytes {
        Some(_) => PIECE_SIZE,
        None if piece.last => PIECE_LAST,
        None => PIECE_MORE,
    });
    codec::put_vote(&mut out, &piece.vote);
    codec::put_chunk(&mut out, &codec::encode_meta(&piece.meta));
    match piece.snapshot_bytes {
        Some(bytes) => out.put_u64(bytes),
        None => out.put_slice(&piece.content),
    }
    out.freeze()
}

pub(crate) fn decode_piece(mut reader: RaftDecoder) -> Result<SnapshotPiece, DecodeError> {
    let transfer = reader.u64()?;
    let offset = reader.u64()?;
    let form = reader.u8()?;
    let vote = reader.vote()?;
    let meta = codec::decode_meta(&reader.chunk()?)?;
    let (snapshot_bytes, content) = match form {
        PIECE_MORE | PIECE_LAST => (None, reader.rest()),
        PIECE_SIZE => {
            let bytes = reader.u64()?;
            reader.end()?;
            (Some(bytes), Bytes::new())
        }
        _ => return Err(reader.damaged("of an unknown form")),
    };
    Ok(SnapshotPiece { transfer, offset, last: form == PIECE_LAST, snapshot_bytes, vote, meta, content })
}

/// Encodes the answer to a piece: the receiver's vote once the snapshot is installed, nothing before.
#[must_use]
pub(crate) fn encode_piece_response(vote: Option<&Vote>) -> Bytes {
    answer(|out| {
        out.put_u8(u8::from(vote.is_some()));
        if let Some(vote) = vote {
            codec::put_vote(out, vote);
        }
    })
}

pub(crate) fn decode_piece_response(mut reader: RaftDecoder) -> Result<Option<Vote>, DecodeError> {
    let vote = if reader.bool()? { Some(reader.vote()?) } else { None };
    reader.end()?;
    Ok(vote)
}

/// Encodes the question whether the receiver still follows the leader that has this vote.
#[must_use]
pub(crate) fn encode_check(address: Address, vote: &Vote) -> Bytes {
    let mut out = begin_request(address, 32);
    codec::put_vote(&mut out, vote);
    out.freeze()
}

pub(crate) fn decode_check(mut reader: RaftDecoder) -> Result<Vote, DecodeError> {
    let vote = reader.vote()?;
    reader.end()?;
    Ok(vote)
}

/// Encodes that question for many groups: the format byte, their number, then the address and the vote of each. The answer has one
/// [`Status`] for each.
#[must_use]
pub(crate) fn encode_checks(questions: &[(Address, Vote)]) -> Bytes {
    let mut out = BytesMut::with_capacity(8 + 48 * questions.len());
    out.put_u8(codec::FORMAT);
    out.put_u32(u32::try_from(questions.len()).expect("the waiting questions are limited"));
    for (address, vote) in questions {
        put_address(&mut out, *address);
        codec::put_vote(&mut out, vote);
    }
    out.freeze()
}

pub(crate) fn decode_checks(body: Bytes) -> Result<Vec<(Address, Vote)>, DecodeError> {
    let mut reader = RaftDecoder::versioned("leadership checks", body)?;
    let count = reader.u32()?;
    let questions = (0..count).map(|_| Ok((read_address(&mut reader)?, reader.vote()?))).collect::<Result<_, _>>()?;
    reader.end()?;
    Ok(questions)
}

/// A follower's request for a read index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ReadIndexRequest {
    /// Whether the leader may trust its lease.
    pub lease: bool,
    /// The follower's durable vote after the reads had arrived.
    pub follows: Option<Vote>,
}

#[must_use]
pub(crate) fn encode_read_index(address: Address, request: ReadIndexRequest) -> Bytes {
    let mut out = begin_request(address, 32);
    out.put_u8(u8::from(request.lease));
    if let Some(vote) = &request.follows {
        codec::put_vote(&mut out, vote);
    }
    out.freeze()
}

pub(crate) fn decode_read_index(mut reader: RaftDecoder) -> Result<ReadIndexRequest, DecodeError> {
    let lease = reader.bool()?;
    let follows = if reader.is_at_end() { None } else { Some(reader.vote()?) };
    reader.end()?;
    Ok(ReadIndexRequest { lease, follows })
}

#[must_use]
pub(crate) fn encode_read_index_response(at: &LogId) -> Bytes {
    answer(|out| codec::put_log_id(out, at))
}

pub(crate) fn decode_read_index_response(mut reader: RaftDecoder) -> Result<LogId, DecodeError> {
    let at = reader.log_id()?;
    reader.end()?;
    Ok(at)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Cmd, Payload, log_id};

    const ADDRESS: Address = Address { group: PartitionId(5), from: ReplicaId(6), to: ReplicaId(7) };

    fn asked(body: Bytes) -> RaftDecoder {
        let (address, reader) = decode_address(body).unwrap();
        assert_eq!(address, ADDRESS);
        reader
    }

    fn answered(body: Bytes) -> RaftDecoder {
        let (status, reader) = decode_status(body).unwrap();
        assert_eq!(status, Status::Ok);
        reader
    }

    #[test]
    fn decoding_reverses_encoding() {
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(3, 6),
            prev_log_id: Some(log_id(2, 6, 9)),
            entries: vec![
                Entry { log_id: log_id(3, 6, 10), payload: Payload::Blank },
                Entry { log_id: log_id(3, 6, 11), payload: Payload::Normal(Cmd(Bytes::from_static(b"x"))) },
            ],
            leader_commit: None,
        };
        let sequence = Sequence { session: 8, number: 1 };
        for lease in [Lease::Wanted, Lease::WantedWithLength, Lease::Waived] {
            let mut reader = asked(encode_append(ADDRESS, sequence, &request, lease));
            assert_eq!(decode_sequence(&mut reader).unwrap(), sequence);
            assert_eq!(format!("{:?}", decode_append(reader).unwrap()), format!("{:?}", (&request, lease)));
        }
        let conflicts = [Vec::new(), vec![log_id(1, 6, 4), log_id(2, 6, 7)]].map(|hint| Appended::Conflict { hint });
        for outcome in conflicts.into_iter().chain([Appended::Success, Appended::HigherVote(Vote::new(4, 1))]) {
            for promise in [None, Some(Duration::from_millis(900))] {
                let response = AppendResponse { outcome: outcome.clone(), promise };
                assert_eq!(decode_append_response(answered(encode_append_response(&response))).unwrap(), response);
            }
        }
        let stated = AppendResponse { outcome: Appended::Success, promise: Some(Duration::from_millis(900)) };
        assert_eq!(encode_append_response(&stated), [0, 0, 0, 0, 3, 0x84].as_slice());
        assert_eq!(encode_append(ADDRESS, sequence, &request, Lease::WantedWithLength).last(), Some(&2));
        let mut request = VoteRequest::<Types>::new(Vote::new(4, 6), Some(log_id(3, 6, 11)));
        request.leadership_transfer_from = Some(Vote::new_committed(request.vote.leader_id.term - 1, 0));
        assert_eq!(decode_vote(asked(encode_vote(ADDRESS, &request))).unwrap(), request);
        let response = VoteResponse::new(Vote::new(4, 6), None, true);
        assert_eq!(decode_vote_response(answered(encode_vote_response(&response))).unwrap(), response);
        let request = TransferLeaderRequest::new(Vote::new_committed(3, 6), 7, Some(log_id(3, 6, 11)));
        assert_eq!(decode_transfer(asked(encode_transfer(ADDRESS, &request))).unwrap(), request);
        let sent = SnapshotPiece {
            transfer: 1,
            offset: 2,
            last: true,
            snapshot_bytes: None,
            vote: Vote::new_committed(3, 6),
            meta: SnapshotMeta { last_log_id: Some(log_id(1, 2, 3)), ..SnapshotMeta::default() },
            content: Bytes::from_static(b"rows"),
        };
        assert_eq!(decode_piece(asked(encode_piece(ADDRESS, &sent))).unwrap(), sent);
        let offer = SnapshotPiece { last: false, snapshot_bytes: Some(258), content: Bytes::new(), ..sent };
        let encoded = encode_piece(ADDRESS, &offer);
        assert_eq!(encoded[ADDRESS_BYTES + 16], 2);
        assert!(encoded.ends_with(&[0, 0, 0, 0, 0, 0, 1, 2]));
        assert_eq!(decode_piece(asked(encoded)).unwrap(), offer);
        for vote in [None, Some(Vote::new(1, 2))] {
            assert_eq!(decode_piece_response(answered(encode_piece_response(vote.as_ref()))).unwrap(), vote);
        }
        let vote = Vote::new_committed(3, 6);
        assert_eq!(decode_check(asked(encode_check(ADDRESS, &vote))).unwrap(), vote);
        for follows in [None, Some(vote)] {
            let request = ReadIndexRequest { lease: true, follows };
            assert_eq!(decode_read_index(asked(encode_read_index(ADDRESS, request))).unwrap(), request);
        }
        assert_eq!(
            decode_read_index_response(answered(encode_read_index_response(&log_id(1, 2, 3)))).unwrap(),
            log_id(1, 2, 3)
        );
        assert_eq!(decode_status(Status::Gap.body()).unwrap().0, Status::Gap);
        assert!(decode_status(Bytes::from_static(&[99])).is_err());
    }
}
