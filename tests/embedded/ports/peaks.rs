//! Clients that ask for more memory than a node has left.

use crate::support::{Cluster, eventually, get, put, scan, virtual_time};
use bytes::Bytes;
use futures_util::{StreamExt as _, future::join_all, stream};
use h2::{SendStream, client::ResponseFuture};
use meridian::{
    env::net,
    node::{Budgets, Meter, Node},
    proto::{
        batch::Requests,
        frame,
        v1::{self, reply, request::Op},
    },
};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, sleep};

const MIB: u64 = 1 << 20;
const MB: usize = 1_000_000;
const SECOND: Duration = Duration::from_secs(1);

/// One node with the rows `large` and `medium`. It believes that its process nearly fills a container of 128 MiB.
async fn crowded() -> (Cluster, Arc<Node>) {
    let cluster = Cluster::start(1, 1).await;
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
    assert!(node.request_budget().used().1 < 5 * MIB && node.response_budget().used().1 < 9 * MIB);
    (cluster, node)
}

async fn serves_modest_clients(cluster: &Cluster) {
    let began = Instant::now();
    let mut kv = cluster.kv(0).await;
    kv.put(put("default", "small", "v")).await.unwrap();
    kv.get(get("default", "medium", None)).await.unwrap();
    assert!(began.elapsed() < SECOND / 10);
}

async fn all_bytes_return(node: &Node) {
    let is_free = || node.request_budget().used().0 + node.response_budget().used().0 == 0;
    eventually("all bytes are back", async || is_free().then_some(())).await;
}

/// A put of 1 MB on a connection of its own, of which only the beginning was sent.
struct BegunPut {
    body: SendStream<Bytes>,
    rest: Bytes,
    answer: ResponseFuture,
}

impl BegunPut {
    async fn new(cluster: &Cluster) -> Self {
        let socket = net::Stream::connect(cluster.dev.addresses()[0].as_str()).await.unwrap();
        let (mut calls, connection) = h2::client::handshake(socket).await.unwrap();
        meridian::env::spawn(connection);

        let head = http::Request::post("http://node/meridian.v1.Kv/Put").header("content-type", "application/grpc");
        let (answer, mut body) = calls.send_request(head.body(()).unwrap(), false).unwrap();
        let mut rest = frame::framed(&put("default", "sent", &"v".repeat(MB)));
        body.send_data(rest.split_to(1_000), false).unwrap();
        sleep(SECOND / 100).await;
        Self { body, rest, answer }
    }

    /// Sends the rest in this many seconds. Returns whether the node has answered.
    async fn finish(mut self, seconds: usize) -> bool {
        for piece in self.rest.chunks(MB / seconds) {
            let _closed = self.body.send_data(self.rest.slice_ref(piece), false);
            sleep(SECOND).await;
        }
        let _closed = self.body.send_data(Bytes::new(), true);
        self.answer.await.is_ok()
    }
}

#[tokio::test(start_paused = true)]
async fn large_requests_wait_for_memory_and_slow_senders_keep_theirs() {
    let _time = virtual_time();
    let (cluster, node) = crowded().await;
    let mut puts = Vec::new();
    for _ in 0..20 {
        puts.push(BegunPut::new(&cluster).await);
    }
    assert_eq!(node.request_budget().used().0 / MB as u64, 3);

    let last = meridian::env::spawn(puts.pop().unwrap().finish(1));
    let others = meridian::env::spawn(join_all(puts.into_iter().map(|put| put.finish(8))));
    sleep(7 * SECOND).await;
    assert!(!last.is_finished(), "it has sent all, and is not read");
    serves_modest_clients(&cluster).await;

    assert!(last.await.unwrap());
    assert_eq!(others.await.unwrap(), [true; 19]);
    all_bytes_return(&node).await;
}

#[tokio::test(start_paused = true)]
async fn a_sender_that_has_stopped_loses_its_connection_only_if_another_waits() {
    let _time = virtual_time();
    let (cluster, node) = crowded().await;
    let stopped = join_all((0..3).map(|_| BegunPut::new(&cluster))).await;
    sleep(60 * SECOND).await;
    assert_eq!(node.request_budget().used().0 / MB as u64, 3);

    cluster.client().await.keyspace("default").put("other", vec![0; MB]).deadline(8 * SECOND).await.unwrap();
    assert!(join_all(stopped.into_iter().map(|put| put.finish(1))).await.contains(&false));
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
