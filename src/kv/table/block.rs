//! A block: up to 2 MiB of neighbouring rows, with the buffers that hold them, the leaves that order them, and their sums.
//!
//! The block is the unit of all larger work. Its rows are copied together when they have left too many dead bytes, or when it is
//! split or merged. A split of the tree and the deletion of a range move whole blocks, and read only the rows of those at the ends.
//!
//! Invariants:
//! * there is at least one leaf, and only the single leaf of a block may be without rows;
//! * a leaf's rows are at or above its lower bound, and below that of the next leaf;
//! * the sums are those of the rows, and no row with a TTL expires before the `next_end_ms` of its leaf or of the block.

use super::buffers::{Buffers, Place};
use super::ends::earlier;
use super::keys::SortedKeys;
use super::leaf::{LEAF_ROWS, Leaf, LeafRows, Probe};
use super::row::{CACHE_LINE_BYTES, Expiry, PREFETCH_LINES, PackedRow, RowRef, StoredRow};
use super::sides::{MOVES, STAYS, Sides, side_of};
use super::sums::{Memory, Sums, weight};
use crate::upkeep_quota::UpkeepQuota;
use meridian_base::{effort, invariant, key::Version};

/// A heavier block is split, unless it has only one row.
pub(super) const BLOCK_WEIGHT_MAX: u64 = if cfg!(test) { 2 << 10 } else { 2 << 20 };
/// Room that the last leaf keeps for rows that arrive late.
const LATE_ROWS: usize = LEAF_ROWS / 8;
/// A leaf that has lost most of its rows is merged with a neighbour, if both together have no more rows than this.
const MERGED_ROWS_MAX: usize = LEAF_ROWS * 3 / 4;
/// After this many rows, each inserted right behind the one before it, the next ones are expected to follow them.
const RUN_ROWS: usize = LEAF_ROWS / 4;

/// A position between two rows of a block, or at one of its ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Gap {
    pub(super) leaf: usize,
    /// Rows of the leaf before the gap.
    pub(super) at: usize,
}

/// The latest rows that were each inserted right behind the one before. This only decides where a full leaf is split.
#[derive(Clone, Copy, Debug, Default)]
struct Run {
    rows: usize,
    /// Where the next row of the run would be inserted.
    next: Gap,
}

/// A row that was replaced or removed.
#[derive(Debug)]
pub(super) struct Gone {
    pub(super) expiry: Expiry,
    /// The row itself, if it was asked for.
    pub(super) row: Option<PackedRow>,
}

/// Rows in key order.
#[derive(Clone, Debug)]
pub(super) struct Block {
    /// The *lower bound* of each leaf: the smallest key that it may hold.
    pub(super) bounds: SortedKeys,
    pub(super) leaves: Vec<Leaf>,
    pub(super) buffers: Buffers,
    pub(super) sums: Sums,
    /// No row with a TTL expires before this; 0 if there is none.
    pub(super) next_end_ms: u64,
    /// The latest removal of all leaves, or a later one.
    pub(super) last_removal: Version,
    run: Run,
}

impl Block {
    /// A block without rows, for the keys from `lower` on.
    pub(super) fn new(lower: Box<[u8]>) -> Self {
        Self::of(SortedKeys::of_one(lower), vec![Leaf::default()])
    }

    /// A block of these leaves, without their rows and sums.
    fn of(bounds: SortedKeys, leaves: Vec<Leaf>) -> Self {
        Self {
            next_end_ms: leaves.iter().map(|leaf| leaf.next_end_ms).fold(0, earlier),
            last_removal: leaves.iter().map(|leaf| leaf.last_removal).max().unwrap_or(0),
            bounds,
            leaves,
            buffers: Buffers::default(),
            sums: Sums::default(),
            run: Run::default(),
        }
    }

    /// The smallest key that the block may hold.
    pub(super) fn lower(&self) -> &[u8] {
        self.bounds.get(0)
    }

    pub(super) fn memory(&self) -> Memory {
        let index = self.bounds.held_bytes() + self.leaves.len() * Leaf::HELD_BYTES;
        Memory {
            held: size_of::<Self>() + index + self.buffers.held_bytes(),
            dead: self.buffers.dead_bytes(),
            sparse_blocks: usize::from(self.buffers.is_sparse()),
        }
    }

    pub(super) fn get(&self, probe: Probe<'_>) -> Option<StoredRow<'_>> {
        let leaf = &self.leaves[self.bounds.floor(probe.key)];
        Some(self.buffers.get(leaf.places()[leaf.find_uncached(probe, &self.buffers)?]))
    }

    /// The gap before the first row whose key is at least `key`, in the leaf that covers `key`.
    pub(super) fn gap_before(&self, key: &[u8]) -> Gap {
        let leaf = self.bounds.floor(key);
        Gap { leaf, at: self.leaves[leaf].seek(key, &self.buffers) }
    }

    /// The gap behind the last row.
    pub(super) fn end(&self) -> Gap {
        let leaf = self.leaves.len() - 1;
        Gap { leaf, at: self.leaves[leaf].len() }
    }

    /// Number of rows between two gaps.
    pub(super) fn count(&self, from: Gap, to: Gap) -> u64 {
        if from == Gap::default() && to == self.end() {
            return self.sums.rows;
        }
        (self.leaves[from.leaf..to.leaf].iter().map(Leaf::len).sum::<usize>() + to.at - from.at) as u64
    }

    /// The key of the row that has `position` rows before it.
    pub(super) fn key_at(&self, mut position: usize) -> Option<&[u8]> {
        for leaf in &self.leaves {
            if position < leaf.len() {
                return Some(self.buffers.key(leaf.places()[position]));
            }
            position -= leaf.len();
        }
        None
    }

    /// The rows between two gaps, leaf by leaf. `with_values`: the caller will read the values, and not only the keys.
    #[inline]
    pub(super) fn rows(
        &self,
        from: Gap,
        to: Gap,
        with_values: bool,
    ) -> impl DoubleEndedIterator<Item = LeafRows<'_>> + Clone {
        let mean_bytes = self.sums.bytes.checked_div(self.sums.rows).filter(|_| with_values);
        let lines = mean_bytes.map_or(1, |bytes| PREFETCH_LINES.min(bytes as usize / CACHE_LINE_BYTES + 2));
        (from.leaf..to.leaf + 1).map(move |leaf| {
            let places = self.leaves[leaf].places();
            let start = if leaf == from.leaf { from.at } else { 0 };
            let end = if leaf == to.leaf { to.at } else { places.len() };
            LeafRows::new(&places[start..end], &self.buffers, lines)
        })
    }

    fn all_rows(&self) -> impl DoubleEndedIterator<Item = StoredRow<'_>> {
        self.rows(Gap::default(), self.end(), true).flatten()
    }

    pub(super) fn last_key(&self) -> Option<&[u8]> {
        self.leaves.last()?.places().last().map(|place| self.buffers.key(*place))
    }

    /// Stores a row. Returns the one that it replaces; with its content if that `is_needed`.
    /// The caller [decides on the compaction](super::compaction).
    pub(super) fn put(&mut self, probe: Probe<'_>, row: RowRef<'_>, is_needed: bool) -> Option<Gone> {
        let leaf_at = self.bounds.floor(probe.key);
        let added = Sums::of(probe.key, probe.crc, row);
        self.count_in(leaf_at, added, row.expiry);
        self.buffers.sides.iter_mut().for_each(|sides| sides.add_digest(probe.key, added.digest));
        let leaf = &mut self.leaves[leaf_at];
        let Some(at) = leaf.find(probe, &self.buffers) else {
            let gap = Gap { leaf: leaf_at, at: leaf.rank(probe.key, &self.buffers) };
            let place = self.buffers.add(probe.key, row);
            self.insert(gap, probe.tag(), place);
            return None;
        };
        let place = &mut leaf.places_mut()[at];
        let stored = self.buffers.get(*place);
        let before = stored.row();
        // A touch keeps the version and the value.
        invariant!(
            row.version > before.version || row.version == before.version && row.value == before.value,
            "the version of a key only rises: {} after {}",
            row.version,
            before.version
        );
        let replaced = Sums::of(probe.key, probe.crc, before);
        self.sums -= replaced;
        let expiry = before.expiry;
        let (new_place, needed) = self.buffers.replace(*place, stored.bytes().len(), probe.key, row, is_needed);
        if let Some(moving) = self.buffers.moving_sums(*place) {
            *moving -= replaced;
        }
        if let Some(moving) = self.buffers.moving_sums(new_place) {
            *moving += added;
        }
        self.buffers.sides.iter_mut().for_each(|sides| sides.add_digest(probe.key, replaced.digest.wrapping_neg()));
        *place = new_place;
        Some(Gone { expiry, row: needed })
    }

    /// Adds a row of a leaf to the sums.
    #[inline]
    fn count_in(&mut self, leaf: usize, sums: Sums, expiry: Expiry) {
        self.sums += sums;
        if expiry.at_ms > 0 {
            self.next_end_ms = earlier(self.next_end_ms, expiry.ttl_end_ms());
            let leaf = &mut self.leaves[leaf];
            leaf.next_end_ms = earlier(leaf.next_end_ms, expiry.ttl_end_ms());
        }
    }

    fn insert(&mut self, gap: Gap, tag: u8, place: Place) {
        let Gap { leaf, at } = gap;
        let rows = if self.run.next == gap { self.run.rows + 1 } else { 1 };
        self.run = Run { rows, next: Gap { leaf, at: at + 1 } };
        if self.leaves[leaf].len() < LEAF_ROWS {
            self.leaves[leaf].insert(at, tag, place);
            return;
        }
        let keep = self.rows_to_keep(gap);
        let mut right = self.leaves[leaf].split_off(keep);
        if at <= keep && keep < LEAF_ROWS {
            self.leaves[leaf].insert(at, tag, place);
        } else {
            right.insert(at - keep, tag, place);
        }
        self.bounds.insert(leaf + 1, self.buffers.key(right.places()[0]).into());
        self.leaves.insert(leaf + 1, right);
    }

    /// How many rows a full leaf keeps when a row is to be inserted at `gap`. The others move to a new leaf.
    ///
    /// Rows in random order need room everywhere, so the leaf is split in the middle. A load in ascending or descending
    /// order adds no more rows to the leaves behind it. If these were split in the middle, they would stay half empty.
    fn rows_to_keep(&self, Gap { leaf, at }: Gap) -> usize {
        if at == 0 || at == LEAF_ROWS || self.run.rows >= RUN_ROWS {
            at
        } else if leaf + 1 == self.leaves.len() {
            // Several clients may be adding rows in ascending order. Some of these rows arrive late and need room.
            LEAF_ROWS - LATE_ROWS
        } else {
            LEAF_ROWS / 2
        }
    }

    /// Adds a row that is in the buffers already, and whose key is greater than all others.
    #[inline]
    pub(super) fn push(&mut self, tag: u8, place: Place, sums: Sums, expiry: Expiry) {
        self.buffers.sides = None;
        if self.end().at == LEAF_ROWS {
            self.bounds.insert(self.leaves.len(), self.buffers.key(place).into());
            self.leaves.push(Leaf::default());
        }
        let Gap { leaf, at } = self.end();
        self.leaves[leaf].insert(at, tag, place);
        self.count_in(leaf, sums, expiry);
    }

    /// Removes a row, at this version. Returns it; with its content if that `is_needed`.
    /// The caller decides on the compaction after its last removal.
    pub(super) fn remove(&mut self, probe: Probe<'_>, version: Version, is_needed: bool) -> Option<Gone> {
        let leaf_at = self.bounds.floor(probe.key);
        let leaf = &mut self.leaves[leaf_at];
        let at = leaf.find(probe, &self.buffers)?;
        let place = leaf.places()[at];
        leaf.remove(at);
        let row = self.buffers.get(place).row();
        invariant!(version > row.version, "a removal is newer than its row");
        let removed = Sums::of(probe.key, probe.crc, row);
        self.sums -= removed;
        effort::spend(removed.bytes.max(effort::ROW_BYTES_MIN));
        let gone = Gone { expiry: row.expiry, row: self.buffers.remove(place, is_needed) };
        if let Some(moving) = self.buffers.moving_sums(place) {
            *moving -= removed;
        }
        self.buffers.sides.iter_mut().for_each(|sides| sides.add_digest(probe.key, removed.digest.wrapping_neg()));
        self.note_removal(leaf_at, version);
        self.merge_leaf_if_small(leaf_at);
        Some(gone)
    }

    /// Notes that the keys of a leaf have lost a row at this version.
    pub(super) fn note_removal(&mut self, leaf: usize, version: Version) {
        let leaf = &mut self.leaves[leaf];
        leaf.last_removal = leaf.last_removal.max(version);
        self.last_removal = self.last_removal.max(version);
    }

    fn merge_leaf_if_small(&mut self, leaf: usize) {
        let len = self.leaves[leaf].len();
        if len > MERGED_ROWS_MAX / 2 {
            return;
        }
        let fits = |other: &usize| {
            self.leaves.get(*other).is_some_and(|other| len == 0 || len + other.len() <= MERGED_ROWS_MAX)
        };
        let Some(other) = leaf.checked_sub(1).into_iter().chain([leaf + 1]).find(fits) else { return };
        let right = leaf.max(other);
        self.bounds.remove(right);
        let removed = self.leaves.remove(right);
        self.leaves[right - 1].extend(&removed, 0);
    }

    pub(super) fn compact_if_sparse(&mut self) {
        if self.buffers.is_sparse() {
            self.compact();
        }
    }

    /// Copies the small rows to new buffers, which have no dead bytes.
    fn compact(&mut self) {
        let buffers = Buffers::with_room(self.buffers.live_bytes());
        let mut old = std::mem::replace(&mut self.buffers, buffers);
        move_rows(&mut self.leaves, &mut old, &mut self.buffers);
        self.leaves.shrink_to_fit();
    }

    /// Copies all parts of the block to new memory, and leaves out the dead bytes.
    pub(super) fn repack(&mut self) {
        if self.buffers.dead_bytes() == 0 {
            *self = self.clone();
            return;
        }
        self.bounds = self.bounds.clone();
        self.leaves = self.leaves.clone();
        self.compact();
        self.buffers.renew_large();
    }

    /// Copies the small rows to new buffers, [by their sides](super::sides) in a hashed split at this position.
    pub(super) fn sort_for_split(&mut self, at: &[u8]) {
        let mut sums = self.first_sums_of_part();
        let mut old = std::mem::take(&mut self.buffers);
        let mut moving = Vec::new();
        for leaf in &mut self.leaves {
            leaf.places().iter().for_each(|place| old.prefetch(*place, 2));
            for place in leaf.places_mut() {
                if place.is_large() || side_of(old.key(*place), at) == STAYS {
                    *place = self.buffers.adopt(&mut old, *place);
                } else {
                    moving.push(place);
                }
            }
        }
        let staying_end = self.buffers.seal();
        for place in moving {
            let (key, row) = old.get(*place).parts();
            sums += Sums::of(key, Probe::new(key).crc, row);
            *place = self.buffers.adopt(&mut old, *place);
        }
        let ends = [staying_end, self.buffers.seal()];

        let mut sides = Sides { at: at.into(), ends, dead: [0; 2], moving: sums, moving_digest: sums.digest };
        for place in self.leaves.iter().flat_map(Leaf::places).filter(|place| place.is_large()) {
            let (key, row) = self.buffers.get(*place).parts();
            sides.add_digest(key, row.digest(Probe::new(key).crc));
        }
        self.buffers.sides = Some(Box::new(sides));
    }

    /// Divides the rows between two blocks with the same lower bound: the two sides of a hashed split at this position.
    pub(super) fn partition(mut self, at: &[u8]) -> [Self; 2] {
        self.buffers.sides.take_if(|sides| *sides.at != *at);
        let moving = self.buffers.sides.as_ref().map_or_else(|| self.first_sums_of_part(), |sides| sides.moving);
        let mut parts = self.buffers.take_sides().map(|buffers| Self { buffers, ..Self::new(self.lower().into()) });
        parts[MOVES].sums = moving;
        for leaf in &self.leaves {
            if self.buffers.sides.is_none() {
                leaf.places().iter().for_each(|place| self.buffers.prefetch(*place, 2));
            }
            for (tag, place) in leaf.tags().iter().zip(leaf.places()) {
                if let Some((side, place)) = self.buffers.sorted_place(*place) {
                    parts[side].push_counted(*tag, place);
                    continue;
                }
                let (key, row) = self.buffers.get(*place).parts();
                let side = side_of(key, at);
                // The sums of the rows that stay are the rest.
                let sums = if side == MOVES { Sums::of(key, Probe::new(key).crc, row) } else { Sums::default() };
                let expiry = row.expiry;
                let place = parts[side].buffers.adopt(&mut self.buffers, *place);
                parts[side].push(*tag, place, sums, expiry);
            }
        }

        if let Some(sides) = &self.buffers.sides {
            parts[MOVES].sums.digest = sides.moving_digest;
        }
        self.sums -= parts[MOVES].sums;
        parts[STAYS].sums = self.sums;
        parts.iter_mut().for_each(Self::compact_if_sparse);
        parts
    }

    /// As [`Self::push`], for a row that is in the sums already. Reads it only if it may expire.
    #[inline]
    fn push_counted(&mut self, tag: u8, place: Place) {
        let expiry = if place.may_expire() { self.buffers.get(place).row().expiry } else { Expiry::NEVER };
        self.push(tag, place, Sums::default(), expiry);
    }

    /// The key of the row with which the second half of the weight begins. The block must have two rows.
    pub(super) fn middle(&self) -> Box<[u8]> {
        let mut rows = self.all_rows();
        let mut middle = rows.next().expect("a block with two rows");
        let mut before = 0;
        for next in rows {
            before += weight(1, middle.size());
            middle = next;
            if before >= self.sums.weight() / 2 {
                break;
            }
        }
        middle.key().into()
    }

    /// Moves the keys from `key` on to a new block. `key` must be above the lower bound. Either block may be without rows then.
    pub(super) fn split_off(&mut self, key: &[u8]) -> Self {
        self.buffers.sides = None;
        let Gap { leaf, at } = self.gap_before(key);
        if self.bounds.get(leaf) < key {
            let mut right = self.leaves[leaf].split_off(at);
            right.next_end_ms = right.expiring(&self.buffers).map(|(_, at_ms)| at_ms).fold(0, earlier);
            self.bounds.insert(leaf + 1, key.into());
            self.leaves.insert(leaf + 1, right);
        }
        let first = self.bounds.floor(key);
        let mut right = Self::of(self.bounds.split_off(first), self.leaves.split_off(first));
        move_rows(&mut right.leaves, &mut self.buffers, &mut right.buffers);

        let all = self.sums;
        right.sums = right.added_up();
        self.sums -= right.sums;
        if self.added_up() != self.sums {
            right.sums.mark_as_damaged();
            self.sums = all;
            self.sums -= right.sums;
        }

        self.merge_leaf_if_small(first - 1);
        right.merge_leaf_if_small(0);
        self.compact_if_sparse();
        right
    }

    /// Adds the next block, and takes over its keys.
    pub(super) fn append(&mut self, mut next: Self) {
        if self.sums.rows == 0 {
            self.buffers = next.buffers;
        } else {
            // Its dead bytes and the new rows together could use up the offsets.
            self.compact_if_sparse();
            move_rows(&mut next.leaves, &mut next.buffers, &mut self.buffers);
        }
        let seam = self.leaves.len();
        self.bounds.append(next.bounds);
        self.leaves.append(&mut next.leaves);
        self.buffers.sides = None;
        self.sums += next.sums;
        self.next_end_ms = earlier(self.next_end_ms, next.next_end_ms);
        self.last_removal = self.last_removal.max(next.last_removal);
        self.merge_leaf_if_small(if self.leaves[seam].len() == 0 { seam } else { seam - 1 });
    }

    /// Passes the keys of the rows whose TTL has ended at `now_ms` to `take`, in order, until the quota is used up. `take` returns
    /// false for a row that stays due. The caller must remove the others. Reads only leaves in which a row may be due.
    pub(super) fn take_ended(&mut self, now_ms: u64, quota: &mut UpkeepQuota, mut take: impl FnMut(&[u8]) -> bool) {
        self.next_end_ms = 0;
        for leaf in &mut self.leaves {
            if (1..=now_ms).contains(&leaf.next_end_ms) && quota.is_left() {
                let mut next = 0;
                for (row, at_ms) in leaf.expiring(&self.buffers) {
                    if at_ms <= now_ms && quota.is_left() && take(row.key()) {
                        quota.take(row.size());
                    } else {
                        next = earlier(next, at_ms);
                    }
                }
                leaf.next_end_ms = next;
            }
            self.next_end_ms = earlier(self.next_end_ms, leaf.next_end_ms);
        }
    }

    /// For tests: replaces a row by one of the same size, past all checks.
    pub(super) fn overwrite(&mut self, probe: Probe<'_>, row: RowRef<'_>, is_in_sums: bool) {
        let leaf = &self.leaves[self.bounds.floor(probe.key)];
        let place = leaf.places()[leaf.find(probe, &self.buffers).expect("the row exists")];
        let len = self.buffers.get(place).bytes().len();
        self.buffers.replace(place, len, probe.key, row, false);
        if is_in_sums {
            self.buffers.sides = None;
            self.sums = self.added_up();
        }
    }

    /// The sums to which the rows of a new part of this block are added.
    fn first_sums_of_part(&self) -> Sums {
        let mut sums = Sums::default();
        if self.added_up() != self.sums {
            sums.mark_as_damaged();
        }
        sums
    }

    /// The sums, computed from the rows.
    pub(super) fn added_up(&self) -> Sums {
        let mut sums = Sums::default();
        self.all_rows().for_each(|row| sums += Sums::of(row.key(), Probe::new(row.key()).crc, row.row()));
        sums
    }

    /// Asserts the invariants of the block.
    pub(super) fn audit(&self) {
        invariant!(self.sums == self.added_up(), "the sums of a block are those of its rows");
        invariant!(self.sums.weight() <= BLOCK_WEIGHT_MAX || self.sums.rows == 1, "a heavy block is split");
        self.buffers.audit(self.leaves.iter().flat_map(Leaf::places).copied());
        for leaf in &self.leaves {
            invariant!(leaf.len() > 0 || self.leaves.len() == 1, "a leaf without rows is merged");
            invariant!(leaf.last_removal <= self.last_removal, "a block knows the removals of its leaves");
            let ends = leaf.places().iter().map(|place| self.buffers.get(*place).row().expiry.ttl_end_ms());
            invariant!(
                ends.fold(leaf.next_end_ms, earlier) == leaf.next_end_ms,
                "no row expires before its leaf's time"
            );
            invariant!(
                earlier(self.next_end_ms, leaf.next_end_ms) == self.next_end_ms,
                "nor a leaf before its block's"
            );
        }
    }
}

/// Moves the rows of these leaves to other buffers, in key order.
fn move_rows(leaves: &mut [Leaf], from: &mut Buffers, to: &mut Buffers) {
    for leaf in leaves {
        leaf.places().iter().for_each(|place| from.prefetch(*place, 2));
        leaf.places_mut().iter_mut().for_each(|place| *place = to.adopt(from, *place));
    }
}
