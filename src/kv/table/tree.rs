//! The rows of a partition in key order: a list of [`Block`]s, each of which has a list of leaves.
//!
//! A search finds the block, then the leaf in it, by their lower bounds. There is one bound for about a hundred rows, so the
//! bounds stay in the processor's caches. The leaf then finds the row by its tag.
//!
//! A GiB of rows is about a thousand blocks, each with its [`Sums`] and its earliest expiry. So an ordered split and the deletion
//! of a range walk blocks, and read the rows of a few of them. Counts, offsets and expiry walk [`Shelves`] of blocks.
//!
//! Invariants:
//! * `bounds` has the lower bound of each block, and that of the first block is the empty key;
//! * only the single block of a tree may be without rows;
//! * `sums` and `memory` are those of all blocks.

use super::block::{BLOCK_WEIGHT_MAX, Block, Gap, Gone};
use super::buffers::{Buffers, Place};
use super::compaction::{Allowance, can_wait};
use super::ends::earlier;
use super::keys::SortedKeys;
use super::leaf::{Leaf, Probe};
use super::row::{PREFETCH_LINES, RowRef, StoredRow, prefetch_line};
use super::shelves::Shelves;
use super::sums::{Memory, Sums};
use crate::upkeep_quota::UpkeepQuota;
use meridian_base::{invariant, key::Version};

/// A block that has lost most of its rows is merged with a neighbour, if both together weigh no more than this.
const MERGED_WEIGHT_MAX: u64 = BLOCK_WEIGHT_MAX * 3 / 4;

/// The sums of this many blocks show the middle of the rows to about a percent.
const SAMPLED_BLOCKS_MIN: usize = 100;

/// Most rows that are prefetched together.
pub const PREFETCH_ROWS_MAX: usize = 16;

/// The keys from the first one on, up to the second one and without it.
pub(super) type Keys<'a> = (&'a [u8], Option<&'a [u8]>);

/// All keys.
pub(super) const ALL: Keys<'static> = (&[], None);

/// Rows in key order.
#[derive(Clone, Debug, Default)]
pub(super) struct Tree {
    bounds: SortedKeys,
    /// Empty until the first row is stored.
    blocks: Vec<Block>,
    shelves: Shelves,
    sums: Sums,
    memory: Memory,
    pub(super) allowance: Allowance,
}

impl Tree {
    pub(super) fn sums(&self) -> Sums {
        self.sums
    }

    /// Bytes of memory that the tree holds.
    pub(super) fn held_bytes(&self) -> usize {
        self.memory.held + self.bounds.held_bytes()
    }

    /// The part of these bytes that [`Self::repack`] would free.
    pub(super) fn dead_bytes(&self) -> usize {
        self.memory.dead
    }

    /// No row with a TTL expires before this; 0 if there is none.
    pub(super) fn next_end_ms(&self) -> u64 {
        self.blocks.iter().map(|block| block.next_end_ms).fold(0, earlier)
    }

    /// Asserts that the rows are in order, that a search finds each of them, and that all sums are right.
    pub(super) fn audit(&self) {
        let mut sums = Sums::default();
        let mut memory = Memory::default();
        for (at, block) in self.blocks.iter().enumerate() {
            memory += block.memory();
            block.audit();
            sums += block.sums;
            invariant!(!block.buffers.is_sparse() || can_wait(block), "few bytes are dead");
            invariant!(self.bounds.get(at) == block.lower(), "the tree has the bound of each block");
            invariant!(at > 0 || block.lower().is_empty(), "the first block begins with the empty key");
            invariant!(block.sums.rows > 0 || self.blocks.len() == 1, "a block without rows is merged");
        }
        self.shelves.audit(&self.blocks);
        invariant!(self.sums == sums, "the sums of the tree are those of its blocks");
        invariant!(self.memory == memory, "memory is counted");
        let keys = || self.range(ALL, false).map(StoredRow::key);
        invariant!(keys().is_sorted_by(|one, next| one < next), "keys are in strictly ascending order");
        invariant!(keys().all(|key| self.get(Probe::new(key)).is_some()), "bounds and tags lead to each row");
    }

    /// Changes a block, and the sums with it.
    #[inline]
    fn change<T>(&mut self, at: usize, change: impl FnOnce(&mut Block) -> T) -> T {
        let block = &mut self.blocks[at];
        self.sums -= block.sums;
        self.memory -= block.memory();
        let rows_before = block.sums.rows;
        let result = change(block);
        self.shelves.update(at, rows_before, block);
        self.sums += block.sums;
        self.memory += block.memory();
        result
    }

    /// As [`Self::change`], for a change that can leave dead bytes. After the last one, the block is compacted if that is due.
    #[inline]
    fn change_rows<T>(&mut self, at: usize, is_last: bool, change: impl FnOnce(&mut Block) -> T) -> T {
        let mut allowance = self.allowance;
        let result = self.change(at, |block| {
            let dead_before = block.buffers.dead_bytes();
            let result = change(block);
            allowance.earn(block.buffers.dead_bytes() - dead_before);
            if is_last {
                allowance.compact_if_due(block);
            }
            result
        });
        self.allowance = allowance;
        result
    }

    pub(super) const fn has_sparse_blocks(&self) -> bool {
        self.memory.sparse_blocks > 0
    }

    /// Compacts the first block that waits for it.
    pub(super) fn compact_next_block(&mut self) {
        if let Some(at) = self.blocks.iter().position(|block| block.buffers.is_sparse()) {
            self.change(at, Block::compact_if_sparse);
        }
    }

    fn insert_block(&mut self, at: usize, block: Block) {
        self.sums += block.sums;
        self.memory += block.memory();
        self.bounds.insert(at, block.lower().into());
        self.blocks.insert(at, block);
        self.shelves.rebuild_from(at, &self.blocks);
    }

    fn remove_block(&mut self, at: usize) -> Block {
        let block = self.blocks.remove(at);
        self.bounds.remove(at);
        self.shelves.rebuild_from(at, &self.blocks);
        self.sums -= block.sums;
        self.memory -= block.memory();
        block
    }

    pub(super) fn get(&self, probe: Probe<'_>) -> Option<StoredRow<'_>> {
        self.blocks.get(self.bounds.floor(probe.key))?.get(probe)
    }

    pub(super) fn last_key(&self) -> Option<&[u8]> {
        self.blocks.last()?.last_key()
    }

    /// Starts to load the rows of the first [`PREFETCH_ROWS_MAX`] of these keys. The loads run in parallel; without
    /// this each lookup would wait for the one before it.
    pub(super) fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) {
        let mut keys = keys.take(PREFETCH_ROWS_MAX);
        // With a single key there is nothing to load in parallel.
        let (Some(first), Some(second)) = (keys.next(), keys.next()) else { return };
        // To find a row, four loads follow each other: leaf, tags, place, row. Each of the loops below starts one of these
        // loads for all keys.
        let mut leaves: Vec<(u8, &Leaf, &Buffers)> = Vec::with_capacity(PREFETCH_ROWS_MAX);
        for key in [first, second].into_iter().chain(keys) {
            let Some(block) = self.blocks.get(self.bounds.floor(key)) else { return };
            let leaf = &block.leaves[block.bounds.floor(key)];
            prefetch_line(leaf);
            leaves.push((Probe::new(key).tag(), leaf, &block.buffers));
        }
        leaves.iter().for_each(|(_, leaf, _)| leaf.prefetch_tags());
        let mut places: Vec<(&Place, &Buffers)> = Vec::with_capacity(PREFETCH_ROWS_MAX);
        places.extend(leaves.iter().filter_map(|(tag, leaf, buffers)| Some((leaf.prefetch_place(*tag)?, *buffers))));
        places.iter().for_each(|(place, buffers)| buffers.prefetch(**place, PREFETCH_LINES / 2));
    }

    /// Stores a row. Returns the one that it replaces; with its content if that `is_needed`.
    pub(super) fn put(&mut self, probe: Probe<'_>, row: RowRef<'_>, is_needed: bool) -> Option<Gone> {
        let mut at = self.bounds.floor(probe.key);
        if at + 1 >= self.blocks.len() && self.is_last_block_filled() && self.last_key() < Some(probe.key) {
            at = self.begin_block(probe.key);
        }
        let gone = self.change_rows(at, true, |block| block.put(probe, row, is_needed));
        self.balance(at, gone.is_some());
        gone
    }

    /// Whether a row that comes after all others begins a new block. So a load in ascending order copies no row.
    ///
    /// Such blocks are filled to different degrees, from a half to seven eighths. Otherwise later writes in random order would
    /// have to split all of them at the same time.
    #[inline]
    fn is_last_block_filled(&self) -> bool {
        let thirty_seconds = 16 + self.blocks.len() as u64 % 13;
        self.blocks.last().is_none_or(|last| last.sums.weight() >= BLOCK_WEIGHT_MAX / 32 * thirty_seconds)
    }

    /// Adds a last block for the keys from `key` on, and returns its index.
    fn begin_block(&mut self, key: &[u8]) -> usize {
        let at = self.blocks.len();
        let mut block = Block::new(if at == 0 { Box::default() } else { key.into() });
        if let Some(last) = self.blocks.last() {
            block.note_removal(0, last.leaves[last.end().leaf].last_removal);
        }
        self.insert_block(at, block);
        at
    }

    /// Adds a row whose key is greater than all others. This needs no search.
    pub(super) fn push(&mut self, key: &[u8], row: RowRef<'_>) {
        let probe = Probe::new(key);
        let sums = Sums::of(key, probe.crc, row);
        let is_too_heavy = |last: &Block| last.sums.weight() + sums.weight() > BLOCK_WEIGHT_MAX;
        if self.is_last_block_filled() || self.blocks.last().is_some_and(is_too_heavy) {
            self.begin_block(key);
        }
        self.change(self.blocks.len() - 1, |block| {
            let place = block.buffers.add(key, row);
            block.push(probe.tag(), place, sums, row.expiry);
        });
    }

    /// Removes a row, at this version. Returns it; with its content if that `is_needed`.
    /// `next` is a row that the caller will remove right afterwards. A block is compacted only after the last of its rows, so that
    /// rows which are about to go are not copied again and again.
    pub(super) fn remove(
        &mut self,
        probe: Probe<'_>,
        next: Option<&[u8]>,
        version: Version,
        is_needed: bool,
    ) -> Option<Gone> {
        let at = Some(self.bounds.floor(probe.key)).filter(|at| *at < self.blocks.len())?;
        let is_last = next.is_none_or(|next| self.bounds.floor(next) != at);

        let gone = self.change_rows(at, is_last, |block| block.remove(probe, version, is_needed))?;
        self.balance(at, is_last);
        Some(gone)
    }

    /// Splits a block that is too heavy, or merges one that `may_have_shrunk` and is light.
    #[inline]
    fn balance(&mut self, at: usize, may_have_shrunk: bool) {
        let weight = self.blocks[at].sums.weight();
        if weight > BLOCK_WEIGHT_MAX {
            self.split_if_heavy(at);
        } else if weight <= MERGED_WEIGHT_MAX / 3 && may_have_shrunk {
            self.merge_if_light(at);
        }
    }

    /// One large row can leave a half too heavy. Each step divides the rows, so this ends after a few.
    fn split_if_heavy(&mut self, at: usize) {
        let block = &self.blocks[at];
        if block.sums.weight() > BLOCK_WEIGHT_MAX && block.sums.rows > 1 {
            let middle = block.middle();
            self.split_block(&middle);
            self.split_if_heavy(at + 1);
            self.split_if_heavy(at);
        }
    }

    /// Makes `key` the lower bound of a block, and returns the index of that block. This can leave blocks without rows.
    fn split_block(&mut self, key: &[u8]) -> usize {
        let at = self.bounds.floor(key);
        if self.blocks[at].lower() == key {
            return at;
        }
        let right = self.change(at, |block| block.split_off(key));
        self.insert_block(at + 1, right);
        at + 1
    }

    fn merge_if_light(&mut self, at: usize) {
        let weight = self.blocks[at].sums.weight();
        let fits = |other: &Block| weight == 0 || weight + other.sums.weight() <= MERGED_WEIGHT_MAX;
        let mut neighbours = at.checked_sub(1).into_iter().chain([at + 1]);
        let Some(other) = neighbours.find(|other| self.blocks.get(*other).is_some_and(fits)) else { return };
        let right = at.max(other);
        let removed = self.remove_block(right);
        self.change(right - 1, |block| block.append(removed));
    }

    /// Merges a block that a cut has left light or without rows, if there is one at this index.
    fn mend(&mut self, at: usize) {
        if at < self.blocks.len() {
            self.balance(at, true);
        }
    }

    /// Removes the rows from key `at` on and returns them. All blocks but one move as they are.
    pub(super) fn split_off(&mut self, at: &[u8]) -> Self {
        if self.blocks.is_empty() {
            return Self::default();
        }
        let first = self.split_block(at);
        let mut right = self.split_blocks_off(first);
        self.mend(first.saturating_sub(1));
        right.begin_with_empty_key();
        right.mend(0);
        right
    }

    /// Removes the rows of these keys at this version, and returns them. All blocks but two move as they are.
    ///
    /// The result may have blocks without rows, and begins with `start`. It can be read, but takes no writes.
    pub(super) fn cut_out(&mut self, (start, end): Keys<'_>, version: Version) -> Self {
        if self.blocks.is_empty() || end.is_some_and(|end| end <= start) {
            return Self::default();
        }
        let first = self.split_block(start);
        let after = end.map_or(self.blocks.len(), |end| self.split_block(end));
        let rest = self.split_blocks_off(after);
        let cut = self.split_blocks_off(first);
        // A block without rows takes the keys over, and remembers their removals when it is merged.
        let mut hole = Block::new(start.into());
        hole.note_removal(0, cut.last_removal(ALL).max(version));
        self.insert_block(first, hole);
        self.sums += rest.sums;
        self.memory += rest.memory;
        self.bounds.append(rest.bounds);
        self.blocks.extend(rest.blocks);
        self.shelves.rebuild_from(first, &self.blocks);
        for at in [first + 1, first, first.saturating_sub(1), first.saturating_sub(1)] {
            self.mend(at);
        }
        cut
    }

    /// Takes out the blocks that have only keys before `key`. This is for the result of [`Self::cut_out`].
    pub(super) fn take_blocks_before(&mut self, key: &[u8]) -> Self {
        match self.bounds.floor(key) {
            0 => Self::default(),
            first => {
                let rest = self.split_blocks_off(first);
                std::mem::replace(self, rest)
            }
        }
    }

    /// Moves the blocks from index `first` on to another tree.
    fn split_blocks_off(&mut self, first: usize) -> Self {
        let mut right =
            Self { bounds: self.bounds.split_off(first), blocks: self.blocks.split_off(first), ..Self::default() };
        for block in &right.blocks {
            right.sums += block.sums;
            right.memory += block.memory();
        }
        self.sums -= right.sums;
        self.memory -= right.memory;
        self.shelves.rebuild_from(first, &self.blocks);
        right.shelves.rebuild_from(0, &right.blocks);
        right
    }

    fn begin_with_empty_key(&mut self) {
        self.bounds.clear_first();
        self.change(0, |block| block.bounds.clear_first());
    }

    /// Sorts the block that covers `from` for a hashed split at this position. Returns the lower bound of the next block.
    pub(super) fn sort_for_split(&mut self, position: &[u8], from: &[u8]) -> Option<&[u8]> {
        let at = Some(self.bounds.floor(from)).filter(|at| *at < self.blocks.len())?;
        self.change(at, |block| block.sort_for_split(position));
        self.blocks.get(at + 1).map(Block::lower)
    }

    /// Removes the rows whose tokens are at or behind this position, and returns them. Copies the small rows that are not sorted,
    /// and frees each block as soon as it is done with it.
    pub(super) fn extract(&mut self, position: &[u8]) -> Self {
        let mut moved = Self::default();
        for block in std::mem::take(self).blocks {
            for (tree, part) in [&mut *self, &mut moved].into_iter().zip(block.partition(position)) {
                let at = tree.blocks.len();
                tree.insert_block(at, part);
                tree.mend(at);
                tree.mend(at.saturating_sub(1));
            }
        }
        moved
    }

    /// The block that covers `from`, and all later ones.
    pub(super) fn blocks_from(&self, from: &[u8]) -> &[Block] {
        &self.blocks[self.bounds.floor(from)..]
    }

    /// See [`Block::overwrite`].
    pub(super) fn overwrite(&mut self, key: &[u8], row: RowRef<'_>, is_in_sums: bool) {
        self.change(self.bounds.floor(key), |block| block.overwrite(Probe::new(key), row, is_in_sums));
    }

    /// Copies blocks to new memory, from the one that covers `from` on, until that makes `bytes_max`. Returns the lower bound of
    /// the next block.
    pub(super) fn repack(&mut self, from: &[u8], bytes_max: usize) -> Option<&[u8]> {
        let mut at = self.bounds.floor(from);
        let mut bytes = 0;
        while bytes == 0 || bytes < bytes_max {
            bytes += self.blocks.get(at)?.memory().held;
            self.change(at, Block::repack);
            at += 1;
        }
        self.blocks.get(at).map(Block::lower)
    }

    /// The first rows, in key order, whose TTL has ended at `now_ms`, and when the next one ends. Reads only blocks and leaves in
    /// which a row may be due. Rows that are locked stay due. The caller must remove the others.
    pub(super) fn ended(
        &mut self,
        now_ms: u64,
        quota: &mut UpkeepQuota,
        is_locked: impl Fn(&[u8]) -> bool,
    ) -> (Vec<Box<[u8]>>, u64) {
        let mut keys = Vec::new();
        let next = self.shelves.visit_due(now_ms, &mut self.blocks, |block| {
            if quota.is_left() {
                block.take_ended(now_ms, quota, |key| {
                    let is_free = !is_locked(key);
                    keys.extend(is_free.then(|| key.into()));
                    is_free
                });
            }
        });
        (keys, next)
    }

    /// The blocks that cover these keys, the gap of the first one at which they begin, and that of the last one at which they
    /// end. `gap` finds that of a key.
    #[inline]
    fn covering(&self, (start, end): Keys<'_>, gap: fn(&Block, &[u8]) -> Gap) -> (&[Block], Gap, Gap) {
        let end = end.map(|end| end.max(start));
        let first = self.bounds.floor(start);
        let after = end.map_or(usize::MAX, |end| self.bounds.floor(end) + 1);
        let blocks = &self.blocks[first..after.min(self.blocks.len())];
        let from = blocks.first().map_or_else(Gap::default, |block| gap(block, start));
        let to =
            blocks.last().map_or_else(Gap::default, |block| end.map_or_else(|| block.end(), |end| gap(block, end)));
        (blocks, from, to)
    }

    /// The same blocks, each with the gaps between which the keys lie.
    #[inline]
    fn stretches(
        &self,
        keys: Keys<'_>,
        gap: fn(&Block, &[u8]) -> Gap,
    ) -> impl DoubleEndedIterator<Item = (&Block, Gap, Gap)> + Clone + use<'_> {
        let (blocks, from, to) = self.covering(keys, gap);
        blocks.iter().enumerate().map(move |(at, block)| {
            (block, if at == 0 { from } else { Gap::default() }, if at + 1 == blocks.len() { to } else { block.end() })
        })
    }

    /// The rows of these keys. `with_values`: the caller will read the values, so they are prefetched as well.
    #[inline]
    pub(super) fn range(
        &self,
        keys: Keys<'_>,
        with_values: bool,
    ) -> impl DoubleEndedIterator<Item = StoredRow<'_>> + Clone + use<'_> {
        self.first_of_range(keys, with_values, usize::MAX)
    }

    /// The same for a caller that reads only about `rows` of them.
    #[inline]
    pub(super) fn first_of_range(
        &self,
        keys: Keys<'_>,
        with_values: bool,
        rows: usize,
    ) -> impl DoubleEndedIterator<Item = StoredRow<'_>> + Clone + use<'_> {
        self.stretches(keys, Block::gap_before)
            .flat_map(move |(block, from, to)| block.rows(from, to, with_values))
            .flat_map(move |leaf| leaf.wanting(rows))
    }

    /// Number of rows with these keys. Reads only a few rows at the two ends.
    pub(super) fn count(&self, keys: Keys<'_>) -> u64 {
        let (blocks, from, to) = self.covering(keys, Block::gap_before);
        match blocks {
            [] => 0,
            [only] => only.count(from, to),
            [first, inner @ .., last] => {
                let ends = first.count(from, first.end()) + last.count(Gap::default(), to);
                let second = self.bounds.floor(keys.0) + 1;
                ends + self.shelves.rows_in(second..second + inner.len(), &self.blocks)
            }
        }
    }

    /// The key of the row that a scan of these keys reaches after `offset` others. Reads none of those.
    pub(super) fn key_at(&self, keys: Keys<'_>, offset: u64, reverse: bool) -> Option<&[u8]> {
        let (blocks, from, to) = self.covering(keys, Block::gap_before);
        let (near, gap) = if reverse { (blocks.len().checked_sub(1)?, to) } else { (0, from) };
        let in_block = blocks.get(near)?.count(Gap::default(), gap);
        let before = self.shelves.rows_in(0..self.bounds.floor(keys.0) + near, &self.blocks) + in_block;

        let position =
            if reverse { before.checked_sub(offset)?.checked_sub(1)? } else { before.checked_add(offset)? };
        let key = self.shelves.key_at(position, &self.blocks)?;
        (key >= keys.0 && keys.1.is_none_or(|end| key < end)).then_some(key)
    }

    /// The latest removal of a row with these keys, or near them: leaves are looked at as a whole.
    pub(super) fn last_removal(&self, keys: Keys<'_>) -> Version {
        let stretches = self.stretches(keys, |block, key| Gap { leaf: block.bounds.floor(key), at: 0 });
        let latest = stretches.map(|(block, from, to)| match &block.leaves[from.leaf..=to.leaf] {
            leaves if leaves.len() == block.leaves.len() => block.last_removal,
            leaves => leaves.iter().map(|leaf| leaf.last_removal).max().unwrap_or(0),
        });
        latest.max().unwrap_or(0)
    }

    /// Some keys in order, each with the bytes of the rows from there to the next one. These are the first key of each leaf, with
    /// an estimate. If the sample `may_be_coarse` and there are enough blocks, they are the first key of each block.
    pub(super) fn sample(&self, may_be_coarse: bool) -> Vec<(&[u8], u64)> {
        let is_coarse = may_be_coarse && self.blocks.len() >= SAMPLED_BLOCKS_MIN;
        let mut sample = Vec::new();
        for block in &self.blocks {
            for leaf in block.leaves.iter().take(if is_coarse { 1 } else { usize::MAX }) {
                let Some(row) = leaf.places().first().map(|place| block.buffers.get(*place)) else { continue };
                sample.push((row.key(), if is_coarse { block.sums.bytes } else { row.size() * leaf.len() as u64 }));
            }
        }
        sample
    }
}

#[cfg(test)]
#[path = "tests/tree.rs"]
mod tests;
