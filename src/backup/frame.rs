//! Frames: compressed messages of the API, of which all files are made.
//!
//! | bytes of a frame | content |
//! |---|---|
//! | 1 | its kind: 1 for a page of rows, 2 for changes. A reader refuses other kinds |
//! | 4, 4 | the length of the message, and its length when compressed; little-endian |
//! | the rest | the message as a block of LZ4 |

use bytes::{Buf as _, BufMut as _, Bytes};

/// A longer message is damage: an answer of a node has 16 MiB at most.
const BYTES_READ_MAX: usize = 256 << 20;

/// Appends a frame with this encoded message.
pub(crate) fn put_frame(bytes: &mut Vec<u8>, kind: u8, message: &[u8]) {
    let compressed = lz4_flex::block::compress(message);
    bytes.put_u8(kind);
    bytes.put_u32_le(message.len() as u32);
    bytes.put_u32_le(compressed.len() as u32);
    bytes.put_slice(&compressed);
}

/// A frame that is still compressed.
pub(crate) struct Frame {
    length: usize,
    compressed: Bytes,
}

impl Frame {
    /// Takes the next frame, which must be of this kind.
    pub(crate) fn take(rest: &mut Bytes, wanted: u8) -> Option<Self> {
        let (kind, length, compressed) =
            (rest.try_get_u8().ok()?, rest.try_get_u32_le().ok()? as usize, rest.try_get_u32_le().ok()? as usize);
        let is_whole = kind == wanted && length <= BYTES_READ_MAX && compressed <= rest.len();
        is_whole.then(|| Self { length, compressed: rest.split_to(compressed) })
    }

    pub(crate) fn decode<M: prost::Message + Default>(self) -> Option<M> {
        M::decode(Bytes::from(lz4_flex::block::decompress(&self.compressed, self.length).ok()?)).ok()
    }
}
