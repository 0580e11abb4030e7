//! Encrypted clusters, and what happens to callers who may not speak with them.

use crate::{
    pki::{NODE, Pki, Wanted},
    support::{PATIENCE, channel, eventually, start_dev, virtual_time},
};
use futures_util::TryStreamExt as _;
use meridian::{
    client::{Builder, Client, ErrorKind},
    env::net,
    node::config::{NodeConfig, Storage},
    proto::{
        error_of,
        internal::{DigestsRequest, internode_client::InternodeClient},
    },
    server::{
        self,
        dev::{DevCluster, DevConfig},
    },
    tls::{Certificates, NODE_NAME, Paths, Protocol},
};
use std::{path::PathBuf, time::Duration};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::timeout,
};

/// A cluster of three nodes, on disk or in memory, with or without certificates.
async fn start(data: Option<&TempDir>, tls_dir: Option<PathBuf>) -> DevCluster {
    let template = NodeConfig { tls_dir, ..NodeConfig::default() };
    let config = DevConfig { data: data.map(|data| data.path().to_owned()), template, ..DevConfig::default() };
    start_dev(config).await
}

fn client(cluster: &DevCluster) -> Builder {
    let builder = Client::builder(cluster.addresses()).deadline(PATIENCE);
    builder.connect_deadline(PATIENCE).refused_deadline(Duration::ZERO)
}

/// In both directions, and for frames as well as for gRPC, nobody gets through without the right certificate.
#[tokio::test(start_paused = true)]
async fn only_holders_of_a_node_certificate_act_as_nodes() {
    let _time = virtual_time();
    let pki = Pki::new();
    let cluster = start(None, Some(pki.issue("node", NODE))).await;
    let ca_file = pki.path("ca.crt");
    let error = client(&cluster).ca_file(&ca_file).connect().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthenticated, "{error}");
    let admin = client(&cluster).tls_dir(pki.path("node")).connect().await.unwrap();
    assert!(!admin.admin().init(1).await.unwrap().created, "there is a cluster");

    let address = &cluster.addresses()[0];
    let stranger = Certificates::of_client(Paths { folder: None, ca_file: Some(ca_file.clone()) }, NODE_NAME).unwrap();
    // A certificate of the same CA, but for a user.
    let folder = Some(pki.issue("user", Wanted { name: "shop.example", ..NODE }));
    let user = Certificates::of_client(Paths { folder, ca_file: Some(ca_file) }, "shop.example").unwrap();
    for (caller, protocol) in [(&stranger, Protocol::Frames), (&user, Protocol::Frames), (&user, Protocol::Grpc)] {
        let stream = net::Stream::connect(address).await.unwrap();
        // The user calls the node by the only name in its certificate.
        let Ok(mut stream) = caller.connect(stream, "node.meridian:7170", protocol).await else { continue };
        let _refused = stream.write_all(b"meridian").await;
        let read = timeout(PATIENCE, stream.read(&mut [0; 64])).await.expect("the node closes the connection");
        assert!(matches!(read, Ok(0) | Err(_)), "{protocol:?}: {read:?}");
    }
    let answer = plain_internode(address).await;
    assert!(answer.is_err(), "{answer:?}");
    cluster.stop().await;
}

/// Calls a method that is for nodes over a plain connection.
async fn plain_internode(address: &str) -> Result<usize, String> {
    let mut node = InternodeClient::new(channel(address).await.map_err(|error| error.to_string())?);
    let digests = node.digests(DigestsRequest {}).await.map_err(|status| error_of(&status).to_string())?;
    Ok(digests.into_inner().replicas.len())
}

/// Otherwise the second process could form a cluster of its own beside the one that it cannot talk to.
#[tokio::test(start_paused = true)]
async fn two_processes_of_which_one_uses_tls_never_form_two_clusters() {
    let _time = virtual_time();
    let pki = Pki::new();
    let folder = pki.issue("node", NODE);
    for (first, second, advice) in
        [(Some(&folder), None, "start this node with --tls"), (None, Some(&folder), "start it with --tls")]
    {
        let template = NodeConfig { tls_dir: first.cloned(), ..NodeConfig::default() };
        let cluster = start_dev(DevConfig { nodes: 1, replicas: 1, template, ..DevConfig::default() }).await;
        let any_port = "127.0.0.1:0".parse().unwrap();
        let process = server::start(NodeConfig {
            storage: Storage::Memory,
            listen: any_port,
            http: any_port,
            join: cluster.addresses(),
            tls_dir: second.cloned(),
            ..NodeConfig::default()
        });
        let process = process.await.unwrap();
        let error = process.init(1).await.unwrap_err();
        assert!(error.message.contains(advice), "{error}");
        process.stop().await;
        cluster.stop().await;
    }
}

/// A web page can make a browser send HTTP/1.1 to any port, with a body that it chooses.
#[tokio::test(start_paused = true)]
async fn other_protocols_at_the_port_change_nothing() {
    let _time = virtual_time();
    let recorded = |name: &str| std::fs::read(format!("tests/released/0.8/{name}")).unwrap();
    let hello = recorded("hello.bin");
    let length = (hello.len() as u32).to_be_bytes();
    let body = [b"meridian".as_slice(), &length, &hello, &recorded("frames.bin")].concat();
    let head = format!("POST /meridian.v1.Admin/Init HTTP/1.1\r\nHost: n1\r\nContent-Length: {}\r\n\r\n", body.len());
    let request = [head.as_bytes(), &body].concat();
    let pki = Pki::new();
    for tls_dir in [None, Some(pki.issue("node", NODE))] {
        let is_encrypted = tls_dir.is_some();
        let cluster = start(None, tls_dir.clone()).await;
        let builder = client(&cluster);
        let builder = if is_encrypted { builder.tls_dir(pki.path("node")) } else { builder };
        let users = builder.connect().await.unwrap();
        users.keyspace("default").put("k", "v").await.unwrap();
        for bytes in [request.as_slice(), b"*1\r\n$8\r\nFLUSHALL\r\n", &body] {
            let mut stream = net::Stream::connect(&cluster.addresses()[0]).await.unwrap();
            // The node may close the connection before it has taken everything.
            let _refused = stream.write_all(bytes).await;
            let _refused = stream.shutdown().await;
            let mut answer = Vec::new();
            let _reset = timeout(PATIENCE, stream.read_to_end(&mut answer)).await.expect("the node closes it");
            let answer = String::from_utf8_lossy(&answer);
            assert!(!answer.contains("200 OK"), "{answer}");
            let told = answer.contains("accepts only encrypted connections");
            assert!(told || !is_encrypted || answer.is_empty(), "{answer}");
        }
        cluster.healthy().await.unwrap();
        let row = eventually("the row", async || users.keyspace("default").get("k").await.ok()?).await;
        assert_eq!(row.value, "v");
        cluster.stop().await;
    }
}

mod real_clock {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_encrypted_cluster_keeps_its_rows_and_refuses_plain_clients() {
        let (pki, data) = (Pki::new(), TempDir::new().unwrap());
        let mut cluster = start(Some(&data), Some(pki.issue("node", NODE))).await;
        let users = client(&cluster).tls_dir(pki.path("node")).connect().await.unwrap();
        let rows = users.keyspace("default");
        // More than fits into one TLS record, and into what a connection encrypts at once.
        let value = "v".repeat(300_000);
        for key in ["a", "b", "c"] {
            rows.put(key, value.clone()).await.unwrap();
        }
        let found: Vec<_> = rows.scan(..).rows().try_collect().await.unwrap();
        assert!(found.len() == 3 && found.iter().all(|row| row.value == value));

        for index in 0..3 {
            cluster.kill(index);
            cluster.restart(index).await.unwrap();
            cluster.healthy().await.unwrap();
            let row = rows.get("b").await.unwrap().unwrap();
            assert_eq!(row.value, value);
        }

        let error = client(&cluster).connect().await.unwrap_err();
        assert!(error.message().contains("accepts only encrypted connections (TLS)"), "{error}");
        let foreign = Pki::new();
        let error = client(&cluster).ca_file(foreign.path("ca.crt")).connect().await.unwrap_err();
        assert!(error.message().contains("its certificate was not issued by a CA in ca.crt"), "{error}");
        let error = client(&cluster).ca_file(pki.path("nothing.crt")).connect().await.unwrap_err();
        assert!(error.kind() == ErrorKind::InvalidField && error.message().contains("nothing.crt"), "{error}");
        cluster.stop().await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
    async fn a_plain_cluster_gets_certificates_one_node_after_the_other() {
        let (pki, data) = (Pki::new(), TempDir::new().unwrap());
        let folder = pki.issue("node", NODE);
        let mut cluster = start(Some(&data), None).await;
        let old = client(&cluster).connect().await.unwrap();
        old.keyspace("default").put("k", "0").await.unwrap();
        let error = old.admin().require_tls(false).await.unwrap_err();
        assert!(error.message().contains("n1 has no certificate: start it with --tls"), "{error}");
        for index in 0..3 {
            cluster.stop_node(index).await;
            cluster.configure(index, |config| config.tls_dir = Some(folder.clone()));
            cluster.restart(index).await.unwrap();
            cluster.healthy().await.unwrap();
            assert_eq!(old.keyspace("default").increment("k", 1).await.unwrap().number, Some(index as i64 + 1));
        }
        let new = client(&cluster).ca_file(pki.path("ca.crt")).connect().await.unwrap();
        assert_eq!(new.keyspace("default").get("k").await.unwrap().unwrap().value, "3");
        assert_eq!(old.keyspace("default").get("k").await.unwrap().unwrap().value, "3", "plain clients still work");
        plain_internode(&cluster.addresses()[0]).await.unwrap();

        let error = new.admin().require_tls(false).await.unwrap_err();
        let clients = "clients were connected to n1 without TLS in the last minute, from 127.0.0.1";
        assert!(error.message().contains(clients), "{error}");
        assert!(new.admin().require_tls(true).await.unwrap() && !new.admin().require_tls(false).await.unwrap());
        // Requests that the nodes have accepted already are still answered.
        let refused = async || old.keyspace("default").get("k").deadline(Duration::from_secs(2)).await.err();
        eventually("plain connections end", refused).await;
        for index in 0..3 {
            cluster.kill(index);
            cluster.restart(index).await.unwrap();
            cluster.healthy().await.unwrap();
            let address = &cluster.addresses()[index];
            assert!(plain_internode(address).await.is_err(), "after a restart, too");
        }
        assert_eq!(new.keyspace("default").get("k").await.unwrap().unwrap().value, "3");
        cluster.stop().await;
    }
}
