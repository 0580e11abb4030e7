//! The work of the writer beside a long log. These tests take the place of its thread, and count steps and frames.

use super::{
    super::index::STEPS,
    compaction::{COPY_RUNS, SEGMENTS_FREED_MAX},
    entries::READ_FRAMES_MAX,
    read::path_of,
    *,
};
use crate::{
    EntryBytes,
    testing::{A, B},
};
use std::{fs, path::Path, sync::mpsc};

/// Holds about 9,000 frames with one entry each.
const SEGMENT: u64 = 1 << 20;

fn entry(index: u64) -> Bytes {
    format!("{index:040}").into()
}

/// Writes a log in which each of `count` entries of replica `A` has a frame of its own, as after single puts.
fn write_single_entries(dir: &Path, count: u64, segment_bytes: u64) {
    let mut head = frame::SegmentHead { id: 7, segment: 1, first: 1 };
    let mut number = head.first;
    let mut file = head.encode();
    let mut add = |file: &mut Vec<u8>, put: &dyn Fn(&mut Vec<u8>)| {
        let mut bytes = Vec::new();
        frame::begin(&mut bytes);
        put(&mut bytes);
        frame::finish(&mut bytes, 7, number, 1);
        file.extend(bytes);
        number += 1;
        number
    };
    for index in 0..count {
        add(&mut file, &|frame| frame::put_append(frame, A, index, [[&*entry(index), &[]]].into_iter()));
        if file.len() as u64 >= segment_bytes {
            head.first = add(&mut file, &frame::put_end);
            fs::write(path_of(dir, head.segment), file).unwrap();
            head.segment += 1;
            file = head.encode();
        }
    }
    fs::write(path_of(dir, head.segment), file).unwrap();
}

/// A writer of such a log.
fn writer_with(dir: &Path, count: u64) -> Writer {
    write_single_entries(dir, count, SEGMENT);
    let queue = Arc::new(Queue::new(AllRecovered::new()));
    Writer::new(Files::open(dir, None).unwrap(), queue, Meta::default(), SEGMENT, |_| {}, None)
}

fn sync(writer: &mut Writer, key: ReplicaKey, record: Record) {
    writer.write(vec![Job::Record { key, record, done: Some(Box::new(Result::unwrap)) }]);
}

fn purge(upto: u64) -> Record {
    Record::Purge { upto, marker: "m".into() }
}

/// Runs `work`, and returns how often it has looked at a run.
fn steps_of(work: impl FnOnce()) -> u64 {
    let before = STEPS.get();
    work();
    STEPS.get() - before
}

/// Number of runs of `A` in the frames before `limit`.
fn runs_before(writer: &Writer, limit: u64) -> usize {
    writer.replicas[&A].runs_from(0).filter(|run| run.location.frame < limit).count()
}

#[test]
fn the_work_in_a_sync_does_not_grow_with_the_log() {
    const STEPS_PER_RUN_MAX: u64 = 12;
    for count in [10_000, 40_000] {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = writer_with(dir.path(), count);
        let limit = writer.number;
        let mut left = count as usize;
        let body = Bytes::from(vec![1; 100 << 10]);
        // Each sync has a purge, so each plans a compaction unless one is under way.
        for first in 0.. {
            let entries = vec![EntryBytes { head: Bytes::new(), body: body.clone() }];
            let records = [Record::Append { first, entries }, purge(first)];
            let jobs = records.map(|record| Job::Record { key: B, record, done: None });
            let steps = steps_of(|| writer.write(jobs.into()));
            assert!(steps < STEPS_PER_RUN_MAX * COPY_RUNS.0 as u64, "{steps} steps in sync {first} of {count}");
            let before = std::mem::replace(&mut left, runs_before(&writer, limit));
            assert!(before - left <= COPY_RUNS.0, "{} frames were copied in one sync", before - left);
            assert!(first < 1_000, "{left} of {count} entries are never copied");
            if left == 0 {
                break;
            }
        }
        let runs = runs_before(&writer, u64::MAX) as u64;
        assert!(runs < count / 100, "copies in one frame are one run, yet there are {runs}");
        let stored = writer.read_back().unwrap().remove(&A).unwrap().entries;
        assert!(stored.into_iter().eq((0..count).map(|index| (index, entry(index)))));
    }
}

#[test]
fn a_purge_takes_few_steps_and_frees_a_few_segments_in_each_sync_without_further_writes() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = writer_with(dir.path(), 50_000);
    let mut segments = writer.files.segments.len() as u64;
    assert!(segments > 2 * SEGMENTS_FREED_MAX + 1);
    let steps = steps_of(|| sync(&mut writer, A, purge(49_990)));
    assert!(steps < 50, "{steps}");
    while segments > 1 {
        let before = std::mem::replace(&mut segments, writer.files.segments.len() as u64);
        assert!((1..=SEGMENTS_FREED_MAX).contains(&(before - segments)), "{segments} of {before} are left");
        assert_eq!(writer.is_shrinking(), segments > 1);
        writer.write_idle_frame();
    }
    assert_eq!(writer.read_back().unwrap()[&A].entries.len(), 9);
}

#[test]
fn a_segment_stays_until_a_read_of_its_purged_entries_has_ended() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = writer_with(dir.path(), 10_000);
    // The callback of the first read holds up the thread that reads.
    let (release, held) = mpsc::channel();
    writer.start_read(A, 9_999..10_000, usize::MAX, Box::new(move |_| held.recv().unwrap()));
    let (sender, read) = mpsc::channel();
    writer.start_read(A, 0..10_000, usize::MAX, Box::new(move |entries| sender.send(entries).unwrap()));
    sync(&mut writer, A, purge(9_999));
    writer.write_idle_frame();
    assert!(path_of(dir.path(), 1).exists() && writer.is_shrinking());
    release.send(()).unwrap();
    assert!(read.recv().unwrap().unwrap().into_iter().eq((0..READ_FRAMES_MAX as u64).map(entry)));
    writer.write_idle_frame();
    assert!(!path_of(dir.path(), 1).exists() && !writer.is_shrinking());
}

#[test]
fn a_read_of_a_damaged_frame_ends_the_use_of_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = writer_with(dir.path(), 3);
    let mut bytes = fs::read(path_of(dir.path(), 1)).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(path_of(dir.path(), 1), bytes).unwrap();
    let (sender, read) = mpsc::channel();
    writer.start_read(A, 0..3, usize::MAX, Box::new(move |entries| sender.send(entries).unwrap()));
    let jobs = writer.queue.take(None).unwrap();
    writer.write(jobs);
    let error = read.recv().unwrap().unwrap_err();
    assert!(writer.failed && error.to_string().contains("a frame can no longer be read"), "{error}");
}
