//! The scrub finds damage in a running log, and a repair leaves files that open.

use super::*;
use std::os::unix::fs::FileExt as _;

const ENTRIES: u64 = 6;

fn scrub(log: &SegmentLog) -> Option<LogDamage> {
    let mut cursor = LogCursor::default();
    while log.scrub(&mut cursor).unwrap().is_some() {}
    log.damage()
}

fn filled(dir: &Path, options: SegmentOptions) -> SegmentLog {
    let log = SegmentLog::open(dir.join("log"), options).unwrap();
    log.put_meta("name", "value".into()).unwrap();
    put(&log, A, Record::Vote("vote".into())).unwrap();
    put(&log, B, append(0, ENTRIES)).unwrap();
    (0..ENTRIES).for_each(|index| put(&log, A, append(index, 1)).unwrap());
    log
}

/// Does what a node does. Returns the replicas that had to give up their entries for a snapshot.
fn repair(log: &SegmentLog) -> Vec<ReplicaKey> {
    let until = Instant::now() + Duration::from_secs(30);
    let mut purged = Vec::new();
    while let Some(damage) = log.damage() {
        assert!(Instant::now() < until, "{damage:?}");
        log.repair();
        for key in damage.unreadable.into_keys() {
            put(log, key, Record::Purge { upto: ENTRIES - 1, marker: "m".into() }).unwrap();
            purged.push(key);
        }
        thread::sleep(Duration::from_millis(1));
    }
    purged
}

#[test]
fn a_flipped_bit_is_named_and_repaired_wherever_it_is() {
    let mut purges = 0;
    for (is_last, offset) in
        (0..400).step_by(7).map(|at| (false, at)).chain((0..frame::HEAD_BYTES).step_by(7).map(|at| (true, at)))
    {
        let dir = tempfile::tempdir().unwrap();
        // This log never rests. A resting log could compact the damaged segment before the scrub reads it.
        let log = filled(dir.path(), TINY);
        let mut expected = contents(&log);
        assert!(scrub(&log).is_none());
        let segments = scan::segments(&dir.path().join("log")).unwrap();
        let path = scan::path_of(&dir.path().join("log"), segments[if is_last { segments.len() - 1 } else { 0 }]);
        let flipped = fs::read(&path).unwrap()[offset] ^ 4;
        fs::File::options().write(true).open(&path).unwrap().write_all_at(&[flipped], offset as u64).unwrap();

        let what = scrub(&log).unwrap_or_else(|| panic!("{path:?} at {offset}")).what;
        assert!(what.contains(&format!("{}: damaged at offset", path.display())), "{what}");
        assert_eq!(log.recover_replica(A.0, A.1).unwrap().entries, 0..ENTRIES);
        let purged = repair(&log);
        assert!(scrub(&log).is_none());
        drop(log);

        let log = open(dir.path());
        let mut found = contents(&log);
        assert_eq!(found[&A].vote, Some("vote".into()));
        assert_eq!(log.get_meta("name"), Some("value".into()));
        found.retain(|key, _| !purged.contains(key));
        expected.retain(|key, _| !purged.contains(key));
        assert!(!found.is_empty(), "one bit costs the entries of one replica at most");
        assert_eq!(found, expected);
        purges += purged.len();
    }
    assert!(purges > 0);
}

#[test]
fn damaged_entries_are_written_again_in_pieces_and_none_is_lost() {
    let rewrite = |first, count| {
        let Record::Append { entries, .. } = append(first, count) else { unreachable!() };
        Record::Rewrite { first, entries }
    };
    let dir = tempfile::tempdir().unwrap();
    let log = filled(dir.path(), TINY);
    let expected = contents(&log);
    for (first, count) in [(ENTRIES - 1, 2), (ENTRIES, 1)] {
        put(&log, B, rewrite(first, count)).unwrap_err();
    }

    // All entries of B are in one record.
    let record = log.catalog.lock().read(B, 0..ENTRIES, usize::MAX).runs[0].record;
    let path = scan::path_of(&dir.path().join("log"), record.at.segment);
    fs::File::options().write(true).open(path).unwrap().write_all_at(b"?", record.end() - 1).unwrap();
    assert!(scrub(&log).is_some());

    let until = Instant::now() + Duration::from_secs(30);
    let mut pieces = vec![(0, 2), (4, 2), (2, 2)];
    while let Some(damage) = log.damage() {
        assert!(Instant::now() < until, "{damage:?}");
        log.repair();
        if damage.unreadable.contains_key(&B) {
            let (first, count) = pieces.pop().unwrap();
            put(&log, B, rewrite(first, count)).unwrap();
        }
        thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(pieces, []);

    drop(log);
    assert_eq!(contents(&open(dir.path())), expected);
}

#[test]
fn segments_that_are_recycled_during_a_scrub_are_no_damage() {
    let dir = tempfile::tempdir().unwrap();
    let log = filled(dir.path(), SegmentOptions { tick_every: Duration::from_millis(1), ..TINY });
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for index in ENTRIES..500 {
                put(&log, A, append(index, 1)).unwrap();
                put(&log, A, Record::Purge { upto: index - 3, marker: "m".into() }).unwrap();
            }
        });
        while !writer.is_finished() {
            assert_eq!(scrub(&log).map(|damage| damage.what), None);
        }
    });
    assert!(scan::segments(&dir.path().join("log")).unwrap()[0] > 20);
}
