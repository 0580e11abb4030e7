//! Snapshots in memory: for nodes that store nothing on disk, and as the snapshot files of the simulation.

use super::{SnapshotHandle, SnapshotStore, SnapshotWriter};
use crate::ReplicaKey;
use bytes::Bytes;
use meridian_base::{
    key::{PartitionId, ReplicaId},
    plant::{Bug, planted},
};
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

/// Snapshots in memory. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct MemorySnapshots {
    shared: Arc<Shared>,
    piece_time: Duration,
}

#[derive(Debug, Default)]
struct Shared {
    snapshots: Mutex<BTreeMap<ReplicaKey, SnapshotHandle>>,
    full: AtomicBool,
    /// Writes that have failed because of that.
    refused: AtomicU64,
    read_time: Mutex<Duration>,
}

/// Value of `damaged` if no byte is damaged.
const NOT_DAMAGED: u64 = u64::MAX;

/// The content in pieces, each with its offset.
type Pieces = Vec<(u64, Bytes)>;

/// Content of one snapshot.
pub(super) struct Content {
    key: ReplicaKey,
    pieces: Pieces,
    len: u64,
    /// Offset of the damaged byte. An offset at the end of the content stands for damaged length or metadata, which
    /// [`SnapshotStore::latest`] reads.
    damaged: AtomicU64,
}

impl Content {
    pub(super) fn read(&self, offset: u64, max: usize) -> io::Result<Bytes> {
        let after = self.pieces.partition_point(|(begin, _)| *begin <= offset);
        let Some((begin, piece)) = after.checked_sub(1).map(|at| &self.pieces[at]) else { return Ok(Bytes::new()) };
        let start = piece.len().min((offset - begin) as usize);
        let found = piece.slice(start..piece.len().min(start.saturating_add(max)));
        match self.check(offset, found.len() as u64) {
            Err(_) if planted(Bug::ChecksumIgnored) => Ok(self.as_damaged(offset, &found)),
            checked => checked.map(|()| found),
        }
    }

    fn check(&self, offset: u64, len: u64) -> io::Result<()> {
        let damaged = self.damaged.load(Ordering::Relaxed);
        if (offset..offset + len).contains(&damaged) { Err(self.corrupt(damaged)) } else { Ok(()) }
    }

    /// The bytes at `offset`, with a bit of the damaged byte flipped.
    fn as_damaged(&self, offset: u64, found: &[u8]) -> Bytes {
        let mut bytes = found.to_vec();
        bytes[(self.damaged.load(Ordering::Relaxed) - offset) as usize] ^= 1;
        bytes.into()
    }

    fn check_end(&self) -> io::Result<()> {
        if planted(Bug::ChecksumIgnored) { Ok(()) } else { self.check(self.len, 1) }
    }

    fn corrupt(&self, offset: u64) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, format!("simulated snapshots: damaged: {}", self.at(offset)))
    }

    fn at(&self, offset: u64) -> String {
        format!("offset {offset} of {} in the snapshot of {} {}", self.len, self.key.0, self.key.1)
    }
}

impl MemorySnapshots {
    /// The snapshots of a simulated disk that takes at most this long for every piece.
    #[must_use]
    pub fn simulated(piece_time: Duration) -> Self {
        Self { piece_time, ..Self::default() }
    }

    /// Another disk with the snapshots of this one.
    #[must_use]
    pub fn copy(&self) -> Self {
        let snapshots = Mutex::new(self.shared.snapshots.lock().clone());
        Self { shared: Arc::new(Shared { snapshots, ..Shared::default() }), piece_time: self.piece_time }
    }

    /// Sets [`SnapshotStore::read_time`].
    pub fn set_read_time(&self, time: Duration) {
        *self.shared.read_time.lock() = time;
    }

    /// Fills the disk, or frees it again. While it is full, writes fail.
    pub fn set_full(&self, full: bool) {
        self.shared.full.store(full, Ordering::Relaxed);
    }

    /// Damages a byte of a stored snapshot, or its metadata, chosen by the seed. Returns a description of the place, or
    /// `None` if there is no snapshot. Damaged content is found when it is read, also through older handles. Damaged
    /// metadata is found by [`SnapshotStore::latest`].
    pub fn inject_bit_rot(&self, seed: u64) -> Option<String> {
        let snapshots = self.shared.snapshots.lock();
        let mut rng = StdRng::seed_from_u64(seed);
        let handle = snapshots.values().nth(rng.random_range(0..snapshots.len().max(1)))?;
        let super::Content::Memory(content) = &handle.content else { return None };
        let in_content = rng.random_bool(0.5) && content.len > 0;
        let offset = if in_content { rng.random_range(0..content.len) } else { content.len };
        content.damaged.store(offset, Ordering::Relaxed);
        Some(content.at(offset))
    }

    /// How many writes have failed because the disk was full.
    #[must_use]
    pub fn refused(&self) -> u64 {
        self.shared.refused.load(Ordering::Relaxed)
    }

    fn check_space(&self) -> io::Result<()> {
        if !self.shared.full.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.shared.refused.fetch_add(1, Ordering::Relaxed);
        Err(io::ErrorKind::StorageFull.into())
    }
}

struct Writer {
    store: MemorySnapshots,
    key: ReplicaKey,
    pieces: Pieces,
    len: u64,
}

impl SnapshotStore for MemorySnapshots {
    fn create(&self, group: PartitionId, replica: ReplicaId) -> io::Result<Box<dyn SnapshotWriter>> {
        self.check_space()?;
        Ok(Box::new(Writer { store: self.clone(), key: (group, replica), pieces: Vec::new(), len: 0 }))
    }

    fn latest(&self, group: PartitionId, replica: ReplicaId) -> io::Result<Option<SnapshotHandle>> {
        let handle = self.shared.snapshots.lock().get(&(group, replica)).cloned();
        if let Some(super::Content::Memory(content)) = handle.as_ref().map(|handle| &handle.content) {
            content.check_end()?;
        }
        Ok(handle)
    }

    fn remove(&self, group: PartitionId, replica: ReplicaId) -> io::Result<()> {
        self.shared.snapshots.lock().remove(&(group, replica));
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<ReplicaKey>> {
        Ok(self.shared.snapshots.lock().keys().copied().collect())
    }

    fn blocking(&self) -> bool {
        false
    }

    fn piece_time(&self) -> Duration {
        self.piece_time
    }

    fn read_time(&self) -> Duration {
        *self.shared.read_time.lock()
    }
}

impl SnapshotWriter for Writer {
    fn write(&mut self, content: Bytes) -> io::Result<()> {
        self.store.check_space()?;
        if !content.is_empty() {
            let begin = self.len;
            self.len += content.len() as u64;
            self.pieces.push((begin, content));
        }
        Ok(())
    }

    fn finish(self: Box<Self>, meta: Bytes) -> io::Result<SnapshotHandle> {
        self.store.check_space()?;
        let Self { store, key, pieces, len } = *self;
        let content = Arc::new(Content { key, pieces, len, damaged: AtomicU64::new(NOT_DAMAGED) });
        let handle = SnapshotHandle { meta, len, content: super::Content::Memory(content) };
        store.shared.snapshots.lock().insert(key, handle.clone());
        Ok(handle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const G: PartitionId = PartitionId(7);
    const R: ReplicaId = ReplicaId(3);

    fn put(store: &MemorySnapshots, replica: ReplicaId) -> io::Result<()> {
        let mut writer = store.create(G, replica)?;
        for _ in 0..4 {
            writer.write(Bytes::from_static(&[7; 25]))?;
        }
        writer.finish("about".into()).map(drop)
    }

    fn read_all(handle: &SnapshotHandle) -> io::Result<u64> {
        let mut read = 0;
        while read < handle.len {
            read += handle.read(read, 10)?.len() as u64;
        }
        Ok(read)
    }

    #[test]
    fn a_damaged_snapshot_is_found_until_it_is_replaced() {
        let (mut at_once, mut when_read) = (0, 0);
        for seed in 0..100 {
            let store = MemorySnapshots::default();
            assert_eq!(store.inject_bit_rot(seed), None);
            put(&store, R).unwrap();
            let before = store.latest(G, R).unwrap().unwrap();
            let place = store.inject_bit_rot(seed).unwrap();
            let error = match store.latest(G, R) {
                Err(error) => {
                    at_once += 1;
                    assert_eq!(
                        read_all(&before).unwrap(),
                        100,
                        "only the metadata is damaged, and a handle does not read it again"
                    );
                    error
                }
                Ok(handle) => {
                    when_read += 1;
                    assert!(read_all(&before).is_err(), "an older handle reads the same damaged bytes");
                    read_all(&handle.unwrap()).unwrap_err()
                }
            };
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
            assert!(error.to_string().contains(&place) && place.contains("p7 r3"), "{error}");
            put(&store, R).unwrap();
            assert_eq!(read_all(&store.latest(G, R).unwrap().unwrap()).unwrap(), 100);
        }
        assert!(at_once > 20 && when_read > 20, "{at_once} {when_read}");
    }

    #[test]
    fn without_space_the_old_snapshot_remains() {
        let store = MemorySnapshots::default();
        put(&store, R).unwrap();
        let mut writer = store.create(G, R).unwrap();
        store.set_full(true);
        assert_eq!(put(&store, R).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(writer.write("x".into()).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(writer.finish("new".into()).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(store.latest(G, R).unwrap().unwrap().meta, "about");
        store.set_full(false);
        put(&store, ReplicaId(4)).unwrap();
        assert_eq!(store.list().unwrap().len(), 2);
    }
}
