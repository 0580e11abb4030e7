//! Reads the messages of a gRPC call from the body of its request.
//!
//! Invariant: a message above the limit is refused by its prefix. Below it, memory is taken only for bytes that have
//! arrived.

use bytes::{Buf as _, Bytes, BytesMut};
use futures_util::stream::{self, Stream};
use http_body_util::BodyExt as _;
use hyper::body::Body;
use meridian_proto::frame::PREFIX_BYTES;
use std::io::Read as _;

/// Why a call has no message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Unreadable {
    /// The message has this many bytes, which is above the limit.
    TooLarge(usize),
    Compressed,
    /// The body ended before the message did, or the caller has left.
    Incomplete,
}

/// Reads a body to its end, and returns its first message. Copies nothing if that has arrived in one piece.
pub(crate) async fn read(body: &mut (impl Body<Data = Bytes> + Unpin), bytes_max: usize) -> Result<Bytes, Unreadable> {
    let mut collected = BytesMut::new();
    let message = loop {
        let piece = next_piece(body).await.ok_or(Unreadable::Incomplete)?;
        if collected.is_empty()
            && let Some(end) = end_of_message(&piece, bytes_max)?
        {
            break piece.slice(PREFIX_BYTES..end);
        }
        collected.extend_from_slice(&piece);
        if let Some(end) = end_of_message(&collected, bytes_max)? {
            break collected.freeze().slice(PREFIX_BYTES..end);
        }
    };
    // HTTP/2 resets a stream that is answered before its request has ended.
    while next_piece(body).await.is_some() {}
    Ok(message)
}

/// The messages of a body, each as soon as it has arrived. `has_gzip`: the call has announced that compression.
pub(crate) fn read_all(
    body: impl Body<Data = Bytes> + Unpin,
    bytes_max: usize,
    has_gzip: bool,
) -> impl Stream<Item = Result<Bytes, Unreadable>> {
    stream::try_unfold((body, BytesMut::new()), move |(mut body, mut collected)| async move {
        let mut is_compressed = false;
        loop {
            if has_gzip && let Some(flag @ 1) = collected.first_mut() {
                (*flag, is_compressed) = (0, true);
            }
            if let Some(end) = end_of_message(&collected, bytes_max)? {
                // Copied, because a watch keeps its keys for long, and they would keep the whole buffer.
                let message = Bytes::copy_from_slice(&collected.split_to(end)[PREFIX_BYTES..]);
                let message = if is_compressed { decompress(&message, bytes_max)? } else { message };
                return Ok(Some((message, (body, collected))));
            }
            match next_piece(&mut body).await {
                Some(piece) => collected.extend_from_slice(&piece),
                None if collected.is_empty() => return Ok(None),
                None => return Err(Unreadable::Incomplete),
            }
        }
    })
}

/// Cuts messages out of the pieces of a body. Copies only those that have arrived in several pieces.
#[derive(Default)]
pub(crate) struct Cutter {
    /// The beginning of a message from earlier pieces.
    begun: BytesMut,
    /// The rest of the last piece.
    piece: Bytes,
}

impl Cutter {
    /// Takes the next piece, after [`Self::next`] has returned `None`.
    pub(crate) fn push(&mut self, piece: Bytes) {
        debug_assert!(self.piece.is_empty(), "the last piece was used up");
        self.piece = piece;
    }

    /// The next message. `None`: more bytes are needed.
    pub(crate) fn next(&mut self, bytes_max: usize) -> Result<Option<Bytes>, Unreadable> {
        if self.piece.is_empty() {
            return Ok(None);
        }
        if !self.begun.is_empty() {
            self.begun.extend_from_slice(&std::mem::take(&mut self.piece));
            if end_of_message(&self.begun, bytes_max)?.is_none() {
                return Ok(None);
            }
            self.piece = std::mem::take(&mut self.begun).freeze();
        }
        let Some(end) = end_of_message(&self.piece, bytes_max)? else {
            self.begun.extend_from_slice(&std::mem::take(&mut self.piece));
            return Ok(None);
        };
        let mut message = self.piece.split_to(end);
        message.advance(PREFIX_BYTES);
        Ok(Some(message))
    }
}

/// Stops at the limit, because a short message can stand for gigabytes.
fn decompress(gzip: &[u8], bytes_max: usize) -> Result<Bytes, Unreadable> {
    let mut message = Vec::new();
    match flate2::bufread::MultiGzDecoder::new(gzip).take(bytes_max as u64 + 1).read_to_end(&mut message) {
        Ok(length) if length > bytes_max => Err(Unreadable::TooLarge(length)),
        Ok(_) => Ok(message.into()),
        Err(_) => Err(Unreadable::Compressed),
    }
}

/// Where the first message in `bytes` ends. `None`: more bytes are needed.
fn end_of_message(bytes: &[u8], bytes_max: usize) -> Result<Option<usize>, Unreadable> {
    let Some(mut prefix) = bytes.get(..PREFIX_BYTES) else { return Ok(None) };
    match (prefix.get_u8(), prefix.get_u32() as usize) {
        (0, length) if length > bytes_max => Err(Unreadable::TooLarge(length)),
        (0, length) => Ok(Some(PREFIX_BYTES + length).filter(|end| *end <= bytes.len())),
        _ => Err(Unreadable::Compressed),
    }
}

/// `None`: the body has ended, or the caller has left.
async fn next_piece(body: &mut (impl Body<Data = Bytes> + Unpin)) -> Option<Bytes> {
    while !body.is_end_stream() {
        if let Ok(data) = body.frame().await?.ok()?.into_data() {
            return Some(data);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::{FutureExt as _, stream};
    use http_body_util::StreamBody;
    use hyper::body::Frame;

    #[test]
    fn the_result_does_not_depend_on_the_pieces() {
        let cases: [(&[u8], _); 7] = [
            (b"\0\0\0\0\x03abc", Ok("abc")),
            (b"\0\0\0\0\0", Ok("")),
            (b"\0\0\0\0\x01a\0\0\0\0\x01b", Ok("a")),
            (b"\0\0\0\0\x04", Err(Unreadable::TooLarge(4))),
            (b"\x01\0\0\0\x01a", Err(Unreadable::Compressed)),
            (b"\0\0\0\0\x03ab", Err(Unreadable::Incomplete)),
            (b"", Err(Unreadable::Incomplete)),
        ];
        for (bytes, want) in cases {
            for size in 1..=12 {
                let frames = bytes.chunks(size).map(|piece| Ok::<_, ()>(Frame::data(Bytes::from_static(piece))));
                let got = read(&mut StreamBody::new(stream::iter(frames)), 3).now_or_never().unwrap();
                assert_eq!(got, want.map(Bytes::from), "{bytes:?} in pieces of {size}");
            }
        }
    }

    #[tokio::test]
    async fn gzip_is_read_up_to_the_limit() {
        use futures_util::StreamExt as _;
        let packed = |length| {
            let mut gzip = Vec::new();
            flate2::read::GzEncoder::new(&*vec![7; length], Default::default()).read_to_end(&mut gzip).unwrap();
            [&[1, 0, 0, 0, gzip.len() as u8], &*gzip].concat()
        };
        let read = async |bytes: Vec<u8>, has_gzip| {
            read_all(http_body_util::Full::new(Bytes::from(bytes)), 100, has_gzip).collect::<Vec<_>>().await
        };
        let three = [packed(100), b"\0\0\0\0\x01a".to_vec(), packed(9_000)].concat();
        assert_eq!(read(three, true).await, [Ok(vec![7; 100].into()), Ok("a".into()), Err(Unreadable::TooLarge(101))]);
        assert_eq!(read(packed(1), false).await, [Err(Unreadable::Compressed)]);
        assert_eq!(read(b"\x01\0\0\0\x01a".to_vec(), true).await, [Err(Unreadable::Compressed)]);
    }

    #[test]
    fn the_cutter_finds_the_same_messages_in_pieces_of_any_size() {
        let body = b"\0\0\0\0\x03one\0\0\0\0\0\0\0\0\0\x05three";
        for size in 1..=body.len() {
            let mut cutter = Cutter::default();
            let mut messages = Vec::new();
            for piece in body.chunks(size) {
                cutter.push(piece.into());
                messages.extend(std::iter::from_fn(|| cutter.next(5).unwrap()));
            }
            assert_eq!(messages, ["one", "", "three"], "{size}");
            cutter.push(Bytes::from_static(b"\0\0\0\0\x06"));
            assert_eq!(cutter.next(5), Err(Unreadable::TooLarge(6)));
        }
    }
}
