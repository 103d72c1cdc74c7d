//! Sends a request to one server as a stream, and waits for the head of its answer.

use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use h2::Reason;
use hyper::body::Body as _;

use super::pipe::Break;
use super::{Channel, Channels, Pipe, Received};
use crate::answer::{Answer, OwnError};
use crate::attempt::{Message, Outcome, Terms};
use crate::classify::Kind;
use crate::grpc;
use crate::repeat::Failure;
use crate::session::Session;
use crate::source::Source;
use crate::upload::Sending;

/// A call that is sent within this time keeps its timeout.
const PROMPT_TIME: Duration = Duration::from_millis(1);

impl Message {
    pub(crate) async fn send_stream(
        &self,
        channels: &Channels,
        server: SocketAddr,
        terms: Terms<'_>,
    ) -> Outcome {
        let session = &self.session;
        let channel = match channels.take(server) {
            Some(channel) => {
                session.with_lease(|lease| lease.count_connected(None));
                Ok(channel)
            }
            None => {
                let open = async |header: &[u8]| channels.open(server, header).await;
                Box::pin(self.connect(server, terms, open)).await
            }
        };
        let channel = match self.unless_replaced(channel) {
            Ok(channel) => channel,
            Err(failure) => return Outcome::Failed(failure, None),
        };
        let mut head = self.to_head();
        let elapsed = session.started.get().elapsed();
        if elapsed > PROMPT_TIME && !grpc::shorten_timeout(head.headers_mut(), elapsed) {
            return Outcome::Answered(OwnError::EXPIRED.to_response());
        }
        let body = self.upload.send(None);
        let has_body = !body.is_end_stream();
        let sent = channel.sender.clone().send_request(head, !has_body);
        let Ok((mut response, stream)) = sent else {
            return Outcome::Failed(Failure::Unprocessed, None);
        };
        session.source.set(Some(channel.source));
        session.channel.replace(Some(channel));
        let mut upload = has_body.then(|| Pipe::new(body, stream));
        let poll_response = |context: &mut Context<'_>| {
            drive_upload(&mut upload, session, context);
            Pin::new(&mut response)
                .poll(context)
                .map_err(|error| self.to_failure(&error))
        };
        match self.await_head(terms, poll_response).await {
            Ok(response) => {
                let mut response =
                    response.map(|body| Answer::new(Source::Http2(Received::new(body)), None));
                response.body_mut().upload = upload.map(Box::new);
                let failure = self.find_failure(&response);
                self.judge(response, failure, terms).await
            }
            Err(failure) => {
                if failure == Failure::Lost {
                    session.abandon_channel();
                }
                Outcome::Failed(failure, None)
            }
        }
    }

    /// Returns what the error of a stream proves.
    fn to_failure(&self, error: &h2::Error) -> Failure {
        let channel = self.session.channel.borrow();
        // HAProxy also sends this code if its own server has closed the connection without an answer.
        let is_refused = error.reason() == Some(Reason::REFUSED_STREAM)
            && (self.kind == Kind::Read
                || !self.upload.may_be_applied(&self.head.headers)
                || channel.as_deref().is_some_and(Channel::has_got_goaway));
        // h2 only reports a server's GOAWAY to the streams beyond it (RFC 9113, 8.7).
        match error.is_remote() && (error.is_go_away() || is_refused) {
            true => Failure::Unprocessed,
            false => Failure::Closed,
        }
    }
}

/// Sends what has arrived of the request's body. Leaves `None` when the server needs no more of it.
pub(super) fn drive_upload(
    upload: &mut Option<Pipe<Sending>>,
    session: &Session,
    context: &mut Context<'_>,
) {
    let Some(pipe) = upload else { return };
    let progress = pipe.poll(context);
    if pipe.is_stalled() {
        pipe.body.upload.gather(context);
    }
    session.with_lease(|lease| lease.count_bytes([std::mem::take(&mut pipe.sent), 0]));
    if let Poll::Ready(result) = progress {
        // The server must not take a part of the body for the whole.
        if let Err(Break::Sender(_)) = result {
            pipe.stream.send_reset(Reason::CANCEL);
        }
        *upload = None;
    }
}
