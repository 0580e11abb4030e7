//! Tests the client with a gateway that gives prepared replies.

use super::*;
use crate::history::ReadMode;
use futures_util::future::BoxFuture;
use meridian_proto::op::{self, Answer};
use parking_lot::Mutex;
use std::collections::VecDeque;

/// Gives the replies in this order. Requests to open a session always succeed and take none of them.
#[derive(Default)]
struct Script {
    replies: Mutex<VecDeque<Result<Answer, Error>>>,
    requests: Mutex<Vec<op::Op>>,
}

impl Gateway for Script {
    fn node(&self) -> Option<String> {
        Some("n1".to_owned())
    }

    fn execute(&self, request: op::Request, _: Instant) -> BoxFuture<'_, Result<Answer, Error>> {
        let op = request.op.unwrap();
        if let op::Op::OpenSession(_) = op {
            let opened =
                v1::OpenSessionReply { client_id: Bytes::from_static(&[7; 16]), opened: 1, clock_unchecked: false };
            return Box::pin(async { Ok(Answer::OpenSession(opened)) });
        }
        self.requests.lock().push(op);
        let reply = self.replies.lock().pop_front().expect("there is a reply for every request");
        Box::pin(async { reply })
    }

    fn lease(&self, _: v1::LeaseRequest, _: Instant) -> crate::gateway::LeaseAnswer<'_> {
        None
    }
}

impl Script {
    /// The sequence numbers of all writes that were sent.
    fn sequences(&self) -> Vec<Option<u64>> {
        let requests = self.requests.lock();
        let put = |op: &op::Op| match op {
            op::Op::Put(put) => put.session.as_ref().map(|session| session.sequence),
            other => panic!("no put: {other:?}"),
        };
        requests.iter().map(put).collect()
    }
}

/// A client and its gateway. The client keeps a write session if its number is even.
fn client(number: u64, drop_replies: f64, replies: Vec<Result<Answer, Error>>) -> (Client, Arc<Script>) {
    let script = Arc::new(Script { replies: Mutex::new(replies.into()), ..Script::default() });
    let settings = Settings { drop_replies, ..Settings::new(Workload::Register, "k", 1) };
    let gateways = [Arc::clone(&script) as Arc<dyn Gateway>];
    let recorder = Recorder::new(Instant::now(), None);
    (Client::new(Arc::new(settings), gateways.into(), recorder, number), script)
}

fn put() -> Op {
    Op::Write { key: "k".to_owned(), value: "0:1".to_owned() }
}

fn written() -> Result<Answer, Error> {
    let info = Some(v1::WriteInfo { node: 2, log_index: 9, ..Default::default() });
    Ok(Answer::Write(v1::WriteReply { applied: true, version: 5, info, ..Default::default() }))
}

fn error(kind: ErrorKind, outcome: Outcome) -> Result<Answer, Error> {
    Err(Error::new(kind, "prepared by the test").outcome(outcome))
}

#[tokio::test(start_paused = true)]
async fn a_write_is_repeated_with_its_sequence_number_until_there_is_a_reply() {
    let (mut client, script) = client(
        0,
        0.0,
        vec![
            error(ErrorKind::Unreachable, Outcome::NotApplied),
            error(ErrorKind::OutcomeUnknown, Outcome::Unknown),
            written(),
            written(),
        ],
    );
    let event = client.invoke(&put()).await;
    assert_eq!((event.kind, event.attempts), (Kind::Ok, Some(3)));
    let srv = event.srv.unwrap();
    assert_eq!((srv.node.as_deref(), srv.log, srv.version), (Some("n2"), Some(9), Some(5)));
    let event = client.invoke(&put()).await;
    assert_eq!((event.kind, event.attempts, event.req), (Kind::Ok, None, Some(format!("{}/2", "07".repeat(16)))));
    assert_eq!(script.sequences(), [Some(1), Some(1), Some(1), Some(2)]);
}

#[tokio::test(start_paused = true)]
async fn a_write_ends_as_info_if_any_attempt_had_an_unknown_outcome() {
    let (mut client, script) = client(
        0,
        0.0,
        vec![
            error(ErrorKind::OutcomeUnknown, Outcome::Unknown),
            error(ErrorKind::SessionExpired, Outcome::NotApplied),
            error(ErrorKind::KeyspaceUnknown, Outcome::NotApplied),
        ],
    );
    let first = client.invoke(&put()).await;
    assert_eq!((first.kind, first.attempts), (Kind::Info, Some(2)));
    assert!(first.error.is_some_and(|error| error.code == "SESSION_EXPIRED" && !error.definite));
    let second = client.invoke(&put()).await;
    assert_ne!(first.process, second.process);
    assert_eq!(second.kind, Kind::Fail, "no attempt was applied");
    assert_eq!(script.sequences(), [Some(1), Some(1), Some(1)], "the second write has a new session");
}

#[tokio::test(start_paused = true)]
async fn replies_are_dropped_so_that_writes_are_repeated() {
    let replies = (0..=DROPS_MAX).map(|_| written()).collect();
    let (mut client, script) = client(0, 1.0, replies);
    let event = client.invoke(&put()).await;
    assert_eq!((event.kind, event.attempts), (Kind::Ok, Some(DROPS_MAX + 1)));
    assert!(script.sequences().iter().all(|sequence| *sequence == Some(1)));
}

#[tokio::test(start_paused = true)]
async fn without_a_write_session_no_write_is_repeated_and_no_reply_dropped() {
    let (mut client, script) = client(
        1,
        1.0,
        vec![written(), error(ErrorKind::Unreachable, Outcome::Unknown), Err(Error::new(ErrorKind::NoQuorum, "alone"))],
    );
    assert_eq!(client.invoke(&put()).await.kind, Kind::Ok);
    assert_eq!(client.invoke(&put()).await.kind, Kind::Info);
    assert_eq!(script.sequences(), [None, None]);
    let read = client.invoke(&Op::Read { key: "k".to_owned(), mode: ReadMode::default() }).await;
    assert_eq!(read.kind, Kind::Fail, "a read changes nothing");
}

#[tokio::test(start_paused = true)]
async fn a_cas_that_does_not_match_fails_with_the_value_that_it_found() {
    let unmet = |previous| {
        let info = Some(v1::WriteInfo::default());
        Ok(Answer::Write(v1::WriteReply { applied: false, previous, info, ..Default::default() }))
    };
    let row = v1::Row { value: "3:9".into(), ..Default::default() };
    let (mut client, _) = client(0, 0.0, vec![unmet(Some(row)), unmet(None)]);
    let cas = Op::Cas { key: "k".to_owned(), old: Some("0:1".to_owned()), new: None };
    for found in [json!("3:9"), Json::Null] {
        let event = client.invoke(&cas).await;
        assert_eq!((event.kind, event.observed), (Kind::Fail, Some(found)));
        assert!(event.error.is_some_and(|error| error.code == "cas-mismatch" && error.definite));
    }
}
