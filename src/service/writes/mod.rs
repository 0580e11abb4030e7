//! Executes writes to one partition.
//!
//! The node checks a write and takes room for it from its budgets ([`meridian_node::WritePermit`]); a write that finds no room is
//! refused here, with the outcome "not applied". Then the write goes to the queue of the partition, which puts waiting
//! writes into one log entry. Whether its condition holds, whether it is a repetition, and whether the partition still
//! holds its keys is decided when the entry is applied.

pub mod across;
pub(crate) mod lease_check;
pub(crate) mod transactions;

use super::{
    commits::hurry,
    convert::{self, ROUTED_BYTES_MAX},
    executor::{Call, names_other_keyspace, only_for_etcd},
    reads::SLICE_BYTES,
};
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
    invariant,
    key::Version,
    plant::{Bug, planted},
};
use meridian_client::token::{Seen, SessionToken};
use meridian_kv as kv;
use meridian_node::{CommittedWrite, WritePermit};
use meridian_placement::store_names::SMALL_REVISIONS;
use meridian_proto::{
    op::{self, Answer},
    v1,
};
use meridian_raft::LogPosition;
use meridian_telemetry::{self as telemetry, traces::Span};

/// Closed times, by which a snapshot covers all that a client did before.
const CLOSED_TIMES: Level = Level::THIRD;
/// Transactions, TTLs and leases, and a version for the deletion of a range.
const LIFETIMES: Level = Level::SECOND;
/// The deletion of a range counts as one of several parts in its session.
const RANGE_PARTS: Level = Level::THIRD;

/// A valid write that has no place in the queue yet.
struct CheckedWrite {
    asked: AskedWrite,
    write: kv::Write,
    /// The bytes of the previous rows that its answer will have.
    previous_bytes: u64,
}

impl Call<'_> {
    /// Executes the first of these writes together, removes them, and returns one answer for each, in order. If the
    /// previous rows that they return would make the message too large, the other writes are left.
    pub(super) async fn writes(&self, requests: &mut Vec<op::Request>) -> Vec<Result<Answer, Error>> {
        let mut permit = self.partition.write_permit(self.deadline);
        let mut writes = Vec::with_capacity(requests.len());
        writes.extend(self.closing_write(&mut permit));
        let own_writes = writes.len();

        // A refused write keeps its position, because answers must be in the order of the requests.
        let mut checked = self.check_slice(requests);
        admit_valid(&mut permit, &mut checked);
        let mut enqueue = |valid: CheckedWrite| {
            writes.push(valid.write);
            valid.asked
        };
        let asked: Vec<Result<AskedWrite, Error>> = checked.into_iter().map(|write| write.map(&mut enqueue)).collect();

        if writes.iter().any(|write| write.op.has_lifetime()) {
            // An expiry is computed from the clock. If the deadline passes meanwhile, the partition refuses the writes.
            Box::pin(self.node.wait_for_clock(self.deadline)).await;
        }
        let mut written = Box::pin(self.log_round(writes, permit)).await.into_iter().skip(own_writes);

        let mut infos = WriteInfos { call: self, last: None };
        let mut answer = |asked: AskedWrite| {
            let written = written.next().expect("each queued write has a result");
            self.write_answer(&asked, written, &mut infos)
        };
        let answers = asked.into_iter().map(|asked| asked.and_then(&mut answer)).collect();
        invariant!(written.next().is_none(), "each result belongs to a request");
        answers
    }

    /// A write that raises the partition's time, if a client has seen a later one elsewhere. Otherwise a snapshot could have
    /// a write of that client, and lack an earlier one.
    fn closing_write(&self, permit: &mut WritePermit) -> Option<kv::Write> {
        let until = self.node.seen_ahead().filter(|_| self.node.feature_level().is_at_least(CLOSED_TIMES))?;
        let close = kv::Write { session: None, op: kv::Op::Close { until } };
        permit.admit(&close, 0).is_ok().then_some(close)
    }

    /// Removes and checks the first requests, until their previous rows fill a message.
    fn check_slice(&self, requests: &mut Vec<op::Request>) -> Vec<Result<CheckedWrite, Error>> {
        let mut unchecked = std::mem::take(requests).into_iter();
        let mut checked = Vec::with_capacity(unchecked.len());
        let mut previous_bytes = 0;
        while previous_bytes < SLICE_BYTES
            && let Some(request) = unchecked.next()
        {
            let write = self.check_write(request);
            previous_bytes += write.as_ref().map_or(0, |valid| valid.previous_bytes);
            checked.push(write);
        }

        requests.extend(unchecked);
        checked
    }

    /// Puts writes into the log, and waits until they are applied. Returns one result for each.
    async fn log_round(&self, writes: Vec<kv::Write>, permit: WritePermit) -> Vec<Result<CommittedWrite, Error>> {
        // The holder of a lock defers its last steps unless it learns that a write waits for them.
        let on_lock = |lock: &kv::Lock| hurry(self.node, &self.partition, lock);
        let span = Span::of_part("log round");
        let written = span.run(self.partition.write_all_with(writes, permit, &on_lock)).await;

        if let Some(Ok(first)) = written.first() {
            span.note("meridian.partition", self.partition.id.0 as i64);
            span.note("meridian.log_index", first.at.index as i64);
        }
        written
    }

    /// Turns a request into a write for the log.
    fn check_write(&self, request: op::Request) -> Result<CheckedWrite, Error> {
        let op = request.op.ok_or_else(op::unknown)?;
        if self.is_closed && !is_restore(&op) {
            return Err(convert::rows_lost(self.partition.id));
        }
        let is_part = self.is_part(&op)?;
        // Rights were checked for the keyspaces that the rows name. Such a request comes here only if this node's map has
        // changed since it was put into its bundle.
        if matches!(op, op::Op::Transact(_)) && names_other_keyspace(&op) {
            return Err(Error::new(ErrorKind::WrongPartition, "the transaction has rows of other keyspaces"));
        }

        // One previous row always fits into an answer.
        let previous_bytes_max = if op.key().is_some() { u64::MAX } else { answer_bytes_max(&op) };
        let tokens = convert::tokens_of(request.route.and_then(|route| route.tokens));
        let mut write = self.rules.write(op, tokens)?.ok_or_else(op::unknown)?;
        write.session.iter_mut().for_each(|session| session.is_part = is_part);
        if self.is_etcd {
            prepare_restore(&mut write.op, self.node.feature_level())?;
        }
        self.fit_to_feature_level(&mut write)?;

        // This must be refused now. Once the write is in the log, its answer could not be sent.
        let previous_bytes = self.partition.previous_bytes(&write.op);
        if previous_bytes > previous_bytes_max {
            return Err(convert::previous_too_large(previous_bytes, previous_bytes_max));
        }
        Ok(CheckedWrite { asked: AskedWrite { keys: convert::keys_of(&write.op) }, write, previous_bytes })
    }

    /// Every replica must be able to apply a write. So it is refused or takes its older form while older nodes may run.
    fn fit_to_feature_level(&self, write: &mut kv::Write) -> Result<(), Error> {
        if write.op.is_new() {
            let is_transaction = matches!(write.op, kv::Op::Transaction(_));
            let what = if is_transaction { "a transaction" } else { "a time to live or a lease" };
            self.node.feature_level().require(LIFETIMES, what)?;
        }
        self.check_increments(&write.op)?;

        if let kv::Op::DeleteRange { versioned, .. } = &mut write.op {
            let level = self.node.feature_level();
            *versioned = level.is_at_least(LIFETIMES);
            write.session.iter_mut().for_each(|session| session.is_part = level.is_at_least(RANGE_PARTS));
        }
        Ok(())
    }

    /// Refuses an increment with a TTL while some replica may be unable to read it.
    fn check_increments(&self, op: &kv::Op) -> Result<(), Error> {
        if op.items().iter().any(|item| matches!(item.action, kv::Action::IncrementFor { .. })) {
            self.node.feature_level().require(Level::FIFTH, "an increment with a TTL")?;
        }
        Ok(())
    }

    /// Whether a write is one item of a batch that is not atomic.
    pub(super) fn is_part(&self, op: &op::Op) -> Result<bool, Error> {
        if !matches!(op, op::Op::Write(batch) if batch.part) {
            return Ok(false);
        }
        // The router has seen the level in its map. It tries again until the map of this node is as new.
        let allowed = self.node.feature_level().require(Level::FOURTH, "a part of a batch");
        allowed.map(|()| true).map_err(|error| Error::new(ErrorKind::WrongPartition, error.message))
    }

    /// Adds a hint to the error of a write that has reached another replica than the leader.
    pub(super) fn with_leader(&self, error: Error) -> Error {
        let needs_hint = error.kind() == ErrorKind::NotLeader && error.hint.is_none();
        if needs_hint { error.hint(self.node.hint(self.partition.id)) } else { error }
    }

    /// The error for a write that the store has refused.
    pub(super) fn refused(&self, refusal: kv::Refusal) -> Error {
        let error = Error::from(refusal);
        match error.kind() {
            ErrorKind::WrongPartition => self.node.not_owned(self.partition.id, error),
            ErrorKind::RowLocked => self.locked(error),
            _ => error,
        }
    }

    /// The answer to one write.
    fn write_answer(
        &self,
        asked: &AskedWrite,
        written: Result<CommittedWrite, Error>,
        infos: &mut WriteInfos<'_>,
    ) -> Result<Answer, Error> {
        let CommittedWrite { at, newest, reply } = written.map_err(|error| self.with_leader(error))?;
        if reply.replayed {
            metrics::counter!(telemetry::DEDUPE_HITS_TOTAL).increment(1);
        }
        let done = reply.answer.map_err(|refusal| self.refused(refusal))?;
        let info = infos.of(at, newest, reply.replayed);
        Ok(match done {
            kv::Effect::Single(single) => Answer::Write(convert::written_to_pb(asked.keys.first(), single, info)),
            done => answer_of(asked, done, |_| info.clone()),
        })
    }
}

/// Takes capacity for the valid writes from the node's budgets, under one lock. A write that finds none becomes an error.
fn admit_valid(permit: &mut WritePermit, checked: &mut [Result<CheckedWrite, Error>]) {
    let refusals = permit.admit_all(checked.iter().flatten().map(|valid| (&valid.write, valid.previous_bytes)));
    if refusals.is_empty() {
        return;
    }

    let mut valid: Vec<_> = checked.iter_mut().filter(|write| write.is_ok()).collect();
    for (position, error) in refusals {
        *valid[position] = Err(error);
    }
}

const fn is_restore(op: &op::Op) -> bool {
    matches!(op, op::Op::Write(batch) if batch.restores)
}

/// Checks that a write to the store of etcd's API only adds rows of a backup. Any other would have no revision.
fn prepare_restore(op: &mut kv::Op, level: &meridian_base::feature::ClusterLevel) -> Result<(), Error> {
    let restores = |item: &kv::Item| {
        item.condition == kv::Condition::Absent
            && !item.key.is_empty()
            && matches!(&item.action, kv::Action::Put { value } if kv::is_etcd_value(value))
    };
    let items = match op {
        kv::Op::Single(item) => std::slice::from_mut(item),
        kv::Op::Batch(items) => items,
        _ => return Err(only_for_etcd()),
    };
    if !items.iter().all(restores) {
        return Err(only_for_etcd());
    }

    if level.is_at_least(SMALL_REVISIONS) {
        items.iter_mut().for_each(|item| item.condition = kv::Condition::Lacking);
    }
    Ok(())
}

/// The most bytes of previous rows that the answer to a write may have.
pub(super) fn answer_bytes_max(op: &op::Op) -> u64 {
    match op.answer_bytes_max() {
        0 => ROUTED_BYTES_MAX,
        asked => asked.min(ROUTED_BYTES_MAX),
    }
}

/// The answer to a write of several rows. `info_of` says where the item with a position was written.
pub(super) fn answer_of(asked: &AskedWrite, done: kv::Effect, info_of: impl Fn(usize) -> v1::WriteInfo) -> Answer {
    match done {
        kv::Effect::Batch { applied, items } => {
            let item = |(at, (key, written))| {
                let write = convert::written_to_pb(Some(key), written, info_of(at));
                v1::BatchItemReply { result: Some(v1::batch_item_reply::Result::Write(write)) }
            };
            let items = asked.keys.iter().zip(items).enumerate().map(item).collect();
            Answer::Batch(v1::BatchReply { applied, items, transaction: None })
        }
        kv::Effect::Transaction(result) => {
            Answer::Transact(Box::new(transactions::reply_of(&asked.keys, *result, info_of)))
        }
        kv::Effect::DeleteRange(deleted) => Answer::DeleteRange(v1::DeleteRangeReply {
            deleted: deleted.count,
            infos: vec![info_of(0)],
            covered: Some(convert::covered_to_pb(&deleted.covered, deleted.covered_tokens)),
        }),
        kv::Effect::Single(_) | kv::Effect::Step(_) | kv::Effect::Etcd(_) | kv::Effect::Done => {
            unreachable!("no write of several rows has this effect")
        }
    }
}

/// What the answer to a write needs from its request.
pub(super) struct AskedWrite {
    /// The keys of the rows in the answer.
    pub(super) keys: Vec<Bytes>,
}

/// Makes the [`v1::WriteInfo`] of each answer.
struct WriteInfos<'a> {
    call: &'a Call<'a>,
    /// The last one, with its log position and highest version. Most writes that are answered together are in the same
    /// log entry, and have the same info.
    last: Option<(LogPosition, Version, v1::WriteInfo)>,
}

impl WriteInfos<'_> {
    fn of(&mut self, at: LogPosition, newest: Version, replayed: bool) -> v1::WriteInfo {
        if let Some((_, _, last)) = self.last.as_ref().filter(|last| (last.0, last.1) == (at, newest)) {
            return v1::WriteInfo { replayed, ..last.clone() };
        }
        let id = self.call.partition.id;
        let seen = Seen { index: at.index - u64::from(planted(Bug::WriteTokenEarly)), version: newest };
        let map = self.call.node.routing().map();
        let epoch = map.partition(id).map(|partition| partition.epoch).unwrap_or_default();
        let info = v1::WriteInfo {
            partition: id.0,
            // The router completes the token by it, and the map of this node may be as old as the router's.
            epoch: Some(v1::Epoch { bounds: epoch.bounds.max(self.call.partition.epoch()), members: epoch.members }),
            term: at.term,
            log_index: at.index,
            node: self.call.node.id().0,
            replayed,
            session_token: SessionToken::of(id, seen).encode(),
        };
        self.last = Some((at, newest, info.clone()));
        info
    }
}
