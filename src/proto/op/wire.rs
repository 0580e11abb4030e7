//! Translates between [`Op`] and [`Answer`] on one side, and the bytes and types of the API on the other.
//!
//! Only this file knows that three operations travel inside the messages of others. A new operation needs no change
//! here.
//!
//! | operation | travels in | its answer travels in |
//! |---|---|---|
//! | `Transact` | `BatchRequest.transaction` | `BatchReply.transaction` |
//! | `Verify` | `BatchGetRequest.verify` | `BatchGetReply.verified` |
//! | `Watch` | `ScanRequest.changes` | `ScanReply.changes` |
//!
//! A batch or a `KeyedItem` without a keyspace gets that of its writes here, so that all layers see the same one.
//!
//! Invariant: a request is one operation. Items or keys beside a transaction are dropped here, so no layer can execute
//! them without a check of rights.

use super::{Answer, Op, Transact, Verify, Watch, keyspace_of_item};
use crate::{
    frame,
    v1::{self, reply, request},
};
use bytes::{Buf, BufMut, Bytes};
use meridian_base::error::Error;
use prost::{
    DecodeError, Message,
    encoding::{DecodeContext, WireType, message, uint32, uint64},
};

/// Decodes the message of a gRPC call.
pub type Decoder<T> = fn(Bytes) -> Result<T, DecodeError>;

/// The error of a node for a request without an operation that it knows.
#[must_use]
pub fn unknown() -> Error {
    Error::field("op", "the request is empty or of a kind that this server does not know")
}

/// Gives a batch the keyspace that all its items name.
fn with_keyspace(mut batch: v1::BatchRequest) -> v1::BatchRequest {
    let first = batch.items.first().and_then(keyspace_of_item);
    if let Some(name) = first.filter(|_| batch.items.iter().all(|item| keyspace_of_item(item) == first)) {
        batch.keyspace = name.to_owned();
    }
    batch
}

/// Gives each write of a transaction that names no keyspace that of its item.
fn with_keyspaces(mut request: v1::TransactRequest) -> v1::TransactRequest {
    for write in request.writes.iter_mut().filter(|write| write.keyspace.is_empty()) {
        write.keyspace = super::keyspace_within(write).unwrap_or_default().to_owned();
    }
    request
}

impl Op {
    /// The decoder for the unary method of `Kv` with this name, if that method is an operation.
    #[must_use]
    pub fn decoder(method: &str) -> Option<Decoder<Self>> {
        match method {
            "Transact" => Some(|bytes| {
                let request = with_keyspaces(Message::decode(bytes)?);
                Ok(Self::Transact(Transact { request, ..Default::default() }))
            }),
            method => Self::decoder_of_member(method),
        }
    }

    pub(super) fn wrap(self) -> Self {
        match self {
            Self::Transact(Transact { keyspace, mut request, answer_bytes_max }) => {
                let session = request.session.take();
                let transaction = Some(request);
                Self::Write(v1::BatchRequest {
                    keyspace,
                    atomic: true,
                    session,
                    answer_bytes_max,
                    transaction,
                    ..Default::default()
                })
            }
            Self::Verify(Verify { keyspace, request, options, .. }) => {
                Self::BatchGet(v1::BatchGetRequest { keyspace, options, verify: Some(request), ..Default::default() })
            }
            Self::Watch(Watch { keyspace, range, prefix, token, page_bytes, query }) => Self::Scan(v1::ScanRequest {
                keyspace,
                range,
                prefix,
                page_token: token,
                page_bytes,
                changes: Some(query),
                // Nodes ignore these two fields beside `changes`. They are part of the recorded bytes of a watch.
                page_rows: 1,
                keys_only: true,
                ..Default::default()
            }),
            op => op,
        }
    }

    #[inline(always)] // the caller knows the member, so nothing of this is left for a put or a get
    pub(super) fn unwrapped(self) -> Self {
        match self {
            Self::Write(v1::BatchRequest {
                keyspace,
                session,
                answer_bytes_max,
                transaction: Some(mut request),
                ..
            }) => {
                request.session = request.session.or(session);
                Self::Transact(Transact { keyspace, request: with_keyspaces(request), answer_bytes_max })
            }
            Self::Write(batch) if batch.keyspace.is_empty() => Self::Write(with_keyspace(batch)),
            Self::BatchGet(v1::BatchGetRequest { keyspace, options, verify: Some(request), .. }) => {
                Self::Verify(Verify { keyspace, request, options, pause: None })
            }
            Self::Scan(v1::ScanRequest {
                keyspace,
                range,
                prefix,
                page_token,
                page_bytes,
                changes: Some(query),
                ..
            }) => Self::Watch(Watch { keyspace, range, prefix, token: page_token, page_bytes, query }),
            op => op,
        }
    }
}

impl Answer {
    /// The body of the response to a call of this unary method of `Kv`.
    #[must_use]
    pub fn to_response(&self, method: &str) -> Bytes {
        match self {
            Self::Transact(reply) if method == "Transact" => frame::framed(&**reply),
            answer => answer.framed(),
        }
    }

    /// The size of the answer in a pipeline. That of a unary response is a few bytes smaller.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        self.field_len()
    }

    pub(super) fn wrap(self) -> Self {
        match self {
            Self::Transact(reply) => {
                Self::Batch(v1::BatchReply { applied: reply.applied, items: Vec::new(), transaction: Some(*reply) })
            }
            Self::Verify(reply) => Self::BatchGet(v1::BatchGetReply { verified: Some(*reply), ..Default::default() }),
            answer => answer,
        }
    }

    #[inline(always)] // as for operations
    pub(super) fn unwrapped(self) -> Self {
        match self {
            Self::Batch(v1::BatchReply { transaction: Some(reply), .. }) => Self::Transact(Box::new(reply)),
            Self::BatchGet(v1::BatchGetReply { verified: Some(reply), .. }) => Self::Verify(Box::new(reply)),
            answer => answer,
        }
    }
}

/// Conversions from and to a `oneof` of the API, which has exactly these members for ever.
macro_rules! conversions {
    ($own:ident, $api:ty: $($member:ident)*) => {
        impl From<$api> for $own {
            #[inline]
            fn from(api: $api) -> Self {
                type Api = $api;
                match api {
                    $(Api::$member(message) => Self::$member(message).unwrapped(),)*
                }
            }
        }

        impl $own {
            /// The same as a member of the API's `oneof`.
            ///
            /// # Errors
            /// `INVALID_FIELD` if it is newer than that `oneof`.
            #[inline]
            pub fn into_api(self) -> Result<$api, Error> {
                match self.wrap() {
                    $(Self::$member(message) => Ok(<$api>::$member(message)),)*
                    _ => Err(unknown()),
                }
            }
        }
    };
}

conversions!(Op, request::Op: Get BatchGet Put Delete CompareAndSet Increment Write DeleteRange Scan Count OpenSession);
conversions!(Answer, reply::Result: Error Get BatchGet Write Batch DeleteRange Scan Count OpenSession);

/// A request in a pipeline or between nodes. It has the bytes of a [`v1::Request`].
#[derive(Clone, PartialEq, Default, Debug)]
pub struct Request {
    /// The id that its reply will have.
    pub id: u64,
    /// How long the client waits. 0: the default of the node.
    pub deadline_ms: u32,
    /// The partition whose replica on the node must answer. `None`: the node finds the partitions.
    pub route: Option<v1::Route>,
    /// `None`: the request is empty, or has an operation of a newer release.
    pub op: Option<Op>,
}

/// The reply to a [`Request`]. It has the bytes of a [`v1::Reply`].
#[derive(Clone, PartialEq, Default, Debug)]
pub struct Reply {
    /// The id of the request.
    pub id: u64,
    /// `None`: the reply is empty.
    pub result: Option<Answer>,
}

impl From<v1::Request> for Request {
    fn from(v1::Request { id, deadline_ms, route, op }: v1::Request) -> Self {
        Self { id, deadline_ms, route, op: op.map(Op::from) }
    }
}

impl From<v1::Reply> for Reply {
    fn from(v1::Reply { id, result }: v1::Reply) -> Self {
        Self { id, result: result.map(Answer::from) }
    }
}

impl From<Reply> for v1::Reply {
    /// Leaves out an answer that is newer than the API's `oneof`, as its decoder would.
    fn from(Reply { id, result }: Reply) -> Self {
        Self { id, result: result.and_then(|answer| answer.into_api().ok()) }
    }
}

const ID: u32 = 1;
const DEADLINE_MS: u32 = 2;
const ROUTE: u32 = 3;

impl Request {
    /// All fields but the operation.
    fn head(&self) -> v1::Request {
        v1::Request { id: self.id, deadline_ms: self.deadline_ms, route: self.route, op: None }
    }
}

impl Message for Request {
    fn encode_raw(&self, out: &mut impl BufMut) {
        self.head().encode_raw(out);
        self.op.iter().for_each(|op| op.encode_field(out));
    }

    fn merge_field(
        &mut self,
        field: u32,
        wire_type: WireType,
        bytes: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match field {
            ID => uint64::merge(wire_type, &mut self.id, bytes, context),
            DEADLINE_MS => uint32::merge(wire_type, &mut self.deadline_ms, bytes, context),
            ROUTE => message::merge(wire_type, self.route.get_or_insert_default(), bytes, context),
            _ => Op::merge_field(&mut self.op, field, wire_type, bytes, context),
        }
    }

    fn encoded_len(&self) -> usize {
        self.head().encoded_len() + self.op.as_ref().map_or(0, Op::field_len)
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

impl Message for Reply {
    fn encode_raw(&self, out: &mut impl BufMut) {
        v1::Reply { id: self.id, result: None }.encode_raw(out);
        self.result.iter().for_each(|answer| answer.encode_field(out));
    }

    fn merge_field(
        &mut self,
        field: u32,
        wire_type: WireType,
        bytes: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match field {
            ID => uint64::merge(wire_type, &mut self.id, bytes, context),
            _ => Answer::merge_field(&mut self.result, field, wire_type, bytes, context),
        }
    }

    fn encoded_len(&self) -> usize {
        v1::Reply { id: self.id, result: None }.encoded_len() + self.result.as_ref().map_or(0, Answer::field_len)
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}
