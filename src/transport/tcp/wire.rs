//! How frames are encoded on a connection.
//!
//! A connection carries frames in one direction:
//!
//! ```text
//! sender:    GREETING  message (Hello)       frame frame probe frame …
//! receiver:            message (HelloReply)              message (empty) …   message (why it closes the connection)
//!
//! frame:     body length u32 │ kind u8 │ is answer u8 │ call u64 │ body          numbers are big-endian
//! message:   length u32 │ protobuf
//! ```
//!
//! The receiver answers the greeting with a `HelloReply`, and each probe with an empty message. If it closes the
//! connection, its last message is the reason.
//!
//! A probe can wait behind seconds of data. So the receiver also reports its progress: a message with a zero byte, with
//! which no protobuf begins, and the bytes since its last report as a u64.
//!
//! Invariants:
//! * a long body is copied neither when it is sent nor when it is received;
//! * a short body does not keep everything in memory that was read with it. Only a body of at least
//!   1/[`SHARED_TIMES_MAX`] of the read buffer shares the buffer's memory.

use super::{
    super::{Frame, Kind},
    QUEUE_BYTES,
};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use meridian_base::error::Error;
use std::io::{self, IoSlice};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// First bytes of a connection that carries frames. All other connections speak HTTP/2 and begin with `PRI`.
pub const GREETING: [u8; 8] = *b"meridian";
/// Longest message.
const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// Bytes of a frame without its body.
pub(super) const HEADER_BYTES: usize = 14;
/// Bodies up to this length are copied next to their headers. That costs less than to send them as slices of their own.
const COPIED_BYTES_MAX: usize = 2 << 10;
/// Capacity of the read buffer of a busy connection. It is large, because a frame that does not fit into the rest of the buffer must
/// be moved.
const READ_BUFFER_BYTES: usize = 256 << 10;
/// The capacity with which a connection begins. Most carry only pings, and a node can have thousands.
pub(super) const FIRST_READ_BYTES: usize = 4 << 10;
/// A body shares the memory of the read buffer, unless [`READ_BUFFER_BYTES`] is more than this many times as long. A
/// shorter body is copied.
const SHARED_TIMES_MAX: usize = 16;
/// Kind of a probe. The receiver of the connection answers it, and delivers nothing.
const PROBE: u8 = 0;

/// What was received.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Incoming {
    Frame(Frame),
    Probe,
    /// A frame of a kind that only later releases know.
    Unknown(u8),
}

/// Encodes frames as slices to send, after a probe if one is due.
pub(super) fn encode(probe: bool, frames: Vec<Frame>) -> Vec<Bytes> {
    let is_copied = |frame: &Frame| frame.body.len() <= COPIED_BYTES_MAX;
    let copied: usize = frames.iter().filter(|frame| is_copied(frame)).map(|frame| frame.body.len()).sum();
    let mut small = BytesMut::with_capacity((frames.len() + usize::from(probe)) * HEADER_BYTES + copied);
    let mut pieces = Vec::new();
    if probe {
        put_header(&mut small, (PROBE, false, 0), 0);
    }
    for frame in frames {
        put_header(&mut small, (frame.kind as u8, frame.reply, frame.call), frame.body.len());
        if is_copied(&frame) {
            small.extend_from_slice(&frame.body);
        } else {
            pieces.extend([small.split().freeze(), frame.body]);
        }
    }
    if !small.is_empty() {
        pieces.push(small.freeze());
    }
    pieces
}

fn put_header(to: &mut BytesMut, (kind, reply, call): (u8, bool, u64), length: usize) {
    to.put_u32(u32::try_from(length).expect("a body fits into the queue"));
    to.put_u8(kind);
    to.put_u8(reply.into());
    to.put_u64(call);
}

/// Decodes the next frame from the read buffer; `None` if it has not arrived completely.
///
/// # Errors
/// When the bytes cannot be a frame.
pub(super) fn decode_next(buffer: &mut BytesMut) -> Result<Option<Incoming>, Error> {
    let Some(mut header) = buffer.get(..HEADER_BYTES) else { return Ok(None) };
    let (length, kind, reply, call) = (header.get_u32() as usize, header.get_u8(), header.get_u8(), header.get_u64());
    if length > QUEUE_BYTES {
        return Err(Error::field("frame", format!("a frame of {length} bytes; the limit is {QUEUE_BYTES}")));
    }
    if buffer.len() < HEADER_BYTES + length {
        return Ok(None);
    }
    buffer.advance(HEADER_BYTES);
    let body = buffer.split_to(length);
    if length > READ_BUFFER_BYTES {
        // Frames that follow a long body would keep its memory, too.
        *buffer = BytesMut::from(&buffer[..]);
    }
    let is_small = length < READ_BUFFER_BYTES / SHARED_TIMES_MAX;
    let body = if is_small { Bytes::copy_from_slice(&body) } else { body.freeze() };
    Ok(Some(match Kind::from_wire(kind) {
        Some(kind) => Incoming::Frame(Frame { kind, call, reply: reply != 0, body }),
        None if kind == PROBE => Incoming::Probe,
        None => Incoming::Unknown(kind),
    }))
}

/// The call whose answer begins in the buffer, if one does.
pub(super) fn begun_answer(buffer: &[u8]) -> Option<u64> {
    let mut rest_of_header = buffer.get(5..HEADER_BYTES)?;
    (rest_of_header.get_u8() != 0).then(|| rest_of_header.get_u64())
}

pub(super) fn encode_progress(bytes: u64) -> Vec<u8> {
    [&[0], bytes.to_be_bytes().as_slice()].concat()
}

/// The bytes that a message reports; `None` if it is no report.
pub(super) fn decode_progress(message: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(message.strip_prefix(&[0])?.try_into().ok()?))
}

/// Reads more bytes into the buffer. Returns how many: 0 at the end of the connection. `capacity` is what the buffer
/// gets when it is used up, and grows when a read takes a large part of it.
pub(super) async fn read_more(
    from: &mut (impl AsyncRead + Unpin),
    buffer: &mut BytesMut,
    capacity: &mut usize,
) -> io::Result<usize> {
    let length = buffer.get(..HEADER_BYTES).map_or(0, |mut header| header.get_u32() as usize);
    let missing = HEADER_BYTES + length - buffer.len();
    if buffer.capacity() - buffer.len() < missing {
        buffer.reserve(missing.max(*capacity));
    }
    let read = from.read_buf(buffer).await?;
    if read > *capacity / 8 {
        *capacity = READ_BUFFER_BYTES.min(*capacity * 4);
    }
    Ok(read)
}

/// Writes slices, as many as possible per system call, and flushes. Without that, TLS could keep the end until the next
/// write.
pub(super) async fn write(to: &mut (impl AsyncWrite + Unpin), pieces: &[Bytes]) -> io::Result<()> {
    let mut slices: Vec<IoSlice<'_>> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
    let mut left = slices.as_mut_slice();
    while !left.is_empty() {
        let written = to.write_vectored(left).await?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(&mut left, written);
    }
    to.flush().await
}

pub(super) async fn write_message(to: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let length = u32::try_from(message.len()).map_err(io::Error::other)?;
    to.write_all(&[&length.to_be_bytes(), message].concat()).await?;
    to.flush().await
}

pub(super) async fn read_message(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = from.read_u32().await? as usize;
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a message of {length} bytes")));
    }
    let mut message = vec![0; length];
    from.read_exact(&mut message).await?;
    Ok(message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn frame(call: u64, bytes: usize) -> Frame {
        Frame { kind: Kind::ALL[call as usize % 18], call, reply: call > 3, body: vec![call as u8; bytes].into() }
    }

    proptest! {
        #[test]
        fn frames_arrive_however_the_bytes_are_divided(
            lengths in prop::collection::vec(prop_oneof![0..9_usize, 0..100_000_usize], 0..9),
            probe: bool,
            takes in 1..100_000_usize,
        ) {
            let sent: Vec<Frame> = (1..).zip(&lengths).map(|(call, length)| frame(call, *length)).collect();
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let got = runtime.block_on(async {
                let (mut to, mut from) = tokio::io::duplex(takes);
                let pieces = encode(probe, sent.clone());
                let writing = async move { write(&mut to, &pieces).await.unwrap() };
                let reading = async {
                    let (mut buffer, mut got) = (BytesMut::new(), Vec::new());
                    loop {
                        while let Some(frame) = decode_next(&mut buffer).unwrap() {
                            got.push(frame);
                        }
                        if read_more(&mut from, &mut buffer, &mut { READ_BUFFER_BYTES }).await.unwrap() == 0 {
                            return got;
                        }
                    }
                };
                tokio::join!(writing, reading).1
            });
            let probes = probe.then_some(Incoming::Probe);
            prop_assert_eq!(got, probes.into_iter().chain(sent.into_iter().map(Incoming::Frame)).collect::<Vec<_>>());
        }
    }

    #[test]
    fn frames_of_the_last_release_are_unchanged() {
        let recorded = include_bytes!("../../../tests/released/0.8/frames.bin");
        let (mut buffer, mut frames) = (BytesMut::from(recorded.as_slice()), Vec::new());
        while let Some(Incoming::Frame(frame)) = decode_next(&mut buffer).unwrap() {
            frames.push(frame);
        }
        let kinds: std::collections::BTreeSet<Kind> = frames.iter().map(|frame| frame.kind).collect();
        assert_eq!(kinds.len(), 31, "all kinds of level 8 but `HistoryQuery` and `LongMapChange`");
        assert!(buffer.is_empty() && encode(false, frames).concat() == recorded);
    }

    #[test]
    fn neither_end_copies_a_long_body() {
        let sent = frame(1, READ_BUFFER_BYTES / SHARED_TIMES_MAX);
        let pieces = encode(false, vec![sent.clone()]);
        assert_eq!(pieces[1].as_ptr(), sent.body.as_ptr());
        let mut buffer = BytesMut::from(pieces.concat().as_slice());
        let body = buffer[HEADER_BYTES..].as_ptr();
        let Some(Incoming::Frame(got)) = decode_next(&mut buffer).unwrap() else { panic!("it is there") };
        assert_eq!((got.body.as_ptr(), buffer.len()), (body, 0));
    }

    /// Log entries of a group with few writes stay in memory for long.
    #[test]
    fn a_body_shares_memory_only_with_little_else() {
        let sent = vec![frame(1, 100), frame(2, READ_BUFFER_BYTES + 1), frame(3, READ_BUFFER_BYTES)];
        let mut buffer = BytesMut::from(encode(false, sent).concat().as_slice());
        let there = buffer.as_ptr_range();
        let mut shares = Vec::new();
        while let Some(Incoming::Frame(got)) = decode_next(&mut buffer).unwrap() {
            shares.push(there.contains(&got.body.as_ptr()));
        }
        assert_eq!(shares, [false, true, false]);
    }

    #[test]
    fn impossible_frames_are_refused_and_unknown_kinds_are_skipped() {
        let mut buffer = BytesMut::new();
        put_header(&mut buffer, (200, false, 0), 3);
        buffer.extend_from_slice(b"new");
        put_header(&mut buffer, (Kind::ClientRequest as u8, false, 1), QUEUE_BYTES + 1);
        assert_eq!(decode_next(&mut buffer).unwrap(), Some(Incoming::Unknown(200)));
        let error = decode_next(&mut buffer).unwrap_err();
        assert!(error.message.contains(&(QUEUE_BYTES + 1).to_string()), "{error}");
    }
}
