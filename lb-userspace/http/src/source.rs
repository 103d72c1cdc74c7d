//! A body as it arrives, from a client or from a server.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};

use crate::http2::Received;

/// Why a body has not arrived whole.
pub(crate) type BodyError = Box<dyn std::error::Error + Send + Sync>;

/// The next part of a body, or its end.
pub(crate) type Next = Option<Result<Frame<Bytes>, BodyError>>;

pub(crate) enum Source {
    Http1(Incoming),
    Http2(Received),
}

impl Source {
    /// Must be called while the body cannot be sent on.
    pub(crate) fn gather(&mut self, context: &mut Context<'_>) {
        if let Self::Http2(stream) = self {
            stream.gather(context);
        }
    }
}

impl Body for Source {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Next> {
        match self.get_mut() {
            Self::Http1(body) => Pin::new(body).poll_frame(context).map_err(Into::into),
            Self::Http2(stream) => stream.poll_frame(context),
        }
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
