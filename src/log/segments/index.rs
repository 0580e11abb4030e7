//! Where in the log the live entries and the other values of a replica are.
//!
//! This is needed to read entries again, and to find out which segments are still needed. Pure.
//!
//! After single puts, a replica has a [`Run`] for each entry, and so perhaps millions. Therefore no write visits all
//! runs. They are grouped into a few [`Stretch`]es, within which indexes and locations both ascend. A search finds a run by its
//! index or by its segment, and the oldest record of a replica is the first one of some stretch.
//!
//! For example, entries 1 to 9 have a record each, which is one stretch. Compaction copies entries 1 to 3 into one new record.
//! They are now one run and a stretch of their own. Entries that are copied later move to the end of that stretch.
//!
//! Invariants:
//! * every live entry belongs to exactly one [`Run`], and runs and stretches are in the order of their indexes;
//! * no stretch is empty or has a gap, and the locations of its runs ascend;
//! * there are gaps between stretches only during a scan, which meets copied entries after newer ones.

use super::{
    super::{Record, Recovered, extent::Extent},
    frame::{APPEND_HEAD_BYTES, ENTRY_HEAD_BYTES},
};
use bytes::Bytes;
use meridian_base::hard_invariant;
use std::{collections::VecDeque, io, iter, ops::Range};

/// Most runs in a stretch. The memory of a longer one would take too long to grow.
const STRETCH_RUNS_MAX: usize = 4_096;

#[cfg(test)]
thread_local! {
    /// How often this thread has looked at a run.
    pub(super) static STEPS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// A place in the log. Later places are greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct Location {
    pub(super) segment: u64,
    pub(super) offset: u64,
}

/// An append in a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct StoredRecord {
    pub(super) at: Location,
    pub(super) len: u32,
    /// Only in memory. The file has one checksum for the whole frame.
    pub(super) crc: u32,
}

impl StoredRecord {
    /// The offset after it.
    pub(super) fn end(&self) -> u64 {
        self.at.offset + u64::from(self.len)
    }
}

/// A small value that replaces the one before it, such as a vote, and the segment that holds it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct SmallValue {
    pub(super) segment: u64,
    pub(super) value: Bytes,
}

/// What the log has of a replica besides its entries.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct SmallValues {
    pub(super) vote: Option<SmallValue>,
    pub(super) committed: Option<SmallValue>,
    /// The last purged index, and its marker.
    pub(super) purged: Option<(u64, SmallValue)>,
}

impl SmallValues {
    /// The oldest segment that holds one of them.
    pub(super) fn oldest_segment(&self) -> Option<u64> {
        let values = [self.vote.as_ref(), self.committed.as_ref(), self.purged.as_ref().map(|(_, marker)| marker)];
        values.into_iter().flatten().map(|value| value.segment).min()
    }
}

/// The live entries of one record. Their indexes are successive.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Run {
    pub(super) indexes: Range<u64>,
    pub(super) record: StoredRecord,
    /// Bytes of the entries. If some were removed from the run, it is an estimate. That is good enough, because it only
    /// decides how much is read or kept.
    pub(super) bytes: u64,
}

impl Run {
    /// All entries of an encoded append, which is at `at`.
    pub(super) fn of(indexes: Range<u64>, at: Location, record: &[u8]) -> Self {
        let len = u32::try_from(record.len()).expect("a record is far below 4 GiB");
        let bytes = u64::from(len) - APPEND_HEAD_BYTES - (indexes.end - indexes.start) * ENTRY_HEAD_BYTES;
        Self { indexes, record: StoredRecord { at, len, crc: crc32fast::hash(record) }, bytes }
    }

    pub(super) const fn count(&self) -> u64 {
        self.indexes.end - self.indexes.start
    }

    /// Some of its entries.
    pub(super) fn part(&self, indexes: Range<u64>) -> Self {
        Self { bytes: self.bytes_of(indexes.end - indexes.start), indexes, record: self.record }
    }

    /// About how many bytes this many of its entries have.
    const fn bytes_of(&self, entries: u64) -> u64 {
        self.bytes * entries / self.count()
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

/// Successive runs whose locations ascend.
#[derive(Clone, Debug)]
struct Stretch {
    /// Where each run begins, and its record. A run ends where the next one begins.
    starts: VecDeque<(Border, StoredRecord)>,
    end: Border,
}

impl Stretch {
    fn new(run: &Run) -> Self {
        let start = Border { index: run.indexes.start, bytes: 0 };
        let end = Border { index: run.indexes.end, bytes: run.bytes };
        Self { starts: VecDeque::from([(start, run.record)]), end }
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
        Run { indexes: start.index..end.index, record: self.starts[position].1, bytes: end.bytes - start.bytes }
    }

    fn runs_from(&self, position: usize) -> impl Iterator<Item = Run> {
        (position..self.starts.len()).map(|position| self.run(position))
    }

    fn first_index(&self) -> u64 {
        self.starts[0].0.index
    }

    fn oldest_segment(&self) -> u64 {
        self.starts[0].1.at.segment
    }

    /// Position of the run that has this index, or of the nearest one.
    fn position_of(&self, index: u64) -> usize {
        self.starts.partition_point(|(start, _)| start.index <= index).saturating_sub(1)
    }

    /// Number of runs in segments before `limit`.
    fn runs_before(&self, limit: u64) -> usize {
        self.starts.partition_point(|(_, record)| record.at.segment < limit)
    }

    /// Adds a run of the newest record. Returns false if it needs another stretch.
    fn push(&mut self, run: &Run) -> bool {
        let ascends = self.starts.back().is_some_and(|(_, last)| last.at < run.record.at);
        if !ascends || self.end.index != run.indexes.start || self.starts.len() == STRETCH_RUNS_MAX {
            return false;
        }
        self.starts.push_back((self.end, run.record));
        self.end = Border { index: run.indexes.end, bytes: self.end.bytes + run.bytes };
        true
    }

    /// Removes the entries before `index`. Some must be left.
    fn purge_before(&mut self, index: u64) {
        self.starts.drain(..self.position_of(index));
        if self.starts.len() < self.starts.capacity() / 4 {
            self.starts.shrink_to(2 * self.starts.len());
        }
        let first = self.run(0);
        let (start, _) = &mut self.starts[0];
        start.bytes += first.bytes_of(index.saturating_sub(start.index));
        start.index = start.index.max(index);
    }

    /// Removes the entries from `index` on. Some must be removed, and some left.
    fn truncate_from(&mut self, index: u64) {
        let position = self.position_of(index - 1);
        let last = self.run(position);
        let bytes = self.border(position + 1).bytes - last.bytes_of(last.indexes.end - index);
        self.starts.truncate(position + 1);
        self.end = Border { index, bytes };
    }

    /// Bytes that the entries in segments before `limit` take there, with their heads.
    fn bytes_before(&self, limit: u64) -> u64 {
        let runs = self.runs_before(limit);
        let start = self.border(0);
        let end = self.border(runs);
        end.bytes - start.bytes + (end.index - start.index) * ENTRY_HEAD_BYTES + runs as u64 * APPEND_HEAD_BYTES
    }
}

/// The index of one replica.
#[derive(Debug, Default)]
pub(super) struct ReplicaIndex {
    /// Not valid until a scan has [ended](Self::end_scan).
    extent: Extent,
    pub(super) values: SmallValues,
    stretches: VecDeque<Stretch>,
}

impl ReplicaIndex {
    /// Takes a record that is written to `segment`. The entries of an append must be [added](Self::put) next. Ignores a commit
    /// hint, which is written with a later frame.
    ///
    /// # Errors
    /// See [`Extent::admit`].
    pub(super) fn admit(&mut self, record: &Record, segment: u64) -> io::Result<()> {
        self.check_runs();
        let removed = self.extent.admit(record)?;
        self.remove(removed);
        let small = |value: &Bytes| SmallValue { segment, value: value.clone() };
        match record {
            Record::Vote(vote) => self.values.vote = Some(small(vote)),
            Record::Purge { upto, marker } => self.values.purged = Some((*upto, small(marker))),
            Record::Append { .. } | Record::Rewrite { .. } => {}
            Record::Truncate { .. } | Record::Committed(_) | Record::Tombstone => {}
        }
        Ok(())
    }

    /// [Admits](Self::admit) an append, and [adds](Self::put) its entries.
    pub(super) fn append(&mut self, run: &Run) -> io::Result<()> {
        self.check_runs();
        self.extent.append(run.indexes.start, run.count())?;
        self.put(run);
        Ok(())
    }

    fn check_runs(&self) {
        let indexes = self.indexes();
        hard_invariant!(
            indexes == self.extent.live || (indexes.is_empty() && self.extent.live.is_empty()),
            "exactly the live entries belong to runs"
        );
    }

    /// Adds the run of the newest record. It replaces the entries that have its indexes.
    pub(super) fn put(&mut self, run: &Run) {
        if run.indexes.is_empty() {
            return;
        }
        self.remove(run.indexes.clone());
        let position = self.position_of(run.indexes.start);
        let is_added = position > 0 && self.stretches[position - 1].push(run);
        if !is_added {
            self.stretches.insert(position, Stretch::new(run));
        }
    }

    /// Removes the entries that have these indexes.
    pub(super) fn remove(&mut self, indexes: Range<u64>) {
        let mut position = self.position_of(indexes.start);
        let Some(first) = self.stretches.get_mut(position).filter(|_| !indexes.is_empty()) else { return };
        if first.first_index() < indexes.start {
            let rest = (first.end.index > indexes.end).then(|| first.clone());
            first.truncate_from(indexes.start);
            position += 1;
            rest.into_iter().for_each(|rest| self.stretches.insert(position, rest));
        }
        self.stretches.drain(position..self.position_of(indexes.end));
        match self.stretches.get_mut(position) {
            Some(next) => next.purge_before(indexes.end),
            None if position == 0 => self.stretches = VecDeque::new(),
            None => {}
        }
    }

    /// Makes the index ready for records after a scan has filled it.
    ///
    /// # Errors
    /// Says where an entry is missing.
    pub(super) fn end_scan(&mut self) -> Result<(), String> {
        let purged = self.values.purged.as_ref().map(|(upto, _)| *upto);
        let mut before = purged;
        for stretch in &self.stretches {
            if let Some(before) = before.filter(|before| before.checked_add(1) != Some(stretch.first_index())) {
                return Err(format!("entry {} follows {before}", stretch.first_index()));
            }
            before = Some(stretch.end.index - 1);
        }
        let next = purged.map_or(0, |purged| purged.saturating_add(1));
        self.extent = Extent { live: if self.stretches.is_empty() { next..next } else { self.indexes() }, purged };
        Ok(())
    }

    fn indexes(&self) -> Range<u64> {
        let ends = self.stretches.front().zip(self.stretches.back());
        ends.map_or(0..0, |(first, last)| first.first_index()..last.end.index)
    }

    pub(super) fn recovered(&self) -> Recovered {
        let value = |small: &Option<SmallValue>| small.as_ref().map(|small| small.value.clone());
        let count = self.stretches.iter().map(|stretch| stretch.end.index - stretch.first_index()).sum::<u64>();
        let mut sizes = Vec::with_capacity(count as usize);
        sizes.extend(self.runs_from(0).flat_map(|run| iter::repeat_n(run.bytes_of(1) as u32, run.count() as usize)));
        Recovered {
            vote: value(&self.values.vote),
            committed: value(&self.values.committed),
            purged: self.values.purged.as_ref().map(|(upto, marker)| (*upto, marker.value.clone())),
            entries: self.indexes(),
            sizes,
            tombstone: false,
        }
    }

    /// Position of the first stretch that ends after this index.
    fn position_of(&self, index: u64) -> usize {
        self.stretches.partition_point(|stretch| stretch.end.index <= index)
    }

    /// The runs from the one with this index on.
    pub(super) fn runs_from(&self, index: u64) -> impl Iterator<Item = Run> {
        let stretches = self.stretches.range(self.position_of(index)..);
        stretches.flat_map(move |stretch| stretch.runs_from(stretch.position_of(index)))
    }

    /// Some runs with successive indexes in the oldest segment, if it has any.
    pub(super) fn successive_runs_in(&self, segment: u64) -> impl Iterator<Item = Run> {
        let stretch = self.stretches.iter().find(|stretch| stretch.oldest_segment() == segment);
        let runs = stretch.into_iter().flat_map(|stretch| stretch.runs_from(0));
        runs.take_while(move |run| run.record.at.segment == segment)
    }

    /// The oldest segment with a live entry.
    pub(super) fn oldest_segment(&self) -> Option<u64> {
        self.stretches.iter().map(Stretch::oldest_segment).min()
    }

    /// About how many bytes the records of the live entries have that are in segments before `limit`.
    pub(super) fn live_bytes(&self, limit: u64) -> u64 {
        self.stretches.iter().map(|stretch| stretch.bytes_before(limit)).sum()
    }

    /// The highest index of an entry in a segment before `limit`.
    pub(super) fn last_before(&self, limit: u64) -> Option<u64> {
        let stretch = self.stretches.iter().rfind(|stretch| stretch.oldest_segment() < limit)?;
        Some(stretch.border(stretch.runs_before(limit)).index - 1)
    }

    /// Notes that the newest frame, which was to begin at `staged`, begins at `to` instead.
    pub(super) fn move_newest_frame(&mut self, staged: Location, to: Location) {
        for stretch in &mut self.stretches {
            for (_, record) in stretch.starts.iter_mut().rev().take_while(|(_, record)| record.at >= staged) {
                record.at = Location { segment: to.segment, offset: to.offset + (record.at.offset - staged.offset) };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        /// A scan meets appends, copies and removals in any order. The model has the location of each entry.
        #[test]
        fn each_entry_is_found_in_the_record_that_it_was_last_written_to(
            steps in prop::collection::vec((0_u8..4, 0_u64..40, 0_u64..12), 0..80), limit in 0_u64..30,
        ) {
            let mut index = ReplicaIndex::default();
            let mut model = BTreeMap::new();
            for (n, (what, first, count)) in (0..).zip(steps) {
                let indexes = first..first + count;
                if what == 0 {
                    model.retain(|entry, _| !indexes.contains(entry));
                    index.remove(indexes);
                } else {
                    let at = Location { segment: n / 3, offset: n };
                    model.extend(indexes.clone().map(|entry| (entry, at)));
                    index.put(&Run { indexes, record: StoredRecord { at, len: 0, crc: 0 }, bytes: 5 * count });
                }
                let runs: Vec<Run> = index.runs_from(0).collect();
                let found = runs.iter().flat_map(|run| run.indexes.clone().map(|entry| (entry, run.record.at)));
                prop_assert_eq!(Vec::from_iter(found), Vec::from_iter(model.clone()));
                for entry in model.keys() {
                    prop_assert!(index.runs_from(*entry).next().unwrap().indexes.contains(entry));
                }
                prop_assert_eq!(index.recovered().sizes, vec![5; model.len()]);
                prop_assert_eq!(index.oldest_segment(), model.values().map(|at| at.segment).min());
                let old = runs.iter().filter(|run| run.record.at.segment < limit);
                prop_assert_eq!(index.last_before(limit), old.clone().map(|run| run.indexes.end - 1).max());
                let bytes = old.map(|run| APPEND_HEAD_BYTES + run.count() * (ENTRY_HEAD_BYTES + 5));
                prop_assert_eq!(index.live_bytes(limit), bytes.sum::<u64>());
            }
            let has_gap = model.keys().zip(model.keys().skip(1)).any(|(one, next)| one + 1 != *next);
            prop_assert_eq!(index.end_scan().is_err(), has_gap);
        }
    }
}
