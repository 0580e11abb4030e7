//! Connections of strangers: nobody has shown yet that they may use the node.
//!
//! Everybody who can reach a node can open connections, say nothing on them, stop in the middle of a handshake, or send
//! wrong tokens. So each connection begins with these limits:
//!
//! | limit | value |
//! |---|---|
//! | time | [`TIME_MAX`] |
//! | connections of this kind, for a whole node | [`PLACES`] |
//! | calls that need no token, at the same time | [`CALLS_MAX`]; others wait |
//! | bytes that the node reads after the handshake | about [`BYTES_MAX`] |
//!
//! They end when the node recognizes the client: by a node certificate, or by the first call with a valid token. If the
//! cluster accepts requests without a token, any call will do. Real clients make it at once. When all places are taken,
//! the connection that has waited longest is closed, so that real clients still get one.
//!
//! A *guest* has a descriptor that is kept for nodes (see `accept`). Guests have few places of their own. One that turns out
//! to be a client keeps its time limit even if it is recognized, and is the first to lose its place.

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    future::pending,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep_until},
};

/// Places of a node.
const PLACES: usize = 1_024;
/// A connection is closed if its client is not recognized within this time.
const TIME_MAX: Duration = Duration::from_secs(5);
/// Calls that are answered at the same time.
const CALLS_MAX: usize = 16;
/// The head of any call fits in. Its body may have to wait until the client is recognized.
const BYTES_MAX: usize = 32 << 10;

/// The connections whose clients are not recognized yet.
#[derive(Debug)]
pub(crate) struct Newcomers(Mutex<Waiting>);

#[derive(Debug)]
struct Waiting {
    places: usize,
    time_max: Duration,
    /// The oldest is the first. Those that have left stay in the list until there is no room.
    connections: VecDeque<Weak<Newcomer>>,
    guests: VecDeque<Weak<Newcomer>>,
}

impl Default for Newcomers {
    fn default() -> Self {
        Self(Mutex::new(Waiting {
            places: PLACES,
            time_max: TIME_MAX,
            connections: VecDeque::new(),
            guests: VecDeque::new(),
        }))
    }
}

impl Newcomers {
    /// Changes the limits of later connections, for tests.
    pub(crate) fn set_limits(&self, places: usize, time_max: Duration) {
        let mut waiting = self.0.lock();
        (waiting.places, waiting.time_max) = (places, time_max);
    }

    /// A place for a new connection. If all are taken, the oldest connection loses its place.
    pub(crate) fn admit(&self) -> Arc<Newcomer> {
        let mut waiting = self.0.lock();
        let Waiting { places, time_max, connections, .. } = &mut *waiting;
        if connections.len() >= *places {
            connections.retain(|other| other.upgrade().is_some_and(|other| !other.is_recognized()));
        }
        while connections.len() >= *places
            && let Some(oldest) = connections.pop_front()
        {
            if let Some(oldest) = oldest.upgrade() {
                oldest.displaced.notify_one();
            }
        }
        let newcomer = Arc::new(Newcomer::new(Instant::now() + *time_max));
        connections.push_back(Arc::downgrade(&newcomer));
        newcomer
    }

    /// As [`Self::admit`], for one of at most `places` guests.
    pub(crate) fn admit_guest(&self, places: usize) -> Arc<Newcomer> {
        let guests = &mut self.0.lock().guests;
        guests.retain(|guest| guest.upgrade().is_some_and(|guest| !guest.may_stay()));
        if guests.len() >= places {
            let client = guests.iter().position(|guest| guest.upgrade().is_some_and(|guest| guest.must_leave()));
            if let Some(guest) = guests.remove(client.unwrap_or(0)).and_then(|guest| guest.upgrade()) {
                guest.displaced.notify_one();
            }
        }
        let guest = Arc::new(Newcomer { is_guest: true, ..Newcomer::new(Instant::now() + TIME_MAX) });
        guests.push_back(Arc::downgrade(&guest));
        guest
    }
}

/// Why a connection is closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Expired {
    /// Its time is over.
    Late,
    /// Another connection needs its place.
    Displaced,
}

/// A connection, and what is left of its limits.
#[derive(Debug)]
pub(crate) struct Newcomer {
    pub(crate) is_guest: bool,
    must_leave: AtomicBool,
    until: Instant,
    displaced: Notify,
    /// It is closed when the client is recognized.
    calls: Arc<Semaphore>,
    read: AtomicUsize,
    /// The client is recognized when this many bytes were read.
    enough: AtomicUsize,
    /// The task that reads from the connection, if it waits until the client is recognized.
    reader: AtomicWaker,
}

impl Newcomer {
    fn new(until: Instant) -> Self {
        let (displaced, calls) = (Notify::new(), Arc::new(Semaphore::new(CALLS_MAX)));
        Self {
            is_guest: false,
            must_leave: AtomicBool::new(false),
            until,
            displaced,
            calls,
            read: AtomicUsize::new(0),
            enough: AtomicUsize::new(usize::MAX),
            reader: AtomicWaker::new(),
        }
    }

    pub(crate) fn is_recognized(&self) -> bool {
        self.calls.is_closed()
    }

    /// Notes that a guest is no node.
    pub(crate) fn limit_stay(&self) {
        self.must_leave.store(true, Ordering::Relaxed);
    }

    fn must_leave(&self) -> bool {
        self.must_leave.load(Ordering::Relaxed)
    }

    fn may_stay(&self) -> bool {
        self.is_recognized() && !self.must_leave()
    }

    /// Ends all limits of the connection.
    pub(crate) fn recognize(&self) {
        if !self.is_recognized() {
            self.calls.close();
            self.reader.wake();
        }
    }

    /// Recognizes the client without a call, once it has sent this many bytes.
    pub(crate) fn recognize_after(&self, bytes: usize) {
        self.enough.store(bytes, Ordering::Relaxed);
    }

    /// Returns when the connection has to be closed. Waits for ever if the client is recognized in time.
    pub(crate) async fn expired(&self) -> Expired {
        let why = tokio::select! {
            biased;
            () = self.displaced.notified() => Expired::Displaced,
            () = sleep_until(self.until) => Expired::Late,
        };
        if self.may_stay() { pending().await } else { why }
    }

    /// Waits until a call may begin. The call is counted until the result is dropped. `None`: there is no limit.
    pub(crate) async fn begin_call(&self) -> Option<OwnedSemaphorePermit> {
        if self.is_recognized() { None } else { Arc::clone(&self.calls).acquire_owned().await.ok() }
    }

    /// Counts bytes that were read from the connection.
    pub(crate) fn count_read(&self, bytes: usize) {
        if self.read.fetch_add(bytes, Ordering::Relaxed) + bytes >= self.enough.load(Ordering::Relaxed) {
            self.recognize();
        }
    }

    /// Waits until more may be read from the connection.
    pub(crate) fn poll_may_read(&self, cx: &Context<'_>) -> Poll<()> {
        if self.read.load(Ordering::Relaxed) < BYTES_MAX {
            return Poll::Ready(());
        }
        self.reader.register(cx.waker());
        if self.is_recognized() { Poll::Ready(()) } else { Poll::Pending }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::{FutureExt as _, future::poll_fn};

    #[tokio::test(start_paused = true)]
    async fn only_clients_that_are_recognized_may_stay() {
        let (newcomers, began) = (Newcomers::default(), Instant::now());
        let (silent, known) = (newcomers.admit(), newcomers.admit());
        known.recognize();
        assert_eq!(silent.expired().await, Expired::Late);
        assert_eq!(began.elapsed(), TIME_MAX);
        assert_eq!(known.expired().now_or_never(), None);
    }

    #[tokio::test]
    async fn the_oldest_stranger_loses_its_place_and_no_client() {
        let newcomers = Newcomers::default();
        newcomers.set_limits(3, TIME_MAX);
        let mut all: Vec<_> = (0..3).map(|_| newcomers.admit()).collect();
        all[0].recognize();
        drop(all.remove(1));
        all.extend((0..3).map(|_| newcomers.admit()));
        let expired: Vec<_> = all.iter().map(|newcomer| newcomer.expired().now_or_never()).collect();
        assert_eq!(expired, [None, Some(Expired::Displaced), None, None, None]);
        assert_eq!(newcomers.0.lock().connections.len(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn of_the_guests_only_nodes_stay_and_clients_leave_first() {
        let newcomers = Newcomers::default();
        let [node, unknown, client] = [(); 3].map(|()| newcomers.admit_guest(3));
        node.recognize();
        let last = newcomers.admit_guest(3);
        for guest in [&client, &last] {
            guest.limit_stay();
            guest.recognize();
        }
        let _next = newcomers.admit_guest(3);
        assert_eq!([client, unknown].map(|guest| guest.expired().now_or_never()), [Some(Expired::Displaced), None]);
        assert_eq!(last.expired().await, Expired::Late);
        assert_eq!(node.expired().now_or_never(), None);
    }

    #[tokio::test]
    async fn calls_and_bytes_are_limited_until_the_client_is_recognized() {
        let newcomer = Newcomers::default().admit();
        let mut calls = Vec::new();
        for _ in 0..CALLS_MAX {
            calls.push(newcomer.begin_call().now_or_never().expect("it need not wait"));
        }
        assert!(newcomer.begin_call().now_or_never().is_none());
        calls.pop();
        calls.push(newcomer.begin_call().now_or_never().expect("another call has ended"));
        let mut waits = Box::pin(newcomer.begin_call());
        assert!(waits.as_mut().now_or_never().is_none());

        let mut may_read = Box::pin(poll_fn(|cx| newcomer.poll_may_read(cx)));
        newcomer.count_read(BYTES_MAX - 1);
        assert_eq!(may_read.as_mut().now_or_never(), Some(()));
        newcomer.count_read(1);
        assert_eq!(may_read.as_mut().now_or_never(), None);
        let reading = async {
            tokio::task::yield_now().await;
            newcomer.recognize();
        };
        tokio::join!(may_read, reading);
        assert!(waits.await.is_none() && newcomer.begin_call().await.is_none());
    }
}
