//! The services besides reads and writes: topology, placement, health, reflection and metrics.

use crate::support::{Cluster, PATIENCE, eventually, get, put, virtual_time};
use bytes::Bytes;
use meridian::{env::net, proto::v1};
use prost::Message as _;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::{Instant, timeout},
};
use tonic::codegen::http::Request;
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};
use tonic_reflection::pb::v1::{
    ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
    server_reflection_request::MessageRequest, server_reflection_response::MessageResponse,
};

/// Fetches a path over HTTP: the status code and the body.
pub(crate) async fn http(address: SocketAddr, path: &str) -> (u16, String) {
    let mut stream = net::Stream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: meridian\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

#[tokio::test(start_paused = true)]
async fn a_topology_watch_receives_every_change() {
    let _time = virtual_time();
    let mut cluster = Cluster::start(3, 3).await;
    let mut watches = Vec::new();
    for index in 0..3 {
        let mut updates = cluster.topology(index).await.watch(v1::WatchRequest::default()).await.unwrap().into_inner();
        let whole = updates.message().await.unwrap().unwrap();
        assert!(whole.full && whole.nodes.len() == 3 && !whole.cluster_id.is_empty());
        assert!(whole.keyspaces.iter().any(|keyspace| keyspace.name == "default"));
        watches.push(updates);
    }
    cluster.create_split("news", &["m"], 3).await;
    for updates in &mut watches {
        next(updates, "the new keyspace", |update| {
            assert!(!update.full, "a change, not everything again");
            update.keyspaces.iter().any(|keyspace| keyspace.name == "news")
        })
        .await;
    }
    let partition = cluster.partitions("news").await.remove(0);
    let led = eventually("a leader", async || {
        let now = cluster.partitions("news").await.into_iter().find(|p| p.id == partition.id).unwrap();
        (now.leader != 0).then_some(now)
    })
    .await;
    let killed = cluster.index_of(led.leader);
    cluster.dev.kill(killed);
    for (index, updates) in watches.iter_mut().enumerate().filter(|(index, _)| *index != killed) {
        let update = next(updates, "the new leader", |update| {
            let news = update.leaders.iter().find(|hint| hint.partition == led.id);
            news.is_some_and(|hint| hint.leader != led.leader && hint.term > led.term)
        })
        .await;
        assert!(!update.full, "node {index}");
    }
}

/// Waits for an update that fulfils `wanted`.
async fn next(
    updates: &mut tonic::Streaming<v1::TopologyUpdate>,
    what: &str,
    wanted: impl Fn(&v1::TopologyUpdate) -> bool,
) -> v1::TopologyUpdate {
    let found = async {
        loop {
            let update = updates.message().await.unwrap().expect("the stream goes on");
            if wanted(&update) {
                return update;
            }
        }
    };
    timeout(PATIENCE, found).await.unwrap_or_else(|_| panic!("never pushed: {what}"))
}

#[tokio::test(start_paused = true)]
async fn reflection_lists_the_services_and_health_serves() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let channel = cluster.channel(0).await;
    let ask = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(MessageRequest::ListServices(String::new())),
    };
    let mut answers = ServerReflectionClient::new(channel.clone())
        .server_reflection_info(tokio_stream::iter([ask]))
        .await
        .unwrap()
        .into_inner();
    let answer = answers.message().await.unwrap().unwrap().message_response.unwrap();
    let MessageResponse::ListServicesResponse(list) = answer else { panic!("{answer:?}") };
    let listed: BTreeSet<String> = list.service.into_iter().map(|service| service.name).collect();
    for name in ["meridian.v1.Kv", "meridian.v1.Topology", "meridian.v1.Admin", "grpc.health.v1.Health"] {
        assert!(listed.contains(name), "{name} is not in {listed:?}");
    }
    let mut health = HealthClient::new(channel);
    for service in ["", "meridian.v1.Kv", "meridian.v1.Topology", "meridian.v1.Admin"] {
        let reply = health.check(HealthCheckRequest { service: service.into() }).await.unwrap().into_inner();
        assert_eq!(reply.status(), ServingStatus::Serving, "{service:?}");
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn requests_continue_when_the_leader_of_the_placement_driver_dies() {
    let _time = virtual_time();
    let mut cluster = Cluster::start(5, 3).await;
    cluster.create_even("busy", 0, v1::Layout::Hashed, 16).await;
    let status = async |index: usize| {
        cluster.admin(index).await.cluster_status(v1::ClusterStatusRequest {}).await.unwrap().into_inner()
    };
    let led = eventually("a driver on five nodes", async || {
        let now = status(0).await;
        (now.driver_leader != 0 && now.driver_members.len() == 5).then_some(now)
    })
    .await;
    let driver = cluster.index_of(led.driver_leader);
    // The partitions that this node leads need an election when it dies. All others must not be affected.
    let client = cluster.client().await;
    let elsewhere: BTreeSet<u64> = eventually("leaders", async || {
        let all = cluster.partitions("busy").await;
        all.iter()
            .all(|p| p.leader != 0)
            .then(|| all.iter().filter(|p| p.leader != led.driver_leader).map(|p| p.id).collect())
    })
    .await;
    assert!(!elsewhere.is_empty());
    let mut topology = cluster.topology((driver + 1) % 5).await;
    let mut keys = Vec::new();
    for n in 0..200 {
        let (keyspace, key) = ("busy".to_owned(), format!("key {n}"));
        let locate = v1::LocateRequest { keyspace, key: key.clone().into() };
        let partition = topology.locate(locate).await.unwrap().into_inner().partition.unwrap().id;
        if elsewhere.contains(&partition) {
            keys.push(key);
        }
    }
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let load = meridian::env::spawn(async move {
        let busy = client.keyspace("busy");
        let (mut rounds, mut slowest) = (0_u64, Duration::ZERO);
        while !*stopped.borrow() || rounds == 0 {
            for key in &keys {
                let began = Instant::now();
                let value = rounds.to_string();
                busy.put(key, &value).await.unwrap();
                assert_eq!(busy.get(key).await.unwrap().unwrap().value, value);
                slowest = slowest.max(began.elapsed());
            }
            rounds += 1;
        }
        (rounds, slowest)
    });
    cluster.dev.kill(driver);
    let running = cluster.running()[0];
    eventually("another leader of the driver", async || {
        let now = cluster.admin(running).await.cluster_status(v1::ClusterStatusRequest {}).await.unwrap().into_inner();
        (now.driver_leader != 0 && now.driver_leader != led.driver_leader).then_some(())
    })
    .await;
    cluster.create_split("afterwards", &["m"], 3).await;
    stop.send(true).unwrap();
    let (rounds, slowest) = load.await.unwrap();
    eprintln!("{rounds} rounds of reads and writes beside the death, the slowest pair took {slowest:?}");
    for index in cluster.running() {
        let mut kv = cluster.kv(index).await;
        assert!(kv.put(put("afterwards", "z", "v")).await.unwrap().into_inner().applied);
    }
}

/// Makes a call whose message is sent in these pieces. Returns the headers and trailers by name, and the body of the
/// answer.
async fn call(address: &str, method: &str, pieces: &[&[u8]]) -> (BTreeMap<String, Bytes>, Vec<u8>) {
    let (mut calls, connection) = h2::client::handshake(net::Stream::connect(address).await.unwrap()).await.unwrap();
    let connection = meridian::env::spawn(connection);
    let request = Request::post(format!("http://{address}/meridian.v1.Kv/{method}"))
        .header("te", "trailers")
        .header("content-type", "application/grpc");
    let (answer, mut body) = calls.send_request(request.body(()).unwrap(), false).unwrap();
    for piece in pieces {
        body.send_data(Bytes::copy_from_slice(piece), false).unwrap();
    }
    body.send_data(Bytes::new(), true).unwrap();
    let (head, mut body) = timeout(PATIENCE, answer).await.unwrap().unwrap().into_parts();
    let mut read = Vec::new();
    while let Some(piece) = body.data().await {
        read.extend_from_slice(&piece.unwrap());
    }
    let trailers = body.trailers().await.unwrap().unwrap_or_default();
    let words = head.headers.iter().chain(&trailers);
    let words = words.map(|(name, value)| (name.to_string(), Bytes::copy_from_slice(value.as_bytes()))).collect();
    connection.abort();
    (words, read)
}

/// The status of an answer with its details, whose map has no order on the wire.
fn error_in(words: &BTreeMap<String, Bytes>) -> meridian::error::Error {
    let headers = words.iter().map(|(name, value)| (name.parse().unwrap(), value[..].try_into().unwrap())).collect();
    meridian::proto::error_of(&tonic::Status::from_header_map(&headers).unwrap())
}

#[tokio::test(start_paused = true)]
async fn an_answer_does_not_depend_on_how_the_message_was_divided() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    cluster.kv(0).await.put(put("", "k", "v")).await.unwrap();
    let address = &cluster.dev.addresses()[0];
    let framed = |message: Vec<u8>| [&[0], &(message.len() as u32).to_be_bytes()[..], &message].concat();
    let row = framed(get("", "k", None).encode_to_vec());
    let unknown = framed(put("nowhere", "k", "w").encode_to_vec());
    for (method, message, status) in [("Get", &row, "0"), ("Put", &unknown, "5")] {
        let (words, read) = call(address, method, &[message]).await;
        assert_eq!(words["grpc-status"], status, "{words:?}");
        let (first, rest) = message.split_at(7);
        let (same_words, same_read) = call(address, method, &[first, rest]).await;
        assert!(words.keys().eq(same_words.keys()));
        assert_eq!(error_in(&words), error_in(&same_words));
        assert_eq!(read.len(), same_read.len());
        if method == "Get" {
            let reply = v1::GetReply::decode(&read[5..]).unwrap();
            assert_eq!(reply.row, v1::GetReply::decode(&same_read[5..]).unwrap().row);
            assert_eq!(reply.row.unwrap().value, "v");
        }
    }
    let damaged = [&[1], &row[1..]].concat();
    let (words, _) = call(address, "Get", &[&damaged]).await;
    assert_eq!(words["grpc-status"], "13", "the message claims to be compressed, but no encoding is named: {words:?}");
}

mod real_clock {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn metrics_and_probes_answer_under_their_documented_names() {
        let mut cluster = Cluster::on_disk(3, 3).await;
        let mut kv = cluster.kv(0).await;
        kv.put(put("default", "k", "v")).await.unwrap();
        kv.get(get("default", "k", None)).await.unwrap();
        kv.scan(crate::support::scan("default", None)).await.unwrap();
        for name in [
            "meridian_rpc_duration_seconds_bucket{method=\"Put\",code=\"OK\"",
            "meridian_read_served_total{consistency=\"linearizable\",role=\"leader\"}",
            "meridian_raft_propose_to_apply_seconds_count",
            "meridian_log_sync_seconds_count",
            "meridian_raft_leader_changes_total",
            "meridian_raft_groups{state=\"leader\"}",
            "meridian_write_batch_items_count",
            "meridian_scan_rows_returned_total",
            "meridian_build_info{version=",
            "meridian_rows",
            "meridian_mem_bytes",
            "meridian_partitions_without_leader",
            "meridian_partitions_underreplicated",
        ] {
            eventually(name, async || {
                let (code, text) = http(cluster.dev.http_addresses()[0], "/metrics").await;
                assert_eq!(code, 200);
                text.contains(name).then_some(())
            })
            .await;
        }
        assert_eq!(http(cluster.dev.http_addresses()[0], "/livez").await.0, 200);
        eventually("readiness", async || {
            (http(cluster.dev.http_addresses()[0], "/readyz").await.0 == 200).then_some(())
        })
        .await;
        cluster.dev.kill(1);
        cluster.dev.kill(2);
        eventually("no readiness without leaders", async || {
            let (code, why) = http(cluster.dev.http_addresses()[0], "/readyz").await;
            (code == 503 && why.contains("no quorum") && why.contains("Start")).then_some(())
        })
        .await;
        assert_eq!(http(cluster.dev.http_addresses()[0], "/livez").await.0, 200, "the process itself is alive");
    }
}
