//! Keeps the files of damaged replicas aside, for somebody who looks for the cause. No node reads them again.
//!
//! They are in `damaged/TIME-NAME/` below the folder that they come from, because links and renames stay on one file system.

use crate::{
    EntryBytes, EntrySource, LogEngine, Record, Recovered, ReplicaKey,
    segments::{SegmentLog, SegmentOptions},
    snapshots::FileSnapshots,
};
use bytes::Bytes;
use std::{
    fs, io,
    os::unix::fs::{MetadataExt, lchown},
    path::{Path, PathBuf},
    sync::mpsc,
};

/// The folder with all cases.
pub const FOLDER: &str = "damaged";
/// A case is removed after a week.
const KEPT_MS: u64 = 7 * 24 * 3_600_000;
/// Most cases, and most bytes of them. The newest case may be larger.
const CASES_MAX: usize = 16;
const BYTES_MAX: u64 = 1 << 30;
/// The log of a replica is copied in pieces of this size, and only up to [`COPIED_BYTES_MAX`].
const PIECE_BYTES: usize = 1 << 20;
const COPIED_BYTES_MAX: usize = 128 << 20;

/// Creates the folder of a new case.
///
/// # Errors
/// Those of the file system.
pub fn new_case(parent: &Path, now_ms: u64, name: &str) -> io::Result<PathBuf> {
    let case = parent.join(FOLDER).join(format!("{now_ms}-{name}"));
    crate::create_folders(&case)?;
    // The node must be able to remove a case that root has made. Other users may not change owners, and need not.
    let owner = fs::metadata(parent)?;
    for folder in [&parent.join(FOLDER), &case] {
        let _not_root = lchown(folder, Some(owner.uid()), Some(owner.gid()));
    }
    Ok(case)
}

/// Links the snapshot of a stopped replica into a new case, and copies its entries up to the first unreadable one. Returns the
/// folder. Blocks.
///
/// # Errors
/// Those of the file system.
pub fn keep_replica(
    snapshots: &Path,
    log: &dyn EntrySource,
    key: ReplicaKey,
    found: &Recovered,
    now_ms: u64,
) -> io::Result<PathBuf> {
    let (group, replica) = key;
    let case = new_case(snapshots, now_ms, &format!("{group}-{replica}"))?;
    let [from, to] = [snapshots, &case].map(|dir| FileSnapshots::for_reading(dir.to_owned()).path(group, replica));
    if from.try_exists()? {
        fs::hard_link(from, to)?;
    }
    let copy = SegmentLog::open(case.join("log"), SegmentOptions { on_fatal: |_| {}, ..SegmentOptions::default() })?;
    let write = |record| wait_for(|done| copy.submit(group, replica, record, Some(done)));
    let purge = found.purged.clone().map(|(upto, marker)| Record::Purge { upto, marker });
    let values = [purge, found.vote.clone().map(Record::Vote), found.committed.clone().map(Record::Committed)];
    values.into_iter().flatten().try_for_each(write)?;
    let mut indexes = found.entries.clone();
    let mut copied = 0;
    while copied < COPIED_BYTES_MAX && !indexes.is_empty() {
        let read = wait_for(|done| log.read(group, replica, indexes.clone(), PIECE_BYTES, done)).unwrap_or_default();
        if read.is_empty() {
            break;
        }
        let first = indexes.start;
        indexes.start += read.len() as u64;
        copied += read.iter().map(Bytes::len).sum::<usize>();
        let entries = read.into_iter().map(|head| EntryBytes { head, body: Bytes::new() }).collect();
        write(Record::Append { first, entries })?;
    }
    Ok(case)
}

fn wait_for<T: Send + 'static>(begin: impl FnOnce(Box<dyn FnOnce(io::Result<T>) + Send>)) -> io::Result<T> {
    let (sender, receiver) = mpsc::sync_channel(1);
    begin(Box::new(move |result| drop(sender.send(result))));
    receiver.recv_timeout(crate::segments::WRITE_STALL_MAX).map_err(io::Error::other)?
}

/// Removes the cases below `parent` that are too old or too many, and all unless the disk `has_room`. Blocks.
///
/// # Errors
/// Those of the file system.
pub fn sweep(parent: &Path, now_ms: u64, has_room: bool) -> io::Result<()> {
    let folder = parent.join(FOLDER);
    if !folder.is_dir() {
        return Ok(());
    }
    let mut cases = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let made_ms = entry.file_name().to_str().and_then(|name| name.split_once('-')?.0.parse::<u64>().ok());
        cases.extend(made_ms.map(|ms| (ms, entry.path())));
    }
    cases.sort_unstable();
    let mut bytes = 0;
    for (newer, (made_ms, case)) in cases.into_iter().rev().enumerate() {
        bytes += size_of(&case)?;
        let fits = newer == 0 || (newer < CASES_MAX && bytes <= BYTES_MAX);
        if !has_room || !fits || now_ms.saturating_sub(made_ms) > KEPT_MS {
            tracing::info!(path = %case.display(), "files that were kept aside are removed");
            fs::remove_dir_all(case)?;
        }
    }
    Ok(())
}

fn size_of(path: &Path) -> io::Result<u64> {
    let found = fs::symlink_metadata(path)?;
    if found.is_dir() { fs::read_dir(path)?.map(|entry| size_of(&entry?.path())).sum() } else { Ok(found.len()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        memory::MemoryLog,
        snapshots::SnapshotStore,
        testing::{A, append, contents},
    };

    #[test]
    fn a_case_outlives_its_replica() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = FileSnapshots::open(dir.path()).unwrap();
        snapshots.create(A.0, A.1).unwrap().finish("meta".into()).unwrap();
        let log = MemoryLog::immediate();
        for record in [append(0, 9), Record::Vote("vote".into()), Record::Purge { upto: 3, marker: "m".into() }] {
            log.submit(A.0, A.1, record, None);
        }
        let case = keep_replica(dir.path(), &log, A, &log.recover().unwrap()[&A], 1).unwrap();
        snapshots.remove(A.0, A.1).unwrap();
        assert_eq!(snapshots.list().unwrap(), []);
        assert_eq!(contents(&SegmentLog::open(case.join("log"), SegmentOptions::default()).unwrap()), contents(&log));
        assert_eq!(FileSnapshots::for_reading(case).latest(A.0, A.1).unwrap().unwrap().meta, "meta");
    }

    #[test]
    fn cases_are_bounded_by_number_age_size_and_room() {
        let dir = tempfile::tempdir().unwrap();
        let left_after = |now_ms, has_room| {
            sweep(dir.path(), now_ms, has_room).unwrap();
            fs::read_dir(dir.path().join(FOLDER)).unwrap().count()
        };
        let cases: Vec<_> = (1..=20).map(|ms| new_case(dir.path(), ms, "p1-r1").unwrap()).collect();
        assert_eq!(left_after(20, true), CASES_MAX);
        assert_eq!(left_after(KEPT_MS + 11, true), 10);
        fs::File::create(cases[19].join("sparse")).unwrap().set_len(BYTES_MAX + 1).unwrap();
        assert_eq!(left_after(20, true), 1);
        assert!(cases[19].exists());
        assert_eq!(left_after(20, false), 0);
    }
}
