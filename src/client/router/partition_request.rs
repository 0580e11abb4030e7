//! What is asked of one partition, and what it answers.

use super::KeyspaceInfo;
use crate::consistency::Serve;
use meridian_base::{
    error::{Error, ErrorKind},
    key::{NodeId, PartitionId},
};
use meridian_map::{Map, Partition};
use meridian_proto::{
    op::{Answer, Op, keyspace_name},
    v1,
};
use tokio::time::Instant;

/// How long a request goes on while no replica can serve it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Patience {
    /// Until the deadline while there may be an election; a second at most without a quorum.
    UntilDeadline,
    /// A second in either case: the caller has another way to answer.
    Short,
    /// Each replica is asked once.
    OneRound,
}

/// Whether a request writes, and under whose session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Effect {
    /// It only reads.
    Read,
    /// It writes in a session of this router, which knows all attempts.
    Write,
    /// It writes in a session of the router's caller, who may have sent it before.
    WriteInSessionOfCaller,
}

/// Finds the partition of an operation in a map. `None` means that this map has none, and a newer one may. An error
/// ends the request, for example because the keys of an atomic batch lie in two partitions.
pub(super) type Locate<'a> = &'a (dyn Fn(&Map, &Op) -> Result<Option<PartitionId>, Error> + Send + Sync);

/// A request to one partition.
pub(super) struct PartitionRequest<'a> {
    pub(super) locate: Locate<'a>,
    pub(super) op: &'a Op,
    /// In a hashed keyspace, the tokens of the keys that a range request is for.
    pub(super) tokens: Option<v1::Tokens>,
    pub(super) serve: Serve,
    pub(super) effect: Effect,
    pub(super) patience: Patience,
    /// Whether a replica may need long to answer, as for counts and range deletes.
    pub(super) is_long: bool,
    pub(super) deadline: Instant,
}

/// What decides the node and the time of an attempt. The fields are those of [`PartitionRequest`].
#[derive(Clone, Copy)]
pub(super) struct Timing {
    pub(super) serve: Serve,
    pub(super) is_long: bool,
    pub(super) deadline: Instant,
}

impl<'a> PartitionRequest<'a> {
    pub(super) const fn timing(&self) -> Timing {
        Timing { serve: self.serve, is_long: self.is_long, deadline: self.deadline }
    }

    /// Whether only a partition with a quorum can answer. Any replica can continue a watch.
    #[inline]
    pub(super) fn needs_quorum(&self) -> bool {
        self.serve != Serve::NearestFirst && !matches!(self.op, Op::Watch(_))
    }

    /// Finds the partition in a map. `None`: a newer map may have one.
    ///
    /// The name of the keyspace may have passed to a new one since the request began. A request for one row then follows the name,
    /// unless it `may_have_written` in the old keyspace. Others fail, because they may be one step of many.
    pub(super) fn partition_in<'m>(
        &self,
        map: &'m Map,
        may_have_written: bool,
    ) -> Result<Option<&'m Partition>, Error> {
        let located = (self.locate)(map, self.op)?.and_then(|id| map.partition(id));
        let name = keyspace_name(self.op.keyspace());
        let named = KeyspaceInfo::find(map, name);
        let Some(successor) = named.filter(|named| located.is_none_or(|found| found.keyspace != named.id)) else {
            return Ok(located);
        };

        let Some(key) = self.op.key().filter(|_| !may_have_written) else {
            let message = format!("keyspace {name:?} has changed during the call; try again");
            return Err(Error::new(ErrorKind::LeaderUnknown, message).with("keyspace", name));
        };
        Ok(successor.locate(map, key).and_then(|id| map.partition(id)))
    }

    /// A read that waits for an election if it has to.
    pub(super) fn read(
        locate: Locate<'a>,
        op: &'a Op,
        tokens: Option<v1::Tokens>,
        serve: Serve,
        deadline: Instant,
    ) -> Self {
        let (effect, patience) = (Effect::Read, Patience::UntilDeadline);
        let is_long = matches!(op, Op::Count(_));
        // Only the leader has the queues of hot rows and locks.
        let serve = if serve == Serve::LeaderOrNearer && op.reserves() { Serve::LeaderFirst } else { serve };
        Self { locate, op, tokens, serve, effect, patience, is_long, deadline }
    }

    /// A write, to the leader.
    pub(super) fn write(
        locate: Locate<'a>,
        op: &'a Op,
        tokens: Option<v1::Tokens>,
        effect: Effect,
        deadline: Instant,
    ) -> Self {
        let (serve, patience) = (Serve::Leader, Patience::UntilDeadline);
        let is_long = match op {
            Op::Transact(transact) => meridian_proto::op::deletions_of(&transact.request).next().is_some(),
            op => matches!(op, Op::DeleteRange(_)),
        };
        Self { locate, op, tokens, serve, effect, patience, is_long, deadline }
    }
}

/// The answer of a partition.
#[derive(Debug)]
pub(super) struct PartitionReply {
    pub(super) partition: PartitionId,
    /// The node that answered.
    pub(super) node: NodeId,
    pub(super) result: Answer,
    /// How many nodes were asked, including this one.
    pub(super) attempts: u32,
}
