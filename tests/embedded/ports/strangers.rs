//! Strangers: connections on which nobody shows that they may use the node. They get little, and clients do not notice
//! them.

use crate::{
    ports::access::Closed,
    support::{Cluster, PATIENCE, get, put, virtual_time},
};
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use h2::{RecvStream, client::SendRequest};
use http::{Request, Response};
use meridian::{env::net, proto::v1::Right};
use prost::Message as _;
use std::{future::Future, io, pin::Pin, time::Duration};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    task::JoinSet,
    time::{sleep, timeout},
};

/// How an HTTP/2 connection begins: the preface, and settings without any change.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// Most messages that a stranger sends on one connection.
const MESSAGES_MAX: usize = 5_000;
const GET: &str = "meridian.v1.Kv/Get";

/// What a stranger does on an open connection. It ends when the node closes the connection.
type Stranger = Pin<Box<dyn Future<Output = io::Result<()>> + Send>>;

/// Reads until the node closes the connection.
async fn read_to_end(mut stream: impl AsyncRead + Unpin) -> io::Result<()> {
    while stream.read(&mut [0; 1 << 10]).await? > 0 {}
    Ok(())
}

/// Begins to speak, and says nothing more.
async fn silent(closed: &Closed, says: &'static [u8]) -> io::Result<Stranger> {
    let mut stream = net::Stream::connect(&closed.cluster.addresses()[0]).await?;
    stream.write_all(says).await?;
    Ok(Box::pin(read_to_end(stream)))
}

/// Sends headers without an end.
async fn talkative(closed: &Closed) -> io::Result<Stranger> {
    let mut stream = closed.stream().await?;
    stream.write_all(PREFACE).await?;
    // A frame of 100 bytes with one header, named "x". The first frame has the type HEADERS, the others CONTINUATION.
    let frame = |kind: u8| [&[0, 0, 100, kind, 0, 0, 0, 0, 1][..], &[0, 1, b'x', 96], &[b'x'; 96]].concat();
    stream.write_all(&frame(1)).await?;
    Ok(Box::pin(async move {
        for _ in 0..MESSAGES_MAX {
            stream.write_all(&frame(9)).await?;
            stream.flush().await?;
            sleep(Duration::from_millis(1)).await;
        }
        read_to_end(stream).await
    }))
}

/// Tries wrong tokens, one after the other.
async fn guessing(closed: &Closed) -> io::Result<Stranger> {
    let calls = open(closed.stream().await?).await.map_err(io::Error::other)?;
    Ok(Box::pin(async move {
        for guess in 0..MESSAGES_MAX {
            // The body never comes.
            let answer = ask(&calls, "meridian.v1.Kv/Put", &format!("mrd1.shop.{guess}"), None).await;
            assert_eq!(answer.map_err(io::Error::other)?.headers()["grpc-status"], "16");
            sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }))
}

/// Begins to make gRPC calls on a connection.
async fn open(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Result<SendRequest<Bytes>, h2::Error> {
    let (calls, connection) = h2::client::handshake(stream).await?;
    meridian::env::spawn(connection);
    Ok(calls)
}

/// Calls a method. Returns the answer when it has begun.
fn ask(
    calls: &SendRequest<Bytes>,
    method: &str,
    token: &str,
    message: Option<&[u8]>,
) -> impl Future<Output = Result<Response<RecvStream>, h2::Error>> + use<> {
    let request = Request::post(format!("http://node/{method}"))
        .header("te", "trailers")
        .header("content-type", "application/grpc")
        .header("authorization", format!("Bearer {token}"));
    let (calls, request) = (calls.clone(), request.body(()).unwrap());
    let message = message.map(|message| [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat());
    async move {
        let (answer, mut body) = calls.ready().await?.send_request(request, false)?;
        if let Some(message) = message {
            body.send_data(message.into(), true)?;
        }
        answer.await
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn clients_are_answered_while_strangers_use_all_their_places() {
    let _time = virtual_time();
    let closed = Closed::start(1).await;
    let token = closed.add("shop", &[(Right::Write, "*", "")]).await;
    let known = closed.client().token(&token).connect().await.unwrap();
    closed.cluster.node(0).unwrap().limit_strangers(12, Duration::from_secs(5));
    let mut strangers = JoinSet::new();
    for _ in 0..5 {
        let opened = [
            silent(&closed, b"").await,
            silent(&closed, b"\x16\x03\x01\x02\0\x01\0").await,
            talkative(&closed).await,
            guessing(&closed).await,
        ];
        // The node may have closed a connection for a later one already.
        opened.into_iter().flatten().for_each(|stranger| drop(strangers.spawn(stranger)));
    }
    for round in 0..5 {
        let client = closed.client().token(&token).connect().await.unwrap();
        client.keyspace("default").put("k", round.to_string()).await.unwrap();
        assert_eq!(known.keyspace("default").get("k").await.unwrap().unwrap().value, round.to_string());
    }
    while let Some(ended) = timeout(PATIENCE, strangers.join_next()).await.expect("the node closes their connections") {
        let _reset = ended.unwrap();
    }
    known.keyspace("default").get("k").await.unwrap();
    closed.cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_stranger_gets_only_sixteen_answers_at_the_same_time() {
    let _time = virtual_time();
    let closed = Closed::start(1).await;
    let token = closed.add("shop", &[(Right::Read, "*", "")]).await;
    closed.cluster.node(0).unwrap().limit_strangers(12, PATIENCE * 3);
    let calls = open(closed.stream().await.unwrap()).await.unwrap();
    let watch = || ask(&calls, "grpc.health.v1.Health/Watch", "", Some(&[]));
    let mut answers: FuturesUnordered<_> = (0..17).map(|_| watch()).collect();
    let mut open_answers = Vec::new();
    for _ in 0..16 {
        open_answers.push(timeout(PATIENCE, answers.next()).await.unwrap().unwrap().unwrap());
    }
    // This call comes last and is answered at once, because it is refused.
    let refused = timeout(PATIENCE, ask(&calls, GET, "", None)).await.unwrap().unwrap();
    assert_eq!(refused.headers()["grpc-status"], "16");
    assert!(answers.next().now_or_never().is_none());
    let message = get("default", "k", None).encode_to_vec();
    let answer = timeout(PATIENCE, ask(&calls, GET, &token, Some(&message))).await.unwrap().unwrap();
    assert!(!answer.headers().contains_key("grpc-status"), "it is answered");
    timeout(PATIENCE, answers.next()).await.expect("the limit has ended").unwrap().unwrap();
    closed.cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_bytes_of_a_header_that_the_node_drops_count_for_a_stranger() {
    let _time = virtual_time();
    let closed = Closed::start(1).await;
    let mut stream = closed.stream().await.unwrap();
    stream.write_all(PREFACE).await.unwrap();

    // POST to "/", with an `:authority` of 15,000 bytes.
    let block = [b"\x83\x87\x84\x01\x7f\x99\x74".as_slice(), &b"a,b:1:".repeat(2_500)].concat();
    let mut sent = 0;
    for id in (1_u32..2_000).step_by(2) {
        let frame = [&(block.len() as u32).to_be_bytes()[1..], &[1, 5], &id.to_be_bytes(), &block].concat();
        if !matches!(timeout(Duration::from_secs(1), stream.write_all(&frame)).await, Ok(Ok(()))) {
            break;
        }
        sent += frame.len();
    }
    assert!((16 << 10..2 << 20).contains(&sent), "{sent}");
}

/// After a node stood still, it finds all calls that came meanwhile at once, and their clients have given them up.
#[tokio::test(start_paused = true)]
async fn calls_that_were_given_up_do_not_end_the_connection() {
    const CALLS: u32 = 500;
    /// A request for `http://node/`, in the shortest form: `POST`, `http` and `/` are in the table of HTTP/2.
    const HEADERS: &[u8] = &[0x83, 0x86, 0x84, 1, 4, b'n', b'o', b'd', b'e'];
    const PING: &[u8] = b"\0\0\x08\x06\0\0\0\0\0still on";
    const PONG: &[u8] = b"\0\0\x08\x06\x01\0\0\0\0still on";
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let mut stream = net::Stream::connect(&cluster.dev.addresses()[0]).await.unwrap();
    let frame = |kind: u8, flags: u8, call: u32, content: &[u8]| {
        [&[0, 0, content.len() as u8, kind, flags][..], &(2 * call + 1).to_be_bytes(), content].concat()
    };
    let given_up = |call| [frame(1, 4, call, HEADERS), frame(3, 0, call, &[0, 0, 0, 8])].concat();
    let calls: Vec<u8> = (0..CALLS).flat_map(given_up).collect();
    stream.write_all(&[PREFACE, &calls, PING].concat()).await.unwrap();
    let mut told = Vec::new();
    while !told.windows(PONG.len()).any(|bytes| bytes == PONG) {
        let read = timeout(PATIENCE, stream.read_buf(&mut told)).await.expect("an answer").unwrap();
        assert!(read > 0, "the node closed the connection: {}", String::from_utf8_lossy(&told));
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
async fn an_open_cluster_recognizes_a_client_by_its_first_request() {
    let _time = virtual_time();
    let cluster = Cluster::start(1, 1).await;
    let (node, address) = (cluster.dev.node(0).unwrap(), &cluster.dev.addresses()[0]);
    node.limit_strangers(12, PATIENCE * 3);
    let calls = open(net::Stream::connect(address).await.unwrap()).await.unwrap();
    let message = get("default", "k", None).encode_to_vec();
    let read = async || {
        let answer = timeout(PATIENCE, ask(&calls, GET, "", Some(&message))).await.unwrap().unwrap();
        assert!(!answer.headers().contains_key("grpc-status"), "it is answered");
    };
    read().await;
    node.limit_strangers(12, Duration::from_secs(1));
    let mut late = cluster.kv(0).await;
    for says in [b"".as_slice(), PREFACE, b"meridian", b"meridian\0\0\0\x09"] {
        let mut stream = net::Stream::connect(address).await.unwrap();
        stream.write_all(says).await.unwrap();
        let _reset = timeout(PATIENCE, read_to_end(stream)).await.expect("the node closes it");
    }
    read().await;
    // Its connection was closed as well. It connects again.
    late.put(put("default", "k", "v")).await.unwrap();
}
