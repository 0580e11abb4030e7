//! The ordered map of a partition's rows. A snapshot can read it as it was at one moment, while writes go on.
//!
//! | file | what it is |
//! |---|---|
//! | `row` | one row, and how it is stored in memory |
//! | `tree` | rows in key order, in leaves of up to 128 |
//! | `directory` | finds the leaf of a key |
//! | `ends` | which rows end by themselves, and when |
//! | `history` | what has changed lately, for clients that watch keys |
//! | `removals` | which rows were removed last, for transactions that have read a range |
//! | this one | [`Table`]: the tree, the sums over all rows, and the state of a freeze |
//!
//! # A freeze
//!
//! [`Table::freeze`] copies no rows. It begins an empty *undo log*. Then each call of [`Table::next_frozen`] returns
//! the next rows in key order, as they were when the table was frozen. The *cursor* is the last key that was returned.
//!
//! * When a write changes a row after the cursor for the first time, the old row is saved in the undo log.
//! * When a write changes a row at or before the cursor, nothing is saved, because that row has been returned.
//! * When a write adds a row after the last frozen key, nothing is saved, because the freeze ends at that key.
//!   Otherwise each row of a load in key order would take about 80 bytes more while the table is frozen.
//! * `next_frozen` reads the tree and the undo log side by side. If a row is in both, it returns the saved one.
//!
//! For example, the table is frozen with rows `a`, `b` and `c`. The first call returns `a`. Now a client writes `a`,
//! deletes `b` and adds `bb` and `d`. The undo log gets the old `b`, and for `bb` a note that there was no such row.
//! The next calls return the old `b` and `c`, skip `bb`, and end before `d`.
//!
//! Invariant: while the table is frozen, the undo log holds each row that has changed, as it was, if its key lies after
//! the cursor and not after the last frozen key.

mod directory;
mod ends;
mod history;
mod removals;
mod row;
mod tree;

pub use history::{Change, Position};
pub(super) use history::{Exported, History, Horizons, Recorded};
pub use row::{Expiry, Row, RowRef};
pub(super) use row::{PREFETCH_LINES, PackedRow, prefetch_ahead};
pub use tree::PREFETCH_ROWS_MAX;

use super::codec::{DecodeError, Reader, put_bytes, put_u64};
use ends::Ends;
use meridian_base::{
    invariant,
    key::{Layout, Span, Version, token},
    plant::{Bug, planted},
};
use removals::Removals;
use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::Bound::{Excluded, Included, Unbounded};
use tree::{Probe, Tree};

/// Rows in key order.
#[derive(Debug, Default)]
pub(super) struct Table {
    rows: Tree,
    /// Bytes of all keys and values.
    bytes: u64,
    /// Sum of the digests of all rows.
    digest: u64,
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
}

/// The rows of a frozen table that have changed since, as they were.
#[derive(Debug)]
struct UndoLog {
    /// The last key of the table when it was frozen; the empty key if it had no rows.
    last: Box<[u8]>,
    /// The last key that was returned; `None` before the first.
    cursor: Option<Box<[u8]>>,
    /// Changed rows after the cursor, up to `last`; `None` for a key that had no row.
    rows: BTreeMap<Box<[u8]>, Option<PackedRow>>,
}

impl UndoLog {
    /// Whether the row of `key` has to be saved before it changes.
    fn needs(&self, key: &[u8]) -> bool {
        let is_ahead = self.cursor.as_deref().is_none_or(|cursor| cursor < key);
        is_ahead && *key <= *self.last && !self.rows.contains_key(key)
    }

    fn save(&mut self, key: &[u8], before: Option<PackedRow>) {
        if !planted(Bug::SnapshotAhead) {
            self.rows.insert(key.into(), before);
        }
    }
}

impl Table {
    /// A table of rows that are in strictly ascending order of keys.
    pub(super) fn from_ascending(rows: Vec<PackedRow>) -> Self {
        Self::of(Tree::from_ascending(rows))
    }

    fn of(rows: Tree) -> Self {
        let (mut bytes, mut sum, mut ends) = (0, 0_u64, Ends::default());
        for row in prefetch_ahead(rows.range((Unbounded, Unbounded)), PREFETCH_LINES) {
            bytes += row.size();
            sum = sum.wrapping_add(digest(row));
            ends.add(row.key(), row.row().expiry);
        }
        Self { rows, bytes, digest: sum, ends, ..Self::default() }
    }

    /// Asserts that the sums and indexes agree with the rows.
    pub(super) fn audit(&self) {
        self.rows.audit();
        let rows = || self.rows.range((Unbounded, Unbounded));
        invariant!(self.bytes == rows().map(PackedRow::size).sum::<u64>(), "the counted bytes are those of the rows");
        invariant!(self.digest == rows().map(digest).fold(0, u64::wrapping_add), "the digest is that of the rows");
        self.ends.audit(rows().map(|row| (row.key(), row.row().expiry)));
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
        self.rows.last_removal(Span::all().bounds()).max(self.removals_unknown)
    }

    /// Whether a row of this span, which must not be empty, may have been removed after this version; only keys for which
    /// `is_meant` is true count. Replicas can differ in the answer, so it must not decide what a log entry does.
    pub(super) fn may_have_lost(&self, span: &Span, after: Version, is_meant: impl Fn(&[u8]) -> bool) -> bool {
        self.removals_unknown > after
            || (self.rows.last_removal(span.bounds()) > after
                && self.removals.any_after(after, |key| span.contains(key) && is_meant(key)))
    }

    pub(super) fn len(&self) -> u64 {
        self.rows.len() as u64
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<RowRef<'_>> {
        self.rows.get(Probe::new(key)).map(PackedRow::row)
    }

    /// Starts to load the rows of the first [`PREFETCH_ROWS_MAX`] of these keys from memory.
    pub(super) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        self.rows.prefetch(keys);
    }

    /// The rows of a span, which must not be empty.
    pub(super) fn range<'a>(&'a self, span: &'a Span) -> impl DoubleEndedIterator<Item = &'a PackedRow> + Clone {
        self.rows.range(span.bounds())
    }

    /// Number of rows in a span, which must not be empty. Reads only the rows at its two ends.
    pub(super) fn count(&self, span: &Span) -> u64 {
        self.rows.count(span.bounds()) as u64
    }

    /// The keys of about a hundredth of the rows, in order, each with the estimated bytes of the rows from there to the
    /// next one.
    pub(super) fn sample(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.rows.sample().map(|(row, rows)| (row.key(), row.size() * rows as u64))
    }

    /// Stores a row. Returns whether it replaces one.
    pub(super) fn put(&mut self, key: &[u8], value: &[u8], version: Version, expiry: Expiry) -> bool {
        let probe = Probe::new(key);
        self.bytes += (key.len() + value.len()) as u64;
        self.digest = self.digest.wrapping_add(RowRef { value, version, expiry }.digest(probe.crc));
        let undo = self.undo.as_mut().filter(|undo| undo.needs(key));
        let Some(row) = self.rows.get_mut(probe) else {
            undo.into_iter().for_each(|undo| undo.save(key, None));
            self.rows.insert(probe, PackedRow::new(key, value, version, expiry));
            self.history.iter_mut().for_each(|history| history.record(key, version, None));
            self.note_end(probe, expiry);
            return false;
        };
        let before = row.row();
        // A touch keeps the version and the value.
        invariant!(
            version > before.version || version == before.version && value == before.value,
            "the version of a key only rises: {version} after {}",
            before.version
        );
        self.bytes -= (key.len() + before.value.len()) as u64;
        self.digest = self.digest.wrapping_sub(before.digest(probe.crc));
        self.ends.remove(key, before.expiry);
        if undo.is_none() && self.history.is_none() {
            row.set(value, version, expiry);
        } else {
            let before = std::mem::replace(row, PackedRow::new(key, value, version, expiry));
            replaced(undo, self.history.as_deref_mut(), key, version, before);
        }
        self.note_end(probe, expiry);
        true
    }

    /// Notes when a row that was just stored ends.
    fn note_end(&mut self, probe: Probe<'_>, expiry: Expiry) {
        if expiry != Expiry::NEVER {
            self.ends.add(probe.key, expiry);
            self.rows.note_end(probe, expiry);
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
        self.ends.count
    }

    /// No row with a time to live ends before this; 0 if there is none.
    pub(super) fn next_end_ms(&self) -> u64 {
        self.ends.next_ms
    }

    /// The first rows, in key order, whose time to live has ended at `now_ms` and that are not locked. The caller must remove
    /// them.
    pub(super) fn ended(&mut self, now_ms: u64, rows_max: usize, is_locked: impl Fn(&[u8]) -> bool) -> Vec<Box<[u8]>> {
        let (keys, next_ms) = self.rows.ended(now_ms, rows_max, is_locked);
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
        let probe = Probe::new(key);
        let Some(row) = self.rows.remove(probe, version) else { return false };
        invariant!(version > row.row().version, "a removal is newer than its row");
        self.removals.add(key, version);
        self.bytes -= row.size();
        self.digest = self.digest.wrapping_sub(row.row().digest(probe.crc));
        self.ends.remove(key, row.row().expiry);
        let undo = self.undo.as_mut().filter(|undo| undo.needs(key));
        replaced(undo, self.history.as_deref_mut(), key, version, row);
        true
    }

    /// Removes the rows at positions from `at` on and returns them as a table.
    ///
    /// # Panics
    /// If the table is frozen: the undo log would have to hold all these rows.
    pub(super) fn split_off(&mut self, at: &[u8], layout: Layout) -> Self {
        assert!(self.undo.is_none(), "a freeze must end before rows are split off");
        self.forget_removals(self.last_removal());
        let right = match layout {
            Layout::Ordered => self.rows.split_off(at),
            Layout::Hashed => self.rows.extract(|key| token(key).to_be_bytes()[..] >= *at),
        };
        let mut right = Self { removals_unknown: self.removals_unknown, ..Self::of(right) };
        right.history = self.history.as_mut().map(|history| Box::new(history.split_off(at, layout)));
        self.bytes -= right.bytes;
        self.digest = self.digest.wrapping_sub(right.digest);
        self.ends.subtract(&right.ends);
        right
    }

    /// Adds all rows of another table. The two must not share a key.
    pub(super) fn extend(&mut self, other: Self) {
        self.forget_removals(other.last_removal());
        // For those who watch, these rows have not changed.
        let history = self.history.take();
        for row in other.rows.into_rows() {
            let (key, RowRef { value, version, expiry }) = row.parts();
            let is_replaced = self.put(key, value, version, expiry);
            invariant!(!is_replaced, "merged partitions share no key: {key:?}");
        }
        self.history = history;
    }

    /// A copy of all rows, not frozen.
    pub(super) fn copy(&self) -> Self {
        let Self { bytes, digest, .. } = *self;
        let (rows, ends, removals_unknown) = (self.rows.clone(), self.ends.clone(), self.last_removal());
        Self { rows, bytes, digest, removals_unknown, ends, ..Self::default() }
    }

    /// Remembers changes from now on, if it does not do so yet. Changes up to version `since` are not known.
    pub(super) fn begin_history(&mut self, since: Version) {
        self.history.get_or_insert_with(|| Box::new(History::new(since)));
    }

    /// Forgets all changes, and remembers none from now on.
    pub(super) fn end_history(&mut self) {
        self.history = None;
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
    pub(super) fn rows_added_by(&self, key: &[u8], version: Version, before: Option<&PackedRow>) -> i64 {
        match before {
            None => 1,
            Some(_) => -i64::from(self.row_after(key, version).is_none()),
        }
    }

    /// From now on [`Table::next_frozen`] returns the rows as they are at this moment.
    pub(super) fn freeze(&mut self) {
        let last =
            self.rows.range((Unbounded, Unbounded)).next_back().map_or_else(Box::default, |row| row.key().into());
        self.undo = Some(UndoLog { last, cursor: None, rows: BTreeMap::new() });
    }

    /// Ends a freeze.
    pub(super) fn thaw(&mut self) {
        self.undo = None;
    }

    /// Appends the next rows of a freeze to `out`, until `out` has about `bytes_max` bytes or `examined_max` rows have
    /// been looked at. Returns how many rows it appended; `None` once there are none left, which ends the freeze.
    pub(super) fn next_frozen(&mut self, bytes_max: usize, examined_max: usize, out: &mut Vec<u8>) -> Option<u64> {
        let undo = self.undo.as_mut()?;
        let (mut written, mut examined) = (0, 0);
        let mut reached: Option<&[u8]> = None;
        for (key, row) in frozen_rows(&self.rows, undo) {
            let needed = row.map_or(0, |row| key.len() + row.value.len());
            if examined == examined_max || (written > 0 && out.len() + needed > bytes_max) {
                break;
            }
            examined += 1;
            reached = Some(key);
            if let Some(row) = row {
                encode_row(key, row, out);
                written += 1;
            }
        }
        let Some(reached) = reached.map(Box::from) else {
            self.undo = None;
            return None;
        };
        while undo.rows.first_key_value().is_some_and(|(key, _)| *key <= reached) {
            undo.rows.pop_first();
        }
        undo.cursor = Some(reached);
        Some(written)
    }
}

/// Moves a row that is no longer current to those who still need it. `version` is that of the change.
fn replaced(
    undo: Option<&mut UndoLog>,
    history: Option<&mut History>,
    key: &[u8],
    version: Version,
    before: PackedRow,
) {
    match (undo, history) {
        (None, None) => {}
        (Some(undo), None) => undo.save(key, Some(before)),
        (None, Some(history)) => history.record(key, version, Some(before)),
        (Some(undo), Some(history)) => {
            undo.save(key, Some(before.clone()));
            history.record(key, version, Some(before));
        }
    }
}

/// The rows after the cursor as they were when the table was frozen; `None` for a key that had no row then.
fn frozen_rows<'a>(rows: &'a Tree, undo: &'a UndoLog) -> impl Iterator<Item = (&'a [u8], Option<RowRef<'a>>)> {
    let after = (undo.cursor.as_deref().map_or(Unbounded, Excluded), Included(&*undo.last));
    let mut current: Peekable<_> = prefetch_ahead(rows.range(after), PREFETCH_LINES).map(PackedRow::parts).peekable();
    let mut saved: Peekable<_> = undo.rows.range::<[u8], _>(after).peekable();
    std::iter::from_fn(move || match (current.peek(), saved.peek()) {
        (Some((key, _)), Some((changed, _))) if *key < &***changed => current.next().map(|(key, row)| (key, Some(row))),
        (Some(_), None) => current.next().map(|(key, row)| (key, Some(row))),
        (row, Some((changed, _))) => {
            if row.is_some_and(|(key, _)| *key == &***changed) {
                current.next();
            }
            saved.next().map(|(key, row)| (&**key, row.as_ref().map(PackedRow::row)))
        }
        (None, None) => None,
    })
}

fn digest(row: &PackedRow) -> u64 {
    row.row().digest(Probe::new(row.key()).crc)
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
pub(super) fn decode_row(reader: &mut Reader<'_>) -> Result<PackedRow, DecodeError> {
    let flags = reader.u8()?;
    if flags & !ENDS != 0 {
        return reader.fail("a row with unknown flags");
    }
    let version = reader.u64()?;
    let expiry = if flags & ENDS == 0 { Expiry::NEVER } else { Expiry { at_ms: reader.u64()?, lease: reader.u64()? } };
    Ok(PackedRow::new(reader.bytes()?, reader.bytes()?, version, expiry))
}

#[cfg(test)]
#[path = "tests/freeze.rs"]
mod tests;
