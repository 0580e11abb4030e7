//! The rule for upkeep: work that no client waits for runs in steps of one quota, and pauses after each step.
//!
//! Builds with debug assertions count the work of each step in bytes, so tests hold the rule without a clock.
//! docs/internals/upkeep.md lists each kind of upkeep, and the exceptions.

use std::{cell::Cell, time::Duration};

/// The bytes that one step may copy, sum or free in memory. That takes less than a millisecond.
pub const QUOTA_BYTES: u64 = 512 << 10;
/// A smaller row counts as this much, because finding it costs more than copying it.
pub const ROW_BYTES_MIN: u64 = 1 << 10;
/// The pause after a step: about three times its length.
pub const PAUSE: Duration = Duration::from_millis(2);

thread_local! {
    /// The work of this thread so far.
    static SPENT: Cell<u64> = const { Cell::new(0) };
    static LONGEST: Cell<u64> = const { Cell::new(0) };
}

/// Counts work of the calling thread.
#[inline]
pub fn spend(bytes: u64) {
    if cfg!(debug_assertions) {
        SPENT.set(SPENT.get().wrapping_add(bytes));
    }
}

/// Runs one step: work that other requests must wait for.
#[inline]
pub fn step<T>(work: impl FnOnce() -> T) -> T {
    if !cfg!(debug_assertions) {
        return work();
    }

    let before = SPENT.get();
    let result = work();
    LONGEST.set(LONGEST.get().max(SPENT.get().wrapping_sub(before)));
    result
}

/// For tests: the bytes of this thread's longest step since the last call. Always 0 without debug assertions.
#[must_use]
pub fn take_longest_step() -> u64 {
    LONGEST.take()
}
