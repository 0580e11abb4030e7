//! Which rows of a table end by themselves, and when.
//!
//! There are two kinds, and each is found in its own way:
//!
//! * Rows with a time to live can be many. Each leaf and block of the tree knows when its first one ends, and this file
//!   knows that of the whole table. So an entry finds out with one comparison whether any row is due.
//! * Rows that are tied to a lease are few. They are listed here by their time and by their lease, because a leader has
//!   to find them without changing the table.
//!
//! Invariants:
//! * the two lists of rows with leases have the same rows;
//! * no row with a time to live ends before `next_ms`. It can be too early: then the next look corrects it.

use super::row::Expiry;
use meridian_base::invariant;
use std::{collections::BTreeMap, sync::Arc};

/// A key, shared by the two lists.
type Key = Arc<[u8]>;

/// The earlier of two times, where 0 means never.
pub(super) const fn earlier(one: u64, other: u64) -> u64 {
    if one == 0 || (other != 0 && other < one) { other } else { one }
}

/// Which rows of a table end by themselves.
#[derive(Clone, Debug, Default)]
pub(super) struct Ends {
    /// No row with a time to live ends before this; 0 if there is none.
    pub(super) next_ms: u64,
    /// The leases of the rows that have one, by the times and the keys of the rows.
    leased: BTreeMap<(u64, Key), u64>,
    /// The times of these rows, by their leases and keys.
    by_lease: BTreeMap<(u64, Key), u64>,
}

impl Ends {
    /// Adds a row. Does nothing if it does not end.
    pub(super) fn add(&mut self, key: &[u8], expiry: Expiry) {
        if expiry.at_ms == 0 {
            return;
        }
        if expiry.lease == 0 {
            self.next_ms = earlier(self.next_ms, expiry.at_ms);
        } else {
            let key = Key::from(key);
            self.by_lease.insert((expiry.lease, Arc::clone(&key)), expiry.at_ms);
            self.leased.insert((expiry.at_ms, key), expiry.lease);
        }
    }

    /// Asserts that this describes exactly these rows.
    pub(super) fn audit<'a>(&self, rows: impl Iterator<Item = (&'a [u8], Expiry)>) {
        let mut exact = Self::default();
        rows.for_each(|(key, expiry)| exact.add(key, expiry));
        invariant!(self.leased == exact.leased && self.by_lease == exact.by_lease, "rows with leases are listed");
        invariant!(earlier(self.next_ms, exact.next_ms) == self.next_ms, "no row expires before `next_ms`");
    }

    /// Removes a row that was added.
    pub(super) fn remove(&mut self, key: &[u8], expiry: Expiry) {
        if expiry.lease != 0 {
            let key = Key::from(key);
            self.by_lease.remove(&(expiry.lease, Arc::clone(&key)));
            self.leased.remove(&(expiry.at_ms, key));
        }
    }

    /// Removes the rows with leases whose keys `moves` accepts, and returns them. `next_ms` is the other part's.
    pub(super) fn extract(&mut self, moves: impl Fn(&[u8]) -> bool, next_ms: u64) -> Self {
        let mut moved = Self { next_ms, ..Self::default() };
        let rows = self.leased().filter(|(key, _)| moves(key));
        rows.for_each(|(key, expiry)| moved.add(key, expiry));
        moved.leased.keys().for_each(|row| _ = self.leased.remove(row));
        moved.by_lease.keys().for_each(|row| _ = self.by_lease.remove(row));
        moved
    }

    /// The rows that have a lease, those that end first before the others.
    pub(super) fn leased(&self) -> impl Iterator<Item = (&[u8], Expiry)> {
        self.leased.iter().map(|((at_ms, key), lease)| (&**key, Expiry { at_ms: *at_ms, lease: *lease }))
    }

    /// The rows of one lease, in key order.
    pub(super) fn of_lease(&self, lease: u64) -> impl Iterator<Item = (&[u8], Expiry)> {
        let rows = self.by_lease.range((lease, Key::default())..).take_while(move |((of, _), _)| *of == lease);
        rows.map(|((lease, key), at_ms)| (&**key, Expiry { at_ms: *at_ms, lease: *lease }))
    }
}
