//! Splits: one partition becomes two.
//!
//! | step | who | where |
//! |---|---|---|
//! | 1. plan | the placement driver's leader, for a partition that is too large or too busy; or an operator | [`start_planned`], [`split_partition`] |
//! | 2. choose the key | the leader of the partition, which holds the rows | [`SplitPointService`] |
//! | 3. mark the map | the placement driver | [`Command::StartSplit`] |
//! | 4. decide | the leader of the partition writes the split to the partition's log | [`propose`], after [`sort`] |
//! | 5. create the child | every replica, when it applies that entry | [`crate::machines`], [`super::children`] |
//! | 6. report | the leader of the child, at first on the node of the parent's leader, once a quorum has the child | [`report_child`] |
//! | 7. finish | the placement driver adds the child to the map | [`Command::ReportSplit`] |
//!
//! [`crate::reconcile`] calls steps 4 and 6 whenever the map asks for them. So a step is repeated if its node fails or
//! its message is lost.
//!
//! A split for size waits in step 2 until the partition has its first snapshot. A split aborts the running snapshot, and a parent
//! takes none before its child has one. So a fast load would make a chain of children without files, and stay in the log.
//!
//! Invariant: the map contains a child only after a quorum of its members has the rows that it began with. So a replica
//! that is created later can begin empty, and gets these rows from the others. Only a [recovery](super::recovery) ends a split
//! earlier.

use crate::{
    Node, Partition,
    machines::{self, PartitionMachine},
};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use meridian_base::{
    effort,
    error::{Error, ErrorKind, Outcome},
    key::{DRIVER, NodeId, PartitionId, position},
    points::{self, Point},
};
use meridian_env as env;
use meridian_kv as kv;
use meridian_placement::{
    self as placement, Command, Map, SplitBy, SplitProposal,
    planner::split_point_by_work,
    planner::splits::{DIVIDED_COST, NoSplitPoint},
    pressure::{Pressure, Resource},
};
use meridian_raft::LeadershipCheck;
use meridian_transport::{
    Kind,
    endpoint::{Reply, Service},
};
use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, sleep, timeout_at};

/// Most time for a log entry to be applied.
const ENTRY_DEADLINE: Duration = Duration::from_secs(3);
/// Most time for an answer of the placement driver.
const DRIVER_DEADLINE: Duration = Duration::from_secs(3);
/// Most time for a leader to choose a key.
const SPLIT_POINT_DEADLINE: Duration = Duration::from_secs(2);
/// Most time for a split that the placement driver's leader has planned.
const PLANNED_DEADLINE: Duration = Duration::from_secs(5);
/// Pause before a leader is asked again that is not ready for a split.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(250);
/// A smaller hashed partition is split in about 10 ms without sorting.
const SORTED_ROWS_MIN: u64 = 50_000;
/// A shorter history has a few thousand changes at most, which the split sorts itself.
const SORTED_HISTORY_BYTES_MIN: u64 = effort::QUOTA_BYTES;

/// Where to split a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SplitAt {
    /// The child begins at this position.
    Position(Bytes),
    /// The leader chooses a key so that each half has about as many bytes, or as much work.
    Middle(SplitBy),
    /// In the middle of its bytes, once its rows are stored in a snapshot, and only if they have at least this many bytes.
    MiddleIfLarger(u64),
}

// A question for the split point ([`Kind::SplitPoint`]) is the partition's id (u64) and how to divide it (u8). The bytes of
// [`SplitAt::MiddleIfLarger`] may follow (u64).
const BY_BYTES: u8 = 0;
const BY_WORK: u8 = u8::MAX;

// The answer is one of these numbers (u8), the epoch of the partition's bounds (u64), and the position at which to
// split, or the reason why not.
const SPLIT_AT: u8 = 0;
const SPLIT_USELESS: u8 = 1;
/// Its epoch is 0.
const SPLIT_LATER: u8 = 2;

/// Chooses the key at which to split a partition that this node leads, or says why a split would not help.
pub(crate) struct SplitPointService(pub(crate) Weak<Node>);

impl Service for SplitPointService {
    fn handle(&self, _from: NodeId, mut body: Bytes, reply: Reply) {
        let Some(node) = self.0.upgrade() else { return };
        let (Ok(id), Ok(by)) = (body.try_get_u64(), body.try_get_u8()) else { return };
        let Some(here) = node.partition(PartitionId(id)).filter(|here| here.group().is_leader()) else { return };
        if let Some(why) = body.try_get_u64().ok().and_then(|bytes_min| reason_to_wait(&here, bytes_min)) {
            return reply.send(answer(SPLIT_LATER, 0, why.as_bytes()));
        }
        // In a task of its own, because it reads every row and would delay the frames that follow.
        env::spawn(async move {
            reply.send(if by == BY_BYTES { answer_by_bytes(&here) } else { answer_by_work(&node, &here) });
        });
    }
}

fn answer(kind: u8, bounds: u64, text: &[u8]) -> Bytes {
    [&[kind][..], &bounds.to_be_bytes(), text].concat().into()
}

/// Why a partition is not split for its size now.
fn reason_to_wait(here: &Partition, bytes_min: u64) -> Option<&'static str> {
    if here.group().state_bytes() < bytes_min {
        Some("it has become smaller since its size was reported")
    } else {
        here.group().hurry_before_split().then_some("it waits until its snapshot is stored")
    }
}

fn answer_by_bytes(here: &Partition) -> Bytes {
    match here.group().read(|machine, _| (machine.store().epoch(), machine.store().split_point())) {
        (bounds, Some(at)) => answer(SPLIT_AT, bounds, &at),
        (bounds, None) => answer(SPLIT_USELESS, bounds, b"it has no two rows to split between"),
    }
}

fn answer_by_work(node: &Node, here: &Partition) -> Bytes {
    match middle_of_work(node, here) {
        (bounds, Ok(at)) => answer(SPLIT_AT, bounds, &at),
        (_, Err(why @ NoSplitPoint::Unknown)) => answer(SPLIT_LATER, 0, why.to_string().as_bytes()),
        (bounds, Err(why)) => answer(SPLIT_USELESS, bounds, why.to_string().as_bytes()),
    }
}

/// The epoch of the partition's bounds, and the position that divides its requests into halves.
pub(crate) fn middle_of_work(node: &Node, here: &Partition) -> (u64, Result<Bytes, NoSplitPoint>) {
    let bounds_of = |machine: &PartitionMachine| {
        let store = machine.store();
        (store.epoch(), store.layout(), store.span().clone())
    };
    let (bounds, layout, span) = here.group().read(|machine, _| bounds_of(machine));

    // Some samples may be older than the latest split and lie in the other half.
    let mut samples = here.counters().samples();
    samples.retain(|sample| span.contains(&position(layout, &sample.first)));
    let positions: Vec<Bytes> = samples.iter().map(|sample| position(layout, &sample.first)).collect();
    let keys = samples.into_iter().filter_map(|sample| sample.bounds);
    let mut transactions: Vec<_> = keys.map(|keys| keys.map(|key| position(layout, &key))).collect();
    transactions.iter_mut().for_each(|pair| pair.sort_unstable());

    let point = match split_point_by_work(&span, &positions, &transactions) {
        Err(NoSplitPoint::Transactions) if is_dividing_worthwhile(node, here) => {
            split_point_by_work(&span, &positions, &[])
        }
        point => point,
    };
    (bounds, point)
}

/// Divided transactions cost CPU time. That pays if another resource is short, or if the cluster has many nodes to share it.
fn is_dividing_worthwhile(node: &Node, here: &Partition) -> bool {
    let map = node.routing.map();
    let members = map.partition(here.id).map(|known| known.target.as_slice()).unwrap_or_default();
    let lacks_bandwidth = |pressure: Pressure| matches!(pressure.resource(), Resource::Link | Resource::Disk);
    let nodes = map.nodes().values().filter(|other| other.standing.takes_replicas()).count();
    nodes >= DIVIDED_COST * members.len()
        || members.iter().filter_map(|member| node.machine_and_pressure(member.node).1).any(lacks_bandwidth)
}

/// Starts the splits that the placement driver's leader plans now. Each runs as a task of its own. Returns the
/// partitions that are due for a split, now or soon.
pub(crate) fn start_planned(node: &Arc<Node>, map: &Map, health: &placement::Liveness) -> BTreeSet<PartitionId> {
    let (planned, due) = {
        let mut state = node.soft_state.lock();
        let now_ms = state.now_ms();
        let state = &mut *state;
        let planned = state.splits.plan(map, health, &state.loads, now_ms);
        (planned, state.splits.due(now_ms))
    };
    for split in planned {
        let node = Arc::clone(node);
        env::spawn(async move { run_planned(&node, &split).await });
    }
    due
}

/// Removes the moves that must wait for a split. The planners propose them again, and `partition why` shows the wait.
pub(crate) fn postpone_large_moves(
    node: &Node,
    map: &Map,
    health: &placement::Liveness,
    decisions: &mut Vec<placement::Decision>,
) {
    let state = &mut *node.soft_state.lock();
    let now_ms = state.now_ms();
    let must_wait = |decision: &mut placement::Decision| {
        state.splits.must_split_before(&decision.step, map, health, &state.loads, now_ms)
    };

    for decision in decisions.extract_if(.., must_wait) {
        let result = "postponed until it is split, because it is too large for the new node".to_owned();
        state.decision_log.note(
            node.clock.wall_ms(),
            decision.partition(),
            "it moves".to_owned(),
            &decision.why,
            result,
        );
    }
}

async fn run_planned(node: &Node, split: &SplitProposal) {
    let id = split.partition;
    tracing::info!(partition = %id, why = %split.why, "splitting a partition");
    let at = split.bytes_min.map_or(SplitAt::Middle(split.by), SplitAt::MiddleIfLarger);
    let done = split_partition(node, id, at, Instant::now() + PLANNED_DEADLINE).await;
    let mut state = node.soft_state.lock();
    let now_ms = state.now_ms();
    let result = match done {
        Ok(child) => {
            state.splits.split_done(id, child, now_ms);
            state.loads.split(id, child);
            format!("done: the upper half is {child}")
        }
        Err(error) => {
            if error.kind() == ErrorKind::InvalidField {
                state.splits.split_useless(id, split.by, now_ms);
            }
            format!("not done: {}", error.message)
        }
    };
    state.decision_log.note(node.clock.wall_ms(), id, "it is split".to_owned(), &split.why, result);
}

/// Splits a partition, and waits until the map contains the new one. Returns the id of the new partition, which has the
/// keys from the split position on. Can be called on any node.
///
/// # Errors
/// When the partition cannot be split there. After `DEADLINE_EXCEEDED` the split may still happen.
#[inline(never)]
pub fn split_partition(
    node: &Node,
    id: PartitionId,
    at: SplitAt,
    deadline: Instant,
) -> BoxFuture<'_, Result<PartitionId, Error>> {
    Box::pin(async move {
        let mut asked: Option<Bytes> = None;
        let child = loop {
            let seen = node.routing.changes();
            // If the driver's answer to the last attempt was lost, the split may have happened.
            if let Some(child) = asked.as_ref().and_then(|at| partition_beginning_at(node, id, at)) {
                return Ok(child);
            }
            let (bounds, at) = match &at {
                SplitAt::Position(at) => (bounds_of(node, id)?, at.clone()),
                SplitAt::Middle(by) => ask_split_point(node, id, *by, None, deadline).await?,
                SplitAt::MiddleIfLarger(bytes) => {
                    ask_split_point(node, id, SplitBy::Bytes, Some(*bytes), deadline).await?
                }
            };
            until_quorum(node, id, deadline).await?;
            asked = Some(at.clone());
            match node.driver().execute(&Command::StartSplit { partition: id, bounds, at }, deadline).await {
                Ok(placement::Reply::Splitting { child }) => break child,
                Ok(other) => {
                    return Err(Error::new(ErrorKind::Internal, format!("the placement driver answered {other:?}")));
                }
                // The partition is changing in another way, or this node's map is old. The next map may allow the split.
                Err(error) if error.kind() == ErrorKind::WrongPartition => {
                    timeout_at(deadline, node.routing.changed_since(seen)).await.map_err(|_elapsed| error)?;
                }
                Err(error) => return Err(error),
            }
        };
        points::pass(Point::SplitStarted, id).await;

        loop {
            let seen = node.routing.changes();
            let map = node.routing.map();
            if map.partition(child).is_some() {
                return Ok(child);
            }
            if map.partition(id).is_none() {
                let message =
                    format!("partition {id} is gone: its keyspace was dropped, or it was merged with a neighbour");
                return Err(Error::field("partition", message));
            }
            timeout_at(deadline, node.routing.changed_since(seen)).await.map_err(|_elapsed| {
                let message = format!("partition {id} was not split before the deadline; the split continues");
                Error::new(ErrorKind::DeadlineExceeded, message).outcome(Outcome::Unknown)
            })?;
        }
    })
}

/// Waits until a quorum of a partition's members is in contact. Without one, a split or merge could begin but not end.
///
/// # Errors
/// `NO_QUORUM` at the deadline.
pub(super) async fn until_quorum(node: &Node, id: PartitionId, deadline: Instant) -> Result<(), Error> {
    loop {
        let members = node.routing.map().partition(id).map(|known| known.members.clone()).unwrap_or_default();
        if !node.liveness.quorum_lost(&members) {
            return Ok(());
        }
        if Instant::now() + ASK_AGAIN_AFTER >= deadline {
            return Err(node.liveness.no_leader(id, &members, Some(Outcome::NotApplied)));
        }
        sleep(ASK_AGAIN_AFTER).await;
    }
}

/// The partition of the same keyspace that begins at this position.
fn partition_beginning_at(node: &Node, id: PartitionId, at: &Bytes) -> Option<PartitionId> {
    let map = node.routing.map();
    let found = map.locate(map.partition(id)?.keyspace, at)?;
    (found.span.start == *at).then_some(found.id)
}

/// The epoch of a partition's bounds.
fn bounds_of(node: &Node, id: PartitionId) -> Result<u64, Error> {
    let map = node.routing.map();
    let partition = map.partition(id).filter(|partition| partition.id != DRIVER);
    partition.map(|partition| partition.epoch.bounds).ok_or_else(|| {
        let message = format!("there is no partition {id}; `meridian partition list` shows all");
        Error::field("partition", message)
    })
}

/// Asks the leader of a partition at which position to split it. Returns also the epoch of its bounds.
async fn ask_split_point(
    node: &Node,
    id: PartitionId,
    by: SplitBy,
    bytes_min: Option<u64>,
    deadline: Instant,
) -> Result<(u64, Bytes), Error> {
    bounds_of(node, id)?;
    let mut body = BytesMut::new();
    body.put_u64(id.0);
    body.put_u8(if by == SplitBy::Bytes { BY_BYTES } else { BY_WORK });
    bytes_min.into_iter().for_each(|bytes| body.put_u64(bytes));
    let body = body.freeze();
    let mut seen = node.routing.changes();
    loop {
        let leader = node.routing.leader(id).map(|leader| leader.node);
        if let Some(leader) = leader {
            let timeout = SPLIT_POINT_DEADLINE.min(deadline.saturating_duration_since(Instant::now()));
            let answered = node.endpoint.call_while_moving(leader, Kind::SplitPoint, body.clone(), timeout).await;
            if let Ok(mut answer) = answered
                && let (Ok(kind), Ok(bounds)) = (answer.try_get_u8(), answer.try_get_u64())
            {
                if kind == SPLIT_AT {
                    return Ok((bounds, answer));
                }
                let why = String::from_utf8_lossy(&answer);
                if kind == SPLIT_LATER {
                    // The planner proposes a split for work again if it is still needed.
                    if by == SplitBy::Work || Instant::now() + 2 * ASK_AGAIN_AFTER >= deadline {
                        let error = Error::new(ErrorKind::DeadlineExceeded, format!("partition {id}: {why}"));
                        return Err(error.outcome(Outcome::NotApplied));
                    }
                    sleep(ASK_AGAIN_AFTER).await;
                    continue;
                }
                return Err(Error::field("at", format!("partition {id}: {why}; name a key with --at")));
            }
        }
        if timeout_at(deadline, node.routing.changed_since(seen)).await.is_err() {
            let members = node.routing.map().partition(id).map(|p| p.members.clone()).unwrap_or_default();
            return Err(node.liveness.no_leader(id, &members, Some(Outcome::NotApplied)));
        }
        seen = node.routing.changes();
    }
}

/// Whether the map asks for a split of a partition that this node leads, and the partition's log does not contain it
/// yet.
pub(crate) fn is_due(node: &Node, partition: &placement::Partition) -> bool {
    let undecided =
        |here: Arc<Partition>| here.group().read(|machine, _| machine.store().epoch()) == partition.epoch.bounds;
    partition.split.is_some() && node.partition(partition.id).is_some_and(undecided)
}

/// Whether the map asks for a split for which this node's replica should sort its rows first.
pub(crate) fn is_unsorted(node: &Node, map: &Map, id: PartitionId) -> bool {
    let Some(pending) = map.partition(id).and_then(|partition| partition.split.as_ref()) else { return false };
    let Some(here) = node.partition(id) else { return false };
    let gauges = here.gauges();
    let is_large = gauges.rows >= SORTED_ROWS_MIN || gauges.history_bytes >= SORTED_HISTORY_BYTES_MIN;
    is_large && *here.sorted_for.lock() != Some(pending.child)
}

/// Sorts the history of a partition by its sides, and the rows of a hashed one, in steps. Then the split holds the lock only for a
/// moment. It stops when the split has been applied.
pub(crate) async fn sort(node: &Node, map: &Map, id: PartitionId) {
    let (Some(partition), Some(here)) = (map.partition(id), node.partition(id)) else { return };
    let Some(pending) = &partition.split else { return };
    *here.sorted_for.lock() = Some(pending.child);

    // The history goes first: it stays sorted, while writes undo the sorting of blocks.
    let mut has_unsorted_changes = true;
    let mut next_block = Some(Bytes::new());
    while let Some(from) = next_block.clone() {
        here.group().until_free().await;
        here.group().change_local(|machine| {
            if machine.store().epoch() != partition.epoch.bounds {
                next_block = None;
            } else if has_unsorted_changes {
                has_unsorted_changes = machine.sort_history_for_split(&pending.at);
            } else {
                next_block = machine.sort_for_split(&pending.at, &from);
            }
        });
        sleep(effort::PAUSE).await;
    }

    node.reconcile.notify_one();
}

/// Writes the split that the map asks for to the log of a partition that this node leads.
pub(crate) async fn propose(node: &Node, map: &Map, id: PartitionId) {
    let (Some(partition), Some(here)) = (map.partition(id), node.partition(id)) else { return };
    let Some(pending) = &partition.split else { return };
    let Some(leader) = pending.members.iter().find(|member| member.node == node.id()) else { return };
    let split = kv::Split {
        at: pending.at.clone(),
        child: pending.child,
        members: pending.members.clone(),
        leader: leader.id,
        map_version: map.version(),
    };
    let reshape = kv::Reshape {
        epoch: partition.epoch.bounds,
        term: here.group().leadership().term,
        change: kv::Change::Split(Box::new(split)),
    };
    points::pass(Point::SplitProposing, id).await;
    let deadline = Instant::now() + ENTRY_DEADLINE;
    // The child learns only from the log which scans need its rows.
    here.write_range_holds(deadline).await;
    if let Err(error) = here.group().write(reshape.encode(), deadline).await {
        tracing::info!(partition = %id, ?error, "a split was not decided yet");
        return;
    }
    tracing::info!(partition = %id, child = %pending.child, "the partition is split");
    points::pass(Point::SplitDecided, id).await;
    // The other replicas learn only with the next entry that this one is committed. The empty entry makes them create
    // the child at once.
    let _told_later = here.group().write(machines::empty_command(), deadline).await;
}

/// Reports a child that this node leads to the placement driver, once a quorum of its members has it.
pub(crate) async fn report_child(node: &Node, parent: PartitionId, child: PartitionId) {
    let Some(here) = node.partition(child) else { return };
    let deadline = Instant::now() + ENTRY_DEADLINE;
    // A new leader accepts no entry before a quorum has answered it once. The read index makes it ask the others at
    // once, because clients wait.
    if let Err(error) = here.group().read_index(LeadershipCheck::Quorum, deadline).await {
        tracing::info!(partition = %child, %error, "the new partition of a split has no quorum yet");
        return;
    }
    if let Err(error) = here.group().write(machines::empty_command(), deadline).await {
        tracing::info!(partition = %child, ?error, "the new partition of a split has no quorum yet");
        return;
    }

    points::pass(Point::ChildConfirmed, child).await;
    let command = Command::ReportSplit { partition: parent, child };
    match node.driver().execute(&command, Instant::now() + DRIVER_DEADLINE).await {
        Ok(_) => points::pass(Point::ChildReported, child).await,
        Err(error) => tracing::info!(partition = %child, %error, "a child is not reported yet"),
    }
}
