//! The sizes of the buffers that HTTP/2 keeps for each connection.

use meridian_node::Budgets;
use meridian_proto::HTTP2_FRAME_BYTES;

/// A process that may use less memory than this gets small buffers, and returns freed memory sooner. That costs some speed with
/// large messages and on long links.
pub(crate) const SMALL_PROCESS_BYTES: u64 = 1 << 30;

/// All in bytes.
#[derive(Clone, Copy)]
pub(crate) struct Http2Sizes {
    /// A connection reads a whole frame before a call can reserve memory for it.
    pub(crate) frame: u32,
    /// What a client can send on a stream before it is read, and so in one round trip.
    pub(crate) stream_window: u32,
    /// What a stream takes of its answers while the socket is full.
    pub(crate) unsent: usize,
}

impl Http2Sizes {
    pub(crate) fn of(budgets: &Budgets) -> Self {
        if budgets.process_bytes_max.is_some_and(|bytes| bytes < SMALL_PROCESS_BYTES) {
            Self { frame: 16 << 10, stream_window: 1 << 20, unsent: 16 << 10 }
        } else {
            Self { frame: HTTP2_FRAME_BYTES, stream_window: 4 << 20, unsent: 400 << 10 }
        }
    }

    /// Twice that of a stream, so that a stream that is not read stops no other.
    pub(crate) const fn connection_window(self) -> u32 {
        2 * self.stream_window
    }
}
