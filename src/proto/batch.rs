//! Messages of the pipeline as bytes: a `PipelineRequest` or a `PipelineReply`, written and read without generated code
//! for the whole message.
//!
//! With generated code, a request or an answer is a struct that is moved from task to task, measured, and then written.
//! Here it is written as soon as it exists, and read by the task that waits for it. The bytes are ordinary protobuf, so
//! clients with generated code can use pipelines too.

pub use super::part::{Part, read};

use super::{
    op::{self, Answer, Op},
    part::{DEADLINE_MS, GET, ID, WRITE},
    plain,
    rows::{Head, PACKED_ROWS, RowBody},
    v1,
};
use bytes::{Buf, BufMut, Bytes};
use prost::{
    DecodeError, Message,
    encoding::{DecodeContext, WireType, check_wire_type, decode_key, decode_varint, message, skip_field},
};
use std::marker::PhantomData;

/// Requests sent together: a `PipelineRequest`.
pub type Requests = Batch<v1::Request>;
/// Answers sent together: a `PipelineReply`.
pub type Replies = Batch<v1::Reply>;

/// The field of either message, and its tag.
const ITEMS: u32 = 1;
const ITEM: u8 = 0x0A;
/// `PipelineRequest.seen` and `PipelineRequest.traces`.
const SEEN: u32 = 2;
const TRACES: u32 = 3;
/// Fields and tags of `Request` and `Reply`. `part` has those that `plain` needs too.
const ROUTE: u32 = 3;
const SCAN: u8 = 0x7A;
/// Tags of `GetReply`.
const FOUND: [u8; 2] = [0x08, 1];
const ROW: u8 = 0x12;
const READ: u32 = 3;
/// The last field of a `WriteReply`.
const INFO: u32 = 6;

/// Packed rows with at least this many bytes are not copied into the buffer with the rest of the answer.
const PIECE_BYTES_MIN: usize = 4 << 10;

/// A message whose only field is a list of `M`, as bytes. They can be in several pieces.
#[derive(Debug)]
pub struct Batch<M> {
    pieces: Vec<Bytes>,
    of: PhantomData<fn() -> M>,
}

impl<M> Default for Batch<M> {
    fn default() -> Self {
        Self::of_pieces(Vec::new())
    }
}

impl<M> Batch<M> {
    /// The message with these bytes, which [`Items`] or [`put_request`] has written.
    #[must_use]
    pub const fn of_pieces(pieces: Vec<Bytes>) -> Self {
        Self { pieces, of: PhantomData }
    }

    /// The bytes, in the same pieces as they were written or have arrived.
    #[must_use]
    pub fn into_pieces(self) -> Vec<Bytes> {
        self.pieces
    }

    /// The bytes of each item, one after the other.
    pub fn parts(self) -> impl Iterator<Item = Result<Part, DecodeError>> {
        let mut pieces = self.pieces.into_iter();
        let (first, second) = (pieces.next().unwrap_or_default(), pieces.next().unwrap_or_default());
        // A message with a page arrives in up to two pieces: the rows are the second. Only other servers send more
        // pieces.
        let mut rest = match pieces.as_slice() {
            [] => first.chain(second),
            more => Bytes::from([&[first, second], more].concat().concat()).chain(Bytes::new()),
        };
        std::iter::from_fn(move || next_part(&mut rest).transpose())
    }
}

impl<M: Message + Default> Batch<M> {
    /// The message with these items.
    #[must_use]
    pub fn of(items: &[M]) -> Self {
        let mut bytes = Vec::new();
        items.iter().for_each(|item| message::encode(ITEMS, item, &mut bytes));
        Self::of_pieces(vec![bytes.into()])
    }

    /// Reads all items.
    ///
    /// # Errors
    /// When the bytes are not those of such messages.
    pub fn items(self) -> Result<Vec<M>, DecodeError> {
        self.parts().map(|part| read(part?)).collect()
    }
}

impl Requests {
    /// The field `seen`; 0 if it is missing or the message is damaged.
    #[must_use]
    pub fn seen(&self) -> u64 {
        // A node receives a message in one piece.
        let mut rest: &[u8] = self.pieces.first().map_or(&[], |piece| piece);
        while rest.has_remaining()
            && let Ok((tag, wire_type)) = decode_key(&mut rest)
        {
            if (tag, wire_type) == (SEEN, WireType::SixtyFourBit) {
                return rest.try_get_u64_le().unwrap_or(0);
            }
            if skip_field(wire_type, tag, &mut rest, DecodeContext::default()).is_err() {
                break;
            }
        }
        0
    }

    /// The first `count_max` items of the field `traces`; empty if the message is damaged.
    #[must_use]
    pub fn traces(&self, count_max: usize) -> Vec<v1::RequestTrace> {
        let mut rest: &[u8] = self.pieces.first().map_or(&[], |piece| piece);
        let mut traces = Vec::new();
        while rest.has_remaining() && traces.len() < count_max {
            let read = decode_key(&mut rest).and_then(|(tag, wire_type)| match tag {
                TRACES => message::merge_repeated(wire_type, &mut traces, &mut rest, DecodeContext::default()),
                _ => skip_field(wire_type, tag, &mut rest, DecodeContext::default()),
            });
            if read.is_err() {
                return Vec::new();
            }
        }
        traces
    }
}

/// Bytes that [`put_seen`] writes.
pub const SEEN_BYTES: usize = 9;

/// Appends the field `seen` to the bytes of a `PipelineRequest`. A node finds it soonest before the requests.
pub fn put_seen(out: &mut Vec<u8>, seen: u64) {
    prost::encoding::fixed64::encode(SEEN, &seen, out);
}

fn next_part(rest: &mut Part) -> Result<Option<Part>, DecodeError> {
    while rest.has_remaining() {
        let (tag, wire_type) = decode_key(rest)?;
        if tag != ITEMS {
            skip_field(wire_type, tag, rest, DecodeContext::default())?;
            continue;
        }
        check_wire_type(WireType::LengthDelimited, wire_type)?;
        let length = decode_varint(rest)?;
        let length = usize::try_from(length).ok().filter(|length| *length <= rest.remaining());
        let length = length.ok_or_else(super::rows::cut_short)?;
        let first = rest.first_mut();
        let first = first.split_to(length.min(first.len()));
        let second = rest.last_mut().split_to(length - first.len());
        return Ok(Some(first.chain(second)));
    }
    Ok(None)
}

impl<M> Message for Batch<M> {
    fn encode_raw(&self, buf: &mut impl BufMut) {
        self.pieces.iter().for_each(|piece| buf.put_slice(piece));
    }

    /// Copies nothing if the buffer shares its bytes, as the buffers of HTTP/2 do.
    fn merge(&mut self, mut buf: impl Buf) -> Result<(), DecodeError> {
        self.pieces.push(buf.copy_to_bytes(buf.remaining()));
        Ok(())
    }

    /// Only for messages inside of other messages, which these never are.
    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buf: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        skip_field(wire_type, tag, buf, context)
    }

    fn encoded_len(&self) -> usize {
        self.pieces.iter().map(Bytes::len).sum()
    }

    fn clear(&mut self) {
        self.pieces.clear();
    }
}

/// The bytes of a request without its id and deadline. [`put_request`] adds these when the request is sent.
#[must_use]
pub fn request_body(route: Option<&v1::Route>, op: Option<&Op>) -> Vec<u8> {
    let plain = match (route, op) {
        (Some(route), Some(Op::Put(put))) => plain::put_body(route, put),
        (Some(route), Some(Op::Get(get))) => plain::get_body(route, &get.keyspace, &get.key, get.options.as_ref()),
        _ => None,
    };
    if let Some(body) = plain {
        return body;
    }
    let route_len = route.map_or(0, |route| message::encoded_len(ROUTE, route));
    let mut body = Vec::with_capacity(route_len + op.map_or(0, Op::field_len));
    if let Some(route) = route {
        message::encode(ROUTE, route, &mut body);
    }
    if let Some(op) = op {
        op.encode_field(&mut body);
    }
    body
}

/// Most bytes that [`put_request`] adds to the body of a request.
pub const REQUEST_HEAD_BYTES_MAX: usize = 28;

/// Appends a request to the bytes of a `PipelineRequest`.
pub fn put_request(out: &mut Vec<u8>, id: u64, deadline_ms: u32, body: &[u8]) {
    let (id, deadline) = (Head::of_number(ID, id), Head::of_number(DEADLINE_MS, deadline_ms.into()));
    let item = Head::new(ITEM, (id.len() + deadline.len() + body.len()) as u64);
    for head in [item, id, deadline] {
        head.put(out);
    }
    out.extend_from_slice(body);
}

/// Reads the id of an answer, and nothing else.
///
/// # Errors
/// When the bytes are not those of a `Reply`.
pub fn reply_id(reply: &Part) -> Result<u64, DecodeError> {
    // Servers of this project write the id first, and in one piece.
    if let ([ID, rest @ ..], []) = (reply.first_ref().as_ref(), reply.last_ref().as_ref()) {
        return decode_varint(&mut &*rest);
    }
    let mut rest = reply.first_ref().chunk().chain(reply.last_ref().chunk());
    while rest.has_remaining() {
        match decode_key(&mut rest)? {
            (1, WireType::Varint) => return decode_varint(&mut rest),
            (tag, wire_type) => skip_field(wire_type, tag, &mut rest, DecodeContext::default())?,
        }
    }
    Ok(0)
}

/// Writes the answers to requests that were executed together. Most of these answers have the same `ReadInfo` or
/// `WriteInfo`, which is turned into bytes only once.
#[derive(Debug, Default)]
pub struct Items {
    /// The bytes before `bytes`. Every second piece holds the packed rows of a page; they were not copied.
    pieces: Vec<Bytes>,
    bytes: Vec<u8>,
    read: Shared<v1::ReadInfo>,
    info: Shared<v1::WriteInfo>,
    /// Whether the client gets the packed rows of pages as the field `rows`.
    has_plain_pages: bool,
}

/// Most bytes that [`put_reply_head`] writes.
const REPLY_HEAD_BYTES_MAX: usize = 33;
/// Room for a usual `ReadInfo` or `WriteInfo`.
const INFO_BYTES: usize = 96;

/// Writes the first bytes of an answer. The result must follow: the field with the tag `result`, with `length` bytes.
fn put_reply_head(out: &mut Vec<u8>, id: u64, result: u8, length: usize) {
    let (id, result) = (Head::of_number(ID, id), Head::new(result, length as u64));
    let item = Head::new(ITEM, (id.len() + result.len() + length) as u64);
    for head in [item, id, result] {
        head.put(out);
    }
}

/// The bytes of the field `read` of a `GetReply`.
#[must_use]
pub fn read_field(read: &v1::ReadInfo) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(INFO_BYTES);
    message::encode(READ, read, &mut bytes);
    bytes
}

/// Appends the answer to a get to the bytes of a `PipelineReply`. `read` comes from [`read_field`].
pub fn put_got(out: &mut Vec<u8>, id: u64, is_found: bool, row: Option<&RowBody<'_>>, read: &[u8]) {
    let found: &[u8] = if is_found { &FOUND } else { &[] };
    let row_head = row.map_or_else(Head::default, |row| Head::new(ROW, row.len() as u64));
    let get_len = found.len() + row_head.len() + row.map_or(0, RowBody::len) + read.len();
    out.reserve(REPLY_HEAD_BYTES_MAX + get_len);
    put_reply_head(out, id, GET, get_len);
    out.extend_from_slice(found);
    row_head.put(out);
    if let Some(row) = row {
        row.put(out);
    }
    out.extend_from_slice(read);
}

/// Appends any answer to the bytes of a `PipelineReply`. Unless a page `is_packed`, its client reads the packed rows as the field
/// `rows`: see [`plain_page`](super::rows::plain_page).
pub fn put_answer(out: &mut Vec<u8>, id: u64, answer: Answer, is_packed: bool) {
    match answer {
        Answer::Scan(mut page) => {
            let rows = put_page_head(out, id, &mut page, is_packed);
            out.extend_from_slice(&rows);
        }
        other => message::encode(ITEMS, &op::Reply { id, result: Some(other) }, out),
    }
}

/// Appends a page up to its packed rows, which are its last field. Returns these rows.
fn put_page_head(out: &mut Vec<u8>, id: u64, page: &mut v1::ScanReply, is_packed: bool) -> Bytes {
    let rows = std::mem::take(&mut page.packed_rows);
    let rows_head = if is_packed { Head::of_bytes(PACKED_ROWS, &rows) } else { Head::default() };
    put_reply_head(out, id, SCAN, page.encoded_len() + rows_head.len() + rows.len());
    page.encode_raw(out);
    rows_head.put(out);
    rows
}

/// The last message of one type, and its bytes as a field.
#[derive(Debug, Default)]
struct Shared<M>(Option<(M, Vec<u8>)>);

impl<M: Message + Clone + PartialEq> Shared<M> {
    /// The bytes of the field `tag` with this message. Nothing if there is no message.
    fn field(&mut self, tag: u32, message: Option<&M>) -> &[u8] {
        let Some(message) = message else { return &[] };
        if self.0.as_ref().is_none_or(|(last, _)| last != message) {
            let mut bytes = Vec::with_capacity(INFO_BYTES);
            message::encode(tag, message, &mut bytes);
            self.0 = Some((message.clone(), bytes));
        }
        self.0.as_ref().map_or(&[], |(_, bytes)| bytes)
    }
}

impl Items {
    /// No answers yet. With `has_plain_pages`, the client gets the packed rows of pages as the field `rows`.
    #[must_use]
    pub fn new(has_plain_pages: bool) -> Self {
        Self { has_plain_pages, ..Self::default() }
    }

    /// Appends an answer.
    pub fn push(&mut self, mut reply: op::Reply) {
        match &mut reply.result {
            Some(Answer::Get(get)) => self.push_get(reply.id, get),
            Some(Answer::Write(write)) => self.push_write(reply.id, write),
            Some(Answer::Scan(scan)) => self.push_scan(reply.id, scan),
            _ => message::encode(ITEMS, &reply, &mut self.bytes),
        }
    }

    /// Bytes of the answers so far.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.len() + self.pieces.iter().map(Bytes::len).sum::<usize>()
    }

    fn push_get(&mut self, id: u64, get: &v1::GetReply) {
        let read = self.read.field(READ, get.read.as_ref());
        put_got(&mut self.bytes, id, get.found, get.row.as_ref().map(RowBody::of).as_ref(), read);
    }

    fn push_write(&mut self, id: u64, write: &mut v1::WriteReply) {
        let info = write.info.take();
        let info = self.info.field(INFO, info.as_ref());
        self.bytes.reserve(2 * REPLY_HEAD_BYTES_MAX + info.len());
        if let Some(fields) = plain::written_fields(write) {
            let length = fields.iter().map(Head::len).sum::<usize>();
            put_reply_head(&mut self.bytes, id, WRITE, length + info.len());
            fields.iter().for_each(|field| field.put(&mut self.bytes));
        } else {
            put_reply_head(&mut self.bytes, id, WRITE, write.encoded_len() + info.len());
            write.encode_raw(&mut self.bytes);
        }
        self.bytes.extend_from_slice(info);
    }

    /// The packed rows are the last field of a page, so they can be a piece of their own and are not copied.
    fn push_scan(&mut self, id: u64, scan: &mut v1::ScanReply) {
        let packed = put_page_head(&mut self.bytes, id, scan, !self.has_plain_pages);
        if packed.len() < PIECE_BYTES_MIN {
            self.bytes.extend_from_slice(&packed);
        } else {
            self.pieces.extend([std::mem::take(&mut self.bytes).into(), packed]);
        }
    }

    /// Returns all answers, as the pieces of a `PipelineReply`. Passes each piece that was written here to `written`,
    /// but not the packed rows of pages.
    #[must_use]
    pub fn finish(mut self, written: impl Fn(Bytes) -> Bytes) -> Vec<Bytes> {
        if !self.bytes.is_empty() {
            self.pieces.push(self.bytes.into());
        }
        self.pieces.iter_mut().step_by(2).for_each(|piece| *piece = written(std::mem::take(piece)));
        self.pieces
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use v1::{reply, request};

    /// The messages as prost would have generated them.
    #[derive(Clone, PartialEq, Message)]
    struct PlainRequests {
        #[prost(message, repeated, tag = "1")]
        requests: Vec<v1::Request>,
    }

    #[derive(Clone, PartialEq, Message)]
    struct PlainReplies {
        #[prost(message, repeated, tag = "1")]
        replies: Vec<v1::Reply>,
    }

    fn any_bytes() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(any::<u8>(), 0..200).prop_map(Bytes::from)
    }

    fn any_read() -> impl Strategy<Value = v1::ReadInfo> {
        (0..3_u64, any::<bool>(), any_bytes()).prop_map(|(partition, degraded, session_token)| v1::ReadInfo {
            partition,
            degraded,
            session_token,
            epoch: Some(v1::Epoch { bounds: partition, members: 1 }),
            ..Default::default()
        })
    }

    fn any_reply() -> impl Strategy<Value = v1::Reply> {
        let row = (any_bytes(), any_bytes(), prop_oneof![Just([0; 3]), any::<[u64; 3]>()])
            .prop_map(|(key, value, [version, expires, lease])| v1::Row { key, value, version, expires, lease });
        let get = (any::<bool>(), prop::option::of(row), prop::option::of(any_read()))
            .prop_map(|(found, row, read)| reply::Result::Get(v1::GetReply { found, row, read }));
        let scan = (prop_oneof![Just(0), Just(9), Just(PIECE_BYTES_MIN)], prop::option::of(any_read())).prop_map(
            |(length, read)| {
                let (packed_rows, reads) = (vec![7; length].into(), read.into_iter().collect());
                reply::Result::Scan(v1::ScanReply { packed_rows, reads, ..Default::default() })
            },
        );
        let write =
            (any::<u64>(), any::<bool>(), prop::option::of(any_bytes())).prop_map(|(version, applied, info)| {
                let info = info.map(|session_token| v1::WriteInfo { session_token, ..Default::default() });
                let number = applied.then_some(-5);
                reply::Result::Write(v1::WriteReply { version, applied, number, info, ..Default::default() })
            });
        let count = any::<u64>().prop_map(|count| reply::Result::Count(v1::CountReply { count, ..Default::default() }));
        let result = prop::option::of(prop_oneof![4 => get, 4 => write, 1 => scan, 1 => count]);
        (prop_oneof![Just(0), any::<u64>()], result).prop_map(|(id, result)| v1::Reply { id, result })
    }

    fn any_request() -> impl Strategy<Value = v1::Request> {
        let session = (any_bytes(), 0..3_u64, any::<u64>()).prop_map(|(client_id, opened, sequence)| {
            v1::WriteSession { client_id, opened, sequence, acknowledged_below: sequence / 2 }
        });
        let row = (any_bytes(), any_bytes(), prop_oneof![Just(""), Just("some")]);
        let put = (row, prop::option::of(session), prop_oneof![3 => Just(false), 1 => Just(true)]);
        let put = put.prop_map(|((key, value, keyspace), session, asks_more)| {
            let must = Some(v1::condition::Must::Present(true));
            let (keyspace, condition) = (keyspace.to_owned(), asks_more.then_some(v1::Condition { must }));
            request::Op::Put(v1::PutRequest {
                keyspace,
                key,
                value,
                condition,
                return_previous: asks_more,
                session,
                ..Default::default()
            })
        });
        let route = (any::<u64>(), any::<bool>()).prop_map(|(partition, some)| v1::Route {
            partition,
            tokens: some.then_some(v1::Tokens { first: 1, last: 9 }),
        });
        (any::<u64>(), any::<u32>(), prop::option::of(route), prop::option::of(put))
            .prop_map(|(id, deadline_ms, route, op)| v1::Request { id, deadline_ms, route, op })
    }

    proptest! {
        #[test]
        fn answers_are_the_bytes_of_the_message(replies in prop::collection::vec(any_reply(), 0..20)) {
            let mut items = Items::default();
            replies.iter().cloned().for_each(|reply| items.push(reply.into()));
            let batch = Replies::of_pieces(items.finish(|written| written));
            let plain = PlainReplies { replies: replies.clone() }.encode_to_vec();
            prop_assert_eq!(batch.encoded_len(), plain.len());
            prop_assert_eq!(&batch.encode_to_vec(), &plain);
            prop_assert_eq!(&Replies::of(&replies).encode_to_vec(), &plain);
            let read = Replies::decode(Bytes::from(plain)).unwrap();
            for (part, reply) in read.parts().zip(&replies) {
                prop_assert_eq!(reply_id(&part.unwrap()).unwrap(), reply.id);
            }
            prop_assert_eq!(batch.items().unwrap(), replies);
        }

        #[test]
        fn requests_are_the_bytes_of_the_message(requests in prop::collection::vec(any_request(), 0..20)) {
            let mut bytes = Vec::new();
            for request in &requests {
                let (before, body) = (bytes.len(), request_body(request.route.as_ref(), request.op.clone().map(Op::from).as_ref()));
                put_request(&mut bytes, request.id, request.deadline_ms, &body);
                prop_assert!(bytes.len() - before <= body.len() + REQUEST_HEAD_BYTES_MAX);
            }
            prop_assert_eq!(&bytes, &PlainRequests { requests: requests.clone() }.encode_to_vec());
            prop_assert_eq!(Requests::decode(Bytes::from(bytes)).unwrap().items().unwrap(), requests);
        }

        #[test]
        fn damaged_bytes_are_an_error_or_what_prost_makes_of_them(
            replies in prop::collection::vec(any_reply(), 1..4),
            at in any::<prop::sample::Index>(),
            byte in any::<u8>(),
            cut in any::<bool>(),
        ) {
            let mut bytes = Replies::of(&replies).encode_to_vec();
            let at = at.index(bytes.len());
            if cut { bytes.truncate(at) } else { bytes[at] = byte }
            let bytes = Bytes::from(bytes);
            let ours = Replies::decode(bytes.clone()).and_then(Batch::items);
            match (ours, PlainReplies::decode(bytes)) {
                (Ok(ours), Ok(theirs)) => prop_assert_eq!(ours, theirs.replies),
                (ours, theirs) => prop_assert!(ours.is_err() && theirs.is_err()),
            }
        }
    }

    #[test]
    fn fields_of_a_later_version_are_skipped() {
        let mut bytes = vec![0x18, 7];
        bytes.extend(Replies::of(&[v1::Reply { id: 3, result: None }]).encode_to_vec());
        let parts: Vec<Part> = Replies::decode(Bytes::from(bytes)).unwrap().parts().map(Result::unwrap).collect();
        assert_eq!(parts.len(), 1);
        let later = Bytes::from_static(&[0x20, 1]).chain(parts[0].first_ref().clone());
        assert_eq!(reply_id(&later).unwrap(), 3);
    }
}
