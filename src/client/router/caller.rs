//! The border between the router and the network: how one request reaches one node.
//!
//! The client library implements [`Caller`] over gRPC, a server over the frames that nodes exchange, and the tests with
//! a cluster in memory.

use crate::routing::Routing;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use meridian_base::{
    error::Error,
    key::{NodeId, PartitionId, Version},
};
use meridian_proto::{
    batch,
    op::{self, Op},
    v1::{self, request},
};
use std::{future::Future, time::Duration};
use tokio::time::Instant;

/// A request to one node.
#[derive(Clone, Copy, Debug)]
pub struct Question<'a> {
    /// The partition whose replica on that node is asked. Without a route the node answers by itself; see
    /// [`Caller::call`].
    pub route: Option<v1::Route>,
    /// The operation.
    pub op: &'a request::Op,
}

impl Question<'_> {
    /// Encodes the request for [`Pipeline::call`](crate::pipeline::Pipeline::call), which adds an id and a
    /// deadline.
    #[must_use]
    pub fn to_body(self) -> Vec<u8> {
        batch::request_body(self.route.as_ref(), Some(&self.op.clone().into()))
    }

    /// Makes a complete message, which tells the node how much time is left until `deadline`.
    #[must_use]
    pub fn to_request(&self, deadline: Instant) -> v1::Request {
        v1::Request { id: 0, deadline_ms: ms_until(deadline), route: self.route, op: Some(self.op.clone()) }
    }

    /// Implements [`Caller::call`] for a caller that implements `send` itself.
    pub async fn send_by(self, caller: &impl Caller, to: NodeId, deadline: Instant) -> Result<v1::Reply, Error> {
        let op = &self.op.clone().into();
        caller.send(to, Outgoing { route: self.route, op }, deadline).await.map(Into::into)
    }
}

/// A request to one node, as the router makes it. [`Question`] is the same with the types of the API.
#[derive(Clone, Copy, Debug)]
pub struct Outgoing<'a> {
    /// As [`Question::route`].
    pub route: Option<v1::Route>,
    /// The operation.
    pub op: &'a Op,
}

/// The coming answer to a request.
pub type Awaited<'a> = BoxFuture<'a, Result<op::Reply, Error>>;

/// An empty range of tokens, which marks a ping.
const PING_TOKENS: v1::Tokens = v1::Tokens { first: 1, last: 0 };

impl Outgoing<'_> {
    /// Asks who leads a partition. Any node answers at once, with `NOT_LEADER` and its hint, or with `NO_QUORUM`.
    ///
    /// A ping is an `OpenSession` with a marked route. So it needs no permission.
    pub(super) fn ping(partition: PartitionId) -> Self {
        static OP: Op = Op::OpenSession(v1::OpenSessionRequest {});
        Self { route: Some(v1::Route { partition: partition.0, tokens: Some(PING_TOKENS) }), op: &OP }
    }

    /// If this is a ping: the partition whose leader it asks for.
    #[must_use]
    #[inline]
    pub fn pinged(&self) -> Option<PartitionId> {
        let is_ping = |route: &v1::Route| matches!(self.op, Op::OpenSession(_)) && route.tokens == Some(PING_TOKENS);
        self.route.filter(is_ping).map(|route| PartitionId(route.partition))
    }

    /// Makes a complete message, which tells the node how much time is left until `deadline`.
    #[must_use]
    pub fn to_request(&self, deadline: Instant) -> op::Request {
        op::Request { id: 0, deadline_ms: ms_until(deadline), route: self.route, op: Some(self.op.clone()) }
    }
}

/// At least 1, because 0 asks for the default of the node.
fn ms_until(deadline: Instant) -> u32 {
    let left_ms = deadline.saturating_duration_since(Instant::now()).as_millis();
    u32::try_from(left_ms).unwrap_or(u32::MAX).max(1)
}

/// Carries the requests of a [`Router`](super::Router) to nodes.
pub trait Caller: Send + Sync + 'static {
    /// Sends a request to a node and waits for the answer, at most until `deadline`.
    ///
    /// With a route, the node answers from its own replica of that partition. Without one, it finds the partitions itself.
    /// Any node can answer `OpenSession`. With a route, `OpenSession` is a ping.
    ///
    /// An error of the node comes inside the reply. An `Err` means that there is no reply: it is `UNREACHABLE`,
    /// `DEADLINE_EXCEEDED`, `OVERLOADED`, or says that the request is too large. Its outcome is `NotApplied` only if the
    /// request was certainly not sent.
    fn call(
        &self,
        to: NodeId,
        question: Question<'_>,
        deadline: Instant,
    ) -> impl Future<Output = Result<v1::Reply, Error>> + Send;

    /// As [`Self::call`], for any operation. The router calls this. The callers of Meridian implement it, so that nothing
    /// is translated on the way.
    fn send(
        &self,
        to: NodeId,
        request: Outgoing<'_>,
        deadline: Instant,
    ) -> impl Future<Output = Result<op::Reply, Error>> + Send {
        async move {
            let op = &request.op.clone().into_api()?;
            self.call(to, Question { route: request.route, op }, deadline).await.map(Into::into)
        }
    }

    /// Sends writes to one partition together, and returns the coming answer to each, in order. They are under way when this
    /// returns, so their answers can be awaited one after the other.
    ///
    /// `None`: nothing was sent. The router then calls [`Self::send`] for each write.
    fn send_bundle(
        &self,
        _to: NodeId,
        _route: v1::Route,
        _writes: &[Op],
        _deadline: Instant,
    ) -> Option<Vec<Awaited<'_>>> {
        None
    }

    /// Begins to connect to a node that may soon get requests.
    fn prepare(&self, _node: NodeId) {}

    /// The map of the cluster and the known leaders.
    fn routing(&self) -> &Routing;

    /// Whether the caller knows by itself that a quorum of the partition is out of contact. Only nodes do.
    fn has_lost(&self, _partition: PartitionId) -> bool {
        false
    }

    /// Asks for a map that is newer than version `than`. Returns when [`Self::routing`] has one, or when none can be
    /// had. It may take any time: the router limits the wait itself.
    fn refresh(&self, than: u64) -> impl Future<Output = ()> + Send;

    /// Waits until [`Self::routing`] has the map of a node that is in contact with the placement driver. Only then does the
    /// router say that a keyspace does not exist.
    fn confirm_map(&self, _deadline: Instant) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Begins to look for a newer map, without waiting for it.
    fn doubt_map(&self) {}

    /// Whether the router repeats requests that a node refused with `OVERLOADED`.
    ///
    /// A server says no: it returns the error to its own client, which waits and repeats the request.
    fn repeats_overloaded(&self) -> bool {
        true
    }

    /// The nearest node, if there is one: a server names itself. Reads that any replica may serve go there first.
    fn prefer(&self) -> Option<NodeId>;

    /// Whether [`Self::send`] wakes a request that waits for long, with a [reminder](super::reminder). Otherwise the router
    /// sets a timer for each request.
    fn reminds(&self) -> bool {
        false
    }

    /// Whether a request can wait for a connection until its deadline. Only its error then tells that it was never sent.
    fn queues_requests(&self) -> bool {
        false
    }

    /// The round trip to the cluster, as far as it is known.
    fn round_trip(&self) -> Duration {
        Duration::ZERO
    }

    /// The round trip to one node, if the caller knows it without sending anything.
    fn round_trip_to(&self, _node: NodeId) -> Option<Duration> {
        None
    }

    /// How many messages were sent, if requests share them. Weak reads then change their replica only between two messages.
    fn messages_sent(&self) -> Option<u64> {
        None
    }

    /// Whether the router measures round trips with pings. [`Self::round_trip_to`] is only its first guess then.
    fn needs_pings(&self) -> bool {
        false
    }

    /// Whether a request for one partition may come without a route, so that the node forwards it. Nodes do that only for clients.
    fn may_omit_route(&self) -> bool {
        false
    }

    /// Whether the router notes which answers it has to acknowledge when its client is closed. A server is never closed.
    fn can_be_closed(&self) -> bool {
        false
    }

    /// How far each stream of pages reads ahead. A server has the streams of many clients.
    fn reach(&self) -> super::Reach {
        super::Reach::default()
    }

    /// Most bytes of the next page. A server makes pages shorter while it has little memory for answers.
    fn page_bytes_max(&self) -> usize {
        usize::MAX
    }

    /// Called for each strong read of several partitions, with the way in which it was proved. A server counts these.
    fn count_moment(&self, _how: &'static str) {}

    /// Called in its place if the read has reached its deadline because its rows were busy.
    fn note_failed_read(&self) {}

    /// The present time, if the caller may pause writes for such a read. Only nodes may.
    fn pause_stamp(&self) -> Option<Version> {
        None
    }

    /// Called with the bytes of each page that the router packs itself. A server counts these bytes until they are
    /// dropped, because it limits the memory that answers take.
    fn hold(&self, bytes: Bytes) -> Bytes {
        bytes
    }
}
