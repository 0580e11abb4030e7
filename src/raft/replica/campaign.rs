//! Replaces a leader whose process has died, or whose node has fallen silent.
//!
//! A late leader may only be slow, so openraft's followers wait for a lease and an election timeout. But when a process
//! dies, its connections end at once. A follower then suspects its leader, and does two things at the same time:
//!
//! * It asks the leader over a new connection. An answer ends the suspicion.
//! * Once it has no [promise](super::promise) to keep, it asks the other voters for pre-votes. A voter grants one if it
//!   suspects the leader, too, and ranks lower than the candidate: by the log, and then by the id. So all can ask at once,
//!   and only the best one passes.
//!
//! The follower campaigns when the new connection has failed and a quorum has granted pre-votes. Meanwhile it
//! [holds](super::failover) the requests that need a leader, so that clients need not poll.
//!
//! A follower also suspects a leader whose whole node has been [silent](super::silence) for a lease. Then it only asks for
//! pre-votes, and any frame from that node ends the suspicion.
//!
//! Safety does not depend on this: a vote counts as always, and the promise decides whether it is granted early.

use crate::{
    network::messages::{self, Address, Status},
    replica::running::RunningReplica,
    types::{Leadership, Types, Vote},
};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use meridian_base::{
    key::{NodeId, Replica, ReplicaId},
    plant::{Bug, planted},
};
use meridian_env as env;
use meridian_transport::{Kind, tcp::BACKOFF};
use openraft::raft::VoteRequest;
use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// The promises of the other followers may end this much later than this replica's. Before that, they do not vote.
const LATER_MAX: Duration = Duration::from_millis(20);
/// Enough for an election, besides two round trips.
const TURN: Duration = Duration::from_millis(60);
/// The first pause between two attempts, and the time between two looks at a state that has no notice.
const STEP: Duration = Duration::from_millis(5);
/// The transport refuses frames for less than this time after a connection has ended for the first time.
const RECONNECT_MAX: Duration = BACKOFF.0.saturating_add(Duration::from_millis(10));
/// Requests are held for this long at most, besides four round trips, and never for longer than a lease.
const HOLD_MAX: Duration = Duration::from_millis(300);
/// A suspicion ends after this many leases. The next connection that fails begins another.
const SUSPICION_LEASES: u32 = 4;

/// Why a node may be gone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Sign {
    ConnectionEnded,
    Silence,
}

/// A leader that may be gone.
#[derive(Clone, Copy)]
struct Suspect {
    sign: Sign,
    leader: Replica,
    vote: Vote,
}

impl Suspect {
    const fn leadership(self) -> Leadership {
        Leadership { term: self.vote.leader_id.term, leader: Some(self.leader) }
    }
}

impl RunningReplica {
    /// Returns the node of the present leader when it falls silent.
    pub(super) async fn until_leader_is_silent(&self) -> NodeId {
        let leader = self.leadership.borrow().leader;
        let Some(leader) = leader.filter(|leader| leader.node != self.me.node && !planted(Bug::SleepsOnAlone)) else {
            return std::future::pending().await;
        };
        self.hub.silences.until_next(leader.node).await;
        leader.node
    }

    /// Begins a failover if the leader is on `node`.
    pub(super) fn replace_leader(self: &Arc<Self>, node: NodeId, sign: Sign) {
        let known = *self.leadership.borrow();
        let Some(leader) = known.leader.filter(|leader| leader.node == node && leader.id != self.me.id) else { return };
        // After a silence, it may be this node that is disconnected. Its requests have waited long enough.
        let is_quick = sign == Sign::ConnectionEnded && self.server.promise.runs_until().is_none();
        if !self.failover.begin(known, is_quick) {
            return;
        }
        let suspect = Suspect { sign, leader, vote: Vote::new_committed(known.term, leader.id.0) };
        self.server.promise.suspect(Some(suspect.vote));
        let running = Arc::clone(self);
        env::spawn(async move {
            running.fail_over(suspect).await;
            running.failover.end();
        });
    }

    async fn fail_over(&self, suspect: Suspect) {
        let lease = self.hub.config.lease();
        let hold_until = Instant::now() + lease.min(HOLD_MAX + 4 * self.server.network.longest_round_trip());
        let mut settled = std::pin::pin!(async {
            let _given_up = timeout(SUSPICION_LEASES * lease, self.suspect_until_settled(suspect)).await;
            self.server.promise.suspect(None);
            let _late = timeout_at(hold_until, self.until_led()).await;
        });
        let is_settled = timeout_at(hold_until, &mut settled).await.is_ok();
        self.failover.release();
        if !is_settled {
            settled.await;
        }
    }

    /// Returns when the leader has answered, or when this replica has left its term.
    async fn suspect_until_settled(&self, suspect: Suspect) {
        let is_gone = AtomicBool::new(suspect.sign == Sign::Silence);
        let mut leadership = self.leadership.subscribe();
        let replaced = async {
            while *leadership.borrow_and_update() == suspect.leadership() && leadership.changed().await.is_ok() {}
        };
        let is_back = async {
            match suspect.sign {
                Sign::ConnectionEnded => self.until_leader_answers(suspect, &is_gone).await,
                Sign::Silence => self.hub.silences.until_over(suspect.leader.node).await,
            }
        };
        tokio::select! {
            biased;
            () = replaced => {}
            () = is_back => {}
            () = self.keep_campaigning(suspect, &is_gone) => {}
        }
    }

    /// Returns when a leader is known. If it is this replica, openraft accepts writes only after a quorum has answered.
    async fn until_led(&self) {
        let mut metrics = self.raft.metrics();
        loop {
            let leader = self.leadership.borrow().leader;
            let is_confirmed = metrics.borrow_and_update().last_quorum_acked.is_some();
            if leader.is_some_and(|leader| leader != self.me || is_confirmed) || self.is_stopping() {
                return;
            }
            // Another task publishes the leadership, a moment after the metrics.
            if let Ok(Err(_stopped)) = timeout(STEP, metrics.changed()).await {
                return;
            }
        }
    }

    /// Asks the leader again and again whether it still leads. Sets `is_gone` after the first failure.
    async fn until_leader_answers(&self, suspect: Suspect, is_gone: &AtomicBool) {
        let lease = self.hub.config.lease();
        let address = Address { group: self.group, from: self.me.id, to: suspect.leader.id };
        let question = messages::encode_check(address, &suspect.vote);
        let began = Instant::now();
        let mut pause = STEP;
        loop {
            let has_failed = match self.hub.endpoint.begin_call(
                suspect.leader.node,
                Kind::LeadershipCheck,
                question.clone(),
                true,
            ) {
                Ok(call) => match timeout(lease, call).await {
                    Ok(Ok(answer)) if answer == Status::Ok.body() => return,
                    _ => true,
                },
                Err(_pausing) => began.elapsed() >= RECONNECT_MAX,
            };
            if has_failed {
                is_gone.store(true, Ordering::Relaxed);
                pause = (2 * pause).min(self.server.network.heartbeat);
            }
            sleep(pause).await;
        }
    }

    /// Campaigns whenever a quorum would vote for this replica. It never returns.
    async fn keep_campaigning(&self, suspect: Suspect, is_gone: &AtomicBool) {
        let promise = &self.server.promise;
        let mut pause = STEP;
        loop {
            while let Some(until) = promise.runs_until() {
                // Voters whose own lease is over grant pre-votes to every candidate, so these take turns.
                sleep_until(until + LATER_MAX + self.turn() * self.voters_before(suspect.leader.id)).await;
            }
            if !promise.yields() && self.wins_pre_vote(suspect).await && is_set_soon(is_gone).await {
                self.campaign_early(suspect).await;
            }
            sleep(pause).await;
            pause = (2 * pause).min(self.hub.config.lease());
        }
    }

    /// The time for one election.
    fn turn(&self) -> Duration {
        TURN + 2 * self.quorum_round_trip()
    }

    /// The number of followers that campaign before this one after a promise.
    fn voters_before(&self, leader: ReplicaId) -> u32 {
        let is_before = |id: &u64| *id > self.me.id.0 && *id != leader.0;
        self.metrics(|metrics| metrics.membership_config.membership().voter_ids().filter(is_before).count() as u32)
    }

    /// Asks the voters besides the leader for pre-votes. openraft would not ask before its lease is over.
    async fn wins_pre_vote(&self, suspect: Suspect) -> bool {
        let members = self.metrics(|metrics| Arc::clone(&metrics.membership_config));
        let membership = members.membership();
        if membership.voter_ids().all(|id| id != self.me.id.0) || self.server.network.is_election_young() {
            return false;
        }
        let request = VoteRequest::new(Vote::new(suspect.vote.leader_id.term + 1, self.me.id.0), self.log.last());
        let others = membership.voter_ids().filter(|id| ![self.me.id.0, suspect.leader.id.0].contains(id));
        let voters = others.filter_map(|id| Some(Replica { id: ReplicaId(id), node: *membership.get_node(&id)? }));
        let mut answers: FuturesUnordered<_> = voters.map(|voter| self.ask_pre_vote(voter, &request)).collect();
        let mut granted = BTreeSet::from([self.me.id.0]);
        while let Some(answer) = answers.next().await {
            granted.extend(answer.map(|voter| voter.0));
            let has_majority = |voters: &BTreeSet<u64>| voters.intersection(&granted).count() > voters.len() / 2;
            if membership.get_joint_config().iter().all(has_majority) {
                return true;
            }
        }
        false
    }

    /// Returns the voter if it grants the pre-vote.
    async fn ask_pre_vote(&self, voter: Replica, request: &VoteRequest<Types>) -> Option<ReplicaId> {
        let body = messages::encode_vote(Address { group: self.group, from: self.me.id, to: voter.id }, request);
        let asked = self.hub.endpoint.call_while_moving(voter.node, Kind::RaftPreVote, body, HOLD_MAX);
        let (status, answer) = messages::decode_status(asked.await.ok()?).ok()?;
        let is_granted = status == Status::Ok && messages::decode_vote_response(answer).ok()?.vote_granted;
        is_granted.then_some(voter.id)
    }

    async fn campaign_early(&self, suspect: Suspect) {
        let promise = &self.server.promise;
        let Some(_early) = promise.vote_early() else { return };
        if promise.yields() || self.log.vote() != Some(suspect.vote) {
            return;
        }
        let why = match suspect.sign {
            Sign::ConnectionEnded => "the leader's process is gone",
            Sign::Silence => "the leader's node is silent",
        };
        tracing::info!(group = %self.group, replica = %self.me.id, node = %suspect.leader.node, "{why}: campaigning");
        // A second campaign would interrupt this one while its vote is being saved.
        promise.yield_for(self.hub.config.lease());
        self.reads.sleeper.wake();
        // Fails if the replica has stopped; then it does not campaign.
        let _ = self.raft.trigger().elect(false).await;
    }
}

/// Whether the flag is set within the time that a new connection takes. After that, the pre-votes are too old.
async fn is_set_soon(flag: &AtomicBool) -> bool {
    let until = Instant::now() + RECONNECT_MAX + STEP;
    while !flag.load(Ordering::Relaxed) && Instant::now() < until {
        sleep(STEP).await;
    }
    flag.load(Ordering::Relaxed)
}
