//! Reads from and writes to one partition, with everything that the API promises for a single partition.
//!
//! A read can ask for a weaker answer when the chosen freshness cannot be had (`on_unavailable = DEGRADE`). A write
//! always has a session: its caller's, or else one that is opened here.

use super::{
    attempts::{ATTEMPT_MIN, HOPELESS_MAX},
    caller::Caller,
    clean_ups::CleanUps,
    dispatcher::{Attempted, Dispatcher},
    fields::for_each_read,
    mismatched,
    moment::Contended,
    partition_request::{Effect, Locate, PartitionReply, PartitionRequest, Patience},
    ranges::Renewed,
    replicas::is_unavailable,
    write_sessions::{SessionsByKind, Ticket, no_session_in_time},
};
use crate::{
    consistency::{self, ReadLevel, Serve},
    routing::Routing,
};
use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{NodeId, PartitionId},
    plant::{Bug, planted},
};
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use tokio::time::{Instant, timeout};

/// A write is tried in this many sessions at most, if partitions refuse one after the other.
const SESSIONS_PER_WRITE_MAX: u32 = 3;

/// A write of a batch that has no final answer yet.
pub(super) struct OpenWrite<'a> {
    pub(super) op: Op,
    /// Its attempt as a part of a bundle.
    first: Option<Attempted<'a>>,
    /// The number that this attempt has in a session of the router.
    ticket: Option<Ticket>,
}

impl OpenWrite<'_> {
    pub(super) const fn unsent(op: Op) -> Self {
        Self { op, first: None, ticket: None }
    }
}

/// Reads from and writes to partitions.
pub(super) struct PartitionClient<C> {
    pub(super) dispatcher: Dispatcher<C>,
    sessions: SessionsByKind,
    pub(super) contended: Contended,
    pub(super) renewed: Renewed,
    pub(super) clean_ups: CleanUps,
}

impl<C: Caller> PartitionClient<C> {
    pub(super) fn new(caller: C) -> Self {
        Self {
            dispatcher: Dispatcher::new(caller),
            sessions: SessionsByKind::default(),
            contended: Contended::default(),
            renewed: Renewed::default(),
            clean_ups: CleanUps::default(),
        }
    }

    pub(super) fn caller(&self) -> &C {
        self.dispatcher.replicas().caller()
    }

    fn routing(&self) -> &Routing {
        self.dispatcher.replicas().routing()
    }

    /// As [`Replicas::refresh_map`](super::replicas::Replicas::refresh_map).
    pub(super) async fn refresh_map(&self, version: u64, deadline: Instant) {
        self.dispatcher.replicas().refresh_map(version, deadline).await;
    }

    /// Reads, and falls back to an eventual read if the options say so. Replicas know nothing of fall-backs, so these
    /// options are taken out of `op`.
    pub(super) async fn read(
        &self,
        locate: Locate<'_>,
        op: &mut Op,
        tokens: Option<v1::Tokens>,
        deadline: Instant,
    ) -> Result<PartitionReply, Error> {
        let is_for_pause = matches!(op, Op::Verify(verify) if verify.pause.is_some());
        let Some(options) = op.options_mut() else { return Err(mismatched()) };
        let level = ReadLevel::of(options.as_ref())?;
        // Only the leader pauses writes.
        let serve = if is_for_pause { Serve::LeaderFirst } else { level.serve() };
        let degrades = consistency::degrades(options.as_ref());
        if let Some(options) = options {
            options.on_unavailable = v1::OnUnavailable::Fail as i32;
            options.confirm_absent = Some(false);
        }
        if degrades {
            return Box::pin(self.read_or_degrade(locate, op, tokens, serve, deadline)).await;
        }
        self.dispatcher.send(&PartitionRequest::read(locate, op, tokens, serve, deadline)).await
    }

    async fn read_or_degrade(
        &self,
        locate: Locate<'_>,
        op: &mut Op,
        tokens: Option<v1::Tokens>,
        serve: Serve,
        deadline: Instant,
    ) -> Result<PartitionReply, Error> {
        let now = Instant::now();
        let half = now + deadline.saturating_duration_since(now) / 2;
        let strong = PartitionRequest::read(locate, op, tokens, serve, half);
        let error = match self.dispatcher.send(&PartitionRequest { patience: Patience::Short, ..strong }).await {
            Err(error) if is_unavailable(error.kind()) => error,
            other => return other,
        };
        if let Some(Some(options)) = op.options_mut() {
            options.consistency = v1::Consistency::Eventual as i32;
        }
        let weak = PartitionRequest::read(locate, op, tokens, Serve::NearestFirst, deadline);
        let weak = PartitionRequest { patience: Patience::OneRound, ..weak };
        let mut reply = self.dispatcher.send(&weak).await.map_err(|_| error)?;
        for_each_read(&mut reply.result, |read| read.degraded = true);
        Ok(reply)
    }

    /// Asks for a linearizable answer, but tries each replica only once and for about a second.
    pub(super) async fn read_once(&self, locate: Locate<'_>, op: &Op, deadline: Instant) -> Result<Answer, Error> {
        let deadline = deadline.min(Instant::now() + HOPELESS_MAX + self.dispatcher.replicas().distance());
        let read = PartitionRequest::read(locate, op, None, Serve::LeaderOrNearer, deadline);
        let reply = self.dispatcher.send(&PartitionRequest { patience: Patience::OneRound, ..read }).await?;
        Ok(reply.result)
    }

    /// Asks for changes, the leader first. The question may wait for long at the replica.
    pub(super) async fn poll(
        &self,
        locate: Locate<'_>,
        op: &Op,
        tokens: Option<v1::Tokens>,
        deadline: Instant,
    ) -> Result<PartitionReply, Error> {
        let read = PartitionRequest::read(locate, op, tokens, Serve::LeaderFirst, deadline);
        self.dispatcher.send(&PartitionRequest { is_long: true, ..read }).await
    }

    /// Asks the replica on one node, once.
    pub(super) async fn read_at(
        &self,
        node: NodeId,
        partition: PartitionId,
        op: &Op,
        deadline: Instant,
    ) -> Result<Answer, Error> {
        let replicas = self.dispatcher.replicas();
        let deadline = deadline.min(Instant::now() + ATTEMPT_MIN + replicas.distance());
        replicas.ask(node, partition, op, None, deadline).await
    }

    /// Writes, in the session that `op` has or else in one of this client.
    pub(super) async fn write(
        &self,
        locate: Locate<'_>,
        op: &mut Op,
        tokens: Option<v1::Tokens>,
        deadline: Instant,
    ) -> Result<PartitionReply, Error> {
        if has_session(op) {
            let write = PartitionRequest::write(locate, op, tokens, Effect::WriteInSessionOfCaller, deadline);
            return self.dispatcher.send(&write).await;
        }
        // Nodes whose sessions were refused because their clocks are ahead.
        let mut ahead = Vec::new();
        let mut leader = None;
        let sessions = self.sessions.of(op);
        let mut tried = 0;
        loop {
            tried += 1;
            let ticket = match sessions.next() {
                Some(ticket) => ticket,
                None => {
                    let open = || self.open_session(leader, &ahead, deadline);
                    Box::pin(sessions.next_or_open(deadline, open)).await?
                }
            };
            set_session(op, Some(ticket.to_pb()));
            let write = PartitionRequest::write(locate, op, tokens, Effect::Write, deadline);
            let error = match self.dispatcher.send(&write).await {
                Ok(reply) => {
                    self.note_answer(&ticket, reply.partition, op, &reply.result);
                    return Ok(reply);
                }
                Err(error) if is_session_refused(&error) => error,
                Err(error) => return Err(error),
            };
            sessions.abandon(&ticket);
            if tried == SESSIONS_PER_WRITE_MAX {
                return Err(error);
            }
            if error.kind() == ErrorKind::SessionAhead {
                ahead.push(ticket.opened_by());
                // The partition compares the session with its leader's clock, so a session of the leader is never
                // ahead.
                let partition = locate(&self.routing().look(), op).ok().flatten();
                leader = partition.and_then(|id| self.routing().leader(id)).map(|leader| leader.node);
            }
        }
    }

    /// Sends writes to one partition together. Returns the answers to the first ones, up to one that fails or is slow. Returns
    /// all others too, in order, for [`Self::finish_write`].
    pub(super) async fn write_bundle(
        &self,
        partition: PartitionId,
        mut writes: Vec<Op>,
        deadline: Instant,
    ) -> (Vec<Answer>, Vec<OpenWrite<'_>>) {
        let tickets = self.number_writes(&mut writes, deadline).await;
        let is_numbered = tickets.len() == writes.len();
        let sent = is_numbered.then(|| self.dispatcher.send_bundle(partition, &writes, deadline)).flatten();
        let Some((first, mut awaited)) = sent else {
            let numbered = writes.iter_mut().zip(tickets).filter(|(_, ticket)| ticket.is_some());
            numbered.for_each(|(write, _)| set_session(write, None));
            return (Vec::new(), writes.into_iter().map(OpenWrite::unsent).collect());
        };
        let answers = self.dispatcher.wait_for_bundle(&first, &mut awaited).await;
        for ((write, ticket), answer) in writes.iter_mut().zip(&tickets).zip(&answers) {
            ticket.iter().for_each(|ticket| self.note_answer(ticket, partition, write, answer));
        }
        let others = writes.into_iter().zip(awaited).zip(tickets).skip(answers.len());
        let open = others.map(|((op, answer), ticket)| OpenWrite { op, first: Some((first, answer)), ticket });
        let open = open.collect();
        (answers, open)
    }

    /// Gives a number to each write that has no session of the caller. Ends early if no session can be opened.
    async fn number_writes(&self, writes: &mut [Op], deadline: Instant) -> Vec<Option<Ticket>> {
        let mut tickets = Vec::with_capacity(writes.len());
        for write in writes {
            if has_session(write) {
                tickets.push(None);
                continue;
            }
            let open = || self.open_session(None, &[], deadline);
            let Ok(ticket) = self.sessions.of(write).next_or_open(deadline, open).await else { break };
            set_session(write, Some(ticket.to_pb()));
            tickets.push(Some(ticket));
        }
        tickets
    }

    /// As [`Self::write`], for a write that may have been sent in a bundle. That attempt counts as its first one.
    pub(super) async fn finish_write(
        &self,
        locate: Locate<'_>,
        write: &mut OpenWrite<'_>,
        deadline: Instant,
    ) -> Result<PartitionReply, Error> {
        let op = &mut write.op;
        if let Some(first) = write.first.take() {
            if planted(Bug::UnbundledRowRenumbered)
                && let Some(Some(session)) = op.session_mut()
            {
                session.sequence += 1 << 32;
            }
            let effect = if write.ticket.is_some() { Effect::Write } else { Effect::WriteInSessionOfCaller };
            let request = PartitionRequest::write(locate, op, None, effect, deadline);
            let written = Box::pin(self.dispatcher.resume(&request, first)).await;
            if let (Some(ticket), Ok(reply)) = (&write.ticket, &written) {
                self.note_answer(ticket, reply.partition, op, &reply.result);
            }
            let is_refused = written.as_ref().is_err_and(is_session_refused);
            let Some(ticket) = write.ticket.take().filter(|_| is_refused) else { return written };
            self.sessions.of(op).abandon(&ticket);
            set_session(op, None);
        }
        self.write(locate, op, None, deadline).await
    }

    fn note_answer(&self, ticket: &Ticket, partition: PartitionId, write: &mut Op, answer: &Answer) {
        if self.caller().can_be_closed() {
            ticket.note_answer(partition, write, answer);
        }
    }

    /// See [`SessionsByKind::take_acknowledgements`].
    pub(super) fn take_acknowledgements(&self) -> Vec<(Ticket, Op)> {
        self.sessions.take_acknowledgements()
    }

    /// Opens a session at the node `first` if it answers, else at another one. Nodes that are `ahead` come last.
    ///
    /// Backups take the time of the cluster from a new session. So a node with an unchecked clock is the last resort.
    ///
    /// Returns the node that opened the session, too.
    pub(super) async fn open_session(
        &self,
        first: Option<NodeId>,
        ahead: &[NodeId],
        deadline: Instant,
    ) -> Result<(NodeId, v1::OpenSessionReply), Error> {
        let replicas = self.dispatcher.replicas();
        let nodes = replicas.session_openers(first, ahead);
        let mut last = match nodes.is_empty() {
            true => Error::new(ErrorKind::NotInitialized, "no node is known yet"),
            false => no_session_in_time(),
        };
        let mut nodes = nodes.into_iter();
        let mut open = FuturesUnordered::new();
        let mut unchecked = None;
        while Instant::now() < deadline {
            let asked = nodes.next();
            open.extend(asked.map(|node| replicas.open_session(node, deadline).map(move |reply| (node, reply))));
            // A node opens a session without asking others. So the next one is soon asked as well.
            match timeout(ATTEMPT_MIN, open.next()).await {
                Ok(Some((node, Ok(reply)))) if reply.clock_unchecked => unchecked = unchecked.or(Some((node, reply))),
                Ok(Some((node, Ok(reply)))) => return Ok((node, reply)),
                Ok(Some((_, Err(error)))) => last = error,
                Ok(None) => break,
                Err(_slow) if nodes.len() == 0 && unchecked.is_some() => break,
                // A far node cannot have answered yet.
                Err(_slow) if replicas.distance() >= ATTEMPT_MIN => {}
                Err(_slow) => asked.into_iter().for_each(|node| replicas.note_silence(node)),
            }
        }
        unchecked.ok_or_else(|| last.outcome(Outcome::NotApplied))
    }
}

/// Whether a write needs no session of the router.
#[inline]
fn has_session(op: &mut Op) -> bool {
    op.session_mut().is_none_or(|session| session.as_ref().is_some_and(|session| !session.client_id.is_empty()))
}

#[inline]
fn set_session(op: &mut Op, new: Option<v1::WriteSession>) {
    if let Some(session) = op.session_mut() {
        *session = new;
    }
}

/// Whether a partition refused a write only because of its session, so that it can be sent in another one.
fn is_session_refused(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::SessionExpired | ErrorKind::SessionAhead)
        && error.outcome == Some(Outcome::NotApplied)
}
