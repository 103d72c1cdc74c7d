//! Sends a body on a stream, as fast as the receiver's windows allow.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::SendStream;
use hyper::body::Body;

use crate::source::BodyError;

/// Why a body was not sent whole.
pub(crate) enum Break {
    /// The receiver has reset the stream, or its connection has ended.
    Receiver,
    Sender(BodyError),
}

impl From<h2::Error> for Break {
    fn from(_: h2::Error) -> Self {
        Self::Receiver
    }
}

pub(crate) struct Pipe<B> {
    pub(super) body: B,
    pub(super) stream: SendStream<Bytes>,
    /// A part that waits for the window.
    held: Option<Bytes>,
    /// The first part needs no window, because h2 queues it. That saves a step for each small message.
    is_first: bool,
    /// The bytes that were sent since this was cleared.
    pub(super) sent: u64,
}

impl<B: Body<Data = Bytes, Error = BodyError> + Unpin> Pipe<B> {
    pub(super) const fn new(body: B, stream: SendStream<Bytes>) -> Self {
        Self {
            body,
            stream,
            held: None,
            is_first: true,
            sent: 0,
        }
    }

    /// Must not be polled again once it is ready.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Break>> {
        match self.poll_parts(context) {
            Poll::Pending => self
                .stream
                .poll_reset(context)
                .map(|_| Err(Break::Receiver)),
            ready => ready,
        }
    }

    fn poll_parts(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Break>> {
        loop {
            if self.held.as_ref().is_some_and(|data| !data.is_empty())
                && !std::mem::take(&mut self.is_first)
            {
                ready!(self.poll_window(context))?;
            }
            if let Some(data) = self.held.take() {
                let is_last = self.body.is_end_stream();
                self.sent += data.len() as u64;
                self.stream.send_data(data, is_last)?;
                if is_last {
                    return Poll::Ready(Ok(()));
                }
            }
            let next = ready!(Pin::new(&mut self.body).poll_frame(context));
            let Some(frame) = next.transpose().map_err(Break::Sender)? else {
                return Poll::Ready(Ok(self.stream.send_data(Bytes::new(), true)?));
            };
            match frame.into_data() {
                Ok(data) => self.held = Some(data),
                Err(frame) => {
                    let trailers = frame.into_trailers().unwrap_or_default();
                    return Poll::Ready(Ok(self.stream.send_trailers(trailers)?));
                }
            }
        }
    }

    /// Is ready when the windows have room beyond the earlier parts. Only a stream with a part asks for
    /// room, so that silent streams take none from the others.
    fn poll_window(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Break>> {
        self.stream.reserve_capacity(1);
        while self.stream.capacity() == 0 {
            ready!(self.stream.poll_capacity(context)).ok_or(Break::Receiver)??;
        }
        Poll::Ready(Ok(()))
    }
}
