//! What the log has of all replicas, and where. The writer changes it, and threads that read entries look into it.
//!
//! Nobody holds its lock while using the disk.
//!
//! Invariants:
//! * it is what a scan would find if it read all frames that are written or being written;
//! * a replica has an index or a tombstone, never both;
//! * a segment is not recycled while a read needs it.

use super::{
    super::{Holder, LogUsage, Record, Recovered, ReplicaKey, extent::Extent, tombstones::Tombstones},
    entries::Read,
    index::{Location, ReplicaIndex, Run},
};
use crate::{LogDamage, is_damage};
use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    sync::{Arc, Weak},
};

/// Most runs of one read. The caller asks again for the rest.
pub(super) const READ_RUNS_MAX: usize = 1_024;

/// What [`LogEngine::recover`](crate::LogEngine::recover) returns.
pub(super) type AllRecovered = BTreeMap<ReplicaKey, Recovered>;

#[derive(Debug, Default)]
pub(super) struct Catalog {
    pub(super) replicas: BTreeMap<ReplicaKey, ReplicaIndex>,
    /// With the segment that holds each.
    pub(super) tombstones: Tombstones<u64>,
    /// The records before this place are in the files.
    pub(super) written: Location,
    /// Bytes of the frames in all segments.
    pub(super) file_bytes: u64,
    /// Set when a write or a read has failed.
    pub(super) has_failed: bool,
    /// The segments before this one may have been recycled.
    pub(super) oldest: u64,
    /// The newest damaged segment, and what is known of all damage.
    pub(super) damage: Option<(u64, LogDamage)>,
    /// For each replica, how many records that remove entries wait in the queue.
    removals: BTreeMap<ReplicaKey, usize>,
    /// The reads that may not have ended.
    reads: Vec<Weak<Read>>,
}

impl Catalog {
    /// To be called before a record that [removes entries](Record::removes_entries) is queued.
    pub(super) fn expect_removal(&mut self, key: ReplicaKey) {
        *self.removals.entry(key).or_default() += 1;
    }

    /// Takes a record that is about to be added to the frame. The caller then adds the entries of an append to the index, and
    /// keeps a commit hint for a later frame.
    ///
    /// # Errors
    /// When the record cannot follow those before it. It then changes nothing.
    pub(super) fn admit(&mut self, key: ReplicaKey, record: &Record) -> io::Result<()> {
        if record.removes_entries()
            && let Some(count) = self.removals.remove(&key).filter(|count| *count > 1)
        {
            self.removals.insert(key, count - 1);
        }
        // If the damaged entries are not among the replaced ones, the next read finds them again.
        let replaces_entries = record.removes_entries() || matches!(record, Record::Rewrite { .. });
        if let Some((_, damage)) = self.damage.as_mut().filter(|_| replaces_entries) {
            damage.unreadable.remove(&key);
        }
        if *record == Record::Tombstone {
            self.destroy(key, self.written.segment);
            return Ok(());
        }
        if self.tombstones.contains(key) {
            return Err(Extent::destroyed());
        }
        self.replicas.entry(key).or_default().admit(record, self.written.segment)
    }

    /// Takes an append that is about to be added to the frame, and adds its entries to the index.
    ///
    /// # Errors
    /// As [`Self::admit`].
    pub(super) fn append(&mut self, key: ReplicaKey, run: &Run) -> io::Result<()> {
        if self.tombstones.contains(key) {
            return Err(Extent::destroyed());
        }
        self.replicas.entry(key).or_default().append(run)
    }

    /// Notes damage in a segment, and the replica and the index that could not be read because of it.
    pub(super) fn note_damage(&mut self, segment: u64, error: &io::Error, unreadable: Option<(ReplicaKey, u64)>) {
        let (newest, damage) = self.damage.get_or_insert_default();
        if segment > *newest {
            *newest = segment;
            damage.what = error.to_string();
        }
        damage.unreadable.extend(unreadable);
    }

    /// Takes the error of a read of these runs. Returns whether it is damage, after which the log goes on.
    pub(super) fn bears(&mut self, key: ReplicaKey, runs: &[Run], error: &io::Error) -> bool {
        let newest = runs.iter().map(|run| run.record.at.segment).max();
        let Some(segment) = newest.filter(|_| is_damage(error)) else { return false };
        let is_live = self.replicas.get(&key).is_some_and(|replica| replica.last_before(segment + 1).is_some());
        self.note_damage(segment, error, is_live.then_some((key, runs[0].indexes.start)));
        true
    }

    /// Whether a read of this replica's entries has met damage.
    pub(super) fn is_unreadable(&self, key: ReplicaKey) -> bool {
        self.damage.as_ref().is_some_and(|(_, damage)| damage.unreadable.contains_key(&key))
    }

    /// Replaces all that is known of a replica by a tombstone in this segment.
    pub(super) fn destroy(&mut self, key: ReplicaKey, segment: u64) {
        self.replicas.remove(&key);
        self.tombstones.insert(key, segment);
    }

    /// Plans a read that needs no help of the writer. `None` if the first entry is not in a file, or if a queued record may
    /// remove it.
    pub(super) fn read_at_once(&mut self, key: ReplicaKey, indexes: Range<u64>, bytes_max: usize) -> Option<Arc<Read>> {
        if self.has_failed || self.removals.contains_key(&key) {
            return None;
        }
        let read = Arc::new(Some(self.read(key, indexes, bytes_max)).filter(|read| !read.runs.is_empty())?);
        self.reads.retain(|read| read.strong_count() > 0);
        self.reads.push(Arc::downgrade(&read));
        Some(read)
    }

    /// Plans a read of the entries that are in the files. It ends with a whole record, so that the next one need not read that
    /// record again.
    pub(super) fn read(&self, key: ReplicaKey, indexes: Range<u64>, bytes_max: usize) -> Read {
        let mut read = Read { key, bytes_max, runs: Vec::new() };
        let mut next = indexes.start;
        let mut bytes = 0;
        for run in self.replicas.get(&key).into_iter().flat_map(|replica| replica.runs_from(indexes.start)) {
            if next >= indexes.end || !run.indexes.contains(&next) || run.record.at >= self.written {
                break;
            }
            let run = run.part(next..run.indexes.end.min(indexes.end));
            bytes += run.bytes;
            if read.runs.len() == READ_RUNS_MAX || (bytes > bytes_max as u64 && !read.runs.is_empty()) {
                break;
            }
            next = run.indexes.end;
            read.runs.push(run);
        }
        read
    }

    /// The oldest segment that a read needs which has not ended.
    pub(super) fn oldest_segment_read(&self) -> Option<u64> {
        let reads = self.reads.iter().filter_map(Weak::upgrade);
        reads.filter_map(|read| read.runs.iter().map(|run| run.record.at.segment).min()).min()
    }

    /// The oldest segment with something that a start needs of a replica.
    pub(super) fn oldest_segment_needed(&self) -> Option<u64> {
        let entries = self.replicas.values().filter_map(ReplicaIndex::oldest_segment);
        let values = self.replicas.values().filter_map(|replica| replica.values.oldest_segment());
        entries.chain(values).chain(self.tombstones.kept().map(|(_, segment)| *segment)).min()
    }

    /// About how many bytes the records of the live entries have that are in segments before `limit`.
    pub(super) fn live_bytes(&self, limit: u64) -> u64 {
        self.replicas.values().map(|replica| replica.live_bytes(limit)).sum()
    }

    /// The replicas that have live entries in segments before `limit`.
    pub(super) fn holders(&self, limit: u64) -> impl Iterator<Item = Holder> {
        self.replicas.iter().filter_map(move |(&(group, replica), index)| {
            Some(Holder { group, replica, upto: index.last_before(limit)?, live_bytes: index.live_bytes(u64::MAX) })
        })
    }

    pub(super) fn usage(&self) -> LogUsage {
        let oldest = self.replicas.values().filter_map(ReplicaIndex::oldest_segment).min();
        LogUsage {
            file_bytes: self.file_bytes,
            live_bytes: self.live_bytes(u64::MAX),
            oldest: oldest.map_or_else(Vec::new, |segment| self.holders(segment + 1).collect()),
        }
    }

    /// What the log has of each replica. Leaves out replicas of which it has nothing.
    pub(super) fn all_recovered(&self) -> AllRecovered {
        let replicas = self.replicas.iter().map(|(key, replica)| (*key, replica.recovered()));
        let destroyed = self.tombstones.keys().map(|key| (key, Recovered::destroyed()));
        replicas.filter(|(_, recovered)| *recovered != Recovered::default()).chain(destroyed).collect()
    }
}
