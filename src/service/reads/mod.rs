//! Reads rows by their keys, from this node's replica of a partition.
//!
//! Invariant: no more bytes are copied at once than fit into one message, and than the node has memory for
//! ([`meridian_node::ResponseBudget`]).

pub(crate) mod at_once;
pub(crate) mod handover;
pub(crate) mod joint_check;
pub(crate) mod locks;
mod pauses;
pub(crate) mod polls;
mod queues;
mod range_read;
pub(crate) mod scans;
pub(crate) mod shorter;

use super::{
    convert::{self, ROUTED_BYTES_MAX},
    executor::Call,
    read_point::Freshness,
};
use bytes::Bytes;
use locks::ReadLocks;
use meridian_base::{error::Error, key::Version};
use meridian_client::query;
use meridian_kv as kv;
use meridian_node::SMALL_RESPONSE_BYTES;
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use std::collections::BTreeMap;

/// The requests of a bundle are answered together until their rows have this many bytes. The others are answered with
/// the next messages.
pub(super) const SLICE_BYTES: u64 = 1 << 20;

/// What a replica has under a key. `None`: this cannot be a key, so it was not looked up.
type Found = Option<Result<Option<kv::Row>, kv::NoRows>>;

/// The rows of a batch read. A row that did not fit is replaced by its size in bytes.
type Rows = Vec<Result<Option<kv::Row>, u64>>;

impl Call<'_> {
    /// Answers the first of these reads of single rows, removes them, and returns one answer for each, in order. It
    /// answers at least one. All rows are read at the same moment, except those that are locked then.
    pub(super) async fn gets(&self, requests: &mut Vec<op::Request>) -> Vec<Result<Answer, Error>> {
        let key = |request: &op::Request| match &request.op {
            Some(Op::Get(get)) => self.rules.key(get.key.clone()),
            _ => unreachable!("all requests of a bundle are reads of single rows if the first one is"),
        };
        let keys: Vec<Result<Bytes, Error>> = requests.iter().map(key).collect();
        let options = requests.first().and_then(|request| match &request.op {
            Some(Op::Get(get)) => get.options.clone(),
            _ => None,
        });
        let owner = options.as_ref().map_or(0, |options| options.reserve_for);
        let ready = async {
            let queued = options.as_ref().filter(|options| owner != 0 || options.lock_waiter != 0);
            let waited = match (queued, keys.as_slice()) {
                (Some(options), [Ok(key)]) => Box::pin(self.wait_for_turn(key, options)).await?,
                _ => None,
            };
            Ok::<_, Error>((waited, self.wait_until_fresh(options).await?))
        };
        let (waited, point) = match ready.await {
            Ok(ready) => ready,
            Err(error) => {
                requests.clear();
                return keys.into_iter().map(|key| Err(key.err().unwrap_or_else(|| error.clone()))).collect();
            }
        };
        let mut locks = self.read_locks(&point, keys.len() == 1);
        let (mut rows, info) = loop {
            let row_bytes_max = self.answers.row_bytes_max();
            let (rows, info) =
                self.read_store(&point, |store| look_up(store, point.at, &mut locks, &keys, row_bytes_max));
            if !rows.is_empty() {
                break (rows, info);
            }
            if let Err(full) = self.answers.wait_for_room(self.deadline).await {
                requests.remove(0);
                return vec![Err(full)];
            }
        };
        requests.drain(..rows.len());
        let mut later = match rows.iter().any(|row| matches!(row, Some(Err(kv::NoRows::Locked(_))))) {
            true => Box::pin(self.read_again(&point, &mut locks, &keys, &mut rows)).await,
            false => BTreeMap::new(),
        };
        let mut served = 0;
        let answer = |(at, (key, row)): (usize, (Result<Bytes, Error>, Found))| {
            let (key, Some(row)) = (key?, row) else { unreachable!("every valid key was looked up") };
            let mut row = row.map_err(|none| self.no_rows(none))?;
            // The caller of a collected get may run long after the next bundle was read.
            if let Some(large) = row.as_mut().filter(|row| value_bytes(row) > SMALL_RESPONSE_BYTES) {
                large.value = self.answers.count(std::mem::take(&mut large.value));
            }
            self.partition.counters().read(&key, row.as_ref().map_or(0, value_bytes));
            served += 1;
            let mut info = later.remove(&at).unwrap_or_else(|| info.clone());
            match &waited {
                Some(waited) => waited.describe(&mut info),
                None => info.is_reserved = self.partition.reservations.is_reserved(&key, owner),
            }
            Ok(Answer::Get(get_reply(key, row, info)))
        };
        let answers = keys.into_iter().zip(rows).enumerate().map(answer).collect();
        self.count_reads(&point, served);
        answers
    }

    /// Reads each row that was locked again, when its lock has ended. Returns the state of the replica for each of them, by
    /// its position. Rows for which the message has no room stay locked: their requests come again.
    async fn read_again(
        &self,
        point: &Freshness,
        locks: &mut ReadLocks<'_>,
        keys: &[Result<Bytes, Error>],
        rows: &mut [Found],
    ) -> BTreeMap<usize, v1::ReadInfo> {
        let (mut infos, mut bytes) = (BTreeMap::new(), 0);
        for (at, (key, row)) in keys.iter().zip(rows).enumerate() {
            let (Ok(key), Some(row)) = (key, row) else { continue };
            locks.next_read();
            while bytes < SLICE_BYTES && locks.wait_if_locked(row).await {
                let (found, info) = self.read_store(point, |store| look_up_one(store, point.at, locks, key, u64::MAX));
                *row = found.map(|found| found.expect("no row is too large"));
                bytes += row.iter().flatten().map(value_bytes).sum::<u64>();
                infos.insert(at, info);
            }
        }
        infos
    }

    /// Reads many rows. If they do not all fit into the answer, the request fails, or the answer has some of them
    /// (`partial`).
    pub(super) async fn batch_get(&self, get: v1::BatchGetRequest) -> Result<v1::BatchGetReply, Error> {
        query::check_items("keys", get.keys.len())?;
        let keys = get.keys.into_iter().map(|key| self.rules.key(key)).collect::<Result<Vec<_>, _>>()?;
        let bytes_max = match get.answer_bytes_max {
            0 => ROUTED_BYTES_MAX,
            asked => asked.min(ROUTED_BYTES_MAX),
        };
        let point = self.wait_until_fresh(get.options).await?;
        let mut locks = self.read_locks(&point, true);
        let (rows, read) = loop {
            let has_room = self.answers.has_room();
            let most = if has_room { bytes_max } else { bytes_max.min(SMALL_RESPONSE_BYTES) };
            let (rows, read) = self.read_store(&point, |store| look_up_all(store, point.at, &mut locks, &keys, most));
            if locks.wait_if_locked(&rows).await {
                continue;
            }
            let rows = self.finish_read(&point, rows)?;
            if most == bytes_max || rows.iter().all(Result::is_ok) {
                break (rows, read);
            }
            self.answers.wait_for_room(self.deadline).await?;
        };
        let left_out = |(index, row): (usize, &Result<_, u64>)| {
            row.as_ref().err().map(|bytes| v1::Unanswered { index: index as u32, bytes: *bytes })
        };
        let unanswered: Vec<v1::Unanswered> = rows.iter().enumerate().filter_map(left_out).collect();
        let bytes = rows.iter().filter_map(|row| row.as_ref().ok()?.as_ref()).map(value_bytes).sum::<u64>();
        if !get.partial && !unanswered.is_empty() {
            let left_out = unanswered.iter().map(|row| row.bytes).sum::<u64>();
            return Err(query::answer_too_large(bytes + left_out, bytes_max));
        }
        self.partition.counters().read(keys.first().unwrap_or(&Bytes::new()), bytes);
        let item = |(key, row): (Bytes, Result<Option<kv::Row>, u64>)| match row {
            Ok(row) => {
                let row = row.map(|row| kv::Row { value: self.answers.count(row.value), ..row });
                get_reply(key, row, read.clone())
            }
            Err(_left_out) => v1::GetReply::default(),
        };
        let items = keys.into_iter().zip(rows).map(item).collect();
        Ok(v1::BatchGetReply { items, unanswered, verified: None })
    }
}

/// Looks up a key, unless the read has to wait for it. For a row with more than `bytes_max`, returns its size.
fn look_up_one(
    store: &kv::Store,
    at: Option<Version>,
    locks: &mut ReadLocks<'_>,
    key: &Bytes,
    bytes_max: u64,
) -> Result<Result<Option<kv::Row>, u64>, kv::NoRows> {
    locks.check(store, kv::Keys::One(key))?;
    store.get_within(key, at, bytes_max)
}

/// Looks up the first of these keys. Stops when their rows have [`SLICE_BYTES`], and before a row with more than
/// `row_bytes_max`.
fn look_up(
    store: &kv::Store,
    at: Option<Version>,
    locks: &mut ReadLocks<'_>,
    keys: &[Result<Bytes, Error>],
    row_bytes_max: u64,
) -> Vec<Found> {
    let (mut rows, mut bytes) = (Vec::with_capacity(keys.len()), 0);
    for keys in keys.chunks(kv::PREFETCH_ROWS_MAX) {
        store.prefetch(keys.iter().flatten());
        for key in keys {
            if bytes >= SLICE_BYTES {
                return rows;
            }
            rows.push(match key.as_ref().ok().map(|key| (key, look_up_one(store, at, locks, key, row_bytes_max))) {
                None => None,
                Some((_, Ok(Err(_too_large)))) => return rows,
                Some((key, Ok(Ok(row)))) => {
                    bytes += key.len() as u64 + row.as_ref().map_or(0, value_bytes);
                    Some(Ok(row))
                }
                Some((_, Err(refusal))) => Some(Err(refusal)),
            });
        }
    }
    rows
}

/// Looks up all of these keys, and copies the rows that fit into `bytes_max`.
fn look_up_all(
    store: &kv::Store,
    at: Option<Version>,
    locks: &mut ReadLocks<'_>,
    keys: &[Bytes],
    bytes_max: u64,
) -> Result<Rows, kv::NoRows> {
    let mut room = bytes_max;
    let look_up = |key: &Bytes| {
        let row = look_up_one(store, at, locks, key, room)?;
        if let Ok(Some(row)) = &row {
            room -= key.len() as u64 + value_bytes(row);
        }
        Ok(row)
    };
    keys.iter().map(look_up).collect()
}

fn value_bytes(row: &kv::Row) -> u64 {
    row.value.len() as u64
}

fn get_reply(key: Bytes, row: Option<kv::Row>, read: v1::ReadInfo) -> v1::GetReply {
    let row = row.map(|row| convert::row_to_pb(key, row));
    v1::GetReply { found: row.is_some(), row, read: Some(read) }
}
