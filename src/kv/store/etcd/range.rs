//! Reads a range at one revision, in steps. Entries may be applied between two steps, so a long list does not stop writes.
//!
//! 1. The keys are read in order, until the limit is reached. The row of a key at a revision is the row before its next
//!    change, or else its current row.
//! 2. The keys that are left are counted without reading them: the tree knows how many there are now.
//! 3. That number is corrected by the keys that were created or deleted after the revision.

use super::view::EtcdView;
use crate::{
    etcd::value::{Copier, Value},
    store::{past::merged, scan::COUNTED_PER_VISIT},
    table::Position,
};
use bytes::Bytes;
use meridian_base::{
    key::{Span, Version},
    plant::{Bug, planted},
};
use meridian_etcd::{
    Fault, header_at,
    pb::{
        self,
        range_request::{SortOrder, SortTarget},
    },
    span_of,
};

/// Most keys or changes that one step looks at.
const STEP_KEYS: usize = if cfg!(test) { 3 } else { 2_048 };
/// A step ends when it has copied this many bytes.
const STEP_BYTES: u64 = 1 << 20;

/// A range that is being read.
#[derive(Debug)]
pub(super) struct RangeRead {
    request: pb::RangeRequest,
    /// The revision of the keys.
    revision: i64,
    stage: Stage,
    copier: Copier,
    /// The keys and changes that it has looked at.
    visited: u64,
    reply: pb::RangeResponse,
}

#[derive(Debug)]
enum Stage {
    /// These keys are left to read.
    Keys(Span),
    /// These keys are left to count.
    Count(Span),
    /// They were counted at version `until`. Their changes up to `after` are taken back already.
    Correct {
        span: Span,
        after: Position,
        until: Version,
    },
    Done,
}

impl RangeRead {
    pub(super) fn new(view: EtcdView<'_>, request: &pb::RangeRequest) -> Result<Self, Fault> {
        let stage = match span_of(&request.key, &request.range_end) {
            span if span.is_empty() => Stage::Done,
            span if request.count_only => Stage::Count(span),
            span => Stage::Keys(span),
        };
        let reply = pb::RangeResponse { header: header_at(view.revision()), ..Default::default() };
        let revision = view.check_revision(request.revision)?;
        Ok(Self { request: request.clone(), revision, stage, copier: Copier::default(), visited: 0, reply })
    }

    /// Bytes that were copied for the reply.
    pub(super) const fn bytes(&self) -> u64 {
        self.copier.bytes
    }

    pub(super) const fn visited(&self) -> u64 {
        self.visited
    }

    /// Does a part of the work. Returns whether all is done.
    pub(super) fn step(&mut self, view: EtcdView<'_>) -> Result<bool, Fault> {
        if self.revision < view.remembered_after() {
            return Err(Fault::COMPACTED);
        }
        let at = view.etcd.revisions.version_of(self.revision);
        let mut stage = std::mem::replace(&mut self.stage, Stage::Done);
        if let Stage::Keys(span) = &stage {
            stage = if self.request.range_end.is_empty() { self.read_key(view, at) } else { self.read(view, span, at) };
        }
        if let Stage::Count(span) = stage {
            let count = view.table.count(&span);
            self.reply.count += count.cast_signed();
            self.visited += count / COUNTED_PER_VISIT;
            stage = Stage::Correct { span, after: Position::after(at), until: view.history.last_change() };
        }
        if let Stage::Correct { span, after, until } = stage {
            let last = self.correct(view, &span, &after, until);
            stage = last.map_or(Stage::Done, |after| Stage::Correct { span, after, until });
        }
        self.stage = stage;
        Ok(matches!(self.stage, Stage::Done))
    }

    fn read_key(&mut self, view: EtcdView<'_>, at: Version) -> Stage {
        let key = self.request.key.clone();
        let row = if self.revision == view.revision() { view.table.get(&key) } else { view.table.row_after(&key, at) };
        row.into_iter().for_each(|row| self.add(&key, Value::of(row)));
        Stage::Done
    }

    fn read(&mut self, view: EtcdView<'_>, span: &Span, at: Version) -> Stage {
        let is_past = self.revision < view.revision();
        let changed = is_past.then(|| view.history.keys_at(span, at, false)).into_iter().flatten();
        let bytes_max = self.bytes() + STEP_BYTES;
        let rows = view.table.scan(span, true);
        for (examined, (key, row)) in merged(rows, changed, false).enumerate() {
            let rest = || Span { start: Bytes::copy_from_slice(key), end: span.end.clone() };
            if self.reply.more && self.order().is_none() {
                return Stage::Count(rest());
            }
            if examined == STEP_KEYS || self.bytes() > bytes_max {
                return Stage::Keys(rest());
            }
            self.visited += 1;
            row.into_iter().for_each(|row| self.add(key, Value::of(row.row())));
        }
        Stage::Done
    }

    /// Counts a key, and copies it unless it is filtered out.
    fn add(&mut self, key: &[u8], value: Value<'_>) {
        self.reply.count += 1;
        let asked = &self.request;
        let is_within = |revision, min, max| (min == 0 || revision >= min) && (max == 0 || revision <= max);
        if !is_within(value.modified, asked.min_mod_revision, asked.max_mod_revision)
            || !is_within(value.created, asked.min_create_revision, asked.max_create_revision)
        {
            return;
        }
        let needs_value = !asked.keys_only || asked.sort_target() == SortTarget::Value;
        let limit = self.limit();
        if self.order().is_none() && self.reply.kvs.len() == limit {
            self.reply.more = true;
            return;
        }
        self.reply.kvs.push(self.copier.copy(key, if needs_value { value } else { Value { bytes: &[], ..value } }));
        // Of many keys in another order, only the first ones have to be kept.
        if self.reply.kvs.len() > limit.saturating_mul(2).saturating_add(STEP_KEYS) {
            self.sort();
            self.copy_again();
        }
    }

    /// Frees the memory of the keys that sorting has dropped. The others share allocations with them.
    fn copy_again(&mut self) {
        self.copier = Copier::default();
        for kept in &mut self.reply.kvs {
            let copy = self.copier.copy(&kept.key, Value { bytes: &kept.value, ..Value::default() });
            kept.key = copy.key;
            kept.value = copy.value;
        }
    }

    /// Takes some changes back from the count. Returns the last of them, if there are more.
    fn correct(&mut self, view: EtcdView<'_>, span: &Span, after: &Position, until: Version) -> Option<Position> {
        if planted(Bug::CountOfLatestRevision) {
            return None;
        }
        let changes = view.history.after(after).take_while(|(version, ..)| *version <= until);
        for (examined, (version, key, before)) in changes.enumerate() {
            self.visited += 1;
            if span.contains(key) {
                self.reply.count -= view.table.rows_added_by(key, version, before);
            }
            if examined == STEP_KEYS {
                return Some(Position { version, key: Some(Bytes::copy_from_slice(key)) });
            }
        }
        None
    }

    fn limit(&self) -> usize {
        usize::try_from(self.request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
    }

    /// By what the keys are sorted, and whether in descending order. `None`: as they are read.
    pub(super) fn order(&self) -> Option<(SortTarget, bool)> {
        let order = (self.request.sort_target(), self.request.sort_order() == SortOrder::Descend);
        (order != (SortTarget::Key, false)).then_some(order)
    }

    /// Sorts the keys, and drops those beyond the limit. Equal ones stay in the order of their keys.
    fn sort(&mut self) {
        let Some((target, is_descending)) = self.order() else { return };
        self.reply.kvs.sort_by(|one, other| {
            let order = match target {
                SortTarget::Key => one.key.cmp(&other.key),
                SortTarget::Version => one.version.cmp(&other.version),
                SortTarget::Create => one.create_revision.cmp(&other.create_revision),
                SortTarget::Mod => one.mod_revision.cmp(&other.mod_revision),
                SortTarget::Value => one.value.cmp(&other.value),
            };
            if is_descending { order.reverse() } else { order }
        });
        self.reply.more |= self.reply.kvs.len() > self.limit();
        self.reply.kvs.truncate(self.limit());
    }

    /// The reply, after the last step. It does not need the store.
    pub(super) fn finish(mut self) -> pb::RangeResponse {
        self.sort();
        if self.request.keys_only {
            self.reply.kvs.iter_mut().for_each(|row| row.value.clear());
        }
        self.reply
    }
}
