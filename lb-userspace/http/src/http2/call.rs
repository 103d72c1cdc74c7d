//! Sends a request to one server as a stream, and waits for the head of its answer.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use h2::Reason;
use http::{HeaderMap, HeaderValue, request, response};
use tokio::time::timeout;

use super::channel::{Channel, Channels};
use super::received::Received;
use super::size_of_fields;
use super::upload::Upload;
use crate::decision::{Failure, Kind};
use crate::message::{OwnError, Summary, grpc};
use crate::request::{Attempt, ERROR_BODY_MAX, Outcome, Sender};

/// A call that is sent within this time keeps its timeout.
const PROMPT_TIME: Duration = Duration::from_millis(1);

/// How long the head of an answer to a read waits for what follows it.
const STATUS_TIME: Duration = Duration::from_millis(20);

/// A request, as all its attempts send it.
pub(super) struct Call<'a> {
    pub(super) head: request::Parts,
    pub(super) head_size: usize,
    pub(super) upload: Option<RefCell<Upload<'a>>>,
    pub(super) channels: &'a Channels,
    /// The memory of the last answer that was read for a repeat.
    pub(super) kept_size: Cell<usize>,
}

/// An answer that has begun.
pub(super) struct Answer {
    pub(super) head: response::Parts,
    pub(super) status: http::StatusCode,
    pub(super) body: Received,
    pub(super) channel: Rc<Channel>,
}

impl Sender for &Call<'_> {
    type Answer = Answer;

    async fn send(&mut self, attempt: &Attempt<'_>) -> Outcome<Answer> {
        let outcome = self.send_stream(attempt).await;
        if !matches!(outcome, Outcome::Answered(_)) {
            self.with_upload(Upload::detach);
        }
        outcome
    }

    fn is_repeatable(&self) -> bool {
        self.with_upload(|it| it.is_repeatable()) != Some(false)
    }
}

impl<'a> Call<'a> {
    pub(super) fn with_upload<T>(&self, work: impl FnOnce(&mut Upload<'a>) -> T) -> Option<T> {
        self.upload.as_ref().map(|it| work(&mut it.borrow_mut()))
    }

    async fn send_stream(&self, attempt: &Attempt<'_>) -> Outcome<Answer> {
        let request = attempt.request;
        let (channel, handshake) = match self.channels.take(attempt.peer) {
            Some(channel) => (channel, None),
            None => {
                let open = async || self.channels.open(attempt).await;
                match Box::pin(attempt.connect(open)).await {
                    Ok((channel, time)) => (channel, Some(time)),
                    Err(outcome) => return outcome,
                }
            }
        };
        if !attempt.begin(channel.source, handshake) {
            return Failure::Unsent.into();
        }
        if attempt.needs_proof()
            && let Err(outcome) = Box::pin(attempt.prove()).await
        {
            return outcome;
        }
        let Some(head) = self.to_head(request.started.elapsed()) else {
            return Outcome::Ended(OwnError::EXPIRED);
        };
        let Ok((mut response, stream)) = channel
            .sender
            .borrow_mut()
            .send_request(head, self.upload.is_none())
        else {
            return Failure::Unprocessed.into();
        };
        request.count_sent(self.head_size);
        self.with_upload(|it| it.begin(stream, request));
        let mut timer = None;
        let response = poll_fn(|context| {
            self.with_upload(|it| it.drive(context, request));
            match Pin::new(&mut response).poll(context) {
                Poll::Ready(response) => {
                    Poll::Ready(response.map_err(|it| self.to_failure(&it, &channel, request.kind)))
                }
                Poll::Pending => attempt
                    .poll_patience(context, &mut timer, self.is_repeatable())
                    .map(Err),
            }
        });
        let (head, body) = match response.await {
            Ok(response) => response.into_parts(),
            Err(_) if self.with_upload(|it| it.is_broken()) == Some(true) => {
                return Outcome::Ended(OwnError::BAD_REQUEST);
            }
            Err(failure) => {
                if failure == Failure::Lost {
                    channel.abandon();
                }
                return attempt.fail(failure);
            }
        };
        request.count_received(size_of_fields(&head.headers));
        let mut body = Received::new(body);
        let may_repeat = request.kind == Kind::Read && attempt.may_repeat;
        let late_status = match may_repeat && grpc::is_call(&head.headers) {
            true => await_status(&mut body).await,
            false => None,
        };
        let fields = late_status.unwrap_or(&head.headers);
        let summary = Summary::new(head.status, |name| {
            fields.get(name).map(HeaderValue::as_bytes)
        });
        let target = self.head.uri.path_and_query().map_or("", |it| it.as_str());
        let answer = Answer {
            head,
            status: summary.status,
            body,
            channel,
        };
        match attempt.judge(&summary, target.as_bytes()) {
            None => Outcome::Answered(answer),
            Some(failure) => {
                let poll_whole = |answer: &mut Answer, context: &mut Context<'_>| {
                    self.poll_whole(answer, context)
                };
                Box::pin(attempt.read_failure(answer, failure, poll_whole)).await
            }
        }
    }

    /// Returns the head for a server after this time in `lb`, or `None` if the call has no time left.
    fn to_head(&self, elapsed: Duration) -> Option<http::Request<()>> {
        let mut head = http::Request::new(());
        *head.method_mut() = self.head.method.clone();
        *head.uri_mut() = self.head.uri.clone();
        *head.headers_mut() = self.head.headers.clone();
        (elapsed <= PROMPT_TIME || grpc::shorten_timeout(head.headers_mut(), elapsed))
            .then_some(head)
    }

    /// Returns the body of an answer without taking it, or `None` if it is too large.
    fn poll_whole(
        &self,
        answer: &mut Answer,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Vec<u8>>, Failure>> {
        let body = &mut answer.body;
        body.gather(context);
        self.kept_size
            .set(body.size() + size_of_fields(&answer.head.headers));
        match body.ending {
            _ if body.waiting() > ERROR_BODY_MAX => Poll::Ready(Ok(None)),
            Some(Ok(_)) => Poll::Ready(Ok(Some(body.to_vec()))),
            Some(Err(_)) => Poll::Ready(Err(Failure::Closed)),
            None => Poll::Pending,
        }
    }

    /// Returns what the error of a stream proves.
    fn to_failure(&self, error: &h2::Error, channel: &Channel, kind: Kind) -> Failure {
        // HAProxy also sends this code if its own server has closed the connection without an answer.
        let is_refused = error.reason() == Some(Reason::REFUSED_STREAM)
            && (kind == Kind::Read
                || self.with_upload(|it| it.may_be_whole(&self.head.headers)) == Some(false)
                || channel.has_got_goaway());
        // h2 only reports a server's GOAWAY to the streams beyond it (RFC 9113, 8.7).
        match error.is_remote() && (error.is_go_away() || is_refused) {
            true => Failure::Unprocessed,
            false if error.is_library() && error.reason() == Some(Reason::PROTOCOL_ERROR) => {
                Failure::Invalid
            }
            false => Failure::Closed,
        }
    }
}

/// Returns the trailers of a call that ends soon, and without a message. gRPC on Go's own server for HTTP/2, as
/// in etcd with TLS, sends a head before each error.
async fn await_status(body: &mut Received) -> Option<&HeaderMap> {
    let next = poll_fn(|context| {
        body.gather(context);
        match body.waiting() > 0 || body.ending.is_some() {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    });
    let _ = timeout(STATUS_TIME, next).await;
    match &body.ending {
        Some(Ok(trailers)) if body.waiting() == 0 => trailers.as_ref(),
        _ => None,
    }
}
