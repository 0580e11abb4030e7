//! Divides the memory that rows leave among the buffers of clients. Pure.
//!
//! ```text
//! | rows, histories, logs, the program | spare | reserve |
//!                           writes stop here ^         ^ the kernel kills the process
//! ```
//!
//! | use | of the reserve | of the spare memory | kept by |
//! |---|--:|--:|---|
//! | requests that are being received | 1/8 | 1/4 | [`super::request_budget`] |
//! | unread answers, pages that were read ahead, changes for watches | 1/4 | 1/4 | [`super::response_budget`] |
//! | writes under way, and snapshots that are decoded beside old rows | | the rest | [`super::memory`], Raft's intake |
//! | Raft, small requests, deletions, connections, the kernel | the rest | | |
//!
//! So a full node still serves reads, and buffers shrink as rows grow.

/// More memory for half-received requests makes no node faster.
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

    pub(super) fn for_requests(self) -> u64 {
        (self.reserve / 8 + self.spare / 4).min(REQUEST_BYTES_MAX)
    }

    /// `setting` is `admission.bytes_max`.
    pub(super) fn for_answers(self, setting: u64) -> u64 {
        (self.reserve / 4 + self.spare / 4).min(setting)
    }
}
