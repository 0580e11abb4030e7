//! The floor of a lone request: hyper answers each message of a gRPC stream with a constant, and does nothing else.
//!
//! No store behind gRPC can cost less. Each client has a connection, a stream and one request at a time.

use crate::{
    options::Options,
    process::{Servers, free_addresses},
    shared::ready,
};
use anyhow::Context as _;
use bytes::Bytes;
use futures_util::future::try_join_all;
use http_body_util::BodyExt as _;
use hyper::{Request, Response, body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use meridian::{env, proto::frame::framed};
use std::{process::Command, time::Duration};
use tokio::{
    net::{TcpListener, TcpStream},
    time::Instant,
};

/// About the sizes of a get and of its answer.
const REQUEST_BYTES: usize = 50;
const ANSWER_BYTES: usize = 350;
/// Large enough that no message is divided, and that updates of the window are rare.
const WINDOW_BYTES: u32 = 4 << 20;

/// The server. It runs in a process of its own, until that is killed.
pub(crate) async fn serve(address: &str) -> anyhow::Result<()> {
    let listener = TcpListener::bind(address).await?;
    loop {
        let (socket, _) = listener.accept().await?;
        socket.set_nodelay(true)?;
        let service = service_fn(async |request: Request<Incoming>| {
            let answer = framed(&vec![1; ANSWER_BYTES]);
            let answers = request.into_body().map_frame(move |frame| frame.map_data(|_| answer.clone()));
            Response::builder().header("content-type", "application/grpc").body(answers)
        });
        env::spawn(http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(socket), service));
    }
}

/// Prints the rate and the server's CPU time for each call, for each round.
pub(crate) async fn measure(options: &Options) -> anyhow::Result<()> {
    let address = free_addresses(1)?.remove(0);
    let dir = tempfile::tempdir()?;
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--bench", "--serve-floor", &address]);
    let mut servers = Servers::default();
    servers.start("floor".to_owned(), dir.path(), command)?;
    ready(&mut servers, async || Ok(TcpStream::connect(&address).await?)).await?;
    let mut rounds = Vec::new();
    for _ in 0..options.rounds {
        let mut streams = Vec::new();
        for _ in 0..options.clients {
            streams.push(Stream::open(&address).await?);
        }
        let cpu_before = servers.cpu_us();
        let until = Instant::now() + Duration::from_secs(options.seconds);
        let ended = try_join_all(streams.into_iter().map(|stream| env::spawn(stream.call_until(until)))).await?;
        let calls = ended.into_iter().sum::<anyhow::Result<u64>>()? as f64;
        let cpu_us = (servers.cpu_us() - cpu_before) as f64;
        rounds.push(
            serde_json::json!({ "per_second": calls / options.seconds as f64, "servers_cpu_us": cpu_us / calls }),
        );
    }
    println!("{}", serde_json::Value::Array(rounds));
    Ok(())
}

struct Stream {
    requests: h2::SendStream<Bytes>,
    answers: h2::RecvStream,
}

impl Stream {
    async fn open(address: &str) -> anyhow::Result<Self> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        let (sender, connection) = builder.handshake(socket).await?;
        env::spawn(connection);
        let request = Request::post(format!("http://{address}/Floor/Call")).body(())?;
        let (response, requests) = sender.ready().await?.send_request(request, false)?;
        Ok(Self { requests, answers: response.await?.into_body() })
    }

    /// Returns the number of calls.
    async fn call_until(mut self, until: Instant) -> anyhow::Result<u64> {
        let request = framed(&vec![1; REQUEST_BYTES]);
        let mut calls = 0;
        while Instant::now() < until {
            self.requests.send_data(request.clone(), false)?;
            let answer = self.answers.data().await.context("the stream has ended")??;
            self.answers.flow_control().release_capacity(answer.len())?;
            calls += 1;
        }
        Ok(calls)
    }
}
