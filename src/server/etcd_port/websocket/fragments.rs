//! Divides the long frames of a WebSocket into short fragments before the library reads them.
//!
//! The library's buffer grows to the longest frame, and never shrinks. It joins fragments in a buffer that leaves with the message.

use bytes::{Buf as _, BytesMut};
use std::{
    io::{self, Cursor},
    pin::Pin,
    task::{Context, Poll, ready},
};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_tungstenite::tungstenite::protocol::frame::{
    FrameHeader,
    coding::{Data, OpCode},
};

/// A multiple of four, so that each fragment can keep the mask of its frame.
const FRAGMENT_BYTES: u64 = 16 << 10;
const READ_BYTES: usize = 4 << 10;
/// The caller reserves memory for a message whenever a read is pending. A fast sender would never give it that chance, so each read
/// after this many bytes is.
const UNRESERVED_BYTES_MAX: usize = 32 << 10;

/// Stands between a connection and the library. Writes pass unchanged.
pub(super) struct Fragmented<S> {
    stream: S,
    /// Longer frames pass unchanged, and the library refuses them by their header.
    frame_bytes_max: u64,
    input: BytesMut,
    /// The unread bytes of the header of the current fragment.
    header: Vec<u8>,
    /// The unread bytes of its payload.
    payload_left: u64,
    /// The header and the length of what remains of the frame after this fragment.
    rest: Option<(FrameHeader, u64)>,
    /// The bytes that were read since the last forced pause.
    unreserved_bytes: usize,
}

impl<S> Fragmented<S> {
    pub(super) fn new(stream: S, frame_bytes_max: usize) -> Self {
        let frame_bytes_max = frame_bytes_max as u64;
        Self {
            stream,
            frame_bytes_max,
            input: BytesMut::new(),
            header: Vec::new(),
            payload_left: 0,
            rest: None,
            unreserved_bytes: 0,
        }
    }

    pub(super) const fn inner(&mut self) -> &mut S {
        &mut self.stream
    }

    /// Returns false if more bytes must arrive first.
    fn begin_fragment(&mut self) -> io::Result<bool> {
        let mut cursor = Cursor::new(&self.input);
        let next = self.rest.take().map_or_else(|| FrameHeader::parse(&mut cursor), |rest| Ok(Some(rest)));
        let (mut header, mut length) = match next {
            Ok(Some(frame)) => frame,
            Ok(None) => return Ok(false),
            // The library finds the same fault, and names it.
            Err(_) => {
                self.payload_left = u64::MAX;
                return Ok(true);
            }
        };
        self.input.advance(cursor.position() as usize);

        if matches!(header.opcode, OpCode::Data(_)) && (FRAGMENT_BYTES + 1..=self.frame_bytes_max).contains(&length) {
            let continuation = FrameHeader { opcode: OpCode::Data(Data::Continue), ..header.clone() };
            self.rest = Some((continuation, length - FRAGMENT_BYTES));
            header.is_final = false;
            length = FRAGMENT_BYTES;
        }
        header.format(length, &mut self.header).map_err(io::Error::other)?;
        self.payload_left = length;
        Ok(true)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Fragmented<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            if !this.header.is_empty() {
                let length = this.header.len().min(out.remaining());
                out.put_slice(this.header.drain(..length).as_slice());
                return Poll::Ready(Ok(()));
            }
            if this.payload_left > 0 && !this.input.is_empty() {
                let length = this.payload_left.min(this.input.len().min(out.remaining()) as u64);
                out.put_slice(&this.input.split_to(length as usize));
                this.payload_left -= length;
                return Poll::Ready(Ok(()));
            }
            if this.payload_left == 0 && this.begin_fragment()? {
                continue;
            }

            if this.unreserved_bytes >= UNRESERVED_BYTES_MAX {
                this.unreserved_bytes = 0;
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }

            let mut piece = [0; READ_BYTES];
            let mut piece = ReadBuf::new(&mut piece);
            ready!(Pin::new(&mut this.stream).poll_read(cx, &mut piece))?;
            if piece.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            this.unreserved_bytes += piece.filled().len();
            this.input.extend_from_slice(piece.filled());
        }
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Fragmented<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::{SinkExt as _, StreamExt as _};
    use tokio_tungstenite::{
        WebSocketStream,
        tungstenite::{
            Message,
            protocol::{Role, WebSocketConfig},
        },
    };

    #[tokio::test]
    async fn a_fast_sender_is_interrupted_before_much_of_its_message_is_read() {
        let (near, far) = tokio::io::duplex(1 << 20);
        let mut client = WebSocketStream::from_raw_socket(far, Role::Client, None).await;
        client.send(Message::binary(vec![7; 3 * UNRESERVED_BYTES_MAX])).await.unwrap();

        let mut server = WebSocketStream::from_raw_socket(Fragmented::new(near, 1 << 20), Role::Server, None).await;
        assert!(futures_util::FutureExt::now_or_never(server.next()).is_none());
        assert_eq!(server.next().await.unwrap().unwrap().len(), 3 * UNRESERVED_BYTES_MAX);
    }

    #[tokio::test]
    async fn the_library_gets_the_same_messages_in_short_frames() {
        // A character of three bytes lies across the end of a fragment.
        let texts = [0, 1, 5_461, 5_462, 100_000].map(|count| Message::text("€".repeat(count)));
        let sent = [&texts[..], &[Message::Ping("p".into()), Message::binary(vec![7; 1 << 15])]].concat();

        for piece_bytes in [5, 1 << 20] {
            let (near, far) = tokio::io::duplex(piece_bytes);
            let config = WebSocketConfig::default().max_frame_size(Some(FRAGMENT_BYTES as usize));
            let server = WebSocketStream::from_raw_socket(Fragmented::new(near, 1 << 20), Role::Server, Some(config));
            let mut client = WebSocketStream::from_raw_socket(far, Role::Client, None).await;
            let sending = async {
                for message in &sent {
                    client.send(message.clone()).await.unwrap();
                }
            };
            let receiving = server.await.take(sent.len()).map(Result::unwrap).collect::<Vec<_>>();
            assert!(tokio::join!(sending, receiving).1 == sent);
        }
    }
}
