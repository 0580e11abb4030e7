//! Commands: the writes that one Raft entry of a partition asks the [`Store`](super::Store) to apply, and their
//! encoding.
//!
//! One command carries a batch of writes of many clients, and each write gets its own reply. The first byte is the
//! format, the second holds flags (none yet). A reader refuses a format or flag that it does not know.
//!
//! Invariant: [`Entry::decode`] returns the command that [`Command::encode`] was given. Its keys and values are slices
//! of the decoded buffer.

use super::checks::Checks;
use super::codec::{DecodeError, Reader, VARINT_BYTES_MAX};
use super::codec::{crc, put_bytes, put_span, put_tokens, put_u64, put_varint};
use super::condition::Condition;
use super::extra::Hold;
use bytes::Bytes;
use meridian_base::key::{Span, Tokens, Version};

/// The format that [`Command::encode`] writes.
const COMMAND_FORMAT: u8 = 1;

/// The content of one Raft entry: writes that are applied in order, each with its own reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Command {
    /// The leader's hybrid logical time when it proposed the command. Versions of its writes are at least this.
    pub stamp: Version,
    /// Writes, in the order in which they are applied.
    pub writes: Vec<Write>,
}

/// A command that was read from the log.
#[derive(Debug)]
pub struct Entry {
    /// The command that was proposed.
    pub(super) command: Command,
    /// One for each write; 0 for a write without a session. If a client uses one sequence for two different writes,
    /// their fingerprints differ, and the second write is refused.
    pub(super) fingerprints: Vec<u64>,
}

/// One write of one client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Write {
    /// Identifies the write, so that a repetition gets the first reply and changes nothing. `None`: a repetition is
    /// applied again.
    pub session: Option<WriteId>,
    /// What to do.
    pub op: Op,
}

/// Identity of a write: the same `(client, sequence)` is applied once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteId {
    /// The client's 16 random bytes, big-endian.
    pub client: u128,
    /// When the session was opened.
    pub opened: Version,
    /// 1, 2, 3, …; never used for two writes.
    pub sequence: u64,
    /// The client has received the replies to all sequences below this and will not repeat them.
    pub acknowledged_below: u64,
    /// The write is a part of the deletion of a range. The other parts go to other partitions and have the same sequence,
    /// so the answer to each part is remembered. Needs feature level 3.
    pub is_part: bool,
}

/// What a write does.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Op {
    /// Writes one row.
    Single(Item),
    /// Writes rows of distinct keys: all of them, or none if a condition does not hold.
    Batch(Vec<Item>),
    /// Deletes every row in the part of `span` that lies in this partition.
    DeleteRange {
        /// Keys.
        span: Span,
        /// Hashed layout: only rows whose token lies here. `None`: all.
        tokens: Option<Tokens>,
        /// Whether the deletion takes a version, as all other writes do. Needs feature level 2.
        versioned: bool,
    },
    /// Keeps the rows that are overwritten or removed from now on. Replaces a hold with the same id. Needs feature
    /// level 2.
    Hold {
        /// Identifies the hold.
        id: u64,
        /// Which rows are kept.
        hold: Hold,
    },
    /// Ends a hold. Needs feature level 2.
    Release {
        /// Its id.
        id: u64,
    },
    /// Raises the partition's time, so that all later writes get higher versions. Unlike a later stamp, it ends no rows.
    /// Needs feature level 3.
    Close {
        /// The time.
        until: Version,
    },
    /// Checks what a transaction has read, then writes all of its rows or none. From feature level 2 on.
    Transaction(Box<Transaction>),
}

impl Op {
    /// The first key of the operation; for a range, its start.
    #[must_use]
    pub fn first_key(&self) -> &Bytes {
        static EMPTY: Bytes = Bytes::new();
        match self {
            Self::Single(item) => &item.key,
            Self::Batch(items) => items.first().map_or(&EMPTY, |item| &item.key),
            Self::DeleteRange { span, .. } => &span.start,
            Self::Transaction(transaction) => transaction.items.first().map_or(&EMPTY, |item| &item.key),
            Self::Hold { .. } | Self::Release { .. } | Self::Close { .. } => &EMPTY,
        }
    }

    /// The rows that the operation writes; none for a range.
    #[must_use]
    pub fn items(&self) -> &[Item] {
        match self {
            Self::Single(item) => std::slice::from_ref(item),
            Self::Batch(items) => items,
            Self::DeleteRange { .. } | Self::Hold { .. } | Self::Release { .. } | Self::Close { .. } => &[],
            Self::Transaction(transaction) => &transaction.items,
        }
    }

    /// Whether the first release cannot read the operation.
    #[must_use]
    pub fn is_new(&self) -> bool {
        let is_new = |item: &Item| {
            matches!(item.action, Action::PutFor { .. } | Action::Touch { .. })
                || matches!(item.condition, Condition::Ends(_))
        };
        match self {
            Self::Single(item) => is_new(item),
            Self::Batch(items) => items.iter().any(is_new),
            Self::DeleteRange { versioned, .. } => *versioned,
            Self::Transaction(_) | Self::Hold { .. } | Self::Release { .. } | Self::Close { .. } => true,
        }
    }

    /// Whether the operation gives a row a time to live.
    #[must_use]
    pub fn has_lifetime(&self) -> bool {
        let has_lifetime = |item: &Item| matches!(item.action, Action::PutFor { .. } | Action::Touch { .. });
        self.items().iter().any(has_lifetime)
    }

    /// Whether the operation can add rows or make them longer. Otherwise it only deletes rows, or renews leases.
    #[must_use]
    pub fn adds(&self) -> bool {
        let adds = |item: &Item| !matches!(item.action, Action::Delete { .. } | Action::Touch { .. });
        self.items().iter().any(adds)
    }
}

/// What a transaction has read, and what it writes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Transaction {
    /// Identifies the request of the client. It does not depend on which partitions have its keys.
    pub fingerprint: u64,
    /// What must hold.
    pub checks: Checks,
    /// Writes to distinct keys: all are applied or none.
    pub items: Vec<Item>,
}

/// A write to one row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Item {
    /// The row's key.
    pub key: Bytes,
    /// The write is done only if this holds.
    pub condition: Condition,
    /// What to do if the condition holds.
    pub action: Action,
    /// Whether the reply contains the row as it was before.
    pub return_previous: bool,
}

/// How long a row stays. It is counted from the stamp of the log entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lifetime {
    /// Milliseconds; 0 stands for 1.
    pub ms: u64,
    /// The lease that the row is tied to; 0 if there is none.
    pub lease: u64,
}

/// What happens to a row.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Creates the row or replaces its value.
    Put {
        /// New value.
        value: Bytes,
    },
    /// As `Put`. The row ends by itself.
    PutFor {
        /// New value.
        value: Bytes,
        /// How long the row stays.
        lifetime: Lifetime,
    },
    /// Changes how long an existing row stays. Its value and version stay as they are.
    Touch {
        /// How long the row stays from now on.
        lifetime: Lifetime,
    },
    /// Deletes the row.
    Delete {
        /// Refuse with [`super::Refusal::NotFound`] if the row does not exist.
        must_exist: bool,
    },
    /// Adds `delta` to the row's value, which must be a decimal number. A row that does not exist counts as 0.
    Increment {
        /// The number to add.
        delta: i64,
    },
}

const WITH_SESSION: u8 = 1;
const WITH_SESSION_OF_PARTS: u8 = 2;

const OP_SINGLE: u8 = 1;
const OP_BATCH: u8 = 2;
const OP_DELETE_RANGE: u8 = 3;
const OP_TRANSACTION: u8 = 4;
const OP_DELETE_RANGE_AT: u8 = 5;
const OP_HOLD: u8 = 6;
const OP_RELEASE: u8 = 7;
const OP_CLOSE: u8 = 8;

const ACTION_PUT: u8 = 1;
const ACTION_DELETE: u8 = 2;
const ACTION_INCREMENT: u8 = 3;
const ACTION_TOUCH: u8 = 4;

const RETURN_PREVIOUS: u8 = 1;
const MUST_EXIST: u8 = 2;
/// The item has a lifetime: milliseconds and a lease.
const WITH_LIFETIME: u8 = 4;

/// Most writes for which memory is reserved before they are decoded. The entry may be damaged and announce more writes
/// than it has.
const WRITES_RESERVED_MAX: usize = 1024;

/// Most bytes of a command besides its writes.
const COMMAND_HEAD_MAX: usize = 2 + 8 + VARINT_BYTES_MAX;
/// Most bytes of a write besides its items or span: flags, session, tag, count.
const WRITE_HEAD_MAX: usize = 1 + 16 + 8 + 2 * VARINT_BYTES_MAX + 1 + VARINT_BYTES_MAX;
/// Most bytes of an item besides its key, its value and the value of its condition.
const ITEM_HEAD_MAX: usize = 3 + 3 * VARINT_BYTES_MAX + 16 + VARINT_BYTES_MAX + 8;
/// Most bytes of a span and tokens besides the keys.
const RANGE_HEAD_MAX: usize = 2 * VARINT_BYTES_MAX + 2 + 16;
/// Most bytes of a hold.
const HOLD_BYTES_MAX: usize = size_of::<u64>() + VARINT_BYTES_MAX;

impl Command {
    /// Encodes the command.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let bytes_max = COMMAND_HEAD_MAX + self.writes.iter().map(Write::bytes_max).sum::<usize>();
        let mut out = Vec::with_capacity(bytes_max);
        out.extend_from_slice(&[COMMAND_FORMAT, 0]);
        put_u64(&mut out, self.stamp);
        put_varint(&mut out, self.writes.len() as u64);
        for write in &self.writes {
            write.encode(&mut out);
        }
        out.into()
    }
}

impl Entry {
    /// The stamp of the command, which tells the parsers' tests from what time an entry is.
    #[must_use]
    pub const fn stamp(&self) -> Version {
        self.command.stamp
    }

    /// Decodes an entry. Its keys and values are slices of `bytes`.
    ///
    /// # Errors
    /// When the bytes are damaged, or have a format or flags that this release does not know. A replica that cannot
    /// decode a committed entry must stop: if it skipped the entry, its state would differ from that of the other
    /// replicas.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        if reader.u8()? != COMMAND_FORMAT {
            return reader.fail("a command of an unknown format");
        }
        if reader.u8()? != 0 {
            return reader.fail("a command with unknown flags");
        }
        let stamp = reader.u64()?;
        let count = reader.count()?;
        let room = count.min(WRITES_RESERVED_MAX);
        let (mut writes, mut fingerprints) = (Vec::with_capacity(room), Vec::with_capacity(room));
        for _ in 0..count {
            let session = WriteId::decode(&mut reader)?;
            let op_at = reader.at();
            let op = Op::decode(&mut reader, bytes)?;
            fingerprints.push(match (session, &op) {
                (None, _) => 0,
                (Some(_), Op::Transaction(transaction)) => transaction.fingerprint,
                (Some(_), _) => fingerprint(&bytes[op_at..reader.at()]),
            });
            writes.push(Write { session, op });
        }
        reader.end()?;
        Ok(Self { command: Command { stamp, writes }, fingerprints })
    }
}

impl Write {
    /// An upper bound of the bytes that this write takes in an encoded command, close to the real number.
    #[must_use]
    pub fn bytes_max(&self) -> usize {
        WRITE_HEAD_MAX
            + match &self.op {
                Op::Single(item) => item.bytes_max(),
                Op::Batch(items) => items.iter().map(Item::bytes_max).sum(),
                Op::DeleteRange { span, .. } => {
                    RANGE_HEAD_MAX + span.start.len() + span.end.as_ref().map_or(0, Bytes::len)
                }
                Op::Transaction(transaction) => {
                    let Transaction { fingerprint: _, checks, items } = &**transaction;
                    8 + 3 * VARINT_BYTES_MAX
                        + checks.rows.len() * ITEM_HEAD_MAX
                        + checks.ranges.len() * (RANGE_HEAD_MAX + VARINT_BYTES_MAX + 8)
                        + checks.bytes()
                        + items.iter().map(Item::bytes_max).sum::<usize>()
                }
                Op::Hold { .. } => HOLD_BYTES_MAX,
                Op::Release { .. } | Op::Close { .. } => size_of::<u64>(),
            }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        match &self.session {
            None => out.extend_from_slice(&[0]),
            Some(session) => {
                out.extend_from_slice(&[if session.is_part { WITH_SESSION_OF_PARTS } else { WITH_SESSION }]);
                out.extend_from_slice(&session.client.to_be_bytes());
                put_u64(out, session.opened);
                put_varint(out, session.sequence);
                put_varint(out, session.acknowledged_below);
            }
        }
        self.op.encode(out);
    }
}

impl WriteId {
    fn decode(reader: &mut Reader<'_>) -> Result<Option<Self>, DecodeError> {
        Ok(match reader.u8()? {
            0 => None,
            flag @ (WITH_SESSION | WITH_SESSION_OF_PARTS) => Some(Self {
                client: u128::from_be_bytes(reader.array()?),
                opened: reader.u64()?,
                sequence: reader.varint()?,
                acknowledged_below: reader.varint()?,
                is_part: flag == WITH_SESSION_OF_PARTS,
            }),
            _ => return reader.fail("a write with unknown flags"),
        })
    }
}

/// A number that differs between different operations: the length and the CRC-32 of the encoded operation. Two
/// different operations of the same length have the same fingerprint with a chance of one in four billion. Session
/// tables store fingerprints and replicas must agree on them. So they must always be computed from the encoding of
/// format 1, even if entries get a new format.
///
/// A client may repeat the deletion of a range after the feature level was raised. The leader then proposes it with a
/// version, and it must still be recognized. So both forms have the same fingerprint.
#[must_use]
pub fn fingerprint(op: &[u8]) -> u64 {
    let crc = match op {
        [OP_DELETE_RANGE_AT, rest @ ..] => crc(&[&[OP_DELETE_RANGE], rest].concat()),
        _ => crc(op),
    };
    ((op.len() as u64) << 32) | u64::from(crc)
}

impl Op {
    fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Single(item) => {
                out.extend_from_slice(&[OP_SINGLE]);
                item.encode(out);
            }
            Self::Batch(items) => {
                out.extend_from_slice(&[OP_BATCH]);
                encode_items(items, out);
            }
            Self::Transaction(transaction) => {
                out.extend_from_slice(&[OP_TRANSACTION]);
                put_u64(out, transaction.fingerprint);
                transaction.checks.encode(out);
                encode_items(&transaction.items, out);
            }
            Self::DeleteRange { span, tokens, versioned } => {
                out.extend_from_slice(&[if *versioned { OP_DELETE_RANGE_AT } else { OP_DELETE_RANGE }]);
                put_span(out, span);
                put_tokens(out, *tokens);
            }
            Self::Hold { id, hold } => {
                out.extend_from_slice(&[OP_HOLD]);
                put_u64(out, *id);
                put_varint(out, hold.window_ms);
            }
            Self::Close { until } => {
                out.extend_from_slice(&[OP_CLOSE]);
                put_u64(out, *until);
            }
            Self::Release { id } => {
                out.extend_from_slice(&[OP_RELEASE]);
                put_u64(out, *id);
            }
        }
    }

    fn decode(reader: &mut Reader<'_>, buffer: &Bytes) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            OP_SINGLE => Self::Single(Item::decode(reader, buffer)?),
            OP_BATCH => Self::Batch(decode_items(reader, buffer)?),
            OP_TRANSACTION => Self::Transaction(Box::new(Transaction {
                fingerprint: reader.u64()?,
                checks: Checks::decode(reader, buffer)?,
                items: decode_items(reader, buffer)?,
            })),
            tag @ (OP_DELETE_RANGE | OP_DELETE_RANGE_AT) => Self::DeleteRange {
                span: reader.span(|slice| buffer.slice_ref(slice))?,
                tokens: reader.tokens()?,
                versioned: tag == OP_DELETE_RANGE_AT,
            },
            OP_HOLD => Self::Hold { id: reader.u64()?, hold: Hold { window_ms: reader.varint()? } },
            OP_CLOSE => Self::Close { until: reader.u64()? },
            OP_RELEASE => Self::Release { id: reader.u64()? },
            _ => return reader.fail("an unknown operation"),
        })
    }
}

fn encode_items(items: &[Item], out: &mut Vec<u8>) {
    put_varint(out, items.len() as u64);
    items.iter().for_each(|item| item.encode(out));
}

fn decode_items(reader: &mut Reader<'_>, buffer: &Bytes) -> Result<Vec<Item>, DecodeError> {
    let count = reader.count()?;
    let mut items = Vec::new();
    for _ in 0..count {
        items.push(Item::decode(reader, buffer)?);
    }
    Ok(items)
}

impl Item {
    fn bytes_max(&self) -> usize {
        let action =
            if let Action::Put { value } | Action::PutFor { value, .. } = &self.action { value.len() } else { 0 };
        ITEM_HEAD_MAX + self.key.len() + self.condition.bytes() + action
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let (action, must_exist) = match self.action {
            Action::Put { .. } | Action::PutFor { .. } => (ACTION_PUT, false),
            Action::Touch { .. } => (ACTION_TOUCH, false),
            Action::Delete { must_exist } => (ACTION_DELETE, must_exist),
            Action::Increment { .. } => (ACTION_INCREMENT, false),
        };
        let lifetime = match self.action {
            Action::PutFor { lifetime, .. } | Action::Touch { lifetime } => Some(lifetime),
            Action::Put { .. } | Action::Delete { .. } | Action::Increment { .. } => None,
        };
        let flag = |set: bool, bit: u8| if set { bit } else { 0 };
        let flags = flag(self.return_previous, RETURN_PREVIOUS)
            | flag(must_exist, MUST_EXIST)
            | flag(lifetime.is_some(), WITH_LIFETIME);
        out.extend_from_slice(&[action, self.condition.tag(), flags]);
        put_bytes(out, &self.key);
        self.condition.encode_content(out);
        match &self.action {
            Action::Put { value } | Action::PutFor { value, .. } => put_bytes(out, value),
            Action::Delete { .. } | Action::Touch { .. } => {}
            Action::Increment { delta } => put_u64(out, delta.cast_unsigned()),
        }
        if let Some(Lifetime { ms, lease }) = lifetime {
            put_varint(out, ms);
            put_u64(out, lease);
        }
    }

    fn decode(reader: &mut Reader<'_>, buffer: &Bytes) -> Result<Self, DecodeError> {
        let [action, condition, flags] = reader.array()?;
        let flags_known = match action {
            ACTION_DELETE => RETURN_PREVIOUS | MUST_EXIST,
            ACTION_PUT | ACTION_TOUCH => RETURN_PREVIOUS | WITH_LIFETIME,
            _ => RETURN_PREVIOUS,
        };
        if flags & !flags_known != 0 {
            return reader.fail("an item with unknown flags");
        }
        let key = buffer.slice_ref(reader.bytes()?);
        let condition = Condition::decode(condition, reader, buffer)?;
        let lifetime = |reader: &mut Reader<'_>| -> Result<Lifetime, DecodeError> {
            Ok(Lifetime { ms: reader.varint()?, lease: reader.u64()? })
        };
        let action = match action {
            ACTION_PUT if flags & WITH_LIFETIME != 0 => {
                Action::PutFor { value: buffer.slice_ref(reader.bytes()?), lifetime: lifetime(reader)? }
            }
            ACTION_PUT => Action::Put { value: buffer.slice_ref(reader.bytes()?) },
            ACTION_TOUCH if flags & WITH_LIFETIME != 0 => Action::Touch { lifetime: lifetime(reader)? },
            ACTION_DELETE => Action::Delete { must_exist: flags & MUST_EXIST != 0 },
            ACTION_INCREMENT => Action::Increment { delta: reader.u64()?.cast_signed() },
            _ => return reader.fail("an unknown action"),
        };
        Ok(Self { key, condition, action, return_previous: flags & RETURN_PREVIOUS != 0 })
    }
}
