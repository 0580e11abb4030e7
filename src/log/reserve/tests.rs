//! The reserve on file systems that the tests pretend: full ones, and overdrawn ones.

use super::{space::Blocks, *};
use crate::snapshots::{CHUNK_BYTES, FileSnapshots, SnapshotHandle, SnapshotStore as _};
use bytes::Bytes;
use meridian_base::key::{PartitionId, ReplicaId};
use std::{os::unix::fs::MetadataExt as _, sync::Arc};

const MIB: u64 = 1 << 20;
/// A disk of 100 GiB that keeps 5,000 MiB for root.
const ROOMY: Blocks = Blocks { size: 102_400 * MIB, free: 9_000 * MIB, available: 4_000 * MIB };
const OVERDRAWN: Blocks = Blocks { free: 16 * MIB, available: 0, ..ROOMY };
/// A disk that keeps nothing for root.
const FULL: Blocks = Blocks { free: 0, ..OVERDRAWN };

impl Reserve {
    /// A whole reserve of the least size, on a disk with room.
    pub(crate) fn whole(dir: &Path) -> Arc<Self> {
        let reserve = Self::open(dir);
        reserve.pretend(ROOMY);
        reserve.maintain(0).unwrap();
        Arc::new(reserve)
    }

    /// The reserve of a node that starts on an overdrawn disk.
    pub(crate) fn open_overdrawn(dir: &Path) -> Arc<Self> {
        let reserve = Self::open(dir);
        reserve.overdraw();
        Arc::new(reserve)
    }

    pub(crate) fn overdraw(&self) {
        self.pretend(OVERDRAWN);
    }

    pub(crate) fn leave_available(&self, bytes: u64) {
        self.pretend(Blocks { free: bytes, available: bytes, ..FULL });
    }

    pub(crate) fn assert_only_zeros(&self) {
        for piece in pieces::list(&self.dir).unwrap() {
            assert!(fs::read(&piece.path).unwrap() == vec![0; piece.bytes as usize], "{piece:?}");
        }
    }

    fn pretend(&self, blocks: Blocks) {
        *self.space.injected.lock() = Some(blocks);
    }

    /// Without available room, writes only the bytes that lie within the file, and fails if there are more.
    pub(super) fn refuse_new_blocks(&self, file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
        let within = file.metadata()?.len().saturating_sub(offset) as usize;
        if within < bytes.len() && self.space.injected.lock().is_some_and(|blocks| blocks.available == 0) {
            file.write_all_at(&bytes[..within], offset)?;
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}

#[test]
fn the_reserve_grows_with_the_files_and_is_given_up_as_whole_files() {
    let dir = tempfile::tempdir().unwrap();
    let reserve = Reserve::whole(dir.path());
    assert_eq!(reserve.bytes(), BYTES_MIN);
    assert_eq!((reserve.maintain(1 << 40).unwrap(), reserve.bytes()), (BYTES_MAX, BYTES_MAX));
    let before = pieces::list(dir.path()).unwrap();
    assert!(before.iter().all(|piece| fs::metadata(&piece.path).unwrap().blocks() * 512 >= piece.bytes));
    reserve.release(5 * MIB).unwrap();
    assert_eq!(reserve.bytes(), BYTES_MAX - 5 * MIB);
    let is_whole_or_gone = |piece: &Piece| fs::metadata(&piece.path).ok().is_none_or(|file| file.len() == piece.bytes);
    assert!(before.iter().all(is_whole_or_gone), "btrfs frees no part of a file");
    assert_eq!(Reserve::open(dir.path()).bytes(), BYTES_MAX - 5 * MIB, "a start gives up nothing");
    reserve.maintain(0).unwrap();
    assert_eq!(reserve.bytes(), BYTES_MAX);
}

#[test]
fn a_full_disk_gets_a_quarter_unasked_and_snapshots_leave_an_eighth() {
    let dir = tempfile::tempdir().unwrap();
    let (reserve, next) = (Reserve::whole(dir.path()), dir.path().join("next"));
    reserve.leave_available(MIB);
    reserve.maintain(0).unwrap();
    reserve.pretend(FULL);
    for _ in 0..2 {
        reserve.maintain(0).unwrap();
        assert_eq!(reserve.bytes(), 6 * MIB);
    }
    assert!(is_full(&reserve.admit_snapshot(false, 100, &next).unwrap_err()));
    assert_eq!((0..20).take_while(|_| reserve.admit_snapshot(true, 100, &next).is_ok()).count(), 1);
    assert_eq!(reserve.bytes(), MIB);
}

#[test]
fn nothing_is_given_up_on_an_overdrawn_disk_and_errors_say_what_to_free() {
    let dir = tempfile::tempdir().unwrap();
    let reserve = Reserve::whole(dir.path());
    reserve.overdraw();
    let restarted = Reserve::open_overdrawn(dir.path());
    fs::remove_file(dir.path().join(space::FOR_ROOT_FILE)).unwrap();
    // The last one has to estimate how much is kept for root.
    for (reserve, to_free) in [(reserve, 5_048), (restarted, 5_048), (Reserve::open_overdrawn(dir.path()), 5_184)] {
        reserve.maintain(0).unwrap();
        reserve.release(MIB).unwrap();
        assert_eq!(reserve.bytes(), BYTES_MIN);
        let error = reserve.replace_file(&dir.path().join("huge"), &vec![1; 3 << 20]).unwrap_err().to_string();
        assert!(error.contains(&format!("free at least {to_free} MiB")) && error.contains("of its own"), "{error}");
    }
}

#[test]
fn one_piece_shows_that_more_is_kept_for_root_than_by_default() {
    let dir = tempfile::tempdir().unwrap();
    drop(Reserve::whole(dir.path()));
    let reserve = Reserve::open(dir.path());
    reserve.pretend(Blocks { free: 8_000 * MIB, ..OVERDRAWN });
    (0..3).for_each(|_| reserve.release(4 * MIB).unwrap());
    assert_eq!((reserve.bytes(), reserve.is_overdrawn()), (BYTES_MIN - MIB, true));
    reserve.pretend(ROOMY);
    assert!(!reserve.is_overdrawn());
}

#[test]
fn small_files_are_replaced_any_number_of_times_on_an_overdrawn_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (reserve, path) = (Reserve::whole(dir.path()), dir.path().join("start.json"));
    reserve.replace_file(&path, b"first").unwrap();
    reserve.overdraw();
    for n in 1..30 {
        let content = vec![n; 1 + usize::from(n) * 37 % 500];
        reserve.replace_file(&path, &content).unwrap();
        assert_eq!(fs::read(&path).unwrap(), content);
    }
    assert!(reserve.bytes() > BYTES_MIN - SMALL_BYTES, "only the first one has cost a piece");
    reserve.assert_only_zeros();
    reserve.pretend(ROOMY);
    reserve.maintain(0).unwrap();
    assert_eq!(reserve.bytes(), BYTES_MIN, "it has its planned pieces again");
}

#[test]
fn the_reserve_of_an_older_release_is_used_or_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let (old, segment) = (dir.path().join("RESERVE"), dir.path().join("segment"));
    fs::write(&old, vec![0; 2 << 20]).unwrap();
    assert!(Reserve::open_overdrawn(dir.path()).take_for_log(100, &segment));
    fs::rename(segment, &old).unwrap();
    assert_eq!((Reserve::whole(dir.path()).bytes(), old.exists()), (BYTES_MIN, false));
}

#[test]
fn the_piece_of_a_snapshot_comes_back_after_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    drop(Reserve::whole(dir.path()));
    let reserve = Reserve::open_overdrawn(dir.path());
    let open = || FileSnapshots::open_with_reserve(dir.path().join("snapshots"), Some(Arc::clone(&reserve))).unwrap();
    let mut writer = open().create(PartitionId(1), ReplicaId(1)).unwrap();
    writer.allow_reserve();
    writer.write(vec![1; CHUNK_BYTES].into()).unwrap();
    std::mem::forget(writer);
    assert_eq!(reserve.bytes(), BYTES_MIN - MIB);
    assert_eq!((open().list().unwrap().len(), reserve.bytes()), (0, BYTES_MIN));
    reserve.assert_only_zeros();
}

#[test]
fn snapshots_are_written_into_pieces_and_leave_some_to_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let (reserve, group, replica) = (Reserve::whole(dir.path()), PartitionId(1), ReplicaId(1));
    let store = FileSnapshots::open_with_reserve(dir.path().join("snapshots"), Some(Arc::clone(&reserve))).unwrap();
    let content = |len: usize| (0..len).map(|n| (n % 251 + len % 3) as u8).collect::<Bytes>();
    let put = |len: usize| {
        let mut writer = store.create(group, replica)?;
        writer.allow_reserve();
        writer.write(content(len)).and_then(|()| writer.finish("meta".into()))
    };
    let assert_has = |handle: &SnapshotHandle, len: usize| {
        let chunks = (0..handle.len).step_by(CHUNK_BYTES).map(|at| handle.read(at, CHUNK_BYTES).unwrap());
        assert!(chunks.collect::<Vec<_>>().concat() == content(len), "{len}");
    };
    let before = put(9_000).unwrap();
    reserve.overdraw();
    assert_has(&put(5 * CHUNK_BYTES).unwrap(), 5 * CHUNK_BYTES);
    assert_has(&before, 9_000);
    drop(before);
    assert!(is_full(&put(3 << 20).unwrap_err()), "no piece is that large");
    assert_eq!(reserve.bytes(), BYTES_MIN - 2 * MIB, "the pieces of a failed snapshot come back");
    assert_has(&store.latest(group, replica).unwrap().unwrap(), 5 * CHUNK_BYTES);
    for len in 5_000..5_020 {
        assert_has(&put(len).unwrap(), len);
    }
    assert!(reserve.bytes() > BYTES_MIN - MIB, "replaced snapshots become pieces");
    assert_eq!(fs::read_dir(dir.path().join("snapshots")).unwrap().count(), 1);
    reserve.assert_only_zeros();
    while reserve.bytes() > 3 * MIB {
        assert!(reserve.take_for_log(0, &dir.path().join("segment")));
    }
    assert!(is_full(&put(2 * CHUNK_BYTES).unwrap_err()), "the last large piece is for the log");
}
