//! A log that was read and is not open yet. A node first checks that the log is its own, and only then changes a file.

use super::{
    catalog::AllRecovered,
    files,
    progress::ScanProgress,
    read::{self, LogOnDisk},
    scan,
    synced_end::LogEnd,
};
use std::{fs::File, io, path::Path};

/// A log that was scanned. [`SegmentLog::open_read`](super::SegmentLog::open_read) opens it without reading it again.
pub struct UnopenedLog {
    /// `None` if the directory has no lock file.
    pub(super) lock: Option<File>,
    pub(super) found: LogOnDisk,
}

impl UnopenedLog {
    /// Locks and scans the log in `dir`, and changes no file. `None` if there is no segment. Blocks.
    ///
    /// # Errors
    /// When the directory is in use, cannot be read, or holds damaged bytes. The error names the place.
    pub fn read(dir: &Path, progress: &ScanProgress) -> io::Result<Option<Self>> {
        if !dir.is_dir() && dir.try_exists().is_ok() {
            return Ok(None);
        }
        files::refuse_older(dir)?;
        let lock = files::lock_if_exists(dir)?;
        let segments = scan::segments(dir)?;
        if segments.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self { lock, found: read::load(dir, &segments, progress)? }))
    }

    /// Its id and length.
    #[must_use]
    pub const fn end(&self) -> LogEnd {
        LogEnd { id: self.found.id, next_frame: self.found.next }
    }

    /// What it has of each replica.
    #[must_use]
    pub fn replicas(&self) -> AllRecovered {
        self.found.catalog.all_recovered()
    }
}

impl std::fmt::Debug for UnopenedLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("UnopenedLog").field(&self.end()).finish()
    }
}
