//! Lets a partition keep its history for the reads of several partitions, or of several pages, that need a time.
//!
//! | hold | keeps the changes of | ends |
//! |---|---|---|
//! | for scans | the last [`SHORT_WINDOW`], or `watch.window_ms` | [`LINGER`] after each owner has released it, or has not renewed it for [`SCAN_USE`] |
//! | for the single answers of release 0.8 | the last [`LINGER`] | [`LINGER`] after its last use |
//!
//! Both are in the log. Their users are known only to the leader. Each scan also has a [hold of its range](kv::RangeHold), which
//! keeps its rows beyond the window. The long window is for scans that may lack one: those of an earlier leader or of release 0.8,
//! and all below feature level 9.

use crate::{
    Node, Partition,
    machines::hold_users::{LINGER, SeenHold, UNKNOWN_OWNER},
};
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
    key::{Span, Version, version_at},
};
use meridian_env as env;
use meridian_kv as kv;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};

/// The ids of the two holds. Those of watchers and of keyspaces are in [`super::retention`].
const HOLD_IDS: [u64; 2] = [3, 4];
/// The index of the hold for scans.
const OF_SCANS: usize = 1;
/// A scan that is not renewed for this long loses its holds. Libraries renew once a minute.
const SCAN_USE: Duration = Duration::from_secs(300);
/// Covers the time from the moment of a scan until the hold of its range is in the log, and the retry of a last page.
const SHORT_WINDOW: Duration = Duration::from_secs(15);

/// A scan that needs the rows of a partition.
#[derive(Clone, Debug)]
pub struct ScanUse {
    /// A random number of the scan.
    pub owner: u64,
    /// Its time. 0 while that is not chosen yet.
    pub at: Version,
    /// The keys that it has yet to read.
    pub keys: Span,
    /// Whether it begins at the highest key.
    pub reverse: bool,
}

fn seen_in(store: &kv::Store, index: usize, term: u64) -> SeenHold {
    let window = store.hold(HOLD_IDS[index]).map(|hold| Duration::from_millis(hold.window_ms));
    SeenHold { window, state: (term, store.epoch()), one_use: if index == OF_SCANS { SCAN_USE } else { LINGER } }
}

fn look(partition: &Partition, index: usize) -> SeenHold {
    let term = partition.group().leadership().term;
    partition.group().read(|machine, _| seen_in(machine.store(), index, term))
}

/// The window that the users of a hold need now. `None`: it has no users.
fn wanted_window(node: &Node, partition: &Partition, index: usize) -> Option<Duration> {
    let users = &partition.hold_use.reads.lock()[index];
    let window = match index {
        OF_SCANS if users.needs_long_window(Instant::now()) => Duration::from_millis(node.admission.watch_window_ms()),
        OF_SCANS => SHORT_WINDOW,
        _ => LINGER,
    };
    (!users.is_empty()).then_some(window)
}

/// The time that a partition has after `wait`, if it goes on from the present. Its own time can be ahead of the clock.
fn partition_time_after(node: &Node, partition: &Partition, wait: Duration) -> Version {
    let now = partition.gauges().last_version.max(version_at(node.now_ms()));
    now.saturating_add(version_at(wait.as_millis() as u64))
}

/// Makes the partition keep its history for a scan, or renews that.
///
/// # Errors
/// As a write. `NOT_LEADER` unless this replica leads, because no other one would count the use.
pub async fn hold_for_scan(node: &Node, partition: &Partition, scan: ScanUse, deadline: Instant) -> Result<(), Error> {
    check_leader(node, partition)?;
    let ScanUse { owner, at, keys, reverse } = scan;
    let until = partition_time_after(node, partition, SCAN_USE);
    let holds_range = node.feature_level().is_at_least(Level::RANGE_HOLDS)
        && (at == 0 || partition.hold_use.ranges.note(kv::RangeHold { owner, at, keys, reverse, until }));
    add_user(node, partition, OF_SCANS, (owner, holds_range), deadline).await
}

/// The same for a router of release 0.8 (`ReadOptions.hold_for`): for the owner of a scan, or without one for a single answer.
///
/// # Errors
/// As [`hold_for_scan`].
pub async fn hold(node: &Node, partition: &Partition, owner: Option<u64>, deadline: Instant) -> Result<(), Error> {
    check_leader(node, partition)?;
    add_user(node, partition, usize::from(owner.is_some()), (owner.unwrap_or(UNKNOWN_OWNER), false), deadline).await
}

async fn add_user(
    node: &Node,
    partition: &Partition,
    index: usize,
    (owner, holds_range): (u64, bool),
    deadline: Instant,
) -> Result<(), Error> {
    let seen = look(partition, index);
    let is_changing = {
        let users = &mut partition.hold_use.reads.lock()[index];
        users.add(owner, holds_range, seen, Instant::now());
        users.is_changing
    };

    // A release may have ended since the first look.
    let is_enough = || look(partition, index).window >= wanted_window(node, partition, index);
    if !is_changing && is_enough() {
        return Ok(());
    }

    let late =
        |_| Error::new(ErrorKind::DeadlineExceeded, "the deadline passed before the partition began to keep a history");
    let _writing = timeout_at(deadline, partition.hold_use.writing.lock()).await.map_err(late)?;
    if is_enough() {
        Ok(())
    } else {
        write_hold(partition, index, wanted_window(node, partition, index), deadline).await
    }
}

async fn write_hold(
    partition: &Partition,
    index: usize,
    window: Option<Duration>,
    deadline: Instant,
) -> Result<(), Error> {
    let id = HOLD_IDS[index];
    let hold = window.map(|window| kv::Hold { window_ms: window.as_millis() as u64 });
    partition.write_own(hold.map_or(kv::Op::Release { id }, |hold| kv::Op::Hold { id, hold }), deadline).await
}

/// Notes that the scan of an owner at the time `at` has ended.
///
/// # Errors
/// `NOT_LEADER` unless this replica leads.
pub fn release(node: &Node, partition: &Partition, owner: u64, at: Version) -> Result<(), Error> {
    check_leader(node, partition)?;
    partition.hold_use.reads.lock()[OF_SCANS].release(owner, Instant::now());
    partition.hold_use.ranges.release(owner, at, partition_time_after(node, partition, LINGER));
    Ok(())
}

fn check_leader(node: &Node, partition: &Partition) -> Result<(), Error> {
    if partition.group().is_leader() {
        return Ok(());
    }
    let message = format!("only the leader of partition {} keeps a history for a read", partition.id);
    Err(Error::new(ErrorKind::NotLeader, message).hint(node.hint(partition.id)))
}

/// Fits the holds to their users, in the partitions that this node leads.
pub(super) fn follow_users(node: &Arc<Node>, partitions: &[Arc<Partition>]) {
    for partition in partitions.iter().filter(|partition| partition.group().is_leader()) {
        let term = partition.group().leadership().term;
        let unwritten_at = partition.hold_use.ranges.expire(version_at(node.now_ms()));
        let look = |store: &kv::Store| {
            // Entries that only expire rows pass no queue, so they take no holds with them.
            let is_overdue = unwritten_at.is_some_and(|at| store.has_changed_after(at));
            ([0, OF_SCANS].map(|index| seen_in(store, index, term)), is_overdue)
        };
        let Some((both, is_overdue)) = partition.group().try_read(|machine| look(machine.store())) else { continue };

        for (index, seen) in both.into_iter().enumerate() {
            partition.hold_use.reads.lock()[index].update(seen, Instant::now());
            let is_due = seen.window != wanted_window(node, partition, index) || is_overdue && index == OF_SCANS;
            if is_due && !std::mem::replace(&mut partition.hold_use.reads.lock()[index].is_changing, true) {
                env::spawn(change_hold(Arc::clone(node), Arc::clone(partition), index));
            }
        }
    }
}

/// If it fails, the next look tries again.
async fn change_hold(node: Arc<Node>, partition: Arc<Partition>, index: usize) {
    let _writing = partition.hold_use.writing.lock().await;
    let deadline = Instant::now() + LINGER;
    let wanted = wanted_window(&node, &partition, index);
    drop(node);

    if look(&partition, index).window == wanted {
        partition.write_range_holds(deadline).await;
    } else {
        let _failed = write_hold(&partition, index, wanted, deadline).await;
    }
    partition.hold_use.reads.lock()[index].is_changing = false;
}
