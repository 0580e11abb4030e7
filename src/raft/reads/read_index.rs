//! Read indexes: a replica that has applied a read index sees every write that was acknowledged before the read began.
//!
//! Only the leader knows a read index, after it has checked that it still leads ([`super::leadership_check`]). A
//! follower asks the leader for one.
//!
//! Reads share this work in rounds. One round is in progress per replica and kind of check, or [some](super::overlap) if
//! the leader is far. Reads that arrive during a round share the *next* one. They must not join the current one: it may have begun before a write that they
//! have to see.
//!
//! ```text
//! read A arrives  → round 1 begins
//! reads B, C      → wait for round 2
//! round 1 ends    → A has its read index; round 2 begins for B and C
//! ```
//!
//! Invariants:
//! * a round answers exactly the reads that arrived before it began;
//! * every read ends: a round is limited by the leader's lease or by the deadline of a call.

use crate::{
    idle::Sleeper,
    network::messages::{self, Address, ReadIndexRequest, Status},
    reads::{
        leadership_check::{Leader, LeadershipCheck, ReadIndexError, ReadIndexResult},
        noted::NotedIndex,
        overlap::Overlap,
    },
    types::{Leadership, codec::DecodeError, watch},
};
use bytes::Bytes;
use meridian_base::{
    key::ReplicaId,
    plant::{Bug, planted},
};
use meridian_env as env;
use meridian_transport::{Kind, endpoint::CallError};
use parking_lot::Mutex;
use std::{future::Future, sync::Arc, time::Duration};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

/// Reads that may wait for one round.
pub(crate) const WAITERS_MAX: usize = 1 << 16;

/// A round with this many reads is not held back for more of them on a busy node.
const COLLECTED_READS: usize = 32;

/// Collects reads into rounds.
#[derive(Default)]
struct Rounds(Mutex<Waiting>);

#[derive(Default)]
struct Waiting {
    running: bool,
    next: Vec<oneshot::Sender<ReadIndexResult>>,
}

impl Rounds {
    /// Joins the next round, and begins it if none is in progress. `round` returns its round trip and its work.
    fn join<F>(
        self: &Arc<Self>,
        round: impl Fn() -> (Duration, F) + Send + 'static,
    ) -> Result<oneshot::Receiver<ReadIndexResult>, ReadIndexError>
    where
        F: Future<Output = ReadIndexResult> + Send + 'static,
    {
        let (tx, rx) = oneshot::channel();
        let begin = {
            let mut waiting = self.0.lock();
            if waiting.next.len() >= WAITERS_MAX {
                return Err(ReadIndexError::Overloaded);
            }
            waiting.next.push(tx);
            !std::mem::replace(&mut waiting.running, true)
        };
        if begin {
            let rounds = Arc::clone(self);
            env::spawn(async move {
                let mut overlap = Overlap::default();
                loop {
                    env::collect(|| rounds.0.lock().next.len() >= COLLECTED_READS).await;
                    let Some(reads) = rounds.take() else { return };
                    let (round_trip, work) = round();
                    overlap.run(round_trip, Arc::clone(&rounds).answer(reads, work)).await;
                }
            });
        }
        Ok(rx)
    }

    async fn answer(
        self: Arc<Self>,
        mut reads: Vec<oneshot::Sender<ReadIndexResult>>,
        work: impl Future<Output = ReadIndexResult>,
    ) {
        let confirmed = work.await;
        if planted(Bug::ReadJoinsRoundUnderWay) {
            reads.append(&mut self.0.lock().next);
        }
        for tx in reads {
            // The read may have given up.
            let _ = tx.send(confirmed);
        }
    }

    /// The reads that share the round that begins now. Without any, the rounds end.
    fn take(&self) -> Option<Vec<oneshot::Sender<ReadIndexResult>>> {
        let mut waiting = self.0.lock();
        if waiting.next.is_empty() {
            waiting.running = false;
            return None;
        }
        Some(std::mem::take(&mut waiting.next))
    }
}

async fn outcome(
    joined: Result<oneshot::Receiver<ReadIndexResult>, ReadIndexError>,
    deadline: Instant,
) -> ReadIndexResult {
    match timeout_at(deadline, joined?).await {
        Ok(Ok(confirmed)) => confirmed,
        Ok(Err(_ended)) => Err(ReadIndexError::Stopped),
        Err(_elapsed) => Err(ReadIndexError::Timeout),
    }
}

/// Gets read indexes for one replica.
pub(crate) struct ReadIndexes {
    /// This replica as the leader.
    leader: Arc<Leader>,
    leadership: watch::Sender<Leadership>,
    pub(crate) sleeper: Arc<Sleeper>,
    /// Rounds in which this replica looks at its lease.
    lease_rounds: Arc<Rounds>,
    /// Rounds of heartbeats: if the voters have not answered, and after a sleep, because openraft refuses writes until its
    /// own lease is renewed.
    heartbeat_rounds: Arc<Rounds>,
    /// Rounds in which this replica asks another leader, by kind of check.
    leader_rounds: [Arc<Rounds>; 2],
}

impl ReadIndexes {
    pub(crate) fn new(leader: Leader, leadership: watch::Sender<Leadership>, sleeper: Arc<Sleeper>) -> Self {
        let (lease_rounds, heartbeat_rounds, leader_rounds) = Default::default();
        Self { leader: Arc::new(leader), leadership, sleeper, lease_rounds, heartbeat_rounds, leader_rounds }
    }

    /// A read index from the current leader, which may be this replica.
    pub(crate) async fn get(&self, check: LeadershipCheck, deadline: Instant) -> ReadIndexResult {
        let mut repeated = false;
        loop {
            let leader = self.leadership.borrow().leader;
            let result = match leader {
                None => return Err(ReadIndexError::NoLeader { hint: None }),
                Some(leader) if leader == self.leader.me => self.get_as_leader(check, deadline).await,
                Some(_) => self.ask_leader(check, deadline).await,
            };
            match result {
                // The round began under the previous leader, or the news of the new one has only just arrived. Tries
                // once more.
                Err(ReadIndexError::NoLeader { hint }) if !repeated => {
                    let now = self.leadership.borrow().leader;
                    if now.is_none() || now == leader {
                        return Err(ReadIndexError::NoLeader { hint });
                    }
                    repeated = true;
                }
                result => return result,
            }
        }
    }

    /// A read index if this replica leads, is awake, and can trust its lease.
    pub(crate) fn by_lease(&self) -> Option<u64> {
        self.is_awake_leader().then(|| self.leader.trust_lease())?.map(|at| at.index)
    }

    /// Begins a check by a quorum if this replica leads, is awake, and the answer will come well within `time`.
    pub(crate) fn note(&self, time: Duration) -> Option<NotedIndex> {
        let has_time = time > 2 * self.leader.checks.answer_time_max();
        (has_time && self.is_awake_leader() && !planted(Bug::ReadIndexUnconfirmed)).then(|| self.leader.note_index())?
    }

    fn is_awake_leader(&self) -> bool {
        let is_leader = self.leadership.borrow().leader == Some(self.leader.me);
        is_leader && !self.leader.network.vote_times.is_core_blocked() && !self.sleeper.touch()
    }

    /// A read index from this replica. Fails unless it leads.
    pub(crate) async fn get_as_leader(&self, check: LeadershipCheck, deadline: Instant) -> ReadIndexResult {
        if let Some(at) = self.leader.unchecked(check) {
            return Ok(at);
        }
        if self.leader.network.vote_times.is_core_blocked() {
            return Err(ReadIndexError::NoLeader { hint: None });
        }
        let slept = self.sleeper.touch();
        if !slept && check == LeadershipCheck::Quorum {
            // The answer comes soon in any case, so only an impatient read needs a timer.
            let confirmed = match deadline > Instant::now() + 2 * self.leader.checks.answer_time_max() {
                true => self.leader.ask_voters().await,
                false => Box::pin(timeout_at(deadline, self.leader.ask_voters()))
                    .await
                    .map_err(|_| ReadIndexError::Timeout)?,
            };
            if let Some(at) = confirmed {
                return Ok(at);
            }
        }
        let (leader, by_lease) = (Arc::clone(&self.leader), !slept && check == LeadershipCheck::Lease);
        let round = move || {
            let leader = Arc::clone(&leader);
            let work =
                async move { if by_lease { leader.check_lease().await } else { leader.send_heartbeats().await } };
            // openraft has one heartbeat under way, so these rounds cannot overlap.
            (Duration::ZERO, work)
        };
        let rounds = if by_lease { &self.lease_rounds } else { &self.heartbeat_rounds };
        let result = outcome(rounds.join(round), deadline).await;
        if slept {
            self.sleeper.quorum_asked();
        }
        result
    }

    /// A read index from this replica for a follower.
    pub(crate) async fn get_for(
        &self,
        follower: ReplicaId,
        request: ReadIndexRequest,
        deadline: Instant,
    ) -> ReadIndexResult {
        // After a sleep, the heartbeats of the usual check also renew the lease that openraft needs for writes.
        let follows = request.follows.filter(|_| !self.sleeper.touch());
        if let Some(at) = follows.and_then(|vote| self.leader.count_follower(follower, vote)) {
            return Ok(at);
        }
        self.get_as_leader(if request.lease { LeadershipCheck::Lease } else { LeadershipCheck::Quorum }, deadline).await
    }

    /// Tells the leader that somebody reads this replica, so that it gets entries and commits [without delay](crate::network::pace).
    /// The message is a request for a read index that expects no answer.
    pub(crate) fn announce_reader(&self) {
        let (network, me) = (&self.leader.network, self.leader.me);
        let Some(leader) = self.leadership.borrow().leader.filter(|leader| *leader != me) else { return };
        if network.pace.is_announcement_due(leader.id) {
            let address = Address { group: network.group, from: me.id, to: leader.id };
            let body = messages::encode_read_index(address, ReadIndexRequest { lease: true, follows: None });
            // If it is lost, a later read sends another.
            let _ = network.endpoint.cast(leader.node, Kind::ReadIndex, body);
        }
    }

    /// Asks the replica that leads when the round begins.
    async fn ask_leader(&self, check: LeadershipCheck, deadline: Instant) -> ReadIndexResult {
        let (me, leadership) = (Arc::clone(&self.leader), self.leadership.clone());
        let round = move || {
            let endpoint = &me.network.endpoint;
            let leader = leadership.borrow().leader;
            let answer = leader.map(|leader| {
                let address = Address { group: me.network.group, from: me.me.id, to: leader.id };
                let request = ReadIndexRequest { lease: check == LeadershipCheck::Lease, follows: me.log.vote() };
                let body = messages::encode_read_index(address, request);
                // A round takes about one lease at most, and the leader may first have to finish another one.
                endpoint.call_while_moving(leader.node, Kind::ReadIndex, body, me.lease * 2)
            });
            let work = async move {
                match answer {
                    Some(answer) => read_answer(answer.await),
                    None => Err(ReadIndexError::NoLeader { hint: None }),
                }
            };
            (leader.map(|leader| endpoint.link(leader.node).round_trip()).unwrap_or_default(), work)
        };
        outcome(self.leader_rounds[check as usize].join(round), deadline).await
    }
}

fn read_answer(answer: Result<Bytes, CallError>) -> ReadIndexResult {
    let no_leader = Err(ReadIndexError::NoLeader { hint: None });
    let read = |body| -> Result<ReadIndexResult, DecodeError> {
        Ok(match messages::decode_status(body)? {
            (Status::Ok, reader) => Ok(messages::decode_read_index_response(reader)?),
            (Status::NotLeader | Status::Unknown, _) => no_leader,
            (Status::Failed, _) => Err(ReadIndexError::NoQuorum),
            (Status::Busy | Status::Gap, _) => Err(ReadIndexError::Overloaded),
        })
    };
    match answer {
        Ok(body) => read(body).unwrap_or_else(|damaged| {
            tracing::warn!(%damaged, "read index");
            no_leader
        }),
        Err(CallError::Timeout) => Err(ReadIndexError::Timeout),
        Err(_) => no_leader,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::log_id;
    use std::sync::atomic::{AtomicU64, Ordering};

    #[tokio::test(start_paused = true)]
    async fn a_read_that_arrives_during_a_round_waits_for_the_next_one() {
        let rounds = Arc::new(Rounds::default());
        let begun = Arc::new(AtomicU64::new(0));
        let join = || {
            let begun = Arc::clone(&begun);
            rounds.join(move || {
                let round = begun.fetch_add(1, Ordering::Relaxed);
                let work = async move {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    Ok(log_id(1, 1, round))
                };
                (Duration::ZERO, work)
            })
        };
        let first = join().unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(begun.load(Ordering::Relaxed), 1, "the first round is in progress");
        let later: Vec<_> = (0..5).map(|_| join().unwrap()).collect();
        assert_eq!(first.await.unwrap().unwrap().index, 0);
        for joined in later {
            assert_eq!(joined.await.unwrap().unwrap().index, 1);
        }
        assert_eq!(begun.load(Ordering::Relaxed), 2, "the later reads shared one round");
        assert_eq!(join().unwrap().await.unwrap().unwrap().index, 2);
    }
}
