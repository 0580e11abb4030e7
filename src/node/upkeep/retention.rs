//! Lets partitions remember what changes, for as long as somebody watches their rows.
//!
//! The first request that asks a partition for changes makes its leader write a hold to the log ([`hold`]). From then on
//! every replica remembers the rows that are replaced or removed, for the time of `watch.window_ms`. All watchers share
//! this hold. When none has come for [`UNUSED_MAX`], the leader writes the release.
//!
//! Snapshots use the same hold. A keyspace with a history of its own has a second one, which each leader keeps equal to the
//! setting in the map. Reads of several partitions have [shorter ones](super::read_holds).
//!
//! The node limits the memory of this history: `history.bytes_max`, for all its replicas together.
//!
//! Invariants:
//! * a hold that was used within [`UNUSED_MAX`] is not released. A new leader counts from its election, so an election
//!   ends no hold;
//! * each replica may remember at least [`SHARE_MIN`] bytes, so that watchers who keep up miss nothing, however scarce
//!   memory is.

use super::census::{Census, SLEEPERS_EVERY};
use crate::{
    Node, Partition,
    clock::hlc::AHEAD_MS_MAX,
    machines::{
        PartitionMachine,
        watchers::{KEYSPACE_HOLD, WATCH_HOLD},
    },
};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{VERSION_COUNTER_BITS, Version},
    plant::{Bug, planted},
};
use meridian_env as env;
use meridian_kv as kv;
use meridian_placement::Map;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep, timeout_at};

/// A hold that nobody has used for this long is released.
const UNUSED_MAX: Duration = Duration::from_secs(600);
/// Most time to write a release.
const RELEASE_DEADLINE: Duration = Duration::from_secs(5);
/// Each replica may remember this many bytes of changes, however many replicas there are.
pub(crate) const SHARE_MIN: u64 = kv::HISTORY_BYTES_MIN;

fn has_hold(machine: &PartitionMachine) -> bool {
    machine.store().hold(WATCH_HOLD).is_some()
}

fn is_held(partition: &Partition) -> bool {
    partition.group().read(|machine, _| has_hold(machine))
}

/// Makes the partition remember what changes from now on, if it does not do so yet. Call it for each request of a
/// watcher: it also counts as a use of the hold.
///
/// # Errors
/// As a write. `NOT_LEADER` if the hold is missing and this replica does not lead.
pub async fn hold(node: &Node, partition: &Partition, deadline: Instant) -> Result<(), Error> {
    *partition.hold_use.last.lock() = Instant::now();
    if is_held(partition) {
        return Ok(());
    }
    let late =
        || Error::new(ErrorKind::DeadlineExceeded, "the deadline passed before the partition began to keep a history");
    let _writing = timeout_at(deadline, partition.hold_use.writing.lock()).await.map_err(|_elapsed| late())?;
    if is_held(partition) {
        return Ok(());
    }
    let hold = kv::Hold { window_ms: node.admission.watch_window_ms() };
    partition.write_own(kv::Op::Hold { id: WATCH_HOLD, hold }, deadline).await
}

/// Raises the time of a partition. Afterwards only the transactions that are open can change rows at that time or before.
///
/// # Errors
/// As [`close_at_once`]. `TOO_STALE` if the time lies more than a second ahead.
pub async fn close(node: &Node, partition: &Partition, until: Version, deadline: Instant) -> Result<(), Error> {
    if is_closed(partition, until) || planted(Bug::TimeNotClosed) && !partition.group().is_leader() {
        return Ok(());
    }
    wait_until_come(node, partition, until, deadline).await?;
    close_at_once(partition, until, deadline).await
}

/// As [`close`], for a watch. The time of the partition may stay lower, because the leader confirms from memory where it can.
///
/// # Errors
/// As [`close`].
pub async fn confirm(node: &Node, partition: &Arc<Partition>, until: Version, deadline: Instant) -> Result<(), Error> {
    if is_closed(partition, until) {
        return Ok(());
    }
    wait_until_come(node, partition, until, deadline).await?;
    if partition.confirm_from_memory(until, deadline).await {
        return Ok(());
    }
    close_at_once(partition, until, deadline).await
}

/// A reader must not push a partition into the future. A time that another partition is known to have reached counts as come, so
/// that reads work after a wrong clock has raised its versions.
async fn wait_until_come(node: &Node, partition: &Partition, until: Version, deadline: Instant) -> Result<(), Error> {
    partition.wait_for_clock(deadline).await?;

    // The version right after one that a partition has reached counts as come, too.
    let until_ms = (until - 1) >> VERSION_COUNTER_BITS;
    let ahead_ms = until_ms.saturating_sub(node.now_ms());
    if ahead_ms > 0 && until > partition.keyspace_floor() && until_ms > node.conditions.latest_partition_ms() {
        let wait = Duration::from_millis(ahead_ms);
        if ahead_ms > AHEAD_MS_MAX || Instant::now() + wait > deadline {
            let message =
                format!("the time of the read lies {ahead_ms} ms in the future, by the clock of {}", node.id());
            return Err(Error::new(ErrorKind::TooStale, message)
                .with("next", "choose an earlier time, or set the clocks right"));
        }
        sleep(wait).await;
    }
    Ok(())
}

/// As [`close`], for a time that another partition has reached. Only nodes may ask for this.
///
/// # Errors
/// As a write. `NOT_LEADER` if this replica has not reached the time and does not lead.
pub async fn close_at_once(partition: &Partition, until: Version, deadline: Instant) -> Result<(), Error> {
    if is_closed(partition, until) {
        return Ok(());
    }
    let late = |_| Error::new(ErrorKind::DeadlineExceeded, "the deadline passed before the partition reached the time");
    let _writing = timeout_at(deadline, partition.hold_use.writing.lock()).await.map_err(late)?;
    if is_closed(partition, until) { Ok(()) } else { partition.write_own(kv::Op::Close { until }, deadline).await }
}

fn is_closed(partition: &Partition, until: Version) -> bool {
    partition.group().read(|machine, _| machine.store().last_version()) >= until
}

/// Lets each partition that this node leads remember as much as the setting of its keyspace says.
pub(crate) fn follow_settings(map: &Map, partitions: &[Arc<Partition>]) {
    for partition in partitions.iter().filter(|partition| partition.group().is_leader()) {
        let Some(window_ms) = map.partition(partition.id).map(|found| map.history_ms(found.keyspace)) else { continue };
        let wanted = (window_ms > 0).then_some(kv::Hold { window_ms });
        if partition.group().try_read(|machine| machine.store().hold(KEYSPACE_HOLD)).is_none_or(|hold| hold == wanted) {
            continue;
        }
        let (id, partition) = (KEYSPACE_HOLD, Arc::clone(partition));
        env::spawn(async move {
            // The next call tries again.
            let Ok(_writing) = partition.hold_use.writing.try_lock() else { return };
            let op = wanted.map_or(kv::Op::Release { id }, |hold| kv::Op::Hold { id, hold });
            let _failed = partition.write_own(op, Instant::now() + RELEASE_DEADLINE).await;
        });
    }
}

/// Releases the holds of the partitions that this node leads and that nobody watches any more.
pub(crate) fn release_unused(partitions: &[Arc<Partition>]) {
    for partition in partitions {
        if !partition.group().is_leader() {
            // A sleeping replica can follow for this long before it is examined again.
            *partition.hold_use.last.lock() = Instant::now() + SLEEPERS_EVERY;
        } else if partition.hold_use.last.lock().elapsed() >= UNUSED_MAX
            && partition.group().try_read(has_hold) == Some(true)
        {
            // If the release fails, the next attempt is as far away as if somebody had used the hold.
            *partition.hold_use.last.lock() = Instant::now();
            let partition = Arc::clone(partition);
            env::spawn(async move {
                let _writing = partition.hold_use.writing.lock().await;
                let released = kv::Op::Release { id: WATCH_HOLD };
                if let Err(error) = partition.write_own(released, Instant::now() + RELEASE_DEADLINE).await {
                    tracing::debug!(partition = %partition.id, %error, "the hold for watchers is not released yet");
                }
            });
        }
    }
}

/// Limits the changes that the replicas of this node remember together. A replica that has more than its share drops the
/// oldest ones with the next entry that it applies.
pub(super) fn limit_memory(node: &Node, census: &Census, examined: &[Arc<Partition>]) {
    let guard = &node.admission.memory;
    let bytes_max = guard.history_bytes_max();
    let used = || census.all().iter().map(|figures| figures.gauges.history_bytes).filter(|bytes| *bytes > 0);
    let share = share(used().collect(), bytes_max);
    examined.iter().for_each(|partition| partition.watchers().set_history_bytes_max(share));

    // A replica that drops changes stays just below its share.
    if guard.is_below_history_setting(bytes_max) && used().any(|bytes| bytes > share - share / 16) {
        node.conditions.note_short_history("memory", share);
    }
}

/// The most bytes that each replica may use, so that all together use at most `bytes_max`: replicas that use less leave
/// the rest to the others.
fn share(mut used: Vec<u64>, bytes_max: u64) -> u64 {
    used.sort_unstable();
    let (mut left, mut others) = (bytes_max, used.len() as u64);
    for bytes in used {
        if bytes > left / others {
            return (left / others).max(SHARE_MIN);
        }
        left -= bytes;
        others -= 1;
    }
    bytes_max.max(SHARE_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_histories_share_what_small_ones_leave() {
        const MIB: u64 = 1 << 20;
        assert_eq!(share(vec![], 10 * MIB), 10 * MIB);
        assert_eq!(share(vec![MIB, 9 * MIB], 10 * MIB), 10 * MIB, "all fit");
        assert_eq!(share(vec![200 * MIB, 20 * MIB, 50 * MIB], 100 * MIB), 40 * MIB, "two share 80 MiB");
        assert_eq!(share(vec![MIB; 1_000], 10 * MIB), SHARE_MIN);
    }
}
