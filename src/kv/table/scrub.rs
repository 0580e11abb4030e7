//! Compares the rows in memory with the sums that were computed when they were written.

use super::Table;
use bytes::Bytes;

/// The result of [`Store::scrub`](crate::Store::scrub).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scrubbed {
    /// False if a row has changed without a write.
    pub is_sound: bool,
    /// The bytes of the rows, and some more for each. This measures the work.
    pub weight: u64,
    /// The key to go on from; `None` at the end.
    pub next: Option<Bytes>,
}

impl Table {
    pub(crate) fn scrub(&self, from: &[u8]) -> Scrubbed {
        let blocks = self.rows.blocks_from(from);
        Scrubbed {
            is_sound: !self.has_bad_rows && blocks.first().is_none_or(|block| block.added_up() == block.sums),
            weight: blocks.first().map_or(0, |block| block.sums.weight()),
            next: blocks.get(1).map(|block| Bytes::copy_from_slice(block.lower())),
        }
    }

    pub(crate) fn weight(&self) -> u64 {
        self.rows.sums().weight()
    }

    pub(crate) const fn has_bad_rows(&self) -> bool {
        self.has_bad_rows
    }

    pub(crate) fn flip_bit(&mut self, key: &[u8], is_in_sums: bool) -> bool {
        let Some(row) = self.get(key).map(|row| row.to_row()).filter(|row| !row.value.is_empty()) else { return false };
        let mut value = row.value.to_vec();
        value[0] ^= 1;
        self.rows.overwrite(key, super::RowRef { value: &value, version: row.version, expiry: row.expiry }, is_in_sums);
        self.is_tampered = true;
        true
    }
}
