//! Receives the snapshots of one replica, piece by piece.
//!
//! The first piece asks the node's [`Intake`] for memory. If there is none, the piece is refused, and the sender offers
//! its newest snapshot again.
//!
//! Invariants:
//! * One snapshot is received at a time: a new transfer replaces the one before it. A transfer that stalls or is
//!   [abandoned](super::abandoned) is forgotten. A piece that arrives twice is taken once.
//! * A transfer keeps its [`Place`] until the rows that it has replaced are freed.

use crate::{
    network::{
        messages::{self, SnapshotPiece, Status},
        pieces::PIECE_BYTES,
    },
    storage::{
        intake::{Intake, Place, STALLED_AFTER, Size},
        machine::AnyMachine,
        snapshots::{IncomingSnapshot, ReplicaSnapshots, Snapshot},
        state_machine::Raft,
    },
    types::{SnapshotMeta, Vote},
};
use bytes::Bytes;
use meridian_base::key::{PartitionId, Replica};
use std::{io, sync::Arc, time::Duration};
use tokio::{sync::Mutex, time::Instant};

/// For how long a first piece waits for memory before it is refused. Its sender waits three times as long.
const HOLD: Duration = Duration::from_secs(1);

/// The receiving end of the transfers to one replica.
pub(crate) struct Receiving {
    group: PartitionId,
    intake: Arc<Intake>,
    cell: Arc<dyn AnyMachine>,
    snapshots: Arc<ReplicaSnapshots>,
    transfer: Mutex<Option<Transfer>>,
}

/// Identifies a transfer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) sender: Replica,
    /// The vote by which the sender leads.
    pub(super) vote: Vote,
    /// The sender's number of the transfer.
    number: u64,
}

/// The snapshot that is being received, or the last one that was.
struct Transfer {
    origin: Origin,
    /// When the latest piece arrived.
    at: Instant,
    stage: Stage,
}

enum Stage {
    Waiting(Place),
    Running(IncomingSnapshot, Place),
    Installing,
    /// With the vote that this replica answered.
    Installed(Vote),
}

impl Transfer {
    fn new(origin: Origin, stage: Stage) -> Self {
        Self { origin, at: Instant::now(), stage }
    }

    const fn is_running(&self) -> bool {
        matches!(self.stage, Stage::Running(..))
    }

    /// Ends the transfer. Returns its place if the next one may take it over.
    fn into_unused_place(self) -> Option<Place> {
        match self.stage {
            Stage::Waiting(place) | Stage::Running(_, place) => Some(place).filter(Place::is_unused),
            Stage::Installing | Stage::Installed(_) => None,
        }
    }
}

impl Receiving {
    pub(crate) fn new(
        group: PartitionId,
        intake: &Arc<Intake>,
        cell: &Arc<dyn AnyMachine>,
        snapshots: &Arc<ReplicaSnapshots>,
    ) -> Self {
        Self {
            group,
            intake: Arc::clone(intake),
            cell: Arc::clone(cell),
            snapshots: Arc::clone(snapshots),
            transfer: Mutex::default(),
        }
    }

    /// Takes a piece of a snapshot, and returns the answer. If the piece has arrived before, says how far the transfer
    /// is, because the first answer was lost or is still to come.
    ///
    /// # Errors
    /// When the snapshot is damaged or cannot be stored. Then the transfer is over.
    pub(crate) async fn take_piece(&self, raft: &Raft, sender: Replica, piece: SnapshotPiece) -> io::Result<Bytes> {
        let mut transfer = self.transfer.lock().await;
        let origin = Origin { sender, vote: piece.vote, number: piece.transfer };
        match transfer.as_ref().filter(|known| known.origin == origin).map(|known| &known.stage) {
            Some(Stage::Installing) => return Ok(messages::encode_piece_response(None)),
            Some(Stage::Installed(vote)) => return Ok(messages::encode_piece_response(Some(vote))),
            Some(Stage::Running(incoming, _)) if incoming.offset >= piece.end() && incoming.offset > piece.offset => {
                return Ok(messages::encode_piece_response(None));
            }
            Some(Stage::Running(incoming, _)) if incoming.offset == piece.offset => {}
            None | Some(Stage::Waiting(_)) if piece.offset == 0 => {
                let stage = self.begin(transfer.take(), &piece).await?;
                let must_wait = matches!(stage, Stage::Waiting(_));
                *transfer = Some(Transfer::new(origin, stage));
                if must_wait {
                    return Ok(Status::Busy.body());
                }
            }
            _ => return Ok(Status::Gap.body()),
        }
        let Some(Transfer { stage: Stage::Running(mut incoming, place), .. }) = transfer.take() else {
            return Ok(Status::Gap.body());
        };
        place.count(piece.content.len() as u64);
        incoming.feed(piece.content).await?;
        if !piece.last {
            *transfer = Some(Transfer::new(origin, Stage::Running(incoming, place)));
            return Ok(messages::encode_piece_response(None));
        }
        *transfer = Some(Transfer::new(origin, Stage::Installing));
        drop(transfer);
        let installed = install(raft, piece.vote, piece.meta, incoming).await;
        drop(place);
        let mut transfer = self.transfer.lock().await;
        if transfer.as_ref().is_some_and(|known| known.origin == origin) {
            *transfer = installed.as_ref().ok().map(|vote| Transfer::new(origin, Stage::Installed(*vote)));
        }
        installed.map(|vote| messages::encode_piece_response(Some(&vote)))
    }

    /// Replaces the transfer `before` by the one that begins with the piece `first`.
    async fn begin(&self, before: Option<Transfer>, first: &SnapshotPiece) -> io::Result<Stage> {
        let size = self.size_of(first);
        let place = before.and_then(Transfer::into_unused_place);
        let place = place.unwrap_or_else(|| self.intake.join(self.group, size));
        if !place.admitted(size, Instant::now() + HOLD).await {
            return Ok(Stage::Waiting(place));
        }

        let decoding = place.choose_decoding(self.cell.snapshot_bytes());
        Ok(Stage::Running(IncomingSnapshot::begin(&*self.cell, &self.snapshots, decoding).await?, place))
    }

    fn size_of(&self, first: &SnapshotPiece) -> Size {
        let is_whole = (1..PIECE_BYTES).contains(&first.content.len());
        let known = first.snapshot_bytes.or_else(|| is_whole.then(|| first.end()));
        known.map_or_else(|| Size::Unknown { present: self.cell.snapshot_bytes() }, Size::Known)
    }

    /// Forgets a transfer that has stalled, and frees its rows and its place.
    pub(crate) fn forget_stalled(&self) {
        if let Ok(mut transfer) = self.transfer.try_lock() {
            let has_place = |one: &Transfer| matches!(one.stage, Stage::Waiting(_) | Stage::Running(..));
            transfer.take_if(|one| has_place(one) && one.at.elapsed() > STALLED_AFTER);
        }
    }

    /// The running transfer, if it has had no piece for this long.
    pub(super) fn paused_for(&self, time: Duration) -> Option<Origin> {
        let transfer = self.transfer.try_lock().ok()?;
        transfer.as_ref().filter(|one| one.is_running() && one.at.elapsed() >= time).map(|one| one.origin)
    }

    /// Forgets this transfer if it still runs, and frees its rows and its place.
    pub(super) async fn forget(&self, origin: Origin) {
        if self.transfer.lock().await.take_if(|one| one.is_running() && one.origin == origin).is_some() {
            tracing::info!(group = %self.group, from = %origin.sender.node, "dropping a snapshot that its sender has abandoned");
        }
    }

    /// Ends the transfer, because the replica stops.
    pub(crate) async fn close(&self) {
        self.transfer.lock().await.take();
    }
}

/// Returns when the snapshot has replaced the machine and the old one is dropped, or when openraft has turned it down.
async fn install(raft: &Raft, vote: Vote, meta: SnapshotMeta, received: IncomingSnapshot) -> io::Result<Vote> {
    let snapshot = Snapshot { meta, snapshot: received.finish().await? };
    let response = raft.install_full_snapshot(vote, snapshot).await.map_err(io::Error::other)?;
    Ok(response.vote)
}
