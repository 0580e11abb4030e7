//! Chooses the replica to ask next, asks it, and remembers which nodes are near and which do not answer.

use super::{
    caller::{Caller, Outgoing},
    distances::{Distances, Run},
    mismatched,
    suspects::Suspects,
};
use crate::{consistency::Serve, routing::Routing};
use meridian_base::{
    error::{Error, ErrorKind},
    key::{NodeId, PartitionId},
};
use meridian_map::Partition;
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use parking_lot::Mutex;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

/// How long linearizable reads stay with the leader after a transaction has reserved a row of its partition.
const HOT_FOR: Duration = Duration::from_secs(10);

/// The replicas of all partitions, as far as this router knows them.
pub(super) struct Replicas<C> {
    caller: C,
    suspects: Suspects,
    distances: Distances,
    /// The partitions in which transactions have lately reserved rows, and until when that counts.
    hot: Mutex<BTreeMap<PartitionId, Instant>>,
    /// Goes up with every choice between equal nodes, to spread the requests over them.
    turn: AtomicUsize,
    run: Mutex<Run>,
    /// Whether the router was dropped.
    is_closed: watch::Sender<bool>,
}

impl<C> Replicas<C> {
    /// Ends all pings, which would keep the connections of a dropped router open.
    pub(super) fn close(&self) {
        self.is_closed.send_replace(true);
    }
}

impl<C: Caller> Replicas<C> {
    pub(super) fn new(caller: C) -> Self {
        Self {
            caller,
            suspects: Suspects::default(),
            distances: Distances::default(),
            hot: Mutex::default(),
            turn: AtomicUsize::new(0),
            run: Mutex::default(),
            is_closed: watch::Sender::new(false),
        }
    }

    /// Sends an [`Outgoing::ping`]. `None`: there is no reply, or the router was dropped.
    pub(super) async fn ping(&self, node: NodeId, partition: PartitionId, deadline: Instant) -> Option<op::Reply> {
        let mut is_closed = self.is_closed.subscribe();
        tokio::select! {
            biased;
            _ = is_closed.wait_for(|is_closed| *is_closed) => None,
            reply = self.caller.send(node, Outgoing::ping(partition), deadline) => reply.ok(),
        }
    }

    pub(super) fn caller(&self) -> &C {
        &self.caller
    }

    pub(super) fn routing(&self) -> &Routing {
        self.caller.routing()
    }

    pub(super) fn distances(&self) -> &Distances {
        &self.distances
    }

    /// Waits for a map newer than `version`, at most until `deadline`. Without one, requests go on with the map they
    /// have.
    pub(super) async fn refresh_map(&self, version: u64, deadline: Instant) {
        let _ = timeout_at(deadline, self.caller.refresh(version)).await;
    }

    /// Chooses a member of the partition that is not in `asked`; `None` if all are.
    ///
    /// The order is: the leader or the nearest member, depending on `serve`; then the others; and last, in the same
    /// order, the members that did not answer lately.
    pub(super) fn choose(&self, partition: &Partition, serve: Serve, asked: &BTreeSet<NodeId>) -> Option<NodeId> {
        let members = &partition.members;
        let (first, start) = match serve {
            Serve::Leader | Serve::LeaderFirst => (self.routing().leader(partition.id).map(|leader| leader.node), 0),
            Serve::LeaderOrNearer => (self.leader_or_nearer(partition, asked), 0),
            Serve::NearestFirst => {
                let own = self.own_member(partition).filter(|node| !asked.contains(node));
                let near = own.or_else(|| self.nearest(partition, serve, asked));
                (near, if near.is_some() { 0 } else { self.next_turn() })
            }
        };
        let others = (0..members.len()).map(|i| members[(start + i) % members.len()].node);
        let mut open = first.into_iter().chain(others).filter(|node| !asked.contains(node));
        if !self.suspects.any() {
            return open.next();
        }
        let open: Vec<NodeId> = open.collect();
        open.iter().find(|node| !self.suspects.contains(**node)).or_else(|| open.first()).copied()
    }

    /// Whether the choice for such a request depends on the round trips to the members.
    #[inline]
    pub(super) fn compares_distances(&self, partition: &Partition, serve: Serve) -> bool {
        match serve {
            Serve::Leader | Serve::LeaderFirst => false,
            Serve::LeaderOrNearer => self.distances.is_any_far() && partition.members.len() > 1,
            Serve::NearestFirst => self.own_member(partition).is_none() && partition.members.len() > 1,
        }
    }

    /// The node that the caller prefers, if it is a member.
    fn own_member(&self, partition: &Partition) -> Option<NodeId> {
        self.caller.prefer().filter(|node| partition.members.iter().any(|member| member.node == *node))
    }

    /// One of the nearest members that are neither in `asked` nor suspected. `None`: their round trips are not known.
    fn nearest(&self, partition: &Partition, serve: Serve, asked: &BTreeSet<NodeId>) -> Option<NodeId> {
        let is_suspected = |node: NodeId| self.suspects.any() && self.suspects.contains(node);
        let members = partition.members.iter().map(|member| member.node);
        let open = members.filter(|node| !asked.contains(node) && !is_suspected(*node));
        // Without pings, only a request makes the connection whose round trip can then be measured.
        let tries_unknown = serve == Serve::NearestFirst && !self.caller.needs_pings();
        self.distances.nearest(open, serve, tries_unknown, || self.turn_of_read())
    }

    /// The member at which a linearizable read is answered soonest; `None` if no leader is known.
    fn leader_or_nearer(&self, partition: &Partition, asked: &BTreeSet<NodeId>) -> Option<NodeId> {
        let leader = self.routing().leader(partition.id)?.node;
        // A follower that could not serve the read has not reached the leader. Another one would do no better.
        let may_be_nearer = asked.is_empty() && self.distances.is_any_far() && !self.has_hot_rows(partition.id);
        let near = may_be_nearer.then(|| self.nearest(partition, Serve::LeaderOrNearer, asked)).flatten();
        Some(near.filter(|near| self.distances.is_much_nearer(*near, leader)).unwrap_or(leader))
    }

    /// Notes that a transaction reserves a row. Only the leader tells readers of reservations. Other transactions would pass the
    /// queue if they read from a follower.
    pub(super) fn note_reservation(&self, partition: PartitionId) {
        let now = Instant::now();
        let mut hot = self.hot.lock();
        if hot.insert(partition, now + HOT_FOR).is_none() {
            hot.retain(|_, until| now < *until);
        }
    }

    fn has_hot_rows(&self, partition: PartitionId) -> bool {
        self.hot.lock().get(&partition).is_some_and(|until| Instant::now() < *until)
    }

    /// Notes that a node has not served a request. A near replica that lags or has lost its leader must not delay each read.
    pub(super) fn note_failure(&self, node: NodeId, serve: Serve, kind: ErrorKind) {
        let is_unfit = matches!(
            kind,
            ErrorKind::DeadlineExceeded
                | ErrorKind::TooStale
                | ErrorKind::NoQuorum
                | ErrorKind::NotLeader
                | ErrorKind::LeaderUnknown
                | ErrorKind::RowLocked
                | ErrorKind::Overloaded
                | ErrorKind::RateLimited
        );
        if is_unfit && matches!(serve, Serve::LeaderOrNearer | Serve::NearestFirst) {
            self.distances.avoid(node, serve);
        }
    }

    /// Connects to the members other than `lost`, so that the connection is ready when one of them is elected.
    pub(super) fn prepare_successors(&self, partition: PartitionId, lost: NodeId) {
        let map = self.routing().look();
        let members = map.partition(partition).into_iter().flat_map(|partition| &partition.members);
        members.filter(|member| member.node != lost).for_each(|member| self.caller.prepare(member.node));
    }

    /// Asks one node for its replica of a partition.
    pub(super) async fn ask(
        &self,
        node: NodeId,
        partition: PartitionId,
        op: &Op,
        tokens: Option<v1::Tokens>,
        deadline: Instant,
    ) -> Result<Answer, Error> {
        let answer = self.caller.send(node, outgoing(partition, op, tokens), deadline).await;
        self.result_of(node, answer)
    }

    /// Takes the result out of an answer, and notes whether the node can be reached.
    pub(super) fn result_of(&self, node: NodeId, answer: Result<op::Reply, Error>) -> Result<Answer, Error> {
        let result = match answer {
            Ok(op::Reply { result: Some(Answer::Error(error)), .. }) => Err(Error::from(error)),
            Ok(op::Reply { result: Some(result), .. }) => Ok(result),
            Ok(op::Reply { result: None, .. }) => {
                Err(Error::new(ErrorKind::Internal, format!("{node} answered nothing")))
            }
            Err(error) => Err(error),
        };
        match &result {
            Err(error) if is_contact_lost(error.kind()) => self.suspects.add(node),
            _ => self.suspects.remove(node),
        }
        result
    }

    /// Notes that a node can be reached.
    pub(super) fn note_answer(&self, node: NodeId) {
        self.suspects.remove(node);
    }

    /// Notes that a node has not answered in its turn.
    pub(super) fn note_silence(&self, node: NodeId) {
        self.suspects.add(node);
    }

    /// Whether the node was silent, and the next request to it finds out whether it still is.
    pub(super) fn is_on_trial(&self, node: NodeId) -> bool {
        self.suspects.is_due(node)
    }

    /// The known leader of the partition, unless it did not answer lately.
    pub(super) fn trusted_leader(&self, partition: PartitionId) -> Option<NodeId> {
        self.routing().leader(partition).map(|leader| leader.node).filter(|node| !self.suspects.contains(*node))
    }

    /// The time that short waits get in addition: the round trips of a new connection and of its first request.
    pub(super) fn distance(&self) -> Duration {
        3 * self.caller.round_trip()
    }

    /// All nodes in the order in which to ask them for a new session: `first` or else the nearest, then the others,
    /// then those that did not answer lately, and last those in `avoided`.
    pub(super) fn session_openers(&self, first: Option<NodeId>, avoided: &[NodeId]) -> Vec<NodeId> {
        let nodes: Vec<NodeId> = self.routing().look().nodes().keys().copied().collect();
        let start = self.next_turn();
        let near = first.or_else(|| self.caller.prefer());
        let others = (0..nodes.len()).map(|i| nodes[(start + i) % nodes.len()]);
        let mut order: Vec<NodeId> = near.into_iter().chain(others.filter(|node| Some(*node) != near)).collect();
        order.sort_by_key(|node| (avoided.contains(node), self.suspects.contains(*node)));
        order
    }

    /// Asks one node to open a session for writes.
    pub(super) async fn open_session(&self, node: NodeId, deadline: Instant) -> Result<v1::OpenSessionReply, Error> {
        let op = Op::OpenSession(v1::OpenSessionRequest {});
        match self.caller.send(node, Outgoing { route: None, op: &op }, deadline).await.map(|reply| reply.result) {
            Ok(Some(Answer::OpenSession(reply))) => {
                self.note_answer(node);
                Ok(reply)
            }
            Ok(Some(Answer::Error(error))) => Err(error.into()),
            Ok(_) => Err(mismatched()),
            Err(error) => {
                self.suspects.add(node);
                Err(error)
            }
        }
    }

    fn turn_of_read(&self) -> usize {
        match self.caller.messages_sent() {
            Some(messages) => self.run.lock().turn(messages),
            None => self.next_turn(),
        }
    }

    fn next_turn(&self) -> usize {
        self.turn.fetch_add(1, Ordering::Relaxed)
    }
}

/// The request for one partition, as its replicas receive it.
pub(super) fn outgoing(partition: PartitionId, op: &Op, tokens: Option<v1::Tokens>) -> Outgoing<'_> {
    Outgoing { route: Some(v1::Route { partition: partition.0, tokens }), op }
}

/// Whether an error says that the node cannot serve anybody now, whatever the partition.
pub(super) const fn is_contact_lost(kind: ErrorKind) -> bool {
    matches!(
        kind,
        ErrorKind::Unreachable
            | ErrorKind::Stopping
            | ErrorKind::DeadlineExceeded
            | ErrorKind::NotInitialized
            | ErrorKind::ClusterMismatch
    )
}

/// Whether a read may be answered in a weaker way after this error, or a scan may leave the partition out.
pub(super) const fn is_unavailable(kind: ErrorKind) -> bool {
    matches!(
        kind,
        ErrorKind::NoQuorum
            | ErrorKind::LeaderUnknown
            | ErrorKind::RowLocked
            | ErrorKind::TooStale
            | ErrorKind::Overloaded
            | ErrorKind::RateLimited
    ) || (is_contact_lost(kind) && !matches!(kind, ErrorKind::NotInitialized))
}
