//! The body of a request. It is sent as it arrives, and a copy is kept for a repeat.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use hyper::body::{Body, Frame, SizeHint};
use lb_config::ForwardedFor;
use tokio::time::{Sleep, sleep};

use crate::session::Session;
use crate::source::{BodyError, Next, Source};
use crate::{grpc, headers};

/// The largest body that can be repeated.
const COPY_MAX: usize = 1 << 20;

/// The memory for the copies of all requests.
pub(crate) const ALL_COPIES_MAX: usize = 64 << 20;

/// The memory that a part of a copy needs beside its bytes.
const PART_OVERHEAD: usize = 64;

/// A client that gave up while its request waited has its FIN behind the body. The end of such a body is
/// held back for this time, in which the thread reads the events of its sockets.
const FIN_TIME: Duration = Duration::from_millis(1);

/// Is shared by all attempts. `None`: the request has no body.
#[derive(Clone)]
pub(crate) struct Upload(Option<Rc<RefCell<State>>>);

struct State {
    session: Rc<Session>,
    source: Source,
    length: Option<u64>,
    /// All data that was taken from `source`. `None` if that is too much.
    copy: Option<Vec<Bytes>>,
    trailers: Option<HeaderMap>,
    forwarded_for: ForwardedFor,
    has_ended: bool,
    is_broken: bool,
    /// True once no further attempt can follow.
    is_last_attempt: bool,
    taken: usize,
    /// The memory that is reserved for the copy.
    reserved: usize,
    /// The end of the body, during [`FIN_TIME`].
    held: Option<(Next, Pin<Box<Sleep>>)>,
}

impl Upload {
    pub(crate) fn new(source: Source, session: &Rc<Session>, forwarded_for: ForwardedFor) -> Self {
        session.is_uploading.set(!source.is_end_stream());
        Self(session.is_uploading.get().then(|| {
            Rc::new(RefCell::new(State {
                session: Rc::clone(session),
                length: source.size_hint().exact(),
                source,
                copy: Some(Vec::new()),
                trailers: None,
                forwarded_for,
                has_ended: false,
                is_broken: false,
                is_last_attempt: false,
                taken: 0,
                reserved: 0,
                held: None,
            }))
        }))
    }

    pub(crate) const fn has_body(&self) -> bool {
        self.0.is_some()
    }

    /// Returns true if the whole body can still be sent from its start.
    pub(crate) fn is_repeatable(&self) -> bool {
        self.0
            .as_ref()
            .is_none_or(|state| state.borrow().copy.is_some())
    }

    /// Returns true if a server may have got enough to apply the request: the whole body, or in a call of
    /// gRPC, which can be a stream of writes, a whole message.
    pub(crate) fn may_be_applied(&self, headers: &HeaderMap) -> bool {
        let Some(state) = self.0.as_ref().map(|state| state.borrow()) else {
            return true;
        };
        // In HTTP/2, the end of the stream can follow later, but a server of HTTP/1 behind a proxy does not
        // wait for that.
        let length = headers.get(CONTENT_LENGTH);
        let length = length.and_then(|it| it.to_str().ok()?.parse().ok());
        state.has_ended
            || length == Some(state.taken)
            || grpc::is_call(headers) && state.copy.as_deref().is_none_or(grpc::has_whole_message)
    }

    /// Returns true if the client has sent an invalid body, or only a part.
    pub(crate) fn is_broken(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|state| state.borrow().is_broken)
    }

    /// Must be called while the body cannot be sent on.
    pub(crate) fn gather(&self, context: &mut Context<'_>) {
        if let Some(state) = &self.0 {
            state.borrow_mut().source.gather(context);
        }
    }

    /// Must be called when the answer begins. A stream can go on for days, and must not keep its copy.
    pub(crate) fn end_attempts(&self) {
        if let Some(state) = &self.0 {
            state.borrow_mut().is_last_attempt = true;
        }
    }

    /// Returns the body for an attempt. It begins when `gate` has ended.
    pub(crate) fn send(&self, gate: Option<Pin<Box<dyn Future<Output = ()>>>>) -> Sending {
        Sending {
            upload: self.clone(),
            gate,
            parts: 0,
            has_sent_trailers: false,
        }
    }
}

impl State {
    fn poll_source(&mut self, context: &mut Context<'_>) -> Poll<Next> {
        if self.held.is_none() {
            let next = ready!(Pin::new(&mut self.source).poll_frame(context));
            if !self.session.has_waited.get() {
                self.session.last_spoken.set(Instant::now());
            } else if self.is_last(&next) {
                self.held = Some((next, Box::pin(sleep(FIN_TIME))));
                return self.poll_source(context);
            }
            return Poll::Ready(self.record(next));
        }
        if let Some((_, time)) = &mut self.held {
            ready!(time.as_mut().poll(context));
        }
        let next = self.held.take().and_then(|(next, _)| next);
        Poll::Ready(self.record(next))
    }

    fn is_last(&self, next: &Next) -> bool {
        match next {
            Some(Ok(frame)) => frame.is_trailers() || self.source.is_end_stream(),
            Some(Err(_)) => false,
            None => true,
        }
    }

    fn record(&mut self, mut next: Next) -> Next {
        // Some servers add the trailers to the headers.
        if self.forwarded_for == ForwardedFor::Replace
            && let Some(Ok(frame)) = &mut next
            && let Some(trailers) = frame.trailers_mut()
        {
            headers::remove_forwarded_for(trailers);
            if trailers.is_empty() {
                next = None;
            }
        }
        self.has_ended = self.is_last(&next);
        self.session.is_uploading.set(!self.has_ended);
        match &next {
            Some(Ok(frame)) => match frame.data_ref() {
                Some(data) => self.add_to_copy(data),
                None => self.trailers = frame.trailers_ref().cloned(),
            },
            Some(Err(_)) => self.is_broken = true,
            None => {}
        }
        next
    }

    fn add_to_copy(&mut self, data: &Bytes) {
        self.taken += data.len();
        let fits =
            self.taken <= COPY_MAX && self.length.is_none_or(|length| length <= COPY_MAX as u64);
        let size = data.len() + PART_OVERHEAD;
        match &mut self.copy {
            Some(copy) if fits && self.session.worker.shared.reserve(size) => {
                self.reserved += size;
                // A clone would keep the whole buffer into which the bytes were read.
                copy.push(Bytes::copy_from_slice(data));
            }
            _ => self.discard_copy(),
        }
    }

    fn discard_copy(&mut self) {
        self.copy = None;
        let total = &self.session.worker.shared.copied_bytes;
        total.fetch_sub(std::mem::take(&mut self.reserved), Ordering::Relaxed);
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.discard_copy();
    }
}

/// The body in one attempt: first the copy, then what the client still sends.
pub(crate) struct Sending {
    pub(crate) upload: Upload,
    gate: Option<Pin<Box<dyn Future<Output = ()>>>>,
    /// The number of parts that were sent.
    parts: usize,
    has_sent_trailers: bool,
}

impl Body for Sending {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Next> {
        let this = self.get_mut();
        if let Some(gate) = &mut this.gate {
            ready!(gate.as_mut().poll(context));
            this.gate = None;
        }
        let Some(mut state) = this.upload.0.as_ref().map(|state| state.borrow_mut()) else {
            return Poll::Ready(None);
        };
        let next = match state.copy.as_ref().and_then(|copy| copy.get(this.parts)) {
            Some(part) => Some(Ok(Frame::data(part.clone()))),
            None if !state.has_ended => {
                if state.is_last_attempt && state.copy.is_some() {
                    state.discard_copy();
                }
                ready!(state.poll_source(context))
            }
            None => state
                .trailers
                .clone()
                .filter(|_| !this.has_sent_trailers)
                .map(Frame::trailers)
                .map(Ok),
        };
        this.parts += 1;
        this.has_sent_trailers |= matches!(&next, Some(Ok(frame)) if frame.is_trailers());
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.upload.0.as_ref().is_none_or(|state| {
            let state = state.borrow();
            let has_parts = state.copy.as_ref().is_some_and(|it| self.parts < it.len());
            state.has_ended && !has_parts && (state.trailers.is_none() || self.has_sent_trailers)
        })
    }

    /// hyper only asks before the first part.
    fn size_hint(&self) -> SizeHint {
        let length = self
            .upload
            .0
            .as_ref()
            .map_or(Some(0), |state| state.borrow().length);
        length.map_or_else(SizeHint::new, SizeHint::with_exact)
    }
}
