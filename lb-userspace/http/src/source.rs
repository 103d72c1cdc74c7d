//! A body as it arrives, from a client or from a server.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use hyper::body::{Body, Frame, Incoming, SizeHint};

/// Why a body has not arrived whole.
pub(crate) type BodyError = Box<dyn std::error::Error + Send + Sync>;

/// The next part of a body, or its end.
pub(crate) type Next = Option<Result<Frame<Bytes>, BodyError>>;

pub(crate) enum Source {
    Http1(Incoming),
    Http2(RecvStream),
}

impl Body for Source {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Next> {
        let stream = match self.get_mut() {
            Self::Http1(body) => return Pin::new(body).poll_frame(context).map_err(Into::into),
            Self::Http2(stream) => stream,
        };
        let frame = match ready!(stream.poll_data(context)?) {
            Some(data) => {
                // The sender may only go on as fast as the parts are taken.
                stream.flow_control().release_capacity(data.len())?;
                Some(Frame::data(data))
            }
            None => ready!(stream.poll_trailers(context)?).map(Frame::trailers),
        };
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Http1(body) => body.is_end_stream(),
            Self::Http2(stream) => stream.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Http1(body) => body.size_hint(),
            Self::Http2(_) => SizeHint::new(),
        }
    }
}
