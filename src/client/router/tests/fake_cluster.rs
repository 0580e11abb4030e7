//! A cluster in memory for tests of the router: partitions with members and leaders, one set of rows that all replicas
//! share, and faults on demand.
//!
//! The router does not see changes of the partitions at once: its map changes when it asks for a newer one, or when a
//! test calls [`FakeCluster::publish`].

use crate::{
    consistency, query,
    router::caller::{Caller, Question},
    routing::Routing,
    token::{Seen, SessionToken},
};
use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind, Hint, Outcome},
    feature::Level,
    key::{
        Epoch, KeyKind, KeyspaceId, Layout, NodeId, PartitionId, Replica, ReplicaId, Span, Tokens, position, successor,
        token,
    },
};
use meridian_map::{Keyspace, MapDelta, Node, Partition, Phase, Standing};
use meridian_proto::v1::{self, reply, request};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// The opening time of sessions that were opened by a node whose clock is ahead.
const AHEAD: u64 = u64::MAX;

/// The only keyspace, named `default`.
pub(super) const KEYSPACE: KeyspaceId = KeyspaceId(1);

/// What happens to one request that reaches a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fault {
    /// The node executes the request. Then the connection is lost, and with it the answer.
    AnswerLost,
    /// The node executes the request and does not answer. The connection is lost 1.5 s later.
    AnswerHangs,
    /// The connection is lost after the request was sent. The node does not execute it.
    RequestLost,
    /// The node refuses the request for this reason.
    Refused(ErrorKind),
}

/// A partition. Its replicas share the rows of the cluster.
#[derive(Clone, Debug)]
pub(super) struct FakePartition {
    pub(super) id: u64,
    pub(super) span: Span,
    pub(super) members: Vec<u64>,
    pub(super) leader: Option<u64>,
    pub(super) term: u64,
}

/// The cluster as it is now, and what happens to the next requests.
#[derive(Default)]
pub(super) struct ClusterState {
    pub(super) layout: Option<Layout>,
    pub(super) kind: Option<KeyKind>,
    pub(super) level: Level,
    /// Version of the map.
    pub(super) version: u64,
    pub(super) partitions: Vec<FakePartition>,
    /// The highest id of a partition.
    ids: u64,
    /// Value and version of each row.
    pub(super) rows: BTreeMap<Bytes, (Bytes, u64)>,
    /// The highest version of a row.
    last_version: u64,
    /// The answers to writes, by client and sequence.
    remembered: BTreeMap<(Bytes, u64), reply::Result>,
    /// The same for range deletes. Each partition has its own answer, and both halves of a split have a copy.
    remembered_ranges: Vec<((Bytes, u64), v1::DeleteRangeRequest, v1::DeleteRangeReply)>,
    /// Sessions that were opened.
    pub(super) sessions: u64,
    /// Nodes whose clocks are ahead. Partitions refuse the sessions that these nodes open.
    pub(super) ahead: BTreeSet<u64>,
    /// Nodes that have not checked their clocks.
    pub(super) unchecked: BTreeSet<u64>,
    /// Partitions have forgotten the sessions that were opened up to this time.
    pub(super) forgotten: u64,
    /// Nodes that refuse connections.
    pub(super) down: BTreeSet<u64>,
    /// Nodes that are frozen. Their requests wait.
    pub(super) silent: BTreeSet<u64>,
    /// Rows that the replica on a node does not have yet.
    pub(super) missing: BTreeSet<(u64, Bytes)>,
    /// Whether each replica of an ordered partition answers for any range.
    pub(super) has_missed_splits: bool,
    /// Faults for the next requests to partitions, one for each request.
    pub(super) faults: Vec<Fault>,
    /// Most rows in an answer.
    pub(super) rows_max: usize,
    /// Partitions without a quorum.
    pub(super) no_quorum: BTreeSet<u64>,
    /// All requests to partitions so far: node and operation.
    pub(super) calls: Vec<(u64, &'static str)>,
    /// The number of writes that were applied to each key.
    pub(super) applied: BTreeMap<Bytes, u32>,
}

/// The cluster, as the router's [`Caller`].
pub(super) struct FakeCluster {
    /// The map that the router sees.
    pub(super) routing: Routing,
    pub(super) state: Mutex<ClusterState>,
    pub(super) prefer: Option<NodeId>,
}

impl FakeCluster {
    /// Makes a cluster of three nodes, with partitions that end at these positions. Each has a replica on every node,
    /// and node 1 leads.
    pub(super) fn new(layout: Layout, split_at: &[Bytes]) -> Arc<Self> {
        let mut state = ClusterState {
            layout: Some(layout),
            rows_max: usize::MAX,
            level: Level::LATEST,
            ..ClusterState::default()
        };
        let mut start = Bytes::new();
        for end in split_at.iter().cloned().map(Some).chain([None]) {
            let span = Span::new(start.clone(), end.clone());
            state.ids += 1;
            state.partitions.push(FakePartition {
                id: state.ids,
                span,
                members: vec![1, 2, 3],
                leader: Some(1),
                term: 1,
            });
            start = end.unwrap_or_default();
        }
        state.version = 1;
        let fake = Arc::new(Self { routing: Routing::new(), state: Mutex::new(state), prefer: None });
        fake.publish();
        fake
    }

    /// Gives the router a map of the partitions as they are now.
    pub(super) fn publish(&self) {
        let delta = self.state.lock().delta();
        let _ = self.routing.apply(delta);
    }
}

impl ClusterState {
    pub(super) fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.last_version += 1;
        self.rows.insert(key.into(), (value.into(), self.last_version));
    }

    /// Splits the partition that holds this position. The left half keeps its id unless `new_ids` is set.
    pub(super) fn split(&mut self, at: &Bytes, new_ids: bool) {
        let Some(index) = self.partitions.iter().position(|part| part.span.contains(at) && part.span.start != *at)
        else {
            return;
        };
        let mut right = self.partitions[index].clone();
        self.ids += 1;
        right.id = self.ids;
        right.span = Span::new(at.clone(), right.span.end);
        let left = &mut self.partitions[index];
        left.span = Span::new(left.span.start.clone(), Some(at.clone()));
        if new_ids {
            self.ids += 1;
            left.id = self.ids;
        }
        self.partitions.insert(index + 1, right);
        self.version += 1;
    }

    /// Merges a partition with its right neighbour. The result has a new id.
    pub(super) fn merge(&mut self, index: usize) {
        if self.partitions.len() < 2 {
            return;
        }
        let index = index % (self.partitions.len() - 1);
        let right = self.partitions.remove(index + 1);
        self.ids += 1;
        let left = &mut self.partitions[index];
        left.span = Span::new(left.span.start.clone(), right.span.end);
        left.id = self.ids;
        self.version += 1;
    }

    pub(super) fn lead(&mut self, index: usize, node: Option<u64>) {
        let count = self.partitions.len();
        let part = &mut self.partitions[index % count];
        part.leader = node;
        part.term += 1;
    }

    fn delta(&self) -> MapDelta {
        let nodes = 1..=3;
        let replicas = |part: &FakePartition| -> Vec<Replica> {
            part.members.iter().map(|n| Replica { id: ReplicaId(part.id * 10 + n), node: NodeId(*n) }).collect()
        };
        let partition = |part: &FakePartition| Partition {
            id: PartitionId(part.id),
            keyspace: KEYSPACE,
            span: part.span.clone(),
            epoch: Epoch::default(),
            members: replicas(part),
            target: replicas(part),
            phase: Phase::Active,
            initializer: ReplicaId(0),
            cancelled: Vec::new(),
            initial_span: part.span.clone(),
            split: None,
            merge: None,
        };
        MapDelta {
            cluster_id: "fake".into(),
            feature_level: self.level,
            to_version: self.version,
            nodes: nodes
                .map(|n| Node {
                    id: NodeId(n),
                    uuid: String::new(),
                    address: format!("n{n}:1"),
                    zone: String::new(),
                    weight_milli: 1_000,
                    ephemeral: false,
                    standing: Standing::Active,
                })
                .collect(),
            keyspaces: vec![Keyspace {
                id: KEYSPACE,
                name: "default".into(),
                kind: self.kind.unwrap_or(KeyKind::Bytes),
                layout: self.layout.expect("set"),
                replicas: 3,
            }],
            partitions: self.partitions.iter().map(partition).collect(),
            ..MapDelta::default()
        }
    }

    fn layout(&self) -> Layout {
        self.layout.expect("set")
    }

    fn error(&self, kind: ErrorKind, part: Option<&FakePartition>) -> Error {
        let hint = Hint {
            partition: PartitionId(part.map_or(0, |part| part.id)),
            leader: part.and_then(|part| part.leader).map(NodeId),
            term: part.map_or(0, |part| part.term),
            map_version: self.version,
        };
        Error::new(kind, format!("fake {}", kind.as_str())).outcome(Outcome::NotApplied).hint(hint)
    }

    fn execute(&mut self, node: u64, route: v1::Route, op: request::Op) -> Result<reply::Result, Error> {
        let part =
            self.partitions.iter().find(|part| part.id == route.partition && part.members.contains(&node)).cloned();
        let Some(part) = part else { return Err(self.error(ErrorKind::WrongPartition, None)) };
        let write = !matches!(
            op,
            request::Op::Get(_) | request::Op::BatchGet(_) | request::Op::Scan(_) | request::Op::Count(_)
        );
        let options = match &op {
            request::Op::Get(get) => get.options.clone(),
            request::Op::BatchGet(get) => get.options.clone(),
            request::Op::Scan(scan) => scan.options.clone(),
            request::Op::Count(count) => count.options.clone(),
            _ => None,
        };
        assert!(!consistency::degrades(options.as_ref()), "the router degrades by itself");
        let weak = options.is_some_and(|options| options.consistency() == v1::Consistency::Eventual);
        if !weak && self.no_quorum.contains(&part.id) {
            return Err(self.error(ErrorKind::NoQuorum, Some(&FakePartition { leader: None, ..part })));
        }
        match part.leader {
            None if !weak => return Err(self.error(ErrorKind::LeaderUnknown, Some(&part))),
            Some(leader) if write && leader != node => return Err(self.error(ErrorKind::NotLeader, Some(&part))),
            _ => {}
        }
        let tokens = query::tokens_of_pb(route.tokens.as_ref());
        self.perform(node, &part, tokens, op)
    }

    fn perform(
        &mut self,
        node: u64,
        part: &FakePartition,
        tokens: Tokens,
        op: request::Op,
    ) -> Result<reply::Result, Error> {
        let read = v1::ReadInfo {
            partition: part.id,
            node,
            role: if part.leader == Some(node) { v1::Role::Leader } else { v1::Role::Follower } as i32,
            session_token: SessionToken::of(PartitionId(part.id), Seen::default()).encode(),
            ..Default::default()
        };
        match op {
            request::Op::Get(get) => Ok(reply::Result::Get(self.get(node, part, &get.key, read)?)),
            // All answers state the same time, so each part counts as unchanged.
            request::Op::BatchGet(get) if get.verify.is_some() => {
                let verified = Some(v1::TransactReply { applied: true, reads: vec![read], ..Default::default() });
                Ok(reply::Result::BatchGet(v1::BatchGetReply { verified, ..Default::default() }))
            }
            request::Op::BatchGet(get) => {
                let items: Result<_, Error> =
                    get.keys.iter().map(|key| self.get(node, part, key, read.clone())).collect();
                Ok(reply::Result::BatchGet(v1::BatchGetReply { items: items?, ..Default::default() }))
            }
            request::Op::Scan(scan) if scan.changes.is_some() => {
                let (_, covered) = self.look(part, tokens, scan.range.as_ref(), false, usize::MAX)?;
                let version = self.last_version;
                let position = Some(v1::ChangesPosition { version, key: None });
                let changes = Some(v1::Changes { position, resolved: version, ..Default::default() });
                Ok(reply::Result::Scan(v1::ScanReply { covered: Some(covered), changes, ..Default::default() }))
            }
            request::Op::Scan(scan) => self.scan(part, tokens, &scan, read).map(reply::Result::Scan),
            request::Op::Count(count) => {
                let (rows, covered) = self.look(part, tokens, count.range.as_ref(), false, usize::MAX)?;
                let (count, covered) = (rows.len() as u64, Some(covered));
                Ok(reply::Result::Count(v1::CountReply { count, reads: vec![read], covered }))
            }
            write => self.write(part, tokens, write),
        }
    }

    fn owns(&self, part: &FakePartition, key: &Bytes) -> Result<(), Error> {
        match part.span.contains(&position(self.layout(), key)) {
            true => Ok(()),
            false => Err(self.error(ErrorKind::WrongPartition, None)),
        }
    }

    fn get(&self, node: u64, part: &FakePartition, key: &Bytes, read: v1::ReadInfo) -> Result<v1::GetReply, Error> {
        self.owns(part, key)?;
        let row = self.rows.get(key).filter(|_| !self.missing.contains(&(node, key.clone())));
        let row = row.map(|(value, version)| v1::Row {
            key: key.clone(),
            value: value.clone(),
            version: *version,
            ..Default::default()
        });
        Ok(v1::GetReply { found: row.is_some(), row, read: Some(read) })
    }

    pub(super) fn look(
        &self,
        part: &FakePartition,
        tokens: Tokens,
        range: Option<&v1::KeyRange>,
        reverse: bool,
        limit: usize,
    ) -> Result<(Vec<v1::Row>, v1::Covered), Error> {
        let asked = range.map_or_else(Span::all, query::span_of_range);
        let (span, tokens) = match self.layout() {
            Layout::Hashed => match Tokens::of_span(&part.span).and_then(|own| own.intersect(&tokens)) {
                Some(tokens) => (asked, tokens),
                None => return Err(self.error(ErrorKind::WrongPartition, None)),
            },
            Layout::Ordered if self.has_missed_splits => (asked, Tokens::ALL),
            Layout::Ordered => {
                let inside = asked.intersect(&part.span);
                let leads = if reverse { inside.end == asked.end } else { inside.start == asked.start };
                if inside.is_empty() || !leads {
                    return Err(self.error(ErrorKind::WrongPartition, None));
                }
                (inside, Tokens::ALL)
            }
        };
        let mut found: Vec<v1::Row> = self
            .rows
            .range::<[u8], _>(span.bounds())
            .filter(|(key, _)| tokens == Tokens::ALL || tokens.contains(token(key)))
            .map(|(key, (value, version))| v1::Row {
                key: key.clone(),
                value: value.clone(),
                version: *version,
                ..Default::default()
            })
            .collect();
        if reverse {
            found.reverse();
        }
        let is_limited = found.len() > limit;
        found.truncate(limit);
        let covered = match (is_limited.then(|| found.last()).flatten(), reverse) {
            (None, _) => span,
            (Some(last), false) => Span::new(span.start, Some(successor(&last.key))),
            (Some(last), true) => Span::new(last.key.clone(), span.end),
        };
        let tokens = (self.layout() == Layout::Hashed).then_some(v1::Tokens { first: tokens.first, last: tokens.last });
        Ok((found, v1::Covered { range: Some(query::range_of_span(&covered)), tokens }))
    }

    fn write(&mut self, part: &FakePartition, tokens: Tokens, op: request::Op) -> Result<reply::Result, Error> {
        let session = match &op {
            request::Op::Put(put) => put.session.clone(),
            request::Op::Delete(delete) => delete.session.clone(),
            request::Op::Increment(increment) => increment.session.clone(),
            request::Op::Write(batch) => batch.session.clone(),
            request::Op::DeleteRange(delete) => delete.session.clone(),
            other => panic!("not used in tests: {other:?}"),
        };
        let session = session.expect("the router attaches a session");
        if session.opened <= self.forgotten {
            // As in the real state machine, which cannot know whether there was an earlier attempt.
            return Err(self.error(ErrorKind::SessionExpired, None).outcome(Outcome::Unknown));
        }
        if session.opened == AHEAD {
            return Err(self.error(ErrorKind::SessionAhead, None).outcome(Outcome::NotApplied));
        }
        // As in the real state machine: first looks for an answer that is remembered, even if the partition was split
        // since.
        let slot = (session.client_id, session.sequence);
        if let request::Op::DeleteRange(delete) = &op {
            return self.delete_range(part, tokens, slot, delete.clone());
        }
        if let Some(remembered) = self.remembered.get(&slot) {
            return Ok(remembered.clone());
        }
        let result = self.apply(part, op)?;
        self.remembered.insert(slot, result.clone());
        Ok(result)
    }

    fn delete_range(
        &mut self,
        part: &FakePartition,
        tokens: Tokens,
        slot: (Bytes, u64),
        delete: v1::DeleteRangeRequest,
    ) -> Result<reply::Result, Error> {
        let asked = delete.range.as_ref().map_or_else(Span::all, query::span_of_range);
        // Looks for an answer of this partition, or of the one that it was split from.
        let inside = if self.layout() == Layout::Ordered { asked.intersect(&part.span) } else { asked };
        let applies = |reply: &v1::DeleteRangeReply| {
            let covered = query::coverage_of_pb(reply.covered.as_ref()).unwrap();
            let own = Tokens::of_span(&part.span).unwrap_or(Tokens::ALL);
            let hashed = self.layout() == Layout::Hashed;
            covered.span.contains(&inside.start) && (!hashed || covered.tokens.contains(own.first.max(tokens.first)))
        };
        if let Some((_, earlier, reply)) =
            self.remembered_ranges.iter().find(|(held, _, reply)| *held == slot && applies(reply))
        {
            assert_eq!(earlier.range, delete.range, "a sequence is used again for another request");
            return Ok(reply::Result::DeleteRange(reply.clone()));
        }
        let (rows, covered) = self.look(part, tokens, delete.range.as_ref(), false, usize::MAX)?;
        rows.iter().for_each(|row| {
            self.rows.remove(&row.key);
        });
        let infos = vec![v1::WriteInfo { partition: part.id, ..Default::default() }];
        let reply = v1::DeleteRangeReply { deleted: rows.len() as u64, infos, covered: Some(covered) };
        self.remembered_ranges.push((slot, delete, reply.clone()));
        Ok(reply::Result::DeleteRange(reply))
    }

    fn apply(&mut self, part: &FakePartition, op: request::Op) -> Result<reply::Result, Error> {
        let applied = |existed, number| {
            let info = Some(v1::WriteInfo { partition: part.id, ..Default::default() });
            reply::Result::Write(v1::WriteReply { applied: true, existed, number, info, ..Default::default() })
        };
        match op {
            request::Op::Put(put) => {
                self.owns(part, &put.key)?;
                *self.applied.entry(put.key.clone()).or_default() += 1;
                let existed = self.rows.contains_key(&put.key);
                self.put(put.key, put.value);
                Ok(applied(existed, None))
            }
            request::Op::Delete(delete) => {
                self.owns(part, &delete.key)?;
                let existed = self.rows.remove(&delete.key).is_some();
                if delete.must_exist && !existed {
                    return Err(self.error(ErrorKind::NotFound, None));
                }
                Ok(applied(existed, None))
            }
            request::Op::Increment(increment) => {
                self.owns(part, &increment.key)?;
                *self.applied.entry(increment.key.clone()).or_default() += 1;
                let old = self
                    .rows
                    .get(&increment.key)
                    .map_or(0, |(value, _)| std::str::from_utf8(value).unwrap().parse::<i64>().unwrap());
                self.put(increment.key, (old + increment.delta).to_string());
                Ok(applied(false, Some(old + increment.delta)))
            }
            request::Op::Write(batch) => {
                assert!(batch.atomic, "batches that are not atomic come as single writes");
                self.owns(part, query::key_of_item(&batch.items[0])?)?;
                Ok(reply::Result::Batch(v1::BatchReply { applied: true, ..Default::default() }))
            }
            other => panic!("not used in tests: {other:?}"),
        }
    }
}

fn name_of(op: &request::Op) -> &'static str {
    match op {
        request::Op::Get(_) => "get",
        request::Op::BatchGet(_) => "batch_get",
        request::Op::Scan(_) => "scan",
        request::Op::Count(_) => "count",
        request::Op::OpenSession(_) => "open_session",
        _ => "write",
    }
}

impl Caller for Arc<FakeCluster> {
    async fn call(&self, to: NodeId, question: Question<'_>, deadline: Instant) -> Result<v1::Reply, Error> {
        tokio::time::sleep(Duration::from_millis(1)).await;
        while self.state.lock().silent.contains(&to.0) {
            if Instant::now() >= deadline {
                return Err(Error::new(ErrorKind::DeadlineExceeded, "fake: no answer").outcome(Outcome::Unknown));
            }
            sleep_until(deadline.min(Instant::now() + Duration::from_millis(100))).await;
        }
        let mut wait = Duration::ZERO;
        let (result, fault) = {
            let mut state = self.state.lock();
            let op = question.op.clone();
            if let request::Op::Scan(v1::ScanRequest { changes: Some(changes), .. }) = &op {
                // There are none, so the node waits for as long as it is asked to.
                wait = Duration::from_millis(changes.wait_ms.into());
            }
            if state.down.contains(&to.0) {
                return Err(Error::new(ErrorKind::Unreachable, "fake: refused").outcome(Outcome::NotApplied));
            }
            let Some(route) = question.route else {
                state.sessions += 1;
                let client_id = Bytes::copy_from_slice(&u128::from(state.sessions).to_be_bytes());
                let reply = v1::OpenSessionReply {
                    client_id,
                    opened: if state.ahead.contains(&to.0) { AHEAD } else { state.sessions },
                    clock_unchecked: state.unchecked.contains(&to.0),
                };
                return Ok(v1::Reply { id: 0, result: Some(reply::Result::OpenSession(reply)) });
            };
            if let request::Op::OpenSession(_) = op {
                let part = state.partitions.iter().find(|part| part.id == route.partition);
                let kind =
                    if state.no_quorum.contains(&route.partition) { ErrorKind::NoQuorum } else { ErrorKind::NotLeader };
                let pong = reply::Result::Error((&state.error(kind, part)).into());
                return Ok(v1::Reply { id: 0, result: Some(pong) });
            }
            state.calls.push((to.0, name_of(&op)));
            let fault = if state.faults.is_empty() { None } else { Some(state.faults.remove(0)) };
            match fault {
                Some(Fault::RequestLost) => (None, fault),
                Some(Fault::Refused(kind)) => {
                    let part = state.partitions.iter().find(|part| part.id == route.partition).cloned();
                    (Some(Err(state.error(kind, part.as_ref()))), fault)
                }
                _ => (Some(state.execute(to.0, route, op)), fault),
            }
        };
        tokio::time::sleep(wait).await;
        if fault == Some(Fault::AnswerHangs) {
            sleep_until(deadline.min(Instant::now() + Duration::from_millis(1_500))).await;
        }
        if matches!(fault, Some(Fault::AnswerHangs | Fault::AnswerLost | Fault::RequestLost)) {
            return Err(Error::new(ErrorKind::Unreachable, "fake: connection lost").outcome(Outcome::Unknown));
        }
        let result = match result.expect("executed or refused") {
            Ok(result) => result,
            Err(error) => reply::Result::Error((&error).into()),
        };
        Ok(v1::Reply { id: 0, result: Some(result) })
    }

    fn routing(&self) -> &Routing {
        &self.routing
    }

    async fn refresh(&self, _than: u64) {
        self.publish();
    }

    fn prefer(&self) -> Option<NodeId> {
        self.prefer
    }
}
