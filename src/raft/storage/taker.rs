//! Takes one snapshot of a replica's machine, while entries go on being applied.

use crate::{
    storage::{
        chunks::with_length,
        growth::Growth,
        machine::{AnyMachine, SnapshotStep},
        snapshots::{Claim, Content, FREEZE_BYTES, ReplicaSnapshots, Snapshot},
    },
    types::{SnapshotMeta, Types},
};
use meridian_base::points::{self, Point};
use meridian_log::snapshots::SnapshotWriter;
use openraft::RaftSnapshotBuilder;
use std::{
    io,
    sync::{Arc, atomic::Ordering},
};

/// A machine that is frozen for a snapshot. It thaws when this is dropped.
struct Frozen {
    cell: Arc<dyn AnyMachine>,
    snapshots: Arc<ReplicaSnapshots>,
    generation: u64,
}

impl Frozen {
    fn next(&self) -> SnapshotStep {
        if self.snapshots.is_closed() {
            return SnapshotStep::Aborted;
        }
        self.cell.freeze_next(self.generation, FREEZE_BYTES)
    }

    /// Writes all chunks, and blocks meanwhile. `None` if the snapshot was aborted, or if its taker has been dropped.
    fn write_all(self: Arc<Self>, mut writer: Box<dyn SnapshotWriter>) -> io::Result<Option<Box<dyn SnapshotWriter>>> {
        while Arc::strong_count(&self) > 1 {
            match self.next() {
                SnapshotStep::Chunk { bytes, is_urgent } => {
                    writer.set_hurried(is_urgent || self.snapshots.is_hurried.load(Ordering::Acquire));
                    with_length(bytes).into_iter().try_for_each(|piece| writer.write(piece))?;
                }
                SnapshotStep::End => return Ok(Some(writer)),
                SnapshotStep::Aborted => break,
            }
        }
        Ok(None)
    }

    /// The same for a store in memory. Other tasks run between two chunks.
    async fn write_in_turns(&self, mut writer: Box<dyn SnapshotWriter>) -> io::Result<Option<Box<dyn SnapshotWriter>>> {
        loop {
            match self.next() {
                SnapshotStep::Chunk { bytes, .. } => writer = self.snapshots.write(writer, with_length(bytes)).await?,
                SnapshotStep::End => return Ok(Some(writer)),
                SnapshotStep::Aborted => return Ok(None),
            }
            tokio::task::yield_now().await;
        }
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        self.cell.thaw(self.generation);
        self.snapshots.is_hurried.store(false, Ordering::Release);
        self.snapshots.taking.store(false, Ordering::Release);
        self.snapshots.finished.notify_waiters();
    }
}

/// Takes one snapshot. The snapshot ends when this is dropped.
pub(crate) struct SnapshotTaker {
    frozen: Arc<Frozen>,
    meta: SnapshotMeta,
    /// The size of the state in this snapshot.
    state_bytes: u64,
    /// The entries that this snapshot has and the stored one lacks.
    covered: Growth,
}

impl SnapshotTaker {
    /// Begins a snapshot of the current state, which `meta` describes. `None` while another snapshot is being taken,
    /// and while the machine allows none.
    pub(crate) fn begin(
        cell: &Arc<dyn AnyMachine>,
        snapshots: &Arc<ReplicaSnapshots>,
        meta: SnapshotMeta,
    ) -> Option<Self> {
        if snapshots.taking.swap(true, Ordering::AcqRel) {
            return None;
        }
        let Some(generation) = cell.freeze() else {
            snapshots.taking.store(false, Ordering::Release);
            snapshots.finished.notify_waiters();
            return None;
        };
        let frozen = Arc::new(Frozen { cell: Arc::clone(cell), snapshots: Arc::clone(snapshots), generation });
        Some(Self { frozen, meta, state_bytes: cell.snapshot_bytes(), covered: snapshots.growth() })
    }

    /// Begins the snapshot of the state that a seeded replica begins with. The state is durable when this snapshot is,
    /// or a later one.
    pub(crate) fn first(
        cell: &Arc<dyn AnyMachine>,
        snapshots: &Arc<ReplicaSnapshots>,
        meta: SnapshotMeta,
        claim: Claim,
    ) -> Option<Self> {
        snapshots.expect_first(meta.clone(), claim);
        Self::begin(cell, snapshots, meta)
    }

    /// Takes the snapshot and stores it.
    pub(crate) async fn store(mut self) {
        // `build_snapshot` has logged any error.
        let _ = self.build_snapshot().await;
    }

    /// Returns the new snapshot, or the previous one if this one was aborted.
    async fn take(&self) -> io::Result<Snapshot> {
        let Frozen { cell, snapshots, generation } = &*self.frozen;
        let mut writer = snapshots.create().await?;
        writer.allow_reserve();
        let written = if snapshots.is_on_disk() {
            let frozen = Arc::clone(&self.frozen);
            snapshots.io(move || frozen.write_all(writer)).await?
        } else {
            self.frozen.write_in_turns(writer).await?
        };
        points::pass(Point::SnapshotWritten, snapshots.group).await;
        let _turn = snapshots.replacing.lock().await;
        let Some(writer) = written.filter(|_| !snapshots.is_closed() && cell.generation() == *generation) else {
            return Ok(snapshots.latest().await?.unwrap_or_else(nothing));
        };
        let handle = snapshots.finish(writer, &self.meta).await?;
        snapshots.note_stored(self.state_bytes, self.covered);
        Ok(Snapshot { meta: self.meta.clone(), snapshot: Content::Stored(handle) })
    }
}

/// The result for openraft if there is no snapshot.
fn nothing() -> Snapshot {
    Snapshot { meta: SnapshotMeta::default(), snapshot: Content::Nothing }
}

impl RaftSnapshotBuilder<Types> for SnapshotTaker {
    type SnapshotData = Content;

    /// Never returns an error: openraft would stop the replica for good, while a missing snapshot only lets the log
    /// grow.
    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        Ok(self.take().await.unwrap_or_else(|error| {
            self.frozen.snapshots.note_failure(&error);
            nothing()
        }))
    }
}
