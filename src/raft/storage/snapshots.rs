//! The snapshots of one replica: taking, storing, restoring and receiving them.
//!
//! A machine gives its state in chunks. The stored content is the chunks one after the other, each with its length in
//! four bytes before it. On the way to another node the content is divided into pieces of other sizes; [`ChunkDecoder`]
//! restores the chunks.
//!
//! Invariants:
//! * A stored snapshot is replaced only by a newer one. If a received snapshot was installed while another was being
//!   taken, the one that was taken is dropped. Otherwise the log, which was purged up to the newer one, could not be
//!   replayed.
//! * A received snapshot is decoded completely before openraft gets it, and stored before it replaces the machine.
//! * A received snapshot is not stored while the machine allows no snapshot of its own, because the log is purged after
//!   either.
//! * Nothing is stored after [`ReplicaSnapshots::close`].

use crate::{
    storage::machine::{AnyMachine, AnyRestorer, Restored, SnapshotStep, position},
    types::{SnapshotMeta, Types, codec},
};
use bytes::{BufMut as _, Bytes, BytesMut};
use meridian_base::{
    hard_invariant,
    key::{PartitionId, ReplicaId},
};
use meridian_env as env;
use meridian_log::snapshots::{CHUNK_BYTES as STORED_CHUNK_BYTES, SnapshotHandle, SnapshotStore, SnapshotWriter};
use meridian_telemetry as telemetry;
use openraft::{RaftSnapshotBuilder, alias::SnapshotOf};
use rand::RngExt as _;
use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Mutex, Notify},
    time::Instant,
};

/// See [`ReplicaSnapshots::has_failed_lately`].
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(2);

/// Size of the chunks that a machine is asked for. The machine is locked while it makes one.
pub(crate) const FREEZE_BYTES: usize = 128 << 10;

/// Largest chunk that is accepted. A machine exceeds [`FREEZE_BYTES`] by one row at most.
const CHUNK_BYTES_MAX: usize = 64 << 20;

/// Keeps the data from which the state of a seeded replica can be built again, such as the parent's log after a split.
/// It is dropped when the state is durable.
pub type Claim = Box<dyn Send>;

/// The content of a snapshot while openraft handles it.
pub(crate) enum Content {
    Stored(SnapshotHandle),
    /// Received and decoded. It is stored when openraft accepts it.
    Received(Received),
    /// There is no content: the snapshot could not be taken, or is not complete yet.
    Nothing,
}

pub(crate) type Snapshot = SnapshotOf<Types, Content>;

/// A snapshot that was received completely.
pub(crate) struct Received {
    writer: Box<dyn SnapshotWriter>,
    restored: Restored,
}

/// The snapshot of the state that a replica began with, while it is not durable.
struct FirstSnapshot {
    meta: SnapshotMeta,
    /// See [`Claim`].
    claims: Vec<Claim>,
}

/// Stores the snapshots of one replica, and counts how much the log has grown since the last one.
pub(crate) struct ReplicaSnapshots {
    group: PartitionId,
    replica: ReplicaId,
    store: Arc<dyn SnapshotStore>,
    /// Held while the stored snapshot is replaced.
    replacing: Mutex<()>,
    /// `None` once a snapshot is stored, and for a replica that began with an empty state.
    first: parking_lot::Mutex<Option<FirstSnapshot>>,
    closed: AtomicBool,
    taking: AtomicBool,
    /// Size of the stored snapshot; 0 if there is none.
    stored_bytes: AtomicU64,
    /// Log index of the stored snapshot; 0 if there is none.
    stored_index: AtomicU64,
    /// How large the state was that the stored snapshot has.
    pub state_bytes: AtomicU64,
    /// When a snapshot last failed.
    failed_at: parking_lot::Mutex<Option<Instant>>,
    /// Size of the entries that were applied since the last snapshot began.
    pub bytes_since: AtomicU64,
    /// When `bytes_since` reaches this size, `replica::maintenance` considers a snapshot. It first sets this limit
    /// anew, because a larger snapshot may have been stored.
    pub take_at_bytes: AtomicU64,
    /// Notified when `bytes_since` has reached `take_at_bytes`.
    pub due: Notify,
    /// Notified when a snapshot was taken, refused or installed.
    pub finished: Notify,
}

impl ReplicaSnapshots {
    pub(crate) fn new(group: PartitionId, replica: ReplicaId, store: Arc<dyn SnapshotStore>) -> Self {
        Self {
            group,
            replica,
            store,
            replacing: Mutex::default(),
            first: parking_lot::Mutex::default(),
            closed: AtomicBool::new(false),
            taking: AtomicBool::new(false),
            stored_bytes: AtomicU64::new(0),
            stored_index: AtomicU64::new(0),
            state_bytes: AtomicU64::new(0),
            failed_at: parking_lot::Mutex::default(),
            bytes_since: AtomicU64::new(0),
            take_at_bytes: AtomicU64::new(u64::MAX),
            due: Notify::new(),
            finished: Notify::new(),
        }
    }

    /// Runs `work` on a thread that may wait for a disk, or be busy for long.
    async fn io<T: Send + 'static>(&self, work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
        if !self.store.blocking() {
            return work();
        }
        tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
    }

    /// Stores nothing from now on. Waits until the snapshot that is being stored is done.
    pub(crate) async fn close(&self) {
        self.closed.store(true, Ordering::Release);
        drop(self.replacing.lock().await);
    }

    /// Removes the stored snapshot.
    ///
    /// # Errors
    /// When the store reports one.
    pub(crate) async fn remove(&self) -> io::Result<()> {
        let (store, group, replica) = (Arc::clone(&self.store), self.group, self.replica);
        self.io(move || store.remove(group, replica)).await
    }

    /// Keeps `claim` until the first snapshot is durable. Drops it at once if that is so already.
    pub(crate) fn hold_until_durable(&self, claim: Claim) {
        if let Some(first) = &mut *self.first.lock() {
            first.claims.push(claim);
        }
    }

    /// Drops the claims: the first snapshot is durable, or the replica was destroyed.
    pub(crate) fn drop_claims(&self) {
        let first = self.first.lock().take();
        drop(first); // Outside the lock, because another task may wait until the claims are dropped.
    }

    /// Size of the stored snapshot, in bytes; 0 if there is none.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.stored_bytes.load(Ordering::Acquire)
    }

    /// Log index of the stored snapshot; 0 if there is none.
    pub(crate) fn stored_index(&self) -> u64 {
        self.stored_index.load(Ordering::Acquire)
    }

    /// Whether a snapshot has failed in the last seconds. Another one would probably only fill the disk again.
    pub(crate) fn has_failed_lately(&self) -> bool {
        self.failed_at.lock().is_some_and(|at| at.elapsed() < PAUSE_AFTER_FAILURE)
    }

    /// Whether the state that the replica began with is durable.
    pub(crate) fn is_durable(&self) -> bool {
        self.first.lock().is_none()
    }

    /// The stored snapshot. If the first one is not durable yet, it is returned without its content.
    ///
    /// # Errors
    /// When it is damaged.
    pub(crate) async fn latest(&self) -> io::Result<Option<Snapshot>> {
        if let Some(FirstSnapshot { meta, .. }) = &*self.first.lock() {
            return Ok(Some(Snapshot { meta: meta.clone(), snapshot: Content::Nothing }));
        }
        let (store, group, replica) = (Arc::clone(&self.store), self.group, self.replica);
        let Some(handle) = self.io(move || store.latest(group, replica)).await? else { return Ok(None) };
        let meta = codec::decode_meta(&handle.meta)?;
        Ok(Some(Snapshot { meta, snapshot: Content::Stored(handle) }))
    }

    async fn create(&self) -> io::Result<Box<dyn SnapshotWriter>> {
        let (store, group, replica) = (Arc::clone(&self.store), self.group, self.replica);
        self.io(move || store.create(group, replica)).await
    }

    async fn write(
        &self,
        mut writer: Box<dyn SnapshotWriter>,
        pieces: Vec<Bytes>,
    ) -> io::Result<Box<dyn SnapshotWriter>> {
        self.simulate_disk().await;
        self.io(move || {
            for piece in pieces {
                writer.write(piece)?;
            }
            Ok(writer)
        })
        .await
    }

    async fn simulate_disk(&self) {
        let longest = self.store.piece_time();
        if !longest.is_zero() {
            tokio::time::sleep(longest.mul_f64(env::ScopeRng.random::<f64>())).await;
        }
    }

    /// Stores a snapshot from the chunks of a machine. Each chunk is taken when the one before it is written.
    ///
    /// # Errors
    /// When the store reports one.
    pub(crate) async fn store(
        &self,
        chunks: impl Iterator<Item = Bytes> + Send,
        meta: &SnapshotMeta,
    ) -> io::Result<()> {
        let mut writer = self.create().await?;
        for chunk in chunks {
            writer = self.write(writer, with_length(chunk)).await?;
        }
        self.finish(writer, meta).await?;
        Ok(())
    }

    async fn finish(&self, writer: Box<dyn SnapshotWriter>, meta: &SnapshotMeta) -> io::Result<SnapshotHandle> {
        self.simulate_disk().await;
        let index = position(meta.last_log_id.as_ref()).index;
        hard_invariant!(self.stored_index() <= index, "no snapshot replaces a newer one: {index}");
        let meta = codec::encode_meta(meta);
        let handle = self.io(move || writer.finish(meta)).await?;
        self.stored_bytes.store(handle.len, Ordering::Release);
        self.stored_index.store(index, Ordering::Release);
        self.drop_claims();
        Ok(handle)
    }

    /// Reads the content of a stored snapshot from `offset` on: `max` bytes, or fewer at the end.
    ///
    /// # Errors
    /// When it is damaged.
    pub(crate) async fn read(&self, handle: &SnapshotHandle, offset: u64, max: usize) -> io::Result<Bytes> {
        let handle = handle.clone();
        self.io(move || {
            let mut content = BytesMut::new();
            while content.len() < max {
                let piece = handle.read(offset + content.len() as u64, max - content.len())?;
                if piece.is_empty() {
                    break;
                }
                if content.is_empty() && piece.len() == max {
                    return Ok(piece);
                }
                content.extend_from_slice(&piece);
            }
            Ok(content.freeze())
        })
        .await
    }

    /// Replaces the machine by the one in the snapshot. A received snapshot is stored first.
    ///
    /// # Errors
    /// When it is damaged or cannot be stored.
    pub(crate) async fn install(&self, cell: &dyn AnyMachine, meta: &SnapshotMeta, content: Content) -> io::Result<()> {
        let at = position(meta.last_log_id.as_ref());
        match content {
            Content::Stored(handle) => {
                self.stored_bytes.store(handle.len, Ordering::Release);
                self.stored_index.store(at.index, Ordering::Release);
                let decoder = ChunkDecoder::new(cell.restorer());
                cell.replace(self.io(move || decode(&handle, decoder)).await?, at);
            }
            Content::Received(Received { writer, restored }) => {
                cell.freezable().await;
                let _turn = self.replacing.lock().await;
                if self.closed.load(Ordering::Acquire) {
                    return Err(io::Error::other("the replica is stopping"));
                }
                self.finish(writer, meta).await?;
                cell.replace(restored, at);
                metrics::counter!(telemetry::RAFT_SNAPSHOTS_INSTALLED_TOTAL).increment(1);
                tracing::info!(partition = %self.group, index = at.index, "{}", telemetry::SNAPSHOT_INSTALLED);
            }
            Content::Nothing => return Err(io::Error::other("there is no snapshot to install")),
        }
        self.state_bytes.store(cell.snapshot_bytes(), Ordering::Release);
        self.bytes_since.store(0, Ordering::Release);
        self.finished.notify_waiters();
        Ok(())
    }
}

/// Builds a machine from a stored snapshot.
fn decode(handle: &SnapshotHandle, mut decoder: ChunkDecoder) -> io::Result<Restored> {
    let mut offset = 0;
    while offset < handle.len {
        let piece = handle.read(offset, STORED_CHUNK_BYTES)?;
        offset += piece.len() as u64;
        decoder.feed(piece).map_err(damaged)?;
    }
    decoder.finish().map_err(damaged)
}

fn damaged(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("damaged snapshot: {why}"))
}

/// Takes one snapshot. The snapshot ends when this is dropped.
pub(crate) struct SnapshotTaker {
    cell: Arc<dyn AnyMachine>,
    snapshots: Arc<ReplicaSnapshots>,
    meta: SnapshotMeta,
    generation: u64,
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
        snapshots.bytes_since.store(0, Ordering::Release);
        Some(Self { cell: Arc::clone(cell), snapshots: Arc::clone(snapshots), meta, generation })
    }

    /// Begins the snapshot of the state that a seeded replica begins with. The state is durable when this snapshot is,
    /// or a later one.
    pub(crate) fn first(
        cell: &Arc<dyn AnyMachine>,
        snapshots: &Arc<ReplicaSnapshots>,
        meta: SnapshotMeta,
        claim: Claim,
    ) -> Option<Self> {
        *snapshots.first.lock() = Some(FirstSnapshot { meta: meta.clone(), claims: vec![claim] });
        Self::begin(cell, snapshots, meta)
    }

    /// Takes the snapshot and stores it.
    pub(crate) async fn store(mut self) {
        // `build_snapshot` has logged any error.
        let _ = self.build_snapshot().await;
    }

    async fn take(&mut self) -> io::Result<Snapshot> {
        let state_bytes = self.cell.snapshot_bytes();
        let mut writer = self.snapshots.create().await?;
        writer.allow_reserve();
        loop {
            match self.cell.freeze_next(self.generation, FREEZE_BYTES) {
                SnapshotStep::Chunk(chunk) => writer = self.snapshots.write(writer, with_length(chunk)).await?,
                SnapshotStep::End => break,
                SnapshotStep::Aborted => return self.previous().await,
            }
            tokio::task::yield_now().await;
        }
        let _turn = self.snapshots.replacing.lock().await;
        if self.snapshots.closed.load(Ordering::Acquire) || self.cell.generation() != self.generation {
            return self.previous().await;
        }
        let handle = self.snapshots.finish(writer, &self.meta).await?;
        self.snapshots.state_bytes.store(state_bytes, Ordering::Release);
        Ok(Snapshot { meta: self.meta.clone(), snapshot: Content::Stored(handle) })
    }

    /// The previous snapshot, if there is one.
    async fn previous(&self) -> io::Result<Snapshot> {
        // If a received snapshot has replaced the machine, it is newer, and this one need not be repeated.
        if self.cell.generation() == self.generation {
            self.retry_soon();
        }
        Ok(self.snapshots.latest().await?.unwrap_or_else(nothing))
    }

    /// Makes `replica::maintenance` begin another snapshot when it next looks at the log, which is still too long.
    fn retry_soon(&self) {
        self.snapshots.bytes_since.fetch_max(self.snapshots.take_at_bytes.load(Ordering::Acquire), Ordering::AcqRel);
    }
}

/// The result for openraft if there is no snapshot.
fn nothing() -> Snapshot {
    Snapshot { meta: SnapshotMeta::default(), snapshot: Content::Nothing }
}

impl Drop for SnapshotTaker {
    fn drop(&mut self) {
        self.cell.thaw(self.generation);
        self.snapshots.taking.store(false, Ordering::Release);
        self.snapshots.finished.notify_waiters();
    }
}

impl RaftSnapshotBuilder<Types> for SnapshotTaker {
    type SnapshotData = Content;

    /// Never returns an error: openraft would stop the replica for good, while a missing snapshot only lets the log
    /// grow.
    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        Ok(self.take().await.unwrap_or_else(|error| {
            let (group, replica) = (self.snapshots.group, self.snapshots.replica);
            tracing::error!(%group, %replica, %error, "no snapshot could be taken; the log grows until one can");
            *self.snapshots.failed_at.lock() = Some(Instant::now());
            self.retry_soon();
            nothing()
        }))
    }
}

fn with_length(chunk: Bytes) -> Vec<Bytes> {
    let len = u32::try_from(chunk.len()).expect("a chunk is far below 4 GiB");
    vec![Bytes::copy_from_slice(&len.to_be_bytes()), chunk]
}

/// Restores the chunks from pieces of any size, and passes them to a restorer.
pub(crate) struct ChunkDecoder {
    restorer: Box<dyn AnyRestorer>,
    pending: BytesMut,
}

impl ChunkDecoder {
    #[must_use]
    pub(crate) fn new(restorer: Box<dyn AnyRestorer>) -> Self {
        Self { restorer, pending: BytesMut::new() }
    }

    /// Takes the next piece of the content.
    ///
    /// # Errors
    /// When the content is damaged.
    pub(crate) fn feed(&mut self, piece: Bytes) -> Result<(), String> {
        self.pending.put(piece);
        while let Some((head, rest)) = self.pending.split_first_chunk::<4>() {
            let len = u32::from_be_bytes(*head) as usize;
            if len > CHUNK_BYTES_MAX {
                return Err(format!("a chunk of {len} bytes"));
            }
            if rest.len() < len {
                break;
            }
            let mut chunk = self.pending.split_to(4 + len).freeze();
            self.restorer.feed(chunk.split_off(4))?;
        }
        Ok(())
    }

    /// Returns the machine.
    ///
    /// # Errors
    /// When content is missing or damaged.
    pub(crate) fn finish(self) -> Result<Restored, String> {
        if !self.pending.is_empty() {
            return Err("the last chunk is incomplete".into());
        }
        self.restorer.finish()
    }
}

/// A snapshot that is being received.
pub(crate) struct IncomingSnapshot {
    snapshots: Arc<ReplicaSnapshots>,
    writer: Option<Box<dyn SnapshotWriter>>,
    decoder: ChunkDecoder,
    /// Number of bytes received.
    pub offset: u64,
}

impl IncomingSnapshot {
    /// Begins to receive a snapshot.
    ///
    /// # Errors
    /// When the store cannot begin one.
    pub(crate) async fn begin(cell: &dyn AnyMachine, snapshots: &Arc<ReplicaSnapshots>) -> io::Result<Self> {
        let writer = Some(snapshots.create().await?);
        Ok(Self { snapshots: Arc::clone(snapshots), writer, decoder: ChunkDecoder::new(cell.restorer()), offset: 0 })
    }

    /// Takes the next piece.
    ///
    /// # Errors
    /// When it is damaged or cannot be written. Then the transfer has failed.
    pub(crate) async fn feed(&mut self, piece: Bytes) -> io::Result<()> {
        let writer = self.writer.take().ok_or_else(|| io::Error::other("receiving has failed before"))?;
        self.decoder.feed(piece.clone()).map_err(damaged)?;
        self.offset += piece.len() as u64;
        self.writer = Some(self.snapshots.write(writer, vec![piece]).await?);
        Ok(())
    }

    /// Ends the transfer.
    ///
    /// # Errors
    /// When content is missing or damaged.
    pub(crate) async fn finish(self) -> io::Result<Content> {
        let (writer, decoder) = (self.writer, self.decoder);
        let writer = writer.ok_or_else(|| io::Error::other("receiving has failed before"))?;
        // With millions of rows this takes seconds, for which it must not block a thread of the async runtime.
        let restored = self.snapshots.io(move || decoder.finish().map_err(damaged)).await?;
        Ok(Content::Received(Received { writer, restored }))
    }
}
