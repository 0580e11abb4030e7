//! Settings that apply to all groups of a node.

use openraft::{Config, SnapshotPolicy, StepDownPolicy};
use std::{ops::Range, time::Duration};

/// Maximum number of entries in one append request. `storage::log::APPEND_BYTES` limits their bytes.
const APPEND_ENTRIES: u64 = 512;

/// Messages that may wait for the core of a replica.
const CORE_QUEUE: u64 = 4096;

/// Commands that may wait for the state machine of a replica.
const MACHINE_QUEUE: u64 = 256;

/// Settings that apply to all groups of a node. The times may differ between nodes, at the cost of slower failovers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RaftConfig {
    /// Time between two heartbeats of a leader.
    pub heartbeat_ms: u64,
    /// Time after which a follower campaigns. The end of the range is the leader's lease. When the lease is over, a
    /// follower waits for a random time from this range. So a leader is replaced between `end + start` and `2 × end`
    /// after its last message. If its whole node is silent, that takes about `end`. If its process has died, it is
    /// replaced at once, or after `end` if it has served `lease` reads (`replica::campaign`).
    pub election_ms: Range<u64>,
    /// A group sleeps when nothing was asked of it for this long; see `idle`. With 0 it never sleeps.
    pub sleep_after_ms: u64,
    /// The least debt for which a replica takes a snapshot, while its node is within its budget. `replica::snapshot_rule` has
    /// the rule.
    pub snapshot_bytes: u64,
    /// The debt of a node that is written to may be this much, but at least four times `snapshot_bytes`, plus twice its rows.
    /// While it is below half of this, replicas put off snapshots that would cost much.
    pub log_node_bytes: u64,
    /// A replica that does not know what the other members have keeps its latest entries, of about this many bytes. Of the
    /// applied entries, at most this many bytes stay in memory, and at most a megabyte.
    pub log_keep_bytes: u64,
    /// A log keeps the entries that another member lacks, unless they are more than this and more than the rows. Then that
    /// member gets a snapshot. See `replica::purge_rule`.
    pub log_bytes_max: u64,
    /// Bytes of commands that may be proposed and not yet applied, per group.
    pub proposed_bytes_max: u64,
    /// Snapshots that a node takes at the same time.
    pub snapshots_at_a_time: usize,
    /// Bytes of snapshots per second that a node sends, over all transfers. `None`: it follows the links.
    pub snapshot_bytes_per_s: Option<u64>,
    /// At most this much memory counts as free for the snapshots that a node receives. Tests lower it.
    pub free_memory_max: u64,
    /// A node is busy when this many groups, and this many entries in all, are proposed on it in a tenth of a second. It
    /// then sends fewer messages; see `network::pace`.
    pub busy_from: (u32, u32),
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self {
            heartbeat_ms: 150,
            election_ms: 600..900,
            sleep_after_ms: 5_000,
            snapshot_bytes: 16 << 20,
            log_node_bytes: 0,
            log_keep_bytes: 4 << 20,
            log_bytes_max: 128 << 20,
            proposed_bytes_max: 64 << 20,
            snapshots_at_a_time: 2,
            snapshot_bytes_per_s: None,
            free_memory_max: u64::MAX,
            busy_from: (4, 30),
        }
    }
}

impl RaftConfig {
    /// The lease: a leader leads for this long after a quorum last confirmed it.
    #[must_use]
    pub fn lease(&self) -> Duration {
        Duration::from_millis(self.election_ms.end)
    }

    /// The settings in openraft's form.
    ///
    /// # Errors
    /// When the times contradict each other; the text says which.
    pub(crate) fn openraft(&self) -> Result<Config, String> {
        let config = Config {
            heartbeat_interval: self.heartbeat_ms,
            heartbeat_min_interval: Some(self.heartbeat_ms),
            election_timeout_min: self.election_ms.start,
            election_timeout_max: self.election_ms.end,
            // A restarted leader must win a new term, because it may not know which entries it had committed.
            enable_leader_restore: Some(false),
            enable_pre_vote: Some(true),

            // `network::pauses` solves the problem for which this setting exists: a leader whose messages arrive, but
            // to which no answers come, would prevent elections for ever.
            quorum_loss_probe_interval: None,
            removed_leader_step_down: StepDownPolicy::After(self.heartbeat_ms * 2),
            backoff: Some("50ms 100ms 200ms ...1s".to_owned()),
            // openraft does neither by itself: `replica::compactor` takes snapshots and purges the log, by bytes.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            purge_batch_size: 1,
            max_payload_entries: APPEND_ENTRIES,
            max_append_entries: Some(APPEND_ENTRIES),
            api_channel_size: Some(CORE_QUEUE),
            notification_channel_size: Some(CORE_QUEUE),
            state_machine_channel_size: Some(MACHINE_QUEUE),
            ..Config::default()
        };
        config.validate().map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_that_contradict_each_other_are_refused() {
        assert!(RaftConfig::default().openraft().is_ok());
        let hasty = RaftConfig { election_ms: 200..300, ..RaftConfig::default() };
        assert!(hasty.openraft().unwrap_err().contains("heartbeat"));
    }
}
