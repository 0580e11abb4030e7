//! The messages with which a node has another node execute requests of etcd's API: [`Kind::EtcdCalls`].
//!
//! ```text
//! call:   milliseconds left u32 · number of the method u8 · etcd's request
//! answer: 0 · log index u64 · etcd's reply, with the prefix of gRPC
//!         1 · gRPC code u8 · text               the store has refused the request
//!         2 · `meridian.v1.Error`               the cluster has not executed it, or its outcome is unknown
//! ```
//!
//! The method 0 has a [`Command`] instead of a request. The first node has checked the rights and the limits.
//! A frame has a list of calls with the name of their store, and its answer a list of answers. A long reply in it is
//! [parked](super::relay).
//!
//! Invariant: a request that was passed on is never passed on again.

use bytes::{Buf as _, Bytes};
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::NodeId,
    plant::{Bug, planted},
};
use meridian_etcd::{Action, Command, Fault, Method, Request, pb};
use meridian_node::Node;
use meridian_placement::ETCD_KEYSPACE;
use meridian_proto::v1;
use meridian_transport::Kind;
use prost::Message as _;
use std::time::Duration;
use tokio::time::Instant;

/// Most bytes of a reply that is sent to another node. It shares a queue of 16 MiB with other requests of clients.
const REPLY_BYTES_MAX: usize = 8 << 20;

const COMMAND: u8 = 0;

const REPLY: u8 = 0;
const FAULT: u8 = 1;
const ERROR: u8 = 2;

/// As `replica::Executed`, with the reply as a message of gRPC.
pub(super) type Answered = Result<StoreReply, Error>;
/// The reply and its log index, unless the store has refused the request.
pub(super) type StoreReply = Result<(Bytes, u64), Fault>;

/// A request, with the form in which it can be passed on.
#[derive(Debug)]
pub struct Call {
    /// The request in etcd's API.
    pub request: Request,
    /// Whether the store is created for it if there is none.
    pub(super) creates_store: bool,
    method: u8,
    message: Bytes,
}

impl Call {
    /// The call of a client.
    pub fn decode(method: Method, message: Bytes, txn_ops_max: usize) -> Result<Self, Fault> {
        Ok(Self {
            request: Request::decode(method, message.clone(), txn_ops_max)?,
            creates_store: true,
            method: method as u8,
            message,
        })
    }

    /// A write for which etcd has no method.
    pub(super) fn of_action(action: Action) -> Self {
        let message = Command::from(action.clone()).encode_to_vec().into();
        Self { request: Request::Write(action), creates_store: true, method: COMMAND, message }
    }

    /// Does nothing, but like any other call it waits until the store exists.
    pub(super) const fn nothing() -> Self {
        Self { request: Request::Nothing, creates_store: true, method: Method::Defragment as u8, message: Bytes::new() }
    }

    /// A read that creates no store.
    pub(super) fn probe(serializable: bool) -> Self {
        let read = pb::RangeRequest { key: "health".into(), count_only: true, serializable, ..Default::default() };
        let message = read.encode_to_vec().into();
        Self { request: Request::Range(read), creates_store: false, method: Method::Range as u8, message }
    }

    /// Reads what another node has sent. Also returns the deadline.
    pub(super) fn received(mut body: Bytes) -> Result<(Request, Instant), Fault> {
        let (left_ms, method) =
            (body.try_get_u32().map_err(Fault::invalid)?, body.try_get_u8().map_err(Fault::invalid)?);
        let request = match Method::of_number(method) {
            Some(method) => Some(Request::decode(method, body, usize::MAX)?),
            None if method == COMMAND => Command::decode(body).map_err(Fault::invalid)?.action.map(Request::Write),
            None => None,
        };
        let request =
            request.ok_or_else(|| Fault::unimplemented("the node that leads the store does not know this call"))?;
        Ok((request, Instant::now() + Duration::from_millis(left_ms.into())))
    }

    /// The number of the method, and the request.
    pub(super) fn to_parts(&self) -> (u8, Bytes) {
        (self.method, self.message.clone())
    }
}

/// Has another node execute a request, which is given as [`Call::to_parts`] returns it.
pub(super) async fn send(node: &Node, store: &str, to: NodeId, parts: (u8, Bytes), deadline: Instant) -> Answered {
    send_all(node, store, to, &[parts], deadline).await?.swap_remove(0)
}

/// Has another node execute several requests. Returns one answer for each.
pub(super) async fn send_all(
    node: &Node,
    store: &str,
    to: NodeId,
    calls: &[(u8, Bytes)],
    deadline: Instant,
) -> Result<Vec<Answered>, Error> {
    let left = deadline.saturating_duration_since(Instant::now());
    let is_default = store == ETCD_KEYSPACE || planted(Bug::StoreNameDropped);
    let body = write_list(
        calls.iter().map(|parts| write_call(parts, left)).collect(),
        (!is_default).then(|| store.to_owned()),
    );
    let answers = List::decode(call(node, to, body, left).await?).ok();
    let answers = answers.map(|list| list.items).filter(|all| all.len() == calls.len());
    answers.and_then(|answers| answers.into_iter().map(read_answer).collect()).ok_or_else(|| unreadable(to))
}

async fn call(node: &Node, to: NodeId, body: Bytes, left: Duration) -> Result<Bytes, Error> {
    node.endpoint().call(to, Kind::EtcdCalls, body, left).await.map_err(|error| {
        let outcome = if error.may_have_arrived() { Outcome::Unknown } else { Outcome::NotApplied };
        Error::new(ErrorKind::Unreachable, format!("node {to}: {error}")).outcome(outcome)
    })
}

fn unreadable(from: NodeId) -> Error {
    Error::new(ErrorKind::Unreachable, format!("node {from}: an unreadable answer")).outcome(Outcome::Unknown)
}

fn write_call((method, message): &(u8, Bytes), left: Duration) -> Bytes {
    let left_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX);
    [left_ms.to_be_bytes().as_slice(), &[*method], message].concat().into()
}

/// The body of [`Kind::EtcdCalls`], and of its answer.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct List {
    /// Each is a call, or the answer to one.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(super) items: Vec<Bytes>,
    /// The keyspace of the store. A name and no id, because the first node has checked the grants on that name.
    #[prost(string, optional, tag = "2", default = "_etcd")]
    pub(super) store: Option<String>,
}

pub(super) fn write_list(items: Vec<Bytes>, store: Option<String>) -> Bytes {
    List { items, store }.encode_to_vec().into()
}

/// Encodes the answer to a request that was passed on.
pub(super) fn write_answer(answered: Answered) -> Bytes {
    let fault = |fault: Fault| [&[FAULT, fault.code], fault.message.as_bytes()].concat();
    let answer = match answered {
        // Only the reply to a write has a log index.
        Ok(Ok((reply, 0))) if reply.len() > REPLY_BYTES_MAX => fault(Fault::unavailable(
            "the reply is too large for a node without a replica; ask one from the list of members",
        )),
        Ok(Ok((reply, _))) if reply.len() > REPLY_BYTES_MAX => {
            fault(Fault::exhausted("the request was applied, but only the leader can send so large a reply"))
        }
        Ok(Ok((reply, index))) => [[REPLY].as_slice(), &index.to_be_bytes(), &reply].concat(),
        Ok(Err(refused)) => fault(refused),
        Err(error) => [vec![ERROR], v1::Error::from(&error).encode_to_vec()].concat(),
    };
    answer.into()
}

fn read_answer(mut answer: Bytes) -> Option<Answered> {
    Some(match answer.try_get_u8().ok()? {
        REPLY => {
            let index = answer.try_get_u64().ok()?;
            Ok(Ok((answer, index)))
        }
        FAULT => {
            let code = answer.try_get_u8().ok()?;
            Ok(Err(Fault { code, message: String::from_utf8_lossy(&answer).into_owned().into() }))
        }
        ERROR => Err(v1::Error::decode(answer).ok()?.into()),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorded::is_unchanged;

    #[test]
    fn calls_of_the_releases_are_read_and_their_answers_unchanged() {
        is_unchanged(Kind::EtcdCalls, false, |body| {
            let List { items, store } = List::decode(body).unwrap();
            for call in &items {
                Call::received(call.clone()).unwrap();
            }
            write_list(items, store)
        });
        is_unchanged(Kind::EtcdCalls, true, |body| {
            let List { items, store } = List::decode(body).unwrap();
            write_list(items.into_iter().map(|answer| write_answer(read_answer(answer).unwrap())).collect(), store)
        });
    }
}
