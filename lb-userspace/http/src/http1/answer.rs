//! An answer that has begun, and the connection on which its rest arrives.

use std::task::{Context, Poll, ready};

use super::client::Client;
use super::pass;
use crate::decision::{Failure, Reuse};
use crate::message::{AnswerHead, Invalid};
use crate::request::{ERROR_BODY_MAX, Request, Session};
use crate::transport::ServerSocket;

/// The most that the framing of a chunk adds to its data.
const FRAMING_MAX: usize = 20;

pub(super) struct Answer {
    pub(super) head: AnswerHead,
    /// The bytes of the server that are not forwarded yet.
    pub(super) input: Vec<u8>,
    /// `None` once the whole answer has arrived.
    pub(super) server: Option<Box<ServerSocket>>,
}

/// The client has got only a part of the answer.
pub(super) struct Cut;

impl From<Invalid> for Cut {
    fn from(_: Invalid) -> Self {
        Self
    }
}

impl Answer {
    pub(super) fn size(&self) -> usize {
        self.head.size() + self.input.capacity()
    }

    /// Reads the rest without forwarding it. Returns the data of the body, or `None` if it is too large.
    /// `is_uploaded` is true if the server has got the whole request.
    pub(super) fn poll_whole(
        &mut self,
        context: &mut Context<'_>,
        request: &Request<'_>,
        is_uploaded: bool,
    ) -> Poll<Result<Option<Vec<u8>>, Failure>> {
        let mut has_ended = false;
        loop {
            let (mut body, mut data) = (self.head.body.without_framing(), Vec::new());
            let used = body
                .pass(&self.input, &mut data)
                .or(Err(Failure::Invalid))?;
            if has_ended {
                body.pass_end(&mut data).or(Err(Failure::Closed))?;
            }
            let Some(server) = self.server.as_ref().filter(|_| !body.is_complete()) else {
                self.release(request, is_uploaded, used < self.input.len());
                return Poll::Ready(Ok(Some(data)));
            };
            if self.input.len() >= ERROR_BODY_MAX {
                return Poll::Ready(Ok(None));
            }
            let length = ready!(server.socket.poll_append(
                context,
                ERROR_BODY_MAX,
                &mut self.input
            ));
            let length = length.or(Err(Failure::Closed))?;
            request.count_received(length);
            has_ended = length == 0;
        }
    }

    /// Gives the client the head, and the part of the body that has arrived.
    pub(super) fn begin(&mut self, client: &mut Client<'_>) -> Result<(), Cut> {
        client.push(self.head.finish());
        pass(
            &mut self.head.body,
            &mut self.input,
            &[],
            &mut client.output,
        )?;
        if self.server.is_none() {
            self.head.body.pass_end(&mut client.output)?;
        }
        Ok(())
    }

    /// Passes the next bytes of the server to the client, whose output must be empty. `may_end` is false if
    /// the server's FIN can hide a RST.
    pub(super) fn poll_part(
        &mut self,
        context: &mut Context<'_>,
        client: &mut Client<'_>,
        request: &Request<'_>,
        may_end: bool,
    ) -> Poll<Result<(), Cut>> {
        let (body, unused, limit) = (&mut self.head.body, &mut self.input, client.read_limit());
        let take = |new: &[u8]| {
            request.count_received(new.len());
            if new.is_empty() {
                may_end.ok_or(Cut)?;
                body.pass_end(&mut client.output)?;
            } else if unused.is_empty() && body.skip(new.len()) {
                let sent = client.socket.try_send(new).or(Err(Cut))?;
                client.output = new[sent..].to_vec();
            } else {
                client.output.reserve_exact(new.len() + FRAMING_MAX);
                pass(body, unused, new, &mut client.output)?;
            }
            Ok(())
        };
        let socket = &self.server.as_ref().ok_or(Cut)?.socket;
        socket
            .poll_receive(context, limit, take)
            .map(|it| it.unwrap_or(Err(Cut)))
    }

    /// Keeps the server's connection for another request, or closes it. The whole answer must have arrived.
    /// `has_surplus` is true if further bytes have followed it.
    pub(super) fn release(&mut self, request: &Request<'_>, is_uploaded: bool, has_surplus: bool) {
        // After a RST, the server cannot take a part of the request for the whole.
        let Some(server) = self.server.take().filter(|_| is_uploaded) else {
            return;
        };
        match has_surplus || self.head.closes_server {
            true => server.prepare_close(),
            false => keep_idle(server, request.session),
        }
    }
}

/// Keeps a connection that is between two requests for those that it may carry next, or else closes it.
pub(super) fn keep_idle(server: Box<ServerSocket>, session: &Session) {
    let thread = &session.thread;
    let has_login = session.login.get().is_some();
    let is_needed = has_login || !thread.shared.descriptors.are_scarce();
    let (address, is_limited) = (server.peer.address, server.place.is_some());
    match server.reuse() {
        _ if !is_needed => return server.prepare_close(),
        Reuse::Never => return server.prepare_close(),
        Reuse::SameClient | Reuse::SameClientSoon => {
            session.idle.put(server);
            // A login would be lost with its connection.
            if is_limited && !has_login {
                thread.limited.add_owner(address, &session.idle);
            }
        }
        Reuse::AnyClient if is_limited => thread.limited.idle.put(server),
        Reuse::AnyClient => thread.idle.put(server),
    }
    thread.start_sweep();
}
