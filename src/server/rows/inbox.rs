//! The messages that a client sends on its pipeline, until it ends them or the node stops.
//!
//! A node that stops reads on until the client has sent nothing for [`QUIET`], and for [`CLOSE_MAX`] at most.

use crate::{
    Process,
    port::{
        flow::Flow,
        message::{Cutter, Unreadable},
        rare::Rare,
    },
    process::lifecycle::Stage,
};
use bytes::Bytes;
use futures_util::FutureExt as _;
use hyper::body::{Body as _, Incoming};
use meridian_base::error::Error;
use meridian_node::ReceivedRequest;
use std::{
    fmt::Display,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::time::{Instant, Sleep, sleep};

/// When the node stops, a client that has sent nothing for this long is taken to have turned to other nodes.
const QUIET: Duration = Duration::from_millis(50);
/// When the node stops, it reads requests for this long at most.
const CLOSE_MAX: Duration = Duration::from_secs(1);

pub(crate) struct Inbox {
    body: Incoming,
    cutter: Cutter,
    flow: Arc<Flow>,
    bytes_max: usize,
    stop: Stop,
    /// Whether bytes have arrived since the pipeline last cleared this.
    pub(super) has_received: bool,
}

/// The stop of the node.
enum Stop {
    Awaited(Rare<'static, ()>),
    Begun { quiet: Pin<Box<Sleep>>, ends: Instant },
}

impl Inbox {
    pub(crate) fn new(process: &Process, body: Incoming, flow: Arc<Flow>) -> Self {
        let stop = Stop::Awaited(Rare::new(process.lifecycle.reached(Stage::Closing)));
        Self {
            body,
            cutter: Cutter::default(),
            flow,
            bytes_max: process.message_bytes_max(),
            stop,
            has_received: false,
        }
    }

    /// Whether the node holds up the next message.
    pub(super) fn waits_for_memory(&self) -> bool {
        self.flow.waits_for_memory()
    }

    /// See [`Cutter::take_memory`].
    pub(super) fn take_memory(&mut self) -> Option<ReceivedRequest> {
        self.cutter.take_memory(&self.flow)
    }

    /// The next message. `None`: the client sends no more, or has left.
    ///
    /// # Errors
    /// Why the node ends the pipeline.
    pub(super) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Error>> {
        if let Stop::Awaited(closing) = &mut self.stop
            && closing.poll_unpin(cx).is_ready()
        {
            self.stop = Stop::Begun { quiet: Box::pin(sleep(QUIET)), ends: Instant::now() + CLOSE_MAX };
        }
        let message = self.poll_message(cx);
        let Stop::Begun { quiet, ends } = &mut self.stop else { return message };
        if message.is_pending() {
            ready!(quiet.poll_unpin(cx));
        } else if Instant::now() < *ends {
            quiet.as_mut().reset(Instant::now() + QUIET);
            return message;
        }
        Poll::Ready(Err(meridian_service::stopping()))
    }

    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, Error>> {
        loop {
            if let Some(message) = self.cutter.next(self.bytes_max, &self.flow).map_err(|why| self.refusal(why))? {
                return Poll::Ready(Ok(Some(message)));
            }
            let Some(Ok(frame)) = ready!(Pin::new(&mut self.body).poll_frame(cx)) else { return Poll::Ready(Ok(None)) };
            self.has_received = true;
            self.cutter.push(frame.into_data().unwrap_or_default());
        }
    }

    fn refusal(&self, why: Unreadable) -> Error {
        match why {
            Unreadable::TooLarge(bytes) => {
                unreadable(format!("it has {bytes} bytes, and the limit is {}", self.bytes_max))
            }
            // Earlier requests of the pipeline may have been applied.
            Unreadable::NoMemory(error) => Error { outcome: None, ..*error },
            Unreadable::Compressed => unreadable("it is compressed"),
            Unreadable::Incomplete => unreadable("it is incomplete"),
        }
    }
}

/// The error for a message that is damaged. Of one with thousands of requests, the first ones may have been executed.
pub(super) fn unreadable(why: impl Display) -> Error {
    Error::field("requests", format!("a message of the pipeline cannot be read: {why}"))
}
