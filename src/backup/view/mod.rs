//! The cluster as a backup reads it: without the partitions that do not answer.
//!
//! When a request is slow, each partition is asked on its own. One that stays silent for some seconds becomes a *hole*, and
//! counts as empty from then on. If all are silent, the cluster is away, and none becomes a hole.

mod filter;
mod queues;

use super::{
    Cluster, Missing, Nodes, Shape,
    cluster::{insist, may_pass, mismatched},
    manifest::Ranges,
};
use filter::{Filter, Skip};
use futures_util::{
    StreamExt as _,
    future::{BoxFuture, Either, select},
    stream,
};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{KeyspaceId, PartitionId, Version},
};
use meridian_client::{
    Router,
    router::{RowWatch, Steps, WatchBatch},
};
use meridian_placement::Map;
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use std::{
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::time::{Instant, sleep};

/// The partitions are asked on their own when a request has taken this long.
const SLOW: Duration = Duration::from_secs(1);
/// A partition becomes a hole after this silence, or after the patience of the command if that is shorter. It is long enough
/// for several elections.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// Pause before a silent partition is asked again.
const PROBE_EVERY: Duration = Duration::from_millis(500);
/// Partitions that are asked at the same time.
const PROBES_AT_ONCE: usize = 1_024;

pub(crate) struct View<'a> {
    cluster: &'a dyn Cluster,
    /// `None`: the cluster has no nodes, and answers all requests itself.
    router: Option<Router<Filter>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The names and ids of the keyspaces that are read.
    keyspaces: Vec<(String, u64)>,
    holes: Vec<Missing>,
    /// Goes up with each change of the holes.
    revision: u64,
    /// What is left out besides the holes.
    skips: Vec<Skip>,
}

/// The changes of a keyspace between two versions.
pub(crate) struct Changes(RowWatch<Filter>);

impl<'a> View<'a> {
    /// `holes` are partitions that are known to be silent.
    pub(crate) fn new(cluster: &'a dyn Cluster, holes: Vec<Missing>) -> Self {
        let router = cluster.nodes().map(|nodes| Router::new(Filter::new(nodes)));
        Self { cluster, router, state: Mutex::new(State { holes, ..State::default() }) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state();
        let before = state.holes.clone();
        change(&mut state);
        let State { keyspaces, holes, revision, skips } = &mut *state;
        let id_of = |hole: &Missing| keyspaces.iter().find(|(name, _)| *name == hole.keyspace).map(|(_, id)| *id);
        holes.retain(|hole| hole.partition.is_some() && id_of(hole).is_some());
        holes.sort_by_key(|hole| (hole.keyspace.clone(), hole.span().start));
        *revision += u64::from(*holes != before);
        let holes =
            holes.iter().filter_map(|hole| Some(Skip { keyspace: id_of(hole)?, span: hole.span(), clears: true }));
        if let Some(router) = &self.router {
            *router.caller().skips() = holes.chain(skips.iter().cloned()).collect();
        }
    }

    pub(crate) fn nodes(&self) -> Option<&Nodes> {
        self.router.as_ref().map(|router| &router.caller().nodes)
    }

    pub(crate) fn map(&self) -> Option<Arc<Map>> {
        self.nodes().map(Nodes::map)
    }

    /// Names the keyspaces that are read from now on, and their holes. With `None`, the holes stay.
    pub(crate) fn choose<'s>(&self, shapes: impl Iterator<Item = &'s Shape>, holes: Option<&[Missing]>) {
        self.change(|state| {
            state.keyspaces = shapes.map(|shape| (shape.name.clone(), shape.id)).collect();
            state.holes = holes.unwrap_or(&state.holes).to_vec();
        });
    }

    /// Leaves out these positions of a keyspace, instead of those of the last call.
    pub(crate) fn leave_out(&self, keyspace: u64, ranges: &Ranges, clears: bool) {
        self.change(|state| state.skips = ranges.spans().map(|span| Skip { keyspace, span, clears }).collect());
    }

    pub(crate) fn holes(&self) -> Vec<Missing> {
        self.state().holes.clone()
    }

    /// A number that goes up with each change of the holes.
    pub(crate) fn revision(&self) -> u64 {
        self.state().revision
    }

    /// Executes an operation, and makes holes as far as it needs to.
    pub(crate) fn execute(&self, op: Op) -> BoxFuture<'_, Result<Answer, Error>> {
        let Some(router) = &self.router else { return self.cluster.execute(op) };
        let Nodes { deadline, patience, .. } = router.caller().nodes;
        Box::pin(async move {
            let attempt = || async {
                match op.clone() {
                    mut op @ (Op::Count(_) | Op::Snapshot(_)) => {
                        if let Op::Snapshot(request) = &mut op {
                            request.left_out = router.caller().left_out();
                        }
                        router.execute_in_steps(&mut op, &Steps::each_within(deadline)).await
                    }
                    mut op => router.execute_op(&mut op, Instant::now() + deadline).await,
                }
            };
            // Each turn adds a hole, so there are no more turns than partitions.
            loop {
                if let Some(result) = self.unless_hole(Box::pin(insist(patience, attempt))).await {
                    return result;
                }
            }
        })
    }

    /// Reads a page. One that is read ahead gets one attempt and makes no holes: its future may stand still for long.
    pub(crate) fn page(&self, scan: v1::ScanRequest, is_awaited: bool) -> BoxFuture<'_, Result<v1::ScanReply, Error>> {
        Box::pin(async move {
            let answer = match self.router.as_ref().filter(|_| !is_awaited) {
                Some(router) => {
                    router.execute_op(&mut Op::Scan(scan), Instant::now() + router.caller().nodes.deadline).await?
                }
                None => self.execute(Op::Scan(scan)).await?,
            };
            if let Answer::Scan(page) = answer { Ok(page) } else { Err(mismatched()) }
        })
    }

    /// Begins to read the changes of a keyspace.
    pub(crate) async fn changes(&self, keyspace: &str, since: Version, until: Version) -> Result<Changes, Error> {
        let router = self.router.as_ref();
        let router = router.ok_or_else(|| Error::new(ErrorKind::Internal, "only a running cluster has changes"))?;
        router.changes_between(keyspace.to_owned(), since, until).await.map(Changes)
    }

    /// The next changes, and the version up to which they are complete. `None`: there is a new hole.
    pub(crate) async fn next(&self, changes: &mut Changes) -> Option<Result<WatchBatch, Error>> {
        self.unless_hole(Box::pin(changes.0.next())).await
    }

    /// Runs `work`. If it is slow or fails because of silent partitions, these become holes, and the result is `None`.
    async fn unless_hole<T>(&self, mut work: BoxFuture<'_, Result<T, Error>>) -> Option<Result<T, Error>> {
        loop {
            let mut search = pin!(async {
                sleep(SLOW).await;
                self.add_holes().await
            });
            let error = match select(&mut work, search.as_mut()).await {
                Either::Left((Err(error), _)) if may_pass(&error) => error,
                Either::Left((result, _)) => return Some(result),
                Either::Right((true, _)) => return None,
                Either::Right((false, _)) => continue,
            };
            return (!search.await).then_some(Err(error));
        }
    }

    /// Asks all partitions that are no holes. Returns whether there are new holes.
    async fn add_holes(&self) -> bool {
        let Some(nodes) = self.nodes() else { return false };
        let (map, until) = (nodes.map(), Instant::now() + nodes.patience.min(SILENCE_MAX));
        let mut asked: Vec<Missing> = Vec::new();
        {
            let state = self.state();
            for keyspace in state.keyspaces.iter().filter_map(|(_, id)| map.keyspaces().get(&KeyspaceId(*id))) {
                let all = map.partitions_of(keyspace.id).map(|partition| Missing::of_partition(keyspace, partition));
                asked.extend(all.filter(|partition| !state.holes.contains(partition)));
            }
        }
        let count = asked.len();
        loop {
            asked = silent(nodes, asked).await;
            if asked.is_empty() || Instant::now() >= until {
                break;
            }
            sleep(PROBE_EVERY).await;
        }
        let before = self.revision();
        if asked.len() < count {
            self.change(|state| state.holes.extend(asked));
        }
        self.revision() != before
    }

    /// Asks the partitions of the holes once. Those that answer are no holes any more.
    pub(crate) async fn close_holes(&self) {
        let Some(nodes) = self.nodes() else { return };
        let asked = self.holes();
        let left = silent(nodes, asked.clone()).await;
        self.change(|state| state.holes.retain(|hole| left.contains(hole) || !asked.contains(hole)));
    }
}

/// Those of these partitions that do not answer now.
fn silent(nodes: &Nodes, partitions: Vec<Missing>) -> BoxFuture<'_, Vec<Missing>> {
    let probes = stream::iter(partitions).map(move |partition| async move {
        (!nodes.answers(PartitionId(partition.partition?)).await).then_some(partition)
    });
    Box::pin(probes.buffered(PROBES_AT_ONCE).filter_map(std::future::ready).collect())
}
