//! Decides whether a block with many dead bytes is compacted at once, or later by [`Store::tidy`](crate::Store::tidy).
//!
//! Rows that expire together, or writes in random order, can make many blocks sparse at the same time. So one entry compacts
//! one block for its expired rows, and one for its writes. Writes also pay for the copying that they cause, so compaction keeps up
//! with them.

use super::block::{BLOCK_WEIGHT_MAX, Block};
use super::buffers::BYTES_PER_DEAD;

/// A block with more bytes of live and dead rows cannot wait, because the offsets of its rows would run out.
const USED_BYTES_MAX: usize = BLOCK_WEIGHT_MAX as usize / 4 * 5;

/// How much the current entry may still compact.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Allowance {
    /// Each sparse block is compacted at once.
    #[default]
    Unlimited,
    /// While expired rows are removed. A block is compacted unless this many bytes are negative.
    Expiry(i64),
    /// The same while writes are applied.
    Writes(i64),
}

impl Allowance {
    /// Notes that this many bytes have died.
    #[inline]
    pub(super) const fn earn(&mut self, dead_bytes: usize) {
        if let Self::Writes(left) = self {
            *left += (dead_bytes * (BYTES_PER_DEAD - 1)) as i64;
        }
    }

    /// Compacts a sparse block, unless it has to wait and can.
    #[inline]
    pub(super) fn compact_if_due(&mut self, block: &mut Block) {
        if !block.buffers.is_sparse() {
            return;
        }
        if let Self::Expiry(left) | Self::Writes(left) = self {
            if *left < 0 && can_wait(block) {
                return;
            }
            *left -= block.buffers.live_bytes() as i64;
        }
        block.compact_if_sparse();
    }
}

/// Whether a block may stay sparse for now: at most half of its bytes are dead.
pub(super) fn can_wait(block: &Block) -> bool {
    let live = block.buffers.live_bytes();
    let dead = block.buffers.dead_bytes();
    dead <= live && live + dead <= USED_BYTES_MAX
}
