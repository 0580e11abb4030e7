//! Watches the disk of this node: how long the log waits for it, how much room is left, and whether the files are there.

mod budget;
mod full_members;
mod measure;

pub use budget::{DiskBudget, Measured};
pub(super) use full_members::FullMembers;

use super::{Node, Partition, identity::LOCK_FILE, machines::SNAPSHOT_ROW_BYTES, parts::Disk};
use budget::ReplicaSize;
use measure::FileSystem;
use meridian_base::plant::{Bug, planted};
use meridian_placement::diagnosis::Kind;
use meridian_raft::{Compactions, Room};
use meridian_telemetry as telemetry;
use std::{io, sync::Weak, time::Duration};
use tokio::time::{Instant, sleep};

/// The node looks again before writes at this rate could have filled the disk.
const FILLED_BYTES_PER_S: f64 = 2e9;
/// Shortest and longest pause between two looks.
const LOOK_EVERY_MIN: Duration = Duration::from_millis(100);
const LOOK_EVERY_MAX: Duration = Duration::from_secs(1);
/// On tmpfs, a written byte soon takes the same memory four times: as a row, in the log, in the reserve and in a snapshot.
const LOOK_EVERY_ON_TMPFS: Duration = Duration::from_millis(25);
/// The pause is also at least this long for each replica, because a look examines the file of each.
const LOOK_PER_REPLICA: Duration = Duration::from_micros(200);
/// The time over which syncs are averaged.
const SYNCS_EVERY: Duration = Duration::from_secs(5);
/// A disk is slow if its syncs take this long on average.
const SLOW: Duration = Duration::from_millis(400);
/// The same for a mean of this many syncs or more.
const STEADILY_SLOW: (u64, Duration) = (8, Duration::from_millis(200));
/// Without writes, a slow disk counts as slow for this long.
const SLOW_FOR: Duration = Duration::from_secs(20);
/// The disk is almost full if less than this part of it is free.
const LEFT_PERCENT_MIN: u64 = 10;
/// A check that fails is reported when it has failed this often in a row.
const FAILURES_MIN: u64 = 3;

/// Whether syncs are slow.
#[derive(Default)]
struct Slowness {
    /// Number of syncs and their microseconds at the last look.
    seen: [u64; 2],
    /// The mean time in milliseconds, and when it was measured.
    slow: Option<(u32, Instant)>,
}

impl Slowness {
    /// Takes the totals since the start. Returns the mean time of the latest syncs in milliseconds if they were slow.
    fn look(&mut self, totals: [u64; 2]) -> Option<u32> {
        let [count, total_us] = std::mem::replace(&mut self.seen, totals);
        if let Some(mean_us) = (totals[1] - total_us).checked_div(totals[0] - count) {
            let mean = Duration::from_micros(mean_us);
            let limit = if totals[0] - count >= STEADILY_SLOW.0 { STEADILY_SLOW.1 } else { SLOW };
            self.slow = (mean >= limit).then(|| (mean.as_millis() as u32, Instant::now()));
        }
        self.slow.filter(|(_, at)| at.elapsed() < SLOW_FOR).map(|(ms, _)| ms)
    }
}

/// Watches the disk for as long as the node runs: keeps its reserve, limits writes, and notes what it finds in the
/// condition of the node.
pub(super) async fn run(node: Weak<Node>, disk: Disk) {
    let (mut slowness, mut slow, mut syncs_at) = (Slowness::default(), None, Instant::now());
    let mut room = Room::Enough;
    let mut failures = 0;
    loop {
        if syncs_at.elapsed() >= SYNCS_EVERY {
            syncs_at = Instant::now();
            let was_slow = std::mem::replace(&mut slow, slowness.look(disk.syncs.totals())).is_some();
            if let Some(ms) = slow.filter(|_| !was_slow) {
                tracing::warn!(sync_ms = ms, "the disk is slow; a write waits until most replicas have it on disk");
            }
        }
        let measuring = disk.clone();
        let found = tokio::task::spawn_blocking(move || examine(&measuring)).await;
        let (mut systems, checked) = found.unwrap_or_else(|error| (Vec::new(), Err(error.into())));
        let Some(this) = node.upgrade() else { return };
        if let Some(bytes) = this.admission.memory.bytes_for_files() {
            systems.iter_mut().for_each(|system| system.limit_to_memory(bytes));
        }

        failures = if checked.is_err() { failures + 1 } else { 0 };
        let failure = checked.err().filter(|_| failures >= FAILURES_MIN).map(|error| error.to_string());
        this.set_host_fault(Kind::DiskUnchecked, failure.as_deref());
        this.conditions.update(|own| own.slow_sync_ms = slow);
        let mut pause = LOOK_EVERY_MAX;
        if let Some(fullest) = systems.iter().min_by_key(|system| system.free_percent()) {
            metrics::gauge!(telemetry::DISK_FREE_BYTES).set(fullest.found.free.min(fullest.size) as f64);
            metrics::gauge!(telemetry::DISK_SIZE_BYTES).set(fullest.size as f64);
            let others: Vec<Measured> = systems[1..].iter().map(|system| system.found).collect();
            let budget = limit_disks(&this, &systems[0].found, &others, disk.bytes_max);
            let replicas = this.partitions().len();
            let left = budget.limit.saturating_sub(budget.used);
            let left_percent = fullest.free_percent().min(left.saturating_mul(100) / budget.limit);
            this.conditions
                .update(|own| own.disk_left_percent = (left_percent < LEFT_PERCENT_MIN).then_some(left_percent as u32));
            report(std::mem::replace(&mut room, budget.room), &budget);
            let left = systems.iter().map(|system| system.found.free).fold(left, u64::min);
            let until_full = if disk.control.is_some() { 0.0 } else { left as f64 / FILLED_BYTES_PER_S };
            let least = LOOK_EVERY_MIN.max(LOOK_PER_REPLICA * replicas as u32);
            pause = Duration::from_secs_f64(until_full).min(LOOK_EVERY_MAX).max(least);
            if systems.iter().any(|system| system.is_tmpfs) {
                pause = LOOK_EVERY_ON_TMPFS.max(LOOK_PER_REPLICA * replicas as u32);
            }
        }
        drop(this);
        sleep(pause).await;
    }
}

impl Node {
    /// How often the budget of the log has taken effect since this node started.
    #[must_use]
    pub fn compactions(&self) -> Compactions {
        self.replicas.raft.compactions()
    }
}

/// Checks the files, and measures the file systems. Also returns the first check that could not be made.
fn examine(disk: &Disk) -> (Vec<FileSystem>, io::Result<()>) {
    let checked = disk.inventory.check();
    if disk.inventory.loss().is_some() {
        return (Vec::new(), Ok(()));
    }
    let [top, ..] = &disk.folders;
    let unlocked = || io::Error::other("LOCK is missing, so another process may use it; restart the node");
    let locked = top.path.join(LOCK_FILE).try_exists().and_then(|exists| exists.then_some(()).ok_or_else(unlocked));
    match measure::all(disk) {
        Ok(systems) => (systems, checked.and(locked)),
        Err(error) => (Vec::new(), Err(error)),
    }
}

/// Writes a line to the log when the disk becomes full, and when it has room again.
fn report(before: Room, &DiskBudget { used, limit, room }: &DiskBudget) {
    match (before == Room::Full, room == Room::Full) {
        (false, true) => tracing::warn!(
            used,
            limit,
            "the disk is full; partitions without a quorum elsewhere accept only reads and deletes"
        ),
        (true, false) => tracing::info!(used, limit, "the disk has room again"),
        _ => {}
    }
}

/// Acts on what was found on the disk: shortens the history, lets logs shrink, and refuses writes, as far as needed.
/// `bytes_max` is the setting `disk.bytes_max`.
pub fn limit_disk(node: &Node, found: &Measured, bytes_max: Option<u64>) -> DiskBudget {
    limit_disks(node, found, &[], bytes_max)
}

/// As [`limit_disk`], for a node that also has files on `others` than the file system of its snapshots.
fn limit_disks(node: &Node, found: &Measured, others: &[Measured], bytes_max: Option<u64>) -> DiskBudget {
    // The setting limits all files together.
    let found = &Measured { kept: found.kept + others.iter().map(|other| other.kept).sum::<u64>(), ..*found };
    let partitions = node.partitions();
    let sizes: Vec<ReplicaSize> = partitions.iter().map(|partition| size_of(partition)).collect();
    let budget_with = |history_max: u64| {
        let largest = sizes.iter().map(|size| size.rows + size.history.min(history_max)).max();
        DiskBudget::of(found, largest.unwrap_or(0), bytes_max)
    };
    let mut budget = budget_with(u64::MAX);
    if let Some(most) = budget::history_bytes_max(found, &budget, &sizes).filter(|_| !planted(Bug::HistoryFillsDisk)) {
        for (partition, _) in partitions.iter().zip(&sizes).filter(|(_, size)| size.history > most) {
            partition.group().change_local(|machine| machine.shrink_history(most));
        }
        node.conditions.note_short_history("disk", most);
        budget = budget_with(most);
    }
    let budget = budget.or_tighter(others);
    node.admission.set_disk(budget.used, budget.limit);
    node.replicas.raft.set_room(budget.room);
    budget
}

fn size_of(partition: &Partition) -> ReplicaSize {
    let stored = partition.group().stored_snapshot_bytes();
    let gauges = partition.gauges();
    let rows = gauges.bytes + gauges.rows * SNAPSHOT_ROW_BYTES + gauges.session_bytes;
    ReplicaSize { stored, rows, history: gauges.history_bytes }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_disk_is_slow_by_its_latest_syncs() {
        let mut slowness = Slowness::default();
        assert_eq!(slowness.look([0, 0]), None);
        assert_eq!(slowness.look([10, 10_000]), None);
        assert_eq!(slowness.look([12, 1_810_000]), Some(900));
        assert_eq!(slowness.look([12, 1_810_000]), Some(900), "nothing was written since");
        tokio::time::advance(SLOW_FOR).await;
        assert_eq!(slowness.look([12, 1_810_000]), None);
        assert_eq!(slowness.look([13, 2_810_000]), Some(1_000));
        assert_eq!(slowness.look([99, 2_820_000]), None, "it is fast again");
        assert_eq!(slowness.look([100, 3_170_000]), None, "one sync says little");
        assert_eq!(slowness.look([110, 6_670_000]), Some(350));
    }
}
