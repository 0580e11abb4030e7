//! Files that are removed, truncated or replaced while the log is open.

use super::*;
use crate::{
    snapshots::{FileSnapshots, SnapshotStore as _},
    testing::outcome,
};

fn open_listed(dir: &Path) -> (SegmentLog, FileSnapshots, Arc<Inventory>) {
    let inventory = Arc::new(Inventory::of(dir));
    let log = SegmentLog::open(dir.join("log"), SegmentOptions { inventory: Some(Arc::clone(&inventory)), ..TINY });
    let snapshots = FileSnapshots::open(dir.join("snapshots")).unwrap().listed_in(Arc::clone(&inventory));
    (log.unwrap(), snapshots.unwrap(), inventory)
}

#[test]
fn nothing_is_acknowledged_after_a_loss() {
    const SEGMENT: &str = "log/0000000000000001.segment";
    const SNAPSHOT: &str = "snapshots/1-1.snapshot";
    for (file, fault, needs_check) in [
        (SEGMENT, "is missing", false),
        (SEGMENT, "was truncated", false),
        (SEGMENT, "was replaced", true),
        (SNAPSHOT, "is missing", true),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let (log, snapshots, inventory) = open_listed(dir.path());
        put(&log, A, append(0, 1)).unwrap();
        snapshots.create(A.0, A.1).unwrap().finish("meta".into()).unwrap();
        let path = dir.path().join(file);
        let content = fs::read(&path).unwrap();
        match fault {
            "is missing" => fs::remove_file(&path).unwrap(),
            "was truncated" => fs::write(&path, &content[..9]).unwrap(),
            _ => fs::remove_file(&path).and_then(|()| fs::write(&path, content)).unwrap(),
        }
        if needs_check {
            inventory.check().unwrap();
        }
        let (result, done) = outcome();
        log.submit(A.0, A.1, append(1, 1), Some(done));
        drop(log);
        assert!(matches!(*result.lock(), Some(Err(_))), "{file} {fault}");
        assert_eq!(inventory.loss(), Some(&*format!("{file} {fault}")));
        assert!(snapshots.create(A.0, A.1).is_err());
    }
}

#[test]
fn rotation_compaction_and_new_snapshots_are_no_loss() {
    let dir = tempfile::tempdir().unwrap();
    let (log, snapshots, inventory) = open_listed(dir.path());
    let work = thread::spawn(move || {
        for index in 0..100 {
            put(&log, A, append(index, 1)).unwrap();
            put(&log, A, Record::Purge { upto: index, marker: "m".into() }).unwrap();
            snapshots.create(A.0, A.1).unwrap().finish(vec![0; 100 - index as usize].into()).unwrap();
            if index % 3 == 0 {
                snapshots.remove(A.0, A.1).unwrap();
            }
        }
    });
    while !work.is_finished() {
        inventory.check().unwrap();
        assert_eq!(inventory.loss(), None);
    }
    work.join().unwrap();
    assert!(!dir.path().join("log/0000000000000001.segment").exists());
}
