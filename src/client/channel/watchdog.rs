//! Ends a connection on which nothing moves.
//!
//! HTTP/2 pings make a live node send something. But on a thin link, a ping or its answer can wait behind megabytes. So
//! the age of a ping does not count. Any byte that arrives is progress, and so is a full socket that takes bytes again.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep, sleep},
};

/// How a connection is watched.
#[derive(Clone, Copy, Debug)]
pub(super) struct Keepalive {
    /// A connection without traffic is pinged after this time.
    pub(super) every: Duration,
    /// It ends if nothing moves for this much longer.
    pub(super) max: Duration,
}

/// A stream whose reads fail when nothing moves.
pub(super) struct Watchdog<S> {
    stream: S,
    keepalive: Keepalive,
    moved_at: Instant,
    /// Whether the timer runs for [`Keepalive::max`]. That is a step of its own, so that a client which stood still
    /// has the time to send its ping.
    is_pinged: bool,
    is_full: bool,
    timer: Pin<Box<Sleep>>,
}

impl<S> Watchdog<S> {
    pub(super) fn new(stream: S, keepalive: Keepalive) -> Self {
        let timer = Box::pin(sleep(keepalive.every));
        Self { stream, keepalive, moved_at: Instant::now(), is_pinged: false, is_full: false, timer }
    }

    fn note_progress(&mut self) {
        self.moved_at = Instant::now();
        if std::mem::take(&mut self.is_pinged) {
            self.timer.as_mut().reset(self.moved_at + self.keepalive.every);
        }
    }

    fn note_write(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if self.is_full && written.is_ready() {
            self.note_progress();
        }
        self.is_full = written.is_pending();
        written
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watchdog<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(cx, buf) {
            self.note_progress();
            return Poll::Ready(read);
        }
        loop {
            ready!(self.timer.as_mut().poll(cx));
            if self.is_pinged {
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "keep-alive timed out")));
            }
            let now = Instant::now();
            let ping_at = self.moved_at + self.keepalive.every;
            self.is_pinged = now >= ping_at;
            let next = if self.is_pinged { now + self.keepalive.max } else { ping_at };
            self.timer.as_mut().reset(next);
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watchdog<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.note_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.note_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex, split};

    #[tokio::test(start_paused = true)]
    async fn a_connection_lasts_while_bytes_move_in_either_direction() {
        let second = Duration::from_secs(1);
        let (near, mut far) = duplex(1);
        let (mut reader, mut writer) = split(Watchdog::new(near, Keepalive { every: second, max: 2 * second }));
        let began = Instant::now();
        let node = async {
            for turn in 0..20 {
                sleep(2 * second).await;
                if turn < 10 { far.read_u8().await.map(drop) } else { far.write_u8(0).await }.unwrap();
            }
        };
        let mut received = Vec::new();
        let (read, _written, ()) = tokio::join!(reader.read_to_end(&mut received), writer.write_all(&[0; 11]), node);
        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!((received.len(), began.elapsed().as_secs()), (10, 43));
    }
}
