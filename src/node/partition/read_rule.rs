//! The one rule that says whether a replica may answer a read: a get, a scan, a count, a watch, or a range of etcd's API.
//!
//! A node gets its map and its logs on separate ways, so a new map proves nothing about its replicas. A replica refuses:
//!
//! * **until it has its first state.** The child of a split, a learner and a rebuilt replica begin empty. The first members of a
//!   new keyspace may answer at once, because their partition was empty too.
//! * **while it is from before the bounds in the map.** Its keys may have been written in another partition since. If its
//!   partition has no quorum in contact, no better replica may be left. It then answers the reads that an old state satisfies.
//!
//! A read that has waited for a read index needs no check: its replica has all committed entries.

use super::Partition;
use meridian_base::{
    error::{Error, ErrorKind},
    plant::{Bug, planted},
};
use meridian_placement as placement;
use std::sync::atomic::Ordering;

/// Whether a read can take a state from before a split or a merge.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OldBounds {
    /// Its session may have seen a later partition.
    Never,
    /// Its promise holds with any state that the partition really had.
    WithoutQuorum,
}

impl Partition {
    /// The epoch of the replica's bounds. While it applies a long entry, this is the result of the last call.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        let now = self.group.try_read(|machine| machine.store().epoch()).unwrap_or(0);
        self.known_epoch.fetch_max(now, Ordering::AcqRel).max(now)
    }

    /// The usual case of [`Self::check_may_answer`], without a lock. `bounds` is the epoch in the map.
    #[inline]
    #[must_use]
    pub fn may_answer_at_once(&self, bounds: u64) -> bool {
        self.known_epoch.load(Ordering::Acquire) >= bounds && self.group.has_first_state()
    }

    /// Checks that this replica may answer a read of the partition as the map describes it.
    ///
    /// # Errors
    /// `TOO_STALE`, after which the clients of all releases ask another replica.
    pub fn check_may_answer(&self, in_map: &placement::Partition, old_bounds: OldBounds) -> Result<(), Error> {
        if self.may_answer_at_once(in_map.epoch.bounds) {
            return Ok(());
        }
        let refusal = |why: &str| {
            Error::new(ErrorKind::TooStale, format!("this replica of partition {} {why}; ask another replica", self.id))
        };

        let began_empty = in_map.epoch.members == 0 && in_map.members.contains(&self.group.replica());
        if !self.group.has_first_state() && !began_empty {
            return if planted(Bug::EmptyReplicaAnswers) {
                Ok(())
            } else {
                Err(refusal("has not received its rows yet"))
            };
        }

        let is_last = || old_bounds == OldBounds::WithoutQuorum && self.context.liveness.quorum_lost(&in_map.members);
        if self.epoch() < in_map.epoch.bounds && !is_last() && !planted(Bug::OldBoundsAnswer) {
            return Err(refusal("has not applied its latest split or merge yet"));
        }
        Ok(())
    }
}
