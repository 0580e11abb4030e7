//! Calls of etcd's API in gRPC.

use super::{calls::Admitted, dispatch, rights::Client};
use crate::{
    Process,
    health::HealthService,
    port::{
        flow::Flow,
        item_counts::{self, ETCD_API},
        message::{self, Unreadable},
        response::{self, ResponseBody},
    },
};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _};
use http::{Request, Response};
use hyper::body::Incoming;
use meridian_etcd::{Fault, Method};
use meridian_node::ReceivedRequest;
use meridian_proto::stream;
use std::sync::Arc;
use tokio::time::timeout;
use tonic::{Code, Status, body::Body, codegen::Service as _};
use tonic_health::pb::health_server::HealthServer;

pub(super) async fn answer(
    process: Arc<Process>,
    client: Arc<Client>,
    request: Request<Incoming>,
) -> Response<ResponseBody> {
    let (head, mut body) = request.into_parts();
    let answered = async {
        let method = Method::at(head.uri.path()).ok_or_else(|| Method::missing(head.uri.path()))?;
        let flow = Arc::clone(&client.origin.flow);
        let call = Admitted::new(process, client, method, &head.headers)?;
        let bytes_max = call.process.config.etcd_request_bytes_max;
        let has_gzip = head.headers.get("grpc-encoding").is_some_and(|name| name == "gzip");
        let items_max = call.items_max();
        if method.has_many_replies() {
            let uri = head.uri.clone();
            let requests = message::read_all(body, bytes_max, has_gzip, flow).map_err(unreadable);
            let requests = requests.map(move |request| with_few_items(uri.path(), request?, items_max)).boxed();
            let process = Arc::clone(&call.process);
            let replies =
                Box::pin(dispatch::stream(call, requests)).await?.map_ok(|reply| vec![reply]).map_err(status_of);
            return Ok(stream::response_of(replies, move |copy| process.count_answer(copy))
                .map(|body| ResponseBody::Stream(body, None)));
        }
        let message = match has_gzip {
            true => Box::pin(timeout(call.patience, read_gzip(body, bytes_max, flow))).await,
            false => timeout(call.patience, message::read(&mut body, bytes_max, &flow)).await,
        };
        let (message, _memory) = message.map_err(|_late| Fault::TIMED_OUT)?.map_err(unreadable)?;
        let message = with_few_items(head.uri.path(), message, items_max)?;
        dispatch::answer(&call, message).await.map(response::of_message)
    };
    answered.await.unwrap_or_else(|fault| status_of(fault).into_http())
}

/// Returns a request unless it has too many items to be decoded.
fn with_few_items(path: &str, request: Bytes, items_max: usize) -> Result<Bytes, Fault> {
    item_counts::check_call(&ETCD_API, path, &request, items_max).map_err(|_| Fault::TOO_MANY_OPS)?;
    Ok(request)
}

/// As [`message::read`].
async fn read_gzip(
    body: Incoming,
    bytes_max: usize,
    flow: Arc<Flow>,
) -> Result<(Bytes, Option<ReceivedRequest>), Unreadable> {
    let mut messages = message::read_all(body, bytes_max, true, Arc::clone(&flow)).boxed();
    let first = messages.try_next().await?.ok_or(Unreadable::Incomplete)?;
    messages.try_next().await?;

    let memory = flow.receive(first.len());
    Ok((first, memory))
}

/// Answers a call of `grpc.health.v1.Health`, as the other port does.
pub(super) async fn health(process: Arc<Process>, request: Request<Incoming>) -> Response<Body> {
    let (uri, mut service) = (request.uri().clone(), HealthServer::new(HealthService(Arc::clone(&process))));
    let answer = service.call(request.map(Body::new)).await.unwrap_or_else(|never| match never {});
    process.lifecycle.end_when_closing(uri.path(), answer)
}

fn status_of(fault: Fault) -> Status {
    Status::new(Code::from(i32::from(fault.code)), fault.message)
}

fn unreadable(why: Unreadable) -> Fault {
    match why {
        Unreadable::TooLarge(_) => Fault::TOO_LARGE,
        Unreadable::NoMemory(error) => Fault::from(*error),
        Unreadable::Compressed => {
            Fault::unimplemented("the message is not valid gzip, which is the only compression here")
        }
        Unreadable::Incomplete => Fault::invalid("the request ends within its message"),
    }
}
