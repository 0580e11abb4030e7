//! Puts a step into the log of a partition that this node leads.

use crate::convert::{self, ROUTED_BYTES_MAX};
use meridian_base::{
    error::{Error, Outcome, Reason},
    key::{NodeId, PartitionId},
};
use meridian_kv::{self as kv, Vote};
use meridian_node::{Node, Partition};
use meridian_raft::LogPosition;
use tokio::time::Instant;

/// The answer of a partition to a step.
#[derive(Clone, Debug)]
pub(super) struct Voted {
    pub(super) vote: Vote,
    pub(super) partition: PartitionId,
    pub(super) node: NodeId,
    /// The log entry. Zero if the vote needed none.
    pub(super) at: LogPosition,
}

impl Voted {
    /// A vote that needed no log entry.
    pub(super) fn at_once(vote: Vote, partition: PartitionId, node: &Node) -> Self {
        Self { vote, partition, node: node.id(), at: LogPosition::default() }
    }
}

/// Whether a partition belongs to a keyspace that is dropped and can still be restored.
fn is_dropped(node: &Node, id: PartitionId) -> bool {
    let map = node.routing().look();
    let is_kept = |keyspace| map.policies().dropped().iter().any(|(dropped, _)| *dropped == keyspace);
    let keyspace = map.partition(id).and_then(|partition| map.keyspaces().get(&partition.keyspace));
    keyspace.is_some_and(|keyspace| keyspace.is_internal() && is_kept(keyspace.id))
}

/// Proposes a step once. The error says whether it may have been applied.
pub(super) async fn propose(
    node: &Node,
    partition: &Partition,
    step: kv::Step,
    deadline: Instant,
) -> Result<Voted, Error> {
    let is_prepare = matches!(step.phase, kv::Phase::Prepare(_));
    if is_prepare && is_dropped(node, partition.id) {
        // The coordinator may have been out of contact during the drop.
        let message = "a keyspace of the transaction was dropped";
        return Err(Error::new(Reason::KeyspaceUnknown, message).outcome(Outcome::NotApplied));
    }
    let prolongs_expired =
        || partition.group().read(|machine, _| machine.store().prolongs_expired(&step, node.now_ms()));
    if is_prepare && (partition.lock_waits().is_wanted(&step) || prolongs_expired()) {
        return Ok(Voted::at_once(Vote::Wanted, partition.id, node));
    }
    let write = kv::Write { session: None, op: kv::Op::Step(Box::new(step)) };
    let previous_bytes = partition.previous_bytes(&write.op);
    if previous_bytes > ROUTED_BYTES_MAX {
        return Err(convert::previous_too_large(previous_bytes, ROUTED_BYTES_MAX));
    }
    if write.op.has_lifetime() {
        Box::pin(node.wait_for_clock(deadline)).await;
    }
    let mut permit = partition.write_permit(deadline);
    permit.admit(&write, previous_bytes)?;
    // As for other writes: a snapshot with this transaction has all that its client did before.
    let close =
        node.seen_ahead().filter(|_| is_prepare).map(|until| kv::Write { session: None, op: kv::Op::Close { until } });
    let writes = close.into_iter().chain([write]).collect();
    let written = partition.write_all(writes, permit).await.pop().expect("one result for each write");
    let voted = written.and_then(|written| match written.reply.answer? {
        kv::Effect::Step(vote) => Ok(Voted { vote: *vote, partition: partition.id, node: node.id(), at: written.at }),
        _ => Err(Error::new(Reason::Internal, "a step has no vote").outcome(Outcome::Unknown)),
    });
    voted.map_err(|error| match error.reason {
        Reason::NotLeader | Reason::WrongPartition if error.hint.is_none() => error.hint(node.hint(partition.id)),
        _ => error,
    })
}
