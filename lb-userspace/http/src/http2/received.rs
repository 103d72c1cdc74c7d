//! The body that arrives on a stream.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use bytes::Bytes;
use h2::RecvStream;
use http::HeaderMap;

/// Smaller parts are copied and joined. h2 needs 300 bytes for each frame that waits, and a part keeps the
/// whole buffer into which it was read.
const SMALL_PART: usize = 8 << 10;

/// How a body has ended: in order with its trailers, or with an error.
pub(super) type Ending = Result<Option<HeaderMap>, h2::Error>;

pub(super) struct Received {
    stream: RecvStream,
    parts: VecDeque<Bytes>,
    /// The small parts after `parts`.
    joined: Vec<u8>,
    /// The bytes in both.
    waiting: usize,
    /// The bytes that were taken from them, and still count against the window.
    taken: usize,
    /// What follows the parts.
    pub(super) ending: Option<Ending>,
}

impl Received {
    pub(super) const fn new(stream: RecvStream) -> Self {
        Self {
            stream,
            parts: VecDeque::new(),
            joined: Vec::new(),
            waiting: 0,
            taken: 0,
            ending: None,
        }
    }

    /// Takes all that has arrived. It must also be called while the body cannot be sent on, because h2 ends a
    /// connection on which too many small frames wait.
    pub(super) fn gather(&mut self, context: &mut Context<'_>) {
        while self.ending.is_none()
            && let Poll::Ready(next) = self.stream.poll_data(context)
        {
            match next {
                Some(Ok(data)) => self.add(data),
                Some(Err(error)) => self.ending = Some(Err(error)),
                None => match self.stream.poll_trailers(context) {
                    Poll::Ready(ending) => self.ending = Some(ending),
                    Poll::Pending => return,
                },
            }
        }
    }

    fn add(&mut self, data: Bytes) {
        self.waiting += data.len();
        if self.joined.len() + data.len() > SMALL_PART
            && let Some(part) = self.take_joined()
        {
            self.parts.push_back(part);
        }
        match data.len() <= SMALL_PART {
            true => self.joined.extend_from_slice(&data),
            false => self.parts.push_back(data),
        }
    }

    /// Returns the joined parts without their spare capacity.
    fn take_joined(&mut self) -> Option<Bytes> {
        (!self.joined.is_empty())
            .then(|| std::mem::take(&mut self.joined).into_boxed_slice().into())
    }

    /// Returns the next part. It counts against the window until [`Self::release`].
    pub(super) fn take(&mut self) -> Option<Bytes> {
        let part = self.parts.pop_front().or_else(|| self.take_joined())?;
        self.waiting -= part.len();
        self.taken += part.len();
        Some(part)
    }

    /// Lets the sender go on by as many bytes as were taken, except for those that are `unsent`.
    pub(super) fn release(&mut self, unsent: usize) {
        if let done @ 1.. = self.taken.saturating_sub(unsent) {
            self.taken -= done;
            // This only fails for more than has arrived.
            let _ = self.stream.flow_control().release_capacity(done);
        }
    }

    pub(super) const fn waiting(&self) -> usize {
        self.waiting
    }

    /// Returns the memory of the bytes that wait.
    pub(super) const fn size(&self) -> usize {
        self.waiting + self.joined.capacity() - self.joined.len()
    }

    /// Returns true for an answer that has ended with its head.
    pub(super) fn has_nothing(&self) -> bool {
        self.is_drained()
            || self.ending.is_none() && self.waiting == 0 && self.stream.is_end_stream()
    }

    /// Returns a copy of the bytes that wait.
    pub(super) fn to_vec(&self) -> Vec<u8> {
        self.parts
            .iter()
            .flatten()
            .chain(&self.joined)
            .copied()
            .collect()
    }

    /// Returns true if nothing is left to send, not even trailers.
    pub(super) const fn is_drained(&self) -> bool {
        self.waiting == 0 && matches!(self.ending, Some(Ok(None)))
    }
}
