//! A Raft group as the layers above see it: [`Group`] is one replica of one group, with the type of its machine.
//!
//! A write goes `Group::write` → openraft → the logs of a quorum → [`Machine::apply`] on every replica → the reply of
//! this replica's machine. A linearizable read goes `Group::read_index`, which waits until this replica has applied
//! every write acknowledged before the read, and then [`Group::read`], which looks at the state.

mod disk;
mod fresh;
pub(crate) mod links;
pub(crate) mod members;
mod promotion;
pub(crate) mod repair;
mod transfer;
mod write;

pub use write::WriteError;

use crate::{
    group::{
        fresh::Freshness,
        members::{Goal, MembersError, OwnChange},
    },
    reads::leadership_check::{LeadershipCheck, ReadIndexError},
    replica::{
        hub::RaftHub,
        running::{OpenError, RunningReplica},
        seed::Seed,
    },
    storage::{
        machine::{LogPosition, Machine, MachineCell, Summary, WaitError, position},
        snapshots::Claim,
    },
    types::{self, AnyReply, Leadership, StoredMembership, runtime::detached, watch},
};
use bytes::Bytes;
use meridian_base::{
    key::{NodeId, PartitionId, Replica, ReplicaId},
    plant::{Bug, planted},
};
use meridian_log::Recovered;
use openraft::{
    ServerState,
    errors::{InitializeError, RaftError},
};
use parking_lot::Mutex;
use std::{collections::BTreeMap, io, sync::Arc, time::Duration};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

/// The part that a replica plays in its group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// It leads.
    Leader,
    /// It votes and follows the leader.
    Follower,
    /// It asks for votes.
    Candidate,
    /// It follows the leader and does not vote. A replica that belongs to no group yet is a learner, too.
    Learner,
    /// It has stopped.
    Stopped,
}

/// What a read may rely on after [`Group::read_index`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadPoint {
    /// This replica has applied this index. Every write acknowledged before the call is at or below it.
    pub index: u64,
    /// Term of the leader that confirmed the index.
    pub term: u64,
    /// The part that this replica plays in the group.
    pub role: Role,
}

/// What a replica knows of its group and of itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Status {
    /// The part that this replica plays.
    pub role: Role,
    /// Latest term that this replica has seen.
    pub term: u64,
    /// The leader, if one is known.
    pub leader: Option<Replica>,
    /// Members with a vote, in order of id. While members change, those of the old and the new configuration.
    pub voters: Vec<Replica>,
    /// Members without a vote, in order of id.
    pub learners: Vec<Replica>,
    /// Whether a change of members is under way: the group has an old and a new configuration.
    pub joint: bool,
    /// Index of the latest change of members. The change may not be committed yet.
    pub members_at: u64,
    /// Whether that change is committed.
    pub members_committed: bool,
    /// Last index in the log.
    pub last_log: u64,
    /// Last index known to be committed.
    pub committed: u64,
    /// Position of the last applied entry.
    pub applied: LogPosition,
    /// Last index in the snapshot; 0 if there is no snapshot.
    pub snapshot: u64,
    /// Last index purged from the start of the log; 0 if nothing was purged.
    pub purged: u64,
    /// Size of the log in bytes, with an overhead per entry.
    pub log_bytes: u64,
    /// Approximate size of the machine's state in bytes.
    pub state_bytes: u64,
    /// The group is idle and sleeps: it sends no heartbeats and runs no timers.
    pub asleep: bool,
    /// On the leader: time since a quorum last acknowledged it.
    pub quorum_acked: Option<Duration>,
    /// On the leader: the number of entries that each other member lacks.
    pub lag: BTreeMap<ReplicaId, u64>,
}

struct Inner<M> {
    running: Arc<RunningReplica>,
    cell: Arc<MachineCell<M>>,
    fresh: Arc<Freshness>,
    /// The change of members that this replica is carrying out.
    changing: Mutex<Option<OwnChange>>,
}

/// One replica of one group. Clones are the same replica. Dropping them does not stop it, [`Group::shutdown`] does.
pub struct Group<M>(Arc<Inner<M>>);

impl<M> Clone for Group<M> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<M> std::fmt::Debug for Group<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Group({} {} on {})", self.0.running.group, self.0.running.me.id, self.0.running.me.node)
    }
}

impl<M: Machine> Group<M> {
    /// Opens replica `replica` of `group` and lets it take part. `found` is what the node's log holds of this replica,
    /// which is nothing for a new one. `machine` is empty: its state is restored from the snapshot and the log.
    ///
    /// A new replica waits until a leader contacts it, or until [`Self::initialize`] is called. A replica that voted
    /// before the restart neither votes nor campaigns for one lease.
    ///
    /// # Errors
    /// See [`OpenError`]. Nothing was changed.
    pub async fn open(
        hub: &Arc<RaftHub>,
        group: PartitionId,
        replica: ReplicaId,
        found: &Recovered,
        machine: M,
    ) -> Result<Self, OpenError> {
        let cell = Arc::new(MachineCell::new(machine, LogPosition::default()));
        let running = RunningReplica::open(hub, group, replica, found, Arc::clone(&cell) as _, None).await?;
        Ok(Self(Arc::new(Inner { running, cell, fresh: Arc::default(), changing: Mutex::default() })))
    }

    /// Opens a replica that begins with `seed` and the state of `machine`. `found` is what
    /// [`seed_log`](crate::seed_log()) returned, or what the log has held since.
    ///
    /// The state is not durable yet. It is stored in the background, and `claim` is dropped once that is done. Until
    /// then, something else must be able to build the state again, see [`Claim`].
    ///
    /// # Errors
    /// See [`OpenError`].
    pub async fn open_seeded(
        hub: &Arc<RaftHub>,
        (group, replica): (PartitionId, ReplicaId),
        found: &Recovered,
        seed: Seed,
        machine: M,
        claim: Claim,
    ) -> Result<Self, OpenError> {
        let meta = seed.into_meta();
        let cell = Arc::new(MachineCell::new(machine, position(meta.last_log_id.as_ref())));
        let running =
            RunningReplica::open(hub, group, replica, found, Arc::clone(&cell) as _, Some((meta, claim))).await?;
        Ok(Self(Arc::new(Inner { running, cell, fresh: Arc::default(), changing: Mutex::default() })))
    }

    /// Whether everything that depends on this replica is durable. False while the state that it began with is not
    /// durable, and while only its log can recreate something that is not durable elsewhere, such as the child of a
    /// split.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        self.is_seed_durable() && self.read(|machine, _| machine.may_freeze())
    }

    /// Whether the state that this replica began with is durable.
    #[must_use]
    pub fn is_seed_durable(&self) -> bool {
        self.0.running.snapshots.is_durable()
    }

    /// Keeps `claim` until the state that this replica began with is durable. Drops it at once if that is so already.
    pub fn hold_until_durable(&self, claim: Claim) {
        self.0.running.snapshots.hold_until_durable(claim);
    }

    /// Asks the other voters for their votes, unless a leader is known to be alive.
    pub async fn campaign(&self) {
        self.0.running.campaign().await;
    }

    /// Id of the group.
    #[must_use]
    pub fn id(&self) -> PartitionId {
        self.0.running.group
    }

    /// Id and node of this replica.
    #[must_use]
    pub fn replica(&self) -> Replica {
        self.0.running.me
    }

    /// Makes this replica the first of a new group with these voters. One replica of the group does this, once;
    /// repeating it is harmless. If that replica is lost before the others have its first entry, another one may be
    /// initialized in its place.
    ///
    /// # Errors
    /// [`MembersError::Refused`] when this replica is not among `members`. [`MembersError::Stopped`] when this replica
    /// has stopped. That also happens to a replica that had voted for a leader from which no entry ever came: it writes
    /// the first entry, stops, and has to be opened again.
    pub async fn initialize(&self, members: &[Replica]) -> Result<(), MembersError> {
        let nodes: BTreeMap<u64, NodeId> = members.iter().map(|member| (member.id.0, member.node)).collect();
        let raft = self.0.running.raft.clone();
        match detached(async move { raft.initialize(nodes).await }).await {
            // It has voted, but no leader ever sent it an entry.
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) if self.0.running.is_blank() => {
                let begun = self.0.running.begin_anew(members).await;
                Err(begun.map_or_else(|error| MembersError::Refused(error.to_string()), |()| MembersError::Stopped))
            }
            // Not allowed: the log has entries, so the group was initialized before.
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(RaftError::APIError(error)) => Err(MembersError::Refused(error.to_string())),
            Err(RaftError::Fatal(_)) => Err(MembersError::Stopped),
        }
    }

    /// Waits for the end of a failover or of a transfer's preparation. Wakes the group if it sleeps, and then asks a quorum whether this replica still leads.
    /// [`Self::write`] does the same, but a caller that stops waiting for it cannot know whether the command was proposed already.
    pub async fn wake(&self, deadline: Instant) {
        self.until_failed_over(deadline).await;
        self.0.running.held_writes.until_released(deadline).await;
        self.0.running.wake_and_confirm(deadline).await;
    }

    /// Keeps the group awake, and returns whether [`Self::wake`] has to wait.
    #[must_use]
    pub fn needs_waking(&self) -> bool {
        let running = &self.0.running;
        running.reads.sleeper.touch() || running.failover.is_holding() || running.held_writes.is_holding()
    }

    /// Replicates `command` and applies it. Returns its position in the log and the machine's reply.
    ///
    /// # Errors
    /// See [`WriteError`]; [`WriteError::effect`] says whether the command may have been applied. If the future is
    /// dropped, the outcome is unknown.
    pub async fn write(&self, command: Bytes, deadline: Instant) -> Result<(LogPosition, M::Reply), WriteError> {
        if !self.is_stopping() {
            self.wake(deadline).await;
        }
        self.write_awake(command, deadline, |_| {}).await
    }

    /// As [`Self::write`] for a group that is awake. `ended` is called as in [`Self::propose`], also after the deadline.
    ///
    /// # Errors
    /// As [`Self::write`].
    pub async fn write_awake(
        &self,
        command: Bytes,
        deadline: Instant,
        ended: impl FnOnce(Option<&WriteError>) + Send + Sync + 'static,
    ) -> Result<(LogPosition, M::Reply), WriteError> {
        let (sender, outcome) = oneshot::channel();
        self.propose(command, |result| {
            ended(result.as_ref().err());
            drop(sender.send(result));
        });
        let outcome = timeout_at(deadline, outcome).await.map_err(|_elapsed| WriteError::Timeout)?;
        outcome.unwrap_or(Err(WriteError::Stopped { proposed: true }))
    }

    /// As [`Self::write`] for a group that is awake, without waiting. `done` is called once, perhaps before this returns or in
    /// a task of openraft. So it must be quick, and must not look at the group.
    pub fn propose(
        &self,
        command: Bytes,
        done: impl FnOnce(Result<(LogPosition, M::Reply), WriteError>) + Send + Sync + 'static,
    ) {
        self.0.running.propose(command, move |result| {
            let typed = |reply: AnyReply| reply.0.and_then(|reply| reply.downcast::<M::Reply>().ok());
            done(
                result.map(|(at, reply)| {
                    (at, *typed(reply).expect("an applied command has a reply of its machine's type"))
                }),
            );
        });
    }

    /// Calls `read` with the state and the position up to which it was applied. The state may be old. No command is
    /// applied meanwhile, so `read` should be quick.
    ///
    /// While the replica applies a long entry, the caller waits on a thread of its own. So a request calls [`Self::until_free`]
    /// first, and a task that looks after many groups uses [`Self::try_read`].
    pub fn read<T>(&self, read: impl FnOnce(&M, LogPosition) -> T) -> T {
        self.0.cell.read(read)
    }

    /// As [`Self::read`]. `None`: the replica is busy with a long entry or a long read.
    pub fn try_read<T>(&self, read: impl FnOnce(&M) -> T) -> Option<T> {
        self.0.cell.try_read(read)
    }

    /// As [`Self::read`], for a read that takes long. It runs on a thread of its own.
    pub async fn read_long<T>(&self, read: impl FnOnce(&M) -> T) -> T {
        self.0.cell.read_long(read).await
    }

    /// Whether [`Self::until_free`] would wait.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.0.cell.is_busy()
    }

    /// Waits for the end of a long entry or a long read. Neither waits for anything, so it ends.
    pub async fn until_free(&self) {
        self.0.cell.until_free().await;
    }

    /// Approximate size of the machine's state in bytes.
    #[must_use]
    pub fn state_bytes(&self) -> u64 {
        self.0.cell.summary().bytes
    }

    /// Waits until this replica has applied every write that any replica acknowledged before this call. `check` says
    /// how the leader proves that it still leads.
    ///
    /// # Errors
    /// See [`ReadIndexError`].
    pub async fn read_index(&self, check: LeadershipCheck, deadline: Instant) -> Result<ReadPoint, ReadIndexError> {
        let LogPosition { index, term } = self.leader_committed(check, deadline).await?;
        if !planted(Bug::ReadBeforeApplied) {
            self.wait_applied(index, deadline).await?;
        }
        Ok(ReadPoint { index, term, role: self.role() })
    }

    /// Asks the leader what it has committed. The position includes every write that was acknowledged before this call,
    /// and has the term of the leader. This replica may not have applied it yet.
    ///
    /// # Errors
    /// See [`ReadIndexError`].
    pub async fn leader_committed(
        &self,
        check: LeadershipCheck,
        deadline: Instant,
    ) -> Result<LogPosition, ReadIndexError> {
        let running = &self.0.running;
        if running.is_stopping() {
            return Err(ReadIndexError::Stopped);
        }
        self.until_failed_over(deadline).await;
        let at = running.reads.get(check, deadline).await?;
        Ok(LogPosition { index: at.index, term: at.leader_id.term })
    }

    /// Notes a read index, for a caller that confirms those of many groups together and can wait for `time`. `None`: use
    /// [`Self::read_index`].
    #[must_use]
    pub fn note_read_index(&self, time: Duration) -> Option<crate::NotedIndex> {
        let running = &self.0.running;
        (!running.is_stopping() && !running.failover.is_holding()).then(|| running.reads.note(time))?
    }

    /// To be called for each read that does not ask for a read index. A follower then gets new entries without delay.
    pub fn announce_reader(&self) {
        self.0.running.reads.announce_reader();
    }

    /// Waits until this replica has applied `index`.
    ///
    /// # Errors
    /// [`ReadIndexError::Timeout`] or [`ReadIndexError::Stopped`].
    pub async fn wait_applied(&self, index: u64, deadline: Instant) -> Result<(), ReadIndexError> {
        self.0.cell.applied_index.reached(index, deadline).await.map_err(|error| match error {
            WaitError::Timeout => ReadIndexError::Timeout,
            WaitError::Stopped => ReadIndexError::Stopped,
        })
    }

    /// Position of the last entry that this replica has applied.
    #[must_use]
    pub fn applied(&self) -> LogPosition {
        self.0.cell.summary().applied
    }

    /// Position of the last entry in this replica's log, committed or not.
    #[must_use]
    pub fn last_log(&self) -> LogPosition {
        position(self.0.running.log.last().as_ref())
    }

    /// The leader, as far as this replica knows. The receiver is woken at every change.
    #[must_use]
    pub fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.0.running.leadership.subscribe()
    }

    /// The leader, as far as this replica knows.
    #[must_use]
    pub fn leadership(&self) -> Leadership {
        *self.0.running.leadership.borrow()
    }

    /// Whether this replica believes that it leads.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leadership().leader == Some(self.replica())
    }

    /// The part that this replica plays in the group.
    #[must_use]
    pub fn role(&self) -> Role {
        // `leadership` is made from the same metrics. So when it names this replica, the role is that of a leader.
        let state = || self.0.running.raft.server_metrics().borrow().state;
        match role(state()) {
            _ if self.is_stopping() => Role::Stopped,
            Role::Leader if self.0.running.log.vote_times().is_core_blocked() => Role::Follower,
            role => role,
        }
    }

    /// Whether the group is idle and sleeps: this replica sends no heartbeats and runs no timers.
    #[must_use]
    pub fn is_asleep(&self) -> bool {
        self.0.running.reads.sleeper.is_asleep()
    }

    /// What this replica knows of the group and of itself.
    #[must_use]
    pub fn status(&self) -> Status {
        let running = &self.0.running;
        let Leadership { term, leader } = self.leadership();
        let Summary { applied, bytes: state_bytes, .. } = self.0.cell.summary();
        let index = |at: &Option<types::LogId>| at.map_or(0, |at| at.index);
        let role = self.role();
        // A replica that was just opened has published no term yet.
        let stored_term = if term == 0 { running.log.vote().map_or(0, |vote| vote.leader_id.term) } else { 0 };
        running.metrics(|metrics| {
            let effective: &StoredMembership = &metrics.membership_config;
            let membership = effective.membership();
            let voters: Vec<u64> = membership.voter_ids().collect();
            let (voters, learners) = types::replicas(membership).partition(|replica| voters.contains(&replica.id.0));
            let last_log = metrics.last_log_index.unwrap_or(0);
            let others = metrics.replication.iter().flatten().filter(|(id, _)| **id != running.me.id.0);
            Status {
                role,
                term: term.max(metrics.current_term).max(stored_term),
                leader: leader.filter(|_| term >= metrics.current_term),
                voters,
                learners,
                joint: membership.get_joint_config().len() > 1,
                members_at: index(effective.log_id()),
                members_committed: effective.log_id() == metrics.committed_membership_config.log_id(),
                last_log,
                committed: index(&metrics.local_committed),
                applied,
                snapshot: index(&metrics.snapshot),
                purged: index(&metrics.purged),
                log_bytes: running.log.bytes(),
                state_bytes,
                asleep: self.is_asleep(),
                quorum_acked: metrics.last_quorum_acked.map(|at| openraft::Instant::elapsed(&at.into_inner())),
                lag: others.map(|(id, at)| (ReplicaId(*id), last_log.saturating_sub(index(at)))).collect(),
            }
        })
    }

    /// Size of the log entries that are in memory, in bytes.
    #[must_use]
    pub fn log_memory_bytes(&self) -> u64 {
        self.0.running.log.memory_bytes()
    }

    /// Drops the oldest applied log entries from memory until the others take no more than `memory_bytes`. They stay
    /// on disk, where replicas that lack them can still get them.
    pub fn shrink_log_memory(&self, memory_bytes: u64) {
        let running = &self.0.running;
        running.log.evict_applied_beyond(memory_bytes, running.cell.applied_index().applied());
    }

    /// Changes the members towards the goal, step by step; see the module `members`. Idempotent: after an error, or on
    /// another leader, the same call continues from the members that the group has then.
    ///
    /// # Errors
    /// See [`MembersError`].
    pub async fn set_members(&self, goal: Goal<'_>, deadline: Instant) -> Result<(), MembersError> {
        self.0.running.set_members(goal, deadline, &self.0.changing).await
    }

    /// Transfers the leadership to `to`, a voter that has caught up. Returns when `to` was asked to take over.
    /// [`Self::watch_leadership`] shows whether it did. New writes wait while `to` gets the last entries.
    ///
    /// # Errors
    /// See [`MembersError`].
    pub async fn transfer(&self, to: ReplicaId) -> Result<(), MembersError> {
        self.0.running.transfer(to).await
    }

    /// Takes a snapshot now, and then purges the log as after any snapshot. Returns the snapshot's index; `None` if no
    /// snapshot could be taken before `deadline`.
    pub async fn snapshot_now(&self, deadline: Instant) -> Option<u64> {
        let running = Arc::clone(&self.0.running);
        let taken = detached(async move {
            let index = running.take_snapshot(deadline).await?;
            running.purge_log().await;
            Some(index)
        });
        taken.await
    }

    /// Whether this replica is stopping or has stopped, on request or because of an error.
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.0.running.is_stopping()
    }

    /// Stops taking part in the group. What is stored stays. Idempotent.
    pub async fn shutdown(&self) {
        self.0.running.shutdown().await;
    }

    /// Stops the replica, removes everything that it has stored, and makes sure that its id is never opened again.
    ///
    /// # Errors
    /// When this could not be made durable.
    pub async fn destroy(&self) -> io::Result<()> {
        self.0.running.destroy().await
    }
}

fn role(state: ServerState) -> Role {
    match state {
        ServerState::Leader => Role::Leader,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Learner => Role::Learner,
        ServerState::Shutdown => Role::Stopped,
    }
}
