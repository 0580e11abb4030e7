//! Commands: the writes that one Raft entry of a partition asks the [`Store`](super::Store) to apply, and their
//! encoding.
//!
//! One command carries a batch of writes of many clients, and each write gets its own reply. The first byte is the
//! format, the second holds flags. A reader refuses a format or flag that it does not know.
//!
//! Invariant: [`Entry::decode`] returns the command that [`Command::encode`] was given. Its keys and values are slices
//! of the decoded buffer.

use super::checks::Checks;
use super::codec::{DecodeError, Reader, VARINT_BYTES_MAX};
use super::codec::{crc, list, put_list, put_span, put_tokens, put_u64, put_varint};
use super::condition::Condition;
use super::extra::{Ceiling, Hold, VersionBounds};
use super::item::{Action, ITEM_HEAD_MAX, Item, RowRange, WriteId, anchor_item, decode_items, encode_items};
use super::lock::TransactionId;
use super::step::{Phase, Step};
use super::table::RangeHold;
use super::upkeep_quota::UpkeepQuota;
use bytes::Bytes;
use meridian_base::key::{Span, Tokens, Version};
use prost::Message as _;

/// The format that [`Command::encode`] writes.
const COMMAND_FORMAT: u8 = 1;
/// Flag: the rows and bytes of an [`UpkeepQuota`] follow the stamp.
const HAS_QUOTA: u8 = 1;
/// Flag: the floor of [`VersionBounds`] follows.
const HAS_FLOOR: u8 = 2;
/// Flag: a [`Ceiling`] follows.
const HAS_CEILING: u8 = 4;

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
    /// `None` in old logs, and in entries that only announce a commit.
    pub(super) quota: Option<UpkeepQuota>,
    pub(super) versions: VersionBounds,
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
        /// Whether the deletion takes a version, as all other writes do. It is false only in old logs.
        versioned: bool,
    },
    /// Keeps the rows that are overwritten or removed from now on. Replaces a hold with the same id.
    Hold {
        /// Identifies the hold.
        id: u64,
        /// Which rows are kept.
        hold: Hold,
    },
    /// Ends a hold.
    Release {
        /// Its id.
        id: u64,
    },
    /// Begins or renews the hold of a scan. It has an effect only while another hold keeps a history. Needs feature level 9.
    HoldRange(Box<RangeHold>),
    /// Raises the partition's time, so that all later writes get higher versions. Unlike a later stamp, it ends no rows.
    Close {
        /// The time.
        until: Version,
    },
    /// Checks what a transaction has read, then writes all of its rows or none.
    Transaction(Box<Transaction>),
    /// One step of a transaction over several partitions.
    Step(Box<Step>),
    /// Forgets committed transactions whose participants have all confirmed.
    Forget(Vec<TransactionId>),
    /// A write of etcd's API. The first one makes the partition the store of that API.
    Etcd(Box<meridian_etcd::Command>),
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
            Self::Transaction(transaction) => {
                transaction.items.get(anchor_item(&transaction.items)).map_or(&EMPTY, |item| &item.key)
            }
            Self::Step(step) => self.items().first().map_or(&step.position, |item| &item.key),
            Self::Etcd(command) => command.first_key().unwrap_or(&EMPTY),
            Self::Hold { .. } | Self::HoldRange(_) | Self::Release { .. } | Self::Close { .. } | Self::Forget(_) => {
                &EMPTY
            }
        }
    }

    /// The items that the operation writes; none for [`Self::DeleteRange`].
    #[must_use]
    pub fn items(&self) -> &[Item] {
        match self {
            Self::Single(item) => std::slice::from_ref(item),
            Self::Batch(items) => items,
            Self::DeleteRange { .. }
            | Self::Hold { .. }
            | Self::HoldRange(_)
            | Self::Release { .. }
            | Self::Close { .. }
            | Self::Forget(_)
            | Self::Etcd(_) => &[],
            Self::Step(step) => step.items(),
            Self::Transaction(transaction) => &transaction.items,
        }
    }

    /// The ranges among its [items](Self::items).
    pub fn deleted_ranges(&self) -> impl Iterator<Item = &RowRange> {
        self.items().iter().filter_map(Item::range)
    }

    /// The fingerprint under which a session remembers the answer to this operation.
    pub(super) fn fingerprint(&self) -> u64 {
        if let Self::Transaction(transaction) = self {
            return transaction.fingerprint;
        }
        let mut encoded = Vec::new();
        self.encode(&mut encoded);
        fingerprint(&encoded)
    }

    /// Whether the operation gives a row a time to live.
    #[must_use]
    pub fn has_lifetime(&self) -> bool {
        self.items().iter().any(|item| item.action.lifetime().is_some())
    }

    /// Whether the operation can add rows or make them longer. Otherwise it only deletes rows, or renews leases.
    #[must_use]
    pub fn adds(&self) -> bool {
        let adds =
            |item: &Item| !matches!(item.action, Action::Delete { .. } | Action::DeleteRange(_) | Action::Touch { .. });
        self.items().iter().any(adds) || matches!(self, Self::Etcd(command) if command.adds())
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

const OP_SINGLE: u8 = 1;
const OP_BATCH: u8 = 2;
const OP_DELETE_RANGE: u8 = 3;
const OP_TRANSACTION: u8 = 4;
const OP_DELETE_RANGE_AT: u8 = 5;
const OP_HOLD: u8 = 6;
const OP_RELEASE: u8 = 7;
const OP_CLOSE: u8 = 8;
const OP_STEP: u8 = 9;
const OP_FORGET: u8 = 10;
const OP_ETCD: u8 = 11;
const OP_HOLD_RANGE: u8 = 12;

/// Most writes for which memory is reserved before they are decoded. The entry may be damaged and announce more writes
/// than it has.
const WRITES_RESERVED_MAX: usize = 1024;

/// Most bytes of a command besides its writes.
const COMMAND_HEAD_MAX: usize = 2 + 8 + 3 * VARINT_BYTES_MAX;
/// Most bytes of a write besides its items or span: flags, session, tag, count.
const WRITE_HEAD_MAX: usize = 1 + 16 + 8 + 2 * VARINT_BYTES_MAX + 1 + VARINT_BYTES_MAX;
/// Most bytes of a span and tokens besides the keys.
const RANGE_HEAD_MAX: usize = 2 * VARINT_BYTES_MAX + 2 + 16;
/// Most bytes of a hold.
const HOLD_BYTES_MAX: usize = size_of::<u64>() + VARINT_BYTES_MAX;

/// An entry may remove this many times as much as it writes.
const UPKEEP_PER_WRITE: u64 = 2;

impl Command {
    /// Encodes the command without a quota, as in old logs. A leader does that only for the empty command that announces a commit.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        self.to_bytes(None, 0, VersionBounds::default())
    }

    /// Encodes the command with a quota, and with bounds for versions. The entry may remove `base`, and twice as much as it writes, so
    /// that expiry keeps up with any rate of writes. Without `base`, it removes nothing.
    #[must_use]
    pub fn encode_with(&self, base: Option<UpkeepQuota>, versions: VersionBounds) -> Bytes {
        let per_write = if base.is_some() { UPKEEP_PER_WRITE } else { 0 };
        self.to_bytes(Some(base.unwrap_or(UpkeepQuota::NONE)), per_write, versions)
    }

    /// The quota is `base`, and `per_write` times what the command writes.
    fn to_bytes(&self, base: Option<UpkeepQuota>, per_write: u64, versions: VersionBounds) -> Bytes {
        let written_bytes = self.writes.iter().map(Write::bytes_max).sum::<usize>();
        let mut out = Vec::with_capacity(COMMAND_HEAD_MAX + size_of::<VersionBounds>() + written_bytes);
        let flags = base.map_or(0, |_| HAS_QUOTA)
            | versions.floor.map_or(0, |_| HAS_FLOOR)
            | versions.ceiling.map_or(0, |_| HAS_CEILING);
        out.extend_from_slice(&[COMMAND_FORMAT, flags]);
        put_u64(&mut out, self.stamp);

        if let Some(base) = base {
            let written_rows = self.writes.iter().map(|write| write.op.items().len()).sum::<usize>();
            put_varint(&mut out, base.rows.saturating_add(per_write * written_rows as u64));
            put_varint(&mut out, base.bytes.saturating_add(per_write * written_bytes as u64));
        }
        if let Some(floor) = versions.floor {
            put_u64(&mut out, floor);
        }
        if let Some(ceiling) = versions.ceiling {
            ceiling.encode(&mut out);
        }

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

    /// Whether the entry has no writes.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.command.writes.is_empty()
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
        let flags = reader.u8()?;
        if flags & !(HAS_QUOTA | HAS_FLOOR | HAS_CEILING) != 0 {
            return reader.fail("a command with unknown flags");
        }
        let stamp = reader.u64()?;
        let quota = match flags & HAS_QUOTA {
            0 => None,
            _ => Some(UpkeepQuota { rows: reader.varint()?, bytes: reader.varint()? }),
        };
        let versions = VersionBounds {
            floor: (flags & HAS_FLOOR != 0).then(|| reader.u64()).transpose()?,
            ceiling: (flags & HAS_CEILING != 0).then(|| Ceiling::decode(&mut reader)).transpose()?,
        };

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
                (Some(_), Op::Etcd(_)) => return reader.fail("a write of etcd's API with a session"),
                (Some(_), _) => fingerprint(&bytes[op_at..reader.at()]),
            });
            writes.push(Write { session, op });
        }
        reader.end()?;
        Ok(Self { command: Command { stamp, writes }, fingerprints, quota, versions })
    }
}

impl Write {
    /// A write that takes the place of this one in its session, and is refused with [`Refusal::KeyRepeated`]. If an earlier
    /// attempt of this write was applied, it gets that answer instead. So a leader can refuse a write for good, for a reason
    /// that the store cannot see, and no attempt that is still under way is applied afterwards.
    ///
    /// It names the first key twice. So it goes to the same partition, and waits for an attempt that has locked the key.
    ///
    /// [`Refusal::KeyRepeated`]: super::Refusal::KeyRepeated
    #[must_use]
    pub fn refused(&self) -> Self {
        let (key, action) = (self.op.first_key().clone(), Action::Delete { must_exist: false });
        let item = Item { key, condition: Condition::Any, action, return_previous: false };
        let (fingerprint, checks, items) = (self.op.fingerprint(), Checks::default(), vec![item; 2]);
        Self { session: self.session, op: Op::Transaction(Box::new(Transaction { fingerprint, checks, items })) }
    }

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
                Op::Transaction(transaction) => 8 + bytes_max_of(&transaction.checks, &transaction.items),
                Op::Step(step) => match &step.phase {
                    Phase::Prepare(prepare) => step.head_bytes_max() + bytes_max_of(&prepare.checks, &prepare.items),
                    _ => step.head_bytes_max(),
                },
                Op::Forget(ids) => ids.len() * TransactionId::BYTES_MAX,
                Op::Etcd(command) => command.encoded_len(),
                Op::Hold { .. } => HOLD_BYTES_MAX,
                Op::HoldRange(hold) => {
                    RANGE_HEAD_MAX
                        + size_of::<u64>()
                        + hold.keys.start.len()
                        + hold.keys.end.as_ref().map_or(0, Bytes::len)
                }
                Op::Release { .. } | Op::Close { .. } => size_of::<u64>(),
            }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        WriteId::encode(self.session.as_ref(), out);
        self.op.encode(out);
    }
}

/// Most bytes of the checks and items of a transaction.
fn bytes_max_of(checks: &Checks, items: &[Item]) -> usize {
    3 * VARINT_BYTES_MAX
        + checks.rows.len() * ITEM_HEAD_MAX
        + checks.ranges.len() * (RANGE_HEAD_MAX + VARINT_BYTES_MAX + 8)
        + checks.bytes()
        + items.iter().map(Item::bytes_max).sum::<usize>()
}

/// A number that differs between different operations: the length and the CRC-32 of the encoded operation. Two
/// different operations of the same length have the same fingerprint with a chance of one in four billion. Session
/// tables store fingerprints and replicas must agree on them. So they must always be computed from the encoding of
/// format 1, even if entries get a new format.
///
/// Old logs have deletions of ranges without a version. Both forms have the same fingerprint, and stored sessions depend on that.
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
            Self::HoldRange(hold) => {
                out.push(OP_HOLD_RANGE);
                hold.encode(out);
            }
            Self::Close { until } => {
                out.extend_from_slice(&[OP_CLOSE]);
                put_u64(out, *until);
            }
            Self::Step(step) => {
                out.push(OP_STEP);
                step.encode_to(out);
            }
            Self::Forget(ids) => {
                out.push(OP_FORGET);
                put_list(out, ids, TransactionId::encode);
            }
            Self::Etcd(command) => {
                out.push(OP_ETCD);
                put_varint(out, command.encoded_len() as u64);
                command.encode_raw(out);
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
            OP_HOLD_RANGE => Self::HoldRange(Box::new(RangeHold::decode(reader)?)),
            OP_CLOSE => Self::Close { until: reader.u64()? },
            OP_STEP => Self::Step(Box::new(Step::read(reader, buffer)?)),
            OP_FORGET => Self::Forget(list(reader, TransactionId::decode)?),
            OP_ETCD => match meridian_etcd::Command::decode(buffer.slice_ref(reader.bytes()?)) {
                Ok(command) if command.action.is_some() => Self::Etcd(Box::new(command)),
                _ => return reader.fail("an unknown write of etcd's API"),
            },
            OP_RELEASE => Self::Release { id: reader.u64()? },
            _ => return reader.fail("an unknown operation"),
        })
    }
}
