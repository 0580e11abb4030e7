//! Carries out all hand-overs of this node, also of groups that sleep. [`super::rank`] chooses the successors, and
//! [`super::schedule`] the time.

use super::{
    rank::{Reason, Successor, Voters},
    schedule::Schedule,
};
use crate::{Node, peers::liveness::PING_EVERY};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use meridian_base::key::{DRIVER, PartitionId};
use meridian_raft::{Group, Leadership, Machine};
use meridian_telemetry as telemetry;
use std::{
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

/// Most time to hand over everything before a stop.
const HAND_OVER_DEADLINE: Duration = Duration::from_secs(5);
/// Pause between two looks at a group before a stop.
const STOP_POLL: Duration = Duration::from_millis(5);
/// Most time for a successor to be elected, besides the four syncs and round trips of an election.
const ELECTION_DEADLINE: Duration = Duration::from_secs(2);
/// Pause after a hand-over that the group has refused.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Hands over the groups that have a better voter, for as long as the node runs.
pub(crate) async fn run(node: Weak<Node>) {
    let mut ticks = interval(PING_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut schedule = Schedule::default();
    let mut jobs = FuturesUnordered::new();
    loop {
        let Some(this) = node.upgrade() else { return };
        for (id, successor) in schedule.begin(&this) {
            let this = Arc::clone(&this);
            jobs.push(async move {
                hand_over(&this, id, successor).await;
                id
            });
        }
        let woken = Arc::clone(&this.hand_overs);
        drop(this);
        let has_more = schedule.is_at_limit();
        while !(has_more && jobs.is_empty()) {
            tokio::select! {
                biased;
                Some(id) = jobs.next(), if !jobs.is_empty() => schedule.end(id),
                () = woken.notified() => break,
                _ = ticks.tick() => break,
            }
        }
    }
}

/// Asks a successor once to take over a group, and waits for its election. If that fails, the caller tries again.
pub(crate) async fn hand_over(node: &Node, id: PartitionId, successor: Successor) {
    if let Some(partition) = node.partition(id) {
        transfer(partition.group(), successor).await;
    } else if let Some(group) = node.driver_group().filter(|_| id == DRIVER) {
        transfer(&group, successor).await;
    }
}

async fn transfer<M: Machine>(group: &Group<M>, Successor { to, reason }: Successor) {
    let reason = reason.name();
    let mut leadership = group.watch_leadership();
    let before = group.leadership();
    if let Err(error) = group.transfer(to.id).await {
        tracing::info!(partition = %group.id(), to = %to.node, %reason, %error, "a replica has not handed over its leadership yet");
        return sleep(RETRY_AFTER).await;
    }
    tracing::info!(partition = %group.id(), to = %to.node, %reason, "handing over its leadership");
    metrics::counter!(telemetry::RAFT_HAND_OVERS_TOTAL, "reason" => reason).increment(1);
    let has_new_leader = |now: Leadership| now != before && now.leader.is_some();
    let elected = async { while !has_new_leader(group.leadership()) && leadership.changed().await.is_ok() {} };
    let _late = timeout(ELECTION_DEADLINE + 4 * group.commit_time(), elected).await;
}

/// Hands over the leadership of every group before the node stops. Waits until every group with a replica here is led
/// by another node, but at most five seconds, and not for groups that no other node can lead. If this node is elected
/// again later, it hands over that leadership, too.
pub async fn hand_over_all(node: &Node) {
    node.handing_over.store(true, Ordering::Release);
    // The others must know of the stop, or they might hand leaderships back.
    node.ping_now.notify_one();
    node.hand_overs.notify_one();
    // Those who wait for changes go on at other nodes.
    node.partitions().iter().for_each(|partition| partition.watchers().wake_all());
    let deadline = Instant::now() + HAND_OVER_DEADLINE;
    let ids: Vec<_> = node.partitions().iter().map(|partition| partition.id).chain([DRIVER]).collect();
    for id in ids {
        while Instant::now() < deadline && awaits_successor(node, id) {
            sleep(STOP_POLL).await;
        }
    }
    node.floors.end_leases();
}

/// Whether another node can lead a group, and none is known to. An election that is under way may still choose this node,
/// and clients that ask here must learn the new leader.
fn awaits_successor(node: &Node, id: PartitionId) -> bool {
    let status = node.replicas.status(id).filter(|status| status.leader.is_none_or(|leader| leader.node == node.id()));
    let next = status.and_then(|status| Voters::of(node, &node.routing.map(), id, &status).successor(|_| false));
    next.is_some_and(|next| next.reason == Reason::Stop)
}
