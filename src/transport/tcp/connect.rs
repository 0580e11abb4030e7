//! Opens the connection of a lane. A name can have several addresses: the first at which the right node answers wins.

use super::{CONNECT_TIMEOUT, GREETING, KEEPALIVE_TIMEOUT, LocalNode, lane::Lane, refusal, wire, with_timeout};
use crate::{PROTOCOL_VERSION, starts::Conflict};
use meridian_base::{
    error::{Error, ErrorKind},
    feature::Level,
};
use meridian_env::{names, race::Race};
use meridian_proto::internal;
use meridian_tls::{Protocol, Stream};
use prost::Message as _;
use std::{io, net::SocketAddr, sync::atomic::Ordering};
use tokio::io::{AsyncRead, AsyncWriteExt as _};

/// A connection that the other node has accepted, and the highest feature level that it knows. The level is 0 if
/// the node names none, which is too old as well.
type Greeted = (Stream, u32);

/// Connects to the node of a lane, which has this address.
pub(super) async fn connect(lane: &Lane, address: &str, local: &LocalNode) -> Result<Greeted, Error> {
    let via = local.dial.get(address).map_or(address, String::as_str);
    let found = names::of_nodes().addresses(via, CONNECT_TIMEOUT).await.map_err(|error| failed(address, &error))?;
    // All attempts have the same number, so a node with two addresses accepts only one of them.
    let hello = &hello(lane, local).encode_to_vec();
    let attempt = |at| async move { greet(address, at, hello, local).await.map_err(|error| failed(address, &error))? };
    Race::new(found, attempt).first().await.map_err(|errors| {
        let weight = |error: &Error| (Conflict::of(error).is_some(), error.kind() != ErrorKind::Unreachable);
        let error = errors.into_iter().max_by_key(weight).expect("a name has an address");
        Error { message: names::of_nodes().explain(via, &error.message).into(), ..error }
    })
}

/// The error for a connection to `address` that has failed.
pub(super) fn failed(address: &str, error: &io::Error) -> Error {
    let why = match error.kind() {
        io::ErrorKind::UnexpectedEof => "the connection was closed".to_owned(),
        _ => error.to_string(),
    };
    Error::new(ErrorKind::Unreachable, format!("{address}: {why}"))
}

/// One attempt. The inner error is the refusal of the node that answers.
async fn greet(address: &str, at: SocketAddr, hello: &[u8], local: &LocalNode) -> io::Result<Result<Greeted, Error>> {
    let mut stream = with_timeout(CONNECT_TIMEOUT, local.security.connect_at(address, at, Protocol::Frames)).await?;
    let exchange = async {
        stream.write_all(&GREETING).await?;
        wire::write_message(&mut stream, hello).await?;
        read_hello_reply(&mut stream).await
    };
    let reply = with_timeout(KEEPALIVE_TIMEOUT, exchange).await?;
    Ok(reply.map(|level| (stream, level)))
}

/// Reads the answer to the greeting: the level of [`Greeted`], or why the node refuses the connection.
pub(super) async fn read_hello_reply(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Result<u32, Error>> {
    let message = wire::read_message(from).await?;
    let reply = internal::HelloReply::decode(message.as_slice()).map_err(io::Error::other)?;
    let is_accepted = message.is_empty() || reply.feature_level > 0;
    if is_accepted { Ok(Ok(reply.feature_level)) } else { refusal(&message).map(Err) }
}

fn hello(lane: &Lane, local: &LocalNode) -> internal::Hello {
    internal::Hello {
        protocol_version: PROTOCOL_VERSION,
        cluster_id: local.cluster_id.clone(),
        from: local.me.0,
        to: lane.to.0,
        life: local.start.process,
        stream: local.connections.fetch_add(1, Ordering::Relaxed) + 1,
        lane: lane.id as u32,
        name: local.name.get().cloned().unwrap_or_default(),
        start: (local.start.count > 0).then(|| internal::Start::from(&local.start)),
        feature_level: Level::LATEST.number(),
        release: env!("CARGO_PKG_VERSION").to_owned(),
        address: local.address.get().cloned().unwrap_or_default(),
    }
}
