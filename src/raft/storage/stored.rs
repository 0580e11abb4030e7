//! The log and the snapshots of a node, for work on replicas that do not run.

use crate::types::{Entry, codec};
use bytes::Bytes;
use meridian_base::key::{PartitionId, ReplicaId};
use meridian_log::{EntrySource, LogEngine, Record, snapshots::SnapshotStore};
use std::{io, ops::Range, sync::Arc};
use tokio::sync::oneshot;

/// Where a node stores its replicas.
#[derive(Clone)]
pub struct Storage {
    /// The log.
    pub engine: Arc<dyn LogEngine>,
    /// The snapshots.
    pub snapshots: Arc<dyn SnapshotStore>,
}

impl Storage {
    /// Writes a record of a replica. Returns when it is durable, and with it everything that was submitted for the
    /// replica before.
    pub(crate) async fn write_durable(&self, group: PartitionId, replica: ReplicaId, record: Record) -> io::Result<()> {
        let (done, durable) = oneshot::channel();
        self.engine.submit(group, replica, record, Some(Box::new(move |result| drop(done.send(result)))));
        durable.await.unwrap_or_else(|_| Err(io::Error::other("the log engine has stopped")))
    }
}

impl std::fmt::Debug for Storage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Storage").finish_non_exhaustive()
    }
}

/// Reads and decodes the first entries of `indexes`: up to `bytes_max` bytes, but at least one. None if the first does not exist.
pub(crate) async fn read_entries(
    log: &dyn EntrySource,
    (group, replica): (PartitionId, ReplicaId),
    indexes: Range<u64>,
    bytes_max: usize,
) -> io::Result<Vec<Entry>> {
    let (done, read) = oneshot::channel();
    log.read(group, replica, indexes.clone(), bytes_max, Box::new(move |entries| drop(done.send(entries))));
    let read = read.await.unwrap_or_else(|_| Err(io::Error::other("the log engine has stopped")))?;
    indexes.zip(&read).map(|(index, bytes)| decode_entry_at(index, bytes)).collect()
}

fn decode_entry_at(index: u64, bytes: &Bytes) -> io::Result<Entry> {
    let damaged = |why| io::Error::new(io::ErrorKind::InvalidData, why);
    let entry = codec::decode_entry(bytes).map_err(|why| damaged(format!("index {index}: {why}")))?;
    if entry.log_id.index != index {
        return Err(damaged(format!("index {index} holds the entry of index {}", entry.log_id.index)));
    }
    Ok(entry)
}
