//! The snapshots of one replica: storing, restoring and receiving them.
//!
//! Invariants:
//! * A stored snapshot is replaced only by a newer one. If a received snapshot was installed while another was being
//!   taken, the one that was taken is dropped. Otherwise the log, which was purged up to the newer one, could not be
//!   replayed.
//! * A received snapshot is decoded or checked completely before openraft gets it, and stored before the old machine is dropped.
//!   So after a crash the replica has either its old files or the new snapshot.
//! * A received snapshot is not stored while the machine allows no snapshot of its own, because the log is purged after
//!   either.
//! * Nothing is stored after [`ReplicaSnapshots::close`].

use crate::{
    storage::{
        chunks::{ChunkDecoder, with_length},
        growth::{Growth, NodeGrowth},
        machine::{AnyMachine, Restored, position},
        receivers::Receivers,
    },
    types::{SnapshotMeta, Types, codec},
};
use bytes::{Bytes, BytesMut};
use meridian_base::{
    hard_invariant,
    key::{PartitionId, ReplicaId},
    points::{self, Point},
};
use meridian_env::{self as env, storage::StorageFault};
use meridian_log::{
    is_damage,
    snapshots::{CHUNK_BYTES as STORED_CHUNK_BYTES, SnapshotHandle, SnapshotStore, SnapshotWriter},
};
use meridian_telemetry as telemetry;
use openraft::alias::SnapshotOf;
use rand::RngExt as _;
use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::{
    sync::{Mutex, Notify},
    time::{Instant, timeout},
};

/// See [`ReplicaSnapshots::has_failed_lately`].
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(2);

/// Longest wait of a transfer for a new snapshot.
const FRESH_DEADLINE: Duration = Duration::from_secs(120);

/// A request for a new snapshot counts as repeated for this long after one was granted.
const FRESH_REPEATED_WITHIN: Duration = Duration::from_secs(60);

/// Size of the chunks that a machine is asked for. The machine is locked while it makes one.
pub(crate) const FREEZE_BYTES: usize = 128 << 10;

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
    decoding: Decoding,
}

/// When the rows of a received snapshot come into memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Decoding {
    /// As they arrive, beside the old rows, which go on serving reads.
    OnArrival,
    /// From the stored file, after the old rows are freed. Until then, the restored machine is a placeholder.
    FromFile,
}

/// The snapshot of the state that a replica began with, while it is not durable.
struct FirstSnapshot {
    meta: SnapshotMeta,
    /// See [`Claim`].
    claims: Vec<Claim>,
}

/// See [`ReplicaSnapshots::freshen`].
#[derive(Default)]
struct FreshRequest {
    is_waiting: bool,
    is_granted: bool,
    /// When the last request that was granted has been answered.
    served_at: Option<Instant>,
}

/// What is wrong with the snapshots of a node.
#[derive(Default)]
pub(crate) struct SnapshotFaults {
    /// The running replicas whose stored snapshots are damaged, each with the file and the offset.
    pub(crate) damaged: parking_lot::Mutex<BTreeMap<PartitionId, String>>,
    /// The replicas whose last attempt to write one has failed with an error of the system.
    pub(crate) unwritten: parking_lot::Mutex<BTreeMap<PartitionId, String>>,
}

/// Stores the snapshots of one replica, and counts how much the log has grown since the last one.
pub(crate) struct ReplicaSnapshots {
    pub(crate) group: PartitionId,
    pub(super) replica: ReplicaId,
    store: Arc<dyn SnapshotStore>,
    /// Held while the stored snapshot is replaced.
    pub(super) replacing: Mutex<()>,
    /// `None` once a snapshot is stored, and for a replica that began with an empty state.
    first: parking_lot::Mutex<Option<FirstSnapshot>>,
    closed: AtomicBool,
    pub(super) taking: AtomicBool,
    /// Whether the snapshot that is being taken goes on without pauses.
    pub(super) is_hurried: AtomicBool,
    /// Size of the stored snapshot; 0 if there is none.
    stored_bytes: AtomicU64,
    /// Log index of the stored snapshot; 0 if there is none.
    stored_index: AtomicU64,
    /// The metadata of the stored snapshot, once the machine has its state.
    stored_meta: parking_lot::Mutex<Option<SnapshotMeta>>,
    faults: Arc<SnapshotFaults>,
    /// How large the state was that the stored snapshot has.
    state_bytes: AtomicU64,
    /// When a snapshot last failed.
    failed_at: parking_lot::Mutex<Option<Instant>>,
    /// The entries that were applied after the stored snapshot.
    growth: parking_lot::Mutex<Growth>,
    node_growth: Option<Arc<NodeGrowth>>,
    fresh: parking_lot::Mutex<FreshRequest>,
    fresh_answered: Notify,
    /// How many snapshots of a leader were installed.
    pub received: AtomicU64,
    /// The replicas for which this one keeps the log after a snapshot.
    pub receivers: Receivers,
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
            is_hurried: AtomicBool::new(false),
            stored_bytes: AtomicU64::new(0),
            stored_index: AtomicU64::new(0),
            stored_meta: parking_lot::Mutex::default(),
            faults: Arc::default(),
            state_bytes: AtomicU64::new(0),
            failed_at: parking_lot::Mutex::default(),
            growth: parking_lot::Mutex::default(),
            node_growth: None,
            fresh: parking_lot::Mutex::default(),
            fresh_answered: Notify::new(),
            received: AtomicU64::new(0),
            receivers: Receivers::default(),
            finished: Notify::new(),
        }
    }

    /// Counts the applied entries for the node, too.
    pub(crate) fn counted_in(self, node: &Arc<NodeGrowth>) -> Self {
        Self { node_growth: Some(Arc::clone(node)), ..self }
    }

    /// Reports damage to the node.
    pub(crate) fn reporting_to(self, node: &Arc<SnapshotFaults>) -> Self {
        Self { faults: Arc::clone(node), ..self }
    }

    /// Takes the error of a read of the stored snapshot. Damage is reported until that snapshot is replaced.
    pub(crate) fn note_unreadable(&self, error: &io::Error) {
        let mut damaged = self.faults.damaged.lock();
        if is_damage(error) && !self.is_closed() {
            damaged.entry(self.group).or_insert_with(|| error.to_string());
        }
    }

    fn note_unwritten(&self, error: &io::Error) {
        let mut unwritten = self.faults.unwritten.lock();
        if StorageFault::of_system(error).is_some() && !self.is_closed() {
            unwritten.entry(self.group).or_insert_with(|| error.to_string());
        }
    }

    fn forget_faults(&self) {
        self.faults.damaged.lock().remove(&self.group);
        self.faults.unwritten.lock().remove(&self.group);
    }

    /// Counts entries that were applied.
    pub(super) fn grow(&self, more: Growth) {
        self.growth.lock().add(more);
        self.node_growth.iter().for_each(|node| node.add(more.bytes));
    }

    /// The entries that were applied after the stored snapshot.
    pub(crate) fn growth(&self) -> Growth {
        *self.growth.lock()
    }

    /// What [`AnyMachine::snapshot_bytes`] was for the stored snapshot.
    pub(crate) fn state_bytes(&self) -> u64 {
        self.state_bytes.load(Ordering::Acquire)
    }

    /// Notes that a new snapshot has a state of this size, with the `covered` entries.
    pub(super) fn note_stored(&self, state_bytes: u64, covered: Growth) {
        self.state_bytes.store(state_bytes, Ordering::Release);
        self.growth.lock().subtract(covered);
    }

    pub(super) fn note_failure(&self, error: &io::Error) {
        let group = self.group;
        let replica = self.replica;
        tracing::error!(%group, %replica, %error, "no snapshot could be taken; the log grows until one can");
        self.note_unwritten(error);
        self.pause();
    }

    /// Makes [`Self::has_failed_lately`] true.
    pub(crate) fn pause(&self) {
        *self.failed_at.lock() = Some(Instant::now());
    }

    /// Lets the snapshot that is being taken, or the next one, go on without pauses.
    pub(crate) fn hurry(&self) {
        self.is_hurried.store(true, Ordering::Release);
    }

    /// Asks for a new snapshot before a transfer, and waits for it. The node takes one only if that saves the receiver many
    /// bytes, as after a split. Returns whether a newer snapshot is stored now.
    pub(crate) async fn freshen(&self) -> bool {
        let Some(node) = &self.node_growth else { return false };
        let before = self.stored_index();
        let answered = self.fresh_answered.notified();
        self.fresh.lock().is_waiting = true;
        node.wake();
        let _either = timeout(FRESH_DEADLINE, answered).await;
        self.stored_index() > before
    }

    /// Returns whether a transfer waits for a new snapshot, and `is_worth_it`. If it is not, the transfer goes on. The argument
    /// of `is_worth_it` says whether another transfer has just got a new snapshot.
    pub(crate) fn decide_on_fresh(&self, is_worth_it: impl FnOnce(bool) -> bool) -> bool {
        let mut fresh = self.fresh.lock();
        if !fresh.is_waiting {
            return false;
        }
        if is_worth_it(fresh.served_at.is_some_and(|at| at.elapsed() < FRESH_REPEATED_WITHIN)) {
            fresh.is_granted = true;
            self.hurry();
            return true;
        }
        drop(fresh);
        self.answer_fresh();
        false
    }

    /// Ends the wait of the transfers.
    pub(crate) fn answer_fresh(&self) {
        let mut fresh = self.fresh.lock();
        if std::mem::take(&mut fresh.is_granted) {
            fresh.served_at = Some(Instant::now());
        }
        fresh.is_waiting = false;
        self.fresh_answered.notify_waiters();
    }

    /// Whether the store waits for a disk.
    pub(super) fn is_on_disk(&self) -> bool {
        self.store.blocking()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Notes that the replica begins with a state that is not durable.
    pub(super) fn expect_first(&self, meta: SnapshotMeta, claim: Claim) {
        *self.first.lock() = Some(FirstSnapshot { meta, claims: vec![claim] });
    }

    /// Runs `work` on a thread that may wait for a disk, or be busy for long.
    pub(super) async fn io<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        if !self.store.blocking() {
            return work();
        }
        tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
    }

    /// Stores nothing from now on. Waits until the snapshot that is being stored is done.
    pub(crate) async fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.forget_faults();
        self.answer_fresh();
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
        let latest = self.io(move || store.latest(group, replica)).await;
        // An error would stop the replica, whose memory can still repair the file.
        if let Some(error) = latest.as_ref().err().filter(|error| is_damage(error))
            && let Some(meta) = self.stored_meta.lock().clone()
        {
            self.note_unreadable(error);
            return Ok(Some(Snapshot { meta, snapshot: Content::Nothing }));
        }
        let Some(handle) = latest? else { return Ok(None) };
        let meta = codec::decode_meta(&handle.meta)?;
        Ok(Some(Snapshot { meta, snapshot: Content::Stored(handle) }))
    }

    pub(super) async fn create(&self) -> io::Result<Box<dyn SnapshotWriter>> {
        let (store, group, replica) = (Arc::clone(&self.store), self.group, self.replica);
        self.io(move || store.create(group, replica)).await.inspect_err(|error| self.note_unwritten(error))
    }

    pub(super) async fn write(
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
        .inspect_err(|error| self.note_unwritten(error))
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

    pub(super) async fn finish(
        &self,
        writer: Box<dyn SnapshotWriter>,
        meta: &SnapshotMeta,
    ) -> io::Result<SnapshotHandle> {
        self.simulate_disk().await;
        let index = position(meta.last_log_id.as_ref()).index;
        hard_invariant!(self.stored_index() <= index, "no snapshot replaces a newer one: {index}");
        let encoded = codec::encode_meta(meta);
        let handle = self.io(move || writer.finish(encoded)).await.inspect_err(|error| self.note_unwritten(error))?;
        *self.stored_meta.lock() = Some(meta.clone());
        self.forget_faults();
        self.stored_bytes.store(handle.len, Ordering::Release);
        self.stored_index.store(index, Ordering::Release);
        self.drop_claims();
        points::pass(Point::SnapshotStored, self.group).await;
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
        .inspect_err(|error| self.note_unreadable(error))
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
                cell.replace(self.decode(handle, ChunkDecoder::new(cell.restorer())).await?, at);
                *self.stored_meta.lock() = Some(meta.clone());
            }
            Content::Received(Received { writer, restored, decoding }) => {
                cell.freezable().await;
                let _turn = self.replacing.lock().await;
                if self.is_closed() {
                    return Err(io::Error::other("the replica is stopping"));
                }

                let handle = self.finish(writer, meta).await?;
                match decoding {
                    Decoding::OnArrival => cell.replace(restored, at),
                    Decoding::FromFile => {
                        let decoder = ChunkDecoder::new(cell.restorer());
                        cell.rebuild(restored, Box::new(move || decode_rest(&handle, 0, decoder)), at)?;
                    }
                }

                self.received.fetch_add(1, Ordering::Relaxed);
                metrics::counter!(telemetry::RAFT_SNAPSHOTS_INSTALLED_TOTAL).increment(1);
                tracing::info!(partition = %self.group, index = at.index, "{}", telemetry::SNAPSHOT_INSTALLED);
            }
            Content::Nothing => return Err(io::Error::other("there is no snapshot to install")),
        }
        self.note_stored(cell.snapshot_bytes(), self.growth());
        self.finished.notify_waiters();
        Ok(())
    }

    /// Builds a machine from a stored snapshot.
    async fn decode(&self, handle: SnapshotHandle, mut decoder: ChunkDecoder) -> io::Result<Restored> {
        let mut offset = 0;
        // A simulated disk takes its time. A real one is read on one thread, below.
        while offset < handle.len && !self.store.read_time().is_zero() {
            tokio::time::sleep(self.store.read_time()).await;
            offset = decode_piece(&handle, offset, &mut decoder)?;
        }
        self.io(move || decode_rest(&handle, offset, decoder)).await
    }
}

fn decode_rest(handle: &SnapshotHandle, mut offset: u64, mut decoder: ChunkDecoder) -> io::Result<Restored> {
    while offset < handle.len {
        offset = decode_piece(handle, offset, &mut decoder)?;
    }
    decoder.finish().map_err(damaged)
}

/// Returns the offset of the next piece.
fn decode_piece(handle: &SnapshotHandle, offset: u64, decoder: &mut ChunkDecoder) -> io::Result<u64> {
    let piece = handle.read(offset, STORED_CHUNK_BYTES)?;
    let next = offset + piece.len() as u64;
    decoder.feed(piece).map_err(damaged)?;
    Ok(next)
}

fn damaged(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("damaged snapshot: {why}"))
}

/// A snapshot that is being received.
pub(crate) struct IncomingSnapshot {
    snapshots: Arc<ReplicaSnapshots>,
    writer: Option<Box<dyn SnapshotWriter>>,
    decoder: ChunkDecoder,
    decoding: Decoding,
    /// Number of bytes received.
    pub offset: u64,
}

impl IncomingSnapshot {
    /// Begins to receive a snapshot.
    ///
    /// # Errors
    /// When the store cannot begin one.
    pub(crate) async fn begin(
        cell: &dyn AnyMachine,
        snapshots: &Arc<ReplicaSnapshots>,
        wanted: Decoding,
    ) -> io::Result<Self> {
        let writer = Some(snapshots.create().await?);
        let checker = cell.checker().filter(|_| wanted == Decoding::FromFile);
        let decoding = if checker.is_some() { wanted } else { Decoding::OnArrival };
        let decoder = ChunkDecoder::new(checker.unwrap_or_else(|| cell.restorer()));
        Ok(Self { snapshots: Arc::clone(snapshots), writer, decoder, decoding, offset: 0 })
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
        let Self { writer, decoder, decoding, .. } = self;
        let writer = writer.ok_or_else(|| io::Error::other("receiving has failed before"))?;
        // With millions of rows this takes seconds, for which it must not block a thread of the async runtime.
        let restored = self.snapshots.io(move || decoder.finish().map_err(damaged)).await?;
        points::pass(Point::SnapshotReceived, self.snapshots.group).await;
        Ok(Content::Received(Received { writer, restored, decoding }))
    }
}
