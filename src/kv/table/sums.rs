//! What the tree adds up over the rows of each block, and over all rows.

use super::row::RowRef;
use std::ops::{AddAssign, SubAssign};

/// A row weighs this many bytes more than its key and value. That is more than its encoding adds.
const ROW_WEIGHT: u64 = 48;

/// Exact sums over some rows. They are equal on all replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Sums {
    pub(super) rows: u64,
    /// Bytes of keys and values.
    pub(super) bytes: u64,
    /// The digests of the rows, added with wrapping.
    pub(super) digest: u64,
    /// Rows with a TTL or a lease.
    pub(super) expiring: u64,
}

impl Sums {
    /// Makes new sums disagree with their rows, because these come from a damaged block. Otherwise a row that has changed in
    /// memory would pass for a sound one from now on.
    pub(super) const fn mark_as_damaged(&mut self) {
        self.digest = self.digest.wrapping_add(1);
    }

    /// The sums of one row. `key_crc` is the key's CRC-32.
    pub(super) fn of(key: &[u8], key_crc: u32, row: RowRef<'_>) -> Self {
        let bytes = (key.len() + row.value.len()) as u64;
        Self { rows: 1, bytes, digest: row.digest(key_crc), expiring: u64::from(row.expiry.at_ms > 0) }
    }

    /// A measure of the work to copy or to read these rows, in bytes.
    pub(super) const fn weight(self) -> u64 {
        weight(self.rows, self.bytes)
    }
}

/// See [`Sums::weight`].
pub(super) const fn weight(rows: u64, bytes: u64) -> u64 {
    bytes + rows * ROW_WEIGHT
}

impl AddAssign for Sums {
    fn add_assign(&mut self, other: Self) {
        self.rows += other.rows;
        self.bytes += other.bytes;
        self.digest = self.digest.wrapping_add(other.digest);
        self.expiring += other.expiring;
    }
}

impl SubAssign for Sums {
    fn sub_assign(&mut self, other: Self) {
        self.rows -= other.rows;
        self.bytes -= other.bytes;
        self.digest = self.digest.wrapping_sub(other.digest);
        self.expiring -= other.expiring;
    }
}

/// The memory of some blocks, in bytes. Replicas differ in it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Memory {
    pub(super) held: usize,
    /// The part of it that removed and replaced rows have left in the buffers.
    pub(super) dead: usize,
    /// The number of blocks that wait for their compaction.
    pub(super) sparse_blocks: usize,
}

impl AddAssign for Memory {
    fn add_assign(&mut self, other: Self) {
        self.held += other.held;
        self.dead += other.dead;
        self.sparse_blocks += other.sparse_blocks;
    }
}

impl SubAssign for Memory {
    fn sub_assign(&mut self, other: Self) {
        self.held -= other.held;
        self.dead -= other.dead;
        self.sparse_blocks -= other.sparse_blocks;
    }
}
