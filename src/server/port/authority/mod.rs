//! Lets a client send any `:authority`. Several gRPC libraries put their list of endpoints there, and h2 resets such calls.
//!
//! The first call of a connection decides. If h2 accepts its authority, the filter ends, and the connection pays nothing more.
//! Otherwise the headers of each call are decoded, and encoded again without the authority, which no service reads. All other frames
//! pass unchanged.

mod header_block;

use bytes::{Buf as _, Bytes, BytesMut};
use header_block::{BLOCK_BYTES_MAX, HeaderCodec};
use http::uri::Authority;
use std::{
    io,
    task::{Poll, ready},
};
use tokio::io::ReadBuf;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const READ_BYTES: usize = 4 << 10;

/// The head of a frame: length u24, type, flags, stream u32 (RFC 9113, 4.1).
const HEAD_BYTES: usize = 9;
const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 0x04;

/// Stands between a socket and HTTP/2.
#[derive(Default)]
pub(super) struct AuthorityFilter {
    stage: FilterStage,
    /// Made for the first call, so that a silent connection has none of its buffers.
    codec: Option<HeaderCodec>,
    input: BytesMut,
    /// So many bytes pass unchanged before the next frame.
    passing: usize,
    /// The bytes of `input` that are whole frames of an unfinished block of headers.
    block_bytes: usize,
    output: Bytes,
}

#[derive(Default)]
enum FilterStage {
    #[default]
    Preface,
    FirstCall,
    Rewriting,
    Needless,
}

impl AuthorityFilter {
    /// Whether the connection can be read directly from now on.
    pub(super) fn is_done(&self) -> bool {
        matches!(self.stage, FilterStage::Needless) && self.input.is_empty()
    }

    /// Reads as from the socket, which `read` stands for.
    pub(super) fn poll_read(
        &mut self,
        buffer: &mut ReadBuf<'_>,
        mut read: impl FnMut(&mut ReadBuf<'_>) -> Poll<io::Result<()>>,
    ) -> Poll<io::Result<()>> {
        loop {
            if !self.output.is_empty() {
                buffer.put_slice(&self.output.split_to(self.output.len().min(buffer.remaining())));
                return Poll::Ready(Ok(()));
            }
            if self.passing > 0 && !self.input.is_empty() {
                let length = self.passing.min(self.input.len()).min(buffer.remaining());
                buffer.put_slice(&self.input.split_to(length));
                self.passing -= length;
                return Poll::Ready(Ok(()));
            }
            if self.passing == 0 && self.examine()? {
                continue;
            }

            let mut piece = [0; READ_BYTES];
            let mut piece = ReadBuf::new(&mut piece);
            ready!(read(&mut piece))?;
            if piece.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            self.input.extend_from_slice(piece.filled());
        }
    }

    /// Looks at the next frame. Returns false if more bytes must arrive first.
    fn examine(&mut self) -> io::Result<bool> {
        if let FilterStage::Preface = self.stage {
            if self.input.starts_with(PREFACE) {
                self.stage = FilterStage::FirstCall;
                self.passing = PREFACE.len();
            } else if !PREFACE.starts_with(&self.input) {
                self.step_aside()?;
            }
            return Ok(self.passing > 0);
        }

        let Some(mut head) = self.input[self.block_bytes..].get(..HEAD_BYTES) else { return Ok(false) };
        let end = self.block_bytes + HEAD_BYTES + head.get_uint(3) as usize;
        let [kind, flags] = [head[0], head[1]];
        if self.block_bytes == 0 && kind != HEADERS {
            self.passing = end;
        } else if end > BLOCK_BYTES_MAX || (self.block_bytes > 0 && kind != CONTINUATION) {
            self.step_aside()?;
        } else if end > self.input.len() {
            return Ok(false);
        } else if flags & END_HEADERS == 0 {
            self.block_bytes = end;
        } else {
            self.block_bytes = 0;
            self.take_block(end)?;
        }
        Ok(true)
    }

    /// Handles the headers of one call, which are the first bytes of the input.
    fn take_block(&mut self, bytes: usize) -> io::Result<()> {
        let codec = self.codec.get_or_insert_with(HeaderCodec::new);
        let Some(mut headers) = codec.decode(&self.input[..bytes]) else {
            return self.step_aside();
        };
        let authority = headers.pseudo_mut().authority.take();
        let is_accepted = authority.is_none_or(|authority| Authority::try_from(&*authority).is_ok());
        if is_accepted && matches!(self.stage, FilterStage::FirstCall) {
            return self.step_aside();
        }

        self.stage = FilterStage::Rewriting;
        self.output = codec.encode(headers).ok_or_else(malformed)?.into();
        self.input.advance(bytes);
        Ok(())
    }

    /// Leaves the rest to HTTP/2. After a rewritten call that is impossible, because its table of headers differs from the client's.
    fn step_aside(&mut self) -> io::Result<()> {
        if let FilterStage::Rewriting = self.stage {
            return Err(malformed());
        }
        self.stage = FilterStage::Needless;
        self.passing = usize::MAX;
        Ok(())
    }
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the headers of a call are malformed, or exceed 64 KiB")
}

/// Filters frames that arrive at once, and in small pieces. The result must be the same, and unchanged unless it was rewritten.
#[cfg(debug_assertions)]
pub fn fuzz(frames: &[u8]) {
    let sent = [PREFACE, frames].concat();
    let filtered = |piece_bytes: usize| {
        let mut filter = AuthorityFilter::default();
        let mut pieces = sent.chunks(piece_bytes);
        let mut all = Vec::new();
        loop {
            let mut buffer = vec![0; piece_bytes];
            let mut buffer = ReadBuf::new(&mut buffer);
            let _ends_without_bytes = filter.poll_read(&mut buffer, |piece| {
                piece.put_slice(pieces.next().unwrap_or_default());
                Poll::Ready(Ok(()))
            });
            assert!(filter.input.len() <= BLOCK_BYTES_MAX + HEAD_BYTES + READ_BYTES);
            if buffer.filled().is_empty() {
                assert!(!filter.is_done() || all == sent);
                return all;
            }
            all.extend_from_slice(buffer.filled());
        }
    };
    assert_eq!(filtered(READ_BYTES), filtered(1 + frames.len() % 11));
}
