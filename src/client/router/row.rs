//! Reads and writes of one row.

use super::{
    KeyspaceInfo, Router,
    caller::Caller,
    dispatcher::{Attempted, FirstAttempt},
    mismatched, outcome_unknown,
    partition_request::{Locate, PartitionRequest, Timing},
};
use crate::{
    consistency::{self, ReadLevel, Serve},
    query,
};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use meridian_base::{
    error::Error,
    key::{NodeId, PartitionId},
};
use meridian_map::Map;
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use std::ops::Range;
use tokio::time::Instant;

/// A get with a longer key takes the general way, which checks the size of its message.
const FIRST_KEY_BYTES_MAX: usize = 64 << 10;

impl<C: Caller> Router<C> {
    /// Reads one row. Spends `op`.
    pub(super) async fn get(&self, op: &mut Op, deadline: Instant) -> Result<v1::GetReply, Error> {
        let Op::Get(get) = &*op else { return Err(mismatched()) };
        let keyspace = self.keyspace(&get.keyspace, deadline).await?;
        query::check_key(keyspace.kind, &get.key)?;
        self.get_in(keyspace, op, deadline).await
    }

    /// The same, when the keyspace is known and the key was checked.
    pub(super) async fn get_in(
        &self,
        keyspace: KeyspaceInfo,
        op: &mut Op,
        deadline: Instant,
    ) -> Result<v1::GetReply, Error> {
        let Op::Get(get) = &*op else { return Err(mismatched()) };
        let locate = |map: &Map, op: &Op| Ok(op.key().and_then(|key| keyspace.locate(map, key)));
        let confirms = consistency::confirms_absent(get.options.as_ref());
        let confirms_degraded = get.options.as_ref().is_some_and(|options| options.confirm_absent.unwrap_or(true));
        let served = self.partitions().read(&locate, op, None, deadline).await?;
        let (partition, node) = (served.partition, served.node);
        let Answer::Get(reply) = served.result else { return Err(mismatched()) };
        if is_certain(&reply) || !(confirms || confirms_degraded && is_degraded(&reply)) {
            return Ok(reply);
        }
        let Op::Get(get) = op else { return Err(mismatched()) };
        Box::pin(self.confirm_absent(&locate, std::mem::take(get), reply, (partition, node), deadline)).await
    }

    /// Chooses the first attempt at a get that the caller makes itself. It must have no session, time or fall-back. `None`:
    /// [`Self::get`] has to wait for a map, or fails.
    pub(crate) fn first_get(
        &self,
        keyspace: &str,
        key: &Bytes,
        serve: Serve,
        time: Range<Instant>,
    ) -> Option<FirstAttempt> {
        let map = self.routing().look();
        let keyspace = KeyspaceInfo::find_usable(&map, query::keyspace_name(keyspace))?;
        query::check_key(keyspace.kind, key).ok().filter(|()| key.len() <= FIRST_KEY_BYTES_MAX)?;
        let partition = map.partition(keyspace.locate(&map, key)?)?;
        self.partitions().dispatcher.first_attempt(
            &map,
            partition,
            Timing { serve, is_long: false, deadline: time.end },
            time.start,
        )
    }

    /// Ends such a get with its first answer. False: it has to go on.
    pub(crate) fn accept_first_get(&self, first: &FirstAttempt, reply: &mut v1::GetReply) -> bool {
        self.partitions().dispatcher.accept_get(first, reply)
    }

    /// Goes on with such a get that is slow, or has any other answer. Spends `op`.
    pub(crate) async fn get_after(
        &self,
        op: &mut Op,
        attempted: Attempted<'_>,
        deadline: Instant,
    ) -> Result<v1::GetReply, Error> {
        let keyspace = self.keyspace(op.keyspace(), deadline).await?;
        let locate = |map: &Map, op: &Op| Ok(op.key().and_then(|key| keyspace.locate(map, key)));
        let (serve, confirms) = (ReadLevel::of(op.options())?.serve(), consistency::confirms_absent(op.options()));
        let read = PartitionRequest::read(&locate, op, None, serve, deadline);
        let served = self.partitions().dispatcher.resume(&read, attempted).await?;
        let (Answer::Get(reply), Op::Get(get)) = (served.result, op) else { return Err(mismatched()) };
        if is_certain(&reply) || !confirms {
            return Ok(reply);
        }
        self.confirm_absent(&locate, std::mem::take(get), reply, (served.partition, served.node), deadline).await
    }

    /// Asks others for a row that the replica on the node `asked` does not have. That replica may only lag behind. Asks
    /// the leader, and if it does not answer, all other members.
    async fn confirm_absent(
        &self,
        locate: Locate<'_>,
        get: v1::GetRequest,
        absent: v1::GetReply,
        (partition, asked): (PartitionId, NodeId),
        deadline: Instant,
    ) -> Result<v1::GetReply, Error> {
        let strong = Op::Get(v1::GetRequest { options: None, ..get.clone() });
        if let Ok(Answer::Get(reply)) = self.partitions().read_once(locate, &strong, deadline).await {
            return Ok(reply);
        }
        let options = v1::ReadOptions {
            consistency: v1::Consistency::Eventual as i32,
            confirm_absent: Some(false),
            ..Default::default()
        };
        let weak = Op::Get(v1::GetRequest { options: Some(options), ..get });
        let map = self.routing().map();
        let members = map.partition(partition).map_or_else(Vec::new, |partition| partition.members.clone());
        let mut answers: FuturesUnordered<_> = members
            .iter()
            .filter(|member| member.node != asked)
            .map(|member| self.partitions().read_at(member.node, partition, &weak, deadline))
            .collect();
        while let Some(answer) = answers.next().await {
            if let Ok(Answer::Get(mut reply)) = answer
                && reply.found
            {
                let degraded = is_degraded(&absent);
                reply.read.iter_mut().for_each(|read| read.degraded = degraded);
                return Ok(reply);
            }
        }
        Ok(absent)
    }

    /// Writes one row, when the keyspace is known. Spends `op`.
    pub(super) async fn write_in(
        &self,
        keyspace: KeyspaceInfo,
        op: &mut Op,
        deadline: Instant,
    ) -> Result<v1::WriteReply, Error> {
        let key = op.key().filter(|_| op.is_write()).ok_or_else(|| Error::field("op", "not a write"))?;
        query::check_key(keyspace.kind, key)?;
        query::check_op(op)?;
        let locate = |map: &Map, op: &Op| Ok(op.key().and_then(|key| keyspace.locate(map, key)));
        match self.partitions().write(&locate, op, None, deadline).await?.result {
            Answer::Write(reply) => Ok(reply),
            _ => Err(outcome_unknown(mismatched())),
        }
    }
}

/// Whether no other replica can know better if the row exists.
fn is_certain(reply: &v1::GetReply) -> bool {
    reply.found || reply.read.as_ref().is_some_and(|read| read.role() == v1::Role::Leader)
}

fn is_degraded(reply: &v1::GetReply) -> bool {
    reply.read.as_ref().is_some_and(|read| read.degraded)
}
