//! Clients reach the cluster while some nodes hang, stop or have not joined yet.

use crate::{
    ports::surface::http,
    support::{Cluster, PATIENCE, channel, equal_digests, eventually, get, put, virtual_time},
};
use bytes::Bytes;
use meridian::{
    client::{Client, ErrorKind},
    env::net,
    node::{
        Partition,
        config::{NodeConfig, Storage},
    },
    proto::{error_of, v1},
    server::{
        self, StartError,
        dev::{DevCluster, DevConfig},
    },
};
use prost::Message as _;
use std::{sync::Arc, time::Duration};
use tokio::time::timeout;
use tonic::{Code, codegen::http::Request};
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};
use tonic_reflection::pb::v1alpha::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

/// Listeners that never answer, although connections to them succeed: like those of a process that hangs.
fn frozen(count: usize) -> (Vec<net::Listener>, Vec<String>) {
    let listeners: Vec<_> = (0..count).map(|_| net::Listener::on_loopback().unwrap()).collect();
    let addresses = listeners.iter().map(|listener| listener.local_addr().unwrap().to_string()).collect();
    (listeners, addresses)
}

/// Ports that this test has reserved but does not listen on, so that connections are refused.
fn dead(count: usize) -> (Vec<net::Port>, Vec<String>) {
    let ports: Vec<_> = (0..count).map(|_| net::Port::reserve("127.0.0.1:0".parse().unwrap()).unwrap()).collect();
    let addresses = ports.iter().map(|port| port.local_addr().unwrap().to_string()).collect();
    (ports, addresses)
}

#[tokio::test(start_paused = true)]
async fn a_client_connects_although_most_endpoints_hang_or_refuse() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let (_listeners, mut endpoints) = frozen(20);
    let (_sockets, dead) = dead(20);
    endpoints.extend(dead);
    endpoints.push(cluster.dev.addresses()[0].clone());
    let client = Client::connect(endpoints).await.unwrap();
    client.keyspace("default").put("k", "v").await.unwrap();
    assert_eq!(client.admin().status().await.unwrap().nodes.len(), 1);
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn a_client_that_reaches_no_node_learns_the_reason_for_each_endpoint() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let (_listeners, frozen) = frozen(1);
    let (_sockets, dead) = dead(1);
    let refused = format!("{}: connection refused", dead[0]);
    let http = cluster.dev.http_addresses()[0].to_string();
    let connect = |endpoints: &[&str]| {
        let builder = Client::builder(endpoints.iter().copied()).connect_deadline(Duration::from_secs(3));
        builder.refused_deadline(Duration::ZERO).connect()
    };
    let error = connect(&[&frozen[0], &dead[0]]).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unreachable);
    let silent = format!("{}: no answer within", frozen[0]);
    assert!(error.message().contains(&silent) && error.message().contains(&refused), "{error}");
    // Both endpoints have answered, so the client does not wait until the deadline.
    let error = timeout(Duration::from_millis(100), connect(&[&http, &dead[0]])).await.unwrap().unwrap_err();
    assert!(error.message().contains(&format!("{http}: ")) && error.message().contains("HTTP port"), "{error}");
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn an_endpoint_that_has_yet_to_join_does_not_hide_the_cluster() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let alone = server::start(unformed()).await.unwrap();
    let endpoints = [alone.address().to_string(), cluster.dev.addresses()[0].clone()];
    let client = Client::connect(endpoints).await.unwrap();
    client.keyspace("default").put("k", "v").await.unwrap();
    alone.stop().await;
}

/// A node that belongs to no cluster yet.
fn unformed() -> NodeConfig {
    let loopback = "127.0.0.1:0".parse().unwrap();
    NodeConfig { storage: Storage::Memory, listen: loopback, http: loopback, ..NodeConfig::default() }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn health_says_when_requests_can_be_sent() {
    let _time = virtual_time();
    let node = server::start(unformed()).await.unwrap();
    let mut health = HealthClient::new(channel(node.address()).await.unwrap());
    let whole = || HealthCheckRequest { service: String::new() };
    assert_eq!(health.check(whole()).await.unwrap().into_inner().status(), ServingStatus::NotServing, "before init");
    assert_eq!(http(node.http_address(), "/readyz").await.0, 503);
    assert_eq!(http(node.http_address(), "/livez").await.0, 200);
    let unknown = HealthCheckRequest { service: "nothing".into() };
    assert_eq!(health.check(unknown.clone()).await.unwrap_err().code(), Code::NotFound);
    let mut watched_unknown = health.watch(unknown).await.unwrap().into_inner();
    assert_eq!(watched_unknown.message().await.unwrap().unwrap().status(), ServingStatus::ServiceUnknown);
    let mut watched = health.watch(whole()).await.unwrap().into_inner();
    assert_eq!(watched.message().await.unwrap().unwrap().status(), ServingStatus::NotServing);
    node.init(1).await.unwrap();
    assert_eq!(watched.message().await.unwrap().unwrap().status(), ServingStatus::Serving);
    eventually("readiness", async || (http(node.http_address(), "/readyz").await.0 == 200).then_some(())).await;
    node.hand_over().await;
    // The node may send a status or end the stream. For clients, both mean that it does not serve.
    let last = watched.message().await;
    assert!(last.as_ref().map_or(true, |told| told.unwrap().status() == ServingStatus::NotServing), "{last:?}");
    let (code, why) = http(node.http_address(), "/readyz").await;
    assert!(code == 503 && why.contains("stopping"), "{why}");
    node.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_that_stops_answers_what_it_has_accepted() {
    let _time = virtual_time();
    let mut cluster = Cluster::start(3, 3).await;
    cluster.kv(0).await.put(put("", "k", "v")).await.unwrap();
    let address = cluster.dev.addresses()[0].clone();
    let (calls, connection) = h2::client::handshake(net::Stream::connect(&address).await.unwrap()).await.unwrap();
    let connection = meridian::env::spawn(connection);
    let mut calls = calls.ready().await.unwrap();
    let mut begin = async || {
        let request = Request::post(format!("http://{address}/meridian.v1.Kv/Get"))
            .header("te", "trailers")
            .header("content-type", "application/grpc");
        calls = calls.clone().ready().await.unwrap();
        calls.send_request(request.body(()).unwrap(), false).unwrap()
    };
    let (answer, mut body) = begin().await;
    let message = get("", "k", None).encode_to_vec();
    let framed = Bytes::from([&[0], &(message.len() as u32).to_be_bytes()[..], &message].concat());
    let (first, rest) = (framed.slice(..3), framed.slice(3..));
    body.send_data(first, false).unwrap();
    // The node answers a later request, so it has accepted the first.
    let (later, mut whole) = begin().await;
    whole.send_data(framed, true).unwrap();
    later.await.unwrap();
    let mut watched = cluster.topology(0).await.watch(v1::WatchRequest::default()).await.unwrap().into_inner();
    let stop = async {
        cluster.dev.stop_node(0).await;
        cluster
    };
    let client = async {
        while watched.message().await.is_ok_and(|update| update.is_some()) {}
        // The node accepts no new connections, so that clients go to other nodes.
        while net::Stream::connect(&address).await.is_ok() {}
        body.send_data(rest, true).unwrap();
        let (_, mut body) = answer.await.unwrap().into_parts();
        let mut read = Vec::new();
        while let Some(piece) = body.data().await {
            read.extend_from_slice(&piece.unwrap());
        }
        assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "0");
        assert_eq!(v1::GetReply::decode(&read[5..]).unwrap().row.unwrap().value, "v");
        connection.await.unwrap().unwrap();
    };
    let (cluster, ()) = timeout(PATIENCE, async { tokio::join!(stop, client) }).await.unwrap();
    cluster.kv(1).await.get(get("", "k", None)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn reflection_answers_the_tools_that_ask_for_v1alpha() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let message_request = Some(MessageRequest::FileContainingSymbol("meridian.v1.Kv".into()));
    let ask = ServerReflectionRequest { host: String::new(), message_request };
    let mut client = ServerReflectionClient::new(cluster.channel(0).await);
    let mut answers = client.server_reflection_info(tokio_stream::iter([ask])).await.unwrap().into_inner();
    let answer = answers.message().await.unwrap().unwrap().message_response.unwrap();
    assert!(matches!(answer, MessageResponse::FileDescriptorResponse(_)), "{answer:?}");
}

mod real_clock {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
    async fn partitions_without_a_quorum_leave_the_other_nodes_ready() {
        let mut cluster = Cluster::on_disk(5, 3).await;
        cluster.create_split("rows", &["c", "f", "i", "l", "o", "r", "u"], 3).await;
        let partitions = cluster.partitions("rows").await;
        let lost: Vec<u64> = partitions[0].replicas.iter().take(2).map(|replica| replica.node).collect();
        let lives =
            |partition: &v1::Partition| partition.replicas.iter().filter(|r| lost.contains(&r.node)).count() < 2;
        assert!(partitions.iter().any(lives), "some partitions go on");
        let last = cluster.index_of(partitions[0].replicas[2].node);
        for address in cluster.dev.http_addresses() {
            eventually("readiness", async || (http(*address, "/readyz").await.0 == 200).then_some(())).await;
        }
        for node in &lost {
            let index = cluster.index_of(*node);
            cluster.dev.kill(index);
        }
        let mut kv = cluster.kv(last).await;
        eventually("a partition without a quorum", async || {
            let error = kv.get(get("rows", "a", None)).await.expect_err("two of its three members are dead");
            (error_of(&error).kind() == ErrorKind::NoQuorum).then_some(())
        })
        .await;
        for index in cluster.running() {
            let address = cluster.dev.http_addresses()[index];
            assert_eq!(http(address, "/readyz").await, (200, "ok\n".to_owned()), "node {index}");
        }
        cluster.dev.kill(last);
        cluster.dev.restart(last).await.unwrap();
        let address = cluster.dev.http_addresses()[last];
        let (code, why) = http(address, "/readyz").await;
        assert!(code == 503 && why.contains("not ready"), "{why}");
        eventually("readiness", async || (http(address, "/readyz").await.0 == 200).then_some(())).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
    async fn a_restarted_node_is_ready_once_it_has_caught_up() {
        let mut cluster = Cluster::on_disk(3, 3).await;
        let follower = (cluster.index_of(cluster.led("default").await.leader) + 1) % 3;
        cluster.dev.kill(follower);
        let client = cluster.client().await;
        let rows = client.keyspace("default");
        for n in 100..300 {
            rows.put(format!("k{n}"), vec![7; 100_000]).await.unwrap();
        }
        // The map of the killed node does not contain the new partition.
        let partition = cluster.partitions("default").await.remove(0).id;
        // The new partition has no quorum until the other follower has applied the split, and all writes before it.
        equal_digests(&cluster, partition, 2).await;
        let split = v1::SplitPartitionRequest { keyspace: "default".to_owned(), partition, at: "k200".into() };
        client.admin().split_partition(split).await.unwrap();
        for n in 300..400 {
            rows.put(format!("k{n}"), vec![7; 100_000]).await.unwrap();
        }
        cluster.dev.restart(follower).await.unwrap();
        let address = cluster.dev.http_addresses()[follower];
        eventually("readiness", async || (http(address, "/readyz").await.0 == 200).then_some(())).await;
        let node = cluster.dev.node(follower).unwrap().node().unwrap();
        let rows = |partition: &Arc<Partition>| partition.group().read(|machine, _| machine.store().rows());
        assert_eq!(node.partitions().iter().map(rows).collect::<Vec<_>>(), [100, 200]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_that_cannot_open_its_log_does_not_say_that_the_cluster_refused_it() {
        let cluster = Cluster::start(1, 1).await;
        let data = tempfile::tempdir().unwrap();
        std::fs::write(data.path().join("log"), "not a directory").unwrap();
        let (storage, join) = (Storage::Disk, cluster.dev.addresses());
        let config = NodeConfig { storage, join, data: data.path().to_owned(), ..unformed() };
        let mut node = server::start(config).await.unwrap();
        let error = timeout(PATIENCE, node.failed()).await.unwrap();
        assert!(matches!(error, StartError::CannotRun(_)), "{error}");
        assert!(error.to_string().starts_with("this node cannot run: the log in "), "{error}");
        node.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_development_cluster_that_does_not_start_leaves_no_node_running() {
        let data = tempfile::tempdir().unwrap();
        let config = || DevConfig { nodes: 2, data: Some(data.path().to_owned()), replicas: 1, ..DevConfig::default() };
        let second = data.path().join("node2");
        std::fs::write(&second, "not a directory").unwrap();
        let error = DevCluster::start(config()).await.unwrap_err();
        assert!(matches!(error, StartError::DataDir(_)), "{error}");
        std::fs::remove_file(&second).unwrap();
        let cluster = eventually("the data of the first node", async || match DevCluster::start(config()).await {
            Err(StartError::DataDir(_) | StartError::Log { .. }) => None,
            started => Some(started.unwrap()),
        })
        .await;
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_development_cluster_says_that_it_had_more_nodes() {
        let data = tempfile::tempdir().unwrap();
        let config = |nodes| DevConfig { nodes, data: Some(data.path().to_owned()), ..DevConfig::default() };
        DevCluster::start(config(4)).await.unwrap().stop().await;
        let error = eventually("the data of the stopped nodes", async || match DevCluster::start(config(3)).await {
            Err(StartError::DataDir(_) | StartError::Log { .. }) => None,
            started => Some(started.unwrap_err()),
        })
        .await;
        assert!(matches!(error, StartError::Config(_)) && error.to_string().contains("--nodes 4"), "{error}");
    }
}
