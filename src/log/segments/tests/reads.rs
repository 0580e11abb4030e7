//! What a scan and a read of entries cost, and what they do about damage.

use super::*;

fn sized(first: u64, bytes: usize) -> Record {
    Record::Append { first, entries: vec![EntryBytes { head: vec![first as u8; bytes].into(), body: Bytes::new() }] }
}

/// Runs `work`, and returns how many bytes this thread has read from files meanwhile.
#[cfg(target_os = "linux")]
fn bytes_read_by(work: impl FnOnce()) -> u64 {
    let so_far = || {
        let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse::<u64>().ok()).unwrap()
    };
    let before = so_far();
    work();
    so_far() - before
}

#[test]
#[cfg(target_os = "linux")]
fn a_start_reads_each_byte_for_the_scan_and_once_more_for_its_replica() {
    const REPLICAS: u64 = 50;
    const ROUNDS: u64 = 10;
    const BYTES: u64 = REPLICAS * ROUNDS * 2_000;
    let dir = tempfile::tempdir().unwrap();
    let options = SegmentOptions { segment_bytes: 256 << 10, ..TINY };
    let mut writer = Writer::new(Files::open(dir.path(), None).unwrap(), Arc::new(Queue::new()), options.clone());
    for index in 0..ROUNDS {
        // Each frame has an entry of each replica.
        let job = |id| Job::Record { key: (A.0, ReplicaId(id)), record: sized(index, 2_000), done: None };
        writer.write((0..REPLICAS).map(job).collect());
    }
    writer.close();
    drop(writer);
    let progress = ScanProgress::default();
    let mut log = None;
    let scanned = bytes_read_by(|| {
        let scanned = UnopenedLog::read(dir.path(), &progress).unwrap().unwrap();
        log = Some(SegmentLog::open_read(dir.path(), options, scanned).unwrap());
    });
    let log = log.unwrap();
    // On this thread, so not on that of the writer.
    let replayed = bytes_read_by(|| assert_eq!(contents(&log).len() as u64, REPLICAS));
    for bytes in [scanned, replayed, progress.due_bytes(), log.usage().file_bytes, log.usage().live_bytes] {
        assert!((BYTES..BYTES + BYTES / 20).contains(&bytes), "{bytes}; {scanned} scanned, {replayed} replayed");
    }
    assert_eq!(progress.done_bytes(), progress.due_bytes());
    assert_eq!(log.recover().unwrap()[&A].bytes_after(Some(6)), 3 * 2_000);
}

#[test]
fn entries_are_read_while_the_writer_is_busy_unless_they_may_be_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    put(&log, A, append(0, 2)).unwrap();
    let (release, held) = mpsc::channel::<()>();
    let (is_held, holds) = mpsc::channel();
    let hold = move |_| is_held.send(()).map(|()| held.recv().unwrap()).unwrap();
    log.submit(B.0, B.1, append(0, 1), Some(Box::new(hold)));
    holds.recv().unwrap();
    assert_eq!(read(&log, A, 0..2, usize::MAX), ["e0", "e1"]);
    log.submit(A.0, A.1, Record::Truncate { from: 1 }, None);
    log.submit(A.0, A.1, numbered(append(1, 1), 7), None);
    let (sender, replaced) = mpsc::channel();
    log.read(A.0, A.1, 1..2, usize::MAX, Box::new(move |entries| sender.send(entries).unwrap()));
    release.send(()).unwrap();
    assert_eq!(replaced.recv().unwrap().unwrap(), ["e1 of 7"]);
}

#[test]
fn a_read_of_a_damaged_record_fails_and_the_log_goes_on() {
    let dir = tempfile::tempdir().unwrap();
    let log = SegmentLog::open(dir.path(), TINY).unwrap();
    put(&log, A, append(0, 3)).unwrap();
    let path = scan::path_of(dir.path(), 1);
    let mut bytes = fs::read(&path).unwrap();
    let place = bytes.windows(2).rposition(|window| window == b"e2").unwrap();
    bytes[place] ^= 1;
    fs::write(&path, bytes).unwrap();
    let (sender, read) = mpsc::channel();
    log.read(A.0, A.1, 0..3, usize::MAX, Box::new(move |entries| sender.send(entries).unwrap()));
    let error = read.recv().unwrap().unwrap_err().to_string();
    assert!(error.contains("1.segment at offset 80: a record can no longer be read"), "{error}");
    assert_eq!(log.damage().unwrap().unreadable, [(A, 0)].into());
    put(&log, A, append(3, 1)).unwrap();
}

#[test]
fn the_usage_names_the_replicas_in_the_oldest_segment_with_entries() {
    let dir = tempfile::tempdir().unwrap();
    let log = SegmentLog::open(dir.path(), SegmentOptions { segment_bytes: 10_000, ..TINY }).unwrap();
    let oldest = || log.usage().oldest.iter().map(|holder| (holder.replica, holder.upto)).collect::<Vec<_>>();
    put(&log, B, append(0, 3)).unwrap();
    (0..10).for_each(|index| put(&log, A, sized(index, 3_000)).unwrap());
    assert_eq!(oldest(), [(A.1, 3), (B.1, 2)]);
    put(&log, A, Record::Purge { upto: 3, marker: "m".into() }).unwrap();
    assert_eq!(oldest(), [(B.1, 2)]);
    put(&log, B, Record::Tombstone).unwrap();
    assert_eq!(oldest(), [(A.1, 7)]);
    assert_eq!(log.usage().live_bytes, 6 * (3_000 + frame::APPEND_HEAD_BYTES + frame::ENTRY_HEAD_BYTES));
}
