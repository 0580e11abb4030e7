//! Connections that put small writes together.
//!
//! HTTP/2 writes its frames one by one or a few at a time. When a hundred calls are answered at once, that takes nearly
//! a hundred system calls, each of which costs more than the answer that it sends. Here, short writes are buffered
//! until all other tasks that are ready have run and have written their answers, too. A long write is sent at once,
//! after the buffered bytes.
//!
//! Waiting for the other tasks takes two more turns of the connection's task. A client with one request at a time gains nothing
//! by it. So once several buffers in a row had only one write, the first write after each read is sent at once.
//!
//! Invariants:
//! * bytes are sent in the order in which they were written;
//! * the buffer is sent when the connection's task has found nothing to read twice since the first write into it. That
//!   write wakes the task. So a connection must be read for as long as it is written;
//! * the stream below is flushed after the buffer was sent. TLS keeps bytes that the socket does not take at once, until
//!   the next write or flush.

use bytes::{Buf as _, BytesMut};
use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Most bytes that are buffered. Longer writes are sent directly, without a copy.
const BUFFER_BYTES_MAX: usize = 32 << 10;
/// Slices in one vectored write, including the buffer.
const SLICES_MAX: usize = 16;
/// After this many buffers with only one write, the client counts as one with lone requests.
const LONE_WRITES_MIN: u8 = 8;
/// Copying this many bytes costs less than the longer way of `writev` through the kernel.
const JOINED_BYTES_MAX: usize = 1 << 10;

/// A stream of bytes in both directions that buffers short writes.
#[derive(Debug)]
pub struct CoalescedStream<S> {
    stream: S,
    buffer: BytesMut,
    flush: FlushState,
    /// How many buffers in a row had only one write.
    lone_writes: u8,
    /// Whether bytes have arrived since the last write.
    has_read: bool,
}

/// When the buffer is to be sent. The first write wakes the connection's task, which runs before the tasks that will
/// write more answers. So that task lets them run once, and sends the buffer the second time.
#[derive(Clone, Copy, Debug)]
enum FlushState {
    /// The buffer is empty, and the stream below is flushed.
    Empty,
    /// Other tasks run before the buffer is sent.
    LetOthersRun,
    /// The buffer is sent when the task runs next.
    SendNext,
}

impl<S> CoalescedStream<S> {
    /// Wraps a stream.
    #[must_use]
    pub fn new(stream: S) -> Self {
        Self { stream, buffer: BytesMut::new(), flush: FlushState::Empty, lone_writes: 0, has_read: false }
    }

    /// The stream.
    #[must_use]
    pub const fn get_ref(&self) -> &S {
        &self.stream
    }

    /// Returns the stream. Nothing may have been written before: buffered bytes would be lost.
    #[must_use]
    pub fn into_inner(self) -> S {
        debug_assert!(self.buffer.is_empty(), "{} bytes are still buffered", self.buffer.len());
        self.stream
    }
}

impl<S: AsyncWrite + Unpin> CoalescedStream<S> {
    /// Called when the connection's task has read everything that has arrived, or may not read more for now: sends the
    /// buffer, or lets other tasks run first.
    ///
    /// # Errors
    /// When the buffer cannot be sent.
    pub fn nothing_to_read(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.flush {
            FlushState::Empty => Ok(()),
            FlushState::LetOthersRun => {
                self.flush = FlushState::SendNext;
                cx.waker().wake_by_ref();
                Ok(())
            }
            // If the stream is not ready, it wakes the task when it is.
            FlushState::SendNext => match self.poll_send_buffer(cx) {
                Poll::Ready(sent) => sent,
                Poll::Pending => Ok(()),
            },
        }
    }

    /// Sends the whole buffer, and flushes the stream below.
    fn poll_send_buffer(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            let sent = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.buffer))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.remove_sent(sent);
        }
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        self.flush = FlushState::Empty;
        Poll::Ready(Ok(()))
    }

    /// Writes pieces with `length` bytes, past the empty buffer.
    fn poll_write_now(
        &mut self,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
        length: usize,
    ) -> Poll<io::Result<usize>> {
        if length > JOINED_BYTES_MAX {
            return Pin::new(&mut self.stream).poll_write_vectored(cx, pieces);
        }
        let mut joined = [0; JOINED_BYTES_MAX];
        let length = io::Write::write_vectored(&mut joined.as_mut_slice(), pieces)?;
        Pin::new(&mut self.stream).poll_write(cx, &joined[..length])
    }

    fn remove_sent(&mut self, count: usize) {
        if count == self.buffer.len() {
            // Unlike `advance`, this makes the whole capacity available again.
            self.buffer.clear();
        } else {
            self.buffer.advance(count);
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for CoalescedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        if read.is_pending() {
            self.nothing_to_read(cx)?;
        } else {
            self.has_read = true;
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescedStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        let length: usize = pieces.iter().map(|piece| piece.len()).sum();
        let is_first = matches!(this.flush, FlushState::Empty);
        let is_answer = std::mem::take(&mut this.has_read) && is_first;
        if is_answer && this.lone_writes == LONE_WRITES_MIN {
            // HTTP/2 flushes after it.
            return this.poll_write_now(cx, pieces, length);
        }
        this.lone_writes = if is_answer { this.lone_writes + 1 } else { 0 };
        if this.buffer.len() + length <= BUFFER_BYTES_MAX {
            pieces.iter().for_each(|piece| this.buffer.extend_from_slice(piece));
            if is_first && length > 0 {
                this.flush = FlushState::LetOthersRun;
                cx.waker().wake_by_ref();
            }
            return Poll::Ready(Ok(length));
        }
        loop {
            let mut all = [IoSlice::new(&[]); SLICES_MAX];
            all[0] = IoSlice::new(&this.buffer);
            all.iter_mut().skip(1).zip(pieces).for_each(|(place, piece)| *place = *piece);
            let sent = ready!(Pin::new(&mut this.stream).poll_write_vectored(cx, &all))?;
            let from_buffer = this.buffer.len().min(sent);
            if from_buffer > 0 {
                this.remove_sent(from_buffer);
            }
            if this.buffer.is_empty() {
                // HTTP/2 flushes after a long write.
                this.flush = FlushState::Empty;
            }
            if sent > from_buffer || sent == 0 {
                return Poll::Ready(Ok(sent - from_buffer));
            }
        }
    }

    /// Does not send the buffer: that happens when the other tasks have run.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send_buffer(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::Waker;

    /// A stream that has nothing to read and accepts `takes` bytes per write.
    struct Wire {
        writes: Vec<Vec<u8>>,
        takes: usize,
    }

    impl AsyncRead for Wire {
        fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            Poll::Pending
        }
    }

    impl AsyncWrite for Wire {
        fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
        }

        fn poll_write_vectored(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            pieces: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            let all: Vec<u8> = pieces.iter().flat_map(|piece| piece.iter().copied()).take(self.takes).collect();
            let length = all.len();
            self.writes.push(all);
            Poll::Ready(Ok(length))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    fn stream_with(takes: usize) -> CoalescedStream<Wire> {
        CoalescedStream::new(Wire { writes: Vec::new(), takes })
    }

    /// Writes everything, repeating the rest after a partial write.
    fn write(to: &mut CoalescedStream<Wire>, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            match Pin::new(&mut *to).poll_write(&mut Context::from_waker(Waker::noop()), bytes) {
                Poll::Ready(Ok(taken)) => bytes = &bytes[taken..],
                other => panic!("{other:?}"),
            }
        }
    }

    /// Runs the connection's task once; it finds nothing to read.
    fn run_task(of: &mut CoalescedStream<Wire>) {
        let (mut cx, mut room) = (Context::from_waker(Waker::noop()), [0]);
        assert!(Pin::new(of).poll_read(&mut cx, &mut ReadBuf::new(&mut room)).is_pending());
    }

    #[test]
    fn short_writes_are_sent_together_when_the_task_runs_the_second_time() {
        let mut stream = stream_with(usize::MAX);
        write(&mut stream, b"one ");
        run_task(&mut stream);
        write(&mut stream, b"two ");
        write(&mut stream, b"three");
        assert!(stream.stream.writes.is_empty(), "other tasks run first");
        run_task(&mut stream);
        assert_eq!(stream.stream.writes, [b"one two three"]);
        run_task(&mut stream);
        assert_eq!(stream.stream.writes.len(), 1, "nothing is left");
    }

    #[test]
    fn lone_answers_are_sent_at_once_until_a_read_has_several() {
        let mut stream = stream_with(usize::MAX);
        let mut sent_at_once = |answers: usize| {
            stream.stream.writes.clear();
            stream.has_read = true;
            (0..answers).for_each(|_| write(&mut stream, b"a"));
            let at_once = stream.stream.writes.len();
            run_task(&mut stream);
            run_task(&mut stream);
            assert_eq!(stream.stream.writes.concat().len(), answers);
            at_once
        };
        assert!((0..LONE_WRITES_MIN).all(|_| sent_at_once(1) == 0));
        assert_eq!([1, 1, 5, 5, 1].map(sent_at_once), [1, 1, 1, 0, 0]);
    }

    #[test]
    fn a_long_write_is_sent_at_once_behind_the_buffer() {
        let mut stream = stream_with(usize::MAX);
        write(&mut stream, b"short");
        let long = vec![b'-'; BUFFER_BYTES_MAX];
        write(&mut stream, &long);
        assert_eq!(stream.stream.writes, [[b"short".as_slice(), &long].concat()]);
    }

    #[test]
    fn bytes_stay_in_order_when_the_stream_accepts_few_at_a_time() {
        let mut stream = stream_with(1_000);
        let parts = [vec![b'a'; 1_500], vec![b'b'; 2 * BUFFER_BYTES_MAX], vec![b'c'; 10]];
        parts.iter().for_each(|part| write(&mut stream, part));
        let ended = Pin::new(&mut stream).poll_shutdown(&mut Context::from_waker(Waker::noop()));
        assert!(matches!(ended, Poll::Ready(Ok(()))), "{ended:?}");
        assert_eq!(stream.stream.writes.concat(), parts.concat());
    }
}
