//! The log on a disk that is almost full, and on one where no file can grow and freed blocks are lost.

use super::*;

const ENTRY_BYTES: usize = 200 << 10;

fn entry(index: u64) -> Bytes {
    vec![index as u8 | 1; ENTRY_BYTES].into()
}

fn large(first: u64) -> Record {
    Record::Append { first, entries: vec![EntryBytes { head: Bytes::new(), body: entry(first) }] }
}

fn open_with(dir: &Path, reserve: &Arc<Reserve>) -> SegmentLog {
    let options = SegmentOptions { segment_bytes: SEGMENT_BYTES, reserve: Some(Arc::clone(reserve)), ..TINY };
    SegmentLog::open(dir.join("log"), options).unwrap()
}

#[test]
fn the_log_writes_more_than_the_reserve_holds_and_starts_again() {
    let dir = tempfile::tempdir().unwrap();
    let (mut reserve, model) = (Reserve::whole(dir.path()), MemoryLog::immediate());
    let mut log = open_with(dir.path(), &reserve);
    let both = |log: &SegmentLog, key: ReplicaKey, record: Record| {
        model.submit(key.0, key.1, record.clone(), None);
        put(log, key, record).unwrap();
    };
    both(&log, B, append(0, 3));
    both(&log, B, Record::Vote("cold".into()));
    reserve.overdraw();
    log.set_scarce(true);
    for index in 0..80 {
        both(&log, A, large(index));
        assert!(read(&log, A, index..index + 1, usize::MAX) == [entry(index)], "{index}");
        if index % 4 == 3 {
            both(&log, A, Record::Purge { upto: index - 1, marker: "m".into() });
        }
        if index % 15 == 0 {
            drop(log);
            if index % 30 == 0 {
                fs::remove_file(dir.path().join("log/CLOSED")).unwrap();
            }
            reserve = Reserve::open_overdrawn(dir.path());
            log = open_with(dir.path(), &reserve);
            log.set_scarce(true);
            assert!(contents(&log) == contents(&model), "{index}");
        }
    }
    drop(log);
    reserve.assert_only_zeros();
    assert!(contents(&open(dir.path())) == contents(&model));
}

#[test]
fn an_early_end_frame_frees_no_segment_for_records_that_are_not_on_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let (reserve, log) = (Reserve::whole(dir.path()), dir.path().join("log"));
    let (mut files, found) = Files::open(&log, Some(Arc::clone(&reserve))).unwrap();
    files.begin_segment(found.next).unwrap();
    let mut staged = Vec::new();
    frame::begin(&mut staged);
    assert!(files.append(&mut staged, found.next + 1).unwrap());
    reserve.overdraw();
    frame::put_meta(&mut staged, "copied", &[1; 500]);
    files.oldest = 2;
    assert!(!files.append(&mut staged, found.next + 2).unwrap());
    files.begin_segment(found.next + 2).unwrap();
    drop(files);
    let (_, found) = Files::open(&log, Some(reserve)).unwrap();
    assert_eq!((found.oldest, found.meta.len(), found.segments.len()), (1, 0, 3));
}

#[test]
fn a_purge_frees_the_current_segment_if_the_disk_has_no_room_to_complete_it() {
    for (available, first_segment) in [(4 << 20, 2), (SEGMENT_BYTES, 1)] {
        let dir = tempfile::tempdir().unwrap();
        let reserve = Reserve::whole(dir.path());
        let log = open_with(dir.path(), &reserve);
        reserve.leave_available(available);
        log.set_scarce(true);
        (0..8).for_each(|index| put(&log, A, large(index)).unwrap());
        put(&log, A, Record::Purge { upto: 7, marker: "m".into() }).unwrap();
        (8..12).for_each(|index| put(&log, A, append(index, 1)).unwrap());
        drop(log);
        assert_eq!(scan::segments(&dir.path().join("log")).unwrap(), [first_segment]);
    }
}

#[test]
fn compaction_does_not_use_up_the_reserve() {
    let dir = tempfile::tempdir().unwrap();
    let reserve = Reserve::whole(dir.path());
    let (files, _) = Files::open(&dir.path().join("log"), Some(Arc::clone(&reserve))).unwrap();
    files.current.set_len(SEGMENT_BYTES).unwrap();
    assert!(files.may_copy(10 << 20));
    reserve.overdraw();
    assert!(files.may_copy(1 << 20) && !files.may_copy(10 << 20));
}

#[test]
#[cfg(target_os = "linux")]
fn a_segment_counts_as_on_the_disk_only_if_all_its_bytes_are() {
    let dir = tempfile::tempdir().unwrap();
    let (path, mut bytes) = (dir.path().join("segment"), vec![7; (1 << 20) + 1_001]);
    fs::write(&path, &bytes).unwrap();
    assert!(closed::is_on_disk(&path, &bytes).unwrap() && closed::is_on_disk(&path, &bytes[..77]).unwrap());
    assert!(!closed::is_on_disk(&path, &[&bytes[..], &[7]].concat()).unwrap());
    bytes[(1 << 20) + 1_000] = 8;
    assert!(!closed::is_on_disk(&path, &bytes).unwrap());
}
