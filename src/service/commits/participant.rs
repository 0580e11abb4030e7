//! Puts a step into the log of a partition that this node leads.

use super::{hurry, messages::Voted};
use crate::convert::{self, ROUTED_BYTES_MAX};
use meridian_base::{
    error::{Error, Outcome, Reason},
    key::PartitionId,
};
use meridian_kv::{self as kv, Vote};
use meridian_node::{CommittedWrite, Node, Partition, WritePermit};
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
        Self { vote, partition, node: node.id(), at: LogPosition::default(), keeps_history: false, bounds: 0 }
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
            Ok(Some(write)) => {
                writes.push(write);
                None
            }
            Ok(None) => Some(Ok(Voted::at_once(Vote::Wanted, partition.id, node))),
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

/// Checks a step, and takes room for it from the node's budgets. `None`: other requests go first.
fn admit(
    node: &Node,
    partition: &Partition,
    step: kv::Step,
    permit: &mut WritePermit,
) -> Result<Option<kv::Write>, Error> {
    let is_prepare = is_prepare(&step);
    if is_prepare && is_dropped(node, partition.id) {
        // The coordinator may have been out of contact during the drop.
        let message = "a keyspace of the transaction was dropped";
        return Err(Error::new(Reason::KeyspaceUnknown, message).outcome(Outcome::NotApplied));
    }
    if is_prepare && is_closed(node, partition.id) {
        return Err(convert::rows_lost(partition.id).outcome(Outcome::NotApplied));
    }

    let prolongs_expired =
        || partition.group().read(|machine, _| machine.store().prolongs_expired(&step, node.now_ms()));
    if is_prepare && (partition.lock_waits().is_wanted(&step) || prolongs_expired()) {
        return Ok(None);
    }
    let write = kv::Write { session: None, op: kv::Op::Step(Box::new(step)) };
    let previous_bytes = partition.previous_bytes(&write.op);
    if previous_bytes > ROUTED_BYTES_MAX {
        return Err(convert::previous_too_large(previous_bytes, ROUTED_BYTES_MAX));
    }
    permit.admit(&write, previous_bytes)?;
    Ok(Some(write))
}

/// The vote of a step that was proposed. If it has met a lock, hurries the holder, because another attempt will follow.
fn vote_of(node: &Node, partition: &Partition, written: Result<CommittedWrite, Error>) -> Result<Voted, Error> {
    let voted = written.and_then(|written| {
        let kv::Effect::Step(vote) = written.reply.answer? else {
            return Err(Error::new(Reason::Internal, "a step has no vote").outcome(Outcome::Unknown));
        };
        if let Vote::Locked(lock) = &*vote {
            hurry(node, partition, lock);
        }
        // A replica that applies a long entry does not tell.
        let has_history = || partition.group().try_read(|machine| machine.store().history_horizon().is_some());
        let keeps_history = matches!(*vote, Vote::Prepared { .. }) && has_history().unwrap_or(true);
        Ok(Voted {
            vote: *vote,
            partition: partition.id,
            node: node.id(),
            at: written.at,
            keeps_history,
            bounds: partition.epoch(),
        })
    });
    voted.map_err(|error| match error.reason {
        Reason::NotLeader | Reason::WrongPartition if error.hint.is_none() => error.hint(node.hint(partition.id)),
        _ => error,
    })
}
