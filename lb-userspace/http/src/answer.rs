//! What the client gets: the answer of a server as it arrives, or an answer of `lb` itself.

use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use hyper::body::{Body, Frame, SizeHint};

use crate::grpc::{self, Code};
use crate::http2::Pipe;
use crate::session::Running;
use crate::source::{BodyError, Next, Source};
use crate::upload::Sending;
use crate::upstream::Upstream;

/// An answer of `lb` itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OwnError {
    pub(crate) status: StatusCode,
    /// The type of error in `Proxy-Status` (RFC 9209).
    pub(crate) name: &'static str,
    message: &'static str,
    may_be_applied: bool,
    /// The status for a call of gRPC.
    code: Code,
}

impl OwnError {
    pub(crate) const BAD_REQUEST: Self = Self::new(
        StatusCode::BAD_REQUEST,
        "http_request_error",
        "the request has two Host headers, or its body is broken",
    )
    .with_code(Code::Internal);
    pub(crate) const CONNECT: Self = Self::new(
        StatusCode::METHOD_NOT_ALLOWED,
        "http_request_denied",
        "lb opens no tunnels",
    );
    pub(crate) const SLOW_HEAD: Self = Self::new(
        StatusCode::REQUEST_TIMEOUT,
        "http_request_error",
        "the head of the request took too long",
    );
    pub(crate) const NO_SERVER: Self = Self::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "destination_unavailable",
        "no server is available",
    );
    pub(crate) const FULL: Self = Self::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "connection_limit_reached",
        "the service or its servers are full",
    );
    pub(crate) const STOPPING: Self = Self::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "proxy_internal_response",
        "lb is stopping",
    );
    pub(crate) const CLOSED: Self = Self::new(
        StatusCode::BAD_GATEWAY,
        "connection_terminated",
        "the server's connection ended without a valid answer",
    )
    .after_sending();
    pub(crate) const NO_ANSWER: Self = Self::new(
        StatusCode::GATEWAY_TIMEOUT,
        "http_response_timeout",
        "the server has not answered",
    )
    .after_sending();
    pub(crate) const TIMED_OUT: Self = Self::NO_ANSWER.with_code(Code::DeadlineExceeded);
    pub(crate) const EXPIRED: Self = Self::new(
        StatusCode::GATEWAY_TIMEOUT,
        "proxy_internal_response",
        "the deadline has passed before a server was available",
    )
    .with_code(Code::DeadlineExceeded);
    pub(crate) const UNPROCESSED: Self = Self::new(
        StatusCode::SERVICE_UNAVAILABLE,
        "destination_unavailable",
        "the server has refused the stream",
    );
    pub(crate) const NO_HTTP2: Self = Self::new(
        StatusCode::BAD_GATEWAY,
        "http_protocol_error",
        "the server does not speak HTTP/2 without TLS; use HTTP/1.1, or the server's port for gRPC",
    );
    pub(crate) const CUT: Self = Self::new(
        StatusCode::BAD_GATEWAY,
        "http_response_incomplete",
        "the stream has lost its server, or lb is stopping",
    )
    .after_sending();

    const fn new(status: StatusCode, name: &'static str, message: &'static str) -> Self {
        Self {
            status,
            name,
            message,
            may_be_applied: false,
            code: Code::Unavailable,
        }
    }

    const fn with_code(self, code: Code) -> Self {
        Self { code, ..self }
    }

    /// Returns the same error for a request that a server has got.
    pub(crate) const fn after_sending(self) -> Self {
        Self {
            may_be_applied: true,
            ..self
        }
    }

    fn describe(self) -> String {
        let outcome = if self.may_be_applied {
            "may have been applied"
        } else {
            "was not applied"
        };
        format!("{}; the request {outcome}", self.message)
    }

    fn proxy_status(self) -> Option<(HeaderName, HeaderValue)> {
        let value = format!("lb; error={}", self.name).parse().ok()?;
        Some((HeaderName::from_static("proxy-status"), value))
    }

    /// Returns the trailers that end a call of gRPC.
    pub(crate) fn to_trailers(self) -> HeaderMap {
        let mut trailers = grpc::trailers(self.code, &format!("lb: {}", self.describe()));
        trailers.extend(self.proxy_status());
        trailers
    }

    /// Returns the answer to a call of gRPC, which has its trailers in the head.
    pub(crate) fn to_grpc_response(self) -> Response<Answer> {
        let mut response = Response::new(Answer::default());
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(grpc::CONTENT));
        headers.extend(self.to_trailers());
        response
    }

    pub(crate) fn to_response(self) -> Response<Answer> {
        let status = self.status;
        let json = serde_json::json!({
            "error": self.name,
            "message": self.describe(),
            "may_be_applied": self.may_be_applied,
        });
        let mut response = Response::new(Answer {
            buffered: format!("{json}\n").into(),
            ..Answer::default()
        });
        *response.status_mut() = status;
        response.extensions_mut().insert(self);
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.extend(self.proxy_status());
        if status == StatusCode::SERVICE_UNAVAILABLE {
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }

    /// Returns the whole answer, for a connection on which no request was read.
    pub(crate) fn to_bytes(self) -> Vec<u8> {
        let (head, body) = self.to_response().into_parts();
        let mut bytes = format!(
            "HTTP/1.1 {}\r\nconnection: close\r\ncontent-length: {}\r\n",
            head.status,
            body.buffered.len()
        )
        .into_bytes();
        for (name, value) in &head.headers {
            bytes.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
        }
        [&bytes[..], b"\r\n", &body.buffered].concat()
    }
}

/// The body of an answer.
#[derive(Default)]
pub(crate) struct Answer {
    /// The first bytes.
    pub(crate) buffered: Bytes,
    /// The trailers, if the whole body is buffered.
    trailers: Option<Box<HeaderMap>>,
    /// The rest. In HTTP/1, it only arrives while its connection is polled.
    rest: Option<(Source, Option<Box<Upstream>>)>,
    /// In HTTP/2, the part of the request that is still to be sent.
    pub(crate) upload: Option<Box<Pipe<Sending>>>,
    /// The request runs until its answer is dropped.
    pub(crate) running: Option<Running>,
}

impl Answer {
    pub(crate) fn new(body: Source, upstream: Option<Box<Upstream>>) -> Self {
        let mut answer = Self {
            rest: Some((body, upstream)),
            ..Self::default()
        };
        answer.release_if(Source::is_end_stream);
        answer
    }

    /// Returns true if the server has sent all of it.
    pub(crate) const fn is_complete(&self) -> bool {
        self.rest.is_none()
    }

    fn release_if(&mut self, has_ended: impl FnOnce(&Source) -> bool) {
        if let Some((_, Some(upstream))) = self.rest.take_if(|(body, _)| has_ended(body)) {
            upstream.release();
        }
    }

    fn poll_rest(&mut self, context: &mut Context<'_>) -> Poll<Next> {
        let Some((body, upstream)) = &mut self.rest else {
            return Poll::Ready(None);
        };
        let mut body = Pin::new(body);
        let frame = match upstream {
            Some(upstream) => match body
                .as_mut()
                .poll_frame(&mut Context::from_waker(Waker::noop()))
            {
                Poll::Ready(frame) => frame,
                Poll::Pending => {
                    upstream.drive(context);
                    ready!(body.poll_frame(context))
                }
            },
            None => ready!(body.poll_frame(context)),
        };
        // Nothing is polled after the trailers, or after the last byte of a known length.
        self.release_if(|body| match &frame {
            Some(Ok(frame)) => frame.is_trailers() || body.is_end_stream(),
            Some(Err(_)) => false,
            None => true,
        });
        Poll::Ready(frame)
    }

    /// Reads the body until it ends, or has at least `limit` bytes.
    pub(crate) fn poll_buffer(
        &mut self,
        context: &mut Context<'_>,
        limit: usize,
    ) -> Poll<Result<(), BodyError>> {
        while !self.is_complete() && self.buffered.len() < limit {
            match ready!(self.poll_rest(context))
                .transpose()?
                .map(Frame::into_data)
            {
                Some(Ok(data)) => self.buffered = [&self.buffered[..], &data].concat().into(),
                Some(Err(frame)) => self.trailers = frame.into_trailers().ok().map(Box::new),
                None => {}
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl Body for Answer {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Next> {
        if !self.buffered.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.buffered)))));
        }
        match self.trailers.take() {
            Some(trailers) => Poll::Ready(Some(Ok(Frame::trailers(*trailers)))),
            None => self.poll_rest(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.buffered.is_empty() && self.trailers.is_none() && self.is_complete()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = match &self.rest {
            Some((body, _)) => body.size_hint().exact(),
            None => self.trailers.is_none().then_some(0),
        };
        rest.map_or_else(SizeHint::new, |rest| {
            SizeHint::with_exact(rest + self.buffered.len() as u64)
        })
    }
}
