//! The log on disk: what it stores, what it refuses, how much space it takes.

pub(super) mod crash;
mod full_disk;
mod lost_files;
mod reads;
mod rest;
mod scrub;

use super::{
    super::{
        EntryBytes,
        inventory::Inventory,
        memory::MemoryLog,
        reserve::Reserve,
        testing::{A, B, Content, Contents, append, contents, contents_of, outcome, read, records},
    },
    *,
};
use meridian_faults::{Control, Disk, SimulatedFaults};
use proptest::prelude::*;
use std::{
    fs,
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};
use tokio::time::Instant;

/// Segments of a few frames each.
const TINY: SegmentOptions = SegmentOptions {
    segment_bytes: 400,
    write_stall_max: WRITE_STALL_MAX,
    tick_every: Duration::from_secs(3_600),
    on_fatal: |error| panic!("{error}"),
    control: None,
    reserve: None,
    inventory: None,
    runtime: None,
};

fn open(dir: &Path) -> SegmentLog {
    SegmentLog::open(dir.join("log"), TINY).unwrap()
}

/// Submits a record and waits for its result.
fn put(log: &SegmentLog, key: ReplicaKey, record: Record) -> io::Result<()> {
    log.push_and_wait(|sender| Job::of_record(key, record, Some(send_to(sender))))
}

/// Scans the log in `dir`, which may be open.
fn load(dir: &Path) -> io::Result<LogOnDisk> {
    read::load(dir, &scan::segments(dir)?, &ScanProgress::default())
}

/// The same record, with `n` added to the bytes of its entries, so that they differ from those of other records.
fn numbered(mut record: Record, n: usize) -> Record {
    if let Record::Append { entries, .. } = &mut record {
        entries.iter_mut().for_each(|entry| entry.body = [&*entry.body, format!(" of {n}").as_bytes()].concat().into());
    }
    record
}

/// Opens a log that writes to `device` instead of its segment.
fn open_on_device(dir: &Path, device: &str, options: SegmentOptions) -> SegmentLog {
    let (mut files, found) = Files::open(dir, None).unwrap();
    files.current = fs::File::options().write(true).open(device).unwrap();
    SegmentLog::start(dir.to_owned(), options, files, found).unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    /// The engine on disk and the one in memory agree on every answer and on everything recovered, live and reopened.
    #[test]
    fn the_log_on_disk_behaves_like_the_log_in_memory(
        script in records(), reopen_every in 1_usize..40, together in 1_usize..12, segment_bytes in 50_u64..2_000,
        tick_us in prop::sample::select(&[1, 100, 1_000_000_000][..]),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let options = SegmentOptions { segment_bytes, tick_every: Duration::from_micros(tick_us), ..TINY };
        let open = || SegmentLog::open(dir.path().join("log"), options.clone()).unwrap();
        let (mut log, model) = (open(), MemoryLog::immediate());
        let mut answers = Vec::new();
        for (n, (key, record)) in script.into_iter().enumerate() {
            if n % reopen_every == reopen_every - 1 {
                drop(log);
                log = open();
                prop_assert_eq!(contents(&log), contents(&model));
            }
            let record = numbered(record, n);
            let (on_disk, done) = outcome();
            log.submit(key.0, key.1, record.clone(), Some(done));
            let (in_memory, done) = outcome();
            model.submit(key.0, key.1, record, Some(done));
            answers.push((on_disk, in_memory));
            if n % together == 0 {
                // The records may still wait in the queue.
                let (from, count, bytes_max) = (n as u64 % 40, 1 + n as u64 % 9, n % 30);
                let piece = read(&log, key, from..from + count, bytes_max);
                let most = read(&model, key, from..from + count, bytes_max);
                prop_assert!(most.starts_with(&piece) && piece.is_empty() == most.is_empty(), "{piece:?} {most:?}");
                prop_assert_eq!(contents(&log), contents(&model));
            }
        }
        prop_assert_eq!(contents(&log), contents(&model));
        for (on_disk, in_memory) in answers {
            let ok = |result: &Mutex<Option<io::Result<()>>>| result.lock().as_ref().map(Result::is_ok);
            prop_assert_eq!(ok(&on_disk), ok(&in_memory));
        }
        drop(log);
        prop_assert_eq!(contents(&open()), contents(&model));
    }
}

#[test]
fn a_destroyed_replica_stays_destroyed() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    put(&log, A, append(0, 5)).unwrap();
    put(&log, A, Record::Vote("v".into())).unwrap();
    put(&log, A, Record::Tombstone).unwrap();
    drop(log);
    let log = open(dir.path());
    assert_eq!(contents(&log)[&A], Content { tombstone: true, ..Content::default() });
    assert_eq!(put(&log, A, append(0, 1)).unwrap_err().kind(), io::ErrorKind::InvalidInput);
    assert_eq!(put(&log, A, Record::Vote("v".into())).unwrap_err().kind(), io::ErrorKind::InvalidInput);
}

#[test]
fn values_of_the_node_are_durable() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    assert_eq!(log.get_meta("uuid"), None);
    log.put_meta("uuid", "one".into()).unwrap();
    log.put_meta("uuid", "two".into()).unwrap();
    drop(log);
    assert_eq!(open(dir.path()).get_meta("uuid"), Some("two".into()));
}

#[test]
fn a_directory_in_use_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let _log = open(dir.path());
    let error = SegmentLog::open(dir.path().join("log"), TINY).unwrap_err();
    assert!(error.to_string().contains("in use"), "{error}");
}

/// Bytes that the files below `dir` take on the disk.
fn disk_bytes(dir: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt as _;
    let mut bytes = 0;
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(meta) if meta.is_dir() => bytes += disk_bytes(&entry.path()),
            Ok(meta) => bytes += meta.blocks() * 512,
            Err(_) => {} // Removed in the meantime.
        }
    }
    bytes
}

#[test]
fn disk_use_is_bounded_while_some_groups_write_all_the_time_and_others_never_again() {
    const SEGMENT: u64 = 256 << 10;
    const ROUNDS: u64 = 700;
    let dir = tempfile::tempdir().unwrap();
    let options = SegmentOptions { segment_bytes: SEGMENT, ..TINY };
    let log = SegmentLog::open(dir.path().join("log"), options.clone()).unwrap();
    let model = MemoryLog::immediate();
    let do_put = |key: ReplicaKey, record: Record| {
        model.submit(key.0, key.1, record.clone(), None);
        put(&log, key, record).unwrap();
    };
    log.put_meta("name", "value".into()).unwrap();
    let payload = Bytes::from(vec![7; 4 << 10]);
    let entries = |count| vec![EntryBytes { head: payload.clone(), body: Bytes::new() }; count];
    let cold = |n| (PartitionId(100 + n), ReplicaId(n));
    do_put(cold(99), append(0, 1));
    do_put(cold(99), Record::Tombstone);
    let (mut written, mut most) = (0, 0);
    for round in 0..ROUNDS {
        if round % 35 == 0 {
            // One more group that never writes again. In the end there are 20, of 16 KiB each.
            do_put(cold(round / 35), Record::Append { first: 5, entries: entries(4) });
            do_put(cold(round / 35), Record::Vote("v".into()));
        }
        for group in 0..2 {
            let key = (PartitionId(group), ReplicaId(group));
            do_put(key, Record::Append { first: round * 8, entries: entries(8) });
            written += 8 * payload.len() as u64;
            if let Some(upto) = (round * 8).checked_sub(16) {
                do_put(key, Record::Purge { upto, marker: format!("m{upto}").into() });
            }
        }
        if round % 4 == 0 {
            most = most.max(disk_bytes(dir.path()));
        }
    }
    let live = 20 * (16 << 10) + 2 * (24 * (4 << 10));
    // Plus the segment that is being written and the one that is being copied.
    let bound = 3 * live + (SEGMENTS_KEPT + files::SPARES_MAX as u64 + 2) * SEGMENT;
    assert!(written > 6 * bound, "{written} written, {bound} allowed");
    assert!(most < bound, "{most} bytes on disk at most, {bound} allowed, {live} live");
    assert_eq!(contents(&log), contents(&model));
    drop(log);
    let log = SegmentLog::open(dir.path().join("log"), options).unwrap();
    assert_eq!(contents(&log), contents(&model));
    assert_eq!(log.get_meta("name"), Some("value".into()));
}

#[test]
fn while_room_is_scarce_a_purge_frees_it_without_further_writes() {
    const SEGMENT: u64 = 256 << 10;
    let dir = tempfile::tempdir().unwrap();
    let open = || SegmentLog::open(dir.path().join("log"), SegmentOptions { segment_bytes: SEGMENT, ..TINY }).unwrap();
    let (log, entry) = (open(), EntryBytes { head: vec![7; 64 << 10].into(), body: Bytes::new() });
    put(&log, B, append(0, 3)).unwrap();
    (0..80).for_each(|first| put(&log, A, Record::Append { first, entries: vec![entry.clone()] }).unwrap());
    assert!(disk_bytes(dir.path()) >= 20 * SEGMENT);
    log.set_scarce(true);
    put(&log, A, Record::Purge { upto: 78, marker: "m".into() }).unwrap();
    let before = contents(&log);
    let until = Instant::now() + Duration::from_secs(30);
    while disk_bytes(dir.path()) > 4 * SEGMENT {
        assert!(Instant::now() < until, "{} bytes are left", disk_bytes(dir.path()));
        thread::sleep(Duration::from_millis(10));
    }
    drop(log);
    assert_eq!(contents(&open()), before);
}

#[test]
fn of_an_entry_that_comes_twice_in_one_frame_the_last_one_is_copied() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    let (release, held) = mpsc::channel::<()>();
    log.submit(B.0, B.1, append(0, 1), Some(Box::new(move |_| held.recv().unwrap())));
    for (n, record) in [append(0, 5), Record::Truncate { from: 2 }, append(2, 2)].into_iter().enumerate() {
        log.submit(A.0, A.1, numbered(record, n), None);
    }
    release.send(()).unwrap();
    let before = contents(&log).remove(&A);
    for n in 1..100 {
        put(&log, B, append(n, 1)).unwrap();
        put(&log, B, Record::Purge { upto: n - 1, marker: "m".into() }).unwrap();
    }
    assert!(scan::segments(&dir.path().join("log")).unwrap()[0] > 1, "the first segment was removed");
    assert_eq!(contents(&log).remove(&A), before);
    assert_eq!(
        before.unwrap().entries.values().map(Bytes::as_ref).collect::<Vec<_>>(),
        [b"e0 of 0", b"e1 of 0", b"e2 of 2", b"e3 of 2"]
    );
}

#[test]
fn a_log_without_entries_does_not_grow() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    log.put_meta("once", "and never again".into()).unwrap();
    for n in 0..500 {
        put(&log, A, Record::Vote(format!("v{n}").into())).unwrap();
        if n % 10 == 9 {
            log.put_meta("n", format!("{n}").into()).unwrap();
        }
        log.recover().unwrap(); // Waits until the writer has cleaned up.
        let path = dir.path().join("log");
        let found = load(&path).unwrap();
        assert!(found.meta.contains_key("once"), "{n}");
    }
    let segments = scan::segments(&dir.path().join("log")).unwrap();
    assert!(segments.len() < 8 && segments[0] > 50, "{segments:?}");
    drop(log);
    let log = open(dir.path());
    assert_eq!(contents(&log)[&A].vote, Some("v499".into()));
    assert_eq!(log.get_meta("n"), Some("499".into()));
    assert_eq!(log.get_meta("once"), Some("and never again".into()));
}

/// Checks that a log on `device`, which fails, runs `on_fatal` once and acknowledges nothing. `on_fatal` must increment
/// `fatal`.
fn fails_on(device: &str, fatal: &'static AtomicUsize, on_fatal: fn(&io::Error)) {
    let dir = tempfile::tempdir().unwrap();
    let log = open_on_device(dir.path(), device, SegmentOptions { on_fatal, ..TINY });
    let (first, done) = outcome();
    log.submit(A.0, A.1, append(0, 1), Some(done));
    put(&log, A, append(1, 1)).unwrap_err();
    assert!(matches!(*first.lock(), Some(Err(_))));
    assert_eq!(fatal.load(Ordering::SeqCst), 1);
    put(&log, A, Record::Vote("v".into())).unwrap_err();
    put(&log, A, Record::Committed("c".into())).unwrap_err();
    log.put_meta("m", "v".into()).unwrap_err();
    assert_eq!(fatal.load(Ordering::SeqCst), 1);
}

#[test]
fn after_a_full_disk_nothing_is_acknowledged() {
    static FATAL: AtomicUsize = AtomicUsize::new(0);
    fails_on("/dev/full", &FATAL, |error| {
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        FATAL.fetch_add(1, Ordering::SeqCst);
    });
}

#[test]
fn after_a_failed_sync_nothing_is_acknowledged() {
    static FATAL: AtomicUsize = AtomicUsize::new(0);
    // This device accepts every write and fails every sync.
    fails_on("/dev/null", &FATAL, |_| {
        FATAL.fetch_add(1, Ordering::SeqCst);
    });
}

#[test]
fn a_segment_that_cannot_be_created_is_fatal() {
    static FATAL: AtomicUsize = AtomicUsize::new(0);
    let dir = tempfile::tempdir().unwrap();
    let on_fatal = |_: &io::Error| {
        FATAL.fetch_add(1, Ordering::SeqCst);
    };
    let log = SegmentLog::open(dir.path().join("log"), SegmentOptions { on_fatal, ..TINY }).unwrap();
    put(&log, A, append(0, 1)).unwrap();
    fs::remove_dir_all(dir.path().join("log")).unwrap();
    let failed = (1..1_000).find(|n| put(&log, A, append(*n, 1)).is_err()).unwrap();
    assert!(failed > 1, "the file is still there, without its name");
    assert_eq!(FATAL.load(Ordering::SeqCst), 1);
}

#[test]
fn a_write_that_hangs_is_fatal() {
    static FATAL: AtomicUsize = AtomicUsize::new(0);
    let dir = tempfile::tempdir().unwrap();
    let on_fatal = |error: &io::Error| {
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        FATAL.fetch_add(1, Ordering::SeqCst);
    };
    let options = SegmentOptions { write_stall_max: Duration::from_millis(20), on_fatal, ..TINY };
    let log = SegmentLog::open(dir.path().join("log"), options).unwrap();
    let (release, hung) = mpsc::channel::<()>();
    let hang = move |_| hung.recv().unwrap();
    log.submit(A.0, A.1, append(0, 1), Some(Box::new(hang)));
    while FATAL.load(Ordering::SeqCst) == 0 {
        thread::sleep(Duration::from_millis(1));
    }
    release.send(()).unwrap();
    log.recover().unwrap();
}

#[test]
fn probes_change_no_record() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    for index in 0..20 {
        put(&log, A, append(index, 1)).unwrap();
        log.push(Job::Probe);
        log.recover().unwrap();
    }
    drop(log);
    assert_eq!(contents(&open(dir.path()))[&A].entries.len(), 20);
}

#[test]
fn an_idle_log_makes_spare_files_and_can_be_written_to() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    (0..20).for_each(|index| put(&log, A, append(index, 1)).unwrap());
    let is_spare = |file: &fs::DirEntry| file.file_name().as_encoded_bytes().starts_with(b"spare");
    let made = || fs::read_dir(dir.path().join("log")).unwrap().filter_map(Result::ok).any(|file| is_spare(&file));
    let began = Instant::now();
    while !made() {
        assert!(began.elapsed() < Duration::from_secs(20), "no spare file was made");
        thread::yield_now();
    }
    put(&log, A, append(20, 1)).unwrap();
    assert_eq!(contents(&log)[&A].entries.len(), 21);
}

#[test]
fn a_torn_end_is_truncated_and_damage_before_it_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let options = SegmentOptions { segment_bytes: 1 << 20, ..TINY };
    let log = SegmentLog::open(dir.path().join("log"), options.clone()).unwrap();
    for n in 0..10 {
        put(&log, A, append(n, 1)).unwrap();
    }
    drop(log);
    let segment = scan::path_of(&dir.path().join("log"), 1);
    let mut whole = fs::read(&segment).unwrap();
    // Where the last frame begins, which was written when the log was closed.
    let end = usize::try_from(load(&dir.path().join("log")).unwrap().end).unwrap() - frame::HEAD_BYTES;
    whole.extend([0; 1_000]);
    let entry = |n: u64| {
        let text = format!("e{n}");
        whole.windows(text.len()).position(|window| window == text.as_bytes()).unwrap()
    };
    let reopen = |bytes: &[u8]| {
        // The directory as it was after the writes, with these bytes for its segment.
        let copy = tempfile::tempdir().unwrap();
        copy_dir(&dir.path().join("log"), &copy.path().join("log"));
        fs::write(copy.path().join("log").join(segment.file_name().unwrap()), bytes).unwrap();
        let log = SegmentLog::open(copy.path().join("log"), options.clone())?;
        io::Result::Ok(contents(&log).remove(&A))
    };
    assert_eq!(reopen(&whole).unwrap().unwrap().entries.len(), 10);
    // The last write did not reach the disk completely.
    for end_of_write in [entry(9), end - 1] {
        let mut torn = whole.clone();
        torn[end_of_write..].fill(0);
        assert_eq!(reopen(&torn).unwrap().unwrap().entries.len(), 9);
        assert_eq!(reopen(&whole[..end_of_write]).unwrap().unwrap().entries.len(), 9);
    }
    // A byte of the fourth write changed: refused, and named.
    for place in entry(3) - 60..entry(4) - 60 {
        let mut damaged = whole.clone();
        damaged[place] ^= 0x40;
        let error = reopen(&damaged).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{place}: {error}");
        assert!(error.to_string().contains("0000000000000001.segment at offset"), "{error}");
    }
}

#[test]
fn nothing_is_written_before_the_sync_and_a_full_disk_is_fatal() {
    static FATAL: AtomicUsize = AtomicUsize::new(0);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("orders.toml");
    let order = |disk| SimulatedFaults { disk, ..SimulatedFaults::default() }.write(&path).unwrap();
    order(Disk::Good);
    let control = Control::open(&path).unwrap();
    let on_fatal = |error: &io::Error| {
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        FATAL.fetch_add(1, Ordering::SeqCst);
    };
    let options = SegmentOptions { segment_bytes: 1 << 20, control: Some(Arc::clone(&control)), on_fatal, ..TINY };
    let log = SegmentLog::open(dir.path().join("log"), options).unwrap();
    // What a node would find if it stopped now.
    let survives = || {
        let copy = tempfile::tempdir().unwrap();
        copy_dir(&dir.path().join("log"), &copy.path().join("log"));
        let found = contents(&open(copy.path())).remove(&A).unwrap();
        (found.entries.len(), found.committed)
    };
    put(&log, A, append(0, 1)).unwrap();
    put(&log, A, Record::Committed("c".into())).unwrap();
    assert_eq!(survives(), (1, None), "a hint that was not synced is lost");
    put(&log, A, append(1, 1)).unwrap();
    assert_eq!(survives(), (2, Some("c".into())), "and kept with the next sync");
    order(Disk::Stalled);
    while control.disk() != Disk::Stalled {
        thread::yield_now();
    }
    let (waiting, done) = outcome();
    log.submit(A.0, A.1, append(2, 1), Some(done));
    assert_eq!(survives().0, 2);
    assert!(waiting.lock().is_none(), "not told durable");
    order(Disk::Full);
    put(&log, A, append(3, 1)).unwrap_err();
    assert!(matches!(*waiting.lock(), Some(Err(_))));
    assert_eq!((survives().0, FATAL.load(Ordering::SeqCst)), (2, 1));
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let to = to.join(entry.file_name());
        match entry.metadata().unwrap().is_dir() {
            true => copy_dir(&entry.path(), &to),
            false => drop(fs::copy(entry.path(), to).unwrap()),
        }
    }
}

#[test]
fn a_gap_is_refused_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let (mut files, found) = Files::open(dir.path(), None).unwrap();
    let mut bytes = Vec::new();
    frame::begin(&mut bytes);
    frame::put_record(&mut bytes, A, &append(0, 2));
    frame::put_record(&mut bytes, A, &append(3, 1));
    files.append(&mut bytes, found.next).unwrap();
    drop(files);
    let error = SegmentLog::open(dir.path(), TINY).unwrap_err().to_string();
    assert!(error.contains("p1 r1") && error.contains("entry 3 follows 1"), "{error}");
}

#[test]
fn a_commit_hint_causes_no_write_and_is_stored_when_the_log_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    let written = || fs::read(scan::path_of(&dir.path().join("log"), 1)).unwrap();
    put(&log, A, append(0, 1)).unwrap();
    let before = written();
    put(&log, A, Record::Committed("c".into())).unwrap();
    assert_eq!(written(), before);
    assert_eq!(contents(&log)[&A].committed, Some("c".into()));
    drop(log);
    assert_eq!(contents(&open(dir.path()))[&A].committed, Some("c".into()));
}

#[test]
fn the_log_of_an_older_build_is_refused_and_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir_all(dir.path().join("log/db")).unwrap();
    let error = SegmentLog::open(dir.path().join("log"), TINY).unwrap_err().to_string();
    assert!(error.contains("older build") && error.contains("fjall") && error.contains("dump"), "{error}");
    assert_eq!(fs::read_dir(dir.path().join("log")).unwrap().count(), 1);
}

#[test]
fn another_format_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path()));
    let path = scan::path_of(&dir.path().join("log"), 1);
    let mut bytes = fs::read(&path).unwrap();
    bytes[8] = 9;
    fs::write(&path, bytes).unwrap();
    let error = SegmentLog::open(dir.path().join("log"), TINY).unwrap_err().to_string();
    assert!(error.contains("format 9 is not known"), "{error}");
}
