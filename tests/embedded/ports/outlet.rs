//! Holds each path of an answer against each rule of the outlet.

use super::access::Closed;
use crate::{
    etcd::support::with_port,
    support::{eventually, get, level, put, scan, virtual_time},
};
use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use meridian::{
    env::{self, Clock as _},
    etcd::pb,
    proto::{
        batch::{Replies, Requests},
        frame,
        v1::{self, Consistency, Right, reply, request::Op},
    },
};
use std::time::Duration;
use tokio::time::sleep;
use tonic::Code;

const ROW_BYTES: usize = 4_000;
const MOMENT: Duration = Duration::from_millis(50);

/// What keeps an answer back after its request was admitted.
#[derive(Clone, Copy, PartialEq, Debug)]
enum Wait {
    Nothing,
    Quorum,
    Change,
}

struct Path {
    name: &'static str,
    method: &'static str,
    message: Bytes,
    waits_for: Wait,
}

/// Each request is answered with the row `row`.
fn paths(partition: u64) -> Vec<Path> {
    let path = |name, method, message, waits_for| Path { name, method, message, waits_for };
    let in_pipeline = |name, is_routed: bool, op, waits_for| {
        let route = is_routed.then_some(v1::Route { partition, tokens: None });
        let requests = Requests::of(&[v1::Request { id: 1, deadline_ms: 60_000, route, op: Some(op) }]);
        path(name, "meridian.v1.Kv/Pipeline", frame::framed(&requests), waits_for)
    };
    let read = get("default", "row", None);
    let write = v1::PutRequest { return_previous: true, ..put("default", "row", &"v".repeat(ROW_BYTES)) };
    let page = frame::framed(&scan("default", None));
    let weak_read = get("default", "row", level(Consistency::Eventual));
    let range = pb::RangeRequest { key: "row".into(), ..Default::default() };
    vec![
        path("a unary read", "meridian.v1.Kv/Get", frame::framed(&read), Wait::Quorum),
        path("a unary write", "meridian.v1.Kv/Put", frame::framed(&write), Wait::Quorum),
        path("a unary page", "meridian.v1.Kv/Scan", page.clone(), Wait::Quorum),
        path("a stream of pages", "meridian.v1.Kv/ScanStream", page, Wait::Quorum),
        path("a watch", "meridian.v1.Kv/WatchRows", frame::framed(&v1::WatchRowsRequest::default()), Wait::Change),
        in_pipeline("a read at once", true, Op::Get(weak_read), Wait::Nothing),
        in_pipeline("a read after a shared check", true, Op::Get(read.clone()), Wait::Quorum),
        in_pipeline("a shared write", true, Op::Put(write.clone()), Wait::Quorum),
        in_pipeline("a job", true, Op::Scan(scan("default", None)), Wait::Quorum),
        in_pipeline("a read without a route", false, Op::Get(read), Wait::Quorum),
        in_pipeline("a write without a route", false, Op::Put(write), Wait::Quorum),
        path("a range of etcd's API", "etcdserverpb.KV/Range", frame::framed(&range), Wait::Quorum),
    ]
}

/// Two nodes, so that a quorum takes a round trip.
struct Bench {
    closed: Closed,
    partition: u64,
}

impl Bench {
    async fn start() -> Self {
        let closed = Closed::start_with(2, with_port()).await;
        let partition = closed.admin.admin().partitions("default").await.unwrap().partitions[0].id;
        let bench = Self { closed, partition };
        bench.write_row().await;

        let put = pb::PutRequest { key: "row".into(), value: vec![b'v'; ROW_BYTES].into(), ..Default::default() };
        let message = frame::framed(&put);
        let path = Path { name: "the store", method: "etcdserverpb.KV/Put", message, waits_for: Wait::Nothing };
        let token = bench.closed.add("owner", &[(Right::Admin, "*", "")]).await;
        assert_eq!(path.code_of(path.send(bench.connect(&path, 0, 1 << 20).await, &token)).await, Code::Ok);
        bench
    }

    async fn write_row(&self) {
        self.closed.admin.keyspace("default").put("row", vec![b'v'; ROW_BYTES]).await.unwrap();
    }

    async fn leader(&self) -> usize {
        self.write_row().await;
        let leads = |index: &usize| {
            let node = self.closed.cluster.node(*index).unwrap().node().unwrap();
            node.partition(meridian::key::PartitionId(self.partition)).unwrap().group().is_leader()
        };
        eventually("a leader", async || (0..2).find(leads)).await
    }

    /// A new connection, which takes this many bytes of an answer.
    async fn connect(&self, path: &Path, node: usize, window: u32) -> SendRequest<Bytes> {
        let cluster = &self.closed.cluster;
        let address =
            if path.is_etcd() { cluster.etcd_addresses()[node].to_string() } else { cluster.addresses()[node].clone() };
        let socket = self.closed.stream_to(&address).await.unwrap();
        let (calls, connection) =
            h2::client::Builder::new().initial_window_size(window).handshake(socket).await.unwrap();
        env::spawn(connection);
        calls
    }
}

impl Path {
    fn is_etcd(&self) -> bool {
        self.method.starts_with("etcd")
    }

    fn send(&self, mut calls: SendRequest<Bytes>, token: &str) -> ResponseFuture {
        let head =
            http::Request::post(format!("https://node/{}", self.method)).header("content-type", "application/grpc");
        let head = if self.is_etcd() {
            head.header("token", token)
        } else {
            head.header("authorization", format!("Bearer {token}"))
        };
        let (answer, mut body) = calls.send_request(head.body(()).unwrap(), false).unwrap();
        body.send_data(self.message.clone(), true).unwrap();
        answer
    }

    /// The code of the first answer that has the row or is an error.
    async fn code_of(&self, answer: ResponseFuture) -> Code {
        let code_in = |headers: &http::HeaderMap| Some(Code::from_bytes(headers.get("grpc-status")?.as_bytes()));
        let (head, mut body) = answer.await.unwrap().into_parts();
        let mut bytes = Vec::new();
        while let Some(piece) = body.data().await {
            bytes.extend(piece.unwrap());
            if bytes.len() >= ROW_BYTES {
                return Code::Ok;
            }
        }

        if self.method.ends_with("Pipeline")
            && !bytes.is_empty()
            && let Some(reply::Result::Error(error)) =
                Replies::of_pieces(vec![bytes.split_off(frame::PREFIX_BYTES).into()]).items().unwrap().remove(0).result
        {
            return error.code.into();
        }
        code_in(&body.trailers().await.unwrap().unwrap_or(head.headers)).unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn each_path_counts_the_bytes_of_an_unread_answer() {
    let _time = virtual_time();
    let bench = Bench::start().await;
    let token = bench.closed.add("user", &[(Right::Admin, "*", "")]).await;
    for path in paths(bench.partition) {
        let leader = bench.leader().await;
        let node = bench.closed.cluster.node(leader).unwrap().node().unwrap();
        let held = || node.response_budget().used().0 as usize;
        eventually("the budget is empty", async || (held() == 0).then_some(())).await;

        let _unread = path.send(bench.connect(&path, leader, 200).await, &token);
        sleep(10 * MOMENT).await;
        bench.write_row().await;
        sleep(10 * MOMENT).await;
        assert!(held() >= ROW_BYTES, "{}: {} bytes", path.name, held());
    }
}

#[tokio::test(start_paused = true)]
async fn each_path_refuses_and_counts_an_answer_whose_token_has_expired() {
    let time = virtual_time();
    let bench = Bench::start().await;
    for (number, path) in paths(bench.partition).into_iter().enumerate() {
        let user = format!("user{number}");
        let token = bench.closed.add(&user, &[(Right::Admin, "*", "")]).await;
        let expires = env::clock().wall_ms() + 5_000;
        bench.closed.change(&user, |user| user.tokens[0].expires_unix_ms = expires).await;
        let leader = bench.leader().await;
        let responder = bench.closed.cluster.node(leader).unwrap().responder().unwrap();

        // The request arrives just before the token expires. A quorum answers only afterwards.
        sleep(Duration::from_millis(expires - env::clock().wall_ms()) - 2 * MOMENT).await;
        let calls = bench.connect(&path, leader, 1 << 20).await;
        time.set_delay(MOMENT);
        sleep(if path.waits_for == Wait::Nothing { 2 * MOMENT } else { MOMENT / 2 }).await;
        let failures_before = responder.request_counts().all_failures();
        let answer = path.send(calls, &token);
        let go_on = async {
            if path.waits_for == Wait::Change {
                sleep(4 * MOMENT).await;
                bench.write_row().await;
            }
        };
        let (code, ()) = tokio::join!(path.code_of(answer), go_on);
        let failures = responder.request_counts().all_failures() - failures_before;

        assert_eq!(code, Code::Unauthenticated, "{}", path.name);
        // That path cannot wait, so its call is refused before it begins.
        assert_eq!(failures, u64::from(path.waits_for != Wait::Nothing), "{}", path.name);
        time.set_delay(Duration::from_millis(1));
    }
}
