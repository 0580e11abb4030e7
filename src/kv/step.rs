//! The steps of a transaction over several partitions, as they stand in the logs of its participants.
//!
//! A transaction has one *part* in each partition in which it reads or writes. Part 0 has the first key that it writes, or
//! else the start of its first range. The partition that owns this key is the *anchor*, and its log decides the outcome. The leader of the anchor is the
//! *coordinator*.
//!
//! ```text
//! coordinator ─┬─► anchor:        Prepare ─┐
//!              ├─► participant 1: Prepare ─┼─► all prepared: committed at the latest of their times. The client is told
//!              └─► participant 2: Prepare ─┘
//! afterwards:      anchor: Decide ──► participants: Finish ──► anchor: Forget
//! ```
//!
//! A prepared part is a *record*: locks on the rows that were read or will be written, and the new values. When the last
//! part is prepared, all rows are as they were read and all are locked. That is one moment within the client's call, so
//! transactions are strictly serializable. Clocks only choose the version.
//!
//! If a row of the anchor is busy, the anchor *commits last*. Its `Prepare` then has the votes of all others, and is also the
//! `Decide`. So that row is never locked, and its writes share log entries. The client waits for a second round.
//!
//! ```text
//! coordinator ─┬─► participant 1: Prepare ─┬─► anchor: Prepare with their votes ──► committed. The client is told
//!              └─► participant 2: Prepare ─┘
//! ```
//!
//! Rules:
//! 1. A transaction is committed only if all parts have prepared. Nobody sends `Finish` or answers "not applied" before the
//!    anchor's log has the outcome, or has refused part 0, unless part 0 was never proposed.
//! 2. The coordinator may abort at will until it has told the client, or has sent the votes to the anchor. Any other leader of
//!    the anchor first sends `Cancel` to the participants.
//!    If all are prepared, it commits, because the client may have been told.
//! 3. The anchor forgets a committed transaction only when all partitions that have its rows now have confirmed.
//! 4. A part is judged once. It has a sequence in the session table, which the first `Prepare`, `Cancel` or `Decide` uses
//!    up. So "no record" is a final answer. A participant learns the outcome by sending `Cancel` for part 0.
//! 5. A split divides the records by key, and a merge joins them.
//! 6. Rows that were only read stay locked until the end.
//! 7. A part that is purged looks as if it had never prepared. So an early purge needs a `Fence`, and then waits for the records.
//!
//! No rule depends on time, or on which node sends a step. So all steps may be late, lost or repeated.

use super::checks::Checks;
use super::codec::{DecodeError, Reader, VARINT_BYTES_MAX, copy, index, list, option};
use super::codec::{put_bytes, put_list, put_option, put_span, put_u64, put_varint};
use super::item::{Item, WriteId, decode_items, encode_items};
use super::lock::TransactionId;
use super::reply::{self, Answer, Preview};
use bytes::Bytes;
use meridian_base::key::{KeyspaceId, Span, Version};

/// One step of a transaction, for the partition that owns a position.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Step {
    /// The transaction.
    pub id: TransactionId,
    /// The position. For all but `Finish` and `Fence` it is [`Part::head`].
    pub position: Bytes,
    /// What to do.
    pub phase: Phase,
}

/// What a step does.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Phase {
    /// Checks and locks the rows of a part, and stores their new values.
    Prepare(Prepare),
    /// Asks whether a part is prepared. If it is not, it never will be.
    Cancel {
        /// The number of the part.
        part: u32,
    },
    /// Logs the outcome at the anchor, unless it has one already, and ends the records there.
    Decide(Verdict),
    /// Ends the records of the transaction in a participant.
    Finish {
        /// The version of the new rows. `None`: the transaction is aborted.
        commit: Option<Version>,
    },
    /// Refuses from now on each part that was planned by an older map. It belongs to no transaction, and needs feature level 9.
    Fence {
        /// The version of a map in which the keyspace is dropped.
        map_version: u64,
    },
}

/// The content of [`Phase::Prepare`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Prepare {
    /// The number of the part.
    pub part: u32,
    /// As [`WriteId::acknowledged_below`], for the session of the coordinator.
    pub acknowledged_below: u64,
    /// Where the outcome is decided.
    pub anchor: Anchor,
    /// What must hold.
    pub checks: Checks,
    /// Writes to distinct keys.
    pub items: Vec<Item>,
    /// In part 0: what the anchor must know to end the transaction without the coordinator.
    pub outline: Option<Outline>,
    /// In part 0, if it commits last: the votes of all other parts.
    pub(super) others: Vec<PreparedPart>,
}

/// The content of a vote [`Prepared`](super::Vote::Prepared).
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct PreparedPart {
    pub(super) at: Version,
    pub(super) previews: Vec<Preview>,
}

/// The first row that a transaction writes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Anchor {
    /// Its keyspace.
    pub keyspace: KeyspaceId,
    /// Its position.
    pub position: Bytes,
    /// The version of a map that has all keyspaces of the transaction. If a newer map lacks one, it was dropped.
    pub map_version: u64,
}

/// A whole transaction, without its rows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outline {
    /// The client's write, under which the anchor remembers the answer.
    pub(super) caller: Option<Caller>,
    /// Whether the client has sent an [`Op::Batch`](super::Op::Batch), which has another kind of answer.
    pub(super) is_batch: bool,
    /// The parts, that of the anchor first.
    pub parts: Vec<Part>,
}

/// The client's write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Caller {
    pub(super) session: WriteId,
    pub(super) fingerprint: u64,
}

/// The rows of a transaction that were in one partition when it began.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Part {
    /// Their keyspace.
    pub keyspace: KeyspaceId,
    /// The positions from the first row to the last.
    pub span: Span,
    /// The position of one row. After a split, the partition that owns it answers for the part.
    pub head: Bytes,
    /// For each item of the part, its position in the client's request. A range has an item in each of its parts.
    pub items: Vec<u32>,
}

/// The content of [`Phase::Decide`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Verdict {
    /// The version of the new rows. `None`: the transaction is aborted.
    pub commit: Option<Version>,
    /// What a repetition of the client's write gets. `None`: it is a new attempt.
    pub(super) answer: Option<(Caller, Answer)>,
}

const PREPARE: u8 = 1;
const CANCEL: u8 = 2;
const DECIDE: u8 = 3;
const FINISH: u8 = 4;
/// A `Prepare`, followed by the votes of the other parts.
const PREPARE_LAST: u8 = 5;
const FENCE: u8 = 6;

/// Most bytes of the numbers and flags in a step, and in one part of an outline.
const NUMBERS_BYTES_MAX: usize = 16 * VARINT_BYTES_MAX;

fn put_version(version: &Version, out: &mut Vec<u8>) {
    put_u64(out, *version);
}

impl Step {
    /// A [`Phase::Fence`] for the partition that owns this position.
    #[must_use]
    pub const fn fence(position: Bytes, map_version: u64) -> Self {
        Self { id: TransactionId { session: 0, opened: 0, sequence: 0 }, position, phase: Phase::Fence { map_version } }
    }

    /// Whether the step prepares part 0 and commits the transaction. It leaves no lock.
    #[must_use]
    pub fn commits_last(&self) -> bool {
        matches!(&self.phase, Phase::Prepare(prepare) if !prepare.others.is_empty())
    }

    /// The rows that the step prepares to write.
    #[must_use]
    pub fn items(&self) -> &[Item] {
        match &self.phase {
            Phase::Prepare(prepare) => &prepare.items,
            Phase::Cancel { .. } | Phase::Decide(_) | Phase::Finish { .. } | Phase::Fence { .. } => &[],
        }
    }

    /// Whether the step prepares a part that writes one of these keys, or that reads one if `or_reads` is set.
    #[must_use]
    pub fn would_lock(&self, keys: &Span, or_reads: bool) -> bool {
        let Phase::Prepare(Prepare { checks, items, .. }) = &self.phase else { return false };
        let reads = || {
            checks.rows.iter().any(|row| keys.contains(&row.key))
                || checks.ranges.iter().any(|range| keys.overlaps(&range.span))
        };
        items.iter().any(|item| item.keys().overlap(keys)) || or_reads && reads()
    }

    /// Most bytes of the encoded step, besides its checks and items.
    pub(super) fn head_bytes_max(&self) -> usize {
        let content = match &self.phase {
            Phase::Prepare(prepare) => {
                let others: usize = prepare.others.iter().map(PreparedPart::bytes_max).sum();
                prepare.anchor.position.len() + prepare.outline.as_ref().map_or(0, Outline::bytes) + others
            }
            Phase::Decide(Verdict { answer: Some((_, answer)), .. }) => reply::heap_bytes(answer) as usize,
            Phase::Decide(_) | Phase::Cancel { .. } | Phase::Finish { .. } | Phase::Fence { .. } => 0,
        };
        NUMBERS_BYTES_MAX + self.position.len() + content
    }

    /// Encodes the step for another node.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.head_bytes_max());
        self.encode_to(&mut out);
        out.into()
    }

    /// Decodes a step. Its keys and values are slices of `bytes`.
    ///
    /// # Errors
    /// When the bytes are damaged.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let step = Self::read(&mut reader, bytes)?;
        reader.end().map(|()| step)
    }

    pub(super) fn encode_to(&self, out: &mut Vec<u8>) {
        self.id.encode(out);
        put_bytes(out, &self.position);
        match &self.phase {
            Phase::Prepare(Prepare { part, acknowledged_below, anchor, checks, items, outline, others }) => {
                out.push(if others.is_empty() { PREPARE } else { PREPARE_LAST });
                put_varint(out, (*part).into());
                put_varint(out, *acknowledged_below);
                anchor.encode(out);
                checks.encode(out);
                encode_items(items, out);
                put_option(out, outline.as_ref(), Outline::encode);
                if !others.is_empty() {
                    put_list(out, others, PreparedPart::encode);
                }
            }
            Phase::Cancel { part } => {
                out.push(CANCEL);
                put_varint(out, (*part).into());
            }
            Phase::Decide(Verdict { commit, answer }) => {
                out.push(DECIDE);
                put_option(out, commit.as_ref(), put_version);
                Caller::encode(answer.as_ref().map(|(caller, _)| caller), out);
                answer.iter().for_each(|(_, answer)| reply::encode(answer, out));
            }
            Phase::Finish { commit } => {
                out.push(FINISH);
                put_option(out, commit.as_ref(), put_version);
            }
            Phase::Fence { map_version } => {
                out.push(FENCE);
                put_varint(out, *map_version);
            }
        }
    }

    /// Reads a step. What records keep of it is copied, apart from checks and items.
    pub(super) fn read(reader: &mut Reader<'_>, buffer: &Bytes) -> Result<Self, DecodeError> {
        let (id, position) = (TransactionId::decode(reader)?, copy(reader)?);
        let phase = match reader.u8()? {
            kind @ (PREPARE | PREPARE_LAST) => Phase::Prepare(Prepare {
                part: index(reader)?,
                acknowledged_below: reader.varint()?,
                anchor: Anchor::decode(reader)?,
                checks: Checks::decode(reader, buffer)?,
                items: decode_items(reader, buffer)?,
                outline: option(reader, Outline::decode)?,
                others: if kind == PREPARE_LAST { list(reader, PreparedPart::decode)? } else { Vec::new() },
            }),
            CANCEL => Phase::Cancel { part: index(reader)? },
            DECIDE => Phase::Decide(Verdict {
                commit: option(reader, Reader::u64)?,
                answer: match Caller::decode(reader)? {
                    Some(caller) => Some((caller, reply::decode(reader)?)),
                    None => None,
                },
            }),
            FINISH => Phase::Finish { commit: option(reader, Reader::u64)? },
            FENCE => Phase::Fence { map_version: reader.varint()? },
            _ => return reader.fail("an unknown step of a transaction"),
        };
        Ok(Self { id, position, phase })
    }
}

impl PreparedPart {
    fn bytes_max(&self) -> usize {
        let previous_bytes: u64 = self.previews.iter().map(Preview::previous_bytes).sum();
        6 * VARINT_BYTES_MAX * (self.previews.len() + 1) + previous_bytes as usize
    }

    fn encode(&self, out: &mut Vec<u8>) {
        put_u64(out, self.at);
        put_list(out, &self.previews, Preview::encode);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { at: reader.u64()?, previews: list(reader, Preview::decode)? })
    }
}

impl Anchor {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_varint(out, self.keyspace.0);
        put_bytes(out, &self.position);
        put_varint(out, self.map_version);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { keyspace: KeyspaceId(reader.varint()?), position: copy(reader)?, map_version: reader.varint()? })
    }
}

impl Caller {
    fn encode(caller: Option<&Self>, out: &mut Vec<u8>) {
        WriteId::encode(caller.map(|caller| &caller.session), out);
        caller.into_iter().for_each(|caller| put_u64(out, caller.fingerprint));
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Option<Self>, DecodeError> {
        WriteId::decode(reader)?.map(|session| Ok(Self { session, fingerprint: reader.u64()? })).transpose()
    }
}

impl Outline {
    /// At least as many bytes as its encoding has. The limit of open transactions counts them, so this is part of the format.
    pub(super) fn bytes(&self) -> usize {
        let keys = |part: &Part| part.span.start.len() + part.span.end.as_ref().map_or(0, Bytes::len) + part.head.len();
        self.parts.iter().map(|part| NUMBERS_BYTES_MAX + keys(part) + 5 * part.items.len()).sum()
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        Caller::encode(self.caller.as_ref(), out);
        out.push(u8::from(self.is_batch));
        put_list(out, &self.parts, |part, out| {
            put_varint(out, part.keyspace.0);
            put_span(out, &part.span);
            put_bytes(out, &part.head);
            put_list(out, &part.items, |at, out| put_varint(out, (*at).into()));
        });
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (caller, is_batch) = (Caller::decode(reader)?, reader.flag()?);
        let parts = list(reader, |reader| {
            let (keyspace, span) = (KeyspaceId(reader.varint()?), reader.span(Bytes::copy_from_slice)?);
            Ok(Part { keyspace, span, head: copy(reader)?, items: list(reader, index)? })
        })?;
        if parts.is_empty() { reader.fail("a transaction without parts") } else { Ok(Self { caller, is_batch, parts }) }
    }
}
