//! The forms in which real programs send their calls: authorities, credentials and WebSocket.

use super::{
    beside::post,
    neighbours::fill,
    stores::tenant,
    support::{Caller, range, start},
};
use crate::{
    ports::access::add,
    support::{PATIENCE, eventually, virtual_time},
};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use futures_util::{SinkExt as _, StreamExt as _};
use meridian::env::net;
use serde_json::{Value, json};
use std::net::SocketAddr;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::timeout,
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{Error, Message, client::IntoClientRequest as _},
};

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Sends the rest of a health check. Returns whether it is answered with a message.
async fn is_answered(socket: &mut net::Stream, stream: u32, headers: Vec<u8>) -> bool {
    let _may_be_closed = socket.write_all(&[headers, frame(0, 1, stream, &[0; 5])].concat()).await;
    let mut head = [0; 9];
    while timeout(PATIENCE, socket.read_exact(&mut head)).await.unwrap().is_ok() && ![3, 7].contains(&head[3]) {
        socket.read_exact(&mut vec![0; head[2].into()]).await.unwrap();
        if head[3] == 0 && head[5..] == stream.to_be_bytes() {
            return true;
        }
    }
    false
}

#[tokio::test(start_paused = true)]
async fn both_ports_accept_any_authority() {
    let _time = virtual_time();
    let (cluster, _) = start(1).await;
    for address in [cluster.dev.etcd_addresses()[0], cluster.dev.addresses()[0].parse().unwrap()] {
        for authority in ["a:1", "a:1,b:2,c:3", "#initially=[http://a:1]", "http://a:1", "/run/a b.sock", ""] {
            let mut socket = net::Stream::connect(address).await.unwrap();
            socket
                .write_all(&[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(4, 0, 0, &[])].concat())
                .await
                .unwrap();

            // The first call fills the table of HPACK, and has two frames.
            let mut block = vec![0x83, 0x86];
            for (name, value) in [(0x44, "/grpc.health.v1.Health/Check"), (0x41, authority), (0x5F, "application/grpc")]
            {
                block.extend([&[name, value.len() as u8], value.as_bytes()].concat());
            }
            let first = [frame(1, 0, 1, &block[..9]), frame(9, 4, 1, &block[9..])].concat();
            assert!(is_answered(&mut socket, 1, first).await, "{authority}");

            // The others refer to it, and have padding and a priority.
            for stream in (3..400).step_by(2) {
                let headers = frame(1, 0x2C, stream, &[1, 0, 0, 0, 0, 9, 0x83, 0x86, 0xC0, 0xBF, 0xBE, 0]);
                assert!(is_answered(&mut socket, stream, headers).await, "{authority} {stream}");
            }
            let too_long = [[0x83, 0x86, 0xC0].as_slice(), &[0xBE; 9_000]].concat();
            assert!(!is_answered(&mut socket, 401, frame(1, 4, 401, &too_long)).await, "{authority}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn another_frame_inside_a_block_of_headers_ends_the_connection() {
    let _time = virtual_time();
    let (cluster, _) = start(1).await;
    let mut socket = net::Stream::connect(cluster.dev.etcd_addresses()[0]).await.unwrap();
    let began = tokio::time::Instant::now();
    let unfinished = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(4, 0, 0, &[]), frame(1, 0, 1, &[0x83, 0x86])];
    assert!(!is_answered(&mut socket, 1, unfinished.concat()).await);
    assert!(began.elapsed().as_millis() < 500, "it has waited for a timeout");
}

struct Socket(WebSocketStream<net::Stream>);

impl Socket {
    async fn open(address: SocketAddr, path: &str, headers: &[(&'static str, &str)]) -> Result<Self, Error> {
        let mut request = format!("ws://{address}/v3/{path}").into_client_request()?;
        for (name, value) in headers {
            request.headers_mut().append(*name, value.parse().unwrap());
        }
        Ok(Self(tokio_tungstenite::client_async(request, net::Stream::connect(address).await?).await?.0))
    }

    async fn next(&mut self) -> Message {
        timeout(PATIENCE, self.0.next()).await.unwrap().unwrap().unwrap()
    }

    async fn reply(&mut self) -> Value {
        self.next().await.to_text().unwrap().parse().unwrap()
    }

    async fn ask(&mut self, request: Value) -> Value {
        self.0.send(request.to_string().into()).await.unwrap();
        self.reply().await
    }
}

#[tokio::test(start_paused = true)]
async fn no_form_of_a_token_is_ignored() {
    let _time = virtual_time();
    let (cluster, callers) = start(1).await;
    let address = cluster.dev.etcd_addresses()[0];
    let shop = Caller { headers: tenant(&cluster, "shop", "").await, ..callers[0].clone() };
    let put = json!({ "key": "aw==" });
    callers[0].put("k", "default", 0).await.unwrap();

    let forms = [
        ("token", "T"),
        ("authorization", "T"),
        ("grpc-metadata-token", "T"),
        ("grpc-metadata-authorization", "Bearer T"),
        ("cookie", "a=b; token=T"),
        ("cookie", "token=\"T\""),
        ("sec-websocket-protocol", "Bearer, T"),
    ];
    for (token, code) in [(shop.headers[0].1.as_str(), Value::Null), ("wrong", 16.into())] {
        for (name, value) in &forms[..4] {
            let head = format!("token: \r\n{name}: {}\r\n", value.replace('T', token));
            assert_eq!(post(address, "/v3/kv/put", &head, &put.to_string()).await.1["code"], code, "{name}");
        }
        for (name, value) in forms {
            let mut socket = Socket::open(address, "kv/put", &[(name, &value.replace('T', token))]).await.unwrap();
            assert_eq!(socket.ask(put.clone()).await["code"], code, "{name}");
        }
    }

    // Beside a tenant, an unknown login may be a mistyped one. That of a proxy needs a user without a store.
    add(&cluster.client().await, "proxy", &[]).await;
    for (login, status) in [("proxy:secret", 200), ("shop:secret", 401), ("shpo:secret", 401)] {
        let head = format!("authorization: Basic {}\r\n", BASE64_STANDARD.encode(login));
        assert_eq!(post(address, "/v3/kv/range", &head, &put.to_string()).await.0, status, "{login}");
    }
    assert_eq!(callers[0].read(range("k", "")).await.unwrap().kvs[0].version, 1);
    assert_eq!(shop.read(range("k", "")).await.unwrap().kvs[0].version, 11);
}

#[tokio::test(start_paused = true)]
async fn a_websocket_carries_watches_and_single_calls_but_not_from_web_pages() {
    let _time = virtual_time();
    let (mut cluster, callers) = start(1).await;
    let address = cluster.dev.etcd_addresses()[0];
    let refused = Socket::open(address, "watch", &[("origin", "http://page.test")]).await;
    assert!(matches!(refused, Err(Error::Http(response)) if response.status() == 400));

    let mut watch = Socket::open(address, "watch", &[]).await.unwrap();
    assert_eq!(watch.ask(json!({ "create_request": { "key": "aw==" } })).await["result"]["created"], true);
    let value = BASE64_STANDARD.encode(vec![7; 900_000]);
    let mut put = Socket::open(address, "kv/put", &[]).await.unwrap();
    assert_eq!(put.ask(json!({ "key": "aw==", "value": value })).await["header"]["revision"], "2");
    assert!(put.next().await.is_close());
    assert!(watch.reply().await["result"]["events"][0]["kv"]["value"] == value);
    assert_eq!(watch.ask(json!({ "progress_request": {} })).await["result"]["header"]["revision"], "2");
    watch.0.send(Message::Ping("on".into())).await.unwrap();
    assert_eq!(watch.next().await, Message::Pong("on".into()));

    fill(&callers[0], 500, 2_000).await;
    let list =
        Socket::open(address, "kv/range", &[]).await.unwrap().ask(json!({ "key": "aw==", "range_end": "bA==" })).await;
    assert_eq!(list["kvs"].as_array().unwrap().len(), 501);

    let (_, last) = tokio::join!(cluster.dev.stop_node(0), watch.reply());
    assert_eq!(last["error"]["code"], 14);
}

#[tokio::test(start_paused = true)]
async fn a_websocket_reserves_memory_for_a_long_message() {
    let _time = virtual_time();
    let (cluster, _) = start(1).await;
    let node = cluster.dev.node(0).unwrap().node().unwrap();
    let mut socket = Socket::open(cluster.dev.etcd_addresses()[0], "watch", &[]).await.unwrap();
    socket.ask(json!({ "create_request": { "key": "aw==" } })).await;

    let begun = [[0x81, 0xFF].as_slice(), &1_000_000_u64.to_be_bytes(), &[0; 4], &[b' '; 100_000]].concat();
    socket.0.get_mut().write_all(&begun).await.unwrap();
    eventually("it counts", async || (node.request_budget().used().0 >= 1_000_000).then_some(())).await;
    drop(socket);
    eventually("it is free", async || (node.request_budget().used().0 == 0).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_websocket_ends_with_a_close_frame_that_says_why() {
    let _time = virtual_time();
    let (cluster, _) = start(1).await;
    let too_long = [[0x81, 0xFF].as_slice(), &(4_u64 << 20).to_be_bytes(), &[0; 4]].concat();
    let cases: [(&[u8], u16); 4] = [
        (&[0x88, 0x82, 0, 0, 0, 0, 0x03, 0xE8], 1000),
        (&[0x83, 0x80, 0, 0, 0, 0], 1002),
        (&[0x81, 0x81, 0, 0, 0, 0, 0xFF], 1007),
        (&too_long, 1009),
    ];

    for (sent, code) in cases {
        let mut socket = Socket::open(cluster.dev.etcd_addresses()[0], "watch", &[]).await.unwrap();
        socket.ask(json!({ "create_request": { "key": "aw==" } })).await;
        socket.0.get_mut().write_all(sent).await.unwrap();
        let Message::Close(Some(close)) = socket.next().await else { panic!("there is no close frame with {code}") };
        assert_eq!(u16::from(close.code), code);
    }
}
