//! What a log gives back when nobody writes to it.

use super::*;
use crate::TOMBSTONES_KEPT;

const SEGMENT: u64 = 64 << 10;
const ENTRY_BYTES: u64 = 4 << 10;
const OPTIONS: SegmentOptions = {
    let mut options = TINY;
    options.segment_bytes = SEGMENT;
    options
};

fn large(first: u64) -> Record {
    let head = vec![first as u8; ENTRY_BYTES as usize].into();
    Record::Append { first, entries: vec![EntryBytes { head, body: Bytes::new() }] }
}

fn purge(upto: u64) -> Record {
    Record::Purge { upto, marker: "m".into() }
}

fn writer_in(dir: &Path) -> Writer {
    Writer::new(Files::open(dir, None).unwrap(), Arc::new(Queue::new()), OPTIONS)
}

fn sync(writer: &mut Writer, key: ReplicaKey, records: impl IntoIterator<Item = Record>) {
    let job = |record| Job::Record { key, record, done: Some(Box::new(Result::unwrap)) };
    writer.write(records.into_iter().map(job).collect());
}

/// The sizes of all files in `dir`.
fn file_bytes(dir: &Path) -> u64 {
    fs::read_dir(dir).unwrap().filter_map(|file| file.unwrap().metadata().ok()).map(|file| file.len()).sum()
}

/// Most bytes of the files of a resting log with this many large entries.
const fn bound(entries: u64) -> u64 {
    entries * (ENTRY_BYTES + 100) * 3 / 2 + SEGMENT / 8 + 1_000
}

#[test]
fn a_resting_log_has_little_more_than_its_live_entries() {
    // The dead entries are in the current segment, between the live ones, or fill spare files.
    for (cold_every, count) in [(5, 12), (3, 150), (1_000, 150)] {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = writer_in(dir.path());
        for index in 0..count {
            let cold = (index % cold_every == 0).then(|| large(index / cold_every));
            sync(&mut writer, B, cold);
            sync(&mut writer, A, [large(index)]);
        }
        sync(&mut writer, A, [purge(count - 1)]);
        writer.come_to_rest();
        let live = count.div_ceil(cold_every);
        assert!(file_bytes(dir.path()) <= bound(live), "{} bytes for {live} entries", file_bytes(dir.path()));
        drop(writer);
        let found = contents(&SegmentLog::open(dir.path(), OPTIONS).unwrap());
        assert!(found[&B].entries.iter().map(|(index, entry)| (*index, entry[0])).eq((0..live).zip(0..)));
    }
}

#[test]
fn live_entries_are_not_copied_for_each_rest() {
    const LIVE: u64 = 100;
    const RESTS: u64 = 100;
    let dir = tempfile::tempdir().unwrap();
    let (mut files, found) = Files::open(dir.path(), None).unwrap();
    let ops = Arc::new(Mutex::new(Vec::new()));
    files.trace = crash::Trace { ops: Some(Arc::clone(&ops)) };
    let mut writer = Writer::new((files, found), Arc::new(Queue::new()), OPTIONS);
    (0..LIVE).for_each(|index| sync(&mut writer, B, [large(index)]));
    ops.lock().clear();
    for index in 0..RESTS {
        sync(&mut writer, A, [large(index), purge(index)]);
        writer.come_to_rest();
        assert!(file_bytes(dir.path()) <= bound(LIVE), "{} bytes after rest {index}", file_bytes(dir.path()));
    }
    let bytes = |op: &crash::Op| if let crash::Op::Write { bytes, .. } = op { bytes.len() as u64 } else { 0 };
    let written: u64 = ops.lock().iter().map(bytes).sum();
    assert!(written < 4 * RESTS * ENTRY_BYTES, "{written} bytes were written");
}

#[test]
fn a_log_that_was_opened_with_dead_segments_gives_them_back_without_a_write() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = writer_in(dir.path());
    (0..100).for_each(|index| sync(&mut writer, A, [large(index)]));
    sync(&mut writer, A, [purge(98)]);
    drop(writer);
    assert!(file_bytes(dir.path()) > 3 * SEGMENT);
    let log = SegmentLog::open(dir.path(), SegmentOptions { tick_every: Duration::from_millis(1), ..OPTIONS }).unwrap();
    let until = Instant::now() + Duration::from_secs(60);
    while file_bytes(dir.path()) > bound(1) || log.usage().file_bytes > bound(1) {
        assert!(Instant::now() < until, "{} bytes are left", file_bytes(dir.path()));
        thread::sleep(Duration::from_millis(5));
    }
    assert!(contents(&log)[&A].entries.keys().eq(&[99]));
}

#[test]
fn tombstones_go_with_their_segments_except_for_the_youngest() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = writer_in(dir.path());
    let kept = TOMBSTONES_KEPT as u64;
    let key = |id| (PartitionId(9), ReplicaId(id));
    let ids = |found: catalog::AllRecovered| {
        assert!(found.values().all(|found| found.tombstone), "no destroyed replica comes back");
        found.into_keys().map(|(_, replica)| replica.0).collect::<Vec<_>>()
    };
    // The entries lie in older segments than the tombstones.
    for record in [append(0, 20), Record::Tombstone] {
        for some in Vec::from_iter(0..4 * kept).chunks(64) {
            writer.write(
                some.iter().map(|id| Job::Record { key: key(*id), record: record.clone(), done: None }).collect(),
            );
        }
    }
    ids(load(dir.path()).unwrap().catalog.all_recovered());
    writer.come_to_rest();
    let youngest = Vec::from_iter(3 * kept..4 * kept);
    assert_eq!(ids(writer.catalog.lock().all_recovered()), youngest);
    drop(writer);
    let log = SegmentLog::open(dir.path(), OPTIONS).unwrap();
    assert_eq!(ids(log.recover().unwrap()), youngest);
    assert_eq!(put(&log, key(3 * kept), append(0, 1)).unwrap_err().kind(), io::ErrorKind::InvalidInput);
}
