//! What a node does with a replica whose files or rows are damaged. None of it wakes a sleeping group.

use super::Group;
use crate::{
    Machine,
    replica::{purge::SNAPSHOT_DEADLINE, running::RunningReplica},
    storage::{
        machine::{LogPosition, position},
        replay::PIECE_BYTES,
        stored::read_entries,
    },
    types::{Payload, codec},
};
use bytes::Bytes;
use meridian_base::key::{PartitionId, Replica};
use meridian_env as env;
use meridian_log::{Record, is_damage, snapshots::CHUNK_BYTES};
use std::{
    io,
    sync::{Arc, atomic::Ordering},
};
use tokio::time::Instant;

/// Bytes of a snapshot that one step of a scrub reads.
const STEP_BYTES: u64 = 1 << 20;

/// A replica of a partition or of the placement driver, without access to its state.
#[derive(Clone)]
pub struct AnyGroup(Arc<RunningReplica>);

impl<M: Machine> Group<M> {
    /// Whether [`AnyGroup::stop`] was called. Not even a weak read may use the state then.
    #[must_use]
    pub fn has_wrong_state(&self) -> bool {
        self.0.running.has_wrong_state.load(Ordering::Acquire)
    }

    /// This replica, without the type of its machine.
    #[must_use]
    pub fn any(&self) -> AnyGroup {
        AnyGroup(Arc::clone(&self.0.running))
    }
}

impl AnyGroup {
    /// Id of the group.
    #[must_use]
    pub fn id(&self) -> PartitionId {
        self.0.group
    }

    /// Id and node of this replica.
    #[must_use]
    pub fn replica(&self) -> Replica {
        self.0.me
    }

    /// See [`Group::is_stopping`].
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.0.is_stopping()
    }

    /// Begins to shut down a replica whose state is wrong.
    pub fn stop(&self) {
        self.0.has_wrong_state.store(true, Ordering::Release);
        drop(self.0.begin_shutdown());
    }

    /// Waits until all records of a replica that was shut down are durable.
    ///
    /// # Errors
    /// When the log has failed.
    pub async fn until_stored(&self) -> io::Result<()> {
        let Some(committed) = self.0.log.committed() else { return Ok(()) };
        let unchanged = Record::Committed(codec::encode_log_id(&committed));
        self.0.hub.storage.write_durable(self.id(), self.0.me.id, unchanged).await
    }

    /// Reads about a megabyte of the stored snapshot from the disk, and verifies it. Advances `offset`, and returns whether more
    /// follows. Each step opens the file anew, so that a slow scrub keeps no replaced snapshot on the disk. Blocks.
    ///
    /// # Errors
    /// When the file cannot be read. Damage is also listed in [`RaftHub::damaged_snapshots`](crate::RaftHub::damaged_snapshots).
    pub fn scrub_snapshot(&self, offset: &mut u64) -> io::Result<bool> {
        let mut read = || {
            let Some(snapshot) = self.0.hub.storage.snapshots.latest_on_disk(self.id(), self.0.me.id)? else {
                return Ok(false);
            };
            let end = snapshot.len.min(*offset + STEP_BYTES);
            while *offset < end {
                *offset += snapshot.read(*offset, CHUNK_BYTES)?.len() as u64;
            }
            Ok(*offset < snapshot.len)
        };
        read().inspect_err(|error| self.0.snapshots.note_unreadable(error))
    }

    /// Tries once to write the snapshot again from memory, if the replica has a state.
    pub async fn replace_snapshot(&self) {
        if self.0.cell.applied_index().applied() == 0 {
            return;
        }
        let _index = self.0.take_snapshot(Instant::now() + SNAPSHOT_DEADLINE).await;
    }

    /// Tries once to replace the damaged entries from `first` on by a snapshot, also if other members lack them. Entries that
    /// are not applied are written again from memory instead.
    pub async fn replace_entries(&self, first: u64) {
        let applied = self.0.cell.applied_index().applied();
        if applied < first {
            return self.rewrite_entries().await;
        }
        if self.0.purged_and_snapshot().1 < applied {
            self.replace_snapshot().await;
        }
        self.purge_to_snapshot().await;
    }

    /// Tries once to purge all entries that the stored snapshot has.
    pub async fn purge_to_snapshot(&self) {
        self.0.purge_to(self.0.purged_and_snapshot().1).await;
    }

    async fn rewrite_entries(&self) {
        if let Err(error) = self.0.log.rewrite(|| self.is_stopping()).await {
            tracing::warn!(partition = %self.id(), %error, "log entries were not written again");
        }
    }

    /// Makes sure that the files have the state and the entries that are in memory: reads them, and repairs damaged ones.
    ///
    /// # Errors
    /// When a file cannot be read, and no snapshot has replaced it before `deadline`.
    pub async fn secure_state(&self, deadline: Instant) -> io::Result<()> {
        match self.read_files().await {
            Err(error) if is_damage(&error) => {
                // In this order, so that the snapshot has each entry that has left the memory.
                self.rewrite_entries().await;
                if self.0.cell.applied_index().applied() > 0 {
                    let _index = self.0.take_snapshot(deadline).await;
                }
                self.read_files().await
            }
            read => read,
        }
    }

    /// Visits the commands in the log after the index `applied`. They may never be committed.
    ///
    /// # Errors
    /// When the log cannot be read.
    pub async fn visit_commands(&self, applied: u64, visit: impl FnMut(LogPosition, Bytes)) -> io::Result<()> {
        self.read_log(applied + 1, visit).await
    }

    /// Reads the snapshot and the entries after it.
    async fn read_files(&self) -> io::Result<()> {
        let mut offset = 0;
        while env::blocking(|| self.scrub_snapshot(&mut offset))? {}
        self.read_log(self.0.snapshots.stored_index() + 1, |_, _| ()).await
    }

    async fn read_log(&self, first: u64, mut visit: impl FnMut(LogPosition, Bytes)) -> io::Result<()> {
        let stored = self.0.log.indexes();
        let key = (self.id(), self.0.me.id);
        let mut next = stored.start.max(first);
        while next < stored.end {
            let entries = read_entries(&*self.0.hub.storage.engine, key, next..stored.end, PIECE_BYTES).await?;
            // They were purged or truncated meanwhile.
            if entries.is_empty() {
                break;
            }

            next += entries.len() as u64;
            for entry in entries {
                if let Payload::Normal(command) = entry.payload {
                    visit(position(Some(&entry.log_id)), command.0);
                }
            }
        }
        Ok(())
    }
}

impl std::fmt::Debug for AnyGroup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "AnyGroup({} {})", self.id(), self.0.me.id)
    }
}
