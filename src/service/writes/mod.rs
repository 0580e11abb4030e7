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
    error::{Error, ErrorKind, Reason},
    feature::Level,
    key::Version,
    plant::{Bug, planted},
};
use meridian_client::token::{Seen, SessionToken};
use meridian_kv as kv;
use meridian_node::CommittedWrite;
use meridian_placement::store_names::SMALL_REVISIONS;
use meridian_proto::{
    op::{self, Answer},
    v1,
};
use meridian_raft::LogPosition;
use meridian_telemetry::{self as telemetry, traces::Span};

impl Call<'_> {
    /// Executes the first of these writes together, removes them, and returns one answer for each, in order. If the
    /// previous rows that they return would make the message too large, the other writes are left.
    pub(super) async fn writes(&self, requests: &mut Vec<op::Request>) -> Vec<Result<Answer, Error>> {
        let mut writes = Vec::with_capacity(requests.len());
        let mut asked = Vec::with_capacity(requests.len());
        let mut permit = self.partition.write_permit(self.deadline);
        // So that a snapshot with one of these writes has all that its client did before.
        let ahead = self.node.seen_ahead().filter(|_| self.node.feature_level().is_at_least(Level::THIRD));
        let close = ahead.map(|until| kv::Write { session: None, op: kv::Op::Close { until } });
        writes.extend(close.filter(|close| permit.admit(close, 0).is_ok()));
        let closes = writes.len();
        let mut previous_bytes = 0;
        let mut left = std::mem::take(requests).into_iter();
        // For each valid write: the position of its request, and the bytes of its previous rows.
        let mut valid = Vec::with_capacity(left.len());
        for (at, request) in left.by_ref().enumerate() {
            asked.push(self.check_write(request).map(|(asked, write, bytes)| {
                previous_bytes += bytes;
                valid.push((at, bytes));
                writes.push(write);
                asked
            }));
            if previous_bytes >= SLICE_BYTES {
                break;
            }
        }
        requests.extend(left);
        let refused = permit.admit_all(writes[closes..].iter().zip(valid.iter().map(|(_, bytes)| *bytes)));
        for (at, error) in refused.into_iter().rev() {
            writes.remove(closes + at);
            asked[valid[at].0] = Err(error);
        }
        if writes.iter().any(|write| write.op.has_lifetime()) {
            // If the deadline passes meanwhile, the partition refuses the writes.
            Box::pin(self.node.wait_for_clock(self.deadline)).await;
        }
        let span = Span::of_part("log round");
        let on_lock = |lock: &kv::Lock| hurry(self.node, &self.partition, lock);
        let written = Box::pin(span.run(self.partition.write_all_with(writes, permit, &on_lock))).await;
        if let Some(Ok(first)) = written.first() {
            span.note("meridian.partition", self.partition.id.0 as i64);
            span.note("meridian.log_index", first.at.index as i64);
        }
        drop(span);
        let mut written = written.into_iter().skip(closes);
        let mut infos = WriteInfos { call: self, last: None };
        let mut answer = |asked: AskedWrite| {
            let written = written.next().expect("one result for each write");
            self.write_answer(&asked, written, &mut infos)
        };
        asked.into_iter().map(|asked| asked.and_then(&mut answer)).collect()
    }

    /// Checks a write. Returns what its answer needs, the write itself,
    /// and the bytes of the previous rows that the answer will have.
    fn check_write(&self, request: op::Request) -> Result<(AskedWrite, kv::Write, u64), Error> {
        let op = request.op.ok_or_else(op::unknown)?;
        if self.is_closed && !is_restore(&op) {
            return Err(convert::rows_lost(self.partition.id));
        }

        let (answer_bytes_max, is_batch, is_part) = (answer_bytes_max(&op), op.key().is_none(), self.is_part(&op)?);
        // Rights were checked for the keyspaces that the rows name. Such a request comes here only if this node's map has
        // changed since it was put into its bundle.
        if matches!(op, op::Op::Transact(_)) && names_other_keyspace(&op) {
            return Err(Error::new(Reason::WrongPartition, "the transaction has rows of other keyspaces"));
        }
        let tokens = convert::tokens_of(request.route.and_then(|route| route.tokens));
        let mut write = self.rules.write(op, tokens)?.ok_or_else(op::unknown)?;
        write.session.iter_mut().for_each(|session| session.is_part = is_part);
        if self.is_etcd {
            prepare_restore(&mut write.op, self.node.feature_level())?;
        }
        if write.op.is_new() {
            let is_transaction = matches!(write.op, kv::Op::Transaction(_));
            let what = if is_transaction { "a transaction" } else { "a time to live or a lease" };
            self.node.feature_level().require(Level::SECOND, what)?;
        }
        self.check_increments(&write.op)?;
        if let kv::Op::DeleteRange { versioned, .. } = &mut write.op {
            let level = self.node.feature_level();
            *versioned = level.is_at_least(Level::SECOND);
            write.session.iter_mut().for_each(|session| session.is_part = level.is_at_least(Level::THIRD));
        }
        let previous_bytes = self.partition.previous_bytes(&write.op);
        if is_batch && previous_bytes > answer_bytes_max {
            return Err(convert::previous_too_large(previous_bytes, answer_bytes_max));
        }
        let keys = convert::keys_of(&write.op);
        Ok((AskedWrite { keys }, write, previous_bytes))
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
        allowed.map(|()| true).map_err(|error| Error::new(Reason::WrongPartition, error.message))
    }

    /// Adds a hint to the error of a write that has reached another replica than the leader.
    pub(super) fn with_leader(&self, error: Error) -> Error {
        let needs_hint = error.reason == Reason::NotLeader && error.hint.is_none();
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
