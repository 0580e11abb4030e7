//! Divides the memory that rows leave among the buffers of clients. Pure.
//!
//! ```text
//! | rows, histories, logs, the program | spare | reserve |
//!                           writes stop here ^         ^ the kernel kills the process
//! ```
//!
//! | use | of the reserve | of the spare memory | kept by |
//! |---|--:|--:|---|
//! | large requests, from their first byte to their answer | 1/8 | 1/2 | [`super::request_budget`] |
//! | unread answers, pages that were read ahead, changes for watches | 1/8 | 1/8 | [`super::response_budget`] |
//! | copies of writes, and snapshots that are sent or decoded beside old rows | | the rest | [`super::memory`], Raft |
//! | Raft, small requests, deletions, connections, the kernel | the rest | | |
//!
//! So a full node still serves reads, and buffers shrink as rows grow. The shares are small, because the allocator keeps about as
//! many freed bytes again while buffers come and go.

/// More memory for requests makes no node faster.
const REQUEST_BYTES_MAX: u64 = 1 << 30;

/// The memory that lasting uses leave.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FreeMemory {
    /// Bytes that rows may still take.
    pub(super) spare: u64,
    /// Bytes that rows never take.
    pub(super) reserve: u64,
}

impl FreeMemory {
    /// For a node that cannot measure its process, or has no limit.
    pub(super) const UNLIMITED: Self = Self { spare: u64::MAX, reserve: 0 };

    /// `setting` is `admission.bytes_max`, which writes must be able to reach.
    pub(super) fn for_requests(self, setting: u64) -> u64 {
        (self.reserve / 8 + self.spare / 2).min(REQUEST_BYTES_MAX.max(setting.saturating_mul(4)))
    }

    /// `setting` is `admission.bytes_max`.
    pub(super) fn for_answers(self, setting: u64) -> u64 {
        (self.reserve / 8 + self.spare / 8).min(setting)
    }
}
