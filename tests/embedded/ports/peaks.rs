//! Clients that ask for more memory than a node has left.

use crate::etcd::support::with_port;
use crate::support::{Cluster, eventually, get, put, scan, virtual_time};
use bytes::Bytes;
use futures_util::{StreamExt as _, future::join_all, stream};
use h2::{
    SendStream,
    client::{ResponseFuture, SendRequest},
};
use meridian::{
    env::net,
    key::PartitionId,
    node::{Budgets, Meter, Node},
    proto::{
        batch::Requests,
        frame,
        v1::{self, reply, request::Op},
    },
};
use std::{sync::Arc, time::Duration};
use tokio::{
    io::AsyncWriteExt as _,
    time::{Instant, sleep},
};

const MIB: u64 = 1 << 20;
const MB: usize = 1_000_000;
const SECOND: Duration = Duration::from_secs(1);

/// One node with the rows `large` and `medium`. It believes that its process nearly fills a container of 128 MiB.
async fn crowded() -> (Cluster, Arc<Node>) {
    crowded_among(1).await
}

/// The same for the first of several nodes.
async fn crowded_among(nodes: usize) -> (Cluster, Arc<Node>) {
    let cluster = Cluster::start_with(nodes, 1, with_port()).await;
    for (key, bytes) in [("large", MB / 2), ("medium", 20_000)] {
        cluster.kv(0).await.put(put("default", key, &"v".repeat(bytes))).await.unwrap();
    }

    // The node first looks at the real machine.
    sleep(SECOND).await;
    let node = cluster.dev.node(0).unwrap().node().unwrap();
    let requests = Arc::clone(node.request_budget());
    let answers = Arc::clone(node.response_budget());
    let read = Arc::new(move || Some(90 * MIB + requests.used().0 + answers.used().0));
    node.resize_memory(&Budgets {
        memory_bytes_max: Some(100 * MIB),
        process_bytes_max: Some(128 * MIB),
        ..Budgets::default()
    });
    node.measure_process(Meter { read, read_files: None, is_alone: true });
    sleep(5 * SECOND).await;
    assert!(node.request_budget().used().1 < 6 * MIB && node.response_budget().used().1 < 9 * MIB);
    (cluster, node)
}

async fn serves_modest_clients(cluster: &Cluster) {
    let began = Instant::now();
    let mut kv = cluster.kv(0).await;
    kv.put(put("default", "small", "v")).await.unwrap();
    kv.put(put("default", "medium", &"v".repeat(20_000))).await.unwrap();
    kv.get(get("default", "medium", None)).await.unwrap();
    assert!(began.elapsed() < SECOND / 10);
}

async fn all_bytes_return(node: &Node) {
    let is_free = || node.request_budget().used().0 + node.response_budget().used().0 == 0;
    eventually("all bytes are back", async || is_free().then_some(())).await;
}

/// A connection whose streams take 64 KiB of their answers until they are read.
async fn connect(address: impl ToString) -> SendRequest<Bytes> {
    let socket = net::Stream::connect(address.to_string()).await.unwrap();
    let (calls, connection) =
        h2::client::Builder::new().initial_connection_window_size(1 << 30).handshake(socket).await.unwrap();
    meridian::env::spawn(connection);
    calls
}

fn head(path: &str) -> http::Request<()> {
    http::Request::post(format!("http://node{path}")).header("content-type", "application/grpc").body(()).unwrap()
}

/// Sends a whole request, and waits for the headers of its answer.
async fn call(calls: &mut SendRequest<Bytes>, method: &str, message: Bytes) -> Result<h2::RecvStream, h2::Error> {
    let (answer, mut body) = calls.send_request(head(&format!("/meridian.v1.Kv/{method}")), false)?;
    body.send_data(message, true)?;
    Ok(answer.await?.into_body())
}

/// Keeps a connection busy in both directions, for a minute at most. Returns the seconds until the node has closed it.
async fn seconds_until_closed(mut calls: SendRequest<Bytes>) -> usize {
    for second in 0..60 {
        let written = call(&mut calls, "Put", frame::framed(&put("default", "busy", &"v".repeat(9_000)))).await;
        if written.and(call(&mut calls, "Get", frame::framed(&get("default", "busy", None))).await).is_err() {
            return second;
        }
        sleep(SECOND).await;
    }
    panic!("the connection stays open");
}

async fn doctor_tells_of_waiting_clients(cluster: &Cluster) -> bool {
    let findings = cluster.client().await.admin().diagnose(&[]).await.unwrap().findings;
    findings.iter().any(|finding| finding.kind == "clients_wait")
}

/// Creates a keyspace whose only replica is on the second node.
async fn keyspace_elsewhere(cluster: &Cluster) -> String {
    for name in (0..20).map(|number| format!("far{number}")) {
        cluster.create_split(&name, &[], 1).await;
        let partition = PartitionId(cluster.led(&name).await.id);
        if cluster.dev.node(1).unwrap().node().unwrap().partition(partition).is_some() {
            return name;
        }
    }
    panic!("all keyspaces are on the first node");
}

/// A put of 1 MB, of which the end was not sent.
struct BegunPut {
    body: SendStream<Bytes>,
    rest: Bytes,
    answer: ResponseFuture,
}

impl BegunPut {
    async fn new(cluster: &Cluster) -> Self {
        Self::on(&mut connect(&cluster.dev.addresses()[0]).await, "/meridian.v1.Kv/Put").await
    }

    /// Other methods cannot tell from its beginning that the message is a put.
    async fn on(calls: &mut SendRequest<Bytes>, path: &str) -> Self {
        Self::with_first(calls, path, MB - 10_000).await
    }

    async fn with_first(calls: &mut SendRequest<Bytes>, path: &str, bytes: usize) -> Self {
        let (answer, mut body) = calls.send_request(head(path), false).unwrap();
        let mut rest = frame::framed(&put("default", "sent", &"v".repeat(MB)));
        body.send_data(rest.split_to(bytes), false).unwrap();
        sleep(SECOND / 100).await;
        Self { body, rest, answer }
    }

    /// Sends the rest in this many seconds. Returns whether the node has answered.
    async fn finish(mut self, seconds: usize) -> bool {
        for piece in self.rest.chunks(self.rest.len().div_ceil(seconds)) {
            let _closed = self.body.send_data(self.rest.slice_ref(piece), false);
            sleep(SECOND).await;
        }
        let _closed = self.body.send_data(Bytes::new(), true);
        self.answer.await.is_ok()
    }
}

#[tokio::test(start_paused = true)]
async fn large_requests_wait_for_memory_and_those_that_have_arrived_keep_theirs() {
    let _time = virtual_time();
    let (cluster, node) = crowded().await;
    let mut puts = Vec::new();
    for _ in 0..20 {
        puts.push(BegunPut::new(&cluster).await);
    }
    assert_eq!(node.request_budget().used().0 / MB as u64, 1);

    let last = meridian::env::spawn(puts.pop().unwrap().finish(1));
    let others = meridian::env::spawn(join_all(puts.into_iter().map(|put| put.finish(8))));
    sleep(7 * SECOND).await;
    assert!(!last.is_finished(), "it has sent all, and is not read");
    assert!(doctor_tells_of_waiting_clients(&cluster).await);
    serves_modest_clients(&cluster).await;

    assert!(last.await.unwrap());
    assert_eq!(others.await.unwrap(), [true; 19]);
    all_bytes_return(&node).await;

    sleep(11 * SECOND).await;
    assert!(!doctor_tells_of_waiting_clients(&cluster).await);
}

#[tokio::test(start_paused = true)]
async fn slow_senders_do_not_hold_up_a_quick_one_and_all_finish() {
    let _time = virtual_time();
    let (cluster, node) = crowded().await;
    let mut slow = Vec::new();
    for _ in 0..4 {
        let calls = &mut connect(&cluster.dev.addresses()[0]).await;
        slow.push(meridian::env::spawn(BegunPut::with_first(calls, "/meridian.v1.Kv/Put", 1_000).await.finish(50)));
    }
    sleep(3 * SECOND).await;

    let began = Instant::now();
    cluster.kv(0).await.put(put("default", "quick", &"v".repeat(MB))).await.unwrap();
    assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
    for put in slow {
        assert!(put.await.unwrap());
    }
    all_bytes_return(&node).await;
}

#[tokio::test(start_paused = true)]
async fn a_sender_that_has_stopped_loses_its_connection_only_if_another_waits() {
    let _time = virtual_time();
    let (cluster, node) = crowded().await;
    let stopped = BegunPut::new(&cluster).await;
    sleep(60 * SECOND).await;
    assert_eq!(node.request_budget().used().0 / MB as u64, 1);

    cluster.client().await.keyspace("default").put("other", vec![0; MB]).deadline(8 * SECOND).await.unwrap();
    assert!(!stopped.finish(1).await);
    all_bytes_return(&node).await;
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_without_routes_keeps_to_its_share_and_gets_all_answers_when_it_reads() {
    let _time = virtual_time();
    let (cluster, node) = crowded().await;
    let request =
        |id| v1::Request { id, deadline_ms: 60_000, route: None, op: Some(Op::Get(get("default", "large", None))) };
    let gets = Requests::of(&Vec::from_iter((0..100).map(request)));
    let unread = cluster.kv(0).await.pipeline(stream::iter([gets])).await.unwrap().into_inner();
    sleep(10 * SECOND).await;
    assert!((MIB..4 * MIB).contains(&node.response_budget().used().0));
    serves_modest_clients(&cluster).await;

    let replies = unread.map(|message| message.unwrap().items().unwrap()).concat().await;
    assert_eq!(replies.iter().filter(|reply| matches!(reply.result, Some(reply::Result::Get(_)))).count(), 100);
    all_bytes_return(&node).await;
}

#[tokio::test(start_paused = true)]
async fn scans_that_nobody_reads_get_short_pages_and_lose_no_row() {
    const ROWS: usize = 1_000;
    let _time = virtual_time();
    let (cluster, node) = crowded().await;
    cluster.create_split("rows", &["5", "7"], 1).await;
    let mut kv = cluster.kv(0).await;
    for row in 0..ROWS {
        kv.put(put("rows", &format!("{row:03}"), &"v".repeat(8_000))).await.unwrap();
    }

    let mut scans = Vec::new();
    for _ in 0..16 {
        scans.push(cluster.kv(0).await.scan_stream(scan("rows", None)).await.unwrap().into_inner());
    }
    sleep(10 * SECOND).await;
    assert!((MIB..8 * MIB).contains(&node.response_budget().used().0), "{:?}", node.response_budget().used());
    serves_modest_clients(&cluster).await;

    for pages in scans {
        let rows = pages.map(|page| page.unwrap().rows).concat().await;
        assert!(rows.into_iter().map(|row| row.key).eq((0..ROWS).map(|row| format!("{row:03}"))));
    }
    all_bytes_return(&node).await;
}

#[tokio::test(start_paused = true)]
async fn a_client_that_uses_up_the_memory_for_answers_and_reads_none_loses_its_connection() {
    let _time = virtual_time();
    let (cluster, node) = crowded().await;
    let mut kv = cluster.kv(0).await;
    let mut unread = Vec::new();
    for _ in 0..60 {
        unread.push(kv.scan_stream(scan("default", None)).await.unwrap());
    }
    sleep(SECOND).await;
    assert!(!node.response_budget().has_room());

    // The errors of the scans that have found no room count as progress.
    sleep(10 * SECOND).await;
    assert_eq!(node.response_budget().used().0, 0);
    serves_modest_clients(&cluster).await;
}

#[tokio::test(start_paused = true)]
async fn large_requests_reserve_their_memory_at_every_port() {
    let _time = virtual_time();
    let (cluster, node) = crowded().await;
    let own = cluster.dev.addresses()[0].to_string();
    let of_etcd = cluster.dev.etcd_addresses()[0].to_string();

    for (address, path) in [
        (&own, "/meridian.v1.Kv/Pipeline"),
        (&own, "/meridian.v1.Admin/CreateKeyspace"),
        (&of_etcd, "/etcdserverpb.KV/Put"),
        (&of_etcd, "/etcdserverpb.Watch/Watch"),
    ] {
        let begun = BegunPut::on(&mut connect(address).await, path).await;
        sleep(SECOND).await;
        assert_eq!(node.request_budget().used().0 / MB as u64, 1, "{path}");
        drop(begun);
        all_bytes_return(&node).await;
    }

    let mut json = net::Stream::connect(of_etcd).await.unwrap();
    json.write_all(b"POST /v3/kv/put HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1000000\r\n\r\n{").await.unwrap();
    sleep(SECOND).await;
    assert_eq!(node.request_budget().used().0, MB as u64);
}

#[tokio::test(start_paused = true)]
async fn a_busy_connection_does_not_protect_a_request_that_has_stopped() {
    let _time = virtual_time();
    let (cluster, node) = crowded().await;
    let mut calls = connect(&cluster.dev.addresses()[0]).await;
    let _stopped = BegunPut::on(&mut calls, "/meridian.v1.Kv/Put").await;
    let waiting = meridian::env::spawn(BegunPut::new(&cluster).await.finish(1));

    assert!((14..17).contains(&seconds_until_closed(calls).await));
    assert!(waiting.await.unwrap());
    all_bytes_return(&node).await;
}

#[tokio::test(start_paused = true)]
async fn a_busy_connection_does_not_protect_answers_that_nobody_reads() {
    let _time = virtual_time();
    let (cluster, node) = crowded().await;
    let mut calls = connect(&cluster.dev.addresses()[0]).await;
    let mut unread = Vec::new();
    while node.response_budget().has_room() {
        unread.push(call(&mut calls, "Get", frame::framed(&get("default", "large", None))).await.unwrap());
        assert!(unread.len() < 30);
    }

    assert!((14..17).contains(&seconds_until_closed(calls).await));
    all_bytes_return(&node).await;
}

#[tokio::test(start_paused = true)]
async fn a_large_write_counts_while_it_waits_for_another_node() {
    let _time = virtual_time();
    let (mut cluster, node) = crowded_among(2).await;
    let write = put(&keyspace_elsewhere(&cluster).await, "k", &"v".repeat(MB * 2 / 3));
    let in_pipeline = Requests::of(&[v1::Request { op: Some(Op::Put(write.clone())), ..Default::default() }]);
    let mut kv = cluster.kv(0).await;
    cluster.dev.kill(1);

    let _replies = kv.pipeline(stream::iter([in_pipeline])).await.unwrap();
    meridian::env::spawn(async move { kv.put(write).await });
    sleep(SECOND / 4).await;
    assert!(node.request_budget().used().0 > MB as u64);
    all_bytes_return(&node).await;
}

#[tokio::test(start_paused = true)]
async fn a_large_row_of_another_node_waits_for_memory_and_a_small_one_does_not() {
    let _time = virtual_time();
    let (cluster, node) = crowded_among(2).await;
    let far = keyspace_elsewhere(&cluster).await;
    let mut kv = cluster.kv(0).await;
    for (key, bytes) in [("large", MB), ("medium", 20_000)] {
        kv.put(put(&far, key, &"v".repeat(bytes))).await.unwrap();
    }

    let mut held = node.response_budget().hold();
    held.set(10 * MIB);
    assert!(kv.get(get(&far, "medium", None)).await.unwrap().into_inner().found);
    let large = meridian::env::spawn(async move { kv.get(get(&far, "large", None)).await });
    sleep(SECOND).await;
    assert!(!large.is_finished());

    drop(held);
    assert_eq!(large.await.unwrap().unwrap().into_inner().row.unwrap().value.len(), MB);
}

#[tokio::test(start_paused = true)]
async fn a_library_that_reads_its_answers_gets_a_medium_row_beside_the_unread_answers_of_others() {
    let _time = virtual_time();
    let (cluster, node) = crowded().await;
    let rows = cluster.client().await.keyspace("default");
    let mut held = node.response_budget().hold();
    held.set(10 * MIB);

    rows.get("medium").deadline(SECOND).await.unwrap().unwrap();
    rows.get("large").deadline(SECOND).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn small_writes_go_on_while_a_waiting_crowd_keeps_the_process_above_its_ceiling() {
    let _time = virtual_time();
    let (cluster, node) = crowded().await;
    let puts = join_all((0..3).map(|_| BegunPut::new(&cluster))).await;
    meridian::env::spawn(join_all(puts.into_iter().map(|put| put.finish(20))));
    node.measure_process(Meter { read: Arc::new(|| Some(110 * MIB)), read_files: None, is_alone: true });

    sleep(10 * SECOND).await;
    serves_modest_clients(&cluster).await;
}
