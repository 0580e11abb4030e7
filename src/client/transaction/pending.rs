//! The writes of a transaction that wait for its end.
//!
//! Only the commit computes the result of an increment. So a row with one can be neither read nor written in another way.

use super::hot_rows::Place;
use crate::Error;
use bytes::Bytes;
use meridian_base::error::{self, ErrorKind, Outcome};
use meridian_proto::v1::{self, batch_item};

#[derive(Clone)]
pub(super) enum PendingWrite {
    /// `ttl_ms` and `lease` are 0 if the row has none.
    Put {
        value: Bytes,
        ttl_ms: u64,
        lease: u64,
    },
    Delete,
    /// `ttl_ms` is 0 if the counter gets none.
    Increment {
        delta: i64,
        ttl_ms: u64,
    },
}

/// How likely it is that other transactions write a row, too. The first write of the highest rank leads the commit, because its
/// partition can commit without locking it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    Overwritten,
    ReadAndWritten,
    Incremented,
}

impl PendingWrite {
    pub(super) const fn rank(&self, is_read: bool) -> Rank {
        match self {
            Self::Increment { .. } => Rank::Incremented,
            _ if is_read => Rank::ReadAndWritten,
            _ => Rank::Overwritten,
        }
    }

    /// Combines this write with the earlier one of its row.
    pub(super) fn after(self, earlier: Option<&Self>) -> Result<Self, Error> {
        match (earlier, &self) {
            // As with single increments, the first TTL counts.
            (Some(Self::Increment { delta: sum, ttl_ms: first }), Self::Increment { delta, ttl_ms }) => {
                let delta = sum.checked_add(*delta).ok_or_else(overflow)?;
                Ok(Self::Increment { delta, ttl_ms: if *first == 0 { *ttl_ms } else { *first } })
            }
            (Some(Self::Increment { .. }), _) | (Some(_), Self::Increment { .. }) => Err(mixed_increment()),
            _ => Ok(self),
        }
    }

    /// The row as the transaction's own reads see it.
    pub(super) fn row(&self, key: &Bytes) -> Result<Option<v1::Row>, Error> {
        match self {
            Self::Put { value, .. } => {
                Ok(Some(v1::Row { key: key.clone(), value: value.clone(), ..Default::default() }))
            }
            Self::Delete => Ok(None),
            Self::Increment { .. } => Err(mixed_increment()),
        }
    }

    pub(super) fn into_item(self, (keyspace, key): Place) -> v1::KeyedItem {
        let op = match self {
            Self::Put { value, ttl_ms, lease } => {
                batch_item::Op::Put(v1::PutRequest { key, value, ttl_ms, lease, ..Default::default() })
            }
            Self::Delete => batch_item::Op::Delete(v1::DeleteRequest { key, ..Default::default() }),
            Self::Increment { delta, ttl_ms } => {
                batch_item::Op::Increment(v1::IncrementRequest { key, delta, ttl_ms, ..Default::default() })
            }
        };
        v1::KeyedItem { keyspace, item: Some(v1::BatchItem { op: Some(op) }), delete_range: None }
    }
}

fn mixed_increment() -> Error {
    let message =
        "a transaction cannot put or delete a row that it increments, nor read it afterwards; use get and put";
    error::Error::field("key", message).outcome(Outcome::NotApplied).into()
}

fn overflow() -> Error {
    let message = "the increments of a row add up to more than 64 bits";
    error::Error::new(ErrorKind::NumberOverflow, message).outcome(Outcome::NotApplied).into()
}
