//! Nodes with zones, and keyspaces whose zones for leaders change during the faults.
//!
//! Any node may lead while there are faults. So the leaders are only checked at rest.

use super::{context::Context, etcd, writes};
use crate::{
    faults::nemesis::split_points,
    plan::{Plan, Work, stream},
};
use meridian_base::key::{KeyKind, Layout, NodeId};
use meridian_node as node;
use meridian_placement::{
    Command, CreateKeyspace, Map, Partition, Standing, diagnosis::Facts, limits::DEFAULT_KEYSPACE,
};
use rand::{
    RngExt as _,
    rngs::StdRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use std::{collections::BTreeSet, sync::Arc, time::Duration};

/// The keyspace that is created with zones.
pub(super) const KEYSPACE: &str = "zoned";
/// A leader hands over after 10 s, and tries again after 30 s. It may have to go through a second zone.
const ARRIVE_WITHIN: Duration = Duration::from_secs(100);

/// The number of zones among the nodes of a plan.
pub(crate) fn zone_count(plan: &Plan) -> u64 {
    if plan.features.leader_zones { stream(plan.seed, "zones").random_range(2..=4) } else { 0 }
}

/// Between `least` and three of the cluster's zones, in any order.
fn any_zones(map: &Map, least: usize, rng: &mut StdRng) -> Vec<String> {
    let present = map.nodes().values().filter(|node| node.standing.is_present());
    let mut zones = Vec::from_iter(present.map(|node| node.zone.clone()).collect::<BTreeSet<_>>());
    zones.shuffle(rng);
    zones.truncate(rng.random_range(least..=3));
    zones
}

fn next_command(context: &Context, map: &Map, rng: &mut StdRng) -> Option<Command> {
    if map.keyspace_by_name(KEYSPACE).is_none() {
        let create = CreateKeyspace {
            name: KEYSPACE.to_owned(),
            kind: KeyKind::Bytes,
            layout: Layout::Hashed,
            replicas: 0,
            split_points: split_points(true, 2),
            avoid: BTreeSet::new(),
        };
        return Some(Command::CreateWithLeaderZones { create, zones: any_zones(map, 1, rng) });
    }
    let others = [KEYSPACE, DEFAULT_KEYSPACE, writes::KEYSPACE, etcd::STORES[0]];
    let names = context.plan.workloads.iter().map(Work::keyspace).chain(others);
    let keyspaces: Vec<_> = names.filter_map(|name| map.keyspace_by_name(name)).collect();
    Some(Command::SetLeaderZones { keyspace: keyspaces.choose(rng)?.id, zones: any_zones(map, 0, rng) })
}

/// Creates the keyspace, and then changes the zones of any keyspace now and then, until the faults end.
pub(super) async fn choose(context: Arc<Context>) {
    let rng = &mut context.stream("the zones of leaders");
    while context.has_faults() {
        if let Some(n) = context.any_node(rng)
            && let Some(command) = context.world.map().and_then(|map| next_command(&context, &map, rng))
        {
            let sent = context.on(n, |node, deadline| async move { node.driver().execute(&command, deadline).await });
            if let Some(Ok(_)) = sent.await {
                context.world.count("leader-zones/chosen");
            }
        }
        context.during_faults(rng.random_range(300..4_000)).await;
    }
}

/// Checks that a partition is led in the best zone that has a healthy replica, or can get one.
fn check_partition(context: &Context, map: &Map, facts: &Facts, partition: &Partition) -> Result<(), String> {
    let zones = map.leader_zones(partition.keyspace);
    let running: Vec<NodeId> = context.world.running().into_iter().map(NodeId).collect();
    let is_healthy = |id: &NodeId| {
        let is_fit =
            facts.nodes.get(id).is_some_and(|of| !of.is_full && !of.is_disk_full && of.far_quorum_ms.is_none());
        is_fit && map.node(*id).is_some_and(|node| node.standing == Standing::Active)
    };
    let members: Vec<NodeId> = partition.members.iter().map(|replica| replica.node).collect();
    let can_move = members.iter().all(|member| running.contains(member));
    let can_get_replica = |id: &NodeId| can_move && members.iter().all(|member| zones.rank(*member) != zones.rank(*id));
    let able = running.iter().copied().filter(is_healthy).filter(|id| members.contains(id) || can_get_replica(id));
    let best = able.map(|id| zones.rank(id)).min().unwrap_or(usize::MAX);
    let leader =
        NodeId(context.world.leader_of(partition.id).ok_or_else(|| format!("{} has no leader", partition.id))?);
    if zones.rank(leader) <= best {
        return Ok(());
    }
    Err(format!("{leader} leads {} on {members:?}, whose zones are {zones}", partition.id))
}

/// Checks that the leaders come to their zones.
pub(super) async fn check(context: &Context) {
    let attempt = || async {
        let map = context.world.map().ok_or("no node runs")?;
        let is_member = |n: &u64| map.node(NodeId(*n)).is_some_and(|node| node.standing.is_present());
        let n = context.world.running().into_iter().find(is_member).ok_or("no member runs")?;
        let facts = node::facts(&context.world.node(n), &map);
        let mut judged = 0;
        for partition in map.partition_table().values().filter(|one| !map.leader_zones(one.keyspace).is_empty()) {
            check_partition(context, &map, &facts, partition)?;
            judged += 1;
        }
        Ok(judged)
    };
    if let Some(1..) = context.demand_within(ARRIVE_WITHIN, "leaders come to their zones", attempt).await {
        context.world.count("leader-zones/judged");
    }
}
