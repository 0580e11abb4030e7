//! Returns leaderships to the nodes that the map prefers: the first member in a partition's target. The placement
//! driver orders the target so that each node leads its share. If the keyspace has
//! [zones for its leaders](meridian_placement::leader_zones) and that member cannot lead, a member in a better zone than
//! this node's takes its place.
//!
//! Invariants:
//! * only partitions that are not changing are handed over, and only to a voter that accepts replicas, has room, has been in
//!   contact for [`STEADY_AFTER`] without a pause, and lacks at most [`LAG_MAX`] entries;
//! * that voter is [fit to lead](super::fitness), and its disk has not hung for [`STEADY_AFTER`];
//! * nothing is handed over while syncs take [`SLOW_SYNC`] or longer;
//! * a node keeps a new leadership for [`STEADY_AFTER`], because the node that handed it over may be about to stop;
//! * this node hands over a partition at most once in [`RETRY_EVERY`], and at most [`TRANSFERS_MAX`] partitions per
//!   round.

use super::fitness::Voters;
use crate::{Node, Partition};
use meridian_base::key::{NodeId, PartitionId, Replica};
use meridian_placement::Map;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Weak,
    time::Duration,
};
use tokio::time::{Instant, MissedTickBehavior, interval};

/// Pause between two rounds.
const ROUND_EVERY: Duration = Duration::from_secs(1);
/// How long this node must have led a partition, and been in contact with the next leader, before it hands over.
const STEADY_AFTER: Duration = Duration::from_secs(10);
/// Pause before this node tries again to hand over the same partition.
const RETRY_EVERY: Duration = Duration::from_secs(30);
/// Writes pause for five to ten syncs during a hand-over. With such syncs, that is worse than an uneven share.
const SLOW_SYNC: Duration = Duration::from_millis(250);
/// Most entries that the next leader may lack. It gets them before it takes over.
const LAG_MAX: u64 = 256;
/// Most partitions that are handed over in one round.
const TRANSFERS_MAX: usize = 4;

/// Hands over the partitions that other nodes should lead, for as long as the node runs.
pub(crate) async fn run(node: Weak<Node>) {
    let mut ticks = interval(ROUND_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut alive_since: BTreeMap<NodeId, Instant> = BTreeMap::new();
    let mut tried: BTreeMap<PartitionId, Instant> = BTreeMap::new();
    // Since when this node has led each partition, by partition and term.
    let mut led_since: BTreeMap<(PartitionId, u64), Instant> = BTreeMap::new();
    loop {
        let now = ticks.tick().await;
        let Some(this) = node.upgrade() else { return };
        let map = this.routing.map();
        let works = |id: &NodeId| this.liveness.is_alive(*id) && !this.conditions.is_hung(*id);
        alive_since.retain(|id, _| works(id));
        for id in this.listeners(&map).into_iter().filter(works) {
            alive_since.entry(id).or_insert(now);
        }
        tried.retain(|_, at| now.duration_since(*at) < RETRY_EVERY);
        let led: BTreeSet<(PartitionId, u64)> = this.replicas.led().into_iter().collect();
        led_since.retain(|key, _| led.contains(key));
        let is_steady = |since: Option<&Instant>| since.is_some_and(|since| now.duration_since(*since) >= STEADY_AFTER);
        for key in led {
            led_since.entry(key).or_insert(now);
        }
        if this.replicas.raft.storage.engine.disk_wait().usual >= SLOW_SYNC {
            continue;
        }
        let mut transfers = 0;
        for partition in this.partitions() {
            let id = partition.id;
            let leads_steadily = is_steady(led_since.get(&(id, partition.group().leadership().term)));
            let to = preferred(&this, &map, &partition, |to| leads_steadily && is_steady(alive_since.get(&to)));
            let Some(to) = to.filter(|_| !tried.contains_key(&id) && transfers < TRANSFERS_MAX) else { continue };
            transfers += 1;
            tried.insert(id, now);
            this.elections.lock().note_hand_over(id);
            tracing::info!(partition = %id, to = %to.node, "leadership returns to the preferred node");
            if let Err(error) = partition.group().transfer(to.id).await {
                tracing::info!(partition = %id, to = %to.node, %error, "leadership is not handed over yet");
            }
        }
    }
}

/// The replica that should lead a partition which this node leads, if it is another one that is ready.
fn preferred(node: &Node, map: &Map, partition: &Partition, is_steady: impl Fn(NodeId) -> bool) -> Option<Replica> {
    let wanted = map.partition(partition.id).filter(|wanted| partition.group().is_leader() && wanted.is_stable())?;
    let mut better = map.leader_zones(wanted.keyspace).better_leaders(wanted, node.id());
    better.retain(|to| is_steady(to.node));
    if better.is_empty() {
        return None;
    }
    let status = partition.group().status();
    let voters = Voters::of(node, map, wanted, &status);
    let is_ready = |to: &Replica| {
        !status.joint && status.voters.contains(to) && status.lag.get(&to.id).is_some_and(|lag| *lag <= LAG_MAX)
    };
    better.into_iter().find(|to| is_ready(to) && voters.may_return_to(to.node))
}
