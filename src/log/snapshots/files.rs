//! Snapshots as files of one directory.
//!
//! A file is a header, the content in chunks of [`CHUNK_BYTES`], each followed by its checksum, and the metadata:
//!
//! ```text
//! magic 8 · format u32 · metadata length u32 · content length u64 · id u64 · CRC-32 of the above
//! ( chunk · CRC-32 of id, number of the chunk and chunk )*
//! metadata · CRC-32 of id and metadata
//! ```
//!
//! Numbers are little-endian. Each file has a random id, so that a chunk of another snapshot at the same place is
//! detected.
//!
//! A snapshot is written to a file of another name beside the last one. [`SnapshotWriter::finish`] syncs it, renames it
//! over the last one, and syncs the directory before it returns.
//!
//! On an [overdrawn](crate::reserve) disk that file is a piece of the reserve. When the snapshot outgrows it, it is copied
//! to a larger piece. The snapshot that it replaces becomes a piece, unless a snapshot is being read.

use super::{Content, SnapshotHandle, SnapshotStore, SnapshotWriter};
use crate::{
    freeing::{self, Dying, Reading},
    inventory::Inventory,
    pacing::sync_and_pause,
    reserve::{self, Reserve},
    source::Source,
};
use bytes::{Bytes, BytesMut};
use meridian_base::{
    key::{PartitionId, ReplicaId},
    plant::{Bug, planted},
};
use meridian_env::{self as env, storage::error_at};
use meridian_faults::Control;
use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

/// Bytes of content for each checksum.
pub const CHUNK_BYTES: usize = 256 << 10;

/// Chunks that are written between two syncs. A sync of the log waits until all of them are on the disk, so this must
/// be a small number.
const SYNC_CHUNKS: u64 = 4;

/// Most bytes of metadata.
pub const META_BYTES_MAX: usize = 1 << 20;

const MAGIC: [u8; 8] = *b"MRDNSNAP";
const FORMAT: u32 = 1;
const HEADER_BYTES: usize = 36;
const CRC_BYTES: usize = 4;
const SUFFIX: &str = ".snapshot";
/// The name of a snapshot that is being written ends with this.
pub const UNFINISHED: &str = ".unfinished";

/// Snapshots as files of one directory.
#[derive(Debug)]
pub struct FileSnapshots {
    dir: PathBuf,
    control: Option<Arc<Control>>,
    reserve: Option<Arc<Reserve>>,
    inventory: Arc<Inventory>,
    /// Each open snapshot has a weak reference to this, from before its file is opened.
    readers: Arc<()>,
}

impl FileSnapshots {
    /// Opens or creates the directory, and removes snapshots that were not finished when the node stopped.
    ///
    /// # Errors
    /// When the directory cannot be created or read, or a file cannot be removed.
    pub fn open(dir: impl Into<PathBuf>) -> io::Result<Self> {
        Self::open_with_reserve(dir, None)
    }

    /// As [`Self::open`]. With a reserve, snapshots fail before they fill the disk.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_with_reserve(dir: impl Into<PathBuf>, reserve: Option<Arc<Reserve>>) -> io::Result<Self> {
        let dir = dir.into();
        crate::create_folders(&dir)?;
        for entry in fs::read_dir(&dir)? {
            let path = entry?.path();
            if path.to_string_lossy().ends_with(UNFINISHED) {
                reserve.iter().for_each(|reserve| reserve.discard(&path));
                if path.exists() {
                    fs::remove_file(&path)?;
                }
            }
        }
        // The node may have stopped after it renamed a snapshot and before it synced the directory.
        File::open(&dir)?.sync_all()?;
        if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            File::open(parent)?.sync_all()?;
        }
        Ok(Self { reserve, ..Self::for_reading(dir) })
    }

    /// The snapshots in a directory, which is not changed and need not exist.
    #[must_use]
    pub fn for_reading(dir: PathBuf) -> Self {
        Self { dir, control: None, reserve: None, inventory: Arc::default(), readers: Arc::default() }
    }

    /// Lets a drill inject faults into the disk.
    #[must_use]
    pub fn controlled(self, control: Option<Arc<Control>>) -> Self {
        Self { control, ..self }
    }

    /// Lists the snapshots in the inventory of the node. Once that has found a loss, no snapshot is stored.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn listed_in(self, inventory: Arc<Inventory>) -> io::Result<Self> {
        inventory.add(&self.dir, 0);
        for (group, replica) in self.list()? {
            // A truncated snapshot is no loss, but damage that the scrub repairs.
            inventory.add(&self.path(group, replica), 0);
        }
        Ok(Self { inventory, ..self })
    }

    fn open_latest(&self, path: &Path, open: fn(&Path) -> io::Result<Source>) -> io::Result<Option<SnapshotHandle>> {
        let reader = Arc::downgrade(&self.readers);
        self.inventory.check_file(path)?;
        match Reading::open(|| open(path)) {
            Ok(opened) => FileContent::open(opened, path, reader).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(at(path, error)),
        }
    }

    pub(crate) fn path(&self, group: PartitionId, replica: ReplicaId) -> PathBuf {
        self.dir.join(format!("{}-{}{SUFFIX}", group.0, replica.0))
    }
}

impl SnapshotStore for FileSnapshots {
    fn create(&self, group: PartitionId, replica: ReplicaId) -> io::Result<Box<dyn SnapshotWriter>> {
        self.inventory.ensure_whole()?;
        let id = env::random_u64();
        let path = self.path(group, replica);
        let unfinished = self.dir.join(format!("{}-{}-{id:016x}{UNFINISHED}", group.0, replica.0));
        let file = File::options().read(true).write(true).create_new(true).open(&unfinished);
        let file = file.map_err(|error| at(&unfinished, error))?;
        let (control, reserve) = (self.control.clone(), self.reserve.clone());
        Ok(Box::new(FileWriter {
            file,
            control,
            reserve,
            readers: Arc::clone(&self.readers),
            inventory: Arc::clone(&self.inventory),
            is_own: false,
            is_hurried: false,
            unfinished,
            path,
            id,
            pending: BytesMut::new(),
            chunks: 0,
            len: 0,
            end: HEADER_BYTES as u64,
            piece_bytes: 0,
        }))
    }

    fn latest(&self, group: PartitionId, replica: ReplicaId) -> io::Result<Option<SnapshotHandle>> {
        self.open_latest(&self.path(group, replica), Source::cached)
    }

    fn latest_on_disk(&self, group: PartitionId, replica: ReplicaId) -> io::Result<Option<SnapshotHandle>> {
        self.open_latest(&self.path(group, replica), Source::direct)
    }

    fn remove(&self, group: PartitionId, replica: ReplicaId) -> io::Result<()> {
        self.inventory.remove(&self.path(group, replica));
        let dying = Dying::open(&self.path(group, replica));
        match fs::remove_file(self.path(group, replica)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            removed => removed?,
        }

        File::open(&self.dir)?.sync_all()?;
        dying.into_iter().for_each(Dying::free);
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<(PartitionId, ReplicaId)>> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            let ids = name.to_str().and_then(|name| name.strip_suffix(SUFFIX)).and_then(|name| name.split_once('-'));
            if let Some((Ok(group), Ok(replica))) = ids.map(|(group, replica)| (group.parse(), replica.parse())) {
                found.push((PartitionId(group), ReplicaId(replica)));
            }
        }
        found.sort_unstable();
        Ok(found)
    }

    fn blocking(&self) -> bool {
        true
    }
}

struct FileWriter {
    file: File,
    control: Option<Arc<Control>>,
    reserve: Option<Arc<Reserve>>,
    readers: Arc<()>,
    inventory: Arc<Inventory>,
    /// Whether it may take room from the reserve.
    is_own: bool,
    is_hurried: bool,
    unfinished: PathBuf,
    path: PathBuf,
    id: u64,
    pending: BytesMut,
    chunks: u64,
    len: u64,
    /// Offset of the next byte in the file.
    end: u64,
    /// Size of the file if it is a piece of the reserve, else 0.
    piece_bytes: u64,
}

impl FileWriter {
    /// Makes sure that the disk has room for this many more bytes.
    fn make_room(&mut self, bytes: usize) -> io::Result<()> {
        let needed = self.end + bytes as u64;
        let Some(reserve) = self.reserve.as_ref().filter(|_| needed > self.piece_bytes) else { return Ok(()) };
        let next = self.unfinished.with_extension(format!("{needed}{UNFINISHED}"));
        if !reserve.admit_snapshot(self.is_own, needed, &next)? {
            return Ok(());
        }
        let copy = || {
            let mut piece = File::options().read(true).write(true).open(&next)?;
            io::copy(&mut io::Read::take(File::open(&self.unfinished)?, self.end), &mut piece)?;
            Ok((piece.metadata()?.len(), piece))
        };
        let copied: io::Result<_> = copy();
        (self.piece_bytes, self.file) = copied.inspect_err(|_| reserve.discard(&next))?;
        reserve.discard(&std::mem::replace(&mut self.unfinished, next));
        Ok(())
    }

    fn append(&mut self, bytes: &[u8], crc: u32) -> io::Result<()> {
        for part in [bytes, &crc.to_le_bytes()] {
            self.file.write_all_at(part, self.end)?;
            self.end += part.len() as u64;
        }
        Ok(())
    }

    fn write_chunk(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.make_room(chunk.len() + CRC_BYTES)?;
        self.append(chunk, chunk_crc(self.id, self.chunks, chunk))?;
        self.chunks += 1;
        self.len += chunk.len() as u64;
        if self.chunks.is_multiple_of(SYNC_CHUNKS) {
            self.control.as_ref().map_or(Ok(()), |control| control.before_sync())?;
            if self.is_hurried { self.file.sync_data() } else { sync_and_pause(&self.file) }?;
        }
        Ok(())
    }
}

impl SnapshotWriter for FileWriter {
    fn write(&mut self, content: Bytes) -> io::Result<()> {
        self.pending.extend_from_slice(&content);
        while self.pending.len() >= CHUNK_BYTES {
            let chunk = self.pending.split_to(CHUNK_BYTES);
            self.write_chunk(&chunk).map_err(|error| at(&self.unfinished, error))?;
        }
        Ok(())
    }

    fn allow_reserve(&mut self) {
        self.is_own = true;
    }

    fn set_hurried(&mut self, is_hurried: bool) {
        self.is_hurried = is_hurried;
    }

    fn finish(mut self: Box<Self>, meta: Bytes) -> io::Result<SnapshotHandle> {
        self.replace_last(&meta).map_err(|error| at(&self.path, error))
    }
}

impl FileWriter {
    /// Ends the file, and gives it the name of the last snapshot.
    fn replace_last(&mut self, meta: &[u8]) -> io::Result<SnapshotHandle> {
        if meta.len() > META_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "snapshot metadata is too long"));
        }
        let rest = std::mem::take(&mut self.pending);
        if !rest.is_empty() {
            self.write_chunk(&rest)?;
        }
        // The metadata may use the last free blocks, but an overdrawn disk has none.
        if self.reserve.as_ref().is_some_and(|reserve| reserve.is_overdrawn()) {
            self.make_room(meta.len() + CRC_BYTES)?;
        }
        self.append(meta, meta_crc(self.id, meta))?;
        self.file.write_all_at(&header(meta.len() as u32, self.len, self.id), 0)?;
        if self.piece_bytes > self.end {
            self.file.set_len(self.end)?;
        }
        self.control.as_ref().map_or(Ok(()), |control| control.before_sync())?;
        self.file.sync_all()?;
        self.inventory.ensure_whole()?;
        // After the exchange, `unfinished` is the last snapshot, which may have readers. So `drop` must not overwrite it.
        let reserve = self.reserve.take().filter(|_| self.piece_bytes > 0);
        let opened = Reading::open(|| self.file.try_clone().map(Source::from))?;
        let reader = Arc::downgrade(&self.readers);
        if let Some(reserve) = reserve {
            reserve::exchange(&self.unfinished, &self.path)?;
            // The one is `reader`. A reader that comes later opens the new file.
            if Arc::weak_count(&self.readers) == 1 {
                reserve.discard(&self.unfinished);
            }
        } else {
            let replaced = Dying::open(&self.path);
            fs::rename(&self.unfinished, &self.path)?;
            if let Some(dir) = self.path.parent() {
                File::open(dir)?.sync_all()?;
            }
            replaced.into_iter().for_each(Dying::free);
        }
        self.inventory.add(&self.path, 0);
        FileContent::open(opened, &self.path, reader)
    }
}

impl Drop for FileWriter {
    fn drop(&mut self) {
        // A piece of the reserve may have been exchanged for the last snapshot.
        if self.piece_bytes == 0 && freeing::remove_in_steps(&self.unfinished) {
            return;
        }

        // If removing the file fails, the next start of the node removes it.
        match &self.reserve {
            Some(reserve) => reserve.discard(&self.unfinished),
            None => drop(fs::remove_file(&self.unfinished)),
        }
    }
}

pub(super) struct FileContent {
    file: Source,
    path: PathBuf,
    id: u64,
    _reader: Weak<()>,
    _reading: Reading,
}

impl FileContent {
    /// Checks header, length and metadata. The content is checked when it is read.
    fn open((file, reading): (Source, Reading), path: &Path, reader: Weak<()>) -> io::Result<SnapshotHandle> {
        let mut head = [0; HEADER_BYTES];
        file.read_exact_at(&mut head, 0).map_err(|error| at(path, error))?;
        let number = |from: usize| u32::from_le_bytes([head[from], head[from + 1], head[from + 2], head[from + 3]]);
        let long = |from: usize| u64::from(number(from)) | u64::from(number(from + 4)) << 32;
        let (meta_len, len, id) = (number(12), long(16), long(24));
        if head[..8] != MAGIC {
            return Err(corrupt(path, 0, "this is not a snapshot"));
        }
        if head != header(meta_len, len, id)[..] {
            let format = number(8);
            let why = if format == FORMAT { "header checksum".into() } else { format!("unknown format {format}") };
            return Err(corrupt(path, 8, &why));
        }
        let chunks = len.div_ceil(CHUNK_BYTES as u64);
        let meta_at = HEADER_BYTES as u64 + len + chunks * CRC_BYTES as u64;
        let total = meta_at + u64::from(meta_len) + CRC_BYTES as u64;
        let actual = file.size()?;
        if actual != total {
            return Err(corrupt(path, actual.min(total), &format!("{actual} bytes instead of {total}")));
        }
        let content = Self { file, path: path.to_owned(), id, _reader: reader, _reading: reading };
        let (meta, crc) = content.checked(meta_at, meta_len as usize)?;
        if crc != meta_crc(id, &meta) {
            return Err(corrupt(path, meta_at, "metadata checksum"));
        }
        Ok(SnapshotHandle { meta, len, content: Content::File(Arc::new(content)) })
    }

    /// See [`SnapshotHandle::read`]. `len` is the length of the whole content.
    pub(super) fn read(&self, offset: u64, max: usize, len: u64) -> io::Result<Bytes> {
        let chunk = self.chunk(offset / CHUNK_BYTES as u64, len)?;
        let start = (offset % CHUNK_BYTES as u64) as usize;
        Ok(chunk.slice(start..chunk.len().min(start.saturating_add(max))))
    }

    fn chunk(&self, number: u64, len: u64) -> io::Result<Bytes> {
        let start = number * CHUNK_BYTES as u64;
        let place = HEADER_BYTES as u64 + start + number * CRC_BYTES as u64;
        let (chunk, crc) = self.checked(place, (len - start).min(CHUNK_BYTES as u64) as usize)?;
        if crc != chunk_crc(self.id, number, &chunk) && !planted(Bug::ChecksumIgnored) {
            return Err(corrupt(&self.path, place, "content checksum"));
        }
        Ok(chunk)
    }

    /// The bytes at `place`, and the checksum that is stored after them.
    fn checked(&self, place: u64, len: usize) -> io::Result<(Bytes, u32)> {
        let mut bytes = vec![0; len + CRC_BYTES];
        self.file
            .read_exact_at(&mut bytes, place)
            .map_err(|error| error_at(format_args!("{} at offset {place}", self.path.display()), &error))?;
        let mut crc = [0; CRC_BYTES];
        crc.copy_from_slice(&bytes[len..]);
        bytes.truncate(len);
        Ok((bytes.into(), u32::from_le_bytes(crc)))
    }
}

fn header(meta_len: u32, len: u64, id: u64) -> Vec<u8> {
    let mut header = Vec::with_capacity(HEADER_BYTES);
    header.extend_from_slice(&MAGIC);
    header.extend_from_slice(&FORMAT.to_le_bytes());
    header.extend_from_slice(&meta_len.to_le_bytes());
    header.extend_from_slice(&len.to_le_bytes());
    header.extend_from_slice(&id.to_le_bytes());
    header.extend_from_slice(&crc32fast::hash(&header).to_le_bytes());
    header
}

fn chunk_crc(id: u64, number: u64, chunk: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&id.to_le_bytes());
    crc.update(&number.to_le_bytes());
    crc.update(chunk);
    crc.finalize()
}

fn meta_crc(id: u64, meta: &[u8]) -> u32 {
    chunk_crc(id, u64::MAX, meta)
}

fn at(path: &Path, error: io::Error) -> io::Error {
    error_at(path.display(), &error)
}

fn corrupt(path: &Path, offset: u64, why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: damaged at offset {offset}: {why}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::{super::MemorySnapshots, *};

    const G: PartitionId = PartitionId(7);
    const R: ReplicaId = ReplicaId(3);

    fn content(len: usize, salt: u8) -> Bytes {
        (0..len).map(|n| (n as u8).wrapping_mul(31) ^ salt ^ (n >> 8) as u8).collect()
    }

    fn put(store: &dyn SnapshotStore, content: &Bytes, piece: usize, meta: &'static str) -> SnapshotHandle {
        let mut writer = store.create(G, R).unwrap();
        for piece in content.chunks(piece) {
            writer.write(content.slice_ref(piece)).unwrap();
        }
        writer.finish(meta.into()).unwrap()
    }

    fn read_all(handle: &SnapshotHandle, max: usize) -> io::Result<Bytes> {
        let mut all = BytesMut::new();
        while (all.len() as u64) < handle.len {
            let piece = handle.read(all.len() as u64, max)?;
            assert!(!piece.is_empty() && piece.len() <= max);
            all.extend_from_slice(&piece);
        }
        assert!(handle.read(handle.len, max)?.is_empty());
        Ok(all.freeze())
    }

    fn stores() -> (tempfile::TempDir, Vec<Box<dyn SnapshotStore>>) {
        let dir = tempfile::tempdir().unwrap();
        let files = FileSnapshots::open(dir.path().join("snapshots")).unwrap();
        (dir, vec![Box::new(files), Box::new(MemorySnapshots::default())])
    }

    #[test]
    fn content_is_read_back_whatever_the_size_of_the_pieces() {
        let (_dir, stores) = stores();
        for store in &stores {
            assert!(store.latest(G, R).unwrap().is_none() && store.list().unwrap().is_empty());
            for len in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES + 17] {
                let content = content(len, 1);
                for piece in [1_000, CHUNK_BYTES, 2 * CHUNK_BYTES + 5] {
                    put(store.as_ref(), &content, piece, "about");
                    let handle = store.latest(G, R).unwrap().unwrap();
                    assert_eq!((handle.len, handle.meta.as_ref()), (len as u64, b"about".as_ref()));
                    assert_eq!(read_all(&handle, 100_000).unwrap(), content);
                }
            }
            assert_eq!(store.list().unwrap(), [(G, R)]);
        }
    }

    #[test]
    fn a_handle_can_be_read_after_its_snapshot_is_replaced_or_removed() {
        let (_dir, stores) = stores();
        for store in &stores {
            // Large enough to be freed in steps.
            let one = content(3_000_000, 1);
            let two = content(4_000_000, 2);
            let first = put(store.as_ref(), &one, CHUNK_BYTES, "one");
            put(store.as_ref(), &two, CHUNK_BYTES, "two");
            assert_eq!(read_all(&first, 99_999).unwrap(), one);
            let second = store.latest(G, R).unwrap().unwrap();
            store.remove(G, R).unwrap();
            store.remove(G, R).unwrap();
            assert!(store.latest(G, R).unwrap().is_none());
            assert_eq!(read_all(&second, 99_999).unwrap(), two);
        }
    }

    #[test]
    fn an_interrupted_write_leaves_the_old_snapshot_and_no_other_file() {
        let (dir, stores) = stores();
        let files = || fs::read_dir(dir.path().join("snapshots")).unwrap().count();
        for store in &stores {
            let old = content(1_000, 1);
            put(store.as_ref(), &old, 100, "old");
            let mut writer = store.create(G, R).unwrap();
            writer.write(content(CHUNK_BYTES * 2, 9)).unwrap();
            drop(writer);
            assert_eq!(read_all(&store.latest(G, R).unwrap().unwrap(), 999).unwrap(), old);
        }
        assert_eq!(files(), 1);
        // As after a power loss: the writer is not dropped.
        let mut writer = stores[0].create(G, R).unwrap();
        writer.write(content(CHUNK_BYTES * 2, 9)).unwrap();
        std::mem::forget(writer);
        assert_eq!(files(), 2);
        let again = FileSnapshots::open(dir.path().join("snapshots")).unwrap();
        assert_eq!(files(), 1);
        assert_eq!(again.latest(G, R).unwrap().unwrap().meta, "old");
    }

    #[test]
    fn damage_of_any_byte_and_any_missing_end_are_found() {
        let (_dir, stores) = stores();
        let store = &stores[0];
        put(store.as_ref(), &content(700, 5), 100, "metadata");
        let path = _dir.path().join("snapshots/7-3.snapshot");
        let whole = fs::read(&path).unwrap();
        let open = |bytes: &[u8]| {
            fs::write(&path, bytes).unwrap();
            store.latest(G, R).and_then(|handle| read_all(&handle.unwrap(), 300).map(drop))
        };
        open(&whole).unwrap();
        for place in 0..whole.len() {
            for bit in [0, 7] {
                let mut damaged = whole.clone();
                damaged[place] ^= 1 << bit;
                let error = open(&damaged).expect_err("damage").to_string();
                assert!(error.contains("7-3.snapshot") && error.contains("offset"), "{place}: {error}");
            }
        }
        for len in 0..whole.len() {
            open(&whole[..len]).expect_err("the end is missing");
        }
        open(&[whole.as_slice(), b"x"].concat()).expect_err("more than there should be");
    }

    #[test]
    fn swapped_chunks_are_found() {
        let (dir, stores) = stores();
        put(stores[0].as_ref(), &content(2 * CHUNK_BYTES, 5), CHUNK_BYTES, "m");
        let path = dir.path().join("snapshots/7-3.snapshot");
        let mut bytes = fs::read(&path).unwrap();
        let (one, two) = bytes[HEADER_BYTES..].split_at_mut(CHUNK_BYTES + CRC_BYTES);
        one.swap_with_slice(&mut two[..CHUNK_BYTES + CRC_BYTES]);
        fs::write(&path, bytes).unwrap();
        let handle = stores[0].latest(G, R).unwrap().unwrap();
        assert_eq!(read_all(&handle, CHUNK_BYTES).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
