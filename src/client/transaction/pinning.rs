//! Decides when a run is pinned: it takes a snapshot, and reads at that time from then on.
//!
//! Pure. A pinned run needs no verifies, so it cannot lose while it reads. But a snapshot asks every partition of its
//! keyspaces, and turns their history on. So a transaction pins only if its verifies are costly, or if it only reads and keeps
//! losing.
//!
//! A snapshot can fail for a moment, or for good. It is tried again when twice as many runs have lost. So a transaction that
//! can end by verifying waits for few snapshots.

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
    /// No snapshot is tried until this many runs have lost.
    retry_at_lost_runs: u32,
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

    pub(super) fn note_failed_snapshot(&mut self) {
        self.retry_at_lost_runs = self.lost_runs.saturating_mul(2).max(1);
    }

    pub(super) fn may_try_snapshot(&self) -> bool {
        self.lost_runs >= self.retry_at_lost_runs
    }

    /// Whether the next run is pinned before its first read.
    pub(super) fn pins_at_start(&self) -> bool {
        self.lost_runs >= LOST_RUNS_MAX && !self.has_written && self.may_try_snapshot()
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
    }

    #[test]
    fn a_failed_snapshot_is_tried_again_when_twice_as_many_runs_have_lost() {
        let mut pinning = Pinning::default();
        let mut tries = Vec::new();
        for lost_runs in 0..20 {
            pinning.lost_runs = lost_runs;
            if pinning.may_try_snapshot() {
                tries.push(lost_runs);
                pinning.note_failed_snapshot();
                assert!(!pinning.may_try_snapshot(), "this run goes on by verifying");
            }
        }
        assert_eq!(tries, [0, 1, 2, 4, 8, 16]);
    }
}
