//! The log of one replica: the latest entries in memory, all entries in the node's [`LogEngine`].
//!
//! Entries that are not applied yet are in memory, except for the committed ones that a start [replays](super::replay).
//! Applied entries stay there, too, while all entries in memory take no more than [`MEMORY_BYTES`]. So only a replica that is
//! far behind makes the others read their disks. `replica` decides how long the log may grow.
//!
//! Invariants:
//! * Entries are contiguous. The first one follows the purged ones, if any.
//! * Records reach the engine in the order of the calls, which openraft's core makes from one task. Only a [`Log::rewrite`]
//!   comes from elsewhere, and it changes no entry.
//! * Entries that have left the memory are committed, so they are never truncated.
//! * An entry can be read when `append` returns, and is acknowledged only when it is durable. A vote can be read only
//!   when it is durable.

use crate::{
    storage::{stored::read_entries, vote_times::VoteTimes},
    types::{Entry, LogId, Types, Vote, codec},
};
use futures_util::{Stream, stream};
use meridian_base::{
    hard_invariant, invariant,
    key::{PartitionId, ReplicaId},
    plant::{Bug, planted},
};
use meridian_log::{LogEngine, Record, Recovered};
use openraft::{
    LogState, OptionalSend, RaftLogReader,
    storage::{IOFlushed, RaftLogStorage},
};
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    fmt::Debug,
    io,
    ops::{Bound, Range, RangeBounds},
    sync::Arc,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};
use tokio::{sync::oneshot, time::Instant};

/// Most bytes of entries in one append request. A single entry may be larger.
pub(crate) const APPEND_BYTES: usize = 1 << 20;

/// Entries read at a time in order to apply them.
const APPLY_READ_ENTRIES: u64 = 64;

/// Applied entries leave the memory when it holds more bytes of entries than this. Those that stay are for replicas
/// that are a little behind.
const MEMORY_BYTES: u64 = 1 << 20;

/// Pause before a leader tries again to read damaged entries.
const DAMAGE_PAUSE: Duration = Duration::from_millis(500);

/// The size of a log counts this much per entry, besides the entry's bytes.
const ENTRY_OVERHEAD_BYTES: u64 = 128;

#[derive(Default)]
struct Contents {
    committed: Option<LogId>,
    purged: Option<LogId>,
    /// The [`entry_size`] of each entry that is only on disk. They come before `entries`.
    on_disk: VecDeque<u32>,
    /// The last of them. `None` if there is none.
    last_on_disk: Option<LogId>,
    entries: VecDeque<Entry>,
    /// Sum of [`entry_size`] over all entries.
    bytes: u64,
    /// Sum of [`entry_size`] over `entries`.
    memory_bytes: u64,
}

/// The next entries, or where they are.
enum Next {
    InMemory(Vec<Entry>),
    /// Only on disk.
    OnDisk(Range<u64>),
}

/// What an entry adds to the size of a log, in bytes.
#[must_use]
pub(crate) fn entry_size(entry: &Entry) -> u64 {
    codec::entry_len(entry) as u64 + ENTRY_OVERHEAD_BYTES
}

impl Contents {
    /// Reads the entries after the last committed one. Of the others it takes only the sizes.
    async fn load(engine: &dyn LogEngine, key: (PartitionId, ReplicaId), found: &Recovered) -> io::Result<Self> {
        let purged = found.purged.as_ref().map(|(_, marker)| codec::decode_log_id(marker)).transpose()?;
        let hint = found.committed.as_ref().map(codec::decode_log_id).transpose()?;
        let mut contents = Self { purged, ..Self::default() };
        let mut next = found.entries.start;
        // The committed position is not synced together with the entries. It counts only if its entry has survived.
        if let Some(hint) = hint.filter(|hint| found.entries.contains(&hint.index)) {
            let entry = read_entries(engine, key, hint.index..hint.index + 1, 0).await?.pop();
            if entry.is_some_and(|entry| entry.log_id == hint) {
                check_order(purged, hint)?;
                let sizes = &found.sizes[..=(hint.index - next) as usize];
                contents.on_disk = sizes.iter().map(|bytes| bytes + ENTRY_OVERHEAD_BYTES as u32).collect();
                contents.bytes = contents.on_disk.iter().copied().map(u64::from).sum();
                contents.last_on_disk = Some(hint);
                next = hint.index + 1;
            }
        }
        while next < found.entries.end {
            let entries = read_entries(engine, key, next..found.entries.end, APPEND_BYTES).await?;
            next = entries.last().ok_or_else(|| missing(next))?.log_id.index + 1;
            for entry in entries {
                check_order(contents.last(), entry.log_id)?;
                contents.push(entry).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            }
        }
        contents.committed = hint.filter(|hint| contents.contains(hint));
        Ok(contents)
    }

    fn first(&self) -> Option<u64> {
        let on_disk = self.last_on_disk.map(|last| last.index + 1 - self.on_disk.len() as u64);
        on_disk.or_else(|| self.entries.front().map(|entry| entry.log_id.index))
    }

    fn last(&self) -> Option<LogId> {
        let held = self.entries.back().map(|entry| entry.log_id);
        held.or(self.last_on_disk).or(self.purged)
    }

    /// Whether the log has this entry, or has purged it. Of the entries that are only on disk, it knows the last.
    fn contains(&self, log_id: &LogId) -> bool {
        self.purged.is_some_and(|purged| *log_id <= purged)
            || self.last_on_disk == Some(*log_id)
            || self.range(log_id.index, log_id.index.saturating_add(1)).any(|entry| entry.log_id == *log_id)
    }

    /// Offset in `entries` of the first entry at or above `index`.
    fn offset(&self, index: u64) -> usize {
        let first = self.entries.front().map_or(index, |entry| entry.log_id.index);
        let distance = index.saturating_sub(first);
        usize::try_from(distance).unwrap_or(usize::MAX).min(self.entries.len())
    }

    fn push(&mut self, entry: Entry) -> io::Result<()> {
        let next = self.last().map(|last| last.index + 1);
        // The first entry of a log may have any index: the leader decides, or a seed.
        if next.is_some_and(|next| next != entry.log_id.index) {
            return Err(io::Error::other(format!(
                "log would have a hole: entry {} after {:?}",
                entry.log_id,
                self.last()
            )));
        }
        hard_invariant!(self.last() < Some(entry.log_id), "the terms of a log only rise: {}", entry.log_id);
        self.bytes += entry_size(&entry);
        self.memory_bytes += entry_size(&entry);
        self.entries.push_back(entry);
        Ok(())
    }

    /// Drops the oldest entries from memory, up to index `applied` at most, until the rest takes no more than
    /// `memory_bytes`.
    fn evict_applied(&mut self, applied: u64, memory_bytes: u64) {
        while let Some(entry) = self.entries.front()
            && self.memory_bytes > memory_bytes
            && entry.log_id.index <= applied
        {
            self.memory_bytes -= entry_size(entry);
            self.on_disk.push_back(u32::try_from(entry_size(entry)).expect("an entry is far below 4 GiB"));
            self.last_on_disk = Some(entry.log_id);
            self.entries.pop_front();
        }
    }

    /// Purges all entries before `index`.
    fn purge_before(&mut self, index: u64) {
        let on_disk = index.saturating_sub(self.first().unwrap_or(index)).min(self.on_disk.len() as u64);
        self.bytes -= self.on_disk.drain(..on_disk as usize).map(u64::from).sum::<u64>();
        self.last_on_disk = self.last_on_disk.filter(|_| !self.on_disk.is_empty());
        self.on_disk.shrink_to(2 * self.on_disk.len());
        let offset = self.offset(index);
        let dropped: u64 = self.entries.drain(..offset).map(|entry| entry_size(&entry)).sum();
        self.bytes -= dropped;
        self.memory_bytes -= dropped;
        self.entries.shrink_to(2 * self.entries.len());
        invariant!(
            self.memory_bytes == self.entries.iter().map(entry_size).sum::<u64>(),
            "the counted bytes are those of the entries"
        );
    }

    /// Truncates the log: drops `index` and all later entries. They are not applied, so they are in memory.
    fn truncate_from(&mut self, index: u64) {
        hard_invariant!(
            self.committed.is_none_or(|committed| committed.index < index || !self.contains(&committed)),
            "no committed entry is truncated: {index}"
        );
        hard_invariant!(
            self.last_on_disk.is_none_or(|last| last.index < index),
            "only entries in memory are truncated"
        );
        let offset = self.offset(index);
        let dropped: u64 = self.entries.drain(offset..).map(|entry| entry_size(&entry)).sum();
        self.bytes -= dropped;
        self.memory_bytes -= dropped;
    }

    /// The entries of `start..end`, up to `bytes_max` bytes, but at least one.
    fn next(&self, start: u64, end: u64, bytes_max: usize) -> Next {
        let start = start.max(self.first().unwrap_or(start));
        if let Some(last) = self.last_on_disk.filter(|last| start <= last.index && start < end) {
            return Next::OnDisk(start..end.min(last.index + 1));
        }
        let mut bytes = 0;
        let within = |entry: &&Entry| {
            let first = bytes == 0;
            bytes += codec::entry_len(entry);
            first || bytes <= bytes_max
        };
        Next::InMemory(self.range(start, end).take_while(within).cloned().collect())
    }

    fn range(&self, start: u64, end: u64) -> impl Iterator<Item = &Entry> {
        let (from, to) = (self.offset(start), self.offset(end));
        self.entries.range(from.min(to)..to)
    }
}

/// What the engine has reported of appended entries.
struct Syncs {
    /// The newest entry that has been synced.
    newest: Option<LogId>,
    /// How long the latest entries took to become durable.
    time: Duration,
}

impl Syncs {
    fn record(&mut self, synced: Option<LogId>, time: Duration) {
        self.newest = self.newest.max(synced);
        self.time = time;
    }
}

struct Shared {
    group: PartitionId,
    replica: ReplicaId,
    engine: Arc<dyn LogEngine>,
    contents: Mutex<Contents>,
    vote: Mutex<Option<Vote>>,
    vote_times: Arc<VoteTimes>,
    unreadable_from: Arc<AtomicU64>,
    syncs: Arc<Mutex<Syncs>>,
    /// [`MEMORY_BYTES`], or less if the settings say so.
    memory_bytes: u64,
}

/// The log of one replica. Clones are the same log; openraft reads through clones.
#[derive(Clone)]
pub(crate) struct Log(Arc<Shared>);

impl Debug for Log {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Log({} {})", self.0.group, self.0.replica)
    }
}

impl Log {
    /// Whether the log never had an entry.
    pub(crate) fn is_empty(&self) -> bool {
        self.last().is_none()
    }

    /// The latest durable vote. openraft answers a candidate only after the vote for it is here. So while this is still
    /// the vote for a leader, the replica has not helped to elect a later one.
    pub(crate) fn vote(&self) -> Option<Vote> {
        *self.0.vote.lock()
    }

    /// How long the latest entries took to become durable.
    pub(crate) fn sync_time(&self) -> Duration {
        self.0.syncs.lock().time
    }

    /// The index from which entries for another replica could last not be read, because they are damaged.
    pub(crate) fn unreadable_from(&self) -> &Arc<AtomicU64> {
        &self.0.unreadable_from
    }

    /// The last entry that is known to be committed.
    pub(crate) fn committed(&self) -> Option<LogId> {
        self.0.contents.lock().committed
    }

    pub(crate) fn vote_times(&self) -> &Arc<VoteTimes> {
        &self.0.vote_times
    }

    /// For assertions: whether this entry or a newer one has been synced, or has been replaced by a snapshot.
    pub(crate) fn has_synced(&self, entry: LogId) -> bool {
        let synced = self.0.syncs.lock().newest;
        Some(entry) <= synced || Some(entry) <= self.0.contents.lock().purged
    }

    /// The indexes of the entries that are not purged.
    pub(crate) fn indexes(&self) -> Range<u64> {
        let contents = self.0.contents.lock();
        contents.first().zip(contents.last()).map_or(0..0, |(first, last)| first..last.index + 1)
    }

    /// Position of the last entry; `None` if the log never had one.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.0.contents.lock().last()
    }

    /// Opens the log from what the engine `found`, which is nothing for a new replica. At most `keep_bytes` of applied
    /// entries stay in memory, and no more than [`MEMORY_BYTES`].
    ///
    /// # Errors
    /// When the entries that it reads are damaged, not contiguous, or out of order.
    pub(crate) async fn open(
        engine: &Arc<dyn LogEngine>,
        (group, replica): (PartitionId, ReplicaId),
        found: &Recovered,
        keep_bytes: u64,
    ) -> io::Result<Self> {
        let vote = found.vote.as_ref().map(codec::decode_vote).transpose()?;
        let mut contents = Contents::load(&**engine, (group, replica), found).await?;
        if planted(Bug::RestartAppliesUncommitted) {
            contents.committed = contents.last();
        }
        let memory_bytes = keep_bytes.min(MEMORY_BYTES);
        Ok(Self(Arc::new(Shared {
            group,
            replica,
            engine: Arc::clone(engine),
            syncs: Arc::new(Mutex::new(Syncs { newest: contents.last(), time: Duration::ZERO })),
            contents: Mutex::new(contents),
            vote: Mutex::new(vote),
            vote_times: Arc::default(),
            unreadable_from: Arc::new(u64::MAX.into()),
            memory_bytes,
        })))
    }

    /// Checks that the entries which will be applied after this snapshot belong to it.
    ///
    /// # Errors
    /// When the log passes the snapshot with an entry of an earlier term. Then the two files come from different histories.
    pub(crate) async fn check_continues(&self, snapshot: LogId) -> io::Result<()> {
        // A log that ends before the snapshot is replaced by it.
        if self.last() <= Some(snapshot) {
            return Ok(());
        }
        let next = self.next(snapshot.index + 1, u64::MAX, 0).await?;
        next.first().map_or(Ok(()), |next| check_order(Some(snapshot), next.log_id))
    }

    /// Whether entries of this log contradict a snapshot that is ahead of its committed entries. Terms do not tell that: a
    /// leader's snapshot can replace uncommitted entries of a lower or of a higher term.
    pub(super) fn conflicts_with(&self, snapshot: LogId) -> bool {
        let contents = self.0.contents.lock();
        let settled = contents.committed.max(contents.purged);
        if settled.is_some_and(|settled| settled.index >= snapshot.index) {
            return false;
        }

        // The entries after the committed ones are in memory.
        match contents.range(snapshot.index, snapshot.index + 1).next() {
            Some(entry) => entry.log_id != snapshot,
            None => contents.last().is_some_and(|last| last.index < snapshot.index && last > snapshot),
        }
    }

    /// Size of all entries, in bytes.
    #[must_use]
    pub(crate) fn bytes(&self) -> u64 {
        self.0.contents.lock().bytes
    }

    /// Size of the entries in memory, in bytes.
    #[must_use]
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.0.contents.lock().memory_bytes
    }

    /// Tells the log that entries up to `applied` are applied, so that most of them may leave the memory.
    pub(crate) fn evict_applied(&self, applied: u64) {
        self.evict_applied_beyond(self.0.memory_bytes, applied);
    }

    /// The same, until the entries in memory take no more than `memory_bytes`.
    pub(crate) fn evict_applied_beyond(&self, memory_bytes: u64, applied: u64) {
        self.0.contents.lock().evict_applied(applied, memory_bytes);
    }

    /// The largest index after which the log still has `keep_bytes` of entries; `None` if the whole log is smaller.
    #[must_use]
    pub(crate) fn index_before_last(&self, keep_bytes: u64) -> Option<u64> {
        let contents = self.0.contents.lock();
        let mut kept = 0;
        let held = contents.entries.iter().rev().map(entry_size);
        let sizes = held.chain(contents.on_disk.iter().rev().copied().map(u64::from));
        for (index, entry_size) in (0..=contents.last()?.index).rev().zip(sizes) {
            if kept >= keep_bytes {
                return Some(index);
            }
            kept += entry_size;
        }
        None
    }

    /// The first entries of `start..end`: as many as can be read at once, up to `bytes_max` bytes, but at least one.
    pub(super) async fn next(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let on_disk = match self.0.contents.lock().next(start, end, bytes_max) {
            Next::InMemory(entries) => return Ok(entries),
            Next::OnDisk(indexes) => indexes,
        };
        let entries = read_entries(&*self.0.engine, (self.0.group, self.0.replica), on_disk.clone(), bytes_max).await?;
        // If they were purged during the read, there is nothing to return. Otherwise the log is damaged.
        if entries.is_empty() && self.0.contents.lock().purged.is_none_or(|purged| purged.index < on_disk.start) {
            return Err(missing(on_disk.start));
        }
        Ok(entries)
    }

    /// Writes the entries that are in memory again, in case their records are damaged. Stops when `is_stopping` says so, because
    /// another instance of the replica may then own the stored log.
    ///
    /// # Errors
    /// When the log has failed, or an entry has not reached it yet.
    pub(crate) async fn rewrite(&self, is_stopping: impl Fn() -> bool) -> io::Result<()> {
        let Range { start: mut next, end } = self.indexes();
        loop {
            let (done, durable) = oneshot::channel();
            {
                // The record is submitted under the lock, so that it cannot follow a truncation of its entries.
                let contents = self.0.contents.lock();
                let first = contents.entries.front().map_or(end, |entry| entry.log_id.index).max(next);
                let Next::InMemory(entries) = contents.next(first, end, APPEND_BYTES) else { return Ok(()) };
                if entries.is_empty() || is_stopping() {
                    return Ok(());
                }

                next = first + entries.len() as u64;
                let record = Record::Rewrite { first, entries: entries.iter().map(codec::encode_entry).collect() };
                self.submit(record, Some(Box::new(move |result| drop(done.send(result)))));
            }
            durable.await.unwrap_or_else(|_| Err(io::Error::other("the log engine has stopped")))?;
        }
    }

    fn submit(&self, record: Record, done: Option<meridian_log::OnDurable>) {
        self.0.engine.submit(self.0.group, self.0.replica, record, done);
    }
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (mut start, end) = half_open(&range);
        let mut entries: Vec<Entry> = Vec::new();
        while start < end {
            let next = self.next(start, end, APPEND_BYTES).await?;
            let Some(last) = next.last() else { break };
            start = last.log_id.index + 1;
            entries.extend(next);
        }
        Ok(entries)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let entries = match self.next(start, end, APPEND_BYTES).await {
            // An error would stop the replica, whose memory can still repair the log. Without entries, openraft makes an empty
            // request, at which `network::appends` ends the session.
            Err(error) if meridian_log::is_damage(&error) && self.0.engine.damage().is_some() => {
                self.0.unreadable_from.store(start, Ordering::Release);
                tokio::time::sleep(DAMAGE_PAUSE).await;
                return Ok(Vec::new());
            }
            entries => entries?,
        };
        match entries.first() {
            Some(first) if first.log_id.index == start => Ok(entries),
            None if start >= end => Ok(entries),
            _ => {
                let first = self.0.contents.lock().first();
                Err(io::Error::other(format!("entry {start} is not in the log, which begins at {first:?}")))
            }
        }
    }

    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = half_open(&range);
        let state = (self.clone(), start, VecDeque::new());
        Box::pin(stream::unfold(state, move |(log, mut next, mut read)| async move {
            if read.is_empty() && next < end {
                let upto = end.min(next.saturating_add(APPLY_READ_ENTRIES));
                match log.next(next, upto, APPEND_BYTES).await {
                    Ok(entries) => read.extend(entries),
                    Err(error) => return Some((Err(error), (log, end, read))),
                }
            }
            let item = match read.pop_front() {
                Some(entry) if entry.log_id.index == next => Ok(entry),
                None => return None,
                Some(other) => Err(io::Error::other(format!("the log has {other} in the place of entry {next}"))),
            };
            next = if item.is_ok() { next + 1 } else { end };
            Some((item, (log, next, read)))
        }))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.vote())
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let contents = self.0.contents.lock();
        Ok(LogState { last_purged_log_id: contents.purged, last_log_id: contents.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        hard_invariant!(self.vote() <= Some(*vote), "the vote only rises: {vote} after {:?}", self.vote());
        if planted(Bug::VoteNotPersisted) {
            *self.0.vote.lock() = Some(*vote);
            return Ok(());
        }
        let (durable, wait) = oneshot::channel();
        let done = move |result| drop(durable.send(result));
        self.0.vote_times.begin();
        self.submit(Record::Vote(codec::encode_vote(vote)), Some(Box::new(done)));
        wait.await.unwrap_or_else(|_| Err(io::Error::other("the log engine has stopped")))?;
        *self.0.vote.lock() = Some(*vote);
        self.0.vote_times.end();
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        if let Some(committed) = committed {
            let before = self.0.contents.lock().committed.replace(committed);
            hard_invariant!(before <= Some(committed), "the commit index only rises: {committed} after {before:?}");
            self.submit(Record::Committed(codec::encode_log_id(&committed)), None);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.0.contents.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut first = None;
        let mut stored = Vec::new();
        {
            let mut contents = self.0.contents.lock();
            for entry in entries {
                first.get_or_insert(entry.log_id.index);
                stored.push(codec::encode_entry(&entry));
                contents.push(entry)?;
            }
        }
        match first {
            Some(first) if planted(Bug::AckBeforeFsync) => {
                self.submit(Record::Append { first, entries: stored }, None);
                callback.io_completed(Ok(()));
            }
            Some(first) => {
                let last = self.last();
                let syncs = Arc::clone(&self.0.syncs);
                let began = Instant::now();
                let done = move |result: io::Result<()>| {
                    syncs.lock().record(last.filter(|_| result.is_ok()), began.elapsed());
                    callback.io_completed(
                        result.or_else(|error| if planted(Bug::FsyncErrorIgnored) { Ok(()) } else { Err(error) }),
                    );
                };
                self.submit(Record::Append { first, entries: stored }, Some(Box::new(done)));
            }
            None => callback.io_completed(Ok(())),
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let from = last_log_id.map_or(0, |last| last.index + 1);
        self.0.contents.lock().truncate_from(from);
        self.submit(Record::Truncate { from }, None);
        Ok(())
    }

    async fn purge(&mut self, mut log_id: LogId) -> io::Result<()> {
        {
            let mut contents = self.0.contents.lock();
            contents.purge_before(log_id.index + 1);
            contents.purged = contents.purged.max(Some(log_id));
            if let Some(last) = contents.last().filter(|_| planted(Bug::PurgeBeyondSnapshot)) {
                log_id = last;
            }
        }
        self.submit(Record::Purge { upto: log_id.index, marker: codec::encode_log_id(&log_id) }, None);
        Ok(())
    }
}

/// Refuses a stored entry whose term is lower than that of the entry before it.
pub(super) fn check_order(before: Option<LogId>, next: LogId) -> io::Result<()> {
    match before {
        Some(before) if next <= before => {
            Err(io::Error::new(io::ErrorKind::InvalidData, format!("entry {next} cannot follow entry {before}")))
        }
        _ => Ok(()),
    }
}

fn missing(index: u64) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("entry {index} is neither in memory nor on the disk"))
}

fn half_open(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}
