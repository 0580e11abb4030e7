//! How calls of the client library end in an outage, and what they leave behind.

use crate::support::{Cluster, PATIENCE, channel, eventually, get, virtual_time};
use futures_util::{FutureExt as _, StreamExt as _};
use meridian::{
    client::{Client, Error, ErrorKind, Expected, Outcome, Transaction},
    env::{self, Scope, net},
    node::config::{NodeConfig, Storage},
    proto::v1::{self, kv_client::KvClient},
    server::{self, ServerHandle},
};
use std::{future::IntoFuture, net::SocketAddr, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split},
    sync::watch,
    time::{sleep, timeout},
};

const SECOND: Duration = Duration::from_secs(1);
const LONG_LEASE: Duration = Duration::from_secs(600);

/// The state of the links between clients and nodes.
#[derive(Clone, Copy, PartialEq)]
enum Link {
    Up,
    /// All connections are closed, new ones too.
    Down,
    /// All bytes wait.
    Frozen,
    /// Requests arrive, and answers wait.
    Deaf,
}

/// A cluster whose nodes have the addresses of relays.
struct Relayed {
    nodes: Vec<ServerHandle>,
    addresses: Vec<String>,
    link: watch::Sender<Link>,
}

impl Relayed {
    async fn start(count: u32) -> Self {
        let mut this = Self { nodes: Vec::new(), addresses: Vec::new(), link: watch::Sender::new(Link::Up) };
        for _ in 0..count {
            let listener = net::Listener::on_loopback().unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let node = server::start(NodeConfig {
                listen: "127.0.0.1:0".parse().unwrap(),
                http: "127.0.0.1:0".parse().unwrap(),
                join: this.addresses.clone(),
                advertise: Some(address.clone()),
                storage: Storage::Memory,
                ..NodeConfig::default()
            });
            let node = node.await.unwrap();
            env::spawn(relay(listener, node.address(), this.link.subscribe()));
            if this.nodes.is_empty() {
                node.init(count).await.unwrap();
            }
            this.nodes.push(node);
            this.addresses.push(address);
        }
        let admin = this.client(PATIENCE).await.admin();
        let is_ready = |status: &v1::ClusterStatusReply| status.healthy && status.nodes.len() == this.nodes.len();
        eventually("a healthy cluster", async || admin.status().await.ok().filter(is_ready)).await;
        this
    }

    /// A client with a connection and a session for writes.
    async fn client(&self, deadline: Duration) -> Client {
        let client = Client::builder(self.addresses.clone()).deadline(deadline).connect().await.unwrap();
        let rows = client.keyspace("default");
        eventually("a first write", async || rows.put("first", "").await.ok()).await;
        rows.put("first", "").return_previous().await.unwrap();
        client
    }

    fn set(&self, link: Link) {
        self.link.send_replace(link);
    }

    /// Asks a node directly whether there is a row.
    async fn has(&self, key: &str) -> bool {
        let mut kv = KvClient::new(channel(self.nodes[0].address()).await.unwrap());
        kv.get(get("default", key, None)).await.unwrap().into_inner().found
    }

    async fn loses(&self, key: &str) {
        eventually(&format!("the deletion of {key}"), async || (!self.has(key).await).then_some(())).await;
    }
}

async fn relay(listener: net::Listener, to: SocketAddr, link: watch::Receiver<Link>) {
    loop {
        let (outside, _) = listener.accept().await.unwrap();
        env::spawn(relay_connection(outside, to, link.clone()));
    }
}

async fn relay_connection(mut outside: net::Stream, to: SocketAddr, mut link: watch::Receiver<Link>) -> Option<()> {
    let mut inside = net::Stream::connect(to).await.ok()?;
    // Connections between nodes begin with "meridian", those of clients with the "PRI" of HTTP/2.
    let mut first = [0];
    outside.peek(&mut first).await.ok()?;
    if first != *b"P" {
        return tokio::io::copy_bidirectional(&mut outside, &mut inside).await.ok().map(drop);
    }
    let (from_client, to_client) = split(outside);
    let (from_node, to_node) = split(inside);
    let requests = carry(from_client, to_node, link.clone(), &[Link::Up, Link::Deaf]);
    let answers = carry(from_node, to_client, link.clone(), &[Link::Up]);
    tokio::select! {
        biased;
        _ = link.wait_for(|link| *link == Link::Down) => None,
        ended = requests => ended,
        ended = answers => ended,
    }
}

/// Copies bytes while the link is in one of the states `open`.
async fn carry(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut link: watch::Receiver<Link>,
    open: &[Link],
) -> Option<()> {
    let mut bytes = vec![0; 16 << 10];
    loop {
        let length = from.read(&mut bytes).await.ok().filter(|length| *length > 0)?;
        link.wait_for(|link| open.contains(link)).await.ok()?;
        to.write_all(&bytes[..length]).await.ok()?;
    }
}

/// The error of a call that must end within its `limit`.
async fn fails_within<T>(limit: Duration, call: impl IntoFuture<Output = Result<T, Error>>) -> Error {
    let ended = timeout(limit + Duration::from_millis(10), call).await.expect("the call ends at its limit");
    ended.err().expect("the call fails")
}

#[tokio::test(start_paused = true)]
async fn calls_end_at_their_limits_while_no_node_answers() {
    let _time = virtual_time();
    let cluster = Relayed::start(1).await;
    let patient = cluster.client(PATIENCE).await;
    let hasty = cluster.client(SECOND).await;
    let without_session = Client::connect(cluster.addresses.clone()).await.unwrap().keyspace("default");
    let lease = patient.lease(LONG_LEASE).await.unwrap();
    cluster.set(Link::Frozen);
    for limit in [SECOND, 3 * SECOND] {
        let error = fails_within(limit, patient.lock("lock", &lease).within(limit)).await;
        assert_eq!((error.kind(), error.outcome()), (ErrorKind::DeadlineExceeded, Some(Outcome::NotApplied)));
    }
    fails_within(SECOND, hasty.lease(LONG_LEASE)).await;
    let _opens_session = env::spawn(without_session.put("a", "1").deadline(PATIENCE).into_future());
    sleep(SECOND / 10).await;
    let error = fails_within(SECOND / 2, without_session.put("b", "1").deadline(SECOND / 2)).await;
    assert_eq!(error.outcome(), Some(Outcome::NotApplied));
}

#[tokio::test(start_paused = true)]
async fn a_write_that_finds_no_connection_is_not_applied() {
    let _time = virtual_time();
    let cluster = Relayed::start(3).await;
    let rows = cluster.client(PATIENCE).await.keyspace("default");
    cluster.set(Link::Down);
    sleep(SECOND).await;
    cluster.set(Link::Frozen);
    for limit in (1..=12).map(|quarters| quarters * SECOND / 4) {
        let error = fails_within(limit, rows.put("unsent", "1").deadline(limit)).await;
        assert_eq!(error.outcome(), Some(Outcome::NotApplied), "{limit:?}: {error}");
    }
    timeout(SECOND / 2, rows.put("unsent", "1")).await.unwrap_err();
    timeout(SECOND / 2, rows.batch().put("unsent", "1").put("other", "1")).await.unwrap_err();
    cluster.set(Link::Up);
    eventually("a write", async || rows.put("later", "1").await.ok()).await;
    assert!(!cluster.has("unsent").await);
}

#[tokio::test(start_paused = true)]
async fn writes_that_wait_behind_a_full_link_are_not_sent_after_their_end() {
    let _time = virtual_time();
    let cluster = Relayed::start(1).await;
    let rows = cluster.client(PATIENCE).await.keyspace("default");
    cluster.set(Link::Frozen);
    // These exceed the window of HTTP/2, which no node can widen now.
    let large = (0..40).map(|n| rows.put(format!("large {n}"), vec![0; 1 << 20]).deadline(SECOND).into_future());
    let large = env::spawn(futures_util::future::join_all(large));
    sleep(SECOND / 10).await;
    timeout(SECOND / 10, rows.put("cancelled", "1")).await.unwrap_err();
    let error = fails_within(SECOND / 10, rows.put("expired", "1").deadline(SECOND / 10)).await;
    assert_eq!(error.outcome(), Some(Outcome::NotApplied));
    let outcomes = large.await.unwrap().into_iter().map(|written| written.unwrap_err().outcome());
    let sent = outcomes.filter(|outcome| *outcome == Some(Outcome::Unknown)).count();
    assert!((1..40).contains(&sent), "{sent}");
    cluster.set(Link::Up);
    rows.put("later", "1").await.unwrap();
    assert!(!cluster.has("cancelled").await && !cluster.has("expired").await && !cluster.has("large 39").await);
}

#[tokio::test(start_paused = true)]
async fn a_lock_that_nobody_holds_becomes_free_while_its_lease_lives_on() {
    let _time = virtual_time();
    let cluster = Relayed::start(1).await;
    let client = cluster.client(SECOND).await;
    let lease = eventually("a lease", async || client.lease(LONG_LEASE).await.ok()).await;
    let take = async |name: &'static str| client.lock(name, &lease).await.unwrap();
    let [failed, cancelled, dropped, kept] =
        [take("failed").await, take("cancelled").await, take("dropped").await, take("kept").await];
    cluster.set(Link::Deaf);
    let error = client.try_lock("unanswered", &lease).await.unwrap_err();
    assert_eq!(error.outcome(), Some(Outcome::Unknown));
    // The clean-up must not reach the node before the outage.
    cluster.set(Link::Frozen);
    assert!(cluster.has("unanswered").await);
    cluster.set(Link::Down);
    failed.unlock().await.unwrap_err();
    assert!(cancelled.unlock().now_or_never().is_none());
    std::thread::spawn(|| drop(dropped)).join().unwrap();
    sleep(30 * SECOND).await;
    cluster.set(Link::Up);
    for name in ["unanswered", "failed", "cancelled", "dropped"] {
        cluster.loses(name).await;
    }
    let again = take("unanswered").await;
    sleep(10 * SECOND).await;
    assert!(kept.release().await.unwrap() && again.release().await.unwrap(), "other rows of the lease stay");
}

#[tokio::test(start_paused = true)]
async fn a_lease_takes_no_further_lock_while_very_many_of_its_releases_fail() {
    let _time = virtual_time();
    let cluster = Relayed::start(1).await;
    let client = cluster.client(PATIENCE).await;
    let lease = client.lease(LONG_LEASE).await.unwrap();
    let guards = (0..1_024).map(|n| client.try_lock(format!("lock {n}"), &lease));
    let guards = futures_util::future::try_join_all(guards).await.unwrap();
    cluster.set(Link::Down);
    drop(guards);
    sleep(2 * SECOND).await;
    assert_eq!(client.try_lock("further", &lease).await.unwrap_err().kind(), ErrorKind::Overloaded);
    cluster.set(Link::Up);
    assert!(client.lock("further", &lease).within(PATIENCE).await.unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn a_waiter_whose_answer_is_late_finds_its_own_row() {
    let _time = virtual_time();
    let cluster = Relayed::start(1).await;
    let client = cluster.client(SECOND).await;
    let lease = eventually("a lease", async || client.lease(LONG_LEASE).await.ok()).await;
    let mut waiting = client.lock("lock", &lease).into_future();
    assert!((&mut waiting).now_or_never().is_none());
    // The answer to its read comes meanwhile. It writes when it is polled again.
    sleep(SECOND / 10).await;
    cluster.set(Link::Deaf);
    timeout(3 * SECOND / 2, &mut waiting).await.unwrap_err();
    cluster.set(Link::Up);
    let written = client.keyspace("default").get("lock").await.unwrap().unwrap();
    let guard = waiting.await.unwrap();
    assert_eq!(guard.version(), written.version);
    sleep(10 * SECOND).await;
    assert!(guard.release().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_lock_is_not_returned_if_its_answer_has_outlasted_the_lease() {
    let _time = virtual_time();
    let cluster = Relayed::start(1).await;
    let client = cluster.client(PATIENCE).await;
    let lease = client.lease(2 * SECOND).await.unwrap();
    let mut waiting = client.lock("waited", &lease).into_future();
    assert!((&mut waiting).now_or_never().is_none());
    sleep(SECOND / 10).await;
    cluster.set(Link::Deaf);
    let outage = async {
        sleep(SECOND / 10).await;
        assert!(cluster.has("tried").await && cluster.has("waited").await);
        cluster.loses("tried").await;
        cluster.set(Link::Up);
    };
    let (tried, waited, ()) = tokio::join!(client.try_lock("tried", &lease), waiting, outage);
    assert!(tried.unwrap().is_none());
    assert!(waited.unwrap_err().message().contains("the lease has ended"));
}

#[tokio::test(start_paused = true)]
async fn a_release_tells_whether_the_lock_was_lost() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    let lease = client.lease(LONG_LEASE).await.unwrap();
    let guard = client.lock("lock", &lease).await.unwrap();
    let loss = guard.loss();
    assert!(guard.release().await.unwrap());
    assert_eq!(loss.await, None);
    let guard = client.lock("lock", &lease).await.unwrap();
    client.keyspace("default").delete("lock").await.unwrap();
    assert!(guard.is_held() && !guard.release().await.unwrap(), "it has not noticed the loss before");
}

#[tokio::test(start_paused = true)]
async fn a_program_that_ends_after_close_has_finished_its_releases() {
    let _time = virtual_time();
    let cluster = Relayed::start(1).await;
    let holds_ranges = || {
        let partitions = cluster.nodes[0].node().unwrap().partitions();
        partitions.iter().any(|one| one.group().read(|machine, _| machine.store().holds_ranges()))
    };

    // Each has a program of its own, so that the wait for one does not cover another.
    for left in ["guard", "lease", "revocation", "scan"] {
        let program = Scope::random();
        let run = async {
            let client = cluster.client(SECOND).await;
            let rows = client.keyspace("default");
            let lease = eventually("a lease", async || client.lease(LONG_LEASE).await.ok()).await;
            let guard = client.lock(left, &lease).await.unwrap();
            rows.put(format!("{left}/leased"), "").lease(&lease).await.unwrap();

            match left {
                "guard" => drop(guard),
                "lease" => drop((guard, lease)),
                "revocation" => assert!(lease.revoke().now_or_never().is_none()),
                _ => {
                    let mut pages = rows.scan(..).page_rows(1).pages();
                    pages.next().await.unwrap().unwrap();
                    // A hold reaches the log with the next write.
                    rows.put("beside the scan", "").await.unwrap();
                    assert!(holds_ranges());
                }
            }
            client.close().await;
        };
        program.run(run).await;
        // This also ends the releases of all that the program has dropped after `close`.
        program.abort_all();

        match left {
            "guard" => cluster.loses(left).await,
            "scan" => {
                // A released hold lasts for five seconds, and any other for five minutes.
                sleep(20 * SECOND).await;
                cluster.client(SECOND).await;
                assert!(!holds_ranges());
            }
            _ => cluster.loses(&format!("{left}/leased")).await,
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_background_work_of_a_client_ends_when_it_is_dropped() {
    let _time = virtual_time();
    let cluster = Relayed::start(3).await;
    let program = Scope::random();
    let run = async {
        let client = cluster.client(SECOND).await;
        cluster.set(Link::Frozen);
        // The slow write makes the client dial and ping the other nodes.
        client.keyspace("default").put("a", "1").await.unwrap_err();
    };
    program.run(run).await;
    sleep(SECOND / 2).await;
    assert_eq!(program.live_tasks(), 0);
}

#[tokio::test(start_paused = true)]
async fn objects_of_another_cluster_are_refused_and_those_of_another_client_are_not() {
    let _time = virtual_time();
    let clusters = [Cluster::start(1, 1).await, Cluster::start(1, 1).await];
    let client = clusters[0].client().await;
    let rows = client.keyspace("default");
    for (cluster, is_other) in [(&clusters[1], true), (&clusters[0], false)] {
        let owner = cluster.client().await;
        let theirs = owner.keyspace("default");
        let lease = owner.lease(LONG_LEASE).await.unwrap();
        let guard = owner.lock("lock", &lease).await.unwrap();
        let mut results = vec![
            rows.put("leased", "1").lease(&lease).await.map(drop),
            client.lock("waited", &lease).await.map(drop),
            client.try_lock("tried", &lease).await.map(drop),
            client.mirror(theirs.watch(..)).await.map(drop),
            client.transaction(async |t| t.get(&theirs, "a").await.map(drop)).await,
            client.transaction(async |t| t.scan(&theirs, ..).await.map(drop)).await,
        ];
        let steps: [&dyn Fn(&Transaction); 6] = [
            &|t| drop(t.get(&theirs, "a").now_or_never()),
            &|t| t.put(&theirs, "a", "1"),
            &|t| t.put_for(&theirs, "a", "1", LONG_LEASE),
            &|t| t.delete(&theirs, "a"),
            &|t| t.require(&theirs, "none", Expected::Absent),
            &|t| t.require_lock(&guard),
        ];
        for step in steps {
            let body = async |t: Transaction| {
                t.put(&rows, "own", "1");
                step(&t);
                Ok(())
            };
            results.push(client.transaction(body).await);
        }
        let expected = is_other.then_some((ErrorKind::ClusterMismatch, Some(Outcome::NotApplied)));
        for (number, result) in results.into_iter().enumerate() {
            assert_eq!(result.err().map(|error| (error.kind(), error.outcome())), expected, "call {number}");
        }
        assert_eq!(rows.scan(..).await.unwrap().is_empty(), is_other);
    }
}
