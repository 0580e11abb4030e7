//! Finds replicas that make no progress, for `/livez`.
//!
//! Each replica is asked to [take a turn](Group::take_turn). That needs no quorum, and wakes no group. A replica is stuck if
//! it neither takes its turn nor applies an entry for a long time.

use crate::Node;
use meridian_base::key::PartitionId;
use meridian_env as env;
use meridian_raft::{Group, Machine};
use std::{collections::BTreeMap, sync::Weak, time::Duration};
use tokio::{task::JoinHandle, time::sleep};

/// Pause between two checks.
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// A replica without rows is stuck after this time.
const STUCK_AFTER: Duration = Duration::from_secs(60);
/// A replica takes no turn while it installs a snapshot. So it also gets the time to write its state at this rate.
const SLOWEST_BYTES_PER_S: u64 = 1 << 20;

/// A turn that a replica was asked to take.
struct Turn {
    task: JoinHandle<()>,
    applied: u64,
    /// Counted in checks, so that a pause of the whole process adds nothing.
    waited: Duration,
}

impl Turn {
    /// Counts one more check. Returns whether the replica is stuck.
    fn wait(&mut self, applied: u64, state_bytes: u64) -> bool {
        self.waited = if applied == self.applied { self.waited + CHECK_EVERY } else { Duration::ZERO };
        self.applied = applied;
        self.waited >= STUCK_AFTER + Duration::from_secs(state_bytes / SLOWEST_BYTES_PER_S)
    }
}

/// Checks the replicas for as long as the node runs.
pub(crate) async fn run(node: Weak<Node>) {
    let mut turns = BTreeMap::<PartitionId, Turn>::new();
    loop {
        sleep(CHECK_EVERY).await;
        let Some(this) = node.upgrade() else { return };
        if this.lost_files().is_some() {
            // A supervisor would restart the node, whose memory may have the only copy of rows.
            return this.stuck.lock().clear();
        }
        turns.retain(|_, turn| !turn.task.is_finished());
        let mut stuck = Vec::from_iter(this.driver_group().and_then(|group| check(&mut turns, &group)));
        stuck.extend(this.partitions().iter().filter_map(|partition| check(&mut turns, partition.group())));
        let mut known = this.stuck.lock();
        for id in stuck.iter().filter(|id| !known.contains(id)) {
            tracing::error!(partition = %id, "the replica makes no progress; restart this node");
        }
        *known = stuck;
    }
}

/// Asks a replica for a turn, unless it still owes one. Returns its group if it is stuck.
fn check<M: Machine>(turns: &mut BTreeMap<PartitionId, Turn>, group: &Group<M>) -> Option<PartitionId> {
    let state_bytes = group.state_bytes();
    let applied = group.applied().index;
    if let Some(turn) = turns.get_mut(&group.id()) {
        return turn.wait(applied, state_bytes.max(group.stored_snapshot_bytes())).then(|| group.id());
    }
    let asked = group.clone();
    let task = env::spawn(async move { asked.take_turn().await });
    turns.insert(group.id(), Turn { task, applied, waited: Duration::ZERO });
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_replica_is_not_stuck_while_it_applies_entries_or_may_write_a_large_state() {
        let mut turn = Turn { task: env::spawn(async {}), applied: 0, waited: Duration::ZERO };
        assert!(!(1..=20).any(|applied| turn.wait(applied, 0)));
        assert_eq!((1..20).find(|_| turn.wait(20, 0)), Some(6));
        assert!(!turn.wait(20, 1 << 30));
    }
}
