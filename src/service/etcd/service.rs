//! Decides which node executes a request of etcd's API, and tries again while the store elects a leader.
//!
//! Writes go to the leader, and so does the question how long a lease lasts. All other requests are answered by this node's replica, if it has one.
//!
//! Invariants:
//! * a write whose outcome is unknown is not sent again, because etcd's clients have no sessions. Only renewals are;
//! * a client that stays with one node reads its own writes, also in serializable reads and new watches, as with etcd;
//! * a store that [lacks keys](meridian_placement::backups) answers no client.

use super::{
    allowance::Allowance,
    answers::Answers,
    bundles::Bundles,
    encoding::framed,
    forwarding::{Answered, Call},
    lease_ends::LastLook,
    members::{Members, Own, Reach},
    pace::{Pace, Rate},
    relay::{self, Ask, Inlet},
    replica::{Replica, cluster_id_of, full_members, members_of, not_open, store_of},
    watch_memory::WatchMemory,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{KeyKind, Layout, NodeId, PartitionId},
};
use meridian_env as env;
use meridian_etcd::{Action, Fault, Method, Reply, Request, pb};
use meridian_kv::ETCD_REVISION_MAX;
use meridian_node::Node;
use meridian_placement::{Command, CreateKeyspace, ETCD_KEYSPACE, Map, SplitPoints};
use meridian_proto::frame::{self, PREFIX_BYTES};
use meridian_telemetry::etcd_series::StoreSeries;
use parking_lot::Mutex;
use prost::Message as _;
use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout, timeout_at},
};

/// The pause before a request is tried again doubles from the first to the second of these.
const PAUSES: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(100));
/// How often a request that was passed on checks whether its node still leads. It gives up at the second check that fails,
/// which comes later if commits are slow: a leader that has handed over still answers.
const LEADER_CHECK_EVERY: Duration = Duration::from_millis(400);
/// Longest wait of a serializable read for the writes that this node has passed on. Such reads must work without a quorum.
const OWN_WRITES_MAX: Duration = Duration::from_millis(500);
/// Longest wait for a map with a named store that this node does not know. Another node may have just created it.
const NEW_STORE_MAX: Duration = Duration::from_secs(1);
/// Most streams of watches of one store that this node gets from others.
const RELAYED_MAX: usize = 4_096;
/// After this time, the stamps of a node belong to a later millisecond.
const NEXT_STAMP: Duration = Duration::from_millis(2);

/// What all stores of a node share.
pub(super) struct Shared {
    pub(super) own: Arc<Mutex<Own>>,
    /// Places for streams of watches that come from other nodes.
    pub(super) relayed: Arc<Semaphore>,
    /// See [`super::answers`].
    pub(super) overdraft: Arc<Semaphore>,
    pub(super) rate: Arc<Rate>,
}

/// Answers the requests to one store on behalf of one node.
pub struct Etcd {
    /// The node that answers.
    pub node: Arc<Node>,
    /// The keyspace of the store.
    pub name: Arc<str>,
    /// Limits what its clients ask of this node.
    pub pace: Pace,
    /// What this node has counted for it under etcd's names.
    pub series: Mutex<StoreSeries>,
    /// The requests that this node's replica has executed since they were last counted, and their rate before.
    pub(super) requests: (AtomicU64, AtomicU64),
    /// Places for streams of watches that come from other nodes: those of this store, and those of all stores.
    pub(super) relayed: [Arc<Semaphore>; 2],
    /// The revision of this node's replica a few seconds ago.
    pub(super) sampled_revision: AtomicU64,
    pub(super) last_look: LastLook,
    /// The partition of the store when it was last found [in use](Self::is_in_use). 0: it never was.
    pub(super) in_use: AtomicU64,
    rate: Arc<Rate>,
    pub(super) answers: Arc<Answers>,
    pub(super) watch_memory: Arc<WatchMemory>,
    cluster_id: u64,
    /// The highest log index of the writes that this node has passed on.
    passed_on: Mutex<(PartitionId, u64)>,
    members: Members,
    pub(super) bundles: Bundles,
}

impl std::fmt::Debug for Etcd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Etcd").field("node", &self.node.id()).finish_non_exhaustive()
    }
}

impl Etcd {
    pub(super) fn new(node: Arc<Node>, name: &str, shared: &Shared) -> Self {
        Self {
            name: name.into(),
            pace: Pace::default(),
            series: Mutex::default(),
            requests: Default::default(),
            relayed: [Arc::new(Semaphore::new(RELAYED_MAX)), Arc::clone(&shared.relayed)],
            sampled_revision: AtomicU64::new(0),
            last_look: LastLook::default(),
            in_use: AtomicU64::new(0),
            rate: Arc::clone(&shared.rate),
            answers: Answers::new(node.response_budget(), &shared.overdraft),
            watch_memory: Arc::default(),
            cluster_id: cluster_id_of(&node, name),
            passed_on: Mutex::default(),
            members: Members::new(Arc::clone(&shared.own)),
            bundles: Bundles::default(),
            node,
        }
    }

    /// The requests per second that this node takes for the store. `None`: there is no limit.
    #[must_use]
    pub fn rate(&self) -> Option<u64> {
        self.rate.of(&self.name)
    }

    fn allowance(&self, has_ranges: bool, deadline: Instant) -> Allowance<'_> {
        let rate = self.rate().filter(|_| has_ranges);
        let patience = deadline.saturating_duration_since(Instant::now()) / 2;
        Allowance { room: self.answers.room(), pace: rate.map(|rate| (&self.pace, rate)), patience }
    }

    /// The header of the replies to clients of `member`, without a revision.
    #[must_use]
    pub const fn header(&self, member: NodeId, term: u64) -> pb::ResponseHeader {
        pb::ResponseHeader { cluster_id: self.cluster_id, member_id: member.0, revision: 0, raft_term: term }
    }

    /// Answers a call that has one answer. Both messages are etcd's, in protobuf.
    ///
    /// # Errors
    /// Those of etcd. After [`Fault::TIMED_OUT`], a write may have been applied.
    pub async fn call(&self, method: Method, message: Bytes, deadline: Instant) -> Result<Bytes, Fault> {
        Ok(self
            .answer(&Call::decode(method, message, meridian_etcd::TXN_OPS_MAX)?, &Reach::Common, deadline)
            .await?
            .slice(PREFIX_BYTES..))
    }

    /// Raises the revision of the store to `revision` if it is lower. Returns the revision afterwards.
    ///
    /// # Errors
    /// `INVALID_FIELD`, and those of any write.
    pub async fn advance(&self, revision: u64, deadline: Instant) -> Result<u64, Error> {
        if revision >= ETCD_REVISION_MAX {
            let message = format!("is {revision}; some clients of etcd can only count to {}", ETCD_REVISION_MAX - 1);
            return Err(Error::field("revision", message));
        }
        // A watch can begin at the new revision only if its version is above that of the store's creation and last change.
        let _reply = self.insist(&Call::nothing(), deadline).await?;
        sleep(NEXT_STAMP).await;
        let advanced = self.insist(&Call::of_action(Action::Advance(revision.cast_signed())), deadline).await?;
        let (reply, _) = advanced.map_err(|fault| Error::new(ErrorKind::Internal, fault.message))?;
        Ok(header_in(&reply).revision.unsigned_abs())
    }

    /// The reply to a call, as a message of gRPC with its prefix.
    pub async fn answer(&self, call: &Call, reach: &Reach, deadline: Instant) -> Result<Bytes, Fault> {
        self.wait_until_whole(deadline).await?;
        let (reply, _) = self.insist(call, deadline).await.map_err(fault_after_retries)??;
        match call.request {
            Request::Members => {
                let members = Box::pin(self.members.list(&self.node, &self.name, call, reach)).await;
                Ok(frame::framed(&pb::MemberListResponse { header: Some(header_in(&reply)), members }))
            }
            Request::Alarms => {
                let alarm = |id: NodeId| pb::AlarmMember { member_id: id.0, alarm: pb::AlarmType::Nospace.into() };
                let alarms = full_members(&self.node, &self.name).into_iter().map(alarm).collect();
                Ok(frame::framed(&pb::AlarmResponse { header: Some(header_in(&reply)), alarms }))
            }
            _ => Ok(reply),
        }
    }

    /// Checks that the store has all its keys. Kubernetes would take a part of them for the truth.
    pub(super) fn check_whole(&self) -> Result<(), Fault> {
        let map = self.node.routing().look();
        let Some(mark) = map.policies().unusable(&self.name) else { return Ok(()) };
        let why = mark.cause();
        Err(Fault::unavailable(format!(
            "the store lacks keys, because {why}: `meridian cluster doctor` says what to do"
        )))
    }

    /// As [`Self::check_whole`], but waits a little: another node may have just seen the end of the restore.
    pub(super) async fn wait_until_whole(&self, deadline: Instant) -> Result<(), Fault> {
        if self.check_whole().is_ok() {
            return Ok(());
        }
        Box::pin(self.wait_for_map(deadline, |map| map.policies().unusable(&self.name).is_none())).await;
        self.check_whole()
    }

    /// Waits a little for a map for which `holds` is true. Returns whether it has come.
    async fn wait_for_map(&self, deadline: Instant, holds: impl Fn(&Map) -> bool) -> bool {
        let routing = self.node.routing();
        let come = async {
            while let map = routing.map()
                && !holds(&map)
            {
                routing.newer_than(map.version()).await;
            }
        };
        timeout(NEW_STORE_MAX.min(deadline.saturating_duration_since(Instant::now()) / 2), come).await.is_ok()
    }

    /// This node's replica, if its own clients should use it. A new one may take minutes to catch up, so it has to be a member.
    pub(super) fn own_replica(&self) -> Option<Replica> {
        let map = self.node.routing().look();
        let is_member = map.etcd_store(&self.name)?.members.iter().any(|member| member.node == self.node.id());
        Replica::of(&self.node, &self.name).filter(|replica| is_member || replica.partition.group().is_leader())
    }

    /// Tries until the store answers. Creates it if there is none, unless the call forbids that.
    pub(super) async fn insist(&self, call: &Call, deadline: Instant) -> Answered {
        let may_repeat = !matches!(
            &call.request,
            Request::Write(action) if !matches!(action, Action::Renew(_) | Action::Advance(_))
        );
        let (mut pause, mut may_have_applied) = (Duration::ZERO, false);
        loop {
            let mut error = match self.attempt(call, !pause.is_zero(), deadline).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            if error.kind() == ErrorKind::KeyspaceUnknown {
                if !call.creates_store {
                    return Err(error);
                }
                error = self.open(deadline).await.err().unwrap_or(error);
                // The call itself was not executed.
                error.outcome = None;
            }
            let is_unknown = error.outcome == Some(Outcome::Unknown);
            may_have_applied |= is_unknown;
            pause = (pause * 2).clamp(PAUSES.0, PAUSES.1);
            if is_unknown && !may_repeat || !self.may_pass(&error) || Instant::now() + pause >= deadline {
                return Err(if may_have_applied { error.outcome(Outcome::Unknown) } else { error });
            }
            if error.hint.is_some_and(|hint| self.node.routing().learn(&hint)) {
                pause = PAUSES.0;
            }
            Box::pin(sleep(pause)).await;
        }
    }

    /// Whether another attempt may succeed soon.
    fn may_pass(&self, error: &Error) -> bool {
        use ErrorKind::{
            KeyspaceUnknown, LeaderUnknown, NotLeader, OutcomeUnknown, Stopping, Unreachable, WrongPartition,
        };
        !self.node.is_stopping()
            && matches!(
                error.kind(),
                KeyspaceUnknown | LeaderUnknown | NotLeader | OutcomeUnknown | Stopping | Unreachable | WrongPartition
            )
    }

    async fn attempt(&self, call: &Call, is_repeated: bool, deadline: Instant) -> Answered {
        let store = store_of(&self.node, &self.name).ok_or_else(not_open)?;
        let Some(replica) = self.own_replica() else {
            return self.pass_on(call, store, self.guess_node(store, is_repeated)?, deadline).await;
        };
        let group = replica.partition.group();
        if let Request::Write(_) | Request::TimeToLive(_) = call.request {
            group.until_failed_over(deadline).await;
            let leader = group.leadership().leader.map(|leader| leader.node);
            // Without a quorum, this replica says so at once.
            if let Some(leader) = leader.filter(|leader| *leader != self.node.id())
                && self.node.liveness().may_answer(leader)
                && !(is_repeated && replica.leader().is_none())
            {
                return self.pass_on(call, store, leader, deadline).await;
            }
        } else if !call.request.is_linearizable() {
            Box::pin(wait_for_writes(&replica, self.written(store), deadline)).await;
        }
        self.execute(&replica, &call.request, self.node.id(), deadline).await
    }

    /// The log index of the last write that this node has passed on to this partition.
    pub(super) fn written(&self, store: PartitionId) -> u64 {
        let (partition, index) = *self.passed_on.lock();
        if partition == store { index } else { 0 }
    }

    /// Executes a request on this node. `member` is the node that the client has asked.
    async fn execute(&self, replica: &Replica, request: &Request, member: NodeId, deadline: Instant) -> Answered {
        // The first node may have had an older map. A restore or an import itself needs these requests.
        if !matches!(request, Request::Nothing | Request::Write(Action::Advance(_) | Action::Import(_)))
            && let Err(fault) = self.wait_until_whole(deadline).await
        {
            return Ok(Err(fault));
        }
        self.requests.0.fetch_add(1, Relaxed);
        let mut allowance = self.allowance(request.has_ranges(), deadline);
        let (mut reply, index) = match replica.execute(request, &self.bundles, &mut allowance, deadline).await? {
            Ok(executed) => executed,
            Err(fault) => return Ok(Err(fault)),
        };
        self.check_not_dropped(replica, request)?;
        if let Reply::TimeToLive(left) = &mut reply {
            if !replica.partition.group().is_leader() {
                let hint = self.node.hint(replica.partition.id);
                return Err(Error::new(ErrorKind::NotLeader, "only the leader knows when a lease ends").hint(hint));
            }
            Box::pin(self.last_look.correct(replica, left)).await?;
        }
        if *request == Request::Members {
            let members = vec![self.members.own(&self.name)];
            reply = Reply::Members(pb::MemberListResponse { header: Some(*reply.header()), members });
        }
        let bytes = framed(reply, self.header(member, replica.term())).await;
        Ok(Ok((allowance.room.keep_for(bytes), index)))
    }

    /// Refuses an answer of a store that was dropped meanwhile. The request may have begun after the drop, if this node was
    /// out of contact.
    fn check_not_dropped(&self, replica: &Replica, request: &Request) -> Result<(), Error> {
        if store_of(&self.node, &self.name) == Some(replica.partition.id) {
            return Ok(());
        }
        let message = "the store was dropped during the request";
        Err(match request {
            Request::Write(_) => Error::new(ErrorKind::OutcomeUnknown, message).outcome(Outcome::Unknown),
            _ => Error::new(ErrorKind::WrongPartition, message),
        })
    }

    /// Executes a call that another node has passed on.
    pub(super) async fn answer_node(&self, from: NodeId, body: Bytes) -> Answered {
        let (request, deadline) = match Call::received(body) {
            Ok(received) => received,
            Err(fault) => return Ok(Err(fault)),
        };
        let not_here = || Error::new(ErrorKind::WrongPartition, "the node has no replica of the store");
        let replica = Replica::of(&self.node, &self.name).ok_or_else(not_here)?;
        let executing = self.execute(&replica, &request, from, deadline);
        if matches!(request, Request::Write(_)) {
            return executing.await;
        }
        // The other node has given up at the deadline, and this one is not told if the client leaves earlier.
        let late = |_| Err(Error::new(ErrorKind::DeadlineExceeded, "the keys were not read in time"));
        timeout_at(deadline, executing).await.unwrap_or_else(late)
    }

    /// For a node without a replica: the leader. If that has failed, any member may know better. Silent nodes are left out.
    pub(super) fn guess_node(&self, store: PartitionId, is_repeated: bool) -> Result<NodeId, Error> {
        let random = if is_repeated { env::random_u64() as usize } else { 0 };
        let may_answer = |id: &NodeId| self.node.liveness().may_answer(*id);
        let leader = self.node.routing().leader(store).map(|leader| leader.node);
        if let Some(leader) = leader.filter(|leader| random.is_multiple_of(2) && may_answer(leader)) {
            return Ok(leader);
        }
        let mut members = members_of(&self.node, &self.name);
        members.retain(may_answer);
        let silent = || Error::new(ErrorKind::LeaderUnknown, "no node with a replica of the store answers");
        members.get(random / 2 % members.len().max(1)).copied().ok_or_else(silent)
    }

    /// Has a node with a replica open an outlet.
    pub(super) async fn open_inlet(&self, store: PartitionId, open: Ask, deadline: Instant) -> Result<Inlet, Fault> {
        let mut is_repeated = false;
        loop {
            let opening = async {
                let inlet = Inlet::new(&self.node, self.guess_node(store, is_repeated)?, env::random_u64());
                relay::ask(&self.node, inlet.from, inlet.id, open.clone()).await.map(|_| inlet)
            };
            match opening.await {
                Err(_) if Instant::now() + PAUSES.1 < deadline => is_repeated = true,
                opened => return opened,
            }
            sleep(PAUSES.1).await;
        }
    }

    /// Has another node execute a call. Does not wait long for a leader that was replaced.
    async fn pass_on(&self, call: &Call, store: PartitionId, to: NodeId, deadline: Instant) -> Answered {
        let mut sent = pin!(self.bundles.send(&self.node, &self.name, to, call, deadline));
        let mut was_replaced = false;
        let mut patience = LEADER_CHECK_EVERY;
        loop {
            if let Ok(answered) = timeout(patience, &mut sent).await {
                let Ok(Ok((reply, index))) = &answered else { return answered };
                {
                    let mut passed_on = self.passed_on.lock();
                    *passed_on = later(*passed_on, (store, *index));
                }
                let Some(inlet) = Inlet::of_parked(&self.node, to, reply) else { return answered };
                return Box::pin(self.fetch(inlet, *index, deadline)).await;
            }
            if !matches!(call.request, Request::Write(_)) && !self.node.liveness().may_answer(to) {
                return Err(Error::new(ErrorKind::LeaderUnknown, format!("node {to} has fallen silent")));
            }
            if was_replaced {
                let message = format!("node {to} does not answer, and does not lead the store");
                return Err(Error::new(ErrorKind::OutcomeUnknown, message).outcome(Outcome::Unknown));
            }
            was_replaced = self.node.routing().leader(store).is_some_and(|leader| leader.node != to);
            if was_replaced && let Some(replica) = self.own_replica() {
                patience += 2 * replica.partition.group().commit_time();
            }
        }
    }

    /// Gets a long reply. Only that of a write has an `index`.
    async fn fetch(&self, mut inlet: Inlet, index: u64, deadline: Instant) -> Answered {
        let Allowance { mut room, patience, .. } = self.allowance(false, deadline);
        let lost = |fault: Fault| Error::new(ErrorKind::Unreachable, fault.message).outcome(Outcome::Unknown);
        loop {
            if let Some(reply) = inlet.take() {
                return Ok(Ok((room.keep_for(reply), index)));
            }
            if index == 0 {
                room.until_open(patience).await?;
            }
            room.count(inlet.pull().await.map_err(lost)? as u64);
        }
    }

    /// Creates the keyspace of the default store if there is none and none was dropped, and then writes the first entry.
    #[inline(never)]
    fn open(&self, deadline: Instant) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let node = &self.node;
            let map = node.routing().map();
            if store_of(node, &self.name).is_some() {
                return self.attempt(&Call::of_action(Action::Advance(0)), true, deadline).await.map(drop);
            }
            let is_known = |map: &Map| map.etcd_store(&self.name).is_some();
            if *self.name != *ETCD_KEYSPACE && self.wait_for_map(deadline, is_known).await {
                return Ok(());
            }
            if let Err(absent) = check_may_create(&map, &self.name) {
                meridian_node::confirm_map(node, deadline).await?;
                return if is_known(&node.routing().map()) { Ok(()) } else { Err(absent) };
            }

            let create = CreateKeyspace {
                name: ETCD_KEYSPACE.to_owned(),
                kind: KeyKind::Bytes,
                layout: Layout::Ordered,
                replicas: 0,
                split_points: SplitPoints::Even(1),
                avoid: node.avoided_by_etcd(0),
            };
            match node.driver().execute(&Command::CreateKeyspace(create), deadline).await {
                // An operator has created it with another number of replicas, and this node does not know that yet.
                Err(error) if error.kind() != ErrorKind::KeyspaceExists => return Err(error),
                _ => {}
            }
            let _late =
                timeout_at(deadline.min(Instant::now() + PAUSES.1), node.routing().newer_than(map.version())).await;
            Ok(())
        })
    }
}

/// What a client of etcd is told when [`Etcd::insist`] has given up.
pub(super) fn fault_after_retries(error: Error) -> Fault {
    match error.kind() {
        // These were retried until the deadline. Clients recognize a timeout only by etcd's text.
        ErrorKind::Unreachable | ErrorKind::KeyspaceUnknown => Fault::TIMED_OUT,
        _ => error.into(),
    }
}

/// Waits a little until the replica has the writes up to this log index.
pub(super) async fn wait_for_writes(replica: &Replica, index: u64, deadline: Instant) {
    let group = replica.partition.group();
    group.announce_reader();
    if index > group.applied().index {
        let longest = OWN_WRITES_MAX + 2 * group.commit_time();
        let _late = group.wait_applied(index, deadline.min(Instant::now() + longest)).await;
    }
}

/// Checks that a request may create a missing store. Kubernetes would take an empty store for the truth, be it after a drop or
/// after a typing error.
pub(super) fn check_may_create(map: &Map, name: &str) -> Result<(), Error> {
    let create = format!("`meridian keyspace create {name}`");
    let message = if map.policies().dropped().iter().any(|(_, dropped)| dropped.name == name) {
        format!("the store was dropped: run `meridian keyspace restore {name}`, `meridian backup restore` or {create}")
    } else if name != ETCD_KEYSPACE {
        format!("there is no store {name}: `meridian etcd list` shows all, and {create} makes it")
    } else {
        return Ok(());
    };
    Err(Error::new(ErrorKind::NotInitialized, message))
}

/// The later of two log positions. A store that was dropped and restored may have a lower id than the one before it.
fn later(known: (PartitionId, u64), new: (PartitionId, u64)) -> (PartitionId, u64) {
    if known.0 == new.0 { known.max(new) } else { new }
}

/// The header of a reply with the prefix of gRPC.
pub(super) fn header_in(reply: &Bytes) -> pb::ResponseHeader {
    let reply = pb::HeaderResponse::decode(reply.get(PREFIX_BYTES..).unwrap_or_default()).unwrap_or_default();
    reply.header.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_writes_are_remembered_in_a_restored_store() {
        let (restored, newer) = (PartitionId(5), PartitionId(9));
        assert_eq!(later((newer, 70), (restored, 3)), (restored, 3));
        assert_eq!(later((restored, 8), (restored, 3)), (restored, 8));
    }
}
