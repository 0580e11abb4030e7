//! The log of a node that does not run, for reading what is left of it.

use super::{progress::ScanProgress, read::LogOnDisk, scan};
use crate::{EntrySource, OnRead, Recovered};
use meridian_base::key::{PartitionId, ReplicaId};
use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    path::{Path, PathBuf},
};

/// A log that is only read. No file is changed, and none is locked.
pub struct StoppedLog {
    dir: PathBuf,
    found: LogOnDisk,
}

impl StoppedLog {
    /// Scans the log in `dir`. Of a damaged log, returns what comes before the damage, and the error. The entries of a replica
    /// may then have gaps.
    #[must_use]
    pub fn scan(dir: &Path) -> (Self, Option<io::Error>) {
        let mut found = LogOnDisk::default();
        let read = scan::segments(dir).and_then(|segments| found.read(dir, &segments, &ScanProgress::default()));
        (Self { dir: dir.to_owned(), found }, read.err())
    }

    /// What the log has of each replica.
    #[must_use]
    pub fn replicas(&self) -> BTreeMap<(PartitionId, ReplicaId), Recovered> {
        self.found.catalog.all_recovered()
    }

    /// A named value of the node.
    #[must_use]
    pub fn meta(&self, name: &str) -> Option<&[u8]> {
        self.found.meta.get(name).map(|stored| &*stored.value)
    }
}

impl EntrySource for StoppedLog {
    fn read(&self, group: PartitionId, replica: ReplicaId, indexes: Range<u64>, bytes_max: usize, done: OnRead) {
        done(self.found.catalog.read((group, replica), indexes, bytes_max).entries(&self.dir));
    }
}

impl std::fmt::Debug for StoppedLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoppedLog").field("dir", &self.dir).finish_non_exhaustive()
    }
}
