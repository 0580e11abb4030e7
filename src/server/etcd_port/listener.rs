//! Accepts connections, and tells gRPC from JSON.
//!
//! The port follows the rules of the other port: it accepts plain connections unless the cluster requires TLS, and a connection has the
//! limits in `newcomers` until its client is recognized.

use super::{
    grpc, json,
    rights::{self, Client},
    streams, websocket,
};
use crate::{
    Process,
    access::{Origin, Proof},
    calls::{self, GIVEN_UP_MAX},
    port::{
        accept::Acceptor,
        counted_body::CountedBody,
        http2_sizes::Http2Sizes,
        listen::{self, Caller, KillSwitch, NewConnection},
        response::ResponseBody,
    },
    process::lifecycle::Stage,
};
use futures_util::StreamExt as _;
use http::{Request, Response, header::CONTENT_TYPE};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use meridian_env::{self as env, net};
use meridian_node::config::EtcdPort;
use meridian_placement::etcd_keyspace;
use meridian_service::etcd::Reach;
use std::{convert::Infallible, pin::pin, sync::Arc, time::Duration};
use tokio::sync::watch;

/// How long a client of HTTP/1 may take to send the head of a request. Idle connections end after this time, too.
const HEAD_MAX: Duration = Duration::from_secs(120);
/// Bytes with which a client begins HTTP/2. Afterwards pings find out whether it is still there, or [`HEAD_MAX`] applies.
const PREFACE_BYTES: usize = 24;

/// Accepts connections until the node stops.
pub(crate) async fn serve(process: Arc<Process>, listener: net::Listener, port: EtcdPort, switch: KillSwitch) {
    let sizes = Http2Sizes::of(&process.budgets);
    let mut http = auto::Builder::new(TokioExecutor::new());
    http.http1().timer(TokioTimer::new()).header_read_timeout(HEAD_MAX);
    // The settings of `calls::serve`, which gives their reasons. The two builders share no type or trait.
    http.http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(crate::KEEPALIVE_EVERY)
        .max_frame_size(sizes.frame)
        .max_send_buf_size(sizes.unsent)
        .initial_stream_window_size(sizes.stream_window)
        .initial_connection_window_size(sizes.connection_window())
        .max_concurrent_streams(None)
        .max_pending_accept_reset_streams(GIVEN_UP_MAX)
        .max_local_error_reset_streams(GIVEN_UP_MAX)
        .auto_date_header(false);
    let closing = Box::pin(process.lifecycle.reached(Stage::Closing));
    let mut connections = pin!(listen::incoming(Acceptor::for_clients(listener), switch).take_until(closing));
    let (announced, users_version) = watch::channel(0);
    let accept = async {
        while let Some(connection) = connections.next().await {
            // An error means that the client has left already.
            let Ok(connection) = connection else { continue };
            env::spawn(serve_connection(
                connection,
                http.clone(),
                port.clone(),
                Arc::clone(&process),
                users_version.clone(),
            ));
        }
    };
    tokio::select! {
        biased;
        () = accept => {}
        () = streams::announce_users(&process, announced) => {}
    }
}

async fn serve_connection(
    connection: NewConnection,
    http: auto::Builder<TokioExecutor>,
    port: EtcdPort,
    process: Arc<Process>,
    users_version: watch::Receiver<u64>,
) {
    let _open = process.lifecycle.open();
    let (from, newcomer) = (connection.peer(), process.newcomers.admit());
    let opened = tokio::select! {
        biased;
        opened = Box::pin(connection.open_for_etcd(&process.security, Arc::clone(&newcomer))) => opened,
        _ = newcomer.expired() => None,
        () = process.lifecycle.reached(Stage::Closing) => None,
    };
    let Some((connection, caller, certificate, host)) = opened else { return };
    let proof = match caller {
        Caller::Node => Proof::Certificate,
        Caller::Plain | Caller::Encrypted => certificate.as_deref().and_then(rights::user_of).unwrap_or_default(),
    };
    let is_node = caller == Caller::Node;
    let _in_use = certificate.as_deref().and_then(|shown| process.client_certificates.note(shown, from, is_node));
    if certificate.is_some() {
        newcomer.recognize();
    } else if caller == Caller::Plain || process.accepts_anonymous() {
        // Any call would do here. But etcd's clients keep a connection to each address, and may make no call on it for days.
        newcomer.recognize_after(PREFACE_BYTES);
    }
    let (store, reach) = store_of(port, host.as_deref(), process.config.etcd_tls_suffix.as_deref());
    let origin = Origin { caller, from, newcomer, flow: connection.flow(calls::node_of(&process)) };
    let client = Arc::new(Client { origin, proof, store, reach, users_version, upgrade: Default::default() });

    let service = service_fn(|request| answer(Arc::clone(&process), Arc::clone(&client), request));
    let served = http.serve_connection_with_upgrades(TokioIo::new(connection), service);
    calls::until_closed(&process, &client.origin, served, auto::UpgradeableConnection::graceful_shutdown).await;

    let Some(request) = client.upgrade.lock().take() else { return };
    let served = Box::pin(websocket::serve(Arc::clone(&process), Arc::clone(&client), *request));
    calls::until_closed(&process, &client.origin, served, |_| {}).await;
}

/// The store that a port or a TLS name chooses.
fn store_of(port: EtcdPort, host: Option<&str>, suffix: Option<&str>) -> (Option<String>, Reach) {
    let name = || host?.trim_end_matches('.').strip_suffix(suffix?)?.strip_suffix('.');
    match (port.store, name().zip(host)) {
        (Some(store), _) => (Some(store), Reach::Port),
        (None, Some((name, host))) => {
            (Some(etcd_keyspace(name)), Reach::Url(format!("https://{host}:{}", port.address.port())))
        }
        (None, None) => (None, Reach::Common),
    }
}

async fn answer(
    process: Arc<Process>,
    client: Arc<Client>,
    mut request: Request<Incoming>,
) -> Result<Response<CountedBody>, Infallible> {
    let turn = client.origin.newcomer.begin_call().await;
    let is_grpc =
        request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));

    let flow = Arc::clone(&client.origin.flow);
    let response = match is_grpc {
        true if request.uri().path().starts_with("/grpc.health.v1.Health/") => {
            Box::pin(grpc::health(process, request)).await.map(|body| ResponseBody::Stream(body, turn))
        }
        true => Box::pin(grpc::answer(process, client, request)).await,
        false => match websocket::accept(&mut request) {
            Some(response) => {
                *client.upgrade.lock() = Some(Box::new(request.map(drop)));
                response
            }
            None => Box::pin(json::answer(process, client, request.map(tonic::body::Body::new))).await,
        },
    };
    Ok(response.map(|body| CountedBody::new(body, flow)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_comes_before_the_tls_name() {
        let store = |port: &str, host| store_of(port.parse().unwrap(), Some(host), Some("etcd.test")).0;
        assert_eq!(store("0.0.0.0:1=events", "t1.etcd.test").unwrap(), "_etcd.events");
        assert_eq!(store("0.0.0.0:1", "t1.etcd.test.").unwrap(), "_etcd.t1");
        assert_eq!(["etcd.test", "t1-etcd.test", "n1"].map(|host| store("0.0.0.0:1", host)), [None, None, None]);
    }
}
