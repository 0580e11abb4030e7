//! The work of the writer beside a long log. These tests take the place of its thread, and count steps and frames.

use super::{
    super::{StoppedLog, catalog::READ_RUNS_MAX, index::STEPS, scan::path_of},
    compaction::{COPY_RUNS, SEGMENTS_FREED_MAX},
    *,
};
use crate::{
    EntryBytes,
    testing::{A, B, Contents, contents_of},
};
use std::{fs, path::Path};

impl Writer {
    /// Does what the thread does while no job comes, until it would wait without a limit.
    pub(in super::super) fn come_to_rest(&mut self) {
        for _ in 0..100_000 {
            if self.files.has_surplus() || self.is_shrinking() {
                self.do_idle_work();
            } else if self.patience(IDLE).is_some() {
                self.tick();
            } else {
                return;
            }
        }
        panic!("the writer never rests");
    }
}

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
    let options = SegmentOptions { segment_bytes: SEGMENT, ..SegmentOptions::default() };
    Writer::new(Files::open(dir, None).unwrap(), Arc::new(Queue::new()), options)
}

fn stored(dir: &Path) -> Contents {
    let (log, damage) = StoppedLog::scan(dir);
    assert!(damage.is_none(), "{damage:?}");
    contents_of(&log, log.replicas())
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

/// Number of runs of `A` before `limit`.
fn runs_before(writer: &Writer, limit: Location) -> usize {
    writer.catalog.lock().replicas[&A].runs_from(0).filter(|run| run.record.at < limit).count()
}

#[test]
fn the_work_in_a_sync_does_not_grow_with_the_log() {
    const STEPS_PER_RUN_MAX: u64 = 12;
    for count in [10_000, 40_000] {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = writer_with(dir.path(), count);
        let limit = writer.files.next_location();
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
        let runs = runs_before(&writer, writer.files.next_location()) as u64;
        assert!(runs < count / 100, "copies in one frame are one run, yet there are {runs}");
        let stored = stored(dir.path()).remove(&A).unwrap().entries;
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
    assert_eq!(stored(dir.path())[&A].entries.len(), 9);
}

#[test]
fn a_segment_stays_until_a_read_of_its_purged_entries_has_ended() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = writer_with(dir.path(), 10_000);
    let read = writer.catalog.lock().read_at_once(A, 0..10_000, usize::MAX).unwrap();
    sync(&mut writer, A, purge(9_999));
    writer.write_idle_frame();
    assert!(path_of(dir.path(), 1).exists() && writer.is_shrinking());
    assert!(read.entries(dir.path()).unwrap().into_iter().eq((0..READ_RUNS_MAX as u64).map(entry)));
    drop(read);
    writer.write_idle_frame();
    assert!(!path_of(dir.path(), 1).exists() && !writer.is_shrinking());
}
