//! Merges: two neighbours become one partition. The left one takes in the rows of the right one.
//!
//! | step | who | where |
//! |---|---|---|
//! | 1. plan | the placement driver's leader, for neighbours that are small and idle; or an operator | [`start_planned`], [`merge_partitions`] |
//! | 2. mark the map | the placement driver marks both partitions | [`Command::StartMerge`], [`placement::PendingMerge`] |
//! | 3. seal | the right leader writes a seal to its log, when the left leader asks: no more writes. It answers with its state | [`MergeStateService`] |
//! | 4. absorb | the left leader writes this state to its own log | [`take_step`] |
//! | 5. finish | the left leader reports what its log has decided; the placement driver removes the right partition | [`Command::ReportMerge`] |
//!
//! If this takes too long, the placement driver's leader cancels the merge ([`Timeouts`]). The left leader then writes
//! a fence to its log, which makes a late step 4 ineffective, and reports that. The right partition unseals itself.
//!
//! No state is kept between the steps: [`step`] derives the next one from the map and from the partition's log.
//!
//! Invariants:
//! * the right partition is sealed only when the left leader asks for it;
//! * the left partition absorbs only a state that was sealed for the same merge. Only a newer map that no longer asks
//!   for the seal ends it, and the driver makes such a map only after the fence. So no write can change the state
//!   between the seal and step 4, whichever replica leads;
//! * the driver starts no merge by itself that would shorten the history which the keyspace asks for. If the history
//!   grows after the start, the right leader refuses its state, unless an operator has asked it for the merge;
//! * after a merge was cancelled, the leader of the sealed partition unseals it, and it serves clients again.

pub(super) mod step;

pub(crate) use step::Step;

use super::split::until_quorum;
use crate::{
    Node, Partition,
    machines::{self, DriverMachine},
};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::future::BoxFuture;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{KeyspaceId, NodeId, PartitionId, version_at},
    plant::{Bug, planted},
    points::{self, Point},
};
use meridian_env as env;
use meridian_kv as kv;
use meridian_placement::{self as placement, Command, Map, MergeProposal, MergeTask, limits::MERGE_BYTES_MAX};
use meridian_raft::Group;
use meridian_transport::{
    Kind,
    endpoint::{Reply, Service},
};
use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::{Instant, timeout_at};

/// A merge that takes longer is cancelled, because clients of the right partition wait meanwhile.
const MERGE_TIME_MAX: Duration = Duration::from_secs(2);
/// On long links and slow disks, the limits of a merge grow by the time of this many commits. A thin link needs no more
/// time: the left leader absorbs a state that is on its way before it looks at a cancellation.
const COMMITS: u32 = 8;
/// Most time for a log entry to be applied.
const ENTRY_DEADLINE: Duration = Duration::from_secs(3);
/// Most time for the right leader to answer with its state, which it may have to seal first. A leader takes one step at
/// a time. So a fence may have to wait this long for such an answer.
const STATE_DEADLINE: Duration = Duration::from_millis(1_500);
/// Most time for a leader to answer with the size of its partition.
const SIZE_DEADLINE: Duration = Duration::from_secs(2);
/// Most time for an answer of the placement driver.
const DRIVER_DEADLINE: Duration = Duration::from_secs(3);
/// Most time for a merge that the placement driver's leader has planned.
const PLANNED_DEADLINE: Duration = Duration::from_secs(10);

/// Most bytes of changes that a partition takes with it, for those who watch its rows.
const HISTORY_BYTES_MAX: u64 = MERGE_BYTES_MAX / 2;

/// In a question for the state ([`Kind::MergeState`]): asks only for the size, and seals nothing.
const SIZE_ONLY: u64 = u64::MAX;

/// In the answer to [`SIZE_ONLY`]: the partition cannot take along all the history that its keyspace asks for.
const SHORTENS_HISTORY: &[u8] = &[1];

/// After a question for the size: an operator asks for the merge, so it may shorten the history.
const BY_OPERATOR: u8 = 1;
/// For how long a leader remembers [`BY_OPERATOR`]. The next leader does not know of it, and may refuse the merge.
const BY_OPERATOR_FOR: Duration = Duration::from_secs(10);

/// Who wants a merge.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Planner,
    Operator,
}

/// What the leader of the right partition is asked.
#[derive(Clone, Copy)]
enum Question {
    Size(Origin),
    /// With the map version that asked for the merge.
    State(u64),
}

/// Answers with the size of a partition that this node leads and, for a merge, seals it and answers with its state.
///
/// The question is the partition's id (u64) and the map version that asked for the merge (u64). The answer is the size
/// in bytes (u64) and the state, which is empty if it is too large. To a question for the size only, [`SHORTENS_HISTORY`] can
/// follow the size instead. [`BY_OPERATOR`] can follow the question.
pub(crate) struct MergeStateService(pub(crate) Weak<Node>);

impl Service for MergeStateService {
    fn handle(&self, _from: NodeId, mut body: Bytes, reply: Reply) {
        let Some(node) = self.0.upgrade() else { return };
        let (Ok(id), Ok(since)) = (body.try_get_u64(), body.try_get_u64()) else { return };
        if body.first() == Some(&BY_OPERATOR)
            && let Some(here) = node.partition(PartitionId(id))
        {
            *here.operator_merges_until.lock() = Some(Instant::now() + BY_OPERATOR_FOR);
        }
        env::spawn(async move {
            let Some((bytes, state)) = seal_and_export(&node, PartitionId(id), since).await else { return };
            let mut out = BytesMut::with_capacity(8 + state.len());
            out.put_u64(bytes);
            out.put(state);
            reply.send(out.freeze());
        });
    }
}

async fn seal_and_export(node: &Node, id: PartitionId, since: u64) -> Option<(u64, Bytes)> {
    let here = node.partition(id).filter(|here| here.group().is_leader())?;
    let (bytes, sealed) = here.group().read(|machine, _| {
        let store = machine.store();
        (store.bytes() + store.session_bytes(), store.sealed())
    });
    if since == SIZE_ONLY && bytes <= MERGE_BYTES_MAX && shortens_history(node, &here) {
        return Some((bytes, Bytes::from_static(SHORTENS_HISTORY)));
    }
    if since == SIZE_ONLY || bytes > MERGE_BYTES_MAX {
        return Some((bytes, Bytes::new()));
    }
    timeout_at(Instant::now() + ENTRY_DEADLINE, node.map_at_least(since)).await.ok()?;
    if sealed.is_none_or(|at| at < since) {
        let map = node.routing.map();
        let (partition, seal) = step::sealing(&map, id, since)?;
        propose(node, partition, seal).await?;
        points::pass(Point::MergeSealed, id).await;
    }
    let may_shorten = here.operator_merges_until.lock().is_some_and(|until| Instant::now() < until)
        || planted(Bug::MergeShortensHistory);
    if !may_shorten && shortens_history(node, &here) {
        return Some((MERGE_BYTES_MAX + 1, Bytes::new()));
    }
    let state = here.group().read(|machine, _| {
        let store = machine.store();
        store.sealed().is_some_and(|at| at >= since).then(|| export(store))
    })?;
    let bytes = state.len() as u64;
    Some((bytes, if bytes > MERGE_BYTES_MAX { Bytes::new() } else { state }))
}

/// The state of a sealed partition, with what it remembers for watchers as far as there is room.
fn export(store: &kv::Store) -> Bytes {
    let state = store.export_with_history(HISTORY_BYTES_MAX);
    if state.len() as u64 <= MERGE_BYTES_MAX { state } else { store.export_with_history(0) }
}

/// Whether [`export`] would leave out changes that the keyspace or a scan still asks for.
fn shortens_history(node: &Node, here: &Partition) -> bool {
    let ends_scan = |store: &kv::Store| store.holds_ranges() && store.history_bytes() > HISTORY_BYTES_MAX;
    if here.group().read(|machine, _| ends_scan(machine.store())) {
        return true;
    }

    let history_ms = history_ms_of(node, here.id);
    let asked_after = version_at(node.now_ms().saturating_sub(history_ms));
    history_ms > 0
        && here.group().read(|machine, _| match machine.store().history_bytes_after(asked_after, HISTORY_BYTES_MAX) {
            // All replicas of the left partition get the history of this one replica.
            _ if machine.store().is_history_shortened_after(asked_after) => true,
            0 => false,
            1..=HISTORY_BYTES_MAX => {
                machine.store().export_with_history(HISTORY_BYTES_MAX).len() as u64 > MERGE_BYTES_MAX
            }
            _ => true,
        })
}

fn history_ms_of(node: &Node, id: PartitionId) -> u64 {
    let map = node.routing.map();
    map.partition(id).map_or(0, |partition| map.history_ms(partition.keyspace))
}

/// Asks the leader of a partition. Returns the size and the rest of the answer.
async fn ask_state(node: &Node, id: PartitionId, question: Question, timeout: Duration) -> Option<(u64, Bytes)> {
    let leader = node.routing.leader(id)?;
    let mut body = BytesMut::with_capacity(17);
    body.put_u64(id.0);
    body.put_u64(if let Question::State(since) = question { since } else { SIZE_ONLY });
    if matches!(question, Question::Size(Origin::Operator)) {
        body.put_u8(BY_OPERATOR);
    }
    let mut answer =
        node.endpoint.call_while_moving(leader.node, Kind::MergeState, body.freeze(), timeout).await.ok()?;
    Some((answer.try_get_u64().ok()?, answer))
}

/// Writes a change of bounds to the log of a partition that this node leads. It applies only if the bounds still have
/// the epoch that the map knows. `None` if it was not decided in time.
async fn propose(node: &Node, partition: &placement::Partition, change: kv::Change) -> Option<()> {
    let here = node.partition(partition.id)?;
    let term = here.group().leadership().term;
    let reshape = kv::Reshape { epoch: partition.epoch.bounds, term, change };
    match here
        .group()
        .write(reshape.encode(), Instant::now() + ENTRY_DEADLINE + COMMITS * here.group().commit_time())
        .await
    {
        Ok(_) => Some(()),
        Err(error) => {
            tracing::info!(partition = %partition.id, ?error, "a step of a merge was not decided yet");
            None
        }
    }
}

/// The next step for a partition that this node leads, if it is being merged or has to undo a merge.
pub(crate) fn next_step(node: &Node, map: &Map, partition: &placement::Partition) -> Option<Step> {
    let here = node.partition(partition.id)?;
    here.group().read(|machine, _| step::step(map.version(), partition, machine.store()))
}

pub(crate) async fn take_step(node: &Node, map: &Map, id: PartitionId, step: Step) {
    let Some(partition) = map.partition(id) else { return };
    let decided = match step {
        Step::Absorb => absorb(node, map, partition).await,
        Step::Propose(change) => propose(node, partition, change).await,
        // The next map shows whether the report has arrived.
        Step::Report(command) => {
            points::pass(Point::MergeReporting, id).await;
            report(node, &command).await;
            return points::pass(Point::MergeReported, id).await;
        }
    };
    if decided.is_some() {
        node.reconcile.notify_one();
    }
}

async fn report(node: &Node, command: &Command) {
    if let Err(error) = node.driver().execute(command, Instant::now() + DRIVER_DEADLINE).await {
        tracing::info!(?command, %error, "a step of a merge was not reported to the placement driver yet");
    }
}

/// Asks the right leader to seal its partition, and writes the sealed state to the log of the left one. `None` if that
/// failed.
async fn absorb(node: &Node, map: &Map, partition: &placement::Partition) -> Option<()> {
    let (id, merge) = (partition.id, partition.merge.as_ref()?);
    let right = map.partition(merge.with)?;
    let patience = STATE_DEADLINE + COMMITS / 2 * node.partition(id)?.group().commit_time();
    let (bytes, state) = ask_state(node, right.id, Question::State(merge.map_version), patience).await?;
    if bytes > MERGE_BYTES_MAX {
        tracing::info!(partition = %id, right = %right.id, bytes, "the right partition or its history is too large to be merged");
        report(node, &Command::CancelMerge { pair: [id, right.id] }).await;
        return None;
    }
    let mut restore = kv::Restore::new();
    match restore.feed(&state).and_then(|()| restore.finish()) {
        Ok(store) if *store.span() == right.span => {}
        Ok(store) => {
            let span = store.span();
            tracing::error!(right = %right.id, ?span, "the sealed partition has other bounds than the map says");
            return None;
        }
        Err(error) => {
            tracing::error!(right = %right.id, %error, "the state of the sealed partition cannot be read");
            return None;
        }
    }
    points::pass(Point::MergeStateReceived, id).await;
    propose(node, partition, kv::Change::Absorb { state }).await?;
    tracing::info!(partition = %id, right = %right.id, bytes, "merged");
    points::pass(Point::MergeAbsorbed, id).await;
    // The other replicas learn only with the next entry that this one is committed. The empty entry makes them serve
    // the new rows at once.
    let here = node.partition(id)?;
    let _told_later = here.group().write(machines::empty_command(), Instant::now() + ENTRY_DEADLINE).await;
    Some(())
}

/// Starts the merges that the placement driver's leader plans now. Each runs as a task of its own.
pub(crate) fn start_planned(node: &Arc<Node>, map: &Map) {
    let planned = {
        let mut state = node.soft_state.lock();
        let now_ms = state.now_ms();
        let state = &mut *state;
        state.merges.plan(map, &state.loads, now_ms)
    };
    for merge in planned {
        let node = Arc::clone(node);
        env::spawn(async move { run_planned(&node, &merge).await });
    }
}

async fn run_planned(node: &Node, merge: &MergeProposal) {
    let MergeProposal { left, right, why } = merge;
    let result = if keeps_history(node, *right).await {
        tracing::info!(%left, %right, %why, "merging two partitions");
        match merge_for(Origin::Planner, node, *left, Some(*right), Instant::now() + PLANNED_DEADLINE).await {
            Ok(_) => "done".to_owned(),
            Err(error) => format!("not done: {}", error.message),
        }
    } else {
        format!("not done: it could shorten the history of {right}")
    };
    let mut state = node.soft_state.lock();
    state.decision_log.note(node.clock.wall_ms(), *left, format!("{right} is merged into it"), why, result);
}

/// Whether the leader of the right partition says that a merge keeps the history that the keyspace asks for.
async fn keeps_history(node: &Node, right: PartitionId) -> bool {
    history_ms_of(node, right) == 0
        || planted(Bug::MergeShortensHistory)
        || ask_state(node, right, Question::Size(Origin::Planner), SIZE_DEADLINE)
            .await
            .is_some_and(|(_, rest)| rest != SHORTENS_HISTORY)
}

/// Merges a partition with a neighbour, by default the right one, and waits until the map shows it. Returns the
/// partition that remains and the one that is gone. Can be called on any node.
///
/// # Errors
/// When the two cannot be merged, or the merge was cancelled. After `DEADLINE_EXCEEDED` it may still happen.
#[inline(never)]
pub fn merge_partitions(
    node: &Node,
    id: PartitionId,
    with: Option<PartitionId>,
    deadline: Instant,
) -> BoxFuture<'_, Result<[PartitionId; 2], Error>> {
    Box::pin(async move { merge_for(Origin::Operator, node, id, with, deadline).await })
}

async fn merge_for(
    origin: Origin,
    node: &Node,
    id: PartitionId,
    with: Option<PartitionId>,
    deadline: Instant,
) -> Result<[PartitionId; 2], Error> {
    let mut asked: Option<([PartitionId; 2], KeyspaceId)> = None;
    let (pair, since) = loop {
        let seen = node.routing.changes();
        // If the driver's answer to the last attempt was lost, the merge may have happened. Then `id` has another
        // neighbour.
        if let Some((pair, keyspace)) = asked
            && node.routing.map().partition(pair[1]).is_none()
        {
            return check_merged(node, pair, keyspace);
        }
        let (pair, bounds) = neighbours(node, id, with)?;
        check_size(node, pair[1], origin, deadline).await?;
        for side in pair {
            until_quorum(node, side, deadline).await?;
        }
        asked = node.routing.map().partition(pair[1]).map(|right| (pair, right.keyspace));
        match node.driver().execute(&Command::StartMerge { pair, bounds }, deadline).await {
            Ok(placement::Reply::Merging { map_version: since }) => break (pair, since),
            Ok(other) => {
                return Err(Error::new(ErrorKind::Internal, format!("the placement driver answered {other:?}")));
            }
            // A partition is changing in another way, or this node's map is old. The next map may allow the merge.
            Err(error) if error.kind() == ErrorKind::WrongPartition => {
                timeout_at(deadline, node.routing.changed_since(seen)).await.map_err(|_elapsed| error)?;
            }
            Err(error) => return Err(error),
        }
    };
    points::pass(Point::MergeStarted, id).await;

    let ([left, right], keyspace) = (pair, asked.map_or_else(KeyspaceId::default, |(_, keyspace)| keyspace));
    loop {
        let seen = node.routing.changes();
        let map = node.routing.map();
        if map.version() >= since {
            let Some(partition) = map.partition(right) else { return check_merged(node, pair, keyspace) };
            if partition.merge.as_ref().is_none_or(|merge| merge.map_version != since) {
                let message = format!(
                    "merging {right} into {left} took longer than {} s, or {right} has grown beyond {MERGE_BYTES_MAX} \
                     bytes; it was withdrawn, and both are as before",
                    MERGE_TIME_MAX.as_secs()
                );
                return Err(Error::new(ErrorKind::Overloaded, message).outcome(Outcome::NotApplied));
            }
        }
        timeout_at(deadline, node.routing.changed_since(seen)).await.map_err(|_elapsed| {
            let message = format!("{right} was not merged into {left} before the deadline; the merge continues");
            Error::new(ErrorKind::DeadlineExceeded, message).outcome(Outcome::Unknown)
        })?;
    }
}

/// Explains why the right one of two neighbours is gone: the two were merged, unless their keyspace was dropped.
fn check_merged(node: &Node, pair: [PartitionId; 2], keyspace: KeyspaceId) -> Result<[PartitionId; 2], Error> {
    if node.routing.map().keyspaces().contains_key(&keyspace) {
        return Ok(pair);
    }
    let message = format!("{} and {} are gone: their keyspace was dropped", pair[0], pair[1]);
    Err(Error::field("partition", message))
}

/// A partition and its neighbour, the left one first, with the epochs of their bounds.
fn neighbours(node: &Node, id: PartitionId, with: Option<PartitionId>) -> Result<([PartitionId; 2], [u64; 2]), Error> {
    let map = node.routing.map();
    let known = |field: &'static str, id: PartitionId| {
        let unknown = || format!("there is no partition {id}; `meridian partition list` shows all");
        map.partition(id).ok_or_else(|| Error::field(field, unknown()))
    };
    let one = known("partition", id)?;
    let other = match (with, &one.span.end) {
        (Some(with), _) => known("with", with)?,
        (None, Some(end)) => map.locate(one.keyspace, end).expect("a map has no gaps"),
        (None, None) => {
            let message = format!("{id} is the last of its keyspace; name the neighbour before it as the other one");
            return Err(Error::field("with", message));
        }
    };
    let (left, right) = if one.span.start <= other.span.start { (one, other) } else { (other, one) };
    Ok(([left.id, right.id], [left.epoch.bounds, right.epoch.bounds]))
}

/// Refuses a right partition that is too large. If its leader does not answer, the merge itself finds out.
async fn check_size(node: &Node, right: PartitionId, origin: Origin, deadline: Instant) -> Result<(), Error> {
    let timeout = SIZE_DEADLINE.min(deadline.saturating_duration_since(Instant::now()));
    let Some((bytes, _)) = ask_state(node, right, Question::Size(origin), timeout).await else { return Ok(()) };
    if bytes <= MERGE_BYTES_MAX {
        return Ok(());
    }
    let message = format!(
        "{right} holds {bytes} bytes of rows and remembered answers; at most {MERGE_BYTES_MAX} are merged into a neighbour"
    );
    Err(Error::field("partition", message).with("bytes", bytes).with("limit", MERGE_BYTES_MAX))
}

/// Lets the placement driver's leader cancel merges that take too long.
#[derive(Default)]
pub(crate) struct Timeouts {
    /// Version of the map from which `merges` was updated last.
    version: u64,
    /// The merges in the map that are not cancelled, with the time at which this leader first saw them. The key is the
    /// map version that asked for the merge.
    merges: BTreeMap<u64, ([PartitionId; 2], Instant)>,
}

impl Timeouts {
    /// Cancels the merges that have taken longer than [`MERGE_TIME_MAX`].
    pub(crate) async fn cancel_late(&mut self, group: &Group<DriverMachine>) {
        let now = Instant::now();
        group.read(|machine, _| self.update(machine.state().map(), now));
        for (pair, began) in self.merges.values() {
            if now.duration_since(*began) < MERGE_TIME_MAX + COMMITS * group.commit_time() {
                continue;
            }
            tracing::info!(left = %pair[0], right = %pair[1], "a merge takes too long; it is cancelled");
            let command = Command::CancelMerge { pair: *pair }.encode();
            if let Err(error) = group.write(command, now + DRIVER_DEADLINE).await {
                tracing::debug!(?error, "a merge was not withdrawn yet");
                return;
            }
        }
    }

    fn update(&mut self, map: &Map, now: Instant) {
        if std::mem::replace(&mut self.version, map.version()) == map.version() {
            return;
        }
        let merges =
            map.partition_table().values().filter_map(|partition| Some((partition.id, partition.merge.as_ref()?)));
        let asked: BTreeMap<u64, [PartitionId; 2]> = merges
            .filter(|(_, merge)| merge.task == MergeTask::Absorb)
            .map(|(id, merge)| (merge.map_version, [id, merge.with]))
            .collect();
        self.merges.retain(|since, _| asked.contains_key(since));
        for (since, pair) in asked {
            self.merges.entry(since).or_insert((pair, now));
        }
    }
}
