//! Reads the messages of a gRPC call from the body of its request.
//!
//! Invariant: a message above the limit is refused by its prefix. Below it, memory is taken only for bytes that have
//! arrived, or that the node's budget has granted.

use super::flow::{ArrivingMessage, Flow};
use bytes::{Buf as _, Bytes};
use futures_util::stream::{self, Stream};
use http_body_util::BodyExt as _;
use hyper::body::Body;
use meridian_base::error::Error;
use meridian_node::ReceivedRequest;
use meridian_proto::frame::PREFIX_BYTES;
use std::{io::Read as _, sync::Arc};

/// Why a call has no message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Unreadable {
    /// The message has this many bytes, which is above the limit.
    TooLarge(usize),
    Compressed,
    /// The body ended before the message did, or the caller has left.
    Incomplete,
    NoMemory(Box<Error>),
}

/// Reads a body to its end, and returns its first message with its memory. Copies nothing if it has arrived in one piece.
pub(crate) async fn read(
    body: &mut (impl Body<Data = Bytes> + Unpin),
    bytes_max: usize,
    flow: &Flow,
) -> Result<(Bytes, Option<ReceivedRequest>), Unreadable> {
    let mut cutter = Cutter::default();
    let message = loop {
        cutter.push(next_piece(body).await.ok_or(Unreadable::Incomplete)?);
        if let Some(message) = cutter.next(bytes_max, flow)? {
            break message;
        }
    };

    // HTTP/2 resets a stream that is answered before its request has ended.
    while next_piece(body).await.is_some() {}
    Ok((message, cutter.take_memory(flow)))
}

/// The messages of a body, each as soon as it has arrived. `has_gzip`: the call has announced that compression.
pub(crate) fn read_all(
    body: impl Body<Data = Bytes> + Unpin,
    bytes_max: usize,
    has_gzip: bool,
    flow: Arc<Flow>,
) -> impl Stream<Item = Result<Bytes, Unreadable>> {
    let cutter = Cutter { has_gzip, ..Cutter::default() };
    stream::try_unfold((body, cutter, flow), move |(mut body, mut cutter, flow)| async move {
        loop {
            if let Some(message) = cutter.next(bytes_max, &flow)? {
                drop(cutter.take_memory(&flow));
                // Copied, because a watch keeps its keys for long, and they would keep the whole buffer.
                return Ok(Some((Bytes::copy_from_slice(&message), (body, cutter, flow))));
            }
            match next_piece(&mut body).await {
                Some(piece) => cutter.push(piece),
                None if cutter.begun.is_empty() => return Ok(None),
                None => return Err(Unreadable::Incomplete),
            }
        }
    })
}

/// Cuts messages out of the pieces of a body. Copies only those that have arrived in several pieces.
#[derive(Default)]
pub(crate) struct Cutter {
    /// The beginning of a message from earlier pieces.
    begun: Vec<u8>,
    /// Stays until the memory is taken: a unary call needs more bytes of its connection until its body has ended.
    arriving: Option<ArrivingMessage>,
    /// The size of the last message.
    last_bytes: usize,
    /// The rest of the last piece.
    piece: Bytes,
    has_gzip: bool,
}

impl Cutter {
    /// Takes the next piece, after [`Self::next`] has returned `None`.
    pub(crate) fn push(&mut self, piece: Bytes) {
        debug_assert!(self.piece.is_empty(), "the last piece was used up");
        self.piece = piece;
    }

    /// The next message. `None`: more bytes are needed. Call [`Self::take_memory`] after each message.
    pub(crate) fn next(&mut self, bytes_max: usize, flow: &Flow) -> Result<Option<Bytes>, Unreadable> {
        if self.piece.is_empty() {
            return Ok(None);
        }

        let end = if self.begun.is_empty() { self.end_of_message(&self.piece, bytes_max)? } else { None };
        let whole = match end.filter(|end| *end <= self.piece.len()) {
            Some(end) => Some(self.piece.split_to(end)),
            None => self.collect(bytes_max, flow)?,
        };
        let Some(mut message) = whole else { return Ok(None) };

        self.last_bytes = message.len();
        let is_compressed = message[0] == 1;
        message.advance(PREFIX_BYTES);
        if is_compressed { decompress(&message, bytes_max).map(Some) } else { Ok(Some(message)) }
    }

    /// The memory of the last message, if that was large. Keep it until the message is answered.
    #[inline]
    pub(crate) fn take_memory(&mut self, flow: &Flow) -> Option<ReceivedRequest> {
        match self.arriving.take() {
            Some(message) => Some(message.reserved.complete()),
            None => flow.receive(self.last_bytes),
        }
    }

    /// Adds bytes of the piece to the message that has begun. Returns it with its prefix, if it is complete.
    fn collect(&mut self, bytes_max: usize, flow: &Flow) -> Result<Option<Bytes>, Unreadable> {
        self.fill_to(PREFIX_BYTES);
        let Some(end) = self.end_of_message(&self.begun, bytes_max)? else { return Ok(None) };

        if self.arriving.is_none() {
            self.arriving = flow.reserve(end).map_err(|error| Unreadable::NoMemory(Box::new(error)))?;
        }
        if self.arriving.as_ref().is_some_and(|message| message.reserved.is_granted()) {
            self.begun.reserve_exact(end - self.begun.len());
        }

        self.fill_to(end);
        self.arriving.iter().for_each(|message| flow.expect(message, end - self.begun.len()));
        if self.begun.len() < end {
            return Ok(None);
        }
        Ok(Some(std::mem::take(&mut self.begun).into()))
    }

    fn fill_to(&mut self, length: usize) {
        let count = length.saturating_sub(self.begun.len()).min(self.piece.len());
        self.begun.extend_from_slice(&self.piece.split_to(count));
    }

    /// Where the first message in `bytes` will end. `None`: its prefix is incomplete.
    fn end_of_message(&self, bytes: &[u8], bytes_max: usize) -> Result<Option<usize>, Unreadable> {
        let Some(mut prefix) = bytes.get(..PREFIX_BYTES) else { return Ok(None) };
        if prefix.get_u8() > u8::from(self.has_gzip) {
            return Err(Unreadable::Compressed);
        }

        let length = prefix.get_u32() as usize;
        if length > bytes_max { Err(Unreadable::TooLarge(length)) } else { Ok(Some(PREFIX_BYTES + length)) }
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
                let got = read(&mut StreamBody::new(stream::iter(frames)), 3, &Flow::default()).now_or_never().unwrap();
                assert_eq!(
                    got.map(|(message, _)| message),
                    want.clone().map(Bytes::from),
                    "{bytes:?} in pieces of {size}"
                );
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
            read_all(http_body_util::Full::new(Bytes::from(bytes)), 100, has_gzip, Arc::default())
                .collect::<Vec<_>>()
                .await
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
                messages.extend(std::iter::from_fn(|| cutter.next(5, &Flow::default()).unwrap()));
            }
            assert_eq!(messages, ["one", "", "three"], "{size}");
            cutter.push(Bytes::from_static(b"\0\0\0\0\x06"));
            assert_eq!(cutter.next(5, &Flow::default()), Err(Unreadable::TooLarge(6)));
        }
    }
}
