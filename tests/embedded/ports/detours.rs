//! Clients that can connect to one node only: behind a firewall, or through a port that is forwarded to one node.

use crate::support::{eventually, virtual_time};
use futures_util::TryStreamExt as _;
use meridian::{
    client::Client,
    env::net,
    node::config::{NodeConfig, Storage},
    proto::v1,
    server::{self, ServerHandle},
};
use std::{
    net::SocketAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};
use tokio::io::copy_bidirectional;

/// The address that a node tells others. Once it is closed, only other nodes can connect there.
struct Gate {
    address: String,
    to: Arc<OnceLock<SocketAddr>>,
    is_closed: Arc<AtomicBool>,
}

impl Gate {
    async fn open() -> Self {
        let listener = net::Listener::on_loopback().unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (to, is_closed) = (Arc::<OnceLock<SocketAddr>>::default(), Arc::<AtomicBool>::default());
        let gate = Self { address, to: Arc::clone(&to), is_closed: Arc::clone(&is_closed) };
        meridian::env::spawn(async move {
            loop {
                let (outside, _) = listener.accept().await.unwrap();
                let (to, is_closed) = (to.get().copied(), Arc::clone(&is_closed));
                meridian::env::spawn(async move {
                    let Some(to) = to else { return };
                    // Connections between nodes begin with "meridian", those of clients with the "PRI" of HTTP/2.
                    let mut first = [0];
                    if outside.peek(&mut first).await.is_ok() && !(first == *b"P" && is_closed.load(Ordering::Relaxed))
                    {
                        let (mut outside, mut inside) = (outside, net::Stream::connect(to).await.unwrap());
                        let _ended = copy_bidirectional(&mut outside, &mut inside).await;
                    }
                });
            }
        });
        gate
    }
}

/// Starts three nodes behind gates, and waits until their cluster is healthy. Then closes the gates.
async fn behind_gates() -> Vec<ServerHandle> {
    let gates = [Gate::open().await, Gate::open().await, Gate::open().await];
    let mut nodes: Vec<ServerHandle> = Vec::new();
    for gate in &gates {
        let loopback = "127.0.0.1:0".parse().unwrap();
        let join = gates[..nodes.len()].iter().map(|gate| gate.address.clone()).collect();
        let advertise = Some(gate.address.clone());
        let node = NodeConfig { listen: loopback, http: loopback, join, advertise, ..NodeConfig::default() };
        let node = server::start(NodeConfig { storage: Storage::Memory, ..node }).await.unwrap();
        gate.to.set(node.address()).unwrap();
        if nodes.is_empty() {
            node.init(3).await.unwrap();
        }
        nodes.push(node);
    }
    let client = Client::connect([nodes[0].address().to_string()]).await.unwrap();
    eventually("a healthy cluster", async || {
        let status = client.admin().status().await.unwrap();
        (status.healthy && status.nodes.iter().filter(|node| node.alive).count() == 3).then_some(())
    })
    .await;
    gates.iter().for_each(|gate| gate.is_closed.store(true, Ordering::Relaxed));
    nodes
}

#[tokio::test(start_paused = true)]
async fn one_node_that_can_be_reached_is_enough_for_every_operation() {
    let _time = virtual_time();
    let nodes = behind_gates().await;
    let client = Client::connect([nodes[0].address().to_string()]).await.unwrap();
    let split_at = vec!["h".into(), "p".into()];
    let settings = v1::CreateKeyspaceRequest { name: "rows".into(), split_at, replicas: 1, ..Default::default() };
    client.admin().create_keyspace(settings).await.unwrap();
    let first = nodes[0].node().unwrap().id().0;
    let partitions = client.admin().partitions("rows").await.unwrap().partitions;
    assert!(partitions.iter().any(|partition| partition.replicas[0].node != first), "{partitions:?}");

    let rows = client.keyspace("rows");
    let mut events = rows.watch(..).events();
    events.started().await.unwrap();
    for key in ["a", "k", "z"] {
        assert!(rows.put(key, "1").if_absent().await.unwrap().applied);
        assert_eq!(events.try_next().await.unwrap().unwrap().key, key);
        assert_eq!(rows.increment(key, 1).await.unwrap().number, Some(2), "applied once");
        assert_eq!(events.try_next().await.unwrap().unwrap().value.unwrap(), "2");
        let written = client.transaction(async |t| {
            let value = t.get(&rows, key).await?.map(|row| row.value);
            t.put(&rows, key, [value.unwrap_or_default().as_ref(), b"!"].concat());
            Ok(())
        });
        written.await.unwrap();
        assert_eq!(events.try_next().await.unwrap().unwrap().value.unwrap(), "2!");
    }
    let found = rows.scan(..).await.unwrap();
    assert_eq!(found.iter().map(|row| row.value.as_ref()).collect::<Vec<_>>(), [b"2!"; 3]);
    assert_eq!(rows.get_many(["a", "k", "z"]).await.unwrap().iter().flatten().count(), 3);
    assert_eq!(rows.count("b"..).await.unwrap(), 2);
    let lease = client.lease(Duration::from_secs(10)).await.unwrap();
    client.lock("job", &lease).await.unwrap().unlock().await.unwrap();
    lease.revoke().await.unwrap();
    assert_eq!(rows.delete_range(..).await.unwrap(), 3);
    for node in nodes {
        node.stop().await;
    }
}
