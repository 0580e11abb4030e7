//! The trace of a run: one line per event, with its virtual time. Two runs of the same plan must have the same trace.

use meridian_base::{
    feature::{ClusterLevel, Level},
    key::NodeId,
};
use meridian_transport::{ConnectionLost, Frame, Kind, LaneId, SendError, Transport, link::Links};
use std::{
    fmt,
    sync::{Arc, Mutex},
};
use tokio::time::Instant;

const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

pub(crate) fn fnv(mut hash: u64, bytes: &[u8]) -> u64 {
    for byte in bytes {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME);
    }
    hash
}

/// The lines of one run.
pub(crate) struct Trace {
    began: Instant,
    lines: Option<Mutex<Vec<String>>>,
}

impl Trace {
    /// An empty trace. Without `keep`, it stores nothing.
    pub(crate) fn new(keep: bool) -> Arc<Self> {
        Arc::new(Self { began: Instant::now(), lines: keep.then(Mutex::default) })
    }

    /// Virtual time since the beginning.
    pub(crate) fn now(&self) -> std::time::Duration {
        self.began.elapsed()
    }

    pub(crate) fn note(&self, event: impl fmt::Display) {
        if let Some(lines) = &self.lines {
            let line = format!("{} {event}", self.now().as_nanos());
            lines.lock().unwrap().push(line);
        }
    }

    pub(crate) fn take(&self) -> Vec<String> {
        self.lines.as_ref().map(|lines| std::mem::take(&mut *lines.lock().unwrap())).unwrap_or_default()
    }
}

/// What a node has sent to others, and how many bytes of maps it has saved.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Traffic {
    pub(crate) frames: u64,
    pub(crate) bytes: u64,
    /// Those of them in append requests.
    pub(crate) appended_bytes: u64,
    /// Those of them in pieces of snapshots, and in their answers.
    pub(crate) snapshot_bytes: u64,
    pub(crate) saved_bytes: u64,
}

impl Traffic {
    /// Whether each figure is at most `times` that of the other.
    pub(crate) fn is_within(self, times: f64, other: Self) -> bool {
        let pairs = [(self.frames, other.frames), (self.bytes, other.bytes), (self.saved_bytes, other.saved_bytes)];
        self.frames > 0 && pairs.iter().all(|(own, other)| *own as f64 <= times * *other as f64)
    }
}

/// Counts each message that a node sends, and adds it to the trace.
pub(crate) struct Tap {
    pub(crate) from: NodeId,
    pub(crate) book: Arc<crate::faults::addresses::Book>,
    pub(crate) port: Arc<dyn Transport>,
    pub(crate) withheld: Arc<crate::faults::absences::Withheld>,
    pub(crate) trace: Arc<Trace>,
    pub(crate) traffic: Arc<Mutex<Traffic>>,
}

impl Transport for Tap {
    fn links(&self) -> &Links {
        self.port.links()
    }

    fn send(&self, to: NodeId, lane: LaneId, frame: Frame) -> Result<(), SendError> {
        if !self.book.finds(to) {
            return Err(SendError::NotConnected);
        }
        if self.withheld.loses(to, &frame) {
            return Ok(());
        }
        if self.trace.lines.is_some() {
            let (from, body) = (self.from, fnv(FNV_OFFSET, &frame.body));
            let (kind, call, reply, len) = (frame.kind, frame.call, frame.reply, frame.body.len());
            self.trace.note(format_args!("{from}->{to} {kind:?} call {call} reply {reply} {len} {body:016x}"));
        }

        // A frame for a node that refuses connections never leaves, and is no traffic.
        let kind = frame.kind;
        let bytes = frame.body.len() as u64;
        self.port.send(to, lane, frame)?;

        let mut traffic = self.traffic.lock().unwrap();
        traffic.frames += 1;
        traffic.bytes += bytes;
        match kind {
            Kind::RaftAppend => traffic.appended_bytes += bytes,
            Kind::RaftSnapshot => traffic.snapshot_bytes += bytes,
            _ => {}
        }
        Ok(())
    }

    fn on_connection_lost(&self, lost: ConnectionLost) {
        self.port.on_connection_lost(lost);
    }

    fn set_addresses(&self, addresses: &[(NodeId, String)]) {
        for (node, address) in addresses {
            self.book.believed.set(*node, address);
        }
    }

    fn feature_level(&self) -> &ClusterLevel {
        self.port.feature_level()
    }

    fn highest_level(&self, node: NodeId) -> Option<Level> {
        self.port.highest_level(node)
    }
}
