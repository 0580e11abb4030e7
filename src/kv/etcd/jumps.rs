//! How far the revision of a store jumps when clients may remember higher ones.
//!
//! A client must never take a new state for one that it has seen, so the revision has to pass all that were given out. But it must
//! also stay small: Lua writes numbers with 14 digits, and some programs keep revisions in 32 bits.

use super::value::ETCD_REVISION_MAX;

/// The jump of a recovered partition, and of rows that old logs restore with the condition `Absent`. Part of the format.
pub(crate) const REVISION_JUMP: i64 = 1_000_000_000;

/// Clients in Lua round revisions from this one on.
pub const ETCD_REVISION_ROUNDED: u64 = 100_000_000_000_000;

/// The revisions that a store may give out shortly after its revision was read.
pub const ETCD_REVISION_MARGIN: u64 = SLOW.per_ms * MARGIN_MS;
const MARGIN_MS: u64 = 1_000_000;

/// A revision that grows with the time, faster than a store writes on average.
struct RevisionClock {
    /// In milliseconds since 1970.
    zero_ms: u64,
    per_ms: u64,
}

/// Begins with the year 2026, and stays below [`ETCD_REVISION_ROUNDED`] until 2089.
const SLOW: RevisionClock = RevisionClock { zero_ms: 1_767_225_600_000, per_ms: 50 };
/// Microseconds since 2020. Releases up to 0.6 jump by this clock, so it also bounds the stores that they have restored.
const FAST: RevisionClock = RevisionClock { zero_ms: 1_577_836_800_000, per_ms: 1_000 };

/// Stands for the revision of a copy that a release up to 0.6 has made. That release may also have restored it, by the fast clock.
pub const ETCD_REVISION_OF_OLD_COPY: u64 = ETCD_REVISION_ROUNDED;

/// The revision with which a store goes on at `now_ms` from a copy, which was made at `copied_ms` and has revisions up to
/// `newest`. The same copy may have been used before, and clients may remember the revisions that followed then.
#[must_use]
pub fn etcd_revision_after_copy(newest: i64, copied_ms: u64, now_ms: u64) -> u64 {
    let newest = newest.max(0).unsigned_abs();
    let clock = if newest < ETCD_REVISION_ROUNDED { SLOW } else { FAST };
    let counted_since = |ms: u64| now_ms.saturating_sub(ms).saturating_mul(clock.per_ms);

    let jumped = (newest + clock.per_ms * MARGIN_MS).saturating_add(counted_since(copied_ms));
    jumped.max(counted_since(clock.zero_ms)).min(ETCD_REVISION_MAX - 1)
}
