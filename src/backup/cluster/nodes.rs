//! Requests to single replicas, and their retries.

use futures_util::future::BoxFuture;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{Layout, NodeId, PartitionId},
};
use meridian_client::{Caller, Router, Routing, query, router::Outgoing};
use meridian_placement::Map;
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use std::{fmt, sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// How long [`Nodes::answers`] waits for one replica.
const PROBE_DEADLINE: Duration = Duration::from_secs(2);
/// In a larger cluster, the chosen keyspaces may need only a few of the nodes.
const PREPARED_NODES_MAX: usize = 16;

/// Whether the same request may succeed later.
pub(crate) fn may_pass(error: &Error) -> bool {
    error.is_retryable()
        || error.outcome == Some(Outcome::Unknown)
        || matches!(error.kind(), ErrorKind::DeadlineExceeded | ErrorKind::SessionExpired)
}

/// Repeats an attempt after errors that may pass, with growing pauses. So an overloaded cluster slows the command down.
pub(crate) async fn insist<T, E: Into<Error>, F: Future<Output = Result<T, E>>>(
    patience: Duration,
    attempt: impl Fn() -> F,
) -> Result<T, Error> {
    let (until, mut pause) = (Instant::now() + patience, PAUSE_MIN);
    loop {
        let error = match attempt().await.map_err(Into::into) {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };
        if !may_pass(&error) || Instant::now() >= until {
            return Err(error);
        }
        sleep(pause.max(Duration::from_millis(error.retry_after_ms.into())).min(PAUSE_MAX)).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

/// A [`Caller`] of any type.
pub(crate) trait Link: Send + Sync {
    fn send<'a>(&'a self, to: NodeId, request: Outgoing<'a>, until: Instant)
    -> BoxFuture<'a, Result<op::Reply, Error>>;

    fn routing(&self) -> &Routing;

    fn refresh(&self, than: u64) -> BoxFuture<'_, ()>;

    fn round_trip(&self) -> Duration;

    fn prepare(&self, node: NodeId);
}

impl<C: Caller> Link for Router<C> {
    fn send<'a>(
        &'a self,
        to: NodeId,
        request: Outgoing<'a>,
        until: Instant,
    ) -> BoxFuture<'a, Result<op::Reply, Error>> {
        Box::pin(self.caller().send(to, request, until))
    }

    fn routing(&self) -> &Routing {
        self.caller().routing()
    }

    fn refresh(&self, than: u64) -> BoxFuture<'_, ()> {
        Box::pin(self.caller().refresh(than))
    }

    fn round_trip(&self) -> Duration {
        self.caller().round_trip()
    }

    fn prepare(&self, node: NodeId) {
        self.caller().prepare(node);
    }
}

/// The nodes of a running cluster, and its map.
#[derive(Clone)]
pub struct Nodes {
    pub(crate) link: Arc<dyn Link>,
    /// Most time for one request.
    pub(crate) deadline: Duration,
    /// How long a request is repeated.
    pub(crate) patience: Duration,
}

impl fmt::Debug for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Nodes").finish_non_exhaustive()
    }
}

impl Nodes {
    /// The nodes that a router reaches. One request may take `deadline`, and is repeated for `patience`.
    #[must_use]
    pub fn new<C: Caller>(router: Router<C>, deadline: Duration, patience: Duration) -> Self {
        Self { link: Arc::new(router), deadline, patience }
    }

    pub(crate) fn map(&self) -> Arc<Map> {
        self.link.routing().map()
    }

    /// Begins to connect to the nodes of a small cluster, so that their handshakes do not follow one another.
    pub(crate) fn prepare(&self) {
        let map = self.map();
        if map.node_count() <= PREPARED_NODES_MAX {
            map.nodes().values().filter(|node| node.standing.is_present()).for_each(|node| self.link.prepare(node.id));
        }
    }

    /// Asks the replicas of a partition for its time, as a snapshot does. False if none can tell it. An overloaded replica
    /// counts as an answer, and so does an error for which waiting does not help.
    pub(crate) async fn answers(&self, id: PartitionId) -> bool {
        let map = self.map();
        let Some(partition) = map.partition(id) else { return true };
        let Some(keyspace) = map.keyspaces().get(&partition.keyspace) else { return true };
        let range = (keyspace.layout == Layout::Ordered).then(|| query::range_of_span(&partition.span));
        let op = Op::Watch(op::Watch { keyspace: keyspace.name.clone(), range, ..Default::default() });
        let request = Outgoing { route: Some(v1::Route { partition: id.0, tokens: None }), op: &op };
        let leader = self.link.routing().leader(id).map(|leader| leader.node);
        let mut nodes: Vec<NodeId> = partition.members.iter().map(|member| member.node).collect();
        nodes.sort_by_key(|node| Some(*node) != leader);
        for node in nodes {
            let error =
                match self.link.send(node, request, Instant::now() + PROBE_DEADLINE + 4 * self.link.round_trip()).await
                {
                    Ok(op::Reply { result: Some(Answer::Error(error)), .. }) => error.into(),
                    Ok(_) => return true,
                    Err(error) => error,
                };
            if matches!(error.kind(), ErrorKind::Overloaded | ErrorKind::RateLimited) || !may_pass(&error) {
                return true;
            }
        }
        false
    }
}
