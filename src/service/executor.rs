//! Executes requests that name their partition, on this node's replica of it.
//!
//! If the node has no such replica, or the replica does not hold the keys, the request fails and the error names a
//! better node.
//!
//! * A read first waits until the replica is as fresh as its consistency asks for (`read_point`). Then it looks at the
//!   rows, under a lock that keeps log entries from being applied meanwhile. Whether the keys belong to the partition
//!   is checked under the same lock, so a split cannot come between the check and the read. Reads by key are in
//!   `reads`, scans and counts in `scans`.
//! * A write goes to the queue of the partition's leader (`writes`). If its rows lie in several partitions, this node
//!   coordinates it (`across`).
//!
//! Requests that are [`alike`] are executed together. They wait once for the state that they need, and each gets its
//! own answer.

use super::{
    commits::Carrier,
    convert::{self, Rules},
    pages::Pages,
    read_point::{self, Freshness, InMap, SharedCheck},
    read_stats::ReadStats,
    request_counts::{Counts, RequestCounts},
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{KeyspaceId, PartitionId, VERSION_COUNTER_BITS},
};
use meridian_client::{
    consistency::ReadLevel,
    query,
    router::Outgoing,
    token::{Seen, SessionToken},
};
use meridian_kv as kv;
use meridian_node::{Node, Partition, ResponseBudget, config::Limits};
use meridian_placement::{LEASES_KEYSPACE, Map, is_etcd_store};
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use meridian_telemetry::{self as telemetry, traces::Span};
use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{Arc, Weak},
    time::Duration,
};
use tokio::time::Instant;

/// Most rows of a scan that shares a bundle.
const SHORT_SCAN_ROWS_MAX: usize = 256;

/// Executes requests on this node's replicas.
#[derive(Clone)]
pub(crate) struct Executor {
    pub(crate) node: Arc<Node>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) pages: Arc<Pages>,
    pub(crate) reads: Arc<ReadStats>,
    pub(crate) requests: Arc<RequestCounts>,
    pub(crate) carrier: Arc<Carrier>,
    /// Weak, because the leases use this executor.
    pub(super) leases: Weak<dyn LeaseReader>,
}

/// Reads leases, which lie in other partitions than their rows.
pub(super) trait LeaseReader: Send + Sync {
    /// The first of these leases that has ended, or was never granted.
    fn first_ended(&self, ids: BTreeSet<u64>, deadline: Instant) -> BoxFuture<'_, Result<Option<u64>, Error>>;
}

/// What requests bring along from their pipeline.
#[derive(Clone, Copy, Default, Debug)]
pub struct Terms<'a> {
    /// With it, linearizable reads need no leadership check of their own.
    pub check: Option<&'a SharedCheck>,
    /// The memory for their answers, if that is only a share of the node's.
    pub budget: Option<&'a Arc<ResponseBudget>>,
}

/// What the execution of requests to one partition needs.
pub(super) struct Call<'a> {
    pub(super) node: &'a Node,
    pub(super) answers: &'a Arc<ResponseBudget>,
    pub(super) pages: &'a Pages,
    pub(super) carrier: &'a Arc<Carrier>,
    pub(super) leases: &'a Weak<dyn LeaseReader>,
    pub(super) partition: Arc<Partition>,
    pub(super) in_map: InMap,
    pub(super) rules: Rules<'a>,
    /// Whether the partition is the store of etcd's API.
    pub(super) is_etcd: bool,
    /// Whether it accepts only the batches of a restore.
    pub(super) is_closed: bool,
    began: Instant,
    pub(super) deadline: Instant,
    reads: &'a ReadStats,
    requests: &'a RequestCounts,
    /// The keyspace for which the console counts the requests. `None` if it is internal.
    counted: Option<KeyspaceId>,
    /// The result of a leadership check that began after the requests had arrived.
    pub(super) checked: Option<&'a Result<Freshness, Error>>,
}

impl Executor {
    /// Answers a request that names its partition.
    pub(crate) async fn execute(&self, request: op::Request, deadline: Instant) -> Result<Answer, Error> {
        let mut answers = self.execute_alike(&mut vec![request], deadline).await;
        answers.pop().expect("one answer at least")
    }

    /// Answers the first of several requests that are [`alike`], or a single one of any kind. Removes the answered
    /// requests, and returns one answer for each, in order. It answers at least one. Others are left if their answers
    /// would make the message too large.
    pub(crate) fn execute_alike(
        &self,
        requests: &mut Vec<op::Request>,
        deadline: Instant,
    ) -> impl Future<Output = Vec<Result<Answer, Error>>> {
        self.execute_on(Terms::default(), requests, deadline)
    }

    /// The same for the requests of a pipeline.
    pub(crate) async fn execute_on(
        &self,
        terms: Terms<'_>,
        requests: &mut Vec<op::Request>,
        deadline: Instant,
    ) -> Vec<Result<Answer, Error>> {
        let is_write = is_write(requests.first().and_then(|request| request.op.as_ref()));
        let map = self.node.routing().map();
        let mut answers = match self.call(&map, requests.first(), Instant::now()..deadline, terms) {
            Ok(Some(call)) => {
                call.partition.group().until_free().await;
                let mut answers = call.answer(requests).await;
                if call.has_lost_name(&map) {
                    let error = self.dropped_meanwhile(call.partition.id, is_write);
                    answers.iter_mut().filter(|answer| answer.is_ok()).for_each(|answer| *answer = Err(error.clone()));
                }
                call.count_answers(is_write, &answers);
                answers
            }
            Ok(None) => {
                requests.clear();
                vec![Ok(Answer::OpenSession(Box::pin(self.open_session(deadline)).await))]
            }
            Err(error) => {
                let error = confirmed(&self.node, error, deadline).await;
                requests.drain(..).map(|_| Err(error.clone())).collect()
            }
        };
        if is_write {
            for error in answers.iter_mut().filter_map(|answer| answer.as_mut().err()) {
                // An error that comes after the write was proposed has an outcome already.
                error.outcome.get_or_insert(Outcome::NotApplied);
            }
        }
        answers
    }

    /// Waits for changes in the partition that the request names.
    pub(crate) async fn watch(&self, request: Box<op::Request>, deadline: Instant) -> Result<Answer, Error> {
        let call = self.call(&self.node.routing().map(), Some(&request), Instant::now()..deadline, Terms::default());
        let call = match call {
            Ok(call) => call.ok_or_else(op::unknown)?,
            Err(error) => return Err(confirmed(&self.node, error, deadline).await),
        };
        let tokens = convert::tokens_of(request.route.and_then(|route| route.tokens));
        let Some(Op::Watch(watch)) = request.op else { return Err(op::unknown()) };
        call.partition.group().until_free().await;
        call.changes(watch, tokens).await.map(Answer::Scan)
    }

    /// Checks what is the same for all requests that are like this one. `None` if it opens a session, which needs no
    /// partition.
    pub(super) fn call<'a>(
        &'a self,
        map: &Map,
        request: Option<&op::Request>,
        time: Range<Instant>,
        Terms { check, budget }: Terms<'a>,
    ) -> Result<Option<Call<'a>>, Error> {
        let op = request.and_then(|request| request.op.as_ref()).ok_or_else(op::unknown)?;
        let deadline = time.end;
        let began = check.map_or(time.start, |check| check.began);
        if began >= deadline {
            return Err(Error::new(
                ErrorKind::DeadlineExceeded,
                "the deadline had passed before the node began the request",
            ));
        }
        if self.node.is_stopping() {
            let message = format!("node {} is stopping; ask another", self.node.id());
            return Err(Error::new(ErrorKind::Stopping, message));
        }
        let route = request.and_then(|request| request.route);
        if let Op::OpenSession(_) = op {
            return Outgoing { route, op }.pinged().map_or(Ok(None), |partition| Err(pong(&self.node, partition)));
        }
        let route = route.ok_or_else(|| Error::new(ErrorKind::Internal, "a routed request without a route"))?;
        let id = PartitionId(route.partition);
        let partition = self.node.partition(id).ok_or_else(|| self.not_here(id))?;
        if self.node.is_left_behind(&partition) {
            return Err(left_behind(&self.node, id));
        }
        let name = op.keyspace();
        let keyspace = map.keyspace_by_name(name).ok_or_else(|| keyspace_unknown(name))?;
        let in_map = map.partition(id).filter(|partition| partition.keyspace == keyspace.id);
        let in_map = in_map.ok_or_else(|| self.not_here(id))?;
        let is_closed = map.is_closed(in_map);
        if is_closed && !op.is_write() {
            return Err(convert::rows_lost(id));
        }

        let rules = Rules::new(keyspace, &self.limits);
        Ok(Some(Call {
            node: &self.node,
            answers: budget.unwrap_or_else(|| self.node.response_budget()),
            pages: &self.pages,
            carrier: &self.carrier,
            leases: &self.leases,
            checked: check.and_then(|check| check.result_for(&partition)),
            partition,
            in_map: InMap { map_version: map.version(), bounds: in_map.epoch.bounds },
            is_closed,
            rules,
            is_etcd: is_etcd_store(&keyspace.name),
            began,
            deadline,
            reads: &self.reads,
            requests: &self.requests,
            counted: (!keyspace.is_internal()).then_some(keyspace.id),
        }))
    }

    /// A new write session: a random id, and the time of this node.
    pub(crate) async fn open_session(&self, deadline: Instant) -> v1::OpenSessionReply {
        self.node.wait_for_clock_check(deadline).await;
        let id = u128::from(meridian_env::random_u64()) << 64 | u128::from(meridian_env::random_u64());
        // Before the stamp: the check sets the clock.
        let clock_unchecked = !self.node.is_clock_checked();
        v1::OpenSessionReply {
            client_id: Bytes::copy_from_slice(&id.to_be_bytes()),
            opened: self.node.stamp(),
            clock_unchecked,
        }
    }

    /// The error in place of an answer from a keyspace that was dropped while the request was executed. The request may have
    /// begun after the drop, if this node was out of contact.
    fn dropped_meanwhile(&self, id: PartitionId, is_write: bool) -> Error {
        if !is_write {
            return self.not_here(id);
        }
        Error::new(ErrorKind::OutcomeUnknown, "the keyspace was dropped during the write").outcome(Outcome::Unknown)
    }

    fn not_here(&self, id: PartitionId) -> Error {
        Error::new(ErrorKind::WrongPartition, format!("node {} has no replica of partition {id}", self.node.id()))
            .hint(self.node.hint(id))
    }
}

/// The answer to a ping of a router. Only an error has a place for the leader.
pub(super) fn pong(node: &Node, id: PartitionId) -> Error {
    if let Some(partition) = node.routing().look().partition(id)
        && node.liveness().quorum_lost(&partition.members)
    {
        return node.liveness().no_leader(id, &partition.members, None);
    }
    Error::new(ErrorKind::NotLeader, "the hint names the leader").hint(node.hint(id))
}

/// The error of a replica that may be wrong, or that gets no entries because the disk of its node is full or hangs.
pub(super) fn left_behind(node: &Node, id: PartitionId) -> Error {
    if node.partition(id).is_some_and(|here| node.may_be_wrong(&here)) {
        let message =
            format!("the replica of {id} on {} differs from another one; see `meridian cluster doctor`", node.id());
        return Error::new(ErrorKind::NotLeader, message).hint(node.hint(id));
    }

    let fault = if node.liveness().disk_hung_for().is_some() { "hangs or has lost files" } else { "is full" };
    let message = format!("partition {id} goes on without {}, whose disk {fault}; ask another replica", node.id());
    Error::new(ErrorKind::NotLeader, message).hint(node.hint(id))
}

/// Whether two requests can be executed together: both write to the same partition, or both are gets, short scans, counts
/// or short verifies of the same partition with the same options.
pub fn alike(one: &op::Request, other: &op::Request) -> bool {
    let (Some(route), Some(other_route)) = (&one.route, &other.route) else { return false };
    let (Some(op), Some(other_op)) = (&one.op, &other.op) else { return false };
    route.partition == other_route.partition
        && op.keyspace() == other_op.keyspace()
        && match (op, other_op) {
            // A reservation waits for long.
            (Op::Get(get), Op::Get(other)) => get.options == other.options && !op.reserves(),
            (Op::Count(count), Op::Count(other)) => count.options == other.options,
            (Op::Scan(scan), Op::Scan(other)) => {
                scan.options == other.options && short_range_rows(op).is_some() && short_range_rows(other_op).is_some()
            }
            (Op::Verify(verify), Op::Verify(other)) => {
                verify.options == other.options && is_short_verify(op) && is_short_verify(other_op)
            }
            (op, other) => op.is_write() && other.is_write() && !names_leases(op) && !names_leases(other),
        }
}

/// The most rows in the answer, if this is a count or a scan that is short enough to share a bundle.
#[inline]
pub fn short_range_rows(op: &Op) -> Option<usize> {
    match op {
        Op::Count(_) => Some(0),
        Op::Scan(scan) if scan.since.is_none() => {
            Some(query::page_rows(scan)).filter(|rows| *rows <= SHORT_SCAN_ROWS_MAX)
        }
        _ => None,
    }
}

/// Most rows of a verify that shares a bundle.
const SHORT_VERIFY_ROWS_MAX: usize = 16;

/// Whether this is a verify that can share a bundle: it checks a few rows and no range, and pauses nothing.
pub(crate) fn is_short_verify(op: &Op) -> bool {
    let Op::Verify(op::Verify { request, pause: None, .. }) = op else { return false };
    request.ranges.is_empty() && request.checks.len() <= SHORT_VERIFY_ROWS_MAX
}

/// Whether a request with this operation can change rows.
pub fn is_write(op: Option<&Op>) -> bool {
    op.is_some_and(Op::is_write)
}

/// The error for a keyspace that the map does not have.
pub fn keyspace_unknown(name: &str) -> Error {
    let message = format!("there is no keyspace {name:?}; `meridian keyspace list` shows those that exist");
    Error::new(ErrorKind::KeyspaceUnknown, message).with("keyspace", name).in_field("keyspace")
}

/// Lets the error of [`keyspace_unknown`] stand only if the current map lacks the keyspace too. Other errors stay as they are.
#[inline(never)]
pub(crate) fn confirmed(node: &Node, error: Error, deadline: Instant) -> BoxFuture<'_, Error> {
    Box::pin(async move {
        let name =
            error.metadata.iter().find(|(fact, _)| fact == "keyspace" && error.kind() == ErrorKind::KeyspaceUnknown);
        let Some((_, name)) = name.filter(|(_, name)| !meridian_placement::is_internal(name)) else { return error };

        match meridian_node::confirm_map(node, deadline).await {
            Ok(()) if node.routing().look().keyspace_by_name(name).is_none() => error,
            Ok(()) => {
                Error::new(ErrorKind::LeaderUnknown, format!("{} has only now learnt of keyspace {name:?}", node.id()))
            }
            Err(unconfirmed) => unconfirmed,
        }
    })
}

/// The error of an ordinary write to the store of etcd's API.
pub(crate) fn only_for_etcd() -> Error {
    let message =
        "a store of etcd's API is written only by clients of etcd, such as etcdctl, and by `meridian backup restore`";
    Error::field("keyspace", message)
}

/// Whether a transaction has rows outside of the keyspace of its partition.
pub(super) fn names_other_keyspace(op: &Op) -> bool {
    op.find_touch(false, |touch| touch.keyspace != op.keyspace()).is_some()
}

/// Whether [`Call::check_leases`] has work to do. Such a write is executed alone, so that no other write waits for its leases.
fn names_leases(op: &Op) -> bool {
    op.leases().next().is_some() && op.keyspace() != LEASES_KEYSPACE
}

impl Call<'_> {
    /// Whether the keyspace no longer has the name that it has in `earlier`.
    pub(super) fn has_lost_name(&self, earlier: &Map) -> bool {
        let now = self.node.routing().look();
        let Some(id) = self.counted.filter(|_| now.version() != earlier.version()) else { return false };
        let [before, after] = [earlier, &**now].map(|map| map.keyspaces().get(&id).map(|keyspace| &keyspace.name));
        before != after
    }

    /// Answers the first requests, removes them, and returns one answer for each, in order.
    async fn answer(&self, requests: &mut Vec<op::Request>) -> Vec<Result<Answer, Error>> {
        let first = requests.first().and_then(|request| request.op.as_ref());
        if let Some(Op::Get(_)) = first {
            return self.gets(requests).await;
        }
        if let Some(Op::Scan(_) | Op::Count(_)) = first {
            return self.range_reads(requests).await;
        }
        if let Some(Op::Verify(_)) = first {
            return self.verifies(std::mem::take(requests)).await;
        }
        if let Some(op) = first.filter(|op| names_leases(op) && !self.is_etcd)
            && let Err(error) = self.check_leases(op).await
        {
            requests.remove(0);
            return vec![Err(error)];
        }
        if matches!(requests.as_slice(), [alone] if self.is_across(alone)) {
            return vec![self.write_across(requests.remove(0)).await];
        }
        if is_write(first) {
            return self.writes(requests).await;
        }
        // Boxed, because the state of every call would be twice as large otherwise.
        vec![self.other(requests.remove(0)).await]
    }

    /// Executes a read that shares no bundle.
    #[inline(never)]
    fn other(&self, request: op::Request) -> BoxFuture<'_, Result<Answer, Error>> {
        Box::pin(async move {
            let tokens = convert::tokens_of(request.route.and_then(|route| route.tokens));
            match request.op.ok_or_else(op::unknown)? {
                // It has no writes.
                op @ Op::Transact(_) if names_other_keyspace(&op) => {
                    Err(Error::new(ErrorKind::WrongPartition, "the transaction has rows of other keyspaces"))
                }
                Op::Transact(transact) => self.verify(transact.request).await.map(Box::new).map(Answer::Transact),
                Op::BatchGet(get) => self.batch_get(get).await.map(Answer::BatchGet),
                // Boxed, because it waits for long, and the state of the others would wait with it.
                Op::Watch(watch) => Box::pin(self.changes(watch, tokens)).await.map(Answer::Scan),
                Op::Snapshot(_) => Err(Error::field("route", "a snapshot is not for one partition")),
                // Gets, scans, counts, verifies, writes and sessions do not come here.
                op => Err(Error::new(ErrorKind::Internal, format!("replicas cannot execute {}", op.facts().method))),
            }
        })
    }

    /// Waits until the replica is as fresh as the options of a read ask for.
    pub(super) async fn wait_until_fresh(&self, options: Option<v1::ReadOptions>) -> Result<Freshness, Error> {
        if let Some(checked) = self.checked {
            return checked.clone();
        }
        let level = ReadLevel::of(options.as_ref())?;
        let waiting = async {
            match read_point::level_at_once(&self.partition, self.in_map, &level) {
                Some(fresh) => Ok(fresh),
                None => read_point::wait_for_level(self.node, &self.partition, level, self.deadline).await,
            }
        };
        Span::of_part("wait until fresh").run(waiting).await
    }

    /// Reads rows, and describes the replica that they were read from.
    pub(super) fn read_store<T>(&self, point: &Freshness, read: impl FnOnce(&kv::Store) -> T) -> (T, v1::ReadInfo) {
        self.read_described(point, |store, info| (read(store), info))
    }

    /// The same, for a caller that needs the description while it reads.
    pub(super) fn read_described<T>(&self, point: &Freshness, read: impl FnOnce(&kv::Store, v1::ReadInfo) -> T) -> T {
        let group = self.partition.group();
        let term = group.leadership().term;
        let members =
            self.node.routing().look().partition(self.partition.id).map_or(0, |partition| partition.epoch.members);
        group.read(|machine, applied| {
            let store = machine.store();
            let seen = Seen { index: applied.index, version: store.last_version() };
            let info = v1::ReadInfo {
                partition: self.partition.id.0,
                // Transactions compare versions only within one epoch of the bounds. The map learns of a merge too late for that.
                epoch: Some(v1::Epoch { bounds: store.epoch(), members }),
                term,
                applied_index: seen.index,
                node: self.node.id().0,
                role: point.role as i32,
                consistency: point.level as i32,
                staleness: Some(point.staleness_to_pb()),
                session_token: SessionToken::encoded(self.partition.id, seen),
                degraded: false,
                has_locks: store.has_locks(),
                is_reserved: false,
                waits_since: 0,
                one_moment: false,
                moment: 0,
                scan: None,
                at: point.at.unwrap_or(0),
            };
            read(store, info)
        })
    }

    /// Returns what was read, and counts the read. Fails with a hint if the keys do not belong to this replica's
    /// partition.
    pub(super) fn finish_read<T>(&self, point: &Freshness, read: Result<T, impl Into<kv::NoRows>>) -> Result<T, Error> {
        let value = read.map_err(|none| self.no_rows(none.into()))?;
        self.count_reads(point, 1);
        Ok(value)
    }

    /// The error for rows that this replica cannot read.
    pub(super) fn no_rows(&self, none: kv::NoRows) -> Error {
        let id = self.partition.id;
        match none {
            kv::NoRows::NotOwned(refusal) => return self.node.not_owned(id, refusal.into()),
            kv::NoRows::Locked(lock) => return self.locked(Error::from(*lock)),
            kv::NoRows::Forgotten => {}
        }
        let known = match self.partition.group().read(|machine, _| machine.store().history_horizon()) {
            Some(horizon) => format!(
                "remembers only the last {} s",
                self.node.now_ms().saturating_sub(horizon >> VERSION_COUNTER_BITS) / 1_000
            ),
            None => "keeps no history".to_owned(),
        };
        let next =
            "read a later time, or restore a backup; `meridian keyspace alter --history` remembers more from now on";
        Error::new(
            ErrorKind::HistoryCompacted,
            format!("rows may have changed since that time, and partition {id} {known}"),
        )
        .with("next", next)
    }

    /// Adds to the error for a locked row how to learn more.
    pub(super) fn locked(&self, error: Error) -> Error {
        error.with("next", format!("try again; `meridian partition why {}` says what it waits for", self.partition.id))
    }

    /// Counts the writes, transactions and conflicts among requests that were answered together.
    fn count_answers(&self, is_write: bool, answers: &[Result<Answer, Error>]) {
        let Some(keyspace) = self.counted else { return };
        let counts = Counts::of_answers(is_write, answers.iter().flatten());
        self.requests.add(keyspace, counts);
        if counts.writes > 0 {
            self.reads.count_writes(self.began.elapsed(), counts.writes);
        }
    }

    /// Counts reads that were answered together.
    pub(super) fn count_reads(&self, point: &Freshness, reads: u64) {
        self.count_reads_after(self.began.elapsed(), point, reads);
    }

    /// The same, for reads that `took` this long.
    pub(super) fn count_reads_after(&self, took: Duration, point: &Freshness, reads: u64) {
        telemetry::observe_reads(point.level_name(), point.role_name(), reads);
        let Some(keyspace) = self.counted else { return };
        self.reads.count(point, took, reads);
        self.requests.add(keyspace, Counts { reads, ..Counts::default() });
    }
}
