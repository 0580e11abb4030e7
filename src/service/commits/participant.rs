//! Puts a step into the log of a partition that this node leads.

use super::{hurry, messages::Voted};
use crate::convert::{self, ROUTED_BYTES_MAX};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{PartitionId, Version},
};
use meridian_kv::{self as kv, Vote};
use meridian_node::{CommittedWrite, Node, Partition, Turn, WritePermit};
use meridian_raft::LogPosition;
use tokio::time::Instant;

/// When a step gets its log entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) enum Urgency {
    Now,
    /// No client waits for it: see [`Partition::write_deferred`].
    Deferred,
}

impl Voted {
    /// A vote that needed no log entry.
    pub(super) fn at_once(vote: Vote, partition: PartitionId, node: &Node) -> Self {
        Self { vote, partition, node: node.id(), at: LogPosition::default(), is_awaited: false, bounds: 0 }
    }
}

/// Whether a partition belongs to a keyspace that is dropped and can still be restored.
fn is_dropped(node: &Node, id: PartitionId) -> bool {
    let map = node.routing().look();
    let is_kept = |keyspace| map.policies().dropped().iter().any(|(dropped, _)| *dropped == keyspace);
    let keyspace = map.partition(id).and_then(|partition| map.keyspaces().get(&partition.keyspace));
    keyspace.is_some_and(|keyspace| keyspace.is_internal() && is_kept(keyspace.id))
}

fn is_closed(node: &Node, id: PartitionId) -> bool {
    let map = node.routing().look();
    map.partition(id).is_some_and(|partition| map.is_closed(partition))
}

/// Proposes a step once. The error says whether it may have been applied.
pub(super) async fn propose(
    node: &Node,
    partition: &Partition,
    step: kv::Step,
    urgency: Urgency,
    deadline: Instant,
) -> Result<Voted, Error> {
    // Boxed, because each future that waits for this would hold and move its state.
    Box::pin(propose_all(node, partition, vec![step], urgency, deadline)).await.pop().expect("one vote for each step")
}

/// As [`propose`], for steps that share a place in the queue. Returns one result for each, in order.
pub(super) async fn propose_all(
    node: &Node,
    partition: &Partition,
    steps: Vec<kv::Step>,
    urgency: Urgency,
    deadline: Instant,
) -> Vec<Result<Voted, Error>> {
    let has_prepare = steps.iter().any(is_prepare);
    let mut permit = partition.write_permit(deadline);
    let mut writes = Vec::with_capacity(steps.len());
    // `None` for a step that goes into the log.
    let mut refusals = Vec::with_capacity(steps.len());
    for step in steps {
        refusals.push(match admit(node, partition, step, &mut permit) {
            Ok(Admitted::Write(write)) => {
                writes.push(write);
                None
            }
            Ok(Admitted::Refused(vote)) => Some(Ok(Voted::at_once(vote, partition.id, node))),
            Err(error) => Some(Err(error)),
        });
    }
    if writes.iter().any(|write| write.op.has_lifetime()) {
        Box::pin(node.wait_for_clock(deadline)).await;
    }
    // As for other writes: a snapshot with this transaction has all that its client did before.
    let ahead = node.seen_ahead().filter(|_| has_prepare && !writes.is_empty());
    if let Some(until) = ahead {
        writes.insert(0, kv::Write { session: None, op: kv::Op::Close { until } });
    }
    let written = match urgency {
        Urgency::Now => partition.write_all(writes, permit).await,
        Urgency::Deferred => partition.write_deferred(writes, permit).await,
    };
    let mut votes =
        written.into_iter().skip(usize::from(ahead.is_some())).map(|written| vote_of(node, partition, written));
    refusals.into_iter().map(|refusal| refusal.or_else(|| votes.next()).expect("one result for each write")).collect()
}

const fn is_prepare(step: &kv::Step) -> bool {
    matches!(step.phase, kv::Phase::Prepare(_))
}

/// A lock of another transaction that keeps this step from being prepared. Its holder is hurried.
///
/// A replica that does not lead finds none, because its answer must name the leader.
pub(super) fn lock_against(node: &Node, partition: &Partition, step: &kv::Step) -> Option<kv::Lock> {
    let lock = partition.group().read(|machine, _| machine.store().lock_against_step(step))?;
    if lock.holder == step.id || !partition.group().is_leader() {
        return None;
    }
    hurry(node, partition, &lock);
    Some(lock)
}

/// Whether a row that this step has read has changed.
pub(super) fn is_outdated(partition: &Partition, step: &kv::Step) -> bool {
    partition.group().read(|machine, _| machine.store().is_outdated(step))
}

/// The vote on a `Prepare` that would only meet a lock in the log, or that must let other requests go first.
pub(super) fn refusal_of(node: &Node, partition: &Partition, step: &kv::Step) -> Option<Vote> {
    if let Some(lock) = lock_against(node, partition, step) {
        return Some(Vote::Locked(lock));
    }
    if step.commits_last() {
        return None;
    }

    let waits = partition.lock_waits();
    // Only a part that has waited in the queue has an age. Any other counts as the youngest.
    let is_paused = |since| waits.pauses().refuses(step, since);
    let is_wanted = match waits.queue().turn_of(step) {
        Turn::Own(since) => is_paused(since),
        Turn::Other(_) if is_outdated(partition, step) => is_paused(Version::MAX),
        Turn::Other(lock) => return Some(Vote::Locked(lock)),
        Turn::Free => waits.is_wanted(step) || is_paused(Version::MAX),
    };
    let prolongs_expired =
        || partition.group().read(|machine, _| machine.store().prolongs_expired(step, node.now_ms()));
    (is_wanted || prolongs_expired()).then_some(Vote::Wanted)
}

enum Admitted {
    Write(kv::Write),
    /// The vote needs no log entry.
    Refused(Vote),
}

/// Checks a step, and takes room for it from the node's budgets.
fn admit(node: &Node, partition: &Partition, step: kv::Step, permit: &mut WritePermit) -> Result<Admitted, Error> {
    let is_prepare = is_prepare(&step);
    if is_prepare && is_dropped(node, partition.id) {
        // The coordinator may have been out of contact during the drop.
        let message = "a keyspace of the transaction was dropped";
        return Err(Error::new(ErrorKind::KeyspaceUnknown, message).outcome(Outcome::NotApplied));
    }
    if is_prepare && is_closed(node, partition.id) {
        return Err(convert::rows_lost(partition.id).outcome(Outcome::NotApplied));
    }

    if is_prepare && let Some(vote) = refusal_of(node, partition, &step) {
        return Ok(Admitted::Refused(vote));
    }
    let write = kv::Write { session: None, op: kv::Op::Step(Box::new(step)) };
    let previous_bytes = partition.previous_bytes(&write.op);
    if previous_bytes > ROUTED_BYTES_MAX {
        return Err(convert::previous_too_large(previous_bytes, ROUTED_BYTES_MAX));
    }
    permit.admit(&write, previous_bytes)?;
    Ok(Admitted::Write(write))
}

/// The vote of a step that was proposed. If it has met a lock, hurries the holder, because another attempt will follow.
fn vote_of(node: &Node, partition: &Partition, written: Result<CommittedWrite, Error>) -> Result<Voted, Error> {
    let voted = written.and_then(|written| {
        let kv::Effect::Step(vote) = written.reply.answer? else {
            return Err(Error::new(ErrorKind::Internal, "a step has no vote").outcome(Outcome::Unknown));
        };
        if let Vote::Locked(lock) = &*vote {
            hurry(node, partition, lock);
        }
        // A replica that applies a long entry does not tell.
        let has_history = || partition.group().try_read(|machine| machine.store().history_horizon().is_some());
        let is_awaited = matches!(*vote, Vote::Prepared { .. }) && has_history().unwrap_or(true);
        Ok(Voted {
            vote: *vote,
            partition: partition.id,
            node: node.id(),
            at: written.at,
            is_awaited,
            bounds: partition.epoch(),
        })
    });
    voted.map_err(|error| match error.kind() {
        ErrorKind::NotLeader | ErrorKind::WrongPartition if error.hint.is_none() => error.hint(node.hint(partition.id)),
        _ => error,
    })
}
