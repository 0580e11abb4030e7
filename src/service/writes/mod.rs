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
    invariant,
    key::Version,
    plant::{Bug, planted},
};
use meridian_client::token::{Seen, SessionToken};
use meridian_kv as kv;
use meridian_node::{CommittedWrite, WritePermit};
use meridian_proto::{
    op::{self, Answer},
    v1,
};
use meridian_raft::LogPosition;
use meridian_telemetry::{self as telemetry, traces::Span};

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
        let close = self.closing_write(&mut permit);
        let mut checked = self.check_slice(requests);
        admit_valid(&mut permit, &mut checked);
        let (writes, asked) = separate(checked);

        if writes.iter().any(|write| write.op.has_lifetime()) {
            // An expiry is computed from the clock. If the deadline passes meanwhile, the partition refuses the writes.
            Box::pin(self.node.wait_for_clock(self.deadline)).await;
        }
        let written = Box::pin(self.log_round(close, writes, permit)).await;
        self.write_answers(asked, written)
    }

    /// A write that raises the partition's time, if a client has seen a later one elsewhere. Otherwise a snapshot could have
    /// a write of that client, and lack an earlier one.
    fn closing_write(&self, permit: &mut WritePermit) -> Option<kv::Write> {
        let until = self.node.seen_ahead()?;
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

    /// Puts writes into the log behind `close`, and waits until they are applied. Returns one result for each of `writes`.
    async fn log_round(
        &self,
        close: Option<kv::Write>,
        mut writes: Vec<kv::Write>,
        permit: WritePermit,
    ) -> Vec<Result<CommittedWrite, Error>> {
        let has_close = close.is_some();
        if let Some(close) = close {
            writes.insert(0, close);
        }

        // The holder of a lock defers its last steps unless it learns that a write waits for them.
        let on_lock = |lock: &kv::Lock| hurry(self.node, &self.partition, lock);
        let span = Span::of_part("log round");
        let mut written = span.run(self.partition.write_all_with(writes, permit, &on_lock)).await;

        if let Some(Ok(first)) = written.first() {
            span.note("meridian.partition", self.partition.id.0 as i64);
            span.note("meridian.log_index", first.at.index as i64);
        }

        if has_close {
            // No client waits for this result.
            let _closed = written.remove(0);
        }
        written
    }

    /// Turns a request into a write for the log.
    fn check_write(&self, request: op::Request) -> Result<CheckedWrite, Error> {
        let op = request.op.ok_or_else(op::unknown)?;
        if self.is_closed && !is_restore(&op) {
            return Err(convert::rows_lost(self.partition.id));
        }
        // Rights were checked for the keyspaces that the rows name. Such a request comes here only if this node's map has
        // changed since it was put into its bundle.
        if matches!(op, op::Op::Transact(_)) && names_other_keyspace(&op) {
            return Err(Error::new(ErrorKind::WrongPartition, "the transaction has rows of other keyspaces"));
        }

        // One previous row always fits into an answer.
        let previous_bytes_max = if op.key().is_some() { u64::MAX } else { answer_bytes_max(&op) };
        let tokens = convert::tokens_of(request.route.and_then(|route| route.tokens));
        let is_part = is_part(&op);
        let mut write = self.rules.write(op, tokens)?.ok_or_else(op::unknown)?;
        write.session.iter_mut().for_each(|session| session.is_part = is_part);
        self.check_level(&write.op)?;
        if self.is_etcd {
            prepare_restore(&mut write.op)?;
        }

        // This must be refused now. Once the write is in the log, its answer could not be sent.
        let previous_bytes = self.partition.previous_bytes(&write.op);
        if previous_bytes > previous_bytes_max {
            return Err(convert::previous_too_large(previous_bytes, previous_bytes_max));
        }
        Ok(CheckedWrite { asked: AskedWrite { keys: convert::keys_of(&write.op) }, write, previous_bytes })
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

    /// The answers in the order of the requests. `written` has one result for each request that was not refused.
    fn write_answers(
        &self,
        asked: Vec<Result<AskedWrite, Error>>,
        written: Vec<Result<CommittedWrite, Error>>,
    ) -> Vec<Result<Answer, Error>> {
        invariant!(written.len() == asked.iter().flatten().count(), "each queued write has one result");
        let mut written = written.into_iter();
        let mut infos = WriteInfos { call: self, last: None };
        let mut answer = |asked: AskedWrite| {
            let written = written.next().expect("the results were counted");
            self.write_answer(&asked, written, &mut infos)
        };
        asked.into_iter().map(|asked| asked.and_then(&mut answer)).collect()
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

/// Separates the writes for the log from what their answers need. A refused write keeps its position among the latter, because
/// answers must be in the order of the requests.
fn separate(checked: Vec<Result<CheckedWrite, Error>>) -> (Vec<kv::Write>, Vec<Result<AskedWrite, Error>>) {
    // The extra place is for a closing write.
    let mut writes = Vec::with_capacity(checked.len() + 1);
    let mut asked = Vec::with_capacity(checked.len());
    for write in checked {
        match write {
            Ok(valid) => {
                writes.push(valid.write);
                asked.push(Ok(valid.asked));
            }
            Err(error) => asked.push(Err(error)),
        }
    }
    (writes, asked)
}

/// Whether a write shares its sequence with the other parts of its request: it is an item of a batch that is not atomic, or
/// deletes the part of a range that lies in one partition.
const fn is_part(op: &op::Op) -> bool {
    match op {
        op::Op::Write(batch) => batch.part,
        op::Op::DeleteRange(_) => true,
        _ => false,
    }
}

const fn is_restore(op: &op::Op) -> bool {
    matches!(op, op::Op::Write(batch) if batch.restores)
}

/// Checks that a write to the store of etcd's API only adds rows of a backup. Any other would have no revision.
fn prepare_restore(op: &mut kv::Op) -> Result<(), Error> {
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

    // With `Absent`, the revision of the store would jump further than needed.
    items.iter_mut().for_each(|item| item.condition = kv::Condition::Lacking);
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
