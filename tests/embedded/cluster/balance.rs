//! A new node gets its share of the replicas, leaderships go to the preferred nodes, and then nothing moves any more.
//! The cluster can explain each decision.

use crate::support::{Cluster, eventually, virtual_time};
use meridian::{
    node::config::{NodeConfig, Storage},
    proto::v1,
    server,
};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep};

/// Most time until all replicas have moved. Two move at a time, after all nodes have been in contact for a while.
const MOVED_WITHIN: Duration = Duration::from_secs(90);
/// If nothing has moved for this long, the cluster is balanced.
const CALM: Duration = Duration::from_secs(15);

async fn keyspace(cluster: &Cluster, name: &str) -> v1::GetKeyspaceReply {
    let mut admin = cluster.admin(cluster.running()[0]).await;
    admin.get_keyspace(v1::GetKeyspaceRequest { name: name.into() }).await.unwrap().into_inner()
}

/// Bytes on the fullest node, divided by the mean over `nodes` nodes. `None` while loads are unknown.
fn max_over_mean(reply: &v1::GetKeyspaceReply, nodes: usize) -> Option<f64> {
    let mut held: BTreeMap<u64, u64> = BTreeMap::new();
    for (partition, status) in reply.partitions.iter().zip(&reply.statuses) {
        for replica in &partition.replicas {
            *held.entry(replica.node).or_default() += status.load?.bytes;
        }
    }
    let sum: u64 = held.values().sum();
    Some(*held.values().max()? as f64 * nodes as f64 / sum as f64)
}

/// Calls `look` until it returns something. Waits longer than `eventually`, because the balancer is slow.
async fn in_time<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(began.elapsed() < MOVED_WITHIN, "this did not happen in time: {what}");
        sleep(Duration::from_millis(250)).await;
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_new_node_gets_its_share_and_then_nothing_moves() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_even("wide", 0, v1::Layout::Hashed, 12).await;
    let client = cluster.client().await;
    let value = "v".repeat(8 << 10);
    for i in 0..600 {
        client.keyspace("wide").put(format!("key{i:05}"), value.clone()).await.unwrap();
    }
    let before = keyspace(&cluster, "wide").await;

    let loopback = "127.0.0.1:0".parse().unwrap();
    let join = cluster.dev.addresses();
    let config =
        NodeConfig { storage: Storage::Memory, listen: loopback, http: loopback, join, ..NodeConfig::default() };
    let late = server::start(config).await.unwrap();
    let late_id = eventually("the new node has joined", async || late.node()).await.id().0;
    let share = in_time("the late node has its share", async || {
        let now = keyspace(&cluster, "wide").await;
        let even = max_over_mean(&now, 4).is_some_and(|most| most <= 1.25);
        let calm = now.statuses.iter().all(|status| status.state == "active");
        let of = |partition: &&v1::Partition| partition.replicas.iter().any(|replica| replica.node == late_id);
        let held = now.partitions.iter().filter(of).count();
        (even && calm && held >= 7).then_some(held)
    })
    .await;
    assert!(share <= 11, "{share} of 36 replicas, 9 are ideal");

    let asked = before.partitions[0].id;
    let is_move = |decision: &v1::Decision| decision.what.starts_with("a replica of") && decision.result == "done";
    in_time("a finished move is remembered", async || {
        let mut found = None;
        for partition in &before.partitions {
            let request = v1::ExplainPartitionRequest { partition: partition.id };
            let told = cluster.admin(0).await.explain_partition(request).await.unwrap().into_inner();
            assert_eq!(told.keyspace, "wide");
            found = told.decisions.into_iter().find(is_move).or(found);
        }
        found
    })
    .await;

    // Without two of its members, the first partition would have no quorum.
    let members: Vec<u64> = keyspace(&cluster, "wide").await.partitions[0].replicas.iter().map(|r| r.node).collect();
    let if_lost = members[..2].to_vec();
    let found = cluster.admin(0).await.diagnose(v1::DiagnoseRequest { if_lost }).await.unwrap().into_inner();
    assert!(found.without_quorum.contains(&asked), "{found:?}");
    assert!(found.problems.iter().any(|problem| problem.contains("EVENTUAL reads only")), "{found:?}");

    // The first replica of each partition is the preferred leader. That may change once more; then nothing moves any
    // more.
    let mut last = (Vec::new(), Instant::now());
    in_time("leaders are where they are preferred, and stay", async || {
        let now = keyspace(&cluster, "wide").await.partitions;
        let at_home = now.iter().all(|partition| partition.leader == partition.replicas[0].node);
        if now != last.0 {
            last = (now, Instant::now());
        }
        (at_home && last.1.elapsed() >= CALM).then_some(())
    })
    .await;
    let read = client.keyspace("wide").get("key00007").await.unwrap();
    assert_eq!(read.map(|row| row.value.len()), Some(value.len()));
}
