//! Hands leaderships over to other nodes, when this node drains, leaves the cluster or stops.
//!
//! Invariants:
//! * a leadership goes to a voter that is in contact, and whose disk does not hang. The group itself refuses one that
//!   lacks too many entries;
//! * a node that drains or leaves hands nothing to another node that drains or leaves, because that one would hand it
//!   back.

use super::fitness::zone_rank;
use crate::Node;
use futures_util::{StreamExt as _, stream};
use meridian_base::key::{DRIVER, PartitionId, Replica};
use meridian_placement::{Map, Standing};
use meridian_raft::{Group, Machine, MembersError, Status};
use std::{sync::atomic::Ordering, time::Duration};
use tokio::time::timeout;

/// Most time to hand over everything before a stop.
const HAND_OVER_DEADLINE: Duration = Duration::from_secs(5);
/// Most time for a successor to be elected, besides the four syncs and round trips of an election.
const ELECTION_DEADLINE: Duration = Duration::from_secs(2);
/// Pause before a successor that lacks entries is asked again.
const RETRY_EVERY: Duration = Duration::from_millis(50);
/// Groups that are handed over at the same time.
const HAND_OVERS_MAX: usize = 32;

/// Hands over the leadership of every group before the node stops. Waits until every group with a replica here is led
/// by another node, but at most five seconds, and not for groups that no other node can lead. If this node is elected
/// again later, it hands over that leadership, too.
pub async fn hand_over_all(node: &Node) {
    node.handing_over.store(true, Ordering::Release);
    // Those who wait for changes go on at other nodes.
    node.partitions().iter().for_each(|partition| partition.watchers().wake_all());
    // Includes groups that this node does not lead: one that is electing a leader may still choose this node.
    let mut ids: Vec<_> = node.partitions().iter().map(|partition| partition.id).collect();
    ids.push(DRIVER);
    let jobs = stream::iter(ids.into_iter().map(|id| hand_over(node, id))).buffer_unordered(HAND_OVERS_MAX);
    let _late = timeout(HAND_OVER_DEADLINE, jobs.collect::<Vec<()>>()).await;
}

async fn hand_over(node: &Node, id: PartitionId) {
    if id == DRIVER {
        let Some(group) = node.driver_group() else { return };
        return hand_over_group(node, &group).await;
    }
    let Some(partition) = node.partition(id) else { return };
    hand_over_group(node, partition.group()).await;
}

/// Hands over the leadership of one group. Does not end when this node has stopped leading, but when it knows the new
/// leader: clients that still ask here must learn which node to ask.
async fn hand_over_group<M: Machine>(node: &Node, group: &Group<M>) {
    let mut leadership = group.watch_leadership();
    loop {
        let leader = leadership.borrow_and_update().leader;
        if leader.is_some_and(|leader| leader != group.replica()) {
            return;
        }
        let Some(to) = successor(node, &node.routing.map(), group.id(), &group.status()) else { return };
        let election = ELECTION_DEADLINE + 4 * group.commit_time();
        let wait = match leader {
            None => election,
            Some(_here) => match group.transfer(to.id).await {
                // `NotLeader`: `crate::reconcile` has transferred it already.
                Ok(()) | Err(MembersError::NotLeader { .. }) => election,
                // The successor lacks entries.
                Err(MembersError::Refused(_)) => RETRY_EVERY,
                Err(_) => return,
            },
        };
        match timeout(wait, leadership.changed()).await {
            Ok(Err(_stopped)) => return,
            Err(_elapsed) if wait == election => return,
            Ok(Ok(())) | Err(_) => {}
        }
    }
}

/// Whether this node should lead no group.
pub(crate) fn should_not_lead(node: &Node, map: &Map) -> bool {
    let standing = map.node(node.id()).map(|node| node.standing);
    node.handing_over.load(Ordering::Acquire) || matches!(standing, Some(Standing::Draining | Standing::Leaving))
}

/// The replica that should lead a group instead of this node's. Prefers nodes that keep their leaderships, then the
/// zones in which the keyspace is to be led, then the replica that lacks the fewest entries. `None` if there is no
/// suitable one.
pub(crate) fn successor(node: &Node, map: &Map, id: PartitionId, status: &Status) -> Option<Replica> {
    let standing = |replica: &Replica| map.node(replica.node).map(|node| node.standing);
    let keeps_leading = |replica: &Replica| standing(replica).is_some_and(Standing::takes_replicas);
    // A node that stops cannot get the leadership back. So even a draining node is better than none.
    let accepts_any = node.handing_over.load(Ordering::Acquire);
    let suits = |replica: &&Replica| {
        let works = node.liveness.is_alive(replica.node) && !node.conditions.is_hung(replica.node);
        replica.node != node.id() && works && (keeps_leading(replica) || accepts_any)
    };
    let lag = |replica: &Replica| status.lag.get(&replica.id).copied().unwrap_or(u64::MAX);
    let rank = |replica: &Replica| {
        map.partition(id).map_or(0, |partition| zone_rank(node, map, partition, replica.node, lag(replica)))
    };
    status
        .voters
        .iter()
        .filter(suits)
        .min_by_key(|replica| (!keeps_leading(replica), rank(replica), lag(replica), replica.id))
        .copied()
}

/// Asks a replica once to take over the leadership of a group. If it does not, the caller tries again later.
pub(crate) async fn try_transfer(node: &Node, id: PartitionId, to: Replica) {
    tracing::info!(partition = %id, to = %to.node, "handing over its leadership");
    node.elections.lock().note_hand_over(id);
    let asked = if id == DRIVER {
        let Some(group) = node.driver_group() else { return };
        group.transfer(to.id).await
    } else {
        let Some(partition) = node.partition(id) else { return };
        partition.group().transfer(to.id).await
    };
    if let Err(error) = asked {
        tracing::info!(partition = %id, %error, "its leadership is not handed over yet");
    }
}
