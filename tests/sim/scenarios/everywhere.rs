//! Changes that must hold on every node, such as a revoked token or a dropped keyspace.

use crate::{
    client::{DEADLINE, Level, ask, get},
    faults::Way,
    world::{PATIENCE, Settings, World, simulate},
};
use meridian_base::key::{DRIVER, Layout, NodeId};
use meridian_log::memory::Lose;
use meridian_node::{nodes_behind, version_after_commands};
use meridian_placement::{
    Command, SplitPoints,
    access::{SetUser, User},
    policies::Dropped,
};
use meridian_proto::{op::Op, v1};
use std::time::Duration;
use tokio::time::{Instant, sleep};

crate::scenarios! {
    a_node_that_the_leader_of_the_driver_cannot_reach_gets_the_users_from_another,
    a_change_reaches_a_node_that_only_a_third_one_hears,
    a_dead_node_is_named_and_delays_no_change,
    a_leader_that_has_missed_a_drop_neither_writes_nor_reads_the_dropped_keyspace,
}

const SECOND: Duration = Duration::from_secs(1);

fn add_user() -> Command {
    Command::SetUser(SetUser { name: "shop".to_owned(), user: Some(User::default()), ..SetUser::default() })
}

/// Waits until the commands of a node are in effect, as the answer to a change does. Returns the nodes that stay behind.
async fn end_change(world: &World, n: u64, patience: Duration) -> Vec<NodeId> {
    let (node, deadline) = (world.node(n), Instant::now() + patience);
    world.on(n, async move { nodes_behind(&node, version_after_commands(&node, deadline).await, deadline).await }).await
}

fn put(keyspace: &str, key: &'static str) -> Op {
    Op::Put(v1::PutRequest { keyspace: keyspace.to_owned(), key: key.into(), ..Default::default() })
}

fn a_change_reaches_a_node_that_only_a_third_one_hears() {
    simulate(12, Settings::default(), async |world| {
        world.form(3).await;
        sleep(3 * SECOND).await;
        let leader = world.leader_of(DRIVER).unwrap();
        let cut = world.all().into_iter().find(|n| *n != leader).unwrap();
        world.network().block(NodeId(leader), NodeId(cut));
        world.network().block(NodeId(cut), NodeId(leader));
        world.drive(leader, add_user()).await;
        // The driver would get another leader soon afterwards.
        assert_eq!(end_change(&world, leader, SECOND).await, []);
        assert!(world.saved_map(cut).users().account("shop").is_some());
        world.heal();
        world.until_stable().await;
    });
}

fn a_dead_node_is_named_and_delays_no_change() {
    simulate(13, Settings::default(), async |world| {
        world.form(3).await;
        world.crash(3, Lose::All).await;
        sleep(5 * SECOND).await;
        world.drive(1, add_user()).await;
        let began = Instant::now();
        assert_eq!(end_change(&world, 1, PATIENCE).await, [NodeId(3)]);
        assert!(began.elapsed() < SECOND / 4, "{:?}", began.elapsed());
        assert!(world.saved_map(2).users().account("shop").is_some());
    });
}

/// Creates keyspaces until one is led by another node than the placement driver. Returns its name and its leader.
async fn keyspace_with_another_leader(world: &World) -> (String, u64) {
    for name in (0..10).map(|number| format!("orders{number}")) {
        world.create_keyspace(1, &name, Layout::Ordered, SplitPoints::Even(1)).await;
        sleep(SECOND).await;
        world.until_stable().await;
        let leader = world.leader_of(world.partition_of(&name)).unwrap();
        if world.leader_of(DRIVER) != Some(leader) {
            return (name, leader);
        }
    }
    panic!("one node leads everything");
}

fn a_leader_that_has_missed_a_drop_neither_writes_nor_reads_the_dropped_keyspace() {
    simulate(14, Settings::default(), async |world| {
        world.form(3).await;
        let (name, stale) = keyspace_with_another_leader(&world).await;
        let driver = world.leader_of(DRIVER).unwrap();
        let third = world.all().into_iter().find(|n| ![stale, driver].contains(n)).unwrap();
        ask(&world, stale, put(&name, "old"), DEADLINE).await.unwrap();
        world.isolate(stale, Way::Both);
        let dropped = Dropped { name: name.clone(), kept_until_ms: world.wall_ms() + 86_400_000 };
        world.drive(driver, Command::DropAndKeep(dropped)).await;
        world.create_keyspace(driver, &name, Layout::Ordered, SplitPoints::Even(1)).await;
        sleep(SECOND / 10).await;
        // The old leader has a quorum again, but the placement driver does not reach it.
        world.network().heal(NodeId(stale), NodeId(third));
        world.network().heal(NodeId(third), NodeId(stale));
        let (written, read) = tokio::join!(
            ask(&world, stale, put(&name, "new"), DEADLINE),
            get(&world, stale, &name, "old", &Level::Linearizable, DEADLINE),
        );
        assert!(!read.is_ok_and(|reply| reply.row.is_some()), "a row of the dropped keyspace");
        world.heal();
        world.until_stable().await;
        let found = get(&world, driver, &name, "new", &Level::Linearizable, DEADLINE).await.unwrap();
        assert!(found.row.is_some() || written.is_err(), "an acknowledged put is missing: {written:?}");
    });
}

fn a_node_that_the_leader_of_the_driver_cannot_reach_gets_the_users_from_another() {
    simulate(11, Settings::default(), async |world| {
        world.form(3).await;
        let leader = world.leader_of(DRIVER).unwrap();
        let others: Vec<u64> = world.all().into_iter().filter(|n| *n != leader).collect();
        let (asked, cut) = (others[0], others[1]);
        world.network().block(NodeId(leader), NodeId(cut));
        world.network().block(NodeId(cut), NodeId(leader));
        let shop = SetUser { name: "shop".to_owned(), user: Some(User::default()), ..SetUser::default() };
        world.drive(asked, Command::SetUser(shop)).await;
        let node = world.node(asked);
        let behind = async move {
            while node.routing().map().users().account("shop").is_none() {
                let version = node.routing().map().version();
                node.routing().newer_than(version).await;
            }
            nodes_behind(&node, node.routing().map().version(), Instant::now() + PATIENCE).await
        };
        assert_eq!(world.on(asked, behind).await, []);
        assert!(world.node(cut).routing().map().users().account("shop").is_some());
        world.heal();
        world.until_stable().await;
    });
}
