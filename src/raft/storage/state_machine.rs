//! The state machine as openraft sees it: a machine without its type, the group's members, and the replica's snapshots.
//!
//! Invariants:
//! * the reply to a command is sent after readers can see its effect;
//! * if a machine panics, its replica stops. The process goes on, and every waiting writer gets an outcome.

use crate::{
    storage::{
        growth::Growth,
        log::{self, Log},
        machine::{AnyMachine, EntryToApply, position},
        snapshots::{Content, ReplicaSnapshots, Snapshot},
        taker::SnapshotTaker,
    },
    types::{Entry, LogId, Payload, SnapshotMeta, StoredMembership, Types},
};
use futures_util::{Stream, StreamExt as _};
use meridian_base::{
    hard_invariant,
    plant::{Bug, planted},
};
use openraft::{
    OptionalSend,
    storage::{EntryResponder, RaftStateMachine},
};
use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, atomic::Ordering},
};
use tokio::sync::oneshot;

/// Maximum number of entries applied under one lock.
const APPLY_ENTRIES: usize = 64;

/// Maximum size of the entries applied under one lock. A single entry may be larger.
const APPLY_BYTES: u64 = 1 << 20;

/// openraft's handle of one replica.
pub(crate) type Raft = openraft::Raft<Types, StateMachine>;

/// The state machine of one replica.
pub(crate) struct StateMachine {
    cell: Arc<dyn AnyMachine>,
    snapshots: Arc<ReplicaSnapshots>,
    log: Log,
    applied: Option<LogId>,
    membership: StoredMembership,
    /// Dropped together with the machine, which ends the receiver that [`Self::new`] returns.
    _alive: oneshot::Sender<()>,
}

impl StateMachine {
    /// The state machine of a replica that has applied what `begun` describes. The receiver ends when openraft has
    /// dropped the machine.
    pub(crate) fn new(
        cell: Arc<dyn AnyMachine>,
        snapshots: Arc<ReplicaSnapshots>,
        log: Log,
        begun: SnapshotMeta,
    ) -> (Self, oneshot::Receiver<()>) {
        let (alive, gone) = oneshot::channel();
        let SnapshotMeta { last_log_id: applied, last_membership: membership } = begun;
        let machine = Self { cell, snapshots, log, applied, membership, _alive: alive };
        machine.note_joining();
        (machine, gone)
    }

    /// To be called when readers can see all that `self.membership` stands for.
    fn note_joining(&self) {
        let has_joined = &self.cell.applied_index().has_joined;
        let is_member = || self.membership.membership().get_node(&self.snapshots.replica.0).is_some();
        if !has_joined.load(Ordering::Relaxed) && is_member() {
            has_joined.store(true, Ordering::Release);
        }
    }

    fn item(&mut self, (entry, responder): EntryResponder<Types>) -> EntryToApply {
        let Entry { log_id, payload } = entry;
        let command = match payload {
            Payload::Blank => None,
            Payload::Normal(command) => Some(command.0),
            Payload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(log_id), membership);
                None
            }
        };
        hard_invariant!(self.applied < Some(log_id), "entries are applied in order: {log_id} after {:?}", self.applied);
        // openraft's own tests of a state machine leave gaps.
        hard_invariant!(
            cfg!(test) || self.applied.is_none_or(|applied| applied.index + 1 == log_id.index),
            "no entry is skipped: {log_id}"
        );
        self.applied = Some(log_id);
        EntryToApply { at: position(Some(&log_id)), command, responder }
    }

    fn apply_batch(&self, items: Vec<EntryToApply>, bytes: u64) -> io::Result<()> {
        let growth = Growth { entries: items.len() as u64, bytes };
        catch_unwind(AssertUnwindSafe(|| self.cell.apply(items))).map_err(|_| {
            tracing::error!(applied = ?self.applied, "the machine panicked; the replica stops");
            io::Error::other("the machine panicked")
        })?;
        if let Some(applied) = self.applied {
            self.log.evict_applied(applied.index);
        }
        self.note_joining();
        self.snapshots.grow(growth);
        Ok(())
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = Content;
    type SnapshotBuilder = SnapshotTaker;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let mut items = Vec::new();
        let mut bytes = 0;
        while let Some(entry) = entries.next().await {
            let entry = entry?;
            bytes += log::entry_size(&entry.0);
            items.push(self.item(entry));
            if items.len() >= APPLY_ENTRIES || bytes >= APPLY_BYTES || self.cell.has_backlog() {
                items.pop_if(|item| item.responder.is_none() && planted(Bug::FullBatchLosesEntry));
                self.apply_batch(std::mem::take(&mut items), std::mem::take(&mut bytes))?;
                // Lets readers and other groups run during a long replay, and between steps of upkeep.
                tokio::task::yield_now().await;
            }
        }
        self.apply_batch(items, bytes)
    }

    /// openraft forces a snapshot only at a start, if the stored one is behind the purged entries. A machine here starts from the
    /// stored snapshot, so openraft has refused such a replica before.
    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<SnapshotTaker> {
        let meta = SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() };
        SnapshotTaker::begin(&self.cell, &self.snapshots, meta)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotTaker {
        let taker = self.try_create_snapshot_builder(true).await;
        taker.expect("the machine allows a snapshot, and no other is being taken")
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, content: Content) -> io::Result<()> {
        hard_invariant!(meta.last_log_id >= self.applied, "a snapshot undoes no applied entry: {:?}", self.applied);
        self.snapshots.install(&*self.cell, meta, content).await?;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.note_joining();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.snapshots.latest().await
    }
}
