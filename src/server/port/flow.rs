//! Ties a client's connection to the node's budgets for requests and answers.
//!
//! The connection is not read while its requests wait for memory. It is closed if it holds memory that others need, and moves no
//! bytes. Every library recovers from a lost connection, and only that frees the buffers of HTTP/2.

use super::response::ResponseBody;
use bytes::Bytes;
use futures_util::FutureExt as _;
use hyper::body::{Body, Frame};
use meridian_base::error::Error;
use meridian_node::{Node, RequestAccount, ReservedRequest, ResponseBudget};
use std::{
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::time::{Sleep, sleep};
use tonic::Status;

/// Shorter messages reserve nothing, and so never wait.
pub(crate) const RESERVED_BYTES_MIN: usize = 64 << 10;
/// Pings and heartbeats stay below this many bytes. Shorter answers hold no memory worth a connection.
const PROGRESS_BYTES_MIN: usize = 4 << 10;
/// A connection has stalled after this many checks without progress. A pause of the node counts as one.
const STALL_CHECKS: u32 = 10;
const STALL_CHECK_EVERY: Duration = Duration::from_millis(500);
/// While connections wait, the others pause after this many bytes without a reservation, so that their calls can make one.
/// HTTP/2 would otherwise read a whole window first.
const BURST_BYTES: usize = 16 << 10;
const BURST_PAUSE: Duration = Duration::from_millis(1);

/// The memory that one connection holds, and its progress.
#[derive(Debug, Default)]
pub(crate) struct Flow {
    /// Empty until the process is a node.
    budgets: OnceLock<(Arc<RequestAccount>, Arc<ResponseBudget>)>,
    read_bytes: AtomicUsize,
    /// The count of read bytes at which the latest message with a reservation is complete.
    expected_until: AtomicUsize,
    written_bytes: AtomicUsize,
    unsent_frames: AtomicUsize,
}

impl Flow {
    fn budgets(&self, node: Option<Arc<Node>>) -> Option<&(Arc<RequestAccount>, Arc<ResponseBudget>)> {
        let node = node?;
        Some(self.budgets.get_or_init(|| (node.request_budget().account(), Arc::clone(node.response_budget()))))
    }

    /// Reserves memory for a message that has begun to arrive. `None`: it needs none.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<Option<ReservedRequest>, Error> {
        let budgets = self.budgets.get().filter(|_| bytes >= RESERVED_BYTES_MIN);
        budgets.map(|(requests, _)| requests.reserve(bytes as u64)).transpose()
    }

    /// Notes that a message with a reservation still lacks this many bytes.
    pub(crate) fn expect(&self, missing: usize) {
        self.expected_until.store(self.read_bytes.load(Relaxed) + missing, Relaxed);
    }

    /// Returns what the client does, when its connection has to be closed. Sets no timer while the node has enough memory.
    pub(crate) async fn until_stalled(&self, node: impl Fn() -> Option<Arc<Node>>) -> &'static str {
        let (requests, answers) = loop {
            match self.budgets(node()) {
                Some(budgets) => break budgets,
                None => sleep(STALL_CHECK_EVERY).await,
            }
        };

        let holds_requests = || requests.bytes() > 0 && !requests.is_waiting();
        // A connection that is not read gets no new window for its answers.
        let holds_answers = || self.unsent_frames.load(Relaxed) > 0 && !requests.is_waiting();
        let sending = async {
            loop {
                requests.budget().until_exhausted().await;
                if stands_still(&self.read_bytes, holds_requests).await && requests.budget().is_exhausted() {
                    return "has stopped in the middle of a request";
                }
            }
        };
        let reading = async {
            loop {
                answers.until_exhausted().await;
                if stands_still(&self.written_bytes, holds_answers).await && !answers.has_room() {
                    return "reads no answers";
                }
            }
        };

        tokio::select! {
            biased;
            fault = sending => fault,
            fault = reading => fault,
        }
    }
}

/// Whether a count of bytes stays nearly the same for long, while the connection holds memory.
async fn stands_still(bytes: &AtomicUsize, holds_memory: impl Fn() -> bool) -> bool {
    let before = bytes.load(Relaxed);
    let is_still = || holds_memory() && bytes.load(Relaxed).wrapping_sub(before) < PROGRESS_BYTES_MIN;
    for _ in 0..STALL_CHECKS {
        if !is_still() {
            return false;
        }
        sleep(STALL_CHECK_EVERY).await;
    }
    is_still()
}

/// The end of a [`Flow`] at the socket.
#[derive(Default)]
pub(super) struct Valve {
    flow: Arc<Flow>,
    burst_bytes: usize,
    pause: Option<Pin<Box<Sleep>>>,
}

impl Valve {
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

    #[inline]
    pub(super) fn count_read(&mut self, bytes: usize) {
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

/// A response whose long frames count for its connection until they are sent.
pub(crate) struct CountedBody {
    pub(crate) body: ResponseBody,
    pub(crate) flow: Arc<Flow>,
}

impl Body for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut polled = Pin::new(&mut self.body).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &mut polled
            && let Some(data) = frame.data_mut().filter(|data| data.len() >= PROGRESS_BYTES_MIN)
        {
            self.flow.unsent_frames.fetch_add(1, Relaxed);
            *data = Bytes::from_owner(UnsentFrame { data: std::mem::take(data), flow: Arc::clone(&self.flow) });
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

struct UnsentFrame {
    data: Bytes,
    flow: Arc<Flow>,
}

impl AsRef<[u8]> for UnsentFrame {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for UnsentFrame {
    fn drop(&mut self) {
        self.flow.unsent_frames.fetch_sub(1, Relaxed);
    }
}
