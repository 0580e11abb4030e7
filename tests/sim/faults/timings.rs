//! Nodes with different timings, as while an operator changes them with a rolling restart.

use crate::{
    faults::Way,
    plan::{Plan, stream},
    world::{Settings, World, eventually, simulate},
};
use meridian_node::diagnose;
use meridian_raft::RaftConfig;
use rand::RngExt as _;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::time::sleep;

crate::scenarios! {
    every_node_warns_of_timings_that_differ,
    a_leader_with_a_long_lease_keeps_its_idle_followers,
    a_leader_with_a_short_lease_that_hears_nothing_is_replaced,
}

/// The times of Raft on one node.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Timing {
    heartbeat_ms: u64,
    election_ms: (u64, u64),
}

impl Timing {
    /// The timing with this lease, in the proportions of the defaults.
    pub(crate) const fn with_lease(ms: u64) -> Self {
        Self { heartbeat_ms: ms / 6, election_ms: (ms * 2 / 3, ms) }
    }

    /// In a third of the plans, each node has its own timing.
    pub(crate) fn of(plan: &Plan) -> Vec<Self> {
        let rng = &mut stream(plan.seed, "timings");
        let count = if rng.random_bool(0.33) { plan.nodes } else { 0 };
        // The round trips of a slow spell fit only into the plan's own lease.
        let shortest_ms = if plan.spell.is_some() { plan.raft.election_ms.1 } else { 0 };
        let draw = |_| Self::with_lease([600, 600, 900, 1_350, 1_350][rng.random_range(0..5)].max(shortest_ms));
        (0..count).map(draw).collect()
    }
}

/// The settings of node `n` after so many earlier starts. Each start takes the timing of the next node.
pub(crate) fn config(settings: &Settings, n: u64, earlier_starts: u64) -> RaftConfig {
    let usual = settings.raft.clone();
    let Some(own) = settings.timings.iter().cycle().nth((n - 1 + earlier_starts) as usize) else { return usual };
    RaftConfig { heartbeat_ms: own.heartbeat_ms, election_ms: own.election_ms.0..own.election_ms.1, ..usual }
}

fn with_leases(leases_ms: [u64; 3]) -> Settings {
    Settings { timings: leases_ms.map(Timing::with_lease).to_vec(), ..Settings::default() }
}

/// The terms of the partitions that node 1 leads.
fn terms_at_first(world: &World) -> Vec<u64> {
    let partitions = world.node(1).partitions();
    let groups = partitions.iter().map(|partition| partition.group());
    groups.filter(|group| group.is_leader()).map(|group| group.leadership().term).collect()
}

/// Forms a cluster in which node 1 leads a partition.
async fn form(world: &World) {
    world.form(3).await;
    let split_points = meridian_placement::SplitPoints::Even(6);
    world.create_keyspace(1, "k", meridian_base::key::Layout::Hashed, split_points).await;
    world.until_stable().await;
    assert!(!terms_at_first(world).is_empty());
}

fn every_node_warns_of_timings_that_differ() {
    simulate(1, with_leases([1_350, 900, 900]), async |world| {
        world.form(3).await;
        sleep(Duration::from_secs(2)).await;
        for n in world.all() {
            let warnings = diagnose(&world.node(n), &[].into()).warnings().join("\n");
            let expected = "raft.election_max_ms differs between nodes: 900 on n2 and n3; 1350 on n1";
            assert!(warnings.contains(expected), "{warnings}");
        }
    });
}

fn a_leader_with_a_long_lease_keeps_its_idle_followers() {
    let mut settings = with_leases([6_000, 900, 900]);
    // An operator raises the heartbeat last.
    settings.timings[0].heartbeat_ms = 150;
    simulate(1, settings, async |world| {
        form(&world).await;
        let before = terms_at_first(&world);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(terms_at_first(&world), before);
    });
}

fn a_leader_with_a_short_lease_that_hears_nothing_is_replaced() {
    simulate(1, with_leases([900, 4_500, 4_500]), async |world| {
        form(&world).await;
        let led = world.node(1).partitions().into_iter().find(|partition| partition.group().is_leader()).unwrap().id;
        world.isolate(1, Way::To);
        let leads = |n: &u64| world.node(*n).partition(led).is_some_and(|partition| partition.group().is_leader());
        eventually("another node leads", || [2, 3].iter().find(|n| leads(n)).map(drop).ok_or_else(String::new)).await;
    });
}
