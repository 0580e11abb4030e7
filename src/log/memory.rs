//! The log in memory: for nodes that store nothing on disk, and as the simulated disk of tests.
//!
//! [`MemoryLog::immediate`] makes every record durable at once. [`MemoryLog::simulated`] is a disk: a submitted record
//! waits until [`MemoryLog::sync`] is called, or until the disk's own task ([`MemoryLog::run`]) syncs it.
//! [`MemoryLog::crash`] loses records that still wait. The disk outlives the node: give it to the node again after a
//! restart.
//!
//! In production a node whose sync fails ends its process before any callback runs. So after a failed sync no callback
//! runs here either. The test that runs the node waits for [`MemoryLog::failed`] and then crashes the node.
//!
//! Invariants:
//! * of the records that were not synced, a crash loses the latest ones, in the order in which all replicas submitted
//!   them; so it never leaves a gap;
//! * a damaged record is never returned: [`LogEngine::recover`] fails and names it;
//! * everything follows from the order of calls and the given seeds.

use super::{
    DiskWait, EntrySource, Holder, LogCursor, LogDamage, LogEngine, LogUsage, NodeMeta, OnDurable, OnRead, Record,
    Recovered, ReplicaKey, extent::Extent, report, tombstones::Tombstones, waits::Waits,
};
use bytes::Bytes;
use meridian_base::{
    key::{PartitionId, ReplicaId},
    plant::{Bug, planted},
};
use meridian_env as env;
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use std::{
    borrow::Cow,
    collections::{BTreeMap, VecDeque},
    io,
    ops::Range,
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep, sleep_until},
};

/// Most records that may wait for a simulated disk. If there are more, the test has not started the disk's task.
pub const QUEUE_RECORDS: usize = 1 << 20;

/// The oldest of this many parts of the log stands for the oldest segment.
const SEGMENTS: u64 = 4;

/// One replica's log.
#[derive(Clone, Debug, Default)]
struct Replica {
    extent: Extent,
    /// All but the entries.
    values: Recovered,
    /// Each entry, after the bytes of all entries that the disk had got before it.
    entries: VecDeque<(u64, Bytes)>,
    /// Bytes of the entries.
    bytes: u64,
    /// Index of an entry that is damaged.
    damaged: Option<u64>,
    /// Whether a scrub or a read has met that entry.
    is_damage_found: bool,
}

impl Replica {
    /// Applies a record, and adds the bytes of its entries to `written`.
    fn apply(&mut self, record: &Record, written: &mut u64) -> io::Result<()> {
        let removed = self.extent.admit(record)?;
        self.damaged = self.damaged.filter(|index| !removed.contains(index));
        for _ in removed {
            let is_last = matches!(record, Record::Truncate { .. });
            let entry = if is_last { self.entries.pop_back() } else { self.entries.pop_front() };
            self.bytes -= entry.map_or(0, |(_, entry)| entry.len() as u64);
        }
        match record {
            Record::Append { entries, .. } => {
                for entry in entries {
                    self.entries.push_back((*written, entry.joined()));
                    *written += entry.count() as u64;
                    self.bytes += entry.count() as u64;
                }
            }
            Record::Rewrite { first, entries } => {
                for (index, entry) in (*first..).zip(entries) {
                    assert_eq!(self.entry(index), Some(&entry.joined()), "a rewrite changes no entry");
                    self.damaged.take_if(|damaged| *damaged == index);
                }
            }
            Record::Vote(vote) => self.values.vote = Some(vote.clone()),
            Record::Purge { upto, marker } => {
                self.values.purged = Some((*upto, marker.clone()));
                self.entries.shrink_to(2 * self.entries.len());
            }
            Record::Committed(hint) => self.values.committed = Some(hint.clone()),
            Record::Truncate { .. } | Record::Tombstone => {}
        }
        Ok(())
    }

    fn entry(&self, index: u64) -> Option<&Bytes> {
        let offset = usize::try_from(index.checked_sub(self.extent.live.start)?).ok()?;
        self.entries.get(offset).map(|(_, entry)| entry)
    }

    fn recovered(&self) -> Recovered {
        Recovered {
            entries: if self.entries.is_empty() { 0..0 } else { self.extent.live.clone() },
            sizes: self.entries.iter().map(|(_, entry)| entry.len() as u32).collect(),
            ..self.values.clone()
        }
    }
}

/// The logs of all replicas.
#[derive(Clone, Default)]
struct Logs {
    replicas: BTreeMap<ReplicaKey, Replica>,
    tombstones: Tombstones<()>,
    /// Bytes of all entries that were ever added.
    written: u64,
}

impl Logs {
    fn apply(&mut self, key: ReplicaKey, record: &Record) -> io::Result<()> {
        if *record == Record::Tombstone {
            self.replicas.remove(&key);
            self.tombstones.insert(key, ());
            self.tombstones.forget(|()| true);
            return Ok(());
        }
        if self.tombstones.contains(key) {
            return Err(Extent::destroyed());
        }
        self.replicas.entry(key).or_default().apply(record, &mut self.written)
    }

    /// As of a log on disk that is compacted as soon as half of it is dead.
    fn usage(&self) -> LogUsage {
        let live_bytes = self.replicas.values().map(|replica| replica.bytes).sum();
        let starts = self.replicas.values().filter_map(|replica| Some(replica.entries.front()?.0));
        let start = starts.min().unwrap_or(self.written);
        let limit = start + (self.written - start) / SEGMENTS;
        let holder = |(&(group, replica), log): (&ReplicaKey, &Replica)| {
            let last = log.entries.partition_point(|(position, _)| *position <= limit).checked_sub(1)?;
            Some(Holder { group, replica, upto: log.extent.live.start + last as u64, live_bytes: log.bytes })
        };
        let oldest = self.replicas.iter().filter_map(holder).collect();
        LogUsage { file_bytes: (self.written - start).min(2 * live_bytes), live_bytes, oldest }
    }
}

/// A record that has not been synced.
struct Waiting {
    key: ReplicaKey,
    record: Record,
    done: Option<OnDurable>,
}

#[derive(Default)]
struct Disk {
    durable: Logs,
    meta: BTreeMap<String, Bytes>,
    waiting: VecDeque<Waiting>,
    /// Set if the next sync is to fail.
    fail_next: Option<FailedSync>,
    /// Whether the disk has no space left.
    full: bool,
    /// Whether [`LogEngine::recover_replica`] fails.
    is_unreadable: bool,
    /// No sync ends before this.
    stalled_until: Option<Instant>,
    waits: Waits,
    /// Whether a sync is to run even without records. One that is running counts.
    is_probed: bool,
    failed: Option<Failed>,
    /// What is on the disk without the page cache. Set only with a planted bug: a sync had failed, and the node started
    /// again without writing the records of that sync again.
    without_page_cache: Option<Logs>,
}

/// A sync has failed. Until a crash nothing is written and no callback runs.
#[derive(Clone, Copy)]
struct Failed {
    why: &'static str,
    /// Number of waiting records that the node finds nevertheless when it starts again; see [`FailedSync::Kept`].
    kept: usize,
}

/// Which of the records of a failed sync the node finds when it starts again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailedSync {
    /// All, but only in the page cache. The node must write them again when it starts, or the next power loss loses
    /// them.
    Kept,
    /// None.
    Lost,
}

/// How long a sync of a simulated disk takes.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct SyncTime {
    /// Shortest usual time.
    pub min: Duration,
    /// Longest usual time.
    pub max: Duration,
    /// Probability of a slow sync, from 0 to 1.
    pub slow_share: f64,
    /// Longest time of a slow sync.
    pub slow_max: Duration,
}

impl Default for SyncTime {
    fn default() -> Self {
        Self {
            min: Duration::from_micros(300),
            max: Duration::from_millis(3),
            slow_share: 0.01,
            slow_max: Duration::from_millis(80),
        }
    }
}

/// Which of the records that were not synced a crash loses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lose {
    /// All.
    All,
    /// The last ones. Their number follows from the seed.
    Tail {
        /// Seed.
        seed: u64,
    },
    /// The last ones, and the first of these was being written. If it is an append, some of its first entries are
    /// found; otherwise it is lost.
    Torn {
        /// Seed.
        seed: u64,
    },
}

/// A log in memory.
pub struct MemoryLog {
    disk: Mutex<Disk>,
    immediate: bool,
    submitted: Notify,
    /// Notified when a sync has failed.
    failing: Notify,
}

impl MemoryLog {
    /// A log whose records are durable at once: callbacks run within `submit`.
    #[must_use]
    pub fn immediate() -> Self {
        Self { disk: Mutex::default(), immediate: true, submitted: Notify::new(), failing: Notify::new() }
    }

    /// A simulated disk.
    #[must_use]
    pub fn simulated() -> Self {
        Self { immediate: false, ..Self::immediate() }
    }

    /// Another disk with the durable content of this one.
    #[must_use]
    pub fn copy(&self) -> Self {
        let disk = self.disk.lock();
        let copy = Disk { durable: disk.durable.clone(), meta: disk.meta.clone(), ..Disk::default() };
        Self { disk: Mutex::new(copy), immediate: self.immediate, ..Self::immediate() }
    }

    /// Makes all waiting records durable and runs their callbacks.
    pub fn sync(&self) {
        let count = self.disk.lock().waiting.len();
        self.sync_first(count);
    }

    /// The task of the disk: syncs the waiting records again and again, and takes the given time for each sync. Spawn
    /// it in the scope of the node.
    pub async fn run(&self, time: SyncTime) {
        loop {
            let count = self.ready();
            let is_probed = self.disk.lock().is_probed;
            if count == 0 && !is_probed {
                self.submitted.notified().await;
                continue;
            }
            self.disk.lock().waits.begin();
            let mut rng = env::ScopeRng;
            let (min, max) = match rng.random_bool(time.slow_share.clamp(0.0, 1.0)) {
                true => (time.max, time.slow_max),
                false => (time.min, time.max),
            };
            sleep(min + max.saturating_sub(min).mul_f64(rng.random::<f64>())).await;
            while let Some(until) = self.stalled_until() {
                sleep_until(until).await;
            }
            self.disk.lock().waits.end();
            self.disk.lock().is_probed = false;
            self.sync_first(count);
        }
    }

    /// Number of records that the next sync would make durable.
    fn ready(&self) -> usize {
        let disk = self.disk.lock();
        if disk.failed.is_some() { 0 } else { disk.waiting.len() }
    }

    fn stalled_until(&self) -> Option<Instant> {
        self.disk.lock().stalled_until.filter(|until| Instant::now() < *until)
    }

    fn sync_first(&self, count: usize) {
        let mut disk = self.disk.lock();
        let count = count.min(disk.waiting.len());
        if count == 0 || disk.failed.is_some() {
            return;
        }
        let fault = disk.fail_next.take();
        if fault.is_some() && planted(Bug::FsyncErrorIgnored) {
            let batch: Vec<Waiting> = disk.waiting.drain(..count).collect();
            drop(disk);
            batch.into_iter().for_each(|lost| report(lost.key, Ok(()), lost.done));
            return;
        }
        if disk.full || fault.is_some() {
            let kept = if fault == Some(FailedSync::Kept) { count } else { 0 };
            self.fail(&mut disk, kept);
            return;
        }
        let batch: Vec<Waiting> = disk.waiting.drain(..count).collect();
        let mut outcomes = Vec::with_capacity(batch.len());
        for Waiting { key, record, done } in batch {
            outcomes.push((key, disk.durable.apply(key, &record), done));
        }
        drop(disk);
        for (key, result, done) in outcomes {
            report(key, result, done);
        }
    }

    fn fail(&self, disk: &mut Disk, kept: usize) {
        let why = if disk.full { "no space on the disk" } else { "the sync failed" };
        disk.failed = Some(Failed { why, kept });
        self.failing.notify_waiters();
    }

    /// Makes the next sync fail. From then until a crash, nothing is written or acknowledged. `left` says whether the
    /// node finds the records of the failed sync when it starts again. Later records are lost.
    pub fn fail_next_sync(&self, left: FailedSync) {
        self.disk.lock().fail_next = Some(left);
    }

    /// Fills the disk, or frees it again. While it is full every sync fails, and so does [`NodeMeta::put_meta`], also
    /// after a restart of the node.
    pub fn set_full(&self, full: bool) {
        self.disk.lock().full = full;
    }

    /// Makes [`LogEngine::recover_replica`] fail, as a bad sector does on a real disk, or lets it work again.
    pub fn set_unreadable(&self, is_unreadable: bool) {
        self.disk.lock().is_unreadable = is_unreadable;
    }

    /// Makes the disk hang for this long: no sync ends. (In production a node stops when its disk hangs for a minute.)
    pub fn stall(&self, time: Duration) {
        self.disk.lock().stalled_until = Some(Instant::now() + time);
    }

    /// Waits until a sync has failed, and returns why. In production the process has ended at this moment.
    pub async fn failed(&self) -> &'static str {
        loop {
            let failing = self.failing.notified();
            if let Some(failed) = self.disk.lock().failed {
                return failed.why;
            }
            failing.await;
        }
    }

    /// Damages a durable entry, chosen by the seed. Returns its description, or `None` if there is no entry.
    pub fn inject_bit_rot(&self, seed: u64) -> Option<String> {
        let mut disk = self.disk.lock();
        let count: usize = disk.durable.replicas.values().map(|replica| replica.entries.len()).sum();
        let mut nth = StdRng::seed_from_u64(seed).random_range(0..count.max(1));
        for (key, replica) in &mut disk.durable.replicas {
            if let Some(index) = replica.extent.live.clone().nth(nth) {
                replica.damaged = Some(index);
                replica.is_damage_found = false;
                return Some(entry_at(*key, index));
            }
            nth -= replica.entries.len();
        }
        None
    }

    /// Undoes [`Self::inject_bit_rot`]. Returns whether an entry was still damaged.
    pub fn remove_bit_rot(&self) -> bool {
        self.disk.lock().durable.replicas.values_mut().filter_map(|replica| replica.damaged.take()).count() > 0
    }

    /// Number of records that wait for a sync.
    #[must_use]
    pub fn unsynced(&self) -> usize {
        self.disk.lock().waiting.len()
    }

    /// Power loss: records that were not synced are lost as `lose` says, or as [`Self::fail_next_sync`] said if a sync
    /// has failed. Their callbacks are dropped. A stall ends; missing space and damage remain.
    pub fn crash(&self, lose: Lose) {
        let mut disk = self.disk.lock();
        let waiting = std::mem::take(&mut disk.waiting);
        let failed = disk.failed.take();
        disk.waits = Waits::default();
        (disk.fail_next, disk.stalled_until) = (None, None);
        let (records, dones): (Vec<_>, Vec<_>) =
            waiting.into_iter().map(|Waiting { key, record, done }| ((key, record), done)).unzip();
        let survivors = match failed {
            Some(failed) => {
                if failed.kept > 0 && planted(Bug::PageCacheTrusted) {
                    disk.without_page_cache = Some(disk.durable.clone());
                }
                records.into_iter().take(failed.kept).collect()
            }
            None => match disk.without_page_cache.take() {
                // The records of the failed sync are lost now. Later ones would follow a gap.
                Some(on_disk) => {
                    disk.durable = on_disk;
                    Vec::new()
                }
                None => survivors(records, lose),
            },
        };
        for (key, record) in survivors {
            // A record that cannot follow those before it would have been refused without the crash too.
            let _ = disk.durable.apply(key, &record);
        }
        drop(disk);
        drop(dones); // After the lock is released: dropping a callback may run any code.
    }
}

/// The records that are found after a crash, of those that were not synced.
fn survivors(mut records: Vec<(ReplicaKey, Record)>, lose: Lose) -> Vec<(ReplicaKey, Record)> {
    let (seed, torn) = match lose {
        Lose::All => return Vec::new(),
        Lose::Tail { seed } => (seed, false),
        Lose::Torn { seed } => (seed, true),
    };
    let mut rng = StdRng::seed_from_u64(seed);
    let lost = records.split_off(rng.random_range(0..=records.len())).into_iter().next();
    if let (true, Some((key, Record::Append { first, mut entries }))) = (torn, lost) {
        entries.truncate(rng.random_range(0..=entries.len().saturating_sub(1)));
        records.push((key, Record::Append { first, entries }));
    }
    records
}

fn damage_at(key: ReplicaKey, index: u64) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("simulated log: damaged: {}", entry_at(key, index)))
}

fn entry_at(key: ReplicaKey, index: u64) -> String {
    format!("entry {index} of {} {}", key.0, key.1)
}

/// The first of `entries`, and as many after it as fit into `bytes_max` bytes together with it.
fn within<'a>(entries: impl Iterator<Item = &'a Bytes>, bytes_max: usize) -> impl Iterator<Item = &'a Bytes> {
    let mut bytes = 0;
    entries.take_while(move |entry| {
        let first = bytes == 0;
        bytes += entry.len();
        first || bytes <= bytes_max
    })
}

impl EntrySource for MemoryLog {
    /// Also reads entries that were not synced. Fails if one of `indexes` is damaged.
    fn read(&self, group: PartitionId, replica: ReplicaId, indexes: Range<u64>, bytes_max: usize, done: OnRead) {
        let key = (group, replica);
        let damaged = self.disk.lock().durable.replicas.get_mut(&key).and_then(|replica| {
            let index = replica.damaged.filter(|index| indexes.contains(index))?;
            replica.is_damage_found = true;
            Some(index)
        });
        if let Some(index) = damaged {
            return done(Err(damage_at(key, index)));
        }
        let entries = {
            let disk = self.disk.lock();
            let mut known = disk.durable.replicas.get(&key).map_or_else(Cow::default, Cow::Borrowed);
            for waiting in disk.waiting.iter().filter(|waiting| waiting.key == key) {
                // A refused record changes nothing.
                let _ = known.to_mut().apply(&waiting.record, &mut 0);
            }
            within(indexes.map_while(|index| known.entry(index)), bytes_max).cloned().collect()
        };
        done(Ok(entries));
    }
}

impl LogEngine for MemoryLog {
    fn submit(&self, group: PartitionId, replica: ReplicaId, record: Record, done: Option<OnDurable>) {
        let key = (group, replica);
        let mut disk = self.disk.lock();
        if self.immediate {
            let result = disk.durable.apply(key, &record);
            drop(disk);
            report(key, result, done);
            return;
        }
        if disk.waiting.len() >= QUEUE_RECORDS {
            drop(disk);
            report(key, Err(io::Error::other("the queue of the simulated disk is full")), done);
            return;
        }
        disk.waiting.push_back(Waiting { key, record, done });
        drop(disk);
        self.submitted.notify_one();
    }

    fn usage(&self) -> LogUsage {
        self.disk.lock().durable.usage()
    }

    fn disk_wait(&self) -> DiskWait {
        self.disk.lock().waits.current()
    }

    fn scrub(&self, _cursor: &mut LogCursor) -> io::Result<Option<u64>> {
        self.disk.lock().durable.replicas.values_mut().for_each(|replica| replica.is_damage_found = true);
        Ok(None)
    }

    fn damage(&self) -> Option<LogDamage> {
        let disk = self.disk.lock();
        let found = disk.durable.replicas.iter().filter(|(_, replica)| replica.is_damage_found);
        let unreadable: BTreeMap<_, _> = found.filter_map(|(key, replica)| Some((*key, replica.damaged?))).collect();
        let (key, index) = unreadable.first_key_value()?;
        Some(LogDamage { what: damage_at(*key, *index).to_string(), unreadable })
    }

    fn probe(&self) {
        self.disk.lock().is_probed = true;
        self.submitted.notify_one();
    }

    /// A simulated disk returns only the records that were synced.
    fn recover(&self) -> io::Result<BTreeMap<ReplicaKey, Recovered>> {
        let mut disk = self.disk.lock();
        let Logs { replicas, tombstones, written } = &mut disk.durable;
        for replica in replicas.values_mut().filter(|_| planted(Bug::DamageTakenForTornTail)) {
            if let Some(from) = replica.damaged.take() {
                replica.apply(&Record::Truncate { from }, written)?;
            }
        }
        if let Some((key, index)) = replicas.iter().find_map(|(key, replica)| Some((*key, replica.damaged?))) {
            return Err(damage_at(key, index));
        }
        let found = replicas.iter().map(|(key, replica)| (*key, replica.recovered()));
        let destroyed = tombstones.keys().map(|key| (key, Recovered::destroyed()));
        Ok(found.filter(|(_, found)| *found != Recovered::default()).chain(destroyed).collect())
    }

    fn recover_replica(&self, group: PartitionId, replica: ReplicaId) -> io::Result<Recovered> {
        let disk = self.disk.lock();
        if disk.is_unreadable {
            return Err(io::Error::other("the log cannot be read"));
        }

        let logs = &disk.durable;
        if logs.tombstones.contains((group, replica)) {
            return Ok(Recovered::destroyed());
        }
        Ok(logs.replicas.get(&(group, replica)).map(Replica::recovered).unwrap_or_default())
    }
}

impl NodeMeta for MemoryLog {
    fn put_meta(&self, name: &str, value: Bytes) -> io::Result<()> {
        let mut disk = self.disk.lock();
        if disk.full {
            self.fail(&mut disk, 0);
            return Err(io::ErrorKind::StorageFull.into());
        }
        disk.meta.insert(name.to_owned(), value);
        Ok(())
    }

    fn get_meta(&self, name: &str) -> Option<Bytes> {
        self.disk.lock().meta.get(name).cloned()
    }
}

impl std::fmt::Debug for MemoryLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemoryLog").field("immediate", &self.immediate).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
