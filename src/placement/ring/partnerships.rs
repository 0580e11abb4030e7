//! Which nodes share a partition.
//!
//! Two dead nodes cost a quorum only if they are partners. If replicas were spread at random, a node with 300 of them
//! would have 450 partners among 1,000 nodes. So placement and balancer prefer nodes that are partners already.

use std::collections::BTreeMap;

/// New and repaired partitions give a node no more partners than this, unless zones or load leave no choice.
pub const PLACED_PARTNERS_MAX: usize = 24;
/// The same for moves of the balancer. The difference leaves room for nodes that join.
pub const PARTNERS_MAX: usize = 32;

/// For each slot of a ring: its partners, with the number of partitions that they share.
pub(crate) struct Partnerships(Vec<BTreeMap<usize, u32>>);

impl Partnerships {
    pub(crate) fn new(slots: usize) -> Self {
        Self(vec![BTreeMap::new(); slots])
    }

    /// Counts a partition on these slots.
    pub(crate) fn add(&mut self, group: &[usize]) {
        pairs(group).for_each(|(a, b)| *self.0[a].entry(b).or_default() += 1);
    }

    /// Reverts [`Self::add`].
    pub(crate) fn remove(&mut self, group: &[usize]) {
        for (a, b) in pairs(group) {
            match self.0[a].get_mut(&b) {
                Some(shared) if *shared > 1 => *shared -= 1,
                _ => drop(self.0[a].remove(&b)),
            }
        }
    }

    pub(crate) fn of(&self, slot: usize) -> impl Iterator<Item = usize> {
        self.0[slot].keys().copied()
    }

    /// How many of the `others` would become partners of `slot`, although one of the two has `limit` partners already.
    pub(crate) fn excess(&self, slot: usize, others: impl Iterator<Item = usize>, limit: usize) -> usize {
        let new = others.filter(|other| !self.0[slot].contains_key(other)).enumerate();
        new.filter(|(before, other)| self.0[slot].len() + before >= limit || self.0[*other].len() >= limit).count()
    }
}

fn pairs(group: &[usize]) -> impl Iterator<Item = (usize, usize)> {
    group.iter().flat_map(move |a| group.iter().filter(move |b| a != *b).map(move |b| (*a, *b)))
}
