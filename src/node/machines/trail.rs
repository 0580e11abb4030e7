//! The digests of a replica after its latest commands. With them, replicas that are written to can be compared at one log index.
//!
//! A replica has a trail only for the seconds of a comparison, so that the others cost nothing.

use std::collections::VecDeque;

/// Most commands in a trail. That is some seconds of the busiest partition, and 256 KiB.
const COMMANDS_MAX: usize = 16_384;

/// Log indexes in ascending order, each with the digest from there on. Entries without a command change no digest.
#[derive(Debug)]
pub(super) struct Trail(VecDeque<(u64, u64)>);

impl Trail {
    pub(super) fn new(index: u64, digest: u64) -> Self {
        Self(VecDeque::from([(index, digest)]))
    }

    pub(super) fn add(&mut self, index: u64, digest: u64) {
        if self.0.len() == COMMANDS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((index, digest));
    }

    /// The digest after an entry that the replica has applied. `None` if the trail begins later.
    pub(super) fn at(&self, index: u64) -> Option<u64> {
        let place = self.0.partition_point(|(from, _)| *from <= index).checked_sub(1)?;
        Some(self.0[place].1)
    }
}
