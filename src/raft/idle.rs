//! Idle groups sleep: their replicas send no heartbeats and run no timers.
//!
//! How a group falls asleep and wakes:
//!
//! 1. When nothing has been asked of a leader for a while, its node names the group in a message to each other node.
//!    One message names all such groups, and is sent a few times per lease.
//! 2. A follower of this leader that has every entry agrees and stops its timers.
//! 3. When all followers have agreed, the leader stops its own timers.
//! 4. The messages go on. A follower that gets none for the [`SleepTimeout`] wakes and campaigns. A leader wakes if a follower has
//!    not agreed for that time, and its heartbeats wake the others. A request to the leader wakes it, too.
//!
//! Safety does not depend on sleep. The lease of a sleeping leader ends like any other, so the leader needs an answer
//! of a quorum before it serves anything, and votes are counted as always.
//!
//! Invariants:
//! * A follower sleeps only while these messages arrive. A leader sleeps only while all followers agree.
//! * A node on which sleep is turned off agrees to none, because nothing would wake its followers.
//! * A group sleeps only if no change of members is under way and all replicas have applied the same entries.
//! * A sleeping replica that still gets messages from its leader grants no pre-vote. Otherwise a node that was
//!   disconnected for a moment would replace the leaders of all sleeping groups.

use crate::{
    config::RaftConfig,
    lease_lengths::LeaseLengths,
    network::pauses::LeaderPauses,
    sleep_timeout::SleepTimeout,
    storage::state_machine::Raft,
    types::{
        Types,
        codec::{self, DecodeError, RaftDecoder},
        watch,
    },
};
use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use meridian_base::{
    key::{NodeId, PartitionId, Replica, ReplicaId},
    plant::{Bug, planted},
};
use meridian_env as env;
use meridian_transport::{
    Kind,
    endpoint::{Endpoint, Reply, Service},
};
use openraft::{RaftMetrics, ServerState};
use parking_lot::{Mutex, RwLock};
use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU8, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, MissedTickBehavior, interval};

/// Messages per shortest lease. A follower wakes when it has missed four in a row.
const MESSAGES_PER_LEASE: u32 = 4;

/// Maximum number of groups named in one message.
const GROUPS_MAX: usize = 4096;

/// An idle group, as the leader's node names it to the node of another member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct IdleGroup {
    group: PartitionId,
    leader: ReplicaId,
    to: ReplicaId,
    term: u64,
    /// Last index of the log. All members have applied it.
    last: u64,
}

/// Whether a replica runs its timers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
enum State {
    Awake = 0,
    /// It runs them again after a sleep. It leads, but its lease may have ended meanwhile.
    Waking = 1,
    Asleep = 2,
}

struct Times {
    /// Nothing was asked of the leader since then.
    idle_since: Instant,
    /// When this follower last agreed to sleep.
    told_at: Instant,
    /// On the leader: when each other member last agreed.
    agreed: BTreeMap<u64, Instant>,
}

/// Decides when one replica sleeps.
pub(crate) struct Sleeper {
    group: PartitionId,
    me: Replica,
    raft: Raft,
    pauses: LeaderPauses,
    metrics: watch::Receiver<RaftMetrics<Types>>,
    timeout: Arc<SleepTimeout>,
    state: AtomicU8,
    touched: AtomicBool,
    times: Mutex<Times>,
}

impl Sleeper {
    pub(crate) fn new(group: PartitionId, me: Replica, raft: &Raft, pauses: LeaderPauses, idle: &IdleGroups) -> Self {
        let now = Instant::now();
        let times = Times { idle_since: now, told_at: now, agreed: BTreeMap::new() };
        Self {
            group,
            me,
            raft: raft.clone(),
            pauses,
            metrics: raft.metrics(),
            timeout: Arc::clone(&idle.timeout),
            state: AtomicU8::new(State::Awake as u8),
            touched: AtomicBool::new(false),
            times: Mutex::new(times),
        }
    }

    fn is(&self, state: State) -> bool {
        self.state.load(Ordering::Acquire) == state as u8
    }

    pub(crate) fn is_asleep(&self) -> bool {
        self.is(State::Asleep)
    }

    /// Whether this replica leads, asleep or not.
    pub(crate) fn leads(&self) -> bool {
        self.metrics.borrow().state == ServerState::Leader
    }

    /// To be called before this replica serves a request as the leader. Returns true if the lease may have ended during
    /// a sleep: then a quorum must confirm the leadership first.
    pub(crate) fn touch(&self) -> bool {
        // The flag is set most of the time. Reading it first avoids a write, for which the cores would have to exchange
        // the cache line.
        if !self.touched.load(Ordering::Relaxed) {
            self.touched.store(true, Ordering::Relaxed);
        }
        if self.is(State::Awake) {
            return false;
        }
        self.wake();
        self.is(State::Waking)
    }

    /// To be called when a quorum was asked whether this replica still leads, whatever the answer. If [`Self::touch`]
    /// returned true until now, it returns false from now on.
    pub(crate) fn quorum_asked(&self) {
        let _was =
            self.state.compare_exchange(State::Waking as u8, State::Awake as u8, Ordering::AcqRel, Ordering::Relaxed);
    }

    /// Runs the timers again, if the replica sleeps.
    pub(crate) fn wake(&self) {
        if !self.is_asleep() {
            return;
        }
        let mut times = self.times.lock();
        if !self.is_asleep() {
            return;
        }
        times.idle_since = Instant::now();
        times.agreed.clear();
        self.pauses.restart();
        let state = if self.leads() { State::Waking } else { State::Awake };
        self.state.store(state as u8, Ordering::Release);
        self.run_timers(true);
    }

    fn run_timers(&self, run: bool) {
        self.raft.runtime_config().tick(run);
        self.raft.runtime_config().elect(run);
    }

    fn sleep(&self) {
        if !self.is_asleep() {
            self.state.store(State::Asleep as u8, Ordering::Release);
            self.run_timers(false);
        }
    }

    /// Whether this replica sleeps and the leader, which may be itself, is still there. Then it refuses a
    /// request for a pre-vote. A sleeping leader wakes, and its heartbeats tell the candidate that there is a leader.
    pub(crate) fn has_live_leader(&self) -> bool {
        if !self.is_asleep() {
            return false;
        }
        let leads = self.leads();
        let alive = leads || self.was_told_within(self.timeout.get());
        if leads || !alive {
            self.wake();
        }
        alive
    }

    /// Handles a leader's message. Returns whether this replica agrees to sleep.
    fn agree(&self, idle_group: &IdleGroup) -> bool {
        let ready = idle_group.to == self.me.id && {
            let metrics = self.metrics.borrow();
            let index = Some(idle_group.last);
            metrics.current_term == idle_group.term
                && metrics.current_leader == Some(idle_group.leader.0)
                && metrics.state == ServerState::Follower
                && metrics.last_log_index == index
                && metrics.local_committed.map(|at| at.index) == index
                && metrics.last_applied.map(|at| at.index) == index
        };
        if !ready {
            self.wake();
            return false;
        }
        let mut times = self.times.lock();
        times.told_at = Instant::now();
        self.sleep();
        true
    }

    fn was_told_within(&self, timeout: Duration) -> bool {
        self.times.lock().told_at.elapsed() < timeout
    }

    /// Wakes a follower that has had no message from its leader for this time.
    fn wake_if_leader_silent(&self, timeout: Duration) {
        if self.is_asleep() && !self.was_told_within(timeout) && !planted(Bug::SleepsOnAlone) {
            self.wake();
        }
    }

    /// On the leader: the members to tell that the group may sleep, or none if it may not. This replica sleeps once all
    /// of them have agreed, and wakes when an agreement is missing.
    fn members_to_tell(
        &self,
        sleep_after: Duration,
        timeout: Duration,
        endpoint: &Endpoint,
    ) -> Vec<(NodeId, IdleGroup)> {
        let asked = self.touched.swap(false, Ordering::Relaxed);
        let Some(others) = self.others_if_settled(timeout, endpoint) else {
            self.wake();
            self.times.lock().idle_since = Instant::now();
            return Vec::new();
        };
        let mut times = self.times.lock();
        let now = Instant::now();
        if asked {
            times.idle_since = now;
        }
        if now - times.idle_since < sleep_after && !self.is_asleep() {
            return Vec::new();
        }
        let agreed = |(_, idle_group): &(NodeId, IdleGroup)| {
            times.agreed.get(&idle_group.to.0).is_some_and(|at| now.duration_since(*at) < timeout)
        };
        if others.iter().all(agreed) {
            self.sleep();
        } else if self.is_asleep() {
            drop(times);
            self.wake();
            return Vec::new();
        }
        others
    }

    /// On the leader: the other members, if this replica has applied its whole log, and each of them has the same log
    /// and is on a node that was heard within the timeout. `None` otherwise.
    ///
    /// A leader whose own messages arrive, but who hears nothing, must not keep the others from an election. The answers to its
    /// heartbeats are not required, because an overloaded node gives them late. While it sleeps, the agreements show the contact.
    fn others_if_settled(&self, timeout: Duration, endpoint: &Endpoint) -> Option<Vec<(NodeId, IdleGroup)>> {
        let metrics = self.metrics.borrow();
        let membership = metrics.membership_config.membership();
        let last = metrics.last_log_index?;
        let same = |at: Option<u64>| at == Some(last);
        let settled = metrics.state == ServerState::Leader
            && membership.get_joint_config().len() == 1
            && membership.voter_ids().count() == membership.nodes().count()
            && metrics.membership_config.log_id() == metrics.committed_membership_config.log_id()
            && same(metrics.local_committed.map(|at| at.index))
            && same(metrics.last_applied.map(|at| at.index));
        let replication = metrics.replication.as_ref().filter(|_| settled)?;
        let term = metrics.current_term;
        let is_heard = |node| self.is_asleep() || endpoint.last_contact(node).is_some_and(|ago| ago < timeout);
        let mut others = Vec::new();
        for (id, node) in membership.nodes().filter(|(id, _)| **id != self.me.id.0) {
            replication.get(id).filter(|at| same(at.map(|at| at.index)) && is_heard(*node))?;
            let (group, leader, to) = (self.group, self.me.id, ReplicaId(*id));
            others.push((*node, IdleGroup { group, leader, to, term, last }));
        }
        Some(others)
    }

    fn take_answer(&self, idle_group: &IdleGroup, agrees: bool) {
        let mut times = self.times.lock();
        if agrees {
            times.agreed.insert(idle_group.to.0, Instant::now());
        } else {
            times.agreed.remove(&idle_group.to.0);
            drop(times);
            self.wake();
        }
    }
}

/// The replicas that run on this node.
pub(crate) type Sleepers = Arc<RwLock<BTreeMap<PartitionId, Arc<Sleeper>>>>;

/// Puts the idle groups of a node to sleep. There is one per node.
pub(crate) struct IdleGroups {
    endpoint: Arc<Endpoint>,
    sleepers: Sleepers,
    timeout: Arc<SleepTimeout>,
}

impl IdleGroups {
    /// From now on handles the messages of leaders on other nodes, and tells the other nodes which groups led here are
    /// idle.
    pub(crate) fn start(endpoint: &Arc<Endpoint>, config: &RaftConfig, leases: Arc<LeaseLengths>) -> Arc<Self> {
        let sleepers = Sleepers::default();
        let service = SleepService { sleepers: Arc::clone(&sleepers), may_sleep: config.sleep_after_ms > 0 };
        endpoint.register(Kind::Sleep, Arc::new(service));
        let timeout = Arc::new(SleepTimeout::new(config.lease()));
        let idle = Arc::new(Self { endpoint: Arc::clone(endpoint), sleepers, timeout });
        env::spawn(run(Arc::downgrade(&idle), config.clone(), leases));
        idle
    }

    pub(crate) fn add(&self, group: PartitionId, sleeper: Arc<Sleeper>) {
        self.sleepers.write().insert(group, sleeper);
    }

    pub(crate) fn remove(&self, group: PartitionId) {
        self.sleepers.write().remove(&group);
    }

    /// Names idle groups to a node. The future takes its answer, also a late one. Until then, the previous agreements count.
    fn tell(&self, node: NodeId, groups: Vec<IdleGroup>) -> impl Future<Output = ()> + use<> {
        let sent_at = Instant::now();
        let answer = self.endpoint.call(node, Kind::Sleep, encode(&groups), self.timeout.longest());
        let sleepers = Arc::clone(&self.sleepers);
        let timeout = Arc::clone(&self.timeout);

        async move {
            let Ok(answer) = answer.await else { return };
            timeout.note_delay(sent_at.elapsed(), Instant::now());
            take_answers(&sleepers, &groups, &answer);
        }
    }
}

/// Tells the other nodes which groups are idle, and wakes the replicas that must not sleep. Ends when `idle` is
/// dropped.
async fn run(idle: Weak<IdleGroups>, config: RaftConfig, leases: Arc<LeaseLengths>) {
    let sleep_after = Duration::from_millis(config.sleep_after_ms);
    if sleep_after.is_zero() {
        return;
    }
    let mut ticks = interval(leases.own() / MESSAGES_PER_LEASE);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // On a long link, the next messages leave before these are answered.
    let mut answers = FuturesUnordered::new();
    loop {
        let due = tokio::select! {
            biased;
            Some(()) = answers.next(), if !answers.is_empty() => continue,
            due = ticks.tick() => due,
        };
        let Some(idle) = idle.upgrade() else { return };
        if leases.shortest() < leases.own() {
            ticks.reset_after(leases.shortest() / MESSAGES_PER_LEASE);
        }

        // First, because the messages that this node has missed by its own delay may still be unread.
        idle.timeout.note_delay(due.elapsed(), Instant::now());
        let timeout = idle.timeout.get();

        let mut messages: BTreeMap<NodeId, Vec<IdleGroup>> = BTreeMap::new();
        for sleeper in idle.sleepers.read().values() {
            if sleeper.leads() {
                for (node, idle_group) in sleeper.members_to_tell(sleep_after, timeout, &idle.endpoint) {
                    messages.entry(node).or_default().push(idle_group);
                }
            } else {
                sleeper.wake_if_leader_silent(timeout);
            }
        }

        let calls = messages.iter().flat_map(|(node, all)| all.chunks(GROUPS_MAX).map(move |groups| (*node, groups)));
        answers.extend(calls.map(|(node, groups)| idle.tell(node, groups.to_vec())));
    }
}

fn take_answers(sleepers: &Sleepers, groups: &[IdleGroup], answer: &[u8]) {
    let sleepers = sleepers.read();
    for (idle_group, agrees) in groups.iter().zip(answer) {
        if let Some(sleeper) = sleepers.get(&idle_group.group).filter(|sleeper| sleeper.me.id == idle_group.leader) {
            sleeper.take_answer(idle_group, *agrees == 1);
        }
    }
}

/// Handles the messages of leaders on other nodes.
struct SleepService {
    sleepers: Sleepers,
    may_sleep: bool,
}

impl Service for SleepService {
    fn handle(&self, from: NodeId, body: Bytes, reply: Reply) {
        let groups = match decode(body) {
            Ok(groups) => groups,
            Err(damaged) => {
                tracing::warn!(%from, %damaged, "message refused");
                return;
            }
        };
        let sleepers = self.sleepers.read();
        let agrees = |idle: &IdleGroup| sleepers.get(&idle.group).is_some_and(|sleeper| sleeper.agree(idle));
        reply.send(groups.iter().map(|idle| u8::from(self.may_sleep && agrees(idle))).collect());
    }
}

pub(crate) fn encode(all: &[IdleGroup]) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + 4 + 40 * all.len());
    out.put_u8(codec::FORMAT);
    out.put_u32(u32::try_from(all.len()).expect("at most GROUPS_MAX"));
    for idle_group in all {
        for number in [idle_group.group.0, idle_group.leader.0, idle_group.to.0, idle_group.term, idle_group.last] {
            out.put_u64(number);
        }
    }
    out.freeze()
}

pub(crate) fn decode(body: Bytes) -> Result<Vec<IdleGroup>, DecodeError> {
    let mut reader = RaftDecoder::versioned("groups that may sleep", body)?;
    let count = reader.u32()?;
    let mut next = || -> Result<IdleGroup, DecodeError> {
        Ok(IdleGroup {
            group: PartitionId(reader.u64()?),
            leader: ReplicaId(reader.u64()?),
            to: ReplicaId(reader.u64()?),
            term: reader.u64()?,
            last: reader.u64()?,
        })
    };
    let all = (0..count).map(|_| next()).collect::<Result<_, _>>()?;
    reader.end()?;
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoding_reverses_encoding() {
        let idle_group = |n| IdleGroup {
            group: PartitionId(n),
            leader: ReplicaId(n + 1),
            to: ReplicaId(n + 2),
            term: n + 3,
            last: n + 4,
        };
        let all = [idle_group(1), idle_group(10)];
        assert_eq!(decode(encode(&all)).unwrap(), all);
        assert!(decode(encode(&all).slice(..60)).is_err());
    }
}
