//! How far this process has come with its start and its transfers: for its log, its metrics and its answers.
//!
//! The node measures its own progress. Before there is a node, the process scans the log, and [`Scan`] measures that.

use super::{Process, lifecycle::Stage as Life};
use meridian_log::segments::ScanProgress;
use meridian_node::{self as node, ProgressMeter};
use meridian_placement::diagnosis::{Progress, Stage};
use meridian_proto::v1;
use meridian_telemetry as telemetry;
use metrics::gauge;
use parking_lot::Mutex;
use std::{fs, path::Path};

/// The scan of the log at a start.
#[derive(Default)]
pub(crate) struct Scan {
    counter: ScanProgress,
    /// Once it has begun: its meter, and the size of all snapshots.
    begun: Mutex<Option<(ProgressMeter, u64)>>,
}

impl Scan {
    /// Returns the counter for the scan. `snapshots` is the folder that the start will read afterwards. Blocks.
    pub(crate) fn begin(&self, snapshots: &Path) -> &ScanProgress {
        *self.begun.lock() = Some((ProgressMeter::new(0), 0));
        // This is only an estimate. Reading the snapshots reports errors.
        let files = fs::read_dir(snapshots).into_iter().flatten().flatten();
        let snapshot_bytes = files.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum();
        self.begun.lock().iter_mut().for_each(|(_, bytes)| *bytes = snapshot_bytes);
        &self.counter
    }

    pub(crate) fn done_bytes(&self) -> u64 {
        self.counter.done_bytes()
    }

    fn progress(&self) -> Option<Progress> {
        let mut begun = self.begun.lock();
        let (meter, snapshot_bytes) = begun.as_mut()?;
        let done_bytes = self.counter.done_bytes();
        let log_bytes = self.counter.due_bytes();
        // At worst, the replicas replay the whole log.
        let left_bytes = log_bytes.saturating_sub(done_bytes) + *snapshot_bytes + log_bytes;
        Some(meter.measure(Stage::Log, done_bytes, left_bytes))
    }
}

impl Process {
    /// `None`: the process neither starts nor receives replicas.
    pub(crate) fn progress(&self) -> Option<Progress> {
        match &*self.running.load() {
            Some(running) => node::progress_of(running.responder.node(), running.responder.node().id()),
            None if self.lifecycle.is(Life::Starting) => self.scan.progress(),
            None => None,
        }
    }

    /// Sets the metrics of the progress.
    pub(crate) fn publish_progress(&self) {
        let progress = self.progress();
        gauge!(telemetry::LOADING_BYTES, "part" => "done").set(progress.map_or(0, |now| now.done_bytes) as f64);
        gauge!(telemetry::LOADING_BYTES, "part" => "due").set(progress.map_or(0, |now| now.due_bytes) as f64);
        gauge!(telemetry::LOADING_LEFT_SECONDS).set(progress.and_then(|now| now.left_ms).unwrap_or(0) as f64 / 1e3);
    }
}

pub(crate) fn to_pb(progress: Progress) -> v1::NodeProgress {
    let Progress { stage, done_bytes, due_bytes, left_ms, still_ms } = progress;
    v1::NodeProgress {
        stage: stage.name().to_owned(),
        done_bytes,
        due_bytes,
        left_ms,
        still_ms,
        text: progress.to_string(),
    }
}
