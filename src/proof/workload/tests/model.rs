//! A model of a store with three nodes. Followers lag behind, and some replies get lost. Tests can give it a
//! [`Defect`].

use crate::gateway::{Gateway, LeaseAnswer};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{KeyKind, PartitionId},
};
use meridian_client::{
    query::span_of_query,
    token::{Seen, SessionToken},
};
use meridian_proto::{
    op::{self, Answer},
    v1::{self, batch_item, batch_item_reply, condition::Must},
};
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// An error that the model makes in some operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Defect {
    /// The store is correct.
    None,
    /// A linearizable read returns an old state.
    StaleRead,
    /// A follower returns a state that is older than the staleness that it reports.
    StaleFollower,
    /// Acknowledges a write that it does not apply.
    LostWrite,
    /// Applies a repeated write again.
    DoubleApply,
    /// Applies half of a batch.
    TornBatch,
    /// Leaves a row out of a page.
    ScanGap,
    /// Does not tell a watcher of a change.
    LostEvent,
}

/// Rows with their versions.
type Rows = BTreeMap<Bytes, (Bytes, u64)>;

/// The store. The version of a row is the log index of its write.
pub(super) struct Model {
    rng: StdRng,
    defect: Defect,
    /// The rows after each write, with the time of the write. The index is the log index.
    states: Vec<(Instant, Rows)>,
    /// Replies to writes that had a session, by session and sequence number.
    replies: BTreeMap<(Bytes, u64), Answer>,
    sessions: u64,
}

/// The gateway to one node of the model. Node 1 is the leader.
pub(super) struct Node {
    number: u64,
    model: Arc<Mutex<Model>>,
}

const NODES: u64 = 3;
/// Followers are at most this far behind.
const LAG_MS_MAX: u64 = 12;

pub(super) fn gateways(seed: u64, defect: Defect) -> Vec<Arc<dyn Gateway>> {
    let model = Arc::new(Mutex::new(Model {
        rng: StdRng::seed_from_u64(seed),
        defect,
        states: vec![(Instant::now(), Rows::new())],
        replies: BTreeMap::new(),
        sessions: 0,
    }));
    let node = |number| Arc::new(Node { number, model: Arc::clone(&model) }) as Arc<dyn Gateway>;
    (1..=NODES).map(node).collect()
}

impl Gateway for Node {
    fn node(&self) -> Option<String> {
        Some(format!("n{}", self.number))
    }

    fn execute(&self, request: op::Request, deadline: Instant) -> BoxFuture<'_, Result<Answer, Error>> {
        Box::pin(async move {
            let op = request.op.expect("a request names its operation");
            self.delay().await;
            let lost = self.model.lock().rng.random_range(0..100);
            if lost < 3 {
                return Err(Error::new(ErrorKind::Unreachable, "refused").outcome(Outcome::NotApplied));
            }
            if lost < 5 {
                // The write is not applied, but the client cannot know that.
                sleep(deadline.saturating_duration_since(Instant::now())).await;
                return Err(Error::new(ErrorKind::OutcomeUnknown, "no answer").outcome(Outcome::Unknown));
            }
            let result = self.model.lock().reply(op, self.number);
            self.delay().await;
            if (5..8).contains(&lost) {
                return Err(Error::new(ErrorKind::Unreachable, "the answer was lost").outcome(Outcome::Unknown));
            }
            Ok(result)
        })
    }

    fn lease(&self, request: v1::LeaseRequest, _deadline: Instant) -> LeaseAnswer<'_> {
        Some(Box::pin(async move {
            self.delay().await;
            // Leases of the model never end.
            let v1::LeaseRequest { id, ttl_ms, .. } = request;
            Ok(v1::LeaseReply { id: id.max(1), ttl_ms: ttl_ms.max(4_000) })
        }))
    }
}

impl Node {
    async fn delay(&self) {
        let us = self.model.lock().rng.random_range(50..4_000);
        sleep(Duration::from_micros(us)).await;
    }
}

impl Model {
    /// Whether this operation goes wrong: true in `percent` of all cases, if the model has this defect.
    fn fails(&mut self, defect: Defect, percent: u32) -> bool {
        self.defect == defect && self.rng.random_range(0..100) < percent
    }

    fn rows(&self) -> &Rows {
        &self.states.last().expect("there is a first state").1
    }

    fn reply(&mut self, op: op::Op, node: u64) -> Answer {
        match op {
            op::Op::Get(get) => {
                let (index, read) = self.serve(get.options, node);
                let row = self.states[index].1.get(&get.key).map(|found| row(&get.key, found));
                Answer::Get(v1::GetReply { found: row.is_some(), row, read: Some(read) })
            }
            op::Op::Watch(watch) => Answer::Scan(self.changes(&watch.token)),
            op::Op::Scan(scan) => Answer::Scan(self.scan(scan, node)),
            op::Op::Count(count) => {
                let (index, read) = self.serve(count.options, node);
                let span = span_of_query(KeyKind::Bytes, count.range.as_ref(), &count.prefix).unwrap();
                let rows = self.states[index].1.keys().filter(|key| span.contains(key)).count();
                Answer::Count(v1::CountReply { count: rows as u64, reads: vec![read], covered: None })
            }
            op::Op::OpenSession(_) => {
                self.sessions += 1;
                let client_id = Bytes::copy_from_slice(&u128::from(self.sessions).to_be_bytes());
                Answer::OpenSession(v1::OpenSessionReply { client_id, opened: self.sessions, clock_unchecked: false })
            }
            write => self.write(write),
        }
    }

    /// Returns the index of the state that a node reads, and the description of the read for the reply.
    fn serve(&mut self, options: Option<v1::ReadOptions>, node: u64) -> (usize, v1::ReadInfo) {
        let options = options.unwrap_or_default();
        let strong = matches!(
            options.consistency(),
            v1::Consistency::Unspecified | v1::Consistency::Linearizable | v1::Consistency::Lease
        );
        let newest = self.states.len() - 1;
        let leads = node == 1 || strong;
        let (mut index, mut lag_ms) = (newest, 0);
        if strong {
            if self.fails(Defect::StaleRead, 5) {
                index = newest.saturating_sub(10);
            }
        } else if !leads {
            let seen = SessionToken::decode(options.session_token).unwrap().seen(PartitionId(1)).unwrap_or_default();
            lag_ms = self.rng.random_range(0..=LAG_MS_MAX);
            let real_ms = if self.fails(Defect::StaleFollower, 30) { 5_000 } else { lag_ms };
            let then = Instant::now() - Duration::from_millis(real_ms);
            let reached = self.states.partition_point(|(at, _)| *at <= then).saturating_sub(1);
            index = if real_ms == lag_ms { reached.max(seen.index as usize) } else { reached };
        }
        let known = match leads {
            true => v1::staleness::Known::None(true),
            false => v1::staleness::Known::AtMostUs(lag_ms * 1_000),
        };
        let role = if leads { v1::Role::Leader } else { v1::Role::Follower };
        let read = v1::ReadInfo {
            partition: 1,
            term: 1,
            applied_index: index as u64,
            node: if leads { 1 } else { node },
            role: role as i32,
            staleness: Some(v1::Staleness { known: Some(known) }),
            session_token: token(index),
            ..Default::default()
        };
        (index, read)
    }

    /// Returns a page. The page token consists of the number of rows so far and the last key.
    fn scan(&mut self, scan: v1::ScanRequest, node: u64) -> v1::ScanReply {
        let (index, read) = self.serve(scan.options.clone(), node);
        let gap = self.fails(Defect::ScanGap, 20);
        let reverse = scan.order() == v1::Order::Descending;
        let part = Some(v1::Covered { range: scan.range.clone(), tokens: None });
        let range = scan.range.unwrap();
        let (mut from, mut to) = (range.lower.unwrap().key, range.upper.unwrap().key);
        let mut left = scan.limit.unwrap_or(u64::MAX);
        if let Some((count, key)) = scan.page_token.split_at_checked(8) {
            left -= u64::from_be_bytes(count.try_into().unwrap());
            match reverse {
                true => to = Bytes::copy_from_slice(key),
                false => from = [key, &[0]].concat().into(),
            }
        }
        let returned = scan.limit.unwrap_or(u64::MAX) - left;
        let mut rows: Vec<v1::Row> = match from < to {
            true => self.states[index].1.range(from..to).map(|(key, found)| row(key, found)).collect(),
            false => Vec::new(),
        };
        if reverse {
            rows.reverse();
        }
        let take = (scan.page_rows as usize).min(usize::try_from(left).unwrap_or(usize::MAX));
        let over = rows.len() <= take || take as u64 == left;
        rows.truncate(take);
        let mut next_page_token = Bytes::new();
        if let (false, Some(last)) = (over, rows.last()) {
            next_page_token = [&(returned + rows.len() as u64).to_be_bytes(), &last.key[..]].concat().into();
        }
        if gap && rows.len() > 2 {
            rows.remove(1);
        }
        let check = v1::RangeCheck { part, rows: rows.len() as u64, read_at: index as u64, ..Default::default() };
        let checks = Vec::from_iter(scan.with_checks.then_some(check));
        v1::ScanReply { rows, next_page_token, reads: vec![read], checks, ..Default::default() }
    }

    /// Returns the changes since a token, which is the index of the last state that was seen.
    fn changes(&mut self, token: &Bytes) -> v1::ScanReply {
        let newest = self.states.len() - 1;
        let seen = token.as_ref().try_into().map_or(newest, |seen| u64::from_be_bytes(seen) as usize);
        let mut changes = Vec::new();
        for index in seen + 1..=newest {
            let (before, after) = (&self.states[index - 1].1, &self.states[index].1);
            let keys: BTreeSet<&Bytes> = before.keys().chain(after.keys()).collect();
            for key in keys.into_iter().filter(|key| before.get(*key) != after.get(*key)) {
                let value = after.get(key).map(|(value, _)| value.clone());
                changes.push(v1::RowChange {
                    key: key.clone(),
                    version: index as u64,
                    removed: value.is_none(),
                    value: value.unwrap_or_default(),
                    previous: before.get(key).map(|found| row(key, found)),
                    ..Default::default()
                });
            }
        }
        if self.fails(Defect::LostEvent, 10) {
            changes.pop();
        }
        let next_page_token = Bytes::copy_from_slice(&(newest as u64).to_be_bytes());
        let changes = Some(v1::Changes { changes, ..Default::default() });
        v1::ScanReply { changes, next_page_token, ..Default::default() }
    }

    fn write(&mut self, op: op::Op) -> Answer {
        let session = match &op {
            op::Op::Put(put) => &put.session,
            op::Op::Delete(delete) => &delete.session,
            op::Op::CompareAndSet(cas) => &cas.session,
            op::Op::Increment(increment) => &increment.session,
            op::Op::Write(batch) => &batch.session,
            op::Op::Transact(transact) => &transact.request.session,
            other => panic!("no write: {other:?}"),
        };
        let slot = session.as_ref().map(|session| (session.client_id.clone(), session.sequence));
        let remembered = slot.as_ref().and_then(|slot| self.replies.get(slot)).cloned();
        if let Some(answer) = remembered.filter(|_| self.defect != Defect::DoubleApply) {
            return answer;
        }
        let before = self.rows().clone();
        let answer = self.apply(op);
        if self.fails(Defect::LostWrite, 4) {
            self.states.last_mut().unwrap().1 = before;
        }
        if let Some(slot) = slot {
            self.replies.insert(slot, answer.clone());
        }
        answer
    }

    fn apply(&mut self, op: op::Op) -> Answer {
        let mut rows = self.rows().clone();
        let index = self.states.len();
        let torn = self.fails(Defect::TornBatch, 20);
        let answer = match op {
            op::Op::Transact(op::Transact { request: transaction, .. }) => {
                let holds = |check: &v1::RowCheck| {
                    put_if(&mut rows.clone(), index, check.key.clone(), check.condition.clone(), None).applied
                };
                let is_unchanged = |check: &v1::RangeCheck| {
                    let range = check.part.clone().unwrap().range.unwrap();
                    let keys = range.lower.unwrap().key..range.upper.unwrap().key;
                    rows.range(keys.clone()).eq(self.states[check.read_at as usize].1.range(keys))
                };
                let applied = transaction.checks.iter().all(holds) && transaction.ranges.iter().all(is_unchanged);
                for (n, write) in transaction.writes.into_iter().enumerate().filter(|_| applied) {
                    let Some(batch_item::Op::Put(put)) = write.item.and_then(|item| item.op) else {
                        panic!("only puts")
                    };
                    if !torn || n == 0 {
                        put_if(&mut rows, index, put.key, None, Some(put.value));
                    }
                }
                Answer::Transact(Box::new(v1::TransactReply { applied, ..Default::default() }))
            }
            op::Op::Write(batch) => {
                let mut items = Vec::new();
                for (n, item) in batch.items.into_iter().enumerate() {
                    let (key, condition, value) = match item.op {
                        Some(batch_item::Op::Put(put)) => (put.key, put.condition, Some(put.value)),
                        Some(batch_item::Op::Delete(delete)) => (delete.key, delete.condition, None),
                        other => panic!("only puts and deletes are expected: {other:?}"),
                    };
                    let mut unwritten = rows.clone();
                    let to = if torn && n > 0 { &mut unwritten } else { &mut rows };
                    items.push(put_if(to, index, key, condition, value));
                }
                let applied = items.iter().all(|item| item.applied);
                if !applied {
                    rows = self.rows().clone();
                }
                let item = |write| v1::BatchItemReply { result: Some(batch_item_reply::Result::Write(write)) };
                Answer::Batch(v1::BatchReply {
                    applied,
                    items: items.into_iter().map(item).collect(),
                    transaction: None,
                })
            }
            op::Op::Put(put) => Answer::Write(put_if(&mut rows, index, put.key, put.condition, Some(put.value))),
            op::Op::Delete(delete) => Answer::Write(put_if(&mut rows, index, delete.key, delete.condition, None)),
            op::Op::CompareAndSet(cas) => Answer::Write(put_if(&mut rows, index, cas.key, cas.condition, cas.value)),
            op::Op::Increment(increment) => {
                let text = rows.get(&increment.key).map_or_else(|| "0".into(), |(value, _)| value.clone());
                let number = std::str::from_utf8(&text).unwrap().parse::<i64>().unwrap() + increment.delta;
                let reply = put_if(&mut rows, index, increment.key, None, Some(number.to_string().into()));
                Answer::Write(v1::WriteReply { number: Some(number), ..reply })
            }
            other => panic!("no write: {other:?}"),
        };
        self.states.push((Instant::now(), rows));
        answer
    }
}

fn put_if(
    rows: &mut Rows,
    index: usize,
    key: Bytes,
    condition: Option<v1::Condition>,
    value: Option<Bytes>,
) -> v1::WriteReply {
    let before = rows.get(&key).cloned();
    let applied = match condition.and_then(|condition| condition.must) {
        None => true,
        Some(Must::Absent(_)) => before.is_none(),
        Some(Must::Present(_)) => before.is_some(),
        Some(Must::Value(value)) => before.as_ref().is_some_and(|(held, _)| *held == value),
        Some(Must::Version(version)) => before.as_ref().is_some_and(|(_, held)| *held == version),
    };
    match value {
        Some(value) if applied => drop(rows.insert(key.clone(), (value, index as u64))),
        None if applied => drop(rows.remove(&key)),
        _ => {}
    }
    let info = v1::WriteInfo {
        partition: 1,
        term: 1,
        log_index: index as u64,
        node: 1,
        session_token: token(index),
        ..Default::default()
    };
    v1::WriteReply {
        applied,
        version: index as u64,
        existed: before.is_some(),
        previous: before.map(|found| row(&key, &found)),
        info: Some(info),
        ..Default::default()
    }
}

fn token(index: usize) -> Bytes {
    SessionToken::of(PartitionId(1), Seen { index: index as u64, version: index as u64 }).encode()
}

fn row(key: &Bytes, (value, version): &(Bytes, u64)) -> v1::Row {
    v1::Row { key: key.clone(), value: value.clone(), version: *version, ..Default::default() }
}
