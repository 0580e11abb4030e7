//! Executes requests that name their partition, on this node's replica of it.
//!
//! If the node has no such replica, or the replica does not hold the keys, the request fails and the error names a
//! better node.
//!
//! * A read first waits until the replica is as fresh as its consistency asks for (`read_point`). Then it looks at the
//!   rows, under a lock that keeps log entries from being applied meanwhile. Whether the keys belong to the partition
//!   is checked under the same lock, so a split cannot come between the check and the read. Reads by key are in
//!   `reads`, scans and counts in `scans`.
//! * A write goes to the queue of the partition's leader (`writes`).
//!
//! Requests that are [`alike`] are executed together. They wait once for the state that they need, and each gets its
//! own answer.

use super::{
    convert::{self, Rules},
    pages::Pages,
    read_point::{self, ReadPoint},
    read_stats::ReadStats,
};
use bytes::Bytes;
use meridian_base::{
    error::{Error, Outcome, Reason},
    key::PartitionId,
};
use meridian_client::{
    consistency::ReadLevel,
    query,
    token::{Seen, SessionToken},
};
use meridian_kv as kv;
use meridian_node::{Node, Partition, ResponseBudget, config::Limits};
use meridian_proto::v1;
use meridian_telemetry::{self as telemetry, traces::Span};
use std::sync::Arc;
use tokio::time::Instant;
use v1::{reply::Result as Answer, request::Op};

/// Executes requests on this node's replicas.
#[derive(Clone)]
pub(crate) struct Executor {
    pub(crate) node: Arc<Node>,
    pub(crate) limits: Arc<Limits>,
    pub(crate) pages: Arc<Pages>,
    pub(crate) reads: Arc<ReadStats>,
}

/// What the execution of requests to one partition needs.
pub(super) struct Call<'a> {
    pub(super) node: &'a Node,
    pub(super) answers: &'a Arc<ResponseBudget>,
    pub(super) pages: &'a Pages,
    pub(super) partition: Arc<Partition>,
    pub(super) rules: Rules<'a>,
    began: Instant,
    pub(super) deadline: Instant,
    reads: &'a ReadStats,
}

impl Executor {
    /// Answers a request that names its partition.
    pub(crate) async fn execute(&self, request: v1::Request, deadline: Instant) -> Result<Answer, Error> {
        let mut answers = self.execute_alike(&mut vec![request], deadline).await;
        answers.pop().expect("one answer at least")
    }

    /// Answers the first of several requests that are [`alike`], or a single one of any kind. Removes the answered
    /// requests, and returns one answer for each, in order. It answers at least one. Others are left if their answers
    /// would make the message too large.
    pub(crate) async fn execute_alike(
        &self,
        requests: &mut Vec<v1::Request>,
        deadline: Instant,
    ) -> Vec<Result<Answer, Error>> {
        let is_write = is_write(requests.first().and_then(|request| request.op.as_ref()));
        let mut answers = match self.call(requests.first(), deadline) {
            Ok(Some(call)) => call.answer(requests).await,
            Ok(None) => {
                requests.clear();
                vec![Ok(Answer::OpenSession(self.open_session()))]
            }
            Err(error) => requests.drain(..).map(|_| Err(error.clone())).collect(),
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
    pub(crate) async fn watch(&self, request: Box<v1::Request>, deadline: Instant) -> Result<Answer, Error> {
        let call = self.call(Some(&request), deadline)?.ok_or_else(unknown_op)?;
        let tokens = convert::tokens_of(request.route.and_then(|route| route.tokens));
        let Some(Op::Scan(scan)) = request.op else { return Err(unknown_op()) };
        call.changes(scan, tokens).await.map(Answer::Scan)
    }

    /// Checks what is the same for all requests that are like this one. `None` if it opens a session, which needs no
    /// partition.
    fn call(&self, request: Option<&v1::Request>, deadline: Instant) -> Result<Option<Call<'_>>, Error> {
        let op = request.and_then(|request| request.op.as_ref()).ok_or_else(unknown_op)?;
        let began = Instant::now();
        if began >= deadline {
            return Err(Error::new(Reason::DeadlineExceeded, "the deadline had passed when the request was looked at"));
        }
        if self.node.is_stopping() {
            let message = format!("node {} is stopping; ask another", self.node.id());
            return Err(Error::new(Reason::Stopping, message));
        }
        if let Op::OpenSession(_) = op {
            return Ok(None);
        }
        let route = request.and_then(|request| request.route.as_ref());
        let route = route.ok_or_else(|| Error::new(Reason::Internal, "a routed request without a route"))?;
        let id = PartitionId(route.partition);
        let partition = self.node.partition(id).ok_or_else(|| self.not_here(id))?;
        let map = self.node.routing().map();
        let name = keyspace_of(op);
        let keyspace = map.keyspace_by_name(name).ok_or_else(|| keyspace_unknown(name))?;
        let belongs = map.partition(id).is_some_and(|partition| partition.keyspace == keyspace.id);
        if !belongs {
            return Err(self.not_here(id));
        }
        let rules = Rules::new(keyspace, &self.limits);
        let (node, answers, pages) = (&*self.node, self.node.response_budget(), &*self.pages);
        Ok(Some(Call { node, answers, pages, partition, rules, began, deadline, reads: &self.reads }))
    }

    /// A new write session: a random id, and the time of this node.
    pub(crate) fn open_session(&self) -> v1::OpenSessionReply {
        let id = u128::from(meridian_env::random_u64()) << 64 | u128::from(meridian_env::random_u64());
        v1::OpenSessionReply { client_id: Bytes::copy_from_slice(&id.to_be_bytes()), opened: self.node.stamp() }
    }

    fn not_here(&self, id: PartitionId) -> Error {
        Error::new(Reason::WrongPartition, format!("node {} has no replica of partition {id}", self.node.id()))
            .hint(self.node.hint(id))
    }
}

/// Whether two requests can be executed together: both read single rows of the same partition with the same options, or
/// both write to the same partition.
pub(crate) fn alike(one: &v1::Request, other: &v1::Request) -> bool {
    let (Some(route), Some(other_route)) = (&one.route, &other.route) else { return false };
    let (Some(op), Some(other_op)) = (&one.op, &other.op) else { return false };
    route.partition == other_route.partition
        && keyspace_of(op) == keyspace_of(other_op)
        && match (op, other_op) {
            (Op::Get(get), Op::Get(other)) => get.options == other.options,
            (op, other) => is_write(Some(op)) && is_write(Some(other)),
        }
}

/// Whether the request can change rows.
pub(crate) fn is_write(op: Option<&Op>) -> bool {
    match op {
        Some(
            Op::Put(_) | Op::Delete(_) | Op::CompareAndSet(_) | Op::Increment(_) | Op::Write(_) | Op::DeleteRange(_),
        ) => true,
        Some(Op::Get(_) | Op::BatchGet(_) | Op::Scan(_) | Op::Count(_) | Op::OpenSession(_)) | None => false,
    }
}

/// The name of a request's method, as a label of metrics.
pub(crate) fn method(op: Option<&Op>) -> &'static str {
    match op {
        Some(Op::Get(_)) => "Get",
        Some(Op::BatchGet(v1::BatchGetRequest { verify: Some(_), .. })) => "Transact",
        Some(Op::BatchGet(_)) => "BatchGet",
        Some(Op::Put(_)) => "Put",
        Some(Op::Delete(_)) => "Delete",
        Some(Op::CompareAndSet(_)) => "CompareAndSet",
        Some(Op::Increment(_)) => "Increment",
        Some(Op::Write(v1::BatchRequest { transaction: Some(_), .. })) => "Transact",
        Some(Op::Write(_)) => "Write",
        Some(Op::DeleteRange(_)) => "DeleteRange",
        Some(Op::Scan(_)) => "Scan",
        Some(Op::Count(_)) => "Count",
        Some(Op::OpenSession(_)) => "OpenSession",
        None => "Unknown",
    }
}

pub(crate) fn unknown_op() -> Error {
    Error::field("op", "the request is empty or of a kind that this server does not know")
}

pub(crate) fn keyspace_unknown(name: &str) -> Error {
    let message = format!("there is no keyspace {name:?}; `meridian keyspace list` shows those that exist");
    Error::new(Reason::KeyspaceUnknown, message).with("keyspace", name).in_field("keyspace")
}

/// Name of the keyspace that a request is for.
pub(crate) fn keyspace_of(op: &Op) -> &str {
    let name = match op {
        Op::Get(get) => &get.keyspace,
        Op::BatchGet(get) => &get.keyspace,
        Op::Put(put) => &put.keyspace,
        Op::Delete(delete) => &delete.keyspace,
        Op::CompareAndSet(cas) => &cas.keyspace,
        Op::Increment(increment) => &increment.keyspace,
        Op::Write(batch) => &batch.keyspace,
        Op::DeleteRange(range) => &range.keyspace,
        Op::Scan(scan) => &scan.keyspace,
        Op::Count(count) => &count.keyspace,
        Op::OpenSession(_) => "",
    };
    query::keyspace_name(name)
}

impl Call<'_> {
    /// Answers the first requests, removes them, and returns one answer for each, in order.
    async fn answer(&self, requests: &mut Vec<v1::Request>) -> Vec<Result<Answer, Error>> {
        let first = requests.first().and_then(|request| request.op.as_ref());
        if let Some(Op::Get(_)) = first {
            return self.gets(requests).await;
        }
        if is_write(first) {
            return self.writes(requests).await;
        }
        // Boxed, because the state of every call would be twice as large otherwise.
        vec![Box::pin(self.other(requests.remove(0))).await]
    }

    /// Executes a batch read, a scan or a count.
    async fn other(&self, request: v1::Request) -> Result<Answer, Error> {
        let tokens = convert::tokens_of(request.route.and_then(|route| route.tokens));
        match request.op.ok_or_else(unknown_op)? {
            Op::BatchGet(v1::BatchGetRequest { verify: Some(checks), options, .. }) => {
                self.verify(checks, options).await.map(Answer::BatchGet)
            }
            Op::BatchGet(get) => self.batch_get(get).await.map(Answer::BatchGet),
            // Boxed, because it waits for long, and the state of the others would wait with it.
            Op::Scan(scan) if scan.changes.is_some() => Box::pin(self.changes(scan, tokens)).await.map(Answer::Scan),
            Op::Scan(scan) => self.scan(scan, tokens).await.map(Answer::Scan),
            Op::Count(count) => self.count(count, tokens).await.map(Answer::Count),
            _ => unreachable!("single rows, writes and sessions are answered elsewhere"),
        }
    }

    /// Waits until the replica is as fresh as the options of a read ask for.
    pub(super) async fn wait_until_fresh(&self, options: Option<v1::ReadOptions>) -> Result<ReadPoint, Error> {
        let level = ReadLevel::of(options.as_ref())?;
        let waiting = read_point::wait_until_fresh(self.node, &self.partition, level, self.deadline);
        Span::of_part("wait until fresh").run(waiting).await
    }

    /// Reads rows, and describes the replica that they were read from.
    pub(super) fn read_store<T>(&self, point: &ReadPoint, read: impl FnOnce(&kv::Store) -> T) -> (T, v1::ReadInfo) {
        let group = self.partition.group();
        let (value, version, index) =
            group.read(|machine, applied| (read(machine.store()), machine.store().last_version(), applied.index));
        let map = self.node.routing().map();
        let epoch = map.partition(self.partition.id).map(|partition| partition.epoch).unwrap_or_default();
        let info = v1::ReadInfo {
            partition: self.partition.id.0,
            epoch: Some(v1::Epoch { bounds: epoch.bounds, members: epoch.members }),
            term: group.leadership().term,
            applied_index: index,
            node: self.node.id().0,
            role: point.role as i32,
            consistency: point.level as i32,
            staleness: Some(point.staleness_to_pb()),
            session_token: SessionToken::of(self.partition.id, Seen { index, version }).encode(),
            degraded: false,
            scan: None,
        };
        (value, info)
    }

    /// Returns what was read, and counts the read. Fails with a hint if the keys do not belong to this replica's
    /// partition.
    pub(super) fn finish_read<T>(&self, point: &ReadPoint, read: Result<T, kv::NotOwned>) -> Result<T, Error> {
        let value = read.map_err(|refusal| Error::from(refusal).hint(self.node.hint(self.partition.id)))?;
        self.count_reads(point, 1);
        Ok(value)
    }

    /// Counts reads that were answered together.
    pub(super) fn count_reads(&self, point: &ReadPoint, reads: u64) {
        telemetry::observe_reads(point.level_name(), point.role_name(), reads);
        self.reads.count(point, self.began.elapsed(), reads);
    }
}
