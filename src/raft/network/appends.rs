//! A session of append requests to one replica: it sends them in order, and hands the answers to openraft.
//!
//! A late answer is no reason to send entries again, because the link or the follower's disk may only be slow. But a
//! request or its answer can be lost with a connection, unnoticed. So after a silence the session sends a reminder: a
//! request without entries that follows the last one. If a request was lost, the follower reports the gap at once.
//! Otherwise its answer to the reminder acknowledges all entries before it.
//!
//! A heartbeat is a session of one urgent request, and its reminders are further heartbeats.
//!
//! Invariants:
//! * A session ends with the first answer that is not a success, because later ones say nothing about the log then.
//! * An answer stands only for its own request and earlier ones, never for a later one.
//! * An answer is recorded in [`super::quorum_contact`] before openraft gets it.

use crate::{
    network::{
        client::{PeerClient, accepted},
        messages::{self, AppendResponse, Appended, Lease, Sequence},
        withheld::WITHHELD,
    },
    types::{LogId, Types, Vote},
};
use bytes::Bytes;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use meridian_base::plant::{Bug, planted};
use meridian_transport::{
    Kind, LaneId,
    endpoint::{CALL_DEADLINE_MAX, Call, CallError},
};
use openraft::{
    base::BoxStream,
    errors::{NetworkError, RPCError, Unreachable},
    raft::{AppendEntriesRequest, AppendError, AppendResult, ConflictHint},
};
use std::{
    collections::VecDeque,
    pin::Pin,
    sync::atomic::Ordering,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::time::{Instant, Sleep, sleep};

/// Requests of one session that may wait for an answer, and as many reminders.
const UNANSWERED_MAX: usize = 32;
/// A session ends when nothing was answered and no data has moved for this long.
const STANDSTILL_MAX: Duration = Duration::from_secs(10);

type Answer = Result<AppendResult<Types>, RPCError<Types>>;

/// A request that waits for its answer.
struct Sent {
    call: Call,
    number: u64,
    /// The bytes of the session's earlier requests.
    bytes_before: u64,
    vote: Vote,
    prev: Option<LogId>,
    /// The last entry of the request, or else `prev`.
    last: Option<LogId>,
    commit: Option<LogId>,
    at: Instant,
    /// The same time on the clock of the lease.
    asked_at: Duration,
}

/// The stream of the answers to a stream of requests.
pub(super) struct Session<'a> {
    client: &'a PeerClient,
    /// `None` after the last request.
    requests: Option<BoxStream<'a, AppendEntriesRequest<Types>>>,
    next: Sequence,
    sent_bytes: u64,
    sent: VecDeque<Sent>,
    reminders: VecDeque<Sent>,
    /// Since when the oldest request waits without any answer.
    silent_since: Instant,
    /// When the link was last seen to carry a backlog.
    moved_at: Instant,
    timer: Pin<Box<Sleep>>,
}

impl<'a> Session<'a> {
    pub(super) fn new(client: &'a PeerClient, requests: BoxStream<'a, AppendEntriesRequest<Types>>) -> Self {
        let session = if client.heartbeat { 0 } else { client.network.next_number() };
        let now = Instant::now();
        Self {
            client,
            requests: Some(requests),
            next: Sequence { session, number: 0 },
            sent_bytes: 0,
            sent: VecDeque::new(),
            reminders: VecDeque::new(),
            silent_since: now,
            moved_at: now,
            timer: Box::pin(sleep(client.network.heartbeat)),
        }
    }

    fn send(&mut self, request: &AppendEntriesRequest<Types>) -> Result<Sent, RPCError<Types>> {
        let PeerClient { network, node, heartbeat, since, .. } = self.client;
        if !heartbeat && network.withheld.contains(*node) {
            return Err(Unreachable::from_string(WITHHELD).into());
        }
        // openraft purges nothing that a session may still read, and only a purge removes damaged entries.
        let first = request.prev_log_id.map_or(0, |prev| prev.index + 1);
        if !heartbeat && request.entries.is_empty() && first == network.unreadable_from.load(Ordering::Acquire) {
            return Err(Unreachable::from_string("the next entries are damaged; a snapshot follows").into());
        }
        if network.pauses.is_due(*since, &network.endpoint) {
            return Err(Unreachable::from_string("no quorum answers; pausing so that the others can elect").into());
        }
        let asked_at = network.contact.now();
        // Before the message leaves: a reader that sees the entry on a follower finds it in the next read index.
        network.announced_commit.fetch_max(request.leader_commit.map_or(0, |at| at.index), Ordering::AcqRel);
        let lease = if network.contact.is_lease_wanted(asked_at) { Lease::WantedWithLength } else { Lease::Waived };
        let body = messages::encode_append(self.client.address(), self.next, request, lease);
        let bytes_before = self.sent_bytes;
        self.sent_bytes += body.len() as u64;
        let call = network.endpoint.begin_call(*node, Kind::RaftAppend, body, *heartbeat);
        self.next.number += 1;
        Ok(Sent {
            call: call.map_err(|error| Unreachable::new(&error))?,
            number: self.next.number,
            bytes_before,
            vote: request.vote,
            prev: request.prev_log_id,
            last: request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id),
            commit: request.leader_commit,
            at: Instant::now(),
            asked_at,
        })
    }

    /// A follower keeps unanswered entries in its memory, of which it probably has as much as this node.
    fn may_send_more(&self) -> bool {
        let unanswered_bytes = self.sent.front().map_or(0, |oldest| self.sent_bytes - oldest.bytes_before);
        self.sent.len() < UNANSWERED_MAX && unanswered_bytes < self.client.network.rate_limit.flying_bytes_max()
    }

    fn send_new_requests(&mut self, cx: &mut Context<'_>) -> Result<(), RPCError<Types>> {
        while self.may_send_more()
            && let Some(Poll::Ready(request)) = self.requests.as_mut().map(|requests| requests.poll_next_unpin(cx))
        {
            let Some(request) = request else {
                self.requests = None;
                break;
            };
            let sent = self.send(&request)?;
            if self.sent.is_empty() {
                self.silent_since = sent.at;
            }
            self.sent.push_back(sent);
        }
        Ok(())
    }

    /// The answer to the oldest request or to a reminder, if one has come.
    fn poll_answer(&mut self, cx: &mut Context<'_>) -> Option<Answer> {
        let oldest = self.sent.front_mut()?;
        let oldest_prev = oldest.prev;
        let (sent, answer) = match oldest.call.poll_unpin(cx) {
            Poll::Ready(answer) => (self.sent.pop_front()?, answer),
            Poll::Pending => {
                let answered = |(place, reminder): (usize, &mut Sent)| match reminder.call.poll_unpin(cx) {
                    Poll::Ready(answer) => Some((place, answer)),
                    Poll::Pending => None,
                };
                let (place, answer) = self.reminders.iter_mut().enumerate().find_map(answered)?;
                (self.reminders.remove(place)?, answer)
            }
        };
        self.sent.drain(..self.sent.partition_point(|earlier| earlier.number < sent.number));
        let unanswered = self.sent.front().map_or(u64::MAX, |oldest| oldest.number);
        self.reminders.retain(|reminder| reminder.number > unanswered);
        self.silent_since = Instant::now();
        let answer = self.translate(&sent, answer, oldest_prev);
        if answer.is_ok() {
            let took = self.silent_since - sent.at;
            self.client.network.fast_quorum.note_answer(self.client.to, took, self.client.margin(took));
        }
        Some(answer)
    }

    fn translate(&self, sent: &Sent, answer: Result<Bytes, CallError>, oldest_prev: Option<LogId>) -> Answer {
        let AppendResponse { outcome, promise } =
            messages::decode_append_response(accepted(answer)?).map_err(|why| NetworkError::new(&why))?;
        if !matches!(outcome, Appended::HigherVote(_)) {
            let PeerClient { network, to, .. } = self.client;
            let own = network.leases.own();
            let lease = promise.map(|stated| if planted(Bug::LeaseOfOwnLength) { own } else { stated.min(own) });
            network.contact.record(*to, sent.vote.leader_id.term, sent.asked_at, lease);
        }
        match (outcome, sent.prev) {
            (Appended::Success, _) => Ok(Ok(sent.last)),
            (Appended::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote))),
            (Appended::Conflict { hint }, Some(log_id)) if sent.prev == oldest_prev => {
                let hint = (!hint.is_empty()).then(|| ConflictHint::new(hint));
                Ok(Err(AppendError::Conflict { log_id, hint }))
            }
            (Appended::Conflict { .. }, _) => {
                Err(NetworkError::from_string("the place of a conflict is not known").into())
            }
        }
    }

    /// Why to wait no longer for this request.
    fn reason_to_end(&self, oldest: &Sent) -> Option<&'static str> {
        let network = &self.client.network;
        let silence = self.silent_since.elapsed();
        let is_deposed = network
            .fast_quorum
            .metrics()
            .is_some_and(|metrics| metrics.vote > oldest.vote || metrics.running_state.is_err());
        if is_deposed {
            Some("this replica no longer leads")
        } else if self.client.heartbeat {
            // openraft counts the lease from the first of these heartbeats, and sends the next one at once.
            (silence >= network.leases.own().max(2 * self.client.link.round_trip()))
                .then_some("no answer to heartbeats")
        } else if oldest.prev.map_or(0, |at| at.index) < network.purge_wanted.load(Ordering::Acquire) {
            // openraft purges nothing that a session may still read.
            Some("the replica is so far behind that it needs a snapshot")
        } else {
            let stands_still = silence.min(self.moved_at.elapsed()) >= STANDSTILL_MAX;
            (stands_still || silence >= CALL_DEADLINE_MAX).then_some("nothing moves")
        }
    }

    /// Called once per heartbeat while requests wait. Ends the session, or sends a reminder, if either is due.
    fn look_after_silence(&mut self) -> Result<(), RPCError<Types>> {
        let PeerClient { network, link, heartbeat, .. } = self.client;
        let (Some(oldest), Some(newest)) = (self.sent.front(), self.sent.back()) else { return Ok(()) };
        if link.is_backed_up(LaneId::Normal) {
            self.moved_at = link.moved_at(LaneId::Normal).unwrap_or(self.moved_at);
        }
        if let Some(why) = self.reason_to_end(oldest) {
            return Err(NetworkError::from_string(why).into());
        }
        let silence = self.silent_since.elapsed();
        if planted(Bug::LateAnswerEndsSession) && silence >= 4 * network.heartbeat {
            return Err(NetworkError::from_string("no answer in time").into());
        }
        network.fast_quorum.note_silence(self.client.to, silence, self.client.margin(silence));
        let since_reminder = self.reminders.back().map_or(silence, |last| silence.min(last.at.elapsed()));
        if !heartbeat && since_reminder < 2 * network.heartbeat + link.round_trip() {
            return Ok(());
        }
        let reminder = AppendEntriesRequest {
            vote: newest.vote,
            prev_log_id: newest.last,
            entries: Vec::new(),
            leader_commit: newest.commit,
        };
        let reminder = self.send(&reminder)?;
        if self.reminders.len() == UNANSWERED_MAX {
            self.reminders.pop_front();
        }
        self.reminders.push_back(reminder);
        Ok(())
    }

    fn poll_session(&mut self, cx: &mut Context<'_>) -> Poll<Option<Answer>> {
        loop {
            self.send_new_requests(cx)?;
            if let Some(answer) = self.poll_answer(cx) {
                return Poll::Ready(Some(answer));
            }
            if self.sent.is_empty() {
                return if self.requests.is_none() { Poll::Ready(None) } else { Poll::Pending };
            }
            ready!(self.timer.poll_unpin(cx));
            let heartbeat = self.client.network.heartbeat;
            self.timer.as_mut().reset(Instant::now() + heartbeat);
            if planted(Bug::TimeoutCountsAsAck)
                && !self.client.heartbeat
                && self.silent_since.elapsed() >= 3 * heartbeat
            {
                return Poll::Ready(self.sent.drain(..).next_back().map(|late| Ok(Ok(late.last))));
            }
            self.look_after_silence()?;
        }
    }
}

impl Stream for Session<'_> {
    type Item = Answer;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Answer>> {
        let answer = ready!(self.poll_session(cx));
        if matches!(answer, Some(Err(_))) {
            self.client.network.fast_quorum.note_failure(self.client.to);
        }
        if !matches!(answer, Some(Ok(Ok(_)))) {
            self.requests = None;
            self.sent.clear();
        }
        Poll::Ready(answer)
    }
}
