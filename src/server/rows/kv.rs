//! The `Kv` service: unary calls, streamed scans, and the pipeline that the client library uses.
//!
//! Its methods only translate between gRPC and the [`Responder`](crate::Responder), which answers all requests.
//!
//! The service does not use the server that tonic generates. tonic's part of a unary call (a router, layers, streams of one
//! message in buffers of 8 KiB, four boxes) takes as much time as the read of a row.

use super::{heartbeats::Heartbeats, inbox::Inbox, pipeline::Pipeline, row_watch, shared_waits::SharedWaits};
use crate::{
    Process,
    access::{
        Sender,
        outlet::{Outgoing, Permitted},
    },
    port::{
        flow::Flow,
        item_counts::{self, OWN_API},
        kv_methods::{Method, damaged, refused, too_many_items, unreadable},
        message,
        response::{self, ResponseBody},
    },
    process::Running,
    quotas,
};
use bytes::Bytes;
use futures_util::{FutureExt as _, Stream, StreamExt as _, TryStreamExt as _, future};
use http::{Response, request::Parts};
use hyper::{HeaderMap, body::Incoming};
use meridian_base::{
    error::{Error, ErrorKind},
    key::NodeId,
};
use meridian_proto::{
    frame,
    op::{Answer, Op},
    rows, status_of, stream, v1,
};
use meridian_service::responder::{patience, refuse_internal};
use prost::{DecodeError, Message as _};
use std::{sync::Arc, time::Duration};
use tokio::time::{Instant, timeout_at};
use tonic::{Status, body::Body};

/// Copying rows of up to this many bytes into one message costs less than a stream of pieces.
const COPIED_PAGE_BYTES_MAX: usize = 16 << 10;

/// The service.
#[derive(Clone)]
pub(crate) struct KvService(pub(crate) Arc<Process>);

impl KvService {
    /// Reads the message of a call, and answers it.
    pub(crate) async fn call(
        &self,
        method: Method<'_>,
        sender: Sender,
        head: &Parts,
        mut body: Incoming,
        flow: &Flow,
    ) -> Result<Response<ResponseBody>, Status> {
        let (path, bytes_max) = (head.uri.path(), self.0.message_bytes_max());
        let asked = grpc_timeout(&head.headers);
        let end = Instant::now() + patience(asked, Duration::MAX);
        let message = timeout_at(end, message::read(&mut body, bytes_max, flow)).await;
        let message = message.map_err(|_late| refused(path, deadline_passed()))?;
        let (message, _memory) = message.map_err(|why| match why {
            // gRPC prescribes this code.
            message::Unreadable::Compressed if !head.headers.contains_key("grpc-encoding") => {
                Status::internal("the message is marked as compressed, but the request names no encoding")
            }
            why => unreadable(path, why, bytes_max),
        })?;
        let batch_items_max = self.0.limits.batch_items_max;
        item_counts::check_call(&OWN_API, path, &message, item_counts::row_items_max(batch_items_max))
            .map_err(|excess| status_of(&self.0.outlet(&sender).fail(too_many_items(excess, batch_items_max))))?;

        // The default of the node does not include the time in which a slow client sends its message.
        let deadline = if asked.is_some() { end } else { Instant::now() + patience(None, self.0.deadline_default) };
        let damaged = |error: DecodeError| damaged(path, error);
        let told = |error: Error| status_of(&error);
        // All but plain operations are boxed, so that the future of a put or a get stays small.
        let streamed = match method {
            Method::Op(name, decode) => {
                let op = &mut decode(message).map_err(damaged)?;
                let is_plain_scan = if let Op::Scan(scan) = op { !ask_for_packed(scan) } else { false };
                let answer = self.answer(&sender, deadline, op).await.map_err(told)?;
                if !matches!(&*answer, Answer::Scan(page) if page.packed_rows.len() > COPIED_PAGE_BYTES_MAX) {
                    return Ok(self.respond(answer, |answer| message_of(answer, name, is_plain_scan)));
                }

                let page = answer.encode_page(|answer| match answer {
                    Answer::Scan(page) => pieces(page, !is_plain_scan),
                    _ => unreachable!("it was just seen to be a page"),
                });
                self.stream_of(future::ready(Ok(page)).into_stream())
            }
            Method::Lease => {
                let request = v1::LeaseRequest::decode(message).map_err(damaged)?;
                let reply = Box::pin(self.lease(&sender, deadline, request)).await.map_err(told)?;
                return Ok(self.respond(reply, |reply| frame::framed(&reply)));
            }
            Method::ScanStream => {
                let mut scan = v1::ScanRequest::decode(message).map_err(damaged)?;
                let is_packed = ask_for_packed(&mut scan);
                let pages = self.every_page(sender, deadline, scan).map_err(told)?;
                self.stream_of(pages.map_ok(move |page| page.encode_page(|page| pieces(page, is_packed))))
            }
            Method::WatchRows => {
                let request = v1::WatchRowsRequest::decode(message).map_err(damaged)?;
                let replies = Box::pin(row_watch::watch_rows(Arc::clone(&self.0), sender, request));
                self.stream_of(replies.await.map_err(told)?)
            }
        };
        Ok(self.0.lifecycle.end_when_closing(path, streamed).map(|body| ResponseBody::Stream(body, None)))
    }

    /// Answers a call of `Pipeline`.
    pub(crate) fn pipeline(
        &self,
        waits: Arc<SharedWaits>,
        sender: Sender,
        headers: &HeaderMap,
        requests: Inbox,
    ) -> Response<Body> {
        let pass_to = headers.get(stream::PASS_TO_HEADER).map(|node| node.to_str().unwrap_or_default().parse());
        let Ok(pass_to) = pass_to.transpose() else {
            return status_of(&Error::field(stream::PASS_TO_HEADER, "the header is not the id of a node")).into_http();
        };
        let meant: Option<u64> = headers.get(stream::NODE_HEADER).and_then(|node| node.to_str().ok()?.parse().ok());
        let is_other = |meant: &u64| self.0.running().is_ok_and(|running| running.responder.node().id().0 != *meant);
        let pass_to = pass_to.or_else(|| meant.filter(is_other)).map(NodeId);
        let heartbeats = headers.contains_key(stream::HEARTBEATS_HEADER).then(Heartbeats::default);
        response::of_body(Body::new(Pipeline::new(Arc::clone(&self.0), waits, sender, pass_to, heartbeats, requests)))
    }

    /// Answers an operation. `op` is empty afterwards.
    pub(crate) async fn answer(
        &self,
        sender: &Sender,
        deadline: Instant,
        op: &mut Op,
    ) -> Result<Permitted<Answer>, Error> {
        let outlet = self.0.outlet(sender);
        let is_write = op.is_write();
        let running = self.admit(sender, op).map_err(|error| outlet.fail(error))?;

        let answer = running.responder.answer_op(op, deadline).await;
        outlet.pass(running.responder.node(), answer, is_write)
    }

    /// The running node, if the sender has the right to an operation and is within its quotas.
    fn admit(&self, sender: &Sender, op: &Op) -> Result<Arc<Running>, Error> {
        let running = self.0.admit(Some(op), false)?;
        self.0.check_rows(sender, Some(op), false)?;
        quotas::admit(running.responder.node(), sender, op)?;
        Ok(running)
    }

    fn respond<T>(&self, answer: Permitted<T>, encode: impl FnOnce(T) -> Bytes) -> Response<ResponseBody> {
        response::of_message(answer.encode(&self.0, encode).into_inner())
    }

    /// All pages of a scan. The stream ends when the sender loses the right to read them.
    fn every_page(
        &self,
        sender: Sender,
        deadline: Instant,
        scan: v1::ScanRequest,
    ) -> Result<impl Stream<Item = Result<Permitted<v1::ScanReply>, Error>> + Send + use<>, Error> {
        let v1::ScanRequest { keyspace, range, prefix, .. } = scan.clone();
        let read = Op::Scan(v1::ScanRequest { keyspace, range, prefix, ..Default::default() });
        let admitted = refuse_internal(&read).and_then(|()| self.admit(&sender, &read));
        let running = admitted.map_err(|error| self.0.outlet(&sender).fail(error))?;

        let pages = running.responder.scan_pages(scan, deadline.saturating_duration_since(Instant::now()));
        let process = Arc::clone(&self.0);
        Ok(pages.map(move |page| process.outlet(&sender).pass_next(&read, page)))
    }

    async fn lease(
        &self,
        sender: &Sender,
        deadline: Instant,
        request: v1::LeaseRequest,
    ) -> Result<Permitted<v1::LeaseReply>, Error> {
        let outlet = self.0.outlet(sender);
        let running = self.0.admit(None, true)?;
        self.0.check_writes(sender).map_err(|error| outlet.fail(error))?;

        // A client repeats any call of a lease, so it needs no outcome.
        let reply = running.responder.lease(sender.who().user, request, deadline).await;
        outlet.pass(running.responder.node(), reply, false)
    }

    /// The response with these messages. It ends with the first error.
    fn stream_of(
        &self,
        messages: impl Stream<Item = Result<Outgoing<Vec<Bytes>>, Error>> + Send + 'static,
    ) -> Response<Body> {
        let process = Arc::clone(&self.0);
        let pieces = messages.map_ok(Outgoing::into_inner).map_err(|error| status_of(&error));
        stream::response_of(pieces, move |copy| process.count_answer(copy))
    }
}

/// The message of an answer to the method with this name.
fn message_of(answer: Answer, name: &str, is_plain_scan: bool) -> Bytes {
    match answer {
        Answer::Scan(mut page) if is_plain_scan => frame::framed_after(&std::mem::take(&mut page.packed_rows), &page),
        answer => answer.to_response(name),
    }
}

/// How long the caller waits for the answer, if its headers say so.
pub(crate) fn grpc_timeout(headers: &HeaderMap) -> Option<Duration> {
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

/// The error of a call whose deadline passed before there was an answer.
pub(crate) fn deadline_passed() -> Error {
    Error::new(ErrorKind::DeadlineExceeded, "the deadline passed before there was an answer")
}

/// The bytes of a page with packed rows, in the form that the caller has asked for.
fn pieces(page: v1::ScanReply, is_packed: bool) -> Vec<Bytes> {
    if is_packed { rows::packed_page(page) } else { rows::plain_page(page) }
}

/// Makes a scan ask for packed rows, and returns whether its caller did. Both forms of a page have the same bytes for a row,
/// so the rows are sent as they were packed.
const fn ask_for_packed(scan: &mut v1::ScanRequest) -> bool {
    std::mem::replace(&mut scan.packed, true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeouts_are_read_with_their_units() {
        assert_eq!(duration("250m"), Some(Duration::from_millis(250)));
        assert_eq!(duration("5S"), Some(Duration::from_secs(5)));
        for bad in ["", "m", "5", "5x", "-5S", "123456789S"] {
            assert_eq!(duration(bad), None, "{bad}");
        }
    }
}
