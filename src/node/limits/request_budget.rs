//! Limits the memory of large requests, from their first byte until they are answered.
//!
//! A large message reserves all its bytes as soon as its length is known. If they do not fit, the node stops reading its
//! connection, and TCP makes the client wait. Connections go on in the order in which they began to wait. Three rules keep one client
//! from holding up the others:
//!
//! * a connection with no more than [`SMALL_CALL_BYTES`](crate::SMALL_CALL_BYTES) of requests under way does not wait;
//! * nor does a client that stays within its share (`request_shares`);
//! * while connections wait, a slow sender keeps only twice the bytes that it has sent, and asks for more in steps.
//!
//! Invariants:
//! * half-received requests cannot block each other. Only a slow sender waits in the middle of a message, and one of these always
//!   goes on. A further message of a connection is refused if it does not fit;
//! * a complete request needs no further bytes of its connection to end, at the latest by its deadline;
//! * one message is always admitted, however large it is.

use super::{
    refusal::refusal,
    request_ledger::{ConnectionRequests, RequestLedger},
    request_shares::ShareOwner,
};
use meridian_base::error::{Error, ErrorKind};
use parking_lot::Mutex;
use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
};
use tokio::sync::Notify;

/// A client whose message was refused should try again after this time.
const RETRY_MS: u32 = 250;

/// The bytes that the large requests of a node have reserved.
#[derive(Debug, Default)]
pub struct RequestBudget {
    ledger: Mutex<RequestLedger>,
    next_id: AtomicU64,
    /// Notified with each heartbeat while connections wait.
    exhausted: Notify,
}

/// The requests of one connection.
#[derive(Debug)]
pub struct RequestAccount {
    budget: Arc<RequestBudget>,
    connection: Arc<ConnectionRequests>,
}

/// The bytes of one half-received message, until this is dropped.
#[derive(Debug)]
pub struct ReservedRequest {
    account: Arc<RequestAccount>,
    bytes: u64,
    arrived: AtomicU64,
}

/// The bytes of a complete message, until this is dropped.
#[derive(Debug)]
pub struct ReceivedRequest {
    account: Arc<RequestAccount>,
    owner: ShareOwner,
    bytes: u64,
}

impl RequestBudget {
    /// A budget of `bytes_max` bytes.
    #[must_use]
    pub fn new(bytes_max: u64) -> Arc<Self> {
        let budget = Arc::<Self>::default();
        budget.resize(bytes_max);
        budget
    }

    /// Called with each heartbeat.
    pub(super) fn resize(&self, bytes_max: u64) {
        let mut ledger = self.ledger.lock();
        ledger.bytes_max = bytes_max;
        ledger.beat();
        if ledger.has_waiting() {
            self.exhausted.notify_waiters();
        }
    }

    /// The bytes that are granted now, and the limit.
    #[must_use]
    pub fn used(&self) -> (u64, u64) {
        let ledger = self.ledger.lock();
        (ledger.shares.total(), ledger.bytes_max)
    }

    /// The most bytes that were granted at once since the last call.
    pub(super) fn take_peak_bytes(&self) -> u64 {
        self.ledger.lock().shares.take_peak()
    }

    /// Whether connections wait.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.ledger.lock().has_waiting()
    }

    /// Waits for the next heartbeat at which connections wait.
    pub async fn until_exhausted(&self) {
        self.exhausted.notified().await;
    }

    /// The account of a new connection.
    #[must_use]
    pub fn account(self: &Arc<Self>) -> Arc<RequestAccount> {
        let connection = Arc::new(ConnectionRequests::new(self.next_id.fetch_add(1, Ordering::Relaxed)));
        Arc::new(RequestAccount { budget: Arc::clone(self), connection })
    }
}

impl RequestAccount {
    /// Counts later messages for the share of this user or store. Without a name, the connection has a share of its own.
    #[inline]
    pub fn set_client(&self, name: Option<&str>) {
        self.connection
            .client
            .store(name.map_or(0, |name| meridian_kv::fingerprint(name.as_bytes())), Ordering::Relaxed);
    }

    /// Reserves the bytes of a message. The connection may have to [wait](Self::poll_may_read) afterwards.
    ///
    /// # Errors
    /// `OVERLOADED` if the connection has other half-received messages, and this one does not fit.
    pub fn reserve(self: &Arc<Self>, bytes: u64) -> Result<ReservedRequest, Error> {
        if self.budget.ledger.lock().begin(&self.connection, bytes) {
            return Ok(ReservedRequest { account: Arc::clone(self), bytes, arrived: 0.into() });
        }

        let message = format!(
            "this client is sending {} bytes of requests, and the node has no memory for more at once; try again in {RETRY_MS} ms",
            self.bytes()
        );
        Err(refusal("request_bytes", ErrorKind::Overloaded, message).retry_after(RETRY_MS))
    }

    /// Counts a message that has arrived in one piece. If it exceeds the budget, the connection waits before its next one.
    #[must_use]
    pub fn receive(self: &Arc<Self>, bytes: u64) -> ReceivedRequest {
        let mut ledger = self.budget.ledger.lock();
        let owner = ledger.receive(&self.connection, bytes);
        self.received(owner, bytes)
    }

    fn received(self: &Arc<Self>, owner: ShareOwner, bytes: u64) -> ReceivedRequest {
        self.connection.unanswered_bytes.fetch_add(bytes, Ordering::Relaxed);
        ReceivedRequest { account: Arc::clone(self), owner, bytes }
    }

    /// The budget of the node.
    #[must_use]
    pub fn budget(&self) -> &RequestBudget {
        &self.budget
    }

    /// The bytes of the half-received messages that the connection holds, or waits for.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.connection.bytes()
    }

    /// Whether the connection must not be read now.
    #[inline]
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.connection.is_waiting()
    }

    /// Waits until the connection may be read.
    #[inline]
    pub fn poll_may_read(&self, cx: &Context<'_>) -> Poll<()> {
        if !self.is_waiting() {
            return Poll::Ready(());
        }
        self.connection.reader.register(cx.waker());
        if self.is_waiting() { Poll::Pending } else { Poll::Ready(()) }
    }
}

impl ReservedRequest {
    /// Whether the memory may be taken now.
    #[must_use]
    pub fn is_granted(&self) -> bool {
        !self.account.is_waiting()
    }

    /// The length of the message.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Notes that the message still lacks this many bytes.
    pub fn note_missing(&self, missing: u64) {
        let arrived = self.bytes.saturating_sub(missing);
        let before = self.arrived.fetch_max(arrived, Ordering::Relaxed);
        if arrived > before {
            self.account.budget.ledger.lock().note_arrived(&self.account.connection, arrived - before);
        }
    }

    /// Notes that the message is complete. That can happen while its connection waits, because HTTP/2 has read ahead.
    #[must_use]
    pub fn complete(mut self) -> ReceivedRequest {
        let bytes = std::mem::take(&mut self.bytes);
        let mut ledger = self.account.budget.ledger.lock();
        let owner = ledger.end(&self.account.connection, bytes, *self.arrived.get_mut());
        ledger.shares.add(owner, bytes);
        self.account.received(owner, bytes)
    }
}

impl Drop for ReceivedRequest {
    fn drop(&mut self) {
        let mut ledger = self.account.budget.ledger.lock();
        self.account.connection.unanswered_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        ledger.shares.subtract(self.owner, self.bytes);
        ledger.wake_admitted();
    }
}

impl Drop for ReservedRequest {
    fn drop(&mut self) {
        if self.bytes == 0 {
            return;
        }

        let mut ledger = self.account.budget.ledger.lock();
        ledger.end(&self.account.connection, self.bytes, *self.arrived.get_mut());
        ledger.cancel_wait(&self.account.connection);
        ledger.wake_admitted();
    }
}

#[cfg(test)]
#[path = "request_budget_tests.rs"]
mod tests;
