//! Divides an append request that would occupy a thin link for long.
//!
//! All groups of two nodes share one connection. A follower that catches up gets up to 1 MiB in a request, which takes five seconds at
//! 200 kB/s. Meanwhile no other group could commit a write with that node. So such a request leaves in portions, and the groups take turns.
//!
//! Invariant: each portion begins where the one before has ended, so a follower takes it as an ordinary request.

use crate::types::{Types, codec};
use meridian_base::invariant;
use openraft::raft::AppendEntriesRequest;

type Request = AppendEntriesRequest<Types>;

/// The length of the entries of a request.
pub(super) fn bytes_of(request: &Request) -> usize {
    request.entries.iter().map(codec::entry_len).sum()
}

/// Shortens a request to the first entries that reach `bytes`. Returns the request for the other entries, if any are left.
pub(super) fn split_off(request: &mut Request, bytes: usize) -> Option<Request> {
    let mut sum = 0;
    let last = request.entries.iter().position(|entry| {
        sum += codec::entry_len(entry);
        sum >= bytes
    })?;

    let entries = request.entries.split_off(last + 1);
    let prev_log_id = request.entries[last].log_id;
    let next = entries.first()?.log_id;
    invariant!(next.index == prev_log_id.index + 1, "a portion begins where the one before has ended");
    Some(Request { prev_log_id: Some(prev_log_id), entries, ..*request })
}
