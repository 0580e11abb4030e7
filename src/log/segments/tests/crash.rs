//! Crashes at every byte that a log writes, and between any two operations on its files.

use super::*;
use std::{fs::File, os::unix::fs::FileExt as _};

/// Records the operations on the files of a log, in order, if `ops` is set.
#[derive(Clone)]
pub(in super::super) struct Trace {
    pub(in super::super) ops: Option<Arc<Mutex<Vec<Op>>>>,
}

#[derive(Clone, Debug)]
pub(in super::super) enum Op {
    Write {
        path: PathBuf,
        offset: u64,
        bytes: Vec<u8>,
    },
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    SetLen {
        path: PathBuf,
        len: u64,
    },
    Remove(PathBuf),
    /// This many records have been acknowledged.
    Acknowledged(usize),
}

impl Op {
    /// Does the same in `dir`, unless it is a write.
    fn repeat_in(&self, dir: &Path) {
        let here = |path: &Path| dir.join(path.file_name().unwrap());
        match self {
            Self::Rename { from, to } => fs::rename(here(from), here(to)).unwrap(),
            Self::SetLen { path, len } => open_file(&here(path)).set_len(*len).unwrap(),
            // The zeros of a new spare file are not recorded, so it may not exist.
            Self::Remove(path) => drop(fs::remove_file(here(path))),
            Self::Write { .. } | Self::Acknowledged(_) => {}
        }
    }
}

impl Trace {
    pub(in super::super) fn write(&self, path: &Path, offset: u64, bytes: &[u8]) {
        self.note(|| Op::Write { path: path.to_owned(), offset, bytes: bytes.to_vec() });
    }

    pub(in super::super) fn rename(&self, from: &Path, to: &Path) {
        self.note(|| Op::Rename { from: from.to_owned(), to: to.to_owned() });
    }

    pub(in super::super) fn set_len(&self, path: &Path, len: u64) {
        self.note(|| Op::SetLen { path: path.to_owned(), len });
    }

    pub(in super::super) fn remove(&self, path: &Path) {
        self.note(|| Op::Remove(path.to_owned()));
    }

    fn note(&self, op: impl FnOnce() -> Op) {
        if let Some(ops) = &self.ops {
            ops.lock().push(op());
        }
    }
}

/// Records of a group that writes all the time, and of some that rarely write.
fn script(rounds: u64) -> Vec<(ReplicaKey, Record)> {
    let cold = |n: u64| (PartitionId(7), ReplicaId(n));
    let mut records = vec![
        (cold(1), append(0, 3)),
        (cold(2), append(5, 1)),
        (cold(2), Record::Tombstone),
        (cold(1), Record::Vote("cold".into())),
        (cold(3), Record::Purge { upto: 8, marker: "m8".into() }),
        (cold(3), append(9, 2)),
        (cold(1), Record::Truncate { from: 1 }),
        (cold(1), append(1, 1)),
    ];
    for round in 0..rounds {
        records.push((A, append(round * 2, 2)));
        records.push((A, Record::Committed(format!("c{round}").into())));
        match round % 8 {
            1 => records.push((A, Record::Vote(format!("v{round}").into()))),
            4 => records.push((A, Record::Purge { upto: round * 2 - 4, marker: format!("m{round}").into() })),
            5 => records.push((B, append(round / 8, 1))),
            6 => {
                records.push((A, Record::Truncate { from: round * 2 }));
                records.push((A, append(round * 2, 2)));
            }
            _ => {}
        }
    }
    records.into_iter().enumerate().map(|(n, (key, record))| (key, numbered(record, n))).collect()
}

/// Removes commit hints, which need not survive a crash.
fn without_hints(mut found: Contents) -> Contents {
    found.values_mut().for_each(|found| found.committed = None);
    found.retain(|_, found| *found != Content::default());
    found
}

/// Runs the script on a log of tiny segments. Returns the operations on its files, and the expected state after each
/// record.
fn traced(dir: &Path, rounds: u64) -> (Vec<Op>, Vec<Contents>) {
    traced_with_rests(dir, script(rounds), usize::MAX)
}

/// The same for any records. The log comes to rest each time after this many records.
fn traced_with_rests(dir: &Path, script: Vec<(ReplicaKey, Record)>, rest_every: usize) -> (Vec<Op>, Vec<Contents>) {
    let model = MemoryLog::immediate();
    let (mut files, found) = Files::open(dir, None).unwrap();
    let trace = Trace { ops: Some(Arc::default()) };
    files.trace = trace.clone();
    let mut writer = Writer::new((files, found), Arc::new(Queue::new()), TINY);
    let mut states = vec![Contents::new()];
    for (n, (key, record)) in script.into_iter().enumerate() {
        model.submit(key.0, key.1, record.clone(), None);
        states.push(without_hints(contents(&model)));
        let trace = trace.clone();
        let done = move |_refused_like_the_model| trace.note(|| Op::Acknowledged(n + 1));
        writer.write(vec![Job::of_record(key, record, Some(Box::new(done)))]);
        if (n + 1) % rest_every == 0 {
            writer.come_to_rest();
        }
    }
    writer.close();
    let ops = trace.ops.as_ref().unwrap().lock().clone();
    (ops, states)
}

fn read_only(dir: &Path) -> io::Result<Contents> {
    let (log, damage) = StoppedLog::scan(dir);
    damage.map_or_else(|| Ok(without_hints(contents_of(&log, log.replicas()))), Err)
}

fn write_at(path: &Path, offset: u64, bytes: &[u8]) {
    open_file(path).write_all_at(bytes, offset).unwrap();
}

/// Makes `bytes` the content of a file. Does not use `fs::write`, which truncates the file first: file systems write
/// such a file to the disk when it is closed, which is slow.
fn set(path: &Path, bytes: &[u8]) {
    let file = open_file(path);
    file.write_all_at(bytes, 0).unwrap();
    file.set_len(bytes.len() as u64).unwrap();
}

fn open_file(path: &Path) -> File {
    File::options().create(true).truncate(false).write(true).open(path).unwrap()
}

/// A copy of a directory.
fn copy_of(written: &Path) -> (tempfile::TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    copy_dir(written, dir.path());
    let path = dir.path().to_owned();
    (dir, path)
}

#[test]
fn a_crash_at_any_byte_loses_nothing_that_was_acknowledged() {
    let (start, written) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    drop(Files::open(written.path(), None).unwrap());
    copy_dir(written.path(), start.path());
    let (ops, states) = traced_with_rests(written.path(), script(40), 25);
    let (_replay, dir) = copy_of(start.path());
    let here = |path: &Path| dir.join(path.file_name().unwrap());
    let (mut acknowledged, mut crashes, mut recycled) = (0, 0, 0);
    for op in &ops {
        match op {
            Op::Acknowledged(count) => acknowledged = *count,
            Op::Rename { to, .. } => {
                recycled += usize::from(to.extension().is_none());
                op.repeat_in(&dir);
            }
            Op::SetLen { .. } | Op::Remove(_) => op.repeat_in(&dir),
            Op::Write { path, offset, bytes } => {
                let (bytes_before, before) = (fs::read(here(path)).unwrap_or_default(), read_only(&dir).unwrap());
                write_at(&here(path), *offset, bytes);
                let after = read_only(&dir).unwrap();
                for (len, zeros) in (0..bytes.len()).flat_map(|len| [(len, false), (len, true)]) {
                    set(&here(path), &bytes_before);
                    write_at(&here(path), *offset, &bytes[..len]);
                    if zeros {
                        write_at(&here(path), *offset + len as u64, &vec![0; bytes.len() - len]);
                    }
                    let found = read_only(&dir).unwrap_or_else(|error| panic!("{path:?} {offset}+{len}: {error}"));
                    // The write is complete if the missing bytes are in the file already: as zeros, or by chance from an
                    // earlier use of the segment.
                    let end = *offset as usize + bytes.len();
                    let there = bytes_before.get(end - bytes.len() + len..end);
                    let whole =
                        if zeros { bytes[len..].iter().all(|byte| *byte == 0) } else { there == Some(&bytes[len..]) };
                    assert!(found == before || whole && found == after, "{path:?} {offset}+{len} {zeros}: {found:?}");
                    crashes += 1;
                }
                write_at(&here(path), *offset, bytes);
            }
        }
        let found = read_only(&dir).unwrap();
        // The acknowledged records are there, and perhaps the next one that causes a write. Commit hints cause none, so
        // some may come between the two.
        assert!(states[acknowledged..].iter().take(4).any(|state| *state == found), "after {op:?}: {found:?}");
    }
    assert_eq!(acknowledged + 1, states.len());
    assert_eq!(read_only(&dir).unwrap(), *states.last().unwrap());
    assert!(crashes > 10_000 && recycled > 10, "{crashes} crashes, {recycled} segments recycled");
    assert!(ops.iter().any(|op| matches!(op, Op::SetLen { .. })) && ops.iter().any(|op| matches!(op, Op::Remove(_))));
}

#[test]
fn a_log_can_be_written_to_after_a_crash_between_any_two_operations() {
    let (start, written) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    drop(Files::open(written.path(), None).unwrap());
    copy_dir(written.path(), start.path());
    let (ops, _) = traced_with_rests(written.path(), script(16), 15);
    let (_replay, dir) = copy_of(start.path());
    let here = |path: &Path| dir.join(path.file_name().unwrap());
    for op in &ops {
        let torn = match op {
            Op::Acknowledged(_) => continue,
            Op::Rename { .. } | Op::SetLen { .. } | Op::Remove(_) => {
                op.repeat_in(&dir);
                None
            }
            Op::Write { path, offset, bytes } => {
                let before = fs::read(here(path)).unwrap_or_default();
                write_at(&here(path), *offset, &bytes[..bytes.len() - 1]);
                Some((here(path), before, *offset, bytes))
            }
        };
        let (_copy, copy) = copy_of(&dir);
        let expected = read_only(&copy).unwrap();
        // The log is opened a second time and crashes again. Then it is opened a third time.
        let before = expected.get(&B).map_or(0, |found| found.entries.len() as u64);
        let (mut files, found) = Files::open(&copy, None).unwrap();
        files.trace = Trace { ops: Some(Arc::default()) };
        let second = SegmentLog::start(copy.clone(), TINY, files, found).unwrap();
        put(&second, B, append(before, 1)).unwrap();
        second.recover().unwrap(); // Waits until the writer has cleaned up.
        let (_crashed, crashed) = copy_of(&copy);
        let mut found = read_only(&crashed).unwrap();
        let entries = &mut found.get_mut(&B).unwrap().entries;
        assert_eq!(entries.remove(&before), Some(format!("e{before}").into()));
        found.retain(|_, found| *found != Content::default());
        assert_eq!(found, expected, "{op:?}");
        let third = SegmentLog::open(&crashed, TINY).unwrap();
        for n in 1..4 {
            put(&third, B, append(before + n, 1)).unwrap();
        }
        drop(third);
        assert_eq!(read_only(&crashed).unwrap()[&B].entries.len() as u64, before + 4, "{op:?}");
        if let Some((path, before, offset, bytes)) = torn {
            set(&path, &before);
            write_at(&path, offset, bytes);
        }
    }
}

#[test]
fn a_missing_or_zeroed_end_leaves_the_state_after_some_record() {
    let written = tempfile::tempdir().unwrap();
    let (_, states) = traced(written.path(), 20);
    let last = path_of_last(written.path());
    let whole = fs::read(&last).unwrap();
    // A segment is removed only after the frame that frees it is synced. So no crash can tear that frame any more.
    let id = frame::SegmentHead::decode(&whole).unwrap().id;
    let borders = borders(&whole);
    let oldest_at = |frame: &[usize]| frame::FrameHead::decode(id, &whole[frame[0]..]).unwrap().oldest;
    let oldest = scan::segments(written.path()).unwrap()[0];
    let freeing = borders.windows(2).find(|frame| oldest_at(frame) == oldest).unwrap();
    for len in freeing[1]..whole.len() {
        let mut zeroed = whole.clone();
        zeroed[len..].fill(0);
        for bytes in [&whole[..len], &zeroed] {
            set(&last, bytes);
            let found = read_only(written.path()).unwrap();
            assert!(states.contains(&found), "{len}: {found:?}");
        }
    }
}

fn path_of_last(dir: &Path) -> PathBuf {
    scan::path_of(dir, *scan::segments(dir).unwrap().last().unwrap())
}

#[test]
fn every_changed_bit_of_what_was_synced_is_found() {
    let written = tempfile::tempdir().unwrap();
    let (_, states) = traced(written.path(), 20);
    let dir = written.path();
    let segments = scan::segments(dir).unwrap();
    let end = usize::try_from(load(dir).unwrap().end).unwrap();
    let mut refused = 0;
    for segment in &segments {
        let path = scan::path_of(dir, *segment);
        let whole = fs::read(&path).unwrap();
        // After the end frame there may be old bytes of a segment that was overwritten.
        let last = *segment == *segments.last().unwrap();
        for place in 0..if last { end } else { frames_end(&whole) } {
            let mut damaged = whole.clone();
            damaged[place] ^= 1 << (place % 8);
            set(&path, &damaged);
            match read_only(dir) {
                Ok(found) => {
                    // The last frame, written when the log was closed, holds at most hints.
                    assert!(last && place >= frames_end_before(&whole, end), "{path:?} {place}");
                    assert_eq!(found, *states.last().unwrap());
                }
                Err(error) => {
                    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
                    assert!(error.to_string().contains(path.file_name().unwrap().to_str().unwrap()), "{error}");
                    refused += 1;
                }
            }
        }
        set(&path, &whole);
    }
    assert!(segments.len() > 2 && refused > 1_000, "{refused} in {segments:?}");
}

/// Offsets at which the frames of a segment begin, and the offset at which the last one ends.
fn borders(bytes: &[u8]) -> Vec<usize> {
    let head = frame::SegmentHead::decode(bytes).unwrap();
    let (mut borders, mut number) = (vec![frame::HEAD_BYTES], head.first);
    loop {
        let here = *borders.last().unwrap();
        let found = frame::FrameHead::decode(head.id, &bytes[here..]).filter(|found| found.number == number);
        let Some(found) = found else { return borders };
        borders.push(here + frame::HEAD_BYTES + usize::try_from(found.len).unwrap());
        number += 1;
    }
}

fn frames_end(bytes: &[u8]) -> usize {
    *borders(bytes).last().unwrap()
}

fn frames_end_before(bytes: &[u8], end: usize) -> usize {
    *borders(&bytes[..end]).iter().nth_back(1).unwrap()
}

#[test]
fn a_missing_segment_is_named() {
    let written = tempfile::tempdir().unwrap();
    traced(written.path(), 20);
    let segments = scan::segments(written.path()).unwrap();
    for segment in &segments {
        let (_copy, copy) = copy_of(written.path());
        let gone = scan::path_of(&copy, *segment);
        fs::remove_file(&gone).unwrap();
        let error = SegmentLog::open(&copy, TINY).unwrap_err().to_string();
        let name = gone.file_name().unwrap().to_str().unwrap();
        assert!(error.contains(name) && error.contains("missing"), "{error}");
    }
    let (_copy, copy) = copy_of(written.path());
    segments.iter().for_each(|segment| fs::remove_file(scan::path_of(&copy, *segment)).unwrap());
    let error = SegmentLog::open(&copy, TINY).unwrap_err().to_string();
    assert!(error.contains("its segments are missing"), "{error}");
}

#[test]
fn a_copy_in_two_passes_opens_whenever_the_first_pass_was_made() {
    let written = tempfile::tempdir().unwrap();
    let log = SegmentLog::open(written.path(), TINY).unwrap();
    let mut copies = Vec::new();
    for index in 1..40 {
        put(&log, A, append(index, 1)).unwrap();
        put(&log, A, Record::Purge { upto: index - 1, marker: "m".into() }).unwrap();
        log.recover().unwrap(); // Waits until the writer has cleaned up.
        copies.push(copy_of(written.path()));
    }
    let expected = contents(&log);
    drop(log);

    for (_folder, copy) in &copies {
        for file in fs::read_dir(written.path()).unwrap().map(Result::unwrap) {
            fs::copy(file.path(), copy.join(file.file_name())).unwrap();
        }
        fs::write(copy.join("._0000000000000001.segment"), "from macOS").unwrap();

        assert_eq!(contents(&SegmentLog::open(copy, TINY).unwrap()), expected);
        assert!(!scan::path_of(copy, 1).exists());
    }
}

/// The bytes of the last frame of a segment.
fn last_frame(path: &Path) -> Range<usize> {
    let borders = borders(&fs::read(path).unwrap());
    borders[borders.len() - 2]..borders[borders.len() - 1]
}

fn inode(path: &Path) -> u64 {
    std::os::unix::fs::MetadataExt::ino(&fs::metadata(path).unwrap())
}

/// Simulates that the sync of the last frame failed, that the process ended, and that the frame is only in the page
/// cache. The node starts again and writes. Then the machine loses power, and the log must be complete.
fn check_start_after_failed_sync(log: SegmentLog, written: &Path, count: u64) {
    log.recover().unwrap(); // Waits until the writer has cleaned up.
    let (_crashed, crashed) = copy_of(written);
    drop(log);
    let segments = scan::segments(&crashed).unwrap();
    let holds_frame = |path: &PathBuf| borders(&fs::read(path).unwrap()).len() > 1;
    let paths: Vec<PathBuf> = segments.iter().map(|segment| scan::path_of(&crashed, *segment)).collect();
    let path = paths.iter().rfind(|path| holds_frame(path)).unwrap();
    let (cached, frame) = (open_file(path), last_frame(path));
    let second = SegmentLog::open(&crashed, TINY).unwrap();
    assert_eq!(contents(&second)[&A].entries.len() as u64, count);
    put(&second, A, append(count, 1)).unwrap();
    second.recover().unwrap();
    // The machine loses power.
    cached.write_all_at(&vec![0; frame.len()], frame.start as u64).unwrap();
    let found = read_only(&crashed).unwrap();
    assert_eq!(found[&A].entries.len() as u64, count + 1, "{segments:?}");
}

#[test]
fn what_a_failed_sync_left_in_the_page_cache_is_written_again() {
    let dir = tempfile::tempdir().unwrap();
    let log = SegmentLog::open(dir.path(), TINY).unwrap();
    put(&log, A, append(0, 3)).unwrap();
    put(&log, A, append(3, 2)).unwrap();
    check_start_after_failed_sync(log, dir.path(), 5);
}

#[test]
fn a_failed_sync_at_the_end_of_a_segment_is_written_again_too() {
    let dir = tempfile::tempdir().unwrap();
    let log = SegmentLog::open(dir.path(), TINY).unwrap();
    put(&log, A, append(0, 40)).unwrap();
    log.recover().unwrap();
    assert_eq!(borders(&fs::read(path_of_last(dir.path())).unwrap()).len(), 1, "the segment was full");
    check_start_after_failed_sync(log, dir.path(), 40);
}

#[test]
fn only_the_end_is_written_again_and_not_if_the_log_was_closed() {
    let dir = tempfile::tempdir().unwrap();
    traced(dir.path(), 20);
    let inodes = |dir: &Path| -> Vec<u64> {
        scan::segments(dir).unwrap().iter().map(|segment| inode(&scan::path_of(dir, *segment))).collect()
    };
    let before = inodes(dir.path());
    drop(SegmentLog::open(dir.path(), TINY).unwrap());
    assert_eq!(inodes(dir.path()), before, "it was closed");
    let log = SegmentLog::open(dir.path(), TINY).unwrap();
    put(&log, B, Record::Vote("v".into())).unwrap();
    log.recover().unwrap();
    let (_crashed, crashed) = copy_of(dir.path());
    let before = inodes(&crashed);
    drop(SegmentLog::open(&crashed, TINY).unwrap());
    let after = inodes(&crashed);
    let same = before.iter().zip(&after).filter(|(before, after)| before == after).count();
    assert!(before.len() > 2 && same + 2 >= before.len() && same < before.len(), "{before:?} {after:?}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]
    #[test]
    fn a_crash_at_any_step_of_random_records_and_rests_loses_nothing(script in records(), rest_every in 1_usize..20) {
        let written = tempfile::tempdir().unwrap();
        drop(Files::open(written.path(), None).unwrap());
        let (_replay, dir) = copy_of(written.path());
        let script = script.into_iter().enumerate().map(|(n, (key, record))| (key, numbered(record, n))).collect();
        let (ops, states) = traced_with_rests(written.path(), script, rest_every);
        let mut acknowledged = 0;
        for op in &ops {
            match op {
                Op::Acknowledged(count) => acknowledged = *count,
                Op::Write { path, offset, bytes } => write_at(&dir.join(path.file_name().unwrap()), *offset, bytes),
                _ => op.repeat_in(&dir),
            }
            let found = read_only(&dir).unwrap();
            prop_assert!(states[acknowledged..].iter().take(2).any(|state| *state == found), "{op:?}: {found:?}");
        }
    }
}

#[test]
fn a_frame_that_has_changed_since_the_scan_is_not_written_again() {
    let dir = tempfile::tempdir().unwrap();
    let log = SegmentLog::open(dir.path(), TINY).unwrap();
    put(&log, A, append(0, 3)).unwrap();
    let (_crashed, crashed) = copy_of(dir.path());
    let scanned = UnopenedLog::read(&crashed, &ScanProgress::default()).unwrap().unwrap();
    let path = path_of_last(&crashed);
    write_at(&path, last_frame(&path).end as u64 - 1, &[0]);
    let error = SegmentLog::open_read(&crashed, TINY, scanned).unwrap_err().to_string();
    assert!(error.contains("has changed since it was read"), "{error}");
    assert_eq!(contents(&SegmentLog::open(&crashed, TINY).unwrap()), Contents::new());
}
