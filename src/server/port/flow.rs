//! Ties a client's connection to the node's budgets for requests and answers.
//!
//! The connection is not read while its requests wait for memory. It is closed if its streams hold memory that others need, and
//! move no bytes. Every library recovers from a lost connection, and only that frees the buffers of HTTP/2.

use super::{
    newcomers::Newcomer,
    stream_holds::{StreamHold, StreamHolds},
};
use futures_util::FutureExt as _;
use meridian_base::error::Error;
use meridian_node::{Node, ReceivedRequest, RequestAccount, ReservedRequest, ResponseBudget, SMALL_CALL_BYTES};
use std::{
    pin::Pin,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{Instant, Sleep, sleep},
};

/// Shorter messages reserve nothing, and so never wait.
const RESERVED_BYTES_MIN: usize = 16 << 10;
/// A busy connection is not closed for stalled streams with fewer bytes.
const STALLED_BYTES_MIN: usize = 64 << 10;
/// Pings and heartbeats stay below this many bytes. Shorter answers hold no memory worth a connection.
pub(super) const PROGRESS_BYTES_MIN: usize = 4 << 10;
/// A connection has stalled after this many heartbeats (5 s) without progress. Only those with a used-up budget count.
const STALL_CHECKS: usize = 20;
/// The same for streams of a busy connection (15 s). On a slow link, they may only wait for each other.
const STREAM_STALL_CHECKS: usize = 60;
/// How often a connection checks whether the process has become a node.
const CHECK_NODE_EVERY: Duration = Duration::from_millis(500);
/// While connections wait, the others pause after this many bytes without a reservation, so that their calls can make one.
/// HTTP/2 would otherwise read a whole window first.
const BURST_BYTES: usize = 16 << 10;
const BURST_PAUSE: Duration = Duration::from_millis(1);
/// The kernel keeps what a waiting client sends, and counts that for the container. Linux doubles these sizes of the receive buffer.
const NARROW_SOCKET_BYTES: usize = 64 << 10;
/// A buffer whose size was set no longer grows by itself. `net.core.rmem_max` limits this one.
const WIDE_SOCKET_BYTES: usize = 4 << 20;
/// A connection whose buffer the kernel keeps below that size is renewed when it has received this much more.
const CAPPED_BYTES_MAX: usize = 8 << 20;
/// For how long the buffer stays narrow after a wait.
const NARROW_FOR: Duration = Duration::from_secs(30);

/// The memory that one connection holds, and its progress.
#[derive(Debug, Default)]
pub(crate) struct Flow {
    /// Empty until the process is a node.
    budgets: OnceLock<(Arc<RequestAccount>, Arc<ResponseBudget>)>,
    /// An unauthenticated connection reserves nothing. Only its first kilobytes are read, so it would only block others.
    newcomer: Weak<Newcomer>,
    read_bytes: AtomicUsize,
    /// The count of read bytes at which the latest message with a reservation is complete.
    expected_until: AtomicUsize,
    written_bytes: AtomicUsize,
    requests: StreamHolds,
    pub(super) answers: StreamHolds,
    is_stalled: AtomicBool,
    needs_renewal: Notify,
}

/// The memory of a large message that has begun to arrive.
pub(crate) struct ArrivingMessage {
    pub(super) reserved: ReservedRequest,
    hold: Arc<StreamHold>,
}

impl Flow {
    fn budgets(&self, node: Option<Arc<Node>>) -> Option<&(Arc<RequestAccount>, Arc<ResponseBudget>)> {
        let node = node?;
        Some(self.budgets.get_or_init(|| (node.request_budget().account(), Arc::clone(node.response_budget()))))
    }

    /// Counts later requests for the share of this user or store. Without a name, the connection has a share of its own.
    #[inline]
    pub(crate) fn set_client(&self, name: Option<&str>) {
        self.budgets.get().into_iter().for_each(|(requests, _)| requests.set_client(name));
    }

    /// Reserves memory for a message that has begun to arrive. `None`: it needs none.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<Option<ArrivingMessage>, Error> {
        let Some(account) = self.account_for(bytes) else { return Ok(None) };
        let message = ArrivingMessage { reserved: account.reserve(bytes as u64)?, hold: self.requests.begin() };
        message.hold.add(bytes);
        Ok(Some(message))
    }

    /// Keeps memory reserved for a message of unknown length. It counts as a small call for as long as it can be one.
    pub(crate) fn follow_unknown(
        &self,
        arriving: &mut Option<ArrivingMessage>,
        arrived: usize,
        bytes_max: usize,
    ) -> Result<(), Error> {
        if arrived < RESERVED_BYTES_MIN {
            return Ok(());
        }

        let small = SMALL_CALL_BYTES as usize;
        let bytes = if arrived <= small { small.min(bytes_max) } else { bytes_max };
        if arriving.as_ref().is_none_or(|message| message.reserved.bytes() < bytes as u64) {
            // The smaller one goes first. Beside it, the larger one would be refused instead of waiting.
            *arriving = None;
            *arriving = self.reserve(bytes)?;
        }
        arriving.iter().for_each(|message| self.expect(message, bytes.saturating_sub(arrived)));
        Ok(())
    }

    /// Counts a message that has arrived in one piece.
    #[inline]
    pub(crate) fn receive(&self, bytes: usize) -> Option<ReceivedRequest> {
        Some(self.account_for(bytes)?.receive(bytes as u64))
    }

    #[inline]
    fn account_for(&self, bytes: usize) -> Option<&Arc<RequestAccount>> {
        if bytes < RESERVED_BYTES_MIN || self.newcomer.upgrade().is_some_and(|newcomer| !newcomer.is_recognized()) {
            return None;
        }
        self.budgets.get().map(|(requests, _)| requests)
    }

    /// The bytes that were read from the connection so far.
    pub(crate) fn read_bytes(&self) -> usize {
        self.read_bytes.load(Relaxed)
    }

    /// Whether the node does not read the connection now.
    pub(crate) fn waits_for_memory(&self) -> bool {
        self.budgets.get().is_some_and(|(requests, _)| requests.is_waiting())
    }

    /// Notes that a message has grown, and still lacks this many bytes.
    pub(crate) fn expect(&self, message: &ArrivingMessage, missing: usize) {
        message.hold.note_progress();
        message.reserved.note_missing(missing as u64);
        self.expected_until.store(self.read_bytes.load(Relaxed) + missing, Relaxed);
    }

    /// Returns what the client does, when its connection has to be closed. Sleeps while the node has enough memory.
    pub(crate) async fn until_stalled(&self, node: impl Fn() -> Option<Arc<Node>>) -> &'static str {
        let (requests, answers) = loop {
            match self.budgets(node()) {
                Some(budgets) => break budgets,
                None => sleep(CHECK_NODE_EVERY).await,
            }
        };

        let sending = until_still(&self.requests, &self.read_bytes, requests, || requests.budget().until_exhausted());
        let reading = until_still(&self.answers, &self.written_bytes, requests, || answers.until_exhausted());
        let fault = tokio::select! {
            biased;
            () = sending => "has stopped in the middle of a request",
            () = reading => "reads no answers",
        };
        self.is_stalled.store(true, Relaxed);
        fault
    }

    /// Ends when the client should make a new connection, because the kernel no longer tunes the buffer of this one.
    pub(crate) async fn until_too_narrow(&self) {
        self.needs_renewal.notified().await;
    }
}

/// Ends when one direction of a connection has stalled. `moved` counts its bytes at the socket.
async fn until_still<F: Future>(
    streams: &StreamHolds,
    moved: &AtomicUsize,
    requests: &RequestAccount,
    next_check: impl Fn() -> F,
) {
    let mut moved_before = 0;
    let mut still_checks = 0;
    while still_checks < STALL_CHECKS && streams.still_bytes(STREAM_STALL_CHECKS) < STALLED_BYTES_MIN {
        next_check().await;
        // A connection that is not read gets no new window for its answers either.
        if requests.is_waiting() {
            continue;
        }

        streams.count_check();
        still_checks += 1;
        if streams.still_bytes(0) == 0 || moved.load(Relaxed).wrapping_sub(moved_before) >= PROGRESS_BYTES_MIN {
            moved_before = moved.load(Relaxed);
            still_checks = 0;
        }
    }
}

/// The end of a [`Flow`] at the socket.
#[derive(Default)]
pub(super) struct Valve {
    flow: Arc<Flow>,
    burst_bytes: usize,
    pause: Option<Pin<Box<Sleep>>>,
    /// When the connection last waited for memory, while its receive buffer is narrow.
    waited_at: Option<Instant>,
    /// The bytes that were read since the kernel has refused to widen the buffer.
    capped_bytes: Option<usize>,
}

impl Valve {
    pub(super) fn of(newcomer: &Arc<Newcomer>) -> Self {
        Self { flow: Arc::new(Flow { newcomer: Arc::downgrade(newcomer), ..Flow::default() }), ..Self::default() }
    }

    pub(super) fn flow(&self, node: Option<Arc<Node>>) -> Arc<Flow> {
        self.flow.budgets(node);
        Arc::clone(&self.flow)
    }

    /// Waits until more may be read from the socket.
    #[inline]
    pub(super) fn poll_may_read(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some((requests, _)) = self.flow.budgets.get() else { return Poll::Ready(()) };
        if self.burst_bytes >= BURST_BYTES {
            self.burst_bytes = 0;
            let is_expected =
                requests.bytes() > 0 && self.flow.read_bytes.load(Relaxed) < self.flow.expected_until.load(Relaxed);
            self.pause = (!is_expected && requests.budget().is_exhausted()).then(|| Box::pin(sleep(BURST_PAUSE)));
        }

        if let Some(pause) = &mut self.pause {
            ready!(pause.poll_unpin(cx));
            self.pause = None;
        }
        requests.poll_may_read(cx)
    }

    /// The new size of the socket's receive buffer, if that has to change.
    #[inline]
    pub(super) fn socket_bytes(&mut self) -> Option<usize> {
        if self.flow.waits_for_memory() {
            self.capped_bytes = None;
            return self.waited_at.replace(Instant::now()).is_none().then_some(NARROW_SOCKET_BYTES);
        }
        self.waited_at.take_if(|at| at.elapsed() >= NARROW_FOR).map(|_| WIDE_SOCKET_BYTES)
    }

    /// Notes the size that the kernel has given the buffer.
    pub(super) fn note_socket_bytes(&mut self, granted: usize) {
        self.capped_bytes = (self.waited_at.is_none() && granted < WIDE_SOCKET_BYTES).then_some(0);
    }

    /// Whether the connection is closed because its client is frozen.
    pub(super) fn is_stalled(&self) -> bool {
        self.flow.is_stalled.load(Relaxed)
    }

    #[inline]
    pub(super) fn count_read(&mut self, bytes: usize) {
        if let Some(capped) = &mut self.capped_bytes {
            *capped += bytes;
            if *capped >= CAPPED_BYTES_MAX {
                self.flow.needs_renewal.notify_one();
            }
        }
        self.burst_bytes += bytes;
        self.flow.read_bytes.fetch_add(bytes, Relaxed);
    }

    /// Returns its argument.
    #[inline]
    pub(super) fn count_written(&self, bytes: usize) -> usize {
        self.flow.written_bytes.fetch_add(bytes, Relaxed);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::port::newcomers::Newcomers;
    use meridian_node::RequestBudget;

    #[tokio::test]
    async fn an_unauthenticated_connection_reserves_nothing() {
        let newcomer = Newcomers::default().admit();
        let flow = Valve::of(&newcomer).flow(None);
        flow.budgets.set((RequestBudget::new(1).account(), ResponseBudget::new(1))).unwrap();
        assert!(flow.reserve(RESERVED_BYTES_MIN).unwrap().is_none());

        newcomer.recognize();
        assert!(flow.reserve(RESERVED_BYTES_MIN).unwrap().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn the_receive_buffer_is_narrow_from_a_wait_until_long_after_it() {
        let budget = RequestBudget::new(1);
        let mut valve = Valve::default();
        valve.flow.budgets.set((budget.account(), ResponseBudget::new(1))).unwrap();
        let other = budget.account().reserve(1 << 20).unwrap();
        assert_eq!(valve.socket_bytes(), None);

        let _waiting = valve.flow.reserve(1 << 20).unwrap();
        assert_eq!([valve.socket_bytes(), valve.socket_bytes()], [Some(NARROW_SOCKET_BYTES), None]);
        drop(other);
        assert_eq!(valve.socket_bytes(), None);

        sleep(NARROW_FOR).await;
        assert_eq!([valve.socket_bytes(), valve.socket_bytes()], [Some(WIDE_SOCKET_BYTES), None]);
    }

    #[test]
    fn a_connection_is_renewed_if_it_sends_bulk_data_through_a_capped_buffer() {
        for (granted, read, is_renewed) in
            [(416 << 10, 9 << 20, true), (416 << 10, 1 << 20, false), (8 << 20, 9 << 20, false)]
        {
            let mut valve = Valve::default();
            valve.note_socket_bytes(granted);
            valve.count_read(read);
            assert_eq!(valve.flow.until_too_narrow().now_or_never().is_some(), is_renewed, "{granted}, {read}");
        }
    }
}
