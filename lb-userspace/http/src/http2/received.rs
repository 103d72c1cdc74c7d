//! The body that arrives on a stream.

use std::collections::VecDeque;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use hyper::body::Frame;

use crate::source::Next;

/// Smaller parts are joined while they wait.
const SMALL_PART: usize = 1 << 10;

/// The size up to which they are joined.
const JOINED_PART: usize = 16 << 10;

pub(crate) struct Received {
    stream: RecvStream,
    /// The parts that `gather` has taken from `stream`. They still count against its window.
    parts: VecDeque<Bytes>,
    /// The small ones after them.
    joined: BytesMut,
}

impl Received {
    pub(super) fn new(stream: RecvStream) -> Self {
        Self {
            stream,
            parts: VecDeque::new(),
            joined: BytesMut::new(),
        }
    }

    pub(crate) fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<Next> {
        self.end_part();
        let data = match self.parts.pop_front() {
            Some(data) => Some(data),
            None => ready!(self.stream.poll_data(context)?),
        };
        let frame = match data {
            Some(data) => {
                // The sender may only go on as fast as the parts are taken.
                self.stream.flow_control().release_capacity(data.len())?;
                Some(Frame::data(data))
            }
            None => ready!(self.stream.poll_trailers(context)?).map(Frame::trailers),
        };
        Poll::Ready(frame.map(Ok))
    }

    /// Must be called while the body cannot be sent on. h2 needs 300 bytes for each frame that waits, and
    /// ends the connection if a few windows are full of small messages.
    pub(crate) fn gather(&mut self, context: &mut Context<'_>) {
        // h2 reports the end or an error again to `poll_frame`.
        while let Poll::Ready(Some(Ok(data))) = self.stream.poll_data(context) {
            if data.len() >= SMALL_PART || self.joined.len() >= JOINED_PART {
                self.end_part();
            }
            match data.len() {
                ..SMALL_PART => self.joined.extend_from_slice(&data),
                _ => self.parts.push_back(data),
            }
        }
    }

    fn end_part(&mut self) {
        if !self.joined.is_empty() {
            let part = std::mem::take(&mut self.joined);
            self.parts.push_back(part.freeze());
        }
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.parts.is_empty() && self.joined.is_empty() && self.stream.is_end_stream()
    }
}
