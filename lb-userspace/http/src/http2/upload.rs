//! The body of a stream's request. It is sent as it arrives, and a small one is kept for a repeat.

use std::task::{Context, Poll};

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream};
use http::HeaderMap;
use http::header::CONTENT_LENGTH;

use super::pipe::{Break, Part, Pipe};
use super::received::Received;
use crate::message::{Reserved, grpc};
use crate::request::{COPY_MAX, Request, Stall};
use crate::service::Reservation;

/// The memory that each part of a copy takes beside its bytes.
const PART_COST: usize = 128;

pub(super) struct Upload<'a> {
    body: Received,
    /// The stream of the present attempt, while its server takes the body.
    pipe: Option<Pipe>,
    /// All that was taken from `body`, unless that is too much for the agent or for the client's connection.
    copy: Option<(Vec<Bytes>, [Reservation<'a>; 2])>,
    taken: usize,
    /// The fields that are removed from its trailers.
    reserved: Reserved,
}

impl<'a> Upload<'a> {
    pub(super) const fn new(
        body: RecvStream,
        copy: [Reservation<'a>; 2],
        reserved: Reserved,
    ) -> Self {
        Self {
            body: Received::new(body),
            pipe: None,
            copy: Some((Vec::new(), copy)),
            taken: 0,
            reserved,
        }
    }

    pub(super) const fn is_repeatable(&self) -> bool {
        self.copy.is_some()
    }

    /// Returns true if the client has reset the stream, or has sent an invalid body.
    pub(super) const fn is_broken(&self) -> bool {
        matches!(self.body.ending, Some(Err(_)))
    }

    /// Is ready when the present server has got all that it takes. Must be polled once the whole answer has
    /// arrived, because a server may answer first, and read the body afterwards.
    pub(super) fn poll_end(&self, context: &mut Context<'_>, stall: &mut Stall) -> Poll<()> {
        match &self.pipe {
            Some(pipe) if pipe.poll_flushed(context).is_pending() => {
                stall.poll(context, pipe.progress())
            }
            Some(pipe) if !pipe.has_ended() => Poll::Pending,
            _ => Poll::Ready(()),
        }
    }

    /// Returns true if a server may have got enough to apply the request: the whole body, or in a call of
    /// gRPC, which can be a stream of writes, a whole message.
    pub(super) fn may_be_whole(&self, headers: &HeaderMap) -> bool {
        // The end of the stream can follow later, but a server of HTTP/1 behind a proxy does not wait for that.
        let length = headers
            .get(CONTENT_LENGTH)
            .and_then(|it| it.to_str().ok()?.parse().ok());
        self.body.ending.is_some() && self.body.waiting() == 0
            || length == Some(self.taken)
            || grpc::is_call(headers)
                && self
                    .copy
                    .as_ref()
                    .is_none_or(|(it, _)| grpc::has_whole_message(&it.concat()))
    }

    /// Returns the bytes that it holds beside its copy, and a number that changes when they move.
    pub(super) fn held(&self) -> (usize, u64) {
        let (unsent, progress) = self
            .pipe
            .as_ref()
            .map_or((0, 0), |it| (it.unsent(), it.progress()));
        (self.body.size() + unsent, progress)
    }

    /// Begins the body of an attempt, with the copy.
    pub(super) fn begin(&mut self, stream: SendStream<Part>, request: &Request<'_>) {
        let mut pipe = Pipe::new(stream);
        if let Some((copy, _)) = self.copy.as_ref().filter(|(it, _)| !it.is_empty()) {
            request.count_sent(self.taken);
            // The answer reports a failure of the stream.
            let _ = pipe.send(copy.concat().into(), self.body.is_drained());
        }
        self.pipe = Some(pipe);
    }

    /// Ends the body of an attempt.
    pub(super) fn detach(&mut self) {
        // The server must not take a part of the body for the whole.
        if let Some(mut pipe) = self
            .pipe
            .take()
            .filter(|it| !it.has_ended() || it.unsent() > 0)
        {
            pipe.stream.send_reset(Reason::CANCEL);
        }
        self.body.release(0);
    }

    /// Must be called when the answer begins. A stream can go on for days, and must not keep its copy.
    pub(super) fn end_attempts(&mut self) {
        self.copy = None;
    }

    /// Takes what has arrived, and sends it if there is a server.
    pub(super) fn drive(&mut self, context: &mut Context<'_>, request: &Request<'_>) {
        self.body.gather(context);
        if let Some(Ok(Some(trailers))) = &mut self.body.ending {
            self.reserved.remove(trailers);
        }
        let Some(pipe) = &mut self.pipe else { return };
        let sent = pipe.drive(context, &mut self.body, |part| {
            request.count_sent(part.len());
            self.taken += part.len();
            self.copy.take_if(|(copy, memory)| {
                copy.push(part.clone());
                let fits =
                    |it: &mut Reservation<'_>| it.grow_to(self.taken + copy.len() * PART_COST);
                self.taken as u64 > COPY_MAX || !memory.iter_mut().all(fits)
            });
        });
        request.is_uploading.set(!pipe.has_ended());
        match sent {
            Ok(()) => {}
            Err(Break::Sender(_)) => self.detach(),
            Err(Break::Receiver) => {
                self.pipe = None;
                self.body.release(0);
            }
        }
    }
}
