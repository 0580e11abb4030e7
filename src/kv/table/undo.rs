//! The *undo log* of a frozen table: lets a snapshot read the rows as they were at one moment, while writes go on.
//!
//! A freeze copies no rows. It begins an empty undo log. Then each call of [`UndoLog::next`] returns the next rows in key order, as
//! they were when the table was frozen. The *cursor* is the first key that has not been returned.
//!
//! * When a write changes a row from the cursor on for the first time, the old row is saved in the undo log.
//! * When a write changes a row before the cursor, nothing is saved, because that row has been returned.
//! * When a write adds a row after the last frozen key, nothing is saved, because the freeze ends at that key.
//!   Otherwise each row of a load in key order would take about 80 bytes more while the table is frozen.
//! * When a large range is deleted, the undo log takes the blocks that were cut out, as one piece. Later changes in that range need
//!   not be saved.
//! * `next` reads the tree and the undo log side by side. If a row is in both, it returns the saved one.
//!
//! For example, the table is frozen with rows `a`, `b` and `c`. The first call returns `a`. Now a client writes `a`,
//! deletes `b` and adds `bb` and `d`. The undo log gets the old `b`, and for `bb` a note that there was no such row.
//! The next calls return the old `b` and `c`, skip `bb`, and end before `d`.
//!
//! Invariant: from the cursor to the last frozen key, the frozen row of a key is the saved one; else that of the oldest piece that
//! covers the key; else the current one.

use super::row::{PackedRow, RowRef, StoredRow};
use super::tree::{Keys, Tree};
use bytes::Bytes;
use meridian_base::key::{Span, successor};
use meridian_base::plant::{Bug, planted};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};
use std::sync::Arc;

/// Most pieces. Each write looks at all of them. The rows of further ranges are saved one by one.
const PIECES_MAX: usize = if cfg!(test) { 3 } else { 16 };
/// Bytes that a saved row takes besides its key and its encoding.
const ENTRY_BYTES: usize = 64;

/// The rows of a frozen table that have changed since, as they were.
#[derive(Debug)]
pub(super) struct UndoLog {
    /// The first key that has not been returned.
    cursor: Bytes,
    /// The successor of the table's last key when it was frozen.
    end: Bytes,
    /// Changed rows from the cursor on; `None` for a key that had no row.
    rows: BTreeMap<Box<[u8]>, Option<PackedRow>>,
    /// Deleted ranges with the rows that they had, the oldest first. The history may share them.
    pieces: Vec<(Span, Arc<Tree>)>,
    /// Bytes of memory that `rows` holds.
    rows_bytes: usize,
}

fn entry_bytes(key: &[u8], row: Option<&PackedRow>) -> usize {
    ENTRY_BYTES + key.len() + row.map_or(0, |row| row.bytes().len())
}

/// Takes the blocks before the cursor out of a piece, unless the history still needs them.
fn take_passed(piece: &mut Arc<Tree>, cursor: &[u8]) -> Tree {
    Arc::get_mut(piece).map(|tree| tree.take_blocks_before(cursor)).unwrap_or_default()
}

impl UndoLog {
    /// Freezes these rows.
    pub(super) fn new(tree: &Tree) -> Self {
        let end = successor(tree.last_key().unwrap_or_default());
        Self { cursor: Bytes::new(), end, rows: BTreeMap::new(), pieces: Vec::new(), rows_bytes: 0 }
    }

    /// Bytes of memory that the undo log holds.
    pub(super) fn held_bytes(&self) -> usize {
        self.rows_bytes + self.pieces.iter().map(|(_, tree)| tree.held_bytes()).sum::<usize>()
    }

    /// Whether the row of `key` has to be saved before it changes.
    pub(super) fn needs(&self, key: &[u8]) -> bool {
        let is_ahead = *self.cursor <= *key && *key < *self.end;
        is_ahead && !self.pieces.iter().any(|(span, _)| span.contains(key)) && !self.rows.contains_key(key)
    }

    pub(super) fn save(&mut self, key: &[u8], before: Option<PackedRow>) {
        if !planted(Bug::SnapshotAhead) {
            self.rows_bytes += entry_bytes(key, before.as_ref());
            self.rows.insert(key.into(), before);
        }
    }

    /// Saves the rows that were cut out of a span. Returns those that it does not keep.
    pub(super) fn save_piece(&mut self, span: Span, mut cut: Arc<Tree>) -> Arc<Tree> {
        let ahead = span.intersect(&Span::new(self.cursor.clone(), Some(self.end.clone())));
        if ahead.is_empty() {
            return cut;
        }
        if self.pieces.len() < PIECES_MAX {
            let passed = take_passed(&mut cut, &self.cursor);
            self.pieces.push((span, cut));
            return Arc::new(passed);
        }
        for row in cut.range((&ahead.start, ahead.end.as_deref()), true) {
            if self.needs(row.key()) {
                self.save(row.key(), Some(row.to_packed()));
            }
        }
        cut
    }

    /// Passes the next rows to `take`, until it refuses one or `examined_max` keys have been looked at. False if there was none
    /// left. `tree` has the current rows.
    pub(super) fn next(
        &mut self,
        tree: &Tree,
        examined_max: usize,
        mut take: impl FnMut(&[u8], RowRef<'_>) -> bool,
    ) -> bool {
        let rows = self.frozen_rows(tree).take(examined_max);
        let reached = rows.take_while(|(key, row)| row.is_none_or(|row| take(key, row.row()))).last();
        let Some((reached, _)) = reached else { return false };
        self.cursor = successor(reached);
        while let Some(first) = self.rows.first_entry().filter(|first| **first.key() < *self.cursor) {
            self.rows_bytes -= entry_bytes(first.key(), first.get().as_ref());
            first.remove();
        }
        // So the memory of a piece returns bit by bit, and no call frees much of it.
        self.pieces.iter_mut().for_each(|(_, tree)| drop(take_passed(tree, &self.cursor)));
        true
    }

    /// Divides the keys from the cursor on into stretches, each with the tree that has its frozen rows, but for the saved ones.
    fn sources<'a>(&'a self, current: &'a Tree) -> Vec<(&'a Tree, Keys<'a>)> {
        let edges = self.pieces.iter().flat_map(|(span, _)| [Some(&span.start), span.end.as_ref()]).flatten();
        let mut edges: Vec<&Bytes> = edges.filter(|edge| (&self.cursor..&self.end).contains(edge)).collect();
        edges.extend([&self.cursor, &self.end]);
        edges.sort_unstable();
        edges.dedup();
        let source =
            |key: &[u8]| self.pieces.iter().find(|(span, _)| span.contains(key)).map_or(current, |(_, tree)| &**tree);
        edges.windows(2).map(|pair| (source(pair[0]), (&**pair[0], Some(&**pair[1])))).collect()
    }

    /// The rows from the cursor on as they were when the table was frozen; `None` for a key that had no row then.
    fn frozen_rows<'a>(&'a self, tree: &'a Tree) -> impl Iterator<Item = (&'a [u8], Option<StoredRow<'a>>)> {
        let mut current = self.sources(tree).into_iter().flat_map(|(tree, keys)| tree.range(keys, true)).peekable();
        let mut saved = self.rows.range::<[u8], _>((Included(&*self.cursor), Excluded(&*self.end))).peekable();
        std::iter::from_fn(move || {
            let Some((changed, before)) =
                saved.next_if(|(changed, _)| current.peek().is_none_or(|row| ***changed <= *row.key()))
            else {
                return current.next().map(|row| (row.key(), Some(row)));
            };
            current.next_if(|row| *row.key() == **changed);
            Some((&**changed, before.as_ref().map(PackedRow::stored)))
        })
    }
}
