//! Limits the memory of large requests, from their first byte until they are answered.
//!
//! A large message reserves all its bytes as soon as its length is known. If they do not fit, the node stops reading its
//! connection, and TCP makes the client wait. Connections go on in the order in which they began to wait.
//!
//! Invariants:
//! * a connection with a granted, half-received message never waits. So half-received requests cannot block each other. A further
//!   message of such a connection is refused if it does not fit;
//! * a complete request needs no further bytes of its connection to end, at the latest by its deadline;
//! * one message is always admitted, however large it is.

use super::refusal::refusal;
use futures_util::task::AtomicWaker;
use meridian_base::error::{Error, ErrorKind};
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll},
};
use tokio::sync::Notify;

/// A client whose message was refused should try again after this time.
const RETRY_MS: u32 = 250;
/// Further messages of other connections may overtake the first waiting one for this many heartbeats.
const OVERTAKEN_BEATS_MAX: u32 = 4;

/// The bytes that the large requests of a node have reserved.
#[derive(Debug)]
pub struct RequestBudget {
    ledger: Mutex<RequestLedger>,
    /// Notified with each heartbeat while connections wait.
    exhausted: Notify,
}

#[derive(Debug)]
struct RequestLedger {
    bytes_max: u64,
    granted: u64,
    /// Each connection is here once at most.
    waiting: VecDeque<Arc<RequestAccount>>,
    /// Heartbeats since the waiting connections last moved up.
    stuck_beats: u32,
}

/// The half-received requests of one connection. It changes only under the lock of the ledger.
#[derive(Debug)]
pub struct RequestAccount {
    budget: Arc<RequestBudget>,
    /// Granted, unless the connection waits.
    bytes: AtomicU64,
    is_waiting: AtomicBool,
    reader: AtomicWaker,
}

/// The bytes of one half-received message, until this is dropped.
#[derive(Debug)]
pub struct ReservedRequest {
    account: Arc<RequestAccount>,
    bytes: u64,
}

/// The bytes of a complete message, until this is dropped.
#[derive(Debug)]
pub struct ReceivedRequest {
    budget: Arc<RequestBudget>,
    bytes: u64,
}

impl RequestLedger {
    /// The other two thirds are for further messages of connections that cannot wait.
    const fn admitted_max(&self) -> u64 {
        self.bytes_max / 3
    }

    const fn admits(&self, bytes: u64) -> bool {
        self.granted == 0 || self.granted + bytes <= self.admitted_max()
    }

    /// Whether a connection with a half-received message may begin another one.
    fn admits_further(&self, account: &RequestAccount, bytes: u64) -> bool {
        if account.is_waiting() {
            account.bytes() + bytes <= self.bytes_max
        } else {
            self.stuck_beats < OVERTAKEN_BEATS_MAX && self.granted + bytes <= self.bytes_max
        }
    }

    fn make_wait(&mut self, account: &Arc<RequestAccount>) {
        if !account.is_waiting.swap(true, Ordering::AcqRel) {
            self.waiting.push_back(Arc::clone(account));
        }
    }

    fn wake_admitted(&mut self) {
        while self.waiting.front().is_some_and(|first| self.admits(first.bytes())) {
            let first = self.waiting.pop_front().expect("it was just seen");
            self.granted += first.bytes();
            self.stuck_beats = 0;
            first.end_wait();
        }
    }
}

impl RequestBudget {
    /// A budget of `bytes_max` bytes.
    #[must_use]
    pub fn new(bytes_max: u64) -> Arc<Self> {
        let ledger = RequestLedger { bytes_max, granted: 0, waiting: VecDeque::new(), stuck_beats: 0 };
        Arc::new(Self { ledger: Mutex::new(ledger), exhausted: Notify::new() })
    }

    pub(super) fn resize(&self, bytes_max: u64) {
        let mut ledger = self.ledger.lock();
        ledger.bytes_max = bytes_max;
        ledger.wake_admitted();
        if ledger.waiting.is_empty() {
            ledger.stuck_beats = 0;
        } else {
            ledger.stuck_beats = ledger.stuck_beats.saturating_add(1);
            self.exhausted.notify_waiters();
        }
    }

    /// The bytes that are granted now, and the limit.
    #[must_use]
    pub fn used(&self) -> (u64, u64) {
        let ledger = self.ledger.lock();
        (ledger.granted, ledger.bytes_max)
    }

    /// Whether connections wait.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        !self.ledger.lock().waiting.is_empty()
    }

    /// Waits for the next heartbeat at which connections wait.
    pub async fn until_exhausted(&self) {
        self.exhausted.notified().await;
    }

    /// The account of a new connection.
    #[must_use]
    pub fn account(self: &Arc<Self>) -> Arc<RequestAccount> {
        let budget = Arc::clone(self);
        Arc::new(RequestAccount { budget, bytes: 0.into(), is_waiting: false.into(), reader: AtomicWaker::new() })
    }
}

impl RequestAccount {
    /// Reserves the bytes of a message. The connection may have to [wait](Self::poll_may_read) afterwards.
    ///
    /// # Errors
    /// `OVERLOADED` if the connection has other half-received messages, and this one does not fit.
    pub fn reserve(self: &Arc<Self>, bytes: u64) -> Result<ReservedRequest, Error> {
        let mut ledger = self.budget.ledger.lock();
        let held = self.bytes();
        if held > 0 && !ledger.admits_further(self, bytes) {
            let message = format!(
                "this client is sending {held} bytes of requests, and the node has no memory for more at once; try again in \
                 {RETRY_MS} ms"
            );
            return Err(refusal("request_bytes", ErrorKind::Overloaded, message).retry_after(RETRY_MS));
        }

        self.bytes.store(held + bytes, Ordering::Relaxed);
        if held == 0 && !(ledger.waiting.is_empty() && ledger.admits(bytes)) {
            ledger.make_wait(self);
        } else if !self.is_waiting() {
            ledger.granted += bytes;
        }
        Ok(ReservedRequest { account: Arc::clone(self), bytes })
    }

    /// Counts a message that has arrived in one piece. If it exceeds the budget, the connection waits before its next one.
    #[must_use]
    pub fn receive(self: &Arc<Self>, bytes: u64) -> ReceivedRequest {
        let mut ledger = self.budget.ledger.lock();
        if self.bytes() == 0 && !(ledger.waiting.is_empty() && ledger.admits(bytes)) {
            ledger.make_wait(self);
        }
        ledger.granted += bytes;
        ReceivedRequest { budget: Arc::clone(&self.budget), bytes }
    }

    /// The budget of the node.
    #[must_use]
    pub fn budget(&self) -> &RequestBudget {
        &self.budget
    }

    /// The bytes that the connection holds, or waits for.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether the connection must not be read now.
    #[inline]
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.is_waiting.load(Ordering::Acquire)
    }

    /// Waits until the connection may be read.
    #[inline]
    pub fn poll_may_read(&self, cx: &Context<'_>) -> Poll<()> {
        if !self.is_waiting() {
            return Poll::Ready(());
        }
        self.reader.register(cx.waker());
        if self.is_waiting() { Poll::Pending } else { Poll::Ready(()) }
    }

    fn end_wait(&self) {
        self.is_waiting.store(false, Ordering::Release);
        self.reader.wake();
    }
}

impl ReservedRequest {
    /// Whether the memory may be taken now.
    #[must_use]
    pub fn is_granted(&self) -> bool {
        !self.account.is_waiting()
    }

    /// Notes that the message is complete. That can happen while its connection waits, because HTTP/2 has read ahead.
    #[must_use]
    pub fn complete(mut self) -> ReceivedRequest {
        let bytes = std::mem::take(&mut self.bytes);
        let budget = Arc::clone(&self.account.budget);

        let mut ledger = budget.ledger.lock();
        self.account.bytes.fetch_sub(bytes, Ordering::Relaxed);
        if self.account.is_waiting() {
            ledger.granted += bytes;
        }
        drop(ledger);
        ReceivedRequest { budget, bytes }
    }
}

impl Drop for ReceivedRequest {
    fn drop(&mut self) {
        let mut ledger = self.budget.ledger.lock();
        ledger.granted -= self.bytes;
        ledger.wake_admitted();
    }
}

impl Drop for ReservedRequest {
    fn drop(&mut self) {
        if self.bytes == 0 {
            return;
        }

        let account = &self.account;
        let mut ledger = account.budget.ledger.lock();
        account.bytes.fetch_sub(self.bytes, Ordering::Relaxed);

        if !account.is_waiting() {
            ledger.granted -= self.bytes;
        } else if account.bytes() == 0 {
            ledger.waiting.retain(|other| !Arc::ptr_eq(other, account));
            account.end_wait();
        }
        ledger.wake_admitted();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_wait_in_order_and_one_message_is_always_admitted() {
        let budget = RequestBudget::new(100);
        let [first, huge, cancelled, small] = [60, 500, 9, 5].map(|bytes| budget.account().reserve(bytes).unwrap());
        assert_eq!([&first, &huge, &small].map(ReservedRequest::is_granted), [true, false, false]);

        drop((cancelled, first));
        assert!(huge.is_granted() && !small.is_granted());
        budget.resize(2_000);
        assert!(small.is_granted());

        drop((huge, small));
        assert_eq!((budget.used().0, budget.is_exhausted()), (0, false));
    }

    #[test]
    fn complete_messages_count_until_they_are_answered_however_they_have_arrived() {
        let budget = RequestBudget::new(150);
        let accounts = [0; 3].map(|_| budget.account());
        let granted = accounts[0].reserve(40).unwrap().complete();
        let in_one_piece = accounts[1].receive(20);
        let read_ahead = accounts[2].reserve(20).unwrap().complete();
        assert_eq!(budget.used().0, 80);
        assert_eq!(accounts.each_ref().map(|account| account.is_waiting()), [false, true, true]);

        drop(granted);
        assert!(!budget.is_exhausted());
        drop((in_one_piece, read_ahead));
        assert_eq!(budget.used().0, 0);
    }

    #[test]
    fn a_connection_that_holds_memory_never_waits_and_overtakes_others_only_briefly() {
        let budget = RequestBudget::new(100);
        let holder = budget.account();
        let held = [70, 20].map(|bytes| holder.reserve(bytes).unwrap());
        assert_eq!(holder.reserve(11).unwrap_err().kind(), ErrorKind::Overloaded);

        let other = budget.account();
        let _waiting = [40, 30].map(|bytes| other.reserve(bytes).unwrap());
        for _ in 0..OVERTAKEN_BEATS_MAX {
            assert!(holder.reserve(1).is_ok());
            budget.resize(100);
        }
        assert!(holder.reserve(1).is_err() && other.reserve(31).is_err());
        assert!(!holder.is_waiting() && other.is_waiting());

        drop(held);
        assert_eq!(budget.used().0, 70);
    }
}
