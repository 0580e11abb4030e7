//! The writes of a transaction that wait for its end.
//!
//! Only the commit computes the result of an increment. So a row with one can be neither read nor written in another way.

use super::hot_rows::Place;
use crate::Error;
use bytes::Bytes;
use meridian_base::error::{self, Outcome, Reason};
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
    Increment(i64),
}

impl PendingWrite {
    /// Combines this write with the earlier one of its row.
    pub(super) fn after(self, earlier: Option<&Self>) -> Result<Self, Error> {
        match (earlier, &self) {
            (Some(Self::Increment(sum)), Self::Increment(delta)) => {
                sum.checked_add(*delta).map(Self::Increment).ok_or_else(overflow)
            }
            (Some(Self::Increment(_)), _) | (Some(_), Self::Increment(_)) => Err(mixed_increment()),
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
            Self::Increment(_) => Err(mixed_increment()),
        }
    }

    pub(super) fn into_item(self, (keyspace, key): Place) -> v1::KeyedItem {
        let op = match self {
            Self::Put { value, ttl_ms, lease } => {
                batch_item::Op::Put(v1::PutRequest { key, value, ttl_ms, lease, ..Default::default() })
            }
            Self::Delete => batch_item::Op::Delete(v1::DeleteRequest { key, ..Default::default() }),
            Self::Increment(delta) => {
                batch_item::Op::Increment(v1::IncrementRequest { key, delta, ..Default::default() })
            }
        };
        v1::KeyedItem { keyspace, item: Some(v1::BatchItem { op: Some(op) }) }
    }
}

fn mixed_increment() -> Error {
    let message =
        "a transaction cannot put or delete a row that it increments, nor read it afterwards; use get and put";
    error::Error::field("key", message).outcome(Outcome::NotApplied).into()
}

fn overflow() -> Error {
    let message = "the increments of a row add up to more than 64 bits";
    error::Error::new(Reason::NumberOverflow, message).outcome(Outcome::NotApplied).into()
}
