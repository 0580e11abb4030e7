//! Where in the log the live entries and the other values of a replica are.
//!
//! The writer needs this to read entries again, and to find out which segments are still needed. Pure.
//!
//! Invariants:
//! * every live entry belongs to exactly one [`Run`], and runs are in the order of their indexes;
//! * the index is what recovery would find if it read all frames written so far.

use super::super::{EntryBytes, Record, extent::Extent};
use bytes::Bytes;
use meridian_base::invariant;
use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
};

/// Where a frame is: its number, and its offset in its segment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Location {
    pub(super) frame: u64,
    pub(super) offset: u64,
}

/// A small value that replaces the one before it, such as a vote, and the number of the frame that holds it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct SmallValue {
    pub(super) frame: u64,
    pub(super) value: Bytes,
}

/// What the log has of a replica besides its entries.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct SmallValues {
    pub(super) vote: Option<SmallValue>,
    pub(super) committed: Option<SmallValue>,
    /// The last purged index, and its marker.
    pub(super) purged: Option<(u64, SmallValue)>,
    /// Number of the frame with the tombstone.
    pub(super) tombstone: Option<u64>,
}

impl SmallValues {
    /// The oldest frame that holds one of them.
    pub(super) fn oldest_frame(&self) -> Option<u64> {
        let values = [self.vote.as_ref(), self.committed.as_ref(), self.purged.as_ref().map(|(_, marker)| marker)];
        values.into_iter().flatten().map(|value| value.frame).chain(self.tombstone).min()
    }
}

/// Live entries with successive indexes that one frame holds. The run ends where the next one begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Run {
    /// Index of the first entry.
    first: u64,
    location: Location,
    /// Mean bytes of an entry.
    mean_bytes: u64,
}

/// The index of one replica.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct ReplicaIndex {
    pub(super) extent: Extent,
    pub(super) values: SmallValues,
    runs: VecDeque<Run>,
}

impl ReplicaIndex {
    /// The index of a replica that recovery has found.
    pub(super) fn new(values: SmallValues, entries: &BTreeMap<u64, (Location, Bytes)>) -> Self {
        let purged = values.purged.as_ref().map(|(upto, _)| *upto);
        let live = match (entries.first_key_value(), entries.last_key_value()) {
            (Some((first, _)), Some((last, _))) => *first..*last + 1,
            _ => purged.map_or(0..0, |purged| purged + 1..purged + 1),
        };
        let mut runs: VecDeque<Run> = VecDeque::new();
        for (index, (location, entry)) in entries {
            match runs.back_mut().filter(|run| run.location == *location) {
                // Not the exact mean: the last entries of a run count more. This is good enough, because the mean only
                // decides how many segments the log may have.
                Some(run) => run.mean_bytes = (run.mean_bytes + entry.len() as u64).div_ceil(2),
                None => runs.push_back(Run { first: *index, location: *location, mean_bytes: entry.len() as u64 }),
            }
        }
        Self { extent: Extent { live, purged, tombstone: values.tombstone.is_some() }, values, runs }
    }

    /// Adds a record that `extent` has admitted and that the frame at `location` holds. Ignores a commit hint, which is
    /// written with a later frame.
    pub(super) fn apply(&mut self, record: &Record, location: Location) {
        let small = |value: &Bytes| SmallValue { frame: location.frame, value: value.clone() };
        match record {
            Record::Append { first, entries } if !entries.is_empty() => {
                invariant!(self.runs.back().is_none_or(|run| run.first <= *first), "runs are in the order of indexes");
                let bytes: usize = entries.iter().map(EntryBytes::count).sum();
                self.runs.push_back(Run { first: *first, location, mean_bytes: (bytes / entries.len()) as u64 });
            }
            Record::Vote(vote) => self.values.vote = Some(small(vote)),
            Record::Purge { upto, marker } => self.values.purged = Some((*upto, small(marker))),
            Record::Tombstone => {
                self.values = SmallValues { tombstone: Some(location.frame), ..SmallValues::default() };
            }
            Record::Append { .. } | Record::Truncate { .. } | Record::Committed(_) => {}
        }
        self.trim();
        invariant!(
            self.extent.live.is_empty() || self.runs.front().is_some_and(|run| run.first == self.extent.live.start),
            "each live entry belongs to a run"
        );
    }

    /// Removes the entries that are no longer live. These are always the first or the last ones.
    fn trim(&mut self) {
        let Range { start, end } = self.extent.live;
        while self.runs.back().is_some_and(|run| run.first >= end) {
            self.runs.pop_back();
        }
        while self.runs.get(1).is_some_and(|run| run.first <= start) {
            self.runs.pop_front();
        }
        if let Some(run) = self.runs.front_mut() {
            run.first = run.first.max(start);
        }
    }

    /// The indexes of each run, and where its frame is.
    pub(super) fn runs(&self) -> impl Iterator<Item = (Range<u64>, Location)> {
        self.runs_from(0)
    }

    /// The same, from the run with this index on.
    pub(super) fn runs_from(&self, index: u64) -> impl Iterator<Item = (Range<u64>, Location)> {
        let runs = self.runs.range(self.runs.partition_point(|run| run.first <= index).saturating_sub(1)..);
        let ends = runs.clone().skip(1).map(|run| run.first).chain([self.extent.live.end]);
        runs.zip(ends).map(|(run, end)| (run.first..end, run.location))
    }

    /// About how many bytes the live entries have that are in frames before `limit`.
    pub(super) fn live_bytes(&self, limit: u64) -> u64 {
        let counts = self.runs().map(|(indexes, _)| indexes.end - indexes.start);
        self.runs
            .iter()
            .zip(counts)
            .filter(|(run, _)| run.location.frame < limit)
            .map(|(run, count)| run.mean_bytes * count)
            .sum()
    }

    /// Notes that the live entries of frame `from` have been copied to the frame at `to`.
    pub(super) fn move_runs(&mut self, from: u64, to: Location) {
        for run in self.runs.iter_mut().filter(|run| run.location.frame == from) {
            run.location = to;
        }
    }
}
