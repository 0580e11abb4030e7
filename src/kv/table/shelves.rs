//! Sums over runs of neighbouring blocks, called *shelves*. With them, a count, an offset or an expiry in 6 GiB of rows reads
//! about a hundred sums instead of 6,000.
//!
//! Invariant: shelf `n` has the blocks from index `n * SHELF_BLOCKS` on. Its rows are exact, and its expiry is never too late.

use super::block::Block;
use super::ends::earlier;
use meridian_base::invariant;
use std::ops::Range;

const SHELF_BLOCKS: usize = if cfg!(test) { 3 } else { 64 };

#[derive(Clone, Copy, Debug)]
struct Shelf {
    rows: u64,
    /// No row with a TTL expires before this; 0 if there is none.
    next_end_ms: u64,
}

impl Shelf {
    fn of(blocks: &[Block]) -> Self {
        Self { rows: rows_of(blocks), next_end_ms: blocks.iter().map(|block| block.next_end_ms).fold(0, earlier) }
    }
}

/// The shelves of one tree. Each method gets all blocks of that tree.
#[derive(Clone, Debug, Default)]
pub(super) struct Shelves(Vec<Shelf>);

impl Shelves {
    /// To be called when the blocks from index `first` on have other indexes than before.
    pub(super) fn rebuild_from(&mut self, first: usize, blocks: &[Block]) {
        self.0.truncate(first / SHELF_BLOCKS);
        self.0.extend(blocks[self.0.len() * SHELF_BLOCKS..].chunks(SHELF_BLOCKS).map(Shelf::of));
    }

    /// To be called when the block at this index has changed.
    #[inline]
    pub(super) fn update(&mut self, at: usize, rows_before: u64, block: &Block) {
        let shelf = &mut self.0[at / SHELF_BLOCKS];
        shelf.rows = shelf.rows - rows_before + block.sums.rows;
        shelf.next_end_ms = earlier(shelf.next_end_ms, block.next_end_ms);
    }

    /// The rows of the blocks with these indexes.
    pub(super) fn rows_in(&self, indexes: Range<usize>, blocks: &[Block]) -> u64 {
        let whole = indexes.start.div_ceil(SHELF_BLOCKS)..indexes.end / SHELF_BLOCKS;
        if whole.is_empty() {
            return rows_of(&blocks[indexes]);
        }

        let before = rows_of(&blocks[indexes.start..whole.start * SHELF_BLOCKS]);
        let behind = rows_of(&blocks[whole.end * SHELF_BLOCKS..indexes.end]);
        before + self.0[whole].iter().map(|shelf| shelf.rows).sum::<u64>() + behind
    }

    /// The key of the row that has `position` rows of the tree before it.
    pub(super) fn key_at<'a>(&self, position: u64, blocks: &'a [Block]) -> Option<&'a [u8]> {
        let (shelf, position) = locate(self.0.iter().map(|shelf| shelf.rows), position)?;
        let blocks = &blocks[shelf * SHELF_BLOCKS..];
        let (block, position) = locate(blocks.iter().map(|block| block.sums.rows), position)?;
        blocks[block].key_at(position as usize)
    }

    /// Passes each block to `visit` in which a row may have expired at `now_ms`. Returns the earliest expiry afterwards.
    pub(super) fn visit_due(&mut self, now_ms: u64, blocks: &mut [Block], mut visit: impl FnMut(&mut Block)) -> u64 {
        let is_due = |end_ms: u64| (1..=now_ms).contains(&end_ms);
        for (shelf, blocks) in self.0.iter_mut().zip(blocks.chunks_mut(SHELF_BLOCKS)) {
            if is_due(shelf.next_end_ms) {
                blocks.iter_mut().filter(|block| is_due(block.next_end_ms)).for_each(&mut visit);
                *shelf = Shelf::of(blocks);
            }
        }
        self.0.iter().map(|shelf| shelf.next_end_ms).fold(0, earlier)
    }

    pub(super) fn audit(&self, blocks: &[Block]) {
        invariant!(self.0.len() == blocks.len().div_ceil(SHELF_BLOCKS), "each block is on a shelf");
        for (shelf, exact) in self.0.iter().zip(blocks.chunks(SHELF_BLOCKS).map(Shelf::of)) {
            invariant!(shelf.rows == exact.rows, "a shelf has the rows of its blocks");
            invariant!(earlier(shelf.next_end_ms, exact.next_end_ms) == shelf.next_end_ms, "no shelf expires too late");
        }
    }
}

fn rows_of(blocks: &[Block]) -> u64 {
    blocks.iter().map(|block| block.sums.rows).sum()
}

/// The index of the part that has the row at this position, and the position in that part.
fn locate(rows_of_parts: impl Iterator<Item = u64>, mut position: u64) -> Option<(usize, u64)> {
    for (at, rows) in rows_of_parts.enumerate() {
        if position < rows {
            return Some((at, position));
        }
        position -= rows;
    }
    None
}
