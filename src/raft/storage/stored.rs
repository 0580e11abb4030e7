//! The log and the snapshots of a node, for work on replicas that do not run.

use meridian_base::key::{PartitionId, ReplicaId};
use meridian_log::{LogEngine, Record, snapshots::SnapshotStore};
use std::{io, sync::Arc};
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
