//! Which process may join a cluster, and with which node id.

use super::fleet::{Fleet, PATIENCE, eventually, refused};
use meridian::proto::v1::NodeStatus;
use std::fs;

/// Node ids by address.
pub(crate) async fn ids(fleet: &Fleet) -> Vec<(String, u64, bool)> {
    let nodes = fleet.client().await.admin().nodes().await.unwrap();
    let mut nodes: Vec<_> = nodes.into_iter().filter_map(|NodeStatus { node, .. }| node).collect();
    nodes.sort_by_key(|node| (node.address.clone(), node.id));
    nodes.into_iter().map(|node| (node.address, node.id, node.alive)).collect()
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_node_restarted_with_its_data_rejoins_under_its_id() {
    let mut fleet = Fleet::start(3, &[]).await;
    let before = ids(&fleet).await;
    fleet.client().await.keyspace("default").put("k", "v").await.unwrap();
    for index in 0..3 {
        fleet.kill([index]);
        fleet.start_node(index);
        fleet.healthy().await;
    }
    assert_eq!(ids(&fleet).await, before);
    assert_eq!(before.len(), 3);
}

#[tokio::test]
async fn a_wiped_data_directory_under_the_same_address_joins_only_when_the_node_is_replaced() {
    let mut fleet = Fleet::start(3, &[]).await;
    fleet.kill([1]);
    let (data, aside) = (fleet.data(1), fleet.data(1).with_extension("aside"));
    fs::rename(&data, &aside).unwrap();
    fleet.start_node(1);
    let refusal = eventually(PATIENCE, "a refusal", || async {
        let log = fleet.log_of(1);
        let found = log.lines().find(|line| line.contains("whose data directory this is not")).map(str::to_owned);
        found.ok_or(log)
    })
    .await;
    for part in [&fleet.address(1), "meridian node replace n"] {
        assert!(refusal.contains(part), "{part} in {refusal}");
    }
    assert_eq!(ids(&fleet).await.len(), 3, "the process waits and is not a node");
    fleet.kill([1]);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&aside, &data).unwrap();
    fleet.start_node(1);
    fleet.healthy().await;
}

#[tokio::test]
async fn a_second_process_on_one_data_directory_is_refused() {
    let fleet = Fleet::start(1, &[]).await;
    let mut command = super::fleet::meridian();
    command.args(["start", "--listen", "127.0.0.1:0", "--data"]).arg(fleet.data(0));
    let (code, stderr) = refused(command).await;
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("is in use by another process") && stderr.contains("--data"), "{stderr}");
    fleet.client().await.keyspace("default").put("k", "v").await.unwrap();
}

#[tokio::test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_memory_node_returns_as_a_new_node_and_its_replicas_are_replaced() {
    let mut fleet = Fleet::start(3, &["--storage", "memory"]).await;
    let rows = fleet.client().await.keyspace("default");
    rows.put("k", "v").await.unwrap();
    for index in [1, 0, 2] {
        let known: Vec<_> = ids(&fleet).await;
        fleet.kill([index]);
        fleet.start_node(index);
        let address = fleet.address(index);
        eventually(PATIENCE, "a new node", || async {
            let now = ids(&fleet).await;
            let new =
                now.iter().any(|(at, id, alive)| *at == address && *alive && known.iter().all(|(_, old, _)| old != id));
            if new { Ok(()) } else { Err(format!("{now:?}")) }
        })
        .await;
        fleet.healthy().await;
        assert_eq!(rows.get("k").await.unwrap().unwrap().value, "v");
    }
    let partitions = fleet.client().await.admin().partitions("default").await.unwrap().partitions;
    let holders: Vec<u64> = partitions[0].replicas.iter().map(|replica| replica.node).collect();
    let alive: Vec<u64> = ids(&fleet).await.into_iter().filter(|(_, _, alive)| *alive).map(|(_, id, _)| id).collect();
    assert!(holders.len() == 3 && holders.iter().all(|node| alive.contains(node)), "{holders:?} of {alive:?}");
}

#[tokio::test]
async fn init_is_idempotent_and_says_on_every_node_that_the_cluster_exists() {
    let fleet = Fleet::start(3, &[]).await;
    let mut clusters = Vec::new();
    for address in fleet.addresses() {
        for _ in 0..2 {
            let reply = fleet.client_of(vec![address.clone()]).await.admin().init(5).await.unwrap();
            assert!(!reply.created);
            clusters.push(reply.cluster_id);
        }
    }
    clusters.dedup();
    assert_eq!(clusters.len(), 1);
}
