//! The ordered map of a partition's rows. A snapshot can read it as it was at one moment, while writes go on.
//!
//! | file | what it is |
//! |---|---|
//! | `row` | one row, and how it is encoded in memory |
//! | `ends` | which rows end by themselves, and when |
//! | `sums` | the numbers that are added up over rows: count, bytes, digest, memory |
//! | `keys` | a sorted list of lower bounds, which finds the block or the leaf of a key |
//! | `buffers` | the memory in which a block keeps its rows |
//! | `leaf` | the places of up to 128 rows, in key order |
//! | `block` | up to 2 MiB of rows, with their buffers, leaves and sums |
//! | `compaction` | when a block is compacted |
//! | `shelves` | sums over runs of blocks |
//! | `tree` | all rows in key order, as a list of blocks |
//! | `undo` | the old rows that a snapshot still needs, **and how a freeze works** |
//! | `scrub` | compares the rows with their sums |
//! | `changes` | the two indexes of a history, and how they are sorted for a split |
//! | `history` | what has changed lately, for clients that watch keys |
//! | `cleared` | the large range deletions in a history, as whole blocks |
//! | `held_ranges` | the old rows that long scans need, and that the history has forgotten |
//! | `removals` | which rows were removed last, for transactions that have read a range |
//! | this one | [`Table`]: the tree, and all that has to follow its changes |

mod block;
mod buffers;
mod changes;
mod cleared;
mod compaction;
mod ends;
mod held_ranges;
mod history;
mod keys;
mod leaf;
mod removals;
mod row;
mod scrub;
mod shelves;
mod sides;
mod sums;
mod tree;
mod undo;

pub use held_ranges::RangeHold;
pub(super) use held_ranges::{HeldRanges, HeldRows, HoldId};
pub use history::{Change, HISTORY_BYTES_MIN, Position};
pub(super) use history::{Exported, History, Horizons, Recorded, RowBefore};
pub use row::{Expiry, Row, RowRef};
pub(super) use row::{PackedRow, StoredRow};
pub use scrub::Scrubbed;
pub use tree::PREFETCH_ROWS_MAX;

use super::codec::{DecodeError, Reader, copy_span, put_bytes, put_u64};
use super::upkeep_quota::UpkeepQuota;
use compaction::Allowance;
use ends::Ends;
use leaf::Probe;
use meridian_base::{
    effort::{self, QUOTA_BYTES},
    invariant,
    key::{Layout, Span, Version},
    plant::{Bug, planted},
};
use removals::{REMOVALS_MAX, Removals};
use std::{fmt::Debug, sync::Arc};
use tree::{ALL, Keys, Tree};
use undo::UndoLog;

/// Memory that has not been freed yet. Dropping this frees it, which takes some milliseconds for each GiB of rows.
#[derive(Debug, Default)]
pub struct Garbage(Vec<Box<dyn Debug + Send + Sync>>);

impl Garbage {
    /// Keeps something that holds this many bytes. If it fits into a step, it is freed at once instead.
    fn keep_if_large(&mut self, needless: impl Debug + Send + Sync + 'static, bytes: u64) {
        if bytes > QUOTA_BYTES {
            self.0.push(Box::new(needless));
        } else {
            effort::spend(bytes);
        }
    }
}

/// Rows in key order.
#[derive(Debug, Default)]
pub(super) struct Table {
    rows: Tree,
    /// Removals up to this version are not known: the table was restored, split or merged since. So any row may have
    /// been removed then.
    removals_unknown: Version,
    /// The latest removals after that.
    removals: Removals,
    /// The rows that end by themselves.
    ends: Ends,
    /// Set while the table is frozen.
    undo: Option<UndoLog>,
    /// Set while the partition has a hold on replaced rows.
    history: Option<Box<History>>,
    /// Memory that waits until the caller takes it.
    garbage: Garbage,
    /// The digest of the frozen rows, minus those of the rows that the freeze has returned.
    frozen_digest: u64,
    /// Set when the rows of a freeze have not added up to their digest.
    has_bad_rows: bool,
    /// Set when a test has changed a row. The audit then leaves the rows to the checks that users have.
    is_tampered: bool,
}

fn keys_of(span: &Span) -> Keys<'_> {
    (&span.start, span.end.as_deref())
}

impl Table {
    /// Asserts that the sums and indexes agree with the rows.
    pub(super) fn audit(&self) {
        if !self.is_tampered {
            self.rows.audit();
        }
        self.ends.audit(self.rows.range(ALL, true).map(|row| (row.key(), row.row().expiry)));
        if let Some(history) = self.history() {
            history.audit();
        }
    }

    /// Notes that any row may have been removed until this version.
    pub(super) fn forget_removals(&mut self, until: Version) {
        self.removals_unknown = self.removals_unknown.max(until);
    }

    /// No row was removed after this version. It can be too high, but never too low.
    fn last_removal(&self) -> Version {
        self.rows.last_removal(ALL).max(self.removals_unknown)
    }

    /// Whether a row of this span, which must not be empty, may have been removed after this version; only keys for which
    /// `is_meant` is true count. Replicas can differ in the answer, so it must not decide what a log entry does.
    pub(super) fn may_have_lost(&self, span: &Span, after: Version, is_meant: impl Fn(&[u8]) -> bool) -> bool {
        self.removals_unknown > after
            || (self.rows.last_removal(keys_of(span)) > after
                && self.removals.any_after(after, |key| span.contains(key) && is_meant(key)))
    }

    pub(super) fn len(&self) -> u64 {
        self.rows.sums().rows
    }

    pub(super) fn bytes(&self) -> u64 {
        self.rows.sums().bytes
    }

    pub(super) fn digest(&self) -> u64 {
        self.rows.sums().digest
    }

    /// Bytes of memory that the rows and the undo log hold.
    pub(super) fn held_bytes(&self) -> u64 {
        self.rows.held_bytes() as u64 + self.undo_bytes()
    }

    pub(super) fn undo_bytes(&self) -> u64 {
        self.undo.as_ref().map_or(0, UndoLog::held_bytes) as u64
    }

    pub(super) fn dead_bytes(&self) -> u64 {
        self.rows.dead_bytes() as u64
    }

    pub(super) fn last_key(&self) -> Option<&[u8]> {
        self.rows.last_key()
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<RowRef<'_>> {
        self.rows.get(Probe::new(key)).map(StoredRow::row)
    }

    /// Starts to load the rows of the first [`PREFETCH_ROWS_MAX`] of these keys from memory.
    pub(super) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        self.rows.prefetch(keys);
    }

    /// The rows of a span, which must not be empty.
    pub(super) fn range<'a>(&'a self, span: &Span) -> impl DoubleEndedIterator<Item = StoredRow<'a>> + Clone + use<'a> {
        self.scan(span, false)
    }

    /// As [`Self::range`]. `with_values`: the caller will read the values, so they are prefetched as well.
    #[inline]
    pub(super) fn scan<'a>(
        &'a self,
        span: &Span,
        with_values: bool,
    ) -> impl DoubleEndedIterator<Item = StoredRow<'a>> + Clone + use<'a> {
        self.rows.range(keys_of(span), with_values)
    }

    /// As [`Self::scan`], for a caller that reads only about `rows` of them.
    #[inline]
    pub(super) fn scan_first<'a>(
        &'a self,
        span: &Span,
        with_values: bool,
        rows: usize,
    ) -> impl DoubleEndedIterator<Item = StoredRow<'a>> + use<'a> {
        self.rows.first_of_range(keys_of(span), with_values, rows)
    }

    /// Number of rows in a span, which must not be empty. Reads only the rows at its two ends.
    pub(super) fn count(&self, span: &Span) -> u64 {
        self.rows.count(keys_of(span))
    }

    /// The key of the row that a scan of a span reaches after `offset` others. Reads none of those.
    pub(super) fn key_at(&self, span: &Span, offset: u64, reverse: bool) -> Option<&[u8]> {
        self.rows.key_at(keys_of(span), offset, reverse)
    }

    /// The keys of at most about a hundredth of the rows, in order, each with the estimated bytes of the rows from there to the
    /// next one. The tokens of a hashed table are spread at random, so it needs more of them.
    pub(super) fn sample(&self, layout: Layout) -> Vec<(&[u8], u64)> {
        self.rows.sample(layout == Layout::Ordered)
    }

    /// Stores a row. Returns whether it replaces one.
    pub(super) fn put(&mut self, key: &[u8], value: &[u8], version: Version, expiry: Expiry) -> bool {
        let is_saved = self.undo.as_ref().is_some_and(|undo| undo.needs(key));
        let gone =
            self.rows.put(Probe::new(key), RowRef { value, version, expiry }, is_saved || self.history.is_some());
        let is_replaced = gone.is_some();
        let before = gone.and_then(|gone| {
            self.ends.remove(key, gone.expiry);
            gone.row
        });
        self.ends.add(key, expiry);
        self.pass_on(key, version, before, is_saved);
        is_replaced
    }

    /// Adds a row whose key is greater than all others, to a table that is not frozen and has no history.
    pub(super) fn push(&mut self, key: &[u8], row: RowRef<'_>) {
        invariant!(self.last_key() < Some(key), "rows are pushed in ascending order");
        self.rows.push(key, row);
        self.ends.add(key, row.expiry);
    }

    /// Passes the row before a change to the history, and to the undo log if it `is_saved`. `version` is that of the change.
    #[inline]
    fn pass_on(&mut self, key: &[u8], version: Version, before: Option<PackedRow>, is_saved: bool) {
        match (self.undo.as_mut().filter(|_| is_saved), &mut self.history) {
            (None, None) => {}
            (Some(undo), None) => undo.save(key, before),
            (None, Some(history)) => history.record(key, version, before),
            (Some(undo), Some(history)) => {
                undo.save(key, before.clone());
                history.record(key, version, before);
            }
        }
    }

    /// Changes when a row ends. Its value and version stay.
    pub(super) fn touch(&mut self, key: &[u8], expiry: Expiry) {
        if let Some(Row { value, version, .. }) = self.get(key).as_ref().map(RowRef::to_row) {
            // For those who watch, the row has not changed.
            let history = self.history.take();
            self.put(key, &value, version, expiry);
            self.history = history;
        }
    }

    /// Number of rows that end by themselves.
    pub(super) fn ending(&self) -> u64 {
        self.rows.sums().expiring
    }

    /// No row with a time to live ends before this; 0 if there is none.
    pub(super) fn next_end_ms(&self) -> u64 {
        self.ends.next_ms
    }

    /// The first rows, in key order, whose time to live has ended at `now_ms` and that are not locked. The caller must remove
    /// them.
    pub(super) fn ended(
        &mut self,
        now_ms: u64,
        quota: &mut UpkeepQuota,
        is_locked: impl Fn(&[u8]) -> bool,
    ) -> Vec<Box<[u8]>> {
        let (keys, next_ms) = self.rows.ended(now_ms, quota, is_locked);
        self.ends.next_ms = next_ms;
        keys
    }

    /// The rows that are tied to leases, each with its key and expiry, those that end first before the others.
    pub(super) fn leased(&self) -> impl Iterator<Item = (&[u8], Expiry)> {
        self.ends.leased()
    }

    /// The rows that are tied to one lease, in key order.
    pub(super) fn of_lease(&self, lease: u64) -> impl Iterator<Item = (&[u8], Expiry)> {
        self.ends.of_lease(lease)
    }

    /// Removes a row. Returns whether there was one. `version` is that of the removal.
    pub(super) fn remove(&mut self, key: &[u8], version: Version) -> bool {
        self.remove_before(key, None, version)
    }

    /// Removes rows that the table has. This is fastest if their keys are in order.
    pub(super) fn remove_each(&mut self, keys: &[Box<[u8]>], version: Version) {
        for (at, key) in keys.iter().enumerate() {
            self.remove_before(key, keys.get(at + 1).map(AsRef::as_ref), version);
        }
    }

    fn remove_before(&mut self, key: &[u8], next: Option<&[u8]>, version: Version) -> bool {
        let is_saved = self.undo.as_ref().is_some_and(|undo| undo.needs(key));
        let Some(gone) = self.rows.remove(Probe::new(key), next, version, is_saved || self.history.is_some()) else {
            return false;
        };
        self.removals.add(key, version);
        self.ends.remove(key, gone.expiry);
        self.pass_on(key, version, gone.row, is_saved);
        true
    }

    /// Removes the rows of a span whose keys `is_meant` accepts, one by one. Returns their number.
    pub(super) fn remove_some(&mut self, span: &Span, is_meant: impl Fn(&[u8]) -> bool, version: Version) -> u64 {
        let keys: Vec<Box<[u8]>> =
            self.range(span).map(StoredRow::key).filter(|key| is_meant(key)).map(Into::into).collect();
        self.remove_each(&keys, version);
        keys.len() as u64
    }

    /// Removes all rows of a span, which must not be empty, and returns their number. Many rows are cut out of the tree without a
    /// look at each. The history and a freeze take their blocks. Otherwise these wait for [`Self::take_garbage`].
    pub(super) fn remove_all(&mut self, span: &Span, version: Version) -> u64 {
        let count = self.count(span);
        if count <= REMOVALS_MAX as u64 {
            return self.remove_some(span, |_| true, version);
        }
        let cut = self.rows.cut_out(keys_of(span), version);
        self.removals.add_many(version);
        if cut.sums().expiring > 0 {
            self.ends.extract(|key| span.contains(key), 0);
        }

        let mut cut = Arc::new(cut);
        if let Some(history) = &mut self.history {
            history.record_cleared(version, Arc::clone(&cut));
        }
        if let Some(undo) = &mut self.undo {
            cut = undo.save_piece(copy_span(span), cut);
        }
        self.garbage.0.push(Box::new(cut));
        count
    }

    /// See [`Store::take_garbage`](crate::Store::take_garbage).
    pub(super) fn take_garbage(&mut self) -> Option<Garbage> {
        if let Some(blocks) = self.history.as_mut().and_then(|history| history.take_needless_blocks()) {
            self.garbage.0.push(Box::new(blocks));
        }
        (!self.garbage.0.is_empty()).then(|| std::mem::take(&mut self.garbage))
    }

    /// Limits compaction and the forgetting of changes to about one quota, until [`Self::end_step`].
    pub(super) fn begin_step(&mut self) {
        self.rows.allowance = Allowance::Expiry(0);
        if let Some(history) = &mut self.history {
            history.limit_forgetting(Some(QUOTA_BYTES));
        }
    }

    /// To be called between the expired rows of an entry and its writes.
    pub(super) const fn begin_writes(&mut self) {
        if matches!(self.rows.allowance, Allowance::Expiry(_)) {
            self.rows.allowance = Allowance::Writes(0);
        }
    }

    pub(super) fn end_step(&mut self) {
        self.rows.allowance = Allowance::Unlimited;
        if let Some(history) = &mut self.history {
            history.limit_forgetting(None);
        }
    }

    pub(super) const fn has_sparse_blocks(&self) -> bool {
        self.rows.has_sparse_blocks()
    }

    pub(super) fn compact_next_block(&mut self) {
        self.rows.compact_next_block();
    }

    /// See [`Store::repack`](crate::Store::repack).
    pub(super) fn repack(&mut self, from: &[u8], bytes_max: usize) -> Option<&[u8]> {
        self.rows.repack(from, bytes_max)
    }

    /// See [`Store::sort_for_split`](crate::Store::sort_for_split).
    pub(super) fn sort_for_split(&mut self, at: &[u8], from: &[u8]) -> Option<&[u8]> {
        self.rows.sort_for_split(at, from)
    }

    /// Removes the rows at positions from `at` on and returns them as a table.
    ///
    /// # Panics
    /// If the table is frozen: the undo log would have to hold all these rows.
    pub(super) fn split_off(&mut self, at: &[u8], layout: Layout) -> Self {
        assert!(self.undo.is_none(), "a freeze must end before rows are split off");
        self.forget_removals(self.last_removal());
        let moves = |key: &[u8]| match layout {
            Layout::Ordered => key >= at,
            Layout::Hashed => sides::side_of(key, at) == sides::MOVES,
        };
        let rows = match layout {
            Layout::Ordered => self.rows.split_off(at),
            Layout::Hashed => self.rows.extract(at),
        };
        let ends = self.ends.extract(moves, rows.next_end_ms());
        let mut right = Self { rows, ends, removals_unknown: self.removals_unknown, ..Self::default() };
        right.is_tampered = self.is_tampered;
        right.history = self.history.as_mut().map(|history| Box::new(history.split_off(at, layout)));
        right
    }

    /// Adds all rows of another table. The two must not share a key.
    pub(super) fn extend(&mut self, other: Self) {
        self.forget_removals(other.last_removal());
        // For those who watch, these rows have not changed.
        let history = self.history.take();
        for row in other.rows.range(ALL, true) {
            let (key, RowRef { value, version, expiry }) = row.parts();
            let is_replaced = self.put(key, value, version, expiry);
            effort::spend(row.size().max(effort::ROW_BYTES_MIN));
            invariant!(!is_replaced, "merged partitions share no key: {key:?}");
        }
        self.history = history;
    }

    /// A copy of all rows, not frozen.
    pub(super) fn copy(&self) -> Self {
        Self {
            rows: self.rows.clone(),
            removals_unknown: self.last_removal(),
            ends: self.ends.clone(),
            ..Self::default()
        }
    }

    /// Remembers changes from now on, if it does not do so yet. Changes up to version `since` are not known.
    pub(super) fn begin_history(&mut self, since: Version) {
        self.history.get_or_insert_with(|| Box::new(History::new(since)));
    }

    /// Forgets all changes, and remembers none from now on.
    pub(super) fn end_history(&mut self) {
        if let Some(history) = self.history.take() {
            let bytes = history.bytes();
            self.garbage.keep_if_large(history, bytes);
        }
    }

    /// Ends the holds of ranges whose time is over.
    pub(super) fn expire_holds(&mut self, now: Version) {
        if let Some(history) = &mut self.history {
            history.held.expire(now, &mut self.garbage);
        }
    }

    /// Replaces what is remembered of changes.
    pub(super) fn set_history(&mut self, history: Option<History>) {
        self.history = history.map(Box::new);
    }

    /// Takes what is remembered of changes out of the table.
    pub(super) fn take_history(&mut self) -> Option<History> {
        self.history.take().map(|history| *history)
    }

    /// What has changed lately; `None` if that is not remembered.
    pub(super) fn history(&self) -> Option<&History> {
        self.history.as_deref()
    }

    /// As [`Self::history`].
    pub(super) fn history_mut(&mut self) -> Option<&mut History> {
        self.history.as_deref_mut()
    }

    /// The row after the change of this key with this version, if that change is remembered.
    pub(super) fn row_after(&self, key: &[u8], version: Version) -> Option<RowRef<'_>> {
        self.history().and_then(|history| history.row_after(key, version)).unwrap_or_else(|| self.get(key))
    }

    /// What a change in the history did to the number of rows: 1, 0 or -1. `before` is the row before it.
    pub(super) fn rows_added_by(&self, key: &[u8], version: Version, before: Option<RowBefore<'_>>) -> i64 {
        match before {
            None => 1,
            Some(_) => -i64::from(self.row_after(key, version).is_none()),
        }
    }

    /// From now on [`Table::next_frozen`] returns the rows as they are at this moment.
    pub(super) fn freeze(&mut self) {
        self.thaw();
        self.undo = Some(UndoLog::new(&self.rows));
        self.frozen_digest = self.digest();
    }

    /// Ends a freeze.
    pub(super) fn thaw(&mut self) {
        if let Some(undo) = self.undo.take() {
            let bytes = undo.held_bytes() as u64;
            self.garbage.keep_if_large(undo, bytes);
        }
    }

    /// Appends the next rows of a freeze to `out`, until `out` has about `bytes_max` bytes or `examined_max` rows have
    /// been looked at. Returns how many rows it appended; `None` once there are none left, which ends the freeze.
    pub(super) fn next_frozen(&mut self, bytes_max: usize, examined_max: usize, out: &mut Vec<u8>) -> Option<u64> {
        let undo = self.undo.as_mut()?;
        let mut written = 0;
        let has_gone_on = undo.next(&self.rows, examined_max, |key, row| {
            let fits = written == 0 || out.len() + key.len() + row.value.len() <= bytes_max;
            if fits {
                encode_row(key, row, out);
                self.frozen_digest = self.frozen_digest.wrapping_sub(row.digest(Probe::new(key).crc));
                written += 1;
            }
            fits
        });
        if !has_gone_on {
            self.has_bad_rows |= self.frozen_digest != 0 && !planted(Bug::SnapshotAhead);
            self.thaw();
        }
        has_gone_on.then_some(written)
    }
}

/// Flag of a row in a snapshot: it ends by itself.
const ENDS: u8 = 1;

/// A row in a snapshot: flags, version, when it ends and its lease (if it ends), key, value.
fn encode_row(key: &[u8], row: RowRef<'_>, out: &mut Vec<u8>) {
    let ends = row.expiry != Expiry::NEVER;
    out.extend_from_slice(&[if ends { ENDS } else { 0 }]);
    put_u64(out, row.version);
    if ends {
        put_u64(out, row.expiry.at_ms);
        put_u64(out, row.expiry.lease);
    }
    put_bytes(out, key);
    put_bytes(out, row.value);
}

/// Reads a row that [`encode_row`] has written.
pub(super) fn decode_row<'a>(reader: &mut Reader<'a>) -> Result<(&'a [u8], RowRef<'a>), DecodeError> {
    let flags = reader.u8()?;
    if flags & !ENDS != 0 {
        return reader.fail("a row with unknown flags");
    }
    let version = reader.u64()?;
    let expiry = if flags & ENDS == 0 { Expiry::NEVER } else { Expiry { at_ms: reader.u64()?, lease: reader.u64()? } };
    Ok((reader.bytes()?, RowRef { value: reader.bytes()?, version, expiry }))
}

#[cfg(test)]
#[path = "tests/table.rs"]
mod tests;
