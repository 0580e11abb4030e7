//! The `Kv` service: unary calls, streamed scans, and the pipeline that the client library uses.
//!
//! Its methods only translate between gRPC and the [`Responder`](super::Responder), which answers all requests.

use super::{
    Process,
    access::Sender,
    executor::is_write,
    methods::methods,
    pipeline,
    responder::{patience, refuse_internal},
    row_watch,
};
use axum::{extract, routing};
use bytes::Bytes;
use futures_util::{FutureExt as _, Stream, StreamExt as _, future};
use hyper::HeaderMap;
use meridian_base::{
    error::{Error, Outcome, Reason},
    key::NodeId,
};
use meridian_proto::{
    batch::{Replies, Requests},
    rows, status_of, stream, v1,
};
use prost::{DecodeError, Message as _};
use std::{pin::Pin, sync::Arc, time::Duration};
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status, Streaming, body::Body, codec::Codec as _, metadata::MetadataMap};
use tonic_prost::ProstCodec;
use v1::{kv_server::Kv, reply::Result as Answer, request::Op};

type ScanStreamStream = Pin<Box<dyn Stream<Item = Result<v1::ScanReply, Status>> + Send>>;
type WatchRowsStream = Pin<Box<dyn Stream<Item = Result<v1::WatchRowsReply, Status>> + Send>>;
type PipelineStream = Pin<Box<dyn Stream<Item = Result<Replies, Status>> + Send>>;

/// The service.
#[derive(Clone)]
pub(crate) struct KvService(pub(crate) Arc<Process>);

impl KvService {
    /// Answers a unary call. `op` is empty afterwards.
    pub(super) async fn answer(&self, sender: &Sender, deadline: Instant, op: &mut Op) -> Result<Answer, Status> {
        let (admitted, is_write) = (self.0.admit(Some(op), false), is_write(Some(op)));
        let answer = match admitted.and_then(|running| self.0.check_rows(sender, Some(op), false).map(|()| running)) {
            Ok(running) => {
                let answer = running.responder.answer_op(op, deadline).await;
                let node = running.responder.node();
                answer.and_then(|answer| self.0.check_still(node, sender, is_write).map(|()| answer))
            }
            Err(error) => Err(error),
        };
        answer.map_err(|error| status_of(&error))
    }

    /// Counts the bytes of an answer as memory in use until they are sent.
    pub(super) fn count_bytes(&self, answer: Bytes) -> Bytes {
        match self.0.running() {
            Ok(running) => running.responder.node().response_budget().count(answer),
            Err(_stopped) => answer,
        }
    }

    /// Answers a scan with one page, or with all pages. The rows are sent as the bytes that were packed for them, also
    /// if the caller has not asked for packed rows: both forms of the message have the same bytes for a row.
    pub(super) async fn pages(
        &self,
        sender: Sender,
        deadline: Instant,
        mut scan: v1::ScanRequest,
        all: bool,
    ) -> http::Response<Body> {
        let packed = std::mem::replace(&mut scan.packed, true);
        let counts = self.clone();
        let pieces = move |page: v1::ScanReply| match packed {
            true => vec![counts.count_bytes(page.encode_to_vec().into())],
            false => rows::plain_page(page),
        };
        if !all {
            return match self.answer(&sender, deadline, &mut Op::Scan(scan)).await {
                Ok(Answer::Scan(page)) => stream::response_of(future::ready(Ok(pieces(page))).into_stream()),
                Ok(_) => unexpected().into_http(),
                Err(status) => status.into_http(),
            };
        }
        match self.every_page(sender, deadline, scan) {
            Ok(pages) => stream::response_of(pages.map(move |page| page.map(&pieces))),
            Err(status) => status.into_http(),
        }
    }

    /// All pages of a scan. The stream ends when the sender loses the right to read them.
    fn every_page(
        &self,
        sender: Sender,
        deadline: Instant,
        scan: v1::ScanRequest,
    ) -> Result<impl Stream<Item = Result<v1::ScanReply, Status>> + Send + use<>, Status> {
        let running = self.0.admit(None, false).map_err(|error| status_of(&error))?;
        let v1::ScanRequest { keyspace, range, prefix, .. } = scan.clone();
        let read = Op::Scan(v1::ScanRequest { keyspace, range, prefix, ..Default::default() });
        let is_allowed = refuse_internal(&read).and_then(|()| self.0.check_rows(&sender, Some(&read), false));
        is_allowed.map_err(|error| status_of(&error))?;
        let page_deadline = deadline.saturating_duration_since(Instant::now());
        let pages = running.responder.scan_pages(scan, page_deadline);
        let process = Arc::clone(&self.0);
        Ok(pages.map(move |page| {
            let checked = process.check_rows(&sender.now(&process), Some(&read), false);
            checked.and(page).map_err(|error| status_of(&error))
        }))
    }

    /// The deadline of a call: from the caller's `grpc-timeout`, or else the node's default.
    pub(super) fn deadline(&self, headers: &HeaderMap) -> Instant {
        Instant::now() + patience(grpc_timeout(headers), self.0.deadline_default)
    }
}

/// A call that is answered without tonic (see `calls`).
pub(super) enum Direct {
    /// A call that is answered with one message.
    One(Op),
    /// A scan that is answered with one page, or with all pages.
    Pages { scan: v1::ScanRequest, all: bool },
}

/// The decoder for the messages of a method that is answered without tonic. `None` for other methods.
pub(super) fn direct_method(path: &str) -> Option<fn(Bytes) -> Result<Direct, DecodeError>> {
    Some(match path.strip_prefix("/meridian.v1.Kv/")? {
        "Get" => |message| v1::GetRequest::decode(message).map(Op::Get).map(Direct::One),
        "Put" => |message| v1::PutRequest::decode(message).map(Op::Put).map(Direct::One),
        "Delete" => |message| v1::DeleteRequest::decode(message).map(Op::Delete).map(Direct::One),
        "CompareAndSet" => |message| v1::CompareAndSetRequest::decode(message).map(Op::CompareAndSet).map(Direct::One),
        "Increment" => |message| v1::IncrementRequest::decode(message).map(Op::Increment).map(Direct::One),
        "BatchGet" => |message| v1::BatchGetRequest::decode(message).map(Op::BatchGet).map(Direct::One),
        "Write" => |message| v1::BatchRequest::decode(message).map(Op::Write).map(Direct::One),
        "Scan" => |message| v1::ScanRequest::decode(message).map(|scan| Direct::Pages { scan, all: false }),
        "ScanStream" => |message| v1::ScanRequest::decode(message).map(|scan| Direct::Pages { scan, all: true }),
        _ => return None,
    })
}

/// How long the caller waits for the answer, if its headers say so.
pub(super) fn grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
    duration(headers.get("grpc-timeout")?.to_str().ok()?)
}

/// Reads a `grpc-timeout`: up to 8 digits, and a unit of H, M, S, m, u or n.
fn duration(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(count * 3_600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

/// Whether a call can change rows.
fn writes(path: &str) -> bool {
    let method = path.strip_prefix("/meridian.v1.Kv/").unwrap_or_default();
    matches!(method, "Put" | "Delete" | "CompareAndSet" | "Increment" | "Write" | "Transact" | "DeleteRange")
}

/// The status of a call that its sender may not make.
pub(super) fn refused(path: &str, error: Error) -> Status {
    status_of(&Error { outcome: writes(path).then_some(Outcome::NotApplied), ..error })
}

/// The error of a call whose deadline passed before there was an answer.
pub(super) fn deadline_passed(path: &str) -> Status {
    let error = Error::new(Reason::DeadlineExceeded, "the deadline passed before there was an answer");
    status_of(&Error { outcome: writes(path).then_some(Outcome::Unknown), ..error })
}

/// Turns the status that tonic makes for a request it cannot read into one with the details of all our errors. Nothing
/// was executed. `None` if the status has details already, or comes from another service.
pub(super) fn unreadable(path: &str, status: &Status) -> Option<Status> {
    let method = path.strip_prefix("/meridian.v1.Kv/")?;
    if !status.details().is_empty() {
        return None;
    }
    let reason = match (status.code(), method) {
        (Code::OutOfRange, "Put" | "CompareAndSet") => Reason::ValueTooLarge,
        (Code::OutOfRange, "BatchGet" | "Write" | "Transact") => Reason::BatchTooLarge,
        // These have no other field that can be so long.
        (Code::OutOfRange, _) => Reason::KeyTooLarge,
        (Code::Internal, _) => Reason::Internal,
        _ => return None,
    };
    let message = format!("the request cannot be taken: {}", status.message());
    let error = Error::new(reason, message);
    Some(status_of(&Error { outcome: writes(path).then_some(Outcome::NotApplied), ..error }))
}

/// The error for an answer that does not belong to its request.
pub(super) fn unexpected() -> Status {
    let error = Error::new(Reason::Internal, "the answer is not of the kind that was asked for");
    status_of(&error.outcome(Outcome::Unknown))
}

/// The method `Pipeline` of [`KvService`], as a route of its own. Its answers are sent as the bytes that were written
/// for them; tonic would copy them.
pub(crate) fn pipelines(process: Arc<Process>) -> routing::MethodRouter {
    let (service, bytes_max) = (KvService(Arc::clone(&process)), process.message_bytes_max());
    routing::post(async move |request: extract::Request| {
        let decoder = ProstCodec::<Replies, Requests>::default().decoder();
        let (head, body) = request.into_parts();
        let requests = Streaming::new_request(decoder, body, None, Some(bytes_max));
        let requests = Request::from_parts(MetadataMap::from_headers(head.headers), head.extensions, requests);
        match service.pipeline(requests).await {
            Ok(replies) => stream::response_of(replies.into_inner().map(|replies| replies.map(Replies::into_pieces))),
            Err(status) => status.into_http(),
        }
    })
}

impl KvService {
    async fn transact(&self, request: Request<v1::TransactRequest>) -> Result<Response<v1::TransactReply>, Status> {
        let (sender, deadline) = (Sender::of(&request), self.deadline(request.metadata().as_ref()));
        let transaction = Some(request.into_inner());
        let mut op = Op::Write(v1::BatchRequest { transaction, ..Default::default() });
        match self.answer(&sender, deadline, &mut op).await? {
            Answer::Batch(v1::BatchReply { transaction: Some(reply), .. }) => Ok(Response::new(reply)),
            _ => Err(unexpected()),
        }
    }

    async fn lease(&self, request: Request<v1::LeaseRequest>) -> Result<Response<v1::LeaseReply>, Status> {
        let (sender, deadline) = (Sender::of(&request), self.deadline(request.metadata().as_ref()));
        let running = self.0.admit(None, true).map_err(|error| status_of(&error))?;
        self.0.check_writes(&sender).map_err(|error| status_of(&error))?;
        let done = running.responder.lease(sender.who().user, request.into_inner(), deadline).await;
        done.map(Response::new).map_err(|error| status_of(&error))
    }

    async fn scan_stream(&self, request: Request<v1::ScanRequest>) -> Result<Response<ScanStreamStream>, Status> {
        let (sender, deadline) = (Sender::of(&request), self.deadline(request.metadata().as_ref()));
        let pages = self.every_page(sender, deadline, request.into_inner())?;
        Ok(Response::new(Box::pin(pages)))
    }

    async fn watch_rows(&self, request: Request<v1::WatchRowsRequest>) -> Result<Response<WatchRowsStream>, Status> {
        let sender = Sender::of(&request);
        let replies = row_watch::watch_rows(Arc::clone(&self.0), sender, request.into_inner()).await?;
        Ok(Response::new(Box::pin(replies)))
    }

    async fn pipeline(&self, request: Request<Streaming<Requests>>) -> Result<Response<PipelineStream>, Status> {
        let sender = Sender::of(&request);
        let pass_to =
            request.metadata().get(stream::PASS_TO_HEADER).map(|node| node.to_str().unwrap_or_default().parse());
        let unreadable = |_| status_of(&Error::field(stream::PASS_TO_HEADER, "the header is not the id of a node"));
        let pass_to = pass_to.transpose().map_err(unreadable)?.map(NodeId);
        let replies = pipeline::serve(Arc::clone(&self.0), sender, pass_to, request.into_inner());
        Ok(Response::new(Box::pin(replies)))
    }
}

/// Methods that send one request to the responder, and return its answer.
macro_rules! unary {
    ($($method:ident: $request:ident, $op:ident -> $answer:ident($reply:ident);)*) => {$(
        async fn $method(&self, request: Request<v1::$request>) -> Result<Response<v1::$reply>, Status> {
            let (sender, deadline) = (Sender::of(&request), self.deadline(request.metadata().as_ref()));
            match self.answer(&sender, deadline, &mut Op::$op(request.into_inner())).await? {
                Answer::$answer(reply) => Ok(Response::new(reply)),
                _ => Err(unexpected()),
            }
        }
    )*};
}

impl KvService {
    unary! {
        get: GetRequest, Get -> Get(GetReply);
        batch_get: BatchGetRequest, BatchGet -> BatchGet(BatchGetReply);
        put: PutRequest, Put -> Write(WriteReply);
        delete: DeleteRequest, Delete -> Write(WriteReply);
        compare_and_set: CompareAndSetRequest, CompareAndSet -> Write(WriteReply);
        increment: IncrementRequest, Increment -> Write(WriteReply);
        write: BatchRequest, Write -> Batch(BatchReply);
        delete_range: DeleteRangeRequest, DeleteRange -> DeleteRange(DeleteRangeReply);
        scan: ScanRequest, Scan -> Scan(ScanReply);
        count: CountRequest, Count -> Count(CountReply);
        open_session: OpenSessionRequest, OpenSession -> OpenSession(OpenSessionReply);
    }
}

impl Kv for KvService {
    type ScanStreamStream = ScanStreamStream;
    type WatchRowsStream = WatchRowsStream;
    type PipelineStream = PipelineStream;

    methods! { KvService:
        get(v1::GetRequest) -> v1::GetReply,
        batch_get(v1::BatchGetRequest) -> v1::BatchGetReply,
        put(v1::PutRequest) -> v1::WriteReply,
        delete(v1::DeleteRequest) -> v1::WriteReply,
        compare_and_set(v1::CompareAndSetRequest) -> v1::WriteReply,
        increment(v1::IncrementRequest) -> v1::WriteReply,
        write(v1::BatchRequest) -> v1::BatchReply,
        delete_range(v1::DeleteRangeRequest) -> v1::DeleteRangeReply,
        scan(v1::ScanRequest) -> v1::ScanReply,
        count(v1::CountRequest) -> v1::CountReply,
        open_session(v1::OpenSessionRequest) -> v1::OpenSessionReply,
        transact(v1::TransactRequest) -> v1::TransactReply,
        lease(v1::LeaseRequest) -> v1::LeaseReply,
        scan_stream(v1::ScanRequest) -> ScanStreamStream,
        watch_rows(v1::WatchRowsRequest) -> WatchRowsStream,
        pipeline(Streaming<Requests>) -> PipelineStream,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_proto::error_of;

    #[test]
    fn errors_of_tonic_get_the_details_of_all_errors() {
        let told = |method, status| unreadable(method, &status).map(|status| error_of(&status));
        let too_large = || Status::out_of_range("found 9000000 bytes, the limit is: 8388608 bytes");
        let put = told("/meridian.v1.Kv/Put", too_large()).unwrap();
        assert_eq!((put.reason, put.outcome), (Reason::ValueTooLarge, Some(Outcome::NotApplied)));
        assert!(put.message.contains("8388608"), "{put}");
        let get = told("/meridian.v1.Kv/BatchGet", too_large()).unwrap();
        assert_eq!((get.reason, get.outcome), (Reason::BatchTooLarge, None));
        let scan = told("/meridian.v1.Kv/Scan", too_large()).unwrap();
        assert_eq!((scan.reason, scan.outcome), (Reason::KeyTooLarge, None));
        assert_eq!(told("/meridian.v1.Kv/Put", status_of(&put)), None, "it is one of ours");
        assert_eq!(told("/meridian.v1.Topology/Watch", too_large()), None);
        assert_eq!(error_of(&deadline_passed("/meridian.v1.Kv/DeleteRange")).outcome, Some(Outcome::Unknown));
    }

    #[test]
    fn grpc_timeouts_are_read_with_their_units() {
        assert_eq!(duration("250m"), Some(Duration::from_millis(250)));
        assert_eq!(duration("5S"), Some(Duration::from_secs(5)));
        for bad in ["", "m", "5", "5x", "-5S", "123456789S"] {
            assert_eq!(duration(bad), None, "{bad}");
        }
    }
}
