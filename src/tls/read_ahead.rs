//! Reads from a socket in large pieces.
//!
//! rustls asks for 4 KiB at a time. Each of these reads would be a system call, and a page of a scan would take hundreds
//! of them. So a connection on which much arrives gets a larger buffer.

use meridian_env::net;
use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Size of the first buffer. Most connections of clients need no more.
const BYTES_MIN: usize = 4 << 10;
/// Size of the largest buffer.
const BYTES_MAX: usize = 256 << 10;

/// A socket with a buffer for what has arrived. Writes go to the socket directly.
#[derive(Debug)]
pub struct ReadAhead<S = net::Stream> {
    pub(crate) stream: S,
    /// The bytes from `taken` to `filled` were not read yet.
    buffer: Vec<u8>,
    taken: usize,
    filled: usize,
}

impl<S> ReadAhead<S> {
    pub(super) const fn new(stream: S) -> Self {
        Self { stream, buffer: Vec::new(), taken: 0, filled: 0 }
    }
}

impl<S: AsyncRead + Unpin> ReadAhead<S> {
    /// Fills the empty buffer.
    fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let was_full = self.filled == self.buffer.len();
        if was_full && self.buffer.len() < BYTES_MAX {
            let larger = (self.buffer.len() * 4).clamp(BYTES_MIN, BYTES_MAX);
            self.buffer = vec![0; larger];
        }
        (self.taken, self.filled) = (0, 0);
        let mut room = ReadBuf::new(&mut self.buffer);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut room))?;
        self.filled = room.filled().len();
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadAhead<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.taken == this.filled {
            ready!(this.poll_fill(cx))?;
        }
        let count = buf.remaining().min(this.filled - this.taken);
        buf.put_slice(&this.buffer[this.taken..this.taken + count]);
        this.taken += count;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadAhead<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, pieces)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    /// A stream that counts how often it is read.
    struct Counted<'a>(&'a [u8], usize);

    impl AsyncRead for Counted<'_> {
        fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            self.1 += 1;
            Pin::new(&mut self.0).poll_read(cx, buf)
        }
    }

    #[tokio::test]
    async fn small_reads_become_few_large_ones() {
        let sent: Vec<u8> = (0..3_000_000_u32).map(|n| (n / 5) as u8).collect();
        let (mut reader, mut got) = (ReadAhead::new(Counted(&sent, 0)), Vec::new());
        let mut piece = [0; 4 << 10];
        loop {
            match reader.read(&mut piece).await.unwrap() {
                0 => break,
                count => got.extend_from_slice(&piece[..count]),
            }
        }
        assert!(got == sent && reader.stream.1 < 20, "{} reads", reader.stream.1);
    }

    #[tokio::test]
    async fn a_connection_with_small_messages_keeps_a_small_buffer() {
        let (mut to, from) = tokio::io::duplex(100);
        let mut reader = ReadAhead::new(from);
        for _ in 0..100 {
            to.write_all(&[1; 100]).await.unwrap();
            reader.read_exact(&mut [0; 100]).await.unwrap();
        }
        assert_eq!(reader.buffer.len(), BYTES_MIN);
    }
}
