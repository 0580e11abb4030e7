//! Sends a snapshot to another replica, with several pieces in flight.
//!
//! The first piece is empty. It offers the snapshot, and is refused while the receiver has no memory for it. Only an
//! accepted offer makes the leader replace an outdated snapshot, and keep the log behind the one that it sends.
//!
//! The receiver takes the pieces in order. When one is lost, the sender goes back to the first piece without an answer,
//! so a broken connection does not restart the transfer. The last piece is empty, too. It asks the receiver to install
//! the snapshot, and is repeated until that is done.

use crate::{
    network::{
        client::{PeerClient, accepted},
        messages::{self, SnapshotPiece, Status},
        withheld::WITHHELD,
    },
    storage::{
        machine::position,
        snapshots::{Content, Snapshot},
    },
    types::{Types, Vote},
};
use bytes::Bytes;
use meridian_log::snapshots::SnapshotHandle;
use meridian_transport::{Kind, LaneId, endpoint::CallError};
use openraft::{
    RPCTypes,
    errors::{NetworkError, RPCError, Timeout, Unreachable},
};
use std::{collections::VecDeque, time::Duration};
use tokio::time::{Instant, sleep};

/// Bytes of one piece. The receiver takes a shorter first piece for the whole snapshot.
pub(crate) const PIECE_BYTES: usize = 512 << 10;
/// Pieces that may wait for an answer. The window of the link may allow fewer.
const PIECES_IN_FLIGHT_MAX: usize = 16;
/// A piece counts as lost if it has no answer for this long after it has stopped moving.
const PIECE_SILENCE: Duration = Duration::from_secs(3);
/// Pause before a piece is sent again.
const PIECE_PAUSE: Duration = Duration::from_millis(200);
/// A transfer is given up when all attempts have failed for this long.
const PIECE_PATIENCE: Duration = Duration::from_secs(20);
/// Time limit for the receiver to store and install a snapshot after its last piece, besides the time for its content.
const INSTALL_DEADLINE: Duration = Duration::from_secs(60);
/// A receiver is slow if it installs fewer bytes per second than this. It may have to wait for the children of a split,
/// whose rows it writes to its disk first.
const INSTALL_BYTES_PER_S: u64 = 8 << 20;

/// Since when the pieces of a transfer have failed.
#[derive(Default)]
struct Failures(Option<Instant>);

impl Failures {
    /// Pauses before the next attempt, or gives up.
    async fn bear(&mut self, error: CallError) -> Result<(), RPCError<Types>> {
        if error == CallError::Stopped || self.0.get_or_insert_with(Instant::now).elapsed() >= PIECE_PATIENCE {
            return Err(Unreachable::new(&error).into());
        }
        sleep(PIECE_PAUSE).await;
        Ok(())
    }
}

fn has_status(answer: &Bytes, status: Status) -> bool {
    answer.first() == Some(&(status as u8))
}

/// The index of the last entry that the snapshot of this piece holds.
fn index_of(piece: &SnapshotPiece) -> u64 {
    position(piece.meta.last_log_id.as_ref()).index
}

impl PeerClient {
    /// Returns the receiver's vote once it has installed the snapshot.
    pub(super) async fn send_snapshot(&mut self, vote: Vote, snapshot: Snapshot) -> Result<Vote, RPCError<Types>> {
        let Content::Stored(handle) = snapshot.snapshot else {
            return Err(NetworkError::from_string("the snapshot could not be taken, or is not stored yet").into());
        };
        if self.network.withheld.contains(self.node) {
            return Err(Unreachable::from_string(WITHHELD).into());
        }
        let empty = SnapshotPiece {
            transfer: self.network.next_number(),
            offset: 0,
            last: false,
            snapshot_bytes: None,
            vote,
            meta: snapshot.meta,
            content: Bytes::new(),
        };
        if self.has_freshened {
            self.keep_log_behind(&empty);
        }
        self.offer(&empty, handle.len).await?;
        // Only once, because under heavy writes each snapshot is outdated when it is stored.
        if !std::mem::replace(&mut self.has_freshened, true) {
            let snapshots = &self.network.snapshots;
            if snapshots.freshen().await || snapshots.stored_index() > index_of(&empty) {
                return Err(self.again());
            }
        }
        self.has_freshened = false;
        self.keep_log_behind(&empty);
        self.send_content(&empty, &handle).await?;
        self.have_installed(&SnapshotPiece { offset: handle.len, last: true, ..empty }).await
    }

    /// Asks whether the receiver takes a snapshot of this size now.
    async fn offer(&self, empty: &SnapshotPiece, bytes: u64) -> Result<(), RPCError<Types>> {
        let offer = SnapshotPiece { snapshot_bytes: Some(bytes), ..empty.clone() };
        let answer = self.send_piece(&offer).await.map_err(|error| Unreachable::new(&error))?;
        if has_status(&answer, Status::Busy) {
            sleep(PIECE_PAUSE).await;
            return Err(self.again());
        }
        self.read_answer(answer).await.map(drop)
    }

    /// The one kind of error after which openraft tries again at once. It then sends the newest snapshot.
    fn again(&self) -> RPCError<Types> {
        let action = RPCTypes::InstallSnapshot;
        RPCError::Timeout(Timeout { action, id: self.network.me.0, target: self.to.0, timeout: PIECE_PAUSE })
    }

    /// Notes that the transfer advances, so that the log keeps the entries that the receiver needs next.
    fn keep_log_behind(&self, piece: &SnapshotPiece) {
        self.network.snapshots.receivers.advance(self.to, index_of(piece));
    }

    async fn send_content(&self, empty: &SnapshotPiece, handle: &SnapshotHandle) -> Result<(), RPCError<Types>> {
        let mut in_flight = VecDeque::new();
        let mut failures = Failures::default();
        let mut taken = 0;
        let mut sent = 0;
        loop {
            // The first piece after a failure finds out whether the receiver still takes pieces.
            let is_trial = failures.0.is_some();
            while sent < handle.len
                && in_flight.len() < if is_trial { 1 } else { PIECES_IN_FLIGHT_MAX }
                && let Some(memory) = self.network.rate_limit.reserve(PIECE_BYTES as u64, in_flight.is_empty())
            {
                let read = self.network.snapshots.read(handle, sent, PIECE_BYTES).await;
                let content = read.map_err(|error| Unreachable::new(&error))?;
                if content.is_empty() {
                    return Err(NetworkError::from_string("the snapshot is shorter than it should be").into());
                }
                let piece = SnapshotPiece { offset: sent, content, ..empty.clone() };
                self.network.rate_limit.take(piece.content.len(), self.link.bytes_per_s(LaneId::Bulk)).await;
                self.link.room(LaneId::Bulk, piece.content.len(), 0).await;
                sent = piece.end();
                in_flight.push_back((sent, self.send_piece(&piece), memory));
                self.keep_log_behind(empty);
            }
            let Some((end, answer, _memory)) = in_flight.pop_front() else { return Ok(()) };
            match answer.await {
                Ok(answer) if is_trial || !has_status(&answer, Status::Gap) => {
                    self.read_answer(answer).await?;
                    failures = Failures::default();
                    taken = end;
                    self.keep_log_behind(empty);
                }
                failed => {
                    failures.bear(failed.err().unwrap_or(CallError::Lost)).await?;
                    in_flight.clear();
                    sent = taken;
                }
            }
        }
    }

    fn send_piece(&self, piece: &SnapshotPiece) -> impl Future<Output = Result<Bytes, CallError>> + use<> {
        let body = messages::encode_piece(self.address(), piece);
        self.network.endpoint.call_while_moving(self.node, Kind::RaftSnapshot, body, PIECE_SILENCE)
    }

    /// The receiver's vote if it has installed the snapshot. If it has refused the piece, the error comes after a pause.
    async fn read_answer(&self, answer: Bytes) -> Result<Option<Vote>, RPCError<Types>> {
        if has_status(&answer, Status::Failed) {
            sleep(self.network.refusals.refused(self.to)).await;
        }
        Ok(messages::decode_piece_response(accepted(Ok(answer))?).map_err(|damaged| NetworkError::new(&damaged))?)
    }

    async fn have_installed(&self, last: &SnapshotPiece) -> Result<Vote, RPCError<Types>> {
        let until = Instant::now() + INSTALL_DEADLINE + Duration::from_secs(last.end() / INSTALL_BYTES_PER_S);
        let mut failures = Failures::default();
        while Instant::now() < until {
            match self.send_piece(last).await {
                Ok(answer) => {
                    self.keep_log_behind(last);
                    if let Some(vote) = self.read_answer(answer).await? {
                        self.network.refusals.installed(self.to);
                        return Ok(vote);
                    }
                    failures = Failures::default();
                    sleep(PIECE_PAUSE).await;
                }
                Err(error) => failures.bear(error).await?,
            }
        }
        Err(NetworkError::from_string("the snapshot was not installed in time").into())
    }
}
