//! Waits until a dropped keyspace takes part in no transaction.
//!
//! A client may be told of a commit while only the prepared parts prove it. A purged part looks as if it had never prepared,
//! so the parts in other keyspaces would be aborted. A dropped keyspace refuses new parts, so the wait is short.

use crate::Node;
use bytes::{Buf as _, Bytes};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
    key::{KeyspaceId, NodeId, PartitionId},
};
use meridian_env as env;
use meridian_transport::{
    Kind,
    endpoint::{Reply, Service},
};
use std::{sync::Weak, time::Duration};
use tokio::time::{Instant, sleep};

/// Most time for a leader to find its answer, and for the first question. Later ones get more, because the link may be long.
const ANSWER_MAX: Duration = Duration::from_secs(1);
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(20);
const PARTITIONS_AT_ONCE: usize = 64;

// A question ([`Kind::Unfinished`]) is the id of a partition (u64). This answer says that it has no transaction, and gets none.
const SETTLED: &[u8] = &[1];

/// Answers for the partitions that this node leads.
pub(crate) struct UnfinishedService(pub(crate) Weak<Node>);

impl Service for UnfinishedService {
    fn handle(&self, _from: NodeId, mut body: Bytes, reply: Reply) {
        let (Some(node), Ok(id)) = (self.0.upgrade(), body.try_get_u64()) else { return };
        env::spawn(async move {
            let is_settled = is_settled_here(&node, PartitionId(id)).await;
            reply.send(if is_settled { Bytes::from_static(SETTLED) } else { Bytes::new() });
        });
    }
}

async fn is_settled_here(node: &Node, id: PartitionId) -> bool {
    // Until this node knows of the drop, it accepts new parts.
    let map = node.routing().map();
    let is_dropped = map.partition(id).is_some_and(|one| map.policies().dropped.contains_key(&one.keyspace.0));
    let Some(here) = node.partition(id).filter(|here| is_dropped && here.group().is_leader()) else { return false };
    here.is_without_transactions(Instant::now() + ANSWER_MAX).await
}

/// Returns when a purge of this dropped keyspace can abort no transaction.
///
/// # Errors
/// `NO_QUORUM`, or `DEADLINE_EXCEEDED` if a transaction cannot end.
pub async fn wait_for_transactions(node: &Node, keyspace: KeyspaceId, deadline: Instant) -> Result<(), Error> {
    // The release before does not know the question. A store of etcd's API takes part in no transaction.
    let map = node.routing().map();
    if map.feature_level() < Level::SAFE_PURGES || map.is_for_etcd(keyspace) {
        return Ok(());
    }

    // A split or a merge can move records to a partition that has answered already, or that is not asked.
    let partitions = || {
        let map = node.routing().map();
        Vec::from_iter(map.partitions_of(keyspace).map(|partition| (partition.id, partition.epoch.bounds)))
    };
    loop {
        let asked = partitions();
        let waits = stream::iter(asked.clone()).map(|(id, _)| wait_for_partition(node, id, deadline));
        waits.buffer_unordered(PARTITIONS_AT_ONCE).try_collect::<()>().await?;
        if partitions() == asked {
            return Ok(());
        }
    }
}

async fn wait_for_partition(node: &Node, id: PartitionId, deadline: Instant) -> Result<(), Error> {
    for attempt in 0_usize.. {
        let map = node.routing().map();
        let Some(partition) = map.partition(id) else { break };
        if node.liveness().quorum_lost(&partition.members) {
            return Err(Error::new(ErrorKind::NoQuorum, format!("partition {id} has no quorum")));
        }

        // The leader that this node knows of may have been replaced.
        let member = partition.members[attempt / 2 % partition.members.len()].node;
        let to = node.routing().leader(id).filter(|_| attempt % 2 == 0).map_or(member, |leader| leader.node);
        let timeout =
            (ANSWER_MAX * (1 + attempt.min(4) as u32)).min(deadline.saturating_duration_since(Instant::now()));
        let answer = node.endpoint().call(to, Kind::Unfinished, id.0.to_be_bytes().to_vec().into(), timeout).await;
        if answer.is_ok_and(|answer| answer == SETTLED) {
            break;
        }

        if Instant::now() + ASK_AGAIN_AFTER >= deadline {
            let message = format!("partition {id} may still take part in a transaction");
            return Err(Error::new(ErrorKind::DeadlineExceeded, message));
        }
        sleep(ASK_AGAIN_AFTER).await;
    }
    Ok(())
}
