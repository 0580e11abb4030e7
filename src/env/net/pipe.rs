//! A connection in memory. Bytes arrive in order, after the delay of the network, and so does the end of the stream.

use parking_lot::Mutex;
use std::{
    collections::VecDeque,
    io::{self, IoSlice},
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};
use tokio::{
    io::ReadBuf,
    time::{Instant, Sleep, sleep_until},
};

/// Most bytes in one direction that are written and not read yet. A writer waits beyond that.
pub(super) const BUFFER_BYTES: usize = 256 << 10;

/// One end of a connection in memory.
#[derive(Debug)]
pub struct Pipe {
    /// The delay of the network.
    delay: Arc<Mutex<Duration>>,
    incoming: Arc<Mutex<Direction>>,
    outgoing: Arc<Mutex<Direction>>,
    pub(super) local: SocketAddr,
    pub(super) peer: SocketAddr,
}

/// The bytes that one end has written for the other.
#[derive(Debug, Default)]
struct Direction {
    unread: VecDeque<u8>,
    /// How many bytes of `unread` have arrived.
    arrived: usize,
    /// The writes behind those bytes: when each arrives, and its length.
    in_flight: VecDeque<(Instant, usize)>,
    /// When the end of the stream arrives. `None`: the writer may still write.
    ends_at: Option<Instant>,
    /// When the writer learns that the reader was dropped.
    resets_at: Option<Instant>,
    timer: Option<Pin<Box<Sleep>>>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Direction {
    /// The first bytes that have arrived. They are empty at the end of the stream.
    fn poll_arrived(&mut self, cx: &mut Context<'_>) -> Poll<&[u8]> {
        loop {
            let now = Instant::now();
            while let Some(&(_, bytes)) = self.in_flight.front().filter(|(at, _)| *at <= now) {
                self.arrived += bytes;
                self.in_flight.pop_front();
            }
            let next = self.in_flight.front().map(|(at, _)| *at).or(self.ends_at);
            if self.arrived > 0 || next.is_some_and(|at| at <= now) {
                let (first, _) = self.unread.as_slices();
                return Poll::Ready(&first[..first.len().min(self.arrived)]);
            }
            let Some(next) = next else {
                self.reader = Some(cx.waker().clone());
                return Poll::Pending;
            };
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(next)));
            if timer.deadline() != next {
                timer.as_mut().reset(next);
            }
            ready!(timer.as_mut().poll(cx));
        }
    }
}

fn wake(waiting: &mut Option<Waker>) {
    if let Some(waker) = waiting.take() {
        waker.wake();
    }
}

impl Pipe {
    /// The ends at `from` and at `to`.
    pub(super) fn pair(delay: &Arc<Mutex<Duration>>, from: SocketAddr, to: SocketAddr) -> (Self, Self) {
        let end = |incoming, outgoing, local, peer| Self { delay: Arc::clone(delay), incoming, outgoing, local, peer };
        let there = Arc::default();
        let back = Arc::default();
        (end(Arc::clone(&back), Arc::clone(&there), from, to), end(there, back, to, from))
    }

    /// When something arrives that is sent now.
    fn arrival(&self) -> Instant {
        Instant::now() + *self.delay.lock()
    }

    pub(super) fn poll_peek(&self, cx: &mut Context<'_>, into: &mut [u8]) -> Poll<usize> {
        let mut incoming = self.incoming.lock();
        let arrived = ready!(incoming.poll_arrived(cx));
        let bytes = arrived.len().min(into.len());
        into[..bytes].copy_from_slice(&arrived[..bytes]);
        Poll::Ready(bytes)
    }

    pub(super) fn poll_read(&self, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<()> {
        let mut incoming = self.incoming.lock();
        let arrived = ready!(incoming.poll_arrived(cx));
        let bytes = arrived.len().min(into.remaining());
        into.put_slice(&arrived[..bytes]);
        incoming.unread.drain(..bytes);
        incoming.arrived -= bytes;
        wake(&mut incoming.writer);
        Poll::Ready(())
    }

    pub(super) fn poll_write(&self, cx: &Context<'_>, pieces: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let mut outgoing = self.outgoing.lock();
        if outgoing.ends_at.is_some() {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let before = outgoing.unread.len();
        let is_full = before == BUFFER_BYTES;
        if outgoing.resets_at.is_some_and(|at| is_full || at <= Instant::now()) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        if is_full {
            outgoing.writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        for piece in pieces {
            let room = BUFFER_BYTES - outgoing.unread.len();
            outgoing.unread.extend(&piece[..piece.len().min(room)]);
        }
        let bytes = outgoing.unread.len() - before;
        if bytes > 0 {
            outgoing.in_flight.push_back((self.arrival(), bytes));
            wake(&mut outgoing.reader);
        }
        Poll::Ready(Ok(bytes))
    }

    /// Ends the outgoing stream.
    pub(super) fn shutdown(&self) {
        let mut outgoing = self.outgoing.lock();
        outgoing.ends_at.get_or_insert_with(|| self.arrival());
        wake(&mut outgoing.reader);
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        self.shutdown();
        let mut incoming = self.incoming.lock();
        incoming.resets_at = Some(self.arrival());
        incoming.timer = None;
        wake(&mut incoming.writer);
    }
}
