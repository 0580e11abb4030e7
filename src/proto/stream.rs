//! Sends and receives the answers of a pipeline without copying large pieces.
//!
//! tonic copies each message into a buffer before it sends it, and copies the frames that it receives into another
//! buffer. For a page of rows this takes a large part of the time. Here a large piece of a message is sent as an HTTP/2
//! frame of its own, and is read in the memory where it has arrived. The bytes on the connection are ordinary gRPC, so
//! this works with all other clients and servers.

use super::{
    batch::{Replies, Requests},
    v1,
};
use crate::frame::PREFIX_BYTES;
use bytes::{Buf as _, Bytes};
use futures_util::{Stream, StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use meridian_base::error::{Error, ErrorKind, Outcome};
use std::{collections::VecDeque, convert::Infallible, future::poll_fn};
use tonic::{
    Code, Status,
    body::Body,
    client::GrpcService,
    codec::{Codec as _, EncodeBody},
};
use tonic_prost::ProstCodec;

/// Path of the gRPC method.
pub const PATH: &str = "/meridian.v1.Kv/Pipeline";
/// Header of a pipeline whose requests are for another node than the one that receives them. It has the id of that node.
pub const PASS_TO_HEADER: &str = "meridian-pass-to";
/// Header of the answer to `Topology.Watch`: the largest message that the node accepts.
pub const BYTES_MAX_HEADER: &str = "meridian-message-bytes-max";
/// The header in which a call names the id of its cluster. A node of another cluster refuses the call. A node of that
/// cluster repeats the header in its answer to a health check.
pub const CLUSTER_HEADER: &str = "meridian-cluster";
/// The header in which a pipeline names the node that it is meant for. Another node takes it for [`PASS_TO_HEADER`].
pub const NODE_HEADER: &str = "meridian-node";
/// The header with which `Topology.ListEndpoints` asks the node to make sure that its map is current. In the answer it is
/// `true` or `false`.
pub const MAP_CONFIRMED_HEADER: &str = "meridian-map-confirmed";
/// The header of that answer with the version of the node's map.
pub const MAP_VERSION_HEADER: &str = "meridian-map-version";
/// The header with which a pipeline asks for heartbeats.
pub const HEARTBEATS_HEADER: &str = "meridian-heartbeats";

/// The error of a call for the cluster `expected` at a node of another one.
#[must_use]
pub fn other_cluster(expected: &str) -> Error {
    let message = format!("the node belongs to another cluster than {expected}");
    Error::new(ErrorKind::ClusterMismatch, message).outcome(Outcome::NotApplied)
}

const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
/// Shorter pieces are copied into one frame, because that takes less time than a frame and a system call for each.
const FRAME_BYTES_MIN: usize = 32 << 10;

/// Makes a gRPC response of messages, each in pieces. The response ends after the last message, or with the first
/// error. `copied` is as for [`frames_of`].
pub fn response_of(
    messages: impl Stream<Item = Result<Vec<Bytes>, Status>> + Send + 'static,
    copied: impl Fn(Bytes) -> Bytes + Send + 'static,
) -> Response<Body> {
    let frames = messages.flat_map(move |message| {
        let frames = match message {
            Ok(pieces) => frames_of(&pieces, &copied),
            Err(status) => vec![end(&status)],
        };
        stream::iter(frames)
    });
    // After an error these trailers are not sent, because a response ends with its first trailers.
    let last = stream::once(async { end(&Status::ok("")) });
    let mut response = Response::new(Body::new(StreamBody::new(frames.chain(last).map(Ok::<_, Infallible>))));
    response.headers_mut().insert(header::CONTENT_TYPE, GRPC);
    response
}

/// The frames of one message, with its prefix. Short pieces are copied, and each copy passes through `copied`, which can count it.
#[must_use]
pub fn frames_of(pieces: &[Bytes], copied: impl Fn(Bytes) -> Bytes) -> Vec<Frame<Bytes>> {
    let length = pieces.iter().map(Bytes::len).sum::<usize>();
    let length = u32::try_from(length).expect("a message is closed long before it has 4 GiB");
    let small: usize = pieces.iter().map(Bytes::len).filter(|length| *length < FRAME_BYTES_MIN).sum();
    let mut together = Vec::with_capacity(PREFIX_BYTES + small);
    together.push(0);
    together.extend_from_slice(&length.to_be_bytes());
    let mut frames = Vec::with_capacity(pieces.len() + 1);
    for piece in pieces {
        if piece.len() < FRAME_BYTES_MIN {
            together.extend_from_slice(piece);
            continue;
        }
        if !together.is_empty() {
            frames.push(Frame::data(copied(std::mem::take(&mut together).into())));
        }
        frames.push(Frame::data(piece.clone()));
    }
    if !together.is_empty() {
        frames.push(Frame::data(copied(together.into())));
    }
    frames
}

/// The trailers of a response.
#[must_use]
pub fn end(status: &Status) -> Frame<Bytes> {
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers).expect("a status is text, or is made so");
    Frame::trailers(trailers)
}

/// Opens a pipeline and sends `requests` as they come. Returns the reader of the answers. A message of answers may have
/// up to `bytes_max` bytes.
///
/// # Errors
/// When the pipeline could not be opened.
pub async fn open<C: GrpcService<Body, ResponseBody = Body>>(
    mut channel: C,
    requests: impl Stream<Item = Requests> + Send + 'static,
    bytes_max: usize,
) -> Result<Answers, Status> {
    let encoder = ProstCodec::<Requests, v1::Reply>::default().encoder();
    let body = EncodeBody::new_client(encoder, requests.map(Ok), None, Some(usize::MAX));
    let request = Request::post(PATH)
        .header(header::TE, "trailers")
        .header(header::CONTENT_TYPE, GRPC)
        .body(Body::new(body))
        .expect("every part of it is a constant");
    let failed = |error: C::Error| Status::from_error(error.into());
    poll_fn(|cx| channel.poll_ready(cx)).await.map_err(failed)?;
    let response = channel.call(request).await.map_err(failed)?;
    match Status::from_header_map(response.headers()) {
        Some(status) if status.code() != Code::Ok => Err(status),
        None if response.status() != StatusCode::OK => {
            Err(Status::unavailable(format!("the answer is not one of gRPC but HTTP {}", response.status())))
        }
        _ => Ok(Answers { body: response.into_body(), received: Received::default(), awaited: None, bytes_max }),
    }
}

/// Reads the answers of a pipeline.
#[derive(Debug)]
pub struct Answers {
    body: Body,
    received: Received,
    /// Length of the next message, once its prefix has been read.
    awaited: Option<usize>,
    bytes_max: usize,
}

impl Answers {
    /// Waits for the next message. `None`: there are no more.
    ///
    /// # Errors
    /// The status with which the node ended the stream, or how the connection was lost.
    pub async fn next(&mut self) -> Result<Option<Replies>, Status> {
        loop {
            if let Some(message) = self.received(self.bytes_max)? {
                return Ok(Some(message));
            }
            let Some(frame) = self.body.frame().await.transpose()? else {
                return Err(Status::unavailable("the stream ended without a status"));
            };
            match frame.into_data() {
                Ok(data) => self.received.push(data),
                Err(frame) => {
                    let status = frame.trailers_ref().and_then(Status::from_header_map);
                    return match status {
                        Some(status) if status.code() == Code::Ok => Ok(None),
                        Some(status) => Err(status),
                        None => Err(Status::unknown("the stream ended without a status")),
                    };
                }
            }
        }
    }

    /// The next message, if all of it has arrived.
    fn received(&mut self, bytes_max: usize) -> Result<Option<Replies>, Status> {
        let length = match self.awaited {
            Some(length) => length,
            None if self.received.length < PREFIX_BYTES => return Ok(None),
            None => {
                let prefix = self.received.take(PREFIX_BYTES).concat();
                let (compressed, mut length) = (prefix[0] != 0, &prefix[1..]);
                let length = length.get_u32() as usize;
                if compressed || length > bytes_max {
                    let message = format!("a message of {length} bytes, compressed: {compressed}; limit {bytes_max}");
                    return Err(Status::out_of_range(message));
                }
                length
            }
        };
        let arrived = self.received.length >= length;
        self.awaited = (!arrived).then_some(length);
        Ok(arrived.then(|| Replies::of_pieces(self.received.take(length))))
    }
}

/// Bytes that have arrived and are not part of a message yet.
#[derive(Debug, Default)]
struct Received {
    pieces: VecDeque<Bytes>,
    length: usize,
}

impl Received {
    fn push(&mut self, piece: Bytes) {
        self.length += piece.len();
        self.pieces.push_back(piece);
    }

    /// Takes the next `length` bytes. There must be that many.
    fn take(&mut self, length: usize) -> Vec<Bytes> {
        self.length -= length;
        let (mut taken, mut missing) = (Vec::with_capacity(2), length);
        while missing > 0 {
            let mut piece = self.pieces.pop_front().expect("there are as many");
            if piece.len() > missing {
                self.pieces.push_front(piece.split_off(missing));
            }
            missing -= piece.len();
            taken.push(piece);
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::Items;
    use proptest::prelude::*;
    use prost::Message as _;
    use v1::reply;

    fn page(id: u64, bytes: usize) -> v1::Reply {
        let scan = v1::ScanReply { packed_rows: vec![7; bytes].into(), ..Default::default() };
        v1::Reply { id, result: Some(reply::Result::Scan(scan)) }
    }

    fn written(replies: &[v1::Reply]) -> Vec<Bytes> {
        let mut items = Items::default();
        replies.iter().cloned().for_each(|reply| items.push(reply.into()));
        items.finish(|written| written)
    }

    /// The reader of a response with this body.
    fn answers(body: Body, bytes_max: usize) -> Answers {
        Answers { body, received: Received::default(), awaited: None, bytes_max }
    }

    /// The same body in frames of these lengths, repeated in this order.
    async fn cut(mut body: Body, lengths: Vec<usize>) -> Body {
        let mut frames = Vec::new();
        let mut lengths = lengths.into_iter().cycle();
        while let Some(frame) = body.frame().await {
            match frame.unwrap().into_data() {
                Ok(mut data) => {
                    while !data.is_empty() {
                        frames.push(Frame::data(data.split_to(lengths.next().unwrap().min(data.len()))));
                    }
                }
                Err(frame) => frames.push(frame),
            }
        }
        Body::new(StreamBody::new(stream::iter(frames).map(Ok::<_, Infallible>)))
    }

    proptest! {
        #[test]
        fn messages_arrive_however_they_are_cut(
            messages in prop::collection::vec(prop::collection::vec(0..80_000_usize, 0..4), 0..4),
            lengths in prop::collection::vec(prop_oneof![1..9_usize, 1..100_000_usize], 1..5),
        ) {
            let pages = |sizes: &Vec<usize>| (1..).zip(sizes).map(|(id, size)| page(id, *size)).collect();
            let sent: Vec<Vec<v1::Reply>> = messages.iter().map(pages).collect();
            let replies: Vec<_> = sent.iter().map(|replies| Ok(written(replies))).collect();
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let got = runtime.block_on(async {
                let body = response_of(stream::iter(replies), |copy| copy).into_body();
                let mut answers = answers(cut(body, lengths).await, usize::MAX);
                let mut got = Vec::new();
                while let Some(message) = answers.next().await.unwrap() {
                    got.push(message.items().unwrap());
                }
                got
            });
            prop_assert_eq!(got, sent);
        }
    }

    #[tokio::test]
    async fn a_page_is_copied_on_neither_end() {
        let sent = page(3, 300_000);
        let Some(reply::Result::Scan(scan)) = &sent.result else { unreachable!() };
        let replies = stream::iter([Ok(written(std::slice::from_ref(&sent)))]);
        let mut answers = answers(response_of(replies, |copy| copy).into_body(), usize::MAX);
        let message = answers.next().await.unwrap().unwrap();
        let got = v1::Reply::decode(message.parts().next().unwrap().unwrap()).unwrap();
        assert_eq!(got, sent);
        let Some(reply::Result::Scan(got)) = got.result else { unreachable!() };
        assert_eq!(got.packed_rows.as_ptr(), scan.packed_rows.as_ptr());
    }

    #[tokio::test]
    async fn a_stream_ends_with_its_first_error() {
        let replies = [Ok(written(&[page(1, 1)])), Err(Status::aborted("why")), Ok(written(&[page(2, 1)]))];
        let mut answers = answers(response_of(stream::iter(replies), |copy| copy).into_body(), usize::MAX);
        assert!(answers.next().await.unwrap().is_some());
        let error = answers.next().await.unwrap_err();
        assert_eq!((error.code(), error.message()), (Code::Aborted, "why"));
    }

    #[tokio::test]
    async fn a_message_beyond_the_limit_is_refused_before_it_is_there() {
        let replies = stream::iter([Ok(written(&[page(1, 1_000)]))]);
        let body = response_of(replies, |copy| copy).into_body();
        let error = answers(body, 999).next().await.unwrap_err();
        assert_eq!(error.code(), Code::OutOfRange);
    }
}
