//! The pipeline and the client library with a small server on the loopback.

use super::{pending::index_of, *};
use crate::{Client, Consistency};
use bytes::Bytes;
use futures_util::{TryStreamExt as _, future::BoxFuture, stream::BoxStream};
use meridian_base::feature::Level;
use meridian_proto::stream::{BYTES_MAX_HEADER, MAP_CONFIRMED_HEADER, MAP_VERSION_HEADER, PASS_TO_HEADER};
use std::{
    net::SocketAddr,
    sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    task::{Context, Poll},
};
use tokio::{net::TcpListener, task::JoinHandle};
use tonic::{
    Request, Response, Status, Streaming,
    body::Body,
    server::{Grpc, NamedService},
};
use tonic_prost::ProstCodec;
use v1::{
    reply, request,
    topology_server::{Topology, TopologyServer},
};

/// Answers a get with the key as the value. Never answers for keys that begin with "silent".
#[derive(Default)]
struct Server {
    messages: AtomicUsize,
    requests: AtomicUsize,
    /// Whether to end the stream instead of answering, unless its requests are for another node.
    closes: AtomicBool,
    /// Whether to answer the requests of a message in reverse order.
    reverse: AtomicBool,
    /// How long the node takes to open a stream of requests or of maps, because it is busy.
    busy_ms: AtomicU64,
    /// The port of the node according to the map.
    port: AtomicU64,
    /// Whether its map is from before an upgrade: it has version 1, and a level that is too low.
    is_behind: tokio::sync::watch::Sender<bool>,
    /// Whether the node has no contact with the placement driver.
    is_cut_off: AtomicBool,
    /// Whether the node belongs to another cluster.
    is_stranger: AtomicBool,
    /// For each request that came in a pipeline for another node, or without its partition: that node, and the partition.
    passed_on: Mutex<Vec<(Option<String>, Option<u64>)>>,
    /// The number of each write that came.
    writes: Mutex<Vec<u64>>,
}

impl Server {
    async fn be_busy(&self) {
        tokio::time::sleep(Duration::from_millis(self.busy_ms.load(Ordering::Relaxed))).await;
    }
}

#[derive(Clone, Default)]
struct Handle(Arc<Server>);

fn answer(request: v1::Request) -> Option<v1::Reply> {
    let result = match request.op? {
        request::Op::Get(get) if get.key.starts_with(b"silent") => return None,
        request::Op::Get(get) => {
            let row = v1::Row { key: get.key.clone(), value: get.key, version: 1, ..Default::default() };
            reply::Result::Get(v1::GetReply { found: true, row: Some(row), read: None })
        }
        request::Op::OpenSession(_) => reply::Result::OpenSession(v1::OpenSessionReply {
            client_id: vec![1; 16].into(),
            opened: 1,
            clock_unchecked: false,
        }),
        request::Op::Put(put) => {
            assert_eq!(put.session.expect("a write carries a session").client_id, vec![1; 16]);
            reply::Result::Write(v1::WriteReply { applied: true, version: 9, ..Default::default() })
        }
        request::Op::Scan(scan) => {
            let packed_rows = proto::rows::pack(&[v1::Row { key: "a".into(), ..Default::default() }]);
            let covered = Some(v1::Covered { range: scan.range, tokens: None });
            reply::Result::Scan(v1::ScanReply { packed_rows, covered, ..Default::default() })
        }
        other => panic!("not used in tests: {other:?}"),
    };
    Some(v1::Reply { id: request.id, result: Some(result) })
}

type Answers<T> = Result<Response<BoxStream<'static, Result<T, Status>>>, Status>;

/// The service `Kv`, with only the method that the client library calls.
impl tower::Service<http::Request<Body>> for Handle {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let handle = self.clone();
        let method = tower::service_fn(move |messages| handle.clone().pipeline(messages));
        Box::pin(async { Ok(Grpc::new(ProstCodec::<Replies, Requests>::default()).streaming(method, request).await) })
    }
}

impl NamedService for Handle {
    const NAME: &str = v1::kv_server::SERVICE_NAME;
}

impl Handle {
    async fn pipeline(self, messages: Request<Streaming<Requests>>) -> Answers<Replies> {
        self.0.be_busy().await;
        let server = Arc::clone(&self.0);
        let pass_to = messages.metadata().get(PASS_TO_HEADER).map(|node| node.to_str().unwrap().to_owned());
        let replies = messages.into_inner().map(move |message| {
            let requests = message?.items().map_err(|error| Status::internal(error.to_string()))?;
            for request in &requests {
                let partition = request.route.map(|route| route.partition);
                if pass_to.is_some() || partition.is_none() {
                    server.passed_on.lock().push((pass_to.clone(), partition));
                }
                if let Some(request::Op::Put(v1::PutRequest { session: Some(session), .. })) = &request.op {
                    server.writes.lock().push(session.sequence);
                }
            }
            server.messages.fetch_add(1, Ordering::Relaxed);
            server.requests.fetch_add(requests.len(), Ordering::Relaxed);
            if server.closes.load(Ordering::Relaxed) && pass_to.is_none() {
                return Err(Status::unavailable("closing"));
            }
            let mut replies: Vec<v1::Reply> = requests.into_iter().filter_map(answer).collect();
            if server.reverse.load(Ordering::Relaxed) {
                replies.reverse();
            }
            Ok(Replies::of(&replies))
        });
        Ok(Response::new(replies.boxed()))
    }
}

#[tonic::async_trait]
impl Topology for Handle {
    type WatchStream = BoxStream<'static, Result<v1::TopologyUpdate, Status>>;

    async fn watch(&self, _: Request<v1::WatchRequest>) -> Answers<v1::TopologyUpdate> {
        self.0.be_busy().await;
        let address = format!("127.0.0.1:{}", self.0.port.load(Ordering::Relaxed));
        let update = v1::TopologyUpdate {
            map_version: 2,
            feature_level: Level::OLDEST.number(),
            full: true,
            cluster_id: if self.0.is_stranger.load(Ordering::Relaxed) { "other" } else { "c" }.into(),
            nodes: vec![v1::Node { id: 1, address, ..Default::default() }],
            keyspaces: vec![v1::Keyspace { id: 1, name: "default".into(), ..Default::default() }],
            partitions: vec![v1::Partition {
                id: 1,
                keyspace: 1,
                replicas: vec![v1::Replica { replica: 1, node: 1 }],
                leader: 1,
                term: 1,
                ..Default::default()
            }],
            ..Default::default()
        };
        let mut is_behind = self.0.is_behind.subscribe();
        let feature_level = Level::OLDEST.number() - 1;
        let old = is_behind.borrow().then(|| v1::TopologyUpdate { map_version: 1, feature_level, ..update.clone() });
        let current = futures_util::stream::once(async move {
            is_behind.wait_for(|is_behind| !is_behind).await.unwrap();
            update
        });
        let updates = futures_util::stream::iter(old).chain(current).map(Ok).chain(futures_util::stream::pending());
        let mut answer = Response::new(updates.boxed());
        answer.metadata_mut().insert(BYTES_MAX_HEADER, (8_u32 << 20).into());
        Ok(answer)
    }

    async fn list_endpoints(
        &self,
        _: Request<v1::ListEndpointsRequest>,
    ) -> Result<Response<v1::ListEndpointsReply>, Status> {
        let version = if *self.0.is_behind.borrow() { 1_u32 } else { 2 };
        let is_confirmed = !self.0.is_cut_off.load(Ordering::Relaxed);
        let mut answer = Response::new(v1::ListEndpointsReply::default());
        answer.metadata_mut().insert(MAP_VERSION_HEADER, version.into());
        answer.metadata_mut().insert(MAP_CONFIRMED_HEADER, is_confirmed.to_string().parse().unwrap());
        Ok(answer)
    }

    async fn list_leaders(&self, _: Request<v1::ListLeadersRequest>) -> Result<Response<v1::ListLeadersReply>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn list_partitions(
        &self,
        _: Request<v1::ListPartitionsRequest>,
    ) -> Result<Response<v1::ListPartitionsReply>, Status> {
        Ok(Response::new(v1::ListPartitionsReply::default()))
    }

    async fn locate(&self, _: Request<v1::LocateRequest>) -> Result<Response<v1::LocateReply>, Status> {
        Err(Status::unimplemented(""))
    }
}

async fn serve(at: &str) -> (Arc<Server>, SocketAddr, JoinHandle<()>) {
    let server = Arc::<Server>::default();
    let (address, serving) = serve_also(&server, at).await;
    server.port.store(address.port().into(), Ordering::Relaxed);
    (server, address, serving)
}

/// Lets a server answer at another address, too.
async fn serve_also(server: &Arc<Server>, at: &str) -> (SocketAddr, JoinHandle<()>) {
    let listener = TcpListener::bind(at).await.unwrap();
    let (address, handle) = (listener.local_addr().unwrap(), Handle(Arc::clone(server)));
    let serving = env::spawn(async move {
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let mut router = tonic::transport::Server::builder();
        let router = router.add_service(handle.clone()).add_service(TopologyServer::new(handle));
        router.serve_with_incoming(incoming).await.unwrap();
    });
    (address, serving)
}

fn get(key: impl Into<Bytes>) -> Vec<u8> {
    let get = v1::GetRequest { key: key.into(), ..Default::default() };
    batch::request_body(None, Some(&op::Op::Get(get)))
}

fn value_of(reply: v1::Reply) -> Bytes {
    match reply.result {
        Some(reply::Result::Get(get)) => get.row.unwrap().value,
        other => panic!("{other:?}"),
    }
}

fn within_ms(ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(ms)
}

#[tokio::test]
async fn requests_that_wait_go_out_together_and_get_their_own_answers() {
    let (server, address, _serving) = serve("127.0.0.1:0").await;
    server.reverse.store(true, Ordering::Relaxed);
    let pipeline = Pipeline::new(&address.to_string()).unwrap();
    let calls = (0..500).map(|n| {
        let pipeline = &pipeline;
        async move {
            let key = format!("key {n}");
            let reply = pipeline.call(get(key.clone()), within_ms(5_000)).await.unwrap();
            assert_eq!(value_of(reply), key);
        }
    });
    futures_util::future::join_all(calls).await;
    assert_eq!(server.requests.load(Ordering::Relaxed), 500);
    assert!(server.messages.load(Ordering::Relaxed) < 50, "{:?}", server.messages);
    assert!(pipeline.shared.state.lock().pending.requests.is_empty());
}

#[tokio::test]
async fn a_bundle_is_one_message_and_frees_its_slots_when_it_is_answered_or_given_up() {
    let (server, address, _serving) = serve("127.0.0.1:0").await;
    server.reverse.store(true, Ordering::Relaxed);
    let pipeline = Arc::new(Pipeline::new(&address.to_string()).unwrap());
    let send = |bodies| Arc::clone(&pipeline).send_bundle(bodies, within_ms(60_000));
    assert!(send(vec![Vec::new(); IN_FLIGHT_MAX + 1]).is_none());
    let mut sent = send((0..500).map(|n| get(n.to_string())).chain([get("silent")]).collect()).unwrap();
    let silent = sent.pop();
    for (n, request) in sent.into_iter().enumerate() {
        assert_eq!(value_of(request.reply().await.unwrap().into()), n.to_string());
    }
    assert_eq!(server.messages.load(Ordering::Relaxed), 1);
    drop(silent);
    assert!(pipeline.shared.state.lock().pending.requests.is_empty());
    assert_eq!(pipeline.shared.slots.available_permits(), IN_FLIGHT_MAX);
}

#[tokio::test]
async fn a_deadline_frees_the_request_and_says_whether_it_was_sent() {
    let (_server, address, _serving) = serve("127.0.0.1:0").await;
    let pipeline = Pipeline::new(&address.to_string()).unwrap();
    let error = pipeline.call(get("silent"), within_ms(300)).await.unwrap_err();
    assert_eq!((error.kind(), error.outcome), (ErrorKind::DeadlineExceeded, Some(Outcome::Unknown)));
    assert!(pipeline.shared.state.lock().pending.requests.is_empty());
    // The kernel accepts connections to this listener, and nothing ever answers on them.
    let dead = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let pipeline = Pipeline::new(&dead.local_addr().unwrap().to_string()).unwrap();
    let error = pipeline.call(get("a"), within_ms(100)).await.unwrap_err();
    assert_eq!((error.kind(), error.outcome), (ErrorKind::DeadlineExceeded, Some(Outcome::NotApplied)));
}

#[tokio::test]
async fn a_lost_connection_fails_what_was_sent_as_unknown_and_is_made_again() {
    let (server, address, _serving) = serve("127.0.0.1:0").await;
    let pipeline = Pipeline::new(&address.to_string()).unwrap();
    server.closes.store(true, Ordering::Relaxed);
    let error = pipeline.call(get("a"), within_ms(5_000)).await.unwrap_err();
    assert_eq!((error.kind(), error.outcome), (ErrorKind::Unreachable, Some(Outcome::Unknown)));
    server.closes.store(false, Ordering::Relaxed);
    let error = pipeline.call(get("a"), within_ms(5_000)).await.unwrap_err();
    assert_eq!((error.kind(), error.outcome), (ErrorKind::Unreachable, Some(Outcome::NotApplied)), "not tried at once");
    tokio::time::sleep(DOWN_FOR).await;
    assert_eq!(value_of(pipeline.call(get("a"), within_ms(5_000)).await.unwrap()), "a");
}

#[tokio::test]
async fn a_refused_connection_is_not_applied() {
    let unused = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let pipeline = Pipeline::new(&unused.to_string()).unwrap();
    let error = pipeline.call(get("a"), within_ms(5_000)).await.unwrap_err();
    assert_eq!((error.kind(), error.outcome), (ErrorKind::Unreachable, Some(Outcome::NotApplied)));
    assert!(Pipeline::new("nonsense").is_err() && Pipeline::new("host:99999").is_err());
}

fn queued(shared: &Shared, body: Vec<u8>) -> Queued {
    Queued { bytes: body.len(), id: shared.begin(body, within_ms(1_000)).unwrap().id }
}

#[tokio::test]
async fn requests_whose_callers_have_given_up_are_not_sent() {
    let shared = Shared::new(1);
    let mut batch = vec![queued(&shared, get("a")), queued(&shared, get("b"))];
    let (given_up, waits) = (batch[0].id, batch[1].id);
    drop(RemoveOnDrop { shared: &shared, id: Some(given_up) });
    let (count, message) = shared.next_message(&mut batch).unwrap();
    let requests = message.items().unwrap();
    assert_eq!((count, requests.len(), requests[0].id), (1, 1, waits));
    let left_ms = u128::from(requests[0].deadline_ms);
    assert!((1..=1_000).contains(&left_ms), "the node learns how much time is left: {left_ms} ms");
    assert!(shared.next_message(&mut batch).is_none());
}

#[tokio::test(start_paused = true)]
async fn a_request_is_not_sent_after_its_deadline_even_if_the_timer_is_late() {
    let shared = Shared::new(1);
    let mut batch = vec![queued(&shared, get("a"))];
    tokio::time::advance(Duration::from_secs(3)).await;
    assert!(shared.next_message(&mut batch).is_none());
    assert!(shared.take_late()[0].unsent.is_some(), "so it fails as not applied");
}

#[test]
fn a_late_answer_is_ignored() {
    let (mut pending, deadline) = (PendingRequests::default(), Instant::now());
    let gone = pending.add(Vec::new(), deadline, reminder::channel().0);
    assert!(pending.remove(gone).is_some());
    let next = pending.add(Vec::new(), deadline, reminder::channel().0);
    assert_eq!(index_of(next), index_of(gone), "an index is used again");
    assert!(pending.remove(gone).is_none() && pending.find(next).is_some());
}

#[tokio::test]
async fn messages_are_limited_by_bytes() {
    let shared = Shared::new(1);
    let mut batch: Vec<Queued> = (0..5).map(|_| queued(&shared, get(vec![0; MESSAGE_BYTES / 2]))).collect();
    let mut sizes = Vec::new();
    while let Some((count, _)) = shared.next_message(&mut batch) {
        sizes.push(count);
    }
    assert_eq!(sizes, [2, 2, 1]);
    // With the small request before it, the large one would make a message that nodes refuse.
    let mut batch: Vec<Queued> =
        [1, query::MESSAGE_BYTES_MAX - 60].map(|bytes| queued(&shared, get(vec![0; bytes]))).into();
    assert_eq!(shared.next_message(&mut batch).unwrap().0, 1);
    assert!(shared.next_message(&mut batch).unwrap().1.items().is_ok());
}

#[tokio::test]
async fn the_library_works_over_the_wire() {
    let (_server, address, _serving) = serve("127.0.0.1:0").await;
    let client = Client::connect([address.to_string()]).await.unwrap();
    let default = client.keyspace("");
    let row = default.get("hello").consistency(Consistency::Lease).await.unwrap().unwrap();
    assert_eq!((row.key.as_ref(), row.value.as_ref()), (b"hello".as_ref(), b"hello".as_ref()));
    let written = default.put("a", "b").if_absent().return_previous().await.unwrap();
    assert!(written.applied && written.version == 9 && written.previous.is_none());
    let rows: Vec<_> = default.scan("a".."b").limit(10).rows().try_collect().await.unwrap();
    assert_eq!(rows.len(), 1);
    let error = default.scan("b".."a").await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::RangeInverted, None));
    let session = client.session();
    assert!(default.get("x").session(&session).await.unwrap().is_some());
}

/// The client reaches the only node at another address than the one in the map, as with `docker -p` or `ssh -L`.
#[tokio::test]
async fn requests_for_a_node_that_cannot_be_reached_go_through_the_one_that_sends_the_map() {
    let (server, address, _serving) = serve("127.0.0.1:0").await;
    let unused = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    server.port.store(unused.port().into(), Ordering::Relaxed);
    let client = Client::connect([address.to_string()]).await.unwrap();
    let default = client.keyspace("default");
    assert!(default.put("a", "b").await.unwrap().applied);
    assert_eq!(default.get("hello").await.unwrap().unwrap().value, "hello");
    assert_eq!(default.scan("a".."b").await.unwrap().len(), 1);
    let to_node = |partition| (Some("1".to_owned()), partition);
    assert_eq!(*server.passed_on.lock(), [to_node(None), to_node(Some(1)), to_node(Some(1)), to_node(Some(1))]);
}

#[tokio::test]
async fn a_write_that_takes_another_way_keeps_its_number() {
    let (server, _, _serving) = serve("127.0.0.1:0").await;
    let (forwarded, _also) = serve_also(&server, "127.0.0.1:0").await;
    let client = Client::connect([forwarded.to_string()]).await.unwrap();
    let default = client.keyspace("default");
    assert!(default.put("a", "b").await.unwrap().applied);
    assert_eq!(*server.passed_on.lock(), [(None, None)], "only the session needs no partition");
    // The node receives the write, and then the connection is lost.
    server.closes.store(true, Ordering::Relaxed);
    assert!(default.put("a", "c").await.unwrap().applied);
    assert_eq!(server.passed_on.lock().last(), Some(&(Some("1".to_owned()), Some(1))));
    let writes = server.writes.lock();
    assert!(writes.len() >= 3 && writes[0] == 1 && writes[1..].iter().all(|number| *number == 2), "{writes:?}");
}

#[tokio::test]
async fn requests_that_no_node_accepts_are_refused_before_they_are_sent() {
    let (server, address, _serving) = serve("127.0.0.1:0").await;
    let client = Client::connect([address.to_string()]).await.unwrap();
    let default = client.keyspace("default");
    assert!(default.put("a", "b").await.unwrap().applied);
    let (sent, large) = (server.requests.load(Ordering::Relaxed), || vec![7; 9 << 20]);
    let refused = |error: crate::Error| {
        assert!(matches!(error.outcome(), None | Some(Outcome::NotApplied)), "{error}");
        error.kind()
    };
    assert_eq!(refused(default.put("a", large()).await.unwrap_err()), ErrorKind::ValueTooLarge);
    let expected = crate::Expected::Absent;
    assert_eq!(refused(default.compare_and_set("a", expected, large()).await.unwrap_err()), ErrorKind::ValueTooLarge);
    assert_eq!(refused(default.get(large()).await.unwrap_err()), ErrorKind::KeyTooLarge);
    assert_eq!(refused(default.delete(large()).await.unwrap_err()), ErrorKind::KeyTooLarge);
    assert_eq!(refused(default.scan(large()..).await.unwrap_err()), ErrorKind::KeyTooLarge);
    assert_eq!(refused(default.count(large()..).await.unwrap_err()), ErrorKind::KeyTooLarge);
    assert_eq!(refused(default.delete_range(large()..).await.unwrap_err()), ErrorKind::KeyTooLarge);
    assert_eq!(refused(default.get_many([large()]).await.unwrap_err()), ErrorKind::BatchTooLarge);
    assert_eq!(refused(default.batch().put("a", large()).atomic().await.unwrap_err()), ErrorKind::ValueTooLarge);
    let many = (0..10).fold(default.batch(), |batch, n| batch.put(format!("{n}"), vec![7; 1 << 20]));
    assert_eq!(refused(many.atomic().await.unwrap_err()), ErrorKind::BatchTooLarge);
    let failed = default.batch().put("b", "c").put("a", large()).await.unwrap_err();
    assert_eq!(refused(failed.items::<crate::RawKeys>().remove(1).unwrap_err()), ErrorKind::ValueTooLarge);
    assert_eq!(server.requests.load(Ordering::Relaxed), sent + 1, "only the small item of the last batch");
}

#[tokio::test]
async fn an_address_without_a_node_is_named_in_the_error() {
    let unused = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let client = Client::builder([unused.to_string()]).connect_deadline(Duration::from_millis(200)).connect().await;
    let error = client.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unreachable);
    assert!(error.message().contains(&unused.to_string()), "{error}");
    let none: [String; 0] = [];
    assert_eq!(Client::connect(none).await.unwrap_err().kind(), ErrorKind::InvalidField);
}

#[tokio::test]
async fn a_node_that_needs_longer_than_the_first_limit_is_reached_in_the_end() {
    let (server, address, _serving) = serve("127.0.0.1:0").await;
    let patience = Duration::from_secs(60);
    let slow = ConnectLimit::FIRST.step().as_millis() as u64 * 5 / 4;
    server.busy_ms.store(slow, Ordering::Relaxed);
    let pipeline = Pipeline::new(&address.to_string()).unwrap();
    let requests = async {
        while pipeline.call(get("a"), Instant::now() + patience).await.is_err() {
            tokio::time::sleep(DOWN_FOR).await;
        }
    };
    timeout(patience, requests).await.expect("the pipeline gives a busy node more time");

    // A map may take two steps.
    server.busy_ms.store(slow * 2, Ordering::Relaxed);
    Client::builder([address.to_string()]).connect_deadline(patience).connect().await.unwrap();
}

#[tokio::test]
async fn a_call_waits_for_its_only_replica_if_that_is_too_busy_for_the_first_limit() {
    let (server, address, _serving) = serve("127.0.0.1:0").await;
    let client = Client::connect([address.to_string()]).await.unwrap();
    let slow = ConnectLimit::FIRST.step() * 5 / 4;
    server.busy_ms.store(slow.as_millis() as u64, Ordering::Relaxed);

    let began = Instant::now();
    client.keyspace("default").get("a").deadline(Duration::from_secs(60)).await.unwrap();
    assert!(began.elapsed() >= slow, "the call has opened the pipeline");
}

#[tokio::test]
async fn a_stranger_behind_a_proxy_that_hides_the_health_check_gets_no_request() {
    let (stranger, taken, _also) = serve("127.0.0.1:0").await;
    stranger.is_stranger.store(true, Ordering::Relaxed);
    let (server, tunnel, _serving) = serve("127.0.0.1:0").await;
    server.port.store(taken.port().into(), Ordering::Relaxed);
    let client = Client::connect([tunnel.to_string()]).await.unwrap();
    assert!(client.keyspace("default").put("a", "b").await.unwrap().applied);
    assert_eq!(stranger.requests.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn below_the_oldest_level_only_administration_works_until_the_cluster_is_upgraded() {
    let (server, address, _serving) = serve("127.0.0.1:0").await;
    server.is_behind.send_replace(true);
    let client = Client::connect([address.to_string()]).await.unwrap();
    let default = client.keyspace("default");

    let error = default.increment("a", 1).ttl(Duration::from_secs(9)).await.unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::VersionMismatch, Some(Outcome::NotApplied)));
    assert!(error.message().contains("`meridian cluster upgrade`"), "{error}");
    let errors = [
        default.get("a").await.unwrap_err(),
        default.scan("a".."b").await.unwrap_err(),
        client.keyspace("unknown").get("a").await.unwrap_err(),
        client.lease(Duration::from_secs(9)).await.unwrap_err(),
    ];
    assert_eq!(errors.map(|error| error.kind()), [ErrorKind::VersionMismatch; 4]);
    assert_eq!(server.requests.load(Ordering::Relaxed), 0);
    client.admin().partitions("default").await.unwrap();

    // The new map is still on its way when the write begins.
    server.is_behind.send_replace(false);
    assert!(default.put("a", "b").await.unwrap().applied);
}

#[tokio::test]
async fn a_node_that_has_missed_the_upgrade_does_not_fail_a_client() {
    let (stale, stale_address, _also) = serve("127.0.0.1:0").await;
    let (current, current_address, _serving) = serve("127.0.0.1:0").await;
    stale.is_behind.send_replace(true);
    stale.is_cut_off.store(true, Ordering::Relaxed);
    stale.port.store(current_address.port().into(), Ordering::Relaxed);
    let client = Client::connect([stale_address.to_string()]).await.unwrap();
    assert!(client.admin().map().feature_level() < Level::OLDEST);

    assert!(client.keyspace("default").put("a", "b").await.unwrap().applied);
    assert_eq!(*current.writes.lock(), [1]);
}
