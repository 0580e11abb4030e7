//! The memory in which one block of the tree keeps its rows.
//!
//! Rows lie side by side in buffers, in the order in which they were written. A row that is removed, or replaced by a longer
//! one, leaves *dead* bytes behind. When a sixth of all bytes are dead, the block is *sparse*, and copies its rows to new buffers. So one
//! surviving row keeps no memory of the others.
//!
//! All buffers have one size, except the only buffer of a small block. The allocator serves each size from pages of its own,
//! and returns a page to the system only when all of it is free. With one size, any freed buffer can take any new rows, whatever
//! their lengths. It is also a size that the allocator does not round up.
//!
//! A *large* row has an allocation of its own. It is moved, and not copied, when the others are.

use super::row::{self, PackedRow, RowRef, StoredRow};
use super::sides::{MOVES, STAYS, Sides};
use super::sums::Sums;
use meridian_base::{effort, hard_invariant, invariant};

/// Bytes of a buffer.
const BUFFER_BYTES: usize = if cfg!(test) { 512 } else { 32 << 10 };
/// Longer rows are large. So at least three quarters of each buffer but the last are used.
const SMALL_ROW_BYTES_MAX: usize = BUFFER_BYTES / 4;
/// One of this many bytes may be dead. So at most five bytes are copied for each byte that dies.
pub(super) const BYTES_PER_DEAD: usize = 6;

/// Bits of a [`Place`] that say where the row is. The other two say what kind of row it is.
const OFFSET_BITS: usize = 22;
/// The kind of a large row. That of a small row is the number of its expiry's fields.
const LARGE: usize = 3;

/// Where a row is: its offset in the buffers, or its number among the large rows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Place([u8; 3]);

impl Place {
    fn new(kind: usize, offset: usize) -> Self {
        hard_invariant!(offset < 1 << OFFSET_BITS, "a block is split before its offsets run out: {offset}");
        let [low, middle, high, ..] = (kind << OFFSET_BITS | offset).to_le_bytes();
        Self([low, middle, high])
    }

    #[inline]
    fn kind(self) -> usize {
        usize::from(self.0[2]) >> (OFFSET_BITS - 16)
    }

    #[inline]
    fn offset(self) -> usize {
        let [low, middle, high] = self.0;
        u32::from_le_bytes([low, middle, high, 0]) as usize % (1 << OFFSET_BITS)
    }

    pub(super) fn is_large(self) -> bool {
        self.kind() == LARGE
    }

    /// False if the row surely has neither a TTL nor a lease.
    pub(super) fn may_expire(self) -> bool {
        self.kind() > 0
    }
}

/// About the bytes that the allocator takes for `bytes`: it has four sizes for each doubling, and above these, steps of 64 KiB.
fn allocated(bytes: usize) -> usize {
    bytes.next_multiple_of((bytes.next_power_of_two() / 8).clamp(16, 64 << 10))
}

/// The rows of a block, in no order.
#[derive(Debug, Default)]
pub(super) struct Buffers {
    buffers: Vec<Vec<u8>>,
    /// `None` where a large row was removed.
    large: Vec<Option<PackedRow>>,
    /// Bytes of the small rows, also of those that are dead.
    used: usize,
    dead: usize,
    /// Bytes that were allocated for buffers and large rows.
    held: usize,
    /// `Some` while the rows are sorted for a hashed split.
    pub(super) sides: Option<Box<Sides>>,
}

impl Clone for Buffers {
    /// Keeps the sizes of the buffers.
    fn clone(&self) -> Self {
        let copy = |buffer: &Vec<u8>| {
            let mut copy = Vec::with_capacity(buffer.capacity());
            copy.extend_from_slice(buffer);
            copy
        };
        let buffers = self.buffers.iter().map(copy).collect();
        Self { buffers, large: self.large.clone(), sides: self.sides.clone(), ..*self }
    }
}

impl Buffers {
    /// Buffers for about this many bytes of small rows.
    pub(super) fn with_room(bytes: usize) -> Self {
        let mut buffers = Self::default();
        if bytes > 0 {
            buffers.make_room(bytes.min(BUFFER_BYTES));
        }
        buffers
    }

    /// Bytes of the small rows that are not dead.
    pub(super) fn live_bytes(&self) -> usize {
        self.used - self.dead
    }

    pub(super) fn dead_bytes(&self) -> usize {
        self.dead
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.held + self.buffers.len() * size_of::<Vec<u8>>() + self.large.len() * size_of::<PackedRow>()
    }

    /// Copies the large rows to new allocations.
    pub(super) fn renew_large(&mut self) {
        self.large = self.large.clone();
    }

    /// Whether it is time to copy the rows to new buffers.
    pub(super) fn is_sparse(&self) -> bool {
        self.dead * BYTES_PER_DEAD > self.used
    }

    /// The bytes from the start of a row on. Does not read them.
    #[inline(always)]
    fn bytes_from(&self, place: Place) -> &[u8] {
        let offset = place.offset();
        if place.kind() == LARGE {
            self.large[offset].as_ref().expect("a place leads to a row").bytes()
        } else {
            &self.buffers[offset / BUFFER_BYTES][offset % BUFFER_BYTES..]
        }
    }

    #[inline(always)]
    pub(super) fn get(&self, place: Place) -> StoredRow<'_> {
        StoredRow::read(self.bytes_from(place), place.kind())
    }

    #[inline(always)]
    pub(super) fn key(&self, place: Place) -> &[u8] {
        row::key_of(self.bytes_from(place))
    }

    /// Starts to load this many cache lines of a row.
    #[inline(always)]
    pub(super) fn prefetch(&self, place: Place, lines: usize) {
        row::prefetch(self.bytes_from(place), lines);
    }

    /// Stores a new row.
    pub(super) fn add(&mut self, key: &[u8], row: RowRef<'_>) -> Place {
        let len = row::encoded_len(key, row);
        if len > SMALL_ROW_BYTES_MAX {
            return self.add_large(PackedRow::new(key, row));
        }
        let (place, buffer) = self.take_room(len, row.expiry.fields());
        row::encode(key, row, |piece| buffer.extend_from_slice(piece));
        place
    }

    /// Stores a row of other buffers, which must not be asked for it again.
    #[inline(always)]
    pub(super) fn adopt(&mut self, from: &mut Self, place: Place) -> Place {
        if place.kind() == LARGE {
            return self.add_large(from.take_large(place));
        }
        let row = from.get(place);
        let len = row.bytes().len();
        let (place, buffer) = self.take_room(len, row.expiry_fields());
        buffer.extend_from_slice(row.bytes());
        from.dead += len;
        effort::spend(len as u64);
        place
    }

    /// Replaces a row of `old_len` bytes by one with the same key, in place if it fits. Returns its place, and the old row if that
    /// `is_needed`.
    #[inline]
    pub(super) fn replace(
        &mut self,
        place: Place,
        old_len: usize,
        key: &[u8],
        row: RowRef<'_>,
        is_needed: bool,
    ) -> (Place, Option<PackedRow>) {
        let len = row::encoded_len(key, row);
        let offset = place.offset();
        if place.kind() != LARGE && len <= old_len {
            let needed = is_needed.then(|| self.get(place).to_packed());
            row::encode_over(key, row, &mut self.buffers[offset / BUFFER_BYTES][offset % BUFFER_BYTES..]);
            self.count_dead(place, old_len - len);
            return (Place::new(row.expiry.fields(), offset), needed);
        }
        if len == old_len
            && !is_needed
            && let Some(large) = &mut self.large[offset]
        {
            row::encode_over(key, row, large.bytes_mut());
            return (place, None);
        }
        let needed = self.remove(place, is_needed);
        (self.add(key, row), needed)
    }

    /// Removes a row. Returns it if it `is_needed`.
    pub(super) fn remove(&mut self, place: Place, is_needed: bool) -> Option<PackedRow> {
        if place.kind() == LARGE {
            let row = self.take_large(place);
            return is_needed.then_some(row);
        }
        let row = self.get(place);
        let needed = is_needed.then(|| row.to_packed());
        self.count_dead(place, row.bytes().len());
        needed
    }

    /// Counts bytes of a small row as dead.
    #[inline]
    fn count_dead(&mut self, place: Place, len: usize) {
        self.dead += len;
        if let Some(sides) = &mut self.sides
            && let Some(side) = sides.of_buffer(place.offset() / BUFFER_BYTES)
        {
            sides.dead[side] += len;
        }
    }

    /// Makes the next small row begin a buffer, and returns the number of buffers before it.
    pub(super) fn seal(&mut self) -> usize {
        self.buffers.push(Vec::new());
        self.buffers.len() - 1
    }

    /// The sums of the sorted rows that move, if the row at `place` is one of them.
    #[inline]
    pub(super) fn moving_sums(&mut self, place: Place) -> Option<&mut Sums> {
        let sides = self.sides.as_mut().filter(|_| !place.is_large())?;
        (sides.of_buffer(place.offset() / BUFFER_BYTES) == Some(MOVES)).then_some(&mut sides.moving)
    }

    /// The side of a sorted row, and its place in the result of [`Self::take_sides`].
    #[inline]
    pub(super) fn sorted_place(&self, place: Place) -> Option<(usize, Place)> {
        let sides = self.sides.as_ref().filter(|_| !place.is_large())?;
        let side = sides.of_buffer(place.offset() / BUFFER_BYTES)?;
        let first = if side == STAYS { 0 } else { sides.ends[STAYS] };
        Some((side, Place::new(place.kind(), place.offset() - first * BUFFER_BYTES)))
    }

    /// Takes the buffers of both sides out. Afterwards `self` is good only for handing its other rows to [`Self::adopt`].
    pub(super) fn take_sides(&mut self) -> [Self; 2] {
        let Some(sides) = &self.sides else { return [(); 2].map(|()| Self::with_room(self.live_bytes() / 2)) };
        let firsts = [0, sides.ends[STAYS]];
        [STAYS, MOVES].map(|side| {
            let taken = self.buffers[firsts[side]..sides.ends[side]].iter_mut().map(std::mem::take);
            let buffers: Vec<Vec<u8>> = taken.collect();
            let used = buffers.iter().map(Vec::len).sum();
            let held = buffers.iter().map(Vec::capacity).sum();
            Self { buffers, used, held, dead: sides.dead[side], ..Self::default() }
        })
    }

    /// The place for a small row, and the buffer to which the caller must append it.
    #[inline(always)]
    fn take_room(&mut self, len: usize, expiry_fields: usize) -> (Place, &mut Vec<u8>) {
        if self.buffers.last().is_none_or(|last| last.capacity() - last.len() < len) {
            self.make_room(len);
        }
        self.used += len;
        let last = self.buffers.len() - 1;
        let buffer = &mut self.buffers[last];
        (Place::new(expiry_fields, last * BUFFER_BYTES + buffer.len()), buffer)
    }

    /// The first buffer grows with its rows, because a node can have thousands of small partitions.
    #[cold]
    fn make_room(&mut self, len: usize) {
        match &mut self.buffers[..] {
            [only] if only.len() + len <= BUFFER_BYTES => {
                self.held -= only.capacity();
                only.reserve_exact(allocated(only.len() + len) - only.len());
                self.held += only.capacity();
            }
            all => {
                let buffer = Vec::with_capacity(if all.is_empty() { allocated(len) } else { BUFFER_BYTES });
                self.held += buffer.capacity();
                self.buffers.push(buffer);
            }
        }
    }

    fn add_large(&mut self, row: PackedRow) -> Place {
        self.held += allocated(row.bytes().len());
        let free = self.large.iter().position(Option::is_none).unwrap_or_else(|| {
            self.large.push(None);
            self.large.len() - 1
        });
        self.large[free] = Some(row);
        Place::new(LARGE, free)
    }

    fn take_large(&mut self, place: Place) -> PackedRow {
        let row = self.large[place.offset()].take().expect("a place leads to a row");
        self.held -= allocated(row.bytes().len());
        row
    }

    /// Asserts that exactly the rows at these places are alive, and that the memory is counted.
    pub(super) fn audit(&self, places: impl Iterator<Item = Place>) {
        let (large, small): (Vec<Place>, Vec<Place>) = places.partition(|place| place.kind() == LARGE);
        let live: usize = small.iter().map(|place| self.get(*place).bytes().len()).sum();
        invariant!(self.live_bytes() == live, "dead bytes are counted");
        invariant!(self.used == self.buffers.iter().map(Vec::len).sum::<usize>(), "used bytes are counted");
        invariant!(large.len() == self.large.iter().flatten().count(), "each large row has a place");
        let held = self.large.iter().flatten().map(|row| allocated(row.bytes().len()));
        invariant!(self.held == held.chain(self.buffers.iter().map(Vec::capacity)).sum::<usize>(), "memory is counted");
    }
}
