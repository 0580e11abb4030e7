//! The router's own sessions for writes. A session has an identity, and each write in it a sequence number. A partition
//! that receives the same number again returns the first answer instead of writing twice.
//!
//! A partition keeps an answer until the client says that it will not send the write again: each request carries the
//! lowest number that is still *outstanding* (`acknowledged_below`).
//!
//! A partition also limits the bytes that it keeps for a session, and forgets its oldest answers beyond that. So writes that
//! return previous rows have [sessions of their own](SessionsByKind): their large answers never push out those of other writes.
//!
//! A client that ends sends no further write. So it acknowledges its last answers when it is closed (`remembered`).
//!
//! Invariants:
//! * a number is used for one write only, and is outstanding until that write is over and will not be sent again;
//! * `acknowledged_below` never passes an outstanding number;
//! * in one session, the numbers in use span at most [`SPAN_MAX`]. A partition remembers that many answers of a
//!   session. If more writes followed a slow one, the partition would forget the slow one's answer and refuse its
//!   retry.

mod remembered;

use bytes::Bytes;
use meridian_base::{
    error::{Error, ErrorKind, Outcome},
    key::{NodeId, PartitionId},
};
use meridian_proto::{
    op::{Answer, Op},
    v1::{self, batch_item},
};
use parking_lot::Mutex;
use remembered::Remembered;
use std::{collections::VecDeque, future::Future, sync::Arc};
use tokio::time::{Instant, timeout_at};

/// Numbers from the lowest outstanding one to the highest. Further writes go into a new session.
const SPAN_MAX: usize = 4_096;
/// A client that is closed acknowledges the answers of its latest sessions, up to this many of each kind.
const RECENT_MAX: usize = 64;

/// The sessions of one router.
#[derive(Debug, Default)]
pub(super) struct SessionsByKind {
    plain: WriteSessions,
    with_previous: WriteSessions,
}

impl SessionsByKind {
    /// The sessions for this write.
    pub(super) fn of(&self, op: &Op) -> &WriteSessions {
        let has_previous = match op {
            Op::Put(put) => put.return_previous,
            Op::Delete(delete) => delete.return_previous,
            Op::CompareAndSet(cas) => cas.return_previous,
            Op::Increment(increment) => increment.return_previous,
            Op::Write(batch) => batch.items.iter().any(returns_previous),
            Op::Transact(transact) => {
                transact.request.writes.iter().filter_map(|write| write.item.as_ref()).any(returns_previous)
            }
            _ => false,
        };
        if has_previous { &self.with_previous } else { &self.plain }
    }

    /// Writes that change no row, and let partitions forget the answers to all writes that are over.
    pub(super) fn take_acknowledgements(&self) -> Vec<(Ticket, Op)> {
        let mut writes = Vec::new();
        for kind in [&self.plain, &self.with_previous] {
            for session in kind.recent.lock().iter() {
                for delete in session.remembered.lock().take_acknowledgements() {
                    let Some(ticket) = Ticket::next(Arc::clone(session)) else { break };
                    let numbered = v1::DeleteRequest { session: Some(ticket.to_pb()), ..delete };
                    writes.push((ticket, Op::Delete(numbered)));
                }
            }
        }
        writes
    }
}

pub(super) fn returns_previous(item: &v1::BatchItem) -> bool {
    match &item.op {
        Some(batch_item::Op::Put(put)) => put.return_previous,
        Some(batch_item::Op::Delete(delete)) => delete.return_previous,
        Some(batch_item::Op::CompareAndSet(cas)) => cas.return_previous,
        Some(batch_item::Op::Increment(increment)) => increment.return_previous,
        None => false,
    }
}

/// The session in use. It is opened when the first write needs it.
#[derive(Debug, Default)]
pub(super) struct WriteSessions {
    current: Mutex<Option<Arc<WriteSession>>>,
    /// The latest sessions, the oldest first.
    recent: Mutex<VecDeque<Arc<WriteSession>>>,
    /// Held while a session is being opened. Other writers wait for that session instead of opening more.
    opening: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct WriteSession {
    opened_by: NodeId,
    client_id: Bytes,
    /// When it was opened, by the clock of that node.
    opened: u64,
    numbers: Mutex<Numbers>,
    remembered: Mutex<Remembered>,
}

/// Which numbers of a session are outstanding.
#[derive(Debug, Default)]
struct Numbers {
    last: u64,
    /// For each number from the lowest outstanding one to `last`: whether its write is over.
    over: VecDeque<bool>,
}

impl Numbers {
    /// The lowest outstanding number; if there is none, the next one.
    fn lowest(&self) -> u64 {
        self.last + 1 - self.over.len() as u64
    }

    fn next(&mut self) -> Option<u64> {
        if self.over.len() >= SPAN_MAX {
            return None;
        }
        self.over.push_back(false);
        self.last += 1;
        Some(self.last)
    }

    fn finish(&mut self, number: u64) {
        let index = number - self.lowest();
        self.over[index as usize] = true;
        while self.over.front() == Some(&true) {
            self.over.pop_front();
        }
    }
}

/// The number of one write. Drop it when the write will not be sent again.
#[derive(Debug)]
pub(super) struct Ticket {
    session: Arc<WriteSession>,
    number: u64,
}

impl WriteSessions {
    /// The next number of the session in use; `None` if there is no session, or no number left in it.
    pub(super) fn next(&self) -> Option<Ticket> {
        let current = self.current.lock().clone();
        current.and_then(Ticket::next)
    }

    /// The next number, if need be in a new session: `open` returns one, with the node that opened it. While another
    /// write opens one, this waits until its own `deadline` at most.
    pub(super) async fn next_or_open<F>(&self, deadline: Instant, open: impl Fn() -> F) -> Result<Ticket, Error>
    where
        F: Future<Output = Result<(NodeId, v1::OpenSessionReply), Error>>,
    {
        if let Some(ticket) = self.next() {
            return Ok(ticket);
        }
        let _opening = timeout_at(deadline, self.opening.lock()).await.map_err(|_late| no_session_in_time())?;
        if let Some(ticket) = self.next() {
            return Ok(ticket);
        }
        let (opened_by, v1::OpenSessionReply { client_id, opened, .. }) = open().await?;
        let (numbers, remembered) = Default::default();
        let session = Arc::new(WriteSession { opened_by, client_id, opened, numbers, remembered });
        let first = Ticket::next(Arc::clone(&session)).expect("a new session has numbers");
        let mut recent = self.recent.lock();
        if recent.len() == RECENT_MAX {
            recent.pop_front();
        }
        recent.push_back(Arc::clone(&session));
        *self.current.lock() = Some(session);
        Ok(first)
    }

    /// Stops using the session of this ticket, because a partition has forgotten or refused it. Later writes open a new
    /// one.
    pub(super) fn abandon(&self, ticket: &Ticket) {
        let mut current = self.current.lock();
        if current.as_ref().is_some_and(|session| Arc::ptr_eq(session, &ticket.session)) {
            *current = None;
        }
    }
}

pub(super) fn no_session_in_time() -> Error {
    Error::new(ErrorKind::DeadlineExceeded, "the deadline passed before the write had a session")
        .outcome(Outcome::NotApplied)
}

impl Ticket {
    fn next(session: Arc<WriteSession>) -> Option<Self> {
        let number = session.numbers.lock().next()?;
        Some(Self { session, number })
    }

    /// The node that opened the session.
    pub(super) fn opened_by(&self) -> NodeId {
        self.session.opened_by
    }

    /// Notes that a partition has answered the write with this number, and remembers the answer.
    pub(super) fn note_answer(&self, partition: PartitionId, write: &mut Op, answer: &Answer) {
        self.session.remembered.lock().note(partition, write, answer);
    }

    /// The session as the request carries it.
    pub(super) fn to_pb(&self) -> v1::WriteSession {
        v1::WriteSession {
            client_id: self.session.client_id.clone(),
            opened: self.session.opened,
            sequence: self.number,
            acknowledged_below: self.session.numbers.lock().lowest(),
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.session.numbers.lock().finish(self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        sync::atomic::{AtomicU64, Ordering},
        time::Duration,
    };

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(60)
    }

    #[tokio::test]
    async fn many_writers_open_one_session_and_the_slowest_write_stays_outstanding() {
        let sessions = WriteSessions::default();
        let opened = AtomicU64::new(0);
        let open = || async {
            tokio::task::yield_now().await;
            let opened = opened.fetch_add(1, Ordering::Relaxed) + 1;
            Ok((
                NodeId(1),
                v1::OpenSessionReply { client_id: Bytes::from_static(&[7; 16]), opened, clock_unchecked: false },
            ))
        };
        let (a, b) = tokio::join!(sessions.next_or_open(soon(), open), sessions.next_or_open(soon(), open));
        let (a, b) = (a.unwrap(), b.unwrap());
        assert_eq!((a.to_pb().sequence, b.to_pb().sequence, b.to_pb().opened), (1, 2, 1));
        assert_eq!(b.to_pb().acknowledged_below, 1);
        drop(a);
        assert_eq!(b.to_pb().acknowledged_below, 2);
        sessions.abandon(&b);
        let c = sessions.next_or_open(soon(), open).await.unwrap().to_pb();
        assert_eq!((c.sequence, c.opened), (1, 2));
    }

    #[test]
    fn writes_that_return_previous_rows_have_their_own_sessions() {
        let sessions = SessionsByKind::default();
        for return_previous in [false, true] {
            let put = v1::PutRequest { return_previous, ..Default::default() };
            let items = vec![v1::BatchItem::default(), v1::BatchItem { op: Some(batch_item::Op::Put(put.clone())) }];
            for op in [Op::Put(put), Op::Write(v1::BatchRequest { items, ..Default::default() })] {
                assert_eq!(std::ptr::eq(sessions.of(&op), &sessions.with_previous), return_previous);
            }
        }
    }

    #[tokio::test]
    async fn writes_far_ahead_of_a_slow_one_go_into_another_session() {
        let sessions = WriteSessions::default();
        let opened = AtomicU64::new(0);
        let open = || async {
            let opened = opened.fetch_add(1, Ordering::Relaxed) + 1;
            Ok((
                NodeId(1),
                v1::OpenSessionReply { client_id: Bytes::from_static(&[7; 16]), opened, clock_unchecked: false },
            ))
        };
        let slow = sessions.next_or_open(soon(), open).await.unwrap();
        for _ in 1..SPAN_MAX {
            assert_eq!(sessions.next_or_open(soon(), open).await.unwrap().to_pb().opened, 1);
        }
        let next = sessions.next_or_open(soon(), open).await.unwrap().to_pb();
        assert_eq!((next.opened, next.sequence, next.acknowledged_below), (2, 1, 1));
        assert_eq!((slow.to_pb().opened, slow.to_pb().acknowledged_below), (1, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_waits_for_the_session_of_another_only_until_its_own_deadline() {
        let sessions = WriteSessions::default();
        let deadline = soon();
        let error = tokio::select! {
            biased;
            _ = sessions.next_or_open(deadline + Duration::from_secs(60), std::future::pending) => unreachable!(),
            late = sessions.next_or_open(deadline, std::future::pending) => late.unwrap_err(),
            () = tokio::time::sleep_until(deadline + Duration::from_secs(1)) => panic!("it still waits"),
        };
        assert_eq!((error.kind(), error.outcome), (ErrorKind::DeadlineExceeded, Some(Outcome::NotApplied)));
    }
}
