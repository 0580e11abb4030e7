//! Removes expired rows, idle sessions and old changes, also when no write comes.
//!
//! They end with the first log entry whose stamp is not before their end (`kv::store`). While a partition is written,
//! this needs no help. Otherwise its leader writes an empty entry when one of them is due. So a partition can sleep until
//! then. The entry needs no permit, so it also frees memory on a node that is full.

use crate::{Node, Partition};
use meridian_base::key::{PartitionId, Version};
use meridian_env as env;
use meridian_kv as kv;
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, timeout};

/// Longest pause between two looks at the partitions. This node may lead other ones by then.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Shortest pause. Rows that end within it are removed together.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// How long an empty entry may take.
const ENTRY_DEADLINE: Duration = Duration::from_secs(5);
/// Pause after an empty entry has failed.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Removes what is due, for as long as the node runs.
pub(crate) async fn run(node: Weak<Node>) {
    // Partitions whose empty entry is under way.
    let writing: Arc<Mutex<BTreeSet<PartitionId>>> = Arc::default();
    let Some(sooner) = node.upgrade().map(|this| this.replicas.rows_end_sooner()) else { return };
    loop {
        let Some(this) = node.upgrade() else { return };
        let now_ms = this.now_ms();
        let mut pause = LOOK_EVERY;
        for partition in this.partitions() {
            let Some(next_ms) = partition.group().try_read(|machine| machine.store().next_end_ms()).flatten() else {
                continue;
            };
            let left = Duration::from_millis(next_ms.saturating_sub(now_ms));
            if left >= pause || !partition.group().is_leader() || !partition.may_stamp() {
                continue;
            }
            if !left.is_zero() {
                pause = left;
            } else if writing.lock().insert(partition.id) {
                let stamp = this.stamp();
                let writing = Arc::clone(&writing);
                let sooner = Arc::clone(&sooner);
                env::spawn(async move {
                    if !write_stamp(&partition, stamp).await {
                        tokio::time::sleep(RETRY_AFTER).await;
                    }
                    writing.lock().remove(&partition.id);
                    sooner.notify_one();
                });
            }
        }
        drop(this);
        tokio::time::sleep(PAUSE_MIN).await;
        let _paused = timeout(pause.saturating_sub(PAUSE_MIN), sooner.notified()).await;
    }
}

/// Writes an entry to the log of a partition that only says what time it is. Call it only if
/// [`Partition::may_stamp`].
pub fn write_empty_entry(node: &Node, partition: &Arc<Partition>) {
    let (partition, stamp) = (Arc::clone(partition), node.stamp());
    env::spawn(async move { write_stamp(&partition, stamp).await });
}

/// Returns whether the entry was applied.
async fn write_stamp(partition: &Partition, stamp: Version) -> bool {
    let command = kv::Command { stamp, writes: Vec::new() };
    let written = partition.group().write(command.encode(), Instant::now() + ENTRY_DEADLINE).await;
    if let Err(error) = &written {
        tracing::debug!(partition = %partition.id, ?error, "an entry that says what time it is was not written");
    }
    written.is_ok()
}
