//! What a block knows about the two sides of a hashed split that is to come.
//!
//! A hashed split takes rows from everywhere, so it would read and copy each row under the partition's lock. Instead the node
//! first *sorts* the blocks, one at a time: the rows that stay go to a block's first buffers, and those that move to the next ones.
//! The split then hands buffers over, and reads only large rows and those that were added since.
//!
//! Sorting changes no row, so replicas need not agree on it. A block forgets it when it is split, joined or compacted.

use super::sums::Sums;
use meridian_base::key::token;

/// The index of the side whose rows stay.
pub(super) const STAYS: usize = 0;
/// The index of the side whose rows move.
pub(super) const MOVES: usize = 1;

/// The side of a key in a split at this position.
pub(super) fn side_of(key: &[u8], at: &[u8]) -> usize {
    if token(key).to_be_bytes()[..] < *at { STAYS } else { MOVES }
}

/// How the buffers of a block are sorted.
#[derive(Clone, Debug)]
pub(super) struct Sides {
    /// The position of the split.
    pub(super) at: Box<[u8]>,
    /// The index behind the last buffer of each side. Later buffers have rows of both.
    pub(super) ends: [usize; 2],
    /// The dead bytes in the buffers of each side.
    pub(super) dead: [usize; 2],
    /// The sums of the rows in the buffers of the side that moves.
    pub(super) moving: Sums,
    /// The digest of all rows that move, as they were written. A new one would hide a row that bad memory has changed.
    pub(super) moving_digest: u64,
}

impl Sides {
    /// Adds the digest of a new row, or the negated one of a row that is gone.
    #[cold]
    pub(super) fn add_digest(&mut self, key: &[u8], digest: u64) {
        if side_of(key, &self.at) == MOVES {
            self.moving_digest = self.moving_digest.wrapping_add(digest);
        }
    }

    /// The side of all rows in this buffer; `None` if it has rows of both.
    pub(super) fn of_buffer(&self, buffer: usize) -> Option<usize> {
        self.ends.iter().position(|end| buffer < *end)
    }
}
