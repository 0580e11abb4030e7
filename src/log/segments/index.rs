//! Where in the log the live entries and the other values of a replica are.
//!
//! The writer needs this to read entries again, and to find out which segments are still needed. Pure.
//!
//! After single puts, a replica has a [`Run`] for each entry, and so perhaps millions. Therefore no operation visits all
//! runs. They are grouped into a few [`Stretch`]es, within which indexes and frames both ascend. A search finds a run by its
//! index or by its frame, and the oldest frame of a replica is the first one of some stretch.
//!
//! For example, entries 1 to 9 have the frames 1 to 9, which is one stretch. Compaction copies entries 1 to 3 into frame 20.
//! They are now one run and a stretch of their own. Entries that are copied later move to the end of that stretch.
//!
//! Invariants:
//! * every live entry belongs to exactly one [`Run`], and runs and stretches are in the order of their indexes;
//! * no stretch is empty, and the frames of its runs ascend;
//! * the index is what recovery would find if it read all frames written so far.

use super::super::{EntryBytes, Record, extent::Extent};
use bytes::Bytes;
use meridian_base::hard_invariant;
use std::{
    collections::{BTreeMap, VecDeque},
    ops::Range,
};

/// Most runs in a stretch. The memory of a longer one would take too long to grow.
const STRETCH_RUNS_MAX: usize = 4_096;

#[cfg(test)]
thread_local! {
    /// How often this thread has looked at a run.
    pub(super) static STEPS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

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

/// Live entries with successive indexes that one frame holds.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Run {
    pub(super) indexes: Range<u64>,
    pub(super) location: Location,
    /// Bytes of the entries. If some were removed from the run, it is an estimate. That is good enough, because it only
    /// decides how many segments the log may have.
    bytes: u64,
}

impl Run {
    /// About how many bytes this many of its entries have.
    fn bytes_of(&self, entries: u64) -> u64 {
        self.bytes * entries / (self.indexes.end - self.indexes.start)
    }
}

/// A place between two entries of a stretch.
#[derive(Clone, Copy, Debug)]
struct Border {
    /// Index of the entry after it.
    index: u64,
    /// A running sum. The difference of two borders is the bytes of the entries between them.
    bytes: u64,
}

/// Successive runs whose frames ascend.
#[derive(Debug)]
struct Stretch {
    /// Where each run begins, and its frame. A run ends where the next one begins.
    starts: VecDeque<(Border, Location)>,
    end: Border,
}

impl Stretch {
    fn new(run: &Run) -> Self {
        let start = Border { index: run.indexes.start, bytes: 0 };
        let end = Border { index: run.indexes.end, bytes: run.bytes };
        Self { starts: VecDeque::from([(start, run.location)]), end }
    }

    /// Where the run at this position begins, or else where the stretch ends.
    fn border(&self, position: usize) -> Border {
        #[cfg(test)]
        STEPS.set(STEPS.get() + 1);
        self.starts.get(position).map_or(self.end, |(start, _)| *start)
    }

    fn run(&self, position: usize) -> Run {
        let start = self.border(position);
        let end = self.border(position + 1);
        Run { indexes: start.index..end.index, location: self.starts[position].1, bytes: end.bytes - start.bytes }
    }

    /// Position of the run that has this index, or of the nearest one.
    fn position_of(&self, index: u64) -> usize {
        self.starts.partition_point(|(start, _)| start.index <= index).saturating_sub(1)
    }

    /// Adds the next run, and joins it with the last one if they share a frame. Returns false if it needs another stretch.
    fn push(&mut self, run: &Run) -> bool {
        hard_invariant!(self.end.index == run.indexes.start, "runs are in the order of indexes, without a gap");
        let last = self.run(self.starts.len() - 1).location;
        if last != run.location {
            if last.frame > run.location.frame || self.starts.len() == STRETCH_RUNS_MAX {
                return false;
            }
            self.starts.push_back((self.end, run.location));
        }
        self.end = Border { index: run.indexes.end, bytes: self.end.bytes + run.bytes };
        true
    }

    /// Removes the entries before `index`. Some must be left.
    fn purge_before(&mut self, index: u64) {
        self.starts.drain(..self.position_of(index));
        let first = self.run(0);
        let (start, _) = &mut self.starts[0];
        start.bytes += first.bytes_of(index.saturating_sub(start.index));
        start.index = start.index.max(index);
    }

    /// Removes the entries from `index` on. Some must be left.
    fn truncate_from(&mut self, index: u64) {
        if index >= self.end.index {
            return;
        }
        let position = self.position_of(index - 1);
        let last = self.run(position);
        let bytes = self.border(position + 1).bytes - last.bytes_of(last.indexes.end - index);
        self.starts.truncate(position + 1);
        self.end = Border { index, bytes };
    }

    /// Bytes of the entries in frames before `limit`.
    fn bytes_before(&self, limit: u64) -> u64 {
        let position = self.starts.partition_point(|(_, location)| location.frame < limit);
        self.border(position).bytes - self.border(0).bytes
    }
}

/// The index of one replica.
#[derive(Debug, Default)]
pub(super) struct ReplicaIndex {
    pub(super) extent: Extent,
    pub(super) values: SmallValues,
    stretches: VecDeque<Stretch>,
}

impl ReplicaIndex {
    /// The index of a replica that recovery has found.
    pub(super) fn new(values: SmallValues, entries: &BTreeMap<u64, (Location, Bytes)>) -> Self {
        let purged = values.purged.as_ref().map(|(upto, _)| *upto);
        let live = match (entries.first_key_value(), entries.last_key_value()) {
            (Some((first, _)), Some((last, _))) => *first..*last + 1,
            _ => purged.map_or(0..0, |purged| purged + 1..purged + 1),
        };
        let extent = Extent { live, purged, tombstone: values.tombstone.is_some() };
        let mut replica = Self { extent, values, stretches: VecDeque::new() };
        for (index, (location, entry)) in entries {
            let run = Run { indexes: *index..*index + 1, location: *location, bytes: entry.len() as u64 };
            replica.insert(replica.stretches.len(), &run);
        }
        replica
    }

    /// Adds a record that `extent` has admitted and that the frame at `location` holds. Ignores a commit hint, which is
    /// written with a later frame.
    pub(super) fn apply(&mut self, record: &Record, location: Location) {
        let small = |value: &Bytes| SmallValue { frame: location.frame, value: value.clone() };
        match record {
            Record::Append { first, entries } if !entries.is_empty() => {
                let bytes: usize = entries.iter().map(EntryBytes::count).sum();
                let run = Run { indexes: *first..*first + entries.len() as u64, location, bytes: bytes as u64 };
                self.insert(self.stretches.len(), &run);
            }
            Record::Vote(vote) => self.values.vote = Some(small(vote)),
            Record::Truncate { .. } => self.trim(),
            Record::Purge { upto, marker } => {
                self.values.purged = Some((*upto, small(marker)));
                self.trim();
            }
            Record::Tombstone => {
                self.values = SmallValues { tombstone: Some(location.frame), ..SmallValues::default() };
                self.trim();
            }
            Record::Append { .. } | Record::Committed(_) => {}
        }
        hard_invariant!(
            self.stretches.front().zip(self.stretches.back()).map_or(self.extent.live.is_empty(), |(first, last)| {
                self.extent.live == (first.border(0).index..last.end.index)
            }),
            "exactly the live entries belong to runs"
        );
    }

    /// Adds a run before the stretch at this position: to the stretch before it, or as a new one.
    fn insert(&mut self, position: usize, run: &Run) {
        let is_added = position > 0 && self.stretches[position - 1].push(run);
        if !is_added {
            self.stretches.insert(position, Stretch::new(run));
        }
    }

    /// Removes the entries that are no longer live. These are always the first or the last ones.
    fn trim(&mut self) {
        let Range { start, end } = self.extent.live;
        if start >= end {
            self.stretches = VecDeque::new();
            return;
        }
        self.stretches.drain(..self.position_of(start));
        self.stretches.truncate(self.position_of(end - 1) + 1);
        self.stretches.front_mut().into_iter().for_each(|first| first.purge_before(start));
        self.stretches.back_mut().into_iter().for_each(|last| last.truncate_from(end));
    }

    /// Position of the first stretch that ends after this index.
    fn position_of(&self, index: u64) -> usize {
        self.stretches.partition_point(|stretch| stretch.end.index <= index)
    }

    /// The runs from the one with this index on.
    pub(super) fn runs_from(&self, index: u64) -> impl Iterator<Item = Run> {
        self.stretches.range(self.position_of(index)..).flat_map(move |stretch| {
            (stretch.position_of(index)..stretch.starts.len()).map(|position| stretch.run(position))
        })
    }

    /// The first run of each stretch. No other run of the stretch has an older frame.
    pub(super) fn oldest_runs(&self) -> impl Iterator<Item = Run> {
        self.stretches.iter().map(|stretch| stretch.run(0))
    }

    /// The first run of the stretch that has this index, or of the next one.
    pub(super) fn oldest_run_at(&self, index: u64) -> Option<Run> {
        self.stretches.get(self.position_of(index)).map(|stretch| stretch.run(0))
    }

    /// About how many bytes the live entries have that are in frames before `limit`.
    pub(super) fn live_bytes(&self, limit: u64) -> u64 {
        self.stretches.iter().map(|stretch| stretch.bytes_before(limit)).sum()
    }

    /// The highest index of an entry in a frame before `limit`.
    pub(super) fn last_before(&self, limit: u64) -> Option<u64> {
        let stretch = self.stretches.iter().rfind(|stretch| stretch.starts[0].1.frame < limit)?;
        Some(stretch.border(stretch.starts.partition_point(|(_, location)| location.frame < limit)).index - 1)
    }

    /// Notes that the first run of a stretch has been copied to the newest frame, which is at `to`.
    pub(super) fn move_run(&mut self, run: &Run, to: Location) {
        let position = self.position_of(run.indexes.start);
        let stretch = &mut self.stretches[position];
        hard_invariant!(stretch.run(0) == *run, "runs are copied in the order of their frames");
        stretch.starts.pop_front();
        if stretch.starts.is_empty() {
            self.stretches.remove(position);
        }
        self.insert(position, &Run { location: to, ..run.clone() });
    }

    /// Notes that the newest frame, which had the number `staged`, is written at `to` instead.
    pub(super) fn move_newest_frame(&mut self, staged: u64, to: Location) {
        let newest = self.stretches.iter_mut().filter_map(|stretch| stretch.starts.back_mut());
        newest.filter(|(_, location)| location.frame == staged).for_each(|(_, location)| *location = to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{A, records};
    use proptest::prelude::*;

    proptest! {
        /// The model has the frame of each live entry.
        #[test]
        fn each_entry_is_found_in_the_frame_that_it_was_last_written_to(
            script in records(), together in 1_usize..4, copies in prop::collection::vec(0_usize..4, 60),
        ) {
            let mut index = ReplicaIndex::default();
            let mut model = BTreeMap::new();
            for (n, (_, record)) in script.into_iter().filter(|(key, _)| *key == A).enumerate() {
                let location = Location { frame: (n / together) as u64, offset: 0 };
                let Ok(removed) = index.extent.admit(&record) else { continue };
                index.apply(&record, location);
                model.retain(|entry, _| !removed.contains(entry));
                if let Record::Append { first, entries } = &record {
                    model.extend((*first..).take(entries.len()).map(|entry| (entry, location)));
                }
                for _ in 0..copies[n] {
                    let Some(run) = index.oldest_runs().min_by_key(|run| run.location) else { break };
                    prop_assert_eq!(Some(&run.location), model.values().min());
                    index.move_run(&run, location);
                    model.extend(run.indexes.map(|entry| (entry, location)));
                }
                let runs: Vec<Run> = index.runs_from(0).collect();
                let found = runs.iter().flat_map(|run| run.indexes.clone().map(|entry| (entry, run.location)));
                prop_assert_eq!(Vec::from_iter(found), Vec::from_iter(model.clone()));
                for entry in model.keys() {
                    prop_assert!(index.runs_from(*entry).next().unwrap().indexes.contains(entry));
                }
                let old = runs.iter().filter(|run| run.location.frame < location.frame);
                prop_assert_eq!(index.live_bytes(location.frame), old.map(|run| run.bytes).sum::<u64>());
                // An entry has two to four bytes, and parts of runs are estimated.
                let count = model.len() as u64;
                prop_assert!((count..=6 * count).contains(&index.live_bytes(u64::MAX)));
            }
        }
    }
}
