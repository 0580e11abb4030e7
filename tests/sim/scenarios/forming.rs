//! A cluster is formed, and nodes join it.

use crate::{
    client::{DEADLINE, Level, Writer, get, scan},
    world::{PATIENCE, Settings, World, eventually, simulate},
};
use meridian_base::{
    error::ErrorKind,
    key::{DRIVER, Layout, NodeId},
};
use meridian_log::memory::Lose;
use meridian_placement::{Command, RegisterNode, SplitPoints};
use tokio::time::Instant;

crate::scenarios! {
    a_cluster_of_three_forms_and_answers_through_every_node,
    a_cluster_of_five_forms_and_answers_through_every_node,
    a_cluster_of_one_grows_and_keeps_its_rows,
    nodes_can_join_at_once_and_other_clusters_are_refused,
    the_driver_grows_while_one_of_its_members_is_down,
    a_cluster_whose_first_node_lost_its_disk_comes_back_without_it,
}

/// Writes some rows, and checks that all nodes return them, by key and by range.
async fn answers_everywhere(world: &World, keyspace: &str) {
    let mut writer = Writer::open(world, "writer").await;
    let key = |i: u64| format!("{}{i:03}", if i.is_multiple_of(2) { "a" } else { "z" });
    for i in 0..30 {
        writer.put(keyspace, &key(i), &format!("value {i}")).await;
    }
    let mut expected: Vec<_> = (0..30).map(|i| (key(i), format!("value {i}"))).collect();
    expected.sort();
    for n in world.all() {
        for level in [Level::Linearizable, Level::Lease, Level::Eventual] {
            let reply = get(world, n, keyspace, &key(7), &level, DEADLINE).await.unwrap();
            assert!(reply.found || level == Level::Eventual, "{level:?} through {n}");
        }
        for page_rows in [7, 0] {
            let rows = scan(world, n, keyspace, page_rows).await.unwrap();
            let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
            let rows: Vec<_> = rows.iter().map(|row| (text(&row.key), text(&row.value))).collect();
            assert_eq!(rows, expected, "through {n}");
        }
    }
}

async fn forms(world: &World, nodes: u64, voters: usize) {
    world.form(nodes).await;
    let map = world.node(1).routing().map();
    assert_eq!(map.driver().unwrap().members.len(), voters);
    for n in world.all() {
        assert_eq!(world.node(n).routing().map().encode(), map.encode(), "the map reaches node {n}");
        let voting = world.node(n).driver_group().is_some_and(|group| group.status().voters.len() == voters);
        let member = map.driver().unwrap().replica_on(world.node(n).id()).is_some();
        assert_eq!(voting, member, "node {n}");
    }
    answers_everywhere(world, "default").await;
    world.create_keyspace(1, "split", Layout::Ordered, SplitPoints::At(vec!["b".into(), "m".into()])).await;
    world.create_keyspace(nodes, "spread", Layout::Hashed, SplitPoints::Even(4)).await;
    world.until_stable().await;
    answers_everywhere(world, "split").await;
    answers_everywhere(world, "spread").await;
    world.until_stable().await;
}

fn a_cluster_of_three_forms_and_answers_through_every_node() {
    simulate(1, Settings::default(), async |world| forms(&world, 3, 3).await);
}

fn a_cluster_of_five_forms_and_answers_through_every_node() {
    simulate(2, Settings::default(), async |world| forms(&world, 5, 5).await);
}

fn a_cluster_of_one_grows_and_keeps_its_rows() {
    simulate(3, Settings::default(), async |world| {
        world.form(1).await;
        let mut writer = Writer::open(&world, "writer").await;
        writer.put("default", "before", "1").await;
        for _ in 0..2 {
            world.join().await;
        }
        world.until_stable().await;
        assert_eq!(world.node(3).routing().map().driver().unwrap().members.len(), 3);
        for n in 1..=3 {
            let replica = world.node(n).partition(world.partition_of("default")).unwrap();
            assert_eq!(replica.group().status().voters.len(), 3);
            assert!(get(&world, n, "default", "before", &Level::Linearizable, DEADLINE).await.unwrap().found);
        }
    });
}

fn nodes_can_join_at_once_and_other_clusters_are_refused() {
    simulate(4, Settings::default(), async |world| {
        world.found().await;
        // Nodes join at once, while the cluster is still being formed. `join` checks that the map has the new node.
        world.join().await;
        world.join().await;
        world.until_stable().await;
        let before = world.node(1).routing().map().encode();
        let node = world.node(1);
        let process = RegisterNode {
            cluster_id: "another".to_owned(),
            uuid: "00000000-0000-4000-8000-000000000009".to_owned(),
            address: "other:1".to_owned(),
            zone: String::new(),
            weight_milli: 1_000,
            previous: None,
            ephemeral: false,
        };
        let again = world.on(1, async move { node.admit(process, Instant::now() + PATIENCE).await });
        assert!(again.await.is_err(), "a process of another cluster is refused");
        assert_eq!(world.node(1).routing().map().encode(), before);
    });
}

fn the_driver_grows_while_one_of_its_members_is_down() {
    simulate(5, Settings::default(), async |world| {
        world.form(3).await;
        world.crash(3, Lose::All).await;
        world.join().await;
        world.join().await;
        world.restart(3);
        world.until_stable().await;
        eventually("the driver's group has a leader", || match world.leader_of(DRIVER) {
            Some(_) => Ok(()),
            None => Err("it has no leader".to_owned()),
        })
        .await;
    });
}

/// All nodes were down. At the address of the first one, there is now a process without rows.
fn a_cluster_whose_first_node_lost_its_disk_comes_back_without_it() {
    for seed in 6..12 {
        simulate(seed, Settings::default(), async |world| {
            world.form(3).await;
            let mut writer = Writer::open(&world, "writer").await;
            writer.put("default", "precious", "row").await;
            for n in 1..=3 {
                world.crash(n, Lose::All).await;
            }
            world.set_lost(1);
            for n in [2, 3] {
                world.restart(n);
            }
            let first = world.node(2).routing().map().node(NodeId(1)).unwrap().clone();
            let process = |cluster_id: &str, uuid: &str| RegisterNode {
                cluster_id: cluster_id.to_owned(),
                uuid: uuid.to_owned(),
                address: first.address.clone(),
                zone: String::new(),
                weight_milli: 1_000,
                previous: None,
                ephemeral: false,
            };
            let admit = async |process: RegisterNode| {
                let node = world.node(2);
                world.on(2, async move { node.admit(process, Instant::now() + PATIENCE).await }).await
            };
            let new = "00000000-0000-4000-8000-000000000009";
            // Its directory may only not be mounted yet, or it has formed a second cluster.
            for (cluster_id, kind) in [("", ErrorKind::IdentityMismatch), ("second", ErrorKind::ClusterMismatch)] {
                assert_eq!(admit(process(cluster_id, new)).await.unwrap_err().kind(), kind, "{cluster_id:?}");
            }
            let row = get(&world, 2, "default", "precious", &Level::Linearizable, DEADLINE).await.unwrap();
            assert_eq!(row.row.unwrap().value, "row");
            // `meridian node replace`
            let given_up = RegisterNode { previous: Some(NodeId(1)), ephemeral: true, ..process("", &first.uuid) };
            world.drive(3, Command::RegisterNode(given_up)).await;
            assert_eq!(admit(process("", new)).await.unwrap().0, NodeId(4));
        });
    }
}
