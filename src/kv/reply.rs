//! Replies: the result of each write of a command, and the encoding in which sessions store it.

use super::bounds::NotOwned;
use super::checks::Failed;
use super::codec::{DecodeError, Reader, copy, put_bytes, put_span, put_tokens, put_u64, put_varint};
use super::lock::Lock;
use super::table::{Expiry, Row};
use bytes::Bytes;
use meridian_base::error::{Error, ErrorKind, Outcome};
use meridian_base::key::{Span, Tokens, VERSION_COUNTER_BITS, Version, printable};

/// The reply to one write of a command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reply {
    /// The result of the write.
    pub answer: Answer,
    /// Whether this is the answer to an earlier attempt of the same write. Then this attempt changed nothing.
    pub replayed: bool,
}

impl Reply {
    /// The highest version in the reply; 0 if it has none.
    #[must_use]
    pub fn version(&self) -> Version {
        match &self.answer {
            Ok(Effect::Single(result)) => result.version,
            Ok(Effect::Batch { items, .. }) => items.iter().map(|result| result.version).max().unwrap_or_default(),
            Ok(Effect::Transaction(result)) => result.as_ref().as_ref().map_or(0, |committed| committed.version),
            Ok(Effect::DeleteRange(_) | Effect::Done | Effect::Step(_) | Effect::Etcd(_)) | Err(_) => 0,
        }
    }
}

/// What the write did, or why it was refused. A refused write changed nothing.
pub type Answer = Result<Effect, Refusal>;

/// What a write did; one variant for each kind of operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// To [`super::Op::Single`].
    Single(ItemResult),
    /// To [`super::Op::Batch`].
    Batch {
        /// Whether every condition held and everything was written.
        applied: bool,
        /// One result for each item, in order.
        items: Vec<ItemResult>,
    },
    /// To [`super::Op::DeleteRange`].
    DeleteRange(Box<RangeDeletion>),
    /// To [`super::Op::Transaction`]: what it has written, or the checks and conditions that do not hold.
    Transaction(Box<Result<Committed, Failed>>),
    /// To [`super::Op::Step`]. Sessions never remember it.
    Step(Box<Vote>),
    /// To [`super::Op::Etcd`], which has no session.
    Etcd(Box<Result<meridian_etcd::Reply, meridian_etcd::Fault>>),
    /// To the other operations.
    Done,
}

/// What a partition answers to a [`Step`](super::Step) of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Vote {
    /// The part is prepared: its rows are locked until the transaction ends.
    Prepared {
        /// The time at which it was prepared.
        at: Version,
        /// One for each item of the part.
        previews: Vec<Preview>,
    },
    /// A check or a condition does not hold, or an item was refused. Nothing is locked.
    Unmet {
        /// What does not hold, by positions in the part.
        failed: Failed,
        /// The first refusal of an item.
        refusal: Option<Refusal>,
        /// One for each item of the part.
        previews: Vec<Preview>,
    },
    /// Another transaction locks one of the rows.
    Locked(Lock),
    /// A read or a write waits for one of the rows, and goes first. The leader answers this without a log entry.
    Wanted,
    /// The partition has as many open transactions as it may have.
    Full,
    /// The part has no record here, and will never get one.
    Over {
        /// Sessions that were opened at or before this are refused here.
        horizon: Version,
    },
    /// The anchor remembers this answer under the caller's session.
    Answered(Answer),
    /// The anchor's log says that the transaction is committed, with this version.
    Committed(Version),
    /// This entry of the anchor's log has aborted the transaction.
    Aborted,
    /// The partition has no record of the transaction any more.
    Finished {
        /// Where its positions end.
        end: Option<Bytes>,
    },
}

/// The row that an item of a transaction over several partitions has found, and what the item would do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Preview {
    /// The result if the transaction is not applied, with the number that an increment would give.
    pub(super) found: ItemResult,
    /// Whether the item only changes when the row ends.
    pub(super) keeps_version: bool,
}

/// The result of a transaction that was applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Committed {
    /// The version of all its rows.
    pub version: Version,
    /// One result for each item, in order.
    pub items: Vec<ItemResult>,
}

/// The result of a write to one row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ItemResult {
    /// False if the condition did not hold. In a batch, false if any of the conditions did not hold. Then nothing was
    /// written.
    pub applied: bool,
    /// Version of the write. If it was not applied, the version of the existing row, or 0 if there is none.
    pub version: Version,
    /// Whether the row existed before.
    pub existed: bool,
    /// The row as it was before, if the write asked for it and the row existed.
    pub previous: Option<Row>,
    /// The number after an increment, or the number of rows that a range had.
    pub number: Option<i64>,
}

/// The result of a range deletion.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeDeletion {
    /// Rows deleted.
    pub count: u64,
    /// The part of the requested keys that lies in this partition: its rows were deleted.
    pub covered: Span,
    /// Hashed layout: the requested tokens that this partition owns.
    pub covered_tokens: Option<Tokens>,
    /// Whether it is the answer to one of several [parts](super::WriteId::is_part).
    pub is_part: bool,
}

/// Why a write changed nothing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// A key lies in another partition. Sessions do not remember this refusal, since the write can still be applied by
    /// the partition that owns the key.
    NotOwned(Box<NotOwned>),
    /// The partition has forgotten the session, or its answer to this write. An earlier attempt may have been applied.
    SessionExpired {
        /// The partition refuses sessions that were opened at or before this, unless it still remembers them.
        horizon: Version,
    },
    /// The session's opening time is further in the future than clocks may differ.
    SessionAhead {
        /// The opening time that the client sent.
        opened: Version,
    },
    /// The client used this sequence for another operation before, or its id belongs to a session with another opening
    /// time.
    SequenceReused {
        /// The sequence.
        sequence: u64,
    },
    /// A deletion with `must_exist` found no row.
    NotFound {
        /// Its key.
        key: Bytes,
    },
    /// An increment met a value that is not a decimal 64-bit number.
    NotANumber {
        /// Its key.
        key: Bytes,
    },
    /// An increment's sum does not fit 64 bits.
    NumberOverflow {
        /// Its key.
        key: Bytes,
    },
    /// A transaction over several partitions locks one of the rows. Sessions do not remember this refusal: the leader
    /// proposes the write again when the lock has ended.
    Locked(Box<Lock>),
    /// A batch names a key twice.
    KeyRepeated {
        /// The key.
        key: Bytes,
    },
}

impl From<NotOwned> for Refusal {
    fn from(refusal: NotOwned) -> Self {
        Self::NotOwned(Box::new(refusal))
    }
}

impl From<Refusal> for Error {
    /// A refused write changed nothing, so the outcome is "not applied", with one exception. If the session was
    /// forgotten, an earlier attempt of the same write may have been applied. Only the client knows whether it made an
    /// earlier attempt, so the outcome is "unknown".
    fn from(refusal: Refusal) -> Self {
        let outcome = match &refusal {
            Refusal::SessionExpired { .. } => Outcome::Unknown,
            Refusal::NotOwned(_)
            | Refusal::Locked(_)
            | Refusal::SessionAhead { .. }
            | Refusal::SequenceReused { .. }
            | Refusal::NotFound { .. }
            | Refusal::NotANumber { .. }
            | Refusal::NumberOverflow { .. }
            | Refusal::KeyRepeated { .. } => Outcome::NotApplied,
        };
        refusal.into_plain_error().outcome(outcome)
    }
}

impl Refusal {
    fn into_plain_error(self) -> Error {
        match self {
            Self::NotOwned(refusal) => (*refusal).into(),
            Self::Locked(lock) => (*lock).into(),
            Self::SessionExpired { horizon } => Error::new(
                ErrorKind::SessionExpired,
                "the partition no longer remembers this session's answers; open a new session, and repeat the write \
                 only if no earlier attempt can have been applied",
            )
            .with("horizon", horizon),
            Self::SessionAhead { opened } => Error::new(
                ErrorKind::SessionAhead,
                format!(
                    "the session was opened at {} ms, too far ahead of the partition's time: use `opened` as \
                     OpenSession gave it, open the session through another node, and check the nodes' clocks",
                    opened >> VERSION_COUNTER_BITS
                ),
            )
            .in_field("session.opened"),
            Self::SequenceReused { sequence } => Error::new(
                ErrorKind::SequenceReused,
                format!("sequence {sequence} of this session was used for another request"),
            ),
            Self::NotFound { key } => {
                Error::new(ErrorKind::NotFound, format!("there is no row {} to delete", printable(&key)))
            }
            Self::NotANumber { key } => {
                Error::new(ErrorKind::NotANumber, format!("the value of {} is not a decimal number", printable(&key)))
            }
            Self::NumberOverflow { key } => {
                Error::new(ErrorKind::NumberOverflow, format!("the sum for {} does not fit 64 bits", printable(&key)))
            }
            Self::KeyRepeated { key } => Error::new(
                ErrorKind::InvalidField,
                format!("{} is written twice; the keys of a batch must be distinct", printable(&key)),
            )
            .in_field("items"),
        }
    }

    /// Whether a repetition must get the same refusal. Otherwise the refusal depends on when the write arrived, and at
    /// which partition, so a repetition is checked again.
    pub(super) fn is_final(&self) -> bool {
        match self {
            Self::NotFound { .. }
            | Self::NotANumber { .. }
            | Self::NumberOverflow { .. }
            | Self::KeyRepeated { .. } => true,
            Self::NotOwned(_)
            | Self::Locked(_)
            | Self::SessionExpired { .. }
            | Self::SessionAhead { .. }
            | Self::SequenceReused { .. } => false,
        }
    }
}

const SINGLE: u8 = 1;
const BATCH: u8 = 2;
const DELETE_RANGE: u8 = 3;
const COMMITTED: u8 = 4;
const NOT_COMMITTED: u8 = 5;
const DONE: u8 = 6;
const DELETED_PART: u8 = 7;
/// Comes before the answer to an item of a batch that is not atomic.
const OF_ITEM: u8 = 8;
const NOT_FOUND: u8 = 16;
const NOT_A_NUMBER: u8 = 17;
const NUMBER_OVERFLOW: u8 = 18;
const KEY_REPEATED: u8 = 19;
const SESSION_EXPIRED: u8 = 20;

const APPLIED: u8 = 1;
const EXISTED: u8 = 2;
const PREVIOUS: u8 = 4;
const NUMBER: u8 = 8;
/// The previous row ends by itself.
const ENDS: u8 = 16;

/// Bytes that a session counts for the result of one item of a batch, besides the previous value. Part of the
/// replicated state, see `session`.
const ITEM_RESULT_BYTES: usize = 80;
/// Bytes that a session counts for the result of a range deletion, besides its keys.
const RANGE_DELETION_BYTES: usize = 96;
/// Bytes that a session counts for the result of a transaction, besides its items or the checks that do not hold.
const TRANSACTION_BYTES: usize = 80;

/// Bytes that a session counts for remembering `answer`, besides a fixed number for each answer.
pub(super) fn heap_bytes(answer: &Answer) -> u64 {
    let previous = |result: &ItemResult| result.previous.as_ref().map_or(0, |row| row.value.len());
    let item = |result: &ItemResult| ITEM_RESULT_BYTES + previous(result);
    let bytes = match answer {
        Ok(Effect::Single(result)) => previous(result),
        Ok(Effect::Batch { items, .. }) => items.iter().map(item).sum::<usize>(),
        Ok(Effect::Transaction(result)) => match result.as_ref() {
            Ok(committed) => TRANSACTION_BYTES + committed.items.iter().map(item).sum::<usize>(),
            Err(failed) => TRANSACTION_BYTES + failed.bytes(),
        },
        Ok(Effect::DeleteRange(deleted)) => {
            RANGE_DELETION_BYTES + deleted.covered.start.len() + deleted.covered.end.as_ref().map_or(0, Bytes::len)
        }
        Ok(Effect::Done | Effect::Step(_) | Effect::Etcd(_)) => 0,
        Err(
            Refusal::NotFound { key }
            | Refusal::NotANumber { key }
            | Refusal::NumberOverflow { key }
            | Refusal::KeyRepeated { key },
        ) => key.len(),
        Err(
            Refusal::NotOwned(_)
            | Refusal::Locked(_)
            | Refusal::SessionExpired { .. }
            | Refusal::SessionAhead { .. }
            | Refusal::SequenceReused { .. },
        ) => 0,
    };
    bytes as u64
}

/// Whether the answer to a batch returns a previous row.
pub(super) fn has_previous(answer: &Answer) -> bool {
    matches!(answer, Ok(Effect::Batch { items, .. }) if items.iter().any(|item| item.previous.is_some()))
}

/// As [`encode`], with whether it answers an item of a batch that is not atomic.
pub(super) fn encode_remembered(answer: &Answer, is_item: bool, out: &mut Vec<u8>) {
    out.extend(is_item.then_some(OF_ITEM));
    encode(answer, out);
}

/// Reads the bytes of [`encode_remembered`].
pub(super) fn decode_remembered(reader: &mut Reader<'_>) -> Result<(Answer, bool), DecodeError> {
    match reader.u8()? {
        OF_ITEM => Ok((decode(reader)?, true)),
        tag => Ok((decode_after(tag, reader)?, false)),
    }
}

/// Encodes an answer that a session remembers.
///
/// # Panics
/// For a refusal that depends on where and when the write arrived. Sessions never remember those.
pub(super) fn encode(answer: &Answer, out: &mut Vec<u8>) {
    let refusal = |out: &mut Vec<u8>, tag, key: &Bytes| {
        out.extend_from_slice(&[tag]);
        put_bytes(out, key);
    };
    match answer {
        Ok(Effect::Single(result)) => {
            out.extend_from_slice(&[SINGLE]);
            encode_item(result, out);
        }
        Ok(Effect::Batch { applied, items }) => {
            out.extend_from_slice(&[BATCH, u8::from(*applied)]);
            encode_items(items, out);
        }
        Ok(Effect::Transaction(result)) => match result.as_ref() {
            Ok(Committed { version, items }) => {
                out.extend_from_slice(&[COMMITTED]);
                put_u64(out, *version);
                encode_items(items, out);
            }
            Err(failed) => {
                out.extend_from_slice(&[NOT_COMMITTED]);
                failed.encode(out);
            }
        },
        Ok(Effect::DeleteRange(deleted)) => {
            out.extend_from_slice(&[if deleted.is_part { DELETED_PART } else { DELETE_RANGE }]);
            put_varint(out, deleted.count);
            put_span(out, &deleted.covered);
            put_tokens(out, deleted.covered_tokens);
        }
        Ok(Effect::Done) => out.extend_from_slice(&[DONE]),
        Err(Refusal::NotFound { key }) => refusal(out, NOT_FOUND, key),
        Err(Refusal::NotANumber { key }) => refusal(out, NOT_A_NUMBER, key),
        Err(Refusal::NumberOverflow { key }) => refusal(out, NUMBER_OVERFLOW, key),
        Err(Refusal::KeyRepeated { key }) => refusal(out, KEY_REPEATED, key),
        Err(Refusal::SessionExpired { horizon }) => {
            out.extend_from_slice(&[SESSION_EXPIRED]);
            put_u64(out, *horizon);
        }
        Ok(Effect::Step(_) | Effect::Etcd(_))
        | Err(
            Refusal::NotOwned(_) | Refusal::Locked(_) | Refusal::SessionAhead { .. } | Refusal::SequenceReused { .. },
        ) => {
            unreachable!("{answer:?} is never remembered")
        }
    }
}

/// Decodes an answer that a session remembers. Keys and values are copied out of the buffer.
pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Answer, DecodeError> {
    decode_after(reader.u8()?, reader)
}

fn decode_after(tag: u8, reader: &mut Reader<'_>) -> Result<Answer, DecodeError> {
    Ok(match tag {
        SINGLE => Ok(Effect::Single(decode_item(reader)?)),
        BATCH => {
            let applied = reader.flag()?;
            Ok(Effect::Batch { applied, items: decode_items(reader)? })
        }
        COMMITTED => {
            let version = reader.u64()?;
            Ok(Effect::Transaction(Box::new(Ok(Committed { version, items: decode_items(reader)? }))))
        }
        NOT_COMMITTED => Ok(Effect::Transaction(Box::new(Err(Failed::decode(reader)?)))),
        tag @ (DELETE_RANGE | DELETED_PART) => Ok(Effect::DeleteRange(Box::new(RangeDeletion {
            count: reader.varint()?,
            covered: reader.span(Bytes::copy_from_slice)?,
            covered_tokens: reader.tokens()?,
            is_part: tag == DELETED_PART,
        }))),
        DONE => Ok(Effect::Done),
        NOT_FOUND => Err(Refusal::NotFound { key: copy(reader)? }),
        NOT_A_NUMBER => Err(Refusal::NotANumber { key: copy(reader)? }),
        NUMBER_OVERFLOW => Err(Refusal::NumberOverflow { key: copy(reader)? }),
        KEY_REPEATED => Err(Refusal::KeyRepeated { key: copy(reader)? }),
        SESSION_EXPIRED => Err(Refusal::SessionExpired { horizon: reader.u64()? }),
        _ => return reader.fail("an unknown answer"),
    })
}

fn encode_items(items: &[ItemResult], out: &mut Vec<u8>) {
    put_varint(out, items.len() as u64);
    items.iter().for_each(|result| encode_item(result, out));
}

fn decode_items(reader: &mut Reader<'_>) -> Result<Vec<ItemResult>, DecodeError> {
    let count = reader.count()?;
    let mut items = Vec::new();
    for _ in 0..count {
        items.push(decode_item(reader)?);
    }
    Ok(items)
}

pub(super) fn encode_item(result: &ItemResult, out: &mut Vec<u8>) {
    let flag = |set: bool, bit: u8| if set { bit } else { 0 };
    out.extend_from_slice(&[flag(result.applied, APPLIED)
        | flag(result.existed, EXISTED)
        | flag(result.previous.is_some(), PREVIOUS)
        | flag(result.number.is_some(), NUMBER)
        | flag(result.previous.as_ref().is_some_and(|row| row.expiry != Expiry::NEVER), ENDS)]);
    put_u64(out, result.version);
    if let Some(row) = &result.previous {
        put_u64(out, row.version);
        put_bytes(out, &row.value);
        if row.expiry != Expiry::NEVER {
            put_u64(out, row.expiry.at_ms);
            put_u64(out, row.expiry.lease);
        }
    }
    if let Some(number) = result.number {
        put_u64(out, number.cast_unsigned());
    }
}

pub(super) fn decode_item(reader: &mut Reader<'_>) -> Result<ItemResult, DecodeError> {
    let flags = reader.u8()?;
    if flags & !(APPLIED | EXISTED | PREVIOUS | NUMBER | ENDS) != 0 || flags & (PREVIOUS | ENDS) == ENDS {
        return reader.fail("an answer with unknown flags");
    }
    let version = reader.u64()?;
    let previous = if flags & PREVIOUS == 0 {
        None
    } else {
        let (version, value) = (reader.u64()?, copy(reader)?);
        let expiry =
            if flags & ENDS == 0 { Expiry::NEVER } else { Expiry { at_ms: reader.u64()?, lease: reader.u64()? } };
        Some(Row { value, version, expiry })
    };
    let number = if flags & NUMBER == 0 { None } else { Some(reader.u64()?.cast_signed()) };
    Ok(ItemResult { applied: flags & APPLIED != 0, version, existed: flags & EXISTED != 0, previous, number })
}
