use super::{
    super::{
        PROTOCOL_VERSION,
        endpoint::{CallError, Endpoint, Reply, Service, tests::Recorder},
        starts::Conflict,
    },
    connect::read_hello_reply,
    lane::{Phase, backoff},
    *,
};
use bytes::{Bytes, BytesMut};
use meridian_base::error::ErrorKind;
use std::{collections::BTreeMap, net::SocketAddr};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
    net::TcpListener,
    runtime::Runtime,
};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const SOON: Duration = Duration::from_secs(10);

/// A node with a runtime of its own. Dropping it is like a crash: its sockets close.
struct Node {
    endpoint: Arc<Endpoint>,
    transport: Arc<TcpTransport>,
    recorder: Arc<Recorder>,
    server: Arc<FrameServer>,
    address: SocketAddr,
    runtime: Option<Runtime>,
}

/// Listens on a port. When a node restarts, an outgoing connection of another process may use its old port for a
/// moment, because the system takes ports for both from the same range.
async fn listen(port: u16) -> TcpListener {
    let free = async {
        loop {
            match TcpListener::bind(("127.0.0.1", port)).await {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                    sleep(Duration::from_millis(20)).await;
                }
                bound => return bound.unwrap(),
            }
        }
    };
    timeout(Duration::from_secs(20), free).await.expect("the port is free again")
}

impl Node {
    fn start(cluster: &str, me: NodeId, port: u16) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let transport = runtime.block_on(async { TcpTransport::new(cluster, me, BTreeMap::new()) });
        let endpoint = Endpoint::new(me, transport.clone());
        let recorder = Arc::new(Recorder::default());
        for kind in [Kind::ClientRequest, Kind::RaftSnapshot] {
            endpoint.register(kind, recorder.clone());
        }
        let server = Arc::new(FrameServer::new(cluster, me, endpoint.clone(), transport.clone()));
        let listener = runtime.block_on(listen(port));
        let address = listener.local_addr().unwrap();
        let frames = Arc::clone(&server);
        runtime.block_on(async {
            env::spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    let frames = Arc::clone(&frames);
                    env::spawn(async move { frames.serve(stream, || ()).await });
                }
            });
        });
        Self { endpoint, transport, recorder, server, address, runtime: Some(runtime) }
    }

    fn knows(&self, node: NodeId, at: SocketAddr) {
        self.transport.set_addresses(&[(node, at.to_string())]);
    }

    fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().unwrap()
    }

    fn call(&self, to: NodeId, body: Bytes) -> Result<Bytes, CallError> {
        self.runtime().block_on(async { self.endpoint.call(to, Kind::ClientRequest, body, SOON).await })
    }

    /// Repeats a call until it is answered.
    fn call_until_answered(&self, to: NodeId, body: &'static str) {
        let answered = async {
            while self.endpoint.call(to, Kind::ClientRequest, body.into(), Duration::from_millis(500)).await.is_err() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        self.runtime().block_on(async { timeout(SOON, answered).await }).expect("an answer");
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.endpoint.close();
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn pair() -> (Node, Node) {
    let (a, b) = (Node::start("c", A, 0), Node::start("c", B, 0));
    a.knows(B, b.address);
    b.knows(A, a.address);
    (a, b)
}

#[test]
fn frames_arrive_in_order_and_are_answered() {
    let (a, b) = pair();
    let bodies: Vec<Bytes> =
        (0..5_000_u64).map(|n| [&n.to_be_bytes(), vec![7; n as usize % 999].as_slice()].concat().into()).collect();
    a.runtime().block_on(async {
        // In two parts, so that the queue never fills.
        for window in bodies.chunks(2_500) {
            let calls: Vec<_> =
                window.iter().map(|body| a.endpoint.call(B, Kind::ClientRequest, body.clone(), SOON)).collect();
            for (call, body) in calls.into_iter().zip(window) {
                assert_eq!(call.await.as_ref(), Ok(body));
            }
        }
    });
    assert!(*b.recorder.0.lock() == bodies);
    assert!(a.endpoint.last_contact(B).is_some() && b.endpoint.last_contact(A).is_some());
}

#[test]
fn an_idle_connection_is_closed_without_a_loss_and_the_next_frame_opens_another() {
    let (a, b) = pair();
    let mut lost = a.endpoint.lost_connections();
    assert_eq!(a.call(B, "first".into()), Ok("first".into()));
    let to_b = Arc::clone(&a.transport.peers.read()[&B].lane(LaneId::Normal).clone());
    let closed = async {
        while !matches!(to_b.state.lock().phase, Phase::Idle) {
            sleep(Duration::from_millis(50)).await;
        }
    };
    a.runtime().block_on(async { timeout(10 * IDLE_MAX, closed).await }).unwrap();
    assert_eq!(a.call(B, "second".into()), Ok("second".into()));
    assert!(lost.try_recv().is_err() && b.recorder.0.lock().len() == 2);
}

/// A node that was away for long connects to the others before they try to connect to it again.
#[test]
fn a_node_that_reconnects_is_answered_at_once() {
    let (a, b) = pair();
    let to_b = Arc::clone(&a.transport.peers.read()[&B].lane(LaneId::Normal).clone());
    to_b.state.lock().phase = Phase::Down(Instant::now() + Duration::from_secs(3_600));
    assert_eq!(a.call(B, "not now".into()), Err(CallError::NotConnected));
    assert_eq!(b.call(A, "back".into()), Ok("back".into()));
}

#[test]
fn a_call_fails_when_its_connection_ends() {
    struct Silent(mpsc::UnboundedSender<()>);
    impl Service for Silent {
        fn handle(&self, _from: NodeId, _body: Bytes, _reply: Reply) {
            self.0.send(()).unwrap();
        }
    }
    let (a, b) = pair();
    a.call_until_answered(B, "hello");
    let (arrived, mut arrivals) = mpsc::unbounded_channel();
    b.endpoint.register(Kind::DriverCommand, Arc::new(Silent(arrived)));
    let call = a.endpoint.call(B, Kind::DriverCommand, "no answer".into(), SOON);
    a.runtime().block_on(async {
        let call = env::spawn(call);
        arrivals.recv().await.unwrap();
        drop(b);
        assert_eq!(call.await.unwrap(), Err(CallError::Lost));
        // These calls are never sent, because nobody listens, and say so. Some of them make the transport try to
        // connect again.
        for _ in 0..20 {
            let late = a.endpoint.call(B, Kind::DriverCommand, "nobody there".into(), SOON).await;
            assert_eq!(late, Err(CallError::NotConnected));
            sleep(BACKOFF.0 / 4).await;
        }
    });
    assert_eq!(a.endpoint.calls_waiting(), 0);
}

#[test]
fn long_frames_are_sent_if_they_fit_into_the_queue() {
    let (a, _b) = pair();
    let long = Bytes::from(vec![1; 10 << 20]);
    assert!(a.call(B, long.clone()).unwrap() == long);
    let more_than_half = Bytes::from(vec![1; QUEUE_BYTES / 2]);
    assert_eq!(a.call(B, more_than_half.clone()), Err(CallError::QueueFull), "clients leave half of it to Raft");
    let raft = |body: Bytes| a.endpoint.cast(B, Kind::RaftAppend, body).map_err(CallError::from);
    assert_eq!(raft(more_than_half), Ok(()));
    assert_eq!(raft(vec![1; QUEUE_BYTES].into()), Err(CallError::QueueFull));
}

#[test]
fn snapshots_have_a_connection_of_their_own() {
    let (a, b) = pair();
    assert_eq!(a.call(B, "usual".into()), Ok("usual".into()));
    assert_eq!(b.server.lanes(), [(A, 0)]);
    let chunk = a.endpoint.call(B, Kind::RaftSnapshot, "bulk".into(), SOON);
    assert_eq!(a.runtime().block_on(chunk), Ok("bulk".into()));
    assert_eq!(b.server.lanes(), [(A, 0), (A, 1)]);
}

#[test]
fn a_restarted_node_is_connected_again() {
    let (a, b) = pair();
    assert_eq!(a.call(B, "one".into()), Ok("one".into()));
    let address = b.address;
    drop(b);
    let refused = async {
        while a.endpoint.call(B, Kind::ClientRequest, "lost".into(), Duration::from_millis(100)).await
            != Err(CallError::NotConnected)
        {}
    };
    a.runtime().block_on(async { timeout(SOON, refused).await }).expect("refused at once when down");
    assert_eq!(a.transport.last_error(B).unwrap().kind(), ErrorKind::Unreachable);
    let b = Node::start("c", B, address.port());
    b.knows(A, a.address);
    a.call_until_answered(B, "two");
    assert_eq!(a.transport.last_error(B), None);
    assert!(b.recorder.0.lock().iter().all(|body| body == "two"), "nothing old is sent on a new connection");
}

#[test]
fn a_node_with_a_new_address_is_connected_again() {
    let (a, b) = pair();
    a.call_until_answered(B, "one");
    drop(b);
    let moved = Node::start("c", B, 0);
    moved.knows(A, a.address);
    a.knows(B, moved.address);
    a.call_until_answered(B, "two");
    assert!(moved.recorder.0.lock().iter().all(|body| body == "two"));
}

#[test]
fn a_second_process_of_a_node_is_refused_while_the_first_one_runs() {
    let (a, b) = pair();
    b.call_until_answered(A, "first");
    let copy = Node::start("c", B, 0);
    copy.knows(A, a.address);
    let refused = async {
        loop {
            for (node, body) in [(&b, "first"), (&copy, "second")] {
                let _ = node.endpoint.cast(A, Kind::ClientRequest, body.into());
            }
            match copy.transport.last_error(A) {
                Some(error) => break error,
                None => sleep(Duration::from_millis(50)).await,
            }
        }
    };
    let error = copy.runtime().block_on(async { timeout(SOON, refused).await }).expect("refused");
    assert_eq!(Conflict::of(&error), Some(Conflict::Running), "{error}");
    assert!(a.recorder.0.lock().iter().all(|body| body == "first"));
}

#[test]
fn nodes_of_other_clusters_and_wrong_addresses_are_refused() {
    let (a, b) = pair();
    let stranger = Node::start("other", NodeId(3), 0);
    stranger.knows(B, b.address);
    a.knows(NodeId(9), b.address);
    for (node, to, kind, words) in [
        (&stranger, B, ErrorKind::ClusterMismatch, ["\"other\"", "\"c\""]),
        (&a, NodeId(9), ErrorKind::IdentityMismatch, ["n9", "n2"]),
    ] {
        let refused = async {
            loop {
                let _ = node.endpoint.cast(to, Kind::ClientRequest, "x".into());
                match node.transport.last_error(to) {
                    Some(error) => break error,
                    None => sleep(Duration::from_millis(5)).await,
                }
            }
        };
        let error = node.runtime().block_on(async { timeout(SOON, refused).await }).expect("refused");
        assert_eq!(error.kind(), kind);
        assert!(words.iter().all(|word| error.message.contains(word)), "{error}");
    }
    assert!(b.recorder.0.lock().is_empty());
}

#[test]
fn a_stopped_server_closes_its_connections() {
    let (a, b) = pair();
    a.call_until_answered(B, "one");
    b.server.stop();
    let ended = async {
        while a.endpoint.cast(B, Kind::ClientRequest, "x".into()) != Err(SendError::NotConnected) {
            sleep(Duration::from_millis(5)).await;
        }
    };
    a.runtime().block_on(async { timeout(SOON, ended).await }).expect("the connection ended");
}

/// Frames that an old connection still holds must not arrive after those of a new one, and a greeting that was delayed
/// must not replace the new connection.
#[tokio::test]
async fn a_later_connection_replaces_the_earlier_one() {
    let endpoint = Endpoint::new(B, super::super::memory::MemoryNetwork::new(1).port(B));
    let recorder = Arc::new(Recorder::default());
    endpoint.register(Kind::ClientRequest, recorder.clone());
    let server = Arc::new(FrameServer::new("c", B, endpoint, TcpTransport::new("c", B, BTreeMap::new())));
    let open = async |life, stream| {
        let (mut ours, theirs) = tokio::io::duplex(1 << 10);
        let hello = internal::Hello {
            protocol_version: PROTOCOL_VERSION,
            cluster_id: "c".into(),
            from: A.0,
            to: B.0,
            life,
            stream,
            lane: 0,
            feature_level: Level::LATEST.number(),
            ..internal::Hello::default()
        };
        let server = server.clone();
        env::spawn(async move { server.serve(theirs, || ()).await });
        ours.write_all(&GREETING).await.unwrap();
        wire::write_message(&mut ours, &hello.encode_to_vec()).await.unwrap();
        let greeted = read_hello_reply(&mut ours).await.unwrap().map(drop);
        (ours, greeted)
    };
    let send = async |over: &mut DuplexStream, body: &'static str| {
        let frame = Frame { kind: Kind::ClientRequest, call: 0, reply: false, body: body.into() };
        wire::write(over, &wire::encode(false, vec![frame])).await.unwrap();
    };
    let arrived = async |count| {
        while recorder.0.lock().len() < count {
            tokio::task::yield_now().await;
        }
    };
    let (mut old, _) = open(7, 1).await;
    send(&mut old, "1 old").await;
    arrived(1).await;
    let (mut new, _) = open(7, 2).await;
    send(&mut new, "2 new").await;
    arrived(2).await;
    send(&mut old, "old").await;
    let ended = timeout(SOON, read_hello_reply(&mut old)).await.expect("in time");
    assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    let (_late, refused) = open(7, 1).await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Unreachable);
    send(&mut new, "3 new").await;
    arrived(3).await;
    let (mut restarted, _) = open(8, 1).await;
    send(&mut restarted, "4 restarted").await;
    arrived(4).await;
    assert_eq!(*recorder.0.lock(), ["1 old", "2 new", "3 new", "4 restarted"]);
}

#[test]
fn pauses_between_connections_grow_up_to_a_limit() {
    for failures in 1..100 {
        let pause = backoff(failures);
        assert!(pause >= BACKOFF.0 / 2 && pause <= BACKOFF.1, "{failures}: {pause:?}");
    }
    assert!(backoff(10) >= BACKOFF.1 / 2);
}

/// A node that hangs still accepts frames for a long time. Callers that wait for its answers must find out.
#[tokio::test(start_paused = true)]
async fn a_connection_that_answers_no_probe_is_closed() {
    let (ours, mut theirs) = tokio::io::duplex(1 << 10);
    let hangs = async move {
        // Confirms the first probe.
        theirs.write_all(&[0; 4]).await.unwrap();
        let (mut arrived, mut probes) = (BytesMut::new(), 0);
        while wire::read_more(&mut theirs, &mut arrived, &mut 4_096).await.unwrap() > 0 {
            while let Some(next) = wire::decode_next(&mut arrived).unwrap() {
                assert_eq!(next, wire::Incoming::Probe);
                probes += 1;
            }
        }
        probes
    };
    let started = Instant::now();
    let carried = async {
        let lane = &Peer::new(B, &Arc::default()).lane(LaneId::Normal).clone();
        send_frames(lane, 0, Level::LATEST.number(), &Levels::default(), tokio::io::split(ours)).await
    };
    let (probes, ended) = tokio::join!(hangs, carried);
    assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
    assert_eq!((probes, started.elapsed()), (2, KEEPALIVE_INTERVAL + KEEPALIVE_TIMEOUT));
}

#[test]
fn connected_nodes_know_each_others_feature_level() {
    let (a, b) = pair();
    assert_eq!(a.transport.highest_level(B), None);
    a.call_until_answered(B, "hello");
    assert_eq!([a.transport.highest_level(B), b.transport.highest_level(A)], [Some(Level::LATEST); 2]);
}

#[tokio::test]
async fn a_node_of_the_last_release_is_accepted_and_an_earlier_one_is_refused() {
    let recorded = include_bytes!("../../../tests/released/0.8/hello.bin").to_vec();
    let hello = internal::Hello::decode(recorded.as_slice()).unwrap();
    let (caller, me) = (NodeId(hello.from), NodeId(hello.to));
    let endpoint = Endpoint::new(me, super::super::memory::MemoryNetwork::new(1).port(me));
    let transport = TcpTransport::new(hello.cluster_id.clone(), me, BTreeMap::new());
    let server = Arc::new(FrameServer::new(hello.cluster_id.clone(), me, endpoint, transport.clone()));
    let answer = async |hello: Vec<u8>| {
        let (mut ours, theirs) = tokio::io::duplex(1 << 10);
        let server = server.clone();
        env::spawn(async move { server.serve(theirs, || ()).await });
        ours.write_all(&GREETING).await.unwrap();
        wire::write_message(&mut ours, &hello).await.unwrap();
        read_hello_reply(&mut ours).await.unwrap()
    };

    assert_eq!(answer(recorded).await, Ok(Level::LATEST.number()));
    assert_eq!(transport.highest_level(caller), Some(Level::OLDEST));

    // 0 stands for a hello without the field.
    for feature_level in [0, hello.feature_level - 1] {
        let refused = answer(internal::Hello { feature_level, ..hello.clone() }.encode_to_vec()).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::VersionMismatch);
        assert!(refused.message.starts_with(&format!("{caller} runs an older release")), "{refused}");
    }
}

#[tokio::test]
async fn a_connection_to_a_release_that_lacks_the_level_of_the_cluster_ends() {
    let connect = async |levels: &Levels, told: u32| {
        let (ours, _) = tokio::io::duplex(1 << 10);
        let peer = Peer::new(B, &Arc::default());
        send_frames(peer.lane(LaneId::Normal), 0, told, levels, tokio::io::split(ours)).await
    };
    let levels = Levels::default();
    let oldest = Level::OLDEST.number();

    let refused = connect(&levels, oldest - 1).await.unwrap().unwrap_err();
    assert!(refused.kind() == ErrorKind::VersionMismatch && refused.message.starts_with("n2 "), "{refused}");
    levels.forget(B);
    assert_eq!(levels.known_by(B), Some(Level::from_number(oldest - 1)), "a start asks which nodes are too old");

    assert_eq!(connect(&levels, oldest).await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof, "it was accepted");
    assert_eq!(levels.known_by(B), Some(Level::OLDEST));
    levels.forget(B);
    assert_eq!(levels.known_by(B), None);

    levels.cluster.raise(Level::from_number(oldest + 1));
    assert_eq!(connect(&levels, oldest).await.unwrap().unwrap_err().kind(), ErrorKind::VersionMismatch);
}

#[tokio::test(start_paused = true)]
async fn a_connection_stays_open_while_its_probe_waits_behind_bytes_that_move() {
    let (ours, mut theirs) = tokio::io::duplex(1 << 10);
    let lane = Arc::clone(Peer::new(B, &Arc::default()).lane(LaneId::Normal));
    lane.set_address(Some(&"b".to_owned()));
    let frame = Frame { kind: Kind::RaftAppend, call: 0, reply: false, body: vec![0; 1 << 20].into() };
    let epoch = lane.push(frame).unwrap().unwrap();
    let reads_for_20_s = async {
        for _ in 0..20 {
            sleep(Duration::from_secs(1)).await;
            theirs.read_exact(&mut vec![0; 20_000]).await.unwrap();
            wire::write_message(&mut theirs, &wire::encode_progress(20_000)).await.unwrap();
        }
    };
    let started = Instant::now();
    let sends =
        async { send_frames(&lane, epoch, Level::LATEST.number(), &Levels::default(), tokio::io::split(ours)).await };
    let ((), ended) = tokio::join!(reads_for_20_s, sends);
    assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
    assert!((23..=26).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
    assert_eq!(lane.link.bytes_per_s(LaneId::Normal), Some(20_000));
}

#[test]
fn a_node_answers_at_the_address_that_the_caller_tells() {
    let a = Node::start("c", A, 0);
    let b = Node::start("c", B, 0);
    a.transport.set_own_address(&a.address.to_string());
    a.knows(B, b.address);
    for _old_map in 0..2 {
        b.knows(A, b.address);
        a.call_until_answered(B, "moved");
    }
}
