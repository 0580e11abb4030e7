//! Decides what a call of `Lock` or `Campaign` does to the key of its candidate.
//!
//! A call that ends without winning must remove its key. But a client may call twice with one lease, and the other call may hold the
//! lock with that key. So the row has the ticket of the only call that may remove it. A ticket changes no revision and makes no event.
//!
//! Old logs have keys of calls without a ticket. Such a call may still wait, and remove the key that it has created. So the reply tells
//! whether that can be ruled out ([`Candidacy::COUNT_IF_GUARDED`]). A replica cannot rule it out for keys that it has from a snapshot.
//!
//! Invariant: once a call has found its key to be the oldest, no other call has the ticket.

use super::view::EtcdView;
use crate::etcd::value::{Copier, Value, ticket_of};
use meridian_base::plant::{Bug, planted};
use meridian_etcd::{Candidacy, candidates, header_at, pb, span_of};

/// What entering does to the key of a candidate.
pub(super) enum Entering {
    /// The key with which the call has waited is gone.
    Gone,
    /// The key is put, because it is missing or has another value.
    Put,
    /// The key stays as clients see it.
    Keep,
}

impl EtcdView<'_> {
    pub(super) fn entering(self, asked: &Candidacy) -> Entering {
        match self.get(&asked.key()) {
            None if asked.created == 0 => Entering::Put,
            Some(found) if asked.created == 0 && asked.value.as_ref().is_some_and(|new| new != found.bytes) => {
                Entering::Put
            }
            Some(found) if asked.created == 0 || asked.created == found.created => Entering::Keep,
            _ => Entering::Gone,
        }
    }

    /// Whether the call may remove the key, or the key is missing.
    pub(super) fn is_own(self, asked: &Candidacy) -> bool {
        self.table.get(&asked.key()).is_none_or(|row| ticket_of(row.expiry) == asked.ticket)
    }

    /// The reply to a call whose key exists, and the ticket of that key from now on.
    pub(super) fn standing(self, asked: &Candidacy, was_own: bool) -> (pb::RangeResponse, u32) {
        let key = asked.key();
        let own = self.get(&key).unwrap_or_default();
        let all = candidates(&asked.name);
        let span = span_of(&all.key, &all.range_end);
        let has_older = self.table.range(&span).any(|row| Value::of(row.row()).created < own.created);
        let may_remove = was_own || has_older || planted(Bug::RepeatedLockReleases);
        let kvs = vec![Copier::default().copy(&key, Value { bytes: &[], ..own })];
        let reply = pb::RangeResponse { header: header_at(self.revision()), kvs, more: has_older, count: 1 };
        (reply, if may_remove { asked.ticket } else { 0 })
    }
}
