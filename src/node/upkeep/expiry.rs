//! Removes expired rows, idle sessions and old changes, also when no write comes.
//!
//! They end with the first log entry whose stamp is not before their end (`kv::store`). While a partition is written,
//! this needs no help. Otherwise its leader writes an empty entry when one of them is due. So a partition can sleep until
//! then. The entry needs no permit, so it also frees memory on a node that is full.
//!
//! An entry removes one quota. If more is due, the leader works off that *backlog* with further empty entries, at one [`Pace`] for
//! all its partitions.

use crate::{Node, Partition};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use meridian_base::{effort, key::PartitionId};
use meridian_env as env;
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, sleep_until, timeout};

/// Longest pause between two looks at the partitions. This node may lead other ones by then.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Shortest pause. Rows that end within it are removed together.
const PAUSE_MIN: Duration = Duration::from_millis(20);
/// How long an empty entry may take.
const ENTRY_DEADLINE: Duration = Duration::from_secs(5);
/// Pause after an empty entry has failed.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Most empty entries of a backlog that are under way. With one, a long link would limit the rate.
const IN_FLIGHT_MAX: usize = 8;
/// The entries of a backlog follow each other at this many times the length of a step, within these limits.
const STEPS_PER_INTERVAL: u32 = 4;
const INTERVAL_MIN: Duration = effort::PAUSE;
const INTERVAL_MAX: Duration = Duration::from_millis(16);

/// The time from which the next entry of a backlog may be proposed. Partitions get their turns in order.
struct Pace(tokio::sync::Mutex<Instant>);

impl Pace {
    /// Waits until an entry may be proposed that will take about as long as `step`.
    async fn until_next(&self, step: Duration) {
        let mut next = self.0.lock().await;
        sleep_until(*next).await;
        *next = Instant::now() + (STEPS_PER_INTERVAL * step).clamp(INTERVAL_MIN, INTERVAL_MAX);
    }
}

/// Removes what is due, for as long as the node runs.
pub(crate) async fn run(node: Weak<Node>) {
    // Partitions whose empty entry is under way.
    let writing: Arc<Mutex<BTreeSet<PartitionId>>> = Arc::default();
    let pace = Arc::new(Pace(Instant::now().into()));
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
                let pace = Arc::clone(&pace);
                let writing = Arc::clone(&writing);
                let sooner = Arc::clone(&sooner);
                env::spawn(async move {
                    if write_stamp(&partition).await {
                        work_off_backlog(&partition, &pace).await;
                    } else {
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

/// Writes empty entries until no backlog is left, or one of them fails.
async fn work_off_backlog(partition: &Partition, pace: &Pace) {
    let mut in_flight = FuturesUnordered::new();
    // The length of a backlog is not known. So the window grows with each entry, and a short one wastes few entries.
    let mut window = 1;

    loop {
        partition.group().until_free().await;
        let backlog = partition.group().read(|machine, _| machine.expiry_backlog());
        let Some(step) = backlog else { break };
        partition.set_expiring(true);

        tokio::select! {
            biased;
            Some(is_applied) = in_flight.next() => match is_applied {
                true => window = IN_FLIGHT_MAX.min(window + 1),
                false => break,
            },
            () = pace.until_next(step), if in_flight.len() < window => in_flight.push(write_stamp(partition)),
        }
    }

    partition.set_expiring(false);
}

/// Writes an entry to the log of a partition that only says what time it is.
pub fn write_empty_entry(partition: &Arc<Partition>) {
    let partition = Arc::clone(partition);
    env::spawn(async move { write_stamp(&partition).await });
}

/// Returns whether the entry was applied.
async fn write_stamp(partition: &Partition) -> bool {
    if !partition.may_stamp() {
        return false;
    }

    let deadline = Instant::now() + ENTRY_DEADLINE;
    let _in_flight = partition.wait_to_expire(deadline).await;
    let written = partition.write_empty(deadline).await;
    if let Err(error) = &written {
        tracing::debug!(partition = %partition.id, ?error, "the log entry that expires rows was not written");
    }
    written.is_ok()
}
