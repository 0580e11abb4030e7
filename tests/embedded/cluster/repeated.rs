//! Requests of an operator that are repeated because the first answer was lost: none is executed twice.

use crate::support::{Cluster, eventually, put, virtual_time};
use bytes::Bytes;
use meridian::{
    client::{Client, ErrorKind, Outcome},
    env::net,
    proto::v1,
    server::{
        StartError,
        dev::{DevCluster, DevConfig},
    },
};
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    sync::Notify,
};

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_split_at_a_key_and_a_merge_of_two_partitions_can_be_repeated_at_every_node() {
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split("rows", &[], 3).await;
    let parent = cluster.partitions("rows").await[0].id;
    let split =
        |partition| v1::SplitPartitionRequest { keyspace: "rows".into(), partition, at: Bytes::from_static(b"m") };
    let first = cluster.admin(0).await.split_partition(split(parent)).await.unwrap().into_inner();
    for index in 0..3 {
        for partition in [parent, 0] {
            // If the map of this node is old, it asks the placement driver for the same split, which changes nothing.
            let again = cluster.admin(index).await.split_partition(split(partition)).await.unwrap().into_inner();
            assert_eq!(again, first, "at node {index}");
        }
    }
    assert_eq!(cluster.partitions("rows").await.len(), 2);
    let [left, right] = [parent, first.child];
    let merge = |partition, with| v1::MergePartitionRequest { partition, with };
    let merged = cluster.admin(0).await.merge_partition(merge(left, right)).await.unwrap().into_inner();
    assert_eq!((merged.partition, merged.absorbed), (left, right));
    for index in 0..3 {
        for request in [merge(left, right), merge(right, left)] {
            let again = cluster.admin(index).await.merge_partition(request).await.unwrap().into_inner();
            assert_eq!(again, merged, "at node {index}");
        }
    }
    eventually("one partition", async || (cluster.partitions("rows").await.len() == 1).then_some(())).await;
}

/// Forwards bytes between a client and a node. After the client has sent the bytes `request`, the answers of the node
/// are not forwarded any more, and `lose` ends the connection.
async fn forward(client: net::Stream, node: net::Stream, request: &[u8], lose: &Notify) {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (mut from_node, mut to_node) = tokio::io::split(node);
    let requested = AtomicBool::new(false);
    let requests = async {
        let mut bytes = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from_client.read(&mut bytes).await {
            let is_request = bytes[..count].windows(request.len()).any(|window| window == request);
            requested.fetch_or(is_request, Ordering::SeqCst);
            to_node.write_all(&bytes[..count]).await.unwrap();
        }
    };
    let answers = async {
        let mut bytes = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from_node.read(&mut bytes).await {
            if requested.load(Ordering::SeqCst) {
                return lose.notified().await;
            }
            to_client.write_all(&bytes[..count]).await.unwrap();
        }
    };
    tokio::select! {
        () = requests => {}
        () = answers => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_split_in_the_middle_whose_answer_is_lost_is_not_repeated() {
    const KEYSPACE: &str = "split-once";
    let _time = virtual_time();
    let cluster = Cluster::start(3, 3).await;
    cluster.create_split(KEYSPACE, &[], 3).await;
    let mut kv = cluster.kv(0).await;
    for key in ["a", "b", "c", "d", "e", "f", "g", "h"] {
        kv.put(put(KEYSPACE, key, "row")).await.unwrap();
    }
    let listener = net::Listener::on_loopback().unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    let (node, lose) = (cluster.dev.addresses()[0].clone(), Arc::new(Notify::new()));
    let losing = Arc::clone(&lose);
    let _task = meridian::env::spawn(async move {
        loop {
            let (client, _) = listener.accept().await.unwrap();
            let (node, lose) = (net::Stream::connect(&node).await.unwrap(), Arc::clone(&losing));
            let _task = meridian::env::spawn(async move { forward(client, node, KEYSPACE.as_bytes(), &lose).await });
        }
    });
    let client = Client::connect([endpoint]).await.unwrap();
    let partition = cluster.partitions(KEYSPACE).await[0].id;
    let request = v1::SplitPartitionRequest { keyspace: KEYSPACE.into(), partition, at: Bytes::new() };
    let admin = client.admin();
    let split = admin.split_partition(request);
    let lost = async {
        eventually("the split", async || (cluster.partitions(KEYSPACE).await.len() == 2).then_some(())).await;
        lose.notify_one();
    };
    let (answer, ()) = tokio::join!(split, lost);
    let error = answer.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::OutcomeUnknown, Some(Outcome::Unknown)), "{error}");
    assert_eq!(cluster.partitions(KEYSPACE).await.len(), 2);
}

mod real_clock {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
    async fn a_development_cluster_continues_with_its_data_after_it_gets_other_ports() {
        let data = tempfile::tempdir().unwrap();
        let config = DevConfig { data: Some(data.path().to_owned()), ..DevConfig::default() };
        let first = DevCluster::start(config.clone()).await.unwrap();
        let before = first.addresses();
        Client::connect(before.clone()).await.unwrap().keyspace("default").put("k", "v").await.unwrap();
        first.stop().await;
        let second =
            eventually("the data of the stopped nodes", async || match DevCluster::start(config.clone()).await {
                Err(StartError::DataDir(_) | StartError::Log { .. }) => None,
                started => Some(started.unwrap()),
            })
            .await;
        assert_ne!(second.addresses(), before);
        let row = Client::connect(second.addresses()).await.unwrap().keyspace("default").get("k").await.unwrap();
        assert_eq!(row.unwrap().value, "v");
        second.stop().await;
    }
}
