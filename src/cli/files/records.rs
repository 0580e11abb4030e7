//! Gathers the rows of a load into batches. Pure.
//!
//! Invariant: a batch never has two rows with the same key. The later row wins, as if the rows were written one by one.

use bytes::Bytes;

/// Most rows of one batch.
pub const BATCH_ROWS_MAX: usize = 500;
/// Most bytes of keys and values in one batch. A single row may be larger.
pub const LOAD_BATCH_BYTES_MAX: usize = 512 << 10;

/// A row of a file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Row {
    /// The key as it is stored.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// When the row ends by itself, in milliseconds since 1970. `None`: it stays.
    pub expires: Option<u64>,
    /// Number of its line in the file, from 1.
    pub line: u64,
    /// How many earlier rows of its batch it stands for. They count as loaded with it.
    pub replaced: u64,
}

/// Rows for one request, each key once.
#[derive(Debug, Default)]
pub struct Batch {
    /// In key order.
    rows: Vec<Row>,
    bytes: usize,
}

impl Batch {
    /// Adds a row. It replaces an earlier row with the same key.
    pub fn push(&mut self, row: Row) {
        self.bytes += row.key.len() + row.value.len();
        // Dumps and many other files are sorted.
        if self.rows.last().is_none_or(|last| last.key < row.key) {
            return self.rows.push(row);
        }
        match self.rows.binary_search_by(|other| other.key.cmp(&row.key)) {
            Ok(same) => {
                let old = std::mem::replace(&mut self.rows[same], row);
                self.rows[same].replaced += old.replaced + 1;
                self.bytes -= old.key.len() + old.value.len();
            }
            Err(place) => self.rows.insert(place, row),
        }
    }

    /// Whether the batch must be sent before a row of this many bytes may be added.
    #[must_use]
    pub fn is_full_for(&self, row_bytes: usize) -> bool {
        self.rows.len() >= BATCH_ROWS_MAX || (!self.rows.is_empty() && self.bytes + row_bytes > LOAD_BATCH_BYTES_MAX)
    }

    /// Whether there are no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The rows in key order.
    #[must_use]
    pub fn into_rows(self) -> Vec<Row> {
        self.rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_base::key::integer_key;

    fn push(batch: &mut Batch, key: impl Into<Bytes>, value: impl Into<Bytes>, line: u64) {
        batch.push(Row { key: key.into(), value: value.into(), line, ..Row::default() });
    }

    #[test]
    fn the_later_row_of_a_key_wins_within_a_batch() {
        let mut batch = Batch::default();
        push(&mut batch, "k", "first", 1);
        push(&mut batch, "k", "second", 2);
        assert_eq!(batch.bytes, 1 + 6);
        assert_eq!(
            batch.into_rows(),
            [Row { key: "k".into(), value: "second".into(), line: 2, replaced: 1, ..Row::default() }]
        );
    }

    #[test]
    fn the_rows_of_a_batch_are_in_key_order() {
        let mut batch = Batch::default();
        ["b", "d", "a", "c", "b"].into_iter().zip(1..).for_each(|(key, line)| push(&mut batch, key, "", line));
        assert_eq!(batch.into_rows().iter().map(|row| row.line).collect::<Vec<_>>(), [3, 5, 4, 2]);
    }

    #[test]
    fn a_batch_is_bounded_in_rows_and_bytes() {
        let mut batch = Batch::default();
        assert!(!batch.is_full_for(usize::MAX), "one row always fits");
        push(&mut batch, "k", vec![0; LOAD_BATCH_BYTES_MAX - 1], 1);
        assert!(batch.is_full_for(1) && !batch.is_full_for(0));
        let mut batch = Batch::default();
        (0..BATCH_ROWS_MAX as u64).for_each(|n| push(&mut batch, integer_key(n), Bytes::new(), n));
        assert!(batch.is_full_for(0));
    }
}
