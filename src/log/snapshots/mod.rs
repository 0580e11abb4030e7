//! Snapshots of replicas: one for each replica, replaced as a whole.
//!
//! [`FileSnapshots`] stores them as files, [`MemorySnapshots`] in memory.
//!
//! Invariants:
//! * a snapshot exists completely or not at all, also after a crash;
//! * no damaged byte is ever returned: every read checks what it returns, and an error names the place;
//! * a [`SnapshotHandle`] can read its snapshot even after the snapshot was replaced or removed.

mod files;
mod memory;

pub use files::{CHUNK_BYTES, FileSnapshots, META_BYTES_MAX, UNFINISHED};
pub use memory::MemorySnapshots;

use bytes::Bytes;
use meridian_base::key::{PartitionId, ReplicaId};
use std::{io, sync::Arc, time::Duration};

/// Keeps one snapshot per replica.
pub trait SnapshotStore: Send + Sync + 'static {
    /// Begins a snapshot. The replica keeps its present one until the new one is finished.
    ///
    /// # Errors
    /// When the file cannot be created.
    fn create(&self, group: PartitionId, replica: ReplicaId) -> io::Result<Box<dyn SnapshotWriter>>;

    /// The snapshot of a replica; `None` if there is none.
    ///
    /// # Errors
    /// When it is damaged or cannot be read.
    fn latest(&self, group: PartitionId, replica: ReplicaId) -> io::Result<Option<SnapshotHandle>>;

    /// As [`Self::latest`], but all reads go to the disk and not to the page cache.
    ///
    /// # Errors
    /// When it is damaged or cannot be read.
    fn latest_on_disk(&self, group: PartitionId, replica: ReplicaId) -> io::Result<Option<SnapshotHandle>> {
        self.latest(group, replica)
    }

    /// Removes the snapshot of a replica, if there is one.
    ///
    /// # Errors
    /// When the removal could not be made durable.
    fn remove(&self, group: PartitionId, replica: ReplicaId) -> io::Result<()>;

    /// The replicas that have a snapshot, in order.
    ///
    /// # Errors
    /// When the directory cannot be read.
    fn list(&self) -> io::Result<Vec<(PartitionId, ReplicaId)>>;

    /// Whether calls to this store, its writers and its handles wait for a disk. If so, `write`, `finish`, `remove` and
    /// [`SnapshotHandle::read`] can take long and must not run on threads of the async runtime. `list` and `latest`
    /// read little.
    fn blocking(&self) -> bool;

    /// The longest time that a simulated disk takes to write a piece. The caller sleeps for a random part of it before
    /// each write, since `write` itself returns at once.
    fn piece_time(&self) -> Duration {
        Duration::ZERO
    }

    /// The time that a simulated disk takes to read a piece of a stored snapshot at a start. The caller sleeps for it.
    fn read_time(&self) -> Duration {
        Duration::ZERO
    }
}

/// Writes one snapshot. If it is dropped before it is finished, it leaves nothing.
pub trait SnapshotWriter: Send {
    /// Appends content.
    ///
    /// # Errors
    /// When it cannot be written.
    fn write(&mut self, content: Bytes) -> io::Result<()>;

    /// Lets the snapshot take room from the [reserve](crate::reserve), because it frees more when it is done.
    fn allow_reserve(&mut self) {}

    /// Says whether to go on without the pauses that leave the disk to the log.
    fn set_hurried(&mut self, _is_hurried: bool) {}

    /// Makes the snapshot durable. It replaces the replica's last one. `meta` is stored with it.
    ///
    /// # Errors
    /// When it cannot be made durable. The replica keeps its last snapshot.
    fn finish(self: Box<Self>, meta: Bytes) -> io::Result<SnapshotHandle>;
}

/// One finished snapshot.
#[derive(Clone)]
pub struct SnapshotHandle {
    /// The metadata that was given to `finish`.
    pub meta: Bytes,
    /// Bytes of content.
    pub len: u64,
    content: Content,
}

#[derive(Clone)]
enum Content {
    File(Arc<files::FileContent>),
    Memory(Arc<memory::Content>),
}

impl SnapshotHandle {
    /// Reads content from `offset` on: at most `max` bytes, possibly fewer. The result is empty only at the end.
    ///
    /// # Errors
    /// When the content is damaged or cannot be read.
    pub fn read(&self, offset: u64, max: usize) -> io::Result<Bytes> {
        if offset >= self.len || max == 0 {
            return Ok(Bytes::new());
        }
        match &self.content {
            Content::File(content) => content.read(offset, max, self.len),
            Content::Memory(content) => content.read(offset, max),
        }
    }
}

impl std::fmt::Debug for SnapshotHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SnapshotHandle({} bytes, {} of metadata)", self.len, self.meta.len())
    }
}
