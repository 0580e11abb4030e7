//! When a node that replaces another is ready, and what it says until then.

use crate::{
    ports::surface::http,
    support::{Cluster, eventually, put, virtual_time},
};
use meridian::{node::config::NodeConfig, proto::v1};
use std::time::Duration;
use tokio::time::{Instant, sleep};

async fn readyz(cluster: &Cluster, index: usize) -> (u16, String) {
    http(cluster.dev.node(index).unwrap().http_address(), "/readyz").await
}

/// A node without a data directory comes back as a new one.
async fn replace(cluster: &mut Cluster, index: usize) {
    cluster.dev.kill(index);
    cluster.dev.restart(index).await.unwrap();
    eventually("the new node has joined", async || cluster.dev.node(index)?.node()).await;
}

#[tokio::test(start_paused = true)]
async fn a_successor_is_ready_when_it_has_all_replicas() {
    let _time = virtual_time();
    let mut config = NodeConfig::default();
    config.raft.snapshot_bytes_per_s = Some(1 << 20);
    config.raft.log_keep_bytes = 64 << 10;
    let mut cluster = Cluster::start_with(3, 3, config).await;
    cluster.create_split("rows", &["m"], 3).await;
    let mut kv = cluster.kv(0).await;
    let value = "v".repeat(256 << 10);
    for number in 0..48 {
        kv.put(put("rows", &format!("{}{number}", ["a", "z"][number % 2]), &value)).await.unwrap();
    }
    for partition in (0..3).flat_map(|index| cluster.dev.node(index).unwrap().node().unwrap().partitions()) {
        partition.group().snapshot_now(Instant::now() + Duration::from_secs(60)).await.unwrap();
    }
    replace(&mut cluster, 2).await;
    let id = cluster.dev.node(2).unwrap().node().unwrap().id().0;
    let mut answers = Vec::new();
    let mut told = Vec::new();
    while let (503, why) = readyz(&cluster, 2).await {
        assert!(answers.len() < 600, "{why}");
        answers.push(why);
        let status = cluster.admin(0).await.cluster_status(v1::ClusterStatusRequest {}).await.unwrap().into_inner();
        told.extend(status.nodes.into_iter().filter(|node| node.id == id).filter_map(|node| node.progress));
        sleep(Duration::from_millis(100)).await;
    }
    let here = cluster.dev.node(2).unwrap().node().unwrap().partitions();
    assert_eq!(here.iter().map(|partition| partition.gauges().rows).sum::<u64>(), 48);
    let says = |words: &str| answers.iter().any(|why| why.contains(words));
    assert!(
        says("replicas of the replaced node") && says("this node is catching up: ") && says(" left"),
        "{answers:?}"
    );
    assert!(told.is_sorted_by_key(|progress| progress.done_bytes), "{told:?}");
    assert!(told.iter().any(|progress| (11..14).contains(&(progress.due_bytes >> 20))), "{told:?}");
    cluster.dev.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_successor_does_not_wait_for_a_replica_that_nobody_can_give_it() {
    let _time = virtual_time();
    let mut cluster = Cluster::start(3, 3).await;
    cluster.create_split("single", &[], 1).await;
    let index = cluster.kill_leader("single").await;
    cluster.dev.restart(index).await.unwrap();
    eventually("it is ready", async || (readyz(&cluster, index).await.0 == 200).then_some(())).await;
    let status = cluster.admin(index).await.cluster_status(v1::ClusterStatusRequest {}).await.unwrap().into_inner();
    assert_eq!(status.partitions_without_quorum.len(), 1);
    cluster.dev.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_just_started_gives_a_new_keyspace_all_its_replicas() {
    let _time = virtual_time();
    let mut cluster = Cluster::start(3, 3).await;
    replace(&mut cluster, 2).await;

    let request = v1::CreateKeyspaceRequest { name: "early".into(), ..Default::default() };
    let created = cluster.admin(2).await.create_keyspace(request).await.unwrap().into_inner();
    assert_eq!(created.warnings, [""; 0]);
}
