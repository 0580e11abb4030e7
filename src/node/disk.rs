//! Watches the disk of this node: how long the log waits for it, and how much room is left.

use super::conditions::Conditions;
use meridian_log::segments::SyncTimes;
use meridian_telemetry as telemetry;
use std::{
    path::PathBuf,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, MissedTickBehavior, interval};

/// Pause between two looks.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// A disk is slow if its syncs take this long on average.
const SLOW: Duration = Duration::from_millis(400);
/// Without writes, a slow disk counts as slow for this long.
const SLOW_FOR: Duration = Duration::from_secs(20);
/// The disk is almost full if less than this part of it is free.
const LEFT_PERCENT_MIN: u64 = 10;

/// The disk of a node.
#[derive(Clone, Debug)]
pub struct Disk {
    /// How long the log waits for it.
    pub syncs: Arc<SyncTimes>,
    /// A directory on it.
    pub directory: PathBuf,
}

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
            self.slow = (mean >= SLOW).then(|| (mean.as_millis() as u32, Instant::now()));
        }
        self.slow.filter(|(_, at)| at.elapsed() < SLOW_FOR).map(|(ms, _)| ms)
    }
}

/// Watches the disk for as long as the node runs, and notes what it finds in the condition of the node.
pub(super) async fn run(conditions: Weak<Conditions>, disk: Disk) {
    let (mut slowness, mut was_slow) = (Slowness::default(), false);
    let mut ticks = interval(LOOK_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let slow = slowness.look(disk.syncs.totals());
        if let Some(ms) = slow.filter(|_| !was_slow) {
            tracing::warn!(sync_ms = ms, "the disk is slow; a write waits until most replicas have it on disk");
        }
        was_slow = slow.is_some();
        let directory = disk.directory.clone();
        let room = tokio::task::spawn_blocking(move || rustix::fs::statvfs(&directory)).await;
        let left = room.ok().and_then(Result::ok).and_then(|room| {
            // As `df` does. The whole file system can be larger than what this user may fill.
            let used = room.f_blocks.saturating_sub(room.f_bfree);
            let [free, size] = [room.f_bavail, used + room.f_bavail].map(|blocks| blocks.saturating_mul(room.f_frsize));
            metrics::gauge!(telemetry::DISK_FREE_BYTES).set(free as f64);
            metrics::gauge!(telemetry::DISK_SIZE_BYTES).set(size as f64);
            free.saturating_mul(100).checked_div(size)
        });
        let Some(conditions) = conditions.upgrade() else { return };
        conditions.update(|own| {
            own.slow_sync_ms = slow;
            own.disk_left_percent = left.filter(|left| *left < LEFT_PERCENT_MIN).map(|left| left as u32);
        });
    }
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
    }
}
