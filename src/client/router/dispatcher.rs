//! Sends one request to one partition, and repeats it until a replica has answered or none can.
//!
//! Nearly always the first replica answers. Otherwise the error decides what follows: ask the leader that the error
//! names, fetch a newer map, ask the next replica, or wait for an election to end. See [`Attempts`] for these
//! decisions, and [`OpenAttempts`] for an answer that is only slow.
//!
//! Invariants:
//! * a write is sent again only if the earlier attempts have certainly not been proposed, or if it carries a session:
//!   then it goes out with the same sequence and the same content, and is applied once;
//! * an error says "not applied" only if every attempt was refused before it was proposed, or if the log itself refused
//!   the write;
//! * every wait has a limit of its own and ends with the deadline;
//! * retries do not keep a node overloaded: a refused write does not go to other members, waits at least as long as the
//!   node says, and must fit into the [`RetryBudget`];
//! * only some requests wait for a partition without a quorum ([`LostPartitions`]).

use super::{
    attempts::{ATTEMPT_MIN, Attempts, end_of_turn, has_certainly_not_written},
    caller::{Awaited, Caller, Outgoing},
    fields::first_read,
    map_version, old_replicas,
    partition_request::{PartitionReply, PartitionRequest, Timing},
    replicas::{Replicas, outgoing},
    slow::{
        lost::LostPartitions,
        open_attempts::{Destination, OpenAttempts, TurnEnd},
        pings::{Pings, ping_members},
        reminder::until_reminded,
        round_trips::{measure_leader, measure_members},
    },
};
use crate::consistency::Serve;
use meridian_base::{
    error::{Error, ErrorKind},
    key::PartitionId,
    plant::{Bug, planted},
};
use meridian_map::{Map, Partition};
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use std::{
    collections::BTreeSet,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};
use tokio::time::{Instant, sleep_until};

/// Longest wait for a newer map before a request goes on with the one that it has.
pub(super) const REFRESH_MAX: Duration = Duration::from_millis(300);
/// Retries after an overload that can be saved up.
const RETRIES_MAX: u64 = 512;
/// Each retry after an overload has to be earned by this many requests.
const REQUESTS_PER_RETRY: u64 = 5;

/// Limits the retries after `OVERLOADED`: 512 at once, and then one for every five requests. Without this limit,
/// retries alone could keep a cluster overloaded after the cause has gone.
#[derive(Debug)]
struct RetryBudget(AtomicU64);

impl Default for RetryBudget {
    fn default() -> Self {
        Self(AtomicU64::new(RETRIES_MAX * REQUESTS_PER_RETRY))
    }
}

impl RetryBudget {
    /// Counts a request.
    fn earn(&self) {
        // Two threads may store the same number. Then one request is not counted, which does no harm.
        let saved = self.0.load(Ordering::Relaxed);
        if saved < RETRIES_MAX * REQUESTS_PER_RETRY {
            self.0.store(saved + 1, Ordering::Relaxed);
        }
    }

    /// Takes one retry; false if none is left.
    fn spend(&self) -> bool {
        let less = |saved: u64| saved.checked_sub(REQUESTS_PER_RETRY);
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, less).is_ok()
    }
}

/// The first attempt at a request.
#[derive(Clone, Copy)]
pub(crate) struct FirstAttempt {
    pub(crate) to: Destination,
    began: Instant,
    end_of_turn: Instant,
}

/// A first attempt that was sent, with its coming answer.
pub(crate) type Attempted<'a> = (FirstAttempt, Awaited<'a>);

/// Sends requests to partitions.
pub(super) struct Dispatcher<C> {
    replicas: Arc<Replicas<C>>,
    pings: Arc<Pings>,
    retry_budget: RetryBudget,
    lost: LostPartitions,
}

impl<C> Drop for Dispatcher<C> {
    fn drop(&mut self) {
        self.replicas.close();
    }
}

impl<C: Caller> Dispatcher<C> {
    pub(super) fn new(caller: C) -> Self {
        Self {
            replicas: Arc::new(Replicas::new(caller)),
            pings: Arc::default(),
            retry_budget: RetryBudget::default(),
            lost: LostPartitions::default(),
        }
    }

    pub(super) fn replicas(&self) -> &Replicas<C> {
        &self.replicas
    }

    /// Sends a request until it is answered.
    ///
    /// The first attempt is made here and all others in a boxed future. Nearly every request needs only one attempt,
    /// and the state of this future is kept for each request under way.
    ///
    /// # Errors
    /// The error that the user gets, with the outcome of a write over all attempts.
    pub(super) async fn send(&self, request: &PartitionRequest<'_>) -> Result<PartitionReply, Error> {
        self.retry_budget.earn();
        let Some(first) = self.choose_first(request) else { return Box::pin(self.retry(request, None)).await };
        if let Some(refusal) = self.refusal(request, first.to.partition) {
            return Err(Attempts::new().final_error(request, refusal));
        }
        if request.op.reserves() && !request.op.waits_for_lock() {
            self.replicas.note_reservation(first.to.partition);
        }
        let caller = self.replicas.caller();
        let outgoing = outgoing(first.to.partition, request.op, request.tokens);
        let mut sent = pin!(caller.send(first.to.node, outgoing, request.deadline));
        let awaited: Awaited<'_> = if caller.reminds()
            && let Some(answer) = until_reminded(sent.as_mut(), first.began).await
        {
            match self.reply_of(first.to, answer, 1) {
                Ok(reply) if outdated_read(&reply, &first.to).is_none() => return Ok(reply),
                Ok(outdated) => Box::pin(std::future::ready(Ok(op::Reply { id: 0, result: Some(outdated.result) }))),
                Err(error) => Box::pin(std::future::ready(Err(error))),
            }
        } else {
            Box::pin(sent)
        };
        Box::pin(self.retry(request, Some((first, awaited)))).await
    }

    /// Makes the first attempt at several writes to one partition. Returns the coming answer to each. `None`: nothing was sent.
    pub(super) fn send_bundle(
        &self,
        partition: PartitionId,
        writes: &[Op],
        deadline: Instant,
    ) -> Option<(FirstAttempt, Vec<Awaited<'_>>)> {
        if self.lost.refusal(partition).is_some() {
            return None;
        }
        let map = self.replicas.routing().map();
        let timing = Timing { serve: Serve::Leader, is_long: false, deadline };
        let first = self.first_attempt(&map, map.partition(partition)?, timing, Instant::now())?;
        let route = v1::Route { partition: partition.0, tokens: None };
        Some((first, self.replicas.caller().send_bundle(first.to.node, route, writes, deadline)?))
    }

    /// Takes the answers to a bundle in order, until a write has failed or the node is slow. That write and the later ones
    /// stay in `awaited`, for [`Self::resume`].
    pub(super) async fn wait_for_bundle(&self, first: &FirstAttempt, awaited: &mut [Awaited<'_>]) -> Vec<Answer> {
        let slow_at = first.end_of_turn.min(first.began + ATTEMPT_MIN + self.replicas.distance());
        let mut slow = pin!(sleep_until(slow_at));
        let mut answers = Vec::with_capacity(awaited.len());
        for coming in awaited {
            let reply = tokio::select! {
                biased;
                reply = coming.as_mut() => reply,
                () = &mut slow => break,
            };
            match self.reply_of(first.to, reply, 1) {
                Ok(reply) => answers.push(reply.result),
                Err(error) => {
                    *coming = Box::pin(std::future::ready(Err(error)));
                    break;
                }
            }
            self.retry_budget.earn();
        }
        answers
    }

    /// The error for a request that must not wait for its partition, because many others do.
    #[inline]
    fn refusal(&self, request: &PartitionRequest<'_>, partition: PartitionId) -> Option<Error> {
        self.lost.refusal(partition).filter(|_| request.needs_quorum())
    }

    /// Tells other requests what a round has shown of the partition.
    fn note_round(&self, request: &PartitionRequest<'_>, attempts: &mut Attempts, partition: PartitionId) {
        if !request.needs_quorum() {
            return;
        }
        if attempts.is_partition_lost() && self.replicas.caller().has_lost(partition) {
            let permit = self.lost.note_lost(partition, attempts.cause());
            attempts.waiting = permit.or_else(|| attempts.waiting.take());
        } else {
            self.lost.note_alive(partition);
        }
    }

    /// As [`Self::send`], when the first attempt was sent outside of the router.
    pub(super) async fn resume(
        &self,
        request: &PartitionRequest<'_>,
        first: Attempted<'_>,
    ) -> Result<PartitionReply, Error> {
        self.retry_budget.earn();
        self.retry(request, Some(first)).await
    }

    #[inline]
    fn reply_of(
        &self,
        from: Destination,
        answer: Result<op::Reply, Error>,
        attempts: u32,
    ) -> Result<PartitionReply, Error> {
        let mut result = self.replicas.result_of(from.node, answer)?;
        // A node that forwards has completed the tokens by its own map.
        if !from.is_forwarded {
            map_version::add_to_tokens(&mut result, &from);
        }
        Ok(PartitionReply { partition: from.partition, node: from.node, result, attempts })
    }

    /// Does for the first answer to a get what [`Self::send`] does for any. False: the get has to go on.
    pub(super) fn accept_get(&self, first: &FirstAttempt, reply: &mut v1::GetReply) -> bool {
        if let Some(read) = &mut reply.read {
            if old_replicas::is_outdated(read, &first.to) {
                return false;
            }
            map_version::add_to_read(read, &first.to);
        }

        self.retry_budget.earn();
        self.replicas.note_answer(first.to.node);
        true
    }

    /// Chooses the node for the first attempt; `None` if the map must be refreshed before, or if no time is left.
    fn choose_first(&self, request: &PartitionRequest<'_>) -> Option<FirstAttempt> {
        let map = self.replicas.routing().look();
        let is_new_enough = map_version::needed_by(request.op.options()).is_ok_and(|needed| map.version() >= needed);
        let partition = (request.locate)(&map, request.op).ok()?.filter(|_| is_new_enough);
        self.first_attempt(&map, partition.and_then(|id| map.partition(id))?, request.timing(), Instant::now())
    }

    /// The first attempt at a partition of this map.
    pub(super) fn first_attempt(
        &self,
        map: &Map,
        partition: &Partition,
        timing: Timing,
        began: Instant,
    ) -> Option<FirstAttempt> {
        if self.replicas.compares_distances(partition, timing.serve) {
            measure_members(&self.replicas, partition, began);
        }
        let mut node = self.replicas.choose(partition, timing.serve, &BTreeSet::new())?;
        if timing.serve == Serve::LeaderOrNearer {
            measure_leader(&self.replicas, partition, node, began);
        }
        if timing.serve == Serve::NearestFirst
            && self.replicas.is_on_trial(node)
            && timing.deadline < began + 2 * ATTEMPT_MIN
        {
            // This read has no time to try a node that may still be frozen. A ping does that instead.
            self.replicas.note_silence(node);
            ping_members(&self.replicas, &self.pings, partition.id);
            node = self.replicas.choose(partition, timing.serve, &BTreeSet::new())?;
        }
        let end_of_turn = end_of_turn(timing, began, 0, false)?;
        Some(FirstAttempt { to: Destination::of(map, partition, node), began, end_of_turn })
    }

    /// Goes on after a first attempt that is slow, has failed or could not be made.
    async fn retry(
        &self,
        request: &PartitionRequest<'_>,
        first: Option<Attempted<'_>>,
    ) -> Result<PartitionReply, Error> {
        let mut open = OpenAttempts::default();
        let mut attempts = first.as_ref().map_or_else(Attempts::new, |(first, _)| Attempts::after_first(first.began));
        let turn = if let Some((first, awaited)) = first {
            attempts.note_leader(self.replicas.routing().leader(first.to.partition));
            open.add(first.to, awaited);
            (first.to, first.end_of_turn)
        } else {
            Box::pin(self.wait_for_needed_map(request.op.options(), request.deadline)).await?;
            Box::pin(self.next_turn(request, &mut attempts, &mut open)).await?
        };
        match self.take_turns(request, &mut attempts, &mut open, turn).await {
            Err(error) if self.replicas.caller().queues_requests() && attempts.may_end_unsent(request) => {
                Box::pin(self.end_open_attempts(request, &mut attempts, &mut open, error)).await
            }
            Err(error) => attempts.last_resort.map(|reply| *reply).ok_or(error),
            answered => answered,
        }
    }

    /// Gives one node after the other its turn, until the request has ended. The first turn has begun.
    async fn take_turns<'a>(
        &'a self,
        request: &'a PartitionRequest<'_>,
        attempts: &mut Attempts,
        open: &mut OpenAttempts<'a>,
        (mut to, mut until): (Destination, Instant),
    ) -> Result<PartitionReply, Error> {
        loop {
            let ended =
                open.wait(&self.replicas, &self.pings, request, to, until, |node| attempts.lacks_quorum(node)).await;
            attempts.set_open(!open.is_empty());
            match ended {
                TurnEnd::Overdue(why) => {
                    self.replicas.note_failure(to.node, request.serve, why.kind());
                    attempts.end_turn(request, to.node, why)?;
                }
                TurnEnd::Answered(from, answer) => {
                    let reply = self.reply_of(from, answer, attempts.count());
                    match reply.and_then(|reply| unless_outdated(request, attempts, &from, reply)) {
                        Ok(reply) => {
                            if request.needs_quorum() {
                                self.lost.note_alive(from.partition);
                            }
                            return Ok(reply);
                        }
                        Err(error) => Box::pin(self.learn(request, attempts, from, error)).await?,
                    }
                    // The failure of an earlier attempt does not end this turn.
                    if open.find(to.partition, to.node).is_some() {
                        continue;
                    }
                }
            }
            (to, until) = Box::pin(self.next_turn(request, attempts, open)).await?;
        }
    }

    /// Waits for the open attempts of a write that has ended with the error `unknown`. If none of them has left this
    /// process, the write was not applied.
    async fn end_open_attempts(
        &self,
        request: &PartitionRequest<'_>,
        attempts: &mut Attempts,
        open: &mut OpenAttempts<'_>,
        unknown: Error,
    ) -> Result<PartitionReply, Error> {
        if unknown.kind() != ErrorKind::OutcomeUnknown {
            return Err(unknown);
        }
        while !open.is_empty() {
            let TurnEnd::Answered(from, answer) = open.next().await else { return Err(unknown) };
            match self.reply_of(from, answer, attempts.count()) {
                Ok(reply) => return Ok(reply),
                Err(error) if has_certainly_not_written(&error) => {}
                Err(_) => return Err(unknown),
            }
        }
        attempts.set_open(false);
        Err(attempts.give_up(request))
    }

    /// Chooses the next node, and sends the request there unless it is open there. Also returns the end of the turn.
    async fn next_turn<'a>(
        &'a self,
        request: &'a PartitionRequest<'_>,
        attempts: &mut Attempts,
        open: &mut OpenAttempts<'a>,
    ) -> Result<(Destination, Instant), Error> {
        loop {
            let map = self.replicas.routing().map();
            let located = request.partition_in(&map, attempts.may_have_written(request));
            let partition = located.map_err(|error| attempts.final_error(request, error))?;
            partition.inspect(|partition| attempts.note_partition(partition.id));
            match partition {
                None => attempts.distrust_map(),
                Some(_) if request.serve == Serve::NearestFirst => {}
                Some(partition) => attempts.note_leader(self.replicas.routing().leader(partition.id)),
            }
            let node = partition.zip(attempts.asked());
            let node = node.and_then(|(partition, asked)| self.replicas.choose(partition, request.serve, asked));
            let (Some(partition), Some(node)) = (partition, node) else {
                if let Some(partition) = partition {
                    self.note_round(request, attempts, partition.id);
                    if let Some(nodes) = attempts.nodes_for_last_resort(request) {
                        let found = old_replicas::ask_ancestors(&self.replicas, request, (&map, partition), &nodes);
                        attempts.last_resort = Box::pin(found).await.map(Box::new);
                    }
                }
                self.next_round(request, attempts, &map).await?;
                continue;
            };
            if let Some(refusal) = self.refusal(request, partition.id).filter(|_| attempts.waiting.is_none()) {
                return Err(attempts.final_error(request, refusal));
            }
            // A pause can end a little after the deadline. The errors so far tell more than "the deadline passed".
            if attempts.is_late(request) {
                return Err(attempts.give_up(request));
            }
            let Some(until) = attempts.end_of_turn(request) else {
                attempts.end_turn(request, node, Error::new(ErrorKind::DeadlineExceeded, "the deadline passed"))?;
                continue;
            };
            if let Some(to) = open.find(partition.id, node) {
                return Ok((to, until));
            }
            let is_forwarded = self.replicas.caller().may_omit_route() && attempts.should_forward(request, node);
            let to = Destination { is_forwarded, ..Destination::of(&map, partition, node) };
            attempts.begin();
            open.add(to, Box::pin(self.attempt(request, to, attempts.count())));
            return Ok((to, until));
        }
    }

    async fn attempt(&self, request: &PartitionRequest<'_>, to: Destination, number: u32) -> Result<op::Reply, Error> {
        let mut renumbered = (number > 1 && planted(Bug::RetryRenumbered)).then(|| request.op.clone());
        if let Some(Some(session)) = renumbered.as_mut().and_then(Op::session_mut) {
            session.sequence += u64::from(number) << 32;
        }
        let routed = outgoing(to.partition, renumbered.as_ref().unwrap_or(request.op), request.tokens);
        let route = routed.route.filter(|_| !to.is_forwarded);
        self.replicas.caller().send(to.node, Outgoing { route, ..routed }, request.deadline).await
    }

    /// Learns from the error of an attempt.
    ///
    /// # Errors
    /// The final error, if further attempts are of no use.
    async fn learn(
        &self,
        request: &PartitionRequest<'_>,
        attempts: &mut Attempts,
        Destination { partition, node, map_version, is_forwarded, .. }: Destination,
        error: Error,
    ) -> Result<(), Error> {
        if is_forwarded {
            attempts.note_forwarded(&error);
        }
        self.replicas.note_failure(node, request.serve, error.kind());
        if error.kind() == ErrorKind::Unreachable && request.needs_quorum() && attempts.count() == 1 {
            self.replicas.prepare_successors(partition, node);
        }
        let (hint, is_elsewhere) = (error.hint, error.kind() == ErrorKind::WrongPartition);
        attempts.note_partition(partition);
        attempts.fail(request, node, error)?;
        if let Some(hint) = hint {
            self.replicas.routing().learn(&hint);
            if is_elsewhere && hint.map_version > map_version {
                let deadline = (Instant::now() + REFRESH_MAX).min(request.deadline);
                self.replicas.refresh_map(map_version, deadline).await;
                if self.replicas.routing().look().version() > map_version {
                    attempts.map_changed();
                }
            }
        }
        Ok(())
    }

    /// Waits until the map is as new as the session of a read needs it.
    pub(super) async fn wait_for_needed_map(
        &self,
        options: Option<&v1::ReadOptions>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let needed = map_version::needed_by(options)?;
        if needed == 0 {
            return Ok(());
        }
        loop {
            let version = self.replicas.routing().look().version();
            if version >= needed {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let message = format!(
                    "the session has seen version {needed} of the map, but this node has only version {version}; try again, or ask \
                     another node"
                );
                return Err(Error::new(ErrorKind::TooStale, message).with("wanted", needed));
            }
            self.replicas.refresh_map(version, deadline).await;
        }
    }

    /// Pauses after a round in which no replica could serve the request.
    ///
    /// # Errors
    /// The final error, if another round is of no use or would begin after the deadline.
    async fn next_round(
        &self,
        request: &PartitionRequest<'_>,
        attempts: &mut Attempts,
        map: &Map,
    ) -> Result<(), Error> {
        let now = Instant::now();
        if attempts.is_stuck(now) {
            self.replicas.caller().doubt_map();
        }
        if attempts.last_resort.is_some() || attempts.is_hopeless(request, now) {
            return Err(attempts.give_up(request));
        }
        let may_retry = || self.replicas.caller().repeats_overloaded() && self.retry_budget.spend();
        if attempts.is_overloaded() && !may_retry() {
            return Err(attempts.give_up(request));
        }
        let pause = attempts.pause(now);
        if now + pause >= request.deadline {
            return Err(attempts.give_up(request));
        }
        if attempts.map_may_be_old() {
            self.replicas.refresh_map(map.version(), (now + REFRESH_MAX).min(request.deadline)).await;
        }
        sleep_until(now + pause).await;
        attempts.begin_round();
        Ok(())
    }
}

/// Describes the replica of an answer, if the request should go on to a better one.
#[inline]
fn outdated_read<'a>(reply: &'a PartitionReply, from: &Destination) -> Option<&'a v1::ReadInfo> {
    first_read(&reply.result).filter(|read| old_replicas::is_outdated(read, from))
}

/// Turns an outdated answer into a refusal, and keeps it if it is better than none.
fn unless_outdated(
    request: &PartitionRequest<'_>,
    attempts: &mut Attempts,
    from: &Destination,
    reply: PartitionReply,
) -> Result<PartitionReply, Error> {
    let Some(read) = outdated_read(&reply, from) else { return Ok(reply) };
    if old_replicas::may_be_last_resort(read, request) {
        attempts.last_resort = Some(Box::new(reply));
    }
    Err(old_replicas::refusal(from))
}
