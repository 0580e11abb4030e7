//! Decodes and encodes the frames with the headers of one call of HTTP/2 (RFC 9113, 6.2 and 6.10).
//!
//! The library's codec expects a socket. Here it gets buffers, which are always ready, so nothing waits.

use bytes::Bytes;
use futures_util::{FutureExt as _, SinkExt as _, StreamExt as _};
use http2::{
    Codec,
    frame::{Frame, Headers},
};
use std::{io::Cursor, mem};
use tokio::io::{Join, join};

/// Most bytes of the headers of a call, both encoded and decoded. hyper refuses the call beyond 16 KiB.
pub(super) const BLOCK_BYTES_MAX: usize = 64 << 10;

/// Holds two tables of HPACK: one follows the client's encoder, and the server's decoder follows the other.
pub(super) struct HeaderCodec(Codec<Join<Cursor<Vec<u8>>, Vec<u8>>, Bytes>);

impl HeaderCodec {
    pub(super) fn new() -> Self {
        let mut codec = Codec::with_max_recv_frame_size(join(Cursor::default(), Vec::new()), BLOCK_BYTES_MAX);
        codec.set_max_recv_header_list_size(BLOCK_BYTES_MAX);
        Self(codec)
    }

    /// Reads a frame of headers and all its continuations. `None`: they are malformed or too long, and the codec is of no more use.
    pub(super) fn decode(&mut self, frames: &[u8]) -> Option<Headers> {
        *self.0.get_mut().reader_mut() = Cursor::new(frames.to_vec());
        let decoded = self.0.next().now_or_never().flatten()?;
        *self.0.get_mut().reader_mut() = Cursor::default();

        match decoded {
            Ok(Frame::Headers(headers)) if !headers.is_over_size() => Some(headers),
            _ => None,
        }
    }

    /// The frames for these headers. Each has at most 16 KiB, which every endpoint accepts.
    pub(super) fn encode(&mut self, received: Headers) -> Option<Vec<u8>> {
        // The received frame may have the flag for padding, but the encoder writes no padding.
        let stream = received.stream_id();
        let ends_stream = received.is_end_stream();
        let (pseudo, fields) = received.into_parts();
        let mut headers = Headers::new(stream, pseudo, fields);
        if ends_stream {
            headers.set_end_stream();
        }

        self.0.send(headers.into()).now_or_never()?.ok()?;
        Some(mem::take(self.0.get_mut().writer_mut()))
    }
}
