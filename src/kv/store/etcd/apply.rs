//! Applies a write of etcd's API.
//!
//! A transaction first chooses its operations, then checks everything that can fail, and only then changes keys. All its changes
//! have one revision, and each operation sees those before it.
//!
//! Invariant: only the replicated state decides what is changed. How far back a replica remembers can only spoil its reply.

use super::{
    branches::{self, KeysRead},
    candidates::Entering,
    range::RangeRead,
    view::EtcdView,
};
use crate::{
    condition::Condition,
    etcd::{
        Etcd, EtcdLease, REVISION_JUMP, Revisions, etcd_revision_after_copy,
        value::{Copier, ETCD_REVISION_MAX, Value, expiry_with},
    },
    item::{Action as RowAction, Item},
    store::Store,
};
use bytes::Bytes;
use meridian_base::{
    key::{Span, VERSION_COUNTER_BITS, Version},
    plant::{Bug, planted},
};
use meridian_etcd::{
    Action, Candidacy, Command, Fault, Reply, Revoke, header_at,
    pb::{self, request_op::Request, response_op::Response},
    span_of,
};

const IS_OPEN: &str = "the store is opened before its first write";
/// Watches take milliseconds to read the events of this many keys.
const LONG_REVISION_KEYS: u64 = 16_384;

impl Store {
    /// The store of etcd's API. `None`: this partition has not applied a write of that API.
    #[must_use]
    pub fn etcd(&self) -> Option<EtcdView<'_>> {
        EtcdView::of(&self.state)
    }

    /// The last revision whose events take long to read. 0: this replica knows of none.
    #[must_use]
    pub const fn last_long_etcd_revision(&self) -> i64 {
        self.last_long_revision
    }

    pub(in crate::store) fn execute_etcd(&mut self, command: &Command) -> Result<Reply, Fault> {
        if self.etcd().is_none() {
            self.open_etcd();
        }
        let keys_before = self.rows();
        let mut writer = Writer { store: self, version: None, lost: None, changed: None };
        let reply = match command.action.as_ref().expect("commands without an action are not decoded") {
            Action::Put(put) => writer.check_put(put).map(|()| Reply::Put(writer.put(put))),
            Action::Delete(delete) => Ok(Reply::Delete(writer.delete(delete))),
            Action::Txn(txn) => writer.transact(txn, command.keeps_order).map(Reply::Txn),
            Action::Compact(revision) => writer.compact(*revision),
            Action::Grant(grant) if writer.etcd().leases().contains_key(&grant.id) => Err(Fault::LEASE_EXISTS),
            Action::Grant(grant) => Ok(writer.extend(grant.id, Some(grant.ttl.unsigned_abs()))),
            Action::Renew(id) => {
                let ttl_s = writer.etcd().leases().get(id).map(|lease| lease.ttl_s);
                Ok(writer.extend(*id, ttl_s))
            }
            Action::Revoke(revoke) => writer.revoke(*revoke),
            Action::Import(import) => Ok(Reply::Imported(writer.store.import_etcd(import))),
            Action::Enter(asked) => writer.enter(asked).map(Reply::Range),
            Action::Leave(asked) => Ok(writer.leave(asked)),
            Action::Advance(revision) => {
                writer.store.advance_etcd(|_| *revision);
                Ok(Reply::done(writer.view().revision()))
            }
        };
        if keys_before > writer.store.rows() + LONG_REVISION_KEYS {
            writer.store.last_long_revision = writer.view().revision();
        }
        writer.lost.map_or(reply, Err)
    }

    /// Makes this partition the store. Rows that it has already come from a backup.
    fn open_etcd(&mut self) {
        let all = Span::all();
        let newest = self.state.table.range(&all).map(|row| Value::of(row.row()).modified).max();
        let etcd = Etcd::new(self.state.last_version);
        self.state.change_extra(|extra| extra.etcd = Some(etcd));
        newest.into_iter().for_each(|newest| self.advance_etcd(|_| newest + REVISION_JUMP));
    }

    /// Lets the store go on at `now_ms` from a data directory, of which there may be other copies. A partition that is not
    /// the store yet becomes it. This is no log entry, so it is only for the first replica of a new group.
    ///
    /// `jump` is the operator's choice of how far the revision rises. Without it, the revision also passes `reached`.
    pub fn resume_etcd(&mut self, now_ms: u64, jump: Option<u64>, reached: u64) {
        let mut copied_ms = self.state.last_version >> VERSION_COUNTER_BITS;
        if self.etcd().is_none() {
            self.open_etcd();
            copied_ms = now_ms;
        }

        // The jump of `reset_bounds` is replaced. No client has seen it.
        let version = self.next_version();
        let etcd = self.state.extra.as_mut().and_then(|extra| extra.etcd.as_mut()).expect(IS_OPEN);
        let known = (etcd.revisions.last() - REVISION_JUMP).max(1);
        let revision = match jump {
            Some(jump) => known.unsigned_abs().saturating_add(jump).min(ETCD_REVISION_MAX - 1),
            None => etcd_revision_after_copy(known.max(reached.cast_signed()), copied_ms, now_ms),
        };
        etcd.compacted = revision.cast_signed().max(known + 1);
        etcd.revisions = Revisions::new(etcd.compacted, version);
    }

    /// Notes that an ordinary write was applied. In the store, it has restored rows from a backup. They have no events, so all
    /// watches of them must begin again.
    pub(in crate::store) fn note_restored(&mut self, items: &[Item]) {
        let modified = |item: &Item| match &item.action {
            RowAction::Put { value } => Value::read(value).map(|value| value.modified),
            _ => None,
        };
        let newest = items.iter().filter_map(modified).max().unwrap_or(0);
        let jump = if items.iter().all(|item| item.condition == Condition::Lacking) { 0 } else { REVISION_JUMP };
        self.advance_etcd(|now| (now + 1).max(newest + jump));
    }

    /// Raises the revision of the store, if this partition is the store. `to` gets the current one.
    pub(in crate::store) fn advance_etcd(&mut self, to: impl FnOnce(i64) -> i64) {
        if let Some(etcd) = self.state.extra.as_mut().and_then(|extra| extra.etcd.as_mut()) {
            etcd.advance(to(etcd.revisions.last()), self.state.last_version);
        }
    }
}

/// Executes one command.
struct Writer<'a> {
    store: &'a mut Store,
    /// The version of the command's revision, from its first change on.
    version: Option<Version>,
    /// Why the reply is incomplete.
    lost: Option<Fault>,
    /// The keys that were changed so far, if their order is to be remembered.
    changed: Option<Vec<Bytes>>,
}

impl Writer<'_> {
    fn view(&self) -> EtcdView<'_> {
        self.store.etcd().expect(IS_OPEN)
    }

    fn etcd(&mut self) -> &mut Etcd {
        self.store.state.extra.as_mut().and_then(|extra| extra.etcd.as_mut()).expect(IS_OPEN)
    }

    /// The version for a change. The first change begins a new revision.
    fn change(&mut self) -> Version {
        self.version.unwrap_or_else(|| {
            let version = self.store.next_version();
            self.etcd().revisions.push(version);
            *self.version.insert(version)
        })
    }

    fn transact(&mut self, txn: &pb::TxnRequest, keeps_order: bool) -> Result<pb::TxnResponse, Fault> {
        let (mut ops, mut keys) = (Vec::new(), KeysRead::default());
        let mut reply = branches::choose(self.view(), txn, &mut ops, &mut keys)?;
        self.check(&ops, keys)?;
        self.changed = (keeps_order && ops.len() > 1).then(|| Vec::with_capacity(ops.len()));
        let mut replies = ops.into_iter().map(|op| match op {
            Request::RequestRange(range) => Response::ResponseRange(self.range(range)),
            Request::RequestPut(put) => Response::ResponsePut(self.put(put)),
            Request::RequestDeleteRange(delete) => Response::ResponseDeleteRange(self.delete(delete)),
            Request::RequestTxn(_) => unreachable!("`choose` returns the operations of nested transactions"),
        });
        branches::fill(&mut reply, &mut replies);
        if let Some(changed) = self.changed.take() {
            let etcd = self.etcd();
            etcd.orders.push(etcd.revisions.last(), &changed);
        }
        Ok(pb::TxnResponse { header: header_at(self.view().revision()), ..reply })
    }

    fn check(&self, ops: &[&Request], mut keys: KeysRead) -> Result<(), Fault> {
        for op in ops {
            match op {
                Request::RequestPut(put) => self.check_put(put)?,
                Request::RequestRange(range) => {
                    self.view().check_revision(range.revision)?;
                    keys.add(self.keys_to_read(range))?;
                }
                Request::RequestDeleteRange(_) | Request::RequestTxn(_) => {}
            }
        }
        Ok(())
    }

    /// How many keys a range has to read, by those that exist now.
    fn keys_to_read(&self, range: &pb::RangeRequest) -> u64 {
        if range.range_end.is_empty() || range.count_only {
            return 1;
        }
        let all = self.view().count(&range.key, &range.range_end);
        let filters =
            range.min_mod_revision | range.max_mod_revision | range.min_create_revision | range.max_create_revision;
        let stops_early = range.limit > 0
            && filters == 0
            && range.sort_target() == pb::range_request::SortTarget::Key
            && range.sort_order() != pb::range_request::SortOrder::Descend;
        if stops_early { all.min(range.limit.unsigned_abs()) } else { all }
    }

    fn check_put(&self, put: &pb::PutRequest) -> Result<(), Fault> {
        let view = self.view();
        if put.lease != 0 && !view.etcd.leases().contains_key(&put.lease) {
            return Err(Fault::LEASE_NOT_FOUND);
        }
        if (put.ignore_value || put.ignore_lease) && view.get(&put.key).is_none() {
            return Err(Fault::KEY_NOT_FOUND);
        }
        Ok(())
    }

    fn range(&mut self, range: &pb::RangeRequest) -> pb::RangeResponse {
        let (view, room) = (self.view(), self.store.reply_room);
        let read = RangeRead::new(view, range).and_then(|mut read| {
            while read.bytes() <= room && !read.step(view)? {}
            Ok(read)
        });
        let Ok(read) = read else {
            // Clients take this for an unknown outcome. After `compacted` they would think that nothing was written.
            self.lost = Some(Fault::TIMED_OUT);
            return pb::RangeResponse::default();
        };
        if self.take_room(read.bytes()) { read.finish() } else { pb::RangeResponse::default() }
    }

    /// Counts bytes of a reply. Returns whether there is room for them.
    fn take_room(&mut self, bytes: u64) -> bool {
        let left = self.store.reply_room.checked_sub(bytes);
        self.store.reply_room = left.unwrap_or(0);
        if left.is_none() {
            self.lost = Some(Fault::exhausted("the request was applied, but its reply is too large"));
        }
        left.is_some()
    }

    fn put(&mut self, put: &pb::PutRequest) -> pb::PutResponse {
        let version = self.change();
        let view = self.view();
        let (before, revision, mut copier) = (view.get(&put.key), view.revision(), Copier::default());
        let prev_kv = before.filter(|_| put.prev_kv && self.lost.is_none()).map(|before| copier.copy(&put.key, before));
        // Such a call asks for the previous key, to learn whether it has created its own.
        let may_be_ticketless_call = before.is_none() && put.prev_kv && put.lease != 0;
        let before = before.unwrap_or_else(|| Value { created: revision, ..Value::default() });
        let value = Value {
            created: before.created,
            modified: revision,
            version: before.version + 1,
            lease: if put.ignore_lease { before.lease } else { put.lease },
            bytes: if put.ignore_value { before.bytes } else { &put.value },
        };
        let (stored, expiry) = value.to_row();
        self.store.state.table.put(&put.key, &stored, version, expiry);
        if may_be_ticketless_call {
            self.store.last_ticketless_revision = revision;
        }
        self.changed.iter_mut().for_each(|changed| changed.push(put.key.clone()));
        self.take_room(copier.bytes);
        pb::PutResponse { header: header_at(revision), prev_kv }
    }

    fn delete(&mut self, delete: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
        let span = span_of(&delete.key, &delete.range_end);
        let (mut keys, mut prev_kvs, mut copier) = (Vec::new(), Vec::new(), Copier::default());
        for row in (!span.is_empty()).then(|| self.store.state.table.range(&span)).into_iter().flatten() {
            keys.push(row.key().into());
            if delete.prev_kv && copier.bytes <= self.store.reply_room {
                prev_kvs.push(copier.copy(row.key(), Value::of(row.row())));
            }
        }
        self.take_room(copier.bytes);
        self.remove(&keys);
        let deleted = keys.len() as i64;
        if let Some(changed) = &mut self.changed {
            changed.extend(keys.into_iter().map(Bytes::from));
        }
        pb::DeleteRangeResponse { header: header_at(self.view().revision()), deleted, prev_kvs }
    }

    fn remove(&mut self, keys: &[Box<[u8]>]) {
        for key in keys {
            let version = self.change();
            self.store.state.table.remove(key, version);
        }
    }

    fn enter(&mut self, asked: &Candidacy) -> Result<pb::RangeResponse, Fault> {
        let was_own = self.view().is_own(asked);
        let put = asked.put();
        match self.view().entering(asked) {
            Entering::Gone => {
                return Ok(pb::RangeResponse { header: header_at(self.view().revision()), ..Default::default() });
            }
            Entering::Put => {
                self.check_put(&put)?;
                self.put(&put);
            }
            Entering::Keep => {}
        }
        let (mut reply, ticket) = self.view().standing(asked, was_own);
        if reply.kvs[0].create_revision > self.store.last_ticketless_revision {
            reply.count = Candidacy::COUNT_IF_GUARDED;
        }
        self.store.state.table.touch(&put.key, expiry_with(reply.kvs[0].lease.cast_unsigned(), ticket));
        Ok(reply)
    }

    fn leave(&mut self, asked: &Candidacy) -> Reply {
        if self.view().is_own(asked) {
            self.delete(&pb::DeleteRangeRequest { key: asked.key(), ..Default::default() });
        }
        Reply::done(self.view().revision())
    }

    fn compact(&mut self, revision: i64) -> Result<Reply, Fault> {
        let etcd = self.etcd();
        let now = etcd.revisions.last();
        if revision <= etcd.compacted {
            return Err(Fault::COMPACTED);
        }
        if revision > now {
            return Err(Fault::FUTURE_REVISION);
        }
        etcd.compacted = if planted(Bug::CompactedTooFar) { now.min(revision + 1) } else { revision };
        Ok(Reply::done(now))
    }

    /// Lets a lease last for `ttl_s` from the stamp of the entry. Without a duration, the reply says that it has ended.
    fn extend(&mut self, id: i64, ttl_s: Option<u64>) -> Reply {
        let now_ms = self.store.entry_ms;
        let etcd = self.etcd();
        if let Some(ttl_s) = ttl_s {
            let before_ms = etcd.leases().get(&id).map_or(0, |lease| lease.ends_ms);
            let ends_ms = now_ms.saturating_add(ttl_s.saturating_mul(1_000)).max(before_ms + 1);
            let ends_ms = if before_ms > 0 && planted(Bug::RenewedLeaseEnds) { before_ms } else { ends_ms };
            etcd.set_lease(id, EtcdLease { ttl_s, ends_ms });
        }
        let ttl = ttl_s.unwrap_or(0).cast_signed();
        Reply::Lease(pb::LeaseResponse { header: header_at(etcd.revisions.last()), id, ttl })
    }

    fn revoke(&mut self, Revoke { id, ends_ms }: Revoke) -> Result<Reply, Fault> {
        let lease = self.etcd().leases().get(&id).ok_or(Fault::LEASE_NOT_FOUND)?;
        if ends_ms == 0 || ends_ms == lease.ends_ms {
            self.etcd().remove_lease(id);
            let keys: Vec<_> = self.store.state.table.of_lease(id.cast_unsigned()).map(|(key, _)| key.into()).collect();
            self.remove(&keys);
        }
        Ok(Reply::done(self.view().revision()))
    }
}
