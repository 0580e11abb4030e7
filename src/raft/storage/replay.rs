//! Brings the machine of a replica that is being opened up to its last committed entry.
//!
//! openraft would do this itself, but it reads 64 entries at a time, whatever their size. Here a start holds one piece of
//! [`PIECE_BYTES`] for each replica that it opens, and reads each record once.

use crate::{
    storage::{
        log::{Log, check_order},
        state_machine::StateMachine,
    },
    types::LogId,
};
use futures_util::stream;
use openraft::storage::{RaftLogStorage as _, RaftStateMachine as _};
use std::io;

/// Most bytes of entries that are read at a time. A single entry may be larger.
pub(crate) const PIECE_BYTES: usize = 1 << 20;

/// Installs the stored snapshot, if the machine is behind it.
///
/// # Errors
/// When the snapshot cannot be read.
pub(crate) async fn restore(machine: &mut StateMachine) -> io::Result<()> {
    let applied = applied(machine).await?;
    match machine.get_current_snapshot().await? {
        Some(stored) if stored.meta.last_log_id > applied => {
            machine.install_snapshot(&stored.meta, stored.snapshot).await
        }
        _ => Ok(()),
    }
}

/// Applies the committed entries that the machine lacks. Does nothing if some of them were purged: openraft then refuses the
/// replica. The machine has the state of the stored snapshot.
///
/// # Errors
/// When entries are missing, damaged or out of order, or the machine panics.
pub(crate) async fn replay(machine: &mut StateMachine, log: &mut Log) -> io::Result<()> {
    let mut applied = applied(machine).await?;
    if applied < log.get_log_state().await?.last_purged_log_id {
        return Ok(());
    }
    if let Some(snapshot) = applied.filter(|snapshot| log.conflicts_with(*snapshot)) {
        return finish_install(log, snapshot).await;
    }

    let Some(committed) = log.read_committed().await? else { return Ok(()) };
    while applied < Some(committed) {
        let next = applied.map_or(0, |applied| applied.index + 1);
        let entries = log.next(next, committed.index + 1, PIECE_BYTES).await?;
        if entries.first().is_none_or(|first| first.log_id.index != next) {
            let why = format!("entry {next} is missing, although entry {committed} is committed");
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        for entry in &entries {
            check_order(applied, entry.log_id)?;
            applied = Some(entry.log_id);
        }
        machine.apply(stream::iter(entries.into_iter().map(|entry| Ok((entry, None))))).await?;
    }
    Ok(())
}

/// Drops the entries that a leader's snapshot has replaced. The replica stopped after it had stored the snapshot, and before its
/// truncation and its purge were durable. openraft 0.10.2 would keep such entries, or refuse to start.
async fn finish_install(log: &mut Log, snapshot: LogId) -> io::Result<()> {
    // A replica stores its vote for a leader before it takes that leader's snapshot, and no snapshot undoes a committed entry.
    let settled = log.committed().max(log.get_log_state().await?.last_purged_log_id);
    check_order(settled, snapshot)?;
    if log.vote().is_none_or(|vote| vote.leader_id.term < snapshot.leader_id.term) {
        let why = format!("the snapshot at entry {snapshot} is from a leader that this log has never followed");
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }

    // Neither record needs a sync. Later appends follow them, and after a crash the next start repeats them.
    tracing::info!(?log, %snapshot, "dropping uncommitted entries that a snapshot has replaced");
    log.truncate_after(settled).await?;
    log.purge(snapshot).await
}

async fn applied(machine: &mut StateMachine) -> io::Result<Option<LogId>> {
    Ok(machine.applied_state().await?.0)
}
