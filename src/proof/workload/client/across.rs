//! Sends the write of one row as a part of a batch over several partitions.
//!
//! The other items delete rows that never exist. They take locks and votes, and change nothing. So the history has an
//! ordinary write, and the checkers of single rows, sessions, watches and snapshots all judge such transactions.

use meridian_base::error::Error;
use meridian_proto::{
    op::{Answer, Op},
    v1::{self, batch_item, batch_item_reply},
};
use rand::{RngExt as _, rngs::StdRng, seq::index::sample};

/// Number of keys for the other items. They are few, so that transactions meet each other's locks.
const OTHER_KEYS: usize = 16;

/// Turns the write of one row into a batch. Returns its position there; `None` for other operations.
pub(super) fn widen(op: &mut Op, atomic: bool, rng: &mut StdRng) -> Option<usize> {
    let mut single = op.clone();
    let (keyspace, session) = (op.keyspace().to_owned(), single.session_mut()?.take());
    let own = match single {
        Op::Put(put) => batch_item::Op::Put(put),
        Op::Delete(delete) => batch_item::Op::Delete(delete),
        Op::CompareAndSet(cas) => batch_item::Op::CompareAndSet(cas),
        Op::Increment(increment) => batch_item::Op::Increment(increment),
        _ => return None,
    };
    let other = |n: usize| {
        let key = format!("{:02x}/never", n * 256 / OTHER_KEYS).into();
        batch_item::Op::Delete(v1::DeleteRequest { key, ..Default::default() })
    };
    let count = rng.random_range(1..=2);
    let mut items: Vec<_> = sample(rng, OTHER_KEYS, count).into_iter().map(other).collect();
    let place = rng.random_range(0..=count);
    items.insert(place, own);
    let items = items.into_iter().map(|op| v1::BatchItem { op: Some(op) }).collect();
    *op = Op::Write(v1::BatchRequest { keyspace, items, atomic, session, ..Default::default() });
    Some(place)
}

/// The answer to the write that [`widen`] has put at this position.
pub(super) fn narrow(answer: Answer, place: Option<usize>) -> Result<Answer, Error> {
    let (Answer::Batch(batch), Some(place)) = (&answer, place) else { return Ok(answer) };
    match batch.items.get(place).and_then(|item| item.result.clone()) {
        Some(batch_item_reply::Result::Write(write)) => Ok(Answer::Write(write)),
        Some(batch_item_reply::Result::Error(error)) => Err(error.into()),
        None => Ok(answer),
    }
}
