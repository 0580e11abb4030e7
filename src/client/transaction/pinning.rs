//! Decides when a run is pinned: it takes a snapshot, and reads at that time from then on.
//!
//! Pure. A pinned run needs no verifies, so it cannot lose while it reads. But a snapshot asks every partition of its
//! keyspaces, and turns their history on. So a transaction pins only if its verifies are costly, or if it only reads and keeps
//! losing.

use std::collections::BTreeSet;

/// A transaction without writes is pinned after this many runs have lost while they read.
const LOST_RUNS_MAX: u32 = 2;

/// What all runs of a transaction have shown so far.
#[derive(Clone, Default)]
pub(super) struct Pinning {
    /// The keyspaces that were read, or are being read.
    keyspaces: BTreeSet<String>,
    /// Runs that have lost while they read.
    pub(super) lost_runs: u32,
    pub(super) has_written: bool,
    /// Whether a snapshot has failed, or the cluster has none.
    pub(super) is_impossible: bool,
}

impl Pinning {
    pub(super) fn add_keyspace(&mut self, name: &str) {
        if !self.keyspaces.contains(name) {
            self.keyspaces.insert(name.to_owned());
        }
    }

    pub(super) fn keyspaces(&self) -> &BTreeSet<String> {
        &self.keyspaces
    }

    /// Whether the next run is pinned before its first read.
    pub(super) fn pins_at_start(&self) -> bool {
        self.lost_runs >= LOST_RUNS_MAX && !self.has_written && !self.is_impossible
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reader_that_has_lost_twice_begins_pinned() {
        let lost = |lost_runs| Pinning { lost_runs, ..Pinning::default() };
        assert!(!lost(1).pins_at_start() && lost(2).pins_at_start());
        assert!(!Pinning { has_written: true, ..lost(2) }.pins_at_start());
        assert!(!Pinning { is_impossible: true, ..lost(2) }.pins_at_start());
    }
}
