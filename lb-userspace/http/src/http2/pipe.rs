//! Sends a body on a stream, as fast as the receiver takes it.
//!
//! While h2 has unsent parts of a stream, it gets no further ones. So small parts are joined meanwhile, and
//! the sender's window covers all that `lb` holds.

use std::cell::Cell;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes};
use h2::SendStream;

use super::received::Received;

/// The sender may wait for its window if so many bytes are unsent.
const URGENT: usize = 2 << 10;

/// Why a body was not sent whole.
pub(super) enum Break {
    /// The receiver has reset the stream, or its connection has ended.
    Receiver,
    /// With the code of the sender's reset, if there was one.
    Sender(Option<h2::Reason>),
}

impl From<h2::Error> for Break {
    fn from(_: h2::Error) -> Self {
        Self::Receiver
    }
}

/// The parts of a stream that h2 has not written yet.
#[derive(Default)]
struct Backlog {
    bytes: Cell<usize>,
    /// The task that waits until there are none.
    task: Cell<Option<Waker>>,
    /// Its share of [`Leftovers`], once that task has ended.
    leftover: Cell<Option<Rc<()>>>,
}

/// Counts the streams of a connection whose tasks have ended, and of which h2 still has a part.
#[derive(Default)]
pub(super) struct Leftovers(Rc<()>);

impl Leftovers {
    pub(super) fn add(&self, pipe: &Pipe) {
        pipe.backlog.leftover.set(Some(Rc::clone(&self.0)));
    }

    pub(super) fn count(&self) -> usize {
        Rc::strong_count(&self.0) - 1
    }
}

/// A part of a body. h2 drops it when it is written, and tells that in no other way.
pub(super) struct Part {
    data: Bytes,
    length: usize,
    backlog: Rc<Backlog>,
}

impl Buf for Part {
    fn remaining(&self) -> usize {
        self.data.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.data
    }

    fn advance(&mut self, length: usize) {
        self.data.advance(length);
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        self.backlog.bytes.update(|it| it - self.length);
        if self.backlog.bytes.get() == 0
            && let Some(task) = self.backlog.task.take()
        {
            task.wake();
        }
    }
}

pub(super) struct Pipe {
    pub(super) stream: SendStream<Part>,
    backlog: Rc<Backlog>,
    /// All bytes that h2 has got.
    total: usize,
    has_ended: bool,
}

impl Pipe {
    pub(super) fn new(stream: SendStream<Part>) -> Self {
        Self {
            stream,
            backlog: Rc::default(),
            total: 0,
            has_ended: false,
        }
    }

    /// Returns the bytes that h2 holds.
    pub(super) fn unsent(&self) -> usize {
        self.backlog.bytes.get()
    }

    /// Returns a number that changes when the receiver has taken a part.
    pub(super) fn progress(&self) -> u64 {
        (self.total - self.unsent()) as u64
    }

    /// Returns true if h2 has got the whole body.
    pub(super) const fn has_ended(&self) -> bool {
        self.has_ended
    }

    pub(super) fn send(&mut self, data: Bytes, is_last: bool) -> Result<(), Break> {
        let (length, backlog) = (data.len(), Rc::clone(&self.backlog));
        backlog.bytes.update(|it| it + length);
        (self.total, self.has_ended) = (self.total + length, is_last);
        Ok(self.stream.send_data(
            Part {
                data,
                length,
                backlog,
            },
            is_last,
        )?)
    }

    pub(super) fn send_trailers(&mut self, trailers: http::HeaderMap) -> Result<(), Break> {
        self.has_ended = true;
        Ok(self.stream.send_trailers(trailers)?)
    }

    /// Sends what has arrived of `body`, and shows each part to `inspect`. [`Self::has_ended`] says whether
    /// that was all. The task is woken when there is more to do.
    pub(super) fn drive(
        &mut self,
        context: &mut Context<'_>,
        body: &mut Received,
        mut inspect: impl FnMut(&Bytes),
    ) -> Result<(), Break> {
        if self.unsent() == 0 {
            while let Some(part) = body.take() {
                inspect(&part);
                self.send(part, body.is_drained())?;
            }
        }
        match body
            .ending
            .as_ref()
            .filter(|_| body.waiting() == 0 && !self.has_ended)
        {
            Some(Ok(Some(trailers))) => self.send_trailers(trailers.clone())?,
            Some(Ok(None)) => self.send(Bytes::new(), true)?,
            Some(Err(error)) => {
                return Err(Break::Sender(error.reason().filter(|_| error.is_reset())));
            }
            None => {}
        }
        body.release(self.unsent());
        if body.waiting() > 0 || self.unsent() >= URGENT {
            self.backlog.task.set(Some(context.waker().clone()));
        }
        match self.has_ended {
            true => Ok(()),
            false => self
                .stream
                .poll_reset(context)
                .is_pending()
                .ok_or(Break::Receiver),
        }
    }

    /// Is ready when h2 holds nothing more of the body.
    pub(super) fn poll_flushed(&self, context: &Context<'_>) -> Poll<()> {
        if self.unsent() == 0 {
            return Poll::Ready(());
        }
        self.backlog.task.set(Some(context.waker().clone()));
        Poll::Pending
    }
}
