//! Sends requests to the other replicas of the group, over the node's [`Endpoint`].
//!
//! Invariants:
//! * Every wait ends when nothing moves.
//! * A replica that is not on the node where it should be counts as unreachable, so that openraft waits before it tries
//!   again.
//! * A leader without a quorum pauses ([`super::pauses`]).
//! * Voters that the quorum does not need ([`super::fast_quorum`]) get their entries [later](super::pace).

use crate::{
    lease_lengths::LeaseLengths,
    network::{
        fast_quorum::{FastQuorum, Place},
        messages::{self, Address, Status},
        pace::{Pace, Times},
        pauses::LeaderPauses,
        portions,
        quorum_contact::QuorumContact,
        rate_limit::RateLimit,
        refusals::SnapshotRefusals,
        withheld::Withheld,
    },
    storage::{
        snapshots::ReplicaSnapshots,
        vote_times::{ELECTION_TIME_MAX, VoteTimes},
    },
    types::{Types, codec::RaftDecoder, quorum_round_trip},
};
use bytes::Bytes;
use futures_util::{
    Stream, StreamExt as _,
    future::{Either, select},
    stream,
};
use meridian_base::key::{NodeId, PartitionId, ReplicaId};
use meridian_transport::{
    Kind, LaneId,
    endpoint::{CallError, Endpoint},
    link::{Link, PORTION_BYTES_MIN},
};
use openraft::{
    RaftNetworkFactory,
    base::BoxStream,
    errors::{NetworkError, RPCError, Unreachable},
    raft::{AppendEntriesRequest, VoteRequest, VoteResponse},
};
use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, timeout_at};

/// The parts that all connections of one replica share.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) group: PartitionId,
    pub(crate) me: ReplicaId,
    pub(crate) snapshots: Arc<ReplicaSnapshots>,
    /// Next number of a session or a transfer. It starts with a random number, so that those from before a restart
    /// match nothing.
    pub(crate) next_number: Arc<AtomicU64>,
    /// Limits the bytes of snapshots that the node sends.
    pub(crate) rate_limit: Arc<RateLimit>,
    /// The replicas that refuse snapshots.
    pub(crate) refusals: Arc<SnapshotRefusals>,
    /// The nodes that get only heartbeats.
    pub(crate) withheld: Arc<Withheld>,
    /// Time between two heartbeats.
    pub(crate) heartbeat: Duration,
    pub(crate) leases: Arc<LeaseLengths>,
    pub(crate) vote_times: Arc<VoteTimes>,
    /// The index up to which the log is to be purged, although a replica may lack these entries.
    pub(crate) purge_wanted: Arc<AtomicU64>,
    /// See [`Log::unreadable_from`](crate::storage::log::Log::unreadable_from).
    pub(crate) unreadable_from: Arc<AtomicU64>,
    /// When this leader pauses its append requests.
    pub(crate) pauses: LeaderPauses,
    /// The voters that get entries at once.
    pub(crate) fast_quorum: Arc<FastQuorum>,
    /// For how long entries and the news of commits are held back.
    pub(crate) pace: Arc<Pace>,
    /// When each follower last answered this leader.
    pub(crate) contact: Arc<QuorumContact>,
    /// The highest index that this replica, as a leader, has told others is committed.
    pub(crate) announced_commit: Arc<AtomicU64>,
}

/// The connection to one other replica. It is cheap: openraft makes one for each voter and election.
pub(crate) struct PeerClient {
    pub(super) network: Network,
    pub(super) to: ReplicaId,
    pub(super) node: NodeId,
    pub(super) link: Arc<Link>,
    /// Whether it sends heartbeats only.
    pub(super) heartbeat: bool,
    /// When it was made.
    pub(super) since: Instant,
    /// Whether the snapshot was already replaced for the transfer that is to begin.
    pub(super) has_freshened: bool,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: u64, node: &NodeId) -> PeerClient {
        PeerClient {
            network: self.clone(),
            to: ReplicaId(target),
            node: *node,
            link: self.endpoint.link(*node),
            heartbeat: false,
            since: Instant::now(),
            has_freshened: false,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &NodeId) -> PeerClient {
        PeerClient { heartbeat: true, ..self.new_client(target, node).await }
    }
}

impl Network {
    /// The round trip to the voter that completes this replica's quorum.
    pub(crate) fn quorum_round_trip(&self) -> Duration {
        self.fast_quorum.metrics().map(|metrics| quorum_round_trip(&metrics, &self.endpoint)).unwrap_or_default()
    }

    /// The round trip to the farthest member.
    pub(crate) fn longest_round_trip(&self) -> Duration {
        let Some(metrics) = self.fast_quorum.metrics() else { return Duration::ZERO };
        let nodes = metrics.membership_config.membership().nodes().filter(|(id, _)| **id != self.me.0);
        nodes.map(|(_, node)| self.endpoint.link(*node).round_trip()).max().unwrap_or_default()
    }

    /// Whether a pre-vote now would interrupt an election that is only slow.
    pub(crate) fn is_election_young(&self) -> bool {
        self.vote_times.is_election_young(self.quorum_round_trip())
    }

    pub(super) fn next_number(&self) -> u64 {
        // 0 is the session of requests that stand alone.
        self.next_number.fetch_add(1, Ordering::Relaxed).max(1)
    }
}

impl PeerClient {
    pub(super) fn address(&self) -> Address {
        Address { group: self.network.group, from: self.network.me, to: self.to }
    }

    /// Sends a request of an election. A late answer still counts: openraft knows which election it belongs to.
    pub(super) async fn ask(&self, kind: Kind, body: Bytes) -> Result<RaftDecoder, RPCError<Types>> {
        accepted(self.network.endpoint.call_while_moving(self.node, kind, body, ELECTION_TIME_MAX).await)
    }

    pub(super) async fn ask_vote(
        &self,
        kind: Kind,
        request: &VoteRequest<Types>,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let answer = self.ask(kind, messages::encode_vote(self.address(), request)).await?;
        messages::decode_vote_response(answer).map_err(|damaged| NetworkError::new(&damaged).into())
    }
}

/// The content of an answer, unless the call has failed or the other replica has refused the request.
pub(super) fn accepted(answer: Result<Bytes, CallError>) -> Result<RaftDecoder, RPCError<Types>> {
    let answer = answer.map_err(|error| Unreachable::new(&error))?;
    match messages::decode_status(answer).map_err(|damaged| NetworkError::new(&damaged))? {
        (Status::Ok, reader) => Ok(reader),
        (Status::Gap, _) => Err(NetworkError::from_string("a request before this one was lost").into()),
        (status, _) => Err(Unreachable::from_string(format!("{status:?}")).into()),
    }
}

impl PeerClient {
    /// The place of the other replica in the quorum, and the times for it.
    fn pace(&self, now: Instant) -> (Place, Times) {
        let Network { fast_quorum, pace, .. } = &self.network;
        let place = fast_quorum.place(self.to);
        (place, if place == Place::Changing { Times::USUAL } else { pace.times(self.to, now) })
    }

    /// By how much an answer that `took` this long may be later than usual, before that counts as a fault of the voter.
    pub(super) fn margin(&self, took: Duration) -> Duration {
        if took <= Times::USUAL.voter_max { Times::USUAL.voter_max } else { self.pace(Instant::now()).1.voter_max }
    }

    /// Waits until `time` has passed `since` then. A long wait ends when it is no longer allowed.
    async fn hold_back(&self, since: Instant, time: impl Fn(Place, Times) -> Duration) {
        loop {
            let (hurried, now) = (self.network.pace.hurried(), Instant::now());
            let (place, times) = self.pace(now);
            let until = since + time(place, times);
            if until <= now || timeout_at(until, hurried).await.is_err() {
                return;
            }
        }
    }

    /// Fewer append requests, which say the same. Each comes when the link has room for it, and a long one in [`portions`].
    pub(super) fn paced<S>(&self, input: S) -> BoxStream<'_, AppendEntriesRequest<Types>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        Box::pin(stream::unfold((input.fuse(), None, None), move |(mut input, last, rest)| async move {
            let mut request = match rest {
                Some(rest) => rest,
                None => self.next_request(&mut input, last).await?,
            };

            let whole = portions::bytes_of(&request);
            let is_long = whole > PORTION_BYTES_MIN;
            let rest = if is_long { portions::split_off(&mut request, self.link.portion_bytes()) } else { None };

            let later = rest.as_ref().map_or(0, portions::bytes_of);
            self.link.room(LaneId::Normal, whole - later, later).await;
            Some((request, (input, Some(Instant::now()), rest)))
        }))
    }

    /// The next append request, after the one that was sent at `last`. It stands for several.
    ///
    /// A request without entries only tells the follower what is committed. It waits a little for the next request, which
    /// tells the same; this halves the number of messages under load. A request that was replaced in this way gets no
    /// answer of its own. openraft accepts that, because it counts log positions, not answers.
    ///
    /// Requests to a spare voter are some time apart. openraft collects the entries that arrive meanwhile in the next one.
    async fn next_request<S>(&self, input: &mut S, last: Option<Instant>) -> Option<AppendEntriesRequest<Types>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Unpin,
    {
        if let Some(last) = last {
            self.hold_back(last, |place, times| if place == Place::Spare { times.batch } else { Duration::ZERO }).await;
        }
        let mut request = input.next().await?;
        if request.entries.is_empty() {
            let mut waited = pin!(self.hold_back(Instant::now(), |_, times| times.commit_notice));
            while request.entries.is_empty()
                && let Either::Left((Some(next), _)) = select(input.next(), waited.as_mut()).await
            {
                request = next;
            }
        }
        Some(request)
    }
}
