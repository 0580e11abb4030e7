//! Checks the parts of the data directory before the process writes to any, and keeps their `owner.json` current.
//!
//! [`meridian_node::identity::parts`] has the rules.

use super::{Process, progress::Scan};
use crate::StartError;
use meridian_log::{
    segments::{SyncedEnd, UnopenedLog},
    snapshots::FileSnapshots,
};
use meridian_node::identity::{
    DataDir, DataDirError, Identity,
    parts::{FoundParts, snapshot_indexes},
};
use meridian_placement::Map;
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::sleep;

/// Time between two notes of the log's length. After a crash, a copy of `log/` that is younger than the last note passes
/// for the original. A note costs two syncs, and an idle node writes none.
const NOTE_EVERY: Duration = Duration::from_secs(5);

/// Writes the `owner.json` of a running node.
pub(crate) struct OwnerWriter {
    uuid: String,
    log: SyncedEnd,
    /// Held during a write, because all writes use the same temporary files.
    writing: Mutex<()>,
    /// Why the latest round was not written. A note does not make up for that.
    round_failure: Mutex<Option<String>>,
    /// Why the latest note was not written.
    note_failure: Mutex<Option<String>>,
}

impl OwnerWriter {
    /// Writes a new round to all parts. Blocks.
    fn write_round(&self, data: &DataDir) {
        self.write(data, &self.round_failure, || data.write_round(&self.uuid, self.log.get()));
    }

    /// Why the files are not current, if a write has failed.
    pub(crate) fn failure(&self) -> Option<String> {
        self.round_failure.lock().clone().or_else(|| self.note_failure.lock().clone())
    }

    /// A failure does not stop the node: the files stay true, and only detect fewer old copies.
    fn write(&self, data: &DataDir, failure: &Mutex<Option<String>>, write: impl FnOnce() -> Result<(), DataDirError>) {
        let _writing = self.writing.lock();
        // A folder that has taken the place of a lost one must not pass for it at the next start.
        if data.inventory().check().is_err() || data.inventory().loss().is_some() {
            return;
        }
        let error = write().err().map(|error| error.to_string());
        if let Some(error) = &error {
            tracing::warn!(%error, "owner.json was not written, so the next start may not notice an old copy of log/");
        }
        *failure.lock() = error;
    }
}

/// Reads the log, and checks that all parts belong together. Changes no file. Returns the log, if there is one.
pub(crate) fn check(
    data: &DataDir,
    identity: &Identity,
    map: &Map,
    scan: &Scan,
) -> Result<Option<UnopenedLog>, StartError> {
    let [_, log_folder, snapshots_folder] = data.folders();
    let log = UnopenedLog::read(&log_folder.path, scan.begin(&snapshots_folder.path))
        .map_err(StartError::at(&log_folder.path))?;
    let snapshots = match meridian_env::storage::may_be(&snapshots_folder.path, std::fs::Metadata::is_dir) {
        true => snapshot_indexes(&FileSnapshots::for_reading(snapshots_folder.path.clone())),
        false => Ok(Default::default()),
    };
    let found = FoundParts {
        uuid: data.identity()?.map(|_stored| identity.uuid.as_str()),
        node: identity.node,
        map,
        owners: &data.owners()?,
        log: log.as_ref().map(UnopenedLog::end),
        replicas: &log.as_ref().map(UnopenedLog::replicas).unwrap_or_default(),
        snapshots: &snapshots.map_err(StartError::at(&snapshots_folder.path))?,
    };
    found.check().map_err(|bad| DataDirError::Part { path: data.path().to_owned(), bad })?;
    Ok(log)
}

impl Process {
    /// Writes a round after the replicas have stopped, so that no copy from this run passes for the original.
    pub(crate) async fn write_last_round(self: &Arc<Self>, writer: Option<Arc<OwnerWriter>>) {
        let process = Arc::clone(self);
        let write = move || {
            if let Some((writer, data)) = writer.zip(process.data.as_ref()) {
                writer.write_round(data);
            }
        };
        let _cancelled = tokio::task::spawn_blocking(write).await;
    }

    /// Writes the round of this start, and keeps the length of the log noted from now on. Blocks.
    pub(super) fn begin_owning(self: &Arc<Self>, uuid: &str, log: SyncedEnd) -> Option<Arc<OwnerWriter>> {
        let writer = Arc::new(OwnerWriter {
            uuid: uuid.to_owned(),
            log,
            writing: Mutex::default(),
            round_failure: Mutex::default(),
            note_failure: Mutex::default(),
        });
        let data = self.data.as_ref()?;
        meridian_env::blocking(|| writer.write_round(data));
        meridian_env::spawn(Arc::clone(self).keep_log_length(Arc::clone(&writer)));
        Some(writer)
    }

    /// Notes the length of the log whenever it has grown, for as long as the node runs.
    async fn keep_log_length(self: Arc<Self>, writer: Arc<OwnerWriter>) {
        let mut noted = writer.log.get();
        loop {
            sleep(NOTE_EVERY).await;
            let end = writer.log.get();
            if std::mem::replace(&mut noted, end) == end {
                continue;
            }
            let process = Arc::clone(&self);
            let writer = Arc::clone(&writer);
            let note = move || {
                if let Some(data) = &process.data {
                    writer.write(data, &writer.note_failure, || data.note_log_end(end));
                }
            };
            let _cancelled = tokio::task::spawn_blocking(note).await;
        }
    }
}
