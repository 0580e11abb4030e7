//! Calls of etcd's API as JSON over HTTP, the page `/version`, and the answers to probes.
//!
//! Messages have the JSON form of protobuf: 64-bit numbers are texts, bytes are in base64, and default values are left out. Each
//! message of a stream is a line `{"result": …}`.

mod objects;

use super::{
    calls::{Admitted, Messages},
    credentials, dispatch,
    json_text::{self, to_json},
    metrics_page, probes,
    rights::Client,
};
use crate::{Process, port::response::ResponseBody};
use bytes::Bytes;
use futures_util::StreamExt as _;
use http::{Request, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use meridian_etcd::{self as etcd, Fault, Method};
use meridian_proto::frame::PREFIX_BYTES;
use objects::objects;
use prost::Message as _;
use prost_reflect::{DescriptorPool, DeserializeOptions, DynamicMessage, MessageDescriptor, MethodDescriptor};
use serde_json::{Value, json};
use std::{
    convert::Infallible,
    sync::{Arc, LazyLock},
};
use tokio::time::timeout;
use tonic::body::Body;

/// Most bytes of a request. base64 takes a third more than the bytes, and the names of the fields take some.
pub(super) const fn text_bytes_max(process: &Process) -> usize {
    2 * process.config.etcd_request_bytes_max
}

/// The method that a path names.
pub(super) fn method_at(path: &str) -> Option<Method> {
    ["/v3/", "/v3beta/", "/v3alpha/"].iter().find_map(|version| path.strip_prefix(version)).and_then(Method::at_json)
}

pub(super) async fn answer(
    process: Arc<Process>,
    client: Arc<Client>,
    mut request: Request<Body>,
) -> Response<ResponseBody> {
    credentials::add_metadata(request.headers_mut());
    let uri = request.uri().clone();
    let answered = match uri.path() {
        "/version" => {
            let (server, cluster) = (etcd::VERSION, etcd::CLUSTER_VERSION);
            Ok(page(StatusCode::OK, &json!({ "etcdserver": server, "etcdcluster": cluster, "storage": cluster })))
        }
        "/metrics" => {
            let call = Admitted::new(process, client, Method::Status, request.headers());
            metrics_page::text(call).await.map(|text| plain_page(text, "text/plain; version=0.0.4"))
        }
        _ => match probes::answer(&process, &client, &uri, request.headers()).await {
            Some(Ok(())) if uri.path() != "/health" => Ok(plain_page("ok\n".to_owned(), "text/plain")),
            Some(Ok(())) => Ok(page(StatusCode::OK, &json!({ "health": "true", "reason": "" }))),
            Some(Err(why)) => Ok(page(StatusCode::SERVICE_UNAVAILABLE, &json!({ "health": "false", "reason": why }))),
            // Load balancers probe in this way. Without the headers of CORS, it allows a web page nothing.
            None if request.method() == http::Method::OPTIONS => Ok(plain_page(String::new(), "text/plain")),
            None => call(process, client, request).await,
        },
    };
    answered.unwrap_or_else(|fault| {
        page(status_of(&fault), &json!({ "error": fault.message, "code": fault.code, "message": fault.message }))
    })
}

async fn call(
    process: Arc<Process>,
    client: Arc<Client>,
    request: Request<Body>,
) -> Result<Response<ResponseBody>, Fault> {
    let (head, body) = request.into_parts();
    let path = head.uri.path();
    let method = method_at(path).ok_or_else(|| Method::missing(path))?;
    // Otherwise any page that somebody opens could write to a store on the same machine.
    if head.method != http::Method::POST || head.headers.contains_key(header::ORIGIN) {
        return Err(Fault::invalid("send the request with POST, and not from a web page"));
    }
    let flow = Arc::clone(&client.origin.flow);
    let call = Admitted::new(process, client, method, &head.headers)?;
    let described = descriptor(method);
    let (input, output) = (described.input(), described.output());
    let bytes_max = call.process.config.etcd_request_bytes_max;
    let objects = objects(body, text_bytes_max(&call.process), call.items_max(), Arc::clone(&flow));
    let mut requests: Messages = objects.map(move |object| from_json(&input, &object?, bytes_max)).boxed();
    if !method.has_many_replies() {
        let request = timeout(call.patience, requests.next()).await.map_err(|_late| Fault::TIMED_OUT)?;
        let request = request.transpose()?.unwrap_or_default();
        let _memory = flow.receive(request.len());
        let reply = dispatch::answer(&call, request).await?;
        if reply.len() > json_text::PIECE_BYTES {
            let pieces = json_text::in_pieces(output, reply.slice(PREFIX_BYTES..));
            let frames = pieces.map(|piece| piece.map(Frame::data));
            return Ok(response(StatusCode::OK, Body::new(StreamBody::new(frames))));
        }
        let text = to_json(&output, reply.slice(PREFIX_BYTES..), Vec::new())?;
        return Ok(response(StatusCode::OK, Body::new(Full::new(Bytes::from(text)))));
    }
    let lines = dispatch::stream(call, requests).await?.scan(false, move |has_failed, reply| {
        let text = reply.and_then(|reply| to_json(&output, reply, b"{\"result\":".to_vec()));
        let is_over = std::mem::replace(has_failed, text.is_err());
        let line = text.map_or_else(|fault| stream_error(&fault), |text| [text.as_slice(), b"}\n"].concat());
        std::future::ready((!is_over).then(|| Ok::<_, Infallible>(Frame::data(Bytes::from(line)))))
    });
    Ok(response(StatusCode::OK, Body::new(StreamBody::new(lines))))
}

fn descriptor(method: Method) -> MethodDescriptor {
    const MADE_BY_BUILD: &str = "the descriptors were made from the file that lists the methods";
    static POOL: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(etcd::DESCRIPTORS).expect(MADE_BY_BUILD));
    let (service, name) = method.names();
    let service = POOL.services().find(|found| found.name() == service).expect(MADE_BY_BUILD);
    service.methods().find(|found| found.name() == name).expect(MADE_BY_BUILD)
}

fn from_json(kind: &MessageDescriptor, text: &[u8], bytes_max: usize) -> Result<Bytes, Fault> {
    let (options, mut reader) =
        (DeserializeOptions::new().deny_unknown_fields(false), serde_json::Deserializer::from_slice(text));
    let message = DynamicMessage::deserialize_with_options(kind.clone(), &mut reader, &options);
    let message =
        message.map_err(|error| Fault::invalid(format_args!("the request is no {}: {error}", kind.name())))?;
    if message.encoded_len() > bytes_max { Err(Fault::TOO_LARGE) } else { Ok(message.encode_to_vec().into()) }
}

/// The last line of a stream that fails. It has the fields of both forms that etcd has used.
fn stream_error(fault: &Fault) -> Vec<u8> {
    let (code, status) = (fault.code, status_of(fault));
    let error = json!({
        "code": code, "message": fault.message,
        "grpc_code": code, "http_code": status.as_u16(), "http_status": status.canonical_reason(),
    });
    format!("{}\n", json!({ "error": error })).into()
}

/// The status of HTTP for a code of gRPC, as `google/rpc/code.proto` maps them.
fn status_of(fault: &Fault) -> StatusCode {
    use tonic::Code;
    match Code::from(i32::from(fault.code)) {
        Code::Unknown => StatusCode::INTERNAL_SERVER_ERROR,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        _ => StatusCode::BAD_REQUEST,
    }
}

fn page(status: StatusCode, content: &Value) -> Response<ResponseBody> {
    response(status, Body::new(Full::new(Bytes::from(content.to_string()))))
}

fn plain_page(text: String, kind: &'static str) -> Response<ResponseBody> {
    let mut page = response(StatusCode::OK, Body::new(Full::new(Bytes::from(text))));
    page.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static(kind));
    page
}

fn response(status: StatusCode, body: Body) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Stream(body, None));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_method_has_its_messages() {
        let methods: Vec<_> = (0..=u8::MAX).filter_map(Method::of_number).map(descriptor).collect();
        assert_eq!(
            methods.len(),
            methods[0].parent_pool().services().map(|service| service.methods().len()).sum::<usize>()
        );
    }
}
