//! Applies the writes of one log entry: [`Store::apply`].
//!
//! First it removes the rows whose time to live has ended (`expiry`). Then, for each write, in order:
//!
//! 1. `Sessions::recall` looks for the answer of an earlier attempt. If there is one, the write gets it and changes
//!    nothing.
//! 2. `Store::check_owned` refuses the write if another partition owns its key. `Sessions::admit` refuses it if it may
//!    have been applied already, and the answer is forgotten.
//! 3. `Store::execute` refuses the write if a transaction locks one of its rows. Otherwise it checks the condition and changes
//!    the table of rows.
//! 4. `Sessions::record` remembers the answer.
//!
//! All this is decided when the entry is applied, and not when it is proposed. All replicas apply the same entries in
//! the same order, so they come to the same state and the same replies.

use super::{Store, deletions::remove_part};
use crate::codec::copy_span;
use crate::command::{Entry, Op, Transaction, Write};
use crate::condition::Condition;
use crate::item::{Action, Item, Lifetime, RowRange};
use crate::reply::{Answer, Committed, Effect, ItemResult, RangeDeletion, Refusal, Reply};
use crate::state::State;
use crate::table::{Expiry, PREFETCH_ROWS_MAX, RowRef};
use bytes::Bytes;
use meridian_base::{
    invariant,
    key::{Span, Tokens, VERSION_COUNTER_BITS, Version},
};

/// No entry raises the time of a partition further, so that versions are left for writes. Part of the format.
pub(super) const CLOSE_MAX: Version = Version::MAX - (1 << 48);

/// Most bytes that are copied for the replies to the writes of etcd's API in one entry. Beyond that, writes are applied without
/// their replies.
const ETCD_REPLY_BYTES_MAX: u64 = if cfg!(test) { 1 << 20 } else { 256 << 20 };

/// What an item will do to its row. Decided before anything changes.
pub(super) enum Edit<'a> {
    Put(&'a [u8], Expiry),
    Delete,
    /// A row that expires keeps its expiry.
    Increment(i64, Expiry),
    /// The row keeps its value and this version.
    Touch(Version, Expiry),
    /// The range has this many rows.
    DeleteRange(u64),
}

/// What several items will do together.
pub(super) struct Decision<'a> {
    /// An edit for each item, or the first refusal. Incomplete if a condition does not hold.
    pub(super) edits: Result<Vec<Edit<'a>>, Refusal>,
    /// Positions of the items whose condition does not hold.
    pub(super) unmet: Vec<u32>,
}

impl Store {
    /// Applies the entry at `index` of the log. Returns one reply for each write, in order.
    ///
    /// # Panics
    /// If `index` is not higher than that of every entry applied before: an entry must not be applied twice.
    pub fn apply(&mut self, index: u64, entry: &Entry) -> Vec<Reply> {
        let Entry { command, fingerprints, quota, versions } = entry;
        assert_eq!(command.writes.len(), fingerprints.len(), "each write has a fingerprint");
        self.advance(index);

        // The next version will be one higher than `last_version`, and must be at least the stamp.
        let last_version = self.state.last_version;
        let floor = versions.floor.unwrap_or(0).min(CLOSE_MAX);
        self.state.last_version = last_version.max(command.stamp.saturating_sub(1)).max(floor);
        self.state.follow_ceiling(versions.ceiling.filter(|ceiling| ceiling.until <= CLOSE_MAX));
        self.entry_ms = command.stamp >> VERSION_COUNTER_BITS;
        self.reply_room = ETCD_REPLY_BYTES_MAX;

        // Rows expire by the entry's stamp, and before its writes, so that all replicas remove the same ones.
        let rows_before = self.state.table.digest();
        self.remove_due(*quota);

        // Finding a row mostly waits for memory, so the rows of several writes are loaded together.
        let mut replies = Vec::with_capacity(command.writes.len());
        let chunks = command.writes.chunks(PREFETCH_ROWS_MAX).zip(fingerprints.chunks(PREFETCH_ROWS_MAX));
        for (writes, fingerprints) in chunks {
            self.prefetch(writes.iter().filter_map(|write| match &write.op {
                Op::Single(item) => Some(&item.key),
                Op::Etcd(command) => command.first_key(),
                _ => None,
            }));
            for (write, fingerprint) in writes.iter().zip(fingerprints) {
                replies.push(self.apply_write(write, *fingerprint));
            }
        }

        self.state.table.expire_holds(self.state.last_version);
        self.state.trim_history(last_version);
        self.state.table.end_step();
        invariant!(self.state.last_version >= last_version, "the time of a partition only rises");
        invariant!(self.sealed().is_none() || self.state.table.digest() == rows_before, "sealed rows do not change");
        self.audit_if_due();
        replies
    }

    /// Notes that the entry at `index` is being applied.
    pub(super) fn advance(&mut self, index: u64) {
        let applied = self.state.applied;
        assert!(index > applied, "entry {index} after {applied} was applied: entries are applied once");
        self.state.applied = index;
        self.released = None;
        self.released_ranges.clear();
        drop(self.take_garbage());
    }

    /// Applies one write. With a session, it takes effect only once, however often it is in the log.
    fn apply_write(&mut self, write: &Write, fingerprint: u64) -> Reply {
        let new_reply = |answer| Reply { answer, replayed: false };
        let Some(session) = &write.session else {
            return new_reply(self.check_owned(write).and_then(|()| self.execute(&write.op)));
        };

        // This comes before the bounds are checked. A write that was applied here gets its answer even if another
        // partition owns its keys by now, because that partition may not know the answer.
        let now = self.state.last_version;
        if let Some(answer) = self.state.sessions.recall(session, fingerprint, now) {
            return Reply { replayed: is_final(&answer), answer };
        }

        // The session does not remember these refusals, so a retry is checked again.
        let admitted = self.check_owned(write).and_then(|()| self.state.sessions.admit(session, now));
        if let Err(refusal) = admitted {
            return new_reply(Err(refusal));
        }

        let mut answer = self.execute(&write.op);
        if let Ok(Effect::DeleteRange(deleted)) = &mut answer {
            deleted.is_part = session.is_part;
        }

        // A passing refusal, such as that of a locked row, is not recorded: the retry may succeed.
        if is_final(&answer) {
            self.state.sessions.record(session, fingerprint, answer.clone(), self.state.last_version);
        }
        new_reply(answer)
    }

    fn check_owned(&self, write: &Write) -> Result<(), Refusal> {
        let bounds = &self.state.bounds;
        match &write.op {
            Op::Single(item) => bounds.check_item(item)?,
            Op::Batch(items) => items.iter().try_for_each(|item| bounds.check_item(item))?,
            Op::DeleteRange { span, tokens, .. } => {
                let owned = bounds.part(span, *tokens, false)?.tokens;
                // A part must begin where the request says: its repetition is recognized by that.
                let begins = tokens.zip(owned).is_none_or(|(asked, owned)| asked.first == owned.first);
                if !begins && write.session.is_some_and(|session| session.is_part) {
                    return Err(bounds.not_owned(None).into());
                }
            }
            Op::Transaction(transaction) => {
                transaction.items.iter().try_for_each(|item| bounds.check_item(item))?;
                transaction.checks.check_owned(bounds)?;
            }
            Op::Step(step) => bounds.check_position(&step.position)?,
            Op::Hold { .. }
            | Op::HoldRange(_)
            | Op::Release { .. }
            | Op::Close { .. }
            | Op::Forget(_)
            | Op::Etcd(_) => bounds.check_serving()?,
        }
        Ok(())
    }

    /// Executes an operation that is new and whose keys are owned.
    fn execute(&mut self, op: &Op) -> Answer {
        if let Some(lock) = self.lock_against(op) {
            return Err(Refusal::Locked(Box::new(lock)));
        }

        let before = self.state.last_version;
        let answer = self.execute_unlocked(op);

        // In a store of etcd's API, only a restore changes rows by ordinary writes. Its watches have to learn of that.
        if self.state.extra.is_some() && self.state.last_version > before && !op.items().is_empty() {
            self.note_restored(op.items());
        }
        answer
    }

    fn execute_unlocked(&mut self, op: &Op) -> Answer {
        match op {
            Op::Etcd(command) => Ok(Effect::Etcd(Box::new(self.execute_etcd(command)))),
            Op::Step(step) => self.execute_step(step).map(Box::new).map(Effect::Step),
            Op::Forget(ids) => {
                ids.iter().for_each(|id| self.state.records.forget(id));
                Ok(Effect::Done)
            }
            Op::Single(item) => {
                let result = match self.decide(item, false)? {
                    Some(edit @ Edit::Touch(version, _)) => self.execute_edit(item, edit, version),
                    Some(edit) => {
                        let version = self.next_version();
                        self.execute_edit(item, edit, version)
                    }
                    None => self.not_applied(item),
                };
                Ok(Effect::Single(result))
            }
            Op::Batch(items) => self.execute_batch(items),
            Op::Transaction(transaction) => self.execute_transaction(transaction),
            Op::DeleteRange { span, tokens, versioned } => self.delete_range(span, *tokens, *versioned),
            Op::Hold { id, hold } => {
                self.state.change_extra(|extra| extra.hold(*id, *hold));
                Ok(Effect::Done)
            }
            Op::HoldRange(hold) => {
                self.hold_range(hold);
                Ok(Effect::Done)
            }
            Op::Close { until } => {
                self.state.last_version = self.state.last_version.max((*until).min(CLOSE_MAX));
                Ok(Effect::Done)
            }
            Op::Release { id } => {
                self.state.change_extra(|extra| extra.release(*id));
                Ok(Effect::Done)
            }
        }
    }

    /// Executes all items or none. All conditions are checked on the rows as they were before the batch. If one does
    /// not hold, the answer is "not applied", even if another item would be refused. Of several refusals the first is
    /// returned.
    fn execute_batch(&mut self, items: &[Item]) -> Answer {
        let Decision { edits, unmet } = self.decide_all(items)?;
        if !unmet.is_empty() {
            let items = items.iter().map(|item| self.not_applied(item)).collect();
            return Ok(Effect::Batch { applied: false, items });
        }
        let edits = edits?;

        // All rows get the same version. A touched row keeps its own, so a batch of touches needs none.
        let only_touches = !edits.is_empty() && edits.iter().all(|edit| matches!(edit, Edit::Touch(..)));
        let version = if only_touches { self.state.last_version } else { self.next_version() };
        Ok(Effect::Batch { applied: true, items: self.execute_edits(items, edits, version) })
    }

    /// As [`Self::execute_batch`], if what the transaction has read has not changed.
    fn execute_transaction(&mut self, transaction: &Transaction) -> Answer {
        let State { bounds, table, .. } = &self.state;
        let mut failed = transaction.checks.failed(bounds, table);
        let Decision { edits, unmet } = self.decide_all(&transaction.items)?;
        failed.items = unmet;
        if !failed.is_empty() {
            return Ok(Effect::Transaction(Box::new(Err(failed))));
        }
        let edits = edits?;

        let version = self.next_version();
        let items = self.execute_edits(&transaction.items, edits, version);
        Ok(Effect::Transaction(Box::new(Ok(Committed { version, items }))))
    }

    /// Decides what all items will do.
    pub(super) fn decide_all<'a>(&self, items: &'a [Item]) -> Result<Decision<'a>, Refusal> {
        // Each item is decided on the rows as they are now, so two items must not have the same row.
        let mut keys: Vec<&Bytes> = items.iter().filter_map(Item::row_key).collect();
        keys.sort_unstable();
        if let Some(pair) = keys.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(Refusal::KeyRepeated { key: Bytes::copy_from_slice(pair[0]) });
        }

        // This goes on after a refusal, because the answer names all conditions that do not hold.
        let mut edits = Ok(Vec::with_capacity(items.len()));
        let mut unmet = Vec::new();
        let ranges: Vec<&RowRange> = items.iter().filter_map(Item::range).collect();
        for (at, item) in (0..).zip(items) {
            let is_deleted = ranges.iter().any(|range| range.contains(&item.key));
            match (self.decide(item, is_deleted), &mut edits) {
                (Ok(None), _) => unmet.push(at),
                (Ok(Some(edit)), Ok(edits)) => edits.push(edit),
                (Err(refusal), Ok(_)) => edits = Err(refusal),
                (_, Err(_)) => {}
            }
        }
        Ok(Decision { edits, unmet })
    }

    fn execute_edits(&mut self, items: &[Item], edits: Vec<Edit<'_>>, version: Version) -> Vec<ItemResult> {
        let ranges: Vec<&RowRange> = items.iter().filter_map(Item::range).collect();
        if !ranges.is_empty() {
            let written = items.iter().filter_map(Item::row_key).map(AsRef::as_ref).collect();
            self.delete_ranges(ranges, &written, version);
        }
        items.iter().zip(edits).map(|(item, edit)| self.execute_edit(item, edit, version)).collect()
    }

    /// Checks the condition of an item. Returns what the item will do to its row; `None` if the condition does not
    /// hold. `is_deleted`: the row lies in a range that is deleted first. The condition still sees it.
    pub(super) fn decide<'a>(&self, item: &'a Item, is_deleted: bool) -> Result<Option<Edit<'a>>, Refusal> {
        // Finding the row is most of the cost of a plain write, and storing it finds it again. So a write that does not
        // depend on the row skips this.
        let needs_row = item.condition != Condition::Any
            || !matches!(
                item.action,
                Action::Put { .. }
                    | Action::PutFor { .. }
                    | Action::Delete { must_exist: false }
                    | Action::DeleteRange(_)
            );
        let row = if needs_row { self.state.table.get(&item.key) } else { None };
        if !item.condition.holds(row.as_ref()) {
            return Ok(None);
        }
        let row = row.filter(|_| !is_deleted);

        let expiry = |lifetime: &Lifetime| Expiry {
            at_ms: self.entry_ms.saturating_add(lifetime.ms.max(1)),
            lease: lifetime.lease,
        };
        // Copied, because sessions remember refusals: a slice would keep the whole log entry in memory.
        let key = || Bytes::copy_from_slice(&item.key);
        Ok(Some(match &item.action {
            Action::Put { value } => Edit::Put(value, Expiry::NEVER),
            Action::PutFor { value, lifetime } => Edit::Put(value, expiry(lifetime)),
            Action::Touch { lifetime } => match row {
                Some(row) => Edit::Touch(row.version, expiry(lifetime)),
                None => return Ok(None),
            },
            Action::Delete { must_exist: true } if row.is_none() => return Err(Refusal::NotFound { key: key() }),
            Action::Delete { .. } => Edit::Delete,
            Action::DeleteRange(range) => Edit::DeleteRange(self.rows_in_range(range)),
            Action::Increment { delta } | Action::IncrementFor { delta, .. } => {
                let number = match row {
                    None => 0,
                    Some(row) => parse_number(row.value).ok_or_else(|| Refusal::NotANumber { key: key() })?,
                };
                let sum = number.checked_add(*delta).ok_or_else(|| Refusal::NumberOverflow { key: key() })?;
                let kept = row.map(|row| row.expiry).filter(|expiry| *expiry != Expiry::NEVER);
                let asked = item.action.lifetime().as_ref().map(expiry);
                Edit::Increment(sum, kept.or(asked).unwrap_or(Expiry::NEVER))
            }
        }))
    }

    pub(super) fn execute_edit(&mut self, item: &Item, edit: Edit<'_>, version: Version) -> ItemResult {
        invariant!(self.state.bounds.check_item(item).is_ok(), "a partition writes only keys that it owns");
        invariant!(self.lock_against_item(item).is_none(), "a locked row is not written");

        let table = &mut self.state.table;
        let previous = if item.return_previous { table.get(&item.key).as_ref().map(RowRef::to_row) } else { None };
        let (existed, number) = match edit {
            Edit::Put(value, expiry) => (table.put(&item.key, value, version, expiry), None),
            Edit::Delete => (table.remove(&item.key, version), None),
            Edit::Increment(number, expiry) => {
                (table.put(&item.key, number.to_string().as_bytes(), version, expiry), Some(number))
            }
            // `execute_edits` has removed its rows.
            Edit::DeleteRange(rows) => (rows > 0, Some(rows.cast_signed())),
            Edit::Touch(version, expiry) => {
                table.touch(&item.key, expiry);
                return ItemResult { applied: true, version, existed: true, previous, number: None };
            }
        };
        ItemResult { applied: true, version, existed, previous, number }
    }

    /// The result of an item that changes nothing because a condition does not hold.
    pub(super) fn not_applied(&self, item: &Item) -> ItemResult {
        let row = item.row_key().and_then(|key| self.state.table.get(key));
        ItemResult {
            applied: false,
            version: row.map_or(0, |row| row.version),
            existed: row.is_some(),
            previous: row.filter(|_| item.return_previous).as_ref().map(RowRef::to_row),
            number: None,
        }
    }

    fn delete_range(&mut self, span: &Span, tokens: Option<Tokens>, versioned: bool) -> Answer {
        let part = self.state.bounds.part(span, tokens, false)?;

        // Only old log entries are not `versioned`. Even they take a version if there is a hold, because watchers could not
        // order changes with equal versions.
        let takes_version = versioned || self.state.extra.is_some();
        // Without a version of its own, it still happens after everything that was read until now.
        let version = if takes_version { self.next_version() } else { self.state.last_version + 1 };

        let count = remove_part(&mut self.state.table, &part, version);

        // Copied, because sessions remember answers: a slice would keep the whole log entry in memory.
        let covered = copy_span(&part.span);
        Ok(Effect::DeleteRange(Box::new(RangeDeletion { count, covered, covered_tokens: part.tokens, is_part: false })))
    }

    pub(super) fn next_version(&mut self) -> Version {
        self.state.last_version = self.state.last_version.checked_add(1).expect("versions last until the year 2527");
        self.state.last_version
    }
}

/// Whether a retry of the write must get the same answer.
fn is_final(answer: &Answer) -> bool {
    answer.as_ref().err().is_none_or(Refusal::is_final)
}

/// The value as a decimal number; `None` if it is not one.
fn parse_number(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}
