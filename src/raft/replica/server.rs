//! Answers the requests of the other replicas of the group.
//!
//! One task per replica begins the requests in the order in which they arrive, and sends each answer when it is ready.
//!
//! Invariants:
//! * Append requests of one session reach openraft in order and without a gap.
//! * A leader that transfers its leadership has given up its lease, so its successor gets the vote at once. The lease
//!   of a leader of a later term still holds.
//! * A vote is granted before openraft's lease is over only to that successor, or as [`super::promise`] allows.

use crate::{
    network::{
        client::Network,
        messages::{self, AppendResponse, Appended, Lease, Sequence, Status},
        pace::Pace,
    },
    reads::{leadership_check::ReadIndexError, read_index::ReadIndexes},
    replica::{hub::Request, promise::Promise, receiving::Receiving},
    storage::{log::Log, machine::AnyMachine, state_machine::Raft, vote_times::ELECTION_TIME_MAX},
    types::{
        Leadership, LogId, Types, Vote,
        codec::{DecodeError, RaftDecoder},
        watch,
    },
};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use meridian_base::{
    hard_invariant,
    key::{Replica, ReplicaId},
    plant,
};
use meridian_transport::{Kind, endpoint::Reply};
use openraft::raft::{AppendError, TransferLeaderError, VoteRequest, VoteResponse};
use std::{
    collections::BTreeMap,
    future::Future,
    sync::{Arc, OnceLock},
    time::Duration,
};
use tokio::{
    sync::mpsc,
    task::coop::{Unconstrained, unconstrained},
    time::Instant,
};

/// Requests that may wait to be begun.
pub(crate) const QUEUE_REQUESTS: usize = 4096;

/// Requests that may be in progress.
const RUNNING_MAX: usize = 4096;

/// Time limit for the leader's check of its own leadership. The replica that asked has a deadline of its own.
const CONFIRM_DEADLINE: Duration = Duration::from_secs(5);

/// How long a replica lets a better candidate go first, besides two round trips.
const YIELD_TIME: Duration = Duration::from_millis(150);

/// The parts of a replica that answer requests.
pub(crate) struct Server {
    pub(crate) raft: Raft,
    pub(crate) log: Log,
    pub(crate) cell: Arc<dyn AnyMachine>,
    pub(crate) reads: Arc<ReadIndexes>,
    pub(crate) pace: Arc<Pace>,
    pub(crate) network: Network,
    pub(crate) leadership: watch::Sender<Leadership>,
    pub(crate) promise: Promise,
    pub(crate) receiving: Receiving,
    pub(crate) fork: Arc<OnceLock<String>>,
}

/// For each sender: the next request of its current session.
type Sessions = BTreeMap<ReplicaId, Sequence>;

/// Whether `sequence` follows the last request of its session, or begins a session.
fn is_next(sessions: &mut Sessions, from: ReplicaId, sequence: Sequence) -> bool {
    if sequence.session == 0 {
        return true;
    }
    let expected = sessions.get(&from).filter(|expected| expected.session == sequence.session).map_or(0, |e| e.number);
    if sequence.number != expected {
        return false;
    }
    sessions.insert(from, Sequence { number: sequence.number + 1, ..sequence });
    true
}

/// Answers requests until the queue is closed, and then those that are still in progress.
pub(crate) async fn run(server: Arc<Server>, mut queue: mpsc::Receiver<Request>) {
    let mut running = OrderedFutures::default();
    let mut sessions = Sessions::new();
    loop {
        tokio::select! {
            biased;
            request = queue.recv(), if running.len() < RUNNING_MAX => {
                let Some(request) = request else { break };
                if let Some(request) = in_order(&mut sessions, request) {
                    running.begin(answer(Arc::clone(&server), request));
                }
            }
            Some(()) = running.0.next(), if running.len() > 0 => {}
        }
    }
    while running.0.next().await.is_some() {}
    server.receiving.close().await;
}

/// Futures of one task that reach their first wait in the order in which they were begun. openraft gets the requests in
/// that order.
///
/// The futures are exempt from tokio's cooperative budget. When a task has used up its budget, tokio wakes its futures
/// later and in reverse order. Two append requests would change places, and openraft would take the gap for a follower
/// that has lost its log.
struct OrderedFutures<F>(FuturesUnordered<Unconstrained<F>>);

impl<F> Default for OrderedFutures<F> {
    fn default() -> Self {
        Self(FuturesUnordered::new())
    }
}

impl<F: Future> OrderedFutures<F> {
    fn begin(&self, future: F) {
        self.0.push(unconstrained(future));
    }

    fn len(&self) -> usize {
        self.0.len()
    }
}

fn in_order(sessions: &mut Sessions, mut request: Request) -> Option<Request> {
    if request.kind != Kind::RaftAppend {
        return Some(request);
    }
    let status = match messages::decode_sequence(&mut request.body) {
        Ok(sequence) if is_next(sessions, request.address.from, sequence) => return Some(request),
        Ok(_) => Status::Gap,
        Err(_) => Status::Failed,
    };
    request.reply.send(status.body());
    None
}

async fn answer(server: Arc<Server>, request: Request) {
    let Request { kind, node, address, body, reply } = request;
    if !matches!(kind, Kind::RaftPreVote | Kind::ReadIndex) {
        server.reads.sleeper.wake();
    }
    let answered = match kind {
        Kind::RaftAppend => server.append(body, reply).await,
        Kind::RaftVote => server.vote(body, reply).await,
        Kind::RaftPreVote => server.pre_vote(body, reply).await,
        Kind::RaftTransfer => server.transfer(body, reply).await,
        // Boxed, because its state is the largest, and would be allocated for each append.
        Kind::RaftSnapshot => Box::pin(server.piece(Replica { id: address.from, node }, body, reply)).await,
        Kind::ReadIndex => server.read_index(address.from, body, reply).await,
        _ => Ok(()),
    };
    if let Err(damaged) = answered {
        tracing::warn!(group = %address.group, from = %address.from, ?kind, %damaged, "message refused");
    }
}

impl Server {
    async fn append(&self, body: RaftDecoder, reply: Reply) -> Result<(), DecodeError> {
        let (request, lease) = messages::decode_append(body)?;
        let of_leader =
            request.entries.iter().map(|entry| entry.log_id).chain(request.prev_log_id).chain(request.leader_commit);
        if self.is_forked(request.vote, of_leader) {
            reply.send(Status::Failed.body());
            return Ok(());
        }

        if lease != Lease::Waived && !self.promise.give() {
            reply.send(Status::Busy.body());
            return Ok(());
        }
        if !request.entries.is_empty() && self.cell.is_watched() {
            self.reads.announce_reader();
        }
        if self.network.vote_times.is_core_blocked() {
            self.publish_leader(request.vote);
        }
        let last = request.entries.last().map(|entry| entry.log_id);
        let promise = (lease == Lease::WantedWithLength).then(|| self.network.leases.stated());
        let response = |outcome| messages::encode_append_response(&AppendResponse { outcome, promise });
        reply.send(match self.raft.append_entries(request).await {
            Ok(Ok(_)) => {
                hard_invariant!(
                    last.is_none_or(|last| self.log.has_synced(last)),
                    "entries are synced before they are acknowledged: {last:?}"
                );
                response(Appended::Success)
            }
            Ok(Err(AppendError::Conflict { hint, .. })) => {
                response(Appended::Conflict { hint: hint.map(|hint| hint.log_ids).unwrap_or_default() })
            }
            Ok(Err(AppendError::HigherVote(vote))) => response(Appended::HigherVote(vote)),
            Err(_stopped) => Status::Failed.body(),
        });
        Ok(())
    }

    /// Whether entries of the leader's log rule out the last one that is committed here. openraft would not notice that.
    fn is_forked(&self, leader: Vote, mut of_leader: impl Iterator<Item = LogId>) -> bool {
        let Some(committed) = self.log.committed() else { return false };
        // Within one log, indexes and terms give the same order.
        let contradicts = of_leader.any(|entry| entry.index.cmp(&committed.index) != entry.cmp(&committed));
        // A deposed leader may well have such entries. A planted bug must reach the checkers that it is there to test.
        if !contradicts || Some(leader) < self.log.vote() || plant::is_any_planted() {
            return false;
        }

        let group = self.network.group;
        self.fork.get_or_init(|| {
            format!("the leader of {group} lacks entry {}, which this node has committed", committed.index)
        });
        true
    }

    /// Names the leader that has this vote, if it is a later one. A node whose disk hangs can then redirect its clients.
    fn publish_leader(&self, vote: Vote) {
        let id = vote.leader_id.node_id;
        let node = self.raft.server_metrics().borrow().membership_config.membership().get_node(&id).copied();
        let later =
            Leadership { term: vote.leader_id.term, leader: node.map(|node| Replica { id: ReplicaId(id), node }) };
        self.leadership.modify(|known| {
            let is_news = (known.term, known.leader.is_some()) < (later.term, later.leader.is_some());
            if is_news {
                *known = later;
            }
            is_news
        });
    }

    async fn vote(&self, body: RaftDecoder, reply: Reply) -> Result<(), DecodeError> {
        let mut request = messages::decode_vote(body)?;
        let allowed_in = request.leadership_transfer_from.map(|vote| vote.leader_id.term);
        let transferring = self.log.vote().filter(|own| Some(own.leader_id.term) == allowed_in);
        let early = self.promise.vote_early();
        if request.last_log_id >= self.log.last() {
            self.yield_to_candidate();
        }
        // openraft ignores the lease of the leader that is named here.
        request.leadership_transfer_from = transferring.or_else(|| early.as_ref().map(|early| early.against));
        reply.send(match self.raft.vote(request).await {
            Ok(response) => {
                hard_invariant!(
                    !response.vote_granted || self.log.vote() >= Some(response.vote),
                    "a vote is synced before it is granted"
                );
                messages::encode_vote_response(&response)
            }
            Err(_stopped) => Status::Failed.body(),
        });
        Ok(())
    }

    async fn pre_vote(&self, body: RaftDecoder, reply: Reply) -> Result<(), DecodeError> {
        let request = messages::decode_vote(body)?;
        if self.promise.replaceable().is_none() && self.reads.sleeper.has_live_leader() {
            reply.send(Status::Busy.body());
            return Ok(());
        }
        let answered = self.raft.pre_vote(request.clone()).await;
        reply.send(match answered.map(|response| self.grant_early(&request, response)) {
            Ok(response) if response.vote_granted && self.network.is_election_young() => Status::Busy.body(),
            Ok(response) => messages::encode_vote_response(&response),
            Err(_stopped) => Status::Failed.body(),
        });
        Ok(())
    }

    /// Grants a pre-vote that openraft refuses for its lease, if this replica suspects its leader and has promised nothing.
    fn grant_early(&self, request: &VoteRequest<Types>, mut response: VoteResponse<Types>) -> VoteResponse<Types> {
        let is_replaceable = self.promise.replaceable() == Some(response.vote);
        if is_replaceable && request.vote > response.vote && self.is_better_candidate(request) {
            self.yield_to_candidate();
            response.vote_granted = true;
        }
        response
    }

    /// Of equal logs, the higher id is better: within one term, openraft prefers it, too.
    fn is_better_candidate(&self, request: &VoteRequest<Types>) -> bool {
        (request.last_log_id, request.vote.leader_id.node_id) > (self.log.last(), self.network.me.0)
    }

    fn yield_to_candidate(&self) {
        self.promise.yield_for(YIELD_TIME + 2 * self.network.longest_round_trip());
    }

    async fn transfer(&self, body: RaftDecoder, reply: Reply) -> Result<(), DecodeError> {
        let request = messages::decode_transfer(body)?;
        let until = Instant::now() + ELECTION_TIME_MAX;
        let status = loop {
            match self.raft.handle_transfer_leader(request.clone()).await {
                Ok(Ok(())) => break Status::Ok,
                // openraft has waited for one election timeout, and the entries may only be slow.
                Ok(Err(TransferLeaderError::LogNotFlushed { .. })) if Instant::now() < until => {}
                Ok(Err(_)) | Err(_) => break Status::Failed,
            }
        };
        reply.send(status.body());
        Ok(())
    }

    async fn read_index(&self, from: ReplicaId, body: RaftDecoder, reply: Reply) -> Result<(), DecodeError> {
        self.pace.note_reader(from);
        if !reply.is_wanted() {
            return Ok(());
        }
        let request = messages::decode_read_index(body)?;
        reply.send(match self.reads.get_for(from, request, Instant::now() + CONFIRM_DEADLINE).await {
            Ok(at) => messages::encode_read_index_response(&at),
            Err(ReadIndexError::Overloaded) => Status::Busy.body(),
            Err(ReadIndexError::NoQuorum | ReadIndexError::Timeout) => Status::Failed.body(),
            Err(ReadIndexError::NoLeader { .. } | ReadIndexError::Stopped) => Status::NotLeader.body(),
        });
        Ok(())
    }

    async fn piece(&self, from: Replica, body: RaftDecoder, reply: Reply) -> Result<(), DecodeError> {
        let piece = messages::decode_piece(body)?;
        if self.is_forked(piece.vote, piece.meta.last_log_id.into_iter()) {
            reply.send(Status::Failed.body());
            return Ok(());
        }

        reply.send(match self.receiving.take_piece(&self.raft, from, piece).await {
            Ok(body) => body,
            Err(error) => {
                tracing::warn!(from = %from.id, %error, "snapshot refused");
                Status::Failed.body()
            }
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_keep_their_order_in_a_task_that_has_used_up_its_budget() {
        let (to_raft, mut taken) = mpsc::channel(1_000);
        let serving = meridian_env::spawn(async move {
            while tokio::task::coop::has_budget_remaining() {
                to_raft.send(0).await.unwrap();
            }
            let mut running = OrderedFutures::default();
            for number in 1..=9 {
                let to_raft = to_raft.clone();
                running.begin(async move { to_raft.send(number).await.unwrap() });
            }
            while running.0.next().await.is_some() {}
        });
        serving.await.unwrap();
        let mut order = Vec::new();
        while let Some(number) = taken.recv().await {
            order.extend((number > 0).then_some(number));
        }
        assert_eq!(order, (1..=9).collect::<Vec<_>>());
    }

    #[test]
    fn a_session_continues_in_order_or_not_at_all() {
        let mut sessions = Sessions::new();
        let mut next = |session, number| is_next(&mut sessions, ReplicaId(1), Sequence { session, number });
        assert!(next(7, 0) && next(7, 1));
        assert!(!next(7, 3), "2 was lost");
        assert!(!next(7, 0), "nothing is taken twice");
        assert!(next(7, 2), "a late one would still be in order");
        assert!(!next(8, 1), "a session begins at its beginning");
        assert!(next(8, 0) && next(8, 1));
        assert!(!next(7, 3), "the session of before is over");
        assert!(next(0, 0) && next(0, 0), "what stands alone has no order");
    }
}
