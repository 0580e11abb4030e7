//! What the links to its quorum, and its own progress, mean for a [`Group`].

use crate::{Group, Machine, types::of_quorum};
use meridian_transport::LaneId;
use std::{sync::atomic::Ordering, time::Duration};
use tokio::time::Instant;

/// A longer sync was a stall, and says nothing about the next one.
const SYNC_TIME_MAX: Duration = Duration::from_secs(2);

impl<M: Machine> Group<M> {
    /// About how long an entry takes to be committed, by the round trip to a quorum and this replica's last sync. Time
    /// limits add a multiple of it, so that they also hold for long links and slow disks.
    #[must_use]
    pub fn commit_time(&self) -> Duration {
        self.quorum_round_trip() + self.0.running.log.sync_time().min(SYNC_TIME_MAX)
    }

    /// The time in which this replica can hear from a quorum of the voters, by the round trips to their nodes.
    #[must_use]
    pub fn quorum_round_trip(&self) -> Duration {
        self.0.running.quorum_round_trip()
    }

    /// Waits while the followers replace a leader whose connection has ended, for a fraction of a second at most. Afterwards
    /// this replica usually knows the new leader.
    pub async fn until_failed_over(&self, deadline: Instant) {
        let failover = &self.0.running.failover;
        if failover.is_holding() {
            // Boxed, because its state would be part of every request.
            Box::pin(failover.until_released(deadline)).await;
        }
    }

    /// Bytes of the commands that are proposed and not applied yet. It takes no lock.
    #[must_use]
    pub fn proposed_bytes(&self) -> u64 {
        self.0.running.proposed_bytes.load(Ordering::Acquire)
    }

    /// The index after which this leader keeps its log for a member that gets a snapshot, or catches up after one.
    #[must_use]
    pub fn kept_for_transfer(&self) -> Option<u64> {
        self.0.running.snapshots.receivers.slowest()
    }

    /// What the links carry to a quorum of the voters.
    #[must_use]
    pub fn quorum_capacity(&self) -> Capacity {
        let running = &self.0.running;
        let capacity_to = |node| {
            let link = running.hub.endpoint.link(node);
            let figures = link.figures_of(LaneId::Normal);
            let backlog = figures.time_for(link.backlog_for(self.proposed_bytes()));
            let time_per_mib =
                link.bytes_per_s(LaneId::Normal).map(|rate| Duration::from_secs(1 << 20).div_f64(rate as f64));
            Capacity { backlog: backlog.map(|time| time + link.round_trip()), time_per_mib }
        };
        running.metrics(|metrics| of_quorum(metrics, &running.hub.endpoint, capacity_to)).unwrap_or_default()
    }

    /// Returns when openraft's core and the task that applies entries have both taken a turn, or have stopped. It does
    /// not wake a group that sleeps. The core takes no turn while a sync of its vote hangs.
    pub async fn take_turn(&self) {
        self.0.running.take_turn().await;
    }
}

/// What the links of a leader carry. The better of two is the smaller.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Capacity {
    /// If the links are full: the time until the entries that the group has proposed are acknowledged.
    pub backlog: Option<Duration>,
    /// The time for a MiB; `None` if the links were never busy.
    pub time_per_mib: Option<Duration>,
}
