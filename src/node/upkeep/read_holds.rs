//! Lets a partition keep its history for the reads of several partitions that need a time (`ReadOptions.hold_for`).
//!
//! | hold | keeps the changes of | ends |
//! |---|---|---|
//! | for single answers | the last [`LINGER`] | [`LINGER`] after its last use |
//! | for snapshots of a range | `watch.window_ms` | [`LINGER`] after each owner has released it, or is that old |
//!
//! Both are in the log. Their users are known only to the leader.

use super::retention::write;
use crate::{
    Node, Partition,
    machines::hold_users::{LINGER, SeenHold, UNKNOWN_OWNER},
};
use meridian_base::error::{Error, ErrorKind};
use meridian_env as env;
use meridian_kv as kv;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};

/// The ids of the two holds. Those of watchers and of keyspaces are in [`super::retention`].
const HOLD_IDS: [u64; 2] = [3, 4];

fn window_of(node: &Node, index: usize) -> Duration {
    if index == 0 { LINGER } else { Duration::from_millis(node.admission.watch_window_ms()) }
}

fn seen_in(node: &Node, store: &kv::Store, index: usize, term: u64) -> SeenHold {
    let is_held = store.hold(HOLD_IDS[index]).is_some();
    SeenHold { is_held, state: (term, store.epoch()), window: window_of(node, index) }
}

/// Makes the partition keep its history from now on: for the owner of a snapshot, or without one for a single answer.
///
/// # Errors
/// As a write. `NOT_LEADER` unless this replica leads, because no other one would count the use.
pub async fn hold(node: &Node, partition: &Partition, owner: Option<u64>, deadline: Instant) -> Result<(), Error> {
    check_leader(node, partition)?;
    let index = usize::from(owner.is_some());
    let term = partition.group().leadership().term;
    let look = || partition.group().read(|machine, _| seen_in(node, machine.store(), index, term));

    let seen = look();
    let is_releasing = {
        let users = &mut partition.hold_use.reads.lock()[index];
        users.add(owner.unwrap_or(UNKNOWN_OWNER), seen, Instant::now());
        users.is_releasing
    };
    // A release may have ended since the first look.
    if !is_releasing && look().is_held {
        return Ok(());
    }

    let late =
        |_| Error::new(ErrorKind::DeadlineExceeded, "the deadline passed before the partition began to keep a history");
    let _writing = timeout_at(deadline, partition.hold_use.writing.lock()).await.map_err(late)?;
    if look().is_held {
        return Ok(());
    }
    let hold = kv::Hold { window_ms: seen.window.as_millis() as u64 };
    write(partition, kv::Op::Hold { id: HOLD_IDS[index], hold }, deadline).await
}

/// Notes that an owner has read its last page.
///
/// # Errors
/// `NOT_LEADER` unless this replica leads.
pub fn release(node: &Node, partition: &Partition, owner: u64) -> Result<(), Error> {
    check_leader(node, partition)?;
    partition.hold_use.reads.lock()[1].release(owner, Instant::now());
    Ok(())
}

fn check_leader(node: &Node, partition: &Partition) -> Result<(), Error> {
    if partition.group().is_leader() {
        return Ok(());
    }
    let message = format!("only the leader of partition {} keeps a history for a read", partition.id);
    Err(Error::new(ErrorKind::NotLeader, message).hint(node.hint(partition.id)))
}

/// Ends the holds without users in the partitions that this node leads.
pub(super) fn release_unused(node: &Node, partitions: &[Arc<Partition>]) {
    for partition in partitions.iter().filter(|partition| partition.group().is_leader()) {
        let term = partition.group().leadership().term;
        let look = |store: &kv::Store| [0, 1].map(|index| seen_in(node, store, index, term));
        let Some(both) = partition.group().try_read(|machine| look(machine.store())) else { continue };

        for (index, seen) in both.into_iter().enumerate() {
            let users = &mut partition.hold_use.reads.lock()[index];
            users.update(seen, Instant::now());
            if seen.is_held && users.is_empty() && !users.is_releasing {
                users.is_releasing = true;
                env::spawn(write_release(Arc::clone(partition), index));
            }
        }
    }
}

/// If it fails, the next look tries again.
async fn write_release(partition: Arc<Partition>, index: usize) {
    let _writing = partition.hold_use.writing.lock().await;
    let is_unused = partition.hold_use.reads.lock()[index].is_empty();
    if is_unused {
        let _failed = write(&partition, kv::Op::Release { id: HOLD_IDS[index] }, Instant::now() + LINGER).await;
    }
    partition.hold_use.reads.lock()[index].is_releasing = false;
}
