//! Works on the stored data of a replica that is not running: reads its state, or removes it.
//!
//! A group that has lost its quorum for good is recovered from one remaining replica. All entries in that replica's log
//! are applied, also those that it does not know to be committed. Their writers were never told that the writes had
//! failed, so applying them is a legal outcome.
//!
//! Invariants:
//! * reading the state changes nothing that is stored, so it can be repeated;
//! * a replica that was removed is never opened again.

use crate::{
    replica::hub::RaftHub,
    storage::{
        machine::{AnyMachine as _, EntryToApply, LogPosition, Machine, MachineCell, position},
        replay::PIECE_BYTES,
        snapshots::ReplicaSnapshots,
        stored::{Storage, read_entries},
    },
    types::{Entry, Payload, codec},
};
use meridian_base::key::{PartitionId, ReplicaId};
use meridian_log::{
    EntrySource, Record, Recovered,
    snapshots::{SnapshotHandle, SnapshotStore},
};
use std::{io, sync::Arc};

/// Number of entries applied before other tasks get their turn.
const APPLY_ENTRIES: usize = 64;

/// Builds the state of a stopped replica from its snapshot and every entry after it. `found` is what `log`
/// holds of the replica; `machine` is empty. Returns the machine and the position of the last entry.
///
/// # Errors
/// When the snapshot or the log cannot be read, when there is a gap between them, or when the replica was destroyed.
pub async fn recover_machine<M: Machine>(
    log: &dyn EntrySource,
    snapshots: &Arc<dyn SnapshotStore>,
    group: PartitionId,
    replica: ReplicaId,
    found: &Recovered,
    machine: M,
) -> io::Result<(M, LogPosition)> {
    let damaged = |why: String| Err(io::Error::new(io::ErrorKind::InvalidData, why));
    if found.tombstone {
        return damaged("the replica was destroyed".to_owned());
    }
    let cell = MachineCell::new(machine, LogPosition::default());
    let snapshots = ReplicaSnapshots::new(group, replica, Arc::clone(snapshots));
    let mut last = None;
    if let Some(snapshot) = snapshots.latest().await? {
        last = snapshot.meta.last_log_id;
        snapshots.install(&cell, &snapshot.meta, snapshot.snapshot).await?;
    }
    if let Some((purged, _)) = found.purged.as_ref().filter(|(purged, _)| last.is_none_or(|last| last.index < *purged))
    {
        return damaged(format!("its log begins after entry {purged}, and no snapshot reaches that entry"));
    }
    // A leader's snapshot has replaced this entry and all later ones. The node stopped before it truncated them.
    if let Some(at) = last.filter(|at| found.entries.contains(&at.index))
        && let Ok(entries) = read_entries(log, (group, replica), at.index..at.index + 1, 0).await
        && entries.first().is_some_and(|entry| entry.log_id != at)
    {
        return Ok((cell.into_machine(), position(Some(&at))));
    }

    // The first leader decides where the log of a group begins, so any index can be the first.
    let mut next = last.map_or(found.entries.start, |last| last.index + 1);
    while next < found.entries.end {
        let mut entries = read_entries(log, (group, replica), next..found.entries.end, PIECE_BYTES).await?;
        let Some(Entry { log_id: first, .. }) = entries.first() else {
            return damaged(format!("its log lacks entry {next}"));
        };
        // A snapshot from a later leader has replaced these entries. The node stopped before it truncated them.
        if last.is_some_and(|last| first.leader_id.term < last.leader_id.term) {
            break;
        }
        let rising =
            entries.windows(2).take_while(|pair| pair[0].log_id.leader_id.term <= pair[1].log_id.leader_id.term);
        entries.truncate(1 + rising.count());
        next += entries.len() as u64;
        last = entries.last().map(|entry| entry.log_id);
        apply(&cell, entries).await;
    }
    Ok((cell.into_machine(), position(last.as_ref())))
}

async fn apply<M: Machine>(cell: &MachineCell<M>, entries: Vec<Entry>) {
    let mut items = Vec::new();
    for Entry { log_id, payload } in entries {
        let command = if let Payload::Normal(command) = payload { Some(command.0) } else { None };
        items.push(EntryToApply { at: position(Some(&log_id)), command, responder: None });
        if items.len() >= APPLY_ENTRIES {
            cell.apply(std::mem::take(&mut items));
            tokio::task::yield_now().await;
        }
    }
    cell.apply(items);
}

/// The latest term in which a stopped replica has voted or followed, and the index of its last entry, in the log or in
/// the snapshot. `found` is what the node's log holds of the replica.
///
/// # Errors
/// When its vote or its snapshot cannot be read.
pub async fn stored_progress(
    hub: &Arc<RaftHub>,
    group: PartitionId,
    replica: ReplicaId,
    found: &Recovered,
) -> io::Result<(u64, u64)> {
    let snapshot = ReplicaSnapshots::new(group, replica, Arc::clone(&hub.storage.snapshots)).latest().await?;
    let snapshot = snapshot.and_then(|snapshot| snapshot.meta.last_log_id).map(|at| at.index);
    let entry = found.entries.clone().next_back();
    let index = entry.max(found.purged_upto()).max(snapshot).unwrap_or(0);
    Ok((voted_term(found)?, index))
}

impl LogPosition {
    /// The last entry whose effect a stored snapshot has.
    ///
    /// # Errors
    /// When its metadata cannot be decoded.
    pub fn of_snapshot(snapshot: &SnapshotHandle) -> io::Result<Self> {
        Ok(position(codec::decode_meta(&snapshot.meta)?.last_log_id.as_ref()))
    }
}

/// The latest term in which a stopped replica has voted or followed.
///
/// # Errors
/// When its vote cannot be read.
pub fn voted_term(found: &Recovered) -> io::Result<u64> {
    Ok(found.vote.as_ref().map(codec::decode_vote).transpose()?.map_or(0, |vote| vote.leader_id.term))
}

/// Removes everything that a stopped replica has stored, and makes sure that its id is never opened again.
///
/// # Errors
/// When this could not be made durable.
pub async fn destroy_stored(storage: &Storage, group: PartitionId, replica: ReplicaId) -> io::Result<()> {
    storage.write_durable(group, replica, Record::Tombstone).await?;
    ReplicaSnapshots::new(group, replica, Arc::clone(&storage.snapshots)).remove().await
}
