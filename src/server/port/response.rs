//! The body of a gRPC response.

use bytes::Bytes;
use hyper::{
    HeaderMap, Response,
    body::Frame,
    header::{CONTENT_TYPE, HeaderName, HeaderValue},
};
use std::{
    pin::Pin,
    task::{Context, Poll},
};
use tokio::sync::OwnedSemaphorePermit;
use tonic::{Status, body::Body};

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// The response with one message, which has its prefix already.
pub(crate) fn of_message(message: Bytes) -> Response<ResponseBody> {
    of_body(ResponseBody::Message(message))
}

/// The response with any body.
pub(crate) fn of_body<B>(body: B) -> Response<B> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// The body of a response.
#[derive(Default)]
pub(crate) enum ResponseBody {
    /// One message. The trailers follow.
    Message(Bytes),
    /// The trailers, with the status OK.
    Trailers,
    #[default]
    End,
    /// A body that tonic or a scan has made. The call of a stranger is counted until the body has ended.
    Stream(Body, #[expect(dead_code, reason = "the call is counted while it exists")] Option<OwnedSemaphorePermit>),
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let (frame, then) = match &mut *self {
            Self::Message(message) => (Frame::data(std::mem::take(message)), Self::Trailers),
            Self::Trailers => {
                let mut trailers = HeaderMap::with_capacity(1);
                trailers.insert(GRPC_STATUS, HeaderValue::from_static("0"));
                (Frame::trailers(trailers), Self::End)
            }
            Self::End => return Poll::Ready(None),
            Self::Stream(body, _) => return Pin::new(body).poll_frame(cx),
        };
        *self = then;
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Message(_) | Self::Trailers => false,
            Self::End => true,
            Self::Stream(body, _) => body.is_end_stream(),
        }
    }
}
