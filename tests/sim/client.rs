//! A simple client for scenarios. It sends requests to any node, and repeats a write under the same sequence number
//! until it knows the outcome.

use crate::world::{PATIENCE, World};
use meridian_base::error::{Error, ErrorKind, Outcome};
use meridian_env::spawn;
use meridian_proto::{
    op::{self, Answer, Op},
    v1,
};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Deadline of a request.
pub(crate) const DEADLINE: Duration = Duration::from_secs(2);
/// An answer must not come later than this after the deadline.
const LATE: Duration = Duration::from_millis(100);

/// Sends a request to one node. If the node is down or crashes, the error says what is known about a write.
pub(crate) async fn ask(world: &World, n: u64, op: Op, patience: Duration) -> Result<Answer, Error> {
    let Some(life) = world.life(n) else {
        return Err(Error::new(ErrorKind::Unreachable, format!("node {n} is down")).outcome(Outcome::NotApplied));
    };
    let request = op::Request { id: 0, deadline_ms: 0, route: None, op: Some(op) };
    let deadline = Instant::now() + patience;
    let responder = life.responder;
    let mut asked = life.scope.enter(|| spawn(async move { responder.answer(request, deadline).await }));
    let (ended, is_late) = match tokio::time::timeout_at(deadline + LATE, &mut asked).await {
        Ok(ended) => (ended, false),
        // A process that stands still keeps no deadline.
        Err(_late) if life.scope.is_paused() => (asked.await, false),
        Err(_late) => (asked.await, true),
    };

    let answer = match ended {
        Ok(answer) => answer,
        Err(ended) if ended.is_cancelled() => {
            Err(Error::new(ErrorKind::Unreachable, format!("node {n} crashed")).outcome(Outcome::Unknown))
        }
        Err(panicked) => std::panic::resume_unwind(panicked.into_panic()),
    };
    assert!(!is_late, "an answer came {:?} late: {answer:?}", Instant::now() - deadline);
    answer
}

/// The level of a read.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum Level {
    Linearizable,
    Lease,
    Eventual,
}

impl Level {
    fn options(self) -> Option<v1::ReadOptions> {
        let consistency = match self {
            Self::Linearizable => return None,
            Self::Lease => v1::Consistency::Lease,
            Self::Eventual => v1::Consistency::Eventual,
        };
        Some(v1::ReadOptions { consistency: consistency as i32, ..Default::default() })
    }
}

pub(crate) async fn get(
    world: &World,
    n: u64,
    keyspace: &str,
    key: &str,
    level: &Level,
    patience: Duration,
) -> Result<v1::GetReply, Error> {
    let get = v1::GetRequest { keyspace: keyspace.into(), key: key.to_owned().into(), options: level.options() };
    match ask(world, n, Op::Get(get), patience).await? {
        Answer::Get(reply) => Ok(reply),
        other => panic!("asked for a row, got {other:?}"),
    }
}

/// Reads all rows of a keyspace through one node, page by page.
pub(crate) async fn scan(world: &World, n: u64, keyspace: &str, page_rows: u32) -> Result<Vec<v1::Row>, Error> {
    let mut scan = v1::ScanRequest { keyspace: keyspace.into(), page_rows, ..Default::default() };
    let mut rows = Vec::new();
    loop {
        let page = match ask(world, n, Op::Scan(scan.clone()), DEADLINE).await? {
            Answer::Scan(page) => page,
            other => panic!("asked for a page, got {other:?}"),
        };
        assert!(page.missing.is_empty());
        rows.extend(page.rows);
        if page.next_page_token.is_empty() {
            return Ok(rows);
        }
        scan.page_token = page.next_page_token;
    }
}

/// A writer with a session of its own.
pub(crate) struct Writer {
    world: World,
    name: String,
    session: v1::OpenSessionReply,
    sequence: u64,
}

impl Writer {
    pub(crate) async fn open(world: &World, name: &str) -> Self {
        loop {
            let nodes = world.running();
            if !nodes.is_empty() {
                let n = nodes[world.draw(nodes.len() as u64) as usize];
                if let Ok(Answer::OpenSession(session)) =
                    ask(world, n, Op::OpenSession(v1::OpenSessionRequest {}), DEADLINE).await
                {
                    return Self { world: world.clone(), name: name.to_owned(), session, sequence: 0 };
                }
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// The session of the next write.
    pub(crate) fn next(&mut self) -> v1::WriteSession {
        self.sequence += 1;
        self.again()
    }

    /// The session of the last write, to repeat it.
    pub(crate) fn again(&self) -> v1::WriteSession {
        v1::WriteSession {
            client_id: self.session.client_id.clone(),
            opened: self.session.opened,
            sequence: self.sequence,
            acknowledged_below: self.sequence,
        }
    }

    /// Repeats a write through random nodes until its outcome is known.
    ///
    /// The write itself is valid. So an error that does not come from the state of the cluster fails the test.
    pub(crate) async fn settle(&mut self, op: Op) -> v1::WriteReply {
        let give_up = Instant::now() + PATIENCE;
        loop {
            let nodes = self.world.all();
            let n = nodes[self.world.draw(nodes.len() as u64) as usize];
            let answer = ask(&self.world, n, op.clone(), DEADLINE).await;
            self.world.note(format_args!("{} #{} via {n}: {answer:?}", self.name, self.sequence));
            match answer {
                Ok(Answer::Write(reply)) => {
                    return reply;
                }
                Ok(other) => panic!("wrote, got {other:?}"),
                Err(error) => {
                    assert!(error.outcome.is_some(), "an error of a write says what is known of it: {error:?}");
                    let cluster = error.is_retryable() || error.kind() == ErrorKind::DeadlineExceeded;
                    assert!(cluster, "{} #{} was refused: {error:?}", self.name, self.sequence);
                    assert!(Instant::now() < give_up, "{} #{} in vain: {error:?}", self.name, self.sequence);
                }
            }
            sleep(Duration::from_millis(20 + self.world.draw(80))).await;
        }
    }

    pub(crate) async fn put(&mut self, keyspace: &str, key: &str, value: &str) -> v1::WriteReply {
        let op = Op::Put(v1::PutRequest {
            keyspace: keyspace.into(),
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            session: Some(self.next()),
            ..Default::default()
        });
        self.settle(op).await
    }

    /// An increment by one, with the next sequence number.
    pub(crate) fn increment(&mut self, keyspace: &str, key: &str) -> Op {
        Op::Increment(v1::IncrementRequest {
            keyspace: keyspace.into(),
            key: key.to_owned().into(),
            delta: 1,
            session: Some(self.next()),
            ..Default::default()
        })
    }
}
