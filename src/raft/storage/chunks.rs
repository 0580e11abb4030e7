//! The content of a snapshot as a sequence of chunks.
//!
//! A machine gives its state in chunks. The stored content is the chunks one after the other, each with its length in
//! four bytes before it. On the way to another node the content is divided into pieces of other sizes; [`ChunkDecoder`]
//! restores the chunks.

use super::machine::{AnyRestorer, Restored};
use bytes::{BufMut as _, Bytes, BytesMut};

/// Largest chunk that is accepted. A machine exceeds the size that it is asked for by one row at most.
const CHUNK_BYTES_MAX: usize = 64 << 20;

pub(super) fn with_length(chunk: Bytes) -> Vec<Bytes> {
    let len = u32::try_from(chunk.len()).expect("a chunk is far below 4 GiB");
    vec![Bytes::copy_from_slice(&len.to_be_bytes()), chunk]
}

/// Restores the chunks from pieces of any size, and passes them to a restorer.
pub(crate) struct ChunkDecoder {
    restorer: Box<dyn AnyRestorer>,
    pending: BytesMut,
}

impl ChunkDecoder {
    #[must_use]
    pub(crate) fn new(restorer: Box<dyn AnyRestorer>) -> Self {
        Self { restorer, pending: BytesMut::new() }
    }

    /// Takes the next piece of the content.
    ///
    /// # Errors
    /// When the content is damaged.
    pub(crate) fn feed(&mut self, piece: Bytes) -> Result<(), String> {
        self.pending.put(piece);
        while let Some((head, rest)) = self.pending.split_first_chunk::<4>() {
            let len = u32::from_be_bytes(*head) as usize;
            if len > CHUNK_BYTES_MAX {
                return Err(format!("a chunk of {len} bytes"));
            }
            if rest.len() < len {
                break;
            }
            let mut chunk = self.pending.split_to(4 + len).freeze();
            self.restorer.feed(chunk.split_off(4))?;
        }
        Ok(())
    }

    /// Returns the machine.
    ///
    /// # Errors
    /// When content is missing or damaged.
    pub(crate) fn finish(self) -> Result<Restored, String> {
        if !self.pending.is_empty() {
            return Err("the last chunk is incomplete".into());
        }
        self.restorer.finish()
    }
}
