//! Carries watches, a snapshot or a long reply from a node with a replica to a node without one: [`Kind::EtcdRelay`].
//!
//! The first node keeps an *outlet*. The second has an [`Inlet`], which pulls one piece at a time, and only when its client has
//! taken the last one. So a slow client fills no queue between the nodes. The pieces together are messages with the prefix of gRPC.
//!
//! Invariant: no call is repeated. If one fails, the stream ends with `Unavailable`, so it never has a gap. The client then
//! resumes its watches at the revisions that it has.
//!
//! Nodes send these messages to each other: never change the number or the type of a field.

use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::{
    FutureExt as _, StreamExt as _,
    stream::{self, BoxStream},
};
use meridian_base::key::NodeId;
use meridian_env as env;
use meridian_etcd::{Fault, pb};
use meridian_node::Node;
use meridian_proto::frame::PREFIX_BYTES;
use meridian_transport::Kind;
use parking_lot::Mutex;
use prost::Message as _;
use std::{collections::BTreeMap, sync::Arc, time::Duration};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};

/// Most bytes of a piece. It shares a queue of 16 MiB with the requests of all other clients.
const PIECE_BYTES: usize = 256 << 10;
/// A pull is answered after this time, also without bytes. So the puller notices a node that has fallen silent.
const PULL_WAIT: Duration = Duration::from_secs(2);
/// Longest wait for an answer while none of its bytes move.
const CALL_MAX: Duration = Duration::from_secs(5);
/// An outlet that nobody has pulled for this long is removed.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// The same for a parked reply that was never pulled. No call waits longer, so its answer has come too late.
const UNCLAIMED_MAX: Duration = Duration::from_secs(7);
/// Most outlets of a node.
const OUTLETS_MAX: usize = 65_536;
/// A reply that begins with this byte has only the id of the outlet with the real one. Messages of gRPC begin with 0.
const PARKED: u8 = 0xFF;

/// The body of a frame.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Question {
    /// The id of the outlet.
    #[prost(fixed64, tag = "1")]
    pub(super) id: u64,
    #[prost(oneof = "Ask", tags = "2, 3, 4, 5, 6, 7")]
    pub(super) ask: Option<Ask>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(super) enum Ask {
    /// Makes an outlet with a stream of watches.
    #[prost(message, tag = "2")]
    Watch(OpenWatch),
    /// Passes a request to that stream.
    #[prost(message, tag = "3")]
    Push(CheckedRequest),
    #[prost(message, tag = "4")]
    Pull(()),
    #[prost(message, tag = "5")]
    Close(()),
    /// Needs no outlet. The piece is a `ListEtcdStoresReply` with the figures of the node's replicas.
    #[prost(message, tag = "6")]
    Figures(()),
    /// Makes an outlet with a snapshot of the store in this keyspace.
    #[prost(string, tag = "7")]
    Export(String),
}

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct OpenWatch {
    /// The keyspace of the store.
    #[prost(string, tag = "1")]
    pub(super) store: String,
    #[prost(uint64, tag = "2")]
    pub(super) progress_ms: u64,
}

/// A request to a stream of watches, with what only the node of the client knows.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct CheckedRequest {
    #[prost(message, required, tag = "1")]
    pub(super) request: pb::WatchRequest,
    /// The user may not read its keys.
    #[prost(bool, tag = "2")]
    pub(super) is_denied: bool,
    /// The log index of the last write that the node has passed on.
    #[prost(uint64, tag = "3")]
    pub(super) written: u64,
}

/// The answer to a [`Question`].
#[derive(Clone, PartialEq, prost::Message)]
struct Piece {
    #[prost(bytes = "bytes", tag = "1")]
    bytes: Bytes,
    /// The code of gRPC with which the stream has ended. `bytes` is the text then.
    #[prost(uint32, tag = "2")]
    code: u32,
}

pub(super) fn write_answer(answer: Result<Bytes, Fault>) -> Bytes {
    let failed = |fault: Fault| Piece { code: fault.code.into(), bytes: fault.message.into_owned().into() };
    answer.map_or_else(failed, |bytes| Piece { bytes, code: 0 }).encode_to_vec().into()
}

/// Sends a question, and waits for its piece.
pub(super) async fn ask(node: &Node, to: NodeId, id: u64, ask: Ask) -> Result<Bytes, Fault> {
    let answer = node
        .endpoint()
        .call_while_moving(to, Kind::EtcdRelay, Question { id, ask: Some(ask) }.encode_to_vec().into(), CALL_MAX)
        .await;
    let answer = answer.map_err(|error| Fault::unavailable(format_args!("node {to}: {error}")))?;
    match Piece::decode(answer).map_err(Fault::unavailable)? {
        Piece { bytes, code: 0 } => Ok(bytes),
        Piece { bytes, code } => {
            Err(Fault { code: code as u8, message: String::from_utf8_lossy(&bytes).into_owned().into() })
        }
    }
}

type Messages = BoxStream<'static, Result<Bytes, Fault>>;

struct Outlet {
    /// The rest of the current message, and the later ones. `None` during a pull.
    source: Option<(Bytes, Messages)>,
    requests: Option<mpsc::Sender<CheckedRequest>>,
    /// When it is removed, unless it is pulled before.
    idle_at: Instant,
}

/// The outlets of a node, by their random ids.
#[derive(Default)]
pub(super) struct Outlets(Mutex<BTreeMap<u64, Outlet>>);

fn gone() -> Fault {
    Fault::unavailable("the node with the replica has ended this stream")
}

impl Outlets {
    pub(super) fn open(
        &self,
        id: u64,
        messages: Messages,
        requests: Option<mpsc::Sender<CheckedRequest>>,
    ) -> Result<(), Fault> {
        let mut outlets = self.0.lock();
        if outlets.len() >= OUTLETS_MAX {
            return Err(Fault::unavailable(format_args!("a node passes on at most {OUTLETS_MAX} streams")));
        }
        let idle_at = Instant::now() + if requests.is_some() { IDLE_MAX } else { UNCLAIMED_MAX };
        outlets.insert(id, Outlet { source: Some((Bytes::new(), messages)), requests, idle_at });
        Ok(())
    }

    /// Keeps a long reply here, and returns a short one for [`Inlet::of_parked`]. Returns other replies as they are.
    pub(super) fn park(&self, reply: Bytes) -> Bytes {
        if reply.len() <= PIECE_BYTES {
            return reply;
        }
        let id = env::random_u64();
        let opened = self.open(id, stream::iter([Ok(reply.clone())]).boxed(), None);
        opened.map_or(reply, |()| [&[PARKED], id.to_be_bytes().as_slice()].concat().into())
    }

    pub(super) async fn push(&self, id: u64, request: CheckedRequest) -> Result<(), Fault> {
        let requests = self.0.lock().get(&id).and_then(|outlet| outlet.requests.clone()).ok_or_else(gone)?;
        requests.send_timeout(request, CALL_MAX).await.map_err(|_closed| gone())
    }

    pub(super) async fn pull(&self, id: u64) -> Result<Bytes, Fault> {
        let take = |outlet: &mut Outlet| {
            outlet.idle_at = Instant::now() + IDLE_MAX;
            outlet.source.take()
        };
        let (mut rest, mut messages) = self.0.lock().get_mut(&id).and_then(take).ok_or_else(gone)?;
        if rest.is_empty()
            && let Ok(next) = timeout(PULL_WAIT, messages.next()).await
        {
            rest = next.ok_or_else(gone)??;
        }
        let mut piece = Vec::new();
        loop {
            piece.extend_from_slice(&rest.split_to(rest.len().min(PIECE_BYTES - piece.len())));
            match (piece.len() < PIECE_BYTES).then(|| messages.next().now_or_never()) {
                Some(Some(Some(next))) => rest = next?,
                _ => break,
            }
        }
        if let Some(outlet) = self.0.lock().get_mut(&id) {
            outlet.source = Some((rest, messages));
        }
        Ok(piece.into())
    }

    pub(super) fn close(&self, id: u64) {
        self.0.lock().remove(&id);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    pub(super) fn close_idle(&self) {
        self.0.lock().retain(|_, outlet| Instant::now() < outlet.idle_at);
    }
}

/// Reads an outlet of another node, and closes it when it is dropped.
pub(super) struct Inlet {
    node: Arc<Node>,
    pub(super) from: NodeId,
    pub(super) id: u64,
    received: BytesMut,
}

impl Inlet {
    pub(super) fn new(node: &Arc<Node>, from: NodeId, id: u64) -> Self {
        Self { node: Arc::clone(node), from, id, received: BytesMut::new() }
    }

    /// `None` if this is a real reply.
    pub(super) fn of_parked(node: &Arc<Node>, from: NodeId, reply: &[u8]) -> Option<Self> {
        Some(Self::new(node, from, reply.strip_prefix(&[PARKED])?.try_get_u64().ok()?))
    }

    /// The next message, with its prefix, if all its pieces have come.
    pub(super) fn take(&mut self) -> Option<Bytes> {
        let end = PREFIX_BYTES + self.received.get(1..PREFIX_BYTES)?.get_u32() as usize;
        match end.checked_sub(self.received.len()) {
            // An idle stream keeps no buffer.
            Some(0) => Some(std::mem::take(&mut self.received).freeze()),
            None => Some(self.received.split_to(end).freeze()),
            Some(missing) => {
                self.received.reserve(missing);
                None
            }
        }
    }

    /// Gets a piece. Returns the bytes that wait here now.
    pub(super) async fn pull(&mut self) -> Result<usize, Fault> {
        self.received.extend_from_slice(&ask(&self.node, self.from, self.id, Ask::Pull(())).await?);
        Ok(self.received.len())
    }

    /// The next message, with its prefix.
    pub(super) async fn next(&mut self) -> Result<Bytes, Fault> {
        loop {
            if let Some(message) = self.take() {
                return Ok(message);
            }
            self.pull().await?;
        }
    }
}

impl Drop for Inlet {
    fn drop(&mut self) {
        let close = Question { id: self.id, ask: Some(Ask::Close(())) };
        let _closed_when_idle = self.node.endpoint().cast(self.from, Kind::EtcdRelay, close.encode_to_vec().into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorded::is_unchanged;

    #[test]
    fn questions_and_pieces_of_the_releases_are_unchanged() {
        is_unchanged(Kind::EtcdRelay, false, |body| Question::decode(body).unwrap().encode_to_vec().into());
        is_unchanged(Kind::EtcdRelay, true, |body| Piece::decode(body).unwrap().encode_to_vec().into());
    }

    #[tokio::test(start_paused = true)]
    async fn a_parked_reply_comes_in_pieces_until_nobody_pulls() {
        let outlets = Outlets::default();
        let id = outlets.park(vec![0; 3 * PIECE_BYTES].into()).slice(1..).get_u64();
        for (pause, expected) in
            [(UNCLAIMED_MAX / 2, Ok(PIECE_BYTES)), (IDLE_MAX / 2, Ok(PIECE_BYTES)), (IDLE_MAX, Err(gone()))]
        {
            tokio::time::sleep(pause).await;
            outlets.close_idle();
            assert_eq!(outlets.pull(id).await.map(|piece| piece.len()), expected);
        }
    }
}
