//! A lane: the queue of frames to one node, and whether it has a connection.

use super::{
    BACKOFF, BATCH_BYTES, BATCH_FRAMES, FRAME_BYTES, IDLE_MAX, KEEPALIVE_INTERVAL, QUEUE_BYTES, QUEUE_FRAMES, wire,
};
use crate::{Frame, LaneId, SendError, link::Link};
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind},
    key::NodeId,
};
use meridian_env as env;
use parking_lot::Mutex;
use std::{collections::VecDeque, sync::Arc, time::Duration};
use tokio::{sync::Notify, time::Instant};

/// The queue to one node, and the state of its connection.
pub(super) struct Lane {
    pub(super) to: NodeId,
    pub(super) id: LaneId,
    pub(super) link: Arc<Link>,
    pub(super) state: Mutex<LaneState>,
    pub(super) has_work: Notify,
    /// Wakes the connection's task when the epoch has changed.
    pub(super) epoch_changed: Notify,
}

#[derive(Default)]
pub(super) struct LaneState {
    pub(super) address: Option<String>,
    pub(super) phase: Phase,
    /// Goes up when a connection is opened, and when it must end because the address has changed or was removed. A
    /// connection's task takes frames only while the epoch is the one in which it was opened.
    epoch: u64,
    queue: VecDeque<Frame>,
    bytes: usize,
    /// The next batch begins with a probe.
    probe: bool,
    /// Probes since the last frame.
    idle_probes: u32,
    /// The epoch of the last connection that was closed because it was idle.
    pub(super) closed_epoch: u64,
    /// Connections in a row that ended soon after they were opened.
    failures: u32,
    pub(super) last_error: Option<Error>,
    /// The error that was logged last, so that the same error is logged once.
    reported: Option<Error>,
}

#[derive(Default)]
pub(super) enum Phase {
    /// There is no connection. The next frame opens one.
    #[default]
    Idle,
    /// There is a connection, or it is being opened.
    Open,
    /// The last connection failed. No new one is opened before this time.
    Down(Instant),
}

impl Lane {
    /// Queues a frame. If it needs a new connection, returns the epoch of that connection.
    pub(super) fn push(&self, frame: Frame) -> Result<Option<u64>, SendError> {
        let mut state = self.state.lock();
        let open = match state.phase {
            Phase::Open => true,
            Phase::Down(until) if Instant::now() < until => return Err(SendError::NotConnected),
            _ if state.address.is_none() => return Err(SendError::NotConnected),
            Phase::Idle | Phase::Down(_) => false,
        };
        let bytes = state.bytes + frame.body.len() + FRAME_BYTES;
        let divisor = if frame.kind.is_client_traffic() { 2 } else { 1 };
        if state.queue.len() >= QUEUE_FRAMES / divisor || bytes > QUEUE_BYTES / divisor {
            return Err(SendError::QueueFull);
        }
        (state.bytes, state.idle_probes) = (bytes, 0);
        self.link.count_queued(self.id, wire::HEADER_BYTES + frame.body.len());
        state.queue.push_back(frame);
        if open {
            drop(state);
            self.has_work.notify_one();
            return Ok(None);
        }
        state.phase = Phase::Open;
        state.epoch += 1;
        Ok(Some(state.epoch))
    }

    /// Keeps the connection from being closed as idle. If there is none, returns the epoch of one to open.
    pub(super) fn keep_open(&self) -> Option<u64> {
        let mut state = self.state.lock();
        state.idle_probes = 0;
        match state.phase {
            Phase::Open => None,
            Phase::Down(until) if Instant::now() < until => None,
            Phase::Idle | Phase::Down(_) => {
                state.phase = Phase::Open;
                state.epoch += 1;
                Some(state.epoch)
            }
        }
    }

    pub(super) fn set_address(&self, address: Option<&String>) {
        let mut state = self.state.lock();
        if state.address.as_ref() == address {
            return;
        }
        state.address = address.cloned();
        state.epoch += 1;
        state.failures = 0;
        if let Phase::Down(_) = state.phase {
            state.phase = Phase::Idle;
        }
        drop(state);
        self.epoch_changed.notify_one();
        self.has_work.notify_one();
    }

    pub(super) fn end_backoff(&self) {
        let mut state = self.state.lock();
        if let Phase::Down(_) = state.phase {
            (state.phase, state.failures) = (Phase::Idle, 0);
        }
    }

    /// Waits for frames and encodes a batch of them; `None` when the epoch has ended.
    pub(super) async fn take_batch(&self, epoch: u64) -> Option<Vec<Bytes>> {
        loop {
            let (probe, frames) = self.try_take_batch(epoch)?;
            if probe || !frames.is_empty() {
                return Some(wire::encode(probe, frames));
            }
            self.has_work.notified().await;
            // Their frames join this batch.
            env::let_others_run().await;
        }
    }

    /// Takes up to a batch of the waiting frames. The `bool` says whether a probe goes first.
    fn try_take_batch(&self, epoch: u64) -> Option<(bool, Vec<Frame>)> {
        let mut state = self.state.lock();
        if state.epoch != epoch {
            return None;
        }
        let (mut count, mut bytes) = (0, 0);
        for frame in state.queue.iter().take(BATCH_FRAMES) {
            let more = bytes + frame.body.len() + FRAME_BYTES;
            if count > 0 && more > BATCH_BYTES {
                break;
            }
            (count, bytes) = (count + 1, more);
        }
        state.bytes -= bytes;
        if state.probe {
            self.link.count_queued(self.id, wire::HEADER_BYTES);
        }
        let frames = state.queue.drain(..count).collect();
        Some((std::mem::take(&mut state.probe), frames))
    }

    /// Called when the connection has lasted for [`KEEPALIVE_INTERVAL`], which is as long as the longest pause. Reports that
    /// if the last failure was reported.
    pub(super) fn connection_lasts(&self) {
        let mut state = self.state.lock();
        if state.reported.take().is_some() {
            let address = state.address.as_deref().unwrap_or_default();
            tracing::info!(to = %self.to, address, lane = self.id as u32, "connected to the node again");
        }
    }

    /// Sends a probe with the next batch, which the other node must answer.
    pub(super) fn probe(&self) {
        let mut state = self.state.lock();
        (state.probe, state.idle_probes) = (true, state.idle_probes.saturating_add(1));
        self.has_work.notify_one();
    }

    /// Gives up the connection if it is idle, and returns whether it did. The next frame opens another.
    pub(super) fn close_if_idle(&self, epoch: u64) -> bool {
        let mut state = self.state.lock();
        let is_idle = state.epoch == epoch && KEEPALIVE_INTERVAL * state.idle_probes > IDLE_MAX;
        if is_idle {
            self.link.reset(self.id);
            (state.phase, state.closed_epoch) = (Phase::Idle, epoch);
        }
        is_idle
    }

    /// Returns when the epoch has ended.
    pub(super) async fn epoch_ended(&self, epoch: u64) {
        while self.state.lock().epoch == epoch {
            self.epoch_changed.notified().await;
        }
    }

    /// Called when a connection has ended: drops the frames that waited for it and sets the pause. Returns the calls
    /// that were never sent.
    pub(super) fn connection_ended(&self, epoch: u64, lived: Duration, outcome: Result<(), Error>) -> Vec<u64> {
        let mut state = self.state.lock();
        let unsent = state.queue.drain(..).filter(|frame| !frame.reply && frame.call != 0).map(|frame| frame.call);
        let unsent = unsent.collect();
        state.bytes = 0;
        self.link.reset(self.id);
        if state.epoch != epoch {
            state.phase = Phase::Idle; // The address has changed, and the new one has not failed.
            return unsent;
        }
        let early = lived < BACKOFF.1;
        state.failures = if early { state.failures.saturating_add(1) } else { 1 };
        state.phase = Phase::Down(Instant::now() + backoff(state.failures));
        let error = outcome.err();
        if !early {
            state.reported = None;
        }
        if let Some(error) = error.as_ref().filter(|error| state.reported.as_ref() != Some(error)) {
            let address = state.address.as_deref().unwrap_or_default();
            if error.kind() == ErrorKind::NotInitialized {
                // The map has a new node before that node has the map. Its error advises clients to form a cluster.
                tracing::info!(to = %self.to, address, lane = self.id as u32, "a node has not finished joining yet");
            } else {
                tracing::warn!(to = %self.to, address, lane = self.id as u32, %error, "no connection to a node");
            }
            state.reported = Some(error.clone());
        }
        state.last_error = error;
        unsent
    }
}

/// The pause after this many failures in a row. It doubles with each failure, and half of it is random, so that nodes
/// do not reconnect all at once.
pub(super) fn backoff(failures: u32) -> Duration {
    let whole = BACKOFF.0.saturating_mul(1 << failures.saturating_sub(1).min(16)).min(BACKOFF.1);
    let half = whole / 2;
    half + env::jitter(half)
}
