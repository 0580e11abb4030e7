//! Writes many rows: all or none, or each row on its own.
//!
//! Items can ask for the row as it was before the write (`return_previous`), and an answer has a limited size.
//!
//! In a session of the caller, each item of a batch that is not atomic goes as a *part*: a batch of its own under the caller's
//! sequence. So its partition recognizes it when the batch is repeated, also after a split or a merge.
//!
//! Invariant: an item whose previous row does not fit into the answer is refused before it is written. Otherwise that
//! row would be lost: overwritten, and not returned.

use super::{KeyspaceInfo, Router, caller::Caller, mismatched, outcome_unknown, write_sessions::returns_previous};
use crate::query;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use meridian_base::{
    error::{Error, Outcome, Reason},
    feature::Level,
    key::{PartitionId, position, printable},
};
use meridian_placement::Map;
use meridian_proto::{
    op::{Answer, Op},
    v1::{self, batch_item, batch_item_reply},
};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// Items of a batch that are written at the same time.
const ITEMS_AT_ONCE_MAX: usize = 1_000;
/// The same inside a server. A server does not repeat writes that were refused with `OVERLOADED`, so it sends fewer at
/// once: few enough that none is refused because it had to wait for the others.
const ITEMS_AT_ONCE_INSIDE_MAX: usize = 200;
/// Assumed size of a previous row before the first one was returned.
const ROW_BYTES_FIRST: u64 = 1 << 20;
/// Smallest assumed size after that.
const ROW_BYTES_MIN: u64 = 4 << 10;

/// The previous rows that a batch of separate items returns.
struct PreviousRows {
    /// Bytes returned so far.
    bytes: u64,
    bytes_max: u64,
    /// Assumed size of the next one: that of the largest so far.
    row_bytes: u64,
    items_at_once_max: usize,
}

impl PreviousRows {
    fn new(batch: &v1::BatchRequest) -> Self {
        // Only servers set a limit for their answers.
        let is_inside = batch.answer_bytes_max > 0;
        let is_limited = is_inside && batch.items.iter().any(returns_previous);
        let bytes_max = if is_limited { batch.answer_bytes_max } else { u64::MAX };
        let items_at_once_max = if is_inside { ITEMS_AT_ONCE_INSIDE_MAX } else { ITEMS_AT_ONCE_MAX };
        Self { bytes: 0, bytes_max, row_bytes: ROW_BYTES_FIRST, items_at_once_max }
    }

    /// Bytes that can still be returned.
    fn room(&self) -> u64 {
        self.bytes_max.saturating_sub(self.bytes)
    }

    /// Items that can be written at the same time if each returns a row of the assumed size.
    fn items_at_once(&self) -> usize {
        usize::try_from(self.room() / self.row_bytes).unwrap_or(usize::MAX).clamp(1, self.items_at_once_max)
    }

    fn add(&mut self, reply: &v1::WriteReply) {
        let bytes = reply.previous.as_ref().map_or(0, |row| (row.key.len() + row.value.len()) as u64);
        self.row_bytes = if self.bytes == 0 { ROW_BYTES_MIN.max(bytes) } else { self.row_bytes.max(bytes) };
        self.bytes += bytes;
    }
}

impl<C: Caller> Router<C> {
    /// Writes many rows.
    pub(super) async fn batch_write(
        &self,
        batch: v1::BatchRequest,
        deadline: Instant,
    ) -> Result<v1::BatchReply, Error> {
        let keyspace = self.keyspace(&batch.keyspace, deadline).await?;
        query::check_batch(&batch.items, query::BATCH_ITEMS_SET_MAX, query::BATCH_BYTES_SET_MAX)?;
        query::check_batch_keyspace(&batch)?;
        let mut keys = BTreeSet::new();
        for item in &batch.items {
            let key = query::key_of_item(item)?;
            query::check_key(keyspace.kind, key)?;
            if !keys.insert(key.clone()) {
                return Err(Error::field("items", format!("the key {} comes twice in the batch", printable(key))));
            }
        }
        if batch.atomic {
            return self.batch_atomic(keyspace, v1::BatchRequest { part: false, ..batch }, deadline).await;
        }
        let has_parts = self.routing().map().feature_level() >= Level::FOURTH;
        let session = batch.session.as_ref().filter(|session| has_parts && !session.client_id.is_empty());
        let (mut previous, name) = (PreviousRows::new(&batch), &batch.keyspace);
        let mut items = vec![v1::BatchItemReply::default(); batch.items.len()];
        let mut waiting = batch.items.into_iter().enumerate();
        let mut flight = FuturesUnordered::new();
        loop {
            let at_once = previous.items_at_once();
            // When little room is left, the partition checks the size of the previous row before it writes.
            let room = (at_once == 1).then(|| previous.room());
            while flight.len() < at_once
                && let Some((index, item)) = waiting.next()
            {
                flight.push(async move {
                    let written = match (room.filter(|_| returns_previous(&item)), session) {
                        (None, None) => self.write_item(keyspace, name.clone(), item, deadline).await,
                        (room, _) => {
                            Box::pin(self.write_alone(keyspace, alone(name, item, room, session), deadline)).await
                        }
                    };
                    (index, written)
                });
            }
            let Some((index, written)) = flight.next().await else { break };
            items[index].result = Some(match written {
                Ok(reply) => {
                    previous.add(&reply);
                    batch_item_reply::Result::Write(reply)
                }
                Err(error) => {
                    let outcome = error.outcome.unwrap_or(Outcome::NotApplied);
                    batch_item_reply::Result::Error((&error.outcome(outcome)).into())
                }
            });
        }
        drop(flight);
        let applied =
            |item: &v1::BatchItemReply| matches!(&item.result, Some(batch_item_reply::Result::Write(w)) if w.applied);
        Ok(v1::BatchReply { applied: items.iter().all(applied), items, transaction: None })
    }

    async fn batch_atomic(
        &self,
        keyspace: KeyspaceInfo,
        batch: v1::BatchRequest,
        deadline: Instant,
    ) -> Result<v1::BatchReply, Error> {
        let positions: Result<Vec<Bytes>, Error> =
            batch.items.iter().map(|item| Ok(position(keyspace.layout, query::key_of_item(item)?))).collect();
        let positions = positions?;
        // From feature level 3 on, the leader for the first key coordinates the batch.
        let located = |map: &Map| if map.feature_level() >= Level::THIRD { 1 } else { positions.len() };
        let locate = |map: &Map, _: &Op| one_partition(map, keyspace, positions.iter().take(located(map)));
        match self.partitions().write(&locate, &mut Op::Write(batch), None, deadline).await?.result {
            Answer::Batch(reply) => Ok(reply),
            _ => Err(outcome_unknown(mismatched())),
        }
    }

    async fn write_item(
        &self,
        keyspace: KeyspaceInfo,
        name: String,
        item: v1::BatchItem,
        deadline: Instant,
    ) -> Result<v1::WriteReply, Error> {
        query::key_of_item(&item)?;
        let session = None;
        let mut op = match item.op.expect("checked: it has a key") {
            batch_item::Op::Put(put) => Op::Put(v1::PutRequest { keyspace: name, session, ..put }),
            batch_item::Op::Delete(delete) => Op::Delete(v1::DeleteRequest { keyspace: name, session, ..delete }),
            batch_item::Op::CompareAndSet(cas) => {
                Op::CompareAndSet(v1::CompareAndSetRequest { keyspace: name, session, ..cas })
            }
            batch_item::Op::Increment(increment) => {
                Op::Increment(v1::IncrementRequest { keyspace: name, session, ..increment })
            }
        };
        self.write_in(keyspace, &mut op, deadline).await
    }

    /// Writes a batch of one item.
    async fn write_alone(
        &self,
        keyspace: KeyspaceInfo,
        alone: v1::BatchRequest,
        deadline: Instant,
    ) -> Result<v1::WriteReply, Error> {
        let mut reply = self.batch_atomic(keyspace, alone, deadline).await?;
        match reply.items.pop().and_then(|item| item.result) {
            Some(batch_item_reply::Result::Write(reply)) => Ok(reply),
            _ => Err(outcome_unknown(mismatched())),
        }
    }
}

/// An item as an atomic batch of its own. Its partition refuses it if the previous row has more than `room` bytes. With a
/// session it is a part.
fn alone(
    keyspace: &str,
    item: v1::BatchItem,
    room: Option<u64>,
    session: Option<&v1::WriteSession>,
) -> v1::BatchRequest {
    v1::BatchRequest {
        keyspace: keyspace.to_owned(),
        items: vec![item],
        atomic: true,
        session: session.cloned(),
        answer_bytes_max: room.map_or(0, |room| room.max(1)),
        transaction: None,
        part: session.is_some(),
    }
}

/// The partition that holds all positions; `None` if the map has no partition for one of them.
///
/// # Errors
/// `CROSS_PARTITION` if they lie in several.
pub(super) fn one_partition<'a>(
    map: &Map,
    keyspace: KeyspaceInfo,
    positions: impl Iterator<Item = &'a Bytes>,
) -> Result<Option<PartitionId>, Error> {
    let mut keys: BTreeMap<PartitionId, usize> = BTreeMap::new();
    for position in positions {
        let Some(partition) = map.locate(keyspace.id, position) else { return Ok(None) };
        *keys.entry(partition.id).or_default() += 1;
    }
    if keys.len() > 1 {
        let keys: Vec<String> = keys.iter().map(|(partition, keys)| format!("{partition}: {keys}")).collect();
        return Err(Error::new(
            Reason::CrossPartition,
            format!(
                "the keys of the atomic batch lie in {} partitions ({}), which needs feature level 3: install a newer \
                 release on every node, then run `meridian cluster upgrade`; or send atomic=false",
                keys.len(),
                keys.join(", ")
            ),
        )
        .with("split", keys.join(", ")));
    }
    Ok(keys.into_keys().next())
}
