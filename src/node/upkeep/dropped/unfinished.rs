//! Waits until a dropped keyspace takes part in no transaction.
//!
//! A client may be told of a commit while only the prepared parts prove it. A purged part looks as if it had never prepared,
//! so the parts in other keyspaces would be aborted. Each partition first logs a [fence](meridian_kv::Phase::Fence). Then no
//! leader accepts a new part, even if neither it nor the coordinator has heard of the drop.

use crate::Node;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
    key::{KeyspaceId, NodeId, PartitionId},
    plant::{Bug, planted},
};
use meridian_env as env;
use meridian_kv as kv;
use meridian_transport::{
    Kind,
    endpoint::{Reply, Service},
};
use prost::Message as _;
use std::{sync::Weak, time::Duration};
use tokio::time::{Instant, sleep};

/// Most time for a leader to log a fence, and for the first question. Later ones get more, because the link may be long.
const ANSWER_MAX: Duration = Duration::from_secs(1);
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(20);
const PARTITIONS_AT_ONCE: usize = 64;

/// The body of [`Kind::Unfinished`].
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct FenceRequest {
    #[prost(uint64, tag = "1")]
    partition: u64,
    /// The epoch of its bounds in the sender's map.
    #[prost(uint64, tag = "2")]
    bounds: u64,
    /// The version of a map in which its keyspace is dropped.
    #[prost(uint64, tag = "3")]
    map_version: u64,
}

/// This answer says that the partition has no transaction, and gets none.
const SETTLED: &[u8] = &[1];

/// Answers for the replicas of this node.
pub(crate) struct UnfinishedService(pub(crate) Weak<Node>);

impl Service for UnfinishedService {
    fn handle(&self, _from: NodeId, body: Bytes, reply: Reply) {
        let (Some(node), Ok(request)) = (self.0.upgrade(), FenceRequest::decode(body)) else { return };
        env::spawn(async move {
            let is_settled = settle_here(&node, request).await;
            reply.send(if is_settled { Bytes::from_static(SETTLED) } else { Bytes::new() });
        });
    }
}

/// Logs the fence if this replica leads. Behind a fence, transactions can only end, so a follower's answer is final too.
async fn settle_here(node: &Node, request: FenceRequest) -> bool {
    let Some(here) = node.partition(PartitionId(request.partition)) else { return false };
    let is_fenced = |store: &kv::Store| store.fence() >= request.map_version;

    let unfenced_start = here.group().read(|machine, _| {
        let store = machine.store();
        (!is_fenced(store)).then(|| store.span().start.clone())
    });
    if let Some(start) = unfenced_start.filter(|_| here.group().is_leader()) {
        let fence = kv::Op::Step(Box::new(kv::Step::fence(start, request.map_version)));
        let _seen_in_store = here.write_own(fence, Instant::now() + ANSWER_MAX).await;
    }

    here.group().read(|machine, _| {
        let store = machine.store();
        // After a split that the sender does not know, the other half may have records.
        let is_whole = store.epoch() <= request.bounds;
        is_fenced(store) && is_whole && !store.has_locks() && store.coordinations().next().is_none()
    })
}

/// Returns when a purge of this dropped keyspace can abort no transaction.
///
/// # Errors
/// `NO_QUORUM`, `DEADLINE_EXCEEDED` if a transaction cannot end, or `VERSION_MISMATCH` during an upgrade.
pub async fn wait_for_transactions(node: &Node, keyspace: KeyspaceId, deadline: Instant) -> Result<(), Error> {
    // A store of etcd's API takes part in no transaction.
    let map = node.routing().map();
    if map.is_for_etcd(keyspace) || planted(Bug::PurgedAtOnce) {
        return Ok(());
    }
    if map.feature_level() < Level::SAFE_PURGES {
        let message = "until `meridian cluster upgrade`, it is not known whether its transactions have ended";
        return Err(Error::new(ErrorKind::VersionMismatch, message));
    }
    if map.keyspaces().contains_key(&keyspace) && !map.policies().dropped.contains_key(&keyspace.0) {
        return Err(Error::new(ErrorKind::KeyspaceExists, "it was restored meanwhile"));
    }

    // A split or a merge can move records to a partition that has answered already, or that is not asked.
    let partitions = || {
        let map = node.routing().map();
        Vec::from_iter(map.partitions_of(keyspace).map(|partition| (partition.id, partition.epoch.bounds)))
    };
    loop {
        let asked = partitions();
        let waits = stream::iter(asked.clone()).map(|(id, _)| wait_for_partition(node, id, map.version(), deadline));
        waits.buffer_unordered(PARTITIONS_AT_ONCE).try_collect::<()>().await?;
        if partitions() == asked {
            return Ok(());
        }
    }
}

async fn wait_for_partition(node: &Node, id: PartitionId, map_version: u64, deadline: Instant) -> Result<(), Error> {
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
        let request = FenceRequest { partition: id.0, bounds: partition.epoch.bounds, map_version };
        let answer = node.endpoint().call(to, Kind::Unfinished, request.encode_to_vec().into(), timeout).await;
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
