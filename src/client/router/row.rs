//! Reads and writes of one row.

use super::{KeyspaceInfo, Router, caller::Caller, mismatched, outcome_unknown, partition_request::Locate};
use crate::{consistency, query};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use meridian_base::{
    error::Error,
    key::{NodeId, PartitionId},
};
use meridian_placement::Map;
use meridian_proto::{
    op::{Answer, Op},
    v1,
};
use tokio::time::Instant;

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
        let is_of_leader = reply.read.as_ref().is_some_and(|read| read.role() == v1::Role::Leader);
        if reply.found || is_of_leader || !(confirms || confirms_degraded && is_degraded(&reply)) {
            return Ok(reply);
        }
        let Op::Get(get) = op else { return Err(mismatched()) };
        Box::pin(self.confirm_absent(&locate, std::mem::take(get), reply, (partition, node), deadline)).await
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

fn is_degraded(reply: &v1::GetReply) -> bool {
    reply.read.as_ref().is_some_and(|read| read.degraded)
}
