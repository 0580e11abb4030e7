//! Durable storage of a node: one log for all its groups, and one snapshot for each replica.
//!
//! This layer knows nothing of openraft: entries, votes and markers are bytes. `raft/` keeps the recent entries in
//! memory and decides what to append, truncate and purge. An *engine* ([`LogEngine`]) makes these changes durable, in
//! order. When the node starts, it tells which entries exist. It reads them again, in pieces, when `raft/` asks for them.
//!
//! | module | what it is |
//! |---|---|
//! | this one | the traits, and what goes through them |
//! | `extent` | which entries exist, and which changes are refused; the same for all engines |
//! | `tombstones` | how long a destroyed replica is remembered; the same for all engines |
//! | `usage` | what the log takes, and who holds its oldest segment |
//! | [`segments`] | the log on disk |
//! | [`memory`] | the log in memory, also as the simulated disk of tests |
//! | [`snapshots`] | the snapshots, on disk and in memory |
//! | [`reserve`] | holds room for the time when the disk is full |
//! | [`inventory`] | notices files that were removed while the node runs |
//! | `damage`, `source` | describe changed bytes; read a file past the page cache |
//! | [`aside`] | keeps the files of damaged replicas for a while |
//! | `waits` | tells a disk that hangs from a slow one |
//! | `freeing` | frees large dead files in steps |
//! | `pacing` | makes background writes pause, so that the log has the disk for most of the time |
//!
//! Invariants:
//! * changes take effect in the order in which they are submitted; the callback of a change runs once the change and
//!   all before it are durable;
//! * after a failed write or sync no change is acknowledged any more (in production the process ends);
//! * after the loss of a file no change is acknowledged either, but the process goes on, because it still has the rows;
//! * the entries of a replica are contiguous after recovery: there is no gap between the purge point and the last
//!   entry.

pub mod aside;
mod damage;
mod extent;
mod folders;
mod freeing;
pub mod inventory;
pub mod memory;
mod pacing;
pub mod reserve;
pub mod segments;
pub mod snapshots;
mod source;
#[cfg(test)]
mod testing;
mod tombstones;
mod usage;
mod waits;

pub use damage::{LogCursor, LogDamage, is_damage, is_obstacle};
pub use folders::{cause_of_creation, create_folders};
pub use source::first_difference;
pub use tombstones::TOMBSTONES_KEPT;
pub use usage::{Holder, LogUsage};
pub use waits::DiskWait;

use bytes::Bytes;
use meridian_base::key::{PartitionId, ReplicaId};
use std::{collections::BTreeMap, io, ops::Range};

/// Identifies a replica of the node: its group and its own id.
type ReplicaKey = (PartitionId, ReplicaId);

/// An encoded entry in two pieces. The body may be long: it is shared with the messages to other replicas instead of
/// copied.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EntryBytes {
    /// The first bytes.
    pub head: Bytes,
    /// The other bytes.
    pub body: Bytes,
}

impl EntryBytes {
    /// Bytes of both pieces.
    #[must_use]
    pub fn count(&self) -> usize {
        self.head.len() + self.body.len()
    }

    /// Both in one piece.
    #[must_use]
    pub fn joined(&self) -> Bytes {
        if self.body.is_empty() { self.head.clone() } else { [&*self.head, &*self.body].concat().into() }
    }
}

/// A change of one replica's log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Record {
    /// Adds entries at `first`, `first + 1`, …
    Append {
        /// Index of the first entry.
        first: u64,
        /// Encoded entries.
        entries: Vec<EntryBytes>,
    },
    /// Writes live entries again, because their stored bytes may be damaged. It is stored like a copy that the compaction makes.
    Rewrite {
        /// Index of the first entry.
        first: u64,
        /// Encoded entries, equal to those that were appended.
        entries: Vec<EntryBytes>,
    },
    /// Replaces the vote.
    Vote(Bytes),
    /// Removes the entries from `from` on.
    Truncate {
        /// First index removed.
        from: u64,
    },
    /// Removes the entries up to and including `upto`.
    Purge {
        /// Last index removed.
        upto: u64,
        /// Encoded log id of that entry.
        marker: Bytes,
    },
    /// Replaces the last index known to be committed. This is only a hint for the next start: it causes no sync of its
    /// own, and its callback may run before it is durable.
    Committed(Bytes),
    /// Destroys the replica: removes all of its data. Its id must never be opened again.
    Tombstone,
}

impl Record {
    const fn removes_entries(&self) -> bool {
        matches!(self, Self::Truncate { .. } | Self::Purge { .. } | Self::Tombstone)
    }
}

/// Runs when a record is durable, or has failed.
pub type OnDurable = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Runs when entries have been read, or reading them has failed.
pub type OnRead = Box<dyn FnOnce(io::Result<Vec<Bytes>>) + Send>;

/// The durable state of one replica's log, as it is found when the node starts. An [`EntrySource`] has the bytes
/// of its entries.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Recovered {
    /// The vote.
    pub vote: Option<Bytes>,
    /// The hint of the last committed index.
    pub committed: Option<Bytes>,
    /// The last purged index and its marker.
    pub purged: Option<(u64, Bytes)>,
    /// The indexes of the entries; `0..0` if there are none.
    pub entries: Range<u64>,
    /// Bytes of each entry. Entries that were written together may count their average.
    pub sizes: Vec<u32>,
    /// Whether the replica was destroyed.
    pub tombstone: bool,
}

impl Recovered {
    /// What is left of a destroyed replica.
    fn destroyed() -> Self {
        Self { tombstone: true, ..Self::default() }
    }

    /// The last purged index. The log begins after it.
    #[must_use]
    pub fn purged_upto(&self) -> Option<u64> {
        self.purged.as_ref().map(|(upto, _)| *upto)
    }

    /// About how many bytes the entries after a snapshot have. A start replays them.
    #[must_use]
    pub fn bytes_after(&self, snapshot: Option<u64>) -> u64 {
        let covered = snapshot.map_or(0, |index| (index + 1).saturating_sub(self.entries.start));
        self.sizes.iter().skip(covered as usize).map(|bytes| u64::from(*bytes)).sum()
    }
}

/// Passes the result of a record to its callback. A failed record that has none is logged.
fn report((group, replica): ReplicaKey, result: io::Result<()>, done: Option<OnDurable>) {
    match done {
        Some(done) => done(result),
        None => {
            if let Err(error) = result {
                tracing::error!(%group, %replica, %error, "log record lost");
            }
        }
    }
}

/// Reads the entries of a node's replicas.
pub trait EntrySource: Send + Sync {
    /// Reads entries, including those submitted before this call. Starts at the first of `indexes` and returns at most as
    /// many as fit into `bytes_max` bytes, but at least one. Returns none if the first does not exist. The caller asks
    /// again for the rest.
    ///
    /// Files are read on the calling thread, which other tasks leave meanwhile. So replicas read in parallel, and no write waits
    /// for them.
    fn read(&self, group: PartitionId, replica: ReplicaId, indexes: Range<u64>, bytes_max: usize, done: OnRead);
}

/// Makes the logs of a node's replicas durable.
pub trait LogEngine: EntrySource + NodeMeta {
    /// Queues a change of a replica's log. Does not wait for the disk.
    fn submit(&self, group: PartitionId, replica: ReplicaId, record: Record, done: Option<OnDurable>);

    /// The durable state of every replica, including what was submitted before this call. The node calls it when it
    /// starts. It may wait for a sync, but reads no entry.
    ///
    /// # Errors
    /// When the stored bytes are damaged or cannot be read. The error names the place.
    fn recover(&self) -> io::Result<BTreeMap<(PartitionId, ReplicaId), Recovered>>;

    /// The same for one replica of a running node. Damaged entries do not fail this call, only their reads.
    ///
    /// # Errors
    /// When the log has failed.
    fn recover_replica(&self, group: PartitionId, replica: ReplicaId) -> io::Result<Recovered>;

    /// What the log takes. Visits each replica, but waits for no disk. Records that are not durable yet may be left out.
    fn usage(&self) -> LogUsage;

    /// How long the log has been waiting for its disk.
    fn disk_wait(&self) -> DiskWait;

    /// Begins a sync unless the log is busy, so that [`Self::disk_wait`] also shows a hung disk of an idle node. Adds no
    /// record, and does not wait.
    fn probe(&self);

    /// Reads about a megabyte of the log from the disk, and verifies it. Returns the number of bytes; `None` at the end. Blocks.
    ///
    /// # Errors
    /// When a file cannot be read for another cause than damage. [`Self::damage`] tells of that.
    fn scrub(&self, cursor: &mut LogCursor) -> io::Result<Option<u64>>;

    /// The damage that a scrub, a read or the compaction has found, until no file has it any more.
    fn damage(&self) -> Option<LogDamage>;

    /// Begins to replace the damaged files by new ones. Does not wait.
    fn repair(&self) {}

    /// Says whether room on the disk is scarce. The log then gives up all files that it can do without.
    fn set_scarce(&self, _is_scarce: bool) {}
}

/// Stores a few values of the node itself, such as its id and that of its cluster, as durably as the log.
pub trait NodeMeta: Send + Sync + 'static {
    /// Stores `value` under `name`. Blocks until it is durable, so it must not be called on a thread of the async
    /// runtime.
    ///
    /// # Errors
    /// When it could not be made durable.
    fn put_meta(&self, name: &str, value: Bytes) -> io::Result<()>;

    /// The value under `name`, if there is one. All values are read and checked when the log is opened.
    fn get_meta(&self, name: &str) -> Option<Bytes>;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A start decides by this whether a replica needs a snapshot, and how new that must be.
    #[test]
    fn a_recovered_log_tells_its_last_purged_index() {
        assert_eq!(Recovered::default().purged_upto(), None);
        assert_eq!(Recovered { purged: Some((7, Bytes::new())), ..Recovered::default() }.purged_upto(), Some(7));
    }
}
