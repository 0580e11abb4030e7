//! Divides the memory for requests among the clients that want some.
//!
//! All clients that hold memory have equal shares of a *pool*. A client may always fill its share. Beyond that, it competes with the
//! other clients that are above theirs, for a second pool of the same size.

use meridian_base::invariant;
use std::collections::BTreeMap;

/// The client for which bytes count.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum ShareOwner {
    /// A user or a store, by the fingerprint of its name.
    Named(u64),
    /// A connection whose client has no name.
    Connection(u64),
    /// The small calls of all clients. They take nothing from any share.
    SmallCalls,
}

/// The granted bytes, by their owners.
#[derive(Debug, Default)]
pub(super) struct RequestShares {
    /// Only owners that hold bytes are here.
    held: BTreeMap<ShareOwner, u64>,
    held_sum: u64,
    small_calls: u64,
    /// The highest total since [`Self::take_peak`].
    peak: u64,
}

impl RequestShares {
    pub(super) const fn total(&self) -> u64 {
        self.held_sum + self.small_calls
    }

    pub(super) const fn small_calls(&self) -> u64 {
        self.small_calls
    }

    pub(super) fn add(&mut self, owner: ShareOwner, bytes: u64) {
        if owner == ShareOwner::SmallCalls {
            self.small_calls += bytes;
        } else if bytes > 0 {
            *self.held.entry(owner).or_default() += bytes;
            self.held_sum += bytes;
        }
        self.peak = self.peak.max(self.total());
    }

    /// The highest total since the last call.
    pub(super) const fn take_peak(&mut self) -> u64 {
        let total = self.total();
        std::mem::replace(&mut self.peak, total)
    }

    pub(super) fn subtract(&mut self, owner: ShareOwner, bytes: u64) {
        if owner == ShareOwner::SmallCalls {
            invariant!(bytes <= self.small_calls, "small calls return only what they were granted");
            self.small_calls -= bytes;
            return;
        }

        let held = self.held.remove(&owner).unwrap_or(0);
        invariant!(bytes <= held, "a client returns only what it was granted");
        self.held_sum -= held;
        self.add(owner, held - bytes);
    }

    fn share(&self, owner: ShareOwner, pool: u64) -> u64 {
        pool / (self.held.len() + usize::from(!self.held.contains_key(&owner))) as u64
    }

    /// Whether the owner stays within its share with these further bytes.
    pub(super) fn fits_share(&self, owner: ShareOwner, bytes: u64, pool: u64) -> bool {
        if self.held.get(&owner).unwrap_or(&0) + bytes > self.share(owner, pool) {
            return false;
        }

        // Earlier clients had larger shares, so the sum needs a limit of its own. One client alone must not use that up.
        let largest = || self.held.values().max().unwrap_or(&0);
        self.held_sum + bytes <= 3 * pool || self.held_sum - largest() + bytes <= pool
    }

    /// Whether these further bytes fit beside those of the owner, and of all that are above their shares. Any message fits alone.
    pub(super) fn fits_pool(&self, owner: ShareOwner, bytes: u64, pool: u64) -> bool {
        let share = self.share(owner, pool);
        let competing = self.held.iter().filter(|(other, held)| **other == owner || **held > share);
        let competing_bytes: u64 = competing.map(|(_, held)| held).sum();
        competing_bytes == 0 || competing_bytes + bytes <= pool
    }
}
