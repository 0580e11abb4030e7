//! A client whose nodes are at different distances, and which sends bundles.

use super::FakeCluster;
use crate::{
    router::{Awaited, Caller, Outgoing, Question, Router},
    routing::Routing,
};
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind, Hint},
    key::{Layout, NodeId, PartitionId},
};
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use parking_lot::Mutex;
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

/// The way to a [`FakeCluster`].
pub(super) struct Sites {
    pub(super) fake: Arc<FakeCluster>,
    /// Added to the round trips to the nodes 1, 2 and 3.
    pub(super) delays_ms: [u64; 3],
    /// Whether the caller is like a node, which knows its round trips.
    pub(super) knows_round_trips: bool,
    /// A node that answers pings, and refuses linearizable and bounded reads.
    pub(super) isolated: Mutex<Option<u64>>,
    pub(super) pings: Mutex<Vec<u64>>,
    pub(super) prepared: Mutex<Vec<u64>>,
    /// The partition and the size of each bundle.
    pub(super) bundles: Mutex<Vec<(u64, usize)>>,
}

impl Sites {
    /// Node 1 leads, and the router knows that of the first partition.
    pub(super) fn new(delays_ms: [u64; 3], split_at: &[Bytes]) -> Self {
        let fake = FakeCluster::new(Layout::Ordered, split_at);
        fake.routing.learn(&Hint { partition: PartitionId(1), leader: Some(NodeId(1)), term: 1, map_version: 0 });
        Self {
            fake,
            delays_ms,
            knows_round_trips: false,
            isolated: Mutex::default(),
            pings: Mutex::default(),
            prepared: Mutex::default(),
            bundles: Mutex::default(),
        }
    }

    pub(super) fn router(delays_ms: [u64; 3]) -> Router<Self> {
        Router::new(Self::new(delays_ms, &[]))
    }

    fn delay(&self, node: NodeId) -> Duration {
        Duration::from_millis(self.delays_ms[node.0 as usize - 1])
    }
}

impl Caller for Sites {
    async fn call(&self, to: NodeId, question: Question<'_>, deadline: Instant) -> Result<v1::Reply, Error> {
        question.send_by(self, to, deadline).await
    }

    async fn send(&self, to: NodeId, request: Outgoing<'_>, deadline: Instant) -> Result<op::Reply, Error> {
        sleep(self.delay(to)).await;
        let is_eventual = request.op.options().is_some_and(|all| all.consistency() == v1::Consistency::Eventual);
        if request.pinged().is_some() {
            self.pings.lock().push(to.0);
        } else if *self.isolated.lock() == Some(to.0) && !is_eventual {
            self.fake.state.lock().calls.push((to.0, "refused"));
            let error = Error::new(ErrorKind::NoQuorum, "isolated");
            return Ok(op::Reply { id: 0, result: Some(Answer::Error((&error).into())) });
        }
        self.fake.send(to, request, deadline).await
    }

    fn send_bundle(&self, to: NodeId, route: v1::Route, writes: &[Op], deadline: Instant) -> Option<Vec<Awaited<'_>>> {
        self.bundles.lock().push((route.partition, writes.len()));
        let send = |op: Op| -> Awaited<'_> {
            let fake = Arc::clone(&self.fake);
            let sent =
                meridian_env::spawn(
                    async move { fake.send(to, Outgoing { route: Some(route), op: &op }, deadline).await },
                );
            Box::pin(async { sent.await.unwrap() })
        };
        Some(writes.iter().cloned().map(send).collect())
    }

    fn prepare(&self, node: NodeId) {
        self.prepared.lock().push(node.0);
    }

    fn routing(&self) -> &Routing {
        &self.fake.routing
    }

    async fn refresh(&self, _than: u64) {
        self.fake.publish();
    }

    fn prefer(&self) -> Option<NodeId> {
        None
    }

    fn round_trip_to(&self, node: NodeId) -> Option<Duration> {
        self.knows_round_trips.then(|| self.delay(node))
    }

    fn needs_pings(&self) -> bool {
        !self.knows_round_trips
    }
}
