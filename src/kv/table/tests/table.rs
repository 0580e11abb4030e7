//! The table against a `BTreeMap`, also while it is frozen, has a history, or is split.

use super::*;
use crate::codec::mix;
use bytes::Bytes;
use meridian_base::key::{position, position_of_token};
use std::collections::BTreeMap;

/// The token of the hashed split for which blocks are sorted.
const SORTED_AT: u64 = u64::MAX / 5 * 2;

type Rows = BTreeMap<Bytes, Row>;

/// A table, and what it should contain.
#[derive(Default)]
struct Pair {
    table: Table,
    rows: Rows,
    /// The rows at the freeze that have not been returned.
    frozen: Option<Rows>,
    /// The row before each change, while there is a history.
    changes: Option<BTreeMap<(Version, Bytes), Option<Row>>>,
    /// The last removal of each key.
    removed: BTreeMap<Bytes, Version>,
    /// Also serves as the time.
    version: Version,
    dice: u64,
    keys: u64,
    value_bytes: u64,
}

fn content<'a>(rows: impl Iterator<Item = StoredRow<'a>>) -> Vec<(Bytes, Row)> {
    rows.map(|row| (Bytes::copy_from_slice(row.key()), row.row().to_row())).collect()
}

/// Asserts that a table has exactly these rows.
fn check(table: &Table, rows: &Rows) {
    table.audit();
    assert_eq!(content(table.range(&Span::all())), Vec::from_iter(rows.clone()));
    let mut loaded = Table::default();
    for (key, Row { value, version, expiry }) in rows {
        loaded.push(key, RowRef { value, version: *version, expiry: *expiry });
    }
    loaded.audit();
    assert_eq!(table.rows.sums(), loaded.rows.sums());
    assert_eq!(table.bytes(), rows.iter().map(|(key, row)| (key.len() + row.value.len()) as u64).sum::<u64>());
    assert_eq!(table.ending(), rows.values().filter(|row| row.expiry != Expiry::NEVER).count() as u64);
}

impl Pair {
    fn roll(&mut self, below: u64) -> u64 {
        self.dice += 1;
        mix(self.dice) % below
    }

    /// Keys of different lengths, of which some are prefixes of others, and the empty key.
    fn key(&mut self) -> Bytes {
        let number = self.roll(self.keys);
        let len = if number == 0 { 0 } else { 2 + number as usize % 3 * 5 };
        [&(number as u16 / 3).to_be_bytes()[..], &[0; 10]].concat()[..len].to_vec().into()
    }

    fn span(&mut self) -> Span {
        let mut ends = [self.key(), self.key()];
        ends.sort();
        let [start, end] = ends;
        match self.roll(8) {
            0 => Span::new(Bytes::new(), Some(end)),
            1 => Span::new(end, None),
            _ => Span::new(start, Some(end)),
        }
    }

    fn expiry(&mut self) -> Expiry {
        match self.roll(10) {
            0 => Expiry { at_ms: self.version + self.roll(500), lease: 1 + self.roll(3) },
            1 | 2 => Expiry { at_ms: self.version + self.roll(500), lease: 0 },
            _ => Expiry::NEVER,
        }
    }

    /// Changes the model. Returns whether there was a row.
    fn set(&mut self, key: Bytes, row: Option<Row>) -> bool {
        let before = match row {
            Some(row) => self.rows.insert(key.clone(), row),
            None => {
                let Some(before) = self.rows.remove(&key) else { return false };
                self.removed.insert(key.clone(), self.version);
                Some(before)
            }
        };
        let existed = before.is_some();
        self.changes.as_mut().map(|changes| changes.insert((self.version, key), before));
        existed
    }

    fn put(&mut self, key: Bytes) {
        let len_max = if self.roll(50) == 0 { 3_000 } else { self.value_bytes };
        let value = Bytes::from(vec![self.version as u8; self.roll(len_max) as usize]);
        let expiry = self.expiry();
        let existed = self.table.put(&key, &value, self.version, expiry);
        assert_eq!(existed, self.set(key, Some(Row { value, version: self.version, expiry })));
    }

    fn remove(&mut self, key: Bytes) {
        assert_eq!(self.table.get(&key).map(|row| row.to_row()).as_ref(), self.rows.get(&key));
        assert_eq!(self.table.remove(&key, self.version), self.set(key, None));
    }

    fn touch(&mut self, key: &Bytes) {
        let expiry = self.expiry();
        self.table.touch(key, expiry);
        self.rows.get_mut(key).into_iter().for_each(|row| row.expiry = expiry);
    }

    fn rows_in(&self, span: &Span) -> Vec<(Bytes, Row)> {
        self.rows.range::<[u8], _>(span.bounds()).map(|(key, row)| (key.clone(), row.clone())).collect()
    }

    fn read(&mut self) {
        let span = self.span();
        let mut rows = self.rows_in(&span);
        assert_eq!(self.table.count(&span), rows.len() as u64);
        assert_eq!(content(self.table.scan(&span, true)), rows);
        for offset in [0, rows.len() / 3, rows.len().saturating_sub(1), rows.len(), usize::MAX] {
            let keys = || self.table.range(&span).map(StoredRow::key);
            assert_eq!(self.table.key_at(&span, offset as u64, false), keys().nth(offset));
            assert_eq!(self.table.key_at(&span, offset as u64, true), keys().nth_back(offset));
        }
        rows.reverse();
        assert_eq!(content(self.table.range(&span).rev()), rows);
        if let Some(last) = self.removed.range::<[u8], _>(span.bounds()).map(|(_, version)| *version).max() {
            assert!(self.table.may_have_lost(&span, last - 1, |_| true), "the removal at {last} is forgotten");
        }
    }

    fn remove_range(&mut self) {
        let span = self.span();
        let rows = self.rows_in(&span);
        assert_eq!(self.table.remove_all(&span, self.version), rows.len() as u64);
        rows.into_iter().for_each(|(key, _)| _ = self.set(key, None));
        drop(self.table.take_garbage());
    }

    fn expire(&mut self) {
        let is_locked = |key: &[u8]| key.len() == 7 && key[1].is_multiple_of(8);
        let most = 1 + self.roll(12) as usize;
        let due = self
            .rows
            .iter()
            .filter(|(key, row)| (1..=self.version).contains(&row.expiry.ttl_end_ms()) && !is_locked(key));
        let due: Vec<Bytes> = due.map(|(key, _)| key.clone()).take(most).collect();
        let mut quota = UpkeepQuota { rows: most as u64, bytes: u64::MAX };
        assert!(self.table.ended(self.version, &mut quota, is_locked).iter().map(|key| &**key).eq(&due));
        due.into_iter().for_each(|key| self.remove(key));
    }

    /// Reads the next rows of a freeze, or begins one.
    fn snapshot(&mut self) {
        let bytes_max = self.roll(400) as usize;
        let examined_max = 1 + self.roll(20) as usize;
        let Some(frozen) = &mut self.frozen else {
            self.table.freeze();
            self.frozen = Some(self.rows.clone());
            return;
        };
        let mut out = Vec::new();
        let Some(count) = self.table.next_frozen(bytes_max, examined_max, &mut out) else {
            assert_eq!(self.frozen.take(), Some(Rows::new()));
            return;
        };
        let mut reader = Reader::new(&out);
        for _ in 0..count {
            let (key, row) = decode_row(&mut reader).unwrap();
            assert_eq!(Some((Bytes::copy_from_slice(key), row.to_row())), frozen.pop_first());
        }
        reader.end().unwrap();
    }

    fn begin_or_end_history(&mut self) {
        let Some(changes) = self.changes.take() else {
            self.table.begin_history(self.version);
            self.changes = Some(BTreeMap::new());
            return;
        };
        let recorded = self.table.history().unwrap().after(&Position::after(0));
        let recorded = recorded
            .map(|(version, key, row)| ((version, Bytes::copy_from_slice(key)), row.map(|row| row.row().to_row())));
        assert_eq!(recorded.collect::<BTreeMap<_, _>>(), changes);
        self.table.end_history();
    }

    /// Takes a step that sorts the history, mostly for the usual split.
    fn sort_history(&mut self) {
        let (layout, at) = match self.roll(5) {
            0 => (Layout::Ordered, self.key()),
            _ => (Layout::Hashed, position_of_token(SORTED_AT)),
        };
        self.table.history_mut().map(|history| history.sort_for_split(&at, layout));
    }

    /// Splits the table. Goes on with one of the parts, or merges them again.
    fn split(&mut self) {
        while self.frozen.is_some() {
            self.snapshot();
        }
        let (layout, at) = match self.roll(3) {
            0 if self.roll(4) > 0 => (Layout::Hashed, position_of_token(SORTED_AT)),
            0 => (Layout::Hashed, position_of_token(self.roll(u64::MAX))),
            _ => (Layout::Ordered, self.key()),
        };
        let mut right = self.table.split_off(&at, layout);
        let (left_rows, right_rows): (Rows, Rows) =
            self.rows.clone().into_iter().partition(|(key, _)| position(layout, key) < at);
        check(&self.table, &left_rows);
        check(&right, &right_rows);
        let choice = self.roll(3);
        if choice == 0 {
            let history = right.take_history();
            self.table.extend(right);
            self.table.history_mut().into_iter().zip(history).for_each(|(left, right)| left.absorb(&at, right));
            return;
        }
        self.changes
            .iter_mut()
            .for_each(|changes| changes.retain(|(_, key), _| (position(layout, key) < at) == (choice == 1)));
        self.rows = if choice == 1 { left_rows } else { right_rows };
        if choice == 2 {
            self.table = right;
        }
    }

    /// One random step. `puts` of a thousand steps are puts.
    fn step(&mut self, puts: u64) {
        self.version += 1;
        let key = self.key();
        match self.roll(1_000) {
            0..2 => self.split(),
            2..5 => self.begin_or_end_history(),
            5..8 => _ = self.table.repack(&key, 2_000),
            8..20 => self.remove_range(),
            20..30 => _ = self.table.sort_for_split(&position_of_token(SORTED_AT), &key),
            30..40 => self.read(),
            40..60 => self.expire(),
            60..90 => self.snapshot(),
            90..110 => self.touch(&key),
            110..120 => check(&self.table, &self.rows),
            120..124 => self.table.begin_step(),
            124..126 => self.table.begin_writes(),
            126..128 => self.table.compact_next_block(),
            128..134 => self.sort_history(),
            134 => self.table.end_step(),
            dice if dice < 135 + puts => self.put(key),
            _ => self.remove(key),
        }
    }

    /// Stores many rows, in ascending order.
    fn load(&mut self) {
        self.version += 1;
        let keys: std::collections::BTreeSet<Bytes> = (0..self.keys / 2).map(|_| self.key()).collect();
        keys.into_iter().for_each(|key| self.put(key));
    }
}

#[test]
fn the_table_does_what_a_btree_map_does() {
    for seed in 0..60_u64 {
        let keys = [12, 150, 600][seed as usize % 3];
        let value_bytes = [1, 20, 110, 300][seed as usize % 4];
        let mut pair = Pair { dice: seed << 32, keys, value_bytes, ..Pair::default() };
        for puts in [800, 500, 850, 100, 700, 0] {
            if pair.roll(3) > 0 {
                pair.load();
            }
            (0..400).for_each(|_| pair.step(puts));
        }
        while pair.frozen.is_some() {
            pair.snapshot();
        }
        pair.begin_or_end_history();
        check(&pair.table, &pair.rows);
    }
}

fn frozen_table(keys: impl IntoIterator<Item = u64>) -> Table {
    let mut table = Table::default();
    keys.into_iter().for_each(|key| _ = table.put(&key.to_be_bytes(), b"", 1, Expiry::NEVER));
    table.freeze();
    table
}

fn undo_bytes(table: &Table) -> u64 {
    table.held_bytes() - table.rows.held_bytes() as u64
}

#[test]
fn rows_that_are_added_after_all_frozen_ones_are_not_saved() {
    let mut table = frozen_table([2, 4]);
    table.put(&5_u64.to_be_bytes(), b"", 2, Expiry::NEVER);
    assert_eq!(undo_bytes(&table), 0);
    table.put(&3_u64.to_be_bytes(), b"", 2, Expiry::NEVER);
    assert!(undo_bytes(&table) > 0);
}

#[test]
fn a_history_takes_a_deleted_range_without_reading_its_rows() {
    let mut table = frozen_table(0..8_000);
    table.begin_history(1);
    let span = Span::new(Bytes::copy_from_slice(&10_u64.to_be_bytes()), None);
    let read = row::rows_read_by(|| assert_eq!(table.remove_all(&span, 2), 7_990));
    assert!(read < 200, "{read} rows were read");

    assert_eq!(table.history().unwrap().after(&Position::after(1)).count(), 7_990);
    assert_eq!(table.next_frozen(usize::MAX, 9_000, &mut Vec::new()), Some(8_000));
    let read = row::rows_read_by(|| table.history_mut().unwrap().shrink_to(HISTORY_BYTES_MIN));
    assert_eq!((read, table.history().unwrap().bytes()), (0, 0));
}

#[test]
fn a_frozen_table_takes_a_deleted_range_as_one_piece_and_frees_it_bit_by_bit() {
    let mut table = frozen_table(0..8_000);
    let span = Span::new(Bytes::copy_from_slice(&10_u64.to_be_bytes()), None);
    let read = row::rows_read_by(|| assert_eq!(table.remove_all(&span, 2), 7_990));
    assert!(read < 200, "{read} rows were read");
    let at_first = undo_bytes(&table);
    assert_eq!(table.next_frozen(usize::MAX, 6_000, &mut Vec::new()), Some(6_000));
    assert!((at_first / 5..at_first / 3).contains(&undo_bytes(&table)), "{} of {at_first} bytes", undo_bytes(&table));
}
