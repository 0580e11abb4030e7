//! Writes to single rows and ranges, and the identity of a write in its session, with their encodings in log entries.

use super::codec::{DecodeError, Reader, VARINT_BYTES_MAX, put_bytes, put_span, put_tokens, put_u64, put_varint};
use super::condition::Condition;
use bytes::Bytes;
use meridian_base::key::{Span, Tokens, Version, token};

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
    /// The write is a part of a request. The other parts have the same sequence, and the answer to each is remembered. The
    /// deletion of a range has parts, and so has a batch that is not atomic.
    pub is_part: bool,
}

/// A write to one row, or the deletion of a range.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Item {
    /// The row's key, or the start of the range.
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
    /// As `Increment`. A row that does not expire yet gets the lifetime.
    IncrementFor {
        /// The number to add.
        delta: i64,
        /// How long the row stays.
        lifetime: Lifetime,
    },
    /// Deletes all rows of a range, before the other items take effect. Its result has their number. It has no condition, occurs
    /// only in transactions, and needs feature level 9.
    DeleteRange(Box<RowRange>),
}

/// The rows that a transaction deletes together.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RowRange {
    /// Their keys.
    pub span: Span,
    /// Hashed layout: their tokens. `None`: all.
    pub tokens: Option<Tokens>,
}

impl RowRange {
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.span.contains(key) && self.tokens.is_none_or(|tokens| tokens.contains(token(key)))
    }

    /// Bytes of its bounds.
    pub(super) fn bytes(&self) -> usize {
        self.span.start.len() + self.span.end.as_ref().map_or(0, Bytes::len)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_span(out, &self.span);
        put_tokens(out, self.tokens);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self { span: reader.span(Bytes::copy_from_slice)?, tokens: reader.tokens()? })
    }
}

const WITH_SESSION: u8 = 1;
const WITH_SESSION_OF_PARTS: u8 = 2;

const ACTION_PUT: u8 = 1;
const ACTION_DELETE: u8 = 2;
const ACTION_INCREMENT: u8 = 3;
const ACTION_TOUCH: u8 = 4;
/// A [`RowRange`] follows at once.
const ACTION_DELETE_RANGE: u8 = 5;

const RETURN_PREVIOUS: u8 = 1;
const MUST_EXIST: u8 = 2;
/// The item has a lifetime: milliseconds and a lease.
const WITH_LIFETIME: u8 = 4;

/// Most bytes of an item besides its key, its value and the value of its condition.
pub(super) const ITEM_HEAD_MAX: usize = 3 + 3 * VARINT_BYTES_MAX + 16 + VARINT_BYTES_MAX + 8;

impl WriteId {
    pub(super) fn encode(session: Option<&Self>, out: &mut Vec<u8>) {
        let Some(session) = session else { return out.push(0) };
        out.push(if session.is_part { WITH_SESSION_OF_PARTS } else { WITH_SESSION });
        out.extend_from_slice(&session.client.to_be_bytes());
        put_u64(out, session.opened);
        put_varint(out, session.sequence);
        put_varint(out, session.acknowledged_below);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Option<Self>, DecodeError> {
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

/// The position of the item whose partition is the anchor of a transaction: its first row, or else its first range.
#[must_use]
pub fn anchor_item(items: &[Item]) -> usize {
    items.iter().position(|item| item.range().is_none()).unwrap_or(0)
}

pub(super) fn encode_items(items: &[Item], out: &mut Vec<u8>) {
    put_varint(out, items.len() as u64);
    items.iter().for_each(|item| item.encode(out));
}

pub(super) fn decode_items(reader: &mut Reader<'_>, buffer: &Bytes) -> Result<Vec<Item>, DecodeError> {
    let count = reader.count()?;
    let mut items = Vec::new();
    for _ in 0..count {
        items.push(Item::decode(reader, buffer)?);
    }
    Ok(items)
}

impl Action {
    /// The TTL or the lease that the action gives its row.
    #[must_use]
    pub const fn lifetime(&self) -> Option<Lifetime> {
        match self {
            Self::PutFor { lifetime, .. } | Self::Touch { lifetime } | Self::IncrementFor { lifetime, .. } => {
                Some(*lifetime)
            }
            Self::Put { .. } | Self::Delete { .. } | Self::Increment { .. } | Self::DeleteRange(_) => None,
        }
    }
}

impl Item {
    /// The item that deletes a range.
    #[must_use]
    pub fn delete_range(range: RowRange) -> Self {
        let key = range.span.start.clone();
        Self { key, condition: Condition::Any, action: Action::DeleteRange(Box::new(range)), return_previous: false }
    }

    /// The range that it deletes. `None`: it writes one row.
    #[inline]
    #[must_use]
    pub fn range(&self) -> Option<&RowRange> {
        if let Action::DeleteRange(range) = &self.action { Some(range) } else { None }
    }

    /// The key of its row. `None`: it deletes a range.
    #[inline]
    #[must_use]
    pub fn row_key(&self) -> Option<&Bytes> {
        self.range().is_none().then_some(&self.key)
    }

    pub(super) fn bytes_max(&self) -> usize {
        let action = match &self.action {
            Action::Put { value } | Action::PutFor { value, .. } => value.len(),
            Action::DeleteRange(range) => range.bytes(),
            _ => 0,
        };
        ITEM_HEAD_MAX + self.key.len() + self.condition.bytes() + action
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let (action, must_exist) = match &self.action {
            Action::Put { .. } | Action::PutFor { .. } => (ACTION_PUT, false),
            Action::Touch { .. } => (ACTION_TOUCH, false),
            Action::Delete { must_exist } => (ACTION_DELETE, *must_exist),
            Action::Increment { .. } | Action::IncrementFor { .. } => (ACTION_INCREMENT, false),
            Action::DeleteRange(range) => {
                out.push(ACTION_DELETE_RANGE);
                return range.encode(out);
            }
        };
        let lifetime = self.action.lifetime();
        let flag = |set: bool, bit: u8| if set { bit } else { 0 };
        let flags = flag(self.return_previous, RETURN_PREVIOUS)
            | flag(must_exist, MUST_EXIST)
            | flag(lifetime.is_some(), WITH_LIFETIME);
        out.extend_from_slice(&[action, self.condition.tag(), flags]);
        put_bytes(out, &self.key);
        self.condition.encode_content(out);
        match &self.action {
            Action::Put { value } | Action::PutFor { value, .. } => put_bytes(out, value),
            Action::Delete { .. } | Action::Touch { .. } | Action::DeleteRange(_) => {}
            Action::Increment { delta } | Action::IncrementFor { delta, .. } => put_u64(out, delta.cast_unsigned()),
        }
        if let Some(Lifetime { ms, lease }) = lifetime {
            put_varint(out, ms);
            put_u64(out, lease);
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>, buffer: &Bytes) -> Result<Self, DecodeError> {
        let action = reader.u8()?;
        if action == ACTION_DELETE_RANGE {
            return RowRange::decode(reader).map(Self::delete_range);
        }

        let [condition, flags] = reader.array()?;
        let flags_known = match action {
            ACTION_DELETE => RETURN_PREVIOUS | MUST_EXIST,
            ACTION_PUT | ACTION_TOUCH | ACTION_INCREMENT => RETURN_PREVIOUS | WITH_LIFETIME,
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
            ACTION_INCREMENT if flags & WITH_LIFETIME != 0 => {
                Action::IncrementFor { delta: reader.u64()?.cast_signed(), lifetime: lifetime(reader)? }
            }
            ACTION_INCREMENT => Action::Increment { delta: reader.u64()?.cast_signed() },
            _ => return reader.fail("an unknown action"),
        };
        Ok(Self { key, condition, action, return_previous: flags & RETURN_PREVIOUS != 0 })
    }
}
