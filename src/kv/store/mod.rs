//! One replica's copy of a partition: applies the entries of the partition's log and answers reads.
//!
//! | file | what the store does there |
//! |---|---|
//! | `apply` | applies a batch of writes |
//! | `effort` | estimates how long that takes |
//! | `steps` | applies the steps of transactions over several partitions |
//! | `deletions` | deletes the ranges of a transaction |
//! | `locks` | says which rows these transactions lock |
//! | `key_set` | says whether an entry can change the rows of a read |
//! | `expiry` | removes rows whose time to live has ended, and tells leaders which rows are due |
//! | `tidy` | does the upkeep that entries have left over, in steps |
//! | `reshape` | applies a split, a merge or another change of what the partition owns |
//! | `scan` | reads a page of a range |
//! | `changes` | reads what has changed lately |
//! | `etcd/` | answers and applies the requests of etcd's API |
//! | `scrub` | finds rows that have changed in memory |
//! | `stopped` | prepares the rows of a cluster that does not run for a backup |
//! | `planted` | makes mistakes on purpose, when a test asks for it |
//! | this one | reads single rows, takes and restores snapshots |

mod apply;
mod audit;
mod changes;
mod deletions;
mod effort;
mod etcd;
mod expiry;
mod groups;
mod key_set;
mod locks;
mod offset;
mod past;
mod planted;
mod reshape;
mod scan;
mod scrub;
mod steps;
mod stopped;
mod tidy;

pub use changes::{Changes, ChangesSpec, NoChanges};
pub use etcd::{EtcdExport, EtcdRead, EtcdView, EventBudget, EventFilter};
pub use key_set::KeySet;
pub use locks::OpenTransaction;
pub use past::{NoRows, PastPage};
pub use reshape::Child;
pub use scan::{Page, SCAN_EXAMINED_MAX, ScanSpec, ScannedRow};
pub use stopped::end_transactions;

use super::bounds::{Bounds, NotOwned};
use super::checks::{Checks, Failed};
use super::records::Records;
use super::session::{SessionLimits, Sessions};
use super::snapshot::{Restore, RunningSnapshot, SnapshotError};
use super::state::State;
use super::table::{Garbage, Row, RowRef, Table};
use bytes::Bytes;
use meridian_base::key::{Layout, Span, Version};
use meridian_base::plant::{Bug, planted};

/// Most bytes of the history in the result of [`Store::export`].
const EXPORTED_HISTORY_BYTES_MAX: u64 = 1 << 20;

/// The settings of a new partition. They are equal on all of its replicas, and become part of the replicated state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreConfig {
    /// The keyspace's layout.
    pub layout: Layout,
    /// Positions that the partition owns.
    pub span: Span,
    /// How many answers to its clients it remembers.
    pub limits: SessionLimits,
}

/// The replicated state of one partition, and the snapshot that is being taken of it, if any.
#[derive(Debug)]
pub struct Store {
    state: State,
    /// Set from [`Store::freeze`] until the snapshot is complete or dropped.
    snapshot: Option<RunningSnapshot>,
    /// The time in the stamp of the entry that is being applied.
    entry_ms: u64,
    /// See [`Store::has_expiry_backlog`].
    has_expiry_backlog: bool,
    /// Bytes that may still be copied for its replies to writes of etcd's API.
    reply_room: u64,
    /// The last revision of etcd's API that has deleted very many keys. A snapshot does not have it.
    last_long_revision: i64,
    /// No key above this revision was created by a call of etcd's `Lock` without a ticket. A snapshot does not have it.
    last_ticketless_revision: i64,
    /// The locks that the last entry has ended. `None`: no record has ended.
    released: Option<Vec<(Version, Bytes)>>,
    /// The same for deleted ranges.
    released_ranges: Vec<(Version, Span)>,
}

impl From<State> for Store {
    fn from(state: State) -> Self {
        let etcd = state.extra.as_ref().and_then(|extra| extra.etcd.as_ref());
        let last_ticketless_revision = etcd.map_or(0, |etcd| etcd.revisions.last());
        Self {
            state,
            snapshot: None,
            entry_ms: 0,
            has_expiry_backlog: false,
            reply_room: 0,
            last_long_revision: 0,
            last_ticketless_revision,
            released: None,
            released_ranges: Vec::new(),
        }
    }
}

impl Store {
    /// An empty partition.
    #[must_use]
    pub fn new(config: StoreConfig) -> Self {
        let StoreConfig { layout, span, limits } = config;
        let (bounds, sessions) = (Bounds::new(layout, span), Sessions::new(limits, 0));
        let (table, records) = (Table::default(), Records::default());
        State { bounds, table, sessions, applied: 0, last_version: 0, extra: None, records }.into()
    }

    /// An empty store in place of one that was lost before `now`. It refuses reads of earlier times.
    #[must_use]
    pub fn after_loss(config: StoreConfig, now: Version) -> Self {
        let mut store = Self::new(config);
        store.state.last_version = now;
        store.state.table.forget_removals(now);
        store
    }

    /// Reads one row.
    ///
    /// # Errors
    /// When the key lies in another partition.
    pub fn get(&self, key: &Bytes) -> Result<Option<Row>, NotOwned> {
        Ok(self.find(key)?.as_ref().map(RowRef::to_row))
    }

    /// Reads one row if its key and value have at most `bytes_max` bytes. For a larger row, returns its size as
    /// `Ok(Err(bytes))`. With `at`, it is the row of that time.
    ///
    /// # Errors
    /// See [`NoRows`].
    pub fn get_within(
        &self,
        key: &Bytes,
        at: Option<Version>,
        bytes_max: u64,
    ) -> Result<Result<Option<Row>, u64>, NoRows> {
        let row = match at {
            None => self.find(key)?,
            Some(at) => self.find_at(key, at)?,
        };
        let bytes = row.as_ref().map_or(0, |row| (key.len() + row.value.len()) as u64);
        Ok(if bytes <= bytes_max { Ok(row.as_ref().map(RowRef::to_row)) } else { Err(bytes) })
    }

    /// The checks of a transaction without writes that do not hold. The transaction may have read in other partitions
    /// too, and all its rows must have been as they are now at one moment: when this check began. So a row that was absent
    /// must have been absent all the time, and a range must not have lost and got back a row. Removals are known roughly, so
    /// a check can fail although nothing has changed.
    ///
    /// # Errors
    /// When one of the keys lies in another partition.
    pub fn verify(&self, checks: &Checks) -> Result<Failed, NotOwned> {
        let State { bounds, table, .. } = &self.state;
        checks.check_owned(bounds)?;
        Ok(checks.failed_since_read(bounds, table, self.state.last_version))
    }

    /// Bytes of a row's key and value; 0 if there is no such row.
    #[must_use]
    pub fn row_bytes(&self, key: &Bytes) -> u64 {
        self.state.table.get(key).map_or(0, |row| (key.len() + row.value.len()) as u64)
    }

    /// The row of a key, without a copy.
    ///
    /// # Errors
    /// When the key belongs to another partition.
    pub fn find(&self, key: &Bytes) -> Result<Option<RowRef<'_>>, NotOwned> {
        let State { bounds, table, .. } = &self.state;
        match bounds.check(key) {
            Err(_) if bounds.holds(key) && planted(Bug::SealIgnoredAtRead) => {}
            Err(refusal) if !planted(Bug::BoundsIgnoredAtRead) => return Err(refusal),
            _ => {}
        }
        Ok(table.get(key))
    }

    /// Starts to load the rows of the first [`PREFETCH_ROWS_MAX`](super::PREFETCH_ROWS_MAX) of these keys from memory.
    /// Call it before several reads, so that they do not wait for memory one after the other.
    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a Bytes>) {
        self.state.table.prefetch(keys.map(|key| &**key));
    }

    /// Begins a snapshot of the state as it is now. [`Store::freeze_next`] returns its chunks, and entries may be
    /// applied in between. If another snapshot is being taken, it is dropped.
    pub fn freeze(&mut self) {
        self.snapshot = Some(RunningSnapshot::begin(&mut self.state, false));
    }

    /// As [`Store::freeze`]. The snapshot also has the changes that are remembered for watchers, so that they can continue
    /// after a restart.
    pub fn freeze_with_history(&mut self) {
        self.snapshot = Some(RunningSnapshot::begin(&mut self.state, true));
    }

    /// The next chunk of the snapshot; `None` after the last, or if no snapshot is being taken. A chunk has about
    /// `bytes_max` bytes. It can be longer by one row, or by the answers to one client, because these are never
    /// divided. Looks at no more than [`FREEZE_EXAMINED_MAX`](super::FREEZE_EXAMINED_MAX) rows.
    pub fn freeze_next(&mut self, bytes_max: usize) -> Option<Bytes> {
        let chunk = self.snapshot.as_mut()?.next(&mut self.state.table, bytes_max);
        if chunk.is_none() {
            self.thaw();
        }
        chunk
    }

    /// Drops the snapshot that is being taken, if there is one.
    pub fn thaw(&mut self) {
        self.snapshot = None;
        self.state.table.thaw();
    }

    /// Whether a snapshot is being taken.
    #[must_use]
    pub const fn is_frozen(&self) -> bool {
        self.snapshot.is_some()
    }

    /// Whether the running snapshot keeps many old rows in memory, because writes have replaced them.
    #[must_use]
    pub fn has_large_undo_log(&self) -> bool {
        /// An undo log is large from this part of the rows on, and from this size on.
        const PART: u64 = 16;
        const BYTES_MIN: u64 = if cfg!(test) { 4 << 10 } else { 64 << 20 };

        self.state.table.undo_bytes() >= BYTES_MIN.max(self.bytes() / PART)
    }

    /// A snapshot of the current state in one piece, as old logs have it in [`Change::Absorb`](super::Change::Absorb).
    /// Tests use it to check that such entries are still read.
    #[must_use]
    pub fn export(&self) -> Bytes {
        let mut copy = self.state.copy();
        if let Some(extra) = &mut copy.extra {
            extra.history = self.state.table.history().map(|history| history.export(EXPORTED_HISTORY_BYTES_MAX));
        }
        let mut copy = Self::from(copy);
        copy.freeze();
        copy.rest_of_snapshot()
    }

    /// A snapshot of the current state in one piece, for [`Change::Absorb`](super::Change::Absorb), with up to this many bytes
    /// of the changes that are remembered for watchers. Copies all rows, so the partition should be small.
    #[must_use]
    pub fn export_with_history(&self, history_bytes_max: u64) -> Bytes {
        let mut copy = self.state.copy();
        copy.table.set_history(self.state.table.history().map(|history| history.newest(history_bytes_max)));
        let mut copy = Self::from(copy);
        copy.freeze_with_history();
        copy.rest_of_snapshot()
    }

    fn rest_of_snapshot(&mut self) -> Bytes {
        let mut snapshot = Vec::new();
        while let Some(chunk) = self.freeze_next(usize::MAX) {
            snapshot.extend_from_slice(&chunk);
        }
        snapshot.into()
    }

    /// Number of rows.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.state.table.len()
    }

    /// Bytes of keys and values.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.state.table.bytes()
    }

    /// Bytes of memory that the rows hold, with the old ones that a snapshot still needs, and without the history. Replicas differ
    /// in it, so it must not decide what a log entry does.
    #[must_use]
    pub fn held_bytes(&self) -> u64 {
        self.state.table.held_bytes()
    }

    /// The part of [`Store::held_bytes`] that removed and replaced rows have left between the others: at most a sixth,
    /// unless the store [needs tidying](Store::needs_tidying).
    /// [`Store::repack`] frees it.
    #[must_use]
    pub fn dead_bytes(&self) -> u64 {
        self.state.table.dead_bytes()
    }

    /// Memory that is still to be freed: a deleted range, an ended history, or the undo log of an ended snapshot. The caller can
    /// drop it where no request waits for that. Otherwise the next entry does.
    pub fn take_garbage(&mut self) -> Option<Garbage> {
        self.state.table.take_garbage()
    }

    /// Copies the rows from key `from` on to new memory: about `bytes_max` bytes, and at least one block of up to 2 MiB. Returns
    /// the key to go on from; `None` at the end. No row changes.
    ///
    /// The allocator returns a page to the system only when all of it is free. It puts the copies close together, so after a
    /// pass over all rows, no page is kept by a few survivors.
    pub fn repack(&mut self, from: &[u8], bytes_max: usize) -> Option<Bytes> {
        self.state.table.repack(from, bytes_max).map(Bytes::copy_from_slice)
    }

    /// Number of clients whose answers are remembered.
    #[must_use]
    pub fn sessions(&self) -> usize {
        self.state.sessions.len()
    }

    /// Bytes of the remembered answers.
    #[must_use]
    pub fn session_bytes(&self) -> u64 {
        self.state.sessions.bytes()
    }

    /// No row has a higher version.
    #[must_use]
    pub fn last_version(&self) -> Version {
        self.state.last_version
    }

    /// Index of the last entry applied; 0 if none.
    #[must_use]
    pub fn applied(&self) -> u64 {
        self.state.applied
    }

    /// Positions that the partition owns.
    #[must_use]
    pub fn span(&self) -> &Span {
        self.state.bounds.span()
    }

    /// Version of the partition's bounds: 1 at first, one more after every split, merge and fence.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.state.bounds.epoch()
    }

    /// Set while the partition is sealed: the version of the map that asked for the seal.
    #[must_use]
    pub fn sealed(&self) -> Option<u64> {
        self.state.bounds.sealed()
    }

    /// The keyspace's layout.
    #[must_use]
    pub fn layout(&self) -> Layout {
        self.state.bounds.layout()
    }

    /// A checksum of the rows.
    #[cfg(test)]
    pub(crate) fn table_digest(&self) -> u64 {
        self.state.table.digest()
    }

    /// A checksum of the state: rows, versions, sessions and epoch. It is equal on replicas that have applied the same
    /// entries and, but for a small chance, different on replicas whose states differ. It is kept up to date with every
    /// write, so asking for it costs nothing. Snapshots contain it: how it is computed is part of their format.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.state.digest()
    }
}

impl Restore {
    /// The restored partition. To be called after the last [`Restore::feed`].
    ///
    /// # Errors
    /// When the snapshot is not complete, or its rows are not those that were frozen.
    pub fn finish(self) -> Result<Store, SnapshotError> {
        self.into_state().map(Store::from)
    }
}
