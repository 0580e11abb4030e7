//! Writes many rows: all or none, or each row on its own.
//!
//! The items of a batch that is not atomic are ordinary writes, each with its own sequence, attempts and answer. Those for one
//! partition are sent as a *bundle*, and the router waits for them together. An item that fails or is slow leaves the bundle, as do
//! the items after it. Each then goes on alone under the same sequence, so it follows splits, merges and new leaders like any write.
//!
//! Items can ask for the row as it was before the write (`return_previous`), and an answer has a limited size.
//!
//! In a session of the caller, each item of a batch that is not atomic goes as a *part*: a batch of its own under the caller's
//! sequence. So its partition recognizes it when the batch is repeated, also after a split or a merge.
//!
//! Invariant: an item whose previous row does not fit into the answer is refused before it is written. Otherwise that
//! row would be lost: overwritten, and not returned.

use super::{
    KeyspaceInfo, Router, caller::Caller, mismatched, or_not_applied, outcome_unknown, partition_client::OpenWrite,
    write_sessions::returns_previous,
};
use crate::query;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use meridian_base::{
    error::Error,
    key::{PartitionId, printable},
};
use meridian_map::Map;
use meridian_proto::{
    op::{Answer, Op, key_of_item},
    v1::{self, batch_item, batch_item_reply},
};
use std::collections::BTreeMap;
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

/// Items for one partition.
#[derive(Default)]
struct Bundle {
    /// The index of each write in the batch.
    indexes: Vec<usize>,
    writes: Vec<Op>,
}

/// Items that are written by one future.
enum Job<'a> {
    Bundle(PartitionId, Bundle),
    /// One item, with its index in the batch.
    Single(usize, Box<OpenWrite<'a>>),
}

/// What became of the items of a job.
struct Progress<'a> {
    /// The items that have ended, with their indexes in the batch.
    results: Vec<(usize, Result<v1::WriteReply, Error>)>,
    /// The items that go on alone.
    singles: Vec<Job<'a>>,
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
        check_keys(keyspace, &batch.items)?;
        if batch.atomic {
            return self.batch_atomic(keyspace, v1::BatchRequest { part: false, ..batch }, deadline).await;
        }
        let items = self.write_separately(keyspace, batch, deadline).await;
        let applied =
            |item: &v1::BatchItemReply| matches!(&item.result, Some(batch_item_reply::Result::Write(w)) if w.applied);
        Ok(v1::BatchReply { applied: items.iter().all(applied), items, transaction: None })
    }

    /// Writes the items of a batch that is not atomic. Returns the answer to each.
    async fn write_separately(
        &self,
        keyspace: KeyspaceInfo,
        batch: v1::BatchRequest,
        deadline: Instant,
    ) -> Vec<v1::BatchItemReply> {
        let session = batch.session.as_ref().filter(|session| !session.client_id.is_empty());
        let mut previous = PreviousRows::new(&batch);
        let mut replies = vec![v1::BatchItemReply::default(); batch.items.len()];
        let mut waiting = batch.items.into_iter().enumerate();
        let mut items_in_flight = 0;
        let mut jobs = FuturesUnordered::new();
        loop {
            let at_once = previous.items_at_once();
            // When little room is left, the partition checks the size of the previous row before it writes.
            let room = (at_once == 1).then(|| previous.room());
            let count = at_once.saturating_sub(items_in_flight).min(waiting.len());
            items_in_flight += count;
            let next = waiting.by_ref().take(count);
            let writes =
                next.map(|(index, item)| (index, write_of(&batch.keyspace, item, room, session, batch.restores)));
            for job in jobs_of(&self.routing().look(), keyspace, writes) {
                jobs.push(self.run_job(keyspace, job, deadline));
            }
            let Some(Progress { results, singles }) = jobs.next().await else { return replies };
            for job in singles {
                jobs.push(self.run_job(keyspace, job, deadline));
            }
            items_in_flight -= results.len();
            for (index, written) in results {
                replies[index].result = Some(match written {
                    Ok(reply) => {
                        previous.add(&reply);
                        batch_item_reply::Result::Write(reply)
                    }
                    Err(error) => batch_item_reply::Result::Error((&or_not_applied(error)).into()),
                });
            }
        }
    }

    async fn run_job<'a>(&'a self, keyspace: KeyspaceInfo, job: Job<'a>, deadline: Instant) -> Progress<'a> {
        match job {
            Job::Single(index, write) => {
                let written = self.write_single(keyspace, write, deadline).await;
                Progress { results: vec![(index, written)], singles: Vec::new() }
            }
            Job::Bundle(partition, Bundle { indexes, writes }) => {
                let (answers, open) = Box::pin(self.partitions().write_bundle(partition, writes, deadline)).await;
                let (answered, others) = indexes.split_at(answers.len());
                let results = answered.iter().copied().zip(answers.into_iter().map(reply_of)).collect();
                let singles = others.iter().zip(open).map(|(index, write)| Job::Single(*index, Box::new(write)));
                Progress { results, singles: singles.collect() }
            }
        }
    }

    async fn write_single(
        &self,
        keyspace: KeyspaceInfo,
        mut write: Box<OpenWrite<'_>>,
        deadline: Instant,
    ) -> Result<v1::WriteReply, Error> {
        query::check_op(&write.op)?;
        let locate = |map: &Map, op: &Op| Ok(partition_of(map, keyspace, op));
        reply_of(self.partitions().finish_write(&locate, &mut write, deadline).await?.result)
    }

    async fn batch_atomic(
        &self,
        keyspace: KeyspaceInfo,
        batch: v1::BatchRequest,
        deadline: Instant,
    ) -> Result<v1::BatchReply, Error> {
        // The leader for the first key coordinates the batch.
        let locate = |map: &Map, write: &Op| Ok(partition_of(map, keyspace, write));
        match self.partitions().write(&locate, &mut Op::Write(batch), None, deadline).await?.result {
            Answer::Batch(reply) => Ok(reply),
            _ => Err(outcome_unknown(mismatched())),
        }
    }
}

/// Checks that each item has a key of this keyspace, and that no two have the same.
fn check_keys(keyspace: KeyspaceInfo, items: &[v1::BatchItem]) -> Result<(), Error> {
    let mut keys = Vec::with_capacity(items.len());
    for item in items {
        let key = query::key_of_item(item)?;
        query::check_key(keyspace.kind, key)?;
        keys.push(key.as_ref());
    }
    keys.sort_unstable();
    match keys.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(Error::field("items", format!("the key {} appears twice in the batch", printable(pair[0])))),
        None => Ok(()),
    }
}

/// Puts writes into one bundle for each partition. A write stays alone if it is invalid, or if the map lacks its partition.
fn jobs_of<'a>(map: &Map, keyspace: KeyspaceInfo, writes: impl Iterator<Item = (usize, Op)>) -> Vec<Job<'a>> {
    let single = |index, write| Job::Single(index, Box::new(OpenWrite::unsent(write)));
    let mut jobs = Vec::new();
    let mut bundles: BTreeMap<PartitionId, Bundle> = BTreeMap::new();
    for (index, write) in writes {
        match partition_of(map, keyspace, &write).filter(|_| query::check_op(&write).is_ok()) {
            Some(partition) => {
                let bundle = bundles.entry(partition).or_default();
                bundle.indexes.push(index);
                bundle.writes.push(write);
            }
            None => jobs.push(single(index, write)),
        }
    }
    for (partition, mut bundle) in bundles {
        jobs.push(match bundle.indexes[..] {
            [index] => single(index, bundle.writes.remove(0)),
            _ => Job::Bundle(partition, bundle),
        });
    }
    jobs
}

/// The request for one item of a batch that is not atomic. `room` and `session` are those of [`alone`].
fn write_of(
    name: &str,
    item: v1::BatchItem,
    room: Option<u64>,
    session: Option<&v1::WriteSession>,
    restores: bool,
) -> Op {
    let room = room.filter(|_| returns_previous(&item));
    if room.is_some() || session.is_some() || restores {
        return Op::Write(v1::BatchRequest { restores, ..alone(name, item, room, session) });
    }
    let keyspace = name.to_owned();
    let session = None;
    match item.op.expect("checked: it has a key") {
        batch_item::Op::Put(put) => Op::Put(v1::PutRequest { keyspace, session, ..put }),
        batch_item::Op::Delete(delete) => Op::Delete(v1::DeleteRequest { keyspace, session, ..delete }),
        batch_item::Op::CompareAndSet(cas) => Op::CompareAndSet(v1::CompareAndSetRequest { keyspace, session, ..cas }),
        batch_item::Op::Increment(add) => Op::Increment(v1::IncrementRequest { keyspace, session, ..add }),
    }
}

/// The partition of the first key of a write.
fn partition_of(map: &Map, keyspace: KeyspaceInfo, write: &Op) -> Option<PartitionId> {
    let key = match write {
        Op::Write(batch) => key_of_item(batch.items.first()?),
        write => write.key(),
    };
    keyspace.locate(map, key?)
}

/// The result of an item, from the answer to such a request.
fn reply_of(answer: Answer) -> Result<v1::WriteReply, Error> {
    match answer {
        Answer::Write(reply) => Ok(reply),
        Answer::Batch(mut alone) => match alone.items.pop().and_then(|item| item.result) {
            Some(batch_item_reply::Result::Write(reply)) => Ok(reply),
            _ => Err(outcome_unknown(mismatched())),
        },
        _ => Err(outcome_unknown(mismatched())),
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
        part: session.is_some(),
        ..Default::default()
    }
}
