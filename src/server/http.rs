//! The HTTP port: `/metrics`, `/livez` and `/readyz`, and the web console (`console`).
//!
//! `/livez` succeeds unless a replica is stuck. `/readyz` succeeds when clients can send requests to the node and its
//! replicas have caught up since its start; otherwise the answer says why not (see `health`).
//!
//! The port accepts plain connections, and encrypted ones if the node has a certificate. It asks nobody for a
//! certificate.

use super::{
    Process,
    admin::findings,
    console::{Console, Reach},
    port::{accept::Acceptor, refusals},
};
use axum::{
    Extension, Router,
    body::Body,
    extract::{Request, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::get,
};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use meridian_env::{self as env, net};
use meridian_tls as tls;
use std::{sync::Arc, time::Duration};
use tokio::time::timeout;
use tower::ServiceExt as _;

/// How long a client may take to send the head of a request. Idle connections end after this time, too.
const HEAD_MAX: Duration = Duration::from_secs(60);

/// Answers requests until the task is aborted.
pub(crate) async fn serve(listener: net::Listener, process: Arc<Process>, console: Arc<Console>) {
    let app = Router::new()
        .route("/metrics", get(metrics))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .with_state(Arc::clone(&process))
        .fallback(pages)
        .with_state(console);
    let acceptor = Acceptor::new(listener);
    loop {
        let (stream, guests_max) = acceptor.accept().await;
        let guest = guests_max.map(|places| process.newcomers.admit_guest(places));
        let served = serve_connection(stream, app.clone(), Arc::clone(&process));
        env::spawn(async move {
            let Some(guest) = guest else { return served.await };
            guest.limit_stay();
            tokio::select! {
                () = served => {}
                _ = guest.expired() => {}
            }
        });
    }
}

/// Serves one connection until the client leaves.
async fn serve_connection(stream: net::Stream, app: Router, process: Arc<Process>) {
    let Some((stream, reach)) = open(stream, &process).await else { return };
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(reach);
        app.clone().oneshot(request.map(Body::new))
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_MAX);
    if let Err(error) = http.serve_connection(TokioIo::new(stream), service).await {
        tracing::debug!(%error, "an HTTP connection ended");
    }
}

/// Encrypts a connection if the client wants that. `None`: the client has left, or was refused.
async fn open(stream: net::Stream, process: &Process) -> Option<(tls::Stream, Reach)> {
    stream.set_nodelay(true).ok()?;
    let (local, from) = (stream.local_addr().ok()?, stream.peer_addr().ok());
    let is_loopback = local.ip().to_canonical().is_loopback();
    let mut first = [0];
    let read = timeout(HEAD_MAX, stream.peek(&mut first)).await.ok()?.ok()?;
    if read == 0 {
        return None;
    }
    let is_encrypted = first[0] == tls::FIRST_BYTE;
    let can_encrypt = process.security.certificates().is_some();
    let reach = Reach { is_loopback, is_encrypted, can_encrypt, from };
    if !is_encrypted {
        return Some((tls::Stream::Plain(stream), reach));
    }
    let Some(certificates) = process.security.certificates() else {
        refusals::no_certificate(from);
        return None;
    };
    let accepted = timeout(HEAD_MAX, certificates.accept_web(stream)).await.ok()?;
    accepted.inspect_err(|error| refusals::handshake(from, error)).ok().map(|s| (s, reach))
}

async fn metrics(State(process): State<Arc<Process>>) -> impl IntoResponse {
    findings::publish(&process).await;
    process.publish_progress();
    ([("content-type", "text/plain; version=0.0.4")], meridian_telemetry::render_metrics())
}

async fn livez(State(process): State<Arc<Process>>) -> (StatusCode, String) {
    match process.lives() {
        Ok(()) => (StatusCode::OK, "ok\n".to_owned()),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("not live: {why}\n")),
    }
}

async fn readyz(State(process): State<Arc<Process>>) -> Response {
    let Err(why) = process.ready() else { return (StatusCode::OK, "ok\n").into_response() };
    let Some(progress) = process.progress() else {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {why}\n")).into_response();
    };
    // Scripts wait for as long as this number grows.
    let done = [("meridian-done-bytes", progress.done_bytes.to_string())];
    (StatusCode::SERVICE_UNAVAILABLE, done, format!("not ready: {why}\nthis node {progress}\n")).into_response()
}

async fn pages(State(console): State<Arc<Console>>, Extension(reach): Extension<Reach>, request: Request) -> Response {
    console.answer(reach, request).await
}
