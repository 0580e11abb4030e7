//! Lets a client send any `:authority`. Several gRPC libraries put their list of endpoints there, and h2 resets such calls.
//!
//! The first call of a connection decides. If h2 accepts its authority, the filter ends, and the connection pays nothing more.
//! Otherwise the headers of each call are decoded, and encoded again without the authority, which no service reads. All other frames
//! pass unchanged.

mod header_block;

use bytes::{Buf as _, Bytes, BytesMut};
use header_block::{BLOCK_BYTES_MAX, END_HEADERS, HEAD_BYTES, HEADERS, HeaderBlock};
use httlib_hpack::Decoder;
use http::uri::Authority;
use std::{
    io,
    task::{Poll, ready},
};
use tokio::io::ReadBuf;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const AUTHORITY: &[u8] = b":authority";
const READ_BYTES: usize = 4 << 10;

/// Stands between a socket and HTTP/2.
#[derive(Default)]
pub(super) struct AuthorityFilter {
    stage: FilterStage,
    decoder: Decoder<'static>,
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
        } else if end > BLOCK_BYTES_MAX {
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
        let Some(mut block) = HeaderBlock::read(&self.input[..bytes], &mut self.decoder) else {
            return self.step_aside();
        };
        let mut authorities = block.fields.iter().filter(|(name, _)| name == AUTHORITY);
        if matches!(self.stage, FilterStage::FirstCall)
            && authorities.all(|(_, value)| Authority::try_from(value.as_slice()).is_ok())
        {
            return self.step_aside();
        }

        self.stage = FilterStage::Rewriting;
        block.fields.retain(|(name, _)| name != AUTHORITY);
        self.output = block.write().ok_or_else(malformed)?.into();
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
