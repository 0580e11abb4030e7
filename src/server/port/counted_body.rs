//! Bodies whose bytes count for the [`Flow`] of their connection.

use super::{
    flow::{ArrivingMessage, Flow, PROGRESS_BYTES_MIN},
    item_counts::{self, ADMIN_ITEMS_MAX, OWN_API},
    response::ResponseBody,
    stream_holds::StreamHold,
};
use bytes::{Buf, Bytes};
use http::Uri;
use hyper::body::{Body, Frame, Incoming};
use meridian_base::error::Error;
use meridian_proto::{frame::PREFIX_BYTES, status_of};
use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};
use tonic::Status;

/// tonic refuses longer messages by their prefix. The import of etcd's largest row fits.
pub(crate) const TONIC_BYTES_MAX: usize = 8 << 20;

/// A request for tonic, whose large messages reserve their memory and have their items counted.
pub(crate) struct ReservingBody {
    body: Incoming,
    flow: Arc<Flow>,
    uri: Uri,
    prefix: Vec<u8>,
    /// The bytes that the current message lacks after its prefix.
    missing: usize,
    arriving: Option<ArrivingMessage>,
    /// A copy of the current message, if that is long enough for too many items.
    copy: Option<Vec<u8>>,
}

impl ReservingBody {
    pub(crate) const fn new(body: Incoming, uri: Uri, flow: Arc<Flow>) -> Self {
        Self { body, flow, uri, prefix: Vec::new(), missing: 0, arriving: None, copy: None }
    }

    fn follow(&mut self, mut piece: &[u8]) -> Result<(), Error> {
        while piece.len() >= self.missing {
            if let Some(mut message) = self.copy.take() {
                message.extend_from_slice(&piece[..self.missing]);
                self.check_items(&message)?;
            }
            piece.advance(std::mem::take(&mut self.missing));
            self.arriving = None;
            let Ok(byte) = piece.try_get_u8() else { return Ok(()) };

            self.prefix.push(byte);
            if self.prefix.len() == PREFIX_BYTES {
                self.missing = (&self.prefix[1..]).get_u32() as usize;
                self.prefix.clear();
                self.arriving = self.flow.reserve(self.missing.min(TONIC_BYTES_MAX))?;
                self.copy = (ADMIN_ITEMS_MAX..=TONIC_BYTES_MAX).contains(&self.missing).then(Vec::new);
            }
        }

        self.missing -= piece.len();
        self.copy.iter_mut().for_each(|message| message.extend_from_slice(piece));
        self.arriving.iter().for_each(|message| self.flow.expect(message, self.missing));
        Ok(())
    }

    /// tonic has not got the last piece of the message yet, so it decodes nothing after an error.
    fn check_items(&self, message: &[u8]) -> Result<(), Error> {
        item_counts::check_call(&OWN_API, self.uri.path(), message, ADMIN_ITEMS_MAX).map_err(|excess| {
            Error::field(excess.field, format!("the lists of a request may have {ADMIN_ITEMS_MAX} items together"))
        })
    }
}

impl Body for ReservingBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = ready!(Pin::new(&mut self.body).poll_frame(cx)).transpose();
        let frame = polled.map_err(|error| Status::from_error(error.into()))?;
        if let Some(piece) = frame.as_ref().and_then(Frame::data_ref) {
            self.follow(piece).map_err(|error| status_of(&error))?;
        }
        Poll::Ready(frame.map(Ok))
    }
}

/// A response whose long frames count until they are sent.
pub(crate) struct CountedBody {
    body: ResponseBody,
    flow: Arc<Flow>,
    /// Begins with the first long frame.
    hold: Option<Arc<StreamHold>>,
}

impl CountedBody {
    pub(crate) const fn new(body: ResponseBody, flow: Arc<Flow>) -> Self {
        Self { body, flow, hold: None }
    }

    #[inline]
    fn count(&mut self, data: Bytes) -> UnsentFrame {
        if data.len() < PROGRESS_BYTES_MIN {
            return UnsentFrame { data, held: None };
        }

        let stream = Arc::clone(self.hold.get_or_insert_with(|| self.flow.answers.begin()));
        stream.add(data.len());
        UnsentFrame { held: Some(Box::new(HeldFrame { stream, bytes: data.len() })), data }
    }
}

impl Body for CountedBody {
    type Data = UnsentFrame;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<UnsentFrame>, Status>>> {
        Pin::new(&mut self.body).poll_frame(cx).map_ok(|frame| frame.map_data(|data| self.count(data)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

pub(crate) struct UnsentFrame {
    data: Bytes,
    /// Boxed, because HTTP/2 moves each frame several times.
    held: Option<Box<HeldFrame>>,
}

impl Buf for UnsentFrame {
    #[inline]
    fn remaining(&self) -> usize {
        self.data.len()
    }

    #[inline]
    fn chunk(&self) -> &[u8] {
        &self.data
    }

    #[inline]
    fn advance(&mut self, count: usize) {
        self.data.advance(count);
        if let Some(held) = &self.held {
            held.stream.note_progress();
        }
    }
}

struct HeldFrame {
    stream: Arc<StreamHold>,
    bytes: usize,
}

impl Drop for HeldFrame {
    fn drop(&mut self) {
        self.stream.subtract(self.bytes);
    }
}
