//! The scrub: reads all files of the node from the disk, and compares all rows with their sums, slowly and again and again.

use super::{files, rebuild};
use crate::{
    damage::{
        incidents::{Place, shortened},
        runs::Checked,
        stopped::Cause,
    },
    parts::Node,
};
use bytes::Bytes;
use meridian_base::key::{DRIVER, PartitionId};
use meridian_env as env;
use meridian_log::{LogCursor, is_damage};
use meridian_raft::AnyGroup;
use meridian_telemetry as telemetry;
use std::{
    io,
    sync::{Weak, atomic::Ordering},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout_at};

/// For the pace, a step counts at least this many bytes. It can cost the disk several seeks.
const STEP_BYTES_MIN: u64 = 32 << 10;
/// After a file could not be read, the next pass begins this soon, so that the finding ends with its cause.
const AGAIN_AFTER_MS: u64 = 3_000;

/// Scrubs for as long as the node runs. The first pass can wait, because the start has just read all files.
pub(super) async fn run(node: Weak<Node>) {
    let mut began = Instant::now();
    while let Some(this) = node.upgrade() {
        let damage = std::sync::Arc::clone(&this.damage);
        drop(this);
        let pause_ms_max = if damage.runs.lock().file_error.is_some() { AGAIN_AFTER_MS } else { u64::MAX };
        let due = began + Duration::from_millis(damage.settings.every_ms.min(pause_ms_max));
        let _either = timeout_at(due, damage.scrub_now.notified()).await;
        let Some(this) = node.upgrade().filter(|this| !this.is_stopping()) else { return };
        began = Instant::now();
        while Pass::begin(&this).run().await.is_none() {}
    }
}

/// Reads all files now, and notes their damage.
pub(super) async fn files_now(node: &Node) {
    let mut pass = Pass { is_hurried: true, ..Pass::begin(node) };
    pass.small_files();
    pass.log().await;

    let partitions = node.partitions().into_iter().map(|here| here.group().id());
    for id in partitions.chain([DRIVER]) {
        pass.snapshot(id).await;
    }
}

/// One pass over everything. Its methods return `None` when it gives way to a run of `meridian cluster verify`.
struct Pass<'a> {
    node: &'a Node,
    result: Checked,
    /// Whether an operator waits for it.
    is_hurried: bool,
    has_file_error: bool,
    step_began: Instant,
}

impl<'a> Pass<'a> {
    fn begin(node: &'a Node) -> Self {
        let of_partitions = node.partitions().into_iter().map(|here| {
            let rows = here.group().try_read(|machine| machine.store().scrub_weight());
            rows.unwrap_or(0) + here.group().stored_snapshot_bytes()
        });
        let due_bytes = of_partitions.sum::<u64>() + node.storage().engine.usage().file_bytes;
        let mut runs = node.damage.runs.lock();
        runs.done_bytes = 0;
        runs.due_bytes = due_bytes;
        let result = Checked { run: runs.latest(), ..Checked::default() };
        Self {
            node,
            is_hurried: result.run > runs.scrubbed.run,
            result,
            has_file_error: false,
            step_began: Instant::now(),
        }
    }

    async fn run(mut self) -> Option<()> {
        let node = self.node;
        let began = node.liveness.runs_for();
        if node.is_opening() {
            self.result.obstacle = Some("the node is still opening its replicas".to_owned());
        }
        self.small_files();
        self.log().await?;
        // A split during the pass adds a higher id, which is still visited.
        let mut next = PartitionId::default();
        while let Some(id) = node.replicas.first_from(next) {
            self.rows(id).await?;
            self.snapshot(id).await?;
            next = PartitionId(id.0 + 1);
        }
        if let Some(loss) = node.lost_files() {
            self.result.obstacle = Some(loss.to_owned());
        }
        self.result.obstacle = self.result.obstacle.or_else(|| node.damage.stopped.unusable());

        let mut runs = node.damage.runs.lock();
        runs.file_error.take_if(|_| !self.has_file_error);
        if self.result.obstacle.is_none() {
            runs.whole_at = Some(began);
        }
        runs.scrubbed = self.result;
        Some(())
    }

    fn small_files(&mut self) {
        let Some(disk) = &self.node.disk else { return };
        for path in disk.small_files.paths() {
            match env::blocking(|| disk.small_files.check(&path)) {
                Err(error) if is_damage(&error) => {
                    self.node.damage.incidents.lock().begin(Place::File(path), &error.to_string())
                }
                Err(error) => self.note_obstacle(&error),
                Ok(()) => self.node.damage.incidents.lock().end(&Place::File(path)),
            }
        }
    }

    async fn log(&mut self) -> Option<()> {
        let mut cursor = LogCursor::default();
        loop {
            let read = env::blocking(|| self.node.storage().engine.scrub(&mut cursor));
            files::note_damage(self.node);
            match read {
                Ok(Some(bytes)) => self.pause_after(bytes).await?,
                Ok(None) => return Some(()),
                Err(error) => self.note_obstacle(&error),
            }
        }
    }

    async fn snapshot(&mut self, id: PartitionId) -> Option<()> {
        let mut offset = 0;
        let mut has_more = true;
        while has_more {
            let before = offset;
            let read = self.node.replicas.any(id).map(|group| env::blocking(|| group.scrub_snapshot(&mut offset)));
            has_more = matches!(read, Some(Ok(true)));
            match read {
                Some(Err(error)) if is_damage(&error) => {
                    self.node.damage.incidents.lock().begin(Place::Snapshot(id), &error.to_string());
                }
                Some(Err(error)) => self.note_obstacle(&error),
                Some(Ok(_)) | None => {}
            }
            self.pause_after(offset - before).await?;
        }
        Some(())
    }

    async fn rows(&mut self, id: PartitionId) -> Option<()> {
        let mut next = Some(Bytes::new());
        while let Some((from, here)) = next.zip(self.node.partition(id)) {
            here.group().until_free().await;
            let scrubbed = here.group().read(|machine, _| machine.store().scrub(&from));
            if !scrubbed.is_sound {
                stop_for_bad_memory(self.node, &here.group().any());
            }
            drop(here);
            next = scrubbed.next;
            self.pause_after(scrubbed.weight).await?;
        }
        Some(())
    }

    fn note_obstacle(&mut self, error: &io::Error) {
        if !std::mem::replace(&mut self.has_file_error, true) {
            self.result.obstacle = Some(shortened(&error.to_string()));
            self.node.damage.runs.lock().file_error.clone_from(&self.result.obstacle);
        }
    }

    /// Counts a step, and keeps the pace. Even a hurried pass leaves the disk and its core alone for half of the time.
    async fn pause_after(&mut self, bytes: u64) -> Option<()> {
        let damage = &self.node.damage;
        metrics::counter!(telemetry::VERIFIED_BYTES_TOTAL).increment(bytes);
        self.result.amount += bytes;
        damage.runs.lock().done_bytes = self.result.amount;
        let worked = self.step_began.elapsed();
        if self.is_hurried {
            sleep(worked).await;
        } else {
            let slot = Duration::from_secs_f64(bytes.max(STEP_BYTES_MIN) as f64 / damage.settings.bytes_per_s as f64);
            timeout_at(self.step_began + slot.max(2 * worked), damage.scrub_now.notified()).await.err()?;
        }
        self.step_began = Instant::now();
        Some(())
    }
}

/// Stops the replicas whose snapshots have met bad rows. They can take no other snapshot, so they do not wait for the next pass.
pub(super) fn stop_after_bad_snapshots(node: &Node) {
    if !node.replicas.new_children.has_bad_rows.swap(false, Ordering::AcqRel) {
        return;
    }
    for here in node.partitions() {
        if here.group().read(|machine, _| machine.store().has_bad_rows()) {
            stop_for_bad_memory(node, &here.group().any());
        }
    }
}

fn stop_for_bad_memory(node: &Node, group: &AnyGroup) {
    rebuild::stop(node, group, Cause::BadMemory, &format!("rows of {} have changed in memory", group.id()));
}
